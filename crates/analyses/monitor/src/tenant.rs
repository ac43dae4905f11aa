//! The monitor's state for one tenant, and the *pass* that brings its events up to date.

mod check;
mod nodes;
mod search;
mod sweep;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skald_analysis::Analyzer;
use skald_model::time::TimestampExt as _;
use skald_model::{Error, Kind, Labels, Matcher, Result, Selector, TenantId, TimeRange, Timestamp, events};
use skald_rpc::deletes::{DeleteStatus, NewDeleteRequest};
use skald_runs::events::{EventReader, Kinds, Progress, STATUS_INTERVAL, STATUS_VALIDITY};
use skald_runs::watch::{Reach, RunKey, Sighting};
use tokio::time::Instant;

use self::check::Watch;
use self::nodes::NodeReview;
use self::sweep::Sweep;
use crate::announced::Announced;
use crate::backlog::Backlog;
use crate::context::Context;
use crate::crowds::Crowds;
use crate::schedule::{DueRun, Schedule, Standing, plan_pass};
use crate::writer::{self, Entry};

/// Logs of this long ago are examined at once, and older ones go to the backlog.
const RECENT: Duration = Duration::from_hours(1);
/// Recent logs are searched for runs in parts of this length.
const SIGHTING_LENGTH: Duration = Duration::from_mins(3);
/// How far back runs get their events when a tenant has its first.
const HISTORY: Duration = Duration::from_hours(31 * 24);
/// How far back the events that a delete request has erased are written again.
const MAX_HISTORY: Duration = Duration::from_hours(400 * 24);
/// How often the progress of a tenant with new logs is stored, and an idle tenant is checked for delete requests.
const UPKEEP_INTERVAL: Duration = Duration::from_mins(5);
/// A delete request takes effect within this time of its creation.
const MAX_DELETE_DELAY: Duration = Duration::from_secs(5);
/// The part of each interval that the backlog may take, and that a review of nodes waits for its turn.
const BACKGROUND_SHARE: f64 = 0.4;
/// Rules are taken to have seen an event that has existed for this many passes.
const PASSES_UNTIL_SEEN: u32 = 12;
const MAX_WATCHED_RUNS: usize = 10_000;
/// IDs in lines need not be those of runs, so they must leave room for the jobs of a scheduler.
const MAX_RUNS_WITH_NAMED: usize = 8_000;
/// Files of services must not take the place of runs.
const MAX_RUNS_WITH_DOUBTFUL: usize = 2_000;

pub(crate) struct Tenant {
    id: TenantId,
    context: Arc<Context>,
    is_loaded: bool,
    /// `None` until the tenant has had a run.
    progress: Option<Progress>,
    /// The progress in the table, and when it was stored.
    stored: Option<(Progress, Timestamp)>,
    watched: BTreeMap<RunKey, Watch>,
    crowds: Crowds,
    /// Where recent entries have arrived that are yet to be searched for runs.
    unseen: Vec<TimeRange>,
    /// Where old entries have arrived since the last pass. They wait for a pass, because more may follow.
    late: Vec<TimeRange>,
    backlog: Backlog,
    sweep: Option<Sweep>,
    /// The last events that were written.
    written: Option<Written>,
    announced: Announced,
    nodes: NodeReview,
    passed_at: Timestamp,
}

#[derive(Clone, Copy)]
struct Written {
    at: Timestamp,
    timestamps: TimeRange,
}

impl Tenant {
    pub(crate) fn new(id: TenantId, context: Arc<Context>) -> Self {
        Self {
            id,
            context,
            is_loaded: false,
            progress: None,
            stored: None,
            watched: BTreeMap::new(),
            crowds: Crowds::default(),
            unseen: Vec::new(),
            late: Vec::new(),
            backlog: Backlog::default(),
            sweep: None,
            written: None,
            announced: Announced::default(),
            nodes: NodeReview::default(),
            passed_at: Timestamp::MIN,
        }
    }

    pub(crate) fn id(&self) -> &TenantId {
        &self.id
    }

