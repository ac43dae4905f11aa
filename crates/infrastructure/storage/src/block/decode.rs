//! Column page decoders. Each caches its current page, so reading rows in order decodes a page only once.
//!
//! A timestamp is stored in two columns: `timestamp` has the microseconds, and the dictionary-encoded `nanos`
//! has the remaining 0 to 999 nanoseconds.

mod metadata;

use std::ops::Range;

use skald_model::Timestamp;

use metadata::MetadataReader;

use super::delta;
use super::error::{Result, corrupt};
use super::fetched::FetchedBytes;
use super::format::{Encoding, MAX_ROW_BYTES, NANOS_PER_MICRO};
use super::hybrid;
use super::meta::BlockMeta;
use super::page::{self, Decompressor, PageHeader};

/// Maximum bit width of `nanos` dictionary indices. The column has at most 1,000 distinct values.
const NANOS_BIT_WIDTH: usize = 10;
const MAX_NANOS_VALUES: usize = 1 << NANOS_BIT_WIDTH;
/// The lines that [`LinePage::row_at`] tries before it resorts to a binary search.
const LINEAR_SEARCH_ROWS: usize = 8;
/// The encoded length of a line usually takes at most this many bytes.
const TYPICAL_LENGTH_BYTES: usize = 2;

/// The decode buffers for scans of one block.
#[derive(Default)]
pub struct ScanBuffers {
    pub(crate) decompressor: Decompressor,
    pub(crate) lines: LinePage,
    pub(crate) timestamps: TimestampPage,
    pub(crate) metadata: MetadataReader,
    pub(crate) lengths: LineLengths,
}

impl ScanBuffers {
    /// Returns the memory of the decoded lines and metadata slots in bytes. The other buffers are small.
    pub fn memory_bytes(&self) -> usize {
        self.lines.buffer.capacity() + self.metadata.memory_bytes()
    }
}

/// The line lengths of one page.
#[derive(Default)]
pub(crate) struct LineLengths {
    buffer: Vec<u8>,
    decoded: Vec<i64>,
    lengths: Vec<u32>,
    first_row: u32,
}

impl LineLengths {
    /// Returns the byte range of the part of a line page that holds the line lengths. They precede the lines
    /// and are compressed in their own zstd block, so they can be decoded without the rest of the page.
    pub(crate) fn byte_range(meta: &BlockMeta, page: usize) -> Range<u64> {
        let bytes = meta.pages.line.byte_range(page);
        let rows = meta.pages.line.rows(page).len() as u64;
        let max_len = page::MAX_HEADER_BYTES + delta::max_encoded_lengths_size(rows);
        bytes.start..bytes.end.min(bytes.start + max_len)
    }

    /// Decodes the lengths of a page. The page checksum also covers the lines and cannot be verified.
    /// Instead, the lengths must sum to the uncompressed page size.
    pub(crate) fn load(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        page: usize,
        decompressor: &mut Decompressor,
    ) -> Result<()> {
        let rows = meta.pages.line.rows(page);
        let (header, body) = page::read_header(fetched.get(Self::byte_range(meta, page))?)?;
        check_header(&header, Encoding::DeltaLengthByteArray, Some(rows.len()))?;

        let max_len =
            header.uncompressed_size.min(delta::max_encoded_lengths_size(rows.len() as u64) as usize);
        self.buffer.clear();
        decompressor.start_frame(body)?.fill(&mut self.buffer, max_len)?;

        self.decoded.clear();
        let lengths_size = delta::decode(&self.buffer, rows.len(), &mut self.decoded)?;
        self.lengths.clear();
        self.lengths.extend(self.decoded.iter().map(|length| *length as u32));

        let sum = self.decoded.iter().fold(lengths_size as i64, |sum, length| sum.saturating_add(*length));
        if self.decoded.len() != rows.len()
            || !are_valid_lengths(&self.decoded)
            || sum != header.uncompressed_size as i64
        {
            return Err(corrupt("line page", "line lengths do not match the page size"));
        }
        self.first_row = rows.start;
        Ok(())
    }

    /// Returns the lengths of `rows`, which must be in the loaded page.
    pub(crate) fn get(&self, rows: &Range<u32>) -> &[u32] {
        &self.lengths[(rows.start - self.first_row) as usize..(rows.end - self.first_row) as usize]
    }
}

/// A decompressed page of the `line` column.
#[derive(Default)]
pub(crate) struct LinePage {
    buffer: Vec<u8>,
    lengths: Vec<i64>,
    data_start: usize,
    first_row: u32,
    /// Start offset of each line in the data, followed by the total length.
    offsets: Vec<u32>,
}

