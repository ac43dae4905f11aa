//! The monitor's state for one tenant, and the *pass* that brings its events up to date.

mod catch_up;
mod check;
mod erasure;
mod nodes;
mod search;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skald_analysis::Analyzer;
use skald_diagnosis::identity::{Identity, run_file};
use skald_model::time::TimestampExt as _;
use skald_model::{Error, Kind, LabelPolicy, Labels, Result, TenantId, Timestamp, events};
use skald_removal::EventLabels;
use skald_rpc::ingester::{Arrivals, StreamArrival};
use skald_runs::events::Progress;
use skald_runs::{Locator, RunKey};
use skald_runtime::memory::Reservation;
use tokio::time::Instant;

use self::nodes::NodeReview;
use self::search::Searches;
use crate::checkpoint::{Checkpoint, Checkpoints};
use crate::context::Context;
use crate::health::{Failure, Trouble};
use crate::record::Record;
use crate::tracker::Tracker;
use crate::writer::{self, Entry};
use crate::{Arrival, Backlogs, Novelty, Source};

/// The memory of a typical tracker.
const WATCH_BYTES: usize = 1 << 10;
/// Further runs wait in the backlog.
const MAX_WATCHED_RUNS: usize = 20_000;
/// Beyond that limit, there is room for this many runs that seem to have failed.
const MAX_EXTRA_SUSPECTS: usize = 2000;
/// Further streams are left to a search of their time ranges.
const MAX_INBOX_STREAMS: usize = 50_000;
/// The intervals after an event, and after any arrival, by which a checkpoint is saved. A later one only means more to catch up with.
const SAVE_AFTER_EVENT: u32 = 6;
const SAVE_AFTER_ARRIVAL: u32 = 180;
/// The intervals between two checks of an idle tenant for delete requests, and between two tries of a run that cannot be examined.
const UPKEEP: u32 = 30;
/// The part of each interval that old logs may take.
const BACKGROUND_SHARE: f64 = 0.4;

/// What has arrived since a tenant last took it.
#[derive(Default)]
pub(crate) struct Inbox {
    streams: Vec<(StreamArrival, Novelty)>,
    /// The times of imports, and of the entries whose streams are not known.
    arrivals: Vec<Arrival>,
    /// See [`Round::has_gap`](crate::feed::Round::has_gap).
    pub(crate) has_gap: bool,
    /// Everything that was received by this time has been added.
    pub(crate) cursor: Timestamp,
}

pub(crate) struct Tenant {
    pub(crate) id: TenantId,
    context: Arc<Context>,
    checkpoints: Checkpoints,
    /// `None` until the checkpoint is loaded.
    progress: Option<Progress>,
    watched: BTreeMap<RunKey, Watch>,
    /// The times of the lines that are yet to be searched for runs.
    backlogs: Backlogs,
    /// The cursor when the backlog of news was last empty.
    searched_until: Timestamp,
    /// The cursor from which arrivals must be looked up in the table.
    missed_since: Option<Timestamp>,
    has_events: bool,
    /// `None` if events were written before their labels were noted.
    event_labels: Option<EventLabels>,
    searches: Searches,
    /// When a delete request that is too new to act on will be old enough.
    deletes_due_at: Timestamp,
    trouble: Trouble,
    nodes: NodeReview,
    /// When this monitor began to follow it.
    followed_since: Timestamp,
    /// When a pass last succeeded.
    passed_at: Timestamp,
    save_at: Timestamp,
}

struct Watch {
    tracker: Tracker,
    memory: Reservation,
}

impl Inbox {
    /// Adds entries that were `received` at that time or later. Streams whose serial number is below `first_serial` have been added before.
    pub(crate) fn add(&mut self, arrivals: &Arrivals, first_serial: u64, received: Timestamp) {
        let has_room = self.streams.len() <= MAX_INBOX_STREAMS;
        if has_room {
            let novelty =
                |stream: &StreamArrival| Novelty::new(stream.is_history, stream.times.end, received);
            let named = arrivals.streams.iter().chain(&arrivals.alarms);
            let new = named.filter(|stream| stream.serial >= first_serial);
            self.streams.extend(new.map(|stream| (stream.clone(), novelty(stream))));
        }
        let unknown = if has_room && !arrivals.streams.is_empty() { &[][..] } else { &arrivals.ranges };

        if self.arrivals.len() > MAX_INBOX_STREAMS {
            self.has_gap = true;
            return;
        }
        for (ranges, source) in [(unknown, Source::Push), (&arrivals.history_ranges, Source::Import)] {
            self.arrivals.extend(ranges.iter().map(|&times| Arrival { times, received, source }));
        }
    }
}

