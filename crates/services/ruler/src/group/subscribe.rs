//! Reads what has arrived for a subscription, and puts the news into the outbox of its group.
//!
//! Each page changes the ledger and the outbox in one step, so the state can be saved at any time.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

use skald_analysis::{Analyzer, Page, Pager, Selection};
use skald_model::time::{MINUTE, TimestampExt as _};
use skald_model::{Direction, Error, Kind, Result, TimeRange, Timestamp, rfc3339};
use skald_monitor::{Backlogs, Novelty, Source};
use skald_rpc::frontend::PARTIAL_RESULT_WARNING;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

use super::GroupRunner;
use super::notify::is_muted;
use super::watchdog::Outcome;
use crate::channels::ALERTMANAGER_CHANNEL;
use crate::compiled::CompiledRule;
use crate::outbox::{Notification, Outbox, Room};
use crate::routing::Route;
use crate::serde_helpers::pairs_to_labels;
use crate::state::GroupState;
use crate::subscription::{Ledger, Mode, Occurrence, Reference, Subscription, has_precedent};

const PAGE_ENTRIES: usize = 1000;
/// How long one evaluation reads. The rest waits for the next.
const READING_TIME: Duration = Duration::from_secs(10);
/// A new group may have been stored this long before its ruler learned of it.
const START_MARGIN: Duration = skald_rpc::ingester::ON_TIME;
/// An evaluation reads this many pages of doubtful lines. A summary only names the time of the rest.
const MAX_DOUBTFUL_PAGES: usize = 10;
/// The rest of a record may arrive this long after its first line, in the next batch of the agent.
const SETTLING_TIME: Duration = Duration::from_secs(3);
/// A later save only means more to read again after a crash.
const PROGRESS_SAVE_DELAY: Duration = Duration::from_mins(10);

/// One evaluation of a subscription.
struct Pass<'r> {
    runner: &'r GroupRunner,
    index: usize,
    subscription: &'r Subscription,
    channels: Vec<String>,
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

impl GroupRunner {
    /// Starts the ledgers of new subscriptions where the group left off, which may have been with an ordinary rule.
    pub(super) fn open_ledgers(&self) {
        let mut state = self.group.state.lock();
        let opened_at = state.last_evaluation.unwrap_or(self.now());
        let since = self.query_time(state.last_evaluation.unwrap_or(self.now().minus(START_MARGIN)));
        if state.last_evaluation.is_none() && self.group.rules.iter().any(|rule| rule.subscription.is_some())
        {
            // A crash before the first evaluation must not move their start.
            state.last_evaluation = Some(self.now());
            self.context.state_store.mark_changed(self.tenant());
        }

        for (rule, state) in self.group.rules.iter().zip(&mut state.rules) {
            if rule.subscription.is_some() {
                state.alerts = Default::default();
                state.ledger.get_or_insert_with(|| Ledger::new(since, opened_at));
            } else {
                state.ledger = None;
            }
        }
    }

    /// Evaluates the subscription at `index`. After an error, the next evaluation goes on from the same place.
    pub(super) async fn follow(&self, index: usize, subscription: &Subscription) {
        let started = Instant::now();
        let rule = &self.group.rules[index];
        let mut pass = Pass {
            runner: self,
            index,
            subscription,
            channels: self.channels(rule),
            started_at: self.now(),
            problem: None,
        };
        let result = pass.run().await;
        self.group.watchdog.lock().record(index, Outcome::from_result(&result), Instant::now());
        self.metrics.evaluations.inc();

        let state = &mut self.group.state.lock().rules[index];
        state.evaluated_at = Some(self.now());
        state.duration_seconds = started.elapsed().as_secs_f64();
        let error = result.err().or(pass.problem).map(|error| error.message);
        let previous_error = std::mem::replace(&mut state.error, error.unwrap_or_default());
        state.charge(&self.group.memory.state);
        if !state.error.is_empty() {
            self.report_failure(rule, &state.error, &previous_error);
        }
    }

