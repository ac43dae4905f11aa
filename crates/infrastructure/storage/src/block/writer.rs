//! Streaming block writer.
//!
//! Each row goes to the Parquet columns and to the builders of the sections. See [`super::format`] for the
//! layout and the purpose of each section.
//!
//! Besides the fixed columns, a row group may store a structured metadata name or a field in a column of its
//! own.

mod copy;
mod fixed;
mod line;
mod line_compressor;
mod styles;
mod totals;

use std::io::Write;

use skald_model::{EntryHash, Labels, LabelsRef, StreamId, Timestamp};

use fixed::FixedColumns;
use line::LineColumn;
pub(crate) use line::SourcePage;
pub(crate) use totals::RowTotals;

use super::columns::{ColumnsBuilder, FieldOptions, MAX_ROW_GROUP_ROWS};
use super::derived::{Derive, DerivedBuilder, WrittenRowGroup};
use super::error::{Error, Result};
use super::fetched::FetchedBytes;
use super::field_rollups::FieldRollupsBuilder;
use super::footer::{self, RowGroupMeta};
use super::format::{
    COLUMNS, DERIVED, FIELD_ROLLUPS, MAGIC, MAX_BLOCK_ROWS, MAX_ROW_BYTES, METADATA_SIZES, PUSHES, ROLLUP,
    STREAMS,
};
use super::label_summary::LabelSummaryBuilder;
use super::line_index::{
    EncodedIndex, IndexBuilder, LINE_INDEXES, MAX_INDEX_PARTS, MetadataText, PageMasks, PageText, multipart,
};
use super::page::Compressor;
use super::pushes::PushList;
use super::rollup::RollupBuilder;
use super::sections::{Section, SectionDirectory, SectionKind};
use super::stream_index::{BuiltStream, FinishedStreamIndex, StreamIndexBuilder};
use super::summary::BlockSummary;

/// Estimated memory for one page's location and statistics.
const PAGE_METADATA_BYTES: usize = 96;

/// A row group ends early at this many bytes of compressed lines and structured metadata, which bounds the writer's buffer.
pub(crate) const ROW_GROUP_DATA_BYTES: usize = 8 << 20;

/// Level 1 is the best trade-off: lower levels are no faster, and levels 2 to 4 compress no better.
pub(crate) const FAST_ZSTD_LEVEL: i32 = 1;

/// The rows at the end of a stream that can be read without decompressing the earlier ones.
const STREAM_END_ROWS: u64 = 128;

/// How hard lines are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// For blocks that will soon be merged.
    Fast,
    /// For blocks that are kept. Lines that compress well also get pages of up to four times the size.
    Strong,
}

skald_config::with_defaults! {
    /// Options for writing a block.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct BlockOptions {
        /// How hard lines are compressed.
        pub compression: Compression = Compression::Fast,
        /// Uncompressed size of a line page in bytes. Larger pages compress better; smaller pages make single
        /// rows cheaper to read. A page also ends when the metadata that it stores or indexes reaches a quarter of this.
        pub line_page_bytes: usize = 256 << 10,
        /// Maximum rows per row group, up to 65,536. It hardly affects file size, but other engines parallelize by row group.
        pub row_group_rows: usize = MAX_ROW_GROUP_ROWS,
        /// Rows per page in the fixed columns other than `line` and `metadata`. More rows slow down single-row reads; fewer rows
        /// enlarge the page index.
        pub page_rows: usize = 4096,
        /// Memory in bytes at which the line indexes are written out as a part, before the next row group. Each part
        /// adds requests to a lookup.
        pub index_part_bytes: usize = 32 << 20,
        /// Where to write time columns, template columns and field rollups.
        pub derive: Derive = Derive::default(),
    }
}

