//! Evaluates the subscriptions of a group, whose state has their ledgers and their outbox.

use std::time::Duration;

use skald_model::time::TimestampExt as _;
use skald_model::{Error, Result};
use skald_notifications::{ALERTMANAGER_CHANNEL, Follower, Holder as _, Ledger, Outbox, State, Subscription};
use tokio::time::Instant;

use super::context::GroupRunner;
use super::notify::is_muted;
use super::watchdog::Outcome;
use crate::compiled::CompiledRule;
use crate::routing::Route;
use crate::serde_helpers::pairs_to_labels;
use crate::state::GroupState;

/// A new group may have been stored this long before its ruler learned of it.
const START_MARGIN: Duration = skald_rpc::ingester::ON_TIME;

/// The state of the subscription at `index` of a group.
struct SubscriptionState<'r> {
    runner: &'r GroupRunner,
    index: usize,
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
        let result = self.read_arrivals(index, subscription).await;
        self.group.watchdog.lock().record(index, Outcome::from_result(&result), Instant::now());
        self.metrics.evaluations.inc();

        let state = &mut self.group.state.lock().rules[index];
        state.evaluated_at = Some(self.now());
        state.duration_seconds = started.elapsed().as_secs_f64();
        let error = result.unwrap_or_else(Some).map(|error| error.message);
        let previous_error = std::mem::replace(&mut state.error, error.unwrap_or_default());
        state.charge(&self.group.memory.state);
        if !state.error.is_empty() {
            self.report_failure(rule, &state.error, &previous_error);
        }
    }

    async fn read_arrivals(&self, index: usize, subscription: &Subscription) -> Result<Option<Error>> {
        let Self { group, context, .. } = self;
        let rule = &group.rules[index];
        rule.check_access()?;

        let follower = Follower {
            subscription,
            tenant: self.tenant(),
            policy: &group.definition.policy,
            key: group.id.key(),
            receivers: self.channels(rule),
            state: SubscriptionState { runner: self, index },
            reserve: &|bytes| group.reserve(bytes),
            feed: context.feed()?,
            channels: &context.channels,
            clock: &*context.clock,
            queue: &context.queue,
            max_concurrent: context.max_concurrent,
        };
        follower.follow().await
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

impl State for SubscriptionState<'_> {
    fn update<T>(&self, access: impl FnOnce(&mut Ledger, &mut Outbox) -> T) -> T {
        let GroupState { rules, outbox, .. } = &mut *self.runner.group.state.lock();
        access(rules[self.index].ledger.get_or_insert_default(), outbox)
    }

    fn mark_changed(&self) {
        self.runner.context.state_store.mark_changed(self.runner.tenant());
    }

    fn schedule_save(&self, within: Duration) {
        self.runner.context.state_store.schedule_save(self.runner.tenant(), within);
    }
}
