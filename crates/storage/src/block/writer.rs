//! Streaming block writer.

mod columns;
mod copy;
mod line;
mod totals;

use std::io::Write;

use skald_model::{EntryHash, Labels, LabelsRef, StreamId, Timestamp};

use columns::FixedColumns;
use line::LineColumn;
pub(crate) use totals::RowTotals;

use super::count_index::CountIndexBuilder;
use super::error::{Error, Result};
use super::fields::{FieldOptions, FieldsBuilder};
use super::footer::{self, RowGroupMeta};
use super::format::{
    KEY_COUNTS, KEY_FIELDS, KEY_ID_HEAD, KEY_ID_SLICES, KEY_METADATA_SETS, KEY_METADATA_SIZES, KEY_MINUTES,
    KEY_PUSHES, KEY_STREAMS, KEY_WORDS, MAGIC, MAX_BLOCK_ROWS, MAX_ROW_BYTES, Section,
};
use super::line_index::{BuiltIdFilter, IdFilterBuilder, PageMasks, WordIndexBuilder};
use super::metadata_sets::MetadataSetsBuilder;
use super::minutes::MinuteIndexBuilder;
use super::page::Compressor;
use super::pushes::{PushList, PushListLocation};
use super::stream_index::{BuiltStream, MetadataSizes, StreamIndexBuilder};
use super::summary::{BlockSummary, LabelValues};

/// Estimated memory for one page's location and statistics.
const PAGE_METADATA_BYTES: usize = 96;

/// A row group ends early at this many bytes of compressed lines, which bounds the writer's buffer.
pub(crate) const ROW_GROUP_LINE_BYTES: usize = 8 << 20;

/// Options for writing a block.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BlockOptions {
    /// The zstd level. Levels below 1 are no faster than 1, and 2 to 4 are no smaller. Level 6 saves 7% and
    /// takes five times as long.
    pub zstd_level: i32,
    /// Uncompressed size of a line page in bytes. Larger pages compress better; smaller pages make single
    /// rows cheaper to read.
    pub line_page_bytes: usize,
    /// ID filter bits per key, or 0 to omit the filter. Fewer bits cause more false positives.
    pub filter_bits_per_key: f64,
    /// Whether to build a word index, which takes a few hundredths of a percent of the line bytes.
    pub word_index: bool,
    /// Maximum rows per row group. It hardly affects file size, but other engines parallelize by row group.
    pub row_group_rows: usize,
    /// Rows per page in all fixed columns except `line`. More rows slow down single-row reads; fewer rows
    /// enlarge the page index.
    pub page_rows: usize,
}

impl Default for BlockOptions {
    fn default() -> Self {
        Self {
            zstd_level: 1,
            line_page_bytes: 256 << 10,
            filter_bits_per_key: 7.0,
            word_index: true,
            row_group_rows: 65_536,
            page_rows: 4096,
        }
    }
}

/// The output of [`BlockWriter::finish`].
#[derive(Debug)]
pub struct FinishedBlock<W> {
    /// The destination that the block was written to.
    pub output: W,
    /// The summary for the Delta log.
    pub summary: BlockSummary,
    /// Location of the push list, if the block has one.
    pub pushes: Option<PushListLocation>,
}

/// Writes one block. The input must be sorted by labels, then stream ID, then timestamp.
///
/// The writer buffers one compressed row group, the line index, and the labels and totals of each stream. Column chunks
/// are written in schema order, because Spark locates a row group by the offset of its first column.
pub struct BlockWriter<W: Write> {
    output: Checksummed<W>,
    position: u64,
    compressor: Compressor,
    lines: LineColumn,
    fixed: FixedColumns,
    masks: PageMasks,
    id_filter: Option<IdFilterBuilder>,
    word_index: Option<WordIndexBuilder>,
    row_groups: Vec<RowGroupMeta>,
    stream_index: StreamIndexBuilder,
    label_values: LabelValues,
    stream: Option<CurrentStream>,
    metadata_bytes: u64,
    metadata_sizes: MetadataSizes,
    metadata_sets: MetadataSetsBuilder,
    minute_index: MinuteIndexBuilder,
    counts: Option<CountIndexBuilder>,
    fields: FieldsBuilder,
    rows: u64,
    rows_in_group: usize,
    row_group_rows: usize,
    pushes: PushList,
}

