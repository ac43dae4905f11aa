//! WAL reader for crash recovery: truncates torn tails and detects corruption.
//!
//! A *torn tail* is an incomplete write at the end of the WAL, left by a crash. It was never synced, unlike
//! corrupt data, so it can be discarded.
//!
//! To tell the two apart, the writer records how much of a file is synced: in the header of each record, and
//! after each sync in a [separate file](super::end). A *recovered* value is one that an earlier process stored in that file.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::sync::Arc;

use bytes::Bytes;
use memchr::memmem;
use skald_model::{PushStamp, TenantId};

use super::error::{Corruption, Error, Operation, Result};
use super::files::{SegmentFiles, list};
use super::format::{
    FILE_HEADER_LEN, FileHeader, Payload, RECORD_HEADER_LEN, RECORD_MAGIC, RecordHeader, VERSION,
    decode_payload,
};
use super::{CorruptAction, Lsn};
use crate::metrics::WalMetrics;

const READ_BUFFER_BYTES: usize = 64 << 10;

/// A WAL record.
#[derive(Debug, PartialEq, Eq)]
pub struct Record {
    /// The record's log sequence number.
    pub lsn: Lsn,
    /// The tenant that sent the push.
    pub tenant: TenantId,
    /// The ID and receive time that the distributor assigned to the push.
    pub stamp: PushStamp,
    /// The encoded [`skald_model::Batch`].
    pub batch: Bytes,
}

/// Reads the records left by earlier processes, in LSN order.
///
/// Each returned record pins its segment file until it is flushed. A torn tail is truncated. Any other
/// corruption is an error or is skipped, depending on the [`CorruptAction`].
#[derive(Debug)]
pub struct Replay {
    files: Arc<SegmentFiles>,
    metrics: WalMetrics,
    action: CorruptAction,
    /// The header of each file, oldest first, or `None` where it is unreadable.
    headers: Vec<Option<FileHeader>>,
    pending_files: VecDeque<PendingFile>,
    current: Option<OpenFile>,
    last_lsn: Lsn,
    has_lost_records: bool,
}

/// A file that has not been opened yet.
#[derive(Debug)]
struct PendingFile {
    sequence: u64,
    len: u64,
}

#[derive(Debug)]
struct OpenFile {
    sequence: u64,
    reader: BufReader<File>,
    offset: u64,
    len: u64,
    /// Whether no later file contains records.
    is_last: bool,
}

/// Why [`OpenFile::read_record`] returned no record.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Invalid(#[from] Corruption),
}

impl Replay {
    fn empty(files: &Arc<SegmentFiles>, action: CorruptAction, metrics: &WalMetrics) -> Self {
        Self {
            files: files.clone(),
            metrics: metrics.clone(),
            action,
            headers: Vec::new(),
            pending_files: VecDeque::new(),
            current: None,
            last_lsn: 0,
            has_lost_records: false,
        }
    }

    pub(super) fn new(
        files: &Arc<SegmentFiles>,
        action: CorruptAction,
        metrics: &WalMetrics,
    ) -> Result<Self> {
        let mut replay = Self::empty(files, action, metrics);
        for sequence in list(files.dir())? {
            let path = files.path(sequence);
            let io_error = |e| Error::io(Operation::Open, &path, e);
            let mut file = File::open(&path).map_err(io_error)?;
            let len = file.metadata().map_err(io_error)?.len();
            let header_bytes = read_header_bytes(&mut file).map_err(io_error)?;

            let header = FileHeader::decode(&header_bytes).ok();
            files.add(sequence, len, header.as_ref().map_or(0, |header| header.first_lsn));
            replay.headers.push(header);
            replay.pending_files.push_back(PendingFile { sequence, len });
        }

        if files.recovered_last_sequence() > replay.last_sequence() {
            replay.count_loss();
            tracing::error!(
                dir = %files.dir().display(),
                "newest WAL segment file is missing, its unflushed entries are lost"
            );
        }
        Ok(replay)
    }

