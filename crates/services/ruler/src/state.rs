//! Rule group state between evaluations. It is persisted, so that it survives a restart or a handover to
//! another ruler.
//!
//! The *charge* for a value is the number of bytes that are reserved for it in the ruler's memory budget.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use skald_model::time::SECOND;
use skald_model::{Error, Labels, Timestamp};
use skald_notifications::size::text_bytes;
use skald_notifications::{Ledger, Outbox};

use crate::alerts::{Alert, AlertOptions, Alerts};
use crate::compiled::CompiledRule;
use crate::evaluator::RuleOutput;
use crate::memory::{ALERT_COPIES, Account, Reservation, series_bytes};
use crate::query_client::Sample;

/// Prometheus' stale marker: a special NaN that ends a series.
pub(crate) const STALE_NAN: f64 = f64::from_bits(0x7ff0_0000_0000_0002);

/// The first bytes of an error message are not charged, because the charge for the rule's definition covers them.
const PREPAID_ERROR_BYTES: usize = 256;

/// The result of [`RuleState::charge`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChargeOutcome {
    Charged,
    /// The alerts and series did not fit and were dropped. The rule's error says so.
    Dropped,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct GroupState {
    /// Scheduled timestamp of the last completed evaluation; `None` before the first.
    #[serde(rename = "evaluated")]
    pub(crate) last_evaluation: Option<Timestamp>,
    /// Duration of the last evaluation.
    #[serde(rename = "seconds")]
    pub(crate) duration_seconds: f64,
    /// One entry per rule, in the same order as the group's rules.
    pub(crate) rules: Vec<RuleState>,
    #[serde(skip_serializing_if = "Outbox::is_empty")]
    pub(crate) outbox: Outbox,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RuleState {
    /// Identifies the rule by a hash of its name, query and labels. See [`CompiledRule::key`].
    pub(crate) key: String,
    pub(crate) alerts: Alerts,
    /// Set for a subscription.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ledger: Option<Ledger>,
    /// Wall-clock time of the last evaluation; `None` before the first.
    pub(crate) evaluated_at: Option<Timestamp>,
    /// Duration of the last evaluation.
    #[serde(rename = "seconds")]
    pub(crate) duration_seconds: f64,
    /// The last evaluation's error; empty if it succeeded.
    pub(crate) error: String,
    /// The series written by the last evaluation, kept so that those that disappear get a stale marker. They
    /// are not persisted, so this is `None` in loaded state until the next evaluation reconstructs it.
    #[serde(skip)]
    pub(crate) series: Option<BTreeSet<Labels>>,
    /// The memory reserved for this state and for the rule's running evaluation. It is kept when the group is edited.
    #[serde(skip)]
    pub(crate) memory: Option<Reservation>,
}

impl GroupState {
    /// Rebuilds the rule states to match `rules` by key. New rules start empty.
    pub(crate) fn align_with(mut self, rules: &[impl AsRef<CompiledRule>]) -> Self {
        let mut previous = std::mem::take(&mut self.rules);
        for rule in rules {
            let key = &rule.as_ref().key;
            let state = match previous.iter().position(|state| state.key == *key) {
                Some(index) => previous.remove(index),
                None => RuleState { key: key.clone(), ..RuleState::default() },
            };
            self.rules.push(state);
        }
        self
    }

    /// Returns the series that `self` wrote and that are absent from `next`.
    pub(crate) fn stale_series(&self, next: Option<&GroupState>) -> Vec<Labels> {
        self.series().filter(|series| next.is_none_or(|next| !next.has_series(series))).cloned().collect()
    }

    fn has_series(&self, labels: &Labels) -> bool {
        self.rules.iter().flat_map(|rule| &rule.series).any(|series| series.contains(labels))
    }

    /// Has the kinds of line in the notifications `ids` told again when they recur.
    pub(crate) fn forget_kinds(&mut self, ids: &BTreeSet<String>) {
        for reference in self
            .outbox
            .pending()
            .filter(|notification| ids.contains(&notification.id))
            .filter_map(|notification| notification.reference)
        {
            for ledger in self.rules.iter_mut().flat_map(|rule| &mut rule.ledger) {
                ledger.forget(reference.kind);
            }
        }
    }

    pub(crate) fn has_alerts(&self) -> bool {
        self.rules.iter().any(|rule| !rule.alerts.is_empty())
    }

    /// Returns the series written by the last evaluation of each rule.
    pub(crate) fn series(&self) -> impl Iterator<Item = &Labels> {
        self.rules.iter().flat_map(|rule| &rule.series).flatten()
    }
}

impl RuleState {
    /// Returns the rule's reservation in `account`.
    pub(crate) fn reservation(&mut self, account: &Account) -> Reservation {
        self.memory.get_or_insert_with(|| account.reservation()).clone()
    }

    /// Resizes the rule's reservation to the size of its state. Drops the alerts and series if they do not fit.
    pub(crate) fn charge(&mut self, account: &Account) -> ChargeOutcome {
        let reservation = self.reservation(account);
        let Err(error) = reservation.resize(self.memory_bytes()) else { return ChargeOutcome::Charged };

        self.alerts = Alerts::default();
        self.series = Some(BTreeSet::new());
        self.error = error.message;
        // Shrinking cannot fail.
        let _ = reservation.resize(0);
        ChargeOutcome::Dropped
    }

    /// Returns the charge for the state.
    pub(crate) fn memory_bytes(&self) -> usize {
        // The charge for an alert already includes its series, so take the larger of the two totals, not their sum.
        let series: usize = self.series.iter().flatten().map(series_bytes).sum();
        let error = ALERT_COPIES * text_bytes(&self.error).saturating_sub(PREPAID_ERROR_BYTES);
        self.alerts.memory_bytes().max(series) + error + self.ledger.as_ref().map_or(0, Ledger::memory_bytes)
    }

    /// Applies the output of the evaluation at `time`, and returns the samples to write.
    ///
    /// # Errors
    /// Fails if the output has duplicate label sets or exceeds `limit`.
    pub(crate) fn update(
        &mut self,
        rule: &CompiledRule,
        output: RuleOutput,
        time: Timestamp,
        limit: usize,
    ) -> Result<Vec<Sample>, Error> {
        let samples = match output {
            RuleOutput::Alerts(alerts) => {
                let keep_firing_for = rule.rule.keep_firing_for.unwrap_or_default();
                let options = AlertOptions { hold_duration: rule.hold_duration(), keep_firing_for, limit };
                self.alerts.update(alerts, &options, time)?;
                self.alert_series()
            }
            RuleOutput::Series(series) => {
                check_series(&series, limit)?;
                series
            }
        };
        Ok(self.with_stale_markers(samples))
    }

    /// Returns the `ALERTS` and `ALERTS_FOR_STATE` samples of the active alerts, as Prometheus writes them.
    pub(crate) fn alert_series(&self) -> Vec<Sample> {
        self.alerts.active().flat_map(|(labels, alert)| alert_samples(labels, alert)).collect()
    }

    /// Records the series of `samples`, and appends a stale marker for each series that has disappeared.
    fn with_stale_markers(&mut self, mut samples: Vec<Sample>) -> Vec<Sample> {
        let current: BTreeSet<_> = samples.iter().map(|sample| sample.labels.clone()).collect();
        let previous = self.series.take().unwrap_or_default();
        let stale = previous.difference(&current).cloned();
        samples.extend(stale.map(|labels| Sample { labels, value: STALE_NAN }));
        self.series = Some(current);
        samples
    }
}

/// The messages are Prometheus'.
fn check_series(series: &[Sample], limit: usize) -> Result<(), Error> {
    let label_sets: BTreeSet<_> = series.iter().map(|sample| &sample.labels).collect();
    if label_sets.len() < series.len() {
        return Err(Error::invalid(
            "vector contains metrics with the same labelset after applying rule labels",
        ));
    }
    if limit > 0 && series.len() > limit {
        return Err(Error::invalid(format!("exceeded limit of {limit} with {} series", series.len())));
    }
    Ok(())
}

fn alert_samples(labels: &Labels, alert: &Alert) -> [Sample; 2] {
    let alerts = labels.iter().chain([("__name__", "ALERTS"), ("alertstate", alert.state.as_str())]);
    let for_state = labels.iter().chain([("__name__", "ALERTS_FOR_STATE")]);
    [
        Sample { labels: Labels::from_pairs(alerts), value: 1.0 },
        Sample { labels: Labels::from_pairs(for_state), value: alert.active_at.div_euclid(SECOND) as f64 },
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::{Rule, RuleGroup};

    fn rules(names: &[&str]) -> Vec<std::sync::Arc<CompiledRule>> {
        let rule = |name: &&str| Rule { record: (*name).into(), expr: "vector(1)".into(), ..Rule::default() };
        let group = RuleGroup { rules: names.iter().map(rule).collect(), ..RuleGroup::default() };
        CompiledRule::compile_group(&group, 0).unwrap().into_iter().map(Into::into).collect()
    }

    fn series(name: &str) -> Sample {
        Sample { labels: Labels::from_pairs([("__name__", name)]), value: 1.0 }
    }

    #[test]
    fn emits_stale_marker_once() {
        let rule = &rules(&["r"])[0];
        let mut state = RuleState::default();
        let mut values = |samples: Vec<Sample>| -> Vec<u64> {
            // Evaluate at time 0, with no limit on the number of series.
            let samples = state.update(rule, RuleOutput::Series(samples), 0, 0).unwrap();
            samples.iter().map(|sample| sample.value.to_bits()).collect()
        };
        assert_eq!(values(vec![series("a"), series("b")]).len(), 2);
        assert_eq!(values(vec![series("a")]), [1f64.to_bits(), STALE_NAN.to_bits()]);
        assert_eq!(values(vec![series("a")]), [1f64.to_bits()]);
    }

    #[test]
    fn preserves_rule_state_across_group_changes() {
        let mut state = GroupState::default().align_with(&rules(&["a", "b"]));
        state.rules[1].series = Some([series("b").labels].into());
        let next = state.clone().align_with(&rules(&["b", "c"]));
        assert_eq!(next.rules[0], state.rules[1]);
        assert!(state.stale_series(Some(&next)).is_empty());
        assert_eq!(state.stale_series(None), [series("b").labels]);
    }

    #[test]
    fn drops_rule_state_when_policy_changes() {
        let unrestricted = rules(&["a"]);
        let mut state = GroupState::default().align_with(&unrestricted);
        state.rules[0].error = "quotes another team's line".into();
        let policy = "t\t{team=\"a\"}".parse().unwrap();
        let group = RuleGroup { rules: vec![unrestricted[0].rule.clone()], policy, ..RuleGroup::default() };
        let restricted = std::sync::Arc::new(CompiledRule::compile_group(&group, 0).unwrap().remove(0));
        assert_eq!(state.align_with(&[restricted]).rules[0].error, "");
    }

    #[test]
    fn rejects_duplicate_series_and_exceeded_limit() {
        let rule = &rules(&["r"])[0];
        let check = |samples, limit| RuleState::default().update(rule, RuleOutput::Series(samples), 0, limit);
        assert!(check(vec![series("a"), series("a")], 0).unwrap_err().to_string().contains("same labelset"));
        let error = check(vec![series("a"), series("b")], 1).unwrap_err().to_string();
        assert_eq!(error, "exceeded limit of 1 with 2 series");
    }
}
