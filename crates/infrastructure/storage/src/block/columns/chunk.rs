//! Encoding of a value column's chunk: an optional, dictionary-encoded Parquet `BYTE_ARRAY` with one data page.
//!
//! ```text
//! dictionary page: the sorted values, PLAIN-encoded
//! data page:       definition levels · bit width · bit-packed dictionary indices
//! ```
//!
//! Both pages are compressed. The levels and the indices are one run each, so a row can be read on its own.
//!
//! A row's *definition level* is 1 if it has a value, and 0 if it is null. Only rows with a value have an
//! index. In memory, every row has a code instead: 0 for null, and otherwise the dictionary index plus one.

use std::cmp::Ordering;

use skald_model::DictionaryColumn;

use super::corrupt_columns;
use crate::block::error::{Error, Result};
use crate::block::format::Encoding;
use crate::block::hybrid::{self, HybridRun};
use crate::block::page::{self, Compressor, Decompressor, PageType, Tuning};

/// Definition levels, and the number of bits that each takes.
const LEVEL_NULL: u32 = 0;
const LEVEL_PRESENT: u32 = 1;
const LEVEL_BITS: u32 = 1;

/// A dictionary is compressed as [`Tuning::SORTED_VALUES`] from this many values of at most this average size.
const MIN_TUNED_VALUES: usize = 1024;
const MAX_TUNED_VALUE_BYTES: usize = 16;

/// An encoded column chunk.
#[derive(Debug, Default)]
pub(super) struct EncodedChunk {
    /// The dictionary page, then the data page.
    pub(super) bytes: Vec<u8>,
    pub(super) dictionary_len: usize,
    /// Uncompressed size of both pages, including their headers.
    pub(super) uncompressed_len: usize,
}

/// Encodes a column chunk. `validity` has a set bit for each row with a value, and `indices` has the
/// position in `dictionary` of each value.
pub(super) fn write(
    dictionary: &[&[u8]],
    rows: usize,
    validity: &[u64],
    indices: &[u32],
    compressor: &mut Compressor,
) -> Result<EncodedChunk> {
    let mut raw = Vec::new();
    for value in dictionary {
        raw.extend_from_slice(&(value.len() as u32).to_le_bytes());
        raw.extend_from_slice(value);
    }

    let has_many_short_values =
        dictionary.len() >= MIN_TUNED_VALUES && raw.len() <= MAX_TUNED_VALUE_BYTES * dictionary.len();
    let zstd =
        if has_many_short_values { &mut Compressor::tuned(Tuning::SORTED_VALUES)? } else { &mut *compressor };
    let mut bytes = Vec::new();
    let dictionary_size =
        write_page(&mut bytes, PageType::Dictionary, Encoding::Plain, dictionary.len(), &raw, zstd)?;
    let dictionary_len = bytes.len();

    raw.clear();
    hybrid::put_levels(&mut raw, |out| {
        if indices.len() == rows {
            hybrid::encode_run(LEVEL_PRESENT, rows, LEVEL_BITS, out);
        } else {
            hybrid::encode_bitmap(validity, rows, out);
        }
    });

    // zstd's entropy coder works on bytes, so it compresses narrow indices only if they do not straddle two bytes.
    let width = hybrid::bit_width(dictionary.len().saturating_sub(1) as u32);
    let width = if width < 8 { width.next_power_of_two() } else { width };
    raw.push(width as u8);
    hybrid::encode(indices, width, &mut raw);

    let data_size = write_page(&mut bytes, PageType::Data, Encoding::RleDictionary, rows, &raw, compressor)?;
    Ok(EncodedChunk { bytes, dictionary_len, uncompressed_len: dictionary_size + data_size })
}

/// Encodes a chunk of `rows` rows that all have `value`.
pub(super) fn write_constant(
    value: Option<&str>,
    rows: usize,
    compressor: &mut Compressor,
) -> Result<EncodedChunk> {
    if let Some(value) = value {
        return write(&[value.as_bytes()], rows, &[], &vec![0; rows], compressor);
    }

    let mut raw = Vec::new();
    hybrid::put_levels(&mut raw, |out| hybrid::encode_run(LEVEL_NULL, rows, LEVEL_BITS, out));
    let mut bytes = Vec::new();
    let uncompressed_len = write_page(&mut bytes, PageType::Data, Encoding::Plain, rows, &raw, compressor)?;
    Ok(EncodedChunk { bytes, dictionary_len: 0, uncompressed_len })
}

/// Compresses and appends a page. Returns its uncompressed size, including the header.
fn write_page(
    out: &mut Vec<u8>,
    page_type: PageType,
    encoding: Encoding,
    num_values: usize,
    raw: &[u8],
    compressor: &mut Compressor,
) -> Result<usize> {
    let compressed = compressor.compress(raw)?;
    let size = page::write(out, page_type, encoding, num_values, raw.len(), compressed);
    Ok(size - compressed.len() + raw.len())
}

