//! Writes a block.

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
use super::footer::{self, WrittenRowGroup};
use super::format::{
    BLOCK_ROWS, KEY_COUNTS, KEY_FIELDS, KEY_ID_HEAD, KEY_ID_SLICES, KEY_METADATA, KEY_MINUTES, KEY_PUSHES,
    KEY_SETS, KEY_STREAMS, KEY_WORDS, MAGIC, ROW_BYTES, Section,
};
use super::line_index::{BuiltIdFilter, IdFilterBuilder, PageMasks, WordIndexBuilder};
use super::metadata_sets::MetadataSetsBuilder;
use super::minutes::MinuteIndexBuilder;
use super::page::Compressor;
use super::pushes::{PushList, PushesPlace};
use super::stream_index::{BuiltStream, MetadataSizes, StreamIndexBuilder};
use super::summary::{BlockSummary, LabelValues};

/// Bytes of memory for the place of a page, with its bounds.
const PAGE_BYTES: usize = 96;

/// A row group ends early at this many bytes of compressed lines, which bounds the writer's buffer.
pub(crate) const ROW_GROUP_LINE_BYTES: usize = 8 << 20;

/// Settings for writing a block.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BlockOptions {
    /// The zstd level. Levels below 1 save no time, 2 to 4 save no space; 6 saves 7 % and takes five times as long.
    pub zstd_level: i32,
    /// Raw bytes of a page of lines. Larger pages compress better, smaller ones make single rows cheaper to read.
    pub line_page_bytes: usize,
    /// Bits of the id filter for each key; 0 leaves the filter out. With fewer bits, more pages are read in vain.
    pub filter_bits_per_key: f64,
    /// True if the block gets a word index, which takes some hundredths of a percent of the lines.
    pub word_index: bool,
    /// Number of rows in a row group at most. It does not change the size of files; other engines read row groups in
    /// parallel.
    pub row_group_rows: usize,
    /// Number of rows in a page of every column but `line`. More rows make it slower to read single rows; fewer rows
    /// make the page index larger.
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

/// A block that is complete.
#[derive(Debug)]
pub struct FinishedBlock<W> {
    /// The destination that it was written to.
    pub output: W,
    /// The summary for the table log.
    pub summary: BlockSummary,
    /// The place of the list of pushes, if it has one.
    pub pushes: Option<PushesPlace>,
}

/// Writes one block. Streams come in the order of their labels, then of their ids, and the rows of each in the order of
/// time.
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
    filter: Option<IdFilterBuilder>,
    words: Option<WordIndexBuilder>,
    groups: Vec<WrittenRowGroup>,
    index: StreamIndexBuilder,
    label_values: LabelValues,
    stream: Option<OpenStream>,
    metadata_bytes: u64,
    metadata_sizes: MetadataSizes,
    sets: MetadataSetsBuilder,
    minutes: MinuteIndexBuilder,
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
struct OpenStream {
    labels: Labels,
    id: StreamId,
    /// The totals of the rows that were added so far.
    part: RowTotals,
    /// The totals at its end, if they are known and need not be counted.
    whole: Option<RowTotals>,
}

impl BlockWriter<Vec<u8>> {
    /// Creates a writer of a block in memory.
    pub fn new(options: &BlockOptions) -> Result<Self> {
        Self::to(Vec::new(), options)
    }

    /// The bytes that were written and not taken away.
    pub(crate) fn output(&self) -> &[u8] {
        &self.output.inner
    }

    /// Takes away the bytes that were written, for example to send them off. So a block may be larger than memory.
    pub fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output.inner)
    }
}

impl<W: Write> BlockWriter<W> {
    /// Creates a writer that writes the block to `output` as it grows.
    pub fn to(output: W, options: &BlockOptions) -> Result<Self> {
        let mut output = Checksummed { inner: output, crc: crc32fast::Hasher::new() };
        output.write_all(MAGIC)?;
        let filtered = options.filter_bits_per_key > 0.0;
        Ok(Self {
            output,
            position: MAGIC.len() as u64,
            compressor: Compressor::new(options.zstd_level)?,
            lines: LineColumn::new(options.line_page_bytes),
            fixed: FixedColumns::new(options.page_rows.max(1)),
            masks: PageMasks::default(),
            filter: filtered.then(|| IdFilterBuilder::new(options.filter_bits_per_key)),
            words: options.word_index.then(WordIndexBuilder::default),
            groups: vec![],
            index: StreamIndexBuilder::default(),
            label_values: LabelValues::default(),
            stream: None,
            metadata_bytes: 0,
            metadata_sizes: MetadataSizes::default(),
            sets: MetadataSetsBuilder::default(),
            minutes: MinuteIndexBuilder::default(),
            counts: None,
            fields: FieldsBuilder::default(),
            rows: 0,
            rows_in_group: 0,
            row_group_rows: options.row_group_rows.max(1),
            pushes: PushList::default(),
        })
    }

    /// Gives the block a list of pushes.
    pub fn set_pushes(&mut self, pushes: PushList) {
        self.pushes = pushes;
    }

