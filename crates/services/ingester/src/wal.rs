//! Write-ahead log (WAL): makes pushes durable before they are acknowledged.
//!
//! All tenants share one WAL. A single thread appends records to numbered segment files
//! (`00000000000000000007.wal`) using group commit: it writes all queued records and syncs once. A segment
//! file is deleted when all of its records are flushed.
//!
//! A record is *flushed* once it is committed to its tenant's Delta table. Until then, it *pins* its segment
//! file. A tenant's *watermark* is the position up to which all of its records are flushed.
//!
//! Each record has a strictly increasing log sequence number (LSN). Every [`Wal::open`] starts a new *term*,
//! a range of 2^40 LSNs above all earlier ones. An LSN is therefore never reused, even if a power failure
//! truncated the WAL.
//!
//! LSNs are assigned in [`Wal::append`] order. A caller that appends and updates its memory under one lock
//! keeps both in the same order.

mod end;
mod error;
mod files;
mod format;
mod replay;
mod watermarks;
mod writer;

#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skald_model::{PushStamp, TenantId};
use skald_rpc::batch::CompressedBatch;
use skald_runtime::Deterministic;
use skald_runtime::memory::{MemoryBudget, Reservation};
use tokio::sync::oneshot;

use crate::metrics::WalMetrics;
use files::SegmentFiles;
use format::FileHeader;
use writer::{FileFactory, WriteQueue, WriteRequest, Writer};

pub use error::{Corruption, Error, Operation, Result};
pub use replay::{Record, Replay, count_unflushed};
pub use watermarks::WalWatermark;

/// A log sequence number: identifies and orders the records of one WAL.
pub type Lsn = u64;

/// Large enough that a process never exhausts its term.
const LSNS_PER_TERM: u64 = 1 << 40;
/// An upper bound on the number of records in a segment file.
const MAX_RECORDS_PER_FILE: u64 = 1 << 32;

/// How replay handles corruption other than a torn tail.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CorruptAction {
    /// Fail startup with an error that names the file and offset.
    #[default]
    Refuse,
    /// Resume at the next valid record. The corrupt records are lost; each corruption is counted and logged.
    Skip,
}

skald_config::with_defaults! {
    /// WAL configuration (`ingester.wal`).
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct WalConfig {
        /// Enable the write-ahead log. Without it, a crash loses all unflushed entries.
        pub enabled: bool = true,
        /// WAL directory. Ingesters cannot share one.
        ///
        /// Default: `wal` under `path_prefix`.
        pub dir: PathBuf = "data/wal".into(),
        /// Sync the WAL to disk before acknowledging a push. If `false`, acknowledged entries survive a process crash but
        /// not a power failure.
        pub fsync: bool = true,
        /// Size of a WAL segment file. Smaller files can be deleted sooner.
        ///
        /// Only for tests.
        #[serde(with = "skald_config::units::bytes")]
        pub segment_bytes: u64 = 64 << 20,
        /// Memory budget for pushes queued for the WAL writer.
        #[serde(with = "skald_config::units::bytes")]
        pub queue_bytes: u64 = 16 << 20,
        /// WAL size above which the tenants that pin the oldest segment files are flushed early. When the WAL exceeds it by
        /// `ingester.memory_budget`, pushes of tenants that cannot flush fail with 429.
        #[serde(with = "skald_config::units::bytes")]
        pub size_target_bytes: u64 = 1 << 30,
        /// Action on corruption that a crash cannot explain: `refuse` fails startup, `skip` discards the corrupt records.
        pub corrupt_action: CorruptAction = CorruptAction::Refuse,
        /// Flush all entries before exiting. If `false`, they are lost unless the next start finds the WAL.
        pub flush_on_shutdown: bool = true,
        /// Memory usage at which the ingester flushes during WAL replay. At most three quarters of `memory_budget`.
        #[serde(with = "skald_config::units::bytes")]
        pub replay_memory_ceiling: u64 = 4 << 30,
    }
}

