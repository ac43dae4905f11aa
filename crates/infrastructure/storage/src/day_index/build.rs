//! Writes day indexes. A day index is one object that summarizes many blocks of a day:
//!
//! ```text
//! header · streams · counts · term dictionaries · ID filters
//! ```
//!
//! Streams, counts and terms are merged from sections that each block already has. Decoding runs on blocking
//! threads, which cannot borrow, so a builder moves into each blocking call and is returned by it.
//!
//! A block's ID filter is split into partitions of equal size. Building the filter takes a scan of the block,
//! so it is copied from a previous index where possible. The filters with the same number of partitions are
//! stored as one *matrix*, which has a column per block:
//!
//! ```text
//!          block A       block B
//! row 0:   partition 0 · partition 0 · checksum
//! row 1:   partition 1 · partition 1 · checksum
//! ```

use std::collections::BTreeMap;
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
    self, BlockFilter, BlockMeta, Dictionaries, DictionariesBuilder, FetchedBytes, FilterMatrices,
    FilterShape, Matrix, Overflow, PerClass, Rollup, Section, select_all,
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
    Copied(PreviousFilter),
}

/// The location of a block's ID filter in a previous index.
#[derive(Clone, Copy)]
struct PreviousFilter {
    /// The position of that index in [`IndexWriter::previous`].
    index_position: usize,
    /// The block's ordinal in that index.
    ordinal: usize,
}

/// Consecutive rows that were read from a matrix of a previous index.
struct RowBatch<'a> {
    matrix: &'a Matrix,
    first_row: u32,
    rows: Vec<bytes::Bytes>,
}

impl RowBatch<'_> {
    /// Returns the partition that the block with this `ordinal` has in `row`.
    fn partition(&self, ordinal: usize, row: u32) -> &[u8] {
        let row_bytes = &self.rows[(row - self.first_row) as usize];
        let column = self.matrix.columns[&ordinal].clone();
        &row_bytes[column]
    }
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
            store: *self,
            blocks,
            previous,
            section_bytes: options.memory_bytes as usize / 2,
            id_filter_percent: options.id_filter_percent,
        };
        Box::pin(writer.write(date, now))
    }
}

