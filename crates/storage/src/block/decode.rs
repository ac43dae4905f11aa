//! Column page decoders. Each caches its current page, so reading rows in order decodes a page only once.
//!
//! A timestamp is stored in two columns: `timestamp` has the microseconds, and the dictionary-encoded `nanos`
//! has the remaining 0 to 999 nanoseconds. Structured metadata is a Parquet map. It is decoded into the
//! *packed* encoding of labels, in which each name and value is prefixed with its length as a varint.

use std::ops::Range;

use skald_model::labels::pack_pair_bytes;
use skald_model::{LabelsRef, Timestamp};

use super::delta;
use super::error::{Result, corrupt};
use super::fetched::FetchedBytes;
use super::format::Encoding;
use super::hybrid;
use super::meta::BlockMeta;
use super::page::{self, Decompressor, PageHeader};

/// Maximum bit width of `nanos` dictionary indices. The column has at most 1,000 distinct values.
const NANOS_BIT_WIDTH: usize = 10;

/// The decode buffers for scans of one block.
#[derive(Default)]
pub struct ScanBuffers {
    pub(crate) decompressor: Decompressor,
    pub(crate) lines: LinePage,
    pub(crate) timestamps: TimestampPage,
    pub(crate) metadata: MetadataPage,
    pub(crate) lengths: LineLengths,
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
        let (bytes, rows) = (meta.pages.line.byte_range(page), meta.pages.line.rows(page).len() as u64);
        bytes.start
            ..bytes.end.min(bytes.start + page::MAX_HEADER_BYTES + delta::max_encoded_lengths_size(rows))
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
        decompressor.decompress_prefix(body, max_len, &mut self.buffer)?;
        self.decoded.clear();
        let lengths_size = delta::decode(&self.buffer, rows.len(), &mut self.decoded)?;
        self.lengths.clear();
        self.lengths.extend(self.decoded.iter().map(|length| *length as u32));
        let sum = self.decoded.iter().fold(lengths_size as i64, |sum, length| sum.saturating_add(*length));
        let is_valid = |length: &i64| (0..=1 << 30).contains(length);
        if self.decoded.len() != rows.len()
            || !self.decoded.iter().all(is_valid)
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
    pub(crate) fn load(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        page: usize,
        decompressor: &mut Decompressor,
    ) -> Result<()> {
        let rows = meta.pages.line.rows(page);
        let (header, body) = page::read(fetched.get(meta.pages.line.byte_range(page))?)?;
        let n = (rows.end - rows.start) as usize;
        check_header(&header, Encoding::DeltaLengthByteArray, Some(n))?;
        decompressor.decompress(body, header.uncompressed_size, &mut self.buffer)?;
        self.lengths.clear();
        self.data_start = delta::decode(&self.buffer, n, &mut self.lengths)?;
        self.first_row = rows.start;
        prefix_sums(&self.lengths, 0, &mut self.offsets);
        let sum = self.offsets.last().map_or(0, |e| *e as usize);
        if self.lengths.len() != n
            || self.lengths.iter().any(|l| *l < 0 || *l > 1 << 30)
            || self.data_start + sum != self.buffer.len()
        {
            return Err(corrupt("line page", "line lengths do not match the page size"));
        }
        Ok(())
    }

    /// Returns the concatenated lines of the page.
    pub(crate) fn data(&self) -> &[u8] {
        &self.buffer[self.data_start..]
    }

    /// Returns the range of [`LinePage::data`] that contains the lines of `rows`.
    pub(crate) fn data_range(&self, rows: &Range<u32>) -> Range<usize> {
        let end = |row: u32| self.offsets[(row - self.first_row) as usize] as usize;
        end(rows.start)..end(rows.end)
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
        let near = ends.iter().take(8).take_while(|e| **e as usize <= offset).count();
        let i = if near < 8 { near } else { 8 + ends[8..].partition_point(|e| *e as usize <= offset) };
        from + i as u32
    }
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
    dictionary: [i64; 1 << NANOS_BIT_WIDTH],
    dictionary_range: Range<u64>,
}

