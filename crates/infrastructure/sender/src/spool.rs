//! A bounded on-disk store of records that are released in any order.
//!
//! Records are appended to numbered segment files. A segment is deleted when all its records are released.
//!
//! | Bytes | Field |
//! |---|---|
//! | 3 | [`MAGIC`] |
//! | 1 | [`LIVE`], overwritten with [`RELEASED`] |
//! | 4 | Payload length, little-endian |
//! | 4 | CRC-32 of the payload, little-endian |
//! | | Payload |
//!
//! Recovery searches for the next valid record after a torn write or corruption, so only the affected
//! records are lost.
//!
//! The file extension is the version of both the records and their payloads. The next one is `spool2`.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

const MAGIC: [u8; 3] = *b"\xffSK";
const LIVE: u8 = b'+';
const RELEASED: u8 = b'-';
const HEADER_BYTES: usize = 12;

/// A full spool has about this many segments or more, because space is freed one segment at a time.
const MIN_SEGMENTS: u64 = 16;

const MAX_SEGMENT_BYTES: u64 = 4 << 20;

/// A segment is sparse if its size exceeds that of its unreleased records by this factor.
const SPARSE_FACTOR: u64 = 4;

/// Bounds the memory that the owner needs to index the records.
const MAX_RECORDS: u64 = 1 << 19;

const EXTENSION: &str = "spool";

/// A directory of checksummed records. All methods block.
#[derive(Debug)]
pub struct Spool {
    dir: PathBuf,
    max_bytes: u64,
    segments: BTreeMap<u32, Segment>,
    next_segment: u32,
    /// The segment that is appended to.
    writer: Option<OpenSegment>,
    /// The cached file of the segment that was last read, synced, or had a record released.
    reader: Option<OpenSegment>,
    bytes: u64,
    records: u64,
    corrupt_bytes: u64,
    /// Whether a segment was created since the directory was last synced.
    has_unsynced_names: bool,
}

#[derive(Debug, Default)]
struct Segment {
    bytes: u64,
    live_bytes: u64,
    live_records: u64,
    needs_sync: bool,
}

#[derive(Debug)]
struct OpenSegment {
    number: u32,
    file: File,
}

/// The location of a record in a [`Spool`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordId {
    pub(crate) segment: u32,
    offset: u32,
    /// The size including the header.
    bytes: u32,
}

impl Spool {
    /// Opens the spool in `dir`, and passes each unreleased record to `recover`, oldest first. The first
    /// append creates `dir`.
    ///
    /// # Errors
    /// Fails if `dir` exists and cannot be read, or has a segment in a later format.
    pub fn open(dir: &Path, max_bytes: u64, mut recover: impl FnMut(RecordId, &[u8])) -> io::Result<Self> {
        let existing = list_segments(dir)?;
        let mut spool = Self {
            dir: dir.to_owned(),
            max_bytes,
            segments: BTreeMap::new(),
            next_segment: existing.last().map_or(1, |last| last.wrapping_add(1)),
            writer: None,
            reader: None,
            bytes: 0,
            records: 0,
            corrupt_bytes: 0,
            has_unsynced_names: false,
        };

        for number in existing {
            spool.recover_segment(number, &mut recover)?;
        }
        Ok(spool)
    }

    fn recover_segment(&mut self, number: u32, mut recover: impl FnMut(RecordId, &[u8])) -> io::Result<()> {
        let data = fs::read(self.path(number))?;
        let mut segment = Segment { bytes: data.len() as u64, ..Segment::default() };

        let mut offset = 0;
        while offset < data.len() {
            let Some(record) = parse_record(&data[offset..]) else {
                self.corrupt_bytes += 1;
                offset += 1;
                continue;
            };

            let bytes = HEADER_BYTES + record.payload.len();
            if !record.is_released {
                segment.live_records += 1;
                segment.live_bytes += bytes as u64;
                let id = RecordId { segment: number, offset: offset as u32, bytes: bytes as u32 };
                recover(id, record.payload);
            }
            offset += bytes;
        }

        self.bytes += segment.bytes;
        self.records += segment.live_records;
        self.segments.insert(number, segment);
        self.remove_if_unused(number);
        Ok(())
    }

    /// Returns `true` if `dir` holds records, or cannot be read.
    pub fn exists(dir: &Path) -> bool {
        !list_segments(dir).is_ok_and(|segments| segments.is_empty())
    }

    /// Returns the size of all files.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number of bytes that [`Spool::open`] skipped because they were not a valid record.
    pub fn corrupt_bytes(&self) -> u64 {
        self.corrupt_bytes
    }

