//! The [`Ingester`] service: startup, shutdown, and the RPC handlers for pushes, queries and flushes.
//!
//! An ingester appends each push to its write-ahead log (WAL), and buffers the entries in memtables
//! (memtables) until it flushes them to the tenant's Delta table. A query names the table version that it
//! reads, and the ingester answers from the entries that are not in that version.
//!
//! Two more rules apply to pushes:
//!
//! - A write-through push has too few replicas, so it is acknowledged only once it is in the table.
//! - A push's stamp must be after the tenant's fence, the time of its latest delete request. The request would
//!   otherwise delete entries that were pushed after it.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use prometheus::Registry;
use skald_cluster::Topology;
use skald_model::time::SECOND;
use skald_model::{Batch, Error, GroupVolume, Result, StreamId, TenantId, TenantLimits, Timestamp};
use skald_removal::RulesCache;
use skald_rpc::Rejections;
use skald_rpc::batch::CompressedBatch;
use skald_rpc::health::{Condition, Fault};
use skald_rpc::ingester::{
    ArrivalReport, FlushProgress, ImportsTask, IngesterPush, IngesterStreams, MemorySource, ReceiveTimes,
    StreamSpan, WriteQuorum,
};
use skald_rpc::memory::{QueryMemory, SCAN_HEADROOM_BYTES};
use skald_rpc::tail::{TailStream, TailTask, buffer};
use skald_rpc::tasks::{
    EntryKey, EntryKeysTask, LogResult, LogTask, MetricResult, MetricTask, StreamsTask, VolumesTask,
};
use skald_runtime::pool::{Timed, WorkPool};
use skald_runtime::{Clock, LogThrottle, Tasks};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::Instant;

use crate::config::Config;
use crate::core::{AdmittedPush, ClusterMembership, Core};
use crate::floor::{Change, Floor};
use crate::instance::Instance;
use crate::metrics::Metrics;
use crate::optional_wal::OptionalWal;
use crate::query::{Compiled, Detail, MarkedMemtables, is_selected};
use crate::table::Table;
use crate::tail::TailExecutor;
use crate::takeover::ReplicaOrder;
use crate::tenant::Tenant;
use crate::wal::{self, Lsn, Wal};
use crate::{erase, fence, flush, housekeeping, query, replay, tail, write_through};

/// How long shutdown waits for background tasks to finish.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum concurrent queries over in-memory entries. Each can use one core.
const CONCURRENT_QUERIES: usize = 4;
/// Timeout of one object store health probe.
const STORE_PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between object store health probes.
const STORE_PROBE_INTERVAL: Duration = Duration::from_secs(1);
const DRAIN_FLUSH_INTERVAL: Duration = Duration::from_millis(500);

/// Accepts pushes, buffers their entries until they are flushed, and serves queries over them.
///
/// Requests are served through the [`skald_rpc::Ingester`] trait.
pub struct Ingester {
    pub(crate) core: Arc<Core>,
    tasks: Tasks,
    instance: Instance,
    pool: Arc<WorkPool>,
    /// Decompresses large pushes, which must not wait for queries.
    push_pool: WorkPool,
    query_memory: QueryMemory,
    rules: RulesCache,
    underreplicated_warning: LogThrottle,
    zones: parking_lot::Mutex<Zones>,
    floor: Floor,
    has_lost_records: bool,
}

/// Whether the write quorums of the pushes since the start have spanned zones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Zones {
    Spanned,
    NotSpanned,
    /// A push whose quorum does not is written through.
    Required,
}

