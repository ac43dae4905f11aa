//! The writer of the log, which syncs once for all records that wait.

use std::fs::File;
use std::io::{IoSlice, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use skald_model::TenantId;
use skald_runtime::Repeats;
use skald_runtime::memory::Reservation;
use tokio::sync::oneshot;

use super::error::{Error, Result};
use super::files::{Files, sync_dir};
use super::format::{FILE_HEADER_LEN, FileHeader, RECORD_HEADER_LEN, RecordHeader, VERSION};
use super::{EncodedRecord, LogOutcome, Lsn, WalConfig};
use crate::metrics::WalMetrics;

/// The most slices that one system call takes.
const SLICES_MAX: usize = 1024;

/// A record on its way to the disk.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) lsn: Lsn,
    pub(super) tenant: TenantId,
    pub(super) record: EncodedRecord,
    pub(super) ack: oneshot::Sender<skald_model::Result<()>>,
    pub(super) outcome: LogOutcome,
    #[expect(dead_code, reason = "held until the record is written")]
    pub(super) room: Reservation,
}

/// The queue between appenders and the writer.
#[derive(Debug)]
pub(super) struct LogQueue {
    state: Mutex<QueueState>,
    wake: Condvar,
}

#[derive(Debug)]
struct QueueState {
    jobs: Vec<Job>,
    next_lsn: Lsn,
    closing: bool,
    wants_rotation: bool,
    failure: Option<String>,
}

impl LogQueue {
    pub(super) fn new(next_lsn: Lsn) -> Self {
        let queue =
            QueueState { jobs: Vec::new(), next_lsn, closing: false, wants_rotation: false, failure: None };
        Self { state: Mutex::new(queue), wake: Condvar::new() }
    }

    pub(super) fn push(&self, job: impl FnOnce(Lsn) -> Job) -> Result<Lsn> {
        let mut queue = self.state.lock();
        if let Some(failure) = &queue.failure {
            return Err(Error::Failed(failure.clone()));
        }
        if queue.closing {
            return Err(Error::Closed);
        }
        let lsn = queue.next_lsn;
        queue.next_lsn += 1;
        queue.jobs.push(job(lsn));
        drop(queue);
        self.wake.notify_one();
        Ok(lsn)
    }

    pub(super) fn request_rotation(&self) {
        self.state.lock().wants_rotation = true;
        self.wake.notify_one();
    }

    /// Takes a pending request for a rotation, and returns the first LSN of the new file.
    fn take_rotation(&self) -> Option<Lsn> {
        let mut queue = self.state.lock();
        let is_wanted = std::mem::take(&mut queue.wants_rotation) && queue.failure.is_none();
        is_wanted.then(|| queue.jobs.first().map_or(queue.next_lsn, |job| job.lsn))
    }

    pub(super) fn close(&self) {
        self.state.lock().closing = true;
        self.wake.notify_one();
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.state.lock().failure.clone()
    }

    fn fail(&self, reason: String) {
        self.state.lock().failure = Some(reason);
    }

    fn take_waiting(&self) -> Vec<Job> {
        std::mem::take(&mut self.state.lock().jobs)
    }

    /// Waits for records or a rotation. Returns false when the log is closed and no record is queued.
    fn wait(&self) -> bool {
        let mut queue = self.state.lock();
        while queue.jobs.is_empty() && !queue.closing && !queue.wants_rotation {
            self.wake.wait(&mut queue);
        }
        !queue.jobs.is_empty() || !queue.closing
    }
}

