//! Shared ingester state: tenants, the WAL, the memory budget and the flush queue.
//!
//! A push takes three steps: it reserves memory and WAL queue capacity ([`AdmittedPush`]), is checked and logged
//! ([`Core::append`]), and enters the tenant's active [`Memtable`] ([`Core::apply_logged`]). Sealed memtables go to
//! the workers in [`crate::flush`].
//!
//! The ingester releases memtables from memory once the tenant's [watermark](crate::wal) covers them. It keeps
//! the watermark together with the table version that shows it.
//!
//! The memory of a [stalled](crate::stalled) tenant will not be freed soon, so the decision to flush other
//! tenants early disregards it.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use rustc_hash::FxHashMap;
use skald_cluster::Topology;
use skald_model::batch::BatchSize;
use skald_model::{Batch, Error, Kind, Limits, PushStamp, Result, TenantId, TenantLimits, Timestamp};
use skald_rpc::batch::CompressedBatch;
use skald_rpc::{DiscardReason, Rejections};
use skald_runtime::memory::{MemoryBudget, Reservation};
use skald_runtime::{Clock, LogThrottle};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::arrivals::ArrivalLog;
use crate::config::Config;
use crate::flush::FlushLimiter;
use crate::memtable::{BufferedBatch, Memtable, memory_cost};
use crate::metrics::Metrics;
use crate::optional_wal::{AdmittedRecord, AppendedRecord, OptionalWal};
use crate::stalled::{self, StalledUsage};
use crate::table::{Table, TableWatermark};
use crate::tail::TailRegistry;
use crate::takeover::{PositionFn, ReplicaOrder};
use crate::tenant::rejection::RejectedEntries;
use crate::tenant::{PushContext, ReleasedMemtables, SealReason, Tenant, TenantState};
use crate::unusable::UnusableTables;
use crate::wal::{Ack, EncodedRecord, Lsn, WalWatermark};
use crate::write_through::WriteThroughQueue;

/// Memory for the state of active streams. It covers about 130,000 streams.
const ACTIVE_STREAMS_BYTES: usize = 8 << 20;
/// Attempts of [`Core::visible_at`]. Another commit may start between reading the watermark and the next
/// attempt, but rarely several times in a row.
const MAX_SNAPSHOT_ATTEMPTS: usize = 4;

/// State shared by pushes, queries and flushes.
pub(crate) struct Core {
    pub(crate) config: Config,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) limits: Arc<dyn TenantLimits>,
    pub(crate) metrics: Metrics,
    pub(crate) memory: MemoryBudget,
    pub(crate) wal: OptionalWal,
    pub(crate) table: Arc<dyn Table>,
    pub(crate) shutting_down: AtomicBool,
    /// Set until every query frontend is known to have this ingester in its cluster view.
    pub(crate) joining: AtomicBool,
    pub(crate) tails: Arc<TailRegistry>,
    pub(crate) arrivals: ArrivalLog,
    pub(crate) write_through: WriteThroughQueue,
    pub(crate) unusable_tables: UnusableTables,
    pub(crate) stalled: StalledUsage,
    pub(crate) flush_error_throttle: LogThrottle,
    pub(crate) flush_limiter: FlushLimiter,
    /// Unset for an ingester that receives all streams.
    pub(crate) membership: OnceLock<ClusterMembership>,
    /// Bounds the state of the active streams of all tenants.
    stream_memory: MemoryBudget,
    /// Decides which replica flushes a stream. `None` without replication.
    replica_order: Option<Arc<dyn ReplicaOrder>>,
    tenants: RwLock<FxHashMap<TenantId, Arc<Tenant>>>,
    /// Total size of the sealed memtables still in memory.
    sealed_bytes: AtomicUsize,
    /// Ensures that only one caller runs [`Core::reclaim_memory`] at a time.
    reclaim_lock: Mutex<()>,
    flush_tx: mpsc::UnboundedSender<Arc<Tenant>>,
}

/// The cluster, and this ingester's name in it.
pub(crate) struct ClusterMembership {
    pub(crate) topology: Arc<Topology>,
    pub(crate) name: String,
}

