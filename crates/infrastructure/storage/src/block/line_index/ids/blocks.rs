//! The ID filters of a [day index](crate::day_index), which prune entire blocks.
//!
//! Each block has one Bloom filter of the [anchors](super) of the IDs in its lines. The anchors differ from
//! those of the parent module's page-level filter only in their [`Sampling`], so there are no false negatives
//! here either. The lookup code is shared too, which is why a [`PageSet`] here holds block numbers.
//!
//! A filter has *partitions* of equal width, and an anchor sets bits in
//! only one. A day index stores the same partition of all its blocks side by side, as one *row* of a matrix. A
//! lookup therefore reads one row per anchor, however many blocks there are.
//!
//! The number of partitions is a power of 16, and blocks with the same number share a matrix.
//!
//! ```text
//! matrices, by ascending number of rows
//! row: per block of the matrix, in index order: its partition · u32 CRC-32 of the row
//! ```

use std::collections::BTreeMap;
use std::ops::{BitAnd, Range};

use serde::{Deserialize, Serialize};
use skald_model::LabelsRef;

use super::build::PageAnchors;
use super::{
    FoundAnchors, HAS_ESCAPES, ID_FILTER, IdToken, LENGTH_MASK, Sampling, bucket_index, bucket_key,
    id_tokens, with_escapes,
};
use crate::block::error::{Result, corrupt};
use crate::block::line_index::keys::Literal;
use crate::block::line_index::{LineIndexKeys, MetadataText, PageMasks, PageProbe, PageSet, PageText};
use crate::block::{BlockDecoder, BlockMeta, BlockSummary, FetchedBytes, RowSelection, ScanBuffers};

/// The bits that an anchor sets. At 9 bits per anchor, the false positive rate is 1.4%, and an ID has two anchors.
const BITS_PER_ANCHOR: usize = 6;
/// With this fraction of its bits set, a filter matches one absent ID in 170 instead of one in 5,000.
const OVERLOADED_FILL: f64 = 0.65;
/// Narrower partitions would fill too unevenly.
const MIN_PARTITION_BYTES: u64 = 64;
const CHECKSUM_BYTES: usize = size_of::<u32>();

/// The dimensions of a block's filter.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct FilterShape {
    pub(crate) partitions: u32,
    /// Bytes per partition.
    pub(crate) width: u32,
    /// The flag bytes of all pages combined: the maximum token length in the bits of `LENGTH_MASK`, and the union
    /// of the other bits.
    flags: u8,
}

impl FilterShape {
    /// Sizes a filter at 1.5 times the block's page-level filter, which turns about 6 bits per anchor into 9. The
    /// filter takes at most `max_percent` of the block's size.
    pub(crate) fn for_block(block: &BlockSummary, max_percent: f64) -> Self {
        let page_level_bytes = ID_FILTER.locate(&block.sections).map_or(0, |index| index.data_bytes());
        let max_bytes = (block.file_size as f64 * max_percent / 100.0) as u64;
        let bytes = (page_level_bytes * 3 / 2).min(max_bytes).max(MIN_PARTITION_BYTES);

        let partitions = 16u32.pow((bytes / MIN_PARTITION_BYTES).ilog(16));
        Self { partitions, width: (bytes / u64::from(partitions)) as u32, flags: 0 }
    }

    pub(super) fn unpartitioned(bytes: u32) -> Self {
        Self { partitions: 1, width: bytes, flags: 0 }
    }

    pub(crate) fn bytes(self) -> usize {
        self.partitions as usize * self.width as usize
    }
}

/// Returns the positions of an anchor's bits in a partition of `width` bytes.
#[inline]
fn bit_positions(hash: u64, width: usize) -> [usize; BITS_PER_ANCHOR] {
    let mut state = hash;
    std::array::from_fn(|_| {
        // A linear congruential generator derives each position from the hash.
        state = state.wrapping_mul(0xd134_2543_de82_ef95).wrapping_add(1);
        bucket_index(bucket_key(state), 8 * width as u32) as usize
    })
}

/// Returns `true` if all bits of an anchor are set in `partition`.
fn may_contain(partition: &[u8], hash: u64) -> bool {
    bit_positions(hash, partition.len()).iter().all(|bit| partition[bit / 8] >> (bit % 8) & 1 == 1)
}

/// The filter of one block.
#[derive(Debug)]
pub(crate) struct BlockFilter {
    pub(crate) shape: FilterShape,
    bits: Vec<u8>,
    /// How many more bytes of blobs may be indexed.
    blob_budget: usize,
}

/// Rows that are yet to be added to a [`BlockFilter`].
#[derive(Default)]
pub(super) struct PendingText {
    lines: Vec<u8>,
    metadata: MetadataText,
    masks: PageMasks,
    anchors: PageAnchors,
}