    /// Rereads the files with sequence numbers below `end`. Skips corruption, which the first pass handled.
    pub(super) fn restart(files: &Arc<SegmentFiles>, end: u64, metrics: &WalMetrics) -> Result<Self> {
        let mut replay = Self::empty(files, CorruptAction::Skip, metrics);
        for sequence in list(files.dir())?.into_iter().filter(|sequence| *sequence < end) {
            let path = files.path(sequence);
            let len = std::fs::metadata(&path).map_err(|e| Error::io(Operation::Open, &path, e))?.len();
            replay.pending_files.push_back(PendingFile { sequence, len });
        }
        Ok(replay)
    }

    pub(super) fn headers(&self) -> &[Option<FileHeader>] {
        &self.headers
    }

    /// Returns a lower bound on the LSNs in the WAL.
    pub fn oldest_lsn(&self) -> Lsn {
        self.headers.first().copied().flatten().map_or(0, |header| header.first_lsn)
    }

    pub(super) fn last_sequence(&self) -> Option<u64> {
        self.pending_files.back().map(|file| file.sequence)
    }

    /// Returns `true` if the newest segment file is missing, or if the part that has been read so far is corrupt. A torn tail
    /// is no loss.
    pub fn has_lost_records(&self) -> bool {
        self.has_lost_records
    }

    fn count_loss(&mut self) {
        self.has_lost_records = true;
        self.metrics.corruptions.inc();
    }

    /// Returns the next record, or `None` at the end. Performs blocking I/O.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if a file operation fails, and [`Error::Corrupt`] on unskipped corruption.
    pub fn read_next(&mut self) -> Result<Option<Record>> {
        loop {
            let Some(mut file) = self.current.take() else {
                let Some(next) = self.pending_files.pop_front() else { return Ok(None) };
                self.current = self.open_file(next)?;
                continue;
            };
            if file.offset == file.len {
                self.finish_file(file)?;
                continue;
            }

            match file.read_record(self.last_lsn) {
                Ok(record) => {
                    self.files.pin(file.sequence, &record.tenant, record.lsn);
                    self.current = Some(file);
                    self.last_lsn = record.lsn;
                    return Ok(Some(record));
                }
                Err(ReadError::Invalid(reason)) => {
                    self.handle_invalid_record(&mut file, reason)?;
                    self.current = Some(file);
                }
                Err(ReadError::Io(e)) => {
                    return Err(Error::io(Operation::Read, &self.files.path(file.sequence), e));
                }
            }
        }
    }

    /// Opens a file and reads its header. Returns `None` if it was removed because it never had records.
    fn open_file(&mut self, PendingFile { sequence, len }: PendingFile) -> Result<Option<OpenFile>> {
        let path = self.files.path(sequence);
        let file = File::open(&path).map_err(|e| Error::io(Operation::Open, &path, e))?;
        let mut reader = BufReader::with_capacity(READ_BUFFER_BYTES, file);

        let header = read_header_bytes(&mut reader).map_err(|e| Error::io(Operation::Open, &path, e))?;
        let decoded = FileHeader::decode(&header);
        if let Ok(FileHeader { version, .. }) = decoded
            && version != VERSION
        {
            return Err(Error::UnsupportedVersion { path, version });
        }

        let offset = header.len() as u64;
        let is_last = self.pending_files.iter().all(|later| later.len <= FILE_HEADER_LEN as u64);
        let mut file = OpenFile { sequence, reader, offset, len, is_last };
        if let Err(reason) = decoded {
            let never_had_records =
                len <= FILE_HEADER_LEN as u64 && self.files.recovered_synced_len(sequence) == 0;
            if is_last && never_had_records {
                // The file is too short for a record, so its damaged header loses nothing. Remove it now:
                // once later files exist, its invalid header would count as corruption.
                tracing::warn!(path = %path.display(), "removed WAL segment file without records");
                self.files.release(sequence);
                self.files.remove_unpinned(&self.metrics)?;
                return Ok(None);
            }
            file.offset = 0;
            self.handle_corruption(&mut file, reason)?;
        }
        Ok(Some(file))
    }

