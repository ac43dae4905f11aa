//! Disk spool for received lines, which cannot be read again from their sender.
//!
//! Each job that listens for pushes, syslog or GELF has its own [`Spool`], with one record per batch. Servers
//! can therefore accept lines during an outage, and a restart does not lose them. A record is released once
//! its lines are acknowledged. When the spool reaches its size limit, senders wait.
//!
//! The lines have not passed the pipeline yet. The directory therefore also holds the job's stages, so that
//! the lines are processed as intended, and in particular redacted, even if the job is renamed or removed.

use std::collections::VecDeque;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use skald_config::yaml;
use skald_formats::arrival::ArrivalClock;
use skald_formats::ties::TieBreaker;
use skald_model::Timestamp;
use skald_runtime::{LogThrottle, blocking, create_dir_durably, replace_file};
use skald_sender::{RecordId, Spool};
use tokio::sync::Notify;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::spool_record::SpooledBatch;
use super::{AckPosition, LineBatch};
use crate::feed::Checkpoint;
use crate::pipeline::TimeSource;

/// The name of the file that holds the [`SpooledJob`].
const JOB_FILE: &str = "job.yaml";

/// The disk spool of one job, for received lines that cannot be read again.
pub struct ReceiverSpool {
    state: Mutex<State>,
    /// Wakes blocked senders when records are released.
    space_freed: Notify,
    ties: Mutex<TieBreaker>,
    arrival: ArrivalClock,
    error_log: LogThrottle,
}

struct State {
    spool: Spool,
    /// The unacknowledged records, oldest first.
    records: VecDeque<RecordId>,
}

/// The settings of the job that wrote a spool.
#[derive(Default, Serialize, Deserialize)]
pub struct SpooledJob {
    /// The name, from which that of the directory follows.
    pub job_name: String,
    /// The stages as raw YAML.
    pub pipeline_stages: Vec<serde_json::Value>,
}

/// The spool of a job that is no longer configured.
pub struct Orphan {
    /// The lines that were not sent.
    pub spool: Arc<ReceiverSpool>,
    /// The job that received them.
    pub job: SpooledJob,
}

enum AppendOutcome {
    Appended,
    SpoolFull,
}

/// Reads a spool in order. A batch's position is the number of batches that were returned before it.
///
/// ```text
/// | `released` batches, gone | `in_flight` batches | unread batches |
///                            ^ index 0 of `State::records`
/// ```
pub(super) struct SpoolReader {
    spool: Arc<ReceiverSpool>,
    checkpoint: Arc<Checkpoint>,
    /// The position of the oldest unreleased record.
    released: u64,
    /// The number of unreleased records that have been read.
    in_flight: usize,
}

impl ReceiverSpool {
    /// Opens or creates the spool of a job below `root`. Logs the error and returns `None` if that fails.
    pub fn create(root: &Path, job: &SpooledJob, max_bytes: u64) -> Option<Arc<Self>> {
        let dir = root.join(dir_name(&job.job_name));
        match write_job_file(&dir, job).and_then(|()| Self::open(&dir, max_bytes)) {
            Ok(spool) => Some(spool),
            Err(error) => {
                let dir = dir.display();
                tracing::warn!(%error, %dir, "failed to open spool, buffering received lines in memory only");
                None
            }
        }
    }

    /// Returns the spools below `root` that hold lines and belong to none of `jobs`. Deletes the empty ones.
    pub fn find_orphans(root: &Path, jobs: &[String]) -> Vec<PathBuf> {
        let dirs = fs::read_dir(root).into_iter().flatten().flatten().map(|entry| entry.path());
        let unclaimed = dirs.filter(|dir| !jobs.iter().any(|job| dir.ends_with(dir_name(job))));
        let (orphans, empty): (Vec<_>, Vec<_>) = unclaimed.partition(|dir| Spool::exists(dir));

        for dir in empty {
            let _ = fs::remove_file(dir.join(JOB_FILE)).and_then(|()| fs::remove_dir(dir));
        }
        orphans
    }

    /// Opens a directory that [`Self::find_orphans`] returned.
    ///
    /// # Errors
    /// Fails if the spool or the settings of its job are unreadable.
    pub fn open_orphan(dir: &Path) -> Result<Orphan> {
        let text = fs::read_to_string(dir.join(JOB_FILE)).context(JOB_FILE)?;
        let job = yaml::from_str(&text).context(JOB_FILE)?;
        // An orphan is only read, so it gets a size limit of 0.
        let spool = Self::open(dir, 0)?;
        Ok(Orphan { spool, job })
    }

    fn open(dir: &Path, max_bytes: u64) -> io::Result<Arc<Self>> {
        let mut records = VecDeque::new();
        let spool = Spool::open(dir, max_bytes, |id, _| records.push_back(id))?;
        let bytes = spool.corrupt_bytes();
        if bytes > 0 {
            tracing::warn!(bytes, dir = %dir.display(), "skipped torn or corrupt records in spool");
        }

        let state = Mutex::new(State { spool, records });
        Ok(Arc::new(Self {
            state,
            space_freed: Notify::new(),
            ties: Mutex::default(),
            arrival: ArrivalClock::default(),
            error_log: LogThrottle::default(),
        }))
    }

