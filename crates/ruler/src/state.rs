//! Rule group state between evaluations. It is persisted, so that it survives a restart or a handover to
//! another ruler.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use skald_model::{Labels, Timestamp};

use crate::alerts::Alerts;
use crate::compiled::CompiledRule;
use crate::evaluator::RuleOutput;
use crate::memory::{ALERT_COPIES, Account, Reservation, series_bytes, text_bytes};
use crate::query_client::Sample;

/// Prometheus' stale marker: a special NaN that ends a series.
pub(crate) const STALE_NAN: f64 = f64::from_bits(0x7ff0_0000_0000_0002);

/// An error of this length is covered by the charge for the rule itself.
const PREPAID_ERROR_BYTES: usize = 256;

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
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RuleState {
    /// Identifies the rule by a hash of its name, query and labels. See [`CompiledRule::key`].
    pub(crate) key: String,
    pub(crate) alerts: Alerts,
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
    /// Covers this state and the rule's running evaluation. It follows the state when the group is edited.
    #[serde(skip)]
    pub(crate) memory: Option<Reservation>,
}

impl GroupState {
    /// Rebuilds the rule states to match `rules` by key. New rules start empty.
    pub(crate) fn align_with(mut self, rules: &[impl AsRef<CompiledRule>]) -> Self {
        let mut previous = std::mem::take(&mut self.rules);
        for rule in rules {
            let key = &rule.as_ref().key;
            let state =
                previous.iter().position(|state| state.key == *key).map(|index| previous.remove(index));
            self.rules.push(state.unwrap_or_else(|| RuleState { key: key.clone(), ..RuleState::default() }));
        }
        self
    }

    /// Returns the series that `self` wrote and that are absent from `next`.
    pub(crate) fn stale_series(&self, next: Option<&GroupState>) -> Vec<Labels> {
        let retained = || next.into_iter().flat_map(|next| &next.rules).flat_map(|rule| &rule.series);
        self.series().filter(|series| !retained().any(|set| set.contains(series))).cloned().collect()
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

    /// Resizes the rule's reservation to its state. If that fails, drops the alerts and series, sets the rule's
    /// error, and returns `false`.
    pub(crate) fn charge(&mut self, account: &Account) -> bool {
        let reservation = self.reservation(account);
        let Err(error) = reservation.resize(self.memory_bytes()) else { return true };
        (self.alerts, self.series, self.error) = (Alerts::default(), Some(BTreeSet::new()), error.message);
        // Shrinking cannot fail.
        let _ = reservation.resize(0);
        false
    }

    /// Returns the charge for the state.
    pub(crate) fn memory_bytes(&self) -> usize {
        // The charge for an alert includes its series.
        let series: usize = self.series.iter().flatten().map(series_bytes).sum();
        let error = ALERT_COPIES * text_bytes(&self.error).saturating_sub(PREPAID_ERROR_BYTES);
        self.alerts.memory_bytes().max(series) + error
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
    ) -> Result<Vec<Sample>, String> {
        let samples = match output {
            RuleOutput::Alerts(alerts) => {
                self.alerts.update(alerts, &rule.alert_options(limit), time)?;
                self.alert_series()
            }
            RuleOutput::Series(series) => {
                let label_sets: BTreeSet<_> = series.iter().map(|sample| &sample.labels).collect();
                if label_sets.len() < series.len() {
                    return Err(
                        "vector contains metrics with the same labelset after applying rule labels".into()
                    );
                }
                if limit > 0 && series.len() > limit {
                    return Err(format!("exceeded limit of {limit} with {} series", series.len()));
                }
                series
            }
        };
        Ok(self.with_stale_markers(samples))
    }

    /// Returns the `ALERTS` and `ALERTS_FOR_STATE` samples of the active alerts, as Prometheus writes them.
    pub(crate) fn alert_series(&self) -> Vec<Sample> {
        let series = |labels: &Labels, name: &str, extra: Option<(&str, &str)>| {
            Labels::from_pairs(labels.iter().chain([("__name__", name)]).chain(extra))
        };
        let alert_samples = |(labels, alert): (&Labels, &crate::alerts::Alert)| {
            let state = Some(("alertstate", alert.state.as_str()));
            let active_at = alert.active_at.div_euclid(skald_model::time::SECOND) as f64;
            [
                Sample { labels: series(labels, "ALERTS", state), value: 1.0 },
                Sample { labels: series(labels, "ALERTS_FOR_STATE", None), value: active_at },
            ]
        };
        self.alerts.active().flat_map(alert_samples).collect()
    }

    /// Records the series of `samples`, and appends a stale marker for each series that has disappeared.
    pub(crate) fn with_stale_markers(&mut self, mut samples: Vec<Sample>) -> Vec<Sample> {
        let current: BTreeSet<_> = samples.iter().map(|sample| sample.labels.clone()).collect();
        let previous = self.series.take().unwrap_or_default();
        let stale = previous.difference(&current).cloned();
        samples.extend(stale.map(|labels| Sample { labels, value: STALE_NAN }));
        self.series = Some(current);
        samples
    }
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
        assert!(check(vec![series("a"), series("a")], 0).unwrap_err().contains("same labelset"));
        let error = check(vec![series("a"), series("b")], 1).unwrap_err();
        assert_eq!(error, "exceeded limit of 1 with 2 series");
    }
}
