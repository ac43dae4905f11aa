//! What the events of one run say. The checkpoint holds it, so an examination reads no event.
//!
//! The stored events are *recalled* only if the record may be behind them, or they may have been erased: for a run that the monitor does
//! not remember, after a restart or a failed write, and after a delete request for its streams.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skald_diagnosis::{ExecutionId, Status, Verdict};
use skald_model::time::SECOND;
use skald_model::{TimeRange, Timestamp};
use skald_runs::RunKey;
use skald_runs::events::RunEvent;
use skald_runs::watch::Known;
use xxhash_rust::xxh3::xxh3_64;

use crate::incidents::{Incidents, Recorded};
use crate::lifecycle::{Milestone, Phase};

/// The memory of an entry in one of its maps.
const ENTRY_BYTES: usize = 64;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    /// The latest event about the whole run.
    pub(crate) latest: Option<Milestone>,
    /// A later one that has been erased.
    pub(crate) erased: Option<Milestone>,
    pub(crate) incidents: Incidents,
    /// Release 0.4 has told of the executions that had ended by this time.
    pub(crate) told_until: Timestamp,
    /// See [`Examination::has_open_executions`](skald_runs::watch::Examination::has_open_executions).
    pub(crate) has_open_executions: bool,
    /// Whether it is known to agree with the stored events.
    #[serde(skip)]
    pub(crate) is_recalled: bool,
    /// The executions that have ended, and have got no entry since they were diagnosed.
    #[serde(skip)]
    reviewed: BTreeMap<ExecutionId, (TimeRange, Status)>,
    /// Since when the incident of an execution has waited for its event.
    #[serde(skip)]
    pub(crate) waiting: BTreeMap<ExecutionId, Timestamp>,
}

/// Returns the key of the record of a run or trial within its tracker.
pub(crate) fn record_key(run: &RunKey) -> u64 {
    xxh3_64(run.run.as_bytes())
}

impl Record {
    /// Takes all stored `events` of the run, oldest first.
    pub(crate) fn recall(&mut self, events: impl Iterator<Item = RunEvent>) {
        let mut latest = None;
        let mut incidents = Incidents::default();
        for event in events {
            incidents.add_event(&event);
            if !event.is_aside {
                latest = Some(Milestone::from_event(&event));
            }
            if event.execution.is_none() && (event.is_incident() || event.kind.is_final()) {
                self.told_until = self.told_until.max(event.time);
            }
        }

        let is_erased = |known: &Milestone| latest.is_none_or(|stored| stored.stamp.time < known.stamp.time);
        self.erased = self.erased.or(self.latest).filter(is_erased);
        self.latest = latest;
        self.incidents.compare_with(incidents);
        self.is_recalled = true;
    }

    pub(crate) fn phase(&self) -> Option<Phase> {
        self.erased.or(self.latest).map(|milestone| milestone.state.phase)
    }

    /// Returns `true` if nothing about the run can change without a new entry.
    pub(crate) fn has_ended(&self) -> bool {
        self.phase().is_some_and(|phase| phase.has_ended) && !self.has_open_executions
    }

    pub(crate) fn known(&self) -> Known {
        Known { statuses: self.reviewed.clone(), open: self.incidents.open_executions() }
    }

    pub(crate) fn is_reviewed(&self, verdict: &Verdict) -> bool {
        self.reviewed.get(&verdict.execution).is_some_and(|(times, _)| *times == verdict.times)
    }

    pub(crate) fn set_reviewed(&mut self, verdict: &Verdict) {
        self.reviewed.insert(verdict.execution, (verdict.times, verdict.status));
    }

    /// Has the executions diagnosed again that may have got or lost entries at `times`.
    pub(crate) fn note_change(&mut self, times: TimeRange) {
        // The last lines of a command can be dated after its end.
        let start = times.start.saturating_sub(SECOND);
        self.reviewed.retain(|_, (own, _)| !own.overlaps(start, times.end));
    }

    /// Returns the times of its newest events. They draw on all that the earlier ones do.
    pub(crate) fn newest_events(&self) -> impl Iterator<Item = Timestamp> {
        let latest = self.latest.map(|latest| latest.stamp.time);
        let aside =
            self.incidents.0.iter().map(|own| own.stamp.time).max().filter(|time| Some(*time) > latest);
        latest.into_iter().chain(aside)
    }

    /// Has its events recalled, and its executions diagnosed again.
    pub(crate) fn note_erasure(&mut self) {
        self.is_recalled = false;
        self.reviewed.clear();
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + size_of::<Recorded>() * self.incidents.0.len()
            + ENTRY_BYTES * (self.reviewed.len() + self.waiting.len())
    }

    /// Frees the memory of the incidents, which the next examination then recalls.
    pub(crate) fn shed(&mut self) {
        self.incidents = Incidents::default();
        self.is_recalled = false;
    }
}
