//! The ground that all roles of a process stand on: the time, the limits, the tables, the other members.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::stream::{self, StreamExt as _};
use prometheus::Registry;
use skald_cluster::{Role, Topology, View};
use skald_model::TenantLimits;
use skald_removal::{ClockGuard, DELETE_LIST_CODEC, DeleteLists};
use skald_rpc::grpc::Services;
use skald_rpc::memory::QueryMemory;
use skald_runtime::tls::ClientTls;
use skald_runtime::{Clock, Repeats, SystemClock, Tasks};
use skald_storage::cache::CacheMetrics;
use skald_storage::reader::BlockReader;
use skald_storage::store::{self, StoreConfig};
use skald_storage::table::{self, Catalog};

use super::cluster::Cluster;
use super::process::Process;
use super::roles::ingester;
use super::target::Targets;
use super::{alone, bootstrap};
use crate::config::Config;
use crate::stores::{self, Access};
use crate::{backup, disk, last_start};

/// The number of tables that are read when the process starts.
const TABLES_READ_MAX: usize = 64;
/// The number of tables that are read at a time.
const TABLES_AT_ONCE: usize = 8;

/// The things that the roles of a process share.
pub(super) struct Foundation {
    pub(super) clock: Arc<dyn Clock>,
    pub(super) limits: Arc<dyn TenantLimits>,
    pub(super) registry: Registry,
    pub(super) tasks: Tasks,
    pub(super) catalog: Arc<Catalog>,
    pub(super) caches: CacheMetrics,
    pub(super) delete_lists: Arc<DeleteLists>,
    pub(super) deletes: Arc<skald_removal::Service>,
    pub(super) clock_guard: Arc<ClockGuard>,
    /// The tables of the archive, in a compactor that has one.
    pub(super) archive: Option<Arc<Catalog>>,
    pub(super) query_memory: QueryMemory,
    /// The roles of this process.
    pub(super) targets: Targets,
    /// The name of this process' ingester, if it has one.
    pub(super) ingester_name: Option<String>,
    /// `None` in a process that is alone.
    pub(super) cluster: Option<Arc<Cluster>>,
    pub(super) topology: Arc<Topology>,
}

impl Foundation {
    /// Opens the tables and joins the cluster, if there is one.
    pub(super) async fn lay(
        config: &Config,
        process: &Process,
        (http_port, client_tls): (u16, Option<ClientTls>),
        limits: Arc<dyn TenantLimits>,
        query_memory: QueryMemory,
        registry: Registry,
        tasks: Tasks,
    ) -> Result<Self> {
        let targets = Targets::parse(&config.target)?;
        if !config.is_clustered() {
            targets.check_alone(&config.target)?;
        }
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let caches = CacheMetrics::new(&registry)?;
        let catalog = open_tables(config, process, targets.has(Role::Querier), &caches, &registry).await?;
        Box::pin(bootstrap::run(config, &catalog, process)).await?;
        Box::pin(last_start::check_storage(config, &catalog)).await?;
        backup::take_over(&catalog, &config.common.storage.place()).await?;
        if targets.has(Role::Ingester) {
            Box::pin(last_start::report_lost_commits(config, &catalog)).await;
        }
        if config.common.storage.directory().is_some() {
            Box::pin(read_local_tables(&catalog, &config.no_auth_tenant)).await?;
        }
        if targets.has(Role::QueryFrontend) && !config.common.storage.store().is_directory() {
            tasks.spawn_cancellable("first-tables", read_first_tables(catalog.clone()));
        }
        tracing::info!(
            tables = config.common.storage.place(),
            wal = %config.ingester.wal.dir.display(),
            wal_enabled = config.ingester.wal.enabled,
            "storing"
        );
        disk::register(&registry, data_directory(config))?;
        let ingester_name = match targets.has(Role::Ingester) {
            true => Some(ingester::name(&config.ingester, &config.memberlist.node_name)?),
            false => None,
        };
        let mut cluster = None;
        if config.is_clustered() {
            let register = skald_storage::registry::Registry::new(catalog.store().clone());
            let (name, clock) = (ingester_name.clone(), clock.clone());
            let joining =
                Cluster::start(config, name, http_port, register, client_tls, clock, &registry, &tasks);
            cluster = Some(joining.await?);
        }
        let topology = match &cluster {
            Some(cluster) => cluster.topology.clone(),
            None => Topology::new(View::new(Vec::new(), Vec::new(), 1)),
        };
        let delete_lists = Arc::new(DeleteLists::new(catalog.clone()));
        registry.register(Box::new(delete_lists.set_aside().clone()))?;
        let (removal, archive) = (&config.compactor.removal, Box::pin(open_archive(config, &targets)).await?);
        let deletes = skald_removal::Service::new(
            delete_lists.clone(),
            clock.clone(),
            removal.delete_request_cancel_period,
            &registry,
        )?;
        let max_jump = if removal.retention_enabled { removal.max_clock_jump } else { Duration::ZERO };
        let clock_guard = Box::pin(ClockGuard::load(&catalog, max_jump, clock.now())).await?;
        Ok(Self {
            deletes: Arc::new(deletes.with_archive(archive.clone())),
            clock_guard: Arc::new(clock_guard),
            archive,
            clock,
            limits,
            registry,
            tasks,
            delete_lists,
            catalog,
            caches,
            query_memory,
            targets,
            ingester_name,
            cluster,
            topology,
        })
    }

