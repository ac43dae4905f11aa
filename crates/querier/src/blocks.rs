//! Opens blocks, whose metadata is cached, and fetches their pages from the object store.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt};
use skald_model::{Chunk, Error, Result, Selector, TenantId, TimeRange, VolumeCollector};
use skald_removal::{EntrySource, RemovalRules};
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::{FieldColumns, HeldStream};
use skald_runtime::memory::MemoryBudget;
use skald_runtime::pool::Cancellation;
use skald_storage::block::{
    self, BlockMeta, BlockOptions, CountIndex, FetchedBytes, IdFilter, IdFilterPlace, LineIndexKeys,
};
use skald_storage::cache::{ByteCache, CacheMetrics, Weigh};
pub(crate) use skald_storage::reader::ReadPages as Pages;
use skald_storage::table::Catalog;

use crate::removals;
use crate::streams::StreamCollector;

/// Most raw bytes of a file that another tool has written. It is converted in memory.
const CONVERTED_BYTES_MAX: u64 = 512 << 20;
/// The part of the cache for the ends of blocks that count indexes may take, and that id filters may take.
const PART: u64 = 8;
/// Bytes that the slices for an id take in a block, at most in nearly all cases. There are more only for ids that most lines have.
const ID_SLICES_BYTES: u64 = 8 << 10;
/// Most blocks that one task opens at a time.
pub(crate) const OPENING_MAX: u64 = 32;

/// Opens blocks and fetches their pages.
pub(crate) struct Blocks {
    catalog: Arc<Catalog>,
    opened: ByteCache<(TenantId, Arc<str>), Arc<Block>>,
    counts: ByteCache<(TenantId, Arc<str>), Arc<CountIndex>>,
    /// The heads of id filters, with their slices if these are few.
    ids: ByteCache<(TenantId, Arc<str>), Arc<IdFilter>>,
    /// Bounds the bytes that are fetched at a time.
    memory: MemoryBudget,
}

/// An open block.
pub(crate) struct Block {
    name: Arc<str>,
    tenant: TenantId,
    pub(crate) meta: BlockMeta,
    /// The whole file, if another tool has rewritten the block and it was converted back.
    converted: Option<Bytes>,
}

impl Weigh for Block {
    fn weight(&self) -> usize {
        self.meta.memory_bytes() + self.converted.as_ref().map_or(0, Bytes::len)
    }
}

impl Blocks {
    pub(crate) fn new(
        catalog: Arc<Catalog>,
        cache_bytes: u64,
        fetch_bytes_max: u64,
        metrics: &CacheMetrics,
    ) -> Self {
        let part = cache_bytes / PART;
        Self {
            catalog,
            opened: ByteCache::new("block", cache_bytes - 2 * part, metrics),
            counts: ByteCache::new("count_index", part, metrics),
            ids: ByteCache::new("id_filter", part, metrics),
            memory: MemoryBudget::new(fetch_bytes_max.max(1) as usize),
        }
    }

    /// Opens a block. Reads its metadata only if it is not cached.
    pub(crate) async fn open(&self, tenant: &TenantId, block: &BlockRef) -> Result<Arc<Block>> {
        let (catalog, of, wanted) = (self.catalog.clone(), tenant.clone(), block.clone());
        // Boxed when it begins, because it is large and mostly not needed.
        let load = async move { Box::pin(load(catalog, of, wanted)).await };
        match self.opened.get_or_load_apart((tenant.clone(), block.path.clone()), load).await {
            Ok(opened) => opened.map_err(|e: Arc<Error>| (*e).clone()),
            Err(e) => Err(Error::internal(format!("failed to open block {}: {e}", block.path))),
        }
    }

    /// Returns the count index of a block that has one. Reads it only if it is not cached.
    pub(crate) async fn counts(&self, tenant: &TenantId, block: &BlockRef) -> Result<Arc<CountIndex>> {
        let load = async {
            let place = block.tail_offset.saturating_sub(block.counts_bytes)..block.tail_offset;
            let pages = self.read(tenant, &block.path, vec![place.clone()]).await?;
            let index = pages.fetched.get(place).and_then(CountIndex::read);
            index.map(Arc::new).map_err(|e| damaged(&block.path, &e))
        };
        let loaded = self.counts.get_or_load((tenant.clone(), block.path.clone()), load).await;
        loaded.map_err(|e: Arc<Error>| (*e).clone())
    }