impl Default for TimestampPage {
    fn default() -> Self {
        Self {
            is_loaded: false,
            rows: 0..0,
            values: vec![],
            nanos_indices: vec![],
            dictionary: [0; 1 << NANOS_BIT_WIDTH],
            dictionary_range: 0..0,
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
    pub(crate) fn get(&mut self, meta: &BlockMeta, fetched: &FetchedBytes, row: u32) -> Result<Timestamp> {
        if !self.contains(row) {
            self.load(meta, fetched, row)?;
        }
        Ok(self.values[(row - self.rows.start) as usize])
    }

    /// Returns the timestamps of `rows`, up to the end of the page that contains `rows.start`.
    pub(crate) fn slice(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        rows: &Range<u32>,
    ) -> Result<&[i64]> {
        self.get(meta, fetched, rows.start)?;
        let (start, end) = (rows.start - self.rows.start, rows.end.min(self.rows.end) - self.rows.start);
        Ok(&self.values[start as usize..end as usize])
    }

    fn load(&mut self, meta: &BlockMeta, fetched: &FetchedBytes, row: u32) -> Result<()> {
        let page = meta.pages.timestamp.page_for_row(row);
        self.is_loaded = false;
        self.rows = meta.pages.timestamp.rows(page);
        let n = self.rows.len();
        let (header, body) = page::read(fetched.get(meta.pages.timestamp.byte_range(page))?)?;
        check_header(&header, Encoding::DeltaBinaryPacked, Some(n))?;
        self.values.clear();
        delta::decode(body, n, &mut self.values)?;

        let dictionary = &meta.row_group_for_row(row).nanos_dictionary;
        if self.dictionary_range != *dictionary {
            self.load_dictionary(fetched, dictionary)?;
        }
        let (header, body) = page::read(fetched.get(meta.pages.nanos.byte_range(page))?)?;
        check_header(&header, Encoding::RleDictionary, Some(n))?;
        let (width, body) = body.split_first().ok_or_else(|| corrupt("nanos page", "empty page"))?;
        self.nanos_indices.clear();
        if usize::from(*width) > NANOS_BIT_WIDTH {
            return Err(corrupt("nanos page", format!("invalid bit width {width}")));
        }
        hybrid::decode(body, u32::from(*width), n, &mut self.nanos_indices)?;
        if self.values.len() != n || self.nanos_indices.len() != n {
            return Err(corrupt("timestamp page", "too few values"));
        }
        for (value, index) in self.values.iter_mut().zip(&self.nanos_indices) {
            let nanos = self.dictionary[*index as usize % (1 << NANOS_BIT_WIDTH)];
            *value = value.wrapping_mul(1000).wrapping_add(nanos);
        }
        self.is_loaded = true;
        Ok(())
    }

    fn load_dictionary(&mut self, fetched: &FetchedBytes, range: &Range<u64>) -> Result<()> {
        self.dictionary_range = 0..0;
        let (header, body) = page::read(fetched.get(range.clone())?)?;
        let count = header.num_values;
        if !header.is_dictionary || count > 1 << NANOS_BIT_WIDTH || body.len() != count * 4 {
            return Err(corrupt("nanos dictionary", "page size does not match the value count"));
        }
        self.dictionary = [0; 1 << NANOS_BIT_WIDTH];
        for (slot, v) in self.dictionary.iter_mut().zip(body.as_chunks::<4>().0) {
            *slot = i64::from(i32::from_le_bytes(*v));
        }
        self.dictionary_range = range.clone();
        Ok(())
    }
}

/// The decoded structured metadata of one page.
#[derive(Default)]
pub(crate) struct MetadataPage {
    is_loaded: bool,
    rows: Range<u32>,
    /// The index of each row's first pair, followed by the number of pairs.
    first_pairs: Vec<u32>,
    /// The row that was assembled last, and its packed label set.
    assembled: (Option<u32>, Vec<u8>),
    /// The decompressed key page and value page.
    buffers: [Vec<u8>; 2],
    /// The repetition levels and the definition levels, which are the same in both pages.
    levels: [Vec<u32>; 2],
    /// The lengths of the keys or values that were decoded last.
    lengths: Vec<i64>,
    /// The offset of each key and each value in its buffer, followed by the buffer's length.
    offsets: [Vec<u32>; 2],
}

impl MetadataPage {
    /// Returns `true` if `row` is in the cached page.
    pub(crate) fn contains(&self, row: u32) -> bool {
        self.is_loaded && self.rows.contains(&row)
    }

    pub(crate) fn get(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        row: u32,
        decompressor: &mut Decompressor,
    ) -> Result<LabelsRef<'_>> {
        if !self.contains(row) {
            self.load(meta, fetched, row, decompressor)?;
        }
        let (assembled_row, packed) = &mut self.assembled;
        if assembled_row.replace(row) != Some(row) {
            packed.clear();
            let i = (row - self.rows.start) as usize;
            for pair in self.first_pairs[i] as usize..self.first_pairs[i + 1] as usize {
                let [key, value] = [0, 1].map(|column| {
                    let offsets = &self.offsets[column];
                    &self.buffers[column][offsets[pair] as usize..offsets[pair + 1] as usize]
                });
                pack_pair_bytes(packed, key, value);
            }
        }
        Ok(LabelsRef::from_trusted(packed))
    }

    fn load(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        row: u32,
        decompressor: &mut Decompressor,
    ) -> Result<()> {
        let page = meta.pages.metadata_key.page_for_row(row);
        self.is_loaded = false;
        self.rows = meta.pages.metadata_key.rows(page);
        self.assembled.0 = None;
        for (column, pages) in [&meta.pages.metadata_key, &meta.pages.metadata_value].into_iter().enumerate()
        {
            let data_offset = self.decode_page(column, fetched.get(pages.byte_range(page))?, decompressor)?;
            prefix_sums(&self.lengths, data_offset as u32, &mut self.offsets[column]);
        }
        self.locate_rows()?;
        self.is_loaded = true;
        Ok(())
    }

    /// Decodes the levels and lengths of a key page (`column` 0), or the lengths of its value page (`column` 1).
    /// Returns the offset of the string data in that column's buffer.
    fn decode_page(&mut self, column: usize, page: &[u8], decompressor: &mut Decompressor) -> Result<usize> {
        let (header, body) = page::read(page)?;
        check_header(&header, Encoding::DeltaLengthByteArray, None)?;
        decompressor.decompress(body, header.uncompressed_size, &mut self.buffers[column])?;
        let buffer = &self.buffers[column];
        let mut offset = 0;
        for level in &mut self.levels {
            let len = buffer.get(offset..offset + 4).ok_or_else(|| corrupt("metadata page", "truncated"))?;
            let len = u32::from_le_bytes(len.try_into().expect("four bytes")) as usize;
            let runs = buffer.get(offset + 4..(offset + 4).saturating_add(len));
            let runs = runs.ok_or_else(|| corrupt("metadata page", "truncated"))?;
            if column == 0 {
                level.clear();
                hybrid::decode(runs, 1, header.num_values, level)?;
            }
            offset += 4 + len;
        }
        let (lengths, num_entries) = (&mut self.lengths, self.levels[1].iter().filter(|l| **l == 1).count());
        lengths.clear();
        let data_offset = offset + delta::decode(&buffer[offset..], num_entries, lengths)?;
        let total: i64 = lengths.iter().fold(0, |sum, l| sum.saturating_add(*l));
        let has_negative = lengths.iter().any(|l| *l < 0);
        if lengths.len() != num_entries || has_negative || data_offset as i64 + total != buffer.len() as i64 {
            return Err(corrupt("metadata page", "string lengths do not match the page size"));
        }
        Ok(data_offset)
    }

    /// Finds each row's pairs. Repetition level 0 starts a row, and definition level 1 marks a pair.
    fn locate_rows(&mut self) -> Result<()> {
        self.first_pairs.clear();
        let mut pairs = 0;
        for (repetition, definition) in self.levels[0].iter().zip(&self.levels[1]) {
            self.first_pairs.extend((*repetition == 0).then_some(pairs));
            pairs += u32::from(*definition == 1);
        }
        self.first_pairs.push(pairs);
        if self.first_pairs.len() != self.rows.len() + 1 {
            return Err(corrupt("metadata page", "row count does not match the page index"));
        }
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