/// An open WAL. Dropping it stops the writer without waiting; [`Wal::close`] waits.
pub struct Wal {
    queue: Arc<WriteQueue>,
    files: Arc<SegmentFiles>,
    metrics: WalMetrics,
    /// Limits the total size of queued records.
    queue_memory: MemoryBudget,
    writer_mode: Mutex<WriterMode>,
    /// Whether the writer was started as [`WriterMode::Inline`]. Saves appends from locking `writer_mode`.
    writes_inline: bool,
    /// Sequence number of the first segment file that this process created.
    first_sequence: u64,
    first_lsn: Lsn,
}

/// Where the WAL writer runs.
enum WriterMode {
    /// On a dedicated thread.
    Thread(JoinHandle<()>),
    /// Inside each append, because deterministic simulation allows no extra threads.
    Inline(Box<Writer>),
    Closed,
}

impl WriterMode {
    fn start(writer: Writer) -> std::io::Result<Self> {
        if Deterministic::is_enabled() {
            return Ok(Self::Inline(Box::new(writer)));
        }

        #[expect(clippy::disallowed_methods, reason = "the WAL owns this thread and joins it on close")]
        let thread = std::thread::Builder::new().name("skald-wal".into()).spawn(move || writer.run())?;
        Ok(Self::Thread(thread))
    }
}

/// A push encoded as a WAL record payload. Encoding and checksumming happen outside all locks.
#[derive(Debug)]
pub struct EncodedRecord {
    /// The tenant, and the push's ID and receive time.
    prefix: Vec<u8>,
    /// The [compressed batch](CompressedBatch::bytes).
    batch: Bytes,
    /// CRC-32 of `prefix` and `batch`.
    crc: u32,
}

/// A handle for awaiting a record's durability.
#[derive(Debug)]
pub struct Ack {
    receiver: oneshot::Receiver<skald_model::Result<()>>,
    outcome: WriteOutcome,
}

/// A non-blocking view of whether a record's write succeeded. Outcomes resolve in LSN order.
#[derive(Clone, Debug, Default)]
pub struct WriteOutcome(Arc<OnceLock<bool>>);

impl EncodedRecord {
    /// Creates the record of `batch` without copying it.
    ///
    /// # Errors
    /// Returns [`Error::TooLarge`] if the payload exceeds 512 MiB.
    pub fn new(tenant: &TenantId, stamp: &PushStamp, batch: &CompressedBatch) -> Result<Self> {
        let batch = batch.bytes().clone();
        let prefix = format::encode_prefix(tenant, stamp);
        let len = prefix.len() + batch.len();
        if len > format::MAX_PAYLOAD_LEN {
            return Err(Error::TooLarge { len, max: format::MAX_PAYLOAD_LEN });
        }

        let mut crc = crc32fast::Hasher::new();
        crc.update(&prefix);
        crc.update(&batch);
        Ok(Self { prefix, batch, crc: crc.finalize() })
    }

    /// Returns the payload size in bytes.
    pub fn payload_len(&self) -> usize {
        self.prefix.len() + self.batch.len()
    }
}

impl Ack {
    /// Waits until the record is written and, if [`WalConfig::fsync`] is set, synced.
    ///
    /// # Errors
    /// Fails if the write fails or the WAL is closed first.
    #[tracing::instrument(name = "Wal::append", level = "trace", skip_all)]
    pub async fn wait(self) -> skald_model::Result<()> {
        self.receiver.await.unwrap_or_else(|_| Err(Error::Closed.into()))
    }

    /// Returns a non-blocking view of the write's outcome.
    pub fn outcome(&self) -> WriteOutcome {
        self.outcome.clone()
    }
}

impl WriteOutcome {
    /// Returns an already successful outcome, for use when the WAL is disabled.
    pub(crate) fn logged() -> Self {
        Self(Arc::new(OnceLock::from(true)))
    }

    /// Returns whether the write succeeded, or `None` while it is in flight.
    pub fn is_logged(&self) -> Option<bool> {
        self.0.get().copied()
    }

