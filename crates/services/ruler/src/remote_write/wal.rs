//! The remote write WAL of one tenant: a directory of append-only segment files.
//!
//! A record consists of the payload's length and CRC-32 (each a little-endian `u32`), followed by the
//! payload, an encoded [`WriteRequest`](super::proto::WriteRequest). Opening the WAL always starts a new
//! segment, so records are never appended after a torn write.
//!
//! The suffix of a segment is its format version. The next one is `.log2`.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::sync::watch;

/// A segment is rotated once it reaches this size.
const SEGMENT_BYTES: u64 = 4 << 20;
const MAX_RECORD_BYTES: u32 = 64 << 20;
/// The length and the checksum of a record.
const HEADER_BYTES: usize = 8;
const EXTENSION: &str = "log";

/// A record boundary in the WAL. Positions are ordered by segment, then offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    /// The segment's sequence number.
    pub(crate) segment: u64,
    /// Byte offset within the segment.
    pub(crate) offset: u64,
}

/// Consecutive records of the WAL.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Records {
    /// Their concatenated payloads.
    pub(crate) payloads: Vec<u8>,
    /// The position after them.
    pub(crate) next: Position,
}

struct Segment {
    /// The sequence number.
    id: u64,
    path: PathBuf,
}

impl Segment {
    fn bytes(&self) -> u64 {
        fs::metadata(&self.path).map_or(0, |metadata| metadata.len())
    }

    /// Returns the time since the last write, or zero if that is unknown.
    fn age(&self, now: SystemTime) -> io::Result<Duration> {
        let modified = fs::metadata(&self.path)?.modified().unwrap_or(now);
        Ok(now.duration_since(modified).unwrap_or_default())
    }

    /// Opens the segment at `position`, or at its start if `position` is in another segment.
    fn open_at(&self, position: Position) -> io::Result<File> {
        let mut file = File::open(&self.path)?;
        if position.segment == self.id {
            file.seek(SeekFrom::Start(position.offset))?;
        }
        Ok(file)
    }
}

/// A WAL with one writing process and any number of readers.
pub(crate) struct Wal {
    directory: PathBuf,
    active_segment: Mutex<File>,
    /// The end of the last record.
    end: watch::Sender<Position>,
}

impl Wal {
    /// Opens the WAL in `directory`, creating the directory if needed.
    pub(crate) fn open(directory: &Path) -> io::Result<Self> {
        skald_runtime::create_dir_durably(directory)?;
        let last = list_segments(directory)?.last().map_or(0, |segment| segment.id);
        let end = Position { segment: last + 1, offset: 0 };
        let active_segment = Mutex::new(create_segment(directory, end.segment)?);
        Ok(Self { directory: directory.to_owned(), active_segment, end: watch::Sender::new(end) })
    }

    /// Appends a record and syncs it to disk.
    pub(crate) fn append(&self, record: &[u8]) -> io::Result<()> {
        let mut active_segment = self.active_segment.lock();
        let mut end = *self.end.borrow();
        if end.offset >= SEGMENT_BYTES {
            *active_segment = create_segment(&self.directory, end.segment + 1)?;
            end = Position { segment: end.segment + 1, offset: 0 };
            // The segment exists now, even if this record cannot be written.
            self.end.send_replace(end);
        }

        let bytes = encode_record(record)?;
        if let Err(error) = active_segment.write_all(&bytes).and_then(|()| active_segment.sync_data()) {
            // Roll back the partial write, which would make later records unreadable.
            active_segment.set_len(end.offset)?;
            active_segment.seek(SeekFrom::Start(end.offset))?;
            return Err(error);
        }

        end.offset += bytes.len() as u64;
        self.end.send_replace(end);
        Ok(())
    }

    /// Subscribes to the end position of the WAL.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Position> {
        self.end.subscribe()
    }

    /// Reads up to `max_bytes` of records starting at `from`. The first record is included whatever its size.
    pub(crate) fn read(&self, from: Position, max_bytes: usize) -> io::Result<Records> {
        let end = *self.end.borrow();
        let mut payloads = vec![];
        let mut next = from;

        for segment in list_segments(&self.directory)?.iter().filter(|segment| segment.id >= from.segment) {
            if segment.id != next.segment {
                next = Position { segment: segment.id, offset: 0 };
            }

            let mut file = segment.open_at(next)?;
            while next < end
                && let Some(payload) = read_record(&mut file)?
            {
                if !payloads.is_empty() && payloads.len() + payload.len() > max_bytes {
                    return Ok(Records { payloads, next });
                }
                payloads.extend_from_slice(&payload);
                next.offset += (HEADER_BYTES + payload.len()) as u64;
            }

            if segment.id >= end.segment {
                break;
            }
        }
        Ok(Records { payloads, next })
    }

    /// Deletes the segments before `min_position`, the position up to which every reader has sent its
    /// records. Then evicts the oldest segments while they are older than `max_age` or the WAL is larger than
    /// `max_size`. Never deletes the active segment. Passes each unsent record that is dropped to
    /// `on_dropped`, and returns the remaining size in bytes.
    pub(crate) fn truncate(
        &self,
        min_position: Position,
        now: SystemTime,
        max_age: Duration,
        max_size: u64,
        mut on_dropped: impl FnMut(Vec<u8>),
    ) -> io::Result<u64> {
        let current = self.end.borrow().segment;
        let segments = list_segments(&self.directory)?;
        let mut total: u64 = segments.iter().map(Segment::bytes).sum();

        for segment in segments.iter().filter(|segment| segment.id < current) {
            let is_within_limits = segment.age(now)? <= max_age && total <= max_size;
            let is_needed = segment.id >= min_position.segment;
            if is_needed && is_within_limits {
                break;
            }

            if is_needed {
                let mut file = segment.open_at(min_position)?;
                while let Some(record) = read_record(&mut file)? {
                    on_dropped(record);
                }
            }
            total -= segment.bytes();
            fs::remove_file(&segment.path)?;
        }
        Ok(total)
    }
}

