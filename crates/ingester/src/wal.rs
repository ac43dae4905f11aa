//! The write-ahead log, which makes an acknowledgement durable.
//!
//! One log serves all tenants. One thread writes the records to one file after another (`00000000000000000007.wal`); it
//! writes all that wait and syncs once for them. Each record has a log sequence number (LSN). LSNs only grow, and every
//! opening of the log begins a new *term*, far above the last. So an LSN is never used twice, even if a power failure
//! took the end of the log away. A file is deleted when the table has all records in it.
//!
//! The order of LSNs is the order of [`Wal::append`], so a caller that appends and changes its memory under one lock
//! has both in the same order.

mod error;
mod files;
mod format;
mod marks;
mod replay;
mod writer;

#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skald_model::{Batch, PushStamp, TenantId};
use skald_runtime::Deterministic;
use skald_runtime::memory::{MemoryBudget, Reservation};
use tokio::sync::oneshot;

pub use error::{Error, Result};
pub use marks::Mark;
pub use replay::{Record, Replay, count_unflushed};

use crate::metrics::WalMetrics;
use files::Files;
use format::FileHeader;
use writer::{Create, Job, LogQueue, Writer};

/// A log sequence number: the position of a record among all records of one log.
pub type Lsn = u64;

/// The number of LSNs in a term; more than a process can ever use.
const TERM: u64 = 1 << 40;

/// The reaction to damage that is not a torn tail.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CorruptAction {
    /// The ingester does not start. The error names file and offset.
    #[default]
    Refuse,
    /// The replay goes on behind the damage. The damaged records are lost; they are counted and logged.
    Skip,
}

/// Settings of the write-ahead log (`ingester.wal`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct WalConfig {
    /// Switches the log on. Without it a crash loses everything that was not flushed.
    pub enabled: bool,
    /// Its directory, of this ingester alone.
    pub dir: PathBuf,
    /// An acknowledgement waits until the disk has the record. Off is faster on slow disks; then a crash of the process
    /// still loses nothing, but a power failure or a crash of the kernel loses acknowledged entries.
    pub fsync: bool,
    /// Bytes of one file of the log. Smaller files are given back sooner and cost a few more file creations.
    #[serde(with = "skald_runtime::units::bytes")]
    pub segment_bytes: u64,
    /// Bytes of pushes that may wait for the disk; more of them wait before they are taken in.
    #[serde(with = "skald_runtime::units::bytes")]
    pub queue_bytes: u64,
    /// Above this many bytes of log, tenants that keep the oldest files are flushed out of turn.
    #[serde(with = "skald_runtime::units::bytes")]
    pub size_target_bytes: u64,
    /// The reaction at start to damage that a crash can't explain.
    pub corrupt_action: CorruptAction,
    /// Flush to the table before the process ends. Without it the next start replays the log.
    pub flush_on_shutdown: bool,
    /// While the log is replayed, flush when this many bytes are in memory; never more than three quarters of
    /// `ingester.memory_budget`.
    #[serde(with = "skald_runtime::units::bytes")]
    pub replay_memory_ceiling: u64,
}

impl Default for WalConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            dir: "data/wal".into(),
            fsync: true,
            segment_bytes: 64 << 20,
            queue_bytes: 16 << 20,
            size_target_bytes: 1 << 30,
            corrupt_action: CorruptAction::Refuse,
            flush_on_shutdown: false,
            replay_memory_ceiling: 4 << 30,
        }
    }
}

/// The open log. Dropping it stops the writer without waiting; [`Wal::close`] waits.
#[derive(Debug)]
pub struct Wal {
    queue: Arc<LogQueue>,
    files: Arc<Files>,
    metrics: WalMetrics,
    /// Bounds the bytes of records that wait to be written.
    queue_memory: MemoryBudget,
    writing: Mutex<Writing>,
    writes_here: bool,
    /// The number of the first file that this process has written.
    first_sequence: u64,
    first_lsn: Lsn,
}

/// The place where the writer of the log runs.
enum Writing {
    /// The writer runs on a thread of its own.
    Thread(JoinHandle<()>),
    /// Each append writes by itself, because a simulation allows no other thread.
    Here(Box<Writer>),
    Closed,
}

impl std::fmt::Debug for Writing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Writing::Thread(_) => "Thread",
            Writing::Here(_) => "Here",
            Writing::Closed => "Closed",
        })
    }
}

/// A push in the format of the log. It is encoded, and its checksum made, outside of all locks.
#[derive(Debug)]
pub struct EncodedRecord {
    prefix: Vec<u8>,
    head: Vec<u8>,
    body: Bytes,
    crc: u32,
}

