//! The role that evaluates rules.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use prometheus::Registry;
use skald_cluster::Ownership;
use skald_kubernetes::Client;
use skald_model::TenantId;
use skald_ruler::store::{BucketRules, FileRules, KubernetesRules, RuleStore};
use skald_ruler::{Config, Dependencies, FrontendQueries, KubernetesConfig, Ruler};
use skald_storage::store;

use super::compactor::file_name;
use super::{Offers, Role, RunningRole};
use crate::config::RulerStorage;
use crate::node::foundation::Foundation;

/// Starts the ruler. Its queries go to the query frontends of the cluster, or to the one of this process.
pub(super) async fn create(
    config: &Config,
    storage: &RulerStorage,
    no_auth_tenant: &str,
    base: &Foundation,
) -> Result<Arc<Ruler>> {
    let name = base.member_name();
    let parts = Dependencies {
        name: file_name(name),
        clock: base.clock.clone(),
        limits: base.limits.clone(),
        ownership: Ownership::new(base.topology.clone(), Role::Ruler, name.to_owned()),
        queries: Arc::new(FrontendQueries::new(base.topology.clone())),
        rules: open_rules(storage, base).await?,
        kubernetes: open_kubernetes(&config.kubernetes, no_auth_tenant, base)?,
        states: base.catalog.store().clone(),
        deletes: Some(base.deletes.clone()),
    };
    let ruler = Ruler::new(config, parts, &base.tasks, &base.registry)?;
    ruler.start(&base.tasks);
    Ok(ruler)
}

#[async_trait]
impl RunningRole for Ruler {
    fn offer(self: Arc<Self>, offers: &mut Offers) {
        if self.serves_api() {
            offers.rules = Some(self);
        }
    }

    async fn stop(&self) {
        Ruler::stop(self).await;
    }
}

/// Sets up the way to the rules in Kubernetes, if they count.
fn open_kubernetes(
    config: &KubernetesConfig,
    no_auth_tenant: &str,
    base: &Foundation,
) -> Result<Option<Arc<KubernetesRules>>> {
    if !config.enabled {
        return Ok(None);
    }
    let variable = |name: &str| {
        crate::config::environment().into_iter().find(|(of, _)| of == name).map(|(_, value)| value)
    };
    let client = match config.kubeconfig.as_os_str().is_empty() {
        true => Client::in_cluster(variable),
        false => Client::from_kubeconfig(&config.kubeconfig),
    };
    let tenant = if config.tenant.is_empty() { no_auth_tenant } else { &config.tenant };
    let tenant = TenantId::new(tenant).context("ruler.kubernetes.tenant")?;
    let client = client.context("ruler.kubernetes")?;
    Ok(Some(Arc::new(KubernetesRules::new(client, base.clock.clone(), &config.rule_selector, tenant))))
}

/// Opens the place of the rules. The store of an own bucket is not in the metrics: its instruments would have the names of the
/// tables' one.
async fn open_rules(storage: &RulerStorage, base: &Foundation) -> Result<Arc<dyn RuleStore>> {
    if let Some(directory) = storage.files() {
        tracing::info!(directory = %directory.display(), "taking rules from files; the API cannot change them");
        return Ok(Arc::new(FileRules::new(directory.to_owned())));
    }
    match storage.bucket() {
        Some(place) => {
            let store = store::open(&place.store(), &Registry::new()).await.context("ruler_storage")?;
            tracing::info!(place = place.place(), "keeping rules");
            Ok(Arc::new(BucketRules::new(store)))
        }
        None => Ok(Arc::new(BucketRules::new(crate::stores::default_rule_store(&base.catalog)))),
    }
}
