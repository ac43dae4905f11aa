//! Encodes the fixed columns other than `line`, buffering them until the row group is complete.
//!
//! The *fixed* columns are those that every block has:
//!
//! * `timestamp`, in microseconds, and `nanos`, the remaining 0 to 999 nanoseconds.
//! * `stream_id` and `labels`, which have one dictionary entry per stream.
//! * The keys and the values of the `metadata` map.

use skald_model::{Labels, LabelsRef, StreamId, Timestamp};

use crate::block::delta;
use crate::block::error::Result;
use crate::block::footer::{Bounds, ChunkBounds, ColumnChunkMeta, PageLocation};
use crate::block::format::{Column, Encoding, NANOS_PER_MICRO};
use crate::block::hybrid;
use crate::block::page::{self, Compressor, PageType};

/// Min/max statistics of `labels` are truncated to this many bytes.
const STATISTICS_TRUNCATE_LEN: usize = 48;
const NOT_IN_DICTIONARY: u16 = u16::MAX;
/// Parquet's `PLAIN` encoding puts a `u32` length before each string.
const LENGTH_BYTES: usize = size_of::<u32>();
/// Repetition and definition levels are 0 or 1, and so take one bit.
const LEVEL_BITS: u32 = 1;

/// The encoded pages of a column chunk.
#[derive(Default)]
pub(super) struct ChunkBuffer {
    pub(super) bytes: Vec<u8>,
    pages: Vec<PageLocation>,
    bounds: Vec<Bounds>,
    pub(super) num_values: u64,
    uncompressed_size: u64,
}

impl ChunkBuffer {
    /// Appends a data page that starts at `first_row`.
    pub(super) fn add_page(
        &mut self,
        encoding: Encoding,
        values: usize,
        first_row: u64,
        raw_len: usize,
        body: &[u8],
    ) {
        let offset = self.bytes.len() as u64;
        let size = page::write(&mut self.bytes, PageType::Data, encoding, values, raw_len, body);
        self.pages.push(PageLocation { offset, size: size as u32, first_row });
        self.num_values += values as u64;
        self.uncompressed_size += (size - body.len() + raw_len) as u64;
    }
}

/// The encoded fixed columns of a row group.
pub(super) struct EncodedRowGroup {
    /// The concatenated column chunks.
    pub(super) bytes: Vec<u8>,
    /// Footer metadata of each chunk, in schema order.
    pub(super) metadata: Vec<ColumnChunkMeta>,
}

/// The `stream_id` and `labels` dictionaries of the current row group.
#[derive(Default)]
struct StreamDictionary {
    ids: Vec<i64>,
    /// Length-prefixed JSON objects (`PLAIN` encoding).
    labels: Vec<u8>,
    label_ends: Vec<usize>,
    /// The current stream is already in the dictionaries.
    has_current: bool,
    /// The RLE runs of the current page.
    runs: Vec<RleRun>,
}

/// Consecutive rows of one stream.
struct RleRun {
    /// The stream's dictionary index.
    index: u32,
    rows: u32,
}

impl StreamDictionary {
    /// Adds a row of the current stream.
    #[inline]
    fn add_row(&mut self, labels: &Labels, id: StreamId) {
        if !self.has_current {
            self.add_stream(labels, id);
        }

        let index = self.ids.len() as u32 - 1;
        match self.runs.last_mut() {
            Some(run) if run.index == index => run.rows += 1,
            _ => self.runs.push(RleRun { index, rows: 1 }),
        }
    }

    fn add_stream(&mut self, labels: &Labels, id: StreamId) {
        self.has_current = true;
        self.ids.push(id.0 as i64);

        let start = self.labels.len();
        self.labels.extend_from_slice(&[0; LENGTH_BYTES]);
        write_json(labels, &mut self.labels);
        let len = (self.labels.len() - start - LENGTH_BYTES) as u32;
        self.labels[start..start + LENGTH_BYTES].copy_from_slice(&len.to_le_bytes());
        self.label_ends.push(self.labels.len());
    }

