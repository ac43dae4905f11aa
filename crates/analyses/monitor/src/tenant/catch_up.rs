//! Finds the runs that the ingesters cannot report: after a restart, beyond their memory, or whose events were erased.

use std::collections::BTreeMap;
use std::time::Duration;

use skald_analysis::Selection;
use skald_analysis::search::widest_selector;
use skald_model::time::TimestampExt as _;
use skald_model::{Result, TimeRange, Timestamp};
use skald_runs::Found;
use skald_runs::events::{EventReader, Kinds, Progress};

use super::Tenant;
use crate::checkpoint::Checkpoint;
use crate::news::{MAX_LATENESS, Novelty};
use crate::tracker::Tracker;

/// How far back runs get their events when a tenant is first monitored.
const HISTORY: Duration = Duration::from_hours(31 * 24);
/// The event that ends a run is looked for until this long after its lines.
const MAX_END_DELAY: Duration = Duration::from_hours(2);
/// The erased events of older lines are not written again.
pub(super) const MAX_HISTORY: Duration = Duration::from_hours(400 * 24);

impl Tenant {
    /// Resumes from the checkpoint, or else begins with the tables.
    pub(super) async fn load(&mut self) -> Result<()> {
        let now = self.now();
        let checkpoint = match self.checkpoints.load(&**self.context.services.catalog.store()).await? {
            Some(checkpoint) => checkpoint,
            None => self.first_checkpoint(now).await?,
        };
        let Checkpoint { mut progress, backlogs, has_events, runs } = checkpoint;

        // A monitor that was stopped before its first checkpoint leaves only the tenant's blocks.
        if has_events || !progress.backlog.is_empty() {
            self.resumed_at = Some(now);
        }
        let unsaved = std::mem::replace(&mut self.backlogs, backlogs);
        self.backlogs.merge(&unsaved);
        for [start, end] in std::mem::take(&mut progress.backlog) {
            self.backlogs.get_mut(Novelty::History).add(TimeRange::new(start, end));
        }
        for mut tracker in runs {
            tracker.doubt_records();
            let novelty = tracker.novelty();
            self.admit(tracker, novelty);
        }
        if has_events {
            (self.context.services.on_runs)(&self.id);
        }
        self.missed_since = Some(progress.seen_until);
        self.searched_until = now;
        self.has_events = has_events;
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
        Ok(Checkpoint { progress, ..Checkpoint::default() })
    }

    /// Adds the times of the blocks that have received entries since `cursor` to the backlogs.
    pub(super) async fn add_missed_blocks(&mut self, cursor: Timestamp) -> Result<()> {
        for (arrival, _) in self.context.services.feed.flushed_since(&self.id, cursor).await? {
            self.backlogs.add(arrival);
        }
        Ok(())
    }

    /// Tracks the runs in `range`, other than those whose recorded end accounts for their lines.
    pub(super) async fn search(&mut self, range: TimeRange, novelty: Novelty) -> Result<()> {
        let analyzer = self.analyzer()?;
        let limits = self.context.services.limits.for_tenant(&self.id);
        let selection = Selection { query: widest_selector(&limits, &[]), range };
        let runs = skald_runs::discover(&analyzer, &limits, &selection).await?.runs;

        let mut latest = BTreeMap::new();
        let mut reader = EventReader::new(
            &analyzer,
            Kinds::Changes,
            &[],
            TimeRange::new(range.start, range.end.plus(MAX_END_DELAY)),
        );
        while !runs.is_empty()
            && let Some(events) = reader.next_page().await?
        {
            for event in events {
                latest
                    .entry(event.locator.key)
                    .or_insert(event.kind.is_final().then_some((event.time, event.run.lines)));
            }
        }

        let now = self.now();
        for Found { locator, lines, .. } in runs {
            let end = latest.get(&locator.key).copied().flatten();
            if end.is_some_and(|(time, recorded)| locator.last <= time && lines <= recorded) {
                continue;
            }

            let times = locator.times();
            let interval = self.context.interval;
            if let Some(tracker) = self.admit(Tracker::new(locator), novelty) {
                tracker.add_found(times, interval, now);
            }
        }
        Ok(())
    }
}