    fn channels(&self, rule: &CompiledRule) -> Vec<String> {
        if is_muted(rule, self.now()) {
            return Vec::new();
        }

        let receivers = self.context.receivers(self.tenant());
        let labels = pairs_to_labels(&rule.rule.labels);
        let mut channels = Vec::from_iter(
            (receivers.has_alertmanager && !self.group.id.is_built_in())
                .then(|| ALERTMANAGER_CHANNEL.to_owned()),
        );
        // The rules API warns of one that reaches nobody.
        if let Route::Channel(channel) = receivers.route(&rule.rule, &labels) {
            channels.push(channel);
        }
        channels
    }
}

impl Pass<'_> {
    async fn run(&mut self) -> Result<()> {
        let GroupRunner { group, context, .. } = self.runner;
        let tenant = self.runner.tenant();
        group.rules[self.index].check_access()?;

        let selector = &self.subscription.selector;
        let cursor = self.ledger(|ledger| ledger.cursor.clone());
        let mut changes = context.feed()?.changes(tenant, selector, &cursor).await?;
        let delay = changes.delay.take();
        // After a restart, only the ledger knows that the blocks of an import are history.
        if changes.arrivals.iter().any(|arrival| arrival.source == Source::Import) {
            context.state_store.schedule_save(tenant, READING_TIME);
        }
        self.ledger(|ledger| ledger.add_changes(changes, selector.names_events()));
        if self.channels.is_empty() {
            self.ledger(|ledger| ledger.backlogs = Backlogs::default());
        }

        // While all receivers are down, one digest grows instead of many.
        if self.channels.iter().any(|channel| group.state.lock().outbox.backlog(channel).next().is_none()) {
            self.tell(|ledger| ledger.take_digest(self.runner.now()));
        }

        // Without those ingesters, a query would fail, or under `query_partial_data` omit their lines.
        if let Some(error) = delay {
            return Err(error);
        }

        let deadline = Instant::now() + READING_TIME;
        for novelty in [Novelty::News, Novelty::Doubtful] {
            self.read_backlog(novelty, deadline).await?;
        }
        self.tell(|ledger| ledger.take_summary(self.runner.now()));

        if let Some(channel) = self.channel_with(Room::Stuck) {
            let message = format!(
                "the receiver {channel} fails and its backlog is full, so further notifications for it are only counted"
            );
            self.problem = Some(Error::unavailable(message));
        }
        Ok(())
    }

    async fn read_backlog(&mut self, novelty: Novelty, deadline: Instant) -> Result<()> {
        let GroupRunner { group, context, .. } = self.runner;
        let tenant = self.runner.tenant();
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
                self.ledger(|ledger| ledger.skip_doubtful(self.runner.now()));
                break;
            }
            context.state_store.schedule_save(tenant, PROGRESS_SAVE_DELAY);

            let _permit = context.queue.acquire(tenant, context.max_concurrent).await?;
            let analyzer = context.feed()?.analyzer(tenant, group.definition.policy.clone())?;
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
        let GroupRunner { group, context, .. } = self.runner;
        let now = self.runner.now();
        let time = rfc3339::format_seconds(range.start);
        let summary = format!("Lines from {time} on cannot be read, and some are skipped: {}", error.message);

        for channel in &self.channels {
            let mut notification = self.notification(channel, (now / (60 * MINUTE), "unreadable"));
            notification.set_labels(&[("alertname", &group.rules[self.index].rule.alert)]);
            notification.annotate("summary", &summary);

            let outbox = &mut group.state.lock().outbox;
            if outbox.iter().all(|earlier| earlier.id != notification.id) {
                outbox.extend(vec![notification], &group.memory.state);
                context.state_store.mark_changed(self.runner.tenant());
            }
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
        let entries = read(analyzer, &self.subscription.query, &mut range).await?;
        let occurrences = Occurrence::read(analyzer, &entries).await?;
        if let Some(warning) =
            entries.warnings.iter().find(|warning| warning.starts_with(PARTIAL_RESULT_WARNING))
        {
            self.report_unreadable(range, &Error::unavailable(warning.clone()));
        }
        let mode = self.subscription.mode;
        let lines = occurrences.iter().filter(|occurrence| occurrence.event.is_none());

        let mut asked = BTreeSet::new();
        for line in lines.clone() {
            if mode == Mode::New
                && novelty == Novelty::News
                && asked.insert(line.kind)
                && let Some(end) = self.ledger(|ledger| ledger.unknown_until(line, self.runner.now()))
                && has_precedent(analyzer, self.subscription, &entries[line.index], line.kind, end)
                    .await
                    .or_else(none_if_too_costly)?
            {
                self.ledger(|ledger| ledger.learn(line));
            }
        }
        if novelty == Novelty::News {
            self.tell(|ledger| ledger.add_lines(lines, mode, self.runner.now()));
        } else {
            self.ledger(|ledger| ledger.add_late_lines(lines, mode, self.runner.now()));
        }

        if self.subscription.selector.names_events() {
            self.add_events(analyzer, &occurrences, &mut range).await?;
        }
        Ok(range)
    }

    async fn add_events(
        &self,
        analyzer: &Analyzer,
        matches: &[Occurrence],
        range: &mut TimeRange,
    ) -> Result<()> {
        let recoveries = read(analyzer, &self.subscription.recovery_query(), range).await?;
        let recoveries = Occurrence::read(analyzer, &recoveries).await?;

        let mut events: Vec<_> = matches
            .iter()
            .map(|event| (event, true))
            .chain(recoveries.iter().map(|event| (event, false)))
            .collect();
        events.retain(|(event, _)| range.contains(event.time));
        events.sort_by_key(|(event, _)| event.time);
        self.tell(|ledger| {
            let now = self.runner.now();
            events
                .into_iter()
                .filter_map(|(event, is_match)| ledger.add_event(event, is_match, now))
                .collect()
        });
        Ok(())
    }

    fn ledger<T>(&self, access: impl FnOnce(&mut Ledger) -> T) -> T {
        access(self.runner.group.state.lock().rules[self.index].ledger.get_or_insert_default())
    }

    fn channel_with(&self, room: Room) -> Option<&String> {
        let rooms = self.rooms(&mut self.runner.group.state.lock().outbox);
        self.channels.get(rooms.iter().position(|own| *own == room)?)
    }

    /// Returns the room of each channel. Waiting loses nothing, so a channel counts as stuck only while it would hold up another.
    fn rooms(&self, outbox: &mut Outbox) -> Vec<Room> {
        let account = &self.runner.group.memory.state;
        let rooms = Vec::from_iter(self.channels.iter().map(|channel| outbox.room(channel, account)));
        if rooms.iter().all(|room| *room == Room::Stuck) { vec![Room::Draining; rooms.len()] } else { rooms }
    }

    /// Puts what `update` returns into the outbox.
    fn tell(&self, update: impl FnOnce(&mut Ledger) -> Vec<Reference>) {
        let GroupRunner { group, context, .. } = self.runner;
        let GroupState { rules, outbox, .. } = &mut *group.state.lock();
        let references = update(rules[self.index].ledger.get_or_insert_default());
        if references.is_empty() {
            return;
        }

        for (channel, room) in self.channels.iter().zip(self.rooms(outbox)) {
            for reference in &references {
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
                context.channels.count_dropped(self.runner.tenant(), channel, references.len() as u64);
            }
        }
        context.state_store.mark_changed(self.runner.tenant());
    }

    /// Returns a notification without text. Its ID depends on `subject`, and not on the ruler that makes it.
    fn notification(&self, channel: &str, subject: impl Debug) -> Notification {
        let group = &self.runner.group;
        let rule = &group.rules[self.index].rule.alert;
        let identity = format!("{:?}", (group.id.key(), rule, channel, subject));
        Notification {
            id: format!("{:032x}", xxh3_128(identity.as_bytes())),
            rule: rule.clone(),
            channel: channel.to_owned(),
            fired_at: self.runner.now(),
            ..Notification::default()
        }
    }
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
    if crate::evaluator::is_retryable(&error) { Err(error) } else { Ok(T::default()) }
}
