//! Parquet's RLE/bit-packing hybrid encoding of dictionary indices and of repetition and definition levels.
//!
//! Each run starts with a varint. Its lowest bit is 0 for an RLE run and 1 for a bit-packed one. The other
//! bits are the length, in values or in groups of eight values, respectively.

use skald_model::varint::{get_varint, put_varint};

use super::delta::{Unpacker, pack};
use super::error::{Result, corrupt};

/// The bit of a run's header that is set if the run is bit-packed.
const BIT_PACKED: u64 = 1;

/// Returns the bit width for values up to `max`.
pub(crate) fn bit_width(max: u32) -> u32 {
    32 - max.leading_zeros()
}

/// Appends an RLE run of `n` copies of `value`.
pub(crate) fn encode_run(value: u32, n: usize, width: u32, out: &mut Vec<u8>) {
    put_varint(out, (n as u64) << 1);
    out.extend_from_slice(&value.to_le_bytes()[..width.div_ceil(8) as usize]);
}

/// Appends the first `n` bits of `words`, padded with zeros, as values of width 1.
pub(crate) fn encode_bitmap(words: &[u64], n: usize, out: &mut Vec<u8>) {
    put_varint(out, (n.div_ceil(8) as u64) << 1 | BIT_PACKED);
    let end = out.len() + n.div_ceil(8);
    for word in words {
        out.extend_from_slice(&word.to_le_bytes());
    }
    out.resize(end, 0);
}

/// Appends `values` as a single run: RLE if they are all equal, bit-packed otherwise.
pub(crate) fn encode(values: &[u32], width: u32, out: &mut Vec<u8>) {
    let Some(first) = values.first() else { return };
    if values.iter().all(|v| v == first) {
        return encode_run(*first, values.len(), width, out);
    }

    let groups = values.len().div_ceil(8);
    put_varint(out, (groups as u64) << 1 | BIT_PACKED);
    let padding = groups * 8 - values.len();
    let padded = values.iter().copied().chain(std::iter::repeat_n(0, padding));
    pack(padded.map(u64::from), width, out);
}

