//! A streaming decoder for every [`Compression`].

use std::io::{self, BufRead, Read};

use bzip2::bufread::MultiBzDecoder;
use flate2::bufread::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};
use lz4_flex::frame::FrameDecoder;

use super::format::Compression;
use super::zip::ZipDecoder;

/// The smallest window of libzstd, and its default maximum, in bytes.
const MIN_ZSTD_WINDOW: usize = 1 << 10;
const MAX_ZSTD_WINDOW: usize = 1 << 27;

/// Decompresses `R`. If the input is corrupt or truncated, it yields the intact part and then an error.
pub struct Decoder<R: BufRead>(Inner<R>);

enum Inner<R: BufRead> {
    Gzip(MultiGzDecoder<R>),
    Deflate(DeflateDecoder<R>),
    Zlib(ZlibDecoder<R>),
    Zstd(zstd::Decoder<'static, R>),
    Lz4(Lz4Frames<R>),
    Bzip2(MultiBzDecoder<R>),
    Zip(Box<ZipDecoder>),
}

impl<R: BufRead> Decoder<R> {
    /// Creates a decoder. It copies a ZIP archive to memory; [`ZipDecoder::from_file`] does not.
    ///
    /// # Errors
    /// Fails if the start of `input` cannot be read, or a ZIP archive is too large for that.
    pub fn new(input: R, compression: Compression) -> io::Result<Self> {
        Self::with_max_window(input, compression, MAX_ZSTD_WINDOW)
    }

    pub(super) fn for_zip(decoder: ZipDecoder) -> Self {
        Self(Inner::Zip(Box::new(decoder)))
    }

    /// Like [`Self::new`], but rejects Zstandard and LZ4 frames that need more than about `window_bytes`.
    pub(super) fn with_max_window(
        mut input: R,
        compression: Compression,
        window_bytes: usize,
    ) -> io::Result<Self> {
        let head = input.fill_buf()?;
        let inner = match compression {
            Compression::Gzip => Inner::Gzip(MultiGzDecoder::new(input)),
            // Some clients send raw DEFLATE where zlib is expected. The low four bits of a zlib header are always 8.
            // In raw DEFLATE, those bits would start a stored block with nonzero padding, which no encoder writes.
            Compression::Zlib if head.first().is_some_and(|byte| byte & 0x0f == 8) => {
                Inner::Zlib(ZlibDecoder::new(input))
            }
            Compression::Deflate | Compression::Zlib => Inner::Deflate(DeflateDecoder::new(input)),
            Compression::Zstd => {
                let mut decoder = zstd::Decoder::with_buffer(input)?;
                let max_window = window_bytes.clamp(MIN_ZSTD_WINDOW, MAX_ZSTD_WINDOW).next_power_of_two();
                decoder.window_log_max(max_window.ilog2())?;
                Inner::Zstd(decoder)
            }
            Compression::Lz4 => {
                Inner::Lz4(Lz4Frames { max_bytes: window_bytes, frame: Some(FrameDecoder::new(input)) })
            }
            Compression::Bzip2 => Inner::Bzip2(MultiBzDecoder::new(input)),
            Compression::Zip => Inner::Zip(Box::new(ZipDecoder::from_stream(input)?)),
        };
        Ok(Self(inner))
    }
}

impl<R: BufRead> Read for Decoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() {
            return Ok(0);
        }

        match &mut self.0 {
            Inner::Gzip(decoder) => decoder.read(buffer),
            Inner::Deflate(decoder) => decoder.read(buffer),
            Inner::Zlib(decoder) => decoder.read(buffer),
            Inner::Zstd(decoder) => decoder.read(buffer),
            Inner::Lz4(decoder) => decoder.read(buffer),
            Inner::Bzip2(decoder) => decoder.read(buffer),
            Inner::Zip(decoder) => decoder.read(buffer),
        }
    }
}

/// Decodes concatenated LZ4 frames. A `FrameDecoder` alone reports the end of one frame as the end of the input.
struct Lz4Frames<R: BufRead> {
    /// `None` after the last frame.
    frame: Option<FrameDecoder<R>>,
    /// The most memory that the decoder of a later frame may need.
    max_bytes: usize,
}

impl<R: BufRead> Read for Lz4Frames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(frame) = &mut self.frame {
            let len = frame.read(buffer)?;
            if len > 0 {
                return Ok(len);
            }

            self.frame = match frame.get_mut().fill_buf()? {
                [] => None,
                next if lz4_decoder_bytes(next) > self.max_bytes => {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        "LZ4 frame has larger blocks than the first",
                    ));
                }
                _ => self.frame.take().map(|frame| FrameDecoder::new(frame.into_inner())),
            };
        }
        Ok(0)
    }
}

/// Returns the memory usage of an LZ4 frame decoder, in bytes. It buffers at most three blocks.
pub(super) fn lz4_decoder_bytes(body: &[u8]) -> usize {
    /// The earlier output that a block can refer to.
    const WINDOW_BYTES: usize = 64 << 10;

    // After the magic number and the flags, bits 4 to 6 encode the maximum block size: 4 is 64 KiB, and 7 is
    // 4 MiB. For any other header, assume the 8 MiB blocks of the legacy frame format.
    let block = match body {
        [0x04, 0x22, 0x4d, 0x18, _, descriptor, ..] => {
            let size_code = (descriptor >> 4 & 7).max(4);
            1_usize << (8 + 2 * u32::from(size_code))
        }
        _ => 8 << 20,
    };
    3 * block + WINDOW_BYTES
}