    /// Returns the labels at dictionary index `i`, without their 4-byte length.
    fn json(&self, i: u32) -> &[u8] {
        let i = i as usize;
        let start = if i == 0 { 0 } else { self.label_ends[i - 1] };
        &self.labels[start + LENGTH_BYTES..self.label_ends[i]]
    }
}

/// Buffers the current row group's fixed columns other than `line`.
pub(super) struct FixedColumns {
    page_rows: usize,
    timestamps: Vec<i64>,
    nanos_indices: Vec<u32>,
    /// The dictionary index of each `nanos` value (0 to 999), or [`NOT_IN_DICTIONARY`].
    nanos_index_by_value: [u16; NANOS_PER_MICRO as usize],
    nanos_dictionary: Vec<i32>,
    streams: StreamDictionary,
    metadata: MetadataPage,
    rows: u64,
    /// Indexed by [`Column`]. The element for `line` is unused.
    chunks: [ChunkBuffer; Column::ALL.len()],
    scratch: Vec<u8>,
}

impl FixedColumns {
    pub(super) fn new(page_rows: usize) -> Self {
        Self {
            page_rows,
            timestamps: Vec::with_capacity(page_rows),
            nanos_indices: Vec::with_capacity(page_rows),
            nanos_index_by_value: [NOT_IN_DICTIONARY; NANOS_PER_MICRO as usize],
            nanos_dictionary: vec![],
            streams: StreamDictionary::default(),
            metadata: MetadataPage::default(),
            rows: 0,
            chunks: Default::default(),
            scratch: vec![],
        }
    }

