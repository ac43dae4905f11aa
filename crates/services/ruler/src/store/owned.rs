//! Limits each rule group that has an owner to what that account may read now.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use skald_model::{Result, TenantId};
use skald_rpc::Precondition;
use skald_rpc::rules::Accounts;

use super::{AsOf, NamespaceRules, RuleStore};
use crate::rules::RuleGroup;

/// A [`RuleStore`] that returns the groups of another one after [`limit_to_owner`].
pub(crate) struct OwnedRuleStore {
    pub(crate) store: Arc<dyn RuleStore>,
    pub(crate) accounts: Arc<dyn Accounts>,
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

impl OwnedRuleStore {
    fn limit(&self, tenant: &TenantId, group: &mut Arc<RuleGroup>) {
        if let Some(limited) = limit_to_owner(group, tenant, &*self.accounts) {
            *group = Arc::new(limited);
        }
    }
}

#[async_trait]
impl RuleStore for OwnedRuleStore {
    async fn tenants(&self) -> Result<Vec<TenantId>> {
        self.store.tenants().await
    }

    async fn groups_as_of(&self, tenant: &TenantId, as_of: AsOf) -> Result<BTreeMap<String, NamespaceRules>> {
        let mut namespaces = self.store.groups_as_of(tenant, as_of).await?;
        for group in namespaces.values_mut().flatten().flatten() {
            self.limit(tenant, group);
        }
        Ok(namespaces)
    }

    async fn group(&self, tenant: &TenantId, namespace: &str, name: &str) -> Result<Arc<RuleGroup>> {
        let mut group = self.store.group(tenant, namespace, name).await?;
        self.limit(tenant, &mut group);
        Ok(group)
    }

    async fn set(
        &self,
        tenant: &TenantId,
        namespace: &str,
        group: &RuleGroup,
        expected: &Precondition,
    ) -> Result<()> {
        self.store.set(tenant, namespace, group, expected).await
    }

    async fn delete(&self, tenant: &TenantId, namespace: &str, group: Option<&str>) -> Result<()> {
        self.store.delete(tenant, namespace, group).await
    }
}
