//! Writes the column of lines, in pages of a fixed number of raw bytes.

use crate::block::delta;
use crate::block::error::Result;
use crate::block::footer::{WrittenChunk, WrittenPage};
use crate::block::format::{Column, Encoding};
use crate::block::page::{self, Compressor};

/// Number of rows in a page at most. Pages of empty lines need this limit.
const ROWS: usize = 12 << 10;

/// Collects lines of the current page and the pages of the current row group.
pub(super) struct LineColumn {
    page_bytes: usize,
    /// The lines of the current page, one after the other.
    data: Vec<u8>,
    lengths: Vec<u32>,
    packed_lengths: Vec<u8>,
    /// The compressed pages of the current row group.
    chunk: Vec<u8>,
    pages: Vec<WrittenPage>,
    rows: u64,
    raw_bytes: u64,
}

impl LineColumn {
    pub(super) fn new(page_bytes: usize) -> Self {
        Self {
            page_bytes,
            data: Vec::with_capacity(page_bytes),
            lengths: vec![],
            packed_lengths: vec![],
            chunk: vec![],
            pages: vec![],
            rows: 0,
            raw_bytes: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lengths.is_empty()
    }

    /// The lines of the current page, one after the other.
    pub(super) fn data(&self) -> &[u8] {
        &self.data
    }

    /// Their lengths.
    pub(super) fn lengths(&self) -> &[u32] {
        &self.lengths
    }

    /// Returns true if a line of `len` bytes fits into the current page. An empty page takes a line of any length.
    pub(super) fn has_room(&self, len: usize) -> bool {
        self.is_empty() || (self.data.len() + len <= self.page_bytes && self.lengths.len() < ROWS)
    }

    pub(super) fn push(&mut self, line: &[u8]) {
        self.data.extend_from_slice(line);
        self.lengths.push(line.len() as u32);
    }

    /// Returns the compressed bytes buffered for the current row group.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.chunk.len()
    }

    /// Compresses the current page into the column chunk.
    pub(super) fn finish_page(&mut self, compressor: &mut Compressor) -> Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        let offset = self.chunk.len() as u64;
        self.packed_lengths.clear();
        delta::encode(self.lengths.iter().map(|l| i64::from(*l)), &mut self.packed_lengths);
        let raw_len = self.packed_lengths.len() + self.data.len();
        let stored = compressor.compress_parts(&self.packed_lengths, &self.data)?;
        let n = self.lengths.len();
        let size = page::write(&mut self.chunk, false, Encoding::DeltaLengthByteArray, n, raw_len, stored);
        self.pages.push(WrittenPage { offset, size: size as u32, first_row: self.rows });
        self.rows += n as u64;
        self.raw_bytes += (size - stored.len() + raw_len) as u64;
        self.data.clear();
        self.lengths.clear();
        // One very long line must not hold its memory until the end of the block.
        self.data.shrink_to(self.page_bytes);
        Ok(())
    }

    /// Appends the column chunk to `out`, which starts at file offset `position`. The last page must be finished.
    pub(super) fn finish_group(&mut self, out: &mut Vec<u8>, position: u64) -> WrittenChunk {
        let (start, stored_bytes) = (position + out.len() as u64, self.chunk.len() as u64);
        self.pages.iter_mut().for_each(|page| page.offset += start);
        out.append(&mut self.chunk);
        WrittenChunk {
            column: Column::Line,
            values: std::mem::take(&mut self.rows),
            raw_bytes: std::mem::take(&mut self.raw_bytes),
            stored_bytes,
            dictionary_offset: None,
            pages: std::mem::take(&mut self.pages),
            bounds: None,
        }
    }
}