impl Ingester {
    /// Opens and replays the WAL, and starts the background tasks.
    ///
    /// Queries reserve their memory from `query_memory`. `open_table` and `make_replica_order` receive the
    /// [`Instance`] under which this ingester commits. The order of the replicas of a stream decides which of them
    /// flushes it first. `make_replica_order` returns `None` if streams are not replicated.
    ///
    /// # Errors
    /// Fails if the WAL cannot be opened or replayed, or if the metrics are already registered.
    pub async fn start(
        config: Config,
        query_memory: QueryMemory,
        clock: Arc<dyn Clock>,
        limits: Arc<dyn TenantLimits>,
        registry: &Registry,
        open_table: impl FnOnce(&Instance) -> Arc<dyn Table>,
        make_replica_order: impl FnOnce(&Instance) -> Option<Arc<dyn ReplicaOrder>>,
    ) -> anyhow::Result<Arc<Self>> {
        let metrics = Metrics::new(registry).context("failed to register ingester metrics")?;
        let OpenedWal { instance, wal, replay } = open_wal(&config, &metrics)?;
        let table = open_table(&instance);
        let (core, flush_rx) =
            Core::new(config, clock, limits, metrics, wal, table, make_replica_order(&instance));

        let tasks = Tasks::new();
        spawn_flush_tasks(&tasks, &core, flush_rx);

        let pool = Arc::new(WorkPool::new(CONCURRENT_QUERIES));
        let mut ingester = Self {
            core,
            tasks,
            instance,
            pool,
            push_pool: WorkPool::new(0),
            query_memory,
            rules: RulesCache::default(),
            underreplicated_warning: LogThrottle::default(),
            zones: parking_lot::Mutex::new(Zones::Spanned),
            floor: Floor::default(),
            has_lost_records: false,
        };

        if let Some(replay) = replay {
            match replay::replay(&ingester.core, replay).await {
                Ok(stats) => ingester.has_lost_records = stats.has_lost_records,
                Err(error) => {
                    ingester.stop().await;
                    return Err(error.into());
                }
            }
        }

        spawn_maintenance_tasks(&ingester.tasks, &ingester.core);
        Ok(Arc::new(ingester))
    }

    async fn decompress(&self, tenant: &TenantId, batch: CompressedBatch) -> Result<Batch> {
        let is_quick = batch.is_quick_to_decompress();
        let work = move |_: &_| batch.decompress().map_err(|error| Error::invalid(error.to_string()));
        self.push_pool.run_inline_if(is_quick, tenant, work).await
    }

    /// Returns the identity that the ingester uses in commits and block names: its instance ID and its lineage.
    pub fn instance(&self) -> &Instance {
        &self.instance
    }

    /// Divides `max_global_streams_per_user` among the ingesters of `topology`, and takes the replication factor
    /// from it. Only the first call has an effect.
    pub fn set_topology(&self, topology: Arc<Topology>) {
        self.core.membership.get_or_init(|| ClusterMembership { topology, name: self.instance.id.clone() });
    }

    /// Returns the lowest replication factor of the entries that the ingester has replayed or will accept.
    /// `previous` is the factor that this ingester published to the cluster before it restarted. A standalone
    /// process publishes none, and its entries have a single copy.
    ///
    /// After [`Self::flush_replayed`], the configured factor holds for all entries.
    pub fn written_factor(&self, previous: Option<usize>) -> usize {
        let configured =
            self.core.membership.get().map_or(1, |cluster| cluster.topology.view().replication_factor());
        if self.oldest_stamp().is_none() {
            // No entries from before the restart are left.
            return configured;
        }
        configured.min(previous.unwrap_or(1))
    }

    /// Flushes until all entries from before this start are in the tables, however long that takes.
    pub async fn flush_replayed(&self) {
        loop {
            let is_replayed = self.core.unusable_tables.unreplayed_tenants().is_empty();
            // Errors need no logging here, because the flush workers have logged them.
            if flush::flush_now(&self.core, self.tenants_with_replayed()).await.is_ok() && is_replayed {
                return;
            }
            tokio::time::sleep(self.core.config.flush_op_backoff_max).await;
        }
    }

