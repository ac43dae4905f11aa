//! Completes what a delete request does to events: erases those that the request cannot reach, and has the erased ones written again.
//!
//! Only a run that has lost events is examined.

use std::collections::BTreeSet;
use std::time::Duration;

use skald_analysis::{Analyzer, Selection};
use skald_logql::Expr;
use skald_model::time::TimestampExt as _;
use skald_model::{Direction, Kind, MatchOp, Matcher, Result, Selector, TimeRange, Timestamp, events};
use skald_rpc::deletes::{DeleteProgress, DeleteStatus, NewDeleteRequest};
use skald_runs::MAX_REACH;
use skald_runs::events::{EventReader, Kinds};

use super::Tenant;
use crate::Novelty;
use crate::health::Trouble;
use crate::news::MAX_LATENESS;
use crate::record::{Record, StreamHash, record_key};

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

        for request in &requests {
            self.have_rewritten(&analyzer, request).await?;
        }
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

    /// Has the runs examined whose events `request` may have erased.
    async fn have_rewritten(&mut self, analyzer: &Analyzer, request: &DeleteStatus) -> Result<()> {
        let now = self.now();
        let streams = self.affected_streams(analyzer, request).await;
        let streams = self.unless_permanent(streams, "find erased events")?.flatten();

        // The lines that remain of a run may all precede the request.
        let everything = TimeRange::new(request.start.minus(events::MAX_LEAD), now);
        let ranges =
            streams.as_ref().map_or(vec![everything], |streams| streams.iter().map(|own| own.1).collect());
        for range in ranges {
            self.backlogs
                .get_mut(Novelty::History)
                .add(range.intersect(&TimeRange::new(now.minus(MAX_HISTORY), Timestamp::MAX)));
        }

        let hashes = streams.map(|streams| BTreeSet::from_iter(streams.into_iter().map(|own| own.0)));
        let records = self.watched.values().flat_map(|watch| watch.tracker.records.values());
        let times = BTreeSet::from_iter(records.flat_map(|record| record.newest_events(hashes.as_ref())));
        let Some((first, last)) = times.first().zip(times.last()) else { return Ok(()) };

        let mut stored = BTreeSet::new();
        let mut reader = EventReader::new(analyzer, Kinds::All, &[], TimeRange::inclusive(*first, *last));
        while let Some(events) = reader.next_page().await? {
            let wanted = events.iter().filter(|event| times.contains(&event.time));
            stored.extend(wanted.map(|event| (record_key(&event.locator.key), event.time)));
        }
        let is_erased = |key, record: &Record| {
            record.newest_events(hashes.as_ref()).any(|time| !stored.contains(&(key, time)))
        };
        for watch in self.watched.values_mut() {
            watch.tracker.note_erasure(is_erased, now);
        }
        Ok(())
    }

    /// Returns the streams of events that `request` may reach, each with the times of its run. The index lists them until the compactor
    /// has removed their entries. Returns `None` if that may have happened.
    async fn affected_streams(
        &self,
        analyzer: &Analyzer,
        request: &DeleteStatus,
    ) -> Result<Option<Vec<(StreamHash, TimeRange)>>> {
        let Ok(Expr::Log(log)) = skald_logql::parse(&request.query) else { return Ok(None) };
        if request.progress != DeleteProgress::Received || log.selector.names_events() {
            return Ok(None);
        }

        let selector = runs_drawing_on(&log.selector).to_string();
        let range =
            TimeRange::new(request.start.minus(events::MAX_LEAD + MAX_REACH), self.event_times(request).end);
        let streams = analyzer.frontend.series(analyzer.metadata_request(range, vec![selector])).await?;
        let streams = streams.iter().map(|stream| {
            // The first event of a stream can follow the last line of its run.
            let times = TimeRange::inclusive(stream.min_ts.minus(MAX_LATENESS), stream.max_ts);
            (StreamHash::new(&stream.labels), times)
        });
        Ok(Some(streams.collect()))
    }

    /// Returns the times of all events that can draw on the entries of `request`.
    fn event_times(&self, request: &DeleteStatus) -> TimeRange {
        // A run can last this long, and its accounting can come as much later.
        let start = request.start.minus(events::MAX_LEAD + 2 * MAX_REACH).max(0);
        TimeRange::new(start, self.now().plus(MAX_CLOCK_LEAD))
    }
}

/// Returns a selector for at least those events of runs that can draw on a stream of `selector`.
fn runs_drawing_on(selector: &Selector) -> Selector {
    let kinds = [events::RUN, events::RUN_STATUS].join("|");
    let mut matchers = vec![Matcher::new(events::LABEL, MatchOp::Match, &kinds)];
    for matcher in &selector.matchers {
        let own = match matcher.op {
            MatchOp::Equal => regex::escape(&matcher.value),
            MatchOp::Match => matcher.value.to_string(),
            MatchOp::NotEqual | MatchOp::NotMatch => continue,
        };
        matchers.push(Matcher::new(&matcher.name, MatchOp::Match, &format!("(?:{own})|{}", events::MIXED)));
    }
    Selector::new(matchers.into_iter().flatten().collect())
}