    /// Returns the approximate memory use in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.chunks.iter().map(|c| c.bytes.capacity()).sum::<usize>()
            + self.streams.labels.capacity()
            + self.streams.ids.capacity() * (size_of::<i64>() + size_of::<usize>())
            + self.metadata.data_bytes()
    }

    /// Marks the next row as the start of a new stream.
    pub(super) fn begin_stream(&mut self) {
        self.streams.has_current = false;
    }

    #[inline]
    pub(super) fn add_row(
        &mut self,
        timestamp: Timestamp,
        labels: &Labels,
        id: StreamId,
        metadata: LabelsRef<'_>,
        compressor: &mut Compressor,
    ) -> Result<()> {
        self.timestamps.push(timestamp.div_euclid(NANOS_PER_MICRO));
        let nanos = timestamp.rem_euclid(NANOS_PER_MICRO);
        let index = &mut self.nanos_index_by_value[nanos as usize];
        if *index == NOT_IN_DICTIONARY {
            *index = self.nanos_dictionary.len() as u16;
            self.nanos_dictionary.push(nanos as i32);
        }
        self.nanos_indices.push(u32::from(*index));

        self.streams.add_row(labels, id);
        self.metadata.add_row(metadata);
        self.rows += 1;

        if self.timestamps.len() == self.page_rows {
            self.flush_page(compressor)?;
        }
        Ok(())
    }

    fn flush_page(&mut self, compressor: &mut Compressor) -> Result<()> {
        let rows = self.timestamps.len();
        if rows == 0 {
            return Ok(());
        }

        let first_row = self.rows - rows as u64;
        self.write_timestamp_pages(first_row, rows, compressor)?;
        self.write_stream_pages(first_row, rows, compressor)?;

        self.timestamps.clear();
        self.nanos_indices.clear();
        self.streams.runs.clear();
        Ok(())
    }

    /// Encodes the current page of `timestamp` and `nanos`.
    fn write_timestamp_pages(
        &mut self,
        first_row: u64,
        rows: usize,
        compressor: &mut Compressor,
    ) -> Result<()> {
        let raw = &mut self.scratch;
        raw.clear();
        delta::encode(self.timestamps.iter().copied(), raw);
        let chunk = &mut self.chunks[Column::Timestamp as usize];
        chunk.add_page(Encoding::DeltaBinaryPacked, rows, first_row, raw.len(), compressor.compress(raw)?);
        chunk.bounds.push(int_bounds(self.timestamps.iter().copied()));

        let width = hybrid::bit_width(self.nanos_dictionary.len() as u32 - 1);
        raw.clear();
        raw.push(width as u8);
        hybrid::encode(&self.nanos_indices, width, raw);
        let chunk = &mut self.chunks[Column::Nanos as usize];
        chunk.add_page(Encoding::RleDictionary, rows, first_row, raw.len(), compressor.compress(raw)?);
        Ok(())
    }

    /// Encodes the current page of `stream_id` and `labels`, which have the same dictionary indices.
    fn write_stream_pages(&mut self, first_row: u64, rows: usize, compressor: &mut Compressor) -> Result<()> {
        let streams = &self.streams;
        let width = hybrid::bit_width(streams.ids.len() as u32 - 1);
        let raw = &mut self.scratch;
        raw.clear();
        raw.push(width as u8);
        for run in &streams.runs {
            hybrid::encode_run(run.index, run.rows as usize, width, raw);
        }

        let chunk = &mut self.chunks[Column::StreamId as usize];
        chunk.add_page(Encoding::RleDictionary, rows, first_row, raw.len(), raw);
        chunk.bounds.push(int_bounds(streams.runs.iter().map(|run| streams.ids[run.index as usize])));

        let chunk = &mut self.chunks[Column::Labels as usize];
        chunk.add_page(Encoding::RleDictionary, rows, first_row, raw.len(), compressor.compress(raw)?);
        chunk.bounds.push(string_bounds(streams.runs.iter().map(|run| streams.json(run.index))));
        Ok(())
    }

    /// Returns the uncompressed size of the current metadata page.
    pub(super) fn metadata_page_bytes(&self) -> usize {
        self.metadata.data_bytes()
    }

    /// Returns the compressed size of the row group's finished metadata pages.
    pub(super) fn metadata_chunk_bytes(&self) -> usize {
        self.chunks[Column::MetadataKey as usize].bytes.len()
            + self.chunks[Column::MetadataValue as usize].bytes.len()
    }

    /// Finishes the metadata page. The writer aligns it with the line page, since the two are read together.
    pub(super) fn flush_metadata(&mut self, compressor: &mut Compressor) -> Result<()> {
        let rows = self.metadata.rows;
        if rows == 0 {
            return Ok(());
        }
        let first_row = self.rows - rows as u64;

        let page = &self.metadata;
        let num_values = page.num_values();
        for (column, strings) in [(Column::MetadataKey, &page.keys), (Column::MetadataValue, &page.values)] {
            self.scratch.clear();
            page.encode_levels(&mut self.scratch);
            delta::encode(strings.lengths.iter().map(|length| i64::from(*length)), &mut self.scratch);

            let compressed = compressor.compress_parts(&[&self.scratch, &strings.bytes])?;
            let raw_len = self.scratch.len() + strings.bytes.len();
            let chunk = &mut self.chunks[column as usize];
            chunk.add_page(Encoding::DeltaLengthByteArray, num_values, first_row, raw_len, compressed);
        }
        self.metadata.clear();
        Ok(())
    }

    /// Finishes the row group and returns its column chunks, to be written at file offset `position`.
    pub(super) fn finish_row_group(
        &mut self,
        lines: ChunkBuffer,
        position: u64,
        compressor: &mut Compressor,
    ) -> Result<EncodedRowGroup> {
        self.flush_page(compressor)?;

        let mut group = EncodedRowGroup { bytes: vec![], metadata: vec![] };
        let mut chunks = std::mem::take(&mut self.chunks);
        chunks[Column::Line as usize] = lines;
        for (column, chunk) in Column::ALL.into_iter().zip(chunks) {
            let start = group.bytes.len();
            let dictionary_size = self.write_dictionary(column, &mut group.bytes, compressor)?;
            let base = position + group.bytes.len() as u64;
            group.bytes.extend_from_slice(&chunk.bytes);

            let pages = chunk.pages.iter().map(|p| PageLocation { offset: base + p.offset, ..*p }).collect();
            group.metadata.push(ColumnChunkMeta {
                column,
                num_values: chunk.num_values,
                uncompressed_size: chunk.uncompressed_size + dictionary_size,
                compressed_size: (group.bytes.len() - start) as u64,
                dictionary_offset: column.has_dictionary().then_some(position + start as u64),
                pages,
                bounds: chunk_bounds(&chunk.bounds, column)
                    .map(|bounds| ChunkBounds { chunk: bounds, pages: chunk.bounds }),
            });
        }

        self.nanos_index_by_value = [NOT_IN_DICTIONARY; NANOS_PER_MICRO as usize];
        self.nanos_dictionary.clear();
        self.streams = StreamDictionary::default();
        self.rows = 0;
        Ok(group)
    }

    /// Appends the dictionary page of `column`, if it has one. Returns its uncompressed size.
    fn write_dictionary(&self, column: Column, out: &mut Vec<u8>, zstd: &mut Compressor) -> Result<u64> {
        let plain: Vec<u8>;
        let (raw, num_values): (&[u8], usize) = match column {
            Column::Nanos => {
                plain = self.nanos_dictionary.iter().flat_map(|v| v.to_le_bytes()).collect();
                (&plain, self.nanos_dictionary.len())
            }
            Column::StreamId => {
                plain = self.streams.ids.iter().flat_map(|v| v.to_le_bytes()).collect();
                (&plain, self.streams.ids.len())
            }
            Column::Labels => (&self.streams.labels, self.streams.ids.len()),
            _ => return Ok(0),
        };

        let body = if column.is_compressed() { zstd.compress(raw)? } else { raw };
        let size = page::write(out, PageType::Dictionary, Encoding::Plain, num_values, raw.len(), body);
        Ok((size - body.len() + raw.len()) as u64)
    }
}

