//! Block reader: fetches pages and footers through a memory cache and a disk cache.
//!
//! Block files are immutable, so cached data never needs invalidation. A local directory relies on the OS
//! page cache instead. For a bucket, cache misses are coalesced into a few concurrent range requests, and
//! each page is cached individually.

mod coalescing;
mod disk;
mod files;
mod inflight;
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
use skald_model::CacheStats;
use skald_runtime::memory::{MemoryBudget, Reservation};
use skald_runtime::pool::MAX_INLINE_BYTES;
use tokio::sync::Semaphore;

use crate::block::{BlockMeta, FetchedBytes, sort_and_dedup};
use crate::cache::{ByteCache, CacheMetrics, run_in_task};
use coalescing::CoalescePolicy;
use disk::DiskCache;
use inflight::{Claim, InflightLoads, SharedLoad};

/// Concurrency and cache settings for reading from a bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketReadConfig {
    /// Maximum number of concurrent range requests.
    pub max_requests: usize,
    /// Capacity of the in-memory page cache in bytes; 0 disables it.
    pub memory_bytes: u64,
    /// Pages are evicted from memory after this long without a read.
    pub max_idle: Duration,
    /// The disk cache; `None` disables it.
    pub disk: Option<DiskCacheOptions>,
}

/// The location and size of the disk cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskCacheOptions {
    /// The directory of the cache files.
    pub directory: PathBuf,
    /// The capacity in bytes.
    pub max_bytes: u64,
}

/// Reads pages and footers of blocks. Clones share the caches.
#[derive(Clone, Debug)]
pub struct BlockReader(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    store: Arc<dyn ObjectStore>,
    coalescing: CoalescePolicy,
    /// Limits concurrent requests. `None` for a local directory, where one call reads all ranges.
    permits: Option<Semaphore>,
    /// Hasher seeded with the store's name, from which each [`FileId`] is derived.
    store_id: Sha256,
    memory: Option<ByteCache<PageKey, Bytes>>,
    disk: Option<Arc<DiskCache>>,
    inflight: InflightLoads,
}

/// Cache key of a page: its file and start offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct PageKey {
    file: FileId,
    start: u64,
}

/// Truncated SHA-256 of the store name and file path. The hash must resist collisions, because tenants
/// control part of the path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct FileId([u8; 16]);

/// Pages of a block, charged to a memory budget until dropped.
#[derive(Debug)]
pub struct ReadPages {
    /// The page data.
    pub fetched: FetchedBytes,
    /// Size of the pages in bytes, including the gaps in coalesced requests.
    pub bytes_read: u64,
    /// Lookups in the page caches.
    pub cache: CacheStats,
    /// The memory reserved for the pages.
    pub reservation: Reservation,
}

impl BlockReader {
    /// Creates a reader without caches, for a low-latency store such as a local directory.
    pub fn new(store: Arc<dyn ObjectStore>) -> Self {
        let store_id = Sha256::new();
        let coalescing = CoalescePolicy::DIRECTORY;
        let inflight = InflightLoads::default();
        let inner = Inner { store, coalescing, permits: None, store_id, memory: None, disk: None, inflight };
        Self(Arc::new(inner))
    }

    /// Creates a caching reader for a bucket. The disk cache is disabled if its directory is unusable.
    pub async fn for_bucket(
        store: Arc<dyn ObjectStore>,
        config: BucketReadConfig,
        metrics: &CacheMetrics,
    ) -> Self {
        let BucketReadConfig { max_requests, memory_bytes, max_idle, disk } = config;
        let memory =
            (memory_bytes > 0).then(|| ByteCache::with_max_idle("page", memory_bytes, max_idle, metrics));
        let disk = match disk {
            Some(disk) => DiskCache::open(disk.directory, disk.max_bytes, metrics).await.map(Arc::new),
            None => None,
        };

        // The zero byte separates the store name from the path.
        let store_id = Sha256::new_with_prefix(store.to_string()).chain_update([0]);
        let permits = Some(Semaphore::new(max_requests.clamp(1, Semaphore::MAX_PERMITS)));
        let coalescing = CoalescePolicy::BUCKET;
        let inflight = InflightLoads::default();
        Self(Arc::new(Inner { store, coalescing, permits, store_id, memory, disk, inflight }))
    }

    /// Returns `true` if the store is a bucket, where requests have high latency.
    pub fn is_remote(&self) -> bool {
        self.0.permits.is_some()
    }

    /// Returns a reader that bypasses the caches, e.g. to verify the stored data.
    #[must_use]
    pub fn without_caches(&self) -> Self {
        Self::new(self.0.store.clone())
    }

