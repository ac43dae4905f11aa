//! WAL reader for crash recovery: truncates torn tails and detects corruption.
//!
//! A *torn tail* is an incomplete write at the end of the WAL, left by a crash. It was never synced, unlike
//! corrupt data, so it can be discarded.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::sync::Arc;

use bytes::Bytes;
use memchr::memmem;
use skald_model::{PushStamp, TenantId};

use super::error::{Error, Result};
use super::files::{SegmentFiles, list};
use super::format::{
    FILE_HEADER_LEN, FileHeader, RECORD_HEADER_LEN, RECORD_MAGIC, RecordHeader, VERSION, decode_payload,
};
use super::{CorruptAction, Lsn};
use crate::metrics::WalMetrics;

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
    headers: Vec<Option<FileHeader>>,
    /// Sequence number and length of each file not yet opened.
    pending_files: VecDeque<(u64, u64)>,
    current: Option<OpenFile>,
    last_lsn: Lsn,
}

#[derive(Debug)]
struct OpenFile {
    sequence: u64,
    reader: BufReader<File>,
    offset: u64,
    len: u64,
    /// Whether no later file contains records.
    is_last: bool,
    /// Whether the file was already reported as shorter than its synced length.
    truncation_reported: bool,
}

/// Describes why the bytes at an offset are not a valid record.
type Corruption = String;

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
            let io_error = |e| Error::io("opening", &path, e);
            let mut file = File::open(&path).map_err(io_error)?;
            let len = file.metadata().map_err(io_error)?.len();
            let mut header = Vec::with_capacity(FILE_HEADER_LEN);
            file.by_ref().take(FILE_HEADER_LEN as u64).read_to_end(&mut header).map_err(io_error)?;
            let header = FileHeader::decode(&header).ok();
            files.add(sequence, len, header.as_ref().map_or(0, |h| h.first_lsn));
            replay.headers.push(header);
            replay.pending_files.push_back((sequence, len));
        }
        Ok(replay)
    }

    /// Rereads the files with sequence numbers below `end`. Skips corruption, which the first pass handled.
    pub(super) fn restart(files: &Arc<SegmentFiles>, end: u64, metrics: &WalMetrics) -> Result<Self> {
        let mut replay = Self::empty(files, CorruptAction::Skip, metrics);
        for sequence in list(files.dir())?.into_iter().filter(|s| *s < end) {
            let path = files.path(sequence);
            let len = std::fs::metadata(&path).map_err(|e| Error::io("opening", &path, e))?.len();
            replay.pending_files.push_back((sequence, len));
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
        self.pending_files.back().map(|(sequence, _)| *sequence)
    }

    /// Returns the next record, or `None` at the end. Performs blocking I/O.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if a file operation fails, and [`Error::Corrupt`] on unskipped corruption.
    pub fn read_next(&mut self) -> Result<Option<Record>> {
        loop {
            let Some(mut file) = self.current.take() else {
                if !self.open_next()? {
                    return Ok(None);
                }
                continue;
            };
            if file.offset == file.len {
                let synced = self.files.recovered_synced_len(file.sequence);
                if synced > file.len && !std::mem::replace(&mut file.truncation_reported, true) {
                    let reason = format!("unexpected end of file: {synced} bytes had been synced");
                    self.handle_corruption(&mut file, &reason)?;
                }
                if file.is_last {
                    // A killed process leaves its last write unsynced. Once a later file has records, a torn
                    // tail in this one would count as corruption.
                    let synced = file.reader.get_ref().sync_all();
                    synced.map_err(|e| Error::io("syncing", &self.files.path(file.sequence), e))?;
                }
                self.files.release(file.sequence);
                continue;
            }
            match file.read_record(self.last_lsn) {
                Ok(Ok(record)) => {
                    self.files.pin(file.sequence, &record.tenant, record.lsn);
                    self.current = Some(file);
                    self.last_lsn = record.lsn;
                    return Ok(Some(record));
                }
                Ok(Err(reason)) => {
                    self.handle_invalid_record(&mut file, &reason)?;
                    self.current = Some(file);
                }
                Err(e) => return Err(Error::io("reading", &self.files.path(file.sequence), e)),
            }
        }
    }

    /// Opens the next file and reads its header. Returns `false` at the end of the WAL.
    fn open_next(&mut self) -> Result<bool> {
        let Some((sequence, len)) = self.pending_files.pop_front() else { return Ok(false) };
        let path = self.files.path(sequence);
        let io_error = |e| Error::io("opening", &path, e);
        let mut reader = BufReader::with_capacity(64 << 10, File::open(&path).map_err(io_error)?);
        let is_last = self.pending_files.iter().all(|(_, len)| *len <= FILE_HEADER_LEN as u64);
        let mut header = Vec::with_capacity(FILE_HEADER_LEN);
        reader.by_ref().take(FILE_HEADER_LEN as u64).read_to_end(&mut header).map_err(io_error)?;
        let decoded = FileHeader::decode(&header);
        if let Ok(FileHeader { version, .. }) = decoded
            && version != VERSION
        {
            return Err(Error::UnsupportedVersion { path, version });
        }

        let offset = header.len() as u64;
        let mut file = OpenFile { sequence, reader, offset, len, is_last, truncation_reported: false };
        if let Err(reason) = decoded {
            if is_last && len <= FILE_HEADER_LEN as u64 && self.files.recovered_synced_len(sequence) == 0 {
                // Older builds could crash while creating a file, before writing any record. Remove it now:
                // once later files exist, its invalid header would count as corruption.
                tracing::warn!(path = %path.display(), "removed WAL segment file without records");
                self.files.release(sequence);
                self.files.remove_unpinned(&self.metrics)?;
                return Ok(true);
            }
            file.offset = 0;
            self.handle_corruption(&mut file, &reason)?;
        }
        self.current = Some(file);
        Ok(true)
    }

    /// Truncates the file if the invalid record is a torn tail. Otherwise treats it as corruption.
    fn handle_invalid_record(&mut self, file: &mut OpenFile, reason: &Corruption) -> Result<()> {
        let synced = self.files.recovered_synced_len(file.sequence);
        // The bytes had been synced if a later file has records, or if the persisted end position or a later
        // record's header says so.
        let acknowledged = !file.is_last || synced > file.offset || {
            let remaining = self.read_remaining(file)?;
            let mut records = RecordScanner { bytes: &remaining, offset: 0 };
            records.any(|(_, header)| header.synced > file.offset)
        };
        if acknowledged {
            return self.handle_corruption(file, reason);
        }
        let path = self.files.path(file.sequence);
        tracing::warn!(path = %path.display(), offset = file.offset, bytes = file.len - file.offset, reason,
            "truncated torn WAL tail, no acknowledged records were lost");
        self.metrics.torn_tails.inc();
        let truncated = OpenOptions::new().write(true).open(&path).and_then(|out| out.set_len(file.offset));
        truncated.map_err(|e| Error::io("truncating", &path, e))?;
        self.files.set_len(file.sequence, file.offset);
        file.len = file.offset;
        Ok(())
    }

    /// Fails or skips to the next valid record, depending on the [`CorruptAction`].
    fn handle_corruption(&mut self, file: &mut OpenFile, reason: &str) -> Result<()> {
        let path = self.files.path(file.sequence);
        self.metrics.corruptions.inc();
        if self.action == CorruptAction::Refuse {
            return Err(Error::Corrupt { path, offset: file.offset, reason: reason.to_owned() });
        }
        let remaining = self.read_remaining(file)?;
        // Start at offset 1: the current record may be invalid despite correct checksums.
        let next = RecordScanner { bytes: &remaining, offset: 1 }.next();
        let skipped = next.map_or(remaining.len(), |(offset, _)| offset) as u64;
        tracing::error!(path = %path.display(), offset = file.offset, bytes = skipped, reason,
            "skipped corrupt WAL data, its records are lost");
        file.offset += skipped;
        file.reader.seek(SeekFrom::Start(file.offset)).map_err(|e| Error::io("reading", &path, e)).map(drop)
    }

    /// Reads the file from the current offset to its end.
    fn read_remaining(&self, file: &mut OpenFile) -> Result<Vec<u8>> {
        let mut remaining = Vec::new();
        file.reader
            .seek(SeekFrom::Start(file.offset))
            .and_then(|_| file.reader.read_to_end(&mut remaining))
            .map_err(|e| Error::io("reading", &self.files.path(file.sequence), e))?;
        // Ignore bytes appended after the length was measured.
        remaining.truncate((file.len - file.offset) as usize);
        Ok(remaining)
    }
}

