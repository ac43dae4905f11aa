//! Parquet's `DELTA_BINARY_PACKED` encoding, with blocks of 128 deltas and miniblocks of 32.
//!
//! ```text
//! header:  varints: block size, miniblocks per block, value count, zigzag first value
//! block:   zigzag varint minimum delta · u8 bit width of each miniblock
//!          · per miniblock: each delta minus the minimum, bit-packed
//! ```
//!
//! The largest delta in a miniblock determines its bit width, so the smallest miniblock size that the
//! specification allows is the most compact.

use skald_model::varint::{put_varint, unzigzag, zigzag};

use super::codec::ByteReader;
use super::error::{Result, corrupt};

const BLOCK_SIZE: usize = 128;
const MINIBLOCKS_PER_BLOCK: usize = 4;
const MINIBLOCK_SIZE: usize = BLOCK_SIZE / MINIBLOCKS_PER_BLOCK;

/// Limits on the layouts that the decoder accepts.
const MAX_BLOCK_SIZE: usize = 1 << 16;
const MAX_MINIBLOCKS: usize = 256;

/// A miniblock of 64-bit values, and room to load past its end.
const PADDED_MINIBLOCK_BYTES: usize = MINIBLOCK_SIZE * size_of::<u64>() + 16;

/// Appends the encoding of `values` to `out`. Arithmetic wraps, so any `i64` sequence can be encoded.
pub(crate) fn encode(mut values: impl ExactSizeIterator<Item = i64>, out: &mut Vec<u8>) {
    put_varint(out, BLOCK_SIZE as u64);
    put_varint(out, MINIBLOCKS_PER_BLOCK as u64);
    put_varint(out, values.len() as u64);
    let mut previous = values.next().unwrap_or(0);
    put_varint(out, zigzag(previous));

    let mut deltas = [0i64; BLOCK_SIZE];
    loop {
        let mut count = 0;
        for (slot, value) in deltas.iter_mut().zip(values.by_ref()) {
            *slot = value.wrapping_sub(previous);
            previous = value;
            count += 1;
        }
        if count == 0 {
            return;
        }

        encode_block(&mut deltas, count, out);
        if count < BLOCK_SIZE {
            return;
        }
    }
}

/// Returns an upper bound in bytes for the encoding of `count` line lengths.
pub(crate) fn max_encoded_lengths_size(count: u64) -> u64 {
    // Up to 31 bits per length, plus the block headers and the padding of the last miniblock.
    4 * count + count / 8 + 256
}

fn encode_block(deltas: &mut [i64; BLOCK_SIZE], count: usize, out: &mut Vec<u8>) {
    let min_delta = deltas[..count].iter().copied().min().unwrap_or(0);
    put_varint(out, zigzag(min_delta));
    // Pad the last miniblock with zero bits.
    deltas[count..].fill(min_delta);

    let widths_offset = out.len();
    out.extend_from_slice(&[0; MINIBLOCKS_PER_BLOCK]);
    let miniblocks = deltas.as_chunks::<MINIBLOCK_SIZE>().0.iter().take(count.div_ceil(MINIBLOCK_SIZE));
    for (i, miniblock) in miniblocks.enumerate() {
        let relative = miniblock.iter().map(|delta| delta.wrapping_sub(min_delta) as u64);
        let used_bits = relative.clone().fold(0, |bits, delta| bits | delta);
        let width = u64::BITS - used_bits.leading_zeros();
        out[widths_offset + i] = width as u8;
        pack(relative, width, out);
    }
}

/// Bit-packs `values` with `width` bits each, least significant bit first. The last byte is zero-padded.
pub(crate) fn pack(values: impl Iterator<Item = u64>, width: u32, out: &mut Vec<u8>) {
    let mut word = 0u64;
    let mut used = 0u32;
    for value in values {
        word |= value << used;
        let end = used + width;
        if end >= 64 {
            out.extend_from_slice(&word.to_le_bytes());
            word = if used == 0 { 0 } else { value >> (64 - used) };
            used = end - 64;
        } else {
            used = end;
        }
    }

    let rest = word.to_le_bytes();
    out.extend_from_slice(&rest[..used.div_ceil(8) as usize]);
}

