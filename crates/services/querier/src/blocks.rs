//! Block loading: opens blocks and their indexes through the section cache, and fetches pages from the object
//! store.

use std::any::Any;
use std::ops::Range;
use std::sync::Arc;

use futures::stream::{self, Stream, StreamExt};
use skald_model::{Chunk, Error, QueryStats, Result, Selector, TenantId, TimeRange};
use skald_removal::{EntrySource, RemovalRules};
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::{FieldColumnStats, StreamStats};
use skald_runtime::memory::{MemoryBudget, Reservation};
use skald_storage::block::format::{FIELD_ROLLUPS, ROLLUP};
use skald_storage::block::{
    self, BlockMeta, FetchedBytes, FieldRollups, IndexLocation, LoadedIndex, Rollup, Section,
};
use skald_storage::cache::{ByteCache, CacheMetrics, Lookup, Weigh};
pub(crate) use skald_storage::reader::ReadPages as Pages;
use skald_storage::table::Catalog;

use crate::executor::total_bytes;
use crate::planner::RowGroupInput;
use crate::streams::StreamCollector;
use crate::{Config, removals};

/// Maximum number of blocks that one task opens concurrently.
const MAX_CONCURRENT_OPENS: u64 = 32;
/// Larger sections take milliseconds to decode, which is too long for an async worker.
const MAX_INLINE_SECTION_BYTES: u64 = 1 << 20;
/// The approximate ratio of a line index's decoded size to its stored size.
const INDEX_EXPANSION: usize = 2;
/// The memory budget for line indexes in use is at least this large, however small the cache is.
const MIN_INDEX_MEMORY_BYTES: u64 = 32 << 20;

/// Opens blocks and fetches their pages.
#[derive(Clone)]
pub(crate) struct BlockLoader {
    catalog: Arc<Catalog>,
    cache: ByteCache<SectionKey, CachedSection>,
    /// Limits the fetched bytes held in memory.
    memory: MemoryBudget,
    /// Limits the memory of large line indexes that are in use. The cache cannot, because a task may still hold an
    /// index that the cache has evicted.
    index_memory: MemoryBudget,
}

/// A block whose tail (indexes and Parquet footer) has been read.
pub(crate) struct Block {
    name: Arc<str>,
    tenant: TenantId,
    pub(crate) meta: BlockMeta,
}

/// A block from [`BlockLoader::open_all`].
pub(crate) struct OpenedBlock<'a> {
    pub(crate) reference: &'a BlockRef,
    pub(crate) block: Arc<Block>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct SectionKey {
    tenant: TenantId,
    path: Arc<str>,
    name: &'static str,
}

/// A decoded part of a block. The section name determines its type.
#[derive(Clone)]
struct CachedSection {
    value: Arc<dyn Any + Send + Sync>,
    bytes: usize,
}

impl Weigh for CachedSection {
    fn weight(&self) -> usize {
        self.bytes
    }
}

impl BlockLoader {
    pub(crate) fn new(catalog: Arc<Catalog>, config: &Config, metrics: &CacheMetrics) -> Self {
        Self {
            catalog,
            cache: ByteCache::new("block", config.block_cache_bytes, metrics),
            memory: MemoryBudget::new(config.max_fetch_bytes.max(1) as usize),
            index_memory: MemoryBudget::new(config.block_cache_bytes.max(MIN_INDEX_MEMORY_BYTES) as usize),
        }
    }

    /// Opens a block, reading its tail on a cache miss.
    pub(crate) async fn open(
        &self,
        tenant: &TenantId,
        block: &BlockRef,
        stats: &mut QueryStats,
    ) -> Result<Arc<Block>> {
        let catalog = self.catalog.clone();
        let owned_tenant = tenant.clone();
        let owned_block = block.clone();
        // The future is large and unused on a cache hit, so box it only when first polled.
        let load = async move {
            let block = Box::pin(read_tail(catalog, owned_tenant, owned_block)).await?;
            let bytes = block.meta.memory_bytes();
            Ok(CachedSection { value: block, bytes })
        };

        let opened = self.cached(tenant, block, "tail", tail_bytes(block), load, stats).await?;
        opened.ok_or_else(|| Error::internal("section cache key collision"))
    }

    /// Waits until there is memory for using the line index at `location`. A small one never waits.
    pub(crate) async fn reserve_index(&self, location: &IndexLocation) -> Option<Reservation> {
        if location.header_bytes() <= MAX_INLINE_SECTION_BYTES {
            return None;
        }
        let bytes = INDEX_EXPANSION * location.header_bytes() as usize;
        Some(self.index_memory.reserve_clamped(bytes).await)
    }

