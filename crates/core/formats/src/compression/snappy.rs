//! Raw Snappy blocks, which have no signature and are decompressed as a whole.

use bytes::Bytes;
use skald_model::Error;

use crate::budget::SizeLimit;

/// A Snappy element expands to at most this many bytes, so a higher ratio means a corrupt declared length.
const MAX_RATIO: usize = 64;

/// Returns the decompressed length that a Snappy block declares, or 0 if it is missing or impossibly large.
pub(crate) fn decompressed_len(block: &[u8]) -> usize {
    snap::raw::decompress_len(block).ok().filter(|len| len / MAX_RATIO <= block.len()).unwrap_or(0)
}

/// Decompresses one raw Snappy block, after checking its declared length against `limit` bytes.
///
/// # Errors
/// `TooLarge` if the length exceeds `limit`, `InvalidArgument` with Go's message if the block is corrupt.
pub fn decompress(block: &[u8], limit: SizeLimit) -> Result<Bytes, Error> {
    // An empty block lacks the length header, but the `snap` crate accepts it.
    if block.is_empty() {
        return Err(corrupt());
    }

    let len = snap::raw::decompress_len(block).map_err(|_| corrupt())?;
    if len / MAX_RATIO > block.len() {
        return Err(corrupt());
    }
    if len > limit.bytes {
        return Err(limit.error(len as u64));
    }

    snap::raw::Decoder::new().decompress_vec(block).map(Bytes::from).map_err(|_| corrupt())
}

fn corrupt() -> Error {
    Error::invalid("snappy: corrupt input")
}

#[cfg(test)]
mod tests {
    use super::*;
    use skald_model::Kind;

    #[test]
    fn validates_snappy_length_before_decompressing() {
        let data = vec![b'a'; 100_000];
        let block = snap::raw::Encoder::new().compress_vec(&data).unwrap();
        assert_eq!(decompress(&block, SizeLimit::fixed(100_000)).unwrap(), data);
        assert_eq!(decompress(&block, SizeLimit::fixed(99_999)).unwrap_err().kind, Kind::TooLarge);
        for bad in
            [&b""[..], b"\xff\xff\xff\xff\x0f", b"\xff\xff\xff\x7f\0", &block[..block.len() - 1], b"\x8a8"]
        {
            let e = decompress(bad, SizeLimit::fixed(1 << 30)).unwrap_err();
            assert_eq!((e.kind, e.message.as_str()), (Kind::InvalidArgument, "snappy: corrupt input"));
        }
        assert_eq!(decompress(&[0], SizeLimit::fixed(9)).unwrap(), Bytes::new());
    }
}
