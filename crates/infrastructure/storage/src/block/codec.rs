//! Compressed parts, strings and integers in the sections and pages of a block.

use skald_model::varint::{take_length_prefixed, take_varint};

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

/// Decompresses the first `N` parts that [`compress_parts`] wrote. `what` names the section in errors.
pub(crate) fn decompress_parts<const N: usize>(
    mut section: &[u8],
    what: &'static str,
) -> Result<[Vec<u8>; N]> {
    let mut decompressor = Decompressor::default();
    let mut parts = [const { Vec::new() }; N];
    for part in &mut parts {
        let compressed = take_compressed(&mut section).ok_or_else(|| corrupt(what, "truncated"))?;
        *part = compressed.decompress(&mut decompressor)?;
    }
    Ok(parts)
}

/// Consumes a length-prefixed UTF-8 string from the start of `rest`.
pub(crate) fn take_string(rest: &mut &[u8]) -> Option<String> {
    str::from_utf8(take_length_prefixed(rest)?).ok().map(str::to_owned)
}

/// Bounds-checked sequential reader of little-endian integers and varints.
pub(super) struct ByteReader<'a> {
    /// The bytes that are not read yet.
    pub(super) rest: &'a [u8],
    /// Names the data in errors.
    what: &'static str,
}

impl<'a> ByteReader<'a> {
    pub(super) fn new(rest: &'a [u8], what: &'static str) -> Self {
        Self { rest, what }
    }

    #[inline]
    pub(super) fn take(&mut self, len: usize) -> Result<&'a [u8]> {
        self.rest.split_off(..len).ok_or_else(|| corrupt(self.what, "truncated"))
    }

    #[inline]
    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        Ok(self.take(N)?.try_into().expect("`take` returns exactly N bytes"))
    }

    pub(super) fn u32(&mut self) -> Result<u32> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    pub(super) fn u64(&mut self) -> Result<u64> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    #[inline]
    pub(super) fn varint(&mut self) -> Result<u64> {
        take_varint(&mut self.rest).ok_or_else(|| corrupt(self.what, "truncated or invalid varint"))
    }
}
