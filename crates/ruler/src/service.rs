//! The rules API: implements the [`Rules`] service for [`Ruler`].

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::TryFutureExt as _;
use serde::Serialize;
use skald_model::{Error, Kind, LabelPolicy, Result, TenantId};
use skald_rpc::Rules;
use skald_rpc::rules::{GroupFilter, RuleFilter};
use tokio::sync::OwnedSemaphorePermit;

use crate::group::Group;
use crate::memory::{Reservation, TenantMemory};
use crate::response::{alert_responses, group_response, parse_selectors};
use crate::ruler::Ruler;
use crate::rules::{
    RuleGroup, group_to_yaml, groups_to_yaml, parse_memory_bytes, parse_unvalidated_group, validate_groups,
};
use crate::state::GroupState;
use crate::store::{NamespaceRules, group_not_found, namespace_not_found};

/// How long a read waits for the store before it answers from what the ruler has loaded.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

const UNKNOWN_STATE: &str =
    "the state of rules that another ruler evaluates cannot be read from the object store";

/// What a request does about the groups of other rulers during an outage.
#[derive(Clone, Copy)]
enum UnknownState {
    /// It shows their rules with an error.
    Show,
    /// It fails, because its response has no way to say that alerts are missing.
    Fail,
}

#[derive(Clone, Copy)]
enum Access {
    Read,
    Change,
}

/// The one read, or the one change, of a tenant that the ruler is serving. A change therefore cannot come between
/// the checks of another and its write.
struct Request {
    memory: Arc<TenantMemory>,
    /// Covers what the request parses or loads.
    reservation: Reservation,
    _permit: OwnedSemaphorePermit,
}

impl Request {
    /// Runs `work` on a blocking thread. The request lasts until `work` ends, even if the client disconnects.
    async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let request = self.clone();
        let result = skald_runtime::blocking(move || work(&request)).await;
        result.map_err(|e| Error::internal(format!("failed to process rules: {e}")))?
    }
}

#[async_trait]
impl Rules for Ruler {
    async fn tenants(&self) -> Result<Vec<TenantId>> {
        self.rules.tenants().await
    }

    async fn groups(&self, tenant: &TenantId, policy: &LabelPolicy, filter: &GroupFilter) -> Result<String> {
        let request = self.begin_request(tenant, Access::Read).await?;
        let stored = read_or_loaded(self.rules.groups(tenant), || self.loaded_groups(tenant)).await?;
        let mut by_namespace = Self::visible_groups(stored, tenant, policy, filter.namespace.as_deref())?;
        if by_namespace.values().all(Vec::is_empty) {
            return Err(Error::new(Kind::NotFound, "no rule groups found"));
        }
        if !filter.labels.is_empty() {
            by_namespace.values_mut().for_each(|groups| retain_by_labels(groups, &filter.labels));
        }
        by_namespace.retain(|_, groups| !groups.is_empty());
        request.run(move |_| Ok(groups_to_yaml(&by_namespace))).await
    }

    async fn group(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        namespace: &str,
        name: &str,
    ) -> Result<String> {
        let request = self.begin_request(tenant, Access::Read).await?;
        let stored = self.rules.group(tenant, namespace, name);
        let group = read_or_loaded(stored, || self.loaded_group(tenant, namespace, name)).await?;
        if !policy.contains(tenant, &group.policy) {
            return Err(group_not_found());
        }
        request.run(move |_| Ok(group_to_yaml(&group))).await
    }

    async fn set_group(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        namespace: &str,
        yaml: &str,
    ) -> Result<String> {
        validate_namespace(namespace)?;
        let request = self.begin_request(tenant, Access::Change).await?;
        let yaml = yaml.to_owned();
        let owned_namespace = namespace.to_owned();
        let group_policy = policy.for_tenant(tenant);
        let parse = move |request: &Request| {
            // The clauses of a policy were parsed separately, and together may exceed the regex budget. A group
            // that cannot be read back would disable its namespace, including the groups of other teams.
            group_policy.to_string().parse::<LabelPolicy>()?;
            request.reservation.resize(parse_memory_bytes(&yaml))?;
            let group = RuleGroup { policy: group_policy, ..parse_unvalidated_group(&yaml)? };
            // Validation compiles the rules.
            request.reservation.resize(group.memory_bytes(&owned_namespace))?;
            validate_groups(std::slice::from_ref(&group))
                .map_err(|errors| Error::invalid(errors.to_string()))?;
            request.reservation.resize(0).map(|()| group)
        };
        let mut group = request.run(parse).await?;
        if let Some(stored) = self.stored_policy(tenant, policy, namespace, &group.name).await? {
            if !policy.contains(tenant, &stored) {
                let message =
                    format!("rule group {:?} exists outside your label policy; use another name", group.name);
                return Err(Error::new(Kind::Blocked(403), message));
            }
            // Otherwise, an edit by a caller with wider access would run a team's queries and templates over
            // streams that are hidden from the team.
            group.policy = stored;
        }
        self.check_limits(tenant, namespace, &group, &request.memory).await?;
        self.rules.set(tenant, namespace, &group).await?;
        self.notify_rules_changed(tenant);
        Ok(group.name)
    }

