//! Encodes the `line` column as `DELTA_LENGTH_BYTE_ARRAY` pages of bounded uncompressed size.

use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::Compression;
use super::line_compressor::LineCompressor;
use crate::block::delta;
use crate::block::error::Result;
use crate::block::footer::{ColumnChunkMeta, PageLocation};
use crate::block::format::{Column, Encoding};
use crate::block::page::{self, PageType};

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
    chunk: Vec<u8>,
    pages: Vec<PageLocation>,
    rows: u64,
    uncompressed_size: u64,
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
            chunk: vec![],
            pages: vec![],
            rows: 0,
            uncompressed_size: 0,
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
        self.chunk.len()
    }

    /// Compresses the current page into the column chunk.
    pub(super) fn finish_page(&mut self) -> Result<()> {
        if self.is_empty() {
            return Ok(());
        }

        let offset = self.chunk.len() as u64;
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
        let size = page::write(
            &mut self.chunk,
            PageType::Data,
            Encoding::DeltaLengthByteArray,
            rows,
            uncompressed_size,
            compressed,
        );
        self.pages.push(PageLocation { offset, size: size as u32, first_row: self.rows });
        self.rows += rows as u64;
        self.uncompressed_size += (size - compressed.len() + uncompressed_size) as u64;

        let ratio = uncompressed_size / compressed.len();
        self.page_bytes =
            (self.min_page_bytes * ratio / PAGE_GROWTH_RATIO).clamp(self.min_page_bytes, self.max_page_bytes);

        self.data.clear();
        self.lengths.clear();
        // Release the capacity that an oversized line has added.
        self.data.shrink_to(self.max_page_bytes);
        Ok(())
    }

    /// Appends the column chunk to `out`, which starts at file offset `position`. The last page must be finished.
    pub(super) fn finish_row_group(&mut self, out: &mut Vec<u8>, position: u64) -> ColumnChunkMeta {
        let start = position + out.len() as u64;
        let compressed_size = self.chunk.len() as u64;
        for page in &mut self.pages {
            page.offset += start;
        }
        out.append(&mut self.chunk);

        ColumnChunkMeta {
            column: Column::Line,
            num_values: std::mem::take(&mut self.rows),
            uncompressed_size: std::mem::take(&mut self.uncompressed_size),
            compressed_size,
            dictionary_offset: None,
            pages: std::mem::take(&mut self.pages),
            bounds: None,
        }
    }
}
