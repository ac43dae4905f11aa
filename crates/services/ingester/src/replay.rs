//! Crash recovery: replays unflushed WAL records into memory at startup.
//!
//! A record is skipped if the tenant's table already contains it, and [quarantined](crate::quarantine) if it
//! is undecodable or may contain deleted entries. If the table is unreadable, or only a
//! [stalled](crate::stalled) flush could make room for the record, it is *deferred*: it stays in the WAL with
//! the tenant's later records, and replay resumes in the background.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use rustc_hash::FxHashMap;
use skald_model::batch::{self, DecodeError};
use skald_model::{Batch, Error, Kind, Result, TenantId};
use skald_rpc::batch::CompressedBatch;
use skald_runtime::blocking;
use skald_runtime::memory::Reservation;

use crate::core::Core;
use crate::flush::backoff;
use crate::memtable::memory_cost;
use crate::quarantine;
use crate::table::TableWatermark;
use crate::tenant::{SealReason, Tenant};
use crate::wal::{Record, Replay, WalWatermark};

/// Approximate size of each chunk of records read from the WAL, once they are decompressed.
const READ_CHUNK_BYTES: usize = 1 << 20;
/// Retries of transient table errors per replay, shared by all tenants.
const MAX_TABLE_RETRIES: u32 = 8;
const MAX_CONCURRENT_TABLE_LOADS: usize = 16;
/// How long replay waits for one table while the rest of the object store responds.
const TABLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between attempts to replay deferred tenants.
const DEFERRED_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How often replay checks whether flushes have freed memory.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The result of a replay: record counts by outcome, and whether all records could be read.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplayStats {
    replayed: u64,
    /// Already flushed.
    skipped: u64,
    quarantined: u64,
    /// Left in the WAL because the tenant's table is unreadable or unwritable.
    deferred: u64,
    /// See [`Replay::has_lost_records`].
    pub(crate) has_lost_records: bool,
}

/// The table state that determines which of a tenant's records are replayed.
#[derive(Clone, Copy, Debug)]
struct ReplayBounds {
    /// The table's version and flushed LSN.
    table: TableWatermark,
    /// Delete requests accepted up to this Unix second may have been purged from the tenant's list. Records
    /// received up to then cannot be checked against them, and are quarantined.
    delete_horizon: i64,
}

/// Replays the WAL into memory, skipping flushed records and flushing whenever memory fills up. Records of
/// tenants with unusable tables are deferred: they stay in the WAL for [`retry_deferred`].
pub(crate) async fn replay(core: &Arc<Core>, replay: Replay) -> Result<ReplayStats> {
    let started = tokio::time::Instant::now();
    let metrics = &core.metrics.wal;
    metrics.replay_active.set(1);

    let stats = replay_records(core, replay, None).await?;
    let ReplayStats { replayed, skipped, quarantined, deferred, .. } = stats;
    crate::flush::truncate_wal(core).await;

    metrics.replay_active.set(0);
    metrics.replay_seconds.set(started.elapsed().as_secs_f64());

    if replayed + skipped > 0 {
        tracing::info!(replayed, skipped, seconds = started.elapsed().as_secs_f64(), "replayed WAL");
    }
    if quarantined > 0 {
        tracing::error!(
            records = quarantined,
            dir = %core.config.wal.dir.join("quarantine").display(),
            "quarantined WAL entries that are older than an expired delete request; restore them with \
             `skald push --format jsonl`"
        );
    }
    if deferred > 0 {
        let tenants: Vec<_> =
            core.unusable_tables.unreplayed_tenants().iter().map(ToString::to_string).collect();
        tracing::error!(
            records = deferred,
            tenants = tenants.join(", "),
            "deferred WAL replay for tenants with unreadable or unwritable tables; see `skald table check`"
        );
    }
    Ok(stats)
}

/// Periodically retries the replay of deferred tenants until none remain.
pub(crate) async fn retry_deferred(core: Arc<Core>) {
    while !core.unusable_tables.unreplayed_tenants().is_empty() {
        tokio::time::sleep(DEFERRED_RETRY_INTERVAL).await;
        for tenant in core.unusable_tables.unreplayed_tenants() {
            if let Err(error) = retry_tenant(&core, &tenant).await {
                tracing::error!(%tenant, %error, "failed to replay deferred WAL records, will retry");
            }
        }
    }
}