impl LinePage {
    /// Decompresses a page, at least up to the row `end`.
    pub(crate) fn load(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        page: usize,
        end: u32,
        decompressor: &mut Decompressor,
    ) -> Result<()> {
        let rows = meta.pages.line.rows(page);
        let (header, body) = page::read(fetched.get(meta.pages.line.byte_range(page))?)?;
        check_header(&header, Encoding::DeltaLengthByteArray, Some(rows.len()))?;
        self.first_row = rows.start;

        // Decompressing only a prefix costs an extra copy, which pays off only if it skips a third of the rows.
        let needed_rows = (rows.start..end).len();
        if 3 * needed_rows > 2 * rows.len() {
            decompressor.decompress(body, header.uncompressed_size, &mut self.buffer)?;
            return self.decode_lengths(rows.len(), header.uncompressed_size);
        }

        // The page starts with the line lengths, whose encoded size is unknown. Reading too far could decompress lines
        // needlessly, so try the typical size first, and the maximum size if that proves too short.
        let mut frame = decompressor.start_frame(body)?;
        self.buffer.clear();
        frame.fill(&mut self.buffer, TYPICAL_LENGTH_BYTES * rows.len())?;
        if self.decode_lengths(rows.len(), header.uncompressed_size).is_err() {
            frame.fill(&mut self.buffer, delta::max_encoded_lengths_size(rows.len() as u64) as usize)?;
            self.decode_lengths(rows.len(), header.uncompressed_size)?;
        }

        let needed_bytes = self.data_start + self.offsets[needed_rows] as usize;
        frame.fill(&mut self.buffer, needed_bytes)?;
        if self.buffer.len() < needed_bytes {
            return Err(corrupt("line page", "truncated"));
        }
        Ok(())
    }

    /// Decodes the lengths at the start of the buffer, which must add up to a page of `page_bytes`.
    fn decode_lengths(&mut self, rows: usize, page_bytes: usize) -> Result<()> {
        self.lengths.clear();
        self.data_start = delta::decode(&self.buffer, rows, &mut self.lengths)?;
        prefix_sums(&self.lengths, 0, &mut self.offsets);

        let sum = self.offsets.last().map_or(0, |e| *e as usize);
        if self.lengths.len() != rows
            || !are_valid_lengths(&self.lengths)
            || self.data_start + sum != page_bytes
        {
            return Err(corrupt("line page", "line lengths do not match the page size"));
        }
        Ok(())
    }

    /// Returns the packed lengths and the lines, as far as they are decompressed.
    pub(crate) fn body(&self) -> &[u8] {
        &self.buffer
    }

    /// Returns the concatenated lines of the page.
    pub(crate) fn data(&self) -> &[u8] {
        &self.buffer[self.data_start..]
    }

    /// Returns the range of [`LinePage::data`] that contains the lines of `rows`.
    pub(crate) fn data_range(&self, rows: &Range<u32>) -> Range<usize> {
        let start = self.offsets[(rows.start - self.first_row) as usize];
        let end = self.offsets[(rows.end - self.first_row) as usize];
        start as usize..end as usize
    }

    pub(crate) fn line(&self, row: u32) -> &[u8] {
        &self.data()[self.data_range(&(row..row + 1))]
    }

    /// Returns the row whose line contains data byte `offset`, searching from row `from`.
    #[inline]
    pub(crate) fn row_at(&self, offset: usize, from: u32) -> u32 {
        let first = (from - self.first_row) as usize;
        let ends = &self.offsets[first + 1..];

        // The next match is often close, so try a linear search first.
        let mut skipped =
            ends.iter().take(LINEAR_SEARCH_ROWS).take_while(|end| **end as usize <= offset).count();
        if skipped == LINEAR_SEARCH_ROWS {
            skipped += ends[LINEAR_SEARCH_ROWS..].partition_point(|end| *end as usize <= offset);
        }
        from + skipped as u32
    }
}

fn are_valid_lengths(lengths: &[i64]) -> bool {
    lengths.iter().all(|length| (0..=MAX_ROW_BYTES as i64).contains(length))
}

/// Replaces `offsets` with the start offsets of consecutive strings with `lengths`, the first of which is at
/// `start`, followed by the end offset of the last.
fn prefix_sums(lengths: &[i64], start: u32, offsets: &mut Vec<u32>) {
    let mut end = start;
    offsets.clear();
    offsets.push(start);
    offsets.extend(lengths.iter().map(|length| {
        end = end.wrapping_add(*length as u32);
        end
    }));
}

/// The decoded timestamps of one page: `timestamp` and `nanos` combined.
pub(crate) struct TimestampPage {
    is_loaded: bool,
    rows: Range<u32>,
    values: Vec<i64>,
    nanos_indices: Vec<u32>,
    dictionary: [i64; MAX_NANOS_VALUES],
    /// The file range from which `dictionary` was decoded. Empty if none is loaded.
    dictionary_range: Range<u64>,
    /// The body of the page that was read last.
    body: Vec<u8>,
}

impl Default for TimestampPage {
    fn default() -> Self {
        Self {
            is_loaded: false,
            rows: 0..0,
            values: vec![],
            nanos_indices: vec![],
            dictionary: [0; MAX_NANOS_VALUES],
            dictionary_range: 0..0,
            body: vec![],
        }
    }
}

