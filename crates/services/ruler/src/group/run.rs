//! The evaluation loop of a rule group, including backfill and query retries.
//!
//! To *look back* is to query the past when a rule is new, so that the time for which its condition has already
//! held counts toward `for`.
//!
//! Annotations can quote log lines, so each evaluation notes the tenant's newest delete request. If a newer request
//! appears, the annotations are redacted. A *watchdog* runs beside the loop to report queries that hang.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skald_model::time::{SECOND, TimestampExt as _};
use skald_model::{Kind, Labels, Result, TenantId, Timestamp};
use skald_notifications::is_retryable;
use skald_runtime::Backoff;
use tokio::time::Instant;

use super::context::GroupRunner;
use super::watchdog::Outcome;
use crate::alerts::{Alert, AlertCandidate};
use crate::compiled::CompiledRule;
use crate::evaluator::RuleOutput;
use crate::query_client::Sample;
use crate::schedule::{BackfillWindow, DueEvaluation};
use crate::state::ChargeOutcome;
use crate::state_store::{ROUTINE_SAVE_DELAY, alert_save_delay};

/// Backoff between retries of a failed rule query.
const BACKOFF: Backoff = Backoff { min: Duration::from_millis(200), max: Duration::from_secs(10) };

/// How long Prometheus returns a series after its last sample, absent a stale marker.
const PROMETHEUS_LOOKBACK_DELTA: Duration = Duration::from_mins(5);

/// How long an evaluation waits for the delete requests.
const DELETES_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of steps into which [`GroupRunner::look_back`] divides the `for` duration.
const MAX_LOOKBACK_STEPS: u32 = 60;

/// Keeps the state of quiet subscriptions from expiring.
const IDLE_SAVE_DELAY: Duration = Duration::from_hours(6);
/// Other rulers show the time of the last saved evaluation.
const SHARED_SAVE_DELAY: Duration = Duration::from_mins(5);
const MAX_REPEATED_WORK: Duration = Duration::from_secs(3);

/// One evaluation of all rules of the group.
#[derive(Default)]
struct Iteration {
    /// The scheduled timestamp.
    time: Timestamp,
    /// When the tenant's newest delete request was created, as known before the first query.
    known_delete: Option<Timestamp>,
    /// Whether only the alerts that change state are sent. The others may be resolved by now.
    sends_only_changes: bool,
    /// Whether an alert has changed state.
    state_changed: bool,
    /// Whether a query was retried because the query path was unavailable.
    hit_outage: bool,
    /// The number of samples written.
    samples: usize,
}

/// What the queries of one rule returned.
struct RuleResult {
    output: Result<RuleOutput>,
    /// Since when the condition of each alert has held. Empty unless the rule is new and has looked back.
    active_since: BTreeMap<Labels, Timestamp>,
    started: Instant,
}

/// What remains to be done after a rule's state was updated.
struct RuleEffects {
    outcome: Outcome,
    samples: Vec<Sample>,
    due_alerts: Vec<(Labels, Alert)>,
}

impl GroupRunner {
    /// Evaluates the group on its schedule until the future is dropped. Cancellation is safe at any point: an
    /// interrupted evaluation is repeated later with the same result.
    ///
    /// It pauses while another ruler owns the group. The next sync ends it then, but a sync needs the store.
    pub(crate) async fn run(&self) {
        let key = self.group.owner_key();
        let ownership = &self.context.ownership;
        loop {
            ownership.wait_until(&key, true).await;
            let oldest = self.now().minus(self.context.outage_tolerance);
            self.group.watchdog.lock().reset(&self.group.state.lock(), oldest);

            tokio::select! {
                biased;
                () = ownership.wait_until(&key, false) => {}
                () = self.run_schedule() => self.adopt_newest_state().await,
                () = self.run_watchdog() => self.adopt_newest_state().await,
            }
        }
    }

    /// Evaluates the group until this ruler is [superseded](super::handover).
    async fn run_schedule(&self) {
        self.open_ledgers();
        let mut last_evaluation = self.group.state.lock().last_evaluation;
        // Treat the time before this call as an outage: the group was not being evaluated.
        let mut backfill = BackfillWindow::new(self.now(), self.context.outage_tolerance);
        // The state may lag behind what the previous owner has sent. After this time, firing alerts must be sent
        // regardless, or they would expire.
        let resend_by = self.now().plus(self.resend_period());
        let mut known_delete = None;

        loop {
            let time = self.wait_until_due(last_evaluation, backfill).await;

            let start = self.now();
            let sends_only_changes = self.is_overdue(time) && start < resend_by;
            let Some(iteration) = self.evaluate(time, sends_only_changes, known_delete).await else { return };
            let end = self.now();

            last_evaluation = Some(time);
            known_delete = iteration.known_delete;
            if iteration.hit_outage {
                backfill.record_outage(end);
            } else {
                backfill.record_evaluation(time, start..end, self.group.interval);
            }
        }
    }