/// The output of [`BlockWriter::finish`].
#[derive(Debug)]
pub struct FinishedBlock<W> {
    /// The destination that the block was written to.
    pub output: W,
    /// The summary for the Delta log.
    pub summary: BlockSummary,
    /// The location of the push list (see `BlockWriter::set_pushes`), if the block has one.
    pub pushes: Option<Section>,
}

/// Writes one block. The input must be sorted by labels, then stream ID, then timestamp.
///
/// The writer buffers one compressed row group, the line index, and the labels and totals of each stream. Column chunks
/// are written in schema order, because Spark locates a row group by the offset of its first column.
pub struct BlockWriter<W: Write> {
    output: Output<W>,
    page_bytes: usize,
    compression: Compression,
    compressor: Compressor,
    lines: LineColumn,
    fixed: FixedColumns,
    /// The character classes of the bytes in a line page, computed once for all line indexes.
    masks: PageMasks,
    /// The builders of the indexes that tell a search which pages may contain a string, in the order of
    /// [`LINE_INDEXES`].
    line_indexes: Vec<Box<dyn IndexBuilder>>,
    /// The number of parts of the line indexes that are written.
    index_parts: usize,
    index_part_bytes: usize,
    /// The structured metadata values of the current page, which the line indexes cover along with the lines.
    page_metadata: MetadataText,
    /// The row of the block at which the last [`STREAM_END_ROWS`] of the current stream are expected to start.
    stream_end_row: Option<u64>,
    row_groups: Vec<RowGroupMeta>,
    stream_index: StreamIndexBuilder,
    label_values: LabelSummaryBuilder,
    stream: Option<BuiltStream>,
    same_style: styles::SameStyle,
    metadata_bytes: u64,
    /// Precomputes row counts and line bytes by time and low-cardinality labels.
    rollup: RollupBuilder,
    /// `None` for a block that will soon be merged.
    field_rollups: Option<FieldRollupsBuilder>,
    /// Builds the columns of individual fields and structured metadata names.
    columns: ColumnsBuilder,
    derived: DerivedBuilder,
    rows: u64,
    rows_in_group: usize,
    row_group_rows: usize,
    pushes: PushList,
}

/// The file being written, with its size, its CRC-32 and its sections so far.
struct Output<W> {
    inner: W,
    position: u64,
    crc: crc32fast::Hasher,
    sections: Vec<(SectionKind, Section)>,
}

impl<W: Write> Output<W> {
    fn write_all(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.crc.update(bytes);
        self.position += bytes.len() as u64;
        self.inner.write_all(bytes)
    }

    fn write_section(&mut self, kind: SectionKind, bytes: &[u8]) -> std::io::Result<()> {
        self.sections.push((kind, Section::new(bytes, self.position)));
        self.write_all(bytes)
    }

    /// Finishes the `builders` of the [`LINE_INDEXES`], and writes their sections under the kinds that `section_kind` returns.
    fn write_line_indexes(
        &mut self,
        builders: Vec<Box<dyn IndexBuilder>>,
        section_kind: fn(SectionKind) -> SectionKind,
    ) -> Result<()> {
        for (kind, builder) in LINE_INDEXES.iter().zip(builders) {
            let EncodedIndex { header, data } = builder.finish()?;
            if let Some(data_kind) = kind.data {
                self.write_section(section_kind(data_kind), &data)?;
            }
            self.write_section(section_kind(kind.header), &header)?;
        }
        Ok(())
    }
}

impl BlockWriter<Vec<u8>> {
    /// Creates a writer that buffers the block in memory.
    ///
    /// # Errors
    /// Fails if zstd cannot be set up.
    pub fn new(options: &BlockOptions) -> Result<Self> {
        Self::with_output(Vec::new(), options)
    }

    /// Returns the bytes written since the last [`Self::take_output`].
    pub(crate) fn output(&self) -> &[u8] {
        &self.output.inner
    }

    /// Drains the buffered output, for example to upload it. This allows blocks that are larger than memory.
    pub fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output.inner)
    }
}

