//! The rules API: implements the [`Rules`] service for [`Ruler`].
//!
//! Each group stores the [label policy](skald_model::label_policy) of its creator, and a caller can see and
//! change only the groups whose policy is contained in the caller's own.
//!
//! While the store is unavailable, reads fall back to the groups that this ruler has already loaded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::TryFutureExt as _;
use serde::Serialize;
use skald_model::{Error, Kind, LabelPolicy, Result, TenantId};
use skald_rpc::rules::{Change, GroupDocument, GroupFilter, RuleFilter};
use skald_rpc::{Precondition, Rules};
use tokio::sync::OwnedSemaphorePermit;

use crate::group::{Group, GroupSnapshot};
use crate::memory::{Reservation, TenantMemory};
use crate::response::{alert_responses, group_response, notifications_response, parse_selectors};
use crate::ruler::{LoadedGroup, Ruler};
use crate::rules::{
    GroupName, RuleGroup, parse_memory_bytes, parse_unvalidated_group, to_yaml, validate_groups,
};
use crate::state::GroupState;
use crate::store::{NamespaceRules, check_version, group_not_found, namespace_not_found};
use crate::usage::Usage;

/// How long a read waits for the store before it answers from what the ruler has loaded.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);
/// How much longer a read waits if there is nothing to fall back to.
const STORE_GRACE_PERIOD: Duration = Duration::from_secs(8);

const UNKNOWN_STATE: &str =
    "the state of rules that another ruler evaluates cannot be read from the object store";

/// What a request does if the state of the groups that other rulers evaluate cannot be read from the store.
#[derive(Clone, Copy, PartialEq)]
enum UnknownState {
    /// Show the rules of those groups with an error.
    Show,
    /// Fail, because the response has no way to say that alerts are missing.
    Fail,
}

#[derive(Clone, Copy)]
enum Access {
    Read,
    Change,
}

/// An API request in progress. Each tenant has at most one read and one change in progress, so no other change on
/// this ruler can come between a change's checks and its write.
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

    /// Parses and validates a group that is to run under `policy`, charging the work to this request.
    fn parse_group(&self, yaml: &str, namespace: &str, policy: LabelPolicy) -> Result<RuleGroup> {
        // Check that the policy can be parsed again after it is stored. Its clauses were parsed separately, and
        // together may exceed the regex budget. An unreadable group would disable its whole namespace.
        policy.to_string().parse::<LabelPolicy>()?;

        self.reservation.resize(parse_memory_bytes(yaml))?;
        let group = RuleGroup { policy, ..parse_unvalidated_group(yaml)? };

        // Validation compiles the rules, so reserve the memory of a compiled group.
        self.reservation.resize(group.memory_bytes(namespace))?;
        validate_groups(std::slice::from_ref(&group)).map_err(|errors| Error::invalid(errors.to_string()))?;

        self.reservation.resize(0)?;
        Ok(group)
    }
}

#[async_trait]
impl Rules for Ruler {
    async fn tenants(&self) -> Result<Vec<TenantId>> {
        self.rules.tenants().await
    }

    async fn groups(&self, tenant: &TenantId, policy: &LabelPolicy, filter: &GroupFilter) -> Result<String> {
        let request = self.begin_request(tenant, Access::Read).await?;
        let stored = read_with_fallback(self.rules.groups(tenant), || self.loaded_groups(tenant)).await?;
        let mut by_namespace = Self::visible_groups(stored, tenant, policy, filter.namespace.as_deref())?;
        if by_namespace.values().all(Vec::is_empty) {
            return Err(Error::new(Kind::NotFound, "no rule groups found"));
        }

        if !filter.labels.is_empty() {
            for groups in by_namespace.values_mut() {
                retain_by_labels(groups, &filter.labels);
            }
        }
        by_namespace.retain(|_, groups| !groups.is_empty());
        request.run(move |_| Ok(to_yaml(&by_namespace))).await
    }

    async fn group(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        namespace: &str,
        name: &str,
    ) -> Result<GroupDocument> {
        let request = self.begin_request(tenant, Access::Read).await?;
        let stored = self.rules.group(tenant, namespace, name);
        let group = read_with_fallback(stored, || self.loaded_group(tenant, namespace, name)).await?;
        if !policy.contains(tenant, &group.policy) {
            return Err(group_not_found());
        }
        let render = move |_: &Request| {
            Ok(GroupDocument { yaml: to_yaml(&group), json: to_json(&*group)?, version: group.version() })
        };
        request.run(render).await
    }