    async fn delete(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        namespace: &str,
        group: Option<&str>,
    ) -> Result<()> {
        let _request = self.begin_request(tenant, Access::Change).await?;
        if let Some(name) = group
            && is_restricted(tenant, policy)
            && let Some(stored) = self.stored_policy(tenant, policy, namespace, name).await?
            && !policy.contains(tenant, &stored)
        {
            return Err(group_not_found());
        }
        if group.is_some() || !is_restricted(tenant, policy) {
            self.rules.delete(tenant, namespace, group).await?;
        } else {
            let stored = self.rules.groups(tenant).await?;
            let visible = Self::visible_groups(stored, tenant, policy, Some(namespace))?.remove(namespace);
            for group in visible.filter(|groups| !groups.is_empty()).ok_or_else(namespace_not_found)? {
                self.rules.delete(tenant, namespace, Some(&group.name)).await?;
            }
        }
        self.notify_rules_changed(tenant);
        Ok(())
    }

    async fn group_states(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        filter: &RuleFilter,
    ) -> Result<String> {
        let request = self.begin_request(tenant, Access::Read).await?;
        let groups = self.groups_with_state(tenant, policy, &request, UnknownState::Show).await?;
        let filter = filter.clone();
        let render = move |_: &Request| {
            let selectors = parse_selectors(&filter.selectors)?;
            to_json_array(
                groups.iter().filter_map(|(group, state)| group_response(group, state, &filter, &selectors)),
            )
        };
        request.run(render).await
    }

    async fn alerts(&self, tenant: &TenantId, policy: &LabelPolicy) -> Result<String> {
        let request = self.begin_request(tenant, Access::Read).await?;
        let groups = self.groups_with_state(tenant, policy, &request, UnknownState::Fail).await?;
        let render = move |_: &Request| {
            let rules = groups.iter().flat_map(|(_, state)| &state.rules);
            to_json_array(rules.flat_map(|rule| alert_responses(&rule.alerts)))
        };
        request.run(render).await
    }
}

impl Ruler {
    /// Waits until the tenant's earlier requests of the same kind have finished.
    async fn begin_request(&self, tenant: &TenantId, access: Access) -> Result<Arc<Request>> {
        let memory = self.memory.tenant(tenant);
        let queue = match access {
            Access::Read => &memory.reads,
            Access::Change => &memory.changes,
        };
        let permit = queue.clone().acquire_owned().await.map_err(|e| Error::internal(e.to_string()))?;
        let reservation = self.memory.account("rule API requests").reservation();
        Ok(Arc::new(Request { memory, reservation, _permit: permit }))
    }

    /// Returns the groups of the last sync, by namespace, or `None` if it found none.
    fn loaded_groups(&self, tenant: &TenantId) -> Option<BTreeMap<String, NamespaceRules>> {
        let mut by_namespace = BTreeMap::<String, Vec<_>>::new();
        for ((namespace, _), loaded) in self.tenants.lock().get(tenant)? {
            by_namespace.entry(namespace.clone()).or_default().push(loaded.group.definition.clone());
        }
        Some(by_namespace.into_iter().map(|(namespace, groups)| (namespace, Ok(groups))).collect())
    }

    fn loaded_group(&self, tenant: &TenantId, namespace: &str, name: &str) -> Option<Arc<RuleGroup>> {
        let key = (namespace.to_owned(), name.to_owned());
        Some(self.tenants.lock().get(tenant)?.get(&key)?.group.definition.clone())
    }

    /// Returns the stored groups within `policy`, of one namespace or of all.
    fn visible_groups(
        stored: BTreeMap<String, NamespaceRules>,
        tenant: &TenantId,
        policy: &LabelPolicy,
        only: Option<&str>,
    ) -> Result<BTreeMap<String, Vec<RuleGroup>>> {
        let mut by_namespace = BTreeMap::new();
        for (namespace, groups) in stored {
            // The error of an invalid namespace can quote its rules.
            if only.is_some_and(|only| only != namespace)
                || (groups.is_err() && is_restricted(tenant, policy))
            {
                continue;
            }
            let groups = groups.map_err(|error| {
                let message =
                    format!("failed to list rule group for user {tenant} and namespace {namespace}: {error}");
                Error::invalid(message)
            })?;
            let groups = groups.into_iter().filter(|group| policy.contains(tenant, &group.policy));
            by_namespace.insert(namespace, groups.map(Arc::unwrap_or_clone).collect());
        }
        Ok(by_namespace)
    }