impl<W: Write> BlockWriter<W> {
    /// Creates a writer that streams the block to `output`.
    ///
    /// # Errors
    /// Fails if zstd cannot be set up, or if writing to `output` fails.
    pub fn with_output(output: W, options: &BlockOptions) -> Result<Self> {
        let mut output =
            Output { inner: output, position: 0, crc: crc32fast::Hasher::new(), sections: Vec::new() };
        output.write_all(MAGIC)?;

        Ok(Self {
            output,
            page_bytes: options.line_page_bytes,
            compression: options.compression,
            compressor: Compressor::new(FAST_ZSTD_LEVEL)?,
            lines: LineColumn::new(options.line_page_bytes, options.compression)?,
            fixed: FixedColumns::new(options.page_rows.max(1)),
            masks: PageMasks::default(),
            line_indexes: LINE_INDEXES.iter().map(|kind| kind.new_builder()).collect(),
            index_parts: 0,
            index_part_bytes: options.index_part_bytes,
            page_metadata: MetadataText::default(),
            stream_end_row: None,
            row_groups: vec![],
            stream_index: StreamIndexBuilder::default(),
            label_values: LabelSummaryBuilder::default(),
            stream: None,
            same_style: styles::SameStyle::default(),
            metadata_bytes: 0,
            rollup: RollupBuilder::default(),
            field_rollups: (options.compression == Compression::Strong || options.derive == Derive::Always)
                .then(|| FieldRollupsBuilder::new(options.derive)),
            columns: ColumnsBuilder::default(),
            derived: DerivedBuilder::new(options.derive),
            rows: 0,
            rows_in_group: 0,
            row_group_rows: options.row_group_rows.clamp(1, MAX_ROW_GROUP_ROWS),
            pushes: PushList::default(),
        })
    }

    /// Sets the block's push list.
    pub fn set_pushes(&mut self, pushes: PushList) {
        self.pushes = pushes;
    }

    /// Enables extracting fields from lines into columns. Must be called before the first row.
    pub fn enable_field_columns(&mut self, options: FieldOptions) {
        self.columns.enable_fields(options);
    }

    /// Starts the next stream.
    ///
    /// # Errors
    /// Returns [`Error::OutOfOrder`] unless `(labels, id)` sorts after the previous stream.
    pub fn begin_stream(&mut self, labels: &Labels, id: StreamId) -> Result<()> {
        if let Some(current) = &self.stream
            && (&current.labels, current.id) >= (labels, id)
        {
            return Err(Error::OutOfOrder(format!("stream {labels} after {}", current.labels)));
        }

        self.end_stream()?;
        self.fixed.begin_stream();
        self.rollup.begin_stream(labels);
        if let Some(field_rollups) = &mut self.field_rollups {
            field_rollups.begin_stream(labels);
        }
        self.stream = Some(BuiltStream { labels: labels.clone(), id, totals: RowTotals::default() });
        Ok(())
    }

    /// Announces that the current stream has about `rows` more rows. Its last [`STREAM_END_ROWS`] rows may then start
    /// a new page, which makes its newest lines cheap to read. A wrong estimate only loses that benefit.
    pub(crate) fn expect_stream_rows(&mut self, rows: u64) {
        self.stream_end_row = rows.checked_sub(STREAM_END_ROWS).map(|earlier| self.rows + earlier);
    }

    /// Appends a row to the current stream. `line` must be valid UTF-8.
    ///
    /// # Errors
    /// Returns [`Error::OutOfOrder`] if there is no current stream or `timestamp` decreases, and
    /// [`Error::TooLarge`] if the row exceeds 1 GiB or the block has `u32::MAX` rows.
    pub fn add_row(&mut self, timestamp: Timestamp, line: &[u8], metadata: LabelsRef<'_>) -> Result<()> {
        self.add_row_with_hash(timestamp, line, metadata, EntryHash::new(timestamp, line, metadata))
    }

