//! Log-structured storage of the disk page cache.
//!
//! ```text
//! 00000012.pages    concatenated pages
//! 00000012.index    one record per page, see `RECORD_BYTES`
//! lock              locked by the process that owns the directory
//! ```
//!
//! Files are append-only. Eviction is FIFO by whole file, and a page that is read from an old file is
//! appended again, which approximates LRU. Nothing is fsynced; instead, every record and page has a checksum.
//! A crash or corruption therefore causes only cache misses.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};

use super::{FileId, PageKey};
use crate::store::disk_space;

/// Number of files in a full cache.
const FILE_COUNT: u64 = 32;
/// Minimum size charged per page, which keeps the in-memory index below 1% of the cache size.
const MIN_PAGE_BYTES: u64 = 8 << 10;
/// The cache leaves a tenth of the disk free, or [`MAX_HEADROOM_BYTES`] if that is less.
const HEADROOM_DIVISOR: u64 = 10;
const MAX_HEADROOM_BYTES: u64 = 4 << 30;

/// The cache files in one directory. All methods except [`CacheFiles::find`] may block.
#[derive(Debug)]
pub(super) struct CacheFiles {
    directory: PathBuf,
    max_bytes: u64,
    index: Mutex<Index>,
    /// The active file. The lock serializes writes.
    writer: Mutex<Option<Writer>>,
    _lock: File,
}

/// In-memory index of all cached pages.
#[derive(Debug, Default)]
struct Index {
    locations: FxHashMap<PageKey, PageLocation>,
    /// Oldest first.
    files: VecDeque<CacheFile>,
    next_id: u32,
}

#[derive(Debug)]
struct CacheFile {
    id: u32,
    pages: Arc<File>,
    /// Size charged against the capacity.
    bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PageLocation {
    /// The ID of the cache file. In contrast, [`PageKey::file`] identifies the block that the page came from.
    file: u32,
    offset: u32,
    length: u32,
    crc: u32,
}

/// The cache file to which pages are appended.
#[derive(Debug)]
struct Writer {
    id: u32,
    pages: Arc<File>,
    index: File,
    records: u64,
    length: u64,
    /// Size charged against the capacity.
    bytes: u64,
}

/// The result of an index lookup. It remains readable if its file is evicted in the meantime.
#[derive(Debug)]
pub(super) struct FoundPage {
    pub(super) key: PageKey,
    location: PageLocation,
    file: Arc<File>,
    /// Whether the page is in the oldest quarter of the files.
    pub(super) is_near_eviction: bool,
}

impl CacheFiles {
    /// Opens the cache in `directory` and recovers the existing files.
    ///
    /// # Errors
    /// Fails if the directory is not writable or is locked by another process.
    pub(super) fn open(directory: &Path, max_bytes: u64) -> io::Result<Self> {
        skald_runtime::create_dir_durably(directory)?;
        let lock = File::create(directory.join("lock"))?;
        lock.try_lock().map_err(io::Error::from)?;

        let ids = list_file_ids(directory)?;
        let mut index = Index { next_id: ids.last().map_or(0, |n| n.wrapping_add(1)), ..Index::default() };
        for id in ids {
            if index.load(directory, id).is_err() {
                remove_files(directory, id);
            }
        }

        let cache = Self {
            directory: directory.to_owned(),
            max_bytes,
            index: Mutex::new(index),
            writer: Mutex::default(),
            _lock: lock,
        };
        // The capacity or the free disk space may have shrunk since the last run.
        cache.evict(0)?;
        Ok(cache)
    }

    /// Looks up the page at `key`. A cached page shorter than `length` bytes is a miss.
    pub(super) fn find(&self, key: &PageKey, length: u64) -> Option<FoundPage> {
        let index = self.index.lock();
        let location = *index.locations.get(key)?;
        if u64::from(location.length) < length {
            return None;
        }

        let position = index.files.binary_search_by_key(&location.file, |file| file.id).ok()?;
        let is_near_eviction = position < index.files.len() / 4;
        Some(FoundPage { key: *key, location, file: index.files[position].pages.clone(), is_near_eviction })
    }