    /// Returns the name of this process among the members.
    pub(super) fn member_name(&self) -> &str {
        self.cluster.as_ref().map_or(alone::NAME, |cluster| cluster.name())
    }

    /// Lets the members, first of all this process itself, call the services of this process.
    pub(super) fn publish(&self, services: Services) {
        match &self.cluster {
            Some(cluster) => cluster.set_local(services),
            None => {
                let ingester_name = self.ingester_name.as_deref();
                self.topology.publish(alone::view(&services, ingester_name, &self.targets.roles()));
            }
        }
    }
}

/// Returns the directory that fills up: that of the tables, or with a bucket that of the write-ahead log.
fn data_directory(config: &Config) -> PathBuf {
    let tables = config.common.storage.store().filesystem;
    tables.map_or_else(|| config.common.path_prefix.clone(), |tables| tables.directory)
}

/// Opens the tables. Only a process that answers queries keeps what it reads from a bucket.
async fn open_tables(
    config: &Config,
    process: &Process,
    reads_blocks: bool,
    caches: &CacheMetrics,
    registry: &Registry,
) -> Result<Arc<Catalog>> {
    let faults = store::fault::FaultConfig::from_env().map_err(anyhow::Error::msg)?;
    let hedging = config.storage_config.hedging;
    let store_config = StoreConfig { faults, hedging, ..config.common.storage.store() };
    let failures = Repeats::default();
    let opening = store::open_when_usable(&store_config, registry, |error| {
        if let Some(tries) = failures.count() {
            tracing::warn!(%error, tries, "waiting for the object store; the process is not ready until then");
        }
        process.set_awaited(Some(format!("the object store: {error}")));
    });
    let store = opening.await?;
    process.set_awaited(None);
    let mut catalog = Catalog::new(&config.table, store.clone(), "", registry)?;
    if reads_blocks && !store_config.is_directory() {
        let reads = config.chunk_store_config.chunk_cache_config.bucket_reads(&config.storage_config);
        catalog = catalog.with_reader(BlockReader::of_bucket(store, reads, caches).await);
    }
    Ok(Arc::new(if config.is_clustered() { catalog } else { catalog.for_only_user(DELETE_LIST_CODEC) }))
}

async fn open_archive(config: &Config, targets: &Targets) -> Result<Option<Arc<Catalog>>> {
    let Some(storage) = config.compactor.archive().filter(|_| targets.has(Role::Compactor)) else {
        return Ok(None);
    };
    tracing::info!(place = storage.place(), "archiving what expires");
    Ok(Some(Arc::new(stores::open(config, storage, Access::Write).await.context("compactor.archive")?)))
}

/// Logs the tables that cannot be used. Fails if the only folder is the default tenant's and holds another program's table. On a bucket this
/// waits for the first use of a table, because reading all of them would make every start slow.
async fn read_local_tables(catalog: &Catalog, default_tenant: &str) -> Result<()> {
    let tenants = catalog.tenants().await.context("failed to list the tables")?;
    let looks = tenants.iter().take(TABLES_READ_MAX).map(|tenant| catalog.snapshot(tenant));
    let outcomes: Vec<_> = stream::iter(looks).buffered(TABLES_AT_ONCE).collect().await;
    for (tenant, outcome) in tenants.iter().zip(outcomes) {
        match outcome {
            Err(error @ table::Error::Foreign { .. })
                if tenants.len() == 1 && tenant.as_str() == default_tenant =>
            {
                return Err(error.into());
            }
            Err(error @ table::Error::Foreign { .. }) => tracing::warn!(%error, "ignoring a table"),
            Err(error) => {
                tracing::error!(%error, "a table can't be used; its tenant's pushes and queries will fail")
            }
            Ok(_) => {}
        }
    }
    Ok(())
}

/// Reads the logs of some tables from a bucket, which takes several requests one after the other. So the first queries need not wait
/// for it. If it fails, they read the logs themselves.
async fn read_first_tables(catalog: Arc<Catalog>) {
    let Ok(tenants) = catalog.tenants().await else { return };
    let read = |tenant| {
        let catalog = catalog.clone();
        async move { drop(catalog.snapshot(&tenant).await) }
    };
    let reads = stream::iter(tenants.into_iter().take(TABLES_READ_MAX).map(read));
    reads.buffer_unordered(TABLES_AT_ONCE).for_each(|()| async {}).await;
}
