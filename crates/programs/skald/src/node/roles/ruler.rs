//! Wires up the ruler, which evaluates alerting and recording rules, and the monitor of runs.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use prometheus::Registry;
use skald_auth::Auth;
use skald_cluster::Ownership;
use skald_model::TenantId;
use skald_monitor::{Feed, Monitor};
use skald_rpc::health::Condition;
use skald_rpc::rules::Accounts;
use skald_ruler::store::{
    BucketRuleStore, KubernetesRuleWatcher, LocalRuleStore, PersonalRuleStore, RuleStore,
};
use skald_ruler::{Config, Dependencies, FrontendQueryClient, KubernetesConfig, Ruler, WebUi};
use skald_server_config::{DistributorSection, RulerStorage, Server};
use skald_storage::notice::DeletedTenant;
use skald_storage::store;

use super::{Role, RoleHandles, RunningRole};
use crate::node::context::NodeContext;
use crate::node::internal_distributor;

/// Whom the ruler serves.
pub(super) struct Audience<'a> {
    pub(super) no_auth_tenant: &'a str,
    /// Set unless the server has several tenants.
    pub(super) only_tenant: Option<String>,
    pub(super) accounts: Option<Arc<Auth>>,
    /// See [`own_url`].
    pub(super) own_url: String,
}

/// Returns the URL at which others most likely reach the HTTP API that listens on `address`.
pub(super) fn own_url(server: &Server, address: SocketAddr) -> String {
    let scheme = if server.http_tls_config.is_enabled() { "https" } else { "http" };
    let authority = if address.ip().is_unspecified() {
        format!("{}:{}", skald_runtime::host_name(), address.port())
    } else {
        address.to_string()
    };
    format!("{scheme}://{authority}{}", server.http_path_prefix)
}

/// Starts the ruler, which queries the frontends in the cluster view, possibly including the local one.
pub(super) async fn create(
    config: &Config,
    storage: &RulerStorage,
    distributor: &DistributorSection,
    audience: Audience<'_>,
    context: &NodeContext,
) -> Result<Arc<Ruler>> {
    let Audience { no_auth_tenant, only_tenant, accounts, own_url } = audience;
    let ui = WebUi { url: own_url, is_multi_tenant: only_tenant.is_none() };
    if config.links_to_own_process() && !context.targets.has(Role::QueryFrontend) {
        tracing::warn!(
            "the links in notifications will not work, because this process has no web UI; set ruler.ui_url"
        );
    }

    let name = context.member_name();
    let feed = Arc::new(Feed::new(
        context.clock.clone(),
        context.topology.clone(),
        context.catalog.clone(),
        context.query_memory.clone(),
    ));
    let dependencies = Dependencies {
        feed: Some(feed.clone()),
        transport: None,
        name: skald_runtime::sanitize_file_name(name),
        clock: context.clock.clone(),
        limits: context.limits.clone(),
        ownership: ownership(context),
        query_client: Arc::new(FrontendQueryClient::new(context.topology.clone())),
        rules: open_rule_store(storage, only_tenant, context).await?,
        kubernetes: open_kubernetes_rules(&config.kubernetes, no_auth_tenant, accounts.is_some(), context)?,
        state_storage: context.catalog.store().clone(),
        deletes: Some(context.deletes.clone()),
        accounts: accounts.map(|accounts| accounts as Arc<dyn Accounts>),
        ui,
    };

    let ruler = Ruler::new(config, dependencies, &context.tasks, &context.registry)?;
    ruler.start(&context.tasks);
    if let Some(cluster) = context.cluster.clone() {
        context
            .tasks
            .spawn_cancellable("ruler-gossip", cluster.gossip_rule_edits(ruler.subscribe_to_edits()));
    }
    if !config.run_monitor_interval.is_zero() {
        start_monitor(config.run_monitor_interval, distributor, feed, &ruler, context)?;
    }
    Ok(ruler)
}

/// The ruler and the monitor must agree on who owns a key, or a tenant's runs and their notifications would be on different members.
fn ownership(context: &NodeContext) -> Ownership {
    Ownership::new(context.topology.clone(), Role::Ruler, context.member_name().to_owned())
}

