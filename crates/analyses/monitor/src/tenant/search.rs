//! Searches the backlogs for the runs that the ingesters cannot name: after a restart, among too many streams, or after a delete request.
//!
//! A search takes one day, page by page, and waits while there is no room for its runs. Its times leave the checkpoint only once all its
//! runs are watched. One that fails is tried again, for as long as it takes.

use std::collections::BTreeMap;
use std::time::Duration;

use skald_analysis::Selection;
use skald_analysis::search::widest_selector;
use skald_model::time::TimestampExt as _;
use skald_model::{Error, Result, StreamId, TimeRange, Timestamp};
use skald_runs::events::{EventReader, Kinds, RunEvent};
use skald_runs::{Found, Pages, RunKey};
use skald_storage::table::Imports;
use tokio::time::Instant;

use super::{MAX_EXTRA_SUSPECTS, MAX_WATCHED_RUNS, SAVE_AFTER_EVENT, Tenant, UPKEEP, is_transient};
use crate::health::Trouble;
use crate::tracker::Tracker;
use crate::{Backlogs, Novelty};

/// The event that ends a run is looked for until this long after its lines.
const MAX_END_DELAY: Duration = Duration::from_hours(2);
/// While more old runs await their examination, no further past is searched. That leaves room for those that begin.
const MAX_WAITING_OLD_RUNS: usize = MAX_WATCHED_RUNS / 4;
/// A search leaves room for this many runs that the ingesters name.
const RESERVED_RUNS: usize = MAX_WATCHED_RUNS / 10;

/// The searches of a tenant that have begun.
#[derive(Default)]
pub(super) struct Searches {
    /// At most one for each novelty.
    running: BTreeMap<Novelty, Search>,
    /// The times whose search has failed in a way that will most likely recur. They must not hold up the others.
    failed: Backlogs,
    retry_at: Timestamp,
    pub(super) trouble: Trouble,
}

struct Search {
    range: TimeRange,
    pages: Pages,
    /// The rest of the last page.
    found: Vec<Found>,
    /// Which entries of that page are imports, although they lie in the range.
    imports: Imports,
    /// The recorded ends of the runs, once there is a run.
    ends: Option<BTreeMap<RunKey, Option<End>>>,
}

/// What the final event of a run has covered.
#[derive(Clone, Copy)]
struct End {
    time: Timestamp,
    lines: u64,
    entries: u64,
}

/// How far a search has got.
#[derive(PartialEq, Eq)]
enum Progress {
    Done,
    /// It is out of time, or of room for runs.
    Paused,
}

impl Searches {
    /// Returns `true` if news are in `backlogs`, or are being searched.
    pub(super) fn has_news(&self, backlogs: &Backlogs) -> bool {
        self.running.contains_key(&Novelty::News) || backlogs.get(Novelty::News).first().is_some()
    }

    pub(super) fn is_due(&self, backlogs: &Backlogs, now: Timestamp) -> bool {
        let can_retry = self.retry_at <= now && self.failed.ranges().next().is_some();
        can_retry || !self.running.is_empty() || backlogs.ranges().next().is_some()
    }

    /// Returns `backlogs` with the times whose search has not been completed.
    pub(super) fn unsearched(&self, backlogs: &Backlogs) -> Backlogs {
        let mut all = backlogs.clone();
        all.merge(&self.failed);
        for (novelty, search) in &self.running {
            all.get_mut(*novelty).add(search.range);
        }
        all
    }
}

impl Tenant {
    /// Goes on with the searches until `deadline`: news first, and then the newest day.
    pub(super) async fn search_backlog(&mut self, deadline: Instant) -> Result<()> {
        let is_retry = self.searches.retry_at <= self.now();
        if is_retry {
            self.backlogs.merge(&std::mem::take(&mut self.searches.failed));
        }

        for novelty in Novelty::BY_URGENCY {
            while let Some(mut search) = self.next_search(novelty)? {
                match self.advance(&mut search, novelty, deadline).await {
                    Ok(Progress::Done) => self.request_save(self.context.interval * SAVE_AFTER_EVENT),
                    Ok(Progress::Paused) => {
                        self.searches.running.insert(novelty, search);
                        return Ok(());
                    }
                    Err(error) if is_transient(&error) => {
                        self.backlogs.get_mut(novelty).add(search.range);
                        return Err(error);
                    }
                    Err(error) => self.postpone(search.range, novelty, error),
                }
                if Instant::now() >= deadline {
                    return Ok(());
                }
            }
        }
        if self.searches.failed.ranges().next().is_none() {
            self.searches.trouble.clear();
        }
        Ok(())
    }

    fn next_search(&mut self, novelty: Novelty) -> Result<Option<Search>> {
        if novelty != Novelty::News && self.waiting_old_runs().count() > MAX_WAITING_OLD_RUNS {
            return Ok(None);
        }
        if let Some(search) = self.searches.running.remove(&novelty) {
            return Ok(Some(search));
        }
        if self.backlogs.get(novelty).first().is_none() {
            return Ok(None);
        }

        let analyzer = self.analyzer()?;
        let limits = self.context.services.limits.for_tenant(&self.id);
        let Some(range) = self.backlogs.get_mut(novelty).pop_day() else { return Ok(None) };
        self.backlogs.get_mut(Novelty::History).remove(range);
        let pages = Pages::new(&analyzer, &limits, Selection { query: widest_selector(&limits, &[]), range });
        Ok(Some(Search { range, pages, found: Vec::new(), imports: Imports::default(), ends: None }))
    }

