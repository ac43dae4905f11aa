//! Incremental decompression. Memory is reserved before each step, and no step occupies a thread for long.

use std::io::Read;

use bytes::buf::Reader;
use bytes::{Buf as _, Bytes};
use flate2::bufread::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};
use skald_model::Error;

use super::encoding::{Compression, DECOMPRESSED_SIZE_SETTING};
use crate::body::budget::BodyReservation;
use crate::body::too_large;

/// Maximum output of one step, in bytes.
const STEP_BYTES: usize = 4 << 20;

/// Minimum size of the output buffer, in bytes.
const MIN_CAPACITY: usize = 4 << 10;

/// Decompresses `body` to at most `limit` bytes.
///
/// The caller passes a `reservation` that accounts for the memory of `body`. When this function succeeds, the
/// reservation accounts for the output instead.
///
/// # Errors
/// `TooLarge` if the output exceeds `limit`, `InvalidArgument` if the body is corrupt, and the errors of
/// [`BodyReservation::grow_to`].
pub(crate) async fn decompress(
    reservation: &mut BodyReservation,
    body: Bytes,
    compression: Compression,
    limit: usize,
) -> Result<Bytes, Error> {
    if compression == Compression::None {
        return Ok(body);
    }
    let base = reservation.bytes();
    let mut decompressor = Decompressor::new(body, compression, limit)?;
    loop {
        reservation.grow_to(base + decompressor.memory_bytes()).await?;
        let work = move || decompressor.step().map(|output| (output, decompressor));
        let (output, returned) = reservation.run_cpu_bound(work).await??;
        if let Some(output) = output {
            drop(returned);
            reservation.shrink_to(output.len());
            return Ok(output);
        }
        decompressor = returned;
    }
}

/// The state of an incremental decompression.
struct Decompressor {
    decoder: Box<dyn Read + Send>,
    /// Memory usage of `decoder`, in bytes.
    decoder_bytes: usize,
    limit: usize,
    out: Vec<u8>,
    /// Number of bytes written to `out`.
    len: usize,
    /// Size of `out` for the next step, in bytes.
    capacity: usize,
}

impl Decompressor {
    fn new(body: Bytes, compression: Compression, limit: usize) -> Result<Self, Error> {
        // `hint` is the expected output size: what the body declares, or else 4 times its size. A declared
        // size is untrusted, so it is capped at 64 times the body's size.
        let (decoder, decoder_bytes, hint): (Box<dyn Read + Send>, _, _) = match compression {
            Compression::None => (Box::new(body.reader()), 0, 0),
            Compression::Gzip => {
                check_gzip_header(&body)?;
                // The trailer holds the length modulo 2^32. An incorrect value only costs extra steps.
                let hint = body.last_chunk::<4>().map_or(0, |b| u32::from_le_bytes(*b) as usize);
                let hint = hint.min(body.len().saturating_mul(64));
                (Box::new(MultiGzDecoder::new(body.reader())), DEFLATE_DECODER_BYTES, hint)
            }
            // The low bits of a zlib header name the method 8. In raw DEFLATE, they would be a stored block
            // with nonzero padding, which encoders do not write.
            Compression::Zlib if body.first().is_some_and(|byte| byte & 0x0f == 8) => {
                let hint = body.len().saturating_mul(4);
                (Box::new(ZlibDecoder::new(body.reader())), DEFLATE_DECODER_BYTES, hint)
            }
            Compression::Deflate | Compression::Zlib => {
                let hint = body.len().saturating_mul(4);
                (Box::new(DeflateDecoder::new(body.reader())), DEFLATE_DECODER_BYTES, hint)
            }
            Compression::Zstd => {
                let frame = ZstdFrameHeader::parse(&body);
                let hint = frame.content_size.unwrap_or(body.len() * 4).min(body.len().saturating_mul(64));
                (
                    Box::new(zstd_decoder(body, frame.window_size)?),
                    frame.window_size + ZSTD_DECODER_BYTES,
                    hint,
                )
            }
            Compression::Lz4 => {
                let (bytes, hint) = (lz4_decoder_bytes(&body), body.len().saturating_mul(4));
                (Box::new(lz4_flex::frame::FrameDecoder::new(body.reader())), bytes, hint)
            }
        };
        // One extra byte is needed to detect the end of the stream, or that the output exceeds the limit.
        let capacity = (hint + 1).clamp(MIN_CAPACITY, limit.max(MIN_CAPACITY) + 1);
        Ok(Self { decoder, decoder_bytes, limit, out: Vec::new(), len: 0, capacity })
    }

