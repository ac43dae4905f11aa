//! Dependencies shared by all roles of a process: the clock, limits, table catalog and cluster topology.
//!
//! The futures of the startup steps that read the store are large, so they are boxed to keep them off the stack.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::stream::{self, StreamExt as _};
use object_store::ObjectStore;
use prometheus::Registry;
use skald_cluster::{Role, Topology, View};
use skald_ingester::{Ingester, Instance};
use skald_model::TenantLimits;
use skald_removal::{ClockGuard, DELETE_LIST_CODEC, DeleteLists};
use skald_rpc::grpc::Services;
use skald_rpc::memory::QueryMemory;
use skald_runtime::{Clock, LogThrottle, SystemClock, Tasks};
use skald_server_config::Config;
use skald_server_config::target::Targets;
use skald_storage::announcements::Announcements;
use skald_storage::cache::CacheMetrics;
use skald_storage::purpose::{self, Purpose};
use skald_storage::reader::BlockReader;
use skald_storage::store::{self, MeteredStore, StoreConfig};
use skald_storage::table::{self, Catalog, CatalogConfig};

use super::audit::Audit;
use super::cluster::{Cluster, NetworkOptions};
use super::presence::SuspectedLosses;
use super::process::ProcessStatus;
use super::safeguards::Alarms;
use super::{bootstrap, standalone};
use crate::stores::{self, Access};
use crate::{backup, disk, format_level, last_start};

/// Maximum number of table snapshots that are loaded at startup.
const MAX_STARTUP_TABLES: usize = 64;
const TABLE_LOAD_CONCURRENCY: usize = 8;

/// The dependencies that the roles of a process share.
pub(super) struct NodeContext {
    pub(super) clock: Arc<dyn Clock>,
    pub(super) limits: Arc<dyn TenantLimits>,
    pub(super) registry: Registry,
    pub(super) tasks: Tasks,
    pub(super) store: MeteredStore,
    pub(super) catalog: Arc<Catalog>,
    pub(super) alarms: Alarms,
    pub(super) announcements: Arc<Announcements>,
    pub(super) caches: CacheMetrics,
    /// Each tenant's stored delete requests.
    pub(super) delete_lists: Arc<DeleteLists>,
    /// Accepts, lists and cancels delete requests.
    pub(super) deletes: Arc<skald_removal::Service>,
    /// Whether retention is enabled. The catalog knows whether the store allows it.
    pub(super) retention_enabled: bool,
    /// Keeps retention from deleting entries after the clock has jumped ahead.
    pub(super) clock_guard: Arc<ClockGuard>,
    /// The tables that receive expired entries, if this is a compactor and an archive is configured.
    pub(super) archive: Option<Arc<Catalog>>,
    pub(super) query_memory: QueryMemory,
    pub(super) targets: Targets,
    /// Whether the store lacked the format level of this release when the process started.
    pub(super) was_store_behind: bool,
    /// The name of the local ingester, if any.
    pub(super) ingester_name: Option<String>,
    /// `None` in standalone mode.
    pub(super) cluster: Option<Arc<Cluster>>,
    /// Holds the current cluster view: the members, and clients for their services.
    pub(super) topology: Arc<Topology>,
    /// `None` unless `audit.enabled` is set.
    pub(super) audit: Option<Audit>,
}

/// What a process runs on. A simulation replaces the clock and the store.
pub(super) struct Host {
    pub(super) clock: Arc<dyn Clock>,
    /// `None` for the configured one.
    pub(super) store: Option<MeteredStore>,
    pub(super) registry: Registry,
    pub(super) tasks: Tasks,
}

impl Host {
    pub(super) fn new(registry: Registry, tasks: Tasks) -> Self {
        Self { clock: Arc::new(SystemClock), store: None, registry, tasks }
    }
}

