//! Dry run: evaluates rule groups at caller-chosen timestamps without sending alerts or samples. Used for
//! rule unit tests and to replay rules over past logs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skald_model::time::{TimestampExt as _, nanos};
use skald_model::{LabelPolicy, Result, TenantId, Timestamp};
use skald_runtime::pool::WorkPool;

use crate::alerts::AlertState;
use crate::evaluator::Evaluator;
use crate::group::{Group, GroupDefaults, GroupId};
use crate::memory::Budget;
use crate::query_client::QueryClient;
use crate::rules::{Pairs, RuleGroup};
use crate::serde_helpers::labels_to_pairs;
use crate::template::ExternalConfig;

/// Rule groups and their state. The caller advances time by calling [`DryRun::evaluate`].
pub struct DryRun {
    groups: Vec<Group>,
    evaluator: Evaluator,
}

/// The ruler settings that apply to a dry run.
#[derive(Clone, Debug, Default)]
pub struct DryRunOptions {
    /// The evaluation interval of groups that set none. It must not be zero if there is such a group.
    pub interval: Duration,
    /// The value of `$externalLabels` in templates.
    pub external_labels: BTreeMap<String, String>,
    /// The value of `$externalURL` in templates.
    pub external_url: String,
}

/// A pending or firing alert.
#[derive(Clone, Debug, PartialEq)]
pub struct ActiveAlert {
    /// The alerting rule's name.
    pub name: String,
    /// The labels of the series and the rule, plus `alertname`.
    pub labels: Pairs,
    /// The expanded annotations.
    pub annotations: Pairs,
    /// `true` if the alert is firing, `false` if it is pending.
    pub is_firing: bool,
    /// The first evaluation that returned the series.
    pub active_at: Timestamp,
}

impl DryRun {
    /// Compiles `groups`. Their queries run as `tenant`.
    ///
    /// # Errors
    /// Fails if a rule is invalid.
    pub fn new(
        groups: &[RuleGroup],
        tenant: &TenantId,
        query_client: Arc<dyn QueryClient>,
        options: DryRunOptions,
    ) -> Result<Self> {
        let evaluator = Evaluator {
            query_client,
            tenant: tenant.clone(),
            policy: LabelPolicy::default(),
            external: Arc::new(ExternalConfig::new(options.external_labels, &options.external_url)),
            pool: Arc::new(WorkPool::new(1)),
        };

        let defaults =
            GroupDefaults { interval: options.interval, query_offset: Duration::ZERO, alert_lines: 0 };
        let memory = Budget::new(u64::MAX).tenant(tenant);
        let mut compiled = vec![];
        for definition in groups {
            let id =
                GroupId { tenant: tenant.clone(), namespace: String::new(), name: definition.name.clone() };
            compiled.push(Group::new(id, Arc::new(definition.clone()), defaults, None, memory.clone())?);
        }

        Ok(Self { groups: compiled, evaluator })
    }

    /// Returns the first time after `time` at which a group is due, or `Timestamp::MAX` if there are no groups.
    pub fn next_evaluation(&self, start: Timestamp, time: Timestamp) -> Timestamp {
        let due_times = self.groups.iter().map(|group| {
            let interval_nanos = nanos(group.interval);
            time.saturating_add(interval_nanos - (time - start) % interval_nanos)
        });
        due_times.min().unwrap_or(Timestamp::MAX)
    }

    /// Evaluates the groups that are due at `time`, given that every group's schedule starts at `start`. Skips subscriptions.
    /// Returns a message for each rule that fails.
    pub async fn evaluate(&mut self, start: Timestamp, time: Timestamp) -> Vec<String> {
        let mut errors = vec![];
        for group in self.groups.iter().filter(|group| (time - start) % nanos(group.interval) == 0) {
            for (index, rule) in group.rules.iter().enumerate() {
                if let Err(error) = self.evaluate_rule(group, index, time).await {
                    errors.push(format!("{}: {}: {error}", group.id.name, rule.rule.name()));
                }
            }
        }
        errors
    }

