//! Encoding of a field's column chunk: optional, dictionary-encoded `BYTE_ARRAY` with one data page.
//!
//! ```text
//! dictionary page: the sorted values, PLAIN-encoded
//! data page:       definition levels · bit width (4, 8 or 16) · bit-packed dictionary indices
//! ```
//!
//! Both pages are compressed. Parquet allows any bit width, but unaligned indices compress poorly and are
//! slow to unpack.
//!
//! In memory, each row has a *code*: its dictionary index plus one, or 0 for null.

use std::ops::Range;

use skald_model::FieldValues;
use skald_model::varint::{get_varint, put_varint};

use super::{MAX_DICTIONARY_VALUES, corrupt_index};
use crate::block::delta::{pack, unpack_nibbles};
use crate::block::error::Result;
use crate::block::format::Encoding;
use crate::block::hybrid;
use crate::block::page::{self, Compressor, Decompressor};

/// An encoded column chunk.
#[derive(Debug)]
pub(super) struct EncodedChunk {
    /// The dictionary page, then the data page.
    pub(super) bytes: Vec<u8>,
    pub(super) dictionary_len: usize,
    /// Uncompressed size of both pages, including their headers.
    pub(super) uncompressed_len: usize,
}

/// Encodes a column chunk from its sorted dictionary `values` and the code of each row.
pub(super) fn write(values: &[&[u8]], codes: &[u16], compressor: &mut Compressor) -> Result<EncodedChunk> {
    let mut raw = Vec::with_capacity(8 * values.len());
    for value in values {
        raw.extend_from_slice(&(value.len() as u32).to_le_bytes());
        raw.extend_from_slice(value);
    }
    let mut bytes = Vec::new();
    let dictionary_size = write_page(&mut bytes, true, Encoding::Plain, values.len(), &raw, compressor)?;
    let dictionary_len = bytes.len();

    raw.clear();
    write_definition_levels(codes, &mut raw);
    let non_null = codes.iter().filter(|code| **code > 0);
    let padded_count = non_null.clone().count().div_ceil(8) * 8;
    let width = bit_width(values.len());
    raw.push(width);
    put_varint(&mut raw, (padded_count as u64 / 8) << 1 | 1);
    let end = raw.len() + padded_count * usize::from(width) / 8;
    pack(non_null.map(|code| u64::from(code - 1)), width.into(), &mut raw);
    raw.resize(end, 0);
    let data_size = write_page(&mut bytes, false, Encoding::RleDictionary, codes.len(), &raw, compressor)?;
    Ok(EncodedChunk { bytes, dictionary_len, uncompressed_len: dictionary_size + data_size })
}

/// Appends a data page of `rows` nulls. Returns its uncompressed size.
pub(super) fn write_null_page(rows: usize, compressor: &mut Compressor, out: &mut Vec<u8>) -> Result<usize> {
    let mut raw = Vec::new();
    write_definition_levels(&vec![0; rows], &mut raw);
    write_page(out, false, Encoding::Plain, rows, &raw, compressor)
}

/// Compresses and appends a page. Returns its uncompressed size, including the header.
fn write_page(
    out: &mut Vec<u8>,
    is_dictionary: bool,
    encoding: Encoding,
    num_values: usize,
    raw: &[u8],
    compressor: &mut Compressor,
) -> Result<usize> {
    let compressed = compressor.compress(raw)?;
    let size = page::write(out, is_dictionary, encoding, num_values, raw.len(), compressed);
    Ok(size - compressed.len() + raw.len())
}

/// Returns the bit width of the indices into a dictionary of `num_values`.
fn bit_width(num_values: usize) -> u8 {
    match num_values {
        0..=16 => 4,
        17..=256 => 8,
        _ => 16,
    }
}

/// Appends the definition levels: 1 for a value, 0 for null.
fn write_definition_levels(codes: &[u16], out: &mut Vec<u8>) {
    let levels: Vec<u32> = codes.iter().map(|code| u32::from(*code > 0)).collect();
    hybrid::put_levels(out, |out| hybrid::encode(&levels, 1, out));
}

/// A decoded dictionary, with the codes for a contiguous range of rows.
#[derive(Debug, Default)]
pub(super) struct ColumnValues {
    /// Concatenated dictionary values.
    data: String,
    /// Start offset of each value in `data`, followed by the total length.
    offsets: Vec<u32>,
    /// Dictionary index plus one for each row, or 0 for null.
    pub(super) codes: Vec<u16>,
}

impl ColumnValues {
    /// Decodes a chunk of `num_rows` rows from [`write()`], unpacking only the codes of `selection`.
    pub(super) fn read(
        bytes: &[u8],
        dictionary_len: usize,
        num_rows: usize,
        selection: Range<usize>,
        decompressor: &mut Decompressor,
    ) -> Result<Self> {
        let pages = bytes.split_at_checked(dictionary_len);
        let (dictionary, data) = pages.ok_or_else(|| corrupt_index("truncated column chunk"))?;
        let (header, compressed) = page::read(dictionary)?;
        let mut raw = Vec::new();
        decompressor.decompress(compressed, header.uncompressed_size, &mut raw)?;
        let (strings, offsets) =
            decode_dictionary(&raw).ok_or_else(|| corrupt_index("malformed dictionary page"))?;
        let (header, compressed) = page::read(data)?;
        decompressor.decompress(compressed, header.uncompressed_size, &mut raw)?;
        let codes = decode_codes(&raw, offsets.len() - 1, num_rows, selection);
        let codes = codes.ok_or_else(|| corrupt_index("dictionary indices do not match the rows"))?;
        Ok(Self { data: strings, offsets, codes })
    }
}