/// Appends the levels that `write` encodes, prefixed with their 4-byte length as in a v1 data page.
pub(crate) fn put_levels(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    write(out);
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// Values that are encoded as a single run, which allows random access.
#[derive(Clone, Copy, Debug)]
pub(crate) enum HybridRun {
    Repeated(u32),
    /// Bit-packed values of `width` bits, which start at `offset` in the buffer.
    Packed {
        offset: usize,
        width: u32,
    },
}

impl HybridRun {
    /// Parses a run of `n` values of up to 16 bits at `start` in `buffer`. Returns `None` if it is shorter or malformed.
    pub(crate) fn parse(buffer: &[u8], start: usize, width: u32, n: usize) -> Option<Self> {
        let (header, data) = get_varint(buffer.get(start..)?)?;
        let len = usize::try_from(header >> 1).ok()?;
        if width > 16 {
            return None;
        }

        if header & BIT_PACKED == 0 {
            let value = read_word(data.get(..width.div_ceil(8) as usize)?);
            return (len >= n).then_some(Self::Repeated(value));
        }
        let is_complete = len >= n.div_ceil(8) && data.len() >= (n * width as usize).div_ceil(8);
        is_complete.then_some(Self::Packed { offset: buffer.len() - data.len(), width })
    }

    /// Returns the value at `index`, which must be in the run.
    #[inline]
    pub(crate) fn get(self, buffer: &[u8], index: usize) -> u32 {
        match self {
            Self::Repeated(value) => value,
            Self::Packed { offset, width } => {
                let bit = index * width as usize;
                (read_word(&buffer[offset + bit / 8..]) >> (bit % 8)) & ((1 << width) - 1)
            }
        }
    }

    /// Returns the first `n` values, each plus `base`.
    pub(crate) fn unpack(self, buffer: &[u8], n: usize, base: u32) -> Vec<u32> {
        match self {
            Self::Repeated(value) => vec![base + value; n],
            Self::Packed { offset, width: 1 } => unpack_bytes::<8>(&buffer[offset..], n, base),
            Self::Packed { offset, width: 2 } => unpack_bytes::<4>(&buffer[offset..], n, base),
            Self::Packed { offset, width: 4 } => unpack_bytes::<2>(&buffer[offset..], n, base),
            Self::Packed { offset, width: 8 } => unpack_bytes::<1>(&buffer[offset..], n, base),
            Self::Packed { offset, width } => {
                let mut values = Vec::with_capacity(n);
                Unpacker::default().unpack(&buffer[offset..], width, n, |batch| {
                    values.extend(batch.iter().map(|value| base + *value as u32));
                });
                values
            }
        }
    }
}

/// Unpacks `n` values of which `N` fill a byte, and adds `base` to each.
fn unpack_bytes<const N: usize>(bytes: &[u8], n: usize, base: u32) -> Vec<u32> {
    let width = 8 / N;
    let unpack =
        |byte: &u8| std::array::from_fn(|index| base + (u32::from(*byte) >> (index * width)) % (1 << width));
    let groups: Vec<[u32; N]> = bytes[..n.div_ceil(N)].iter().map(unpack).collect();

    let mut values = groups.into_flattened();
    values.truncate(n);
    values
}

/// Reads the first four bytes as a little-endian integer. Missing bytes are zero.
#[inline]
fn read_word(bytes: &[u8]) -> u32 {
    match bytes.first_chunk() {
        Some(word) => u32::from_le_bytes(*word),
        None => bytes.iter().rev().fold(0, |word, byte| word << 8 | u32::from(*byte)),
    }
}

/// Decodes `n` values from `bytes` and appends them to `out`.
pub(crate) fn decode(bytes: &[u8], width: u32, n: usize, out: &mut Vec<u32>) -> Result<()> {
    if width > 32 {
        return Err(corrupt("RLE data", format!("invalid bit width {width}")));
    }

    let end = out.len() + n;
    out.reserve(n);
    let mut rest = bytes;
    let mut unpacker = Unpacker::default();

    while out.len() < end {
        let (header, after) = get_varint(rest).ok_or_else(|| corrupt("RLE data", "truncated"))?;
        let len = usize::try_from(header >> 1).map_err(|_| corrupt("RLE data", "invalid run length"))?;
        let remaining = end - out.len();
        let consumed = if header & BIT_PACKED == 0 {
            decode_repeated(after, width, len.min(remaining), out)?
        } else {
            decode_packed(after, width, len, remaining, &mut unpacker, out)?
        };
        rest = &after[consumed..];
    }
    Ok(())
}

/// Appends `count` copies of the value at the start of `bytes`. Returns the number of bytes consumed.
#[inline]
fn decode_repeated(bytes: &[u8], width: u32, count: usize, out: &mut Vec<u32>) -> Result<usize> {
    let size = width.div_ceil(8) as usize;
    let value = bytes.get(..size).ok_or_else(|| corrupt("RLE data", "truncated"))?;
    if count == 0 {
        return Err(corrupt("RLE data", "empty run"));
    }

    out.extend(std::iter::repeat_n(read_word(value), count));
    Ok(size)
}

/// Appends up to `limit` values from `groups` bit-packed groups of eight. Returns the number of bytes consumed.
#[inline]
fn decode_packed(
    bytes: &[u8],
    width: u32,
    groups: usize,
    limit: usize,
    unpacker: &mut Unpacker,
    out: &mut Vec<u32>,
) -> Result<usize> {
    let size = match groups.checked_mul(width as usize) {
        Some(size) if groups > 0 => size,
        _ => return Err(corrupt("RLE data", "invalid run length")),
    };

    // Some writers omit the padding of the last group.
    let count = groups.saturating_mul(8).min(limit);
    if bytes.len() < (count * width as usize).div_ceil(8) {
        return Err(corrupt("RLE data", "truncated"));
    }

    unpacker.unpack(bytes, width, count, |batch| out.extend(batch.iter().map(|value| *value as u32)));
    Ok(size.min(bytes.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn round_trips(v in proptest::collection::vec(0u32..1000, 0..100), run in 0usize..50) {
            let mut bytes = vec![];
            encode_run(5, run + 1, 10, &mut bytes);
            encode(&v, 10, &mut bytes);
            let mut expected = vec![5; run + 1];
            expected.extend(&v);
            let mut decoded = vec![];
            decode(&bytes, 10, expected.len(), &mut decoded).unwrap();
            prop_assert_eq!(decoded, expected);
        }

        #[test]
        fn corrupt_input_never_panics(b in proptest::collection::vec(any::<u8>(), 0..60), width in 0u32..40) {
            let _ = decode(&b, width, 500, &mut vec![]);
        }
    }

    #[test]
    fn round_trips_zero_bit_width() {
        let mut bytes = vec![];
        encode(&[0; 40], bit_width(0), &mut bytes);
        let mut decoded = vec![];
        decode(&bytes, 0, 40, &mut decoded).unwrap();
        assert_eq!(decoded, [0; 40]);
    }
}
