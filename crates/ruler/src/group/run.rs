//! The evaluation loop of a rule group, including backfill and query retries.
//!
//! To *backfill* is to run the evaluations that were missed during an outage, at their original timestamps.
//! To *look back* is to query the past when a rule is new, so that the time for which its condition has
//! already held counts toward `for`.

use std::sync::Arc;
use std::time::Duration;

use skald_model::{Error, Kind, Labels, TenantId, Timestamp};
use skald_rpc::deletes::DeleteRequests;
use skald_runtime::{Backoff, Clock, FairQueue};
use tokio::time::Instant;

use super::Group;
use super::watchdog::Outcome;
use crate::compiled::CompiledRule;
use crate::evaluator::{Evaluator, RuleOutput, is_retryable};
use crate::metrics::GroupMetrics;
use crate::notifier::Notifier;
use crate::remote_write::RemoteWriter;
use crate::schedule::BackfillWindow;
use crate::state::RuleState;
use crate::state_store::StateStore;

/// Backoff between retries of a failed rule query.
const BACKOFF: Backoff = Backoff { min: Duration::from_millis(200), max: Duration::from_secs(10) };

/// How long Prometheus returns a series after its last sample, absent a stale marker. In nanoseconds.
const PROMETHEUS_LOOKBACK_DELTA: i64 = 5 * 60 * skald_model::time::SECOND;

/// Maximum number of steps into which [`Group::look_back`] divides the `for` duration.
const MAX_LOOKBACK_STEPS: i64 = 60;

/// The outcome of one rule evaluation.
struct RuleEvaluation {
    /// Whether an alert changed state.
    state_changed: bool,
    /// Whether the query was retried because the query path was unavailable.
    hit_outage: bool,
    samples: usize,
}

/// What the rules of one group evaluation have in common.
#[derive(Clone, Copy)]
struct Iteration {
    /// The scheduled timestamp.
    time: Timestamp,
    /// When the tenant's newest delete request was created, as known before the first query.
    known_delete: Option<Timestamp>,
}

/// Services and settings shared by all rule groups. Durations are in nanoseconds.
#[derive(Clone)]
pub(crate) struct GroupContext {
    pub(crate) clock: Arc<dyn Clock>,
    /// Fair queue that limits concurrent rule queries across tenants.
    pub(crate) queue: FairQueue<TenantId>,
    pub(crate) max_concurrent: usize,
    pub(crate) writer: Arc<RemoteWriter>,
    pub(crate) notifier: Arc<Notifier>,
    pub(crate) state_store: Arc<StateStore>,
    pub(crate) deletes: Option<Arc<dyn DeleteRequests>>,
    /// How far back missed evaluations are backfilled.
    pub(crate) outage_tolerance: i64,
    pub(crate) resend_delay: i64,
    /// A new rule only looks back if its `for` duration is at least this long.
    pub(crate) grace_period: i64,
}

impl Group {
    /// Evaluates the group on its schedule until the future is dropped. Cancellation is safe at any point: an
    /// interrupted evaluation is repeated later with the same result.
    pub(crate) async fn run(&self, evaluator: &Evaluator, context: &GroupContext, metrics: &GroupMetrics) {
        self.watchdog.lock().reset(&self.state.lock(), context.clock.now() - context.outage_tolerance);
        tokio::join!(
            self.run_schedule(evaluator, context, metrics),
            self.run_watchdog(evaluator, context, metrics)
        );
    }

    async fn run_schedule(&self, evaluator: &Evaluator, context: &GroupContext, metrics: &GroupMetrics) {
        let mut last_evaluation = self.state.lock().last_evaluation;
        // Treat the time before this call as an outage: the group was not being evaluated.
        let mut backfill = BackfillWindow { until: context.clock.now(), tolerance: context.outage_tolerance };
        loop {
            let now = context.clock.now();
            let (time, missed) = self.schedule.next_due(last_evaluation, now, backfill);
            metrics.missed.inc_by(missed);
            if time > now {
                tokio::time::sleep(Duration::from_nanos((time - now).unsigned_abs())).await;
                // The sleep uses the monotonic clock, so check the wall clock again.
                if context.clock.now() < time {
                    continue;
                }
            } else if now - time >= self.interval {
                metrics.backfilled.inc();
            }
            let start = context.clock.now();
            let hit_outage = self.evaluate(evaluator, context, metrics, time).await;
            last_evaluation = Some(time);
            let end = context.clock.now();
            if hit_outage {
                backfill.until = end;
            } else {
                // More evaluations fall due while the group catches up after an outage. If this one was a
                // backfill that took less than an interval, extend the window so that those are backfilled
                // too.
                backfill.extend(time, start..end, self.interval);
            }
        }
    }