struct IndexWriter<'a> {
    store: DayIndexes<'a>,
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
            // Any block may share entries with another one, until `add_streams` rules that out.
            overlaps: true,
            ids: FilterShape::for_block(&block.summary, self.id_filter_percent),
            term_overflow: 0,
        });
        let mut header = Header {
            blocks: blocks.collect(),
            streams: None,
            counts: None,
            terms: PerClass::default(),
            known_overflow: Dictionaries::KNOWN_OVERFLOW,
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
        let DayIndexes { catalog, tenant } = self.store;
        let mut upload = catalog.start_upload(tenant, self.store.path(name), UPLOAD_PART_BYTES);
        upload.write(header).await?;
        upload.write(body.0).await?;

        let layout = FilterMatrices::new(blocks.iter().map(|block| block.ids), 0);
        for (row_count, matrix) in &layout.matrices {
            if let Err(error) = self.write_matrix(*row_count, matrix, filters, &mut upload).await {
                upload.abort().await;
                return Err(error);
            }
        }

        let finished = upload.finish().await;
        self.store.invalidate_listing();
        finished?;
        Ok(())
    }

    /// Adds the streams section, unless it exceeds the memory budget. Also records which blocks *overlap*, that is,
    /// have a stream that another block has in the same time span.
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
                        tenant = %self.store.tenant,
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

    /// Adds the counts section, with one record per block. The record is empty if the block has no rollup
    /// (precomputed counts), or if the memory budget is used up.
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

    /// Merges the blocks' term indexes into one dictionary per class of terms, such as words. A search cannot
    /// skip a block that overflows for a class.
    async fn add_terms(&self, header: &mut Header, body: &mut Body) -> Result<()> {
        let mut parts = Vec::new();
        for (ordinal, block) in self.blocks.iter().enumerate() {
            match DictionariesBuilder::locate(&block.summary.sections) {
                Some(sections) => parts.extend(sections.into_iter().map(|part| (ordinal, part))),
                // A block without a term index overflows for every class.
                None => header.blocks[ordinal].term_overflow = Overflow::MAX,
            }
        }

        let mut builder = DictionariesBuilder::new(self.blocks.len(), self.section_bytes);
        let mut fetched_parts =
            read_ahead(parts, |(ordinal, part)| self.fetch(&self.blocks[*ordinal], vec![part.byte_range()]));
        while let Some(((ordinal, part), fetched)) = fetched_parts.try_next().await? {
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

    /// Finds or builds the ID filter of each block, and records its shape in `header`. The result is indexed by ordinal.
    async fn collect_filters(&self, header: &mut Header) -> Result<Vec<FilterSource>> {
        let mut filters = Vec::with_capacity(self.blocks.len());
        let mut overloaded_blocks = 0;
        for (block, header_entry) in self.blocks.iter().zip(&mut header.blocks) {
            if let Some(location) = self.find_previous_filter(block) {
                let previous = &self.previous[location.index_position];
                header_entry.ids = previous.blocks[location.ordinal].ids;
                filters.push(FilterSource::Copied(location));
            } else {
                let filter = self.scan(block, header_entry.ids).await?;
                header_entry.ids = filter.shape;
                if filter.is_overloaded() {
                    overloaded_blocks += 1;
                }
                filters.push(FilterSource::Scanned(filter));
            }
        }

        if overloaded_blocks > 0 {
            tracing::warn!(
                tenant = %self.store.tenant,
                blocks = overloaded_blocks,
                "too many IDs for a day index, so ID searches will open more blocks; raise \
                 compactor.id_filter_percent"
            );
        }
        Ok(filters)
    }

    /// Looks for the ID filter of `block` in the previous indexes.
    fn find_previous_filter(&self, block: &BlockEntry) -> Option<PreviousFilter> {
        for (index_position, previous) in self.previous.iter().enumerate() {
            if let Some(ordinal) = previous.ordinal(&block.path) {
                return Some(PreviousFilter { index_position, ordinal });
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
        let mut fetched_groups = read_ahead(groups, |(_, rows)| {
            let pages = block::sort_and_dedup(rows.entry_ranges(&meta));
            // With no limit on gaps or size, the pages of the row group are fetched in one request.
            self.fetch(block, block::coalesce(&pages, u64::MAX, u64::MAX))
        });
        while let Some(((_, rows), fetched)) = fetched_groups.try_next().await? {
            let meta = meta.clone();
            filter =
                self.decode(block, move || filter.add_rows(&meta, &rows, &fetched).map(|()| filter)).await?;
        }
        Ok(filter)
    }

    /// Assembles and uploads `matrix`, in batches of rows to bound the memory use.
    async fn write_matrix(
        &self,
        row_count: u32,
        matrix: &Matrix,
        filters: &[FilterSource],
        upload: &mut BlockUpload<'_>,
    ) -> Result<()> {
        let previous_row_bytes: u64 = self
            .previous
            .iter()
            .filter_map(|index| index.ids.matrices.get(&row_count))
            .map(Matrix::row_bytes)
            .sum();
        let rows_per_batch = (ROW_BATCH_BYTES / previous_row_bytes.max(matrix.row_bytes())).max(1) as u32;

        for first_row in (0..row_count).step_by(rows_per_batch as usize) {
            let rows = first_row..row_count.min(first_row + rows_per_batch);
            let previous_batches = self.read_previous_batches(row_count, &rows).await?;

            let mut encoded = Vec::with_capacity(rows.len() * matrix.row_bytes() as usize);
            for row in rows {
                let partitions = matrix.columns.keys().map(|ordinal| match &filters[*ordinal] {
                    FilterSource::Scanned(filter) => filter.partition(row),
                    FilterSource::Copied(from) => {
                        previous_batches[&from.index_position].partition(from.ordinal, row)
                    }
                });
                Matrix::write_row(partitions, &mut encoded);
            }
            upload.write(encoded).await?;
        }
        Ok(())
    }

    /// Reads `rows` from each previous index that has a matrix of `row_count` rows. The result is keyed by the
    /// position of the index in [`Self::previous`].
    async fn read_previous_batches(
        &self,
        row_count: u32,
        rows: &Range<u32>,
    ) -> Result<BTreeMap<usize, RowBatch<'_>>> {
        let mut reads = Vec::new();
        for (position, index) in self.previous.iter().enumerate() {
            let Some(matrix) = index.ids.matrices.get(&row_count) else { continue };
            reads.push(async move {
                let contents = self.read_rows(index, matrix, rows.clone()).await?;
                Ok::<_, Error>((position, RowBatch { matrix, first_row: rows.start, rows: contents }))
            });
        }
        Ok(try_join_all(reads).await?.into_iter().collect())
    }

    /// Reads and verifies rows of a matrix of a previous index, bypassing the caches. Deletes the index if it is
    /// corrupt. A missing or corrupt index is reported as [`Error::Conflict`].
    async fn read_rows(
        &self,
        index: &DayIndex,
        matrix: &Matrix,
        rows: Range<u32>,
    ) -> Result<Vec<bytes::Bytes>> {
        let range = matrix.byte_range(rows.clone());
        let path = self.store.path(index.name);
        let read = read_range_if_exists(self.store.catalog.store(), &path, range.clone()).await;

        if let Some(bytes) = read.map_err(|e| self.store.store_error("read a day index", e))? {
            let mut fetched = FetchedBytes::new();
            fetched.insert(range.start, bytes.clone());
            let verified: block::Result<Vec<_>> =
                rows.map(|row| Ok(bytes.slice_ref(matrix.row(row, &fetched)?))).collect();
            match verified {
                Ok(contents) => return Ok(contents),
                Err(error) => self.store.discard(index.name, &error.to_string()).await,
            }
        }

        self.store.invalidate_listing();
        Err(Error::Conflict {
            tenant: self.store.tenant.clone(),
            reason: format!("day index {} was removed", index.name),
        })
    }

    async fn read_meta(&self, block: &BlockEntry) -> Result<BlockMeta> {
        let DayIndexes { catalog, tenant } = self.store;
        let parsed = catalog.open_block(tenant, block).await?;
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
        async move { self.store.catalog.fetch(self.store.tenant, &block.path, &ranges).await }.boxed()
    }

    /// Runs `work` on a blocking thread. Its error means that `block` is corrupt.
    async fn decode<T: Send + 'static>(
        &self,
        block: &BlockEntry,
        work: impl FnOnce() -> block::Result<T> + Send + 'static,
    ) -> Result<T> {
        let result = skald_runtime::blocking(work).await.map_err(|e| self.encode_error(e))?;
        result.map_err(|e| Error::unreadable(self.store.tenant, &block.path, e))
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
        Error::Encode { file: "a day index", tenant: self.store.tenant.clone(), reason: error.to_string() }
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