/// A decompressed chunk whose indices are still bit-packed.
pub(crate) struct PackedColumn {
    /// The values, without codes.
    dictionary: DictionaryColumn,
    /// The body of the data page.
    data: Vec<u8>,
    rows: usize,
    levels: HybridRun,
    /// For every 8 rows, the number of values before them. Empty if no row is null.
    ranks: Vec<u32>,
    value_count: usize,
    indices: HybridRun,
}

impl PackedColumn {
    /// Decompresses a chunk of `rows` rows that [`write()`] encoded.
    pub(super) fn read(
        bytes: &[u8],
        dictionary_len: usize,
        rows: usize,
        decompressor: &mut Decompressor,
    ) -> Result<Self> {
        let (dictionary_page, data_page) = bytes.split_at_checked(dictionary_len).ok_or_else(malformed)?;

        let mut plain = Vec::new();
        decompressor.read_page(dictionary_page, &mut plain)?;
        let dictionary = DictionaryColumn::from_plain(plain).ok_or_else(malformed)?;

        let mut data = Vec::new();
        decompressor.read_page(data_page, &mut data)?;
        Self::parse(dictionary, data, rows).ok_or_else(malformed)
    }

    fn parse(dictionary: DictionaryColumn, data: Vec<u8>, rows: usize) -> Option<Self> {
        let levels_start = size_of::<u32>();
        let levels_end = levels_start + u32::from_le_bytes(*data.first_chunk()?) as usize;
        let levels = HybridRun::parse(data.get(..levels_end)?, levels_start, LEVEL_BITS, rows)?;

        let mut ranks = Vec::new();
        let mut value_count = 0;
        match levels {
            HybridRun::Repeated(LEVEL_PRESENT) => value_count = rows,
            HybridRun::Repeated(_) => return None,
            HybridRun::Packed { offset, .. } => {
                for byte in &data[offset..][..rows.div_ceil(8)] {
                    ranks.push(value_count as u32);
                    value_count += byte.count_ones() as usize;
                }
            }
        }

        let width = u32::from(*data.get(levels_end)?);
        let indices = HybridRun::parse(&data, levels_end + 1, width, value_count)?;
        Some(Self { dictionary, data, rows, levels, ranks, value_count, indices })
    }

    /// Returns the value of `row`, or `None` for null.
    #[inline]
    pub(crate) fn get(&self, row: usize) -> Result<Option<&[u8]>> {
        let mut position = row;
        if let HybridRun::Packed { offset, .. } = self.levels {
            let bits = self.data[offset + row / 8];
            let mask = 1 << (row % 8);
            if bits & mask == 0 {
                return Ok(None);
            }
            // The position among the indices is the number of non-null rows before this one.
            position = (self.ranks[row / 8] + (bits & (mask - 1)).count_ones()) as usize;
        }

        let code = self.indices.get(&self.data, position) + 1;
        self.check_code(code)?;
        Ok(self.dictionary.value(code))
    }

    /// Returns `true` if some row has `value`. This is a binary search in the sorted dictionary.
    pub(crate) fn contains(&self, value: &[u8]) -> bool {
        let mut codes = 1..self.dictionary.code_count() as u32;
        while !codes.is_empty() {
            let middle = codes.start.midpoint(codes.end);
            match self.dictionary.value(middle).cmp(&Some(value)) {
                Ordering::Less => codes.start = middle + 1,
                Ordering::Equal => return true,
                Ordering::Greater => codes.end = middle,
            }
        }
        false
    }

    /// Decodes the codes of all rows: 0 for null, and the dictionary index plus one otherwise.
    pub(crate) fn unpack(mut self) -> Result<DictionaryColumn> {
        let codes = self.indices.unpack(&self.data, self.value_count, 1);
        self.check_code(codes.iter().copied().fold(0, u32::max))?;
        let HybridRun::Packed { offset, .. } = self.levels else {
            self.dictionary.codes = codes;
            return Ok(self.dictionary);
        };

        // Spread the codes over the rows that have a value.
        let mut spread = vec![0; self.rows.next_multiple_of(u64::BITS as usize)];
        let mut rest = &codes[..];
        let words = self.data[offset..][..self.rows.div_ceil(8)].chunks(size_of::<u64>());
        for (rows, word) in spread.as_chunks_mut::<{ u64::BITS as usize }>().0.iter_mut().zip(words) {
            let mut present = word.iter().rev().fold(0, |bits, byte| bits << 8 | u64::from(*byte));
            for code in rest.split_off(..present.count_ones() as usize).ok_or_else(malformed)? {
                rows[present.trailing_zeros() as usize] = *code;
                present &= present - 1;
            }
        }

        spread.truncate(self.rows);
        self.dictionary.codes = spread;
        Ok(self.dictionary)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.dictionary.memory_bytes() + self.data.capacity() + size_of_val(&self.ranks[..])
    }

    fn check_code(&self, code: u32) -> Result<()> {
        if code as usize >= self.dictionary.code_count() {
            return Err(corrupt_columns("dictionary index is out of range"));
        }
        Ok(())
    }
}

fn malformed() -> Error {
    corrupt_columns("malformed column chunk")
}
