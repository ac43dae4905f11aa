//! Decompresses a message in memory, in steps whose time and memory are bounded.

use std::io::Read as _;

use bytes::buf::Reader;
use bytes::{Buf as _, Bytes};
use skald_model::Error;

use super::decoder::{Decoder, lz4_decoder_bytes};
use super::format::Compression;
use super::zip::ZipDecoder;
use crate::budget::SizeLimit;

/// Maximum output of one step, in bytes.
const STEP_BYTES: usize = 4 << 20;

/// Minimum size of the output buffer, in bytes.
const MIN_CAPACITY: usize = 4 << 10;

/// The compression ratio that is assumed if the body declares no size.
const TYPICAL_RATIO: usize = 4;

/// A declared size is believed only up to this compression ratio.
const MAX_TRUSTED_RATIO: usize = 64;

/// Caps the memory that a Zstandard header can claim, so that sums of sizes cannot overflow.
const MAX_DECODER_BYTES: usize = usize::MAX / 4;

/// The state of an incremental decompression.
pub struct Decompressor {
    decoder: Box<Decoder<Reader<Bytes>>>,
    /// Memory usage of `decoder`, in bytes.
    decoder_bytes: usize,
    is_zip: bool,
    limit: SizeLimit,
    out: Vec<u8>,
    /// Number of bytes written to `out`.
    len: usize,
    /// Size of `out` for the next step, in bytes.
    capacity: usize,
}

impl Decompressor {
    /// Prepares to decompress `body`. The large buffers are allocated by the steps.
    ///
    /// # Errors
    /// `InvalidArgument` if the header is malformed.
    pub fn new(body: Bytes, compression: Compression, limit: SizeLimit) -> Result<Self, Error> {
        let mut expected_bytes = body.len().saturating_mul(TYPICAL_RATIO);
        let mut window_bytes = 0;
        let decoder_bytes = match compression {
            Compression::Gzip => {
                check_gzip_header(&body)?;
                // The trailer holds the length modulo 2^32. An incorrect value only costs extra steps.
                expected_bytes = body.last_chunk::<4>().map_or(0, |b| u32::from_le_bytes(*b) as usize);
                DEFLATE_DECODER_BYTES
            }
            Compression::Deflate | Compression::Zlib => DEFLATE_DECODER_BYTES,
            Compression::Zstd => {
                let frame = ZstdFrameHeader::parse(&body);
                expected_bytes = frame.content_size.unwrap_or(expected_bytes);
                window_bytes = frame.window_size;
                window_bytes.saturating_add(ZSTD_DECODER_BYTES).min(MAX_DECODER_BYTES)
            }
            Compression::Lz4 => {
                window_bytes = lz4_decoder_bytes(&body);
                window_bytes
            }
            Compression::Bzip2 => BZIP2_DECODER_BYTES,
            Compression::Zip => ZIP_DECODER_BYTES,
        };

        // A declared size is untrusted. With one extra byte, the step that reads all of the expected output can
        // also see the end of the stream.
        let expected_bytes = expected_bytes.min(body.len().saturating_mul(MAX_TRUSTED_RATIO));
        let capacity = (expected_bytes + 1).clamp(MIN_CAPACITY, max_capacity(limit));

        let decoder = match compression {
            Compression::Zip => Decoder::for_zip(ZipDecoder::from_bytes(body)),
            _ => Decoder::with_max_window(body.reader(), compression, window_bytes)
                .map_err(|error| Error::internal(format!("failed to create a decoder: {error}")))?,
        };
        let is_zip = compression == Compression::Zip;
        Ok(Self {
            decoder: Box::new(decoder),
            decoder_bytes,
            is_zip,
            limit,
            out: Vec::new(),
            len: 0,
            capacity,
        })
    }

    /// Runs all steps, and returns the output.
    ///
    /// # Errors
    /// The errors of [`Self::step`].
    pub fn finish(mut self) -> Result<Bytes, Error> {
        loop {
            if let Some(output) = self.step()? {
                return Ok(output);
            }
        }
    }

    /// Returns the memory that the next step needs in addition to the compressed body, in bytes.
    pub fn memory_bytes(&self) -> usize {
        // During reallocation, the old and the new buffer coexist.
        let old_buffer = if self.capacity > self.out.len() { self.out.len() } else { 0 };
        self.decoder_bytes + self.capacity + old_buffer
    }

