//! A series of uploads lists the tenant's groups only a few times, and still stops at the limit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use object_store::memory::InMemory;
use skald_model::{LabelPolicy, Limits, Result, TenantId};
use skald_rpc::{Precondition, Rules as _};
use skald_ruler::rules::RuleGroup;
use skald_ruler::store::{AsOf, BucketRuleStore, NamespaceRules, RuleStore};
use skald_ruler::{Config, Dependencies, Ruler};
use skald_runtime::Tasks;

use crate::tenants::dependencies;

struct CountingStore {
    store: BucketRuleStore,
    listings: AtomicUsize,
}

#[async_trait]
impl RuleStore for CountingStore {
    async fn tenants(&self) -> Result<Vec<TenantId>> {
        self.store.tenants().await
    }

    async fn groups_as_of(&self, tenant: &TenantId, as_of: AsOf) -> Result<BTreeMap<String, NamespaceRules>> {
        self.listings.fetch_add(1, Ordering::Relaxed);
        self.store.groups_as_of(tenant, as_of).await
    }

    async fn group(&self, tenant: &TenantId, namespace: &str, name: &str) -> Result<Arc<RuleGroup>> {
        self.store.group(tenant, namespace, name).await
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

/// Returns a ruler that is not started, so that only uploads read its store.
fn ruler(max_groups: usize) -> (Arc<Ruler>, Arc<CountingStore>) {
    let bucket = Arc::new(InMemory::new());
    let store = Arc::new(CountingStore { store: BucketRuleStore::new(bucket.clone()), listings: 0.into() });
    let limits = Limits { ruler_max_rule_groups_per_tenant: max_groups, ..Limits::default() };
    let dependencies = Dependencies {
        rules: store.clone(),
        limits: Arc::new(Arc::new(limits)),
        ..dependencies(&bucket, Arc::default())
    };
    let ruler = Ruler::new(&Config::default(), dependencies, &Tasks::new(), &prometheus::Registry::new());
    (ruler.unwrap(), store)
}

async fn upload(ruler: &Ruler, number: usize) -> Result<String> {
    let group = format!("{{name: g{number}, rules: [{{record: r, expr: 'vector(1)'}}]}}");
    ruler
        .set_group(&TenantId::new("t").unwrap(), &LabelPolicy::default(), "ns", &group, &Default::default())
        .await
}

#[tokio::test(start_paused = true)]
async fn uploads_share_a_listing() {
    let (ruler, store) = ruler(0);
    for number in 0..200 {
        upload(&ruler, number).await.unwrap();
    }
    assert_eq!(store.listings.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn limit_of_groups_stays_exact() {
    let (ruler, _) = ruler(50);
    for number in 0..50 {
        upload(&ruler, number).await.unwrap();
    }
    let error = upload(&ruler, 50).await.unwrap_err();
    assert_eq!(error.message, "per-user rule groups limit (limit: 50 actual: 51) exceeded");

    upload(&ruler, 0).await.unwrap();
    let tenant = TenantId::new("t").unwrap();
    ruler.delete(&tenant, &LabelPolicy::default(), "ns", Some("g0"), &Precondition::None).await.unwrap();
    upload(&ruler, 50).await.unwrap();
}
