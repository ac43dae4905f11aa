//! Varint and length-prefixed encoding helpers for Skald's own sections.

use skald_model::varint::{put_varint, take_varint};

use super::error::{Result, corrupt};
use super::page::{Compressor, Decompressor, put_compressed, take_compressed};

const ZSTD_LEVEL: i32 = 3;

/// Encodes each part as `u32 uncompressed length · u32 compressed length · zstd`.
pub(crate) fn compress_parts(parts: &[&[u8]]) -> Result<Vec<u8>> {
    let mut compressor = Compressor::new(ZSTD_LEVEL)?;
    let mut out = Vec::new();
    for part in parts {
        put_compressed(part, &mut compressor, &mut out)?;
    }
    Ok(out)
}

/// Consumes and decompresses one of the parts that [`compress_parts`] wrote.
pub(crate) fn take_decompressed(rest: &mut &[u8]) -> Result<Vec<u8>> {
    let compressed = take_compressed(rest).ok_or_else(|| corrupt("section", "truncated"))?;
    compressed.decompress(&mut Decompressor::default())
}

/// Appends `bytes`, prefixed with their length as a varint.
pub(crate) fn put_length_prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Consumes a length-prefixed byte string from the start of `rest`.
pub(crate) fn take_length_prefixed<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take_varint(rest)?).ok()?;
    let (bytes, after) = rest.split_at_checked(length)?;
    *rest = after;
    Some(bytes)
}

/// Consumes a length-prefixed UTF-8 string from the start of `rest`.
pub(crate) fn take_string(rest: &mut &[u8]) -> Option<String> {
    std::str::from_utf8(take_length_prefixed(rest)?).ok().map(str::to_owned)
}
