//! The files of the cache on the local disk.
//!
//! ```text
//! 00000012.pages    pages, one after the other
//! 00000012.index    a record for each of them, see `Record`
//! lock              held by the process that uses the directory
//! ```
//!
//! Pages are only ever appended. When the cache is full, its oldest file goes as a whole; a page of an old file that is read is
//! written once more. Nothing is synced, and nothing that lies here is believed: each record and each page has a checksum. So
//! after a crash, or damage, some pages are fetched again, and that is all.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};

use super::{FileId, PageKey};

/// Files that the cache consists of when it is full.
const FILES: u64 = 32;
/// Bytes that a page counts as at least, so that the index in memory stays below a hundredth of the cache.
const PAGE_BYTES_MIN: u64 = 8 << 10;
/// The part of the disk that the cache leaves free: one of so many, or so many bytes if that is less.
const FREE_PART: u64 = 10;
const FREE_BYTES: u64 = 4 << 30;

/// Pages in files of one directory. All functions but [`CacheFiles::find`] may block.
#[derive(Debug)]
pub(super) struct CacheFiles {
    directory: PathBuf,
    bytes_max: u64,
    index: Mutex<Index>,
    /// The file that is written to. Whoever writes holds it.
    writer: Mutex<Option<Writer>>,
    _lock: File,
}

/// The places of all pages.
#[derive(Debug, Default)]
struct Index {
    places: FxHashMap<PageKey, Place>,
    /// The oldest first.
    files: VecDeque<CacheFile>,
    /// The number of the next file.
    next: u32,
}