/// Decodes values from the start of `bytes` and appends them to `out`. Returns the number of bytes consumed.
/// Fails if there are more than `limit` values.
pub(crate) fn decode(bytes: &[u8], limit: usize, out: &mut Vec<i64>) -> Result<usize> {
    let mut cursor = ByteReader::new(bytes, "delta page");
    let block_size = read_size(&mut cursor)?;
    let miniblocks = read_size(&mut cursor)?;
    let count = read_size(&mut cursor)?;
    let mut value = unzigzag(cursor.varint()?);

    if count > limit {
        return Err(corrupt("delta page", format!("expected at most {limit} values, got {count}")));
    }
    check_layout(block_size, miniblocks)?;
    if count == 0 {
        return Ok(bytes.len() - cursor.rest.len());
    }

    let miniblock_size = block_size / miniblocks;
    let mut unpacker = Unpacker::default();
    out.reserve(count);
    out.push(value);

    let mut remaining = count - 1;
    while remaining > 0 {
        let min_delta = unzigzag(cursor.varint()?);
        let widths = cursor.take(miniblocks)?;
        for &width in widths {
            if remaining == 0 {
                break;
            }
            if width > 64 {
                return Err(corrupt("delta page", format!("invalid bit width {width}")));
            }

            // `packed` extends past the miniblock, which lets the unpacker take its fast path.
            let packed = cursor.rest;
            cursor.take(miniblock_size / 8 * usize::from(width))?;
            let delta_count = remaining.min(miniblock_size);
            unpacker.unpack(packed, u32::from(width), delta_count, |deltas| {
                out.extend(deltas.iter().map(|delta| {
                    value = value.wrapping_add(min_delta).wrapping_add(*delta as i64);
                    value
                }));
            });
            remaining -= delta_count;
        }
    }
    Ok(bytes.len() - cursor.rest.len())
}

/// Checks that a block divides into miniblocks whose size is a multiple of 32, as the specification requires.
fn check_layout(block_size: usize, miniblocks: usize) -> Result<()> {
    let is_valid = (1..=MAX_MINIBLOCKS).contains(&miniblocks)
        && (1..=MAX_BLOCK_SIZE).contains(&block_size)
        && block_size.is_multiple_of(miniblocks * MINIBLOCK_SIZE);
    if !is_valid {
        let detail = format!("invalid block size {block_size} for {miniblocks} miniblocks");
        return Err(corrupt("delta page", detail));
    }
    Ok(())
}

/// Decodes bit-packed values.
pub(crate) struct Unpacker {
    /// Zero-padded copy of the end of the input, so that an 8-byte load is in bounds at every value.
    bytes: [u8; PADDED_MINIBLOCK_BYTES],
    values: [u64; MINIBLOCK_SIZE],
}

impl Default for Unpacker {
    fn default() -> Self {
        Self { bytes: [0; PADDED_MINIBLOCK_BYTES], values: [0; MINIBLOCK_SIZE] }
    }
}

impl Unpacker {
    /// Passes the first `count` values of `width` bits in `packed` to `emit`, in batches of up to 32. Missing
    /// bits are read as zeros. The fast path requires 8 bytes of input after a batch.
    #[inline]
    pub(crate) fn unpack(&mut self, packed: &[u8], width: u32, count: usize, mut emit: impl FnMut(&[u64])) {
        let size = width as usize * MINIBLOCK_SIZE / 8;
        for i in 0..count.div_ceil(MINIBLOCK_SIZE) {
            let packed = &packed[(i * size).min(packed.len())..];
            if packed.len() >= size + 8 {
                unpack_32(packed, width, &mut self.values);
            } else {
                let len = packed.len().min(size);
                self.bytes[..len].copy_from_slice(&packed[..len]);
                self.bytes[len..size + 8].fill(0);
                unpack_32(&self.bytes, width, &mut self.values);
            }
            emit(&self.values[..(count - i * MINIBLOCK_SIZE).min(MINIBLOCK_SIZE)]);
        }
    }
}

