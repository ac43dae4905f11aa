//! Wires up the ruler, which evaluates alerting and recording rules, and the monitor of runs.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use prometheus::Registry;
use skald_cluster::Ownership;
use skald_model::TenantId;
use skald_monitor::Monitor;
use skald_ruler::store::{BucketRuleStore, KubernetesRuleWatcher, LocalRuleStore, RuleStore};
use skald_ruler::{Config, Dependencies, FrontendQueryClient, KubernetesConfig, Ruler};
use skald_server_config::{DistributorSection, RulerStorage};
use skald_storage::notice::DeletedTenant;
use skald_storage::store;

use super::compactor::sanitize_file_name;
use super::{Role, RoleHandles, RunningRole};
use crate::node::context::NodeContext;
use crate::node::internal_distributor;

/// Starts the ruler, which queries the frontends in the cluster view, possibly including the local one.
/// `only_tenant` is set unless the server has several tenants.
pub(super) async fn create(
    config: &Config,
    storage: &RulerStorage,
    distributor: &DistributorSection,
    no_auth_tenant: &str,
    only_tenant: Option<String>,
    context: &NodeContext,
) -> Result<Arc<Ruler>> {
    let name = context.member_name();
    let dependencies = Dependencies {
        name: sanitize_file_name(name),
        clock: context.clock.clone(),
        limits: context.limits.clone(),
        ownership: Ownership::new(context.topology.clone(), Role::Ruler, name.to_owned()),
        query_client: Arc::new(FrontendQueryClient::new(context.topology.clone())),
        rules: open_rule_store(storage, only_tenant, context).await?,
        kubernetes: open_kubernetes_rules(&config.kubernetes, no_auth_tenant, context)?,
        state_storage: context.catalog.store().clone(),
        deletes: Some(context.deletes.clone()),
    };

    let ruler = Ruler::new(config, dependencies, &context.tasks, &context.registry)?;
    ruler.start(&context.tasks);
    if !config.run_monitor_interval.is_zero() {
        start_monitor(config.run_monitor_interval, distributor, context)?;
    }
    Ok(ruler)
}

fn start_monitor(interval: Duration, section: &DistributorSection, context: &NodeContext) -> Result<()> {
    let distributor =
        internal_distributor::create(section, &context.clock, &context.limits, &context.topology)?
            .for_events();
    let dependencies = skald_monitor::Dependencies {
        clock: context.clock.clone(),
        topology: context.topology.clone(),
        ownership: Ownership::new(context.topology.clone(), Role::Ruler, context.member_name().to_owned()),
        catalog: context.catalog.clone(),
        deletes: context.deletes.clone(),
        distributor: Arc::new(distributor),
        query_memory: context.query_memory.clone(),
    };
    Monitor::new(interval, dependencies, &context.registry)?.start(&context.tasks);
    Ok(())
}

#[async_trait]
impl RunningRole for Ruler {
    fn register(self: Arc<Self>, handles: &mut RoleHandles) {
        if self.is_api_enabled() {
            handles.rules = Some(self);
        }
    }

    fn reload_tenant(&self, tenant: &TenantId) {
        self.notify_rules_changed(tenant);
    }

    async fn erase_tenant(&self, tenant: &TenantId, _: &DeletedTenant) -> skald_model::Result<()> {
        Ruler::erase_tenant(self, tenant).await
    }

    async fn stop(&self) {
        Ruler::stop(self).await;
    }
}

/// Creates the Kubernetes rule source if `ruler.kubernetes` is enabled.
fn open_kubernetes_rules(
    config: &KubernetesConfig,
    no_auth_tenant: &str,
    context: &NodeContext,
) -> Result<Option<Arc<KubernetesRuleWatcher>>> {
    if !config.enabled {
        return Ok(None);
    }

    let tenant = if config.tenant.is_empty() { no_auth_tenant } else { &config.tenant };
    let tenant = TenantId::new(tenant).context("ruler.kubernetes.tenant")?;

    let has_kubeconfig = !config.kubeconfig.as_os_str().is_empty();
    let kubeconfig = has_kubeconfig.then_some(config.kubeconfig.as_path());
    let client = skald_kubernetes::connect(kubeconfig).context("ruler.kubernetes")?;
    let watcher = KubernetesRuleWatcher::new(client, context.clock.clone(), &config.rule_selector, tenant);
    Ok(Some(Arc::new(watcher)))
}

/// Opens the rule store. A dedicated bucket exports no metrics, because their names would collide with those
/// of the table store.
async fn open_rule_store(
    storage: &RulerStorage,
    only_tenant: Option<String>,
    context: &NodeContext,
) -> Result<Arc<dyn RuleStore>> {
    if let Some(directory) = storage.local_directory() {
        tracing::info!(directory = %directory.display(), "loading rules from files; the rules API is read-only");
        if !directory.is_dir() {
            tracing::warn!(directory = %directory.display(), "the rule directory does not exist, so there are no rules yet");
        }
        return Ok(Arc::new(LocalRuleStore::new(directory.to_owned()).with_only_tenant(only_tenant)));
    }

    match storage.bucket() {
        Some(bucket) => {
            let store =
                store::open(&bucket.store_config(), &Registry::new()).await.context("ruler_storage")?;
            tracing::info!(location = bucket.location(), "opened rule storage");
            Ok(Arc::new(BucketRuleStore::new(store)))
        }
        None => Ok(Arc::new(BucketRuleStore::new(crate::stores::default_rule_store(&context.catalog)))),
    }
}