    /// Returns the timestamp of the next evaluation once it has come.
    async fn wait_until_due(
        &self,
        last_evaluation: Option<Timestamp>,
        backfill: BackfillWindow,
    ) -> Timestamp {
        loop {
            let now = self.now();
            let DueEvaluation { time, missed } = self.group.schedule.next_due(last_evaluation, now, backfill);
            self.metrics.missed.inc_by(missed);

            if time <= now {
                if now.since(time) >= self.group.interval {
                    self.metrics.backfilled.inc();
                }
                return time;
            }

            tokio::time::sleep(time.since(now)).await;
            // The sleep uses the monotonic clock, so check the wall clock again.
            if self.now() >= time {
                return time;
            }
        }
    }

    /// Returns `true` if the evaluation after the one at `time` is already due.
    pub(super) fn is_overdue(&self, time: Timestamp) -> bool {
        self.now().since(time) >= self.group.interval
    }

    /// Evaluates all rules at `time`. Returns `None` if this ruler is superseded.
    ///
    /// `known_delete` is that of the previous evaluation. It stands in while the store does not answer, or else an old request
    /// would redact the notifications of this one.
    #[tracing::instrument(name = "ruler::evaluate", level = "debug", parent = None, skip_all)]
    async fn evaluate(
        &self,
        time: Timestamp,
        sends_only_changes: bool,
        known_delete: Option<Timestamp>,
    ) -> Option<Iteration> {
        let started = Instant::now();
        self.group.watchdog.lock().begin_waiting(started);

        let mut iteration = Iteration {
            time,
            sends_only_changes,
            known_delete: self.known_delete().await.or(known_delete),
            ..Iteration::default()
        };
        for (index, rule) in self.group.rules.iter().enumerate() {
            if let Some(subscription) = &rule.subscription {
                // One evaluation makes up for all that were missed.
                if self.group.state.lock().rules[index].evaluated_at < Some(time) || !self.is_overdue(time) {
                    Box::pin(self.follow(index, subscription)).await;
                }
                continue;
            }

            let result = self.query_rule(index, &mut iteration).await;
            if self.is_superseded(time).await {
                return None;
            }
            self.apply_result(index, result, &mut iteration).await;
        }

        self.group.watchdog.lock().end_evaluation();
        self.record_iteration(&iteration, started.elapsed());
        Some(iteration)
    }

    /// Returns when the tenant's newest delete request was created, if any rule has alerts to redact.
    async fn known_delete(&self) -> Option<Timestamp> {
        if !self.group.rules.iter().any(|rule| rule.rule.is_alerting() && rule.subscription.is_none()) {
            return None;
        }
        self.latest_delete(DELETES_TIMEOUT).await
    }

    /// Updates the group's state and metrics, and schedules a save.
    fn record_iteration(&self, iteration: &Iteration, elapsed: Duration) {
        let previous_evaluation = {
            let mut state = self.group.state.lock();
            state.duration_seconds = elapsed.as_secs_f64();
            state.last_evaluation.replace(iteration.time)
        };

        self.metrics.iterations.inc();
        self.metrics.last_evaluation.set(self.now() as f64 / SECOND as f64);
        self.metrics.last_duration.set(elapsed.as_secs_f64());
        self.metrics.last_samples.set(iteration.samples as i64);

        // Persist the first evaluation promptly, so that recovery after a crash can backfill from it.
        if iteration.state_changed || previous_evaluation.is_none() {
            self.context.state_store.mark_changed(self.tenant());
        } else if self.group.state.lock().has_alerts() {
            self.context.state_store.schedule_save(self.tenant(), alert_save_delay(self.resend_period()));
        } else if self.group.rules.iter().all(|rule| rule.subscription.is_some()) {
            self.context.state_store.schedule_save(self.tenant(), IDLE_SAVE_DELAY);
        } else if iteration.samples > 0
            || self.group.state.lock().rules.iter().any(|rule| !rule.error.is_empty())
        {
            self.context.state_store.mark_evaluated(self.tenant());
        } else {
            self.context.state_store.schedule_save(self.tenant(), self.quiet_save_delay(elapsed));
        }
    }

