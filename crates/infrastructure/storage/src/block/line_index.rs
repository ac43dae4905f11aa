//! Line indexes, which prune the pages of a block that cannot contain a search string.
//!
//! An index implements [`IndexBuilder`] and [`PageIndex`], and is listed in [`LINE_INDEXES`]. The writer, the
//! compactor and the querier use only that list. An index has a *header*, which readers load and cache, and
//! optionally *data*, of which a lookup reads only parts. A *line page* is a data page of the `line` column.
//!
//! There are three indexes: the *ID filter* finds long IDs such as trace IDs, the *term index* finds words,
//! IP addresses and short IDs, and the *number filter* finds numbers. The header and the data are each stored as a section.
//!
//! The indexes of a large block do not fit into the writer's memory. They are written in *parts*, each of which
//! is a complete index of consecutive row groups.

mod ids;
mod keys;
mod metadata_text;
mod page_set;
mod terms;
#[cfg(test)]
mod tests;
mod tokenizer;

use std::any::Any;
use std::fmt::Debug;
use std::ops::Range;

use bytes::Bytes;
use skald_model::{Hazard, Step};

pub(crate) use ids::blocks::{BlockFilter, FilterMatrices, FilterShape, Matrix};
pub use ids::entries::{EntriesFilter, IdSearch};
use keys::Literal;
pub use keys::{LineIndexKeys, LineSearch, PageProbe};
pub(crate) use metadata_text::MetadataText;
pub use page_set::PageSet;
pub(crate) use terms::blocks::{Dictionaries, DictionariesBuilder, Overflow, PerClass};
pub(crate) use tokenizer::PageMasks;

use super::error::Result;
use super::fetched::FetchedBytes;
use super::sections::{Section, SectionDirectory, SectionKind};

/// All line indexes, in the order in which a lookup tries them.
pub static LINE_INDEXES: [&IndexKind; 3] =
    [&ids::ID_FILTER, &terms::TERM_INDEX, &ids::numbers::NUMBER_FILTER];

/// The maximum number of parts of an index. Each has entries in the section directory, and so in the Delta log.
pub(crate) const MAX_INDEX_PARTS: usize = 24;

/// The data of an index is loaded with its header up to this size; see [`IndexLocation::initial_ranges`].
const MAX_LOCAL_PRELOAD_BYTES: u64 = 64 << 10;
const MAX_REMOTE_PRELOAD_BYTES: u64 = 1 << 20;

/// Returns the section kind for an index with several parts. It has its own version, because a reader that does
/// not know about parts must not mistake the first one for the entire index.
pub(crate) fn multipart(kind: SectionKind) -> SectionKind {
    const MULTIPART_VERSION_OFFSET: u32 = 100;
    SectionKind { version: MULTIPART_VERSION_OFFSET + kind.version, ..kind }
}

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
    /// The length of each line.
    pub(crate) lengths: &'a [u32],
    /// The character classes of `lines`.
    pub(crate) masks: &'a PageMasks,
    /// If it is known, a mask of the bytes of `lines` that suffices to find the start of each distinct word.
    pub(crate) word_starts: Option<&'a [u64]>,
    /// The structured metadata values of the page's rows, each followed by a space.
    pub(crate) metadata: &'a [u8],
}

impl<'a> PageText<'a> {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut rest = self.lines;
        self.lengths.iter().filter_map(move |length| rest.split_off(..*length as usize))
    }

    fn has_hazard(&self, hazard: Hazard) -> bool {
        !self.masks.is_plain()
            && hazard.may_occur_in(self.lines)
            && self.iter().any(|line| hazard.occurs_in(line))
    }

    /// Scales a budget of `bytes` per 256 KiB of lines to the size of this page, by a factor between 1 and 4.
    fn scale_budget(&self, bytes: usize) -> usize {
        const BASE_PAGE_BYTES: usize = 256 << 10;
        bytes * self.lines.len().clamp(BASE_PAGE_BYTES, 4 * BASE_PAGE_BYTES) / BASE_PAGE_BYTES
    }
}

