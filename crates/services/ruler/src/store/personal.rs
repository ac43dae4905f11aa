//! Lets people create rules for themselves on a server whose other rules come from read-only files.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use skald_model::{Kind, Result, TenantId};
use skald_rpc::Precondition;
use skald_rpc::rules::PERSONAL_NAMESPACE;

use super::{AsOf, BucketRuleStore, LocalRuleStore, NamespaceRules, RuleStore};
use crate::rules::RuleGroup;

/// A [`RuleStore`] that keeps the [`PERSONAL_NAMESPACE`] in a bucket, and reads all others from files.
pub struct PersonalRuleStore {
    /// The read-only rules.
    pub files: LocalRuleStore,
    /// Its other namespaces are ignored.
    pub bucket: BucketRuleStore,
}

impl PersonalRuleStore {
    fn store(&self, namespace: &str) -> &dyn RuleStore {
        if namespace == PERSONAL_NAMESPACE { &self.bucket } else { &self.files }
    }
}

#[async_trait]
impl RuleStore for PersonalRuleStore {
    async fn tenants(&self) -> Result<Vec<TenantId>> {
        let mut tenants = self.files.tenants().await?;
        tenants.extend(self.bucket.tenants().await?);
        tenants.sort();
        tenants.dedup();
        Ok(tenants)
    }

    fn misplaced(&self) -> Vec<String> {
        self.files.misplaced()
    }

    async fn groups_as_of(&self, tenant: &TenantId, as_of: AsOf) -> Result<BTreeMap<String, NamespaceRules>> {
        let mut namespaces = self.files.groups_as_of(tenant, as_of).await?;
        if let Some(personal) = self.bucket.groups_as_of(tenant, as_of).await?.remove(PERSONAL_NAMESPACE) {
            let groups = namespaces.entry(PERSONAL_NAMESPACE.to_owned()).or_insert_with(|| Ok(Vec::new()));
            // A file may have the name of the namespace.
            *groups = groups.clone().and_then(|from_file| Ok([from_file, personal?].concat()));
        }
        Ok(namespaces)
    }

    async fn group(&self, tenant: &TenantId, namespace: &str, name: &str) -> Result<Arc<RuleGroup>> {
        match self.store(namespace).group(tenant, namespace, name).await {
            Err(error) if error.kind == Kind::NotFound => self.files.group(tenant, namespace, name).await,
            result => result,
        }
    }

    async fn set(
        &self,
        tenant: &TenantId,
        namespace: &str,
        group: &RuleGroup,
        expected: &Precondition,
    ) -> Result<()> {
        self.store(namespace).set(tenant, namespace, group, expected).await
    }

    async fn delete(&self, tenant: &TenantId, namespace: &str, group: Option<&str>) -> Result<()> {
        self.store(namespace).delete(tenant, namespace, group).await
    }
}
