//! Brings the entries of the log back into memory when the ingester starts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use rustc_hash::FxHashMap;
use skald_model::{Batch, Error, Kind, Result, TenantId};
use skald_runtime::{CancellationToken, blocking};

use crate::core::Core;
use crate::flush::backoff;
use crate::quarantine;
use crate::segment::memory_cost;
use crate::table::TableCoverage;
use crate::tenant::SealReason;
use crate::wal::{Mark, Record, Replay};

/// The bytes of records that are read at a time.
const READ_BYTES: usize = 1 << 20;
/// The number of looks at tables that may fail for a moment while the log is replayed.
const LOOK_TRIES: u32 = 8;
/// The number of tables that the replay looks at at a time.
const LOOKS_AT_ONCE: usize = 16;
/// The pause before the replay looks again at tables that could not be read.
const LOOK_AGAIN_AFTER: Duration = Duration::from_secs(10);
/// The time after which a wait for memory is logged.
const PATIENCE: Duration = Duration::from_secs(10);

/// The number of records by what became of them.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    replayed: u64,
    /// The table has them.
    skipped: u64,
    laid_aside: u64,
    /// They stay in the log, because their tables can't be read.
    held_back: u64,
}

/// The facts about a tenant's table that decide which records are replayed.
#[derive(Clone, Copy, Debug)]
struct ReplayLimits {
    /// The records that the table has.
    table: TableCoverage,
    /// Delete requests up to this second may have been forgotten.
    forgotten: i64,
}

/// Replays the log. Records that the table has are left out. The others go to memory, and from there to the table as
/// soon as memory is full. Those of tenants whose tables can't be read stay in the log.
pub(crate) async fn replay(core: &Arc<Core>, replay: Replay) -> Result<()> {
    let started = tokio::time::Instant::now();
    let metrics = &core.metrics.wal;
    metrics.replay_active.set(1);
    let Counts { replayed, skipped, laid_aside, held_back } = bring_back(core, replay, None).await?;
    crate::flush::remove_covered(core).await;
    metrics.recovered_records.inc_by(replayed);
    metrics.replay_active.set(0);
    metrics.replay_seconds.set(started.elapsed().as_secs_f64());
    if replayed + skipped > 0 {
        tracing::info!(replayed, skipped, seconds = started.elapsed().as_secs_f64(), "replayed the log");
    }
    if laid_aside > 0 {
        tracing::error!(
            records = laid_aside,
            folder = %core.config.wal.dir.join("quarantine").display(),
            "the log holds entries so old that requests to delete them may have been forgotten; they were laid aside \
             and can be pushed again (skald push --format jsonl)"
        );
    }
    if held_back > 0 {
        let tenants: Vec<_> = core.unusable.held_back().iter().map(ToString::to_string).collect();
        tracing::error!(
            records = held_back,
            tenants = tenants.join(", "),
            "entries stay in the log, because the tables of their tenants can't be read; see `skald table check`"
        );
    }
    Ok(())
}

/// Tries again and again to bring back what the replay has left in the log, until nothing is left there.
pub(crate) async fn keep_trying(core: Arc<Core>, token: CancellationToken) {
    while !core.unusable.held_back().is_empty() {
        tokio::select! {
            biased;
            () = token.cancelled() => return,
            () = tokio::time::sleep(LOOK_AGAIN_AFTER) => {}
        }
        for tenant in core.unusable.held_back() {
            let tried = tokio::select! {
                biased;
                () = token.cancelled() => return,
                tried = try_again(&core, &tenant) => tried,
            };
            if let Err(error) = tried {
                tracing::error!(%tenant, %error, "failed to bring entries back from the log; the next start tries again");
                return;
            }
        }
    }
}

/// Brings the records of a tenant back if its table can be read by now.
async fn try_again(core: &Arc<Core>, tenant: &TenantId) -> Result<()> {
    if core.table.coverage(tenant).await.is_err() || core.table.forgotten(tenant).await.is_err() {
        return Ok(());
    }
    let Some(wal) = core.log.wal() else { return Ok(()) };
    let counts = bring_back(core, wal.replay_again()?, Some(tenant)).await?;
    if counts.held_back == 0 {
        core.unusable.release(tenant);
        tracing::info!(%tenant, records = counts.replayed, "the table can be read again; the entries of the log are back");
    }
    Ok(())
}

