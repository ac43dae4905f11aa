//! Reads what has arrived for a subscription, and puts the news into the outbox of its group.
//!
//! Each page changes the ledger and the outbox in one step, so the state can be saved at any time.

use std::collections::BTreeSet;
use std::time::Duration;

use skald_analysis::{Analyzer, Selection};
use skald_model::time::TimestampExt as _;
use skald_model::{Direction, Error, Labels, LogEntry, Result, TimeRange, Timestamp};
use skald_monitor::Backlog;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

use super::GroupRunner;
use super::notify::is_muted;
use super::watchdog::Outcome;
use crate::channels::ALERTMANAGER_CHANNEL;
use crate::compiled::CompiledRule;
use crate::outbox::Notification;
use crate::routing::Route;
use crate::state::GroupState;
use crate::subscription::{Ledger, Mode, Occurrence, Reference, Subscription, has_precedent};

const PAGE_ENTRIES: usize = 1000;
/// How long one evaluation reads. The rest waits for the next.
const READING_TIME: Duration = Duration::from_secs(10);
/// A new group may have been stored this long before its ruler learned of it.
const START_MARGIN: Duration = Duration::from_secs(10);
/// A later save only means more to read again after a crash.
const PROGRESS_SAVE_DELAY: Duration = Duration::from_mins(10);

/// One evaluation of a subscription.
struct Pass<'r> {
    runner: &'r GroupRunner,
    index: usize,
    subscription: &'r Subscription,
    channels: Vec<String>,
}

