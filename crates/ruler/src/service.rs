//! The rules API: implements the [`Rules`] service for [`Ruler`].

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use async_trait::async_trait;
use serde_json::Value;
use skald_model::{Error, Kind, Result, TenantId};
use skald_rpc::Rules;
use skald_rpc::rules::{GroupFilter, RuleFilter};

use crate::group::Group;
use crate::response::{alert_responses, group_response};
use crate::ruler::Ruler;
use crate::rules::{RuleGroup, group_to_yaml, groups_to_yaml, parse_group};
use crate::state::GroupState;

#[async_trait]
impl Rules for Ruler {
    async fn groups(&self, tenant: &TenantId, filter: &GroupFilter) -> Result<String> {
        let mut by_namespace = BTreeMap::new();
        for (namespace, groups) in self.rules.groups(tenant).await? {
            if filter.namespace.as_ref().is_some_and(|expected| *expected != namespace) {
                continue;
            }
            let groups = groups.map_err(|error| {
                let message =
                    format!("failed to list rule group for user {tenant} and namespace {namespace}: {error}");
                Error::invalid(message)
            })?;
            let groups = groups.into_iter().map(Arc::unwrap_or_clone);
            by_namespace.insert(namespace, groups.collect::<Vec<_>>());
        }
        if by_namespace.values().all(Vec::is_empty) {
            return Err(Error::new(Kind::NotFound, "no rule groups found"));
        }
        if !filter.labels.is_empty() {
            by_namespace.values_mut().for_each(|groups| retain_by_labels(groups, &filter.labels));
        }
        by_namespace.retain(|_, groups| !groups.is_empty());
        Ok(groups_to_yaml(&by_namespace))
    }

    async fn group(&self, tenant: &TenantId, namespace: &str, name: &str) -> Result<String> {
        Ok(group_to_yaml(&*self.rules.group(tenant, namespace, name).await?))
    }

    async fn set_group(&self, tenant: &TenantId, namespace: &str, yaml: &str) -> Result<()> {
        validate_namespace(namespace)?;
        let yaml = yaml.to_owned();
        let parsed = skald_runtime::blocking(move || parse_group(&yaml)).await;
        let group = parsed.map_err(|e| Error::internal(format!("failed to parse rule group: {e}")))??;
        self.check_limits(tenant, namespace, &group).await?;
        self.rules.set(tenant, namespace, &group).await?;
        self.notify_rules_changed(tenant);
        Ok(())
    }

    async fn delete(&self, tenant: &TenantId, namespace: &str, group: Option<&str>) -> Result<()> {
        self.rules.delete(tenant, namespace, group).await?;
        self.notify_rules_changed(tenant);
        Ok(())
    }

    async fn group_states(&self, tenant: &TenantId, filter: &RuleFilter) -> Result<String> {
        let groups = self.groups_with_state(tenant).await?;
        let responses = groups.iter().filter_map(|(group, state)| group_response(group, state, filter));
        Ok(Value::Array(responses.collect()).to_string())
    }

    async fn alerts(&self, tenant: &TenantId) -> Result<String> {
        let groups = self.groups_with_state(tenant).await?;
        let rules = groups.iter().flat_map(|(_, state)| &state.rules);
        Ok(Value::Array(rules.flat_map(|rule| alert_responses(&rule.alerts)).collect()).to_string())
    }
}

impl Ruler {
    /// Returns the tenant's groups with their redacted state: live for groups that this ruler owns, and as
    /// last persisted for the rest.
    async fn groups_with_state(&self, tenant: &TenantId) -> Result<Vec<(Arc<Group>, GroupState)>> {
        let groups: Vec<_> = {
            let tenants = self.tenants.lock();
            let loaded = tenants.get(tenant).into_iter().flatten();
            loaded.map(|(_, entry)| (entry.group.clone(), entry.stop.is_some())).collect()
        };
        let has_unowned = groups.iter().any(|(_, is_owned)| !is_owned);
        let mut stored = if has_unowned { self.state_store.load(tenant).await? } else { HashMap::new() };
        let state = |(group, is_owned): (Arc<Group>, bool)| {
            let name = (group.id.namespace.clone(), group.id.name.clone());
            let state = if is_owned {
                group.state.lock().clone()
            } else {
                stored.remove(&name).unwrap_or_default().align_with(&group.rules)
            };
            (group, state)
        };
        let groups = groups.into_iter().map(state).collect();
        Ok(self.redact_alerts(tenant, groups).await)
    }

    async fn check_limits(&self, tenant: &TenantId, namespace: &str, group: &RuleGroup) -> Result<()> {
        let limits = self.limits.for_tenant(tenant);
        let check = |name: &str, limit: usize, actual: usize| {
            if limit == 0 || actual <= limit {
                return Ok(());
            }
            Err(Error::invalid(format!("per-user {name} limit (limit: {limit} actual: {actual}) exceeded")))
        };
        check("rules per rule group", limits.ruler_max_rules_per_rule_group, group.rules.len())?;
        if limits.ruler_max_rule_groups_per_tenant == 0 {
            return Ok(());
        }
        let existing = self.rules.groups(tenant).await?;
        let others = existing.iter().flat_map(|(ns, gs)| gs.iter().flatten().map(move |g| (ns, &g.name)));
        let others = others.filter(|name| *name != (&namespace.to_owned(), &group.name)).count();
        check("rule groups", limits.ruler_max_rule_groups_per_tenant, others + 1)
    }
}

/// Rejects empty namespaces and those that would allow path traversal.
fn validate_namespace(namespace: &str) -> Result<()> {
    let escapes_directory = namespace.starts_with('/') || namespace.split('/').any(|part| part == "..");
    if namespace.is_empty() || escapes_directory {
        return Err(Error::invalid(format!("invalid namespace {namespace:?}")));
    }
    Ok(())
}

/// Retains the rules that have at least one of `labels`, and drops groups that become empty.
fn retain_by_labels(groups: &mut Vec<RuleGroup>, labels: &[(String, String)]) {
    for group in groups.iter_mut() {
        group.rules.retain(|rule| labels.iter().any(|(name, value)| rule.labels.get(name) == Some(value)));
    }
    groups.retain(|group| !group.rules.is_empty());
}
