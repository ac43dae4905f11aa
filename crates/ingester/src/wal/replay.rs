//! Reads the log back when the ingester starts.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::sync::Arc;

use bytes::Bytes;
use memchr::memmem;
use skald_model::{PushStamp, TenantId};

use super::error::{Error, Result};
use super::files::{Files, list};
use super::format::{
    FILE_HEADER_LEN, FileHeader, RECORD_HEADER_LEN, RECORD_MAGIC, RecordHeader, VERSION, decode_payload,
};
use super::{CorruptAction, Lsn};
use crate::metrics::WalMetrics;

/// A record of the log.
#[derive(Debug, PartialEq, Eq)]
pub struct Record {
    /// The number of the record.
    pub lsn: Lsn,
    /// The tenant of the push.
    pub tenant: TenantId,
    /// The stamp of the push.
    pub stamp: PushStamp,
    /// The encoded [`skald_model::Batch`].
    pub batch: Bytes,
}

/// The records that an earlier process left, in the order of their LSNs.
///
/// Each record that is returned keeps its file until it is covered. An
/// end of the log that a crash has torn is cut off. Any other damage is an error, or is skipped if the configuration
/// says so.
#[derive(Debug)]
pub struct Replay {
    files: Arc<Files>,
    metrics: WalMetrics,
    action: CorruptAction,
    headers: Vec<Option<FileHeader>>,
    todo: VecDeque<(u64, u64)>,
    current: Option<OpenFile>,
    last_lsn: Lsn,
}

#[derive(Debug)]
struct OpenFile {
    sequence: u64,
    version: u32,
    reader: BufReader<File>,
    offset: u64,
    len: u64,
    /// No later file has records.
    last: bool,
    /// It was told that the file has lost its end.
    is_known_short: bool,
}

/// A description of damage at some place of a file.
type Damage = String;

impl Replay {
    pub(super) fn new(files: &Arc<Files>, action: CorruptAction, metrics: &WalMetrics) -> Result<Self> {
        let mut todo = VecDeque::new();
        let mut headers = Vec::new();
        for sequence in list(files.dir())? {
            let path = files.path(sequence);
            let failed = |e| Error::io("opening", &path, e);
            let mut file = File::open(&path).map_err(failed)?;
            let len = file.metadata().map_err(failed)?.len();
            let mut header = Vec::with_capacity(FILE_HEADER_LEN);
            file.by_ref().take(FILE_HEADER_LEN as u64).read_to_end(&mut header).map_err(failed)?;
            let header = FileHeader::decode(&header).ok();
            files.add(sequence, len, header.as_ref().map_or(0, |h| h.first_lsn));
            headers.push(header);
            todo.push_back((sequence, len));
        }
        Ok(Self {
            files: files.clone(),
            metrics: metrics.clone(),
            action,
            headers,
            todo,
            current: None,
            last_lsn: 0,
        })
    }

    /// Reads the files before number `end` once more. What was damaged in them is skipped, as it was the first time.
    pub(super) fn again(files: &Arc<Files>, end: u64, metrics: &WalMetrics) -> Result<Self> {
        let mut todo = VecDeque::new();
        for sequence in list(files.dir())?.into_iter().filter(|s| *s < end) {
            let path = files.path(sequence);
            let len = std::fs::metadata(&path).map_err(|e| Error::io("opening", &path, e))?.len();
            todo.push_back((sequence, len));
        }
        Ok(Self {
            files: files.clone(),
            metrics: metrics.clone(),
            action: CorruptAction::Skip,
            headers: Vec::new(),
            todo,
            current: None,
            last_lsn: 0,
        })
    }

    pub(super) fn headers(&self) -> &[Option<FileHeader>] {
        &self.headers
    }

    /// Returns a lower bound of the LSNs in the log.
    pub fn oldest_lsn(&self) -> Lsn {
        self.headers.first().copied().flatten().map_or(0, |header| header.first_lsn)
    }

    pub(super) fn last_sequence(&self) -> Option<u64> {
        self.todo.back().map(|(sequence, _)| *sequence)
    }