impl NodeContext {
    /// Opens the catalog, checks the storage, and joins the cluster if one is configured.
    pub(super) async fn new(
        config: &Config,
        process: &ProcessStatus,
        network: NetworkOptions,
        limits: Arc<dyn TenantLimits>,
        query_memory: QueryMemory,
        host: Host,
    ) -> Result<Self> {
        let Host { clock, store, registry, tasks } = host;
        let targets = Targets::parse(&config.target)?;

        let caches = CacheMetrics::new(&registry)?;
        let store = match store {
            Some(store) => store,
            None => open_store(config, process, &registry).await?,
        };
        let catalog = open_catalog(config, store.store.clone(), &targets, &caches, &registry).await?;
        let formats = format_level::Recorded::load(catalog.store()).await?;
        prepare_store(config, process, &targets, &catalog, formats).await?;
        if targets.has(Role::QueryFrontend) && !config.common.storage.store_config().is_directory() {
            tasks.spawn_cancellable("snapshot-prefetch", prefetch_snapshots(catalog.clone()));
        }
        tracing::info!(
            tables = config.common.storage.location(),
            wal = %config.ingester.wal.dir.display(),
            wal_enabled = config.ingester.wal.enabled,
            "opened storage"
        );
        disk::register(&registry, &data_directory(config))?;

        let mut ingester_name = None;
        if targets.has(Role::Ingester) {
            ingester_name = Some(resolve_ingester_name(&config.ingester, &config.memberlist.node_name)?);
        }

        let announcements = follow_announcements(config, catalog.clone(), &tasks);
        let mut cluster = None;
        if config.is_clustered() {
            let name = ingester_name.clone();
            let clock = clock.clone();
            let started =
                Cluster::start(config, name, network, store.clone(), clock, &registry, &tasks).await?;
            started.watch_registry(announcements.listen(), &tasks);
            cluster = Some(started);
        }
        let topology = match &cluster {
            Some(cluster) => cluster.topology.clone(),
            // An empty view with a replication factor of 1, which `publish` replaces once the roles have started.
            None => Topology::new(View::new(Vec::new(), Vec::new(), 1)),
        };

        let delete_lists = Arc::new(DeleteLists::new(catalog.clone()));
        registry.register(Box::new(delete_lists.quarantined_counter().clone()))?;
        let removal = &config.compactor.removal;
        let archive = Box::pin(open_archive(config, &targets, &catalog)).await?;
        let deletes = skald_removal::Service::new(
            delete_lists.clone(),
            clock.clone(),
            topology.clone(),
            removal.delete_request_cancel_period,
            &registry,
        )?;

        Box::pin(catalog.follow_purpose()).await?;
        if removal.retention_enabled {
            watch_purpose(config, catalog.clone(), &announcements, &tasks);
        }
        let expires_entries = removal.retention_enabled && catalog.allows_retention();
        let max_jump = if expires_entries { removal.max_clock_jump } else { Duration::ZERO };
        let clock_guard = Box::pin(ClockGuard::load(&catalog, max_jump, clock.now())).await?;

        let audit = if config.audit.enabled {
            Some(Audit::start(config, &clock, &limits, &topology, &tasks, &registry)?)
        } else {
            None
        };

        Ok(Self {
            alarms: Alarms::new(&registry)?,
            store,
            audit,
            deletes: Arc::new(deletes.with_archive(archive.clone())),
            retention_enabled: removal.retention_enabled,
            was_store_behind: !formats.is_current(),
            clock_guard: Arc::new(clock_guard),
            archive,
            clock,
            limits,
            registry,
            tasks,
            delete_lists,
            catalog,
            announcements,
            caches,
            query_memory,
            targets,
            ingester_name,
            cluster,
            topology,
        })
    }

    /// Returns the member name of this process.
    pub(super) fn member_name(&self) -> &str {
        self.cluster.as_ref().map_or(standalone::MEMBER_NAME, |cluster| cluster.name())
    }

    /// Adds the local services to the cluster view, so that local roles can call them directly.
    pub(super) async fn publish(
        &self,
        services: Services,
        ingester: Option<Arc<Ingester>>,
        suspected_losses: SuspectedLosses,
    ) -> Result<()> {
        match &self.cluster {
            Some(cluster) => cluster.set_local(services),
            None => standalone::publish(self, services, ingester, suspected_losses).await?,
        }
        Ok(())
    }
}