    /// Returns a line index of a block, which prunes pages by the strings in their lines, or `None` if it is
    /// corrupt.
    pub(crate) async fn line_index(
        &self,
        tenant: &TenantId,
        block: &BlockRef,
        location: IndexLocation,
        stats: &mut QueryStats,
    ) -> Result<Option<Arc<LoadedIndex>>> {
        let name = location.kind.header.name;
        let ranges = location.initial_ranges(self.is_remote());
        self.section(tenant, block, name, ranges, stats, move |fetched| {
            let index = location.load(fetched)?;
            Ok(CachedSection { bytes: index.memory_bytes(), value: Arc::new(index) })
        })
        .await
    }

    /// Returns the rollup (pre-aggregated counts) of a block, or `None` if it is corrupt.
    pub(crate) async fn rollup(
        &self,
        tenant: &TenantId,
        block: &BlockRef,
        section: Section,
        stats: &mut QueryStats,
    ) -> Result<Option<Arc<Rollup>>> {
        self.section(tenant, block, ROLLUP.name, vec![section.byte_range()], stats, move |fetched| {
            let rollup = Rollup::read(&section.read(ROLLUP, fetched)?)?;
            Ok(CachedSection { bytes: rollup.memory_bytes(), value: Arc::new(rollup) })
        })
        .await
    }

    /// Returns the field rollups of a block, or `None` if they are corrupt.
    pub(crate) async fn field_rollups(
        &self,
        tenant: &TenantId,
        block: &BlockRef,
        section: Section,
        stats: &mut QueryStats,
    ) -> Result<Option<Arc<FieldRollups>>> {
        self.section(tenant, block, FIELD_ROLLUPS.name, vec![section.byte_range()], stats, move |fetched| {
            let rollups = FieldRollups::read(&section.read(FIELD_ROLLUPS, fetched)?)?;
            Ok(CachedSection { bytes: rollups.memory_bytes(), value: Arc::new(rollups) })
        })
        .await
    }

    /// Returns an optional section, or `None` if it is corrupt. `decode` must yield a `T`.
    async fn section<T: Any + Send + Sync>(
        &self,
        tenant: &TenantId,
        block: &BlockRef,
        name: &'static str,
        ranges: Vec<Range<u64>>,
        stats: &mut QueryStats,
        decode: impl FnOnce(&FetchedBytes) -> block::Result<CachedSection> + Send + 'static,
    ) -> Result<Option<Arc<T>>> {
        let loader = self.clone();
        let owned_tenant = tenant.clone();
        let path = block.path.clone();
        let length = total_bytes(ranges.iter().cloned());
        let load = async move {
            // As in `open`, the large future is boxed only on a cache miss.
            let pages =
                Box::pin(loader.read(&owned_tenant, &path, ranges, &mut QueryStats::default())).await?;
            let decoded = if length <= MAX_INLINE_SECTION_BYTES {
                decode(&pages.fetched)
            } else {
                skald_runtime::blocking(move || decode(&pages.fetched))
                    .await
                    .map_err(|e| Error::internal(format!("failed to decode an index of block {path}: {e}")))?
            };
            decoded.map_err(|e| Error::corrupt_block(&path, e))
        };

        match self.cached(tenant, block, name, length, load, stats).await {
            Err(error) if error.corrupt_block_path().is_some() => {
                tracing::warn!(%tenant, %error, section = name, "ignoring a corrupt index");
                Ok(None)
            }
            result => result,
        }
    }

    /// Returns a section from the cache. On a miss, runs `load`, which reads `length` bytes.
    /// Returns `None` if the cached value is not a `T`.
    async fn cached<T: Any + Send + Sync>(
        &self,
        tenant: &TenantId,
        block: &BlockRef,
        name: &'static str,
        length: u64,
        load: impl Future<Output = Result<CachedSection>> + Send + 'static,
        stats: &mut QueryStats,
    ) -> Result<Option<Arc<T>>> {
        let key = SectionKey { tenant: tenant.clone(), path: block.path.clone(), name };
        let loaded = self.cache.get_or_spawn_load(key, load).await;
        let Lookup { value: section, is_hit } =
            loaded.map_err(|e| Error::internal(format!("failed to open block {}: {e}", block.path)))?;

        stats.section_cache.record(is_hit);
        if !is_hit {
            stats.compressed_bytes += length;
        }
        Ok(section?.value.downcast().ok())
    }

    /// Returns how many of `blocks` a task may open at once, so that their tails fit in a quarter of the fetch budget.
    pub(crate) fn max_concurrency(&self, blocks: &[BlockRef]) -> usize {
        let largest = blocks.iter().map(tail_bytes).max().unwrap_or(0).max(1);
        (self.memory.total() as u64 / 4 / largest).clamp(1, MAX_CONCURRENT_OPENS) as usize
    }