    /// Returns the memory that the next step needs in addition to the compressed body, in bytes.
    fn memory_bytes(&self) -> usize {
        // During reallocation, the old and the new buffer coexist.
        let old_buffer = if self.capacity > self.out.len() { self.out.len() } else { 0 };
        self.decoder_bytes + self.capacity + old_buffer
    }

    /// Decompresses up to [`STEP_BYTES`]. Returns the entire output once the stream ends.
    fn step(&mut self) -> Result<Option<Bytes>, Error> {
        if self.out.is_empty() {
            // The OS maps zeroed pages lazily, so unused capacity is free.
            self.out = vec![0; self.capacity];
        } else if self.capacity > self.out.len() {
            self.out.reserve_exact(self.capacity - self.out.len());
            self.out.resize(self.capacity, 0);
        }
        let step_end = self.capacity.min(self.len + STEP_BYTES);
        while self.len < step_end {
            match self.decoder.read(&mut self.out[self.len..step_end]) {
                Ok(0) => {
                    let mut out = std::mem::take(&mut self.out);
                    out.truncate(self.len);
                    return self.check_limit().map(|()| Some(Bytes::from(out)));
                }
                Ok(n) => self.len += n,
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => {}
                // Matches Loki, whose JSON decoder sees empty input in this case.
                Err(_) if self.len == 0 => return Err(Error::invalid("EOF")),
                Err(e) => return Err(Error::invalid(format!("corrupt compressed body: {e}"))),
            }
        }
        self.check_limit()?;
        if self.len == self.capacity {
            self.capacity = self.capacity.saturating_mul(2).min(self.limit.max(MIN_CAPACITY) + 1);
        }
        Ok(None)
    }

    fn check_limit(&self) -> Result<(), Error> {
        if self.len > self.limit {
            return Err(too_large(self.len as u64, self.limit, DECOMPRESSED_SIZE_SETTING));
        }
        Ok(())
    }
}

/// Memory usage of a DEFLATE decoder, in bytes.
const DEFLATE_DECODER_BYTES: usize = 64 << 10;
/// Memory usage of a Zstandard decoder excluding its window, in bytes.
const ZSTD_DECODER_BYTES: usize = 384 << 10;

/// Checks the 10-byte header's magic number and method (8 is DEFLATE). The messages are those of Go's `gzip`.
fn check_gzip_header(body: &[u8]) -> Result<(), Error> {
    let message = match body {
        [] => "EOF",
        [0x1f, 0x8b, 8, ..] if body.len() >= 10 => return Ok(()),
        _ if body.len() < 10 => "unexpected EOF",
        _ => "gzip: invalid header",
    };
    Err(Error::invalid(message))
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

/// Creates a decoder that rejects frames whose window exceeds `window_size` rounded up to a power of two.
fn zstd_decoder(
    body: Bytes,
    window_size: usize,
) -> Result<zstd::stream::read::Decoder<'static, Reader<Bytes>>, Error> {
    let init_error = |e: std::io::Error| Error::internal(format!("failed to create zstd decoder: {e}"));
    let mut decoder = zstd::stream::read::Decoder::with_buffer(body.reader()).map_err(init_error)?;
    // Clamp to libzstd's minimum window and its default maximum.
    let window_log = window_size.clamp(1 << 10, 1 << 27).next_power_of_two().ilog2();
    decoder.window_log_max(window_log).map_err(init_error)?;
    Ok(decoder)
}

