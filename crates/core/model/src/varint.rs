//! Unsigned LEB128 varints, as used by Protobuf, Thrift, Parquet and Skald's own formats.

/// The longest encoding of a `u64`, in bytes.
pub const MAX_VARINT_BYTES: usize = 10;

/// Appends `value`.
#[inline]
pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Decodes the varint at the start of `bytes`. Returns the value and the remaining bytes, or `None` if the
/// varint is truncated or overflows a `u64`.
#[inline]
pub fn get_varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    match bytes {
        [byte @ ..0x80, rest @ ..] => Some((u64::from(*byte), rest)),
        _ => get_long_varint(bytes),
    }
}

#[inline]
fn get_long_varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut value = 0u64;
    for (index, byte) in bytes.iter().enumerate().take(MAX_VARINT_BYTES) {
        value |= u64::from(byte & 0x7f) << (7 * index);
        if *byte < 0x80 {
            // The tenth byte holds only the top bit of a `u64`.
            let overflows = index == MAX_VARINT_BYTES - 1 && *byte > 1;
            return if overflows { None } else { Some((value, &bytes[index + 1..])) };
        }
    }
    None
}

/// Like [`get_varint`], but advances `bytes` past the varint.
#[inline]
pub fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let (value, rest) = get_varint(bytes)?;
    *bytes = rest;
    Some(value)
}

/// Returns the encoded length of `value`, in bytes.
#[inline]
pub fn varint_len(value: u64) -> usize {
    (u64::BITS - (value | 1).leading_zeros()).div_ceil(7) as usize
}

/// Maps signed to unsigned integers as in Protobuf, so that small magnitudes give short varints.
#[inline]
pub fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

/// The inverse of [`zigzag`].
#[inline]
pub fn unzigzag(value: u64) -> i64 {
    (value >> 1) as i64 ^ -((value & 1) as i64)
}

/// Appends `bytes`, prefixed with their length as a varint.
#[inline]
pub fn put_length_prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Consumes a length-prefixed byte string from the start of `rest`.
#[inline]
pub fn take_length_prefixed<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take_varint(rest)?).ok()?;
    rest.split_off(..length)
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn round_trips_and_detects_truncation(value: u64, shift in 0..64) {
            let (value, mut bytes) = (value >> shift, vec![]);
            put_varint(&mut bytes, value);
            assert_eq!(bytes.len(), varint_len(value));
            assert_eq!(get_varint(&bytes), Some((value, &[][..])));
            assert_eq!(get_varint(&bytes[..bytes.len() - 1]), None);
        }
    }

    #[test]
    fn rejects_overflow() {
        assert_eq!(get_varint(&[[0xff; 9].as_slice(), &[2]].concat()), None);
    }
}