impl Tenant {
    pub(crate) fn new(id: TenantId, context: Arc<Context>) -> Self {
        Self {
            checkpoints: Checkpoints::new(&id),
            progress: None,
            watched: BTreeMap::new(),
            backlogs: Backlogs::default(),
            searched_until: 0,
            missed_since: None,
            has_events: false,
            event_labels: None,
            searches: Searches::default(),
            deletes_due_at: Timestamp::MAX,
            trouble: Trouble::default(),
            nodes: NodeReview::default(),
            followed_since: context.services.clock.now(),
            passed_at: context.services.clock.now(),
            save_at: Timestamp::MAX,
            id,
            context,
        }
    }

    /// Takes the arrivals in `inbox`, and advances the cursor.
    pub(crate) fn receive(&mut self, inbox: &mut Inbox) {
        let now = self.now();
        let interval = self.context.interval;
        let Some(progress) = &mut self.progress else { return };
        if std::mem::take(&mut inbox.has_gap) {
            self.missed_since.get_or_insert(progress.seen_until);
        }
        if self.missed_since.is_none() && !self.searches.has_news(&self.backlogs) {
            self.searched_until = progress.seen_until;
        }
        progress.seen_until = progress.seen_until.max(inbox.cursor);

        for arrival in inbox.arrivals.drain(..) {
            self.backlogs.add(arrival);
        }
        if inbox.streams.is_empty() {
            return;
        }
        // Only a checkpoint tells a later monitor from when on to look for the tenant's lines.
        let save_after = if self.checkpoints.is_empty() { 0 } else { SAVE_AFTER_ARRIVAL };
        self.request_save(interval * save_after);

        // The steps in one stream of a pod make its others a part of a run.
        inbox.streams.sort_by_key(|(arrival, _)| !arrival.has_step);
        let selectors =
            self.context.services.limits.for_tenant(&self.id).parse_run_selectors().unwrap_or_default();
        for (arrival, novelty) in std::mem::take(&mut inbox.streams) {
            let StreamArrival { labels, substream, .. } = &arrival;
            let Some(identity) = Identity::new(substream, run_file(substream).as_ref(), &selectors) else {
                continue;
            };
            let key = RunKey { by: identity.by.to_owned(), run: identity.run.clone() };
            if identity.is_declared
                || (arrival.has_step && !identity.is_service)
                || self.watched.contains_key(&key)
            {
                let mut new = Tracker::new(Locator::new(&identity, labels, substream, arrival.times));
                new.is_suspect = arrival.has_alarm;
                if let Some(tracker) = self.admit(new, novelty) {
                    tracker.add_arrival(&arrival, interval, now);
                }
            }
        }
    }

    /// Returns the tracker of the run, which is `new` unless it has one. Without room, the run waits in the backlog.
    fn admit(&mut self, new: Tracker, novelty: Novelty) -> Option<&mut Tracker> {
        let start = new.locator.first;
        let tracker = self.watch(new, novelty)?;
        tracker.add_novelty(novelty, start);
        Some(tracker)
    }

    fn watch(&mut self, new: Tracker, novelty: Novelty) -> Option<&mut Tracker> {
        let key = new.locator.key.clone();
        if let Some(watch) = self.watched.get_mut(&key) {
            watch.tracker.locator.widen(&new.locator);
            watch.tracker.is_suspect |= new.is_suspect;
        } else {
            let has_room =
                self.watched.len() < MAX_WATCHED_RUNS + if new.is_suspect { MAX_EXTRA_SUSPECTS } else { 0 };
            let memory = if has_room { self.context.watch_memory.try_reserve(WATCH_BYTES) } else { None };
            let Some(memory) = memory else {
                self.backlogs.get_mut(novelty).add(new.locator.times());
                return None;
            };
            self.watched.insert(key.clone(), Watch { tracker: new, memory });
        }
        Some(&mut self.watched.get_mut(&key)?.tracker)
    }

    pub(crate) fn watched_runs(&self) -> usize {
        self.watched.len()
    }

    /// Returns the oldest failure that still lasts.
    pub(crate) fn failure(&self) -> Option<Failure> {
        let runs = self.watched.values().map(|watch| &watch.tracker.trouble);
        let troubles = runs.chain([&self.trouble, &self.searches.trouble]);
        troubles.filter_map(|trouble| trouble.to_failure(Some(&self.id))).max_by_key(|failure| failure.since)
    }

