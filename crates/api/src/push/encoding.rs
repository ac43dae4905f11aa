//! `Content-Type` and `Content-Encoding` parsing for pushes, and Snappy block decompression.

use bytes::Bytes;
use http::{HeaderMap, header};
use skald_http::media_type::media_type;
use skald_model::Error;

use crate::body::too_large;

/// Name of the setting that limits the decompressed size of a push.
pub(super) const DECOMPRESSED_SIZE_SETTING: &str = "distributor.max_decompressed_size";

/// The format of a push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// JSON.
    Json,
    /// Protobuf, compressed as one raw Snappy block.
    SnappyProtobuf,
}

/// The compression of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// The body is not compressed.
    None,
    /// gzip (RFC 1952), with one or more members.
    Gzip,
    /// Raw DEFLATE (RFC 1951) without a zlib header, which is how Loki interprets `deflate`.
    Deflate,
    /// zlib (RFC 1950), which is how HTTP and gRPC define `deflate`. A body without a zlib header is raw DEFLATE.
    Zlib,
    /// Zstandard frames.
    Zstd,
    /// LZ4 frames.
    Lz4,
}

/// Parses `Content-Encoding` and then `Content-Type`, in the same order as Loki.
///
/// # Errors
/// `InvalidArgument` for an unsupported encoding or invalid media type, with the same messages as Loki and
/// Go's `mime` package.
pub fn parse_headers(headers: &HeaderMap) -> Result<(Format, Compression), Error> {
    let compression = match headers.get(header::CONTENT_ENCODING).map_or(&b""[..], |v| v.as_bytes()) {
        b"" | b"snappy" => Compression::None,
        b"gzip" => Compression::Gzip,
        b"deflate" => Compression::Deflate,
        other => {
            let other = String::from_utf8_lossy(other);
            return Err(Error::invalid(format!("Content-Encoding \"{other}\" not supported")));
        }
    };
    let format = match media_type(headers)?.as_str() {
        "application/json" => Format::Json,
        // Loki treats every other media type as protobuf.
        _ => Format::SnappyProtobuf,
    };
    Ok((format, compression))
}

/// Returns the decompressed length that a Snappy block declares, or 0 if it is missing or impossibly large.
pub(crate) fn snappy_decompressed_len(block: &[u8]) -> usize {
    snap::raw::decompress_len(block).ok().filter(|len| len / 64 <= block.len()).unwrap_or(0)
}

/// Decompresses one raw Snappy block, after checking its declared length against `limit` bytes.
///
/// # Errors
/// `TooLarge` if the length exceeds `limit`, `InvalidArgument` with Go's message if the block is corrupt.
pub fn decompress_snappy(block: &[u8], limit: usize) -> Result<Bytes, Error> {
    let corrupt = || Error::invalid("snappy: corrupt input");
    // An empty block lacks the length header, but the `snap` crate accepts it.
    if block.is_empty() {
        return Err(corrupt());
    }
    let len = snap::raw::decompress_len(block).map_err(|_| corrupt())?;
    // A Snappy element expands to at most 64 bytes, so a higher ratio means a corrupt declared length.
    if len / 64 > block.len() {
        return Err(corrupt());
    }
    if len > limit {
        return Err(too_large(len as u64, limit, DECOMPRESSED_SIZE_SETTING));
    }
    snap::raw::Decoder::new().decompress_vec(block).map(Bytes::from).map_err(|_| corrupt())
}

#[cfg(test)]
mod tests {
    use super::*;
    use skald_model::Kind;

    #[track_caller]
    fn check(
        content_type: Option<&str>,
        encoding: Option<&str>,
        expected: Result<(Format, Compression), &str>,
    ) {
        let mut headers = HeaderMap::new();
        if let Some(v) = content_type {
            headers.insert(header::CONTENT_TYPE, v.parse().unwrap());
        }
        if let Some(v) = encoding {
            headers.insert(header::CONTENT_ENCODING, v.parse().unwrap());
        }
        assert_eq!(
            parse_headers(&headers).map_err(|e| e.message),
            expected.map_err(str::to_owned),
            "{content_type:?}"
        );
    }

    #[test]
    fn parses_content_headers() {
        use Compression::{Deflate, Gzip, None as Plain};
        use Format::*;
        check(Some("application/json"), None, Ok((Json, Plain)));
        check(Some("APPLICATION/JSON; charset=utf-8"), Some("gzip"), Ok((Json, Gzip)));
        check(Some("application/json;"), Some("deflate"), Ok((Json, Deflate)));
        check(Some("application/json; charset=\"a;\\\"b\" ; x=y"), None, Ok((Json, Plain)));
        check(Some("application/x-protobuf"), Some("snappy"), Ok((SnappyProtobuf, Plain)));
        check(Some("text"), Some(""), Ok((SnappyProtobuf, Plain)));
        check(Some("application/json"), Some("br"), Err("Content-Encoding \"br\" not supported"));
        check(None, None, Err("mime: no media type"));
        check(Some("; charset=utf-8"), None, Err("mime: no media type"));
        check(Some("a b"), None, Err("mime: expected slash after first token"));
        check(Some("garbage/;;"), None, Err("mime: expected token after slash"));
        check(Some("a/b/c"), None, Err("mime: unexpected content after media subtype"));
        check(Some("a/b; c"), None, Err("mime: invalid media parameter"));
        check(Some("a/b; c=1; C=2"), None, Err("mime: duplicate parameter name"));
    }

    #[test]
    fn validates_snappy_length_before_decompressing() {
        let data = vec![b'a'; 100_000];
        let block = snap::raw::Encoder::new().compress_vec(&data).unwrap();
        assert_eq!(decompress_snappy(&block, 100_000).unwrap(), data);
        assert_eq!(decompress_snappy(&block, 99_999).unwrap_err().kind, Kind::TooLarge);
        for bad in
            [&b""[..], b"\xff\xff\xff\xff\x0f", b"\xff\xff\xff\x7f\0", &block[..block.len() - 1], b"\x8a8"]
        {
            let e = decompress_snappy(bad, 1 << 30).unwrap_err();
            assert_eq!((e.kind, e.message.as_str()), (Kind::InvalidArgument, "snappy: corrupt input"));
        }
        assert_eq!(decompress_snappy(&[0], 9).unwrap(), Bytes::new());
    }
}