impl OpenFile {
    /// Reads the record at the current offset and advances past it. Leaves the offset unchanged if the record
    /// is invalid.
    fn read_record(&mut self, last_lsn: Lsn) -> std::io::Result<std::result::Result<Record, Corruption>> {
        let remaining = self.len - self.offset;
        if remaining < RECORD_HEADER_LEN as u64 {
            return Ok(Err(format!("truncated record header: only {remaining} bytes remain")));
        }
        let mut header = [0; RECORD_HEADER_LEN];
        self.reader.read_exact(&mut header)?;
        let Some(header) = RecordHeader::decode(&header) else {
            return Ok(Err("invalid record header".into()));
        };
        let payload_len = u64::from(header.payload_len);
        if payload_len > remaining - RECORD_HEADER_LEN as u64 {
            return Ok(Err(format!("truncated record: expected {payload_len} bytes of payload")));
        }
        let mut payload = vec![0; payload_len as usize];
        self.reader.read_exact(&mut payload)?;
        if crc32fast::hash(&payload) != header.payload_crc {
            return Ok(Err(format!("checksum mismatch in record {}", header.lsn)));
        }
        if header.lsn <= last_lsn {
            return Ok(Err(format!("out-of-order record: LSN {} follows {last_lsn}", header.lsn)));
        }
        let Some((tenant, stamp, batch)) = decode_payload(&Bytes::from(payload)) else {
            return Ok(Err(format!("invalid tenant or stamp in record {}", header.lsn)));
        };
        self.offset += RECORD_HEADER_LEN as u64 + payload_len;
        Ok(Ok(Record { lsn: header.lsn, tenant, stamp, batch }))
    }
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
        let is_unflushed = |(offset, header): &(usize, RecordHeader)| {
            let payload = decode_payload(&bytes.slice(offset + RECORD_HEADER_LEN..));
            let watermark = payload.and_then(|(tenant, ..)| files.recovered_watermark(&tenant));
            watermark.is_none_or(|watermark| watermark.lsn < header.lsn)
        };
        count += RecordScanner { bytes: &bytes, offset: 0 }.filter(is_unflushed).count();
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