    /// Returns the id filter of a block, with the slices that tell about `keys`; `None` if it has none apart from its end. Reads only
    /// what is not cached.
    pub(crate) async fn id_filter(
        &self,
        tenant: &TenantId,
        block: &BlockRef,
        keys: &[LineIndexKeys],
    ) -> Result<Option<IdFilter>> {
        let Some(place) = id_filter_place(block).filter(|_| !keys.is_empty()) else { return Ok(None) };
        let load = async {
            let first = self.read(tenant, &block.path, vec![place.first_read(self.are_far_away())]).await?;
            let filter = IdFilter::read(&place, first.fetched);
            filter.map(Arc::new).map_err(|e| damaged(&block.path, &e))
        };
        let loaded = self.ids.get_or_load((tenant.clone(), block.path.clone()), load).await;
        let filter = loaded.map_err(|e: Arc<Error>| (*e).clone())?;
        let missing = filter.missing_slices(keys);
        Ok(Some(match missing.is_empty() {
            true => IdFilter::clone(&filter),
            false => filter.with_slices(self.read(tenant, &block.path, missing).await?.fetched),
        }))
    }

    /// Returns the bytes that [`Blocks::id_filter`] has of a block in memory for so many ids, about.
    pub(crate) fn id_filter_bytes(&self, block: &BlockRef, ids: usize) -> u64 {
        let Some(place) = id_filter_place(block).filter(|_| ids > 0) else { return 0 };
        let first = place.first_read(self.are_far_away());
        first.end - first.start + (place.slices.end - place.slices.start).min(ids as u64 * ID_SLICES_BYTES)
    }

    /// Opens blocks side by side and returns them in order, each with the source that it is for removal rules. While the caller works
    /// on one, the next ones are on their way: as many as have room in a part of the memory for fetched bytes.
    pub(crate) fn open_all<'a>(
        &'a self,
        tenant: &'a TenantId,
        blocks: impl IntoIterator<Item = &'a BlockRef>,
    ) -> impl Stream<Item = Result<(Arc<Block>, EntrySource)>> + Send + Unpin + 'a {
        let blocks: Vec<&BlockRef> = blocks.into_iter().collect();
        let largest = blocks.iter().map(|b| end_bytes(b)).max().unwrap_or(0).max(1);
        let at_once = (self.memory.total() as u64 / 4 / largest).clamp(1, OPENING_MAX) as usize;
        let open = async |block: &'a BlockRef| Ok((self.open(tenant, block).await?, removals::source(block)));
        stream::iter(blocks).map(move |block| Box::pin(open(block))).buffered(at_once)
    }

    /// Returns true if the store takes its time, so that pages should be fetched before they are needed.
    pub(crate) fn are_far_away(&self) -> bool {
        self.catalog.reader().is_of_bucket()
    }

    /// Fetches pages of a block, once there is room for them. They count against the bound on fetched bytes until they are
    /// dropped.
    pub(crate) async fn fetch(&self, block: &Block, pages: &[Range<u64>]) -> Result<Pages> {
        if let Some(file) = &block.converted {
            let reservation = self.memory.reserve_none();
            return Ok(Pages { fetched: FetchedBytes::whole(file.clone()), read: 0, reservation });
        }
        self.read(&block.tenant, &block.name, pages.to_vec()).await
    }

    async fn read(&self, tenant: &TenantId, path: &str, places: Vec<Range<u64>>) -> Result<Pages> {
        let end = places.iter().map(|place| place.end).max().unwrap_or(0);
        match self.catalog.reader().read(&self.catalog.location(tenant, path), places, &self.memory).await {
            Ok(pages) => Ok(pages),
            Err(e) => Err(Box::pin(self.catalog.read_error(tenant, path, end, e)).await.into()),
        }
    }
}

/// Returns the place of the id filter of a block, if it has one apart from its end.
fn id_filter_place(block: &BlockRef) -> Option<IdFilterPlace> {
    let end = block.tail_offset.checked_sub(block.counts_bytes)?;
    IdFilterPlace::new(end, block.id_head_bytes, block.id_slices_bytes)
}

/// Returns the length of the end of a block, which has its indexes.
pub(crate) fn end_bytes(block: &BlockRef) -> u64 {
    block.size.saturating_sub(block.tail_offset)
}