    /// Evaluates all rules at `time`. Returns `true` if a query had to wait out an outage.
    async fn evaluate(
        &self,
        evaluator: &Evaluator,
        context: &GroupContext,
        metrics: &GroupMetrics,
        time: Timestamp,
    ) -> bool {
        let start = Instant::now();
        let mut state_changed = false;
        let mut hit_outage = false;
        let mut samples = 0;
        self.watchdog.lock().begin_waiting(start);
        let has_annotations = self.rules.iter().any(|rule| !rule.annotations.is_empty());
        let known_delete = match context.deletes.as_ref().filter(|_| has_annotations) {
            // After an error, the annotations count as older than every request.
            Some(deletes) => deletes.latest_created_at(&self.id.tenant).await.ok().flatten(),
            None => None,
        };
        let iteration = Iteration { time, known_delete };
        for (index, rule) in self.rules.iter().enumerate() {
            let outcome = self.evaluate_rule(index, rule, evaluator, context, metrics, iteration).await;
            state_changed |= outcome.state_changed;
            hit_outage |= outcome.hit_outage;
            samples += outcome.samples;
        }
        self.watchdog.lock().end_evaluation();
        let seconds = start.elapsed().as_secs_f64();
        {
            let mut state = self.state.lock();
            // Persist the first evaluation promptly, so that recovery after a crash can backfill from it.
            state_changed |= state.last_evaluation.is_none();
            state.last_evaluation = Some(time);
            state.duration_seconds = seconds;
        }
        metrics.iterations.inc();
        metrics.last_evaluation.set(context.clock.now() as f64 / 1e9);
        metrics.last_duration.set(seconds);
        metrics.last_samples.set(samples as i64);
        if state_changed {
            context.state_store.mark_changed(&self.id.tenant);
        } else {
            context.state_store.mark_evaluated(&self.id.tenant);
        }
        hit_outage
    }

    /// Evaluates the rule at `index`, writes its samples, and sends the alerts that are due.
    async fn evaluate_rule(
        &self,
        index: usize,
        rule: &Arc<CompiledRule>,
        evaluator: &Evaluator,
        context: &GroupContext,
        metrics: &GroupMetrics,
        iteration: Iteration,
    ) -> RuleEvaluation {
        let Iteration { time, known_delete } = iteration;
        let start = Instant::now();
        let query_time = time - self.query_offset;
        let restore_hit_outage = self.restore_series(index, rule, evaluator, context, time).await;
        let (output, hit_outage) = self.query_with_retries(index, rule, evaluator, context, query_time).await;
        let is_new = self.state.lock().rules[index].evaluated_at.is_none();
        // `hold_duration` is the rule's `for`. The argument of `alert_options` is the alert limit, which does
        // not affect it.
        let should_look_back = is_new && rule.alert_options(0).hold_duration >= context.grace_period;
        let backdated = match &output {
            Ok(RuleOutput::Alerts(alerts)) if should_look_back && !alerts.is_empty() => {
                let series = alerts.iter().map(|alert| (alert.series.clone(), alert.labels.clone()));
                self.look_back(rule, evaluator, context, series.collect(), query_time).await
            }
            _ => vec![],
        };

        let mut notifications = vec![];
        let mut samples_to_write = vec![];
        let outcome;
        let mut state_changed = false;
        {
            let mut group = self.state.lock();
            let state = &mut group.rules[index];
            let summarize = |state: &RuleState| -> Vec<_> {
                let summary = state.alerts.state_summary();
                summary.map(|(labels, state, active_at)| (labels.clone(), state, active_at)).collect()
            };
            let before = summarize(state);
            let is_answered = !output.as_ref().is_err_and(|error| error.kind != Kind::InvalidArgument);
            let result = output
                .map_err(|error| error.message)
                .and_then(|output| state.update(rule, output, time, self.limit()));
            outcome = match &result {
                Ok(_) => Outcome::Evaluated,
                Err(_) if is_answered => Outcome::Invalid,
                Err(_) => Outcome::Unanswered,
            };
            for (labels, active_at) in backdated {
                // `look_back` returns query times, which are `query_offset` before the evaluation times.
                let shift = time - query_time;
                state.alerts.backdate(&labels, active_at + shift, rule.alert_options(0).hold_duration, time);
            }
            state.alerts.set_known_delete(known_delete, time);
            state.evaluated_at = Some(context.clock.now());
            state.duration_seconds = start.elapsed().as_secs_f64();
            let error = result.as_ref().err().cloned().unwrap_or_default();
            let previous_error = std::mem::replace(&mut state.error, error);
            match (result, state.charge(&self.memory.state)) {
                (Ok(samples), true) => {
                    samples_to_write = samples;
                    notifications = state.alerts.take_due(time, context.resend_delay);
                }
                _ => {
                    if state.error != previous_error {
                        let tenant = &self.id.tenant;
                        let group = &self.id.name;
                        let rule = rule.rule.name();
                        tracing::warn!(%tenant, group, rule, error = state.error, "failed to evaluate rule");
                    }
                    metrics.failures.inc();
                }
            }
            state_changed |= summarize(state) != before;
        }
        self.watchdog.lock().record(index, outcome, Instant::now());
        metrics.evaluations.inc();
        let count = samples_to_write.len();
        if !samples_to_write.is_empty() {
            context.writer.append(&self.id.tenant, samples_to_write, query_time).await;
        }
        if !notifications.is_empty() {
            // Counted from a backfilled evaluation, the alerts could already have expired.
            let now = context.clock.now();
            let sent_at = if now - time >= self.interval { now } else { time };
            self.notify(rule, notifications, sent_at, evaluator, context).await;
        }
        RuleEvaluation { state_changed, hit_outage: restore_hit_outage || hit_outage, samples: count }
    }