    /// Reads the byte ranges `pages` of a file. Waits for capacity in `budget` first (backpressure).
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn read(
        &self,
        location: &Path,
        pages: Vec<Range<u64>>,
        budget: &MemoryBudget,
    ) -> Result<ReadPages> {
        let file = self.0.file_id(location);
        let PageLookup { mut found, missing } = self.0.lookup_memory(file, sort_and_dedup(pages)).await;
        let requests = self.0.coalescing.requests(&missing);
        let cached_bytes = total_bytes(&found);
        let bytes_read = cached_bytes as u64 + requests.iter().map(range_len).sum::<u64>();
        let reservation = budget.reserve_clamped(bytes_read as usize).await;

        let requested = if self.0.has_cache() { (found.len() + missing.len()) as u64 } else { 0 };
        let mut cache = CacheStats { requested, found: found.len() as u64 };
        if !missing.is_empty() {
            let inner = self.0.clone();
            let location = location.clone();
            let load = async move {
                if inner.has_cache() {
                    inner.load(&location, file, missing).await
                } else {
                    Ok(Loaded { chunks: inner.fetch(&location, &requests).await?, disk_hits: 0 })
                }
            };
            // Use a separate task, so that the request permits are released even if the caller stops polling.
            let loaded = run_in_task(load).await??;
            cache.found += loaded.disk_hits;
            found.extend(loaded.chunks);
            found.sort_unstable_by_key(|chunk| chunk.start);
        }

        let mut fetched = FetchedBytes::new();
        for chunk in found {
            fetched.insert(chunk.start, chunk.bytes);
        }
        Ok(ReadPages { fetched, bytes_read, cache, reservation })
    }