    /// Like [`Self::add_row`], with a precomputed entry hash.
    pub(crate) fn add_row_with_hash(
        &mut self,
        timestamp: Timestamp,
        line: &[u8],
        metadata: LabelsRef<'_>,
        hash: EntryHash,
    ) -> Result<()> {
        if self.starts_other_style(line) {
            self.flush_row_group()?;
        }
        if self.rows_in_group == 0 {
            self.flush_full_index_part()?;
        }
        if self.starts_page(line) {
            self.flush_line_page()?;
        }

        let Some(stream) = &mut self.stream else {
            return Err(Error::OutOfOrder("row before the first stream".into()));
        };
        if timestamp < stream.totals.max_ts {
            let labels = &stream.labels;
            let last = stream.totals.max_ts;
            return Err(Error::OutOfOrder(format!("timestamp {timestamp} after {last} in {labels}")));
        }
        check_limit("row size", (line.len() + metadata.packed().len()) as u64, MAX_ROW_BYTES as u64)?;
        check_limit("row count", self.rows + 1, MAX_BLOCK_ROWS)?;

        stream.totals.add_row(timestamp, line, metadata, hash);
        let unslotted = self.columns.add_metadata(metadata);
        self.fixed.add_row(timestamp, &stream.labels, stream.id, unslotted, &mut self.compressor)?;
        self.roll_up_row(timestamp, line, metadata);
        self.derived.add_timestamp(timestamp);
        self.page_metadata.add_row(metadata);
        self.lines.push(line);
        self.metadata_bytes += metadata.packed().len() as u64;
        self.rows += 1;
        self.rows_in_group += 1;

        let is_full = self.rows_in_group == self.row_group_rows
            || self.data_bytes() >= ROW_GROUP_DATA_BYTES
            || self.columns.are_slots_full();
        if is_full { self.flush_row_group() } else { Ok(()) }
    }

    #[inline]
    fn roll_up_row(&mut self, timestamp: Timestamp, line: &[u8], metadata: LabelsRef<'_>) {
        self.rollup.add_row(timestamp, line.len(), metadata);
        if let Some(field_rollups) = &mut self.field_rollups {
            field_rollups.add_row(timestamp);
        }
    }

    /// Writes the `bytes` of the last row group that contain its value and derived columns, and adds those to the field rollups.
    fn write_columns(&mut self, group: &RowGroupMeta, bytes: &[u8]) -> Result<()> {
        if let Some(field_rollups) = &mut self.field_rollups {
            let mut fetched = FetchedBytes::new();
            fetched.insert(self.output.position, bytes.to_vec().into());
            let columns = self.columns.last_row_group(group.line_offset())?;
            let derived = self.derived.last_row_group(group.line_offset())?;
            field_rollups.add_columns(&columns, &derived, &fetched, group.num_rows as usize)?;
        }
        Ok(self.output.write_all(bytes)?)
    }

    /// Returns `true` if `line` is the first of a stream that should not share a row group with the earlier ones.
    #[inline]
    fn starts_other_style(&mut self, line: &[u8]) -> bool {
        self.stream.as_ref().is_some_and(|stream| stream.totals.rows == 0)
            && self.same_style.add_stream(
                line,
                self.rows..self.stream_end_row.unwrap_or(self.rows),
                self.row_group_rows,
            )
    }

    /// Returns `true` if the next row, which has this `line`, must start a page.
    fn starts_page(&self, line: &[u8]) -> bool {
        let metadata_bytes = self.fixed.metadata_page_bytes().max(self.page_metadata.as_bytes().len());
        let is_metadata_full = metadata_bytes > self.page_bytes / 4;
        // An extra page costs about 1 KB in lost compression. The end of a stream therefore starts a page only if the
        // current page is already three quarters full.
        let is_stream_end =
            self.stream_end_row == Some(self.rows) && self.lines.data().len() > self.page_bytes * 3 / 4;

        !self.lines.has_capacity(line.len()) || is_metadata_full || is_stream_end
    }