impl PendingText {
    #[inline]
    pub(super) fn push(&mut self, line: &[u8], metadata: LabelsRef<'_>) {
        self.lines.extend_from_slice(line);
        self.lines.push(b' ');
        self.metadata.add_row(metadata);
    }

    pub(super) fn bytes(&self) -> usize {
        self.lines.len() + self.metadata.as_bytes().len()
    }
}

impl BlockFilter {
    pub(crate) fn new(shape: FilterShape) -> Self {
        // With a budget equal to the filter's size, blobs add at most a sixth to the anchors that it is sized for.
        Self { shape, bits: vec![0; shape.bytes()], blob_budget: shape.bytes() }
    }

    /// Adds the IDs in `rows`. `fetched` must contain their [`RowSelection::entry_ranges`].
    pub(crate) fn add_rows(
        &mut self,
        meta: &BlockMeta,
        rows: &RowSelection,
        fetched: &FetchedBytes,
    ) -> Result<()> {
        let mut buffers = Box::<ScanBuffers>::default();
        let mut decoder = BlockDecoder::new(meta, fetched, &mut buffers);
        let mut text = PendingText::default();
        for (_, page) in rows.split_by_page(meta) {
            decoder.for_each_row(&page, |row| {
                text.push(row.line, row.metadata);
                Ok(())
            })?;
            self.add_text(&mut text);
        }
        Ok(())
    }

    /// Adds the IDs in `text`, and empties it.
    pub(super) fn add_text(&mut self, text: &mut PendingText) {
        let PendingText { lines, metadata, masks, anchors } = text;
        masks.fill(lines, &[]);
        let page = PageText {
            lines,
            lengths: &[lines.len() as u32],
            masks,
            word_starts: None,
            metadata: metadata.as_bytes(),
        };
        let flags = anchors.extract(&page, Sampling::Minimizers, &mut self.blob_budget);
        self.add_page(&anchors.hashes, flags);

        lines.clear();
        metadata.clear();
    }

    /// Returns `false` if no line or structured metadata value that was added contains `token`.
    pub(super) fn may_contain(&self, token: &IdToken) -> bool {
        let has = |hash: &u64| {
            may_contain(self.partition(bucket_index(bucket_key(*hash), self.shape.partitions)), *hash)
        };
        let found = FoundAnchors {
            first: has(&token.first),
            last: has(&token.last),
            sampled: token.sampled.iter().all(has),
        };
        token.may_occur(self.shape.flags, found)
    }

    pub(super) fn has_escapes(&self) -> bool {
        self.shape.flags & HAS_ESCAPES != 0
    }

    fn add_page(&mut self, anchors: &[u64], flags: u8) {
        let max_len = (self.shape.flags & LENGTH_MASK).max(flags & LENGTH_MASK);
        self.shape.flags = (self.shape.flags | flags) & !LENGTH_MASK | max_len;

        let width = self.shape.width as usize;
        for hash in anchors {
            let start = bucket_index(bucket_key(*hash), self.shape.partitions) as usize * width;
            for bit in bit_positions(*hash, width) {
                self.bits[start + bit / 8] |= 1 << (bit % 8);
            }
        }
    }

    /// Returns `true` if the filter has too many IDs for its size, and so has many false positives.
    pub(crate) fn is_overloaded(&self) -> bool {
        let set_bits: u64 = self.bits.iter().map(|byte| u64::from(byte.count_ones())).sum();
        set_bits as f64 > OVERLOADED_FILL * 8.0 * self.bits.len() as f64
    }

    pub(crate) fn partition(&self, index: u32) -> &[u8] {
        let width = self.shape.width as usize;
        &self.bits[index as usize * width..][..width]
    }
}

/// The layout of the filters in a day index.
#[derive(Debug)]
pub(crate) struct FilterMatrices {
    /// The matrices, keyed by their number of rows.
    pub(crate) matrices: BTreeMap<u32, Matrix>,
    /// The [`FilterShape::flags`] of each block.
    flags: Vec<u8>,
}

/// The filters that have the same number of partitions.
#[derive(Debug, Default)]
pub(crate) struct Matrix {
    offset: u64,
    rows: u32,
    /// The length of a row without its checksum.
    width: usize,
    /// The position of each block's partition in a row.
    pub(crate) columns: BTreeMap<usize, Range<usize>>,
}

