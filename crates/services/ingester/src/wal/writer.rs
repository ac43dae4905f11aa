//! WAL writer with group commit: one sync for all queued records.
//!
//! *Rotation* starts the next segment file.

use std::fs::File;
use std::io::{IoSlice, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use skald_model::TenantId;
use skald_runtime::LogThrottle;
use skald_runtime::memory::Reservation;
use tokio::sync::oneshot;

use super::end::{EndFile, WalEnd};
use super::error::{Error, Operation, Result};
use super::files::SegmentFiles;
use super::format::{FILE_HEADER_LEN, FileHeader, RECORD_HEADER_LEN, RecordHeader, VERSION};
use super::{EncodedRecord, Lsn, WalConfig, WriteOutcome};
use crate::metrics::WalMetrics;

/// Maximum number of buffers per `writev` call (`IOV_MAX`).
const MAX_IO_SLICES: usize = 1024;
/// A record is written as its header and the two parts of an [`EncodedRecord`].
const SLICES_PER_RECORD: usize = 3;

/// A record queued for writing.
#[derive(Debug)]
pub(super) struct WriteRequest {
    pub(super) lsn: Lsn,
    pub(super) tenant: TenantId,
    pub(super) record: EncodedRecord,
    /// Wakes the push that waits for this record.
    pub(super) ack: oneshot::Sender<skald_model::Result<()>>,
    /// Shows the same result to other tasks, which poll it without waiting.
    pub(super) outcome: WriteOutcome,
    #[expect(dead_code, reason = "held until the record is written")]
    pub(super) reservation: Reservation,
}

/// The queue between appenders and the writer.
#[derive(Debug)]
pub(super) struct WriteQueue {
    state: Mutex<QueueState>,
    wake: Condvar,
}

#[derive(Debug, Default)]
struct QueueState {
    requests: Vec<WriteRequest>,
    next_lsn: Lsn,
    closing: bool,
    rotation_requested: bool,
    failure: Option<String>,
}

impl WriteQueue {
    pub(super) fn new(next_lsn: Lsn) -> Self {
        Self { state: Mutex::new(QueueState { next_lsn, ..QueueState::default() }), wake: Condvar::new() }
    }

    /// Assigns the next LSN and queues the request that `request` builds for it, both under one lock.
    pub(super) fn push(&self, request: impl FnOnce(Lsn) -> WriteRequest) -> Result<Lsn> {
        let mut queue = self.state.lock();
        if let Some(failure) = &queue.failure {
            return Err(Error::Failed(failure.clone()));
        }
        if queue.closing {
            return Err(Error::Closed);
        }

        let lsn = queue.next_lsn;
        queue.next_lsn += 1;
        queue.requests.push(request(lsn));
        drop(queue);

        self.wake.notify_one();
        Ok(lsn)
    }

    pub(super) fn request_rotation(&self) {
        self.state.lock().rotation_requested = true;
        self.wake.notify_one();
    }

    /// Takes a pending rotation request and returns the first LSN for the new file.
    fn take_rotation(&self) -> Option<Lsn> {
        let mut queue = self.state.lock();
        let is_requested = std::mem::take(&mut queue.rotation_requested);
        if !is_requested || queue.failure.is_some() {
            return None;
        }
        Some(queue.requests.first().map_or(queue.next_lsn, |request| request.lsn))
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

    fn take_all(&self) -> Vec<WriteRequest> {
        std::mem::take(&mut self.state.lock().requests)
    }

    /// Blocks until there are records or a rotation request. Returns `false` once closed and empty.
    fn wait(&self) -> bool {
        let mut queue = self.state.lock();
        while queue.requests.is_empty() && !queue.closing && !queue.rotation_requested {
            self.wake.wait(&mut queue);
        }
        !queue.requests.is_empty() || !queue.closing
    }
}

/// The file operations that the writer needs. Tests implement it to inject faults.
pub(super) trait WalFile: Send {
    fn write(&mut self, slices: &mut [IoSlice<'_>]) -> std::io::Result<()>;
    fn sync(&mut self) -> std::io::Result<()>;
    /// Truncates the file to `len` and moves the write position there.
    fn truncate(&mut self, len: u64) -> std::io::Result<()>;
}

/// Creates a new, empty file at the given path.
pub(super) type FileFactory = Box<dyn Fn(&Path) -> std::io::Result<Box<dyn WalFile>> + Send>;

/// Returns a factory that creates real files.
pub(super) fn disk_file_factory() -> FileFactory {
    Box::new(|path| Ok(Box::new(File::create_new(path)?)))
}

impl WalFile for File {
    fn write(&mut self, mut slices: &mut [IoSlice<'_>]) -> std::io::Result<()> {
        // Skip leading empty slices, so that a result of 0 below means that the write failed.
        IoSlice::advance_slices(&mut slices, 0);
        while !slices.is_empty() {
            let count = slices.len().min(MAX_IO_SLICES);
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
        self.seek(SeekFrom::Start(len))?;
        Ok(())
    }
}

/// Appends queued records to the newest segment file, and acknowledges them after the sync.
pub(super) struct Writer {
    files: Arc<SegmentFiles>,
    metrics: WalMetrics,
    queue: Arc<WriteQueue>,
    file_factory: FileFactory,
    segment_bytes: u64,
    fsync: bool,
    file: Box<dyn WalFile>,
    end_file: EndFile,
    sequence: u64,
    len: u64,
    /// Durable length of the current file in bytes; 0 without fsync.
    synced: u64,
    disk_full_throttle: LogThrottle,
}

impl Writer {
    pub(super) fn new(
        config: &WalConfig,
        sequence: u64,
        file_factory: FileFactory,
        files: &Arc<SegmentFiles>,
        metrics: &WalMetrics,
        queue: &Arc<WriteQueue>,
    ) -> Result<Self> {
        let first_lsn = queue.state.lock().next_lsn;
        let end_file = EndFile::open(files.dir())?;
        let file = create_file(&file_factory, files, FileHeader { version: VERSION, sequence, first_lsn })?;

        Ok(Self {
            files: files.clone(),
            metrics: metrics.clone(),
            queue: queue.clone(),
            file_factory,
            segment_bytes: config.segment_bytes,
            fsync: config.fsync,
            file,
            end_file,
            sequence,
            len: FILE_HEADER_LEN as u64,
            synced: 0,
            disk_full_throttle: LogThrottle::default(),
        })
    }

    /// Runs the group commit loop until the queue is closed and empty.
    pub(super) fn run(mut self) {
        while self.queue.wait() {
            self.write_queued();
        }
        self.finish();
    }

    /// Rotates if requested, then writes all queued records, with one sync per file.
    pub(super) fn write_queued(&mut self) {
        self.rotate_if_requested();

        let mut requests = self.queue.take_all();
        // Each file's records are acknowledged before the next file is started. A rollback thus never has to
        // reach into an earlier file, where the records of a failed push would be replayed and pin the file.
        while !requests.is_empty() {
            match self.write_group(&requests) {
                Ok(count) => acknowledge(requests.drain(..count), &Ok(())),
                Err(error) => acknowledge(requests.drain(..), &Err(error.into())),
            }
        }
    }

    fn rotate_if_requested(&mut self) {
        let Some(first_lsn) = self.queue.take_rotation() else { return };
        if self.is_file_empty() {
            return;
        }

        if let Err(error) = self.rotate(first_lsn) {
            tracing::warn!(%error, "failed to rotate WAL");
            // If only the creation of the new file failed, the current file is still usable.
            if !matches!(error, Error::Io { operation: Operation::Create, .. }) {
                self.queue.fail(error.to_string());
            }
        }
    }

    fn is_file_empty(&self) -> bool {
        self.len == FILE_HEADER_LEN as u64
    }

    /// Syncs and releases the last file. The queue must be closed and empty.
    pub(super) fn finish(&mut self) {
        if let Err(error) = self.sync_file() {
            tracing::warn!(%error, "failed to sync WAL on close");
        }
        if let Err(error) = self.end_file.sync() {
            tracing::warn!(%error, "failed to persist WAL end position");
        }
        self.files.release(self.sequence);
    }

    /// Writes and syncs as many of `requests` as fit into one file, and returns their count. A full disk rolls
    /// the write back. Any other error fails the WAL permanently, because the on-disk state is unknown after a
    /// failed sync.
    fn write_group(&mut self, requests: &[WriteRequest]) -> Result<usize> {
        if let Some(failure) = self.queue.failure() {
            return Err(Error::Failed(failure));
        }
        let error = match self.write_and_sync(requests) {
            Ok(count) => return Ok(count),
            Err(error) => error,
        };

        // Truncating to `len` removes the partial write, because `len` advances only after a complete write.
        if is_disk_full(&error) && self.file.truncate(self.len).is_ok() {
            self.metrics.disk_full_failures.inc();
            if let Some(failures) = self.disk_full_throttle.record() {
                let path = self.files.dir().display();
                tracing::warn!(%path, failures, pushes = requests.len(), "WAL disk is full, rejecting pushes");
            }
            return Err(Error::DiskFull { path: self.files.dir().to_owned() });
        }

        tracing::error!(%error, "WAL write failed, rejecting all pushes until restart");
        self.queue.fail(error.to_string());
        Err(Error::Failed(error.to_string()))
    }

    fn write_and_sync(&mut self, requests: &[WriteRequest]) -> Result<usize> {
        if let Some(first) = requests.first()
            && self.count_fitting(requests) == 0
        {
            self.rotate(first.lsn)?;
        }

        let count = self.count_fitting(requests);
        self.write(&requests[..count])?;
        self.sync()?;
        Ok(count)
    }

    /// Returns how many of the records fit into the current file. An empty file takes at least one.
    fn count_fitting(&self, requests: &[WriteRequest]) -> usize {
        let mut len = self.len;
        for (index, request) in requests.iter().enumerate() {
            len += (RECORD_HEADER_LEN + request.record.payload_len()) as u64;
            let is_first_in_file = index == 0 && self.is_file_empty();
            if len > self.segment_bytes && !is_first_in_file {
                return index;
            }
        }
        requests.len()
    }

    fn write(&mut self, requests: &[WriteRequest]) -> Result<()> {
        let headers: Vec<_> = requests.iter().map(|request| self.record_header(request).encode()).collect();
        let mut slices = Vec::with_capacity(requests.len() * SLICES_PER_RECORD);
        for (request, header) in requests.iter().zip(&headers) {
            let EncodedRecord { prefix, batch, .. } = &request.record;
            slices.extend([&header[..], prefix, batch].map(IoSlice::new));
        }
        let bytes: usize = slices.iter().map(|s| s.len()).sum();
        self.file
            .write(&mut slices)
            .map_err(|e| Error::io(Operation::Write, &self.files.path(self.sequence), e))?;

        self.len += bytes as u64;
        self.files.set_len(self.sequence, self.len);
        for request in requests {
            self.files.pin(self.sequence, &request.tenant, request.lsn);
        }

        self.metrics.records_logged.inc_by(requests.len() as u64);
        self.metrics.bytes_logged.inc_by(bytes as u64);
        Ok(())
    }

    fn record_header(&self, request: &WriteRequest) -> RecordHeader {
        RecordHeader {
            payload_len: request.record.payload_len() as u32,
            lsn: request.lsn,
            synced: self.synced,
            payload_crc: request.record.crc,
        }
    }

    fn sync(&mut self) -> Result<()> {
        if self.fsync {
            let timer = self.metrics.sync_seconds.start_timer();
            self.sync_file()?;
            timer.observe_duration();
            self.synced = self.len;
        }
        Ok(())
    }

    /// Syncs the current file, and then records its end.
    fn sync_file(&mut self) -> Result<()> {
        self.file.sync().map_err(|e| Error::io(Operation::Sync, &self.files.path(self.sequence), e))?;
        // A sync that follows a failed one can succeed although the kernel has dropped the pages.
        if !self.is_file_empty() && self.queue.failure().is_none() {
            self.end_file.write(WalEnd { sequence: self.sequence, synced: self.len });
        }
        Ok(())
    }

    /// Starts a new segment file. Syncs the old one even without `fsync`, so that only the last file can have
    /// a torn tail.
    fn rotate(&mut self, first_lsn: Lsn) -> Result<()> {
        self.sync_file()?;
        let header = FileHeader { version: VERSION, sequence: self.sequence + 1, first_lsn };
        self.file = create_file(&self.file_factory, &self.files, header)?;

        self.files.release(self.sequence);
        self.sequence = header.sequence;
        self.len = FILE_HEADER_LEN as u64;
        self.synced = 0;
        self.metrics.disk_bytes.set(self.files.bytes() as i64);
        Ok(())
    }
}

/// Resolves the outcomes of all `requests`, and only then wakes their callers.
fn acknowledge(requests: std::vec::Drain<'_, WriteRequest>, outcome: &skald_model::Result<()>) {
    for request in requests.as_slice() {
        request.outcome.set(outcome.is_ok());
    }
    for request in requests {
        // The push may have been cancelled. Its record stays in the WAL regardless.
        let _ = request.ack.send(outcome.clone());
    }
}

/// Creates a segment file atomically: writes and syncs the header under a temporary name, then renames the
/// file. A crash thus never leaves a segment file without a header.
fn create_file(factory: &FileFactory, files: &SegmentFiles, header: FileHeader) -> Result<Box<dyn WalFile>> {
    let path = files.path(header.sequence);
    let temp_path = path.with_extension("new");
    // Remove any leftover from a crash.
    let _ = std::fs::remove_file(&temp_path);

    let created = factory(&temp_path).and_then(|mut file| {
        file.write(&mut [IoSlice::new(&header.encode())])?;
        file.sync()?;
        std::fs::rename(&temp_path, &path)?;
        Ok(file)
    });
    let file = created.map_err(|e| {
        // The next attempt uses the same name.
        let _ = std::fs::remove_file(&temp_path);
        Error::io(Operation::Create, &path, e)
    })?;

    skald_runtime::sync_dir(files.dir()).map_err(|e| Error::io(Operation::Sync, files.dir(), e))?;
    files.add(header.sequence, FILE_HEADER_LEN as u64, header.first_lsn);
    Ok(file)
}

fn is_disk_full(error: &Error) -> bool {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};

    match error {
        // A failed sync is never recoverable, whatever its cause: the kernel may have dropped the dirty pages.
        Error::Io { operation: Operation::Sync, .. } => false,
        Error::Io { source, .. } => matches!(source.kind(), StorageFull | QuotaExceeded),
        _ => false,
    }
}
