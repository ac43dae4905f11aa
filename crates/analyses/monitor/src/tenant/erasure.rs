//! Completes what a delete request does to events: erases those that the request cannot reach, and has the erased ones written again.
//!
//! Only a run that has lost events is examined.

use std::collections::BTreeSet;
use std::time::Duration;

use skald_analysis::{Analyzer, Selection};
use skald_model::time::TimestampExt as _;
use skald_model::{Direction, Kind, Result, TimeRange, Timestamp, events};
use skald_rpc::deletes::{DeleteStatus, NewDeleteRequest};
use skald_runs::MAX_REACH;
use skald_runs::events::{EventReader, Kinds};

use super::Tenant;
use crate::Novelty;
use crate::health::Trouble;
use crate::record::{Record, record_key};

/// A delete request takes effect within this time of its creation.
pub(super) const MAX_DELETE_DELAY: Duration = Duration::from_secs(5);
/// The erased events of older lines are not written again.
const MAX_HISTORY: Duration = Duration::from_hours(400 * 24);
/// An event can be dated this far ahead, by the clock of its run.
const MAX_CLOCK_LEAD: Duration = Duration::from_hours(48);

impl Tenant {
    /// Acts on the delete requests that have taken effect since the last pass.
    pub(super) async fn notice_deletes(&mut self) -> Result<()> {
        let context = self.context.clone();
        let known_until = self.progress.as_ref().map_or(0, |progress| progress.deletes_until);
        self.deletes_due_at = Timestamp::MAX;
        if context.services.deletes.latest_created_at(&self.id).await?.unwrap_or_default() <= known_until {
            return Ok(());
        }

        let in_effect = self.now().minus(MAX_DELETE_DELAY);
        let mut requests = context.services.deletes.list(&self.id).await?;
        requests.retain(|request| request.created > known_until);
        let recent = requests.extract_if(.., |request| request.created > in_effect);
        self.deletes_due_at =
            recent.map(|request| request.created.plus(MAX_DELETE_DELAY)).min().unwrap_or(Timestamp::MAX);
        let Some(newest) = requests.iter().map(|request| request.created).max() else { return Ok(()) };
        if !self.checkpoints.is_current(&**context.services.catalog.store()).await? {
            return Err(self.start_over());
        }

        // The monitor's own requests are accounted for with those that they complete.
        let own = events::derived_selector().to_string();
        requests.retain(|request| !request.query.starts_with(&own) || request.query == own);
        let analyzer = self.analyzer()?;
        let mut has_erased = false;
        for request in &requests {
            let result = self.erase_remaining_events(&analyzer, request).await;
            has_erased |= self.unless_permanent(result, "erase events")?.unwrap_or(false);
        }
        if has_erased {
            tokio::time::sleep(MAX_DELETE_DELAY).await;
        }

        requests.retain(|request| {
            self.event_labels.as_ref().is_none_or(|own| own.may_be_erased_by(&request.query))
        });
        self.have_rewritten(&analyzer, &requests).await?;
        self.nodes.note_delete();
        if let Some(progress) = &mut self.progress {
            progress.deletes_until = newest;
        }
        self.request_save(Duration::ZERO);
        Ok(())
    }

    /// Erases the events that draw on the entries of `request` and have escaped it: those that precede the entries by more than
    /// [`events::MAX_LEAD`], and those that were being written as the request arrived. Returns `true` if there were any.
    async fn erase_remaining_events(&self, analyzer: &Analyzer, request: &DeleteStatus) -> Result<bool> {
        let deleted = TimeRange::inclusive(request.start, request.end);
        let Some(query) = skald_removal::select_events(&request.query, deleted) else { return Ok(false) };
        let remaining = Selection { query, range: self.event_times(request) };

        let oldest = analyzer.entries(&remaining, Direction::Forward, 1).await?;
        let Some(oldest) = oldest.first() else { return Ok(false) };
        let newest = analyzer.entries(&remaining, Direction::Backward, 1).await?;
        let end = Some(newest.first().unwrap_or(oldest).timestamp + 1);

        let request = NewDeleteRequest {
            tenant: self.id.clone(),
            query: remaining.query,
            start: oldest.timestamp,
            end,
        };
        match self.context.services.deletes.add(request).await {
            Ok(_) => Ok(true),
            Err(error) if matches!(error.kind, Kind::Unavailable | Kind::Cancelled) => Err(error),
            // A tenant that may have no more requests must still hear of its runs.
            Err(error) => {
                self.context.report(Some(&self.id), "erase events", error, &mut Trouble::default());
                Ok(false)
            }
        }
    }

    /// Has the runs examined whose events `requests` have erased.
    async fn have_rewritten(&mut self, analyzer: &Analyzer, requests: &[DeleteStatus]) -> Result<()> {
        let Some(start) = requests.iter().map(|request| request.start).min() else { return Ok(()) };
        // A search finds the forgotten runs that lack their end. The lines that remain of one may all precede the request.
        let now = self.now();
        let start = start.minus(events::MAX_LEAD).max(now.minus(MAX_HISTORY));
        self.backlogs.get_mut(Novelty::History).add(TimeRange::new(start, now));

        let records = self.watched.values().flat_map(|watch| watch.tracker.records.values());
        let times = BTreeSet::from_iter(records.flat_map(Record::newest_events));
        let Some((first, last)) = times.first().zip(times.last()) else { return Ok(()) };

        let mut stored = BTreeSet::new();
        let mut reader = EventReader::new(analyzer, Kinds::All, &[], TimeRange::inclusive(*first, *last));
        while let Some(events) = reader.next_page().await? {
            let wanted = events.iter().filter(|event| times.contains(&event.time));
            stored.extend(wanted.map(|event| (record_key(&event.locator.key), event.time)));
        }
        let is_erased =
            |key, record: &Record| record.newest_events().any(|time| !stored.contains(&(key, time)));
        for watch in self.watched.values_mut() {
            watch.tracker.note_erasure(is_erased, now);
        }
        Ok(())
    }

    /// Returns the times of all events that can draw on the entries of `request`.
    fn event_times(&self, request: &DeleteStatus) -> TimeRange {
        // A run can last this long, and its accounting can come as much later.
        let start = request.start.minus(events::MAX_LEAD + 2 * MAX_REACH).max(0);
        TimeRange::new(start, self.now().plus(MAX_CLOCK_LEAD))
    }
}
