//! Compressed parts and strings in Skald's own sections.

use skald_model::varint::take_length_prefixed;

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

/// Consumes a length-prefixed UTF-8 string from the start of `rest`.
pub(crate) fn take_string(rest: &mut &[u8]) -> Option<String> {
    std::str::from_utf8(take_length_prefixed(rest)?).ok().map(str::to_owned)
}