#[derive(Debug)]
struct CacheFile {
    number: u32,
    pages: Arc<File>,
    /// Bytes that it counts as.
    bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Place {
    file: u32,
    offset: u32,
    length: u32,
    crc: u32,
}

#[derive(Debug)]
struct Writer {
    number: u32,
    pages: Arc<File>,
    index: File,
    records: u64,
    length: u64,
    /// Bytes that the file counts as.
    bytes: u64,
}

/// A page that the cache has, or had a moment ago.
#[derive(Debug)]
pub(super) struct FoundPage {
    pub(super) key: PageKey,
    place: Place,
    file: Arc<File>,
    /// True if the page will go soon, unless it is written again.
    pub(super) is_old: bool,
}

impl CacheFiles {
    /// Opens the cache in `directory`, with what an earlier process left there.
    ///
    /// # Errors
    /// Fails if the directory can't be written, or if another process uses it.
    pub(super) fn open(directory: &Path, bytes_max: u64) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        let lock = File::create(directory.join("lock"))?;
        lock.try_lock().map_err(io::Error::from)?;
        let mut numbers = Vec::new();
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let number = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u32>().ok());
            numbers.extend(number.filter(|n| path == path_of(directory, *n, "pages")));
        }
        numbers.sort_unstable();
        let mut index = Index { next: numbers.last().map_or(0, |n| n.wrapping_add(1)), ..Index::default() };
        for number in numbers {
            if index.load(directory, number).is_err() {
                remove_files(directory, number);
            }
        }
        let cache = Self {
            directory: directory.to_owned(),
            bytes_max,
            index: Mutex::new(index),
            writer: Mutex::default(),
            _lock: lock,
        };
        cache.make_room(0)?;
        Ok(cache)
    }

    /// Returns the page that begins at `key`, if it has at least `length` bytes.
    pub(super) fn find(&self, key: &PageKey, length: u64) -> Option<FoundPage> {
        let index = self.index.lock();
        let place = *index.places.get(key).filter(|p| u64::from(p.length) >= length)?;
        let at = index.files.binary_search_by_key(&place.file, |f| f.number).ok()?;
        let is_old = at < index.files.len() / 4;
        Some(FoundPage { key: *key, place, file: index.files[at].pages.clone(), is_old })
    }

    /// Reads a page. A damaged one is forgotten.
    pub(super) fn read(&self, page: &FoundPage) -> Option<Bytes> {
        let mut bytes = vec![0; page.place.length as usize];
        let outcome = page.file.read_exact_at(&mut bytes, u64::from(page.place.offset));
        if outcome.is_ok() && crc32fast::hash(&bytes) == page.place.crc {
            return Some(bytes.into());
        }
        let mut index = self.index.lock();
        if index.places.get(&page.key) == Some(&page.place) {
            index.places.remove(&page.key);
        }
        None
    }

    /// Writes pages, except those that are there and will stay.
    ///
    /// # Errors
    /// Fails if the disk does. Then some of the pages may be there.
    pub(super) fn write(&self, pages: &[(PageKey, Bytes)]) -> io::Result<()> {
        let mut writer = self.writer.lock();
        let outcome = pages.iter().try_for_each(|(key, bytes)| match self.find(key, bytes.len() as u64) {
            Some(found) if !found.is_old => Ok(()),
            _ => self.append(&mut writer, *key, bytes),
        });
        if outcome.is_err() {
            // Whatever is wrong with the file, the next page begins another one.
            *writer = None;
        }
        outcome
    }

    /// Overwrites all pages of the files that are not `live` with zeros, including superseded copies of these pages.
    ///
    /// # Errors
    /// Fails if the disk fails.
    pub(super) fn erase_except(&self, live: &FxHashSet<FileId>) -> io::Result<()> {
        let _writer = self.writer.lock();
        let numbers: Vec<u32> = {
            let mut index = self.index.lock();
            index.places.retain(|key, _| live.contains(&key.file));
            index.files.iter().map(|file| file.number).collect()
        };
        for number in numbers {
            let open = |kind| File::options().write(true).open(path_of(&self.directory, number, kind));
            let (pages, index) = (open("pages")?, open("index")?);
            let records = fs::read(path_of(&self.directory, number, "index"))?;
            for (position, record) in records.chunks_exact(RECORD_BYTES).enumerate() {
                if let Some((_, place)) =
                    read_record(record, number).filter(|(key, _)| !live.contains(&key.file))
                {
                    pages.write_all_at(&vec![0; place.length as usize], u64::from(place.offset))?;
                    index.write_all_at(&[0; RECORD_BYTES], (position * RECORD_BYTES) as u64)?;
                }
            }
        }
        Ok(())
    }

    /// Bytes on the disk, about.
    pub(super) fn bytes(&self) -> u64 {
        self.index.lock().files.iter().map(|f| f.bytes).sum()
    }

    fn append(&self, slot: &mut Option<Writer>, key: PageKey, bytes: &Bytes) -> io::Result<()> {
        let counted = (bytes.len() as u64).max(PAGE_BYTES_MIN);
        let file_bytes = (self.bytes_max / FILES).min(u64::from(u32::MAX));
        if counted > file_bytes {
            return Ok(());
        }
        let writer = match slot {
            Some(writer) if writer.bytes + counted <= file_bytes => writer,
            _ => {
                *slot = None;
                self.make_room(file_bytes)?;
                slot.insert(self.begin_file()?)
            }
        };
        let (offset, length) = (writer.length as u32, bytes.len() as u32);
        let place = Place { file: writer.number, offset, length, crc: crc32fast::hash(bytes) };
        writer.pages.write_all_at(bytes, writer.length)?;
        writer.index.write_all_at(&record(&key, &place), writer.records * RECORD_BYTES as u64)?;
        writer.length += u64::from(length);
        writer.records += 1;
        writer.bytes += counted;
        let mut index = self.index.lock();
        if let Some(file) = index.files.back_mut().filter(|f| f.number == writer.number) {
            file.bytes = writer.bytes;
            index.places.insert(key, place);
        }
        Ok(())
    }

    fn begin_file(&self) -> io::Result<Writer> {
        // Only the holder of the writer changes the number. The index is not locked while the disk works.
        let number = self.index.lock().next;
        let create = |kind| {
            let mut options = File::options();
            options.read(true).write(true).create(true).truncate(true);
            options.open(path_of(&self.directory, number, kind))
        };
        let (pages, records) = (Arc::new(create("pages")?), create("index")?);
        let mut index = self.index.lock();
        index.next = number.wrapping_add(1);
        index.files.push_back(CacheFile { number, pages: pages.clone(), bytes: 0 });
        Ok(Writer { number, pages, index: records, records: 0, length: 0, bytes: 0 })
    }

    /// Removes the oldest files until there is room for `bytes` more, within the bound and on the disk.
    fn make_room(&self, bytes: u64) -> io::Result<()> {
        loop {
            let disk = rustix::fs::statvfs(&self.directory)?;
            let kept_free = (disk.f_blocks * disk.f_frsize / FREE_PART).min(FREE_BYTES);
            let is_short = disk.f_bavail * disk.f_frsize < bytes + kept_free;
            if !is_short && self.bytes() + bytes <= self.bytes_max {
                return Ok(());
            }
            let mut index = self.index.lock();
            let Some(oldest) = index.files.pop_front() else {
                return match bytes {
                    0 => Ok(()),
                    _ => Err(io::Error::new(
                        io::ErrorKind::StorageFull,
                        "the disk has too little room for a cache",
                    )),
                };
            };
            index.places.retain(|_, place| place.file != oldest.number);
            drop(index);
            remove_files(&self.directory, oldest.number);
        }
    }
}