    fn set(&self, is_logged: bool) {
        // The outcome is set only once.
        let _ = self.0.set(is_logged);
    }
}

impl Wal {
    /// Opens the WAL in `config.dir` for appending, and returns a reader of earlier processes' records.
    ///
    /// Do not append until the replay has finished. A crash can leave a torn tail in the last file with
    /// records, and replay must truncate it before a later file has records. Otherwise the next startup would
    /// report it as corruption.
    ///
    /// # Errors
    /// Fails if the directory cannot be read, or a new segment file or the writer thread cannot be created.
    pub fn open(config: &WalConfig, metrics: &WalMetrics) -> Result<(Self, Replay)> {
        Self::open_with(config, metrics, writer::disk_file_factory())
    }

    fn open_with(config: &WalConfig, metrics: &WalMetrics, factory: FileFactory) -> Result<(Self, Replay)> {
        skald_runtime::create_dir_durably(&config.dir)
            .map_err(|e| Error::io(Operation::Create, &config.dir, e))?;
        let files = Arc::new(SegmentFiles::new(&config.dir));
        let replay = Replay::new(&files, config.corrupt_action, metrics)?;
        let first_lsn = next_term(replay.headers(), files.max_recovered_lsn());
        let queue = Arc::new(WriteQueue::new(first_lsn));

        let last_sequence = replay.last_sequence().max(files.recovered_last_sequence());
        let sequence = last_sequence.unwrap_or(0) + 1;

        let writer = Writer::new(config, sequence, factory, &files, metrics, &queue)?;
        let writer_mode =
            WriterMode::start(writer).map_err(|e| Error::io(Operation::SpawnWriter, &config.dir, e))?;

        let wal = Self {
            queue,
            files,
            metrics: metrics.clone(),
            queue_memory: MemoryBudget::new(config.queue_bytes.max(1) as usize),
            writer_mode: Mutex::new(writer_mode),
            writes_inline: Deterministic::is_enabled(),
            first_sequence: sequence,
            first_lsn,
        };
        Ok((wal, replay))
    }

    /// Returns the LSN of the first record that this process appends.
    pub fn first_lsn(&self) -> Lsn {
        self.first_lsn
    }

    /// Requests a new segment file unless the current one is empty, so that flushed records can be deleted.
    pub fn rotate(&self) {
        self.queue.request_rotation();
        self.write_if_inline();
    }

    fn write_if_inline(&self) {
        if self.writes_inline
            && let WriterMode::Inline(writer) = &mut *self.writer_mode.lock()
        {
            writer.write_queued();
        }
    }

    /// Returns a new reader of the records left by earlier processes, omitting files that were deleted since.
    ///
    /// # Errors
    /// Fails if the segment files cannot be listed.
    pub fn restart_replay(&self) -> Result<Replay> {
        Replay::restart(&self.files, self.first_sequence, &self.metrics)
    }

    /// Reserves queue capacity for `record`, applying backpressure while the queue is full. A cancelled
    /// caller loses its position among the waiters.
    pub async fn reserve(&self, record: &EncodedRecord) -> Reservation {
        self.queue_memory.reserve_clamped(record.payload_len()).await
    }

    /// Assigns the record an LSN and queues it for writing. Does not block.
    ///
    /// # Errors
    /// Fails if the WAL is closed or an earlier write has failed.
    pub fn append(
        &self,
        tenant: &TenantId,
        record: EncodedRecord,
        reservation: Reservation,
    ) -> Result<(Lsn, Ack)> {
        let (ack, receiver) = oneshot::channel();
        let outcome = WriteOutcome::default();
        let handle = Ack { receiver, outcome: outcome.clone() };

        let lsn = self.queue.push(|lsn| WriteRequest {
            lsn,
            tenant: tenant.clone(),
            record,
            ack,
            outcome,
            reservation,
        })?;
        self.write_if_inline();
        Ok((lsn, handle))
    }

