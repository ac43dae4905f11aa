//! Resumes from the checkpoint, and finds the times of the entries that the ingesters no longer report.

use std::time::Duration;

use skald_model::time::TimestampExt as _;
use skald_model::{Result, TimeRange, Timestamp};
use skald_removal::EventLabels;
use skald_runs::events::Progress;

use super::Tenant;
use crate::checkpoint::Checkpoint;
use crate::news::{MAX_LATENESS, Novelty};

/// How far back runs get their events when a tenant is first monitored.
const HISTORY: Duration = Duration::from_hours(31 * 24);

impl Tenant {
    /// Resumes from the checkpoint, or else begins with the tables.
    pub(super) async fn load(&mut self) -> Result<()> {
        let now = self.now();
        let checkpoint = match self.checkpoints.load(&**self.context.services.catalog.store()).await? {
            Some(checkpoint) => checkpoint,
            None => self.first_checkpoint(now).await?,
        };
        let Checkpoint { mut progress, backlogs, has_events, event_labels, runs } = checkpoint;

        let unsaved = std::mem::replace(&mut self.backlogs, backlogs);
        self.backlogs.merge(&unsaved);
        for [start, end] in std::mem::take(&mut progress.backlog) {
            self.backlogs.get_mut(Novelty::History).add(TimeRange::new(start, end));
        }
        for mut tracker in runs {
            // Only its events tell the state of a run in a checkpoint of release 0.4.
            if tracker.records.is_empty() {
                tracker.request(now);
            }
            let novelty = tracker.novelty();
            self.watch(tracker, novelty);
        }
        if has_events {
            (self.context.services.on_runs)(&self.id);
        }
        self.missed_since = Some(progress.seen_until);
        self.searched_until = now;
        self.has_events = has_events;
        self.event_labels = event_labels;
        self.progress = Some(progress);
        Ok(())
    }

    /// The tenant may have begun while no monitor ran, so its last day counts as new.
    async fn first_checkpoint(&self, now: Timestamp) -> Result<Checkpoint> {
        let history_start = now.minus(HISTORY);
        let blocks = self.context.services.feed.flushed_since(&self.id, history_start).await?;
        let backlog = blocks.iter().map(|(block, _)| [block.times.start, block.times.end]).collect();

        let progress =
            Progress { seen_until: now.minus(MAX_LATENESS), history_start, deletes_until: now, backlog };
        // Events can outlast the checkpoint, as in a restored backup.
        let has_progress = Progress::load(&self.analyzer()?, now).await?.is_some();
        let event_labels = (!has_progress).then(EventLabels::default);
        Ok(Checkpoint { progress, event_labels, ..Checkpoint::default() })
    }

    /// Adds the times of the blocks that have received entries since `cursor` to the backlogs.
    pub(super) async fn add_missed_blocks(&mut self, cursor: Timestamp) -> Result<()> {
        for (arrival, _) in self.context.services.feed.flushed_since(&self.id, cursor).await? {
            self.backlogs.add(arrival);
        }
        Ok(())
    }
}