    /// Opens blocks concurrently and yields them in order.
    pub(crate) fn open_all<'a>(
        &'a self,
        tenant: &'a TenantId,
        blocks: &'a [BlockRef],
    ) -> impl Stream<Item = Result<OpenedBlock<'a>>> + Send + Unpin + 'a {
        let opens = stream::iter(blocks).map(move |reference| {
            Box::pin(async move {
                let block = self.open(tenant, reference, &mut QueryStats::default()).await?;
                Ok(OpenedBlock { reference, block })
            })
        });
        opens.buffered(self.max_concurrency(blocks))
    }

    /// Returns `true` if the object store is remote, so that prefetching pages hides latency.
    pub(crate) fn is_remote(&self) -> bool {
        self.catalog.reader().is_remote()
    }

    /// Fetches pages of a block, with backpressure from the fetch budget. The pages count against the budget
    /// until they are dropped.
    pub(crate) async fn fetch(
        &self,
        block: &Block,
        ranges: Vec<Range<u64>>,
        stats: &mut QueryStats,
    ) -> Result<Pages> {
        self.read(&block.tenant, &block.name, ranges, stats).await
    }

    /// Like [`Self::fetch`], for a block that need not be open.
    pub(crate) async fn read(
        &self,
        tenant: &TenantId,
        path: &str,
        ranges: Vec<Range<u64>>,
        stats: &mut QueryStats,
    ) -> Result<Pages> {
        let Some(end) = ranges.iter().map(|range| range.end).max() else {
            let reservation = self.memory.empty_reservation();
            return Ok(Pages {
                fetched: FetchedBytes::new(),
                bytes_read: 0,
                cache: Default::default(),
                reservation,
            });
        };
        match self.catalog.reader().read(&self.catalog.location(tenant, path), ranges, &self.memory).await {
            Ok(pages) => {
                stats.compressed_bytes += pages.bytes_read;
                stats.page_cache.merge(pages.cache);
                Ok(pages)
            }
            // Diagnosing the failure takes a large future, which is boxed because it is rarely needed.
            Err(e) => Err(Box::pin(self.catalog.read_error(tenant, path, end, e)).await.into()),
        }
    }
}

/// Returns the size of the block's tail: its indexes and the Parquet footer.
pub(crate) fn tail_bytes(block: &BlockRef) -> u64 {
    block.size.saturating_sub(block.tail_offset)
}

/// Reads the tail of a block, and verifies that it is the file that the Delta log describes.
async fn read_tail(catalog: Arc<Catalog>, tenant: TenantId, block: BlockRef) -> Result<Arc<Block>> {
    let parsed = catalog.read_block_meta(&tenant, &block.path, block.size, block.tail_offset).await?;
    let meta = parsed.map_err(|e| Error::corrupt_block(&block.path, e))?;

    let totals = meta.streams().totals();
    if totals.min_ts < block.min_ts || totals.max_ts > block.max_ts {
        let reason = "the file and the Delta log disagree on the time range";
        return Err(Error::corrupt_block(&block.path, reason));
    }
    // The section directory includes the checksums of the sections, so it identifies the file.
    if *meta.sections() != block.sections.clone().into() {
        return Err(Error::corrupt_block(&block.path, "the file and the Delta log disagree on the sections"));
    }
    Ok(Arc::new(Block { name: block.path, tenant, meta }))
}

impl Block {
    /// Converts a block format error to a query error that names this block.
    pub(crate) fn check<T>(&self, result: block::Result<T>) -> Result<T> {
        result.map_err(|e| Error::corrupt_block(&self.name, e))
    }

    /// Describes a row group, of which a query has selected `rows`, for the planner.
    pub(crate) fn row_group<'a>(
        &'a self,
        group: usize,
        rows: &'a block::RowSelection,
    ) -> Result<RowGroupInput<'a>> {
        let columns = self.check(self.meta.row_group_columns(group))?;
        Ok(RowGroupInput { columns, derived: self.meta.derived_columns(group), meta: &self.meta, rows })
    }

    /// Collects the streams that match any selector and have entries in `range`, excluding deleted and
    /// expired data.
    pub(crate) fn add_streams(
        &self,
        selectors: &[Selector],
        range: TimeRange,
        rules: &RemovalRules,
        source: &EntrySource,
        collector: &mut StreamCollector,
    ) -> Result<()> {
        let index = self.meta.streams();
        for ordinal in self.check(index.select_any(selectors, range))? {
            let info = self.check(collector.read(index, ordinal))?;
            let Some(chunk) = removals::remaining_chunk(rules, source, &info, info.bytes, 0) else {
                continue;
            };
            let Chunk { min_ts, max_ts, entries, bytes, .. } = chunk;
            if range.overlaps(min_ts, max_ts) {
                let block::StreamInfo { id, labels, digest, .. } = info;
                collector.add(StreamStats { id, labels, min_ts, max_ts, entries, bytes, digest });
            }
        }
        Ok(())
    }

    /// Returns the `json` and `logfmt` fields that the block stores as columns.
    pub(crate) fn field_columns(&self) -> Result<FieldColumnStats> {
        let entries = u64::from(self.meta.rows());
        let columns = self.check(self.meta.field_columns())?;
        let fields = columns.into_iter().map(|(name, _)| (name.to_owned(), entries)).collect();
        Ok(FieldColumnStats { entries, fields })
    }
}