/// Returns the memory usage of an LZ4 frame decoder, in bytes. It buffers at most three blocks.
fn lz4_decoder_bytes(body: &[u8]) -> usize {
    // After the magic number and the flags, bits 4 to 6 encode the maximum block size: 4 is 64 KiB, and 7 is
    // 4 MiB. For any other header, assume the 8 MiB blocks of the legacy frame format.
    let block = match body {
        [0x04, 0x22, 0x4d, 0x18, _, block, ..] => 1_usize << (8 + 2 * u32::from((block >> 4 & 7).max(4))),
        _ => 8 << 20,
    };
    3 * block + (64 << 10)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::body::budget::tests::budget;
    use flate2::write::{DeflateEncoder, GzEncoder, ZlibEncoder};
    use skald_model::Kind;
    use std::io::Write as _;

    async fn run(body: impl Into<Bytes>, compression: Compression, limit: usize) -> Result<Bytes, Error> {
        let mut reservation = budget(64 << 20).empty_reservation();
        decompress(&mut reservation, body.into(), compression, limit).await
    }

    fn gzip(data: &[u8]) -> Vec<u8> {
        let mut e = GzEncoder::new(Vec::new(), flate2::Compression::fast());
        e.write_all(data).unwrap();
        e.finish().unwrap()
    }

    fn deflate(data: &[u8]) -> Vec<u8> {
        let mut e = DeflateEncoder::new(Vec::new(), flate2::Compression::fast());
        e.write_all(data).unwrap();
        e.finish().unwrap()
    }

    fn zlib(data: &[u8]) -> Vec<u8> {
        let mut e = ZlibEncoder::new(Vec::new(), flate2::Compression::fast());
        e.write_all(data).unwrap();
        e.finish().unwrap()
    }

    fn lz4(data: &[u8]) -> Vec<u8> {
        let mut e = lz4_flex::frame::FrameEncoder::new(Vec::new());
        e.write_all(data).unwrap();
        e.finish().unwrap()
    }

    fn zstd(data: &[u8]) -> Vec<u8> {
        zstd::encode_all(data, 1).unwrap()
    }

    #[tokio::test]
    async fn decompresses_all_encodings_up_to_limit() {
        let data: Vec<u8> = (0..1_000_000_u32).map(|i| (i / 1000) as u8).collect();
        for (compression, body) in [
            (Compression::Gzip, gzip(&data)),
            (Compression::Deflate, deflate(&data)),
            (Compression::Zlib, zlib(&data)),
            (Compression::Zlib, deflate(&data)),
            (Compression::Zstd, zstd(&data)),
            (Compression::Lz4, lz4(&data)),
        ] {
            for limit in [data.len(), 2 * data.len()] {
                let output = run(body.clone(), compression, limit).await.unwrap();
                assert!(output == data, "{compression:?}");
            }
            for limit in [data.len() - 1, 10] {
                let error = run(body.clone(), compression, limit).await.unwrap_err();
                assert_eq!(error.kind, Kind::TooLarge, "{compression:?} {error}");
            }
        }
    }

    #[tokio::test]
    async fn accounts_for_actual_size_despite_misleading_gzip_trailer() {
        // The body ends with the trailer of an empty gzip member, which declares a size of 0.
        let misleading = [gzip(&vec![b'x'; 10 << 20]), gzip(b"")].concat();
        assert_eq!(run(misleading.clone(), Compression::Gzip, 64 << 20).await.unwrap().len(), 10 << 20);
        let mut reservation = budget(8 << 20).empty_reservation();
        let error =
            decompress(&mut reservation, misleading.into(), Compression::Gzip, 64 << 20).await.unwrap_err();
        assert_eq!(error.kind, Kind::TooLarge);
        assert!(error.message.contains("max_inflight_bytes"), "{error}");
    }

    #[tokio::test]
    async fn zstd_window_counts_against_budget() {
        // This empty frame declares a 64 MiB window. One request may reserve only 48 MiB of the 64 MiB budget
        // in `run`, so the frame is too large even though it has no output.
        let large = [0x28, 0xb5, 0x2f, 0xfd, 0, 16 << 3, 1, 0, 0];
        assert_eq!(
            ZstdFrameHeader::parse(&large),
            ZstdFrameHeader { window_size: 64 << 20, content_size: None }
        );
        assert_eq!(run(large.to_vec(), Compression::Zstd, 99).await.unwrap_err().kind, Kind::TooLarge);
        // Memory is reserved only for the window of the first frame, so the decoder must reject a later frame
        // that needs a larger one.
        let hidden = [&zstd(b"x")[..], &large].concat();
        assert_eq!(run(hidden, Compression::Zstd, 99).await.unwrap_err().kind, Kind::InvalidArgument);
    }

    #[tokio::test]
    async fn rejects_corrupt_bodies() {
        let message =
            async |body: Vec<u8>, compression| run(body, compression, 99).await.unwrap_err().message;
        assert_eq!(message(vec![], Compression::Gzip).await, "EOF");
        assert_eq!(message(b"\x1f\x8b".to_vec(), Compression::Gzip).await, "unexpected EOF");
        assert_eq!(message(b"{\"streams\":[]}".to_vec(), Compression::Gzip).await, "gzip: invalid header");
        let complete = gzip(&[b'x'; 9999]);
        let truncated = complete[..complete.len() - 9].to_vec();
        assert_eq!(run(truncated, Compression::Gzip, 1 << 20).await.unwrap_err().kind, Kind::InvalidArgument);
        // `Deflate` means raw DEFLATE, so a body with a zlib header is corrupt.
        let mut e = ZlibEncoder::new(Vec::new(), flate2::Compression::fast());
        e.write_all(b"{}").unwrap();
        assert_eq!(message(e.finish().unwrap(), Compression::Deflate).await, "EOF");
    }
}
