//! Line indexes, which prune the pages of a block that cannot contain a search string.
//!
//! An index implements [`IndexBuilder`] and [`PageIndex`], and is listed in [`LINE_INDEXES`]. The writer, the
//! compactor and the querier use only that list. An index has a *header*, which readers load and cache, and
//! optionally *data*, of which a lookup reads only parts. A *line page* is a data page of the `line` column.
//!
//! There are two indexes: the *ID filter* finds long IDs such as trace IDs, and the *term index* finds words,
//! IP addresses and short IDs. The header and the data are each stored as a *section*, a checksummed byte
//! range that Skald adds to the Parquet file.

mod ids;
mod keys;
mod page_set;
mod terms;
#[cfg(test)]
mod tests;
mod tokenizer;

use std::any::Any;
use std::fmt::Debug;
use std::ops::Range;

use bytes::Bytes;
use skald_model::Step;

use keys::Literal;
pub use keys::{LineIndexKeys, PageProbe};
pub use page_set::PageSet;
pub(crate) use tokenizer::PageMasks;

use super::error::Result;
use super::fetched::FetchedBytes;
use super::sections::{Section, SectionDirectory, SectionKind};

/// All line indexes, in the order in which a lookup tries them.
pub static LINE_INDEXES: [&IndexKind; 2] = [&ids::ID_FILTER, &terms::TERM_INDEX];

/// A kind of line index.
#[derive(Debug)]
pub struct IndexKind {
    /// The section of the header.
    pub header: SectionKind,
    /// The section of the data, if the index has any.
    pub data: Option<SectionKind>,
    /// The step under which EXPLAIN shows lookups.
    pub step: Step,
    /// The message that EXPLAIN shows if a query has no search string that this index can look up.
    pub requirement: &'static str,
    can_prune: fn(&Literal) -> bool,
    new_builder: fn() -> Box<dyn IndexBuilder>,
    /// Decodes a checksum-verified header. The second argument is the file offset of the data.
    open: fn(Bytes, u64) -> Result<Box<dyn PageIndex>>,
}

/// The text of a line page.
pub(crate) struct PageText<'a> {
    /// The concatenated lines.
    pub(crate) lines: &'a [u8],
    /// The character classes of `lines`.
    pub(crate) masks: &'a PageMasks,
    /// The structured metadata values of the page's rows, each followed by a space.
    pub(crate) metadata: &'a [u8],
}

/// Builds an index page by page.
pub(crate) trait IndexBuilder: Send {
    fn add_page(&mut self, page: &PageText<'_>);

    /// Adds `pages` of another block. `source` is an index of the same kind, with all of its data.
    fn copy_pages(&mut self, source: &LoadedIndex, pages: Range<usize>) -> Result<()>;

    /// Returns the approximate memory use in bytes.
    fn memory_bytes(&self) -> usize;

    /// Returns the encoded header and data.
    fn finish(self: Box<Self>) -> Result<(Vec<u8>, Vec<u8>)>;
}

/// A decoded index header.
trait PageIndex: Any + Debug + Send + Sync {
    /// Returns the number of line pages.
    fn pages(&self) -> usize;

    /// Returns the byte ranges of the data that a lookup of `literal` reads.
    fn data_ranges(&self, _literal: &Literal) -> Vec<Range<u64>> {
        Vec::new()
    }

    /// Returns the pages that may contain `literal`. Data that is missing or corrupt prunes nothing.
    fn candidate_pages(&self, literal: &Literal, data: &FetchedBytes) -> PageSet;

    fn memory_bytes(&self) -> usize;
}

/// An index of one block, with the part of its data that was fetched together with the header.
#[derive(Debug)]
pub struct LoadedIndex {
    kind: &'static IndexKind,
    index: Box<dyn PageIndex>,
    data: FetchedBytes,
}

/// The location of an index in a block.
#[derive(Clone, Copy, Debug)]
pub struct IndexLocation {
    /// The kind of index.
    pub kind: &'static IndexKind,
    /// The header.
    pub header: Section,
    /// The data.
    pub data: Option<Section>,
}

impl IndexKind {
    /// Returns the location of this index, if the block has it.
    pub fn locate(&'static self, directory: &SectionDirectory) -> Option<IndexLocation> {
        let data = match self.data {
            Some(kind) => Some(directory.get(kind)?),
            None => None,
        };
        Some(IndexLocation { kind: self, header: directory.get(self.header)?, data })
    }

    pub(crate) fn new_builder(&self) -> Box<dyn IndexBuilder> {
        (self.new_builder)()
    }
}

impl IndexLocation {
    /// Returns the byte range of the data and the header.
    pub fn full_range(&self) -> Range<u64> {
        let header = self.header.byte_range();
        self.data.map_or(header.start, |data| data.offset.min(header.start))..header.end
    }

    /// Returns the byte range to load and cache. It includes the data if that is small, which saves a request
    /// per lookup. The limit is higher for a remote store, where requests are slower.
    pub fn initial_range(&self, is_remote: bool) -> Range<u64> {
        let max_data_bytes = if is_remote { 1 << 20 } else { 64 << 10 };
        if self.data.is_some_and(|data| data.length > max_data_bytes) {
            self.header.byte_range()
        } else {
            self.full_range()
        }
    }

    /// Decodes the index from `fetched`, which must contain the header and may contain the data.
    ///
    /// # Errors
    /// Fails if the header was not fetched, or if a fetched section is corrupt.
    pub fn load(&self, fetched: &FetchedBytes) -> Result<LoadedIndex> {
        let header = self.header.read(self.kind.header, fetched)?;
        let index = (self.kind.open)(header, self.data.map_or(0, |data| data.offset))?;
        let mut data = FetchedBytes::new();
        if let Some((section, kind)) = self.data.zip(self.kind.data)
            && fetched.contains(&section.byte_range())
        {
            data.insert(section.offset, section.read(kind, fetched)?);
        }
        Ok(LoadedIndex { kind: self.kind, index, data })
    }
}

impl LoadedIndex {
    /// Returns the number of line pages.
    pub fn pages(&self) -> usize {
        self.index.pages()
    }

    /// Returns the byte ranges that a lookup of `keys` must fetch first.
    pub fn missing_ranges(&self, keys: &LineIndexKeys) -> Vec<Range<u64>> {
        if !self.data.is_empty() {
            return Vec::new();
        }
        let literals = keys.literals().filter(|literal| (self.kind.can_prune)(literal));
        literals
            .flat_map(|literal| self.index.data_ranges(literal))
            .filter(|range| !range.is_empty())
            .collect()
    }

    /// Returns the approximate memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.index.memory_bytes() + self.data.len()
    }

    /// Returns the index as its concrete type.
    fn downcast<T: PageIndex>(&self) -> Result<&T> {
        let index: &dyn Any = &*self.index;
        index
            .downcast_ref()
            .ok_or_else(|| super::error::corrupt(self.kind.header.name, "wrong kind of index"))
    }
}
