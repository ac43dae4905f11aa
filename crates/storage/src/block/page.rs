//! Parquet page framing (header and CRC) and zstd compression.
//!
//! The numeric field IDs are those of `PageHeader` in `parquet.thrift`: 1 type, 2 uncompressed size, 3
//! compressed size, 4 CRC, 5 data page header, 7 dictionary page header. The last two start with 1 value
//! count and 2 encoding.

use zstd_safe::zstd_sys::ZSTD_EndDirective::{ZSTD_e_end, ZSTD_e_flush};
use zstd_safe::{CCtx, CParameter, DCtx, InBuffer, OutBuffer, ResetDirective, Strategy};

use super::error::{Error, Result, corrupt};
use super::format::Encoding;
use super::thrift::{Reader, Writer};

const DATA_PAGE: i32 = 0;
const DICTIONARY_PAGE: i32 = 2;

/// Maximum uncompressed page size: twice the maximum row size.
const MAX_PAGE_BYTES: usize = 1 << 31;

/// Upper bound on the combined size of the page header and the zstd frame and first block headers.
pub(crate) const MAX_HEADER_BYTES: u64 = 256;

/// The fields of Parquet's `PageHeader` that blocks use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PageHeader {
    pub(crate) is_dictionary: bool,
    /// Number of values, including nulls and empty maps.
    pub(crate) num_values: usize,
    pub(crate) encoding: i32,
    /// Size of the body before compression.
    pub(crate) uncompressed_size: usize,
    /// Size of the body as stored.
    pub(crate) compressed_size: usize,
    pub(crate) crc: Option<u32>,
}

/// Appends a page header and `body`, already compressed if applicable. Returns the number of bytes appended.
pub(crate) fn write(
    out: &mut Vec<u8>,
    is_dictionary: bool,
    encoding: Encoding,
    num_values: usize,
    uncompressed_size: usize,
    body: &[u8],
) -> usize {
    let start = out.len();
    Writer::write(out, |w| {
        w.i32(1, if is_dictionary { DICTIONARY_PAGE } else { DATA_PAGE });
        w.i32(2, uncompressed_size as i32);
        w.i32(3, body.len() as i32);
        w.i32(4, crc32fast::hash(body) as i32);
        w.structure(if is_dictionary { 7 } else { 5 }, |w| {
            w.i32(1, num_values as i32);
            w.i32(2, encoding as i32);
            if !is_dictionary {
                w.i32(3, Encoding::Rle as i32);
                w.i32(4, Encoding::Rle as i32);
            }
        });
    });
    out.extend_from_slice(body);
    out.len() - start
}

/// Reads the page at the start of `bytes` and verifies its CRC. Returns the header and the body as stored.
pub(crate) fn read(bytes: &[u8]) -> Result<(PageHeader, &[u8])> {
    let (header, rest) = read_header(bytes)?;
    let body = rest
        .get(..header.compressed_size)
        .ok_or_else(|| corrupt("page", "body extends past the page's byte range"))?;
    if header.crc != Some(crc32fast::hash(body)) {
        return Err(corrupt("page", "checksum mismatch"));
    }
    Ok((header, body))
}

/// Parses the page header at the start of `bytes`. Also returns the rest, which may be a partial body.
pub(crate) fn read_header(bytes: &[u8]) -> Result<(PageHeader, &[u8])> {
    let mut reader = Reader::new(bytes);
    let mut header = PageHeader { encoding: -1, ..PageHeader::default() };
    let mut last_id = 0;
    while let Some(field) = reader.field(last_id)? {
        last_id = field.id;
        match field.id {
            1 => match reader.i32(field)? {
                DATA_PAGE => {}
                DICTIONARY_PAGE => header.is_dictionary = true,
                other => return Err(corrupt("page header", format!("unsupported page type {other}"))),
            },
            2 => header.uncompressed_size = reader.size(field)?,
            3 => header.compressed_size = reader.size(field)?,
            4 => header.crc = Some(reader.i32(field)? as u32),
            5 | 7 => {
                let mut last_id = 0;
                while let Some(field) = reader.field(last_id)? {
                    last_id = field.id;
                    match field.id {
                        1 => header.num_values = reader.size(field)?,
                        2 => header.encoding = reader.i32(field)?,
                        _ => reader.skip(field)?,
                    }
                }
            }
            _ => reader.skip(field)?,
        }
    }
    Ok((header, &bytes[reader.position()..]))
}

/// Parameters of zstd's match finder. `docs/decisions/compression.md` has the measurements.
///
/// No predefined level is as good for its time. Short matches rarely pay off in logs, and a small hash table can beat a
/// large one, because it forgets distant matches whose offsets cost more than they save.
#[derive(Clone, Copy)]
pub(crate) struct Tuning {
    strategy: Strategy,
    hash_log: u32,
    search_log: u32,
    min_match: u32,
}