    /// Checks that a fully read file has its synced length, and releases it.
    fn finish_file(&mut self, mut file: OpenFile) -> Result<()> {
        let synced = self.files.recovered_synced_len(file.sequence);
        if synced > file.len {
            let reason = Corruption(format!("unexpected end of file: {synced} bytes had been synced"));
            self.handle_corruption(&mut file, reason)?;
        }

        if file.is_last {
            // A killed process leaves its last write unsynced. Sync it now, because a power failure could still
            // tear it, and that would count as corruption once a later file has records.
            let path = self.files.path(file.sequence);
            file.reader.get_ref().sync_all().map_err(|e| Error::io(Operation::Sync, &path, e))?;
        }
        self.files.release(file.sequence);
        Ok(())
    }

    /// Truncates the file if the invalid record is a torn tail. Otherwise treats it as corruption.
    fn handle_invalid_record(&mut self, file: &mut OpenFile, reason: Corruption) -> Result<()> {
        if self.was_synced(file)? {
            return self.handle_corruption(file, reason);
        }

        let path = self.files.path(file.sequence);
        tracing::warn!(
            path = %path.display(),
            offset = file.offset,
            bytes = file.len - file.offset,
            %reason,
            "truncated torn WAL tail; its records were never acknowledged, unless the disk has damaged them since"
        );
        self.metrics.torn_tails.inc();

        let truncated = OpenOptions::new().write(true).open(&path).and_then(|out| out.set_len(file.offset));
        truncated.map_err(|e| Error::io(Operation::Truncate, &path, e))?;
        self.files.set_len(file.sequence, file.offset);
        file.len = file.offset;
        Ok(())
    }

    /// Returns `true` if the bytes at the current offset had been synced: a later file has records, or the
    /// persisted end position or a later record's header says so.
    fn was_synced(&self, file: &mut OpenFile) -> Result<bool> {
        if !file.is_last || self.files.recovered_synced_len(file.sequence) > file.offset {
            return Ok(true);
        }

        let remaining = self.read_remaining(file)?;
        let mut records = RecordScanner { bytes: &remaining, offset: 0 };
        Ok(records.any(|(_, header)| header.synced > file.offset))
    }

    /// Fails or skips to the next valid record, depending on the [`CorruptAction`].
    fn handle_corruption(&mut self, file: &mut OpenFile, reason: Corruption) -> Result<()> {
        let path = self.files.path(file.sequence);
        self.count_loss();
        if self.action == CorruptAction::Refuse {
            return Err(Error::Corrupt { path, offset: file.offset, reason });
        }

        let remaining = self.read_remaining(file)?;
        // Start at offset 1: the current record may be invalid despite correct checksums.
        let next = RecordScanner { bytes: &remaining, offset: 1 }.next();
        let skipped = next.map_or(remaining.len(), |(offset, _)| offset) as u64;
        tracing::error!(
            path = %path.display(),
            offset = file.offset,
            bytes = skipped,
            %reason,
            "skipped corrupt WAL data, its records are lost"
        );

        file.offset += skipped;
        file.reader.seek(SeekFrom::Start(file.offset)).map_err(|e| Error::io(Operation::Read, &path, e))?;
        Ok(())
    }

    /// Reads the file from the current offset to its end.
    fn read_remaining(&self, file: &mut OpenFile) -> Result<Vec<u8>> {
        let mut remaining = Vec::new();
        file.reader
            .seek(SeekFrom::Start(file.offset))
            .and_then(|_| file.reader.read_to_end(&mut remaining))
            .map_err(|e| Error::io(Operation::Read, &self.files.path(file.sequence), e))?;
        // Ignore bytes appended after the length was measured.
        remaining.truncate((file.len - file.offset) as usize);
        Ok(remaining)
    }
}

