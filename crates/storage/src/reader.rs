//! Reads pages and ends of blocks: from memory, from the local disk, or from the store.
//!
//! Files of blocks never change, so what was read once can be kept, and nothing that is kept is ever stale. A local directory needs
//! no cache, because the system keeps its files in memory. Over a bucket, the pages that are missing are joined to few requests,
//! which go out side by side, and each page is kept by itself.

mod disk;
mod files;
mod loads;
mod requests;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt as _, Result};
use sha2::{Digest as _, Sha256};
use skald_runtime::memory::{MemoryBudget, Reservation};
use skald_runtime::pool::INLINE_BYTES_MAX;
use tokio::sync::Semaphore;

use crate::block::{BlockMeta, FetchedBytes, distinct};
use crate::cache::{ByteCache, CacheMetrics, apart};
use disk::DiskCache;
use loads::Loads;
use requests::RequestCosts;

/// Settings of reading from a bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketReadConfig {
    /// Most requests for parts of blocks at a time.
    pub requests_max: usize,
    /// Most bytes of pages in memory.
    pub memory_bytes: u64,
    /// The time after which a page goes that nobody has read.
    pub idle_max: Duration,
    /// The directory for pages on the local disk, and the most bytes there.
    pub disk: Option<(PathBuf, u64)>,
}

/// Reads pages and ends of blocks. Clones share the caches.
#[derive(Clone, Debug)]
pub struct BlockReader(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    store: Arc<dyn ObjectStore>,
    costs: RequestCosts,
    /// Bounds the requests at a time. `None` for a local directory, which is read by one call.
    places: Option<Semaphore>,
    /// The hash of the store's name, which all ids of its files begin with.
    store_id: Sha256,
    memory: Option<ByteCache<PageKey, Bytes>>,
    disk: Option<Arc<DiskCache>>,
    loads: Loads,
}

/// The place of a page: its file, and where it begins there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct PageKey {
    file: FileId,
    start: u64,
}

/// The hash of the name of a file and of its store. Tenants choose a part of the name, so it is one that nobody can forge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct FileId([u8; 16]);

/// Pages of a block, which count against a budget until they are dropped.
#[derive(Debug)]
pub struct ReadPages {
    /// The pages.
    pub fetched: FetchedBytes,
    /// Bytes of the pages, and of what was fetched with them.
    pub read: u64,
    /// Their share of the budget.
    pub reservation: Reservation,
}

impl BlockReader {
    /// Creates a reader of a store that answers at once, such as a local directory. It keeps nothing.
    pub fn new(store: Arc<dyn ObjectStore>) -> Self {
        let (store_id, costs) = (Sha256::new(), RequestCosts::DIRECTORY);
        Self(Arc::new(Inner {
            store,
            costs,
            places: None,
            store_id,
            memory: None,
            disk: None,
            loads: Loads::default(),
        }))
    }

    /// Creates a reader of a bucket. If the cache on the disk can't be used, it does without.
    pub async fn of_bucket(
        store: Arc<dyn ObjectStore>,
        config: BucketReadConfig,
        metrics: &CacheMetrics,
    ) -> Self {
        let BucketReadConfig { requests_max, memory_bytes, idle_max, disk } = config;
        let memory =
            (memory_bytes > 0).then(|| ByteCache::with_idle_max("page", memory_bytes, idle_max, metrics));
        let disk = match disk {
            Some((directory, bytes_max)) => {
                DiskCache::open(directory, bytes_max, metrics).await.map(Arc::new)
            }
            None => None,
        };
        let store_id = Sha256::new_with_prefix(store.to_string()).chain_update([0]);
        let places = Some(Semaphore::new(requests_max.clamp(1, Semaphore::MAX_PERMITS)));
        Self(Arc::new(Inner {
            store,
            costs: RequestCosts::BUCKET,
            places,
            store_id,
            memory,
            disk,
            loads: Loads::default(),
        }))
    }

    /// Returns true if the store is a bucket, whose answers take time.
    pub fn is_of_bucket(&self) -> bool {
        self.0.places.is_some()
    }

    /// Returns a reader of the same store without caches, for whoever wants to know what the store has.
    #[must_use]
    pub fn without_caches(&self) -> Self {
        Self::new(self.0.store.clone())
    }