/// Replays a deferred tenant's records if its table has become usable.
async fn retry_tenant(core: &Arc<Core>, tenant: &TenantId) -> Result<()> {
    if core.get_tenant(tenant).is_some_and(|tenant| tenant.lock().is_stalled(core.clock.now())) {
        return Ok(());
    }
    if core.table.watermark(tenant).await.is_err() || core.table.delete_horizon(tenant).await.is_err() {
        return Ok(());
    }

    let Some(wal) = core.wal.get() else { return Ok(()) };
    let stats = replay_records(core, wal.restart_replay()?, Some(tenant)).await?;
    if stats.deferred == 0 {
        core.unusable_tables.mark_replayed(tenant);
        tracing::info!(%tenant, records = stats.replayed, "table is usable again, replayed deferred WAL records");
    }
    Ok(())
}

/// Replays the records of all tenants, or only those of `tenant_filter`.
async fn replay_records(
    core: &Arc<Core>,
    replay: Replay,
    tenant_filter: Option<&TenantId>,
) -> Result<ReplayStats> {
    let mut prefetch = blocking(move || read_chunk(replay));
    let mut pass = ReplayPass { core, tables: TableCache::default(), stats: ReplayStats::default() };

    loop {
        let Chunk { records, rest } =
            prefetch.await.map_err(|e| Error::internal(format!("WAL reader panicked: {e}")))?;
        if records.is_empty() {
            return Ok(ReplayStats { has_lost_records: rest.has_lost_records(), ..pass.stats });
        }
        // Prefetch the next chunk while this one is inserted.
        prefetch = blocking(move || read_chunk(rest));

        let mut records: Vec<Record> = records.into_iter().collect::<Result<_>>()?;
        records.retain(|record| tenant_filter.is_none_or(|id| *id == record.tenant));
        pass.replay_chunk(records).await?;
    }
}

/// The state of one pass over the WAL.
struct ReplayPass<'a> {
    core: &'a Arc<Core>,
    tables: TableCache,
    stats: ReplayStats,
}

/// A record that is neither in the table nor in memory.
struct UnflushedRecord {
    record: Record,
    /// Whether it was received up to the [delete horizon](ReplayBounds::delete_horizon).
    may_be_deleted: bool,
}

impl ReplayPass<'_> {
    async fn replay_chunk(&mut self, records: Vec<Record>) -> Result<()> {
        self.tables.load_missing(self.core, records.iter().map(|record| &record.tenant)).await?;
        let unflushed: Vec<_> =
            records.into_iter().filter_map(|record| self.select_unflushed(record)).collect();

        let decoding = blocking(move || {
            unflushed.into_iter().map(|unflushed| (decode(&unflushed.record), unflushed)).collect()
        });
        let decoded: Vec<_> =
            decoding.await.map_err(|e| Error::internal(format!("WAL decoder panicked: {e}")))?;

        for (batch, UnflushedRecord { record, may_be_deleted }) in decoded {
            match batch? {
                Some(batch) if !may_be_deleted => self.insert_or_defer(record, batch).await,
                batch => {
                    quarantine_record(self.core, record, batch).await?;
                    self.stats.quarantined += 1;
                }
            }
        }
        Ok(())
    }

    /// Returns the record, unless it is skipped or deferred.
    fn select_unflushed(&mut self, record: Record) -> Option<UnflushedRecord> {
        let core = self.core;
        let bounds = match &self.tables.bounds[&record.tenant] {
            Ok(bounds) => bounds,
            Err(reason) => {
                core.unusable_tables.mark_unreplayed(&record.tenant, reason, record.stamp.second);
                self.stats.deferred += 1;
                return None;
            }
        };

        let is_flushed = bounds.table.flushed_lsn.is_some_and(|lsn| record.lsn <= lsn);
        if is_flushed || self.was_inserted(&record) {
            self.stats.skipped += 1;
            return None;
        }

        // Create the tenant only now, so that fully flushed tenants use no memory.
        if core.get_tenant(&record.tenant).is_none() {
            core.apply_watermark(&core.get_or_create_tenant(&record.tenant), bounds.table);
        }
        let may_be_deleted = record.stamp.second <= bounds.delete_horizon;
        Some(UnflushedRecord { record, may_be_deleted })
    }

    /// Returns `true` if an earlier pass got as far as `record` before it deferred the tenant.
    fn was_inserted(&self, record: &Record) -> bool {
        self.core.get_tenant(&record.tenant).is_some_and(|tenant| tenant.lock().has_inserted(record.lsn))
    }

    async fn insert_or_defer(&mut self, record: Record, batch: Batch) {
        // Once a record is deferred, so are the tenant's later ones. Flushing them would advance the watermark
        // past it.
        let inserted = match &self.tables.bounds[&record.tenant] {
            Ok(_) => insert(self.core, &record, batch).await,
            Err(reason) => Err(reason.clone()),
        };

        match inserted {
            Ok(()) => self.stats.replayed += 1,
            Err(reason) => {
                self.core.unusable_tables.mark_unreplayed(&record.tenant, &reason, record.stamp.second);
                self.tables.bounds.insert(record.tenant, Err(reason));
                self.stats.deferred += 1;
            }
        }
    }
}