impl OpenFile {
    /// Reads the record at the current offset and advances past it. Leaves the offset unchanged if the record
    /// is invalid.
    fn read_record(&mut self, last_lsn: Lsn) -> std::result::Result<Record, ReadError> {
        let remaining = self.len - self.offset;
        if remaining < RECORD_HEADER_LEN as u64 {
            return Err(Corruption(format!("truncated record header: only {remaining} bytes remain")).into());
        }
        let mut header = [0; RECORD_HEADER_LEN];
        self.reader.read_exact(&mut header)?;
        let header =
            RecordHeader::decode(&header).ok_or_else(|| Corruption("invalid record header".to_owned()))?;
        let lsn = header.lsn;

        let payload_len = u64::from(header.payload_len);
        if payload_len > remaining - RECORD_HEADER_LEN as u64 {
            let reason = Corruption(format!("truncated record: expected {payload_len} bytes of payload"));
            return Err(reason.into());
        }
        let mut payload = vec![0; payload_len as usize];
        self.reader.read_exact(&mut payload)?;

        if crc32fast::hash(&payload) != header.payload_crc {
            return Err(Corruption(format!("checksum mismatch in record {lsn}")).into());
        }
        if lsn <= last_lsn {
            return Err(Corruption(format!("out-of-order record: LSN {lsn} follows {last_lsn}")).into());
        }
        let Payload { tenant, stamp, batch } = decode_payload(&Bytes::from(payload))
            .ok_or_else(|| Corruption(format!("invalid tenant or stamp in record {lsn}")))?;

        self.offset += RECORD_HEADER_LEN as u64 + payload_len;
        Ok(Record { lsn, tenant, stamp, batch })
    }
}

/// Reads a file header, or as much of it as there is.
fn read_header_bytes(file: impl Read) -> std::io::Result<Vec<u8>> {
    let mut header = Vec::with_capacity(FILE_HEADER_LEN);
    file.take(FILE_HEADER_LEN as u64).read_to_end(&mut header)?;
    Ok(header)
}

/// Counts records in `dir` above their tenant's flush watermark. Read-only, so the ingester may be running.
///
/// # Errors
/// Fails if the directory cannot be listed.
pub fn count_unflushed(dir: &std::path::Path) -> Result<usize> {
    let files = SegmentFiles::new(dir);
    let mut count = 0;
    for sequence in list(dir)? {
        // A file that was deleted concurrently had been flushed.
        let bytes = Bytes::from(std::fs::read(files.path(sequence)).unwrap_or_default());

        let records = RecordScanner { bytes: &bytes, offset: 0 };
        for (offset, header) in records {
            let payload = decode_payload(&bytes.slice(offset + RECORD_HEADER_LEN..));
            let watermark = payload.and_then(|payload| files.recovered_watermark(&payload.tenant));
            if watermark.is_none_or(|watermark| watermark.lsn < header.lsn) {
                count += 1;
            }
        }
    }
    Ok(count)
}

/// Scans a buffer for records with valid checksums, resynchronizing on the record magic.
struct RecordScanner<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl Iterator for RecordScanner<'_> {
    type Item = (usize, RecordHeader);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let found = self.offset + memmem::find(self.bytes.get(self.offset..)?, &RECORD_MAGIC)?;
            self.offset = found + 1;
            let Some(header) = RecordHeader::decode(&self.bytes[found..]) else { continue };

            let payload_start = found + RECORD_HEADER_LEN;
            let payload_end = payload_start + header.payload_len as usize;
            let payload = self.bytes.get(payload_start..payload_end);
            if payload.is_some_and(|payload| crc32fast::hash(payload) == header.payload_crc) {
                self.offset = payload_end;
                return Some((found, header));
            }
        }
    }
}
