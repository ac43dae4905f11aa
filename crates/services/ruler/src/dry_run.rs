//! Dry run: evaluates rule groups at caller-chosen timestamps without sending alerts or samples. Used for
//! rule unit tests.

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
    /// Default evaluation interval.
    pub interval: Duration,
    /// The value of `$externalLabels` in templates.
    pub external_labels: BTreeMap<String, String>,
    /// The value of `$externalURL` in templates.
    pub external_url: String,
}

/// An alert that is firing.
#[derive(Clone, Debug, PartialEq)]
pub struct FiringAlert {
    /// The labels of the series and the rule, without `alertname`.
    pub labels: Pairs,
    /// The expanded annotations.
    pub annotations: Pairs,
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

    /// Evaluates the groups that are due at `time`, given that every group's schedule starts at `start`. Returns a message
    /// for each rule that has failed.
    pub async fn evaluate(&mut self, start: Timestamp, time: Timestamp) -> Vec<String> {
        let mut failures = vec![];
        for group in self.groups.iter().filter(|group| (time - start) % nanos(group.interval) == 0) {
            for (index, rule) in group.rules.iter().enumerate() {
                if let Err(error) = self.evaluate_rule(group, index, time).await {
                    failures.push(format!("{}: {}: {error}", group.id.name, rule.rule.name()));
                }
            }
        }
        failures
    }

    async fn evaluate_rule(&self, group: &Group, index: usize, time: Timestamp) -> Result<()> {
        let rule = &group.rules[index];
        if rule.subscription.is_some() && rule.is_log_query {
            return Ok(());
        }
        let memory = group.memory.state.reservation();
        let output = self.evaluator.evaluate(rule, time.minus(group.query_offset), memory).await?;

        group.state.lock().rules[index].update(rule, output, time, group.limit())?;
        Ok(())
    }

    /// Returns the firing alerts of the rules with this name.
    pub fn firing_alerts(&self, name: &str) -> Vec<FiringAlert> {
        let mut alerts = vec![];
        for group in &self.groups {
            let group_state = group.state.lock();
            let named =
                group.rules.iter().zip(&group_state.rules).filter(|(rule, _)| rule.rule.alert == name);
            for (labels, alert) in named.flat_map(|(_, state)| state.alerts.active()) {
                if alert.state == AlertState::Firing {
                    let mut labels = labels_to_pairs(labels);
                    labels.remove("alertname");
                    alerts.push(FiringAlert { labels, annotations: alert.annotations.clone() });
                }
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
        let mut firing_seconds = vec![];
        for second in 0..8 {
            assert_eq!(dry_run.evaluate(0, second * SECOND).await, Vec::<String>::new());
            if let [alert] = &dry_run.firing_alerts("A")[..] {
                assert_eq!(alert.annotations["lines"], "0: {a=\"b\"} | app=\"x\"");
                assert!(alert.annotations["more"].contains("1: {"));
                firing_seconds.push(second);
            }
        }
        // The alert is pending in seconds 3 and 4.
        assert_eq!(firing_seconds, [5, 6]);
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