fn follow_announcements(config: &Config, catalog: Arc<Catalog>, tasks: &Tasks) -> Arc<Announcements> {
    let poll_interval = super::presence_interval(&config.common.storage);
    let is_local = config.common.storage.directory().is_some();
    let announcements =
        Arc::new(Announcements::new(catalog.store().clone(), poll_interval).with_eager_polls(is_local));

    let mut listener = announcements.listen();
    tasks.spawn_cancellable("external-commits", async move {
        loop {
            listener.changed().await;
            catalog.note_announcement();
        }
    });

    let poller = announcements.clone();
    tasks.spawn_cancellable("announcements", async move { poller.run().await });
    announcements
}

/// Returns the ingester's name, which is persisted in the WAL directory across restarts.
fn resolve_ingester_name(config: &skald_ingester::Config, node_name: &str) -> Result<String> {
    let configured = if config.instance_id.is_empty() { node_name } else { &config.instance_id };
    if !config.wal.enabled {
        return Ok(Instance::without_wal(configured).id);
    }
    // Opening persists the name on first use. Dropping the instance releases the directory lock.
    Ok(Instance::open(&config.wal.dir, configured)?.id)
}

/// Returns the directory whose disk usage is monitored: the table directory, or the data directory if tables
/// are in a bucket.
fn data_directory(config: &Config) -> PathBuf {
    match config.common.storage.store_config().filesystem {
        Some(tables) => tables.directory,
        None => config.common.path_prefix.clone(),
    }
}

/// Waits for the object store.
async fn open_store(config: &Config, process: &ProcessStatus, registry: &Registry) -> Result<MeteredStore> {
    let hedging = config.storage_config.hedging;
    let conceals_errors = config.is_multi_tenant();
    let store_config = StoreConfig { hedging, conceals_errors, ..config.common.storage.store_config() };

    process.set_waiting_for(Some("the object store".into()));
    let throttle = LogThrottle::default();
    let opening = store::open_when_usable(&store_config, registry, |error| {
        if let Some(attempts) = throttle.record() {
            tracing::warn!(%error, attempts, "waiting for the object store; not ready until it is available");
        }
        // `/ready` shows this to every client.
        if !conceals_errors {
            process.set_waiting_for(Some(format!("the object store: {error}")));
        }
    });
    let store = opening.await?;
    process.set_waiting_for(None);
    Ok(store)
}

/// Opens the catalog. A querier caches what it reads from a bucket.
async fn open_catalog(
    config: &Config,
    store: Arc<dyn ObjectStore>,
    targets: &Targets,
    caches: &CacheMetrics,
    registry: &Registry,
) -> Result<Arc<Catalog>> {
    let is_in_bucket = config.common.storage.directory().is_none();
    let table = CatalogConfig { is_in_bucket, ..stores::catalog_config(config, &config.common.storage) };
    let mut catalog = Catalog::new(&table, store.clone(), "", registry)?;
    if targets.has(Role::Querier) && is_in_bucket {
        let reads = config.chunk_store_config.chunk_cache_config.bucket_read_config(&config.storage_config);
        catalog = catalog.with_reader(BlockReader::for_bucket(store, reads, caches).await);
    }

    // A standalone process is the only writer, so its catalog may serve cached snapshots and repair a corrupt
    // Delta log. The codec lets such a repair read the stored delete requests.
    if !config.is_clustered() {
        catalog = catalog.into_standalone(DELETE_LIST_CODEC);
    }
    Ok(Arc::new(catalog))
}

/// Makes sure that the store is complete and fit for serving.
async fn prepare_store(
    config: &Config,
    process: &ProcessStatus,
    targets: &Targets,
    catalog: &Catalog,
    formats: format_level::Recorded,
) -> Result<()> {
    formats.check()?;
    // `formats::watch` raises the level once no member of an older release is left.
    let is_mixed = config.is_clustered() && formats.is_behind();
    catalog.set_protecting(!is_mixed);

    Box::pin(super::respelled::check_stores(config)).await?;
    // Wait until the store has received the tables of a formerly standalone member, if there is one.
    Box::pin(bootstrap::run(config, catalog, process)).await?;
    // Refuse to start if a changed storage setting would hide existing data.
    Box::pin(last_start::check_storage(config, catalog)).await?;
    // If the store is a backup, turn it into a live store.
    backup::take_over(catalog, &config.common.storage.location()).await?;

    if targets.has(Role::Ingester) {
        Box::pin(last_start::report_lost_commits(config, catalog)).await;
    }
    if config.common.storage.directory().is_some() {
        Box::pin(check_local_tables(catalog, &config.no_auth_tenant)).await?;
    }

    if !is_mixed {
        // This fails on a full disk, where queries must still be served. `formats::watch` tries again, and reports it.
        let _ = formats.raise(catalog.store()).await;
    }
    Ok(())
}