    /// Returns since when news have been waiting for the monitor, or a time in the future.
    pub(crate) fn due_since(&self) -> Timestamp {
        let news = self.watched.values().filter(|watch| watch.tracker.is_urgent());
        let runs = news.map(|watch| watch.tracker.due_at(self.context.interval));
        let has_unsearched_news = self.searches.has_news(&self.backlogs);
        let is_behind = self.progress.is_none() || self.missed_since.is_some();
        let tenant =
            [is_behind.then_some(self.passed_at), has_unsearched_news.then_some(self.searched_until)];
        runs.chain(tenant.into_iter().flatten()).min().unwrap_or(Timestamp::MAX)
    }

    pub(crate) fn has_work(&self) -> bool {
        let now = self.now();
        // A message may be waiting for an event that a delete request has erased.
        let period = self.context.interval * if self.watched.is_empty() { UPKEEP } else { SAVE_AFTER_EVENT };
        let needs_upkeep = self.has_events && now.since(self.passed_at) > period;
        let is_behind = self.progress.is_none()
            || self.missed_since.is_some()
            || self.searches.is_due(&self.backlogs, now);
        is_behind
            || needs_upkeep
            || self.deletes_due_at <= now
            || self.save_at <= now
            || self.nodes.is_due(now)
            || !self.due_runs().is_empty()
    }

    /// Returns the runs to examine: news first, and then those that have waited longest.
    fn due_runs(&self) -> Vec<RunKey> {
        let now = self.now();
        // A search can find lines before the ingesters have reported them, and only their arrival makes them news.
        let seen_until = self.progress.as_ref().map_or(0, |progress| progress.seen_until);
        let is_ready = |run: &&Tracker| run.retry_at <= now && (run.is_news || run.found_at <= seen_until);
        let trackers = self.watched.values().map(|watch| &watch.tracker).filter(is_ready);
        let mut due: Vec<_> =
            trackers.filter(|tracker| tracker.due_at(self.context.interval) <= now).collect();
        due.sort_by_cached_key(|tracker| {
            (!tracker.is_urgent(), tracker.waiting_since(self.context.interval))
        });
        due.into_iter().map(|tracker| tracker.locator.key.clone()).collect()
    }

    #[tracing::instrument(name = "monitor::pass", level = "debug", parent = None, skip_all, fields(tenant = %self.id))]
    pub(crate) async fn pass(&mut self) {
        match self.try_pass().await {
            Ok(()) => {
                self.passed_at = self.now();
                self.trouble.clear();
            }
            Err(error) if error.kind == Kind::Cancelled => {}
            Err(error) => self.context.report(Some(&self.id), "examine runs", error, &mut self.trouble),
        }
    }

    async fn try_pass(&mut self) -> Result<()> {
        let context = self.context.clone();
        let _permit = context.passes.acquire().await;
        let started = Instant::now();
        let background_end = started + context.interval.mul_f64(BACKGROUND_SHARE);

        if self.progress.is_none() {
            // The arrivals in the inbox come before any verdict.
            return self.load().await;
        }
        let had_events = self.has_events;
        if had_events {
            self.notice_deletes().await?;
        } else if let Some(progress) = &mut self.progress {
            progress.deletes_until = context.services.clock.now().minus(erasure::MAX_DELETE_DELAY);
        }
        if let Some(cursor) = self.missed_since {
            self.add_missed_blocks(cursor).await?;
            self.missed_since = None;
        }

        let searched = self.search_backlog(background_end).await;
        self.check_due_runs(started).await;
        if self.save_at <= self.now() || self.has_events != had_events {
            self.save().await?;
        }
        if self.nodes.is_due(self.now())
            && let Some(_turn) = context.background_turn(Instant::now() + context.interval).await
        {
            self.review_nodes().await?;
        }
        searched
    }

    /// Returns the runs that are no news, and await their first examination.
    fn waiting_old_runs(&self) -> impl Iterator<Item = &Tracker> {
        self.watched.values().map(|watch| &watch.tracker).filter(|run| {
            !run.is_urgent() && run.is_unrecorded() && run.due_at(self.context.interval) < Timestamp::MAX
        })
    }

    /// Returns `true` if there is room for `count` more runs.
    fn has_room(&self, count: usize) -> bool {
        self.watched.len() + count <= MAX_WATCHED_RUNS
            && self.context.watch_memory.try_reserve(count * WATCH_BYTES).is_some()
    }