    fn tenants_with_replayed(&self) -> Vec<Arc<Tenant>> {
        let mut tenants = self.core.all_tenants();
        let first_lsn = self.core.wal.get().map_or(0, Wal::first_lsn);
        tenants.retain(|tenant| tenant.lock().oldest_lsn().is_some_and(|lsn| lsn < first_lsn));
        tenants
    }

    /// Keeps the ingester's [floor](skald_storage::registry::Registration::floor) up to date. `publish` must store it
    /// durably, or return `false` to end this call.
    pub async fn maintain_floor<'a>(
        &self,
        publish: &(dyn Fn(Option<Timestamp>) -> BoxFuture<'a, bool> + Sync),
    ) {
        // The timestamps of replayed entries are not tracked.
        while !self.core.unusable_tables.unreplayed_tenants().is_empty()
            || !self.tenants_with_replayed().is_empty()
        {
            self.floor.wait_for_check().await;
        }

        loop {
            match self.floor.next_change(self.core.clock.now(), &|| self.oldest_stamp()) {
                None => self.floor.wait_for_check().await,
                Some(Change::Raise(floor)) => {
                    if !publish(Some(floor)).await {
                        return;
                    }
                }
                Some(Change::Lift) => {
                    if !publish(None).await {
                        return;
                    }
                    self.floor.finish_lift();
                }
            }
        }
    }

    /// Writes through each later push whose quorum does not span zones, and returns once the same holds for all earlier
    /// entries. Queries may then count this ingester by its zone; see [`skald_cluster::quorum`].
    ///
    /// `push_timeout` is how long a distributor waits for the response to a push.
    pub async fn require_distinct_zones(&self, push_timeout: Duration) {
        let previous = std::mem::replace(&mut *self.zones.lock(), Zones::Required);
        if previous == Zones::NotSpanned {
            tokio::time::sleep(push_timeout).await;
            while flush::flush_now(&self.core, self.core.all_tenants()).await.is_err() {
                tokio::time::sleep(self.core.config.flush_op_backoff_max).await;
            }
        }
        self.flush_replayed().await;
    }

    /// Returns the receive time of the oldest unflushed push, in Unix seconds.
    pub fn oldest_stamp(&self) -> Option<i64> {
        self.core.oldest_stamp()
    }

    /// Returns `true` if the replay has found that a part of the WAL is missing, or has skipped corrupt records.
    pub fn has_lost_records(&self) -> bool {
        self.has_lost_records
    }

    /// Returns `true` if entries of `tenant` are not in its table yet.
    pub fn has_unflushed(&self, tenant: &TenantId) -> bool {
        self.core.get_tenant(tenant).is_some_and(|tenant| tenant.lock().oldest_second().is_some())
    }

    /// Erases the entries of a tenant that was deleted at `deleted_at` from memory and disk. `fence` is that of its
    /// delete request. Both are in Unix seconds. Does little if the entries are long gone.
    ///
    /// # Errors
    /// Fails if a tenant that shares WAL files with it cannot be flushed, or if a file cannot be deleted.
    pub async fn erase_tenant(&self, tenant: &TenantId, deleted_at: i64, fence: i64) -> Result<()> {
        erase::erase_tenant(&self.core, tenant, deleted_at, fence).await
    }

    /// Returns `true` if queries expect more of this ingester's entries than a push with `quorum` provides.
    fn is_underreplicated(&self, mut quorum: WriteQuorum, assumed_zone: &str) -> bool {
        let Some(cluster) = self.core.membership.get() else { return false };
        let size = cluster.topology.view().write_quorum().size;
        // A distributor that has missed a change of zone may count this ingester and its new neighbor as two zones.
        quorum.spans_zones &= assumed_zone == self.core.config.lifecycler.availability_zone;

        let mut zones = self.zones.lock();
        if quorum.satisfies(WriteQuorum { size, spans_zones: *zones == Zones::Required }) {
            if !quorum.spans_zones {
                *zones = Zones::NotSpanned;
            }
            return false;
        }
        drop(zones);

        if let Some(pushes) = self.underreplicated_warning.record() {
            tracing::warn!(
                pushes,
                "writing pushes through: their distributor has a lower common.replication_factor than this ingester, or \
                 does not spread them over zones"
            );
        }
        true
    }

