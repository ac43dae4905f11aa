//! Completes what a delete request does to events: erases those that the request cannot reach, and has them all written again.

use std::time::Duration;

use skald_analysis::Selection;
use skald_model::time::TimestampExt as _;
use skald_model::{Direction, Kind, Result, TimeRange, events};
use skald_rpc::deletes::{DeleteStatus, NewDeleteRequest};
use skald_runs::MAX_REACH;

use super::catch_up::MAX_HISTORY;
use super::{Tenant, Written};
use crate::Novelty;

/// A delete request takes effect within this time of its creation.
const MAX_DELETE_DELAY: Duration = Duration::from_secs(5);
/// Rules are taken to have seen an event that has existed for this many intervals.
pub(super) const INTERVALS_UNTIL_SEEN: u32 = 12;

impl Tenant {
    /// Notes that events with `timestamps` may have been stored.
    pub(super) fn note_written(&mut self, timestamps: TimeRange) {
        let timestamps = self.written.map_or(timestamps, |earlier| earlier.timestamps.hull(&timestamps));
        self.written = Some(Written { at: self.now(), timestamps });
    }

    /// Acts on the delete requests that are new.
    pub(super) async fn notice_deletes(&mut self) -> Result<()> {
        let context = self.context.clone();
        let known_until = self.progress.as_ref().map_or(0, |progress| progress.deletes_until);
        if context.services.deletes.latest_created_at(&self.id).await?.unwrap_or_default() <= known_until {
            self.written = None;
            return Ok(());
        }
        if !self.checkpoints.is_current(&**context.services.catalog.store()).await? {
            return Err(self.start_over());
        }

        let mut requests = context.services.deletes.list(&self.id).await?;
        requests.retain(|request| request.created > known_until);
        for request in &requests {
            let result = self.erase_early_events(request).await;
            self.unless_permanent(result, "erase events")?;
        }
        // A request does not apply to events that were pushed after it, although they may quote what was read before. Its
        // selector cannot narrow them down: an event lacks the labels of a stream that was deleted during the examination.
        if let Some(Written { at, timestamps }) = self.written
            && requests.iter().any(|request| request.created <= at.plus(MAX_DELETE_DELAY))
        {
            self.erase(events::derived_selector().to_string(), timestamps).await?;
        }
        self.written = None;

        // The list now has the monitor's own requests too.
        let mut requests = context.services.deletes.list(&self.id).await?;
        requests.retain(|request| request.created > known_until);
        let now = self.now();
        for request in requests {
            let unseen_since = request.created.minus(context.interval * INTERVALS_UNTIL_SEEN);
            for watch in self.watched.values_mut() {
                watch.tracker.note_delete(unseen_since, now);
            }
            self.nodes.note_delete();

            // The lines that remain of a run may all precede the request.
            let start = request.start.minus(events::MAX_LEAD).max(now.minus(MAX_HISTORY));
            self.backlogs.get_mut(Novelty::History).add(TimeRange::new(start, now));
            if let Some(progress) = &mut self.progress {
                progress.deletes_until = progress.deletes_until.max(request.created);
            }
        }
        self.request_save(Duration::ZERO);
        Ok(())
    }

    /// Erases the events that draw on the entries of `request`, but precede them by more than [`events::MAX_LEAD`].
    async fn erase_early_events(&self, request: &DeleteStatus) -> Result<()> {
        let deleted = TimeRange::inclusive(request.start, request.end);
        let Some(query) = skald_removal::select_events(&request.query, deleted) else { return Ok(()) };
        // A run can last this long, and its accounting can come as much later.
        let end = request.start.minus(events::MAX_LEAD);
        let early = Selection { query, range: TimeRange::new(end.minus(2 * MAX_REACH).max(0), end) };
        if early.range.is_empty() {
            return Ok(());
        }

        let entries = self.analyzer()?.entries(&early, Direction::Forward, 1).await?;
        let Some(oldest) = entries.first() else { return Ok(()) };
        self.erase(early.query, TimeRange::new(oldest.timestamp, end)).await
    }

    async fn erase(&self, query: String, range: TimeRange) -> Result<()> {
        let request =
            NewDeleteRequest { tenant: self.id.clone(), query, start: range.start, end: Some(range.end) };
        match self.context.services.deletes.add(request).await {
            Err(error) if matches!(error.kind, Kind::Unavailable | Kind::Cancelled) => return Err(error),
            // A tenant that may have no more requests must still hear of its runs.
            Err(error) => self.context.report(Some(&self.id), "erase events", &error),
            Ok(_) => {}
        }
        Ok(())
    }
}