    /// Reads a file's footer. It is cached on disk only, because the caller caches the parsed form in memory.
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn read_footer(&self, location: &Path, range: Range<u64>) -> Result<Bytes> {
        let inner = &self.0;
        let Some(disk) = &inner.disk else { return inner.request(location, range).await };
        let key = PageKey { file: inner.file_id(location), start: range.start };
        if let Some(bytes) = disk.read(&[(key, range_len(&range))]).await.pop().flatten() {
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

    /// Erases the pages of all blocks except those at the locations `live` from the disk cache.
    pub(crate) async fn erase_except(&self, live: &[Path]) {
        if let Some(disk) = &self.0.disk {
            disk.erase_except(live.iter().map(|location| self.0.file_id(location)).collect()).await;
        }
    }

    /// Warms the disk cache with a block that this process just wrote, because recent data is queried most.
    pub(crate) fn cache_block(&self, location: &Path, file: &Bytes) {
        let Some(disk) = &self.0.disk else { return };
        let id = self.0.file_id(location);
        let file = file.clone();

        disk.spawn_write(file.len(), move || split_into_pages(id, &file));
    }
}

/// Returns the pages and the tail of a block, as queries will request them.
fn split_into_pages(id: FileId, file: &Bytes) -> Vec<(PageKey, Bytes)> {
    let Ok(meta) = BlockMeta::parse(file, file.len() as u64) else { return Vec::new() };
    let mut ranges = meta.page_ranges();
    ranges.push(meta.tail_offset()..meta.file_size());

    let mut pages = Vec::with_capacity(ranges.len());
    for Range { start, end } in ranges {
        pages.push((PageKey { file: id, start }, file.slice(start as usize..end as usize)));
    }
    pages
}

/// A byte range of a file: a single page, or coalesced pages including the gaps.
#[derive(Clone, Debug)]
struct Chunk {
    start: u64,
    bytes: Bytes,
}

impl Chunk {
    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    fn key(&self, file: FileId) -> PageKey {
        PageKey { file, start: self.start }
    }
}

/// The result of looking up pages in one cache.
#[derive(Default)]
struct PageLookup {
    found: Vec<Chunk>,
    missing: Vec<Range<u64>>,
}

impl PageLookup {
    fn all_missing(pages: Vec<Range<u64>>) -> Self {
        Self { found: Vec::new(), missing: pages }
    }

    fn record(&mut self, page: Range<u64>, cached: Option<Bytes>) {
        match cached {
            Some(bytes) => self.found.push(Chunk { start: page.start, bytes }),
            None => self.missing.push(page),
        }
    }
}

/// The pages that were loaded after they missed the memory cache.
struct Loaded {
    chunks: Vec<Chunk>,
    /// The number of pages that came from the disk cache.
    disk_hits: u64,
}

impl Inner {
    fn file_id(&self, location: &Path) -> FileId {
        let hash = self.store_id.clone().chain_update(location.as_ref()).finalize();
        let mut id = [0; 16];
        id.copy_from_slice(&hash[..16]);
        FileId(id)
    }

    async fn lookup_memory(&self, file: FileId, pages: Vec<Range<u64>>) -> PageLookup {
        let Some(memory) = &self.memory else { return PageLookup::all_missing(pages) };

        let mut lookup = PageLookup::default();
        for page in pages {
            let cached = memory.get(&PageKey { file, start: page.start }).await;
            let complete = cached.filter(|bytes| bytes.len() as u64 >= range_len(&page));
            lookup.record(page, complete);
        }
        lookup
    }

    /// Loads and caches pages that missed the memory cache. Joins in-flight loads of the same pages, and
    /// loads a page itself if the joined load fails.
    async fn load(&self, location: &Path, file: FileId, pages: Vec<Range<u64>>) -> Result<Loaded> {
        let Claim { guard, shared } = self.inflight.claim(file, pages);
        let mut loaded = self.load_and_cache(location, file, guard.pages.clone()).await?;
        guard.finish(&loaded.chunks);

        let mut failed = Vec::new();
        for SharedLoad { page, load } in shared {
            match load.wait_for_page(&page).await {
                Some(chunk) => loaded.chunks.push(chunk),
                None => failed.push(page),
            }
        }

        let retried = self.load_and_cache(location, file, failed).await?;
        loaded.chunks.extend(retried.chunks);
        Ok(loaded)
    }

    /// Loads pages from the disk cache or the object store, and populates both caches.
    async fn load_and_cache(&self, location: &Path, file: FileId, pages: Vec<Range<u64>>) -> Result<Loaded> {
        let PageLookup { found: mut chunks, missing } = self.lookup_disk(file, pages).await;
        let disk_hits = chunks.len() as u64;

        let fetched = self.fetch_pages(location, missing).await?;
        if let Some(disk) = &self.disk {
            disk.write(fetched.iter().map(|page| (page.key(file), page.bytes.clone())).collect());
        }
        chunks.extend(fetched);

        if let Some(memory) = &self.memory {
            for page in &chunks {
                memory.insert(page.key(file), page.bytes.clone()).await;
            }
        }
        Ok(Loaded { chunks, disk_hits })
    }

    /// Fetches `pages` with coalesced requests, and returns one chunk per page.
    async fn fetch_pages(&self, location: &Path, pages: Vec<Range<u64>>) -> Result<Vec<Chunk>> {
        let chunks = self.fetch(location, &self.coalescing.requests(&pages)).await?;

        let extracted = if total_bytes(&chunks) <= MAX_INLINE_BYTES {
            extract_pages(&chunks, &pages)
        } else {
            skald_runtime::blocking(move || extract_pages(&chunks, &pages)).await?
        };
        extracted.ok_or_else(|| Error::Generic {
            store: "BlockReader",
            source: format!("{location} is shorter than recorded in the Delta log").into(),
        })
    }

    /// Fetches ranges from the object store, concurrently up to the permit limit.
    async fn fetch(&self, location: &Path, requests: &[Range<u64>]) -> Result<Vec<Chunk>> {
        let responses = match &self.permits {
            None => self.store.get_ranges(location, requests).await?,
            Some(_) => try_join_all(requests.iter().map(|r| self.request(location, r.clone()))).await?,
        };
        Ok(requests.iter().zip(responses).map(|(range, bytes)| Chunk { start: range.start, bytes }).collect())
    }

    fn has_cache(&self) -> bool {
        self.memory.is_some() || self.disk.is_some()
    }

    async fn lookup_disk(&self, file: FileId, pages: Vec<Range<u64>>) -> PageLookup {
        let Some(disk) = &self.disk else { return PageLookup::all_missing(pages) };
        let keys: Vec<_> =
            pages.iter().map(|page| (PageKey { file, start: page.start }, range_len(page))).collect();

        let mut lookup = PageLookup::default();
        for (page, cached) in pages.into_iter().zip(disk.read(&keys).await) {
            lookup.record(page, cached);
        }
        lookup
    }

    /// Acquires a permit and sends one range request.
    async fn request(&self, location: &Path, range: Range<u64>) -> Result<Bytes> {
        let _permit = match &self.permits {
            Some(permits) => Some(permits.acquire().await.expect("semaphore is never closed")),
            None => None,
        };
        self.store.get_range(location, range).await
    }
}

/// Copies each page out of its chunk, so that a small cached page does not pin a large buffer. Both slices
/// must be sorted by offset. Returns `None` if a chunk is too short.
fn extract_pages(mut chunks: &[Chunk], pages: &[Range<u64>]) -> Option<Vec<Chunk>> {
    let mut extracted = Vec::with_capacity(pages.len());
    for page in pages {
        while chunks.first()?.end() <= page.start {
            chunks = &chunks[1..];
        }

        let chunk = &chunks[0];
        let offset = page.start.checked_sub(chunk.start)? as usize;
        let bytes = chunk.bytes.get(offset..offset + range_len(page) as usize)?;
        extracted.push(Chunk { start: page.start, bytes: Bytes::copy_from_slice(bytes) });
    }
    Some(extracted)
}

fn total_bytes(chunks: &[Chunk]) -> usize {
    chunks.iter().map(|chunk| chunk.bytes.len()).sum()
}

fn range_len(range: &Range<u64>) -> u64 {
    range.end - range.start
}
