//! Day indexes. A day index is one object that summarizes many compacted blocks of a day, so that a query over a
//! month need not open each block.
//!
//! An index names the blocks that it covers, and describes each of them separately. A query uses it for those
//! that are in its snapshot, and reads all others directly. Late entries, deletes and retention therefore never
//! invalidate an index. Indexes are derived data outside the Delta log: without one, queries are only slower.
//!
//! ```text
//! header      JSON with a checksum: the blocks, and the locations of the sections
//! streams     the labels of all streams, and their totals in each block
//! counts      the rollups of the blocks: their precomputed row counts and byte sums over time
//! terms       per class of terms (words, dotted numbers, short IDs): a dictionary from terms to blocks
//! ID filters  one Bloom filter per block, interleaved so that one read serves all blocks
//! ```
//!
//! [`DayIndex`] is sans-I/O: it returns the byte ranges that it needs. [`DayIndexes`] lists, reads and writes.

mod build;
mod counts;
mod name;
mod records;
mod store;
mod streams;
#[cfg(test)]
mod tests;

use std::ops::Range;

use serde::{Deserialize, Serialize};

pub use counts::{BlockCounts, ClassCounts, CountClass, CountTable};
pub use name::DayIndexName;
pub(crate) use store::DayIndexCache;
pub use store::{DayIndexes, Listing};
pub use streams::{IndexedStream, StreamChunk, StreamTable};

use crate::block::{
    self, Dictionaries, FetchedBytes, FilterMatrices, FilterShape, LineIndexKeys, Overflow, PageProbe,
    PageSet, PerClass, Section, SectionKind, corrupt,
};
use crate::checksum;
use crate::table::BlockEntry;

/// With fewer blocks, reading them directly is as fast as reading an index.
pub const MIN_BLOCKS: usize = 3;
/// The default for [`IndexOptions::id_filter_percent`]. It suffices for about one trace ID per line.
pub const DEFAULT_ID_FILTER_PERCENT: f64 = 3.2;

const SECTION: SectionKind = SectionKind { name: "day index", version: 1 };

/// Returns `true` if an index may cover `block`. Blocks at level 0 are excluded, because compaction soon replaces them.
pub fn is_indexable(block: &BlockEntry) -> bool {
    block.origin.level > 0
}

/// The budgets for writing an index.
#[derive(Clone, Copy, Debug)]
pub struct IndexOptions {
    /// Half of this is for the ID filters of newly indexed blocks, and half for one other section at a time.
    pub memory_bytes: u64,
    /// The maximum size of a block's ID filter, as a percentage of the block's size.
    pub id_filter_percent: f64,
}

impl IndexOptions {
    /// Returns the memory that indexing `block` for the first time holds until the index is written, in bytes.
    pub fn filter_bytes(self, block: &BlockEntry) -> u64 {
        FilterShape::for_block(&block.summary, self.id_filter_percent).bytes() as u64
    }
}

/// The stored header. Offsets count from its end. A section that exceeded its budget is `None`.
#[derive(Debug, Serialize, Deserialize)]
struct Header {
    /// Sorted by path.
    blocks: Vec<IndexedBlock>,
    streams: Option<Section>,
    counts: Option<Section>,
    terms: PerClass<Option<Section>>,
    /// The bits of [`IndexedBlock::term_overflow`] that the writer computed. All others count as set.
    #[serde(default)]
    known_overflow: Overflow,
    ids_offset: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct IndexedBlock {
    path: String,
    /// Whether another block of the index may have the same stream in the same time span.
    overlaps: bool,
    ids: FilterShape,
    /// The classes of terms for which the dictionaries are incomplete, and so cannot rule out this block.
    term_overflow: Overflow,
}

/// The header of a day index. Blocks are identified by their *ordinal*, their position in the index.
#[derive(Debug)]
pub struct DayIndex {
    name: DayIndexName,
    blocks: Vec<IndexedBlock>,
    streams: Option<Section>,
    counts: Option<Section>,
    terms: Dictionaries,
    ids: FilterMatrices,
}

impl DayIndex {
    fn decode(name: DayIndexName, header: &[u8]) -> block::Result<Self> {
        if !checksum::is_sealed(header, name.checksum_seed()) {
            return Err(corrupt(SECTION.name, "checksum mismatch"));
        }
        let Header { blocks, streams, counts, terms, known_overflow, ids_offset } =
            serde_json::from_slice(header).map_err(|e| corrupt(SECTION.name, e.to_string()))?;

        let unknown_overflow = !(known_overflow | Dictionaries::BASIC_OVERFLOW);
        let base = name.header_bytes;
        Ok(Self {
            name,
            streams: relocate(streams, base),
            counts: relocate(counts, base),
            terms: Dictionaries {
                sections: terms.map(|section| relocate(section, base)),
                overflow: blocks.iter().map(|block| block.term_overflow | unknown_overflow).collect(),
            },
            ids: FilterMatrices::new(blocks.iter().map(|block| block.ids), base + ids_offset),
            blocks,
        })
    }