impl Tuning {
    /// Makes any lines 9% to 20% smaller than level 1, in seven times the time.
    pub(crate) const THOROUGH: Self =
        Self { strategy: Strategy::ZSTD_lazy2, hash_log: 15, search_log: 4, min_match: 6 };
    /// As fast as level 1. Good for data that resembles what directly precedes it, and poor for any other.
    pub(crate) const NEARBY: Self =
        Self { strategy: Strategy::ZSTD_fast, hash_log: 8, search_log: 1, min_match: 7 };
    /// For short values in sorted order, each of which shares a prefix with the previous one.
    pub(crate) const SORTED_VALUES: Self =
        Self { strategy: Strategy::ZSTD_lazy, hash_log: 6, search_log: 2, min_match: 6 };
}

/// A zstd compression context and output buffer, reused across pages.
pub(crate) struct Compressor {
    context: CCtx<'static>,
    buffer: Vec<u8>,
}

impl Compressor {
    pub(crate) fn new(level: i32) -> Result<Self> {
        let mut context = CCtx::create();
        context.set_parameter(CParameter::CompressionLevel(level)).map_err(zstd_error)?;
        Ok(Self { context, buffer: Vec::new() })
    }

    /// Creates a compressor that is tuned for one kind of data.
    pub(crate) fn tuned(tuning: Tuning) -> Result<Self> {
        let mut context = CCtx::create();
        for parameter in [
            CParameter::Strategy(tuning.strategy),
            CParameter::WindowLog(20),
            CParameter::HashLog(tuning.hash_log),
            CParameter::ChainLog(tuning.hash_log),
            CParameter::SearchLog(tuning.search_log),
            CParameter::MinMatch(tuning.min_match),
        ] {
            context.set_parameter(parameter).map_err(zstd_error)?;
        }
        Ok(Self { context, buffer: Vec::new() })
    }

    /// Compresses `raw` into the internal buffer.
    pub(crate) fn compress(&mut self, raw: &[u8]) -> Result<&[u8]> {
        self.reserve(raw.len());
        let n = self.context.compress2(&mut self.buffer[..], raw).map_err(zstd_error)?;
        Ok(&self.buffer[..n])
    }

    /// Compresses up to three `parts` into one frame, starting a new zstd block for each. A reader can stop after any
    /// block, and each has its own entropy tables: keeping the lengths apart makes line pages 1.5% smaller.
    pub(crate) fn compress_parts(&mut self, parts: &[&[u8]]) -> Result<&[u8]> {
        let uncompressed_size: usize = parts.iter().map(|part| part.len()).sum();
        // Each flush may add a block header.
        self.reserve(uncompressed_size + 64);
        self.context.set_pledged_src_size(Some(uncompressed_size as u64)).map_err(zstd_error)?;
        let mut out = OutBuffer::around(&mut self.buffer[..]);
        for (index, part) in parts.iter().enumerate() {
            let directive = if index + 1 == parts.len() { ZSTD_e_end } else { ZSTD_e_flush };
            let mut part = InBuffer::around(part);
            while self.context.compress_stream2(&mut out, &mut part, directive).map_err(zstd_error)? > 0 {}
        }
        let n = out.pos();
        Ok(&self.buffer[..n])
    }

    fn reserve(&mut self, uncompressed_size: usize) {
        let bound = zstd_safe::compress_bound(uncompressed_size);
        if self.buffer.len() < bound {
            self.buffer.resize(bound, 0);
        }
    }
}

/// A zstd decompression context, reused across pages.
pub(crate) struct Decompressor {
    context: DCtx<'static>,
}

impl Default for Decompressor {
    fn default() -> Self {
        Self { context: DCtx::create() }
    }
}

impl Decompressor {
    /// Decompresses into `out`. Fails unless the result has exactly `len` bytes.
    pub(crate) fn decompress(&mut self, compressed: &[u8], len: usize, out: &mut Vec<u8>) -> Result<()> {
        if len > MAX_PAGE_BYTES {
            return Err(Error::TooLarge {
                what: "page size",
                value: len as u64,
                limit: MAX_PAGE_BYTES as u64,
            });
        }
        // Check the frame first, so that a corrupt page header cannot cause a huge allocation.
        let frame_size = zstd_safe::get_frame_content_size(compressed).ok().flatten();
        if frame_size.is_some_and(|n| n != len as u64) {
            let detail = format!("expected {len} uncompressed bytes, frame has {frame_size:?}");
            return Err(corrupt("page", detail));
        }

        out.clear();
        out.reserve_exact(len);
        let n = self.context.decompress(out, compressed).map_err(zstd_error)?;
        if n != len {
            return Err(corrupt("page", format!("expected {len} uncompressed bytes, got {n}")));
        }
        Ok(())
    }