    async fn evaluate_rule(&self, group: &Group, index: usize, time: Timestamp) -> Result<()> {
        let rule = &group.rules[index];
        if rule.subscription.is_some() {
            return Ok(());
        }
        let memory = group.memory.state.reservation();
        let output = self.evaluator.evaluate(rule, time.minus(group.query_offset), memory).await?;

        group.state.lock().rules[index].update(rule, output, time, group.limit())?;
        Ok(())
    }

    /// Returns the pending and firing alerts.
    pub fn alerts(&self) -> Vec<ActiveAlert> {
        let mut alerts = vec![];
        for group in &self.groups {
            let group_state = group.state.lock();
            for (rule, state) in group.rules.iter().zip(&group_state.rules) {
                alerts.extend(state.alerts.active().map(|(labels, alert)| ActiveAlert {
                    name: rule.rule.alert.clone(),
                    labels: labels_to_pairs(labels),
                    annotations: alert.annotations.clone(),
                    is_firing: alert.state == AlertState::Firing,
                    active_at: alert.active_at,
                }));
            }
        }
        alerts
    }
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use skald_model::time::SECOND;
    use skald_model::{Labels, Result, TimeRange};

    use super::*;
    use crate::query_client::Sample;
    use crate::rules::parse_file;

    /// Returns a sample from second 3 through second 6.
    struct MockQueryClient;

    #[async_trait]
    impl QueryClient for MockQueryClient {
        async fn samples(
            &self,
            _: &TenantId,
            _: &LabelPolicy,
            _: &str,
            time: Timestamp,
            _: &str,
        ) -> Result<Vec<Sample>> {
            let sample = Sample { labels: Labels::from_pairs([("app", "x")]), value: 2.0 };
            Ok(if (3..=6).contains(&(time / SECOND)) { vec![sample] } else { vec![] })
        }

        async fn lines(
            &self,
            _: &TenantId,
            _: &LabelPolicy,
            query: &str,
            _: TimeRange,
            limit: usize,
        ) -> Result<Vec<String>> {
            Ok((0..limit).map(|n| format!("{n}: {query}")).collect())
        }
    }

    #[tokio::test]
    async fn alert_goes_pending_fires_and_resolves() {
        let rules = "groups:\n- name: g\n  rules:\n  - alert: A\n    expr: 'rate({a=\"b\"}[1m]) > 0'\n    for: 2s\n    \
                     annotations: {lines: '{{ samples 1 }}', more: '{{ samples 2 }}'}\n";
        let options = DryRunOptions { interval: Duration::from_secs(1), ..DryRunOptions::default() };
        let tenant = TenantId::new("t").unwrap();
        let mut dry_run =
            DryRun::new(&parse_file(rules).unwrap(), &tenant, Arc::new(MockQueryClient), options).unwrap();
        let mut seen = vec![];
        for second in 0..8 {
            assert_eq!(dry_run.evaluate(0, second * SECOND).await, [""; 0]);
            seen.push(dry_run.alerts().first().map(|alert| alert.is_firing));
        }
        let none = None;
        let pending = Some(false);
        let firing = Some(true);
        assert_eq!(seen, [none, none, none, pending, pending, firing, firing, none]);
        dry_run.evaluate(0, 3 * SECOND).await;
        assert_eq!(dry_run.alerts()[0].annotations["lines"], "0: {a=\"b\"} | app=\"x\"");
        assert!(dry_run.alerts()[0].annotations["more"].contains("1: {"));
    }

    #[test]
    fn schedules_groups_with_different_intervals() {
        let rules = "groups:\n- {name: a, interval: 30s, rules: [{record: r, expr: '1'}]}\n\
                     - {name: b, interval: 45s, rules: [{record: r, expr: '1'}]}\n";
        let groups = parse_file(rules).unwrap();
        let tenant = TenantId::new("t").unwrap();
        let dry_run =
            DryRun::new(&groups, &tenant, Arc::new(MockQueryClient), DryRunOptions::default()).unwrap();
        let next = [0, 30, 45, 60].map(|second| dry_run.next_evaluation(0, second * SECOND) / SECOND);
        assert_eq!(next, [30, 45, 60, 90]);
    }
}
