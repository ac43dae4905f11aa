//! The remote write WAL of one tenant: a directory of append-only segment files.
//!
//! A record consists of the payload's length and CRC-32 (each a little-endian `u32`), followed by the
//! payload, an encoded [`WriteRequest`](super::proto::WriteRequest). Opening the WAL always starts a new
//! segment, so records are never appended after a torn write.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::sync::watch;

/// A segment is rotated once it reaches this size.
const SEGMENT_BYTES: u64 = 4 << 20;
const MAX_RECORD_BYTES: u32 = 64 << 20;
const SEGMENT_SUFFIX: &str = ".log";

/// A record boundary in the WAL. Positions are ordered by segment, then offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    /// The segment's sequence number.
    pub(crate) segment: u64,
    /// Byte offset within the segment.
    pub(crate) offset: u64,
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
        let last = list_segments(directory)?.last().map_or(0, |(id, _)| *id);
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
        }
        let mut bytes = Vec::with_capacity(record.len() + 8);
        let length = u32::try_from(record.len()).ok().filter(|length| *length <= MAX_RECORD_BYTES);
        let length =
            length.ok_or_else(|| io::Error::other("WAL record too large: rule produced too many samples"))?;
        bytes.extend_from_slice(&length.to_le_bytes());
        bytes.extend_from_slice(&crc32fast::hash(record).to_le_bytes());
        bytes.extend_from_slice(record);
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

    /// Reads records starting at `from`. Returns their concatenated payloads and the position after them. The
    /// result is limited to `max_bytes`, except that the first record is always included.
    pub(crate) fn read(&self, from: Position, max_bytes: usize) -> io::Result<(Vec<u8>, Position)> {
        let end = *self.end.borrow();
        let mut records = vec![];
        let mut position = from;
        for (id, path) in list_segments(&self.directory)?.into_iter().filter(|(id, _)| *id >= from.segment) {
            if id != position.segment {
                position = Position { segment: id, offset: 0 };
            }
            let mut file = File::open(path)?;
            file.seek(SeekFrom::Start(position.offset))?;
            while position < end {
                let Some(record) = read_record(&mut file)? else { break };
                if !records.is_empty() && records.len() + record.len() > max_bytes {
                    return Ok((records, position));
                }
                records.extend_from_slice(&record);
                position.offset += record.len() as u64 + 8;
            }
            if id >= end.segment {
                break;
            }
        }
        Ok((records, position))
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
        let size = |path: &Path| fs::metadata(path).map_or(0, |metadata| metadata.len());
        let mut total: u64 = segments.iter().map(|(_, path)| size(path)).sum();
        for (id, path) in segments.iter().filter(|(id, _)| *id < current) {
            let age = fs::metadata(path)?.modified().ok().and_then(|time| now.duration_since(time).ok());
            let is_needed = *id >= min_position.segment;
            if is_needed && total <= max_size && age.is_none_or(|age| age <= max_age) {
                break;
            }
            if is_needed {
                let mut file = File::open(path)?;
                if *id == min_position.segment {
                    file.seek(SeekFrom::Start(min_position.offset))?;
                }
                while let Some(record) = read_record(&mut file)? {
                    on_dropped(record);
                }
            }
            total -= size(path);
            fs::remove_file(path)?;
        }
        Ok(total)
    }
}

/// Reads the next record. Returns `None` at the end of the file, or at a torn or corrupt record.
fn read_record(file: &mut File) -> io::Result<Option<Vec<u8>>> {
    let mut header = [0; 8];
    let mut fill = |buffer: &mut [u8]| match file.read_exact(buffer) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    };
    if !fill(&mut header)? {
        return Ok(None);
    }
    let read_u32 = |i: usize| u32::from_le_bytes([header[i], header[i + 1], header[i + 2], header[i + 3]]);
    let length = read_u32(0);
    let crc = read_u32(4);
    if length > MAX_RECORD_BYTES {
        return Ok(None);
    }
    let mut record = vec![0; length as usize];
    Ok((fill(&mut record)? && crc32fast::hash(&record) == crc).then_some(record))
}

fn create_segment(directory: &Path, id: u64) -> io::Result<File> {
    let path = directory.join(format!("{id:012}{SEGMENT_SUFFIX}"));
    let file = OpenOptions::new().write(true).create_new(true).open(path)?;
    skald_runtime::sync_dir(directory)?;
    Ok(file)
}

/// Returns each segment's sequence number and path, oldest first.
fn list_segments(directory: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut segments = vec![];
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if let Some(id) = name.strip_suffix(SEGMENT_SUFFIX).and_then(|id| id.parse().ok()) {
            segments.push((id, path));
        }
    }
    segments.sort();
    Ok(segments)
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
        let (records, after_one) = wal.read(Position::default(), 3).unwrap();
        assert_eq!(records, b"one");
        assert_eq!(wal.read(after_one, 100).unwrap().0, b"two");
        drop(wal);

        let wal = Wal::open(directory.path()).unwrap();
        wal.append(b"three").unwrap();
        let (records, end) = wal.read(after_one, 100).unwrap();
        assert_eq!(records, b"twothree");
        assert_eq!(wal.read(end, 100).unwrap(), (vec![], end));
        wal.append(b"four").unwrap();
        assert_eq!(wal.read(end, 100).unwrap().0, b"four");
    }

    #[test]
    fn skips_torn_record() {
        let directory = tempfile::tempdir().unwrap();
        let wal = Wal::open(directory.path()).unwrap();
        wal.append(b"one").unwrap();
        wal.append(b"two").unwrap();
        drop(wal);
        let (_, path) = list_segments(directory.path()).unwrap().remove(0);
        // Each record takes 11 bytes, so this cuts off the end of the second.
        File::options().write(true).open(path).unwrap().set_len(20).unwrap();
        let wal = Wal::open(directory.path()).unwrap();
        wal.append(b"three").unwrap();
        assert_eq!(wal.read(Position::default(), 100).unwrap().0, b"onethree");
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
}