fn int_bounds(values: impl Iterator<Item = i64> + Clone) -> Bounds {
    let min = values.clone().min().unwrap_or(0);
    let max = values.max().unwrap_or(0);
    Bounds { min: min.to_le_bytes().into(), max: max.to_le_bytes().into(), is_exact: true }
}

/// Returns min/max statistics for strings. Long bounds are truncated if their prefix is ASCII, which is the
/// common case. A truncated maximum is incremented to remain an upper bound.
fn string_bounds<'a>(values: impl Iterator<Item = &'a [u8]> + Clone) -> Bounds {
    let min = values.clone().min().unwrap_or_default();
    let max = values.max().unwrap_or_default();
    let mut bounds = Bounds { min: min.into(), max: max.into(), is_exact: true };

    if min.len() > STATISTICS_TRUNCATE_LEN && min[..STATISTICS_TRUNCATE_LEN].is_ascii() {
        bounds.min.truncate(STATISTICS_TRUNCATE_LEN);
        bounds.is_exact = false;
    }
    if max.len() > STATISTICS_TRUNCATE_LEN
        && max[..STATISTICS_TRUNCATE_LEN].is_ascii()
        && max[STATISTICS_TRUNCATE_LEN - 1] < b'~'
    {
        bounds.max.truncate(STATISTICS_TRUNCATE_LEN);
        bounds.max[STATISTICS_TRUNCATE_LEN - 1] += 1;
        bounds.is_exact = false;
    }
    bounds
}

/// Merges page statistics into column chunk statistics.
fn chunk_bounds(pages: &[Bounds], column: Column) -> Option<Bounds> {
    if column == Column::Labels {
        let min = pages.iter().map(|b| &b.min).min()?.clone();
        let max = pages.iter().map(|b| &b.max).max()?.clone();
        return Some(Bounds { min, max, is_exact: pages.iter().all(|b| b.is_exact) });
    }

    let min = pages.iter().map(Bounds::min_i64).min()?;
    let max = pages.iter().map(Bounds::max_i64).max()?;
    Some(Bounds { min: min.to_le_bytes().into(), max: max.to_le_bytes().into(), is_exact: true })
}

/// Appends the labels as a JSON object.
fn write_json(labels: &Labels, out: &mut Vec<u8>) {
    out.push(b'{');
    for (i, (name, value)) in labels.as_ref().iter_bytes().enumerate() {
        if i > 0 {
            out.push(b',');
        }
        write_json_string(name, out);
        out.push(b':');
        write_json_string(value, out);
    }
    out.push(b'}');
}