    /// Returns the compressed size of the row group's finished line and metadata pages.
    fn data_bytes(&self) -> usize {
        self.lines.buffered_bytes() + self.fixed.metadata_chunk_bytes()
    }

    /// Returns the bytes written so far, including the buffered pages of the current row group.
    pub fn bytes_written(&self) -> u64 {
        self.output.position + self.data_bytes() as u64
    }

    /// Returns the approximate memory in bytes that is held until the block is finished: indexes, page
    /// locations and the fixed columns of the current row group. Indexes count twice, because finishing them
    /// makes a copy. The line indexes count only once they can no longer be written out in parts.
    pub fn memory_bytes(&self) -> usize {
        let line_indexes = if self.is_last_index_part() { self.line_index_bytes() } else { 0 };
        let indexes = line_indexes + self.stream_index.memory_bytes() + self.columns.memory_bytes();
        let chunks = self.row_groups.iter().flat_map(|group| &group.chunks);
        let pages: usize = chunks.map(|chunk| chunk.pages.len()).sum();

        let rollups = self.rollup.memory_bytes()
            + self.field_rollups.as_ref().map_or(0, FieldRollupsBuilder::memory_bytes);
        2 * indexes + rollups + pages * PAGE_METADATA_BYTES + self.fixed.memory_bytes()
    }

    /// Writes the remaining rows, the sections and the footer.
    ///
    /// # Errors
    /// Fails if compression or writing to the output fails.
    pub fn finish(mut self) -> Result<FinishedBlock<W>> {
        self.end_stream()?;
        self.flush_row_group()?;
        let Self { mut output, mut compressor, .. } = self;

        if !self.pushes.is_empty() {
            output.write_section(PUSHES, &self.pushes.encode()?)?;
        }
        let rollup = match self.columns.metadata_names() {
            Some(names) => self.rollup.finish(output.position, names, &mut compressor)?,
            None => None,
        };
        let field_rollups = match self.field_rollups.zip(self.columns.metadata_names()) {
            Some((builder, names)) => builder.finish(output.position, names, &mut compressor)?,
            None => Vec::new(),
        };
        let columns = self.columns.finish(&self.row_groups, output.position, &mut compressor)?;
        output.write_all(&columns.exposed.constant_chunks)?;

        // If earlier parts of the line indexes were written, this last part must be marked as multipart too.
        let section_kind = if self.index_parts > 0 { multipart } else { std::convert::identity };
        output.write_line_indexes(self.line_indexes, section_kind)?;
        if let Some(rollup) = rollup {
            output.write_section(ROLLUP, &rollup)?;
        }
        if !field_rollups.is_empty() {
            output.write_section(FIELD_ROLLUPS, &field_rollups)?;
        }

        // The tail is the rest of the file. A reader fetches it in one request when it opens the block.
        let tail_offset = output.position;
        let FinishedStreamIndex { section, metadata_sizes, totals } =
            self.stream_index.finish(self.metadata_bytes)?;
        output.write_section(STREAMS, &section)?;
        if let Some(sizes) = metadata_sizes {
            output.write_section(METADATA_SIZES, &sizes)?;
        }
        output.write_section(COLUMNS, &columns.directory)?;
        output.write_section(DERIVED, &self.derived.finish())?;

        let sections = SectionDirectory::new(&output.sections);
        let mut footer = Vec::new();
        footer::write(&mut footer, output.position, &self.row_groups, &columns.exposed.columns, &sections);
        output.write_all(&footer)?;

        let pushes = sections.get(PUSHES);
        let summary = BlockSummary {
            file_size: output.position,
            tail_offset,
            sections,
            label_values: self.label_values.finish(),
            fields: columns.exposed.fields,
            crc32: Some(output.crc.finalize()),
            ..BlockSummary::from_totals(&totals)
        };
        Ok(FinishedBlock { output: output.inner, summary, pushes })
    }