/// The table state loaded during one replay.
#[derive(Default)]
struct TableCache {
    /// Each tenant's replay bounds, or the error for which its records are deferred.
    bounds: FxHashMap<TenantId, Result<ReplayBounds>>,
    /// Number of loads that failed because the object store was unavailable.
    failures: AtomicU32,
}

impl TableCache {
    /// Concurrently loads the replay bounds of the tenants that are not cached yet.
    ///
    /// # Errors
    /// Fails if the object store was unavailable for every table so far, and still is.
    async fn load_missing(
        &mut self,
        core: &Arc<Core>,
        tenants: impl Iterator<Item = &TenantId>,
    ) -> Result<()> {
        let missing: BTreeSet<&TenantId> =
            tenants.filter(|tenant| !self.bounds.contains_key(*tenant)).collect();
        let mut missing = missing.into_iter().cloned();
        let failures = &self.failures;
        let load = |tenant: TenantId| async move {
            let bounds = load_bounds_or_give_up(core, &tenant, failures).await;
            (tenant, bounds)
        };

        let mut loads: FuturesUnordered<_> =
            missing.by_ref().take(MAX_CONCURRENT_TABLE_LOADS).map(load).collect();
        while let Some((tenant, bounds)) = loads.next().await {
            loads.extend(missing.next().map(load));
            if let Err(error) = &bounds {
                tracing::error!(%tenant, %error, "failed to read table, leaving the tenant's records in the WAL");
            }
            self.bounds.insert(tenant, bounds);
        }

        if let Some((tenant, Err(error))) = self.bounds.iter().next()
            && self.all_unavailable()
            && !core.table.is_reachable().await
        {
            let context = format!("failed to replay WAL: cannot read table of tenant {tenant}");
            return Err(error.clone().context(&context));
        }
        Ok(())
    }

    fn all_unavailable(&self) -> bool {
        self.bounds.values().all(|bounds| matches!(bounds, Err(error) if error.kind == Kind::Unavailable))
    }
}

/// Calls [`load_bounds_with_retries`], but gives up after [`TABLE_TIMEOUT`] if the object store is reachable.
/// The fault then lies with this one table, which must not delay the other tenants.
async fn load_bounds_or_give_up(
    core: &Arc<Core>,
    tenant: &TenantId,
    failures: &AtomicU32,
) -> Result<ReplayBounds> {
    let table_timed_out = async {
        loop {
            tokio::time::sleep(TABLE_TIMEOUT).await;
            if core.table.is_reachable().await {
                break;
            }
        }
    };

    tokio::select! {
        biased;
        loaded = load_bounds_with_retries(core, tenant, failures) => loaded,
        () = table_timed_out => Err(Error::unavailable(format!("it was not read within {TABLE_TIMEOUT:?}"))),
    }
}