/// Builds an index page by page.
pub(crate) trait IndexBuilder: Send {
    fn add_page(&mut self, page: &PageText<'_>);

    /// Adds `pages` of another block. `source` is an index of the same kind, with all of its data.
    fn copy_pages(&mut self, source: &LoadedPart, pages: Range<usize>) -> Result<()>;

    /// Returns the approximate memory use in bytes.
    fn memory_bytes(&self) -> usize;

    fn finish(self: Box<Self>) -> Result<EncodedIndex>;
}

/// The sections of an index, or of one of its parts.
pub(crate) struct EncodedIndex {
    pub(crate) header: Vec<u8>,
    /// Empty for a kind of index that has no data.
    pub(crate) data: Vec<u8>,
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

/// An index of one block.
#[derive(Debug)]
pub struct LoadedIndex {
    kind: &'static IndexKind,
    parts: Vec<LoadedPart>,
}

/// The header of one part of an index, and its data if that was fetched together with the header.
#[derive(Debug)]
pub(crate) struct LoadedPart {
    /// The line pages of the block that the part covers.
    pages: Range<usize>,
    index: Box<dyn PageIndex>,
    data: FetchedBytes,
}

/// The location of an index in a block.
#[derive(Clone, Debug)]
pub struct IndexLocation {
    /// The kind of index.
    pub kind: &'static IndexKind,
    parts: Vec<PartLocation>,
}

#[derive(Clone, Copy, Debug)]
struct PartLocation {
    header: Section,
    data: Option<Section>,
}

impl IndexKind {
    /// Returns the location of this index, if the block has it.
    pub fn locate(&'static self, directory: &SectionDirectory) -> Option<IndexLocation> {
        let mut data_sections = self.data.map(|kind| part_sections(directory, kind));

        let mut parts = Vec::new();
        for header in part_sections(directory, self.header) {
            let data = match &mut data_sections {
                Some(sections) => Some(sections.next()?),
                None => None,
            };
            parts.push(PartLocation { header, data });
        }
        (!parts.is_empty()).then_some(IndexLocation { kind: self, parts })
    }

    pub(crate) fn new_builder(&self) -> Box<dyn IndexBuilder> {
        (self.new_builder)()
    }
}

/// Iterates over the sections of this kind, whether the index has one part or several.
fn part_sections(directory: &SectionDirectory, kind: SectionKind) -> impl Iterator<Item = Section> {
    directory.get_all(kind).chain(directory.get_all(multipart(kind)))
}

impl PartLocation {
    /// Returns the byte range of the data and of the header, which follows the data in the file.
    fn full_range(&self) -> Range<u64> {
        let header = self.header.byte_range();
        match self.data {
            Some(data) => data.offset.min(header.start)..header.end,
            None => header,
        }
    }
}

impl IndexLocation {
    /// Returns the size of the headers of all parts, in bytes.
    pub fn header_bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.header.length).sum()
    }

    /// Returns the size of the data of all parts, in bytes.
    pub fn data_bytes(&self) -> u64 {
        self.parts.iter().filter_map(|part| part.data).map(|data| data.length).sum()
    }

    /// Returns the byte ranges of the data and the headers.
    pub fn full_ranges(&self) -> Vec<Range<u64>> {
        self.parts.iter().map(PartLocation::full_range).collect()
    }

    /// Returns the byte ranges to load and cache. They include the data if that is small, which saves a request
    /// per lookup. The limit is higher for a remote store, where requests are slower.
    pub fn initial_ranges(&self, is_remote: bool) -> Vec<Range<u64>> {
        let max_data_bytes = if is_remote { MAX_REMOTE_PRELOAD_BYTES } else { MAX_LOCAL_PRELOAD_BYTES };
        if self.data_bytes() > max_data_bytes { self.header_ranges() } else { self.full_ranges() }
    }