/// Ends retention in queries when a live store becomes an archive, and logs why retention does not apply.
fn watch_purpose(config: &Config, catalog: Arc<Catalog>, announcements: &Announcements, tasks: &Tasks) {
    let location = config.common.storage.location();
    if !catalog.allows_retention() {
        return log_ignored_retention(&catalog, &location);
    }

    let mut listener = announcements.listen();
    tasks.spawn_cancellable("store-purpose", async move {
        while catalog.allows_retention() {
            listener.changed().await;
            // An empty store is left to the first query or flush, because a table may be half copied into it.
            if catalog.purpose().is_some()
                && let Err(error) = catalog.refresh_purpose().await
            {
                tracing::debug!(%error, "failed to read the purpose of the store");
            }
        }
        log_ignored_retention(&catalog, &location);
        std::future::pending::<()>().await;
    });
}

fn log_ignored_retention(catalog: &Catalog, location: &str) {
    if catalog.purpose() == Some(Purpose::Archive) {
        tracing::warn!(
            location,
            "ignoring retention, because this store is an archive; if it is not, write the word live into its {}",
            purpose::PATH
        );
    } else {
        tracing::error!(location, "{}", purpose::SUSPENDED);
    }
}

async fn open_archive(config: &Config, targets: &Targets, live: &Catalog) -> Result<Option<Arc<Catalog>>> {
    if !targets.has(Role::Compactor) {
        return Ok(None);
    }
    let Some(storage) = config.compactor.archive() else { return Ok(None) };

    tracing::info!(location = storage.location(), "archiving expired entries");
    let archive = stores::open(config, storage, Access::Write).await.context("compactor.archive")?;
    archive.set_protecting(live.is_protecting());
    Purpose::record_archive(&archive).await.context("compactor.archive")?;
    Ok(Some(Arc::new(archive)))
}

/// Loads the local tables and logs the unusable ones. Fails if the only table belongs to the default tenant
/// and was written by another application or a later release.
///
/// Tables in a bucket are checked on first use, because loading them here would slow down every startup.
async fn check_local_tables(catalog: &Catalog, default_tenant: &str) -> Result<()> {
    let tenants = catalog.tenants().await.context("failed to list the tables")?;
    let loads = tenants.iter().take(MAX_STARTUP_TABLES).map(|tenant| catalog.view(tenant));
    let results: Vec<_> = stream::iter(loads).buffered(TABLE_LOAD_CONCURRENCY).collect().await;

    for (tenant, result) in tenants.iter().zip(results) {
        match result {
            Err(error @ (table::Error::Foreign { .. } | table::Error::UnsupportedFormat { .. }))
                if tenants.len() == 1 && tenant.as_str() == default_tenant =>
            {
                return Err(error.into());
            }
            Err(error @ table::Error::Foreign { .. }) => tracing::warn!(%error, "ignoring foreign table"),
            Err(error) => {
                tracing::error!(%error, "failed to load table; pushes and queries of its tenant will fail");
            }
            Ok(_) => {}
        }
    }
    Ok(())
}

/// Warms the snapshot cache, because reading a Delta log from a bucket takes several sequential requests.
/// Errors are ignored: queries load missing snapshots on demand.
async fn prefetch_snapshots(catalog: Arc<Catalog>) {
    let Ok(tenants) = catalog.tenants().await else { return };

    let catalog = &catalog;
    stream::iter(tenants)
        .take(MAX_STARTUP_TABLES)
        .for_each_concurrent(TABLE_LOAD_CONCURRENCY, |tenant| async move {
            let _ = catalog.view(&tenant).await;
        })
        .await;
}
