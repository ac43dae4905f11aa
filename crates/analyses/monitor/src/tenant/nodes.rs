//! Checks whether the nodes on which runs have just failed are suspect, and writes their events.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skald_diagnosis::Status;
use skald_model::time::TimestampExt as _;
use skald_model::{Labels, Result, Timestamp, events};
use skald_runs::events::{NodeEvent, RunEvent};

use super::Tenant;
use crate::writer::Entry;

/// Only an event that is at most this old leads to a review.
const MAX_EVENT_AGE: Duration = Duration::from_hours(1);
/// A review reads the events of a week, so it serves the failures of this many passes.
const PASSES_PER_REVIEW: u32 = 12;
/// The pause after a review is at least this many times as long as the review.
const MIN_PAUSE_FACTOR: u32 = 100;
/// For how many passes a review waits for runs that have no event yet.
const MAX_POSTPONEMENTS: u32 = 30;
const MAX_CANDIDATES: usize = 20_000;

/// The nodes that await a review. A restart forgets them, so that they wait for their next failure.
#[derive(Default)]
pub(super) struct NodeReview {
    candidates: BTreeSet<String>,
    /// The times of the recent events. One that was erased is written again with its time, so that it is not told twice.
    reported: BTreeMap<String, Timestamp>,
    not_before: Timestamp,
    postponements: u32,
}

impl NodeReview {
    /// Notes the nodes of a run that has just failed or hung.
    pub(super) fn add(&mut self, RunEvent { time, run, .. }: &RunEvent, now: Timestamp) {
        if now.since(*time) > MAX_EVENT_AGE || self.candidates.len() >= MAX_CANDIDATES {
            return;
        }
        self.candidates.extend(run.usage.failed_nodes.iter().cloned());
        if run.status.is_failure() || run.status == Status::Stalled {
            self.candidates.extend(run.nodes.iter().cloned());
        }
    }

    /// Has the recent events written again if a delete request has erased them, and their nodes are still suspect.
    pub(super) fn note_delete(&mut self) {
        self.candidates.extend(self.reported.keys().cloned());
    }

    pub(super) fn is_due(&self, now: Timestamp) -> bool {
        !self.candidates.is_empty() && now >= self.not_before
    }
}

impl Tenant {
    pub(super) async fn review_nodes(&mut self) -> Result<()> {
        // Amid a burst of runs, a node would be cleared on a part of the evidence.
        let has_new_runs =
            self.watched.values().any(|watch| watch.tracker.is_unrecorded() && watch.tracker.is_urgent());
        if (has_new_runs || self.backlogs.ranges().next().is_some())
            && self.nodes.postponements < MAX_POSTPONEMENTS
        {
            self.nodes.postponements += 1;
            return Ok(());
        }
        self.nodes.postponements = 0;

        let started = self.now();
        let due = NodeEvent::due(&self.analyzer()?, &self.nodes.candidates, started).await;
        let now = self.now();
        let pause = self.context.interval * PASSES_PER_REVIEW;
        self.nodes.not_before = now.plus(pause.max(now.since(started) * MIN_PAUSE_FACTOR));

        // The evidence comes from the runs of all teams.
        let labels =
            Labels::from_pairs([(events::LABEL, events::NODE), (events::AUDIENCE, events::UNRESTRICTED)]);
        let due = self.unless_permanent(due, "find suspect nodes")?.unwrap_or_default();
        self.nodes.reported.retain(|_, time| started.since(*time) < NodeEvent::REPEAT_INTERVAL);
        for event in due {
            let time = self.nodes.reported.get(&event.node).copied().unwrap_or(now);
            self.write(&[Entry { labels: labels.clone(), time, line: event.to_line() }]).await?;
            self.nodes.reported.insert(event.node, time);
        }

        self.nodes.candidates.clear();
        Ok(())
    }
}
