//! Reports a group whose queries get no answer, and keeps its firing alerts from expiring meanwhile.
//!
//! A query can hang or be retried for an hour, so the watchdog runs beside the evaluations. A group is *stalled*
//! while none of its queries is answered.
//!
//! Alertmanager resolves an alert that is not sent again within four resend periods. Evaluations normally resend
//! it. If they stop, the watchdog *renews* the alert: it sends the last known state again.

use std::time::Duration;

use skald_model::{Kind, Result, Timestamp};
use tokio::time::Instant;

use super::handover::Rivals;
use super::{Group, GroupRunner};
use crate::alerts::AlertState;
use crate::routing::HEARTBEAT_LABEL;
use crate::state::GroupState;

const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(50);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A query may take this long before evaluations count as failed, however short the group's interval.
const MIN_FAILURE_INTERVAL: Duration = Duration::from_secs(5);

/// How the evaluation of a rule ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Evaluated,
    /// The rule itself is at fault. Its alerts expire, as in Prometheus.
    Invalid,
    /// The query failed for another reason, so nothing is known about the rule's condition.
    Unanswered,
}

impl Outcome {
    pub(super) fn from_result<T>(result: &Result<T>) -> Self {
        match result {
            Ok(_) => Self::Evaluated,
            Err(error) if error.kind == Kind::InvalidArgument => Self::Invalid,
            Err(_) => Self::Unanswered,
        }
    }
}

/// When a rule's firing alerts must be sent without an evaluation.
#[derive(Clone, Copy, Debug)]
enum Renewal {
    /// The alerts are left to expire.
    Never,
    /// The alerts are from an earlier process and may be about to expire, so even a short stall renews them.
    Now,
    /// The alerts were last evaluated or renewed at this time.
    After(Instant),
}

/// The progress of a group's queries.
#[derive(Debug, Default)]
pub(super) struct Watchdog {
    /// One per rule.
    renewals: Vec<Renewal>,
    /// The start of the running query's wait. It advances as intervals of that wait are counted as failures.
    uncounted_since: Option<Instant>,
    /// Since when the group has asked without getting an answer.
    stalled_since: Option<Instant>,
    /// Whether a query of the running evaluation was answered.
    has_answer: bool,
}

impl Watchdog {
    /// Starts over from `state`. Alerts that were last evaluated before `oldest` are too old to be renewed.
    pub(super) fn reset(&mut self, state: &GroupState, oldest: Timestamp) {
        let renewals = state
            .rules
            .iter()
            .map(|rule| if rule.evaluated_at >= Some(oldest) { Renewal::Now } else { Renewal::Never });
        *self = Self { renewals: renewals.collect(), ..Self::default() };
    }

    /// Records the start of an evaluation of the group.
    pub(super) fn begin_waiting(&mut self, now: Instant) {
        self.uncounted_since = Some(now);
        self.stalled_since.get_or_insert(now);
        // A group without rules has no query to wait for.
        self.has_answer = self.renewals.is_empty();
    }

    /// Records how the rule at `index` ended.
    pub(super) fn record(&mut self, index: usize, outcome: Outcome, now: Instant) {
        self.uncounted_since = Some(now);
        self.renewals[index] = match outcome {
            Outcome::Evaluated => Renewal::After(now),
            Outcome::Invalid => Renewal::Never,
            Outcome::Unanswered => return,
        };
        self.stalled_since = Some(now);
        self.has_answer = true;
    }

    pub(super) fn end_evaluation(&mut self) {
        self.uncounted_since = None;
        if self.has_answer {
            self.stalled_since = None;
        }
    }

    fn stalled_for(&self, now: Instant) -> Duration {
        self.stalled_since.map_or_default(|since| now - since)
    }

    /// Returns the number of whole intervals that the running query has newly waited through.
    fn take_failed_intervals(&mut self, interval: Duration, now: Instant) -> u32 {
        let Some(since) = &mut self.uncounted_since else { return 0 };
        let waited = now - *since;
        if waited < MIN_FAILURE_INTERVAL {
            return 0;
        }

        let count = waited.div_duration_f64(interval) as u32;
        *since += interval * count;
        count
    }

    /// Returns the indexes of the rules whose alerts are due for renewal.
    ///
    /// Right after an evaluation, an alert was last sent at most one resend `period` ago. Renewing it 1.5 periods
    /// later is early enough for its validity of four periods, and late enough that a healthy group always
    /// evaluates first. Alerts from an earlier process are renewed after a stall of a quarter period.
    fn take_renewals(&mut self, period: Duration, now: Instant) -> Vec<usize> {
        let mut due = Vec::new();
        for (index, renewal) in self.renewals.iter_mut().enumerate() {
            let is_due = match *renewal {
                Renewal::Never => false,
                Renewal::Now => self.stalled_since.is_some_and(|since| now - since >= period / 4),
                Renewal::After(last) => now - last >= period * 3 / 2,
            };
            if is_due {
                *renewal = Renewal::After(now);
                due.push(index);
            }
        }
        due
    }

    /// Makes renewals that were taken due again.
    fn postpone(&mut self, indexes: &[usize]) {
        for &index in indexes {
            self.renewals[index] = Renewal::Now;
        }
    }
}