/// A file of the log as the writer needs it. Tests put one in its place that fails.
pub(super) trait LogFile: Send {
    fn write(&mut self, slices: &mut [IoSlice<'_>]) -> std::io::Result<()>;
    fn sync(&mut self) -> std::io::Result<()>;
    /// Cuts the file at `len` and goes on writing there.
    fn truncate(&mut self, len: u64) -> std::io::Result<()>;
}

/// A function that makes a new, empty file.
pub(super) type Create = Box<dyn Fn(&Path) -> std::io::Result<Box<dyn LogFile>> + Send>;

/// Returns a function that makes files on disk.
pub(super) fn on_disk() -> Create {
    Box::new(|path| Ok(Box::new(File::create_new(path)?)))
}

impl LogFile for File {
    fn write(&mut self, mut slices: &mut [IoSlice<'_>]) -> std::io::Result<()> {
        IoSlice::advance_slices(&mut slices, 0);
        while !slices.is_empty() {
            let count = slices.len().min(SLICES_MAX);
            match self.write_vectored(&slices[..count]) {
                Ok(0) => return Err(std::io::ErrorKind::WriteZero.into()),
                Ok(n) => IoSlice::advance_slices(&mut slices, n),
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    fn sync(&mut self) -> std::io::Result<()> {
        self.sync_data()
    }

    fn truncate(&mut self, len: u64) -> std::io::Result<()> {
        self.set_len(len)?;
        self.seek(SeekFrom::Start(len)).map(drop)
    }
}

pub(super) struct Writer {
    files: Arc<Files>,
    metrics: WalMetrics,
    queue: Arc<LogQueue>,
    create: Create,
    segment_bytes: u64,
    fsync: bool,
    file: Box<dyn LogFile>,
    sequence: u64,
    len: u64,
    /// The bytes of the file that are known to be on disk; 0 without fsync.
    synced: u64,
    disk_full: Repeats,
}

impl Writer {
    pub(super) fn new(
        config: &WalConfig,
        sequence: u64,
        create: Create,
        files: &Arc<Files>,
        metrics: &WalMetrics,
        queue: &Arc<LogQueue>,
    ) -> Result<Self> {
        let first_lsn = queue.state.lock().next_lsn;
        let file = create_file(&create, files, FileHeader { version: VERSION, sequence, first_lsn })?;
        Ok(Self {
            files: files.clone(),
            metrics: metrics.clone(),
            queue: queue.clone(),
            create,
            segment_bytes: config.segment_bytes,
            fsync: config.fsync,
            file,
            sequence,
            len: FILE_HEADER_LEN as u64,
            synced: 0,
            disk_full: Repeats::default(),
        })
    }

    /// Writes group after group until the log is closed and the queue is empty.
    pub(super) fn run(mut self) {
        while self.queue.wait() {
            self.write_waiting();
        }
        self.finish();
    }

    /// Writes all records that wait as one group.
    pub(super) fn write_waiting(&mut self) {
        if let Some(first_lsn) = self.queue.take_rotation()
            && self.len > FILE_HEADER_LEN as u64
            && let Err(error) = self.rotate(first_lsn)
        {
            tracing::warn!(%error, "failed to rotate the write-ahead log");
            // The current file stays usable if only the new one could not be created.
            if !matches!(error, Error::Io { action: "creating", .. }) {
                self.queue.fail(error.to_string());
            }
        }
        let jobs = self.queue.take_waiting();
        if !jobs.is_empty() {
            self.write_and_acknowledge(jobs);
        }
    }

    fn write_and_acknowledge(&mut self, jobs: Vec<Job>) {
        let outcome = self.write_group(&jobs).map_err(skald_model::Error::from);
        jobs.iter().for_each(|job| job.outcome.set(outcome.is_ok()));
        for job in jobs {
            // The sender of the push may have gone away. The record stays in the log.
            let _ = job.ack.send(outcome.clone());
        }
    }

    /// Ends the last file. The log is closed, and no record waits.
    pub(super) fn finish(&mut self) {
        match self.file.sync() {
            Ok(()) => self.files.set_synced(self.sequence, self.len),
            Err(e) => tracing::warn!(error = %e, "failed to sync the write-ahead log on closing"),
        }
        self.files.done(self.sequence);
    }

    /// Writes the records of a group to disk. After an error other than a full disk nothing is written any more,
    /// because after a failed sync nobody knows what the disk has.
    fn write_group(&mut self, jobs: &[Job]) -> Result<()> {
        if let Some(failure) = self.queue.failure() {
            return Err(Error::Failed(failure));
        }
        let start = (self.sequence, self.len);
        let Err(e) = self.write_and_sync(jobs) else { return Ok(()) };
        if is_disk_full(&e) && self.undo(start).is_ok() {
            self.metrics.disk_full_failures.inc();
            if let Some(failures) = self.disk_full.count() {
                let (path, pushes) = (self.files.dir().display(), jobs.len());
                tracing::warn!(%path, failures, pushes, "the disk of the write-ahead log is full; pushes are refused");
            }
            return Err(Error::DiskFull { path: self.files.dir().to_owned() });
        }
        tracing::error!(error = %e, "the write-ahead log failed; pushes are refused from now on");
        self.queue.fail(e.to_string());
        Err(Error::Failed(e.to_string()))
    }

    fn write_and_sync(&mut self, mut jobs: &[Job]) -> Result<()> {
        while let Some(first) = jobs.first() {
            let fitting = self.fitting(jobs);
            if fitting == 0 {
                self.rotate(first.lsn)?;
                continue;
            }
            self.write(&jobs[..fitting])?;
            jobs = &jobs[fitting..];
        }
        self.sync()
    }

    /// Returns how many of the records go into this file: as many as it has room for, but at least one if it is empty.
    fn fitting(&self, jobs: &[Job]) -> usize {
        let empty = self.len == FILE_HEADER_LEN as u64;
        let mut len = self.len;
        let fits = |(i, job): &(usize, &Job)| {
            len += (RECORD_HEADER_LEN + job.record.payload_len()) as u64;
            len <= self.segment_bytes || (empty && *i == 0)
        };
        jobs.iter().enumerate().take_while(fits).count()
    }

    fn write(&mut self, jobs: &[Job]) -> Result<()> {
        let headers: Vec<_> = jobs
            .iter()
            .map(|job| {
                RecordHeader {
                    payload_len: job.record.payload_len() as u32,
                    lsn: job.lsn,
                    synced: self.synced,
                    payload_crc: job.record.crc,
                }
                .encode()
            })
            .collect();
        let mut slices = Vec::with_capacity(jobs.len() * 4);
        for (job, header) in jobs.iter().zip(&headers) {
            let r = &job.record;
            slices.extend([&header[..], &r.prefix, &r.head, &r.body].map(IoSlice::new));
        }
        let bytes: usize = slices.iter().map(|s| s.len()).sum();
        self.file.write(&mut slices).map_err(|e| Error::io("writing", &self.files.path(self.sequence), e))?;
        self.len += bytes as u64;
        self.files.set_len(self.sequence, self.len);
        for job in jobs {
            self.files.pin(self.sequence, &job.tenant, job.lsn);
        }
        self.metrics.records_logged.inc_by(jobs.len() as u64);
        self.metrics.bytes_logged.inc_by(bytes as u64);
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        if self.fsync {
            let timer = self.metrics.sync_seconds.start_timer();
            self.sync_file()?;
            timer.observe_duration();
            self.synced = self.len;
            self.files.set_synced(self.sequence, self.synced);
        }
        Ok(())
    }

    fn sync_file(&mut self) -> Result<()> {
        self.file.sync().map_err(|e| Error::io("syncing", &self.files.path(self.sequence), e))
    }

    /// Begins a new file. The old one is synced in any case, so that only the last file can have a torn tail.
    fn rotate(&mut self, first_lsn: Lsn) -> Result<()> {
        self.sync_file()?;
        let header = FileHeader { version: VERSION, sequence: self.sequence + 1, first_lsn };
        self.file = create_file(&self.create, &self.files, header)?;
        self.files.done(self.sequence);
        self.sequence = header.sequence;
        self.len = FILE_HEADER_LEN as u64;
        self.synced = 0;
        self.metrics.disk_bytes.set(self.files.bytes() as i64);
        Ok(())
    }

    /// Removes the records of a group from the present file.
    fn undo(&mut self, (sequence, len): (u64, u64)) -> std::io::Result<()> {
        let len = if sequence == self.sequence { len } else { FILE_HEADER_LEN as u64 };
        self.file.truncate(len)?;
        self.len = len;
        self.files.set_len(self.sequence, len);
        Ok(())
    }
}

/// Creates a file with its header, and syncs both. The file gets its name last, so no crash leaves one without a header.
fn create_file(create: &Create, files: &Files, header: FileHeader) -> Result<Box<dyn LogFile>> {
    let path = files.path(header.sequence);
    let new = path.with_extension("new");
    // A crash may have left it.
    let _ = std::fs::remove_file(&new);
    let made = create(&new).and_then(|mut file| {
        file.write(&mut [IoSlice::new(&header.encode())])?;
        file.sync()?;
        std::fs::rename(&new, &path)?;
        Ok(file)
    });
    match made {
        Ok(file) => {
            sync_dir(files.dir())?;
            files.add(header.sequence, FILE_HEADER_LEN as u64, header.first_lsn);
            Ok(file)
        }
        Err(e) => {
            // A later attempt takes the same name.
            let _ = std::fs::remove_file(&new);
            Err(Error::io("creating", &path, e))
        }
    }
}

fn is_disk_full(e: &Error) -> bool {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    // A failed sync is never undone, whatever the reason: the kernel may have dropped the pages.
    matches!(e, Error::Io { action, source, .. }
        if *action != "syncing" && matches!(source.kind(), StorageFull | QuotaExceeded))
}