    /// Appends a batch, waiting while the spool is full (backpressure). Returns the batch if the write fails.
    pub(super) async fn push(
        self: &Arc<Self>,
        mut batch: LineBatch,
        now: Timestamp,
    ) -> Result<(), LineBatch> {
        if batch.time_source == TimeSource::Logged {
            self.break_ties(&mut batch);
        }
        let arrival = self.arrival.reserve(batch.lines.len(), now);
        let batch = SpooledBatch::new(batch, arrival);
        let record = bytes::Bytes::from(batch.encode_to_vec());

        loop {
            // Subscribe before the attempt, so that a release in between is not missed.
            let space_freed = self.space_freed.notified();
            let spool = self.clone();
            let record = record.clone();
            match blocking(move || spool.try_append(&record)).await.map_err(io::Error::other).flatten() {
                Ok(AppendOutcome::Appended) => return Ok(()),
                Ok(AppendOutcome::SpoolFull) => space_freed.await,
                Err(error) => {
                    if let Some(batches) = self.error_log.record() {
                        tracing::error!(%error, batches, "failed to write to spool, buffering received lines in memory");
                    }
                    return Err(batch.into_batch());
                }
            }
        }
    }

    /// Makes the appended batches survive a power failure.
    pub(super) async fn sync(self: &Arc<Self>) {
        let spool = self.clone();
        let synced = blocking(move || spool.state.lock().spool.sync()).await;
        if let Err(error) = synced.map_err(io::Error::other).flatten()
            && self.error_log.record().is_some()
        {
            tracing::error!(%error, "failed to sync spool, a power failure would lose received lines");
        }
    }

    /// Gives equal lines distinct timestamps. The spool stores them, so they are the same after a restart.
    fn break_ties(&self, batch: &mut LineBatch) {
        let stream =
            batch.labels.iter().fold(0, |hash, (_, value)| xxh3_64_with_seed(value.as_bytes(), hash));
        let mut ties = self.ties.lock();
        for line in &mut batch.lines {
            let hash = xxh3_64_with_seed(&line.text, stream).to_le_bytes();
            line.timestamp = line.timestamp.map(|timestamp| ties.assign(timestamp, &hash));
        }
    }

    fn try_append(&self, record: &[u8]) -> io::Result<AppendOutcome> {
        let State { spool, records } = &mut *self.state.lock();
        if spool.is_full() {
            return Ok(AppendOutcome::SpoolFull);
        }
        records.push_back(spool.append(record)?);
        Ok(AppendOutcome::Appended)
    }

    /// Releases the record at `index`, counted from the oldest.
    fn release(&self, index: usize) {
        let State { spool, records } = &mut *self.state.lock();
        if let Some(id) = records.remove(index) {
            spool.release(id);
        }
        if !spool.is_full() {
            self.space_freed.notify_waiters();
        }
    }
}

fn write_job_file(dir: &Path, job: &SpooledJob) -> io::Result<()> {
    let text = yaml::to_string(job).map_err(io::Error::other)?;

    // Skip the write if nothing has changed. It would fail on a full disk, and the spool could then never
    // drain.
    let path = dir.join(JOB_FILE);
    if fs::read_to_string(&path).is_ok_and(|current| current == text) {
        return Ok(());
    }

    create_dir_durably(dir)?;
    replace_file(&path, text.as_bytes())
}

/// Converts a job name to a safe and unique directory name.
fn dir_name(job: &str) -> String {
    let plain: String =
        job.chars().take(64).map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
    format!("{plain}-{:08x}", xxh3_64(job.as_bytes()) as u32)
}

impl SpoolReader {
    pub(super) fn new(spool: Arc<ReceiverSpool>) -> Self {
        Self { spool, checkpoint: Checkpoint::new(0), released: 0, in_flight: 0 }
    }

    /// Returns `true` if any batch is unread or unacknowledged.
    pub(super) fn has_batches(&self) -> bool {
        !self.spool.state.lock().records.is_empty()
    }

    /// Returns the next batch, skipping corrupt ones. Returns `None` if there is none, or after a read error
    /// that a later call should retry.
    pub(super) fn read(&mut self) -> Option<LineBatch> {
        loop {
            let record = {
                let State { spool, records } = &mut *self.spool.state.lock();
                spool.read(*records.get(self.in_flight)?)
            };

            match record.and_then(|record| Ok(SpooledBatch::decode(record.as_slice())?)) {
                Ok(batch) => {
                    let position = self.released + self.in_flight as u64;
                    self.in_flight += 1;
                    let ack = Some(AckPosition { checkpoint: self.checkpoint.clone(), position });
                    return Some(LineBatch { ack, ..batch.into_batch() });
                }
                Err(error) if error.kind() == ErrorKind::InvalidData => {
                    tracing::error!(%error, "dropping corrupt batch in spool");
                    self.spool.release(self.in_flight);
                }
                Err(error) => {
                    if self.spool.error_log.record().is_some() {
                        tracing::error!(%error, "failed to read spool, will retry");
                    }
                    return None;
                }
            }
        }
    }

    /// Releases the batch that was just read, whose lines will never be acknowledged.
    pub(super) fn discard_last(&mut self) {
        self.in_flight -= 1;
        self.spool.release(self.in_flight);
    }

    pub(super) fn release_acknowledged(&mut self) {
        while self.in_flight > 0 && self.released < self.checkpoint.position() {
            self.spool.release(0);
            self.released += 1;
            self.in_flight -= 1;
        }
    }
}
