//! Finds the runs that the ingesters cannot report: after a restart, beyond their memory, or whose events were erased.

use std::collections::BTreeMap;
use std::time::Duration;

use skald_analysis::Selection;
use skald_analysis::search::widest_selector;
use skald_model::time::{SECOND, TimestampExt as _};
use skald_model::{Matcher, Result, Selector, TimeRange, Timestamp, events};
use skald_rpc::deletes::NewDeleteRequest;
use skald_runs::Found;
use skald_runs::events::{EventReader, Kinds, Progress};

use super::{Tenant, Written};
use crate::checkpoint::Checkpoint;
use crate::news::{MAX_LATENESS, MAX_NEWS_AGE, NewsWindow};
use crate::tracker::Tracker;

/// How far back runs get their events when a tenant is first monitored.
const HISTORY: Duration = Duration::from_hours(31 * 24);
/// Older lines never get events.
const MAX_HISTORY: Duration = Duration::from_hours(400 * 24);
/// A delete request takes effect within this time of its creation.
const MAX_DELETE_DELAY: Duration = Duration::from_secs(5);
/// Rules are taken to have seen an event that has existed for this many intervals.
const INTERVALS_UNTIL_SEEN: u32 = 12;

impl Tenant {
    /// Resumes from the checkpoint, or else begins with the tables.
    pub(super) async fn load(&mut self) -> Result<()> {
        let now = self.now();
        let checkpoint = match self.checkpoints.load(&**self.context.services.catalog.store()).await? {
            Some(checkpoint) => checkpoint,
            None => self.first_checkpoint(now).await?,
        };
        let Checkpoint { mut progress, news, has_events, runs } = checkpoint;

        for [start, end] in std::mem::take(&mut progress.backlog) {
            self.backlog.add(TimeRange::new(start, end));
        }
        for mut tracker in runs {
            tracker.doubt_records();
            self.admit(tracker);
        }
        if has_events {
            self.resumed_at = Some(now);
            (self.context.services.on_runs)(&self.id);
        }
        self.missed_since = Some(progress.seen_until);
        self.searched_until = now;
        self.news = news;
        self.has_events = has_events;
        self.progress = Some(progress);
        Ok(())
    }

    async fn first_checkpoint(&self, now: Timestamp) -> Result<Checkpoint> {
        let view = self.context.services.catalog.view(&self.id).await?;
        let days = view.day_summaries().await?;

        // The tenant may have begun while no monitor ran.
        let earliest = now.minus(MAX_LATENESS);
        let mut start = self.context.started_at.max(earliest);
        for (date, _) in days.into_iter().filter(|(date, _)| TimeRange::for_day(*date).end > earliest) {
            for block in view.load([date]).await?.blocks_for_date(date) {
                start = start.min((block.origin.min_received * SECOND).max(earliest));
            }
        }

        let history_start = now.minus(HISTORY);
        Ok(Checkpoint {
            news: NewsWindow::new(start),
            has_events: false,
            progress: Progress {
                seen_until: history_start,
                history_start,
                deletes_until: now,
                backlog: Vec::new(),
            },
            runs: Vec::new(),
        })
    }

    /// Adds the times of the blocks that have received entries since `cursor` to the backlog.
    pub(super) async fn add_missed_blocks(&mut self, cursor: Timestamp) -> Result<()> {
        for range in
            self.context.services.feed.flushed_since(&self.id, cursor, self.now().minus(MAX_HISTORY)).await?
        {
            self.news.add_arrival(range);
            self.backlog.add(range);
        }
        Ok(())
    }

    /// Tracks the runs in `range`, other than those whose recorded end accounts for their lines.
    pub(super) async fn search(&mut self, range: TimeRange) -> Result<()> {
        let analyzer = self.analyzer()?;
        let limits = self.context.services.limits.for_tenant(&self.id);
        let selection = Selection { query: widest_selector(&limits, &[]), range };
        let runs = skald_runs::discover(&analyzer, &limits, &selection).await?.runs;

        let mut latest = BTreeMap::new();
        let mut reader = EventReader::new(
            &analyzer,
            Kinds::Changes,
            &[],
            TimeRange::new(range.start, range.end.plus(2 * MAX_NEWS_AGE)),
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
        for Found { locator, lines } in runs {
            let end = latest.get(&locator.key).copied().flatten();
            if end.is_some_and(|(time, recorded)| locator.last <= time && lines <= recorded) {
                continue;
            }

            let times = locator.times();
            let is_news = self.news.contains(locator.last);
            let interval = self.context.interval;
            if let Some(tracker) = self.admit(Tracker::new(locator)) {
                tracker.is_news |= is_news;
                tracker.add_found(times, interval, now);
            }
        }
        Ok(())
    }

    /// Has the events written again that a new delete request has erased.
    pub(super) async fn notice_deletes(&mut self) -> Result<()> {
        let context = self.context.clone();
        let deletes = &context.services.deletes;
        let known_until = self.progress.as_ref().map_or(0, |progress| progress.deletes_until);
        if deletes.latest_created_at(&self.id).await?.unwrap_or_default() <= known_until {
            self.written = None;
            return Ok(());
        }
        if !self.checkpoints.is_current(&**context.services.catalog.store()).await? {
            return Err(self.start_over());
        }
        let mut requests = deletes.list(&self.id).await?;
        requests.retain(|request| request.created > known_until);

        // A request does not apply to events that were pushed after it, although they may quote what was read before.
        if let Some(Written { at, timestamps }) = self.written
            && requests.iter().any(|request| request.created <= at.plus(MAX_DELETE_DELAY))
        {
            // A regular expression would use up the budget of the tenant's own requests.
            let other_kinds =
                ["", events::RUN_MONITOR, events::NODE].map(|kind| Matcher::not_equal(events::LABEL, kind));
            let query = Selector::new(other_kinds.into()).to_string();
            let request = NewDeleteRequest {
                tenant: self.id.clone(),
                query,
                start: timestamps.start,
                end: Some(timestamps.end),
            };
            deletes.add(request).await?;
            requests = deletes.list(&self.id).await?;
            requests.retain(|request| request.created > known_until);
        }
        self.written = None;

        let now = self.now();
        for request in requests {
            let unseen_since = request.created.minus(context.interval * INTERVALS_UNTIL_SEEN);
            for watch in self.watched.values_mut() {
                for record in watch.tracker.records.values_mut().filter(|record| record.time >= unseen_since)
                {
                    record.time = record.time.max(now);
                }
                watch.tracker.doubt_records();
                watch.tracker.request(now);
            }
            self.backlog.add(TimeRange::new(request.start.max(now.minus(MAX_HISTORY)), now));
            if let Some(progress) = &mut self.progress {
                progress.deletes_until = progress.deletes_until.max(request.created);
            }
        }
        self.request_save(Duration::ZERO);
        Ok(())
    }
}