    /// Adds the times of the entries that have arrived since the last call.
    pub(crate) fn add_arrivals(&mut self, ranges: Vec<TimeRange>) {
        let boundary = self.now().minus(RECENT);
        let earlier = std::mem::take(&mut self.late);
        for range in ranges {
            self.unseen.push(TimeRange::new(range.start.max(boundary), range.end));
            self.late.push(TimeRange::new(range.start, range.end.min(boundary)));
        }
        self.unseen.retain(|range| !range.is_empty());
        self.unseen = TimeRange::merge(std::mem::take(&mut self.unseen));
        self.late.retain(|range| !range.is_empty());

        for range in earlier {
            if !self.late.iter().any(|late| late.covers(range.start, range.end - 1)) {
                self.backlog.add(range);
            }
        }
    }

    pub(crate) fn has_work(&self) -> bool {
        let idle = self.now().since(self.passed_at);
        let has_runs = self.progress.is_some();
        let is_busy = !self.watched.is_empty()
            || self.has_backlog()
            || self.written.is_some()
            || self.nodes.is_due(self.now());
        // A tenant that has never had a run skips every other pass.
        let has_new_logs = !self.unseen.is_empty() && (has_runs || idle > self.context.interval * 3 / 2);
        !self.is_loaded || is_busy || has_new_logs || (has_runs && idle > UPKEEP_INTERVAL)
    }

    #[tracing::instrument(name = "monitor::pass", level = "debug", parent = None, skip_all, fields(tenant = %self.id))]
    pub(crate) async fn pass(&mut self) {
        self.passed_at = self.now();
        if let Err(error) = self.try_pass().await
            && error.kind != Kind::Cancelled
        {
            self.context.report(Some(&self.id), "examine runs", &error);
        }
    }

    async fn try_pass(&mut self) -> Result<()> {
        let context = self.context.clone();
        let permit = context.passes.acquire().await;
        self.follow_recent_logs().await?;
        drop(permit);

        let background_time = context.interval.mul_f64(BACKGROUND_SHARE);
        self.sweep(Instant::now() + background_time).await?;
        self.store_progress().await?;

        if self.nodes.is_due(self.now())
            && let Some(_turn) = context.background_turn(Instant::now() + background_time).await
        {
            self.review_nodes().await?;
        }
        Ok(())
    }

    async fn follow_recent_logs(&mut self) -> Result<()> {
        let deadline = Instant::now() + self.context.interval;
        self.notice_deletes().await?;
        if !self.is_loaded {
            self.load().await?;
        }

        self.sight_runs(deadline).await?;
        self.check_due_runs(deadline).await?;

        let now = self.now();
        self.watched.retain(|_, watch| !watch.schedule.is_over(now));
        self.announced.expire(now);
        Ok(())
    }

    /// Forgets what was read before a new delete request.
    async fn notice_deletes(&mut self) -> Result<()> {
        let Some(progress) = &self.progress else { return Ok(()) };
        let deletes = &self.context.services.deletes;
        let latest = deletes.latest_created_at(&self.id).await?.unwrap_or_default();
        if latest <= progress.deletes_until {
            self.written = None;
            return Ok(());
        }

        // A request does not apply to events that were pushed after it, although they may quote what was read before.
        if let Some(Written { at, timestamps }) = self.written
            && self
                .new_deletes(progress)
                .await?
                .iter()
                .any(|request| request.created <= at.plus(MAX_DELETE_DELAY))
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
        }