/// A writer that computes the CRC-32 of everything written.
struct Checksummed<W> {
    inner: W,
    crc: crc32fast::Hasher,
}

impl<W: Write> Checksummed<W> {
    fn write_all(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.crc.update(bytes);
        self.inner.write_all(bytes)
    }
}

/// The stream to which rows are being added.
struct CurrentStream {
    labels: Labels,
    id: StreamId,
    /// Totals of the rows added so far.
    added: RowTotals,
    /// Final totals that the caller supplied. They take precedence over `added`.
    precomputed: Option<RowTotals>,
}

impl BlockWriter<Vec<u8>> {
    /// Creates a writer that buffers the block in memory.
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
    pub fn with_output(output: W, options: &BlockOptions) -> Result<Self> {
        let mut output = Checksummed { inner: output, crc: crc32fast::Hasher::new() };
        output.write_all(MAGIC)?;
        let has_id_filter = options.filter_bits_per_key > 0.0;
        Ok(Self {
            output,
            position: MAGIC.len() as u64,
            compressor: Compressor::new(options.zstd_level)?,
            lines: LineColumn::new(options.line_page_bytes),
            fixed: FixedColumns::new(options.page_rows.max(1)),
            masks: PageMasks::default(),
            id_filter: has_id_filter.then(|| IdFilterBuilder::new(options.filter_bits_per_key)),
            word_index: options.word_index.then(WordIndexBuilder::default),
            row_groups: vec![],
            stream_index: StreamIndexBuilder::default(),
            label_values: LabelValues::default(),
            stream: None,
            metadata_bytes: 0,
            metadata_sizes: MetadataSizes::default(),
            metadata_sets: MetadataSetsBuilder::default(),
            minute_index: MinuteIndexBuilder::default(),
            counts: None,
            fields: FieldsBuilder::default(),
            rows: 0,
            rows_in_group: 0,
            row_group_rows: options.row_group_rows.max(1),
            pushes: PushList::default(),
        })
    }

    /// Sets the block's push list.
    pub fn set_pushes(&mut self, pushes: PushList) {
        self.pushes = pushes;
    }

    /// Enables extracting fields from lines into columns. Must be called before the first row.
    pub fn enable_field_columns(&mut self, options: FieldOptions) {
        self.fields.enable(options);
    }

    /// Enables the count index. Must be called before the first row.
    pub fn enable_count_index(&mut self) {
        self.counts = Some(CountIndexBuilder::default());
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
        self.minute_index.begin_stream();
        if let Some(counts) = &mut self.counts {
            counts.begin_stream(labels);
        }
        self.stream = Some(CurrentStream {
            labels: labels.clone(),
            id,
            added: RowTotals::default(),
            precomputed: None,
        });
        Ok(())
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
        let Some(stream) = &mut self.stream else {
            return Err(Error::OutOfOrder("row before the first stream".into()));
        };
        if timestamp < stream.added.max_ts {
            let (labels, last) = (&stream.labels, stream.added.max_ts);
            return Err(Error::OutOfOrder(format!("timestamp {timestamp} after {last} in {labels}")));
        }
        let bytes = line.len() + metadata.packed().len();
        if bytes > MAX_ROW_BYTES || self.rows >= MAX_BLOCK_ROWS {
            let (what, value, limit) = if bytes > MAX_ROW_BYTES {
                ("row size", bytes as u64, MAX_ROW_BYTES as u64)
            } else {
                ("row count", self.rows + 1, MAX_BLOCK_ROWS)
            };
            return Err(Error::TooLarge { what, value, limit });
        }
        stream.added.add_row(timestamp, line, metadata, hash);
        self.fixed.add_row(timestamp, &stream.labels, stream.id, metadata, &mut self.compressor)?;
        let same_metadata = self.metadata_sets.add_row(metadata);
        self.minute_index.add_row(timestamp, line.len());
        if let Some(counts) = &mut self.counts {
            counts.add_row(timestamp, line.len(), metadata, same_metadata);
        }
        self.fields.add_row(line);
        self.metadata_bytes += metadata.packed().len() as u64;
        self.rows += 1;
        self.rows_in_group += 1;
        if !self.lines.has_capacity(line.len()) {
            self.flush_line_page()?;
        }
        if let Some(id_filter) = &mut self.id_filter
            && (!same_metadata || self.lines.is_empty())
        {
            id_filter.add_metadata(metadata);
        }
        self.lines.push(line);
        let is_full =
            self.rows_in_group == self.row_group_rows || self.lines.buffered_bytes() >= ROW_GROUP_LINE_BYTES;
        if is_full { self.flush_row_group() } else { Ok(()) }
    }