    /// Returns why all pushes are being rejected, if they are. The ingester is then not ready.
    pub fn rejection_reason(&self) -> Option<String> {
        self.core.rejection().map(|e| e.message)
    }

    /// Returns what keeps this ingester from writing its WAL, or from flushing.
    pub fn conditions(&self) -> Vec<Condition> {
        let wal_failure = self.core.wal.failure();
        let mut conditions =
            Vec::from_iter(wal_failure.map(|reason| Condition::new(Fault::WalFailing, reason)));

        for tenant in self.core.all_tenants() {
            if let Some((since, error)) = tenant.lock().flush_failure() {
                conditions.push(Condition::for_tenant(Fault::FlushFailing, tenant.id.as_str(), error, since));
            }
        }
        for tenant in self.core.unusable_tables.unreplayed_tenants() {
            if let Err(error) = self.core.unusable_tables.check_replayed(&tenant) {
                let condition = Condition::new(Fault::FlushFailing, error.message);
                conditions.push(Condition { tenant: Some(tenant.to_string()), ..condition });
            }
        }
        conditions
    }

    /// Closes all live tails and rejects new ones, because their connections would block a graceful shutdown.
    pub fn close_tails(&self) {
        self.core.tails.close();
    }

    /// Rejects pushes until [`Ingester::finish_joining`] is called, because query frontends may not have
    /// discovered this ingester yet, or the loss of its WAL would leave no trace in the store. Queries are still served.
    pub fn begin_joining(&self) {
        self.core.joining.store(true, Ordering::Release);
    }

    /// Starts accepting pushes after [`Ingester::begin_joining`].
    pub fn finish_joining(&self) {
        self.core.joining.store(false, Ordering::Release);
    }

    /// Permanently rejects pushes, so that all buffered entries can be flushed. Queries are still served.
    pub fn reject_pushes(&self) {
        self.core.shutting_down.store(true, Ordering::Release);
    }

    /// Flushes repeatedly if [`Ingester::shutdown`] is going to flush, and otherwise returns.
    ///
    /// Callers run this while they drain requests. A slow client could otherwise delay the flush until the process is killed.
    pub async fn flush_until_shutdown(&self) {
        while self.core.config.should_flush_on_shutdown() {
            // The last flush reports a failure.
            let _ = flush::flush_now(&self.core, self.core.all_tenants()).await;
            tokio::time::sleep(DRAIN_FLUSH_INTERVAL).await;
        }
    }

    /// Shuts down gracefully: rejects pushes, flushes if `flush_on_shutdown` is set or the WAL is disabled,
    /// stops all tasks, and closes the WAL.
    pub async fn shutdown(&self) {
        self.reject_pushes();
        if self.core.config.should_flush_on_shutdown() {
            let outcome = tokio::select! {
                outcome = flush::flush_now(&self.core, self.core.all_tenants()) => outcome,
                error = self.wait_for_store_outage() => Err(error),
            };
            if let Err(error) = outcome {
                tracing::error!(%error, "failed to flush at shutdown; the unflushed entries are only in the write-ahead log");
            }
        }
        self.stop().await;
    }

    /// Probes the object store, and returns an error once it has been unreachable for
    /// `ingester.lifecycler.store_timeout`. Callers race this against their final flush, so that an outage
    /// cannot block shutdown.
    pub async fn wait_for_store_outage(&self) -> Error {
        let timeout = self.core.config.lifecycler.store_timeout;
        let mut last_success = Instant::now();
        loop {
            let probe = tokio::time::timeout(STORE_PROBE_TIMEOUT, self.core.table.is_reachable());
            if probe.await == Ok(true) {
                last_success = Instant::now();
            } else if last_success.elapsed() >= timeout {
                return Error::unavailable(format!(
                    "object store unreachable for {timeout:?} (ingester.lifecycler.store_timeout)"
                ));
            }
            tokio::time::sleep(STORE_PROBE_INTERVAL).await;
        }
    }