    /// Verifies the page at the start of `bytes`, and decompresses its body into `out`.
    pub(crate) fn read_page(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<PageHeader> {
        let (header, body) = read(bytes)?;
        self.decompress(body, header.uncompressed_size, out)?;
        Ok(header)
    }

    /// Starts to decompress a `frame`, which may be truncated, piece by piece.
    pub(crate) fn start_frame<'a>(&'a mut self, frame: &'a [u8]) -> Result<FrameReader<'a>> {
        self.context.reset(ResetDirective::SessionOnly).map_err(zstd_error)?;
        Ok(FrameReader { context: &mut self.context, input: InBuffer::around(frame) })
    }
}

/// Decompresses a prefix of a zstd frame. This costs a copy, but skips the zstd blocks (up to 128 KiB) after it.
pub(crate) struct FrameReader<'a> {
    context: &'a mut DCtx<'static>,
    input: InBuffer<'a>,
}

impl FrameReader<'_> {
    /// Appends the next bytes to `out`, until it has `len` bytes or the frame ends.
    pub(crate) fn fill(&mut self, out: &mut Vec<u8>, len: usize) -> Result<()> {
        let start = out.len();
        out.resize(len.max(start), 0);

        let mut output = OutBuffer::around(&mut out[start..]);
        while output.pos() < output.capacity() {
            let before = (self.input.pos(), output.pos());
            let remaining =
                self.context.decompress_stream(&mut output, &mut self.input).map_err(zstd_error)?;
            if remaining == 0 || (self.input.pos(), output.pos()) == before {
                break;
            }
        }

        let end = start + output.pos();
        out.truncate(end);
        Ok(())
    }
}

/// Appends `raw` compressed, prefixed with its uncompressed and compressed sizes as `u32`.
pub(crate) fn put_compressed(raw: &[u8], compressor: &mut Compressor, out: &mut Vec<u8>) -> Result<()> {
    let compressed = compressor.compress(raw)?;
    out.extend_from_slice(&(raw.len() as u32).to_le_bytes());
    out.extend_from_slice(&(compressed.len() as u32).to_le_bytes());
    out.extend_from_slice(compressed);
    Ok(())
}

/// The uncompressed size and the compressed bytes of a buffer.
pub(crate) type Compressed<'a> = (usize, &'a [u8]);

/// Splits `bytes` into a leading buffer written by [`put_compressed`] and the remainder.
pub(crate) fn take_compressed(bytes: &[u8]) -> Option<(Compressed<'_>, &[u8])> {
    let (uncompressed_size, rest) = bytes.split_first_chunk::<4>()?;
    let (compressed_size, rest) = rest.split_first_chunk::<4>()?;
    let (compressed, rest) = rest.split_at_checked(u32::from_le_bytes(*compressed_size) as usize)?;
    Some(((u32::from_le_bytes(*uncompressed_size) as usize, compressed), rest))
}

fn zstd_error(code: usize) -> Error {
    corrupt("compressed page", zstd_safe::get_error_name(code))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn round_trips_header_and_verifies_checksum() {
        let mut out = vec![];
        let n = write(&mut out, false, Encoding::DeltaLengthByteArray, 7, 100, b"body");
        assert_eq!(n, out.len());
        let (PageHeader { num_values, encoding, uncompressed_size, .. }, body) = read(&out).unwrap();
        assert_eq!((num_values, encoding, uncompressed_size, body), (7, 6, 100, &b"body"[..]));
        *out.last_mut().unwrap() ^= 1;
        assert!(matches!(read(&out), Err(Error::Corrupt { .. })));
    }

    #[test]
    fn compression_round_trips_with_reused_buffers() {
        let mut compressor = Compressor::new(1).unwrap();
        let mut decompressor = Decompressor::default();
        let mut out = vec![];
        for raw in [&b"aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"[..], b"", b"xyz"] {
            let compressed = compressor.compress(raw).unwrap().to_vec();
            decompressor.decompress(&compressed, raw.len(), &mut out).unwrap();
            assert_eq!(out, raw);
            assert!(decompressor.decompress(&compressed, raw.len() + 1, &mut out).is_err());
            let (lengths, data) = raw.split_at(raw.len() / 2);
            let compressed = compressor.compress_parts(&[lengths, data]).unwrap().to_vec();
            decompressor.decompress(&compressed, raw.len(), &mut out).unwrap();
            assert_eq!(out, raw);
        }
    }

    proptest! {
        #[test]
        fn corrupt_header_never_panics(b in proptest::collection::vec(any::<u8>(), 0..80)) {
            let _ = read(&b);
        }
    }
}
