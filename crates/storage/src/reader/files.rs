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

use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};

use super::{FileId, PageKey};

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
        fs::create_dir_all(directory)?;
        let lock = File::create(directory.join("lock"))?;
        lock.try_lock().map_err(io::Error::from)?;
        let mut ids = Vec::new();
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let id = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u32>().ok());
            ids.extend(id.filter(|n| path == file_path(directory, *n, "pages")));
        }
        ids.sort_unstable();
        let mut index = Index { next_id: ids.last().map_or(0, |n| n.wrapping_add(1)), ..Index::default() };
        for id in ids {
            if index.load(directory, id).is_err() {
                remove_files(directory, id);
            }
        }
        let index = Mutex::new(index);
        let writer = Mutex::default();
        let cache = Self { directory: directory.to_owned(), max_bytes, index, writer, _lock: lock };
        cache.evict(0)?;
        Ok(cache)
    }

    /// Looks up the page at `key`. A cached page shorter than `length` bytes is a miss.
    pub(super) fn find(&self, key: &PageKey, length: u64) -> Option<FoundPage> {
        let index = self.index.lock();
        let location = *index.locations.get(key).filter(|p| u64::from(p.length) >= length)?;
        let i = index.files.binary_search_by_key(&location.file, |f| f.id).ok()?;
        let is_near_eviction = i < index.files.len() / 4;
        Some(FoundPage { key: *key, location, file: index.files[i].pages.clone(), is_near_eviction })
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
        let result = pages.iter().try_for_each(|(key, bytes)| match self.find(key, bytes.len() as u64) {
            Some(found) if !found.is_near_eviction => Ok(()),
            _ => self.append(&mut writer, *key, bytes),
        });
        if result.is_err() {
            // Abandon the active file. The next write creates a new one.
            *writer = None;
        }
        result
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
            let open =
                |extension| File::options().write(true).open(file_path(&self.directory, id, extension));
            let pages = open("pages")?;
            let index = open("index")?;
            let records = fs::read(file_path(&self.directory, id, "index"))?;
            for (position, record) in records.chunks_exact(RECORD_BYTES).enumerate() {
                if let Some((_, location)) =
                    decode_record(record, id).filter(|(key, _)| !live.contains(&key.file))
                {
                    pages.write_all_at(&vec![0; location.length as usize], u64::from(location.offset))?;
                    index.write_all_at(&[0; RECORD_BYTES], (position * RECORD_BYTES) as u64)?;
                }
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
        writer.index.write_all_at(&encode_record(&key, &location), writer.records * RECORD_BYTES as u64)?;
        writer.length += u64::from(length);
        writer.records += 1;
        writer.bytes += charged_bytes;
        let mut index = self.index.lock();
        if let Some(file) = index.files.back_mut().filter(|f| f.id == writer.id) {
            file.bytes = writer.bytes;
            index.locations.insert(key, location);
        }
        Ok(())
    }

    fn create_file(&self) -> io::Result<Writer> {
        // Only the holder of the writer lock changes `next_id`, so the index need not be locked during I/O.
        let id = self.index.lock().next_id;
        let create = |extension| {
            let mut options = File::options();
            options.read(true).write(true).create(true).truncate(true);
            options.open(file_path(&self.directory, id, extension))
        };
        let pages = Arc::new(create("pages")?);
        let records = create("index")?;
        let mut index = self.index.lock();
        index.next_id = id.wrapping_add(1);
        index.files.push_back(CacheFile { id, pages: pages.clone(), bytes: 0 });
        Ok(Writer { id, pages, index: records, records: 0, length: 0, bytes: 0 })
    }

    /// Evicts the oldest files until `bytes` more fit within both the capacity and the free disk space.
    fn evict(&self, bytes: u64) -> io::Result<()> {
        loop {
            let disk = rustix::fs::statvfs(&self.directory)?;
            let headroom = (disk.f_blocks * disk.f_frsize / HEADROOM_DIVISOR).min(MAX_HEADROOM_BYTES);
            let is_low_on_space = disk.f_bavail * disk.f_frsize < bytes + headroom;
            if !is_low_on_space && self.bytes() + bytes <= self.max_bytes {
                return Ok(());
            }
            let mut index = self.index.lock();
            let Some(oldest) = index.files.pop_front() else {
                let message = "not enough free disk space for the cache";
                return if bytes == 0 {
                    Ok(())
                } else {
                    Err(io::Error::new(ErrorKind::StorageFull, message))
                };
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
        for (key, location) in records.chunks_exact(RECORD_BYTES).filter_map(|r| decode_record(r, id)) {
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

fn encode_record(key: &PageKey, location: &PageLocation) -> [u8; RECORD_BYTES] {
    let mut record = [0; RECORD_BYTES];
    record[..16].copy_from_slice(&key.file.0);
    record[16..24].copy_from_slice(&key.start.to_le_bytes());
    for (i, field) in [location.offset, location.length, location.crc].into_iter().enumerate() {
        record[24 + 4 * i..][..4].copy_from_slice(&field.to_le_bytes());
    }
    let crc = crc32fast::hash(&record[..36]);
    record[36..].copy_from_slice(&crc.to_le_bytes());
    record
}

fn decode_record(record: &[u8], file: u32) -> Option<(PageKey, PageLocation)> {
    let (id, rest) = record.split_first_chunk::<16>()?;
    let (start, rest) = rest.split_first_chunk::<8>()?;
    let field = |i: usize| Some(u32::from_le_bytes(*rest[4 * i..].first_chunk()?));
    let key = PageKey { file: FileId(*id), start: u64::from_le_bytes(*start) };
    let location = PageLocation { file, offset: field(0)?, length: field(1)?, crc: field(2)? };
    (field(3)? == crc32fast::hash(&record[..36])).then_some((key, location))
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