fn write_json_string(value: &[u8], out: &mut Vec<u8>) {
    // `fold` does not short-circuit like `any`, so the compiler can vectorize it.
    let needs_escapes =
        value.iter().fold(false, |found, byte| found | (*byte < b' ') | (*byte == b'"') | (*byte == b'\\'));
    if needs_escapes {
        return serde_json::to_writer(out, &String::from_utf8_lossy(value))
            .expect("writing to a Vec cannot fail");
    }

    out.push(b'"');
    out.extend_from_slice(value);
    out.push(b'"');
}

/// The structured metadata of the current page.
#[derive(Default)]
struct MetadataPage {
    rows: usize,
    /// Empty until a row has metadata, as all are [`Levels::EMPTY_MAP`] until then.
    levels: Vec<Levels>,
    keys: StringBuffer,
    values: StringBuffer,
}

/// The Parquet levels of a value of the `metadata` map.
#[derive(Clone, Copy)]
struct Levels {
    repetition: u32,
    definition: u32,
}

impl Levels {
    const EMPTY_MAP: Self = Self { repetition: 0, definition: 0 };
    const FIRST_PAIR: Self = Self { repetition: 0, definition: 1 };
    const NEXT_PAIR: Self = Self { repetition: 1, definition: 1 };
}

#[derive(Default)]
struct StringBuffer {
    bytes: Vec<u8>,
    lengths: Vec<u32>,
}

impl StringBuffer {
    fn push(&mut self, value: &[u8]) {
        self.bytes.extend_from_slice(value);
        self.lengths.push(value.len() as u32);
    }
}

impl MetadataPage {
    #[inline]
    fn add_row(&mut self, metadata: LabelsRef<'_>) {
        if metadata.is_empty() {
            if !self.levels.is_empty() {
                self.levels.push(Levels::EMPTY_MAP);
            }
        } else {
            self.add_pairs(metadata);
        }
        self.rows += 1;
    }

    fn add_pairs(&mut self, metadata: LabelsRef<'_>) {
        if self.levels.is_empty() {
            self.levels.resize(self.rows, Levels::EMPTY_MAP);
        }

        let previous_len = self.levels.len();
        for (i, (key, value)) in metadata.iter_bytes().enumerate() {
            self.levels.push(if i == 0 { Levels::FIRST_PAIR } else { Levels::NEXT_PAIR });
            self.keys.push(key);
            self.values.push(value);
        }
        if self.levels.len() == previous_len {
            self.levels.push(Levels::EMPTY_MAP);
        }
    }

    fn data_bytes(&self) -> usize {
        self.keys.bytes.len() + self.values.bytes.len()
    }

    /// Returns the number of values of the page, in which an empty map counts as one.
    fn num_values(&self) -> usize {
        if self.levels.is_empty() { self.rows } else { self.levels.len() }
    }

    /// Appends the repetition levels, and then the definition levels.
    fn encode_levels(&self, out: &mut Vec<u8>) {
        if self.levels.is_empty() {
            // No row has metadata, so both kinds of levels are one run of zeros.
            for _ in 0..2 {
                hybrid::put_levels(out, |out| hybrid::encode_run(0, self.rows, LEVEL_BITS, out));
            }
        } else {
            let repetition: Vec<u32> = self.levels.iter().map(|levels| levels.repetition).collect();
            let definition: Vec<u32> = self.levels.iter().map(|levels| levels.definition).collect();
            hybrid::put_levels(out, |out| hybrid::encode(&repetition, LEVEL_BITS, out));
            hybrid::put_levels(out, |out| hybrid::encode(&definition, LEVEL_BITS, out));
        }
    }

    fn clear(&mut self) {
        self.rows = 0;
        self.levels.clear();
        for strings in [&mut self.keys, &mut self.values] {
            strings.bytes.clear();
            strings.lengths.clear();
        }
    }
}