    async fn list_streams(&self, task: StreamsTask, version: i64, detail: Detail) -> Result<IngesterStreams> {
        let memtables = MarkedMemtables::load(&self.core, &task.tenant, version).await?;
        if memtables.is_empty() || task.range.is_empty() {
            return Ok(IngesterStreams::default());
        }

        let tenant = task.tenant.clone();
        let rules = self.rules.compile(&self.pool, &tenant, task.removals.as_ref()).await?;
        let mut rows_reservation = self.query_memory.new_tenant_reservation(&tenant);
        self.pool
            .run_for(&tenant, move |cancellation| {
                let memtables = memtables
                    .unflushed(Lsn::MAX, &mut rows_reservation, |stream| is_selected(&task, stream))?;
                query::streams(&memtables, &rules, &task, detail, cancellation)
            })
            .await
    }

    /// Stops all tasks and closes the WAL, without flushing.
    pub(crate) async fn stop(&self) {
        self.tasks.shutdown(SHUTDOWN_TIMEOUT).await;
        let core = self.core.clone();
        let closed = skald_runtime::blocking(move || core.wal.get().map(Wal::close)).await;
        if let Err(error) = closed {
            tracing::error!(%error, "task panicked while closing the WAL");
        }
        self.instance.unlock();
    }
}

fn spawn_flush_tasks(tasks: &Tasks, core: &Arc<Core>, flush_rx: UnboundedReceiver<Arc<Tenant>>) {
    let queue = Arc::new(tokio::sync::Mutex::new(flush_rx));
    for worker in 0..flush::worker_count(&core.config) {
        let name = format!("ingester-flush-{worker}");
        tasks.spawn(name, |token| flush::run_worker(core.clone(), queue.clone(), token));
    }

    tasks.spawn("ingester-write-through", |token| write_through::run_scheduler(core.clone(), token));
}

/// Spawns the tasks that start after WAL replay.
fn spawn_maintenance_tasks(tasks: &Tasks, core: &Arc<Core>) {
    if !core.unusable_tables.unreplayed_tenants().is_empty() {
        tasks.spawn_cancellable("ingester-deferred-replay", replay::retry_deferred(core.clone()));
    }

    let housekeeping_core = core.clone();
    tasks.spawn_every("ingester-housekeeping", housekeeping::period(&core.config), move || {
        housekeeping::tick(housekeeping_core.clone())
    });

    let rotation_core = core.clone();
    tasks.spawn_every("ingester-wal-rotation", core.config.flush_interval, move || {
        if let Some(wal) = rotation_core.wal.get() {
            wal.rotate();
        }
        std::future::ready(())
    });
}

/// The result of [`open_wal`].
struct OpenedWal {
    instance: Instance,
    wal: OptionalWal,
    /// A reader of the existing records, unless the WAL is disabled.
    replay: Option<wal::Replay>,
}

/// Opens the WAL and adds this process start to the lineage, which lets commits tell this WAL from a restored
/// or cloned copy of it.
fn open_wal(config: &Config, metrics: &Metrics) -> wal::Result<OpenedWal> {
    if !config.wal.enabled {
        tracing::warn!("write-ahead log is disabled, a crash will lose unflushed entries");
        let instance = Instance::without_wal(&config.instance_id);
        return Ok(OpenedWal { instance, wal: OptionalWal::Disabled(AtomicU64::new(1)), replay: None });
    }

    let mut instance = Instance::open(&config.wal.dir, &config.instance_id)?;
    let (wal, replay) = Wal::open(&config.wal, &metrics.wal)?;
    instance.lineage.start_incarnation(replay.oldest_lsn(), wal.first_lsn());
    instance.lineage.write(&config.wal.dir)?;
    Ok(OpenedWal { instance, wal: OptionalWal::Enabled(wal), replay: Some(replay) })
}

