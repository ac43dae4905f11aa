//! Encodes the `line` column as `DELTA_LENGTH_BYTE_ARRAY` pages of bounded uncompressed size.

use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::Compression;
use super::fixed::ChunkBuffer;
use super::line_compressor::LineCompressor;
use crate::block::delta;
use crate::block::error::Result;
use crate::block::format::Encoding;

/// Bounds pages of very short or empty lines, which would not reach the size limit.
const MAX_PAGE_ROWS: usize = 12 << 10;
/// With strong compression, lines that compress better than this ratio get proportionally larger pages. They gain
/// the most from a longer history, and decompress the fastest.
const PAGE_GROWTH_RATIO: usize = 6;
const MAX_PAGE_GROWTH: usize = 4;

/// A line page of another block.
#[derive(Clone, Copy)]
pub(crate) struct SourcePage<'a> {
    pub(crate) rows: usize,
    pub(crate) compression: Compression,
    /// The page body: the packed lengths, then the lines.
    pub(crate) uncompressed: &'a [u8],
    pub(crate) compressed: &'a [u8],
}

/// The [`SourcePage`] that the current page is expected to equal.
struct ExpectedPage {
    rows: usize,
    /// The hash of the uncompressed body.
    hash: u128,
    compressed: Vec<u8>,
}

impl ExpectedPage {
    fn equals(&self, parts: &[&[u8]]) -> bool {
        let mut hasher = Xxh3::new();
        for part in parts {
            hasher.update(part);
        }
        hasher.digest128() == self.hash
    }
}

/// Buffers the lines of the current page and the pages of the current row group.
pub(super) struct LineColumn {
    compressor: LineCompressor,
    expected: Option<ExpectedPage>,
    min_page_bytes: usize,
    max_page_bytes: usize,
    /// The size limit of the current page. It grows with the compression ratio of the previous page.
    page_bytes: usize,
    /// The bytes at the start of the current page that get a zstd block of their own.
    prefix_bytes: usize,
    /// Concatenated lines of the current page.
    data: Vec<u8>,
    lengths: Vec<u32>,
    packed_lengths: Vec<u8>,
    /// The compressed pages of the current row group.
    chunk: ChunkBuffer,
}

impl LineColumn {
    pub(super) fn new(page_bytes: usize, compression: Compression) -> Result<Self> {
        let max_page_bytes = match compression {
            Compression::Fast => page_bytes,
            Compression::Strong => MAX_PAGE_GROWTH * page_bytes,
        };

        Ok(Self {
            compressor: LineCompressor::new(compression)?,
            expected: None,
            min_page_bytes: page_bytes,
            max_page_bytes,
            page_bytes,
            prefix_bytes: 0,
            data: Vec::with_capacity(max_page_bytes),
            lengths: vec![],
            packed_lengths: vec![],
            chunk: ChunkBuffer::default(),
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lengths.is_empty()
    }

    /// Returns the concatenated lines of the current page.
    pub(super) fn data(&self) -> &[u8] {
        &self.data
    }

    /// Returns the line lengths of the current page.
    pub(super) fn lengths(&self) -> &[u32] {
        &self.lengths
    }

    /// Returns `true` if a line of `len` bytes fits in the current page. Any line fits in an empty page.
    pub(super) fn has_capacity(&self, len: usize) -> bool {
        let max_rows = self.expected.as_ref().map_or(MAX_PAGE_ROWS, |page| page.rows.min(MAX_PAGE_ROWS));
        self.is_empty() || (self.data.len() + len <= self.page_bytes && self.lengths.len() < max_rows)
    }

    /// Makes the current page end after as many rows as `source` has. If the two pages then have the same lines, the
    /// compressed bytes of `source` are reused.
    pub(super) fn expect_page(&mut self, source: SourcePage<'_>) {
        let SourcePage { rows, uncompressed, compressed, .. } = source;
        self.page_bytes = self.max_page_bytes;
        self.expected =
            Some(ExpectedPage { rows, hash: xxh3_128(uncompressed), compressed: compressed.to_vec() });
    }

    pub(super) fn push(&mut self, line: &[u8]) {
        self.data.extend_from_slice(line);
        self.lengths.push(line.len() as u32);
    }

    /// Lets readers decompress the lines of the current page so far without those that follow.
    pub(super) fn end_prefix(&mut self) {
        self.prefix_bytes = self.data.len();
    }

    /// Returns the compressed bytes buffered for the current row group.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.chunk.bytes.len()
    }

    /// Compresses the current page into the column chunk.
    pub(super) fn finish_page(&mut self) -> Result<()> {
        if self.is_empty() {
            return Ok(());
        }

        self.packed_lengths.clear();
        delta::encode(self.lengths.iter().map(|l| i64::from(*l)), &mut self.packed_lengths);
        let uncompressed_size = self.packed_lengths.len() + self.data.len();
        let (prefix, rest) = self.data.split_at(std::mem::take(&mut self.prefix_bytes));
        let parts = [&self.packed_lengths, prefix, rest];

        let expected = self.expected.take();
        let compressed = match &expected {
            Some(page) if page.equals(&parts) => &page.compressed,
            _ => self.compressor.compress(&parts)?,
        };

        let rows = self.lengths.len();
        let first_row = self.chunk.num_values;
        self.chunk.add_page(Encoding::DeltaLengthByteArray, rows, first_row, uncompressed_size, compressed);

        let ratio = uncompressed_size / compressed.len();
        self.page_bytes =
            (self.min_page_bytes * ratio / PAGE_GROWTH_RATIO).clamp(self.min_page_bytes, self.max_page_bytes);

        self.data.clear();
        self.lengths.clear();
        // Release the capacity that an oversized line has added.
        self.data.shrink_to(self.max_page_bytes);
        Ok(())
    }

    /// Returns the pages of the row group, the last of which must be finished.
    pub(super) fn take_chunk(&mut self) -> ChunkBuffer {
        std::mem::take(&mut self.chunk)
    }
}