impl Index {
    /// Adds a file of an earlier process.
    fn load(&mut self, directory: &Path, number: u32) -> io::Result<()> {
        let pages = File::open(path_of(directory, number, "pages"))?;
        let length = pages.metadata()?.len();
        let records = fs::read(path_of(directory, number, "index"))?;
        let mut bytes = 0;
        for (key, place) in records.chunks_exact(RECORD_BYTES).filter_map(|r| read_record(r, number)) {
            if u64::from(place.offset) + u64::from(place.length) <= length {
                bytes += u64::from(place.length).max(PAGE_BYTES_MIN);
                self.places.insert(key, place);
            }
        }
        self.files.push_back(CacheFile { number, pages: Arc::new(pages), bytes: bytes.max(length) });
        Ok(())
    }
}

/// `file id · u64 start of the page in it · u32 offset here · u32 length · u32 checksum of the page · u32 checksum of the record`
const RECORD_BYTES: usize = 40;

fn record(key: &PageKey, place: &Place) -> [u8; RECORD_BYTES] {
    let mut record = [0; RECORD_BYTES];
    record[..16].copy_from_slice(&key.file.0);
    record[16..24].copy_from_slice(&key.start.to_le_bytes());
    for (at, number) in [place.offset, place.length, place.crc].into_iter().enumerate() {
        record[24 + 4 * at..][..4].copy_from_slice(&number.to_le_bytes());
    }
    let crc = crc32fast::hash(&record[..36]);
    record[36..].copy_from_slice(&crc.to_le_bytes());
    record
}

fn read_record(record: &[u8], file: u32) -> Option<(PageKey, Place)> {
    let (id, rest) = record.split_first_chunk::<16>()?;
    let (start, rest) = rest.split_first_chunk::<8>()?;
    let number = |at: usize| Some(u32::from_le_bytes(*rest[4 * at..].first_chunk()?));
    let key = PageKey { file: FileId(*id), start: u64::from_le_bytes(*start) };
    let place = Place { file, offset: number(0)?, length: number(1)?, crc: number(2)? };
    (number(3)? == crc32fast::hash(&record[..36])).then_some((key, place))
}

fn path_of(directory: &Path, number: u32, kind: &str) -> PathBuf {
    directory.join(format!("{number:08}.{kind}"))
}

fn remove_files(directory: &Path, number: u32) {
    for kind in ["index", "pages"] {
        // If one can't be removed now, the next start removes it.
        let _ = fs::remove_file(path_of(directory, number, kind));
    }
}