async fn load(catalog: Arc<Catalog>, tenant: TenantId, block: BlockRef) -> Result<Arc<Block>> {
    let end = catalog.read_end(&tenant, &block.path, block.size, block.tail_offset).await?;
    let (meta, converted) = match end {
        Ok(meta) => (meta, None),
        Err(block::Error::Foreign(_)) => {
            let file = catalog.read_range(&tenant, &block.path, 0..block.size).await?;
            let (file, meta) = convert(&block.path, file).await?;
            (meta, Some(file))
        }
        Err(e) => return Err(damaged(&block.path, &e)),
    };
    let totals = meta.streams().totals();
    if totals.min_ts < block.min_ts || totals.max_ts > block.max_ts {
        return Err(Error::corrupt_block(
            &block.path,
            "the file and the Delta log disagree on the time range",
        ));
    }
    Ok(Arc::new(Block { name: block.path, tenant, meta, converted }))
}

async fn convert(name: &Arc<str>, file: Bytes) -> Result<(Bytes, BlockMeta)> {
    let name = name.clone();
    let work = move || {
        let options = BlockOptions::default();
        let block =
            block::convert_foreign(file, CONVERTED_BYTES_MAX, &options).map_err(|e| damaged(&name, &e))?;
        let file = Bytes::from(block.output);
        let meta = BlockMeta::parse(&file, file.len() as u64).map_err(|e| damaged(&name, &e))?;
        Ok((file, meta))
    };
    skald_runtime::blocking(work).await.unwrap_or_else(|_| Err(Error::internal("converting a block failed")))
}

impl Block {
    /// Adds the block's name to an error of the format.
    pub(crate) fn damaged(&self, e: &block::Error) -> Error {
        damaged(&self.name, e)
    }

    /// Adds the streams that one of the selectors matches and that have entries in `range`, without removed ones.
    pub(crate) fn add_streams(
        &self,
        selectors: &[Selector],
        range: TimeRange,
        (rules, source): (&RemovalRules, &EntrySource),
        all: &mut StreamCollector,
    ) -> Result<()> {
        let index = self.meta.streams();
        for ordinal in self.select(selectors, range)? {
            let s = all.read(index, ordinal).map_err(|e| self.damaged(&e))?;
            let Some(chunk) = removals::remaining(rules, source, &s, s.bytes) else { continue };
            let Chunk { min_ts, max_ts, entries, bytes } = chunk;
            if range.overlaps(min_ts, max_ts) {
                let (id, labels, digest) = (s.id, s.labels, s.digest);
                all.add(HeldStream { id, labels, min_ts, max_ts, entries, bytes, digest });
            }
        }
        Ok(())
    }

    /// Adds the volumes of the streams that one of the selectors matches.
    pub(crate) fn add_volumes(
        &self,
        selectors: &[Selector],
        range: TimeRange,
        (rules, source): (&RemovalRules, &EntrySource),
        all: &mut VolumeCollector,
        cancelled: &Cancellation,
    ) -> Result<()> {
        for ordinal in self.select(selectors, range)? {
            cancelled.check()?;
            let s = self.meta.streams().get(ordinal).map_err(|e| self.damaged(&e))?;
            if let Some(chunk) = removals::remaining(rules, source, &s, s.bytes + s.metadata_bytes) {
                all.add_chunk(&s.labels, &chunk)?;
            }
        }
        Ok(())
    }

    /// Returns which fields of lines have columns.
    pub(crate) fn field_columns(&self) -> Result<FieldColumns> {
        let entries = u64::from(self.meta.rows());
        let columns = self.meta.field_columns().map_err(|e| self.damaged(&e))?;
        let fields = columns.into_iter().map(|(name, _)| (name.to_owned(), entries)).collect();
        Ok(FieldColumns { entries, fields })
    }

    /// Returns the numbers of the streams that one of the selectors matches (without selectors, of all) and that have entries in
    /// `range`.
    fn select(&self, selectors: &[Selector], range: TimeRange) -> Result<Vec<u32>> {
        self.meta.streams().select_any(selectors, range).map_err(|e| self.damaged(&e))
    }
}

fn damaged(name: &str, e: &block::Error) -> Error {
    match e {
        block::Error::Cancelled => Error::new(skald_model::Kind::Cancelled, e.to_string()),
        e => Error::corrupt_block(name, e),
    }
}
