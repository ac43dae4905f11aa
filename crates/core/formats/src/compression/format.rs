//! Identifies a format by its signature, or by `Content-Encoding`.

use std::io;

use http::{HeaderMap, header};
use skald_model::Error;

/// A supported compression format. All of them may have several members or frames, except for DEFLATE and zlib.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// gzip (RFC 1952).
    Gzip,
    /// Raw DEFLATE (RFC 1951), which is how Loki interprets `deflate`.
    Deflate,
    /// zlib (RFC 1950), which is how HTTP and gRPC define `deflate`. Input without a zlib header is raw DEFLATE.
    Zlib,
    /// Zstandard.
    Zstd,
    /// LZ4 frames.
    Lz4,
    /// bzip2.
    Bzip2,
    /// A ZIP archive. Its content is the concatenation of its text files.
    Zip,
}

/// The input is an archive or is compressed, in a format that Skald cannot read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} files are not supported; extract or convert it first")]
pub struct UnsupportedFormat(&'static str);

impl From<UnsupportedFormat> for io::Error {
    fn from(error: UnsupportedFormat) -> Self {
        Self::new(io::ErrorKind::Unsupported, error)
    }
}

/// The magic bytes at the start of each format. None of them starts a valid push.
const SIGNATURES: [(&[u8], Result<Compression, UnsupportedFormat>); 10] = [
    (b"\x1f\x8b", Ok(Compression::Gzip)),
    (b"\x28\xb5\x2f\xfd", Ok(Compression::Zstd)),
    // A skippable frame, which `pzstd` writes first.
    (b"\x50\x2a\x4d\x18", Ok(Compression::Zstd)),
    (b"\x04\x22\x4d\x18", Ok(Compression::Lz4)),
    (b"BZh", Ok(Compression::Bzip2)),
    (b"PK\x03\x04", Ok(Compression::Zip)),
    (b"\xfd7zXZ\0", Err(UnsupportedFormat("xz"))),
    (b"\x1f\x9d", Err(UnsupportedFormat("compress (.Z)"))),
    (b"7z\xbc\xaf\x27\x1c", Err(UnsupportedFormat("7z"))),
    (b"Rar!\x1a\x07", Err(UnsupportedFormat("RAR"))),
];

impl Compression {
    /// Detects the format of an input from its first bytes. Returns `None` if it is not compressed.
    ///
    /// # Errors
    /// Fails if `head` has the signature of an unsupported format. Recognizing tar requires the first 263 bytes.
    pub fn detect(head: &[u8]) -> Result<Option<Self>, UnsupportedFormat> {
        // A tar header has its signature at offset 257, after the NUL padding of the previous field.
        if matches!(head.get(256..263), Some(b"\0ustar\0" | b"\0ustar ")) {
            return Err(UnsupportedFormat("tar"));
        }

        // The lowest bit of the flags of a ZIP member, which follow its signature and a version.
        if matches!(head, [b'P', b'K', 3, 4, _, _, flags, ..] if flags & 1 == 1) {
            return Err(UnsupportedFormat("encrypted ZIP"));
        }

        let format = SIGNATURES.iter().find(|(magic, _)| head.starts_with(magic)).map(|(_, format)| *format);
        // Text can start with `BZh` too. In bzip2, a digit for the block size follows, and then the first byte of a
        // block (0x31) or of the end marker (0x17).
        let has_block = matches!(head, [_, _, _, b'1'..=b'9'] | [_, _, _, b'1'..=b'9', 0x31 | 0x17, ..]);
        match format.transpose()? {
            Some(Self::Bzip2) if !has_block => Ok(None),
            format => Ok(format),
        }
    }

    /// Returns `true` if [`Self::detect`] needs more bytes than `head` to recognize a signature.
    pub fn may_be_signature(head: &[u8]) -> bool {
        SIGNATURES.iter().any(|(magic, _)| magic.starts_with(head))
    }

    /// Returns the compression that `Content-Encoding` names, or else the one that `body` shows.
    ///
    /// # Errors
    /// `InvalidArgument` for an unsupported format.
    pub fn for_request(headers: &HeaderMap, body: &[u8]) -> Result<Option<Self>, Error> {
        let encoding = headers.get(header::CONTENT_ENCODING).map_or(&b""[..], |value| value.as_bytes());
        match &encoding.to_ascii_lowercase()[..] {
            b"" | b"identity" => Self::detect(body).map_err(|error| Error::invalid(error.to_string())),
            b"gzip" | b"x-gzip" => Ok(Some(Self::Gzip)),
            b"deflate" | b"zlib" => Ok(Some(Self::Zlib)),
            b"zstd" => Ok(Some(Self::Zstd)),
            b"lz4" => Ok(Some(Self::Lz4)),
            _ => Err(Error::invalid(format!(
                "Content-Encoding \"{}\" not supported, expected gzip, deflate, zstd or lz4",
                String::from_utf8_lossy(encoding)
            ))),
        }
    }

    /// Like [`Self::for_request`], but ignores `snappy`, which is part of Loki's protobuf format.
    ///
    /// # Errors
    /// `InvalidArgument` for an unsupported format.
    pub fn for_loki_request(headers: &HeaderMap, body: &[u8]) -> Result<Option<Self>, Error> {
        if headers.get(header::CONTENT_ENCODING).is_some_and(|value| value == "snappy") {
            return Ok(None);
        }
        Self::for_request(headers, body)
    }
}

/// Returns `true` if the first few kilobytes of an input are not text.
///
/// The test counts the control characters that terminals do not use. They make up 9% of random data, but hardly
/// occur in text of any 8-bit encoding.
pub fn is_binary(sample: &[u8]) -> bool {
    const MIN_CONTROL_BYTES: usize = 4;
    const MAX_CONTROL_PERCENT: usize = 4;

    let control_bytes = sample.windows(2).filter(|pair| ends_with_control_byte(pair)).count();
    if control_bytes < MIN_CONTROL_BYTES {
        return false;
    }
    let nonzero_bytes = sample.iter().filter(|byte| **byte != 0).count();
    control_bytes * 100 > nonzero_bytes * MAX_CONTROL_PERCENT
}

/// Returns `true` if the second of two bytes is a control character that terminals do not use.
#[inline]
fn ends_with_control_byte(pair: &[u8]) -> bool {
    match pair {
        // A truncated log file can contain a long run of NUL bytes. A run therefore counts only once, and not at
        // all at the start of a line.
        [0 | b'\n', 0] => false,
        // All control characters except bell, backspace, whitespace (7 to 13) and escape (27).
        [_, 0..=6 | 14..=26 | 28..=31] => true,
        _ => false,
    }
}