    /// Returns the bytes written so far, including the buffered lines of the current row group.
    pub fn bytes_written(&self) -> u64 {
        self.position + self.lines.buffered_bytes() as u64
    }

    /// Returns the approximate memory in bytes that is held until the block is finished: indexes, page
    /// locations and the fixed columns of the current row group. Indexes count twice, because finishing them
    /// makes a copy.
    pub fn memory_bytes(&self) -> usize {
        let id_filter = self.id_filter.as_ref().map_or(0, IdFilterBuilder::memory_bytes);
        let word_index = self.word_index.as_ref().map_or(0, WordIndexBuilder::memory_bytes);
        let pages =
            |g: &RowGroupMeta| g.chunks.iter().map(|c| c.pages.len() * PAGE_METADATA_BYTES).sum::<usize>();
        let (metadata_sets, minute_index) =
            (self.metadata_sets.memory_bytes(), self.minute_index.memory_bytes());
        let fields = self.fields.memory_bytes();
        let counts = self.counts.as_ref().map_or(0, CountIndexBuilder::memory_bytes);
        (id_filter + word_index + self.stream_index.memory_bytes() + metadata_sets + minute_index + fields)
            * 2
            + counts
            + self.row_groups.iter().map(pages).sum::<usize>()
            + self.fixed.memory_bytes()
    }