    /// Reads a page and verifies its checksum. A corrupt page is removed from the index.
    pub(super) fn read(&self, page: &FoundPage) -> Option<Bytes> {
        let mut bytes = vec![0; page.location.length as usize];
        let result = page.file.read_exact_at(&mut bytes, u64::from(page.location.offset));
        if result.is_ok() && crc32fast::hash(&bytes) == page.location.crc {
            return Some(bytes.into());
        }

        let mut index = self.index.lock();
        if index.locations.get(&page.key) == Some(&page.location) {
            index.locations.remove(&page.key);
        }
        None
    }

    /// Appends pages, skipping those that are already cached and not near eviction.
    ///
    /// # Errors
    /// Fails on an I/O error. Some of the pages may have been written.
    pub(super) fn write(&self, pages: &[(PageKey, Bytes)]) -> io::Result<()> {
        let mut writer = self.writer.lock();
        for (key, bytes) in pages {
            if self.find(key, bytes.len() as u64).is_some_and(|found| !found.is_near_eviction) {
                continue;
            }
            if let Err(error) = self.append(&mut writer, *key, bytes) {
                // Abandon the active file. The next write creates a new one.
                *writer = None;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Overwrites the pages of all blocks that are not in `live` with zeros, including superseded copies of
    /// these pages.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(super) fn erase_except(&self, live: &FxHashSet<FileId>) -> io::Result<()> {
        let _writer = self.writer.lock();
        let ids: Vec<u32> = {
            let mut index = self.index.lock();
            index.locations.retain(|key, _| live.contains(&key.file));
            index.files.iter().map(|file| file.id).collect()
        };

        for id in ids {
            self.erase_in_file(id, live)?;
        }
        Ok(())
    }

    fn erase_in_file(&self, id: u32, live: &FxHashSet<FileId>) -> io::Result<()> {
        let index_path = file_path(&self.directory, id, "index");
        let pages = File::options().write(true).open(file_path(&self.directory, id, "pages"))?;
        let index = File::options().write(true).open(&index_path)?;

        for (position, encoded) in fs::read(&index_path)?.as_chunks::<RECORD_BYTES>().0.iter().enumerate() {
            let Some(Record { key, location }) = Record::decode(encoded, id) else { continue };
            if !live.contains(&key.file) {
                pages.write_all_at(&vec![0; location.length as usize], u64::from(location.offset))?;
                index.write_all_at(&[0; RECORD_BYTES], (position * RECORD_BYTES) as u64)?;
            }
        }
        Ok(())
    }

    /// Returns the approximate size on disk in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.index.lock().files.iter().map(|f| f.bytes).sum()
    }

    /// Appends a page to the file in `slot`, or to a new one if that is full. Skips a page that exceeds a
    /// whole file.
    fn append(&self, slot: &mut Option<Writer>, key: PageKey, bytes: &Bytes) -> io::Result<()> {
        let charged_bytes = (bytes.len() as u64).max(MIN_PAGE_BYTES);
        let file_bytes = (self.max_bytes / FILE_COUNT).min(u64::from(u32::MAX));
        if charged_bytes > file_bytes {
            return Ok(());
        }

        let writer = match slot {
            Some(writer) if writer.bytes + charged_bytes <= file_bytes => writer,
            _ => {
                *slot = None;
                self.evict(file_bytes)?;
                slot.insert(self.create_file()?)
            }
        };

        let offset = writer.length as u32;
        let length = bytes.len() as u32;
        let location = PageLocation { file: writer.id, offset, length, crc: crc32fast::hash(bytes) };
        writer.pages.write_all_at(bytes, writer.length)?;
        writer
            .index
            .write_all_at(&Record { key, location }.encode(), writer.records * RECORD_BYTES as u64)?;
        writer.length += u64::from(length);
        writer.records += 1;
        writer.bytes += charged_bytes;

        let mut index = self.index.lock();
        if let Some(file) = index.files.back_mut()
            && file.id == writer.id
        {
            file.bytes = writer.bytes;
            index.locations.insert(key, location);
        }
        Ok(())
    }

    fn create_file(&self) -> io::Result<Writer> {
        // Only the holder of the writer lock changes `next_id`, so the index need not be locked during I/O.
        let id = self.index.lock().next_id;

        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(true);
        let pages = Arc::new(options.open(file_path(&self.directory, id, "pages"))?);
        let records = options.open(file_path(&self.directory, id, "index"))?;

        let mut index = self.index.lock();
        index.next_id = id.wrapping_add(1);
        index.files.push_back(CacheFile { id, pages: pages.clone(), bytes: 0 });
        Ok(Writer { id, pages, index: records, records: 0, length: 0, bytes: 0 })
    }

    /// Evicts the oldest files until `bytes` more fit within both the capacity and the free disk space.
    fn evict(&self, bytes: u64) -> io::Result<()> {
        loop {
            let disk = disk_space(&self.directory)?;
            let headroom = (disk.total_bytes / HEADROOM_DIVISOR).min(MAX_HEADROOM_BYTES);
            let is_low_on_space = disk.free_bytes < bytes + headroom;
            if !is_low_on_space && self.bytes() + bytes <= self.max_bytes {
                return Ok(());
            }

            let mut index = self.index.lock();
            let Some(oldest) = index.files.pop_front() else {
                if bytes == 0 {
                    return Ok(());
                }
                return Err(io::Error::new(
                    ErrorKind::StorageFull,
                    "not enough free disk space for the cache",
                ));
            };
            index.locations.retain(|_, location| location.file != oldest.id);
            drop(index);
            remove_files(&self.directory, oldest.id);
        }
    }
}

impl Index {
    /// Recovers the index entries of an existing file.
    fn load(&mut self, directory: &Path, id: u32) -> io::Result<()> {
        let pages = File::open(file_path(directory, id, "pages"))?;
        let length = pages.metadata()?.len();
        let records = fs::read(file_path(directory, id, "index"))?;

        let mut bytes = 0;
        for encoded in records.as_chunks::<RECORD_BYTES>().0 {
            let Some(Record { key, location }) = Record::decode(encoded, id) else { continue };
            if u64::from(location.offset) + u64::from(location.length) <= length {
                bytes += u64::from(location.length).max(MIN_PAGE_BYTES);
                self.locations.insert(key, location);
            }
        }

        self.files.push_back(CacheFile { id, pages: Arc::new(pages), bytes: bytes.max(length) });
        Ok(())
    }
}

/// Record layout, little-endian: 16-byte file ID, `u64` offset in the block, `u32` offset in the cache file,
/// `u32` length, `u32` CRC of the page, `u32` CRC of the record.
const RECORD_BYTES: usize = 40;
const RECORD_CRC_OFFSET: usize = RECORD_BYTES - size_of::<u32>();

/// An entry of an index file.
struct Record {
    key: PageKey,
    location: PageLocation,
}

impl Record {
    fn encode(&self) -> [u8; RECORD_BYTES] {
        let mut record = [0; RECORD_BYTES];
        let mut rest = &mut record[..];
        rest.put_slice(&self.key.file.0);
        rest.put_u64_le(self.key.start);
        rest.put_u32_le(self.location.offset);
        rest.put_u32_le(self.location.length);
        rest.put_u32_le(self.location.crc);

        let crc = crc32fast::hash(&record[..RECORD_CRC_OFFSET]);
        record[RECORD_CRC_OFFSET..].copy_from_slice(&crc.to_le_bytes());
        record
    }