impl TimestampPage {
    /// Returns `true` if `row` is in the cached page.
    pub(crate) fn contains(&self, row: u32) -> bool {
        self.is_loaded && self.rows.contains(&row)
    }

    /// Returns the timestamp of `row`, decoding its page if necessary.
    #[inline]
    pub(crate) fn get(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        row: u32,
        decompressor: &mut Decompressor,
    ) -> Result<Timestamp> {
        if !self.contains(row) {
            self.load(meta, fetched, row, decompressor)?;
        }
        Ok(self.values[(row - self.rows.start) as usize])
    }

    /// Returns the timestamps of `rows`, up to the end of the page that contains `rows.start`.
    pub(crate) fn slice(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        rows: &Range<u32>,
        decompressor: &mut Decompressor,
    ) -> Result<&[i64]> {
        self.get(meta, fetched, rows.start, decompressor)?;
        let start = rows.start - self.rows.start;
        let end = rows.end.min(self.rows.end) - self.rows.start;
        Ok(&self.values[start as usize..end as usize])
    }

    fn load(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        row: u32,
        decompressor: &mut Decompressor,
    ) -> Result<()> {
        let page = meta.pages.timestamp.page_for_row(row);
        self.is_loaded = false;
        self.rows = meta.pages.timestamp.rows(page);

        self.decode_micros(fetched.get(meta.pages.timestamp.byte_range(page))?, decompressor)?;
        let dictionary = &meta.row_group_for_row(row).nanos_dictionary;
        if self.dictionary_range != *dictionary {
            self.load_dictionary(fetched, dictionary, decompressor)?;
        }
        self.decode_nanos(fetched.get(meta.pages.nanos.byte_range(page))?, decompressor)?;
        if self.values.len() != self.rows.len() || self.nanos_indices.len() != self.rows.len() {
            return Err(corrupt("timestamp page", "too few values"));
        }

        for (value, index) in self.values.iter_mut().zip(&self.nanos_indices) {
            let nanos = self.dictionary[*index as usize % MAX_NANOS_VALUES];
            *value = value.wrapping_mul(NANOS_PER_MICRO).wrapping_add(nanos);
        }
        self.is_loaded = true;
        Ok(())
    }

    /// Decodes a page of the `timestamp` column into `values`.
    fn decode_micros(&mut self, page: &[u8], decompressor: &mut Decompressor) -> Result<()> {
        let header = decompressor.read_page(page, &mut self.body)?;
        check_header(&header, Encoding::DeltaBinaryPacked, Some(self.rows.len()))?;

        self.values.clear();
        delta::decode(&self.body, self.rows.len(), &mut self.values)?;
        Ok(())
    }

    /// Decodes a page of the `nanos` column into `nanos_indices`.
    fn decode_nanos(&mut self, page: &[u8], decompressor: &mut Decompressor) -> Result<()> {
        let header = decompressor.read_page(page, &mut self.body)?;
        check_header(&header, Encoding::RleDictionary, Some(self.rows.len()))?;
        let (width, body) = self.body.split_first().ok_or_else(|| corrupt("nanos page", "empty page"))?;
        if usize::from(*width) > NANOS_BIT_WIDTH {
            return Err(corrupt("nanos page", format!("invalid bit width {width}")));
        }

        self.nanos_indices.clear();
        hybrid::decode(body, u32::from(*width), self.rows.len(), &mut self.nanos_indices)
    }

    fn load_dictionary(
        &mut self,
        fetched: &FetchedBytes,
        range: &Range<u64>,
        decompressor: &mut Decompressor,
    ) -> Result<()> {
        self.dictionary_range = 0..0;
        let header = decompressor.read_page(fetched.get(range.clone())?, &mut self.body)?;
        let count = header.num_values;
        if !header.is_dictionary || count > MAX_NANOS_VALUES || self.body.len() != count * size_of::<i32>() {
            return Err(corrupt("nanos dictionary", "page size does not match the value count"));
        }

        self.dictionary = [0; MAX_NANOS_VALUES];
        for (slot, bytes) in self.dictionary.iter_mut().zip(self.body.as_chunks::<4>().0) {
            *slot = i64::from(i32::from_le_bytes(*bytes));
        }
        self.dictionary_range = range.clone();
        Ok(())
    }
}

fn check_header(header: &PageHeader, encoding: Encoding, values: Option<usize>) -> Result<()> {
    let PageHeader { is_dictionary, num_values, encoding: found, .. } = *header;
    if is_dictionary || found != encoding as i32 || values.is_some_and(|n| n != num_values) {
        let detail = format!(
            "expected {values:?} values in encoding {encoding:?}, got {num_values} in encoding {found}"
        );
        return Err(corrupt("page header", detail));
    }
    Ok(())
}