    /// Reconstructs the set of series that a previous process wrote in the rule's last evaluation. The set is
    /// not persisted, but the ruler needs it to write a stale marker for each series that disappears.
    ///
    /// The series of an alerting rule follow from its persisted alerts. For a recording rule, this repeats
    /// the last evaluation's query, unless that was so long ago that Prometheus already treats the series as
    /// stale. Returns `true` if the query had to wait out an outage.
    async fn restore_series(
        &self,
        index: usize,
        rule: &Arc<CompiledRule>,
        evaluator: &Evaluator,
        context: &GroupContext,
        time: Timestamp,
    ) -> bool {
        let last = {
            let mut group = self.state.lock();
            let last = group.last_evaluation.filter(|last| time - last < PROMETHEUS_LOOKBACK_DELTA);
            let state = &mut group.rules[index];
            if state.series.is_some() || state.evaluated_at.is_none() {
                return false;
            }
            state.series = Some(state.alert_series().into_iter().map(|sample| sample.labels).collect());
            last
        };
        let Some(last) = last.filter(|_| !rule.rule.is_alerting()) else { return false };
        let (output, hit_outage) =
            self.query_with_retries(index, rule, evaluator, context, last - self.query_offset).await;
        if let Ok(RuleOutput::Series(samples)) = output {
            let series = samples.into_iter().map(|sample| sample.labels).collect();
            self.state.lock().rules[index].series = Some(series);
        }
        hit_outage
    }

    /// Evaluates the rule's query, retrying transient errors with backoff. The flag is `true` if it had to
    /// wait out an outage.
    async fn query_with_retries(
        &self,
        index: usize,
        rule: &Arc<CompiledRule>,
        evaluator: &Evaluator,
        context: &GroupContext,
        time: Timestamp,
    ) -> (Result<RuleOutput, Error>, bool) {
        let start = context.clock.now();
        let mut failures = 0;
        let mut hit_outage = false;
        loop {
            let memory = self.state.lock().rules[index].reservation(&self.memory.state);
            let result = match context.queue.acquire(&self.id.tenant, context.max_concurrent).await {
                Ok(_permit) => evaluator.evaluate(rule, time, memory).await,
                Err(error) => Err(error),
            };
            let error = match result {
                Ok(output) => return (Ok(output), hit_outage),
                Err(error) => error,
            };
            // Retry through an outage for up to the outage tolerance. A rejected query may simply be too
            // expensive, so retry it for only one interval.
            let is_outage = error.kind == Kind::Unavailable;
            let retry_timeout = if is_outage { context.outage_tolerance } else { self.interval };
            if !is_retryable(&error) || context.clock.now() - start >= retry_timeout {
                return (Err(error), hit_outage);
            }
            failures += 1;
            hit_outage |= is_outage;
            self.state.lock().rules[index].error = error.message;
            tokio::time::sleep(BACKOFF.delay(failures)).await;
        }
    }

    /// Determines since when each alert's condition has held continuously, looking back at most the `for`
    /// duration. Takes `(series labels, alert labels)` pairs and returns `(alert labels, start)` pairs.
    async fn look_back(
        &self,
        rule: &CompiledRule,
        evaluator: &Evaluator,
        context: &GroupContext,
        mut alerts: Vec<(Labels, Labels)>,
        time: Timestamp,
    ) -> Vec<(Labels, Timestamp)> {
        let hold_duration = rule.alert_options(0).hold_duration;
        let step = self.interval.max(hold_duration / MAX_LOOKBACK_STEPS).min(hold_duration).max(1);
        let mut active_since = std::collections::BTreeMap::new();
        let mut lookback = 0;
        while lookback < hold_duration && !alerts.is_empty() {
            lookback = (lookback + step).min(hold_duration);
            let Ok(_permit) = context.queue.acquire(&self.id.tenant, context.max_concurrent).await else {
                break;
            };
            let Ok(samples) = evaluator.query(rule, time - lookback).await else { break };
            let series: std::collections::BTreeSet<_> = samples.into_iter().map(|s| s.labels).collect();
            alerts.retain(|(alert_series, _)| series.contains(alert_series));
            active_since.extend(alerts.iter().map(|(_, labels)| (labels.clone(), time - lookback)));
        }
        active_since.into_iter().collect()
    }
}