impl GroupRunner {
    /// Starts the ledgers of new subscriptions where the group left off, which may have been with an ordinary rule.
    pub(super) fn open_ledgers(&self) {
        let mut state = self.group.state.lock();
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
                state.ledger.get_or_insert_with(|| Ledger::new(since));
            } else {
                state.ledger = None;
            }
        }
    }

    /// Evaluates the subscription at `index`. After an error, the next evaluation goes on from the same place.
    pub(super) async fn follow(&self, index: usize, subscription: &Subscription) {
        let started = Instant::now();
        let rule = &self.group.rules[index];
        let result = Pass { runner: self, index, subscription, channels: self.channels(rule) }.run().await;
        self.group.watchdog.lock().record(index, Outcome::from_result(&result), Instant::now());
        self.metrics.evaluations.inc();

        let state = &mut self.group.state.lock().rules[index];
        state.evaluated_at = Some(self.now());
        state.duration_seconds = started.elapsed().as_secs_f64();
        let previous_error =
            std::mem::replace(&mut state.error, result.err().map(|error| error.message).unwrap_or_default());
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
        let labels =
            Labels::from_pairs(rule.rule.labels.iter().map(|(name, value)| (name.as_str(), value.as_str())));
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
    async fn run(&self) -> Result<()> {
        let GroupRunner { group, context, .. } = self.runner;
        let tenant = self.runner.tenant();
        group.rules[self.index].check_access()?;
        let feed = context.feed()?;

        let (cursor, horizon) = self.ledger(|ledger| (ledger.cursor, ledger.horizon()));
        let changes = feed.changes(tenant, &self.subscription.selector, cursor, horizon).await?;
        if !self.subscription.selector.names_events()
            && self.ledger(|ledger| ledger.note_possible_import(&changes))
        {
            tracing::warn!(
                %tenant,
                rule = %group.rules[self.index].rule.alert,
                "new lines are dated before the subscription or over 26 hours ago, and may not be told; \
                 unless this is an import, check their agent and their time zone"
            );
        }
        self.ledger(|ledger| ledger.add_changes(changes));
        if self.channels.is_empty() {
            self.ledger(|ledger| ledger.backlog = Backlog::default());
        }
        // While the channel is down, one digest grows instead of many.
        if group.state.lock().outbox.pending().next().is_none() {
            self.tell(|ledger| ledger.take_digest(self.runner.now()));
        }

        let deadline = Instant::now() + READING_TIME;
        while let Some(range) = self.ledger(|ledger| ledger.backlog.first()) {
            if Instant::now() >= deadline || !group.state.lock().outbox.has_room(&group.memory.state) {
                return Err(Error::limit(
                    "messages are late, because more lines match than can be read or sent",
                    READING_TIME,
                ));
            }
            context.state_store.schedule_save(tenant, PROGRESS_SAVE_DELAY);

            let _permit = context.queue.acquire(tenant, context.max_concurrent).await?;
            let done =
                self.read_page(&feed.analyzer(tenant, group.definition.policy.clone())?, range).await?;
            self.tell(|ledger| {
                ledger.backlog.remove(done);
                ledger.shrink()
            });
        }
        Ok(())
    }

    /// Reads the beginning of `range`, and returns how far.
    async fn read_page(&self, analyzer: &Analyzer, mut range: TimeRange) -> Result<TimeRange> {
        let entries = read(analyzer, &self.subscription.query, &mut range).await?;
        let occurrences = Occurrence::read(analyzer, &entries, self.subscription.mode).await?;
        let mode = self.subscription.mode;
        let lines = occurrences.iter().zip(&entries).filter(|(occurrence, _)| occurrence.event.is_none());

        let mut asked = BTreeSet::new();
        for (line, entry) in lines.clone() {
            if mode == Mode::New
                && asked.insert(line.kind)
                && let Some(end) = self.ledger(|ledger| ledger.unknown_until(line, self.runner.now()))
                && has_precedent(analyzer, self.subscription, entry, line.kind, end)
                    .await
                    .or_else(none_if_too_costly)?
            {
                self.ledger(|ledger| ledger.learn(line));
            }
        }
        self.tell(|ledger| ledger.add_lines(lines.map(|(line, _)| line), mode, self.runner.now()));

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
        let recoveries = Occurrence::read(
            analyzer,
            &read(analyzer, &self.subscription.recovery_query(), range).await?,
            Mode::All,
        )
        .await?;
        let mut covered = BTreeSet::<Timestamp>::new();
        if !matches.is_empty() {
            for coverage in &self.runner.group.definition.covered {
                let analyzer = Analyzer { policy: coverage.policy.clone(), ..analyzer.clone() };
                covered.extend(
                    read(&analyzer, &coverage.query, range)
                        .await
                        .or_else(none_if_too_costly)?
                        .iter()
                        .map(|entry| entry.timestamp),
                );
            }
        }

        let mut events: Vec<_> = matches
            .iter()
            .map(|event| (event, true))
            .chain(recoveries.iter().map(|event| (event, false)))
            .collect();
        events.retain(|(event, _)| range.contains(event.time));
        events.sort_by_key(|(event, _)| event.time);
        self.tell(|ledger| {
            let mut news = Vec::new();
            for (event, is_match) in events {
                if is_match || ledger.is_recovery(event) {
                    news.extend(ledger.add_event(event, covered.contains(&event.time)));
                }
            }
            news
        });
        Ok(())
    }

    fn ledger<T>(&self, access: impl FnOnce(&mut Ledger) -> T) -> T {
        access(self.runner.group.state.lock().rules[self.index].ledger.get_or_insert_default())
    }

    /// Puts what `update` returns into the outbox.
    fn tell(&self, update: impl FnOnce(&mut Ledger) -> Vec<Reference>) {
        let GroupRunner { group, context, .. } = self.runner;
        let rule = &group.rules[self.index].rule.alert;
        let GroupState { rules, outbox, .. } = &mut *group.state.lock();

        for reference in update(rules[self.index].ledger.get_or_insert_default()) {
            for channel in &self.channels {
                let identity = format!("{:?}", (group.id.key(), rule, channel, reference.identity()));
                let mut notification = Notification {
                    id: format!("{:032x}", xxh3_128(identity.as_bytes())),
                    rule: rule.clone(),
                    channel: channel.clone(),
                    fired_at: self.runner.now(),
                    value: reference.count.to_string(),
                    reference: Some(reference),
                    ..Notification::default()
                };
                notification.annotate(
                    "summary",
                    if reference.is_for_run() { "News of a run" } else { "Matching lines" }.to_owned(),
                );
                outbox.push(notification);
            }
            context.state_store.mark_changed(self.runner.tenant());
        }
    }
}

/// Returns the first entries in `range`, and shortens it to what they cover.
async fn read(analyzer: &Analyzer, query: &str, range: &mut TimeRange) -> Result<Vec<LogEntry>> {
    let entries = analyzer
        .entries(&Selection { query: query.to_owned(), range: *range }, Direction::Forward, PAGE_ENTRIES)
        .await?;
    if let Some(last) = entries.get(PAGE_ENTRIES - 1) {
        // The page also has all later entries of this timestamp.
        range.end = last.timestamp + 1;
    }
    Ok(entries)
}

/// A query that could only have spared a message must not hold it up for good.
fn none_if_too_costly<T: Default>(error: Error) -> Result<T> {
    if crate::evaluator::is_retryable(&error) { Err(error) } else { Ok(T::default()) }
}