/// A handle that tells when a record is on disk.
#[derive(Debug)]
pub struct Ack {
    receiver: oneshot::Receiver<skald_model::Result<()>>,
    outcome: LogOutcome,
}

/// Tells whether the log has a record, once that is known. Outcomes are known in the order of the records.
#[derive(Clone, Debug, Default)]
pub struct LogOutcome(Arc<OnceLock<bool>>);

impl EncodedRecord {
    /// Encodes `batch`. Nothing of its body is copied.
    pub fn new(tenant: &TenantId, stamp: &PushStamp, batch: &Batch) -> Result<Self> {
        let (head, body) = batch.encode();
        let prefix = format::encode_prefix(tenant, stamp);
        let len = prefix.len() + head.len() + body.len();
        if len > format::PAYLOAD_LEN_MAX {
            return Err(Error::TooLarge { len, max: format::PAYLOAD_LEN_MAX });
        }
        let mut crc = crc32fast::Hasher::new();
        crc.update(&prefix);
        crc.update(&head);
        crc.update(&body);
        Ok(Self { prefix, head, body, crc: crc.finalize() })
    }

    /// Returns the bytes of the payload.
    pub fn payload_len(&self) -> usize {
        self.prefix.len() + self.head.len() + self.body.len()
    }
}

impl Ack {
    /// Waits until the record is on disk.
    pub async fn wait(self) -> skald_model::Result<()> {
        self.receiver.await.unwrap_or_else(|_| Err(Error::Closed.into()))
    }

    /// Returns a view of the outcome that does not wait.
    pub fn outcome(&self) -> LogOutcome {
        self.outcome.clone()
    }
}

impl LogOutcome {
    /// Returns the outcome of a record that needs no log.
    pub(crate) fn logged() -> Self {
        Self(Arc::new(OnceLock::from(true)))
    }

    /// Returns true if the log has the record, false if it never will, and `None` as long as nobody knows.
    pub fn is_logged(&self) -> Option<bool> {
        self.0.get().copied()
    }

    fn set(&self, is_logged: bool) {
        // A record has one outcome.
        let _ = self.0.set(is_logged);
    }
}

impl Wal {
    /// Opens the log in `config.dir` for appending. Returns the records that an earlier process left in it, for replay.
    ///
    /// Nothing may be appended before the replay has ended, because only the last file may have a torn tail.
    pub fn open(config: &WalConfig, metrics: &WalMetrics) -> Result<(Self, Replay)> {
        Self::open_on(config, metrics, writer::on_disk())
    }