#[async_trait]
impl skald_rpc::Ingester for Ingester {
    #[tracing::instrument(name = "Ingester::push", level = "trace", skip_all)]
    async fn push(&self, push: IngesterPush) -> Result<Rejections> {
        if let Some(rejection) = self.core.rejection() {
            return Err(rejection);
        }
        if self.core.joining.load(Ordering::Acquire) {
            return Err(Error::unavailable(
                "ingester does not accept pushes yet: it is joining the cluster, or has yet to register in the object store",
            ));
        }
        self.core.unusable_tables.check(&push.tenant)?;

        let IngesterPush { tenant, stamp, batch: compressed, write_through, write_quorum, assumed_zone } =
            push;
        let write_through = write_through || self.is_underreplicated(write_quorum, &assumed_zone);
        let tenant_state = self.core.get_or_create_tenant(&tenant);
        if write_through {
            // Reload the fence from the table. This ingester may have missed a delete request while it was
            // unreachable, and no quorum of other replicas checks the stamp.
            let loaded = fence::load(&self.core, &tenant_state, self.core.config.write_through_wait).await;
            loaded.map_err(|error| error.context("push has no ingester quorum, and write-through failed"))?;
        } else {
            fence::load_once(&self.core, &tenant_state, &self.tasks).await;
        }

        let reservation = self.core.reserve_memory(&tenant, compressed.size()).await?;
        let batch = self.decompress(&tenant, compressed.clone()).await?;
        let Some(oldest) = batch.entries.refs.iter().map(|entry| entry.timestamp).min() else {
            return Ok(Rejections::default());
        };
        let _late_push = self.floor.admit(oldest, stamp.second, self.core.clock.now()).await?;
        fence::check_stamp(&self.core, &tenant_state, &stamp)?;

        let record = self.core.wal.admit(&tenant, &stamp, &compressed).await?;
        let (tenant_state, outcome) =
            self.core.append(&tenant, AdmittedPush { batch, stamp, reservation, record })?;
        if let Some(ack) = outcome.ack {
            let logged = ack.wait().await;
            // This call precedes the error check, because it also discards pushes whose WAL write failed.
            self.core.apply_logged(&tenant_state);
            logged?;
        }

        // The distributor requests write-through if too few ingesters are available for a quorum. Such a push
        // is acknowledged only once it is committed to the table.
        if write_through && let Some(lsn) = outcome.lsn {
            write_through::wait_until_flushed(&self.core, &tenant, lsn).await?;
        }
        Ok(outcome.rejections)
    }

    #[tracing::instrument(name = "Ingester::query_logs", level = "trace", skip_all)]
    async fn query_logs(
        &self,
        task: LogTask,
        version: i64,
        skip: Arc<HashSet<StreamId>>,
    ) -> Result<LogResult> {
        let memtables = self.core.visible_at(&task.tenant, version).await?;
        if memtables.is_empty() || task.range.is_empty() {
            return Ok(LogResult::default());
        }

        let tenant = task.tenant.clone();
        let rules = self.rules.compile(&self.pool, &tenant, task.removals.as_ref()).await?;
        // One reservation covers the scan and its result, and the other the compiled query.
        let mut scan_reservation = self.query_memory.new_tenant_reservation(&tenant);
        let mut query_reservation = self.query_memory.new_tenant_reservation(&tenant);
        scan_reservation.resize(SCAN_HEADROOM_BYTES).await?;

        let scan = self.pool.run_timed(&tenant, move |cancellation| {
            let Compiled { query, regex_bytes } = query::parse_log(&task.query, scan_reservation.bounds())?;
            query_reservation.grow_to(regex_bytes)?;
            query::query_logs(&memtables, &rules, &query, &task, &skip, &mut scan_reservation, cancellation)
        });

        let Timed { output: mut result, queue_time } = scan.await?;
        result.stats.queue_seconds += queue_time.as_secs_f64();
        Ok(result)
    }