    /// Adds the current stream to the indexes, unless it is empty.
    fn end_stream(&mut self) -> Result<()> {
        // If the page starts with the stream's last rows, let readers decompress them without the rest of the page.
        let page_start = self.rows - self.lines.lengths().len() as u64;
        if self.stream_end_row.take() == Some(page_start) {
            self.lines.end_prefix();
        }

        let Some(stream) = self.stream.take().filter(|stream| stream.totals.rows > 0) else { return Ok(()) };
        self.label_values.add(stream.labels.as_ref());
        self.stream_index.add(stream)
    }

    fn line_index_bytes(&self) -> usize {
        self.line_indexes.iter().map(|index| index.memory_bytes()).sum()
    }

    fn is_last_index_part(&self) -> bool {
        self.index_parts + 1 >= MAX_INDEX_PARTS
    }

    /// Writes the line indexes out if they have used up their memory. Must be called between two row groups.
    fn flush_full_index_part(&mut self) -> Result<()> {
        if self.rows == 0 || self.is_last_index_part() || self.line_index_bytes() < self.index_part_bytes {
            return Ok(());
        }

        let empty = LINE_INDEXES.iter().map(|kind| kind.new_builder()).collect();
        let full = std::mem::replace(&mut self.line_indexes, empty);
        self.index_parts += 1;
        self.output.write_line_indexes(full, multipart)
    }

    fn flush_line_page(&mut self) -> Result<()> {
        if self.lines.is_empty() {
            return Ok(());
        }

        self.masks.fill(self.lines.data(), self.lines.lengths());
        let mut page = PageText {
            lines: self.lines.data(),
            lengths: self.lines.lengths(),
            masks: &self.masks,
            word_starts: None,
            metadata: self.page_metadata.as_bytes(),
        };
        // What the lines of a template have in common is derived from one of them.
        let templates = self.derived.add_lines(&page);
        page.word_starts = templates.as_ref().map(|templates| templates.word_starts);
        for index in &mut self.line_indexes {
            index.add_page(&page);
        }
        self.columns.add_fields(&page, templates.as_ref());

        self.page_metadata.clear();
        self.fixed.flush_metadata(&mut self.compressor)?;
        self.lines.finish_page()
    }

    fn flush_row_group(&mut self) -> Result<()> {
        if self.rows_in_group == 0 {
            return Ok(());
        }
        self.flush_line_page()?;

        // The budget for value columns is a percentage of this size. An eighth is added to compensate for strong
        // compression, which would otherwise shrink the budget and cost some fields their column.
        let data_bytes = match self.compression {
            Compression::Fast => self.data_bytes(),
            Compression::Strong => self.data_bytes() * 9 / 8,
        };

        let start = self.output.position;
        let line_bytes = self.lines.buffered_bytes() as u64;
        let chunks = self.fixed.finish_row_group(
            self.lines.take_chunk(),
            self.output.position,
            &mut self.compressor,
        )?;
        self.output.write_all(&chunks.bytes)?;
        let group = RowGroupMeta { num_rows: self.rows_in_group as u64, chunks: chunks.metadata };

        let offset = self.output.position - group.line_offset();
        let value_chunks = self.columns.finish_row_group(data_bytes, offset, &mut self.compressor)?;

        let lines = group.line_offset()..group.line_offset() + line_bytes;
        let written =
            WrittenRowGroup { bytes: start..self.output.position + value_chunks.len() as u64, lines };
        let derived_pages = self.derived.finish_row_group(&written, &mut self.compressor)?;
        self.write_columns(&group, &[value_chunks, derived_pages].concat())?;

        self.row_groups.push(group);
        self.rows_in_group = 0;
        Ok(())
    }
}

#[inline]
fn check_limit(what: &'static str, value: u64, limit: u64) -> Result<()> {
    if value > limit {
        return Err(Error::TooLarge { what, value, limit });
    }
    Ok(())
}