    /// Writes the remaining rows, the sections and the footer.
    pub fn finish(mut self) -> Result<FinishedBlock<W>> {
        self.end_stream()?;
        self.flush_row_group()?;
        let pushes = if self.pushes.is_empty() { None } else { Some(self.pushes.encode()?) };
        let pushes = pushes.map(|list| self.write_section(&list)).transpose()?;
        let fields =
            std::mem::take(&mut self.fields).finish(&self.row_groups, self.position, &mut self.compressor)?;
        if let Some(fields) = &fields {
            self.output.write_all(&fields.null_pages)?;
            self.position += fields.null_pages.len() as u64;
        }
        let ids = match self.id_filter.take().map(IdFilterBuilder::finish) {
            Some(BuiltIdFilter { slices, header }) => {
                Some((self.write_section(&slices)?, self.write_section(&header)?))
            }
            None => None,
        };
        let counts = self.counts.take().map(|counts| counts.finish(self.position, &mut self.compressor));
        let counts = counts.transpose()?.flatten().map(|index| self.write_section(&index)).transpose()?;
        let tail_offset = self.position;
        let (streams, totals) = self.stream_index.finish(self.metadata_bytes)?;
        let mut sections = Vec::new();
        let (output, position) = (&mut self.output, &mut self.position);
        // Build and write the sections one at a time to limit peak memory.
        let mut append_section = |key: &'static str, section: Vec<u8>| {
            sections.push((key, Section::new(&section, *position)));
            *position += section.len() as u64;
            output.write_all(&section)
        };
        append_section(KEY_STREAMS, streams)?;
        if let Some(word_index) = self.word_index {
            append_section(KEY_WORDS, word_index.finish())?;
        }
        if let Some(sizes) = self.metadata_sizes.finish() {
            append_section(KEY_METADATA_SIZES, sizes)?;
        }
        if let Some(metadata_sets) = self.metadata_sets.finish() {
            append_section(KEY_METADATA_SETS, metadata_sets)?;
        }
        if let Some(minute_index) = self.minute_index.finish() {
            append_section(KEY_MINUTES, minute_index)?;
        }
        let mut exposed = Vec::new();
        if let Some(fields) = fields {
            append_section(KEY_FIELDS, fields.index)?;
            exposed = fields.exposed;
        }
        sections.extend(
            ids.into_iter().flat_map(|(slices, header)| [(KEY_ID_SLICES, slices), (KEY_ID_HEAD, header)]),
        );
        sections.extend(counts.map(|section| (KEY_COUNTS, section)));
        sections.extend(pushes.map(|section| (KEY_PUSHES, section)));
        let mut footer = Vec::new();
        footer::write(&mut footer, self.position, &self.row_groups, &exposed, &sections);
        self.output.write_all(&footer)?;
        let summary = BlockSummary {
            rows: totals.rows,
            raw_bytes: totals.raw_bytes,
            metadata_bytes: totals.metadata_bytes,
            streams: totals.streams,
            min_ts: totals.min_ts,
            max_ts: totals.max_ts,
            file_size: self.position + footer.len() as u64,
            tail_offset,
            count_index_bytes: counts.map_or(0, |section| section.length),
            id_filter_header_bytes: ids.map_or(0, |(_, header)| header.length),
            id_filter_slices_bytes: ids.map_or(0, |(slices, _)| slices.length),
            label_values: self.label_values.finish(),
            digest: totals.digest,
            fields: exposed.into_iter().map(|field| field.name).collect(),
            crc32: Some(self.output.crc.finalize()),
            schema_order: true,
        };
        let to_location = |Section { offset, length, crc }| PushListLocation { offset, length, crc };
        Ok(FinishedBlock { output: self.output.inner, summary, pushes: pushes.map(to_location) })
    }

    fn write_section(&mut self, section: &[u8]) -> Result<Section> {
        self.output.write_all(section)?;
        let location = Section::new(section, self.position);
        self.position += location.length;
        Ok(location)
    }

    /// Adds the current stream to the indexes, unless it is empty.
    fn end_stream(&mut self) -> Result<()> {
        let Some(stream) = self.stream.take().filter(|stream| stream.added.rows > 0) else { return Ok(()) };
        let totals = stream.precomputed.unwrap_or(stream.added);
        if totals.rows != stream.added.rows {
            let (added, expected, labels) = (stream.added.rows, totals.rows, stream.labels);
            return Err(Error::OutOfOrder(format!("expected {expected} rows for {labels}, got {added}")));
        }
        self.label_values.add(stream.labels.as_ref());
        self.metadata_sizes.add(totals.metadata_bytes);
        self.stream_index.add(BuiltStream {
            labels: stream.labels,
            id: stream.id,
            rows: totals.rows,
            min_ts: totals.min_ts,
            max_ts: totals.max_ts,
            bytes: totals.bytes,
            digest: totals.digest,
        })
    }

    fn flush_line_page(&mut self) -> Result<()> {
        if !self.lines.is_empty() && (self.id_filter.is_some() || self.word_index.is_some()) {
            let data = self.lines.data();
            self.masks.fill(data, self.lines.lengths());
            if let Some(id_filter) = &mut self.id_filter {
                id_filter.add_page(data, &self.masks);
            }
            if let Some(word_index) = &mut self.word_index {
                word_index.add_page(data, &self.masks);
            }
        }
        self.lines.finish_page(&mut self.compressor)
    }

    fn flush_row_group(&mut self) -> Result<()> {
        if self.rows_in_group == 0 {
            return Ok(());
        }
        self.flush_line_page()?;
        let line_bytes = self.lines.buffered_bytes() as u64;
        let chunks = self.fixed.finish_row_group(&mut self.lines, self.position, &mut self.compressor)?;
        self.output.write_all(&chunks.bytes)?;
        self.position += chunks.bytes.len() as u64;
        let group = RowGroupMeta { num_rows: self.rows_in_group as u64, chunks: chunks.metadata };
        let fields_offset = self.position - group.line_offset();
        let columns = self.fields.finish_row_group(line_bytes, fields_offset, &mut self.compressor)?;
        self.output.write_all(&columns)?;
        self.position += columns.len() as u64;
        self.metadata_sets.finish_group(&mut self.compressor)?;
        self.minute_index.finish_group(&mut self.compressor)?;
        self.row_groups.push(group);
        self.rows_in_group = 0;
        Ok(())
    }
}