    /// Returns the next record; `None` at the end. Blocks on the file system.
    pub fn read_next(&mut self) -> Result<Option<Record>> {
        loop {
            let Some(mut file) = self.current.take() else {
                match self.open_next()? {
                    true => continue,
                    false => return Ok(None),
                }
            };
            if file.offset == file.len {
                let synced = self.files.synced_earlier(file.sequence);
                if synced > file.len && !std::mem::replace(&mut file.is_known_short, true) {
                    let damage = format!("the file ends here, but {synced} bytes of it had been on disk");
                    self.corrupt(&mut file, &damage)?;
                }
                self.files.done(file.sequence);
                continue;
            }
            match file.read_record(self.last_lsn) {
                Ok(Ok(record)) => {
                    self.current = Some(file);
                    self.last_lsn = record.lsn;
                    return Ok(Some(self.deliver(record)));
                }
                Ok(Err(damage)) => {
                    self.settle(&mut file, &damage)?;
                    self.current = Some(file);
                }
                Err(e) => return Err(Error::io("reading", &self.files.path(file.sequence), e)),
            }
        }
    }

    fn deliver(&self, record: FileRecord) -> Record {
        let FileRecord { file, lsn, tenant, stamp, batch } = record;
        self.files.pin(file, &tenant, lsn);
        Record { lsn, tenant, stamp, batch }
    }

    /// Opens the next file and reads its header. Returns false at the end of the log.
    fn open_next(&mut self) -> Result<bool> {
        let Some((sequence, len)) = self.todo.pop_front() else { return Ok(false) };
        let path = self.files.path(sequence);
        let failed = |e| Error::io("opening", &path, e);
        let mut reader = BufReader::with_capacity(64 << 10, File::open(&path).map_err(failed)?);
        let last = self.todo.iter().all(|(_, len)| *len <= FILE_HEADER_LEN as u64);
        let mut header = Vec::with_capacity(FILE_HEADER_LEN);
        reader.by_ref().take(FILE_HEADER_LEN as u64).read_to_end(&mut header).map_err(failed)?;
        let decoded = FileHeader::decode(&header);
        let version = decoded.as_ref().map_or(VERSION, |h| h.version);
        let mut file = OpenFile {
            sequence,
            version,
            reader,
            offset: header.len() as u64,
            len,
            last,
            is_known_short: false,
        };
        if let Err(reason) = decoded {
            if last && len <= FILE_HEADER_LEN as u64 && self.files.synced_earlier(sequence) == 0 {
                // Earlier builds could crash while the file was made; nothing was ever written to it. It must not stay: once
                // other files follow, a bad header is corruption.
                tracing::warn!(path = %path.display(), "removed a file of the write-ahead log that has no records");
                self.files.done(sequence);
                self.files.remove_unpinned(&self.metrics)?;
                return Ok(true);
            }
            file.offset = 0;
            self.corrupt(&mut file, &reason)?;
        }
        self.current = Some(file);
        Ok(true)
    }

    /// Cuts damage off if it is a torn tail. Anything else is corruption.
    fn settle(&mut self, file: &mut OpenFile, damage: &Damage) -> Result<()> {
        let synced = self.files.synced_earlier(file.sequence);
        let acknowledged = !file.last || synced > file.offset || {
            let rest = self.rest(file)?;
            let whole = WholeRecords { bytes: &rest, at: 0 };
            { whole }.any(|(_, header)| header.synced > file.offset)
        };
        if acknowledged {
            return self.corrupt(file, damage);
        }
        let path = self.files.path(file.sequence);
        tracing::warn!(path = %path.display(), offset = file.offset, bytes = file.len - file.offset, reason = damage,
            "cut the torn end off the write-ahead log; nothing in it had been acknowledged");
        self.metrics.torn_tails.inc();
        let cut = || {
            let out = OpenOptions::new().write(true).open(&path)?;
            out.set_len(file.offset)?;
            out.sync_all()
        };
        cut().map_err(|e| Error::io("truncating", &path, e))?;
        self.files.set_len(file.sequence, file.offset);
        file.len = file.offset;
        Ok(())
    }

    /// Returns an error, or goes on at the next whole record if the configuration says so.
    fn corrupt(&mut self, file: &mut OpenFile, reason: &str) -> Result<()> {
        let path = self.files.path(file.sequence);
        self.metrics.corruptions.inc();
        if self.action == CorruptAction::Refuse {
            return Err(Error::Corrupt { path, offset: file.offset, reason: reason.to_owned() });
        }
        let rest = self.rest(file)?;
        // From the second byte on: a record may be whole and still wrong.
        let next = WholeRecords { bytes: &rest, at: 1 }.next().map_or(rest.len(), |(at, _)| at) as u64;
        tracing::error!(path = %path.display(), offset = file.offset, bytes = next, reason,
            "skipped damage in the write-ahead log; the records in it are lost");
        file.offset += next;
        file.reader.seek(SeekFrom::Start(file.offset)).map_err(|e| Error::io("reading", &path, e)).map(drop)
    }