    pub(crate) fn header_ranges(&self) -> Vec<Range<u64>> {
        self.parts.iter().map(|part| part.header.byte_range()).collect()
    }

    /// Decodes the index from `fetched`, which must contain the header and may contain the data.
    ///
    /// # Errors
    /// Fails if the header was not fetched, or if a fetched section is corrupt.
    pub fn load(&self, fetched: &FetchedBytes) -> Result<LoadedIndex> {
        let mut parts: Vec<LoadedPart> = Vec::with_capacity(self.parts.len());
        for part in &self.parts {
            let header = part.header.read(self.kind.header, fetched)?;
            let index = (self.kind.open)(header, part.data.map_or(0, |data| data.offset))?;

            let mut data = FetchedBytes::new();
            if let Some((section, kind)) = part.data.zip(self.kind.data)
                && fetched.contains(&section.byte_range())
            {
                data.insert(section.offset, section.read(kind, fetched)?);
            }

            let first_page = parts.last().map_or(0, |previous| previous.pages.end);
            parts.push(LoadedPart { pages: first_page..first_page + index.pages(), index, data });
        }
        Ok(LoadedIndex { kind: self.kind, parts })
    }
}

impl LoadedIndex {
    /// Returns the number of line pages.
    pub fn pages(&self) -> usize {
        self.parts.last().map_or(0, |part| part.pages.end)
    }

    /// Returns the byte ranges that a lookup of `keys` must fetch first.
    pub fn missing_ranges(&self, keys: &LineIndexKeys) -> Vec<Range<u64>> {
        let mut ranges = Vec::new();
        for literal in keys.literals().filter(|literal| (self.kind.can_prune)(literal)) {
            for part in self.parts.iter().filter(|part| part.data.is_empty()) {
                ranges.extend(part.index.data_ranges(literal));
            }
        }
        ranges.retain(|range| !range.is_empty());
        ranges
    }

    /// Returns the approximate memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.parts.iter().map(|part| part.index.memory_bytes() + part.data.len()).sum()
    }

    /// Adds `pages` of this index to `builder`. The index must have all of its data.
    pub(crate) fn copy_pages(&self, pages: &Range<usize>, builder: &mut dyn IndexBuilder) -> Result<()> {
        for part in &self.parts {
            let start = pages.start.max(part.pages.start);
            let end = pages.end.min(part.pages.end);
            if start < end {
                builder.copy_pages(part, start - part.pages.start..end - part.pages.start)?;
            }
        }
        Ok(())
    }

    /// Returns the pages that may contain `literal`. `fetched` should contain the [`Self::missing_ranges`].
    fn candidate_pages(&self, literal: &Literal, fetched: &FetchedBytes) -> PageSet {
        let mut pages = PageSet::default();
        for part in &self.parts {
            let data = if part.data.is_empty() { fetched } else { &part.data };
            let found = part.index.candidate_pages(literal, data);
            for page in part.pages.clone().filter(|page| found.contains(page - part.pages.start)) {
                pages.insert(page);
            }
        }
        pages
    }
}

/// Returns `true` if the `indexes` of a block are complete enough to be copied. Version 0.2 wrote no number filter, so
/// one that prunes nothing is added.
pub(crate) fn complete_for_copy(indexes: &mut Vec<LoadedIndex>) -> bool {
    if let [_, last] = &indexes[..]
        && last.kind.step == Step::TermIndex
    {
        indexes.extend(ids::numbers::overflowing(last.pages()));
    }
    indexes.len() == LINE_INDEXES.len()
}

impl LoadedPart {
    /// Returns the index as its concrete type.
    fn downcast<T: PageIndex>(&self) -> Result<&T> {
        let index: &dyn Any = &*self.index;
        index.downcast_ref().ok_or_else(|| super::error::corrupt("line index", "wrong kind of index"))
    }
}