/// Brings records back, those of one tenant or of all.
async fn bring_back(core: &Arc<Core>, replay: Replay, only: Option<&TenantId>) -> Result<Counts> {
    let mut reading = blocking(move || read(replay));
    let mut tables = Tables::default();
    let mut counts = Counts::default();
    loop {
        let read_ahead = reading.await;
        let (replay, records) =
            read_ahead.map_err(|e| Error::internal(format!("the reader of the log panicked: {e}")))?;
        if records.is_empty() {
            return Ok(counts);
        }
        // The next records are read while these are brought in.
        reading = blocking(move || read(replay));
        let mut records: Vec<Record> = records.into_iter().collect::<Result<_>>()?;
        records.retain(|record| only.is_none_or(|only| *only == record.tenant));
        tables.look_at(core, records.iter().map(|r| &r.tenant)).await?;
        let mut wanted = Vec::with_capacity(records.len());
        for record in records {
            match &tables.known[&record.tenant] {
                Err(reason) => {
                    core.unusable.hold_back(&record.tenant, reason, record.stamp.second);
                    counts.held_back += 1;
                }
                Ok(limits) if limits.table.covered.is_some_and(|lsn| record.lsn <= lsn) => {
                    counts.skipped += 1;
                }
                Ok(limits) => {
                    // Tenants of which the table has everything take no memory.
                    if core.known(&record.tenant).is_none() {
                        core.settle(&core.tenant(&record.tenant), limits.table);
                    }
                    wanted.push((record.stamp.second <= limits.forgotten, record));
                }
            }
        }
        let decoding = blocking(move || wanted.into_iter().map(|(old, r)| (old, decode(&r), r)).collect());
        let decoded: Vec<_> =
            decoding.await.map_err(|e| Error::internal(format!("decoding the log panicked: {e}")))?;
        for (is_forgotten, batch, record) in decoded {
            match batch {
                Some(batch) if !is_forgotten => {
                    insert(core, record, batch).await;
                    counts.replayed += 1;
                }
                batch => {
                    lay_aside(core, record, batch).await?;
                    counts.laid_aside += 1;
                }
            }
        }
    }
}

/// The tables that a replay has looked at.
#[derive(Default)]
struct Tables {
    /// For each tenant the records that its table has already, or the reason why the table can't be read.
    known: FxHashMap<TenantId, Result<ReplayLimits>>,
    /// The number of looks that failed because the store was away.
    failures: Arc<AtomicU32>,
}

impl Tables {
    /// Looks at the tables of the tenants that are not known yet, several at a time.
    ///
    /// # Errors
    /// If no table can be read at all.
    async fn look_at(&mut self, core: &Arc<Core>, tenants: impl Iterator<Item = &TenantId>) -> Result<()> {
        let unknown: BTreeSet<&TenantId> = tenants.filter(|t| !self.known.contains_key(*t)).collect();
        let mut unknown = unknown.into_iter().cloned();
        let failures = self.failures.clone();
        let look = |tenant| look_patiently(core.clone(), tenant, failures.clone());
        let mut looks: FuturesUnordered<_> = unknown.by_ref().take(LOOKS_AT_ONCE).map(look).collect();
        while let Some((tenant, limits)) = looks.next().await {
            looks.extend(unknown.next().map(look));
            if let Err(error) = &limits {
                tracing::error!(%tenant, %error, "the table can't be read; its tenant's entries stay in the log");
            }
            self.known.insert(tenant, limits);
        }
        let is_away = |limits: &Result<_>| limits.as_ref().is_err_and(|e| e.kind == Kind::Unavailable);
        match self.known.iter().next() {
            Some((tenant, Err(error))) if self.known.values().all(is_away) => {
                let context = format!("failed to replay the log: the table of tenant {tenant}");
                Err(error.clone().context(&context))
            }
            _ => Ok(()),
        }
    }
}

/// Looks at a table. A store that is away for a moment does no harm.
async fn look_patiently(
    core: Arc<Core>,
    tenant: TenantId,
    failures: Arc<AtomicU32>,
) -> (TenantId, Result<ReplayLimits>) {
    loop {
        match look(&core, &tenant).await {
            Err(error) if error.kind == Kind::Unavailable => {
                let failures = failures.fetch_add(1, Ordering::Relaxed) + 1;
                if failures > LOOK_TRIES {
                    return (tenant, Err(error));
                }
                let pause = backoff(&core.config).pause(failures);
                tracing::warn!(%tenant, %error, ?pause, "the table can't be read yet; the replay waits for it");
                tokio::time::sleep(pause).await;
            }
            outcome => return (tenant, outcome),
        }
    }
}