    /// Returns `true` if the budget is used up. Releasing all records always frees all of it.
    pub fn is_full(&self) -> bool {
        self.bytes >= self.max_bytes || self.records >= MAX_RECORDS
    }

    /// Appends a record, even if the spool is full. It survives a crash of the process, but not yet a power
    /// failure.
    ///
    /// # Errors
    /// Fails if the write fails. The spool remains usable.
    pub fn append(&mut self, payload: &[u8]) -> io::Result<RecordId> {
        let bytes = u32::try_from(HEADER_BYTES + payload.len()).map_err(io::Error::other)?;
        let record = encode_record(payload);

        let OpenSegment { number, file } = match self.writer.take() {
            Some(writer) => writer,
            None => self.create_segment()?,
        };
        let segment = self.segments.entry(number).or_default();
        let offset = segment.bytes;
        if let Err(error) = file.write_all_at(&record, offset) {
            // If this fails too, recovery skips the partial record.
            let _ = file.set_len(offset);
            self.remove_if_unused(number);
            return Err(error);
        }

        segment.bytes += u64::from(bytes);
        segment.live_bytes += u64::from(bytes);
        segment.live_records += 1;
        segment.needs_sync = true;
        self.bytes += u64::from(bytes);
        self.records += 1;

        // A full segment is closed, so that the next append creates a new one.
        if segment.bytes < (self.max_bytes / MIN_SEGMENTS).min(MAX_SEGMENT_BYTES) {
            self.writer = Some(OpenSegment { number, file });
        }
        Ok(RecordId { segment: number, offset: offset as u32, bytes })
    }

    /// Makes all appended records survive a power failure.
    ///
    /// # Errors
    /// Fails if a file cannot be synced.
    pub fn sync(&mut self) -> io::Result<()> {
        let unsynced =
            self.segments.iter().filter(|(_, segment)| segment.needs_sync).map(|(number, _)| *number);
        for number in unsynced.collect::<Vec<_>>() {
            self.file(number)?.sync_all()?;
            self.segments.entry(number).or_default().needs_sync = false;
        }

        if self.has_unsynced_names {
            skald_runtime::sync_dir(&self.dir)?;
            self.has_unsynced_names = false;
        }
        Ok(())
    }

    /// Returns the payload of a record.
    ///
    /// # Errors
    /// Fails if the read fails, or with [`ErrorKind::InvalidData`] if the record is corrupt or missing.
    pub fn read(&mut self, id: RecordId) -> io::Result<Vec<u8>> {
        let mut record = vec![0; id.bytes as usize];
        let is_intact =
            match self.file(id.segment).and_then(|file| file.read_exact_at(&mut record, id.offset.into())) {
                Ok(()) => parse_record(&record).is_some(),
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => false,
                Err(error) => return Err(error),
            };
        if !is_intact {
            let message = format!("corrupt or missing record in {}", self.path(id.segment).display());
            return Err(io::Error::new(ErrorKind::InvalidData, message));
        }
        Ok(record.split_off(HEADER_BYTES))
    }

    /// Releases a record. If that cannot be written to disk, the next [`Spool::open`] recovers it again.
    pub fn release(&mut self, id: RecordId) {
        let Some(segment) = self.segments.get_mut(&id.segment) else { return };
        segment.live_records -= 1;
        segment.live_bytes -= u64::from(id.bytes);
        self.records -= 1;

        if !self.remove_if_unused(id.segment) {
            let state_offset = u64::from(id.offset) + MAGIC.len() as u64;
            let _ = self.file(id.segment).and_then(|file| file.write_all_at(&[RELEASED], state_offset));
        }
    }

    /// Returns the number of unreleased records in a segment.
    pub(crate) fn live_records(&self, segment: u32) -> u64 {
        self.segments.get(&segment).map_or(0, |segment| segment.live_records)
    }

    /// Returns the segments that a few records keep alive. Moving those records frees most of the segment.
    pub(crate) fn sparse_segments(&self) -> Vec<u32> {
        let active = self.writer.as_ref().map(|writer| writer.number);
        let sparse =
            self.segments.iter().filter(|(_, segment)| segment.live_bytes < segment.bytes / SPARSE_FACTOR);
        sparse.map(|(number, _)| *number).filter(|number| Some(*number) != active).collect()
    }

    fn create_segment(&mut self) -> io::Result<OpenSegment> {
        if !self.dir.exists() {
            skald_runtime::create_dir_durably(&self.dir)?;
            // Some file systems have no permissions.
            let _ = fs::set_permissions(&self.dir, Permissions::from_mode(0o700));
        }

        self.has_unsynced_names = true;
        let number = self.next_segment;
        self.next_segment = number.wrapping_add(1);

        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(self.path(number))?;
        Ok(OpenSegment { number, file })
    }

