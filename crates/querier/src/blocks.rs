//! Block loading: opens blocks through the metadata caches and fetches their pages from the object store.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt};
use skald_model::{Chunk, Error, Result, Selector, TenantId, TimeRange, VolumeCollector};
use skald_removal::{EntrySource, RemovalRules};
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::{FieldColumnStats, StreamStats};
use skald_runtime::memory::MemoryBudget;
use skald_runtime::pool::Cancellation;
use skald_storage::block::{
    self, BlockMeta, BlockOptions, CountIndex, FetchedBytes, IdFilter, IdFilterLocation, LineIndexKeys,
};
use skald_storage::cache::{ByteCache, CacheMetrics, Weigh};
pub(crate) use skald_storage::reader::ReadPages as Pages;
use skald_storage::table::Catalog;

use crate::streams::StreamCollector;
use crate::{Config, removals};

/// Maximum uncompressed size of a foreign Parquet file (from another tool). It is converted in memory.
const MAX_CONVERTED_BYTES: u64 = 512 << 20;
/// The count index cache and the ID filter cache each get one eighth of the block cache's capacity.
const INDEX_CACHE_DIVISOR: u64 = 8;
/// Estimated maximum size of one ID's filter slices in a block. Only IDs in most lines exceed it.
const ID_SLICES_BYTES: u64 = 8 << 10;
/// Maximum number of blocks that one task opens concurrently.
pub(crate) const MAX_CONCURRENT_OPENS: u64 = 32;

/// Opens blocks and fetches their pages.
pub(crate) struct BlockLoader {
    catalog: Arc<Catalog>,
    block_cache: ByteCache<(TenantId, Arc<str>), Arc<Block>>,
    count_index_cache: ByteCache<(TenantId, Arc<str>), Arc<CountIndex>>,
    /// ID filter headers. Small filters are cached together with their slices.
    id_filter_cache: ByteCache<(TenantId, Arc<str>), Arc<IdFilter>>,
    /// Limits the fetched bytes held in memory.
    memory: MemoryBudget,
}

/// A block whose tail (indexes and Parquet footer) has been read.
pub(crate) struct Block {
    name: Arc<str>,
    tenant: TenantId,
    pub(crate) meta: BlockMeta,
    /// The entire converted file, if another tool rewrote the block in a foreign layout.
    converted: Option<Bytes>,
}

impl Weigh for Block {
    fn weight(&self) -> usize {
        self.meta.memory_bytes() + self.converted.as_ref().map_or(0, Bytes::len)
    }
}

impl BlockLoader {
    pub(crate) fn new(catalog: Arc<Catalog>, config: &Config, metrics: &CacheMetrics) -> Self {
        let index_cache_bytes = config.block_cache_bytes / INDEX_CACHE_DIVISOR;
        Self {
            catalog,
            block_cache: ByteCache::new("block", config.block_cache_bytes - 2 * index_cache_bytes, metrics),
            count_index_cache: ByteCache::new("count_index", index_cache_bytes, metrics),
            id_filter_cache: ByteCache::new("id_filter", index_cache_bytes, metrics),
            memory: MemoryBudget::new(config.max_fetch_bytes.max(1) as usize),
        }
    }

    /// Opens a block, reading its tail on a cache miss.
    pub(crate) async fn open(&self, tenant: &TenantId, block: &BlockRef) -> Result<Arc<Block>> {
        let (catalog, owned_tenant, owned_block) = (self.catalog.clone(), tenant.clone(), block.clone());
        // The future is large and unused on a cache hit, so box it only when first polled.
        let load = async move { Box::pin(load(catalog, owned_tenant, owned_block)).await };
        match self.block_cache.get_or_spawn_load((tenant.clone(), block.path.clone()), load).await {
            Ok(opened) => opened.map_err(|e: Arc<Error>| (*e).clone()),
            Err(e) => Err(Error::internal(format!("failed to open block {}: {e}", block.path))),
        }
    }

    /// Returns the count index of `block`, reading it on a cache miss. The block must have one.
    pub(crate) async fn count_index(&self, tenant: &TenantId, block: &BlockRef) -> Result<Arc<CountIndex>> {
        let load = async {
            let range = block.tail_offset.saturating_sub(block.count_index_bytes)..block.tail_offset;
            let pages = self.read(tenant, &block.path, vec![range.clone()]).await?;
            let index = pages.fetched.get(range).and_then(CountIndex::read);
            index.map(Arc::new).map_err(|e| block_error(&block.path, &e))
        };
        let loaded = self.count_index_cache.get_or_load((tenant.clone(), block.path.clone()), load).await;
        loaded.map_err(|e: Arc<Error>| (*e).clone())
    }