impl FilterMatrices {
    /// Lays out the filters of an index's blocks from the file offset `offset`.
    pub(crate) fn new(shapes: impl Iterator<Item = FilterShape>, mut offset: u64) -> Self {
        let mut matrices: BTreeMap<u32, Matrix> = BTreeMap::new();
        let mut flags = Vec::new();
        for (block, shape) in shapes.enumerate() {
            let matrix = matrices.entry(shape.partitions).or_default();
            matrix.columns.insert(block, matrix.width..matrix.width + shape.width as usize);
            matrix.width += shape.width as usize;
            flags.push(shape.flags);
        }

        for (rows, matrix) in &mut matrices {
            matrix.rows = *rows;
            matrix.offset = offset;
            offset = matrix.byte_range(0..*rows).end;
        }
        Self { matrices, flags }
    }

    /// Returns the file offset after the last matrix.
    pub(crate) fn end(&self) -> u64 {
        self.matrices.values().next_back().map_or(0, |matrix| matrix.byte_range(0..matrix.rows).end)
    }

    /// Returns the rows that a lookup of `keys` reads.
    pub(crate) fn ranges(&self, keys: &LineIndexKeys) -> Vec<Range<u64>> {
        let mut ranges = Vec::new();
        for token in keys.literals().flat_map(|literal| id_tokens(literal, Sampling::Minimizers)) {
            for anchor in [token.first, token.last].iter().chain(token.needed_samples(&self.flags)) {
                for matrix in self.matrices.values() {
                    let row = matrix.row_for(*anchor);
                    ranges.push(matrix.byte_range(row..row + 1));
                }
            }
        }
        ranges
    }

    /// Removes the blocks that cannot contain `keys` from `probe`. `fetched` must contain the [`Self::ranges`].
    pub(crate) fn narrow(
        &self,
        probe: &mut PageProbe,
        keys: &LineIndexKeys,
        fetched: &FetchedBytes,
    ) -> Result<()> {
        probe.narrow(keys, &ID_FILTER, |literal| self.candidates(literal, fetched))
    }

    fn candidates(&self, literal: &Literal, fetched: &FetchedBytes) -> Result<PageSet> {
        let mut found: PageSet = (0..self.flags.len()).collect();
        for token in id_tokens(literal, Sampling::Minimizers) {
            found = found & self.blocks_with_token(&token, fetched)?;
        }

        if literal.is_parsed() {
            found = found | with_escapes(&self.flags);
        }
        Ok(found)
    }

    fn blocks_with_token(&self, token: &IdToken, fetched: &FetchedBytes) -> Result<PageSet> {
        let first = self.blocks_with_anchor(token.first, fetched)?;
        let last = self.blocks_with_anchor(token.last, fetched)?;

        let mut samples = Vec::new();
        for anchor in token.needed_samples(&self.flags) {
            samples.push(self.blocks_with_anchor(*anchor, fetched)?);
        }
        let sampled = samples.into_iter().reduce(BitAnd::bitand);

        Ok(token.candidates(&self.flags, &first, &last, sampled.as_ref()))
    }

    fn blocks_with_anchor(&self, hash: u64, fetched: &FetchedBytes) -> Result<PageSet> {
        let mut blocks = PageSet::default();
        for matrix in self.matrices.values() {
            let row = matrix.row(matrix.row_for(hash), fetched)?;
            for (block, column) in &matrix.columns {
                if may_contain(&row[column.clone()], hash) {
                    blocks.insert(*block);
                }
            }
        }
        Ok(blocks)
    }
}

impl Matrix {
    fn row_for(&self, hash: u64) -> u32 {
        bucket_index(bucket_key(hash), self.rows)
    }

    pub(crate) fn row_bytes(&self) -> u64 {
        (self.width + CHECKSUM_BYTES) as u64
    }

    pub(crate) fn byte_range(&self, rows: Range<u32>) -> Range<u64> {
        let start = self.offset + u64::from(rows.start) * self.row_bytes();
        let end = self.offset + u64::from(rows.end) * self.row_bytes();
        start..end
    }

    /// Returns a verified row without its checksum.
    pub(crate) fn row<'f>(&self, index: u32, fetched: &'f FetchedBytes) -> Result<&'f [u8]> {
        let (row, checksum) = fetched.get(self.byte_range(index..index + 1))?.split_at(self.width);
        if crc32fast::hash(row).to_le_bytes() != checksum {
            return Err(corrupt("ID filters", "checksum mismatch"));
        }
        Ok(row)
    }

    /// Appends a row that consists of `partitions`.
    pub(crate) fn write_row<'p>(partitions: impl Iterator<Item = &'p [u8]>, out: &mut Vec<u8>) {
        let start = out.len();
        for partition in partitions {
            out.extend_from_slice(partition);
        }
        let checksum = crc32fast::hash(&out[start..]);
        out.extend_from_slice(&checksum.to_le_bytes());
    }
}