    /// Decompresses up to 4 MiB. Returns the entire output once the stream ends.
    ///
    /// # Errors
    /// `TooLarge` if the output exceeds the limit, `InvalidArgument` if the body is corrupt.
    pub fn step(&mut self) -> Result<Option<Bytes>, Error> {
        self.grow_output();

        let step_end = self.capacity.min(self.len + STEP_BYTES);
        while self.len < step_end {
            match self.decoder.read(&mut self.out[self.len..step_end]) {
                Ok(0) => return self.take_output().map(Some),
                Ok(n) => self.len += n,
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => {}
                // Matches Loki, whose JSON decoder sees empty input in this case.
                Err(e) if self.len == 0 && e.kind() != std::io::ErrorKind::InvalidData && !self.is_zip => {
                    return Err(Error::invalid("EOF"));
                }
                Err(e) => return Err(Error::invalid(format!("corrupt compressed body: {e}"))),
            }
        }

        self.check_limit()?;
        if self.len == self.capacity {
            self.capacity = self.capacity.saturating_mul(2).min(max_capacity(self.limit));
        }
        Ok(None)
    }

    fn grow_output(&mut self) {
        if self.out.is_empty() {
            // The OS maps zeroed pages lazily, so unused capacity is free.
            self.out = vec![0; self.capacity];
        } else if self.capacity > self.out.len() {
            self.out.reserve_exact(self.capacity - self.out.len());
            self.out.resize(self.capacity, 0);
        }
    }

    fn take_output(&mut self) -> Result<Bytes, Error> {
        let mut out = std::mem::take(&mut self.out);
        out.truncate(self.len);
        self.check_limit()?;

        match Compression::detect(&out) {
            Ok(None) => Ok(out.into()),
            Ok(Some(_)) => Err(Error::invalid("body is compressed twice; compress it once")),
            Err(unsupported) => Err(Error::invalid(unsupported.to_string())),
        }
    }

    fn check_limit(&self) -> Result<(), Error> {
        if self.len > self.limit.bytes {
            return Err(self.limit.error(self.len as u64));
        }
        Ok(())
    }
}

/// Returns the largest size of the output buffer. It exceeds `limit`, so that oversized output can be detected.
fn max_capacity(limit: SizeLimit) -> usize {
    limit.bytes.max(MIN_CAPACITY) + 1
}

/// Memory usage of a DEFLATE decoder, in bytes.
const DEFLATE_DECODER_BYTES: usize = 64 << 10;
/// Memory usage of a Zstandard decoder excluding its window, in bytes.
const ZSTD_DECODER_BYTES: usize = 384 << 10;
/// Memory usage of a bzip2 decoder with the largest blocks, in bytes.
const BZIP2_DECODER_BYTES: usize = 4 << 20;
/// Memory usage of a ZIP decoder with its part of the directory, in bytes.
const ZIP_DECODER_BYTES: usize = 1 << 20;

/// Checks the header's magic number and method. The messages are those of Go's `gzip`.
fn check_gzip_header(body: &[u8]) -> Result<(), Error> {
    const HEADER_BYTES: usize = 10;
    const METHOD_DEFLATE: u8 = 8;

    match body {
        [] => Err(Error::invalid("EOF")),
        _ if body.len() < HEADER_BYTES => Err(Error::invalid("unexpected EOF")),
        [0x1f, 0x8b, METHOD_DEFLATE, ..] => Ok(()),
        _ => Err(Error::invalid("gzip: invalid header")),
    }
}

/// The header of a Zstandard frame (RFC 8878, section 3.1.1.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ZstdFrameHeader {
    /// Size of the window that the decoder must allocate, in bytes.
    window_size: usize,
    /// Decompressed size in bytes, if the frame declares it.
    content_size: Option<usize>,
}

impl ZstdFrameHeader {
    /// Parses the first frame header. An invalid one yields the minimum window; the decoder rejects it later.
    fn parse(body: &[u8]) -> Self {
        const MIN_WINDOW: usize = 1 << 10;

        let content_size = zstd::zstd_safe::get_frame_content_size(body).ok().flatten();
        let content_size = content_size.and_then(|n| usize::try_from(n).ok());

        // After the magic number, flag 0x20 marks a single-segment frame, whose window is its whole content.
        // Otherwise the next byte encodes the window as a 5-bit exponent and a 3-bit mantissa.
        let window_size = match body {
            [0x28, 0xb5, 0x2f, 0xfd, flags, ..] if flags & 0x20 != 0 => content_size.unwrap_or(0),
            [0x28, 0xb5, 0x2f, 0xfd, _, descriptor, ..] => {
                let base = 1_usize << (10 + u32::from(descriptor >> 3));
                base + base / 8 * usize::from(descriptor & 7)
            }
            _ => 0,
        };
        Self { window_size: window_size.max(MIN_WINDOW), content_size }
    }
}