    /// Gives the block the fields of its lines as columns. It must be called before the first row.
    pub fn find_fields(&mut self, options: FieldOptions) {
        self.fields.find(options);
    }

    /// Gives the block a count index. It must be called before the first row.
    pub fn count_rows(&mut self) {
        self.counts = Some(CountIndexBuilder::default());
    }

    /// Begins the next stream. It must come after the one before in the order of labels, then id.
    pub fn begin_stream(&mut self, labels: &Labels, id: StreamId) -> Result<()> {
        if let Some(open) = &self.stream
            && (&open.labels, open.id) >= (labels, id)
        {
            return Err(Error::Order(format!("stream {labels} after {}", open.labels)));
        }
        self.end_stream()?;
        self.fixed.begin_stream();
        self.minutes.begin_stream();
        if let Some(counts) = &mut self.counts {
            counts.begin_stream(labels);
        }
        self.stream =
            Some(OpenStream { labels: labels.clone(), id, part: RowTotals::default(), whole: None });
        Ok(())
    }

    /// Adds a row to the stream begun last. `line` must be UTF-8; times must not go back.
    pub fn row(&mut self, timestamp: Timestamp, line: &[u8], metadata: LabelsRef<'_>) -> Result<()> {
        self.row_hashed(timestamp, line, metadata, EntryHash::of(timestamp, line, metadata))
    }

    /// Adds a row whose hash is known.
    pub(crate) fn row_hashed(
        &mut self,
        timestamp: Timestamp,
        line: &[u8],
        metadata: LabelsRef<'_>,
        hash: EntryHash,
    ) -> Result<()> {
        let Some(stream) = &mut self.stream else {
            return Err(Error::Order("a row before the first stream".into()));
        };
        if timestamp < stream.part.max_ts {
            let (labels, last) = (&stream.labels, stream.part.max_ts);
            return Err(Error::Order(format!("time {timestamp} after {last} in {labels}")));
        }
        let bytes = line.len() + metadata.packed().len();
        if bytes > ROW_BYTES || self.rows >= BLOCK_ROWS {
            let (what, value, limit) = match bytes > ROW_BYTES {
                true => ("a row's length", bytes as u64, ROW_BYTES as u64),
                false => ("the number of rows", self.rows + 1, BLOCK_ROWS),
            };
            return Err(Error::TooLarge { what, value, limit });
        }
        stream.part.row(timestamp, line, metadata, hash);
        self.fixed.row(timestamp, &stream.labels, stream.id, metadata, &mut self.compressor)?;
        let is_repeated = self.sets.row(metadata);
        self.minutes.row(timestamp, line.len());
        if let Some(counts) = &mut self.counts {
            counts.row(timestamp, line.len(), metadata, is_repeated);
        }
        self.fields.row(line);
        self.metadata_bytes += metadata.packed().len() as u64;
        self.rows += 1;
        self.rows_in_group += 1;
        if !self.lines.has_room(line.len()) {
            self.flush_lines()?;
        }
        if let Some(filter) = &mut self.filter
            && (!is_repeated || self.lines.is_empty())
        {
            filter.add_metadata(metadata);
        }
        self.lines.push(line);
        let is_full =
            self.rows_in_group == self.row_group_rows || self.lines.buffered_bytes() >= ROW_GROUP_LINE_BYTES;
        if is_full { self.flush_group() } else { Ok(()) }
    }

    /// Bytes written so far, including the buffered lines of the current row group.
    pub fn bytes_written(&self) -> u64 {
        self.position + self.lines.buffered_bytes() as u64
    }

    /// Bytes of memory, about, that the writer keeps until the end of the block: line index, stream index, the places
    /// of pages, and the columns of the current row group. The line index counts twice, because it is put together at
    /// the end.
    pub fn memory_bytes(&self) -> usize {
        let filter = self.filter.as_ref().map_or(0, IdFilterBuilder::memory_bytes);
        let words = self.words.as_ref().map_or(0, WordIndexBuilder::memory_bytes);
        let pages = |g: &WrittenRowGroup| g.chunks.iter().map(|c| c.pages.len() * PAGE_BYTES).sum::<usize>();
        let (sets, minutes) = (self.sets.memory_bytes(), self.minutes.memory_bytes());
        let fields = self.fields.memory_bytes();
        let counts = self.counts.as_ref().map_or(0, CountIndexBuilder::memory_bytes);
        (filter + words + self.index.memory_bytes() + sets + minutes + fields) * 2
            + counts
            + self.groups.iter().map(pages).sum::<usize>()
            + self.fixed.memory_bytes()
    }