    fn file(&mut self, number: u32) -> io::Result<&File> {
        let file = match self.reader.take() {
            Some(cached) if cached.number == number => cached.file,
            _ => {
                let path = self.path(number);
                // Records on a read-only file system can still be sent.
                OpenOptions::new().read(true).write(true).open(&path).or_else(|_| File::open(&path))?
            }
        };
        Ok(&self.reader.insert(OpenSegment { number, file }).file)
    }

    /// Deletes a segment if it has no unreleased records. Returns `true` if it did.
    fn remove_if_unused(&mut self, number: u32) -> bool {
        if self.live_records(number) > 0 {
            return false;
        }

        self.bytes -= self.segments.remove(&number).map_or(0, |segment| segment.bytes);
        self.writer.take_if(|open| open.number == number);
        self.reader.take_if(|open| open.number == number);
        let _ = fs::remove_file(self.path(number));
        true
    }

    fn path(&self, segment: u32) -> PathBuf {
        self.dir.join(format!("{segment:010}.{EXTENSION}"))
    }
}

/// Returns the numbers of the segments in `dir`, in ascending order.
fn list_segments(dir: &Path) -> io::Result<Vec<u32>> {
    match skald_runtime::segment_numbers(dir, EXTENSION) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(vec![]),
        numbers => numbers,
    }
}

fn encode_record(payload: &[u8]) -> Vec<u8> {
    let length = payload.len() as u32;
    let checksum = crc32fast::hash(payload);
    [&MAGIC[..], &[LIVE], &length.to_le_bytes(), &checksum.to_le_bytes(), payload].concat()
}

struct Record<'d> {
    is_released: bool,
    payload: &'d [u8],
}

/// Returns the record at the start of `data`, if it is valid.
fn parse_record(data: &[u8]) -> Option<Record<'_>> {
    let (state, rest) = data.strip_prefix(&MAGIC)?.split_first()?;
    let (length, rest) = rest.split_first_chunk()?;
    let (checksum, rest) = rest.split_first_chunk()?;
    let payload = rest.get(..u32::from_le_bytes(*length) as usize)?;

    if crc32fast::hash(payload) != u32::from_le_bytes(*checksum) {
        return None;
    }
    Some(Record { is_released: *state == RELEASED, payload })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path, max_bytes: u64) -> (Spool, Vec<String>) {
        let mut records = vec![];
        let recover = |_, payload: &[u8]| records.push(String::from_utf8_lossy(payload).into_owned());
        (Spool::open(dir, max_bytes, recover).unwrap(), records)
    }

    #[test]
    fn recovers_only_unreleased_records() {
        let dir = tempfile::tempdir().unwrap();
        let (mut spool, _) = open(dir.path(), 1 << 20);
        let ids = ["one", "two", "three"].map(|text| spool.append(text.as_bytes()).unwrap());
        spool.release(ids[1]);
        assert_eq!(spool.read(ids[2]).unwrap(), b"three");
        assert_eq!(open(dir.path(), 1 << 20).1, ["one", "three"]);
    }

    #[test]
    fn corruption_costs_only_affected_record() {
        let dir = tempfile::tempdir().unwrap();
        let (mut spool, _) = open(dir.path(), 1 << 20);
        let ids = ["one", "two", "six"].map(|text| spool.append(text.as_bytes()).unwrap());
        let path = spool.path(1);
        let size = ids[0].bytes as usize;
        let intact = fs::read(&path).unwrap();
        for offset in (size..2 * size).filter(|offset| *offset != size + MAGIC.len()) {
            let mut data = intact.clone();
            data[offset] ^= 0x10;
            // Also tear the last write.
            data.extend_from_slice(&intact[..offset - size]);
            fs::write(&path, data).unwrap();
            assert_eq!(spool.read(ids[1]).unwrap_err().kind(), ErrorKind::InvalidData);
            let (recovered, records) = open(dir.path(), 1 << 20);
            assert_eq!(records, ["one", "six"]);
            assert_eq!(recovered.corrupt_bytes(), offset as u64);
        }
    }

    #[test]
    fn releasing_all_records_frees_budget_of_any_size() {
        for max_bytes in [1, 100, 10_000] {
            let dir = tempfile::tempdir().unwrap();
            let (mut spool, _) = open(dir.path(), max_bytes);
            let mut ids = vec![];
            while !spool.is_full() {
                ids.push(spool.append(b"record").unwrap());
            }
            for id in ids.into_iter() {
                spool.release(id);
            }
            assert!(!spool.is_full() && !Spool::exists(dir.path()));
        }
    }
}