    /// Returns when to save evaluations that find nothing and each take `elapsed`. A crash only has them repeated.
    fn quiet_save_delay(&self, elapsed: Duration) -> Duration {
        let evaluations = MAX_REPEATED_WORK.div_duration_f64(elapsed) as u32;
        let longest = if self.context.ownership.peers() > 0 { SHARED_SAVE_DELAY } else { IDLE_SAVE_DELAY };
        self.group
            .interval
            .saturating_mul(evaluations)
            .min(longest)
            .min(self.context.outage_tolerance / 2)
            .max(ROUTINE_SAVE_DELAY)
    }

    /// Updates the rule at `index`, writes its samples, and sends the alerts that are due.
    async fn apply_result(&self, index: usize, result: RuleResult, iteration: &mut Iteration) {
        let time = iteration.time;
        let RuleEffects { outcome, samples, due_alerts } = self.update_state(index, result, iteration);
        self.group.watchdog.lock().record(index, outcome, Instant::now());
        self.metrics.evaluations.inc();

        iteration.samples += samples.len();
        if !samples.is_empty() {
            let rule = &self.group.rules[index].rule;
            if !rule.is_alerting() {
                self.context.writer.check_destination(self.tenant(), &rule.record);
            }
            self.context.writer.append(self.tenant(), samples, self.query_time(time)).await;
        }

        if !due_alerts.is_empty() {
            // An alert's expiry is counted from `sent_at`. A backfilled evaluation uses the current time, because its
            // alerts could otherwise expire before they arrive.
            let sent_at = if self.is_overdue(time) { self.now() } else { time };
            self.notify(&self.group.rules[index], due_alerts, sent_at).await;
        }
    }

    async fn query_rule(&self, index: usize, iteration: &mut Iteration) -> RuleResult {
        let started = Instant::now();
        self.restore_series(index, iteration).await;
        let output = self.query_with_retries(index, iteration.time, iteration).await;

        let rule = &self.group.rules[index];
        let is_new = self.group.state.lock().rules[index].evaluated_at.is_none();
        let active_since = match &output {
            Ok(RuleOutput::Alerts(alerts)) if is_new && rule.hold_duration() >= self.context.grace_period => {
                self.look_back(rule, alerts, iteration.time).await
            }
            _ => BTreeMap::new(),
        };
        RuleResult { output, active_since, started }
    }

    /// Applies `result` to the state of the rule at `index`.
    fn update_state(&self, index: usize, result: RuleResult, iteration: &mut Iteration) -> RuleEffects {
        let rule = &self.group.rules[index];
        let time = iteration.time;
        let mut group_state = self.group.state.lock();
        let state = &mut group_state.rules[index];
        let alerts_before = state.alerts.summarize();

        let samples = result.output.and_then(|output| state.update(rule, output, time, self.group.limit()));
        for (labels, since) in result.active_since {
            state.alerts.backdate(&labels, since, rule.hold_duration(), time);
        }
        state.alerts.set_known_delete(iteration.known_delete, time);

        state.evaluated_at = Some(self.now());
        state.duration_seconds = result.started.elapsed().as_secs_f64();
        let previous_error = std::mem::take(&mut state.error);
        if let Err(error) = &samples {
            state.error = error.message.clone();
        }

        let charge = state.charge(&self.group.memory.state);
        iteration.state_changed |= state.alerts.summarize() != alerts_before;

        let outcome = Outcome::from_result(&samples);
        if let Ok(samples) = samples
            && charge == ChargeOutcome::Charged
        {
            let due_alerts = if iteration.sends_only_changes {
                state.alerts.take_changed(time)
            } else {
                state.alerts.take_due(time, self.context.resend_delay)
            };
            iteration.state_changed |= self.fill_outbox(&mut group_state, index, time);
            return RuleEffects { outcome, samples, due_alerts };
        }
        self.report_failure(rule, &state.error, &previous_error);
        RuleEffects { outcome, samples: vec![], due_alerts: vec![] }
    }

    /// Counts a failed evaluation, and logs it unless that would repeat the last message.
    pub(super) fn report_failure(&self, rule: &CompiledRule, error: &str, previous_error: &str) {
        if error != previous_error {
            let tenant = self.tenant();
            let group = &self.group.id.name;
            tracing::warn!(%tenant, group, rule = rule.rule.name(), error, "failed to evaluate rule");
        }
        self.metrics.failures.inc();
    }