    /// Decodes a record of the cache file with the ID `file`. Returns `None` if it is corrupt or erased.
    fn decode(record: &[u8], file: u32) -> Option<Self> {
        let (fields, crc) = record.split_at_checked(RECORD_CRC_OFFSET)?;
        if crc != crc32fast::hash(fields).to_le_bytes() {
            return None;
        }

        let (id, mut rest) = fields.split_first_chunk()?;
        let key = PageKey { file: FileId(*id), start: rest.get_u64_le() };
        let location = PageLocation {
            file,
            offset: rest.get_u32_le(),
            length: rest.get_u32_le(),
            crc: rest.get_u32_le(),
        };
        Some(Self { key, location })
    }
}

/// Returns the IDs of the cache files in `directory`, oldest first.
fn list_file_ids(directory: &Path) -> io::Result<Vec<u32>> {
    let mut ids = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let Some(id) = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok()) else { continue };
        if path == file_path(directory, id, "pages") {
            ids.push(id);
        }
    }
    ids.sort_unstable();
    Ok(ids)
}

fn file_path(directory: &Path, id: u32, extension: &str) -> PathBuf {
    directory.join(format!("{id:08}.{extension}"))
}

fn remove_files(directory: &Path, id: u32) {
    for extension in ["index", "pages"] {
        // Best effort: the next startup retries a failed removal.
        let _ = fs::remove_file(file_path(directory, id, extension));
    }
}
