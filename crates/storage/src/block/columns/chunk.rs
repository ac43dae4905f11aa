//! Encoding of a value column's chunk: an optional, dictionary-encoded Parquet `BYTE_ARRAY` with one data page.
//!
//! ```text
//! dictionary page: the sorted values, PLAIN-encoded
//! data page:       definition levels · bit width · bit-packed dictionary indices
//! ```
//!
//! Both pages are compressed.

use skald_model::DictionaryColumn;

use super::corrupt_columns;
use crate::block::error::Result;
use crate::block::format::Encoding;
use crate::block::hybrid;
use crate::block::page::{self, Compressor, Decompressor};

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
    let mut bytes = Vec::new();
    let dictionary_size = write_page(&mut bytes, true, Encoding::Plain, dictionary.len(), &raw, compressor)?;
    let dictionary_len = bytes.len();

    raw.clear();
    hybrid::put_levels(&mut raw, |out| {
        if indices.len() == rows {
            hybrid::encode_run(1, rows, 1, out)
        } else {
            hybrid::encode_bitmap(validity, rows, out)
        }
    });
    // zstd's entropy coder works on bytes, so it compresses narrow indices only if they do not straddle two.
    let width = hybrid::bit_width(dictionary.len().saturating_sub(1) as u32);
    let width = if width < 8 { width.next_power_of_two() } else { width };
    raw.push(width as u8);
    hybrid::encode(indices, width, &mut raw);
    let data_size = write_page(&mut bytes, false, Encoding::RleDictionary, rows, &raw, compressor)?;
    Ok(EncodedChunk { bytes, dictionary_len, uncompressed_len: dictionary_size + data_size })
}

/// Appends a data page of `rows` nulls. Returns its uncompressed size.
pub(super) fn write_null_page(rows: usize, compressor: &mut Compressor, out: &mut Vec<u8>) -> Result<usize> {
    let mut raw = Vec::new();
    hybrid::put_levels(&mut raw, |out| hybrid::encode_run(0, rows, 1, out));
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

/// Decodes a chunk of `rows` rows that [`write()`] encoded.
pub(super) fn read(
    bytes: &[u8],
    dictionary_len: usize,
    rows: usize,
    decompressor: &mut Decompressor,
) -> Result<DictionaryColumn> {
    let truncated = || corrupt_columns("truncated column chunk");
    let (dictionary, data) = bytes.split_at_checked(dictionary_len).ok_or_else(truncated)?;
    let (mut raw, mut column) = (Vec::new(), DictionaryColumn::default());

    let (header, compressed) = page::read(dictionary)?;
    decompressor.decompress(compressed, header.uncompressed_size, &mut raw)?;
    let mut rest = &raw[..];
    while !rest.is_empty() {
        column.push_value([take_u32_prefixed(&mut rest).ok_or_else(truncated)?]);
    }

    let (header, compressed) = page::read(data)?;
    decompressor.decompress(compressed, header.uncompressed_size, &mut raw)?;
    let mut rest = &raw[..];
    let levels = take_u32_prefixed(&mut rest).ok_or_else(truncated)?;
    hybrid::decode(levels, 1, rows, &mut column.codes)?;
    let non_null_count = column.codes.iter().filter(|level| **level != 0).count();
    let (width, packed) = rest.split_first().ok_or_else(truncated)?;
    let mut indices = Vec::with_capacity(non_null_count + 1);
    hybrid::decode(packed, u32::from(*width), non_null_count, &mut indices)?;
    if indices.iter().copied().fold(0, u32::max) as usize + 1 >= column.code_count() {
        return Err(corrupt_columns("dictionary index is out of range"));
    }

    // Turn the definition levels into codes: 0 for null, and the dictionary index plus one otherwise.
    if non_null_count == rows {
        column.codes.iter_mut().zip(&indices).for_each(|(code, index)| *code = index + 1);
    } else {
        // Branchless, because nulls are unpredictable. The extra index is only read for trailing nulls.
        indices.push(0);
        let mut next = 0;
        for code in &mut column.codes {
            let level = u32::from(*code != 0);
            *code = (indices[next] + 1) * level;
            next += level as usize;
        }
    }
    Ok(column)
}

fn take_u32_prefixed<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, after) = rest.split_first_chunk::<4>()?;
    *rest = after;
    rest.split_off(..u32::from_le_bytes(*length) as usize)
}