/// Calls [`load_bounds`], retrying with backoff while the object store is unavailable.
async fn load_bounds_with_retries(
    core: &Arc<Core>,
    tenant: &TenantId,
    failures: &AtomicU32,
) -> Result<ReplayBounds> {
    loop {
        match load_bounds(core, tenant).await {
            Err(error) if error.kind == Kind::Unavailable => {
                let failures = failures.fetch_add(1, Ordering::Relaxed) + 1;
                if failures > MAX_TABLE_RETRIES {
                    return Err(error);
                }

                let delay = backoff(&core.config).delay(failures);
                tracing::warn!(%tenant, %error, ?delay, "failed to read table for WAL replay, retrying");
                tokio::time::sleep(delay).await;
            }
            outcome => return outcome,
        }
    }
}

/// Loads a tenant's replay bounds and reports its flushed LSN to the WAL.
async fn load_bounds(core: &Arc<Core>, id: &TenantId) -> Result<ReplayBounds> {
    let mut table = core.table.watermark(id).await?;

    // A persisted watermark is valid only if the table has not been rolled back below its version.
    if core.is_replicated()
        && let Some(wal) = core.wal.get()
        && let Some(watermark) = wal.recovered_watermark(id)
        && watermark.version <= table.version
    {
        // The table's flushed LSN does not account for records that other replicas flushed.
        table.flushed_lsn = table.flushed_lsn.max(Some(watermark.lsn));
    }

    let delete_horizon = core.table.delete_horizon(id).await?;
    if let Some(lsn) = table.flushed_lsn {
        core.wal.mark_flushed(id, WalWatermark { lsn, version: table.version });
    }
    Ok(ReplayBounds { table, delete_horizon })
}

/// Quarantines a record instead of replaying it. The record also stays in the WAL until a newer record of the
/// tenant is flushed. `batch` is `None` if the record cannot be decoded.
async fn quarantine_record(core: &Arc<Core>, record: Record, batch: Option<Batch>) -> Result<()> {
    let dir = core.config.wal.dir.clone();
    let Record { lsn, tenant, batch: encoded, .. } = record;
    let context = format!("failed to quarantine record {lsn} of tenant {tenant}");

    let written = blocking(move || match batch {
        Some(batch) => quarantine::write_entries(&dir, &tenant, lsn, &batch),
        None => {
            let path = quarantine::write_raw_record(&dir, &tenant, lsn, &encoded)?;
            tracing::error!(%tenant, lsn, path = %path.display(), "quarantined undecodable WAL record");
            Ok(path)
        }
    });
    let written = written.await.map_err(|e| Error::internal(format!("{context}: {e}")))?;
    written.map_err(|e| Error::internal(format!("{context}: {e}")))?;
    Ok(())
}

/// Consecutive records, and the reader of those that follow.
struct Chunk {
    records: Vec<Result<Record>>,
    rest: Replay,
}

/// Reads about [`READ_CHUNK_BYTES`] of records, stopping at the first error. Returns no records at the end of
/// the WAL.
fn read_chunk(mut replay: Replay) -> Chunk {
    let mut records = Vec::new();
    let mut bytes = 0;
    while bytes < READ_CHUNK_BYTES {
        match replay.read_next() {
            Ok(None) => break,
            Ok(Some(record)) => {
                let compressed = CompressedBatch::from_bytes(record.batch.clone());
                bytes += compressed.map_or(record.batch.len(), |batch| batch.size().bytes).max(1);
                records.push(Ok(record));
            }
            Err(e) => {
                records.push(Err(e.into()));
                break;
            }
        }
    }
    Chunk { records, rest: replay }
}

/// Decodes a record's batch. Returns `None` if it is malformed despite a valid checksum.
///
/// # Errors
/// Fails if the batch has an unknown version. Another build can replay it, so it must not be quarantined.
fn decode(record: &Record) -> Result<Option<Batch>> {
    let decoded = if record.batch.first() == Some(&batch::VERSION) {
        // Earlier builds did not compress the batch as a whole.
        Batch::decode(&record.batch, &decompress)
    } else {
        CompressedBatch::from_bytes(record.batch.clone()).and_then(|batch| batch.decompress())
    };
    match decoded {
        Err(error @ DecodeError::Unknown(_)) => Err(Error::internal(format!(
            "write-ahead log: record {}: {error}; flush it with the build that wrote it",
            record.lsn
        ))),
        decoded => Ok(decoded.ok()),
    }
}