    /// Reads the file from the damage on.
    fn rest(&self, file: &mut OpenFile) -> Result<Vec<u8>> {
        let mut rest = Vec::new();
        file.reader
            .seek(SeekFrom::Start(file.offset))
            .and_then(|_| file.reader.read_to_end(&mut rest))
            .map_err(|e| Error::io("reading", &self.files.path(file.sequence), e))?;
        // Bytes that were added after the length was measured do not count.
        rest.truncate((file.len - file.offset) as usize);
        Ok(rest)
    }
}

struct FileRecord {
    file: u64,
    lsn: Lsn,
    tenant: TenantId,
    stamp: PushStamp,
    batch: Bytes,
}

impl OpenFile {
    /// Reads the record at the offset and moves the offset behind it. On damage the offset stays.
    fn read_record(&mut self, last_lsn: Lsn) -> std::io::Result<std::result::Result<FileRecord, Damage>> {
        let left = self.len - self.offset;
        if left < RECORD_HEADER_LEN as u64 {
            return Ok(Err(format!("{left} bytes are too few for a record")));
        }
        let mut header = [0; RECORD_HEADER_LEN];
        self.reader.read_exact(&mut header)?;
        let Some(header) = RecordHeader::decode(&header) else {
            return Ok(Err("no sound record header".into()));
        };
        let payload_len = u64::from(header.payload_len);
        if payload_len > left - RECORD_HEADER_LEN as u64 {
            return Ok(Err(format!("a record of {payload_len} bytes is cut short")));
        }
        let mut payload = vec![0; payload_len as usize];
        self.reader.read_exact(&mut payload)?;
        if crc32fast::hash(&payload) != header.payload_crc {
            return Ok(Err(format!("the checksum of record {} does not match", header.lsn)));
        }
        if header.lsn <= last_lsn {
            return Ok(Err(format!("record {} comes after record {last_lsn}", header.lsn)));
        }
        let Some((tenant, stamp, batch)) = decode_payload(&Bytes::from(payload), self.version) else {
            return Ok(Err(format!("record {} has no tenant", header.lsn)));
        };
        self.offset += RECORD_HEADER_LEN as u64 + payload_len;
        Ok(Ok(FileRecord { file: self.sequence, lsn: header.lsn, tenant, stamp, batch }))
    }
}

/// Counts the records in `dir` that are not known to be flushed. Changes nothing, so the ingester may be running.
///
/// # Errors
/// Fails if the directory cannot be listed.
pub fn count_unflushed(dir: &std::path::Path) -> Result<usize> {
    let (files, mut count) = (Files::new(dir), 0);
    for sequence in list(dir)? {
        // A file that has vanished was flushed.
        let bytes = Bytes::from(std::fs::read(files.path(sequence)).unwrap_or_default());
        let is_unflushed = |(at, header): &(usize, RecordHeader)| {
            let payload = decode_payload(&bytes.slice(at + RECORD_HEADER_LEN..), VERSION);
            payload
                .and_then(|(tenant, ..)| files.earlier_mark(&tenant))
                .is_none_or(|mark| mark.lsn < header.lsn)
        };
        count += WholeRecords { bytes: &bytes, at: 0 }.filter(is_unflushed).count();
    }
    Ok(count)
}

/// Finds whole records anywhere in some bytes.
struct WholeRecords<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl Iterator for WholeRecords<'_> {
    type Item = (usize, RecordHeader);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let found = self.at + memmem::find(self.bytes.get(self.at..)?, &RECORD_MAGIC)?;
            self.at = found + 1;
            let Some(header) = RecordHeader::decode(&self.bytes[found..]) else { continue };
            let payload_start = found + RECORD_HEADER_LEN;
            let payload_end = payload_start + header.payload_len as usize;
            let whole = self
                .bytes
                .get(payload_start..payload_end)
                .is_some_and(|payload| crc32fast::hash(payload) == header.payload_crc);
            if whole {
                self.at = payload_end;
                return Some((found, header));
            }
        }
    }
}
