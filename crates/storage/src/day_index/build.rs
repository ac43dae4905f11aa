//! Writes day indexes.
//!
//! Streams, counts and terms come from the blocks' own indexes. A block's ID filter needs a scan of its lines, so
//! it is built once, and then copied from index to index. The filters are streamed, a few rows at a time.

use std::ops::Range;
use std::sync::Arc;

use futures::future::{BoxFuture, try_join_all};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _};

use super::counts::encode_record;
use super::records::RecordsBuilder;
use super::streams::StreamsBuilder;
use super::{DayIndex, DayIndexName, DayIndexes, Header, IndexOptions, IndexedBlock};
use crate::block::format::ROLLUP;
use crate::block::{
    self, BlockFilter, BlockMeta, DictionariesBuilder, FetchedBytes, FilterMatrices, FilterShape, Matrix,
    Overflow, PerClass, Rollup, Section, select_all,
};
use crate::checksum;
use crate::store::read_range_if_exists;
use crate::table::{BlockEntry, BlockUpload, Error, Result};

const UPLOAD_PART_BYTES: usize = 5 << 20;
/// The bytes of filter rows that are read or assembled at a time.
const ROW_BATCH_BYTES: u64 = 4 << 20;
/// A term dictionary is stored if it takes at most this fraction of the blocks' size, plus [`BASE_DICTIONARY_BYTES`].
const MAX_DICTIONARY_FRACTION: f64 = 0.002;
const BASE_DICTIONARY_BYTES: usize = 64 << 10;

/// The reads that are in flight at a time, so that the store's latency overlaps with decoding.
const CONCURRENT_READS: usize = 3;

/// Where the ID filter of a block comes from.
enum FilterSource {
    Scanned(BlockFilter),
    Copied {
        /// The position among the previous indexes.
        index: usize,
        ordinal: usize,
    },
}

/// The sections between the header and the ID filters.
#[derive(Default)]
struct Body(Vec<u8>);

impl Body {
    fn append(&mut self, bytes: &[u8]) -> Section {
        let section = Section::new(bytes, self.0.len() as u64);
        self.0.extend_from_slice(bytes);
        section
    }
}

impl DayIndexes<'_> {
    /// Writes an index of `blocks`, which must belong to `date` and be sorted by path. `now` is in Unix seconds.
    ///
    /// The blocks that none of the `previous` indexes covers are scanned. Their [`IndexOptions::filter_bytes`]
    /// should fit into half of the memory.
    ///
    /// # Errors
    /// [`Error::Unreadable`] if a block is corrupt, and [`Error::Conflict`] if a previous index is gone or corrupt.
    /// Also fails if the object store fails.
    pub fn write<'s>(
        &'s self,
        date: i32,
        blocks: &'s [Arc<BlockEntry>],
        previous: &'s [Arc<DayIndex>],
        options: IndexOptions,
        now: i64,
    ) -> BoxFuture<'s, Result<DayIndexName>> {
        let writer = IndexWriter {
            indexes: *self,
            blocks,
            previous,
            section_bytes: options.memory_bytes as usize / 2,
            id_filter_percent: options.id_filter_percent,
        };
        Box::pin(writer.write(date, now))
    }
}

struct IndexWriter<'a> {
    indexes: DayIndexes<'a>,
    blocks: &'a [Arc<BlockEntry>],
    previous: &'a [Arc<DayIndex>],
    /// The memory for building one section. They are built one after the other.
    section_bytes: usize,
    id_filter_percent: f64,
}