/// Looks at a table once, and notes what it has.
async fn look(core: &Arc<Core>, id: &TenantId) -> Result<ReplayLimits> {
    let mut table = core.table.coverage(id).await?;
    // A mark holds only if the table still has its version.
    let mark =
        core.log.wal().and_then(|wal| wal.earlier_mark(id)).filter(|mark| mark.version <= table.version);
    if let Some(mark) = mark.filter(|_| core.is_replicated()) {
        // The table does not count the blocks of other replicas as this ingester's.
        table.covered = table.covered.max(Some(mark.lsn));
    }
    let forgotten = core.table.forgotten(id).await?;
    if let Some(lsn) = table.covered {
        core.log.cover(id, Mark { lsn, version: table.version });
    }
    Ok(ReplayLimits { table, forgotten })
}

/// Sets a record aside instead of bringing it back. It stays in the log as well, until the table has something newer of
/// the tenant. `batch` is `None` if the record can't be decoded.
async fn lay_aside(core: &Arc<Core>, record: Record, batch: Option<Batch>) -> Result<()> {
    let (dir, Record { lsn, tenant, batch: encoded, .. }) = (core.config.wal.dir.clone(), record);
    let named = format!("failed to lay record {lsn} of tenant {tenant} aside");
    let written = blocking(move || match batch {
        Some(batch) => quarantine::lay_aside(&dir, &tenant, lsn, &batch),
        None => {
            let path = quarantine::lay_encoded_aside(&dir, &tenant, lsn, &encoded)?;
            tracing::error!(%tenant, lsn, path = %path.display(), "a record of the log can't be decoded");
            Ok(path)
        }
    });
    let written = written.await.map_err(|e| Error::internal(format!("{named}: {e}")))?;
    written.map(drop).map_err(|e| Error::internal(format!("{named}: {e}")))
}

/// Reads some records. Returns none at the end of the log, and nothing after an error.
fn read(mut replay: Replay) -> (Replay, Vec<Result<Record>>) {
    let (mut records, mut bytes) = (Vec::new(), 0);
    while bytes < READ_BYTES {
        let next = match replay.read_next() {
            Ok(None) => break,
            Ok(Some(record)) => {
                bytes += record.batch.len().max(1);
                Ok(record)
            }
            Err(e) => Err(e.into()),
        };
        let has_failed = next.is_err();
        records.push(next);
        if has_failed {
            break;
        }
    }
    (replay, records)
}

/// Decodes the batch of a record, whose checksum is right. Returns `None` if that is not possible.
fn decode(record: &Record) -> Option<Batch> {
    Batch::decode(&record.batch, &decompress).ok()
}

/// Decompresses a raw snappy block. Returns `None` if it does not give `len` bytes.
pub(crate) fn decompress(block: &[u8], len: usize) -> Option<Vec<u8>> {
    // The length is checked before memory is taken for it.
    if snap::raw::decompress_len(block).ok()? != len {
        return None;
    }
    snap::raw::Decoder::new().decompress_vec(block).ok()
}

/// Puts a record into memory. Flushes all tenants when there is too much in it.
async fn insert(core: &Arc<Core>, record: Record, mut batch: Batch) {
    batch.entries.compressed = None;
    // The log must be readable even if the budget has been made smaller since.
    let bytes = memory_cost(&batch).min(core.memory.total());
    if core.memory.used() + bytes > core.config.replay_bytes() {
        for tenant in core.all() {
            core.seal_and_schedule(&tenant, SealReason::Replay);
        }
    }
    let reservation = loop {
        if let Some(reservation) = core.memory.reserve(bytes, PATIENCE).await {
            break reservation;
        }
        let failing = core.all().into_iter().find_map(|t| t.progress().borrow().error.clone());
        tracing::warn!(error = failing.map(|e| e.message), "the replay waits for flushes to free memory");
    };
    // The rest of the record is dropped here, except the buffer that the batch may share.
    let Record { lsn, tenant, stamp, batch: _encoded } = record;
    core.replay(&tenant, batch, lsn, stamp, reservation);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_of_another_length_are_not_decompressed() {
        let block = snap::raw::Encoder::new().compress_vec(b"hello").unwrap();
        assert_eq!(decompress(&block, 5).as_deref(), Some(&b"hello"[..]));
        assert_eq!(decompress(&block, 6), None);
        assert_eq!(decompress(b"\xff\xff\xff\xff\x7f", 5), None);
    }
}