fn start_monitor(
    interval: Duration,
    section: &DistributorSection,
    feed: Arc<Feed>,
    ruler: &Arc<Ruler>,
    context: &NodeContext,
) -> Result<()> {
    let distributor =
        internal_distributor::create(section, &context.clock, &context.limits, &context.topology)?
            .for_events();
    let listener = ruler.clone();
    let dependencies = skald_monitor::Dependencies {
        clock: context.clock.clone(),
        limits: context.limits.clone(),
        topology: context.topology.clone(),
        ownership: ownership(context),
        catalog: context.catalog.clone(),
        deletes: context.deletes.clone(),
        distributor: Arc::new(distributor),
        feed,
        on_runs: Box::new(move |tenant| listener.notice_runs(tenant)),
    };
    let monitor = Monitor::new(interval, dependencies, &context.registry)?;
    ruler.report_monitor_health(monitor.health());
    monitor.start(&context.tasks);
    Ok(())
}

#[async_trait]
impl RunningRole for Ruler {
    fn register(self: Arc<Self>, handles: &mut RoleHandles) {
        if self.is_api_enabled() {
            handles.rules = Some(self);
        }
    }

    fn conditions(&self) -> Vec<Condition> {
        Ruler::conditions(self)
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
    has_accounts: bool,
    context: &NodeContext,
) -> Result<Option<Arc<KubernetesRuleWatcher>>> {
    if !config.enabled {
        return Ok(None);
    }

    let tenant = kubernetes_tenant(config, no_auth_tenant)?;
    let has_kubeconfig = !config.kubeconfig.is_empty();
    let kubeconfig = has_kubeconfig.then_some(config.kubeconfig.as_path());
    let client = skald_kubernetes::connect(kubeconfig).context("ruler.kubernetes")?;
    let watcher = KubernetesRuleWatcher::new(client, context.clock.clone(), config, tenant, has_accounts)?;
    Ok(Some(Arc::new(watcher)))
}

/// Checks `ruler.kubernetes`, except for the configuration that a pod gets from its cluster.
pub(in crate::node) fn verify_kubernetes_rules(
    config: &KubernetesConfig,
    no_auth_tenant: &str,
) -> Result<()> {
    if config.enabled {
        kubernetes_tenant(config, no_auth_tenant)?;
        if !config.kubeconfig.is_empty() {
            skald_kubernetes::connect(Some(&config.kubeconfig)).context("ruler.kubernetes")?;
        }
    }
    Ok(())
}

fn kubernetes_tenant(config: &KubernetesConfig, no_auth_tenant: &str) -> Result<TenantId> {
    let tenant = if config.tenant.is_empty() { no_auth_tenant } else { &config.tenant };
    TenantId::new(tenant).context("ruler.kubernetes.tenant")
}

/// Opens the rule store. A dedicated bucket exports no metrics, because their names would collide with those
/// of the table store.
async fn open_rule_store(
    storage: &RulerStorage,
    only_tenant: Option<String>,
    context: &NodeContext,
) -> Result<Arc<dyn RuleStore>> {
    let beside_tables = BucketRuleStore::new(crate::stores::default_rule_store(&context.catalog));
    if let Some(directory) = storage.local_directory() {
        tracing::info!(directory = %directory.display(), "loading rules from files; the rules API can change only those of the web UI");
        if !directory.is_dir() {
            tracing::warn!(directory = %directory.display(), "the rule directory does not exist, so there are no rules yet");
            // Loki creates it too, and its sample file names one. If this fails, the store reports the missing directory.
            let _ = std::fs::create_dir_all(directory);
        }
        let files = LocalRuleStore::new(directory.to_owned(), only_tenant);
        return Ok(Arc::new(PersonalRuleStore { files, bucket: beside_tables }));
    }

    match storage.bucket() {
        Some(bucket) => {
            let config =
                store::StoreConfig { conceals_errors: only_tenant.is_none(), ..bucket.store_config() };
            let store = store::open(&config, &Registry::new()).await.context("ruler_storage")?;
            tracing::info!(location = bucket.location(), "opened rule storage");
            Ok(Arc::new(BucketRuleStore::new(store)))
        }
        None => Ok(Arc::new(beside_tables)),
    }
}