    /// Reads `pages` of a file, once there is room for them in `budget`.
    ///
    /// # Errors
    /// Fails if the store does.
    pub async fn read(
        &self,
        location: &Path,
        pages: Vec<Range<u64>>,
        budget: &MemoryBudget,
    ) -> Result<ReadPages> {
        let file = self.0.file_id(location);
        let (mut found, missing) = self.0.in_memory(file, distinct(pages)).await;
        let requests = self.0.costs.requests(&missing);
        let held: usize = found.iter().map(|(_, bytes)| bytes.len()).sum();
        let read = held as u64 + requests.iter().map(length).sum::<u64>();
        let reservation = budget.reserve_at_most_all(read as usize).await;
        if !missing.is_empty() {
            let (inner, location) = (self.0.clone(), location.clone());
            let load = async move {
                match inner.keeps() {
                    true => inner.load(&location, file, missing).await,
                    false => inner.fetch(&location, &requests).await,
                }
            };
            // A task of its own goes on while the caller does something else, so that others get its places.
            found.extend(apart(load).await??);
            found.sort_unstable_by_key(|(start, _)| *start);
        }
        let mut fetched = FetchedBytes::new();
        found.into_iter().for_each(|(start, bytes)| fetched.insert(start, bytes));
        Ok(ReadPages { fetched, read, reservation })
    }

    /// Reads the end of a file. Only the disk keeps it, because the caller keeps what it makes of it.
    ///
    /// # Errors
    /// Fails if the store does.
    pub async fn read_end(&self, location: &Path, range: Range<u64>) -> Result<Bytes> {
        let inner = &self.0;
        let Some(disk) = &inner.disk else { return inner.request(location, range).await };
        let key = PageKey { file: inner.file_id(location), start: range.start };
        if let Some(bytes) = disk.read(&[(key, length(&range))]).await.pop().flatten() {
            return Ok(bytes);
        }
        let bytes = inner.request(location, range).await?;
        disk.write(vec![(key, bytes.clone())]);
        Ok(bytes)
    }

    /// Returns true if the disk cache holds any page.
    pub(crate) fn has_pages_on_disk(&self) -> bool {
        self.0.disk.as_ref().is_some_and(|disk| !disk.is_empty())
    }

    /// Erases the pages of all files but `live` from the disk cache.
    pub(crate) async fn erase_except(&self, live: &[Path]) {
        if let Some(disk) = &self.0.disk {
            disk.erase_except(live.iter().map(|location| self.0.file_id(location)).collect()).await;
        }
    }

    /// Keeps the pages of a block that this process has written, because what is new is read most.
    pub(crate) fn keep(&self, location: &Path, file: &Bytes) {
        let Some(disk) = &self.0.disk else { return };
        let (id, file) = (self.0.file_id(location), file.clone());
        disk.write_later(file.len(), move || {
            let Ok(meta) = BlockMeta::parse(&file, file.len() as u64) else { return Vec::new() };
            let mut pages = meta.page_places();
            pages.push(meta.tail_offset()..meta.file_size());
            let page = |p: Range<u64>| {
                (PageKey { file: id, start: p.start }, file.slice(p.start as usize..p.end as usize))
            };
            pages.into_iter().map(page).collect()
        });
    }
}

/// Pages, or what lies between them, too, by their places in the file.
type Pieces = Vec<(u64, Bytes)>;

impl Inner {
    fn file_id(&self, location: &Path) -> FileId {
        let hash = self.store_id.clone().chain_update(location.as_ref()).finalize();
        let mut id = [0; 16];
        id.copy_from_slice(&hash[..16]);
        FileId(id)
    }

    /// Returns the pages that are in memory, and the places of the others.
    async fn in_memory(&self, file: FileId, pages: Vec<Range<u64>>) -> (Pieces, Vec<Range<u64>>) {
        let Some(memory) = &self.memory else { return (Vec::new(), pages) };
        let (mut found, mut missing) = (Vec::new(), Vec::new());
        for page in pages {
            let bytes = memory.get(&PageKey { file, start: page.start }).await;
            match bytes.filter(|bytes| bytes.len() as u64 >= length(&page)) {
                Some(bytes) => found.push((page.start, bytes)),
                None => missing.push(page),
            }
        }
        (found, missing)
    }

