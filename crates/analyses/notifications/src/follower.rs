//! Reads what has arrived for a subscription, and puts the news into an outbox.
//!
//! Each page changes the ledger and the outbox in one step, so the state can be saved at any time.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

use skald_analysis::{Analyzer, Page, Pager, Selection};
use skald_model::time::{MINUTE, TimestampExt as _};
use skald_model::{
    Direction, Error, Kind, LabelPolicy, LogEntry, Result, TenantId, TimeRange, Timestamp, rfc3339,
};
use skald_monitor::{Backlogs, Feed, Novelty};
use skald_rpc::frontend::PARTIAL_RESULT_WARNING;
use skald_runs::events::RunEvent;
use skald_runtime::{Clock, FairQueue};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

use crate::channels::Channels;
use crate::event::Event;
use crate::ledger::Ledger;
use crate::occurrence::{Occurrence, has_precedent, line_key};
use crate::outbox::{Notification, Outbox, Reserve, Room};
use crate::reference::Reference;
use crate::subscription::{Mode, Subscription};

const PAGE_ENTRIES: usize = 1000;
/// How long one evaluation reads. The rest waits for the next.
const READING_TIME: Duration = Duration::from_secs(10);
/// An evaluation reads this many pages of doubtful lines. A summary only names the time of the rest.
const MAX_DOUBTFUL_PAGES: usize = 10;
/// The rest of a record may arrive this long after its first line, in the next batch of the agent.
const SETTLING_TIME: Duration = Duration::from_secs(3);
/// A later save only means more to read again after a crash.
const PROGRESS_SAVE_DELAY: Duration = Duration::from_mins(10);

/// Where the ledger of a subscription and its outbox are kept. They are saved together.
pub trait State: Sync {
    /// Calls `access` with both, so that no save sees a part of its changes.
    fn update<T>(&self, access: impl FnOnce(&mut Ledger, &mut Outbox) -> T) -> T;

    /// Has them saved soon.
    fn mark_changed(&self);

    /// Has them saved no later than `within` from now.
    fn schedule_save(&self, within: Duration);
}

/// What an evaluation of a subscription needs.
pub struct Follower<'r, S> {
    /// What it looks for.
    pub subscription: &'r Subscription,
    /// Whose entries it reads.
    pub tenant: &'r TenantId,
    /// The streams that it may read.
    pub policy: &'r LabelPolicy,
    /// Identifies the outbox across tenants. The IDs of notifications derive from it.
    pub key: String,
    /// The names of the channels that are told.
    pub receivers: Vec<String>,
    /// Its ledger and outbox.
    pub state: S,
    /// Reserves the memory of the outbox.
    pub reserve: &'r Reserve<'r>,
    /// Says what has arrived, and reads it.
    pub feed: &'r Feed,
    /// Counts the notifications for which there is no room.
    pub channels: &'r Channels,
    /// The wall clock.
    pub clock: &'r dyn Clock,
    /// Each page is read with a permit of this queue.
    pub queue: &'r FairQueue<TenantId>,
    /// The number of its permits.
    pub max_concurrent: usize,
}

/// One evaluation of a subscription.
struct Pass<'r, S> {
    follower: &'r Follower<'r, S>,
    subscription: &'r Subscription,
    channels: &'r [String],
    started_at: Timestamp,
    /// What went wrong without ending the evaluation.
    problem: Option<Error>,
}

/// How much of a range is read at once. It narrows down on entries that cannot be read, so that they stop no others.
#[derive(Clone, Copy)]
struct Stride {
    nanos: i64,
    /// Whether the last range was skipped. A longer one follows, so that a long span of such entries ends soon.
    is_skipping: bool,
}

impl<S: State> Follower<'_, S> {
    /// Evaluates the subscription once. Returns what went wrong without ending the evaluation, if anything.
    ///
    /// # Errors
    /// Fails if entries cannot be read now, or if messages are late. The next evaluation goes on from the same place.
    pub async fn follow(&self) -> Result<Option<Error>> {
        let mut pass = Pass {
            follower: self,
            subscription: self.subscription,
            channels: &self.receivers,
            started_at: self.clock.now(),
            problem: None,
        };
        pass.run().await?;
        Ok(pass.problem)
    }
}