    fn postpone(&mut self, range: TimeRange, novelty: Novelty, error: Error) {
        self.searches.failed.get_mut(novelty).add(range);
        self.searches.retry_at = self.now().plus(self.context.interval * UPKEEP);
        self.context.report(Some(&self.id), "find runs", error, &mut self.searches.trouble);
    }

    async fn advance(
        &mut self,
        search: &mut Search,
        novelty: Novelty,
        deadline: Instant,
    ) -> Result<Progress> {
        loop {
            if !search.found.is_empty() && search.ends.is_none() {
                search.ends = Some(self.recorded_ends(search.range).await?);
            }
            while let Some(found) = search.found.pop() {
                let is_suspect = search.pages.has_failures();
                let has_room = is_suspect && self.watched.len() < MAX_WATCHED_RUNS + MAX_EXTRA_SUSPECTS;
                if !has_room && !self.watched.contains_key(&found.locator.key) && !self.make_room() {
                    search.found.push(found);
                    return Ok(Progress::Paused);
                }
                let end = search.ends.as_ref().and_then(|ends| *ends.get(&found.locator.key)?);
                let is_imported = self.is_imported(&found, &search.imports);
                self.track(found, end, if is_imported { Novelty::History } else { novelty }, is_suspect);
            }

            let Some(page) = search.pages.next().await? else { return Ok(Progress::Done) };
            if novelty != Novelty::History {
                let streams = page.iter().flat_map(|found| self.stream_ids(found)).collect();
                search.imports = self.context.services.feed.imports(&self.id, streams, search.range).await?;
            }
            search.found = page;
            if search.found.is_empty() && Instant::now() >= deadline {
                return Ok(Progress::Paused);
            }
        }
    }

    /// Returns `true` if all that was `found` of a run is among the `imports`.
    fn is_imported(&self, found: &Found, imports: &Imports) -> bool {
        let times = found.locator.times();
        !found.streams.is_empty() && self.stream_ids(found).all(|stream| imports.covers(stream, times))
    }

    fn stream_ids(&self, found: &Found) -> impl Iterator<Item = StreamId> {
        found.streams.iter().map(|labels| StreamId::new(&self.id, labels.as_ref()))
    }

    /// Returns `false` if no further run can be watched until some have been examined. Otherwise it may forget healthy runs, which
    /// their next entries bring back.
    fn make_room(&mut self) -> bool {
        if self.has_room(RESERVED_RUNS) {
            return true;
        }
        let idle = self.watched.extract_if(.., |_, watch| watch.tracker.is_idle());
        if idle.take(RESERVED_RUNS).count() > 0 {
            let message = format!("more than {MAX_WATCHED_RUNS} runs are active, so hangs may go unnoticed");
            self.context.report(
                Some(&self.id),
                "watch all runs",
                Error::invalid(message),
                &mut self.searches.trouble,
            );
        }
        self.has_room(RESERVED_RUNS) || self.watched.is_empty()
    }

    /// Watches a run, unless its recorded `end` accounts for what was found.
    fn track(&mut self, found: Found, end: Option<End>, novelty: Novelty, is_suspect: bool) {
        let Found { locator, lines, entries, .. } = found;
        let has_reports = entries > lines;
        let is_covered = end.is_some_and(|end| {
            locator.last <= end.time
                && if has_reports && end.entries > 0 { entries <= end.entries } else { lines <= end.lines }
        });
        // Counts are approximate, and cannot rule out a few late reports.
        if is_covered && (!has_reports || novelty == Novelty::History) {
            return;
        }

        // An open run is examined anyway, and has been if it has lost events.
        let watch = self.watched.get(&locator.key);
        let has_times = |tracker: &Tracker| tracker.locator.first <= locator.first;
        if novelty == Novelty::History
            && watch.is_some_and(|own| own.tracker.is_open() && has_times(&own.tracker))
        {
            return;
        }

        let is_watched = watch.is_some();
        let now = self.now();
        let interval = self.context.interval;
        let times = locator.times();
        let mut new = Tracker::new(locator);
        new.is_suspect = is_suspect;
        if let Some(tracker) = self.admit(new, novelty) {
            tracker.is_recheck = is_covered && (tracker.is_recheck || !is_watched);
            tracker.add_found(times, interval, now);
        }
    }

    /// Returns the end of each run that has an event in `range` or soon after it, unless its latest event is no end.
    async fn recorded_ends(&self, range: TimeRange) -> Result<BTreeMap<RunKey, Option<End>>> {
        let range = TimeRange::new(range.start, range.end.plus(MAX_END_DELAY));
        let mut reader = EventReader::new(&self.analyzer()?, Kinds::Changes, &[], range);

        let mut ends = BTreeMap::new();
        while let Some(events) = reader.next_page().await? {
            for RunEvent { time, kind, locator, run, entries, .. } in
                events.into_iter().filter(|event| !event.is_aside)
            {
                ends.entry(locator.key).or_insert(kind.is_final().then_some(End {
                    time,
                    lines: run.lines,
                    entries,
                }));
            }
        }
        Ok(ends)
    }
}