/// Unpacks 32 values. `packed` must have at least 8 more bytes after them.
fn unpack_32(packed: &[u8], width: u32, values: &mut [u64; MINIBLOCK_SIZE]) {
    /// Eight values take `WIDTH` bytes, so the inner loop unrolls to loads and shifts with constant operands.
    fn unpack_fixed_width<const WIDTH: usize>(packed: &[u8], values: &mut [u64; MINIBLOCK_SIZE]) {
        for (group, values) in values.as_chunks_mut::<8>().0.iter_mut().enumerate() {
            let packed = &packed[group * WIDTH..][..WIDTH + 8];
            for (i, value) in values.iter_mut().enumerate() {
                let bit = i * WIDTH;
                *value = (load_u64_le(packed, bit / 8) >> (bit % 8)) & (u64::MAX >> (64 - WIDTH));
            }
        }
    }

    macro_rules! dispatch {
        ($($width:literal)*) => {
            match width {
                0 => values.fill(0),
                $($width => unpack_fixed_width::<$width>(packed, values),)*
                _ => unpack_wide(packed, width, values),
            }
        };
    }
    // Differences between the microseconds of one day take at most 38 bits.
    dispatch!(1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25 26 27 28 29 30 31 32 33 34 35 36 37 38);
}

fn unpack_wide(packed: &[u8], width: u32, values: &mut [u64; MINIBLOCK_SIZE]) {
    let mask = u64::MAX >> (64 - width);
    for (i, value) in values.iter_mut().enumerate() {
        let bit = i * width as usize;
        let low = load_u64_le(packed, bit / 8);
        let shift = bit % 8;
        // The value may extend into a ninth byte.
        let high = if shift == 0 { 0 } else { u64::from(packed[bit / 8 + 8]) << (64 - shift) };
        *value = ((low >> shift) | high) & mask;
    }
}

/// Reads a little-endian `u64` at `offset`.
#[inline]
pub(crate) fn load_u64_le(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("the slice has eight bytes"))
}

fn read_size(cursor: &mut ByteReader<'_>) -> Result<usize> {
    let size = cursor.varint()?;
    let size = u32::try_from(size).map_err(|_| corrupt("delta page", format!("invalid size {size}")))?;
    Ok(size as usize)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[track_caller]
    fn round_trip(values: &[i64]) {
        let mut bytes = vec![];
        encode(values.iter().copied(), &mut bytes);
        let len = bytes.len();
        bytes.extend_from_slice(b"after");
        let mut decoded = vec![];
        assert_eq!(decode(&bytes, values.len(), &mut decoded).unwrap(), len);
        assert_eq!(decoded, values);
    }

    #[test]
    fn round_trips_at_block_boundaries() {
        for n in [0, 1, 2, 32, 33, 34, 128, 129, 130, 161, 257] {
            round_trip(&(0..n).map(|i| i * i).collect::<Vec<i64>>());
            round_trip(&vec![7; n as usize]);
        }
        round_trip(&[i64::MIN, i64::MAX, 0, i64::MIN, -1]);
    }

    proptest! {
        #[test]
        fn round_trips(v in proptest::collection::vec(any::<i64>(), 0..300), shift in 0u32..64) {
            round_trip(&v.iter().map(|v| v >> shift).collect::<Vec<_>>());
        }

        #[test]
        fn corrupt_input_never_panics(b in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(&b, 1000, &mut vec![]);
            // A valid header: block size 128, 4 miniblocks, 144 values, first value 0.
            let mut with_header = vec![0x80, 1, 4, 0x90, 1, 0];
            with_header.extend_from_slice(&b);
            let _ = decode(&with_header, 1000, &mut vec![]);
        }

        #[test]
        fn packing_round_trips(v in proptest::collection::vec(any::<u64>(), 0..100), width in 0u32..=64) {
            let mask = if width == 0 { 0 } else { u64::MAX >> (64 - width) };
            let v: Vec<_> = v.iter().map(|v| v & mask).collect();
            let mut bytes = vec![];
            pack(v.iter().copied(), width, &mut bytes);
            let mut decoded = vec![];
            Unpacker::default().unpack(&bytes, width, v.len(), |x| decoded.extend_from_slice(x));
            prop_assert_eq!(decoded, v);
        }
    }
}