    async fn set_group(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        namespace: &str,
        yaml: &str,
        change: &Change,
    ) -> Result<String> {
        validate_namespace(namespace)?;
        let request = self.begin_request(tenant, Access::Change).await?;

        let yaml = yaml.to_owned();
        let owned_namespace = namespace.to_owned();
        let group_policy = policy.for_tenant(tenant);
        let mut group =
            request.run(move |request| request.parse_group(&yaml, &owned_namespace, group_policy)).await?;

        group.owner.clone_from(&change.owner);
        if let Some(stored) = self.stored_group(tenant, policy, namespace, &group.name).await? {
            if !policy.contains(tenant, &stored.policy) {
                let message =
                    format!("rule group {:?} exists outside your label policy; use another name", group.name);
                return Err(Error::new(Kind::Blocked(403), message));
            }
            // The group keeps its original policy and owner. Otherwise, an edit by a caller with wider access would run a
            // team's queries and templates over streams that are hidden from the team.
            group.policy = stored.policy.clone();
            group.owner.clone_from(&stored.owner);
        }

        self.check_limits(tenant, namespace, &group, &request.memory).await?;
        self.rules.store.set(tenant, namespace, &group, &change.expected).await?;
        self.announce_edit(tenant);
        Ok(group.name)
    }

    async fn delete(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        namespace: &str,
        group: Option<&str>,
        expected: &Precondition,
    ) -> Result<()> {
        let _request = self.begin_request(tenant, Access::Change).await?;

        if let Some(name) = group {
            self.delete_visible_group(tenant, policy, namespace, name, expected).await?;
        } else if is_restricted(tenant, policy) {
            self.delete_visible_groups(tenant, policy, namespace).await?;
        } else {
            self.rules.store.delete(tenant, namespace, None).await?;
        }

        self.announce_edit(tenant);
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
        let receivers = self.context.receivers(tenant);
        let limits = self.limits.for_tenant(tenant);
        let query_client = self.query_client.clone();
        let render = move |_: &Request| {
            let selectors = parse_selectors(&filter.selectors)?;
            let listed = groups.iter().filter(|snapshot| !snapshot.group.id.is_built_in());
            let responses = listed.filter_map(|GroupSnapshot { group, state }| {
                group_response(group, state, &filter, &selectors, &receivers, &limits, &*query_client)
            });
            to_json(&responses.collect::<Vec<_>>())
        };
        request.run(render).await
    }

    async fn alerts(&self, tenant: &TenantId, policy: &LabelPolicy) -> Result<String> {
        let request = self.begin_request(tenant, Access::Read).await?;
        let groups = self.groups_with_state(tenant, policy, &request, UnknownState::Fail).await?;
        request.run(move |_| render_alerts(&groups)).await
    }

    async fn notifications(&self, tenant: &TenantId, policy: &LabelPolicy) -> Result<String> {
        let request = self.begin_request(tenant, Access::Read).await?;
        let groups = self.groups_with_state(tenant, policy, &request, UnknownState::Fail).await?;
        let receivers = self.context.receivers(tenant);
        let lag = self.monitor.get().map(|health| health.lag().as_secs() as i64);
        request.run(move |_| to_json(&notifications_response(&groups, &receivers, lag))).await
    }

    async fn test_channel(&self, tenant: &TenantId, channel: &str, sender: &str) -> Result<()> {
        self.context.channels.test(tenant, channel, sender, self.context.clock.now()).await
    }
}

impl Ruler {
    fn announce_edit(&self, tenant: &TenantId) {
        self.notify_rules_changed(tenant);
        self.edits.send_modify(|edits| *edits += 1);
    }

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

    /// Deletes a group, unless it is outside `policy` or not as `expected`.
    async fn delete_visible_group(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        namespace: &str,
        name: &str,
        expected: &Precondition,
    ) -> Result<()> {
        if let Some(stored) = self.stored_group(tenant, policy, namespace, name).await? {
            if !policy.contains(tenant, &stored.policy) {
                return Err(group_not_found());
            }
            check_version(name, Some(&stored), expected)?;
        }
        self.rules.store.delete(tenant, namespace, Some(name)).await
    }

    /// Deletes the groups of a namespace that are within `policy`.
    async fn delete_visible_groups(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        namespace: &str,
    ) -> Result<()> {
        let stored = self.rules.groups(tenant).await?;
        let mut visible = Self::visible_groups(stored, tenant, policy, Some(namespace))?;
        let groups = visible.remove(namespace).unwrap_or_default();
        if groups.is_empty() {
            return Err(namespace_not_found());
        }

        for group in groups {
            self.rules.store.delete(tenant, namespace, Some(&group.name)).await?;
        }
        Ok(())
    }

