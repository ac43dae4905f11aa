//! The rules as a ruler sees them: those of its store and of Kubernetes, each limited to what its owner may read now.

use std::collections::BTreeMap;
use std::sync::Arc;

use skald_model::{Kind, Result, TenantId};
use skald_rpc::rules::Accounts;

use super::{AsOf, KubernetesRuleWatcher, NamespaceRules, RuleStore};
use crate::rules::RuleGroup;

/// Reads like a [`RuleStore`], and returns each group after [`limit_to_owner`]. Writes go directly to `store`.
pub(crate) struct AllRules {
    pub(crate) store: Arc<dyn RuleStore>,
    pub(crate) kubernetes: Option<Arc<KubernetesRuleWatcher>>,
    pub(crate) accounts: Option<Arc<dyn Accounts>>,
}

impl AllRules {
    pub(crate) async fn tenants(&self) -> Result<Vec<TenantId>> {
        let mut tenants = self.store.tenants().await?;
        tenants.extend(self.kubernetes.iter().flat_map(|kubernetes| kubernetes.tenants()));
        Ok(tenants)
    }

    pub(crate) async fn groups(&self, tenant: &TenantId) -> Result<BTreeMap<String, NamespaceRules>> {
        self.groups_as_of(tenant, AsOf::Now).await
    }

    pub(crate) async fn groups_as_of(
        &self,
        tenant: &TenantId,
        as_of: AsOf,
    ) -> Result<BTreeMap<String, NamespaceRules>> {
        let mut namespaces = self.store.groups_as_of(tenant, as_of).await?;
        namespaces.extend(self.kubernetes.iter().flat_map(|kubernetes| kubernetes.namespaces(tenant)));
        for group in namespaces.values_mut().flatten().flatten() {
            self.limit(tenant, group);
        }
        Ok(namespaces)
    }

    pub(crate) async fn group(
        &self,
        tenant: &TenantId,
        namespace: &str,
        name: &str,
    ) -> Result<Arc<RuleGroup>> {
        let find = |namespaces: BTreeMap<String, NamespaceRules>| {
            namespaces.get(namespace)?.iter().flatten().find(|group| group.name == name).cloned()
        };
        let objects = self.kubernetes.iter().flat_map(|kubernetes| kubernetes.namespaces(tenant));
        if let Some(group) = find(objects.collect()) {
            return Ok(group);
        }

        let mut group = match self.store.group(tenant, namespace, name).await {
            // Files cannot be read by group, as in Loki. Beside Kubernetes objects they can, through a listing.
            Err(error) if self.kubernetes.is_some() && error.kind == Kind::InvalidArgument => {
                find(self.store.groups_as_of(tenant, AsOf::Now).await?).ok_or(error)?
            }
            result => result?,
        };
        self.limit(tenant, &mut group);
        Ok(group)
    }

    fn limit(&self, tenant: &TenantId, group: &mut Arc<RuleGroup>) {
        if let Some(limited) =
            self.accounts.as_deref().and_then(|accounts| limit_to_owner(group, tenant, accounts))
        {
            *group = Arc::new(limited);
        }
    }
}

/// Returns `group` with a narrower policy, or suspended or resumed, if the access of its owner calls for that.
///
/// A suspended group keeps its policy. One that allows nothing would be within everybody's, and so show it to all.
pub(crate) fn limit_to_owner(
    group: &RuleGroup,
    tenant: &TenantId,
    accounts: &dyn Accounts,
) -> Option<RuleGroup> {
    let allowed = accounts.read_policy(group.owner.as_ref()?, tenant);
    let is_suspended = allowed.is_none();

    let mut policy = group.policy.clone();
    if let Some(allowed) = allowed.filter(|allowed| !allowed.contains(tenant, &group.policy)) {
        for any_of in allowed.unions() {
            policy.restrict(tenant, any_of.to_vec());
        }
    }

    let has_changed = policy != group.policy || is_suspended != group.is_suspended;
    has_changed.then(|| RuleGroup { policy, is_suspended, ..group.clone() })
}