    #[tracing::instrument(name = "Ingester::query_metric", level = "trace", skip_all)]
    async fn query_metric(&self, task: MetricTask, source: MemorySource) -> Result<MetricResult> {
        let memtables = MarkedMemtables::load(&self.core, &task.tenant, source.version).await?;

        let tenant = task.tenant.clone();
        let rules = self.rules.compile(&self.pool, &tenant, task.removals.as_ref()).await?;
        let mut scan_reservation = self.query_memory.new_tenant_reservation(&tenant);
        let mut query_reservation = self.query_memory.new_tenant_reservation(&tenant);
        scan_reservation.resize(SCAN_HEADROOM_BYTES).await?;

        let scan = self.pool.run_timed(&tenant, move |cancellation| {
            let Compiled { query, regex_bytes } =
                query::parse_metric(&task.query, task.summary.as_ref(), scan_reservation.bounds())?;
            query_reservation.grow_to(regex_bytes)?;

            let memtables = memtables.unflushed(
                source.read_lsn.unwrap_or(Lsn::MAX),
                &mut query_reservation,
                |stream| {
                    !source.skip.contains(&stream.id)
                        && query.leaves().iter().any(|leaf| leaf.selector.matches(stream.labels.as_ref()))
                },
            )?;
            query::query_metric(
                &memtables,
                &rules,
                &query,
                &task,
                &source,
                &mut scan_reservation,
                cancellation,
            )
        });

        let Timed { output: mut result, queue_time } = scan.await?;
        result.stats.queue_seconds += queue_time.as_secs_f64();
        Ok(result)
    }

    #[tracing::instrument(name = "Ingester::streams", level = "trace", skip_all)]
    async fn streams(&self, task: StreamsTask, version: i64) -> Result<IngesterStreams> {
        self.list_streams(task, version, Detail::Full).await
    }

    #[tracing::instrument(name = "Ingester::digests", level = "trace", skip_all)]
    async fn digests(&self, task: StreamsTask, version: i64) -> Result<IngesterStreams> {
        self.list_streams(task, version, Detail::Digests).await
    }

    async fn entry_keys(&self, task: EntryKeysTask, version: i64, read_lsn: u64) -> Result<Vec<EntryKey>> {
        let memtables = MarkedMemtables::load(&self.core, &task.tenant, version).await?;

        let tenant = task.tenant.clone();
        let rules = self.rules.compile(&self.pool, &tenant, task.removals.as_ref()).await?;
        let mut reservation = self.query_memory.new_tenant_reservation(&tenant);
        let mut rows_reservation = self.query_memory.new_tenant_reservation(&tenant);
        self.pool
            .run_for(&tenant, move |cancellation| {
                let wanted: HashSet<_> = task.streams.iter().collect();
                let memtables = memtables
                    .unflushed(read_lsn, &mut rows_reservation, |stream| wanted.contains(&stream.id))?;
                query::entry_keys(&memtables, &rules, &task, read_lsn, &mut reservation, cancellation)
            })
            .await
    }

    async fn fence(&self, tenant: TenantId, second: Option<i64>) -> Result<ReceiveTimes> {
        self.core.unusable_tables.check_replayed(&tenant)?;
        let now = self.core.clock.now().div_euclid(SECOND);
        let tenant = self.core.get_or_create_tenant(&tenant);
        if let Some(second) = second {
            tenant.fence.raise(second);
        }
        let latest_stamp = tenant.lock().latest_second;
        Ok(ReceiveTimes { now, latest_stamp })
    }

    async fn arrivals(&self, within: Duration) -> Result<ArrivalReport> {
        Ok(self.core.arrivals.report(within))
    }

