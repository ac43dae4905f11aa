//! Parquet page framing (header and CRC) and zstd compression.

use zstd_safe::zstd_sys::ZSTD_EndDirective::{ZSTD_e_end, ZSTD_e_flush};
use zstd_safe::{CCtx, CParameter, DCtx, InBuffer, OutBuffer, ResetDirective, Strategy};

use super::codec::ByteReader;
use super::error::{Error, Result, corrupt};
use super::format::Encoding;
use super::thrift::{Reader, Writer};

/// The field IDs of `PageHeader` in `parquet.thrift`.
mod field_id {
    pub(super) const TYPE: i16 = 1;
    pub(super) const UNCOMPRESSED_SIZE: i16 = 2;
    pub(super) const COMPRESSED_SIZE: i16 = 3;
    pub(super) const CRC: i16 = 4;
    pub(super) const DATA_PAGE_HEADER: i16 = 5;
    pub(super) const DICTIONARY_PAGE_HEADER: i16 = 7;

    // The fields of the two nested headers. Only a data page has levels.
    pub(super) const NUM_VALUES: i16 = 1;
    pub(super) const ENCODING: i16 = 2;
    pub(super) const DEFINITION_LEVEL_ENCODING: i16 = 3;
    pub(super) const REPETITION_LEVEL_ENCODING: i16 = 4;
}

const DATA_PAGE: i32 = 0;
const DICTIONARY_PAGE: i32 = 2;

/// Maximum uncompressed page size: twice the maximum row size.
const MAX_PAGE_BYTES: usize = 1 << 31;
/// Tuned compressors look for matches in the last 2^20 bytes (1 MiB).
const WINDOW_LOG: u32 = 20;
/// Stands for the encoding of a page whose header names none. It matches no real encoding.
const NO_ENCODING: i32 = -1;

/// Upper bound on the combined size of the page header and the zstd frame and first block headers.
pub(crate) const MAX_HEADER_BYTES: u64 = 256;

/// The types of pages that blocks have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PageType {
    Data,
    Dictionary,
}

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
    page_type: PageType,
    encoding: Encoding,
    num_values: usize,
    uncompressed_size: usize,
    body: &[u8],
) -> usize {
    let (type_code, nested_header) = match page_type {
        PageType::Data => (DATA_PAGE, field_id::DATA_PAGE_HEADER),
        PageType::Dictionary => (DICTIONARY_PAGE, field_id::DICTIONARY_PAGE_HEADER),
    };

    let start = out.len();
    Writer::write(out, |header| {
        header.i32(field_id::TYPE, type_code);
        header.i32(field_id::UNCOMPRESSED_SIZE, uncompressed_size as i32);
        header.i32(field_id::COMPRESSED_SIZE, body.len() as i32);
        header.i32(field_id::CRC, crc32fast::hash(body) as i32);
        header.structure(nested_header, |nested| {
            nested.i32(field_id::NUM_VALUES, num_values as i32);
            nested.i32(field_id::ENCODING, encoding as i32);
            if page_type == PageType::Data {
                nested.i32(field_id::DEFINITION_LEVEL_ENCODING, Encoding::Rle as i32);
                nested.i32(field_id::REPETITION_LEVEL_ENCODING, Encoding::Rle as i32);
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
    let mut reader = Reader(ByteReader::new(bytes, "page header"));
    let mut header = PageHeader { encoding: NO_ENCODING, ..PageHeader::default() };

    let mut last_id = 0;
    while let Some(field) = reader.field(last_id)? {
        last_id = field.id;
        match field.id {
            field_id::TYPE => match reader.i32(field)? {
                DATA_PAGE => {}
                DICTIONARY_PAGE => header.is_dictionary = true,
                other => return Err(corrupt("page header", format!("unsupported page type {other}"))),
            },
            field_id::UNCOMPRESSED_SIZE => header.uncompressed_size = reader.size(field)?,
            field_id::COMPRESSED_SIZE => header.compressed_size = reader.size(field)?,
            field_id::CRC => header.crc = Some(reader.i32(field)? as u32),
            field_id::DATA_PAGE_HEADER | field_id::DICTIONARY_PAGE_HEADER => {
                read_nested_header(&mut reader, &mut header)?;
            }
            _ => reader.skip(field)?,
        }
    }
    Ok((header, reader.0.rest))
}

/// Reads the fields that `DataPageHeader` and `DictionaryPageHeader` have in common.
fn read_nested_header(reader: &mut Reader<'_>, header: &mut PageHeader) -> Result<()> {
    let mut last_id = 0;
    while let Some(field) = reader.field(last_id)? {
        last_id = field.id;
        match field.id {
            field_id::NUM_VALUES => header.num_values = reader.size(field)?,
            field_id::ENCODING => header.encoding = reader.i32(field)?,
            _ => reader.skip(field)?,
        }
    }
    Ok(())
}

/// Parameters of zstd's match finder. `docs/decisions/compression.md` has the measurements.
///
/// These beat the predefined levels of similar speed.
/// Short matches rarely pay off in logs, and a small hash table can beat a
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
            CParameter::WindowLog(WINDOW_LOG),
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
        let written = self.context.compress2(&mut self.buffer[..], raw).map_err(zstd_error)?;
        Ok(&self.buffer[..written])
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
            let mut input = InBuffer::around(part);
            // zstd returns the number of bytes that it has yet to flush.
            while self.context.compress_stream2(&mut out, &mut input, directive).map_err(zstd_error)? > 0 {}
        }

        let written = out.pos();
        Ok(&self.buffer[..written])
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
        let written = self.context.decompress(out, compressed).map_err(zstd_error)?;
        if written != len {
            return Err(corrupt("page", format!("expected {len} uncompressed bytes, got {written}")));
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
            // Stop at the end of the frame, or when a truncated frame allows no more progress.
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

/// A buffer written by [`put_compressed`].
pub(crate) struct Compressed<'a> {
    pub(crate) uncompressed_size: usize,
    bytes: &'a [u8],
}

impl Compressed<'_> {
    pub(crate) fn decompress(&self, decompressor: &mut Decompressor) -> Result<Vec<u8>> {
        let mut raw = Vec::new();
        decompressor.decompress(self.bytes, self.uncompressed_size, &mut raw)?;
        Ok(raw)
    }
}

/// Consumes a compressed buffer from the start of `input`. Returns `None` if it is truncated.
pub(crate) fn take_compressed<'a>(input: &mut &'a [u8]) -> Option<Compressed<'a>> {
    let (uncompressed_size, rest) = input.split_first_chunk::<4>()?;
    let (compressed_size, rest) = rest.split_first_chunk::<4>()?;
    let (bytes, rest) = rest.split_at_checked(u32::from_le_bytes(*compressed_size) as usize)?;
    *input = rest;
    Some(Compressed { uncompressed_size: u32::from_le_bytes(*uncompressed_size) as usize, bytes })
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
        let n = write(&mut out, PageType::Data, Encoding::DeltaLengthByteArray, 7, 100, b"body");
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