    /// Reconstructs the set of series that a previous process wrote in the rule's last evaluation. The set is
    /// not persisted, but the ruler needs it to write a stale marker for each series that disappears.
    ///
    /// The series of an alerting rule follow from its persisted alerts. For a recording rule, this repeats
    /// the last evaluation's query, unless that was so long ago that Prometheus already treats the series as
    /// stale.
    async fn restore_series(&self, index: usize, iteration: &mut Iteration) {
        let last_evaluation = {
            let mut group_state = self.group.state.lock();
            let state = &mut group_state.rules[index];
            if state.series.is_some() || state.evaluated_at.is_none() {
                return;
            }
            state.series = Some(state.alert_series().into_iter().map(|sample| sample.labels).collect());
            group_state.last_evaluation
        };

        let Some(last) = last_evaluation else { return };
        if self.group.rules[index].rule.is_alerting()
            || iteration.time.since(last) >= PROMETHEUS_LOOKBACK_DELTA
        {
            return;
        }

        if let Ok(RuleOutput::Series(samples)) = self.query_with_retries(index, last, iteration).await {
            let series = samples.into_iter().map(|sample| sample.labels).collect();
            self.group.state.lock().rules[index].series = Some(series);
        }
    }

    /// Runs the rule's query for the evaluation at `time`, retrying transient errors with backoff.
    async fn query_with_retries(
        &self,
        index: usize,
        time: Timestamp,
        iteration: &mut Iteration,
    ) -> Result<RuleOutput> {
        let start = self.now();
        let mut failures = 0;
        loop {
            let error = match self.query_once(index, time).await {
                Err(error) if is_retryable(&error) => error,
                result => return result,
            };

            // Retry through an outage for up to the outage tolerance. A rejected query may simply be too
            // expensive, so retry it for only one interval.
            let is_outage = error.kind == Kind::Unavailable;
            let retry_timeout = if is_outage { self.context.outage_tolerance } else { self.group.interval };
            if self.now() >= start.plus(retry_timeout) {
                return Err(error);
            }

            failures += 1;
            iteration.hit_outage |= is_outage;
            self.group.state.lock().rules[index].error = error.message;
            tokio::time::sleep(BACKOFF.delay(failures)).await;
        }
    }

    async fn query_once(&self, index: usize, time: Timestamp) -> Result<RuleOutput> {
        let memory = self.group.state.lock().rules[index].reservation(&self.group.memory.state);
        let _permit = self.context.queue.acquire(self.tenant(), self.context.max_concurrent).await?;
        self.evaluator.evaluate(&self.group.rules[index], self.query_time(time), memory).await
    }

    /// Determines since when each alert's condition has held continuously, looking back from the evaluation at
    /// `time` by at most the `for` duration. The result is keyed by the alerts' labels.
    async fn look_back(
        &self,
        rule: &CompiledRule,
        alerts: &[AlertCandidate],
        time: Timestamp,
    ) -> BTreeMap<Labels, Timestamp> {
        let hold_duration = rule.hold_duration();
        let step = self.group.interval.max(hold_duration / MAX_LOOKBACK_STEPS).max(Duration::from_nanos(1));

        let mut holding: Vec<_> = alerts.iter().collect();
        let mut active_since = BTreeMap::new();
        let mut lookback = Duration::ZERO;
        while lookback < hold_duration && !holding.is_empty() {
            lookback = (lookback + step).min(hold_duration);
            let earlier = time.minus(lookback);
            let Ok(series) = self.query_series(rule, earlier).await else { break };

            holding.retain(|alert| series.contains(&alert.series));
            active_since.extend(holding.iter().map(|alert| (alert.labels.clone(), earlier)));
        }
        active_since
    }

    /// Returns the series that an evaluation of `rule` at `time` would have found.
    async fn query_series(&self, rule: &CompiledRule, time: Timestamp) -> Result<BTreeSet<Labels>> {
        let _permit = self.context.queue.acquire(self.tenant(), self.context.max_concurrent).await?;
        let samples = self.evaluator.query(rule, self.query_time(time)).await?;
        Ok(samples.into_iter().map(|sample| sample.labels).collect())
    }

    /// Returns the timestamp that the evaluation at `time` queries.
    pub(super) fn query_time(&self, time: Timestamp) -> Timestamp {
        time.minus(self.group.query_offset)
    }

    pub(super) fn tenant(&self) -> &TenantId {
        &self.group.id.tenant
    }

    pub(super) fn now(&self) -> Timestamp {
        self.context.clock.now()
    }
}