    async fn imports(&self, task: ImportsTask) -> Result<Vec<StreamSpan>> {
        let ImportsTask { tenant, version, range, streams } = task;
        let memtables = self.core.visible_at(&tenant, version).await?;
        let wanted = HashSet::from_iter(streams);
        let spans = move |_: &_| {
            Ok(memtables.iter().flat_map(|memtable| memtable.stream_spans(&wanted, range)).collect())
        };
        self.pool.run_for(&tenant, spans).await
    }

    async fn flush_progress(&self) -> Result<FlushProgress> {
        Ok(FlushProgress { name: self.instance.id.clone(), oldest_stamp: self.oldest_stamp() })
    }

    async fn tail(&self, task: TailTask) -> Result<TailStream> {
        if let Some(rejection) = self.core.rejection() {
            return Err(rejection);
        }

        let bounds = self.query_memory.bounds();
        let executor = TailExecutor { pool: self.pool.clone(), tenant: task.tenant.clone(), bounds };
        let query_text = task.query.clone();
        let Compiled { query, regex_bytes } =
            self.pool.run_for(&task.tenant, move |_| query::parse_log(&query_text, bounds)).await?;
        let mut query_reservation = self.query_memory.new_tenant_reservation(&task.tenant);
        query_reservation.resize(regex_bytes).await?;

        let config = &self.core.config;
        let metrics = &self.core.metrics;
        let max_tails = self.core.limits.for_tenant(&task.tenant).max_concurrent_tail_requests;
        let max_bytes = config.tail_buffer_bytes as usize;
        let (subscription, inbox) = self.core.tails.subscribe(&task.tenant, max_tails, max_bytes, metrics)?;
        let (writer, reader) = buffer(max_bytes);

        let metrics = metrics.clone();
        self.tasks.spawn("ingester-tail", move |token| async move {
            tail::run(inbox, query, writer, metrics, executor, token).await;
            drop(query_reservation);
        });
        // The stream owns the subscription, which ends when the client drops it.
        Ok(Box::pin(reader.inspect(move |_| {
            let _subscription = &subscription;
        })))
    }

    async fn volumes(
        &self,
        task: VolumesTask,
        version: i64,
        skip: Arc<HashSet<StreamId>>,
    ) -> Result<Vec<GroupVolume>> {
        let memtables = MarkedMemtables::load(&self.core, &task.streams.tenant, version).await?;
        if memtables.is_empty() || task.streams.range.is_empty() {
            return Ok(Vec::new());
        }

        let tenant = task.streams.tenant.clone();
        let rules = self.rules.compile(&self.pool, &tenant, task.streams.removals.as_ref()).await?;
        let collector = self.query_memory.volume_collector(&tenant, task.spec, task.streams.range);
        let mut rows_reservation = self.query_memory.new_tenant_reservation(&tenant);
        self.pool
            .run_for(&tenant, move |cancellation| {
                let memtables = memtables.unflushed(Lsn::MAX, &mut rows_reservation, |stream| {
                    is_selected(&task.streams, stream)
                })?;
                query::volumes(&memtables, &rules, &task.streams, collector, &skip, cancellation)
            })
            .await
    }

    async fn flush(&self, tenant: Option<TenantId>) -> Result<()> {
        let tenants = match &tenant {
            Some(id) => self.core.get_tenant(id).into_iter().collect(),
            None => self.core.all_tenants(),
        };
        let mut unreplayed = self.core.unusable_tables.unreplayed_tenants();
        if let Some(requested) = &tenant {
            unreplayed.retain(|id| id == requested);
        }

        flush::flush_now(&self.core, tenants).await?;

        // Records that stayed in the WAL at startup because their table was unreadable are not in memory. The
        // flush above has not written them, so it must not report success.
        if let Some(tenant) = unreplayed.first() {
            self.core.unusable_tables.check_replayed(tenant)?;
        }
        Ok(())
    }
}