    /// Returns the block's ID filter with the slices needed to probe `keys`, reading only the uncached parts.
    /// Returns `None` if `keys` is empty or the block has no ID filter outside its tail.
    pub(crate) async fn id_filter(
        &self,
        tenant: &TenantId,
        block: &BlockRef,
        keys: &[LineIndexKeys],
    ) -> Result<Option<IdFilter>> {
        let Some(location) = id_filter_location(block).filter(|_| !keys.is_empty()) else { return Ok(None) };
        let load = async {
            let initial =
                self.read(tenant, &block.path, vec![location.initial_read_range(self.is_remote())]).await?;
            let filter = IdFilter::read(&location, initial.fetched);
            filter.map(Arc::new).map_err(|e| block_error(&block.path, &e))
        };
        let loaded = self.id_filter_cache.get_or_load((tenant.clone(), block.path.clone()), load).await;
        let filter = loaded.map_err(|e: Arc<Error>| (*e).clone())?;
        let missing = filter.missing_slices(keys);
        if missing.is_empty() {
            return Ok(Some(IdFilter::clone(&filter)));
        }
        Ok(Some(filter.with_slices(self.read(tenant, &block.path, missing).await?.fetched)))
    }

    /// Estimates the bytes that [`Self::id_filter`] holds in memory to probe `block` for `id_count` IDs.
    pub(crate) fn id_filter_bytes(&self, block: &BlockRef, id_count: usize) -> u64 {
        let Some(location) = id_filter_location(block).filter(|_| id_count > 0) else { return 0 };
        let initial = location.initial_read_range(self.is_remote());
        initial.end - initial.start
            + (location.slices.end - location.slices.start).min(id_count as u64 * ID_SLICES_BYTES)
    }

    /// Opens blocks concurrently and yields them in order, each with its [`EntrySource`] for removal rules.
    /// Prefetches as many block tails as fit in a quarter of the fetch budget.
    pub(crate) fn open_all<'a>(
        &'a self,
        tenant: &'a TenantId,
        blocks: impl IntoIterator<Item = &'a BlockRef>,
    ) -> impl Stream<Item = Result<(Arc<Block>, EntrySource)>> + Send + Unpin + 'a {
        let blocks: Vec<&BlockRef> = blocks.into_iter().collect();
        let largest = blocks.iter().map(|b| block_tail_bytes(b)).max().unwrap_or(0).max(1);
        let concurrency = (self.memory.total() as u64 / 4 / largest).clamp(1, MAX_CONCURRENT_OPENS) as usize;
        let open =
            async |block: &'a BlockRef| Ok((self.open(tenant, block).await?, removals::entry_source(block)));
        stream::iter(blocks).map(move |block| Box::pin(open(block))).buffered(concurrency)
    }

    /// Returns `true` if the object store is remote, so that prefetching pages hides latency.
    pub(crate) fn is_remote(&self) -> bool {
        self.catalog.reader().is_remote()
    }

    /// Fetches pages of a block, with backpressure from the fetch budget. The pages count against the budget
    /// until they are dropped.
    pub(crate) async fn fetch(&self, block: &Block, pages: &[Range<u64>]) -> Result<Pages> {
        if let Some(file) = &block.converted {
            let reservation = self.memory.empty_reservation();
            return Ok(Pages { fetched: FetchedBytes::from_file(file.clone()), bytes_read: 0, reservation });
        }
        self.read(&block.tenant, &block.name, pages.to_vec()).await
    }

    async fn read(&self, tenant: &TenantId, path: &str, ranges: Vec<Range<u64>>) -> Result<Pages> {
        let end = ranges.iter().map(|range| range.end).max().unwrap_or(0);
        match self.catalog.reader().read(&self.catalog.location(tenant, path), ranges, &self.memory).await {
            Ok(pages) => Ok(pages),
            Err(e) => Err(Box::pin(self.catalog.read_error(tenant, path, end, e)).await.into()),
        }
    }
}

/// Returns the location of the block's ID filter, if it is stored outside the tail.
fn id_filter_location(block: &BlockRef) -> Option<IdFilterLocation> {
    let end = block.tail_offset.checked_sub(block.count_index_bytes)?;
    IdFilterLocation::new(end, block.id_filter_header_bytes, block.id_filter_slices_bytes)
}