        self.written = None;
        self.is_loaded = false;
        Ok(())
    }

    async fn new_deletes(&self, progress: &Progress) -> Result<Vec<DeleteStatus>> {
        let mut requests = self.context.services.deletes.list(&self.id).await?;
        requests.retain(|request| request.created > progress.deletes_until);
        Ok(requests)
    }

    /// Resumes from the stored progress and events.
    async fn load(&mut self) -> Result<()> {
        let analyzer = self.analyzer()?;
        let now = self.now();
        if let Some(sweep) = self.sweep.take() {
            self.backlog.add(sweep.range);
        }
        for watch in self.watched.values_mut() {
            watch.forget();
        }

        // The progress is gone if the tenant was deleted.
        let Some(mut progress) = Progress::load(&analyzer, now).await? else {
            self.progress = None;
            self.stored = None;
            self.announced = Announced::default();
            self.is_loaded = true;
            return Ok(());
        };
        self.stored = Some((progress.clone(), progress.seen_until));

        for [start, end] in std::mem::take(&mut progress.backlog) {
            self.backlog.add(TimeRange::new(start, end));
        }
        let mut resume_from = progress.seen_until.minus(SIGHTING_LENGTH);
        for request in self.new_deletes(&progress).await? {
            progress.deletes_until = progress.deletes_until.max(request.created);
            self.announced.forget_since(request.created.minus(self.context.interval * PASSES_UNTIL_SEEN));
            resume_from = resume_from.min(request.start.max(now.minus(MAX_HISTORY)));
        }
        self.watch_unfinished_runs(&analyzer, progress.seen_until).await?;

        let boundary = now.minus(RECENT);
        self.backlog.add(TimeRange::new(resume_from, boundary));
        self.unseen.push(TimeRange::new(resume_from.max(boundary), now));
        self.progress = Some(progress);
        self.is_loaded = true;
        Ok(())
    }

    /// Watches the runs that had not ended at `time`, or have started since.
    async fn watch_unfinished_runs(&mut self, analyzer: &Analyzer, time: Timestamp) -> Result<()> {
        let range = TimeRange::new(time.minus(STATUS_VALIDITY), self.now().plus(STATUS_INTERVAL));
        let mut reader = EventReader::new(analyzer, Kinds::All, &[], range);
        let mut seen = BTreeSet::new();
        while let Some(events) = reader.next_page().await? {
            for event in events {
                if seen.insert(event.locator.key.clone()) && !event.kind.is_final() {
                    self.watch(Schedule::new(event.locator, Standing::New, self.now()));
                }
            }
        }
        Ok(())
    }

    /// Searches the new logs for runs, newest first.
    async fn sight_runs(&mut self, deadline: Instant) -> Result<()> {
        let started = self.passed_at;
        let had_logs = !self.unseen.is_empty();
        while let Some(newest) = self.unseen.last().copied() {
            let part = TimeRange::new(newest.start.max(newest.end.minus(SIGHTING_LENGTH)), newest.end);
            let result = self.search_new_logs(part).await;
            self.unless_permanent(result, "find runs")?;

            self.unseen.pop();
            if newest.start < part.start {
                self.unseen.push(TimeRange::new(newest.start, part.start));
            }
            if Instant::now() >= deadline {
                return Ok(());
            }
        }

        if had_logs && let Some(progress) = &mut self.progress {
            progress.seen_until = started;
        }
        Ok(())
    }

    fn add_sightings(&mut self, sightings: Vec<Sighting>) {
        let now = self.now();
        // A process that has announced a run works on it, also while its lines do not say so.
        let named = self.watched.values().filter(|watch| watch.schedule.standing != Standing::Doubtful);
        let mut claimed: BTreeSet<_> = named.flat_map(|watch| watch.processes.iter().copied()).collect();
        claimed
            .extend(sightings.iter().filter(|sighting| !sighting.is_doubtful).flat_map(Sighting::processes));

        for sighting in sightings {
            let key = &sighting.locator.key;
            if !self.watched.contains_key(key) {
                let is_claimed = sighting.processes().any(|process| claimed.contains(&process));
                if sighting.is_doubtful && (is_claimed || self.watched.len() >= MAX_RUNS_WITH_DOUBTFUL) {
                    continue;
                }
                let standing = if sighting.is_doubtful { Standing::Doubtful } else { Standing::New };
                let mut watch = Watch::new(Schedule::new(sighting.locator.clone(), standing, now));
                watch.add_sighting(&sighting, now);
                self.keep(watch);
            } else if let Some(watch) = self.watched.get_mut(key) {
                watch.add_sighting(&sighting, now);
            }
        }
    }

    /// Starts to watch a run, unless it is watched already.
    fn watch(&mut self, schedule: Schedule) {
        if !self.watched.contains_key(&schedule.locator.key) {
            self.keep(Watch::new(schedule));
        }
    }

    fn keep(&mut self, mut watch: Watch) {
        let max_runs = if watch.naming_service.is_some() { MAX_RUNS_WITH_NAMED } else { MAX_WATCHED_RUNS };
        if self.watched.len() < max_runs && watch.reserve(&self.context) {
            self.watched.insert(watch.schedule.locator.key.clone(), watch);
            return;
        }

        let message = format!("too many runs are active at once ({} in this tenant)", self.watched.len());
        self.context.report(Some(&self.id), "watch a run", &Error::invalid(message));
    }

    /// Examines the urgent runs, and some of those that have waited longest.
    async fn check_due_runs(&mut self, deadline: Instant) -> Result<()> {
        let now = self.now();
        let mut due = Vec::new();
        for (key, watch) in &self.watched {
            due.extend(watch.schedule.due(now).map(|due| DueRun {
                key: key.clone(),
                due,
                examined_at: watch.schedule.examined_at,
                is_named_in_lines: watch.naming_service.is_some(),
            }));
        }

        for DueRun { key, due, .. } in plan_pass(due) {
            self.check_watched(&key, due.reach).await?;
            if Instant::now() >= deadline {
                break;
            }
        }
        self.repeat_states(deadline).await
    }

    async fn check_watched(&mut self, key: &RunKey, reach: Reach) -> Result<()> {
        let Some(mut watch) = self.watched.remove(key) else { return Ok(()) };
        let result = self.check(&mut watch, reach).await;
        self.watched.insert(key.clone(), watch);
        result
    }

    /// Makes the tenant one that has runs. Its earlier logs may have some too.
    async fn begin_history(&mut self, deletes_until: Timestamp) -> Result<()> {
        let now = self.now();
        let history_start = now.minus(HISTORY);
        self.progress = Some(Progress { seen_until: now, history_start, backlog: Vec::new(), deletes_until });

        // In a backfill, the first run is found in a sweep. Another one would examine all files of services again.
        let swept = self.sweep.as_ref().map_or(TimeRange::new(now, now), |sweep| sweep.range);
        self.backlog.add(TimeRange::new(history_start, swept.start));
        self.backlog.add(TimeRange::new(history_start.max(swept.end), now));
        self.store_progress().await
    }

    async fn store_progress(&mut self) -> Result<()> {
        let Some(progress) = &self.progress else { return Ok(()) };
        let pending = self.sweep.iter().map(|sweep| &sweep.range).chain(&self.late);
        let backlog = self.backlog.bounds().chain(pending.map(|range| [range.start, range.end])).collect();
        let progress = Progress { backlog, ..progress.clone() };

        let now = self.now();
        if let Some((stored, at)) = &self.stored {
            let has_only_seen_more =
                Progress { seen_until: stored.seen_until, ..progress.clone() } == *stored;
            if progress == *stored || (has_only_seen_more && now.since(*at) < UPKEEP_INTERVAL) {
                return Ok(());
            }
        }

        let labels = Labels::from_pairs([(events::LABEL, events::RUN_MONITOR)]);
        self.write(&[Entry { labels, time: now, line: progress.to_line() }]).await?;
        self.stored = Some((progress, now));
        Ok(())
    }

    async fn write(&self, entries: &[Entry]) -> Result<()> {
        if !self.context.owns(&self.id) {
            return Err(Error::new(Kind::Cancelled, "another ruler has taken the tenant over"));
        }
        writer::write(&self.context, &self.id, entries).await
    }

    /// Passes on an error that ends the pass. Another one would recur, so it is reported, and its subject is skipped.
    fn unless_permanent<T>(&self, result: Result<T>, action: &str) -> Result<Option<T>> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(error) if matches!(error.kind, Kind::Unavailable | Kind::LimitExceeded | Kind::Cancelled) => {
                Err(error)
            }
            Err(error) => {
                self.context.report(Some(&self.id), action, &error);
                Ok(None)
            }
        }
    }

    fn analyzer(&self) -> Result<Analyzer> {
        self.context.analyzer(&self.id)
    }

    fn now(&self) -> Timestamp {
        self.context.services.clock.now()
    }
}