    /// Returns the groups of the last sync, by namespace, or `None` if it found none.
    fn loaded_groups(&self, tenant: &TenantId) -> Option<BTreeMap<String, NamespaceRules>> {
        let mut by_namespace = BTreeMap::<String, Vec<_>>::new();
        for (GroupName { namespace, .. }, loaded) in self.tenants.lock().get(tenant)? {
            by_namespace.entry(namespace.clone()).or_default().push(loaded.group.definition.clone());
        }
        Some(by_namespace.into_iter().map(|(namespace, groups)| (namespace, Ok(groups))).collect())
    }

    fn loaded_group(&self, tenant: &TenantId, namespace: &str, name: &str) -> Option<Arc<RuleGroup>> {
        let key = GroupName::new(namespace, name);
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
            if only.is_some_and(|only| only != namespace) {
                continue;
            }
            // Hide an invalid namespace from a restricted caller, because its error can quote other teams' rules.
            if groups.is_err() && is_restricted(tenant, policy) {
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

    /// Returns a stored group, or `None` if there is no such group. `policy` is the caller's.
    async fn stored_group(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<RuleGroup>>> {
        match self.rules.group(tenant, namespace, name).await {
            Ok(group) => Ok(Some(group)),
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
    ) -> Result<Vec<GroupSnapshot>> {
        let mut groups = self.tenant_groups(tenant);
        groups.retain(|_, loaded| policy.contains(tenant, &loaded.group.definition.policy));

        // `None` if the store is unavailable, or was not needed.
        let mut stored = None;
        if !groups.values().all(LoadedGroup::is_running) {
            let load = self.context.state_store.load(tenant, &request.reservation).map_ok(Some);
            stored = read_with_fallback(load, || (unknown == UnknownState::Show).then_some(None)).await?;
        }

        let mut snapshots = vec![];
        for (name, loaded) in groups {
            let state = if loaded.is_running() {
                loaded.group.reported_state()
            } else if let Some(states) = &mut stored {
                loaded.group.adapt(states.remove(&name).unwrap_or_default())
            } else {
                unknown_state(&loaded.group)
            };
            snapshots.push(GroupSnapshot { group: loaded.group, state });
        }

        self.redact_alerts(tenant, &mut snapshots, STORE_TIMEOUT).await;
        Ok(snapshots)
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
        check_limit("rules per rule group", limits.ruler_max_rules_per_rule_group, group.rules.len())?;

        let max_groups = limits.ruler_max_rule_groups_per_tenant;
        let bytes = group.memory_bytes(namespace);
        if let Some(estimate) = self.usage.add(tenant, bytes)
            && check_limit("rule groups", max_groups, estimate.groups).is_ok()
            && memory.definitions.check_total(estimate.bytes).is_ok()
        {
            return Ok(());
        }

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
        // The write may fail, so the estimate also counts the version that it would replace.
        self.usage.reset(tenant, Usage { groups: others + 1, bytes: other_bytes + replaced_bytes + bytes });
        check_limit("rule groups", max_groups, others + 1)?;

        // A change that does not grow the group is always allowed, so that a tenant over its share can recover.
        if bytes > replaced_bytes { memory.definitions.check_total(other_bytes + bytes) } else { Ok(()) }
    }
}

/// Checks a per-tenant limit, for which 0 means unlimited. The message is Loki's.
fn check_limit(name: &str, limit: usize, actual: usize) -> Result<()> {
    if limit == 0 || actual <= limit {
        return Ok(());
    }
    Err(Error::invalid(format!("per-user {name} limit (limit: {limit} actual: {actual}) exceeded")))
}

/// Awaits `read`. If the store is unavailable or slow, returns the value of `fallback` instead, if it has one.
async fn read_with_fallback<T>(
    read: impl Future<Output = Result<T>>,
    fallback: impl FnOnce() -> Option<T>,
) -> Result<T> {
    let mut read = std::pin::pin!(read);
    match tokio::time::timeout(STORE_TIMEOUT, &mut read).await {
        Ok(Err(error)) if error.kind == Kind::Unavailable => fallback().ok_or(error),
        Ok(result) => result,
        Err(_elapsed) => match fallback() {
            Some(value) => Ok(value),
            None => tokio::time::timeout(STORE_GRACE_PERIOD, read)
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

fn render_alerts(snapshots: &[GroupSnapshot]) -> Result<String> {
    let rules = snapshots.iter().flat_map(|snapshot| &snapshot.state.rules);
    to_json(&rules.flat_map(|rule| alert_responses(&rule.alerts)).collect::<Vec<_>>())
}

fn to_json(response: &impl Serialize) -> Result<String> {
    serde_json::to_string(response).map_err(|e| Error::internal(e.to_string()))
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