impl IndexWriter<'_> {
    async fn write(self, date: i32, now: i64) -> Result<DayIndexName> {
        let blocks = self.blocks.iter().map(|block| IndexedBlock {
            path: block.path.clone(),
            overlaps: true,
            ids: FilterShape::for_block(&block.summary, self.id_filter_percent),
            term_overflow: 0,
        });
        let mut header = Header {
            blocks: blocks.collect(),
            streams: None,
            counts: None,
            terms: PerClass::default(),
            ids_offset: 0,
        };

        let mut body = Body::default();
        self.add_streams(&mut header, &mut body).await?;
        self.add_counts(&mut header, &mut body).await?;
        self.add_terms(&mut header, &mut body).await?;
        let filters = self.collect_filters(&mut header).await?;
        header.ids_offset = body.0.len() as u64;

        let mut name =
            DayIndexName { date, created: now.max(0), id: skald_runtime::random(), header_bytes: 0 };
        let encoded = checksum::to_json(&header, name.checksum_seed()).map_err(|e| self.encode_error(e))?;
        name.header_bytes = encoded.len() as u64;

        self.upload(name, encoded.into(), body, &header.blocks, &filters).await?;
        Ok(name)
    }

    async fn upload(
        &self,
        name: DayIndexName,
        header: Vec<u8>,
        body: Body,
        blocks: &[IndexedBlock],
        filters: &[FilterSource],
    ) -> Result<()> {
        let DayIndexes { catalog, tenant } = self.indexes;
        let mut upload = catalog.start_upload(tenant, self.indexes.path(name), UPLOAD_PART_BYTES);
        upload.write(header).await?;
        upload.write(body.0).await?;

        let layout = FilterMatrices::new(blocks.iter().map(|block| block.ids), 0);
        for (rows, matrix) in &layout.matrices {
            if let Err(error) = self.write_matrix(*rows, matrix, filters, &mut upload).await {
                upload.abort().await;
                return Err(error);
            }
        }

        let finished = upload.finish().await;
        self.indexes.invalidate_listing();
        finished?;
        Ok(())
    }

    async fn add_streams(&self, header: &mut Header, body: &mut Body) -> Result<()> {
        let max_bytes = self.section_bytes;
        let mut builder = StreamsBuilder::default();
        let mut metas = read_ahead(self.blocks.iter().collect(), |block| self.read_meta(block).boxed());
        while let Some((block, meta)) = metas.try_next().await? {
            let entry = block.clone();
            match self.decode(block, move || builder.add_block(&entry, &meta, max_bytes)).await? {
                Some(extended) => builder = extended,
                None => {
                    tracing::warn!(
                        tenant = %self.indexes.tenant,
                        block = block.path,
                        "too many streams for a day index, so stream queries will open its blocks; raise \
                         compactor.memory_budget, and delete the index to rebuild it"
                    );
                    return Ok(());
                }
            }
        }

        let (overlaps, section) =
            self.encode(move || Ok((builder.overlapping_blocks(), builder.finish()?))).await?;
        for (block, overlaps) in header.blocks.iter_mut().zip(overlaps) {
            block.overlaps = overlaps;
        }
        header.streams = Some(body.append(&section));
        Ok(())
    }

    async fn add_counts(&self, header: &mut Header, body: &mut Body) -> Result<()> {
        let mut records = RecordsBuilder::default();
        let mut rollups = read_ahead(self.blocks.iter().collect(), |block| {
            let range = block.summary.sections.get(ROLLUP).map(Section::byte_range);
            self.fetch(block, Vec::from_iter(range))
        });

        while let Some((block, fetched)) = rollups.try_next().await? {
            let mut record = Vec::new();
            if let Some(section) = block.summary.sections.get(ROLLUP)
                && records.memory_bytes() < self.section_bytes
            {
                let rollup =
                    self.decode(block, move || Rollup::read(&section.read(ROLLUP, &fetched)?)).await?;
                record = encode_record(block, &rollup, &mut records);
            }
            records.push(&record);
        }

        let section = self.encode(move || records.finish()).await?;
        header.counts = Some(body.append(&section));
        Ok(())
    }

    async fn add_terms(&self, header: &mut Header, body: &mut Body) -> Result<()> {
        let mut parts = Vec::new();
        for (ordinal, block) in self.blocks.iter().enumerate() {
            match DictionariesBuilder::locate(&block.summary.sections) {
                Some(sections) => parts.extend(sections.into_iter().map(|part| (ordinal, part))),
                None => header.blocks[ordinal].term_overflow = Overflow::MAX,
            }
        }

        let mut builder = DictionariesBuilder::new(self.blocks.len(), self.section_bytes);
        let mut parts =
            read_ahead(parts, |(ordinal, part)| self.fetch(&self.blocks[*ordinal], vec![part.byte_range()]));
        while let Some(((ordinal, part), fetched)) = parts.try_next().await? {
            let added = self.decode(&self.blocks[ordinal], move || {
                let overflow = builder.add_part(ordinal, part, &fetched)?;
                Ok((overflow, builder))
            });
            let (overflow, extended) = added.await?;
            header.blocks[ordinal].term_overflow |= overflow;
            builder = extended;
        }

        let block_bytes: u64 = self.blocks.iter().map(|block| block.size()).sum();
        let max_bytes = BASE_DICTIONARY_BYTES + (block_bytes as f64 * MAX_DICTIONARY_FRACTION) as usize;
        let sections = self.encode(move || builder.finish()).await?;
        for (location, section) in header.terms.iter_mut().zip(sections) {
            if section.len() <= max_bytes {
                *location = Some(body.append(&section));
            }
        }
        Ok(())
    }

    async fn collect_filters(&self, header: &mut Header) -> Result<Vec<FilterSource>> {
        let mut filters = Vec::with_capacity(self.blocks.len());
        let mut overloaded_blocks = 0;
        for (block, indexed) in self.blocks.iter().zip(&mut header.blocks) {
            if let Some(source @ FilterSource::Copied { index, ordinal }) = self.find_previous_filter(block) {
                indexed.ids = self.previous[index].blocks[ordinal].ids;
                filters.push(source);
            } else {
                let filter = self.scan(block, indexed.ids).await?;
                indexed.ids = filter.shape;
                if filter.is_overloaded() {
                    overloaded_blocks += 1;
                }
                filters.push(FilterSource::Scanned(filter));
            }
        }

        if overloaded_blocks > 0 {
            tracing::warn!(
                tenant = %self.indexes.tenant,
                blocks = overloaded_blocks,
                "too many IDs for a day index, so ID searches will open more blocks; raise \
                 compactor.id_filter_percent"
            );
        }
        Ok(filters)
    }

    /// Looks for the ID filter of `block` in the previous indexes.
    fn find_previous_filter(&self, block: &BlockEntry) -> Option<FilterSource> {
        for (index, previous) in self.previous.iter().enumerate() {
            if let Some(ordinal) = previous.ordinal(&block.path) {
                return Some(FilterSource::Copied { index, ordinal });
            }
        }
        None
    }

    /// Builds the ID filter of a block from its lines, one row group at a time.
    async fn scan(&self, block: &BlockEntry, shape: FilterShape) -> Result<BlockFilter> {
        let meta = Arc::new(self.read_meta(block).await?);
        let shared = meta.clone();
        let groups = self.decode(block, move || Ok(select_all(&shared)?.split_by_row_group(&shared))).await?;

        let mut filter = BlockFilter::new(shape);
        let mut groups = read_ahead(groups, |(_, rows)| {
            let pages = block::sort_and_dedup(rows.entry_ranges(&meta));
            self.fetch(block, block::coalesce(&pages, u64::MAX, u64::MAX))
        });
        while let Some(((_, rows), fetched)) = groups.try_next().await? {
            let meta = meta.clone();
            filter =
                self.decode(block, move || filter.add_rows(&meta, &rows, &fetched).map(|()| filter)).await?;
        }
        Ok(filter)
    }

    async fn write_matrix(
        &self,
        rows: u32,
        matrix: &Matrix,
        filters: &[FilterSource],
        upload: &mut BlockUpload<'_>,
    ) -> Result<()> {
        let sources: Vec<Option<&Matrix>> =
            self.previous.iter().map(|index| index.ids.matrices.get(&rows)).collect();
        let source_bytes: u64 = sources.iter().flatten().map(|source| source.row_bytes()).sum();
        let batch_rows = (ROW_BATCH_BYTES / source_bytes.max(matrix.row_bytes())).max(1) as u32;

        for first in (0..rows).step_by(batch_rows as usize) {
            let batch = first..rows.min(first + batch_rows);
            let reads = self
                .previous
                .iter()
                .zip(&sources)
                .map(|(index, source)| self.read_rows(index, *source, batch.clone()));
            let source_rows = try_join_all(reads).await?;

            let mut encoded = Vec::with_capacity(batch.len() * matrix.row_bytes() as usize);
            for (position, row) in batch.enumerate() {
                let partitions = matrix.columns.keys().map(|block| match &filters[*block] {
                    FilterSource::Scanned(filter) => filter.partition(row),
                    FilterSource::Copied { index, ordinal } => {
                        let column = &self.previous[*index].ids.matrices[&rows].columns[ordinal];
                        &source_rows[*index][position][column.clone()]
                    }
                });
                Matrix::write_row(partitions, &mut encoded);
            }
            upload.write(encoded).await?;
        }
        Ok(())
    }

    /// Reads and verifies rows of a matrix of a previous index, bypassing the caches.
    async fn read_rows(
        &self,
        index: &DayIndex,
        matrix: Option<&Matrix>,
        rows: Range<u32>,
    ) -> Result<Vec<bytes::Bytes>> {
        let Some(matrix) = matrix else { return Ok(Vec::new()) };
        let range = matrix.byte_range(rows.clone());
        let path = self.indexes.path(index.name);
        let read = read_range_if_exists(self.indexes.catalog.store(), &path, range.clone()).await;

        if let Some(bytes) = read.map_err(|e| self.indexes.store_error("read a day index", e))? {
            let mut fetched = FetchedBytes::new();
            fetched.insert(range.start, bytes.clone());
            let verified: block::Result<Vec<_>> =
                rows.map(|row| Ok(bytes.slice_ref(matrix.row(row, &fetched)?))).collect();
            match verified {
                Ok(rows) => return Ok(rows),
                Err(error) => self.indexes.discard(index.name, &error.to_string()).await,
            }
        }

        self.indexes.invalidate_listing();
        Err(Error::Conflict {
            tenant: self.indexes.tenant.clone(),
            reason: format!("day index {} was removed", index.name),
        })
    }

    async fn read_meta(&self, block: &BlockEntry) -> Result<BlockMeta> {
        let DayIndexes { catalog, tenant } = self.indexes;
        let parsed = catalog
            .read_block_meta_uncached(tenant, &block.path, block.size(), block.summary.tail_offset)
            .await?;
        let meta = parsed.map_err(|e| Error::unreadable(tenant, &block.path, e))?;

        if *meta.sections() != block.summary.sections
            || meta.streams().totals().min_ts != block.summary.min_ts
        {
            return Err(Error::unreadable(tenant, &block.path, "the file and the Delta log disagree"));
        }
        Ok(meta)
    }

    fn fetch<'s>(
        &'s self,
        block: &'s BlockEntry,
        ranges: Vec<Range<u64>>,
    ) -> BoxFuture<'s, Result<FetchedBytes>> {
        async move { self.indexes.catalog.fetch(self.indexes.tenant, &block.path, &ranges).await }.boxed()
    }

    /// Runs `work` on a blocking thread. Its error means that `block` is corrupt.
    async fn decode<T: Send + 'static>(
        &self,
        block: &BlockEntry,
        work: impl FnOnce() -> block::Result<T> + Send + 'static,
    ) -> Result<T> {
        let result = skald_runtime::blocking(work).await.map_err(|e| self.encode_error(e))?;
        result.map_err(|e| Error::unreadable(self.indexes.tenant, &block.path, e))
    }

    /// Runs `work` on a blocking thread.
    async fn encode<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> block::Result<T> + Send + 'static,
    ) -> Result<T> {
        let result = skald_runtime::blocking(work).await.map_err(|e| self.encode_error(e))?;
        result.map_err(|e| self.encode_error(e))
    }

    fn encode_error(&self, error: impl std::fmt::Display) -> Error {
        Error::Encode { file: "a day index", tenant: self.indexes.tenant.clone(), reason: error.to_string() }
    }
}

/// Yields each of `items` in order with the result of its `read`, while the next reads are in flight.
fn read_ahead<'a, I: Send + 'a, T: Send + 'a>(
    items: Vec<I>,
    read: impl Fn(&I) -> BoxFuture<'a, Result<T>> + Send + 'a,
) -> BoxStream<'a, Result<(I, T)>> {
    let reads = stream::iter(items).map(move |item| read(&item).map_ok(|value| (item, value)));
    reads.buffered(CONCURRENT_READS).boxed()
}