fn encode_record(payload: &[u8]) -> io::Result<Vec<u8>> {
    if payload.len() > MAX_RECORD_BYTES as usize {
        return Err(io::Error::other("WAL record too large: rule produced too many samples"));
    }

    let length = payload.len() as u32;
    let checksum = crc32fast::hash(payload);
    Ok([&length.to_le_bytes()[..], &checksum.to_le_bytes(), payload].concat())
}

/// Reads the next record. Returns `None` at the end of the file, or at a torn or corrupt record.
fn read_record(file: &mut File) -> io::Result<Option<Vec<u8>>> {
    match read_whole_record(file) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        result => result,
    }
}

fn read_whole_record(file: &mut File) -> io::Result<Option<Vec<u8>>> {
    let mut header = [[0; size_of::<u32>()]; 2];
    file.read_exact(header.as_flattened_mut())?;
    let [length, checksum] = header.map(u32::from_le_bytes);
    if length > MAX_RECORD_BYTES {
        return Ok(None);
    }

    let mut payload = vec![0; length as usize];
    file.read_exact(&mut payload)?;
    Ok((crc32fast::hash(&payload) == checksum).then_some(payload))
}

fn segment_path(directory: &Path, id: u64) -> PathBuf {
    directory.join(format!("{id:012}.{EXTENSION}"))
}

fn create_segment(directory: &Path, id: u64) -> io::Result<File> {
    let file = OpenOptions::new().write(true).create_new(true).open(segment_path(directory, id))?;
    skald_runtime::sync_dir(directory)?;
    Ok(file)
}

/// Returns the segments, oldest first. Fails if one has a later format, because samples must be sent in order.
fn list_segments(directory: &Path) -> io::Result<Vec<Segment>> {
    let ids = skald_runtime::segment_numbers(directory, EXTENSION)?;
    Ok(ids.into_iter().map(|id| Segment { id, path: segment_path(directory, id) }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn reads_records_in_order_across_restarts() {
        let directory = tempfile::tempdir().unwrap();
        let wal = Wal::open(directory.path()).unwrap();
        wal.append(b"one").unwrap();
        wal.append(b"two").unwrap();
        let Records { payloads: records, next: after_one } = wal.read(Position::default(), 3).unwrap();
        assert_eq!(records, b"one");
        assert_eq!(wal.read(after_one, 100).unwrap().payloads, b"two");
        drop(wal);

        let wal = Wal::open(directory.path()).unwrap();
        wal.append(b"three").unwrap();
        let Records { payloads: records, next: end } = wal.read(after_one, 100).unwrap();
        assert_eq!(records, b"twothree");
        assert_eq!(wal.read(end, 100).unwrap(), Records { payloads: vec![], next: end });
        wal.append(b"four").unwrap();
        assert_eq!(wal.read(end, 100).unwrap().payloads, b"four");
    }

    #[test]
    fn skips_torn_record() {
        let directory = tempfile::tempdir().unwrap();
        let wal = Wal::open(directory.path()).unwrap();
        wal.append(b"one").unwrap();
        wal.append(b"two").unwrap();
        drop(wal);
        let Segment { path, .. } = list_segments(directory.path()).unwrap().remove(0);
        // Each record takes 11 bytes, so this cuts off the end of the second.
        File::options().write(true).open(path).unwrap().set_len(20).unwrap();
        let wal = Wal::open(directory.path()).unwrap();
        wal.append(b"three").unwrap();
        assert_eq!(wal.read(Position::default(), 100).unwrap().payloads, b"onethree");
    }

    #[test]
    fn truncates_by_position_size_and_age() {
        let directory = tempfile::tempdir().unwrap();
        // Reopening starts a new segment, so the records are in segments 1 to 3, of 11, 11 and 13 bytes.
        let mut ends = vec![];
        for record in ["one", "two", "three"] {
            let wal = Wal::open(directory.path()).unwrap();
            wal.append(record.as_bytes()).unwrap();
            ends.push(*wal.subscribe().borrow());
        }
        let wal = Wal::open(directory.path()).unwrap();
        let now = SystemTime::now();
        let truncate = |position, now, max_size| {
            let mut dropped = vec![];
            (wal.truncate(position, now, HOUR, max_size, |record| dropped.push(record)).unwrap(), dropped)
        };
        // The readers have passed segment 1, so deleting it leaves 24 bytes and drops no unsent record.
        assert_eq!(truncate(ends[1], now, 1000), (24, vec![]));
        // A size limit of 20 bytes evicts segment 2, although its record is unsent.
        let (size, dropped) = truncate(Position { segment: 2, offset: 0 }, now, 20);
        assert_eq!((size, dropped), (13, vec![b"two".to_vec()]));
        // Two hours later, segment 3 exceeds the maximum age of one hour.
        let (_, dropped) = truncate(ends[1], now + 2 * HOUR, 1000);
        assert_eq!(dropped, [b"three"]);
    }

    #[test]
    fn appends_after_a_failure_that_follows_a_rotation() {
        let directory = tempfile::tempdir().unwrap();
        let wal = Wal::open(directory.path()).unwrap();
        wal.append(&vec![1; SEGMENT_BYTES as usize]).unwrap();
        let full = *wal.subscribe().borrow();

        wal.append(&vec![0; MAX_RECORD_BYTES as usize + 1]).unwrap_err();
        wal.append(b"next").unwrap();

        assert_eq!(wal.read(full, 100).unwrap().payloads, b"next");
    }
}