/// Returns the size of the block's tail: its indexes and the Parquet footer.
pub(crate) fn block_tail_bytes(block: &BlockRef) -> u64 {
    block.size.saturating_sub(block.tail_offset)
}

async fn load(catalog: Arc<Catalog>, tenant: TenantId, block: BlockRef) -> Result<Arc<Block>> {
    let parsed = catalog.read_block_meta(&tenant, &block.path, block.size, block.tail_offset).await?;
    let (meta, converted) = match parsed {
        Ok(meta) => (meta, None),
        Err(block::Error::Foreign(_)) => {
            let file = catalog.read_range(&tenant, &block.path, 0..block.size).await?;
            let (file, meta) = convert(&block.path, file).await?;
            (meta, Some(file))
        }
        Err(e) => return Err(block_error(&block.path, &e)),
    };
    let totals = meta.streams().totals();
    if totals.min_ts < block.min_ts || totals.max_ts > block.max_ts {
        let reason = "the file and the Delta log disagree on the time range";
        return Err(Error::corrupt_block(&block.path, reason));
    }
    Ok(Arc::new(Block { name: block.path, tenant, meta, converted }))
}

async fn convert(name: &Arc<str>, file: Bytes) -> Result<(Bytes, BlockMeta)> {
    let name = name.clone();
    let work = move || {
        let options = BlockOptions::default();
        let block = block::convert_foreign(file, MAX_CONVERTED_BYTES, &options)
            .map_err(|e| block_error(&name, &e))?;
        let file = Bytes::from(block.output);
        let meta = BlockMeta::parse(&file, file.len() as u64).map_err(|e| block_error(&name, &e))?;
        Ok((file, meta))
    };
    skald_runtime::blocking(work).await.unwrap_or_else(|_| Err(Error::internal("failed to convert block")))
}

impl Block {
    /// Converts a block format error to a query error that names this block.
    pub(crate) fn read_error(&self, e: &block::Error) -> Error {
        block_error(&self.name, e)
    }

    /// Collects the streams that match any selector and have entries in `range`, excluding removed data.
    pub(crate) fn add_streams(
        &self,
        selectors: &[Selector],
        range: TimeRange,
        rules: &RemovalRules,
        source: &EntrySource,
        collector: &mut StreamCollector,
    ) -> Result<()> {
        let index = self.meta.streams();
        for ordinal in self.select_streams(selectors, range)? {
            let info = collector.read(index, ordinal).map_err(|e| self.read_error(&e))?;
            let Some(chunk) = removals::remaining_chunk(rules, source, &info, info.bytes) else { continue };
            let Chunk { min_ts, max_ts, entries, bytes } = chunk;
            if range.overlaps(min_ts, max_ts) {
                let (id, labels, digest) = (info.id, info.labels, info.digest);
                collector.add(StreamStats { id, labels, min_ts, max_ts, entries, bytes, digest });
            }
        }
        Ok(())
    }

    /// Collects the volumes of the streams that match any selector.
    pub(crate) fn add_volumes(
        &self,
        selectors: &[Selector],
        range: TimeRange,
        rules: &RemovalRules,
        source: &EntrySource,
        collector: &mut VolumeCollector,
        cancelled: &Cancellation,
    ) -> Result<()> {
        for ordinal in self.select_streams(selectors, range)? {
            cancelled.check()?;
            let info = self.meta.streams().get(ordinal).map_err(|e| self.read_error(&e))?;
            let bytes = info.bytes + info.metadata_bytes;
            if let Some(chunk) = removals::remaining_chunk(rules, source, &info, bytes) {
                collector.add_chunk(&info.labels, &chunk)?;
            }
        }
        Ok(())
    }

    pub(crate) fn field_columns(&self) -> Result<FieldColumnStats> {
        let entries = u64::from(self.meta.rows());
        let columns = self.meta.field_columns().map_err(|e| self.read_error(&e))?;
        let fields = columns.into_iter().map(|(name, _)| (name.to_owned(), entries)).collect();
        Ok(FieldColumnStats { entries, fields })
    }

    /// Returns the ordinals of the streams that match any selector and have entries in `range`. An empty
    /// `selectors` matches all streams.
    fn select_streams(&self, selectors: &[Selector], range: TimeRange) -> Result<Vec<u32>> {
        self.meta.streams().select_any(selectors, range).map_err(|e| self.read_error(&e))
    }
}

fn block_error(name: &str, e: &block::Error) -> Error {
    match e {
        block::Error::Cancelled => Error::new(skald_model::Kind::Cancelled, e.to_string()),
        e => Error::corrupt_block(name, e),
    }
}
