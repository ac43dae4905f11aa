//! The ruler as clients of its API see it.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use async_trait::async_trait;
use serde_json::Value;
use skald_model::{Error, Kind, Result, TenantId};
use skald_rpc::Rules;
use skald_rpc::rules::{GroupFilter, RuleFilter};

use crate::group::Group;
use crate::pages::{alert_pages, group_page};
use crate::ruler::Ruler;
use crate::rules::{RuleGroup, parse_group, print_group, print_groups};
use crate::state::GroupState;

#[async_trait]
impl Rules for Ruler {
    async fn groups(&self, tenant: &TenantId, filter: &GroupFilter) -> Result<String> {
        let mut found = BTreeMap::new();
        for (namespace, groups) in self.rules.groups(tenant).await? {
            if filter.namespace.as_ref().is_some_and(|wanted| *wanted != namespace) {
                continue;
            }
            let groups = groups.map_err(|error| {
                let text =
                    format!("failed to list rule group for user {tenant} and namespace {namespace}: {error}");
                Error::invalid(text)
            })?;
            let groups = groups.into_iter().map(Arc::unwrap_or_clone);
            found.insert(namespace, groups.collect::<Vec<_>>());
        }
        if found.values().all(Vec::is_empty) {
            return Err(Error::new(Kind::NotFound, "no rule groups found"));
        }
        if !filter.labels.is_empty() {
            found.values_mut().for_each(|groups| keep_labelled(groups, &filter.labels));
        }
        found.retain(|_, groups| !groups.is_empty());
        Ok(print_groups(&found))
    }

    async fn group(&self, tenant: &TenantId, namespace: &str, name: &str) -> Result<String> {
        Ok(print_group(&*self.rules.group(tenant, namespace, name).await?))
    }

    async fn set_group(&self, tenant: &TenantId, namespace: &str, text: &str) -> Result<()> {
        check_namespace(namespace)?;
        let text = text.to_owned();
        let parsed = skald_runtime::blocking(move || parse_group(&text)).await;
        let group = parsed.map_err(|e| Error::internal(format!("the group could not be read: {e}")))??;
        self.check_limits(tenant, namespace, &group).await?;
        self.rules.set(tenant, namespace, &group).await?;
        self.rules_changed(tenant);
        Ok(())
    }

    async fn delete(&self, tenant: &TenantId, namespace: &str, group: Option<&str>) -> Result<()> {
        self.rules.delete(tenant, namespace, group).await?;
        self.rules_changed(tenant);
        Ok(())
    }

    async fn evaluated(&self, tenant: &TenantId, filter: &RuleFilter) -> Result<String> {
        let groups = self.states_of(tenant).await?;
        let pages = groups.iter().filter_map(|(group, state)| group_page(group, state, filter));
        Ok(Value::Array(pages.collect()).to_string())
    }

    async fn alerts(&self, tenant: &TenantId) -> Result<String> {
        let groups = self.states_of(tenant).await?;
        let rules = groups.iter().flat_map(|(_, state)| &state.rules);
        Ok(Value::Array(rules.flat_map(|rule| alert_pages(&rule.alerts)).collect()).to_string())
    }
}

impl Ruler {
    /// Returns the groups of a tenant with their states: those of this ruler as they are, and the others as they were stored.
    async fn states_of(&self, tenant: &TenantId) -> Result<Vec<(Arc<Group>, GroupState)>> {
        let groups: Vec<_> = {
            let tenants = self.tenants.lock();
            let known = tenants.get(tenant).into_iter().flatten();
            known.map(|(_, running)| (running.group.clone(), running.stop.is_some())).collect()
        };
        let has_others = groups.iter().any(|(_, is_own)| !is_own);
        let mut stored = if has_others { self.saver.load(tenant).await? } else { HashMap::new() };
        let state = |(group, is_own): (Arc<Group>, bool)| {
            let name = (group.name.namespace.clone(), group.name.name.clone());
            let state = match is_own {
                true => group.state.lock().clone(),
                false => stored.remove(&name).unwrap_or_default().adopted_by(&group.rules),
            };
            (group, state)
        };
        let groups = groups.into_iter().map(state).collect();
        Ok(self.redacted(tenant, groups).await)
    }

    async fn check_limits(&self, tenant: &TenantId, namespace: &str, group: &RuleGroup) -> Result<()> {
        let limits = self.limits.of(tenant);
        let check = |what: &str, limit: usize, actual: usize| match limit {
            0 => Ok(()),
            limit if actual <= limit => Ok(()),
            _ => Err(Error::invalid(format!(
                "per-user {what} limit (limit: {limit} actual: {actual}) exceeded"
            ))),
        };
        check("rules per rule group", limits.ruler_max_rules_per_rule_group, group.rules.len())?;
        if limits.ruler_max_rule_groups_per_tenant == 0 {
            return Ok(());
        }
        let known = self.rules.groups(tenant).await?;
        let others =
            known.iter().flat_map(|(of, groups)| groups.iter().flatten().map(move |g| (of, &g.name)));
        let others = others.filter(|name| *name != (&namespace.to_owned(), &group.name)).count();
        check("rule groups", limits.ruler_max_rule_groups_per_tenant, others + 1)
    }
}

/// Refuses names that would lead out of a directory of files.
fn check_namespace(namespace: &str) -> Result<()> {
    let leads_out = namespace.starts_with('/') || namespace.split('/').any(|part| part == "..");
    match namespace.is_empty() || leads_out {
        true => Err(Error::invalid(format!("invalid namespace {namespace:?}"))),
        false => Ok(()),
    }
}

/// Keeps the rules that have one of the labels.
fn keep_labelled(groups: &mut Vec<RuleGroup>, labels: &[(String, String)]) {
    for group in groups.iter_mut() {
        group.rules.retain(|rule| labels.iter().any(|(name, value)| rule.labels.get(name) == Some(value)));
    }
    groups.retain(|group| !group.rules.is_empty());
}