    fn is_crowded(&self) -> bool {
        self.watched.len() > MAX_WATCHED_RUNS / 2 || !self.has_room(MAX_WATCHED_RUNS / 4)
    }

    async fn check_due_runs(&mut self, started: Instant) {
        let interval = self.context.interval;
        for key in self.due_runs() {
            let Some(mut watch) = self.watched.remove(&key) else { continue };
            let tracker = &mut watch.tracker;
            match self.check(tracker).await {
                Ok(()) => tracker.trouble.clear(),
                Err(error) => {
                    // The events may have been stored.
                    tracker.doubt_records();
                    let pause = if error.kind == Kind::InvalidArgument { UPKEEP } else { 2 };
                    tracker.retry_at = self.now().plus(interval * pause);
                    self.context.report(Some(&self.id), "examine a run", error, &mut tracker.trouble);
                }
            }
            if !watch.memory.try_grow_to(tracker.memory_bytes()) {
                tracker.records.values_mut().for_each(Record::shed);
            }

            // Leave time to return before the next poll.
            let share = if tracker.is_urgent() { 0.95 } else { BACKGROUND_SHARE };
            self.watched.insert(key, watch);
            if started.elapsed() >= interval.mul_f64(share) {
                break;
            }
        }

        let forget_at = if self.is_crowded() { Timestamp::MAX } else { self.now() };
        let count = self.watched.len();
        self.watched.retain(|_, watch| !watch.tracker.is_over(interval, forget_at));
        if self.watched.len() < count {
            self.request_save(interval * SAVE_AFTER_ARRIVAL);
        }
    }

    fn request_save(&mut self, within: Duration) {
        self.save_at = self.save_at.min(self.now().plus(within));
    }

    async fn save(&mut self) -> Result<()> {
        let Some(progress) = self.progress.clone() else { return Ok(()) };
        let checkpoint = Checkpoint {
            progress,
            backlogs: self.searches.unsearched(&self.backlogs),
            has_events: self.has_events,
            event_labels: self.event_labels.clone(),
            runs: self.watched.values().map(|watch| watch.tracker.clone()).collect(),
        };
        if !self.checkpoints.save(&**self.context.services.catalog.store(), &checkpoint).await? {
            return Err(self.start_over());
        }

        // Lists read this to tell whether the events are complete.
        if self.has_events {
            let mut progress = checkpoint.progress;
            let times =
                self.waiting_old_runs().map(|run| run.locator.times()).reduce(|all, times| all.hull(&times));
            let unread = checkpoint.backlogs.ranges().chain(times);
            progress.backlog = unread.map(|range| [range.start, range.end]).collect();

            let labels = Labels::from_pairs([(events::LABEL, events::RUN_MONITOR)]);
            self.write(&[Entry { labels, time: self.now(), line: progress.to_line() }]).await?;
        }
        self.save_at = Timestamp::MAX;
        Ok(())
    }

    /// Has the next pass load the checkpoint that another ruler has written. The runs that only this one knows are looked for again.
    fn start_over(&mut self) -> Error {
        let mut fresh = Self::new(self.id.clone(), self.context.clone());
        fresh.backlogs = self.searches.unsearched(&self.backlogs);
        for watch in self.watched.values() {
            for (novelty, times) in watch.tracker.times_by_novelty() {
                fresh.backlogs.get_mut(novelty).add(times);
            }
        }
        *self = fresh;
        Error::new(Kind::Cancelled, "the checkpoint has changed")
    }

    async fn write(&self, entries: &[Entry]) -> Result<()> {
        if !self.context.owns(&self.id) {
            return Err(Error::new(Kind::Cancelled, "another ruler has taken the tenant over"));
        }
        writer::write(&self.context, &self.id, entries).await
    }

    /// Passes on an error that ends the pass. Another one would recur, so it is logged, and its subject is skipped.
    fn unless_permanent<T>(&self, result: Result<T>, action: &'static str) -> Result<Option<T>> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(error) if is_transient(&error) => Err(error),
            Err(error) => {
                self.context.report(Some(&self.id), action, error, &mut Trouble::default());
                Ok(None)
            }
        }
    }

    fn analyzer(&self) -> Result<Analyzer> {
        self.context.services.feed.analyzer(&self.id, LabelPolicy::default())
    }

    fn now(&self) -> Timestamp {
        self.context.services.clock.now()
    }
}

fn is_transient(error: &Error) -> bool {
    matches!(error.kind, Kind::Unavailable | Kind::LimitExceeded | Kind::Cancelled)
}