    /// Writes the remaining rows, the sections and the footer.
    pub fn finish(mut self) -> Result<FinishedBlock<W>> {
        self.end_stream()?;
        self.flush_group()?;
        let pushes = match self.pushes.is_empty() {
            true => None,
            false => Some(self.pushes.encode()?),
        };
        let pushes = pushes.map(|list| self.write_section(&list)).transpose()?;
        let fields =
            std::mem::take(&mut self.fields).finish(&self.groups, self.position, &mut self.compressor)?;
        if let Some(fields) = &fields {
            self.output.write_all(&fields.pages)?;
            self.position += fields.pages.len() as u64;
        }
        let ids = match self.filter.take().map(IdFilterBuilder::finish) {
            Some(BuiltIdFilter { slices, head }) => {
                Some((self.write_section(&slices)?, self.write_section(&head)?))
            }
            None => None,
        };
        let counts = self.counts.take().map(|counts| counts.finish(self.position, &mut self.compressor));
        let counts = counts.transpose()?.flatten().map(|index| self.write_section(&index)).transpose()?;
        let tail_offset = self.position;
        let (streams, totals) = self.index.finish(self.metadata_bytes)?;
        let mut places = Vec::new();
        let (output, position) = (&mut self.output, &mut self.position);
        // The sections are made one after the other, because those of a large block are large.
        let mut add = |key: &'static str, section: Vec<u8>| {
            places.push((key, Section::of(&section, *position)));
            *position += section.len() as u64;
            output.write_all(&section)
        };
        add(KEY_STREAMS, streams)?;
        if let Some(words) = self.words {
            add(KEY_WORDS, words.finish())?;
        }
        if let Some(sizes) = self.metadata_sizes.finish() {
            add(KEY_METADATA, sizes)?;
        }
        if let Some(sets) = self.sets.finish() {
            add(KEY_SETS, sets)?;
        }
        if let Some(minutes) = self.minutes.finish() {
            add(KEY_MINUTES, minutes)?;
        }
        let mut shown = Vec::new();
        if let Some(fields) = fields {
            add(KEY_FIELDS, fields.index)?;
            shown = fields.shown;
        }
        places.extend(
            ids.into_iter().flat_map(|(slices, head)| [(KEY_ID_SLICES, slices), (KEY_ID_HEAD, head)]),
        );
        places.extend(counts.map(|section| (KEY_COUNTS, section)));
        places.extend(pushes.map(|section| (KEY_PUSHES, section)));
        let mut footer = Vec::new();
        footer::write(&mut footer, self.position, &self.groups, &shown, &places);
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
            counts_bytes: counts.map_or(0, |section| section.length),
            id_head_bytes: ids.map_or(0, |(_, head)| head.length),
            id_slices_bytes: ids.map_or(0, |(slices, _)| slices.length),
            label_values: self.label_values.finish(),
            digest: totals.digest,
            fields: shown.into_iter().map(|field| field.name).collect(),
            crc32: Some(self.output.crc.finalize()),
            schema_order: true,
        };
        let place = |Section { offset, length, crc }| PushesPlace { offset, length, crc };
        Ok(FinishedBlock { output: self.output.inner, summary, pushes: pushes.map(place) })
    }

    fn write_section(&mut self, section: &[u8]) -> Result<Section> {
        self.output.write_all(section)?;
        let place = Section::of(section, self.position);
        self.position += place.length;
        Ok(place)
    }

    /// Adds the current stream to the indexes. A stream without rows leaves no trace.
    fn end_stream(&mut self) -> Result<()> {
        let Some(s) = self.stream.take().filter(|s| s.part.rows > 0) else { return Ok(()) };
        let part = s.whole.unwrap_or(s.part);
        if part.rows != s.part.rows {
            let (added, told, labels) = (s.part.rows, part.rows, s.labels);
            return Err(Error::Order(format!("{added} rows where {told} were expected of {labels}")));
        }
        self.label_values.add(s.labels.as_ref());
        self.metadata_sizes.add(part.metadata_bytes);
        self.index.add(BuiltStream {
            labels: s.labels,
            id: s.id,
            rows: part.rows,
            min_ts: part.min_ts,
            max_ts: part.max_ts,
            bytes: part.bytes,
            digest: part.digest,
        })
    }

    fn flush_lines(&mut self) -> Result<()> {
        if !self.lines.is_empty() && (self.filter.is_some() || self.words.is_some()) {
            let data = self.lines.data();
            self.masks.fill(data, self.lines.lengths());
            if let Some(filter) = &mut self.filter {
                filter.add_page(data, &self.masks);
            }
            if let Some(words) = &mut self.words {
                words.add_page(data, &self.masks);
            }
        }
        self.lines.finish_page(&mut self.compressor)
    }

    fn flush_group(&mut self) -> Result<()> {
        if self.rows_in_group == 0 {
            return Ok(());
        }
        self.flush_lines()?;
        let line_bytes = self.lines.buffered_bytes() as u64;
        let chunks = self.fixed.finish_group(&mut self.lines, self.position, &mut self.compressor)?;
        self.output.write_all(&chunks.bytes)?;
        self.position += chunks.bytes.len() as u64;
        let group = WrittenRowGroup { rows: self.rows_in_group as u64, chunks: chunks.written };
        let before = self.position - group.line_offset();
        let columns = self.fields.finish_group(line_bytes, before, &mut self.compressor)?;
        self.output.write_all(&columns)?;
        self.position += columns.len() as u64;
        self.sets.finish_group(&mut self.compressor)?;
        self.minutes.finish_group(&mut self.compressor)?;
        self.groups.push(group);
        self.rows_in_group = 0;
        Ok(())
    }
}
