//! Number filter: the pages that may have a number of five to seven digits as a whole [token](skald_model::token).
//!
//! It has the format of the [ID filter](super), which covers longer numbers. Each number is one anchor.
//!
//! # No false negatives
//!
//! The same tokenizer runs on lines and on search strings. A number is looked up only if the string shows where it
//! begins and ends, so a line that contains the string has that very token.

use std::ops::{BitAnd, Range};

use skald_model::Step;

use super::build::{PostingsBuilder, has_escapes};
use super::{HAS_ESCAPES, IdFilter, MAX_TOKENS, anchor_hash};
use crate::block::error::Result;
use crate::block::fetched::FetchedBytes;
use crate::block::line_index::keys::Literal;
use crate::block::line_index::{
    EncodedIndex, IndexBuilder, IndexKind, LoadedIndex, LoadedPart, PageIndex, PageMasks, PageSet, PageText,
};
use crate::block::sections::SectionKind;

pub(crate) static NUMBER_FILTER: IndexKind = IndexKind {
    header: SectionKind { name: "numbers", version: 1 },
    data: Some(SectionKind { name: "number_slices", version: 1 }),
    step: Step::NumberFilter,
    requirement: "no filter requires a whole number of five to seven digits",
    can_prune: |literal| !anchors(literal).is_empty(),
    new_builder: || Box::<NumberFilterBuilder>::default(),
    open: |header, data_offset| Ok(Box::new(NumberFilter(IdFilter::open(header, data_offset)?))),
};

/// Costs 6 bits per number and page, and leaves 4% of the pages.
const MEAN_GAP: u32 = 24;
/// Denser numbers are dumps of tensors or tables, which the filter would enlarge by a quarter.
const MIN_BYTES_PER_NUMBER: usize = 16;
/// The flag of a page whose numbers are not indexed.
const OVERFLOWS: u8 = 1;

#[derive(Debug)]
struct NumberFilter(IdFilter);

#[derive(Default)]
struct NumberFilterBuilder {
    postings: PostingsBuilder<MEAN_GAP>,
    hashes: Vec<u64>,
    metadata_masks: PageMasks,
}

impl PageIndex for NumberFilter {
    fn pages(&self) -> usize {
        self.0.pages()
    }

    fn data_ranges(&self, literal: &Literal) -> Vec<Range<u64>> {
        anchors(literal).into_iter().flat_map(|anchor| self.0.anchor_ranges(anchor)).collect()
    }

    fn candidate_pages(&self, literal: &Literal, data: &FetchedBytes) -> PageSet {
        let sets = anchors(literal).into_iter().map(|anchor| self.0.pages_with_anchor(anchor, data));
        let mut found = sets.reduce(BitAnd::bitand).unwrap_or_else(|| (0..self.pages()).collect());

        let exempt = if literal.is_parsed() { OVERFLOWS | HAS_ESCAPES } else { OVERFLOWS };
        found.extend((0..self.pages()).filter(|page| self.0.page_flags[*page] & exempt != 0));
        found
    }

    fn memory_bytes(&self) -> usize {
        self.0.memory_bytes()
    }
}

impl IndexBuilder for NumberFilterBuilder {
    fn add_page(&mut self, page: &PageText<'_>) {
        self.hashes.clear();
        page.masks.for_each_number(page.lines, |number| self.hashes.push(number_hash(&page.lines[number])));
        if self.hashes.len() > page.lines.len().div_ceil(MIN_BYTES_PER_NUMBER) {
            return self.postings.add_page(&[], OVERFLOWS);
        }

        self.metadata_masks.fill(page.metadata, &[]);
        self.metadata_masks
            .for_each_number(page.metadata, |number| self.hashes.push(number_hash(&page.metadata[number])));
        self.postings.add_page(&self.hashes, if has_escapes(page) { HAS_ESCAPES } else { 0 });
    }

    fn copy_pages(&mut self, source: &LoadedPart, pages: Range<usize>) -> Result<()> {
        let NumberFilter(filter) = source.downcast()?;
        self.postings.copy_pages(filter, &source.data, pages)
    }

    fn memory_bytes(&self) -> usize {
        self.postings.memory_bytes()
    }

    fn finish(self: Box<Self>) -> Result<EncodedIndex> {
        Ok(self.postings.finish())
    }
}

/// Returns a filter that prunes none of its `pages`.
pub(crate) fn overflowing(pages: usize) -> Result<LoadedIndex> {
    let mut postings = PostingsBuilder::<MEAN_GAP>::default();
    for _ in 0..pages {
        postings.add_page(&[], OVERFLOWS);
    }

    let index = (NUMBER_FILTER.open)(postings.finish().header.into(), 0)?;
    Ok(LoadedIndex {
        kind: &NUMBER_FILTER,
        parts: vec![LoadedPart { pages: 0..pages, index, data: FetchedBytes::new() }],
    })
}

/// Returns the hashes of the numbers that every line with `literal` has.
fn anchors(literal: &Literal) -> Vec<u64> {
    let text = &literal.text[..];
    let mut masks = PageMasks::default();
    masks.fill(text, &[]);

    let mut anchors = Vec::new();
    masks.for_each_number(text, |number| {
        if literal.is_whole() || (number.start > 0 && number.end < text.len()) {
            anchors.push(number_hash(&text[number]));
        }
    });
    anchors.truncate(MAX_TOKENS);
    anchors
}

#[inline]
fn number_hash(digits: &[u8]) -> u64 {
    anchor_hash(digits.iter().fold(0, |packed, digit| packed << 8 | u64::from(*digit)))
}