    /// Loads pages that are not in memory, and keeps them. Those that others load already are waited for.
    async fn load(&self, location: &Path, file: FileId, pages: Vec<Range<u64>>) -> Result<Pieces> {
        let (own, of_others) = self.loads.begin(file, pages);
        let mut loaded = self.load_own(location, file, own.pages.clone()).await?;
        own.finish(&loaded);
        let mut failed = Vec::new();
        for (page, load) in of_others {
            match load.page(&page).await {
                Some(bytes) => loaded.push((page.start, bytes)),
                None => failed.push(page),
            }
        }
        loaded.extend(self.load_own(location, file, failed).await?);
        Ok(loaded)
    }

    /// Loads pages from the disk and from the store, and keeps them.
    async fn load_own(&self, location: &Path, file: FileId, pages: Vec<Range<u64>>) -> Result<Pieces> {
        let (mut loaded, missing) = self.on_disk(file, pages).await;
        let pieces = self.fetch(location, &self.costs.requests(&missing)).await?;
        let bytes: usize = pieces.iter().map(|(_, piece)| piece.len()).sum();
        let cut = move || cut(&pieces, &missing);
        let fetched = match bytes <= INLINE_BYTES_MAX {
            true => cut(),
            false => skald_runtime::blocking(cut).await?,
        };
        let fetched = fetched.ok_or_else(|| Error::Generic {
            store: "BlockReader",
            source: format!("{location} is shorter than its table says").into(),
        })?;
        let keyed = |(start, page): &(u64, Bytes)| (PageKey { file, start: *start }, page.clone());
        if let Some(disk) = &self.disk {
            disk.write(fetched.iter().map(keyed).collect());
        }
        loaded.extend(fetched);
        if let Some(memory) = &self.memory {
            for (key, page) in loaded.iter().map(keyed) {
                memory.insert(key, page).await;
            }
        }
        Ok(loaded)
    }

    /// Fetches ranges from the store, as many side by side as there are places.
    async fn fetch(&self, location: &Path, requests: &[Range<u64>]) -> Result<Pieces> {
        let pieces = match &self.places {
            None => self.store.get_ranges(location, requests).await?,
            Some(_) => try_join_all(requests.iter().map(|r| self.request(location, r.clone()))).await?,
        };
        Ok(requests.iter().map(|r| r.start).zip(pieces).collect())
    }

    /// Returns true if pages are kept.
    fn keeps(&self) -> bool {
        self.memory.is_some() || self.disk.is_some()
    }

    /// Returns the pages that are on the disk, and the places of the others.
    async fn on_disk(&self, file: FileId, pages: Vec<Range<u64>>) -> (Pieces, Vec<Range<u64>>) {
        let Some(disk) = &self.disk else { return (Vec::new(), pages) };
        let wanted: Vec<_> = pages.iter().map(|p| (PageKey { file, start: p.start }, length(p))).collect();
        let (mut found, mut missing) = (Vec::new(), Vec::new());
        for (page, bytes) in pages.into_iter().zip(disk.read(&wanted).await) {
            match bytes {
                Some(bytes) => found.push((page.start, bytes)),
                None => missing.push(page),
            }
        }
        (found, missing)
    }

    /// Requests a range from the store, when it is its turn.
    async fn request(&self, location: &Path, range: Range<u64>) -> Result<Bytes> {
        let _place = match &self.places {
            Some(places) => Some(places.acquire().await.expect("nobody closes the semaphore")),
            None => None,
        };
        self.store.get_range(location, range).await
    }
}

/// Copies each page out of the piece that has it, so that a small page that is kept does not hold a large buffer. Both are in
/// order. `None` if a piece is too short.
fn cut(pieces: &[(u64, Bytes)], pages: &[Range<u64>]) -> Option<Pieces> {
    let mut pieces = pieces.iter().peekable();
    let copy = |page: &Range<u64>| {
        while pieces.next_if(|(start, piece)| start + (piece.len() as u64) <= page.start).is_some() {}
        let (start, piece) = pieces.peek()?;
        let from = page.start.checked_sub(*start)? as usize;
        Some((page.start, Bytes::copy_from_slice(piece.get(from..from + length(page) as usize)?)))
    };
    pages.iter().map(copy).collect()
}

fn length(range: &Range<u64>) -> u64 {
    range.end - range.start
}