impl FieldValues for ColumnValues {
    fn count(&self) -> usize {
        self.offsets.len() - 1
    }

    fn get(&self, code: u16) -> Option<&str> {
        let index = usize::from(code.checked_sub(1)?);
        self.data.get(*self.offsets.get(index)? as usize..*self.offsets.get(index + 1)? as usize)
    }
}

/// Decodes a `PLAIN` dictionary page into the concatenated values and their offsets, starting with 0.
pub(super) fn decode_dictionary(buffer: &[u8]) -> Option<(String, Vec<u32>)> {
    let (mut data, mut offsets, mut rest) = (Vec::with_capacity(buffer.len()), vec![0], buffer);
    while !rest.is_empty() {
        let (length, after) = rest.split_first_chunk::<4>()?;
        let (value, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        data.extend_from_slice(value);
        offsets.push(u32::try_from(data.len()).ok()?);
        rest = after;
    }
    let data = String::from_utf8(data).ok()?;
    offsets.iter().all(|offset| data.is_char_boundary(*offset as usize)).then_some((data, offsets))
}

/// Decodes the codes of the rows in `selection` from a data page. `num_values` is the dictionary size.
pub(super) fn decode_codes(
    raw: &[u8],
    num_values: usize,
    num_rows: usize,
    selection: Range<usize>,
) -> Option<Vec<u16>> {
    let (length, rest) = raw.split_first_chunk::<4>()?;
    let (levels, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    let (run_header, levels) = get_varint(levels)?;
    let (width, rest) = rest.split_first()?;
    let (_, indices) = get_varint(rest)?;
    if num_values > MAX_DICTIONARY_VALUES || selection.end > num_rows {
        return None;
    }
    let unpack = |range| unpack_codes(indices, *width, num_values, range);
    let is_rle_run = run_header & 1 == 0;
    if is_rle_run {
        return match (levels, run_header >> 1 == num_rows as u64) {
            ([1], true) => unpack(selection),
            ([0], true) => Some(vec![0; selection.len()]),
            _ => None,
        };
    }
    // Each byte holds the levels of eight rows, so decode whole bytes and trim afterwards.
    let (first, end) = (selection.start / 8, selection.end.div_ceil(8));
    let count = |levels: &[u8]| levels.iter().map(|bits| bits.count_ones() as usize).sum::<usize>();
    let (before, levels) = levels.get(..end)?.split_at_checked(first)?;
    let (before, non_null) = (count(before), count(levels));
    let mut codes = expand_nulls(&unpack(before..before + non_null)?, levels)?;
    codes.truncate(selection.end - 8 * first);
    codes.drain(..selection.start - 8 * first);
    Some(codes)
}

/// Unpacks the `width`-bit dictionary indices in `range` and converts them to codes.
fn unpack_codes(indices: &[u8], width: u8, num_values: usize, range: Range<usize>) -> Option<Vec<u16>> {
    let bits = usize::from(width);
    let bytes = indices.get(range.start * bits / 8..(range.end * bits).div_ceil(8))?;
    let to_codes = |indices: &[u8]| indices.iter().map(|index| u16::from(*index) + 1).collect();
    let codes: Vec<u16> = match width {
        4 => {
            let (mut nibbles, first) = (Vec::new(), range.start % 2);
            unpack_nibbles(bytes, &mut nibbles);
            to_codes(&nibbles[first..first + range.len()])
        }
        8 => to_codes(bytes),
        16 => bytes.as_chunks::<2>().0.iter().map(|n| u16::from_le_bytes(*n).saturating_add(1)).collect(),
        _ => return None,
    };
    let max_code = codes.iter().copied().fold(0, u16::max);
    (usize::from(max_code) <= num_values).then_some(codes)
}

/// Assigns `codes` to the rows whose bit is set in `levels`, and 0 to the others. Adjacent rows usually have
/// the same fields, so runs of equal bytes are processed together.
fn expand_nulls(mut codes: &[u16], levels: &[u8]) -> Option<Vec<u16>> {
    let mut out = Vec::with_capacity(8 * levels.len());
    for run in levels.chunk_by(|a, b| a == b) {
        let rows = 8 * run.len();
        match run[0] {
            0 => out.resize(out.len() + rows, 0),
            0xff => {
                let (all, after) = codes.split_at_checked(rows)?;
                out.extend_from_slice(all);
                codes = after;
            }
            bits => {
                // Branchless, because the bits are unpredictable: each row loads the next code and multiplies
                // it by its bit.
                for _ in 0..run.len() {
                    let mut next = 0;
                    let batch: [u16; 8] = std::array::from_fn(|row| {
                        let has_field = u16::from(bits >> row & 1);
                        let code = codes.get(next).copied().unwrap_or(0) * has_field;
                        next += usize::from(has_field);
                        code
                    });
                    codes = codes.get(next..)?;
                    out.extend_from_slice(&batch);
                }
            }
        }
    }
    Some(out)
}