impl<S: State> Pass<'_, S> {
    async fn run(&mut self) -> Result<()> {
        let Follower { tenant, state, feed, .. } = self.follower;
        let selector = &self.subscription.selector;
        let cursor = self.ledger(|ledger| ledger.cursor.clone());
        let mut changes = feed.changes(tenant, selector, &cursor).await?;
        let delay = changes.delay.take();
        self.ledger(|ledger| ledger.add_changes(changes, selector.names_events()));
        if self.channels.is_empty() {
            self.ledger(|ledger| ledger.backlogs = Backlogs::default());
        }

        // While all receivers are down, one digest grows instead of many.
        if self
            .channels
            .iter()
            .any(|channel| state.update(|_, outbox| outbox.backlog(channel).next().is_none()))
        {
            self.tell(|ledger| ledger.take_digest(self.now()));
        }

        // Without those ingesters, a query would fail, or under `query_partial_data` omit their lines.
        if let Some(error) = delay {
            return Err(error);
        }

        let deadline = Instant::now() + READING_TIME;
        for novelty in [Novelty::News, Novelty::Doubtful] {
            self.read_backlog(novelty, deadline).await?;
        }
        self.tell(|ledger| ledger.take_summary(self.now()));

        if let Some(channel) = self.channel_with(Room::Stuck) {
            let message = format!(
                "the receiver {channel} fails and its backlog is full, so further notifications for it are only counted"
            );
            self.problem = Some(Error::unavailable(message));
        }
        Ok(())
    }

    async fn read_backlog(&mut self, novelty: Novelty, deadline: Instant) -> Result<()> {
        let Follower { tenant, policy, ref state, feed, queue, max_concurrent, .. } = *self.follower;
        let mut stride = Stride { nanos: i64::MAX, is_skipping: false };
        let mut pages = 0;

        while let Some(first) = self.first_settled(novelty) {
            if let Some(channel) = self.channel_with(Room::Draining) {
                return Err(Error::limit(
                    format!("messages are late, because the backlog of the receiver {channel} is full"),
                    READING_TIME,
                ));
            }
            if Instant::now() >= deadline {
                return Err(Error::limit(
                    "messages are late, because more lines match than can be read",
                    READING_TIME,
                ));
            }
            if novelty == Novelty::Doubtful
                && pages == MAX_DOUBTFUL_PAGES
                && !self.subscription.selector.names_events()
            {
                self.ledger(|ledger| ledger.skip_doubtful(self.now()));
                break;
            }
            state.schedule_save(PROGRESS_SAVE_DELAY);

            let _permit = queue.acquire(tenant, max_concurrent).await?;
            let analyzer = feed.analyzer(tenant, policy.clone())?;
            let range = TimeRange::new(first.start, first.end.min(first.start.saturating_add(stride.nanos)));
            let length = range.end.saturating_sub(range.start);
            let result = self.read_page(&analyzer, range, novelty).await;
            let is_skipping = result.is_err();
            let done = match result {
                Ok(done) => done,
                Err(error) if !is_permanent(&error) => return Err(error),
                Err(_) if length > 1 && !stride.is_skipping => {
                    stride.nanos = length / 2;
                    continue;
                }
                Err(error) => {
                    self.report_unreadable(range, &error);
                    range
                }
            };

            let covered = if is_skipping { length } else { stride.nanos };
            stride = Stride { nanos: covered.saturating_mul(2), is_skipping };
            pages += usize::from(done.end < range.end);
            self.tell(|ledger| {
                ledger.backlogs.get_mut(novelty).remove(done);
                ledger.shrink()
            });
        }
        Ok(())
    }

    /// Returns the oldest range of a backlog, without the lines of the seconds around the start of the evaluation.
    fn first_settled(&self, novelty: Novelty) -> Option<TimeRange> {
        let mut backlog = self.ledger(|ledger| ledger.backlogs.get(novelty).clone());
        if !self.subscription.selector.names_events() {
            backlog.remove(TimeRange::new(
                self.started_at.minus(SETTLING_TIME),
                self.started_at.plus(SETTLING_TIME),
            ));
        }
        backlog.first()
    }

    /// Tells the operator, the rule's owner and, once an hour, the receivers that the entries of `range` are skipped.
    fn report_unreadable(&mut self, range: TimeRange, error: &Error) {
        let Follower { state, reserve, .. } = self.follower;
        let now = self.now();
        let time = rfc3339::format_seconds(range.start);
        let summary = format!("Lines from {time} on cannot be read, and some are skipped: {}", error.message);

        for channel in self.channels {
            let mut notification = self.notification(channel, (now / (60 * MINUTE), "unreadable"));
            notification.set_labels(&[("alertname", &self.subscription.name)]);
            notification.annotate("summary", &summary);

            state.update(|_, outbox| {
                if outbox.iter().all(|earlier| earlier.id != notification.id) {
                    outbox.extend(vec![notification], reserve);
                    state.mark_changed();
                }
            });
        }
        self.problem = Some(Error::invalid(summary));
    }

    /// Reads the beginning of `range`, and returns how far.
    async fn read_page(
        &mut self,
        analyzer: &Analyzer,
        mut range: TimeRange,
        novelty: Novelty,
    ) -> Result<TimeRange> {
        let matches = read(analyzer, &self.subscription.query, &mut range).await?;
        self.report_partial(&matches, range);

        // The stages only select events. Whoever was told of an incident also hears of its end, whatever they select.
        let mut stored = Page::default();
        if self.subscription.selector.names_events() {
            stored = read(analyzer, &self.subscription.selector.to_string(), &mut range).await?;
            self.report_partial(&stored, range);
        }
        let events = Event::read(analyzer, &stored, &matches).await?;

        let of_events: BTreeSet<_> = events.iter().map(|event| event.entry).collect();
        let mut lines = matches.to_vec();
        lines.retain(|entry| {
            range.contains(entry.timestamp) && (events.is_empty() || !of_events.contains(&line_key(entry)))
        });
        self.remove_imports(&mut lines).await?;
        self.add_lines(analyzer, &lines, novelty).await?;
        self.tell(|ledger| events.iter().flat_map(|event| self.add_event(ledger, event)).collect());
        Ok(range)
    }

    /// Removes the old logs from `lines`, which are oldest first.
    async fn remove_imports(&self, lines: &mut Vec<LogEntry>) -> Result<()> {
        let (Some(first), Some(last)) = (lines.first(), lines.last()) else { return Ok(()) };
        let range = TimeRange::inclusive(first.timestamp, last.timestamp);
        let streams = lines.iter().map(|line| line.stream).collect();

        let imports = self.follower.feed.imports(self.follower.tenant, streams, range).await?;
        lines.retain(|line| {
            !imports.covers(line.stream, TimeRange::inclusive(line.timestamp, line.timestamp))
        });
        Ok(())
    }

    fn report_partial(&mut self, entries: &Page, range: TimeRange) {
        if let Some(warning) =
            entries.warnings.iter().find(|warning| warning.starts_with(PARTIAL_RESULT_WARNING))
        {
            self.report_unreadable(range, &Error::unavailable(warning.clone()));
        }
    }

    async fn add_lines(&self, analyzer: &Analyzer, entries: &[LogEntry], novelty: Novelty) -> Result<()> {
        let mode = self.subscription.mode;
        let occurrences = Occurrence::read(analyzer, entries).await?;
        let lines = occurrences.iter();

        let mut asked = BTreeSet::new();
        for line in lines.clone() {
            if mode == Mode::New
                && novelty == Novelty::News
                && asked.insert(line.kind)
                && let Some(end) = self.ledger(|ledger| ledger.unknown_until(line, self.now()))
                && has_precedent(analyzer, self.subscription, &entries[line.index], line.kind, end)
                    .await
                    .or_else(none_if_too_costly)?
            {
                self.ledger(|ledger| ledger.learn(line));
            }
        }
        if novelty == Novelty::News {
            self.tell(|ledger| ledger.add_lines(lines, mode, self.now()));
        } else {
            self.ledger(|ledger| ledger.add_late_lines(lines, mode, self.now()));
        }
        Ok(())
    }

    fn add_event(&self, ledger: &mut Ledger, event: &Event) -> Vec<Reference> {
        ledger.add_event(event, self.now()).unwrap_or_else(|reason| {
            let RunEvent { kind, locator, incident, .. } = &event.stored;
            tracing::debug!(
                tenant = %self.follower.tenant,
                subscription = self.subscription.name,
                run = locator.key.run,
                incident = incident.as_ref().map(|incident| tracing::field::display(incident.id)),
                event = %kind,
                ?reason,
                "not telling of an event"
            );
            Vec::new()
        })
    }

    fn now(&self) -> Timestamp {
        self.follower.clock.now()
    }

    fn ledger<T>(&self, access: impl FnOnce(&mut Ledger) -> T) -> T {
        self.follower.state.update(|ledger, _| access(ledger))
    }

    fn channel_with(&self, room: Room) -> Option<&String> {
        let rooms = self.follower.state.update(|_, outbox| self.rooms(outbox));
        self.channels.get(rooms.iter().position(|own| *own == room)?)
    }

    /// Returns the room of each channel. Waiting loses nothing, so a channel counts as stuck only while it would hold up another.
    fn rooms(&self, outbox: &Outbox) -> Vec<Room> {
        let rooms =
            Vec::from_iter(self.channels.iter().map(|channel| outbox.room(channel, self.follower.reserve)));
        if rooms.iter().all(|room| *room == Room::Stuck) { vec![Room::Draining; rooms.len()] } else { rooms }
    }

    /// Puts what `update` returns into the outbox.
    fn tell(&self, update: impl FnOnce(&mut Ledger) -> Vec<Reference>) {
        self.follower.state.update(|ledger, outbox| self.enqueue(&update(ledger), outbox));
    }

    fn enqueue(&self, references: &[Reference], outbox: &mut Outbox) {
        if references.is_empty() {
            return;
        }

        for (channel, room) in self.channels.iter().zip(self.rooms(outbox)) {
            for reference in references {
                let mut notification = self.notification(channel, reference.identity());
                notification.value = reference.count.to_string();
                notification.reference = Some(*reference);
                notification.annotate(
                    "summary",
                    if reference.is_for_run() { "News of a run" } else { "Matching lines" },
                );
                outbox.push(notification, room);
            }
            if room == Room::Stuck {
                self.follower.channels.count_dropped(self.follower.tenant, channel, references.len() as u64);
            }
        }
        self.follower.state.mark_changed();
    }

    /// Returns a notification without text. Its ID depends on `subject`, and not on the ruler that makes it.
    fn notification(&self, channel: &str, subject: impl Debug) -> Notification {
        let rule = &self.subscription.name;
        let identity = format!("{:?}", (&self.follower.key, rule, channel, subject));
        Notification {
            id: format!("{:032x}", xxh3_128(identity.as_bytes())),
            rule: rule.clone(),
            channel: channel.to_owned(),
            fired_at: self.now(),
            ..Notification::default()
        }
    }
}

/// Returns `true` if a failed query may succeed when retried.
pub fn is_retryable(error: &Error) -> bool {
    matches!(error.kind, Kind::Unavailable | Kind::SnapshotTooOld | Kind::LimitExceeded | Kind::Cancelled)
}

/// Returns `true` if reading the same entries again would fail again.
fn is_permanent(error: &Error) -> bool {
    matches!(error.kind, Kind::InvalidArgument | Kind::TooLarge | Kind::Unprocessable)
        || error.corrupt_block_path().is_some()
}

/// Returns the first entries in `range`, and shortens it to what they cover.
async fn read(analyzer: &Analyzer, query: &str, range: &mut TimeRange) -> Result<Page> {
    let mut pager =
        Pager::new(analyzer, Selection { query: query.to_owned(), range: *range }, Direction::Forward);
    let page = pager.next_with_all_ties(PAGE_ENTRIES).await?;
    range.end = range.end.min(pager.remaining().start);
    Ok(page)
}

/// A query that could only have spared a message must not hold it up for good.
fn none_if_too_costly<T: Default>(error: Error) -> Result<T> {
    if is_retryable(&error) { Err(error) } else { Ok(T::default()) }
}