    /// Returns the name of the object.
    pub fn name(&self) -> DayIndexName {
        self.name
    }

    /// Returns the number of blocks that the index covers, including those that have left the table.
    pub fn block_count(&self) -> usize {
        self.blocks.len()
    }

    /// Returns the ordinal of the block at `path`, if the index covers it.
    pub fn ordinal(&self, path: &str) -> Option<usize> {
        self.blocks.binary_search_by(|block| block.path.as_str().cmp(path)).ok()
    }

    /// Returns `true` if a block has no entry in common with the other blocks of the index.
    pub fn is_disjoint(&self, ordinal: usize) -> bool {
        !self.blocks[ordinal].overlaps
    }

    /// Returns the byte range of the streams, unless the index has none.
    pub fn streams_range(&self) -> Option<Range<u64>> {
        self.streams.map(Section::byte_range)
    }

    /// Decodes the streams. Returns `None` unless `fetched` contains the [`Self::streams_range`].
    ///
    /// # Errors
    /// Fails if the section is corrupt.
    pub fn streams(&self, fetched: &FetchedBytes) -> block::Result<Option<StreamTable>> {
        let Some(section) = self.streams else { return Ok(None) };
        if !fetched.contains(&section.byte_range()) {
            return Ok(None);
        }
        StreamTable::decode(&section.read(SECTION, fetched)?).map(Some)
    }

    /// Returns the byte range of the counts, unless the index has none.
    pub fn counts_range(&self) -> Option<Range<u64>> {
        self.counts.map(Section::byte_range)
    }

    /// Decodes the counts, unless the index has none.
    ///
    /// # Errors
    /// Fails if the section is corrupt, or if `fetched` lacks the [`Self::counts_range`].
    pub fn counts(&self, fetched: &FetchedBytes) -> block::Result<Option<CountTable>> {
        let Some(section) = self.counts else { return Ok(None) };
        CountTable::decode(&section.read(SECTION, fetched)?).map(Some)
    }

    /// Returns the byte ranges that a search for `keys` reads. They may repeat.
    pub fn search_ranges(&self, keys: &LineIndexKeys) -> Vec<Range<u64>> {
        self.ids.ranges(keys).into_iter().chain(self.terms.ranges(keys)).collect()
    }

    /// Returns the ordinals of the blocks that may contain `keys`. There are no false negatives.
    ///
    /// # Errors
    /// Fails if the index is corrupt, or if `fetched` lacks the [`Self::search_ranges`].
    pub fn search(&self, keys: &LineIndexKeys, fetched: &FetchedBytes) -> block::Result<PageSet> {
        // The lookup code is shared with the indexes of a single block. Here, each "page" is an entire block.
        let mut probe = PageProbe::new(keys);
        self.ids.narrow(&mut probe, keys, fetched)?;
        self.terms.narrow(&mut probe, keys, fetched)?;
        Ok(probe.pages().unwrap_or_else(|| (0..self.blocks.len()).collect()))
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.blocks.iter().map(|block| 2 * size_of::<IndexedBlock>() + block.path.len()).sum::<usize>()
    }
}

/// Converts the offset of a stored section, which counts from `base`, to a file offset.
fn relocate(section: Option<Section>, base: u64) -> Option<Section> {
    section.map(|section| Section { offset: base + section.offset, ..section })
}