impl Group {
    /// Returns the state for the API. While the group is stalled, all of its rules have an error.
    pub(crate) fn reported_state(&self) -> GroupState {
        let stalled_for = self.watchdog.lock().stalled_for(Instant::now());
        let mut state = self.state.lock().clone();
        if stalled_for >= self.interval.max(MIN_FAILURE_INTERVAL) {
            for rule in state.rules.iter_mut().filter(|rule| rule.error.is_empty()) {
                rule.error = format!(
                    "not evaluated: the group's queries have had no answer for {} s",
                    stalled_for.as_secs()
                );
            }
        }
        state
    }
}

impl GroupRunner {
    /// Watches the group's evaluations until this ruler is [superseded](super::handover).
    pub(super) async fn run_watchdog(&self) {
        let period = self.resend_period();
        let check_interval = (period / 4).clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL);

        loop {
            tokio::time::sleep(check_interval).await;
            let now = Instant::now();
            self.report_stall(now);
            let was_cut_off = self.was_cut_off();

            let due = self.group.watchdog.lock().take_renewals(period, now);
            if due.is_empty() || !self.group.state.lock().has_alerts() {
                continue;
            }

            let may_renew = match self.find_rivals().await {
                Rivals::Ahead => return,
                Rivals::MaybeActive => false,
                Rivals::Unknown => !was_cut_off,
                Rivals::None => true,
            };
            if !may_renew {
                self.group.watchdog.lock().postpone(&due);
                continue;
            }

            let latest_delete = self.latest_delete(check_interval).await;
            for index in due {
                self.renew(index, latest_delete).await;
            }
        }
    }

    /// Counts each interval that the running query has waited through as a failed evaluation of every rule.
    fn report_stall(&self, now: Instant) {
        let mut watchdog = self.group.watchdog.lock();
        self.metrics.stalled.set(watchdog.stalled_for(now).as_secs_f64());

        let interval = self.group.interval.max(MIN_CHECK_INTERVAL);
        let failed_intervals = watchdog.take_failed_intervals(interval, now);
        let failures = u64::from(failed_intervals) * self.group.rules.len() as u64;
        self.metrics.evaluations.inc_by(failures);
        self.metrics.failures.inc_by(failures);
    }

    /// Returns when the tenant's newest delete request was created. Returns `None` if the store does not answer
    /// within `timeout`, in which case it accepts no new request either.
    pub(super) async fn latest_delete(&self, timeout: Duration) -> Option<Timestamp> {
        let request = self.context.deletes.as_ref()?.latest_created_at(self.tenant());
        tokio::time::timeout(timeout, request).await.ok()?.ok()?
    }

    /// Sends the firing alerts of the rule at `index` again. Annotations that predate `latest_delete` are redacted
    /// first, because they may quote deleted log lines.
    async fn renew(&self, index: usize, latest_delete: Option<Timestamp>) {
        let rule = &self.group.rules[index];
        let firing: Vec<_> = {
            let alerts = &mut self.group.state.lock().rules[index].alerts;
            if let Some(created_at) = latest_delete {
                alerts.redact(&rule.rule.annotations, created_at);
            }
            // A heartbeat must expire when rules are not evaluated.
            alerts
                .active()
                .filter(|(labels, alert)| {
                    alert.state == AlertState::Firing && labels.get(HEARTBEAT_LABEL) != Some("true")
                })
                .map(|(labels, alert)| (labels.clone(), alert.clone()))
                .collect()
        };

        if !firing.is_empty() {
            let sent_at = self.group.schedule.next_after(self.now());
            self.notify(rule, firing, sent_at).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Returns the watchdog of a group whose one rule had these outcomes, a minute apart from `start` on.
    fn after(start: Instant, outcomes: &[Outcome]) -> Watchdog {
        let mut watchdog = Watchdog { renewals: vec![Renewal::Never], ..Watchdog::default() };
        for (minute, outcome) in (0..).zip(outcomes) {
            watchdog.begin_waiting(start + MINUTE * minute);
            watchdog.record(0, *outcome, start + MINUTE * minute);
            watchdog.end_evaluation();
        }
        watchdog
    }

    #[test]
    fn only_unanswered_queries_stall_a_group_and_renew_its_alerts() {
        let start = Instant::now();
        let now = start + MINUTE * 3;
        for outcome in [Outcome::Evaluated, Outcome::Invalid] {
            let mut watchdog = after(start, &[Outcome::Evaluated, Outcome::Unanswered, outcome]);
            assert_eq!(watchdog.stalled_for(now), Duration::ZERO);
            assert!(watchdog.take_renewals(MINUTE, now).is_empty());
        }

        let mut watchdog = after(start, &[Outcome::Evaluated, Outcome::Unanswered, Outcome::Unanswered]);
        assert_eq!(watchdog.stalled_for(now), MINUTE * 2);
        assert_eq!(watchdog.take_renewals(MINUTE, now), [0]);
    }

    #[test]
    fn counts_each_interval_of_a_hanging_query_once() {
        let start = Instant::now();
        let mut watchdog = after(start, &[]);
        watchdog.begin_waiting(start);
        let counts = [59, 61, 62, 180]
            .map(|seconds| watchdog.take_failed_intervals(MINUTE, start + Duration::from_secs(seconds)));
        assert_eq!(counts, [0, 1, 0, 2]);
    }
}