    /// Returns the policy of a stored group, or `None` if there is no such group. `policy` is the caller's.
    async fn stored_policy(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        namespace: &str,
        name: &str,
    ) -> Result<Option<LabelPolicy>> {
        match self.rules.group(tenant, namespace, name).await {
            Ok(group) => Ok(Some(group.policy.clone())),
            Err(error) if error.kind == Kind::NotFound => Ok(None),
            // An unrestricted caller can replace a group that is too corrupt to read.
            Err(error) if error.kind != Kind::Unavailable && !is_restricted(tenant, policy) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the loaded groups within `policy` with their redacted state: live for groups that this ruler
    /// owns, and as last persisted for the rest.
    async fn groups_with_state(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        request: &Request,
        unknown: UnknownState,
    ) -> Result<Vec<(Arc<Group>, GroupState)>> {
        let mut groups: Vec<_> = {
            let tenants = self.tenants.lock();
            let loaded = tenants.get(tenant).into_iter().flatten();
            loaded.map(|(_, entry)| (entry.group.clone(), entry.stop.is_some())).collect()
        };
        groups.retain(|(group, _)| policy.contains(tenant, &group.definition.policy));
        let has_unowned = groups.iter().any(|(_, is_owned)| !is_owned);
        let mut stored = if has_unowned {
            let load = self.state_store.load(tenant, &request.reservation).map_ok(Some);
            read_or_loaded(load, || matches!(unknown, UnknownState::Show).then_some(None)).await?
        } else {
            Some(HashMap::new())
        };

        let state = |(group, is_owned): (Arc<Group>, bool)| {
            let name = (group.id.namespace.clone(), group.id.name.clone());
            let state = if is_owned {
                group.reported_state()
            } else if let Some(stored) = &mut stored {
                stored.remove(&name).unwrap_or_default().align_with(&group.rules)
            } else {
                unknown_state(&group)
            };
            (group, state)
        };
        let groups = groups.into_iter().map(state).collect();
        Ok(self.redact_alerts(tenant, groups, STORE_TIMEOUT).await)
    }

    /// Checks that the tenant stays within its limits and its share of memory if it stores `group`.
    async fn check_limits(
        &self,
        tenant: &TenantId,
        namespace: &str,
        group: &RuleGroup,
        memory: &TenantMemory,
    ) -> Result<()> {
        let limits = self.limits.for_tenant(tenant);
        let check = |name: &str, limit: usize, actual: usize| {
            if limit == 0 || actual <= limit {
                return Ok(());
            }
            Err(Error::invalid(format!("per-user {name} limit (limit: {limit} actual: {actual}) exceeded")))
        };
        check("rules per rule group", limits.ruler_max_rules_per_rule_group, group.rules.len())?;
        let mut others = 0;
        let mut other_bytes = 0;
        let mut replaced_bytes = 0;
        for (stored_namespace, groups) in self.rules.groups(tenant).await? {
            for stored in groups.iter().flatten() {
                let bytes = stored.memory_bytes(&stored_namespace);
                if stored_namespace == namespace && stored.name == group.name {
                    replaced_bytes = bytes;
                } else {
                    others += 1;
                    other_bytes += bytes;
                }
            }
        }
        check("rule groups", limits.ruler_max_rule_groups_per_tenant, others + 1)?;
        let bytes = group.memory_bytes(namespace);
        if bytes > replaced_bytes { memory.definitions.check_total(other_bytes + bytes) } else { Ok(()) }
    }
}

/// Awaits `read`. If the store is unavailable or slow, returns what `loaded` has instead, if anything.
async fn read_or_loaded<T>(
    read: impl Future<Output = Result<T>>,
    loaded: impl FnOnce() -> Option<T>,
) -> Result<T> {
    let mut read = std::pin::pin!(read);
    match tokio::time::timeout(STORE_TIMEOUT, &mut read).await {
        Ok(Err(error)) if error.kind == Kind::Unavailable => loaded().ok_or(error),
        Ok(result) => result,
        Err(_) => match loaded() {
            Some(loaded) => Ok(loaded),
            None => tokio::time::timeout(STORE_TIMEOUT * 4, read)
                .await
                .unwrap_or_else(|_| Err(Error::unavailable("the rule store does not respond"))),
        },
    }
}

/// Returns the state that is shown for another ruler's group during an outage.
fn unknown_state(group: &Group) -> GroupState {
    let mut state = GroupState::default().align_with(&group.rules);
    for rule in &mut state.rules {
        rule.error = UNKNOWN_STATE.into();
    }
    state
}

fn is_restricted(tenant: &TenantId, policy: &LabelPolicy) -> bool {
    !policy.for_tenant(tenant).is_unrestricted()
}

fn to_json_array(items: impl Iterator<Item = impl Serialize>) -> Result<String> {
    serde_json::to_string(&items.collect::<Vec<_>>()).map_err(|e| Error::internal(e.to_string()))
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