/// Decompresses a raw Snappy block. Returns `None` unless it decompresses to exactly `len` bytes.
fn decompress(block: &[u8], len: usize) -> Option<Vec<u8>> {
    // Check the length before allocating.
    if snap::raw::decompress_len(block).ok()? != len {
        return None;
    }
    snap::raw::Decoder::new().decompress_vec(block).ok()
}

/// Inserts a record into memory. Flushes all tenants if the replay memory ceiling is exceeded.
///
/// # Errors
/// Fails if the record must be deferred.
async fn insert(core: &Arc<Core>, record: &Record, batch: Batch) -> Result<()> {
    // Clamp the cost, so that replay succeeds even if the budget was lowered after the record was written.
    let bytes = memory_cost(batch.size()).min(core.memory.total());

    let threshold = core.config.replay_threshold_bytes();
    // Usage stays above the threshold until a flush finishes. Without a minimum size, every record until then
    // would become a memtable, and thus a commit, of its own.
    let min_flush_bytes = threshold / 8;
    if core.memory.used() + bytes > threshold && active_bytes(core) >= min_flush_bytes {
        flush_all(core);
    }

    let reservation = reserve_memory(core, &core.get_or_create_tenant(&record.tenant), bytes).await?;
    core.insert_replayed(&record.tenant, batch, record.lsn, record.stamp, reservation);
    Ok(())
}

/// Waits until flushes have made room for `bytes`. A tenant that awaits a flush leaves the last eighth of the
/// budget to the others, because that flush may yet stall.
///
/// # Errors
/// Fails if the flushes that it waits for are stalled.
async fn reserve_memory(core: &Core, tenant: &Arc<Tenant>, bytes: usize) -> Result<Reservation> {
    let mut has_sealed = false;
    loop {
        let must_leave_reserve = core.is_memory_low_after(bytes) && awaits_flush(tenant);
        if !must_leave_reserve && let Some(reservation) = core.memory.try_reserve(bytes) {
            return Ok(reservation);
        }

        // Seal once, and again only when no flush is left to wait for. A deferred replay runs while pushes
        // arrive, so sealing on every poll would turn each of those pushes into a block of its own.
        if !has_sealed || !core.all_tenants().iter().any(|tenant| awaits_flush(tenant)) {
            flush_all(core);
            has_sealed = true;
        }

        // Wait for the tenant's own flush if it has one, and otherwise for the flushes of all tenants.
        let mut awaited = if awaits_flush(tenant) { vec![tenant.clone()] } else { core.all_tenants() };
        awaited.retain(|tenant| awaits_flush(tenant));
        // Housekeeping starts after replay, so nothing else resumes a flush that failed or that waits for
        // another replica.
        for tenant in &awaited {
            tenant.lock().sealed.expedite();
            core.schedule_flush(tenant);
        }

        let now = core.clock.now();
        if !awaited.is_empty() && awaited.iter().all(|tenant| tenant.lock().is_stalled(now)) {
            return Err(Error::limit(
                "its write-ahead log does not fit into memory (setting ingester.memory_budget), and flushes are \
                 stalled; replay resumes when they succeed",
                DEFERRED_RETRY_INTERVAL,
            ));
        }
        tokio::time::sleep(MEMORY_POLL_INTERVAL).await;
    }
}

fn awaits_flush(tenant: &Tenant) -> bool {
    tenant.lock().sealed.bytes() > 0
}

fn active_bytes(core: &Core) -> usize {
    core.all_tenants().iter().map(|tenant| tenant.lock().active_bytes()).sum()
}

fn flush_all(core: &Core) {
    for tenant in core.all_tenants() {
        core.seal_and_schedule(&tenant, SealReason::Replay);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decompress_rejects_length_mismatch() {
        let block = snap::raw::Encoder::new().compress_vec(b"hello").unwrap();
        assert_eq!(decompress(&block, 5).as_deref(), Some(&b"hello"[..]));
        assert_eq!(decompress(&block, 6), None);
        assert_eq!(decompress(b"\xff\xff\xff\xff\x7f", 5), None);
    }
}