    fn open_on(config: &WalConfig, metrics: &WalMetrics, create: Create) -> Result<(Self, Replay)> {
        std::fs::create_dir_all(&config.dir).map_err(|e| Error::io("creating", &config.dir, e))?;
        let files = Arc::new(Files::new(&config.dir));
        let replay = Replay::new(&files, config.corrupt_action, metrics)?;
        let first_lsn = next_term(replay.headers(), files.highest_marked());
        let queue = Arc::new(LogQueue::new(first_lsn));
        if files.last_earlier() > replay.last_sequence() {
            metrics.corruptions.inc();
            tracing::error!(dir = %config.dir.display(), "the newest file of the write-ahead log is missing; its unflushed entries are lost");
        }
        let sequence = replay.last_sequence().max(files.last_earlier()).map_or(1, |s| s + 1);
        let writer = Writer::new(config, sequence, create, &files, metrics, &queue)?;
        let writing = match Deterministic::is_on() {
            true => Writing::Here(Box::new(writer)),
            false => {
                let thread = std::thread::Builder::new().name("skald-wal".into());
                #[expect(
                    clippy::disallowed_methods,
                    reason = "the log owns its writer, and its end waits for it"
                )]
                let thread = thread.spawn(move || writer.run());
                Writing::Thread(thread.map_err(|e| Error::io("starting the writer of", &config.dir, e))?)
            }
        };
        let wal = Self {
            queue,
            files,
            metrics: metrics.clone(),
            queue_memory: MemoryBudget::new(config.queue_bytes.max(1) as usize),
            writing: Mutex::new(writing),
            writes_here: Deterministic::is_on(),
            first_sequence: sequence,
            first_lsn,
        };
        Ok((wal, replay))
    }

    /// Returns the LSN of the first record that this process appends.
    pub fn first_lsn(&self) -> Lsn {
        self.first_lsn
    }

    /// Asks the writer to start a new file unless the current one is empty, so that flushed records do not stay on disk.
    pub fn rotate(&self) {
        self.queue.request_rotation();
        self.write_if_simulated();
    }

    fn write_if_simulated(&self) {
        if self.writes_here
            && let Writing::Here(writer) = &mut *self.writing.lock()
        {
            writer.write_waiting();
        }
    }

    /// Returns the records again that an earlier process left, as far as their files are still there.
    pub fn replay_again(&self) -> Result<Replay> {
        Replay::again(&self.files, self.first_sequence, &self.metrics)
    }

    /// Waits until the queue has room for `record`. A caller that gives up loses its place in the line.
    pub async fn room_for(&self, record: &EncodedRecord) -> Reservation {
        self.queue_memory.reserve_at_most_all(record.payload_len()).await
    }

    /// Gives the record its LSN and its place in the queue. Does not block.
    pub fn append(&self, tenant: &TenantId, record: EncodedRecord, room: Reservation) -> Result<(Lsn, Ack)> {
        let (sender, receiver) = oneshot::channel();
        let outcome = LogOutcome::default();
        let of_job = outcome.clone();
        let job = |lsn| Job { lsn, tenant: tenant.clone(), record, ack: sender, outcome: of_job, room };
        let lsn = self.queue.push(job)?;
        self.write_if_simulated();
        Ok((lsn, Ack { receiver, outcome }))
    }

    /// Notes that the table has some records of `tenant`.
    pub fn cover(&self, tenant: &TenantId, mark: Mark) {
        self.files.cover(tenant, mark);
    }

    /// Returns the mark that an earlier process has left for `tenant`. It holds if the table has its version.
    pub fn earlier_mark(&self, tenant: &TenantId) -> Option<Mark> {
        self.files.earlier_mark(tenant)
    }

    /// Deletes the files that nobody needs any more, and returns how many. Writes down which records of the others are
    /// covered, so that the next start does not replay them. Blocks on the file system.
    pub fn remove_covered(&self) -> Result<usize> {
        let removed = self.files.remove_unpinned(&self.metrics)?;
        self.files.mark(false)?;
        Ok(removed)
    }

    /// Returns the bytes of the log on disk.
    pub fn bytes(&self) -> u64 {
        self.files.bytes()
    }

    /// Returns the tenants whose uncovered records keep the oldest files, as long as the log has more than `bytes_max`
    /// bytes.
    pub fn pinning_beyond(&self, bytes_max: u64) -> Vec<TenantId> {
        self.files.pinning_beyond(bytes_max)
    }

    /// Returns the reason why the log refuses records, if it does.
    pub fn failure(&self) -> Option<String> {
        self.queue.failure()
    }

    /// Writes and syncs the records that are queued, then stops. Later appends fail. Blocks until the writer has ended.
    pub fn close(&self) {
        // Whoever waits for room gets it when the queue is written, and then learns that the log is closed.
        self.queue.close();
        match std::mem::replace(&mut *self.writing.lock(), Writing::Closed) {
            Writing::Thread(thread) => {
                if thread.join().is_err() {
                    tracing::error!("the writer of the write-ahead log panicked");
                }
            }
            Writing::Here(mut writer) => writer.finish(),
            Writing::Closed => return,
        }
        if let Err(error) = self.files.mark(true) {
            tracing::warn!(%error, "failed to write down where the log ends");
        }
    }
}

impl Drop for Wal {
    fn drop(&mut self) {
        self.queue.close();
    }
}

/// Returns the table version at which each tenant was last flushed, as far as the log in `dir` remembers.
pub fn flushed_versions(dir: &std::path::Path) -> Vec<(TenantId, i64)> {
    let marks = marks::read(dir).covered.into_iter().filter(|(_, mark)| mark.version < i64::MAX);
    marks.map(|(tenant, mark)| (tenant, mark.version)).collect()
}

/// Returns true if `dir` has files of a log.
pub fn has_files(dir: &std::path::Path) -> Result<bool> {
    Ok(dir.exists() && !files::list(dir)?.is_empty())
}

/// Returns the first LSN of the next term. It lies above all LSNs of the files, and above those marked as covered, in
/// case the files are gone. A file whose header can't be read may have begun a term of its own.
fn next_term(headers: &[Option<FileHeader>], covered: Lsn) -> Lsn {
    let unreadable = headers.iter().filter(|h| h.is_none()).count() as u64;
    // A file may run over the end of a term by the records that fit in it.
    let known = headers.iter().flatten().map(|h| h.first_lsn).chain([covered]);
    let highest = known.map(|lsn| lsn.saturating_add(1 << 32) / TERM).max().unwrap_or(0);
    (highest + unreadable + 1) * TERM
}
