//! Varint and length-prefixed encoding helpers for Skald's own sections.

use skald_model::varint::{put_varint, take_varint};

/// Appends `bytes`, prefixed with their length as a varint.
pub(super) fn put_length_prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Consumes a length-prefixed byte string from the start of `rest`.
pub(super) fn take_length_prefixed<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take_varint(rest)?).ok()?;
    let (bytes, after) = rest.split_at_checked(length)?;
    *rest = after;
    Some(bytes)
}

/// Consumes a length-prefixed UTF-8 string from the start of `rest`.
pub(super) fn take_string(rest: &mut &[u8]) -> Option<String> {
    std::str::from_utf8(take_length_prefixed(rest)?).ok().map(str::to_owned)
}