/// A push that holds reservations for memory and for WAL queue capacity.
pub(crate) struct AdmittedPush {
    pub(crate) batch: Batch,
    /// The ID and receive time that the distributor assigned to the push.
    pub(crate) stamp: PushStamp,
    pub(crate) reservation: Reservation,
    /// `None` if the WAL is disabled.
    pub(crate) record: Option<AdmittedRecord>,
}

/// The result of [`Core::append`].
#[derive(Debug, Default)]
pub(crate) struct PushOutcome {
    /// LSN of the push's WAL record. `None` if all entries were rejected.
    pub(crate) lsn: Option<Lsn>,
    /// Resolves when the record is durable. `None` if nothing was written to the WAL.
    pub(crate) ack: Option<Ack>,
    pub(crate) rejections: Rejections,
}

impl Core {
    pub(crate) fn new(
        config: Config,
        clock: Arc<dyn Clock>,
        limits: Arc<dyn TenantLimits>,
        metrics: Metrics,
        wal: OptionalWal,
        table: Arc<dyn Table>,
        replica_order: Option<Arc<dyn ReplicaOrder>>,
    ) -> (Arc<Self>, mpsc::UnboundedReceiver<Arc<Tenant>>) {
        #[expect(
            clippy::disallowed_methods,
            reason = "bounded by the number of tenants: each is queued at most once"
        )]
        let (flush_tx, flush_rx) = mpsc::unbounded_channel();
        let memory = MemoryBudget::new(config.entries_budget());

        let core = Self {
            flush_limiter: FlushLimiter::new(&config),
            config,
            clock,
            limits,
            metrics,
            memory,
            wal,
            table,
            shutting_down: AtomicBool::new(false),
            joining: AtomicBool::new(false),
            tails: Arc::default(),
            arrivals: ArrivalLog::new(),
            write_through: WriteThroughQueue::default(),
            unusable_tables: UnusableTables::default(),
            stalled: StalledUsage::default(),
            flush_error_throttle: LogThrottle::default(),
            membership: OnceLock::new(),
            stream_memory: MemoryBudget::new(ACTIVE_STREAMS_BYTES),
            replica_order,
            tenants: RwLock::default(),
            sealed_bytes: AtomicUsize::new(0),
            reclaim_lock: Mutex::new(()),
            flush_tx,
        };
        (Arc::new(core), flush_rx)
    }

    /// Reserves memory for a batch. Applies backpressure when the budget is exhausted: triggers flushes,
    /// waits up to `memory_wait`, then rejects the push. A batch that exceeds the whole budget is rejected
    /// as too large, because no retry could succeed. A [`stalled`] tenant is rejected earlier.
    pub(crate) async fn reserve_memory(&self, id: &TenantId, size: BatchSize) -> Result<Reservation> {
        let bytes = memory_cost(size);
        if bytes > self.memory.total() {
            let message = format!(
                "push needs {bytes} bytes of ingester memory, but the budget for entries is {} bytes; send smaller \
                 pushes (setting ingester.memory_budget)",
                self.memory.total()
            );
            return Err(Error::new(Kind::TooLarge, message));
        }

        let timeout = stalled::admit(self, id, bytes).await?;
        if let Some(reservation) = self.memory.try_reserve(bytes) {
            return Ok(reservation);
        }

        self.release_lingering();
        self.reclaim_memory(bytes);
        self.memory.reserve(bytes, timeout).await.ok_or_else(|| {
            self.metrics.memory_rejections.inc();
            let budget = skald_config::units::format_bytes(self.memory.total() as u64);
            Error::limit(
                format!(
                    "ingester memory budget exhausted: {} of {budget} bytes in use, push needs {bytes} more; nothing \
                     was stored, retry later (settings ingester.memory_budget, ingester.memory_wait)",
                    self.memory.used()
                ),
                self.config.memory_wait.max(Duration::from_secs(1)),
            )
        })
    }

    /// Validates the push and appends it to the WAL, both under the tenant's lock. Once the record is
    /// durable, [`Core::apply_logged`] makes it visible to queries.
    pub(crate) fn append(&self, id: &TenantId, push: AdmittedPush) -> Result<(Arc<Tenant>, PushOutcome)> {
        let now = self.clock.now();
        let limits = self.limits.for_tenant(id);
        let context = PushContext {
            tenant: id,
            limits: &limits,
            max_lag: self.config.out_of_order_window(&limits),
            max_streams: limits.local_stream_limit(|| self.stream_share(&limits)),
            max_listed: self.config.max_returned_stream_errors,
            now,
            imported: push.stamp.imported,
        };

        let (tenant, outcome) = self.with_tenant(id, |state| self.append_locked(state, &context, push));
        let outcome = outcome?;
        if outcome.ack.is_none() {
            // There is no WAL write to wait for.
            self.apply_logged(&tenant);
        }
        Ok((tenant, outcome))
    }

    /// Returns the expected fraction of a tenant's streams that this ingester receives.
    fn stream_share(&self, limits: &Limits) -> f64 {
        let Some(ClusterMembership { topology, name }) = self.membership.get() else { return 1.0 };
        topology.view().stream_share(name, limits.ingestion_tenant_shard_size)
    }

    /// Inserts the tenant's durable pushes into its active memtable, and publishes them to live tails.
    #[tracing::instrument(name = "ingester::memtable", level = "trace", skip_all)]
    pub(crate) fn apply_logged(&self, tenant: &Arc<Tenant>) {
        let mut to_publish = Vec::new();
        let mut to_index = Vec::new();
        {
            let mut state = tenant.lock();
            while let Some(buffered) = state.in_flight.pop_logged() {
                // Check for tails under the lock that makes the entries visible, so that a client that
                // subscribes and then queries misses nothing. Imported entries are historical and are not
                // published.
                if !buffered.stamp.imported && self.tails.has_tail(&tenant.id) {
                    to_publish.push(buffered.clone());
                }
                to_index.push(buffered.clone());
                self.insert(&tenant.id, &mut state, buffered, self.clock.now());
            }
        }

        for buffered in to_publish {
            self.tails.publish(&tenant.id, &buffered);
        }
        for buffered in to_index {
            buffered.index();
        }

        self.schedule_flush(tenant);
        self.reclaim_memory_under_pressure();
    }

    /// Drops the entries that violate a stream limit, and appends the rest to the WAL.
    fn append_locked(
        &self,
        state: &mut TenantState,
        context: &PushContext<'_>,
        push: AdmittedPush,
    ) -> Result<PushOutcome> {
        let id = context.tenant;
        let AdmittedPush { mut batch, mut stamp, reservation, mut record } = push;
        let checked = state.check(&batch, context);
        self.record_new_streams(id, state, checked.new_streams);

        let mut rejections = Rejections::default();
        if let Some(rejected) = checked.rejected {
            self.record_discarded(id, &rejected);
            let accepted = rejected.accepted_batch(&batch);
            rejections = rejected.rejections;
            match accepted {
                Some(accepted) => batch = accepted,
                None => return Ok(PushOutcome { rejections, ..PushOutcome::default() }),
            }

            // Other replicas may have accepted the entries that were rejected here. Marking the push as
            // partial keeps them from skipping their own copy of it when they see that this ingester has
            // flushed the push.
            stamp.partial = true;
            if let Some(record) = &mut record {
                record.encoded =
                    EncodedRecord::new(id, &stamp, &CompressedBatch::new(&batch.encode(|_| true)))?;
            }
        }

        let AppendedRecord { lsn, outcome, ack } = self.wal.append(id, record)?;
        state.in_flight.push(Arc::new(BufferedBatch::new(batch, lsn, stamp, reservation)), outcome);
        Ok(PushOutcome { lsn: Some(lsn), ack, rejections })
    }

    fn insert(&self, id: &TenantId, state: &mut TenantState, buffered: Arc<BufferedBatch>, now: Timestamp) {
        self.arrivals.record(id, &buffered.batch, &buffered.stamp, now);
        let inserted = state.insert(buffered, now);
        self.metrics.bytes_received.inc_by(inserted.bytes);
        self.metrics.memory_chunks.add(inserted.new_streams as i64);

        if state.active_bytes() >= self.config.seal_threshold_bytes(self.is_replicated()) {
            self.seal(state, SealReason::Full);
        }
    }

    /// Inserts a batch from WAL replay into the tenant's active memtable.
    pub(crate) fn insert_replayed(
        &self,
        id: &TenantId,
        batch: Batch,
        lsn: Lsn,
        stamp: PushStamp,
        reservation: Reservation,
    ) {
        let now = self.clock.now();
        let buffered = Arc::new(BufferedBatch::new(batch, lsn, stamp, reservation));
        buffered.index();
        let (tenant, ()) = self.with_tenant(id, |state| {
            let new_streams = state.track_replayed(&buffered.batch, now);
            self.record_new_streams(id, state, new_streams);
            self.insert(id, state, buffered, now);
        });
        self.schedule_flush(&tenant);
    }

    /// Returns the tenant's memtables whose entries are not in table version `version`. Reads the
    /// flush watermark from the table if the outcome of a commit is unknown.
    pub(crate) async fn visible_at(&self, id: &TenantId, version: i64) -> Result<Vec<Arc<Memtable>>> {
        self.unusable_tables.check_replayed(id)?;

        for _ in 0..MAX_SNAPSHOT_ATTEMPTS {
            let existing = self.get_tenant(id);
            if let Some(tenant) = &existing {
                let mut state = tenant.lock();
                if state.is_retired() {
                    // The tenant was evicted after the lookup.
                    continue;
                }
                // With `None`, the tenant cannot tell which entries `version` contains until it has the watermark.
                if let Some(memtables) = state.visible_at(version, self.clock.now())? {
                    return Ok(memtables);
                }
            }

            let watermark = self.table.watermark(id).await?;
            if watermark.version < version {
                return Err(Error::unavailable(format!(
                    "table of tenant {id} is at version {}, but the query reads version {version}",
                    watermark.version
                )));
            }
            let table_exists = watermark.version >= 0;
            if existing.is_none() && !table_exists {
                return Ok(Vec::new());
            }

            let tenant = existing.unwrap_or_else(|| self.get_or_create_tenant(id));
            self.apply_watermark(&tenant, watermark);
        }
        Err(Error::unavailable(format!(
            "failed to get a consistent snapshot of tenant {id}: too many concurrent commits"
        )))
    }

    /// Releases the tenant's entries that `watermark` reports as flushed.
    pub(crate) fn apply_watermark(&self, tenant: &Arc<Tenant>, watermark: TableWatermark) {
        let released = tenant.lock().release_flushed(watermark, self.clock.now());
        self.release_memtables(tenant, released);
    }

    /// Returns the memory of flushed memtables to the budget and advances the tenant's watermark in the WAL.
    pub(crate) fn release_memtables(&self, tenant: &Arc<Tenant>, released: ReleasedMemtables) {
        let ReleasedMemtables { memtables, bytes, flushed_lsn, version } = released;
        self.sealed_bytes.fetch_sub(bytes, Ordering::Relaxed);
        for sealed in &memtables {
            self.metrics.flush_queue_length.dec();
            self.metrics.memory_chunks.sub(sealed.stream_count as i64);
            let flushed = self.metrics.chunks_flushed.with_label_values(&[sealed.reason.as_str()]);
            flushed.inc_by(sealed.stream_count as u64);
        }
        drop(memtables);

        if let Some(flushed_lsn) = flushed_lsn {
            self.wal.mark_flushed(&tenant.id, WalWatermark { lsn: flushed_lsn, version });
            tenant.report_flushed(flushed_lsn);
        }
    }

    /// Seals the tenant's active memtable and schedules a flush.
    pub(crate) fn seal_and_schedule(&self, tenant: &Arc<Tenant>, reason: SealReason) {
        self.seal(&mut tenant.lock(), reason);
        self.schedule_flush(tenant);
    }

    /// Starts a [write-through](crate::write_through).
    ///
    /// Seals the tenant's active memtable and schedules an immediate flush of all sealed memtables, including
    /// the streams that another replica would normally flush. Returns their last LSN, or `None` if there is
    /// nothing to flush.
    pub(crate) fn begin_write_through(&self, tenant: &Arc<Tenant>) -> Option<Lsn> {
        let last_lsn = {
            let mut state = tenant.lock();
            self.seal(&mut state, SealReason::WriteThrough);
            state.write_through()
        };
        self.schedule_flush(tenant);
        last_lsn
    }

    fn seal(&self, state: &mut TenantState, reason: SealReason) {
        if let Some(bytes) = state.seal(reason, self.clock.now()) {
            self.sealed_bytes.fetch_add(bytes, Ordering::Relaxed);
            self.metrics.flush_queue_length.inc();
        }
    }

    /// Queues a flush, unless the tenant has no sealed memtable, is already queued, or is backing off.
    pub(crate) fn schedule_flush(&self, tenant: &Arc<Tenant>) {
        if tenant.lock().try_schedule(Instant::now()) {
            // The receiver is dropped only at shutdown, when the entries are safe in the WAL.
            let _ = self.flush_tx.send(tenant.clone());
        }
    }

    /// Returns `true` if less than an eighth of the memory budget is free.
    ///
    /// The ingester then delays the pushes of tenants with a flush backlog, and waits less long for other
    /// replicas to flush. Both reactions must start at the same level, or pushes would wait for a flush that
    /// nothing speeds up.
    pub(crate) fn is_memory_low(&self) -> bool {
        self.is_memory_low_after(0)
    }

    /// Returns what [`Self::is_memory_low`] would return after reserving `bytes`.
    pub(crate) fn is_memory_low_after(&self, bytes: usize) -> bool {
        self.memory.used() + bytes > self.memory.total() / 8 * 7
    }

    /// Frees memory and starts flushes before pushes have to wait.
    pub(crate) fn reclaim_memory_under_pressure(&self) {
        if !self.has_memory_pressure() {
            return;
        }

        self.release_lingering();
        if self.has_memory_pressure() {
            self.reclaim_memory(0);
        }
    }

    /// Returns `true` if three quarters of the memory that is not held by stalled tenants are in use.
    fn has_memory_pressure(&self) -> bool {
        let stalled_bytes = self.stalled.sealed_bytes();
        let usable_bytes = self.memory.total().saturating_sub(stalled_bytes);
        self.memory.used() > stalled_bytes + usable_bytes / 4 * 3
    }

    /// Frees the flushed memtables that were kept for running queries. Only replicas keep any.
    pub(crate) fn release_lingering(&self) {
        if self.is_replicated() {
            for tenant in self.all_tenants() {
                tenant.lock().sealed.release_lingering();
            }
        }
    }

    /// Relieves memory pressure by sealing the largest active memtables, until the sealed memtables amount to a
    /// quarter of the budget or to `bytes`, whichever is larger. The sealed memtables of [`stalled`] tenants
    /// free no memory, so they count toward neither that amount nor the budget.
    ///
    /// With replication, it also seals every memtable of at least an eighth of the budget, because other
    /// replicas may be waiting for this ingester to flush the same entries.
    fn reclaim_memory(&self, bytes: usize) {
        let Some(_guard) = self.reclaim_lock.try_lock() else { return };
        let stalled = self.stalled.sealed_bytes();
        let total = self.memory.total().saturating_sub(stalled);
        let target_bytes = (total / 4).max(bytes.min(total));

        loop {
            let sealed = self.sealed_bytes.load(Ordering::Relaxed).saturating_sub(stalled);
            let min_bytes = if sealed < target_bytes {
                // Any memtable that is not empty will do.
                1
            } else if self.is_replicated() {
                (total / 8).max(1)
            } else {
                return;
            };

            let Some(tenant) = self.largest_active_tenant(min_bytes) else { return };
            self.seal_and_schedule(&tenant, SealReason::Memory);
        }
    }

    /// Returns the tenant with the largest active memtable, if that has at least `min_bytes`.
    fn largest_active_tenant(&self, min_bytes: usize) -> Option<Arc<Tenant>> {
        let tenants = self.all_tenants();
        let sizes = tenants.iter().map(|tenant| (tenant, tenant.lock().active_bytes()));
        let (largest, bytes) = sizes.max_by_key(|(_, bytes)| *bytes)?;
        (bytes >= min_bytes).then(|| largest.clone())
    }

    /// Returns all tenants in memory.
    pub(crate) fn all_tenants(&self) -> Vec<Arc<Tenant>> {
        self.tenants.read().values().cloned().collect()
    }

    /// Returns the receive time of the oldest unflushed push, in Unix seconds.
    pub(crate) fn oldest_stamp(&self) -> Option<i64> {
        let tenants = self.all_tenants();
        let buffered = tenants.iter().filter_map(|tenant| tenant.lock().oldest_second());
        buffered.chain(self.unusable_tables.oldest_unreplayed_second()).min()
    }

    /// Returns the tenant if it is in memory.
    pub(crate) fn get_tenant(&self, id: &TenantId) -> Option<Arc<Tenant>> {
        self.tenants.read().get(id).cloned()
    }

    /// Returns the tenant, creating it if it is not in memory.
    pub(crate) fn get_or_create_tenant(&self, id: &TenantId) -> Arc<Tenant> {
        if let Some(tenant) = self.get_tenant(id) {
            return tenant;
        }

        let mut tenants = self.tenants.write();
        let tenant = tenants.entry(id.clone()).or_insert_with(|| {
            Arc::new(Tenant::new(id.clone(), self.clock.now(), self.is_replicated(), &self.stream_memory))
        });
        tenant.clone()
    }

    /// Evicts tenants that have no entries and no active streams and have been unused since `idle_since`.
    pub(crate) fn evict_idle_tenants(&self, idle_since: Timestamp) {
        let mut evicted = Vec::new();
        self.tenants.write().retain(|id, tenant| {
            let retired = tenant.lock().try_retire(idle_since);
            if retired {
                evicted.push(id.clone());
            }
            !retired
        });

        for id in evicted {
            // Fails only if the metric has no series for this tenant.
            let _ = self.metrics.memory_streams.remove_label_values(&[id.as_str()]);
            let _ = self.metrics.streams_created.remove_label_values(&[id.as_str()]);
        }
    }

    /// Calls `f` under the tenant's lock, creating the tenant if needed.
    fn with_tenant<R>(&self, id: &TenantId, f: impl FnOnce(&mut TenantState) -> R) -> (Arc<Tenant>, R) {
        loop {
            let tenant = self.get_or_create_tenant(id);
            let mut state = tenant.lock();
            if state.is_retired() {
                // The tenant was evicted between the lookup and the lock. Retry with a new one.
                continue;
            }

            let result = f(&mut state);
            drop(state);
            return (tenant, result);
        }
    }

    /// Returns `true` if streams are replicated to other ingesters.
    pub(crate) fn is_replicated(&self) -> bool {
        self.replica_order.is_some()
    }

    /// Returns a function that gives this ingester's position among the replicas of each of the
    /// tenant's streams. The replica at position 0 flushes the stream, and the others take over if it does not.
    /// Without replication, the position is always 0.
    pub(crate) fn position_fn(&self, id: &TenantId) -> PositionFn {
        match &self.replica_order {
            Some(replica_order) => replica_order.position_fn(id),
            None => Box::new(|_| 0),
        }
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shutting_down.load(Ordering::Acquire)
    }

    /// Returns the error with which all pushes are rejected during shutdown or after a WAL failure.
    pub(crate) fn rejection(&self) -> Option<Error> {
        if self.is_shutting_down() {
            return Some(Error::unavailable("ingester is shutting down"));
        }
        self.wal.failure().map(|reason| {
            Error::new(Kind::Internal, format!("write-ahead log rejects writes after a failure: {reason}"))
        })
    }

    fn record_discarded(&self, id: &TenantId, rejected: &RejectedEntries) {
        for (reason, discarded) in [
            (DiscardReason::TooFarBehind, rejected.too_old),
            (DiscardReason::StreamLimit, rejected.over_stream_limit),
            (DiscardReason::PerStreamRateLimit, rejected.rate_limited),
        ] {
            if discarded.entries > 0 {
                let labels = [reason.as_str(), id.as_str()];
                self.metrics.discarded_samples.with_label_values(&labels).inc_by(discarded.entries);
                self.metrics.discarded_bytes.with_label_values(&labels).inc_by(discarded.bytes);
            }
        }
    }

    fn record_new_streams(&self, id: &TenantId, state: &TenantState, new_streams: usize) {
        if new_streams > 0 {
            self.metrics.streams.add(new_streams as i64);
            self.metrics.streams_created.with_label_values(&[id.as_str()]).inc_by(new_streams as u64);
            self.metrics.memory_streams.with_label_values(&[id.as_str()]).set(state.stream_count() as i64);
        }
    }
}