    /// Records that `tenant` is flushed up to `watermark`, which unpins its segment files up to that LSN.
    pub fn mark_flushed(&self, tenant: &TenantId, watermark: WalWatermark) {
        self.files.mark_flushed(tenant, watermark);
    }

    /// Returns the watermark that an earlier process persisted for `tenant`. It is valid only if the table is
    /// at the watermark's version or later.
    pub fn recovered_watermark(&self, tenant: &TenantId) -> Option<WalWatermark> {
        self.files.recovered_watermark(tenant)
    }

    /// Deletes fully flushed segment files and returns their count. Also persists the flush watermarks, so
    /// that the next startup skips the flushed records in the remaining files. Performs blocking I/O.
    ///
    /// # Errors
    /// Fails if a file cannot be deleted or the watermarks cannot be written.
    pub fn remove_flushed(&self) -> Result<usize> {
        let removed = self.files.remove_unpinned(&self.metrics)?;
        self.files.persist_watermarks()?;
        Ok(removed)
    }

    /// Returns the WAL's size on disk in bytes.
    pub fn bytes(&self) -> u64 {
        self.files.bytes()
    }

    /// Returns the tenants to flush in order to shrink the WAL to `max_bytes`: those that pin the oldest
    /// segment files.
    pub fn tenants_pinning_excess(&self, max_bytes: u64) -> Vec<TenantId> {
        self.files.tenants_pinning_excess(max_bytes)
    }

    /// Returns the segment files.
    pub(crate) fn files(&self) -> &SegmentFiles {
        &self.files
    }

    /// Returns the failure reason if the WAL has failed and rejects writes.
    pub fn failure(&self) -> Option<String> {
        self.queue.failure()
    }

    /// Writes and syncs the queued records, then stops the writer and waits for it. Later appends fail.
    pub fn close(&self) {
        // Callers blocked in `reserve` wake up as the queue drains, and their append then fails.
        self.queue.close();
        match std::mem::replace(&mut *self.writer_mode.lock(), WriterMode::Closed) {
            WriterMode::Thread(thread) => {
                if thread.join().is_err() {
                    tracing::error!("WAL writer panicked");
                }
            }
            WriterMode::Inline(mut writer) => writer.finish(),
            WriterMode::Closed => return,
        }

        if let Err(error) = self.files.persist_watermarks() {
            tracing::warn!(%error, "failed to persist WAL watermarks");
        }
    }
}

impl Drop for Wal {
    fn drop(&mut self) {
        self.queue.close();
    }
}

/// Returns the table version of each tenant's last flush, according to the watermarks persisted in `dir`.
pub fn flushed_versions(dir: &std::path::Path) -> Vec<(TenantId, i64)> {
    let watermarks = watermarks::read(dir).flushed.into_iter();
    watermarks.map(|(tenant, watermark)| (tenant, watermark.version)).collect()
}

/// Returns `true` if `dir` contains WAL segment files.
///
/// # Errors
/// Fails if the directory exists but cannot be listed.
pub fn has_files(dir: &std::path::Path) -> Result<bool> {
    Ok(dir.exists() && !files::list(dir)?.is_empty())
}

/// Returns the first LSN of the next term. It exceeds every LSN in the segment files, and also `flushed_lsn`
/// in case the files were lost. Each file with an unreadable header may have started a term, so one term is
/// skipped for it.
fn next_term(headers: &[Option<FileHeader>], flushed_lsn: Lsn) -> Lsn {
    let highest_lsn = headers.iter().flatten().map(|header| header.first_lsn).fold(flushed_lsn, Lsn::max);
    // A header holds only the first LSN of its file, and the later records may lie in the next term.
    let highest_term = highest_lsn.saturating_add(MAX_RECORDS_PER_FILE) / LSNS_PER_TERM;

    let unreadable = headers.iter().filter(|header| header.is_none()).count() as u64;
    (highest_term + unreadable + 1) * LSNS_PER_TERM
}
