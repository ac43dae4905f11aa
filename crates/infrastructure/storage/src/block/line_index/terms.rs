//! Term index: an inverted index from the words, IP addresses and short IDs of a block to its line pages.
//!
//! | Class | Term | Example |
//! |---|---|---|
//! | Word | A maximal run of three or more ASCII letters, not all of them hexadecimal digits | `Timeout` |
//! | Dotted number | A maximal run of digits and dots with two dots that a digit follows | `10.0.3.17` |
//! | Short ID | Up to eight letters and digits, from the byte before a number in a name | `_4242`, `x7k2p` |
//!
//! Other numbers are no terms. Timestamps and measurements make them about as large as the lines.
//!
//! # No false negatives
//!
//! The same tokenizer runs on lines and on search strings. If a search string has a term, then any line that
//! contains the string has a term of the same class that equals or extends it. A lookup is therefore a
//! substring search in the dictionary. If the search string continues before or after its term, the
//! dictionary term must start or end at the same place: `" code"` matches `codec`, but not `unicode`.
//!
//! A page whose terms of one class would be too expensive, such as the "words" of Base64, is recorded as an
//! *overflow page* for that class. A lookup of a term of that class always returns the page. Structured metadata
//! values have their own set of overflow pages, which only searches of structured metadata consult. So does each
//! [`Hazard`]: the pages that have it. In an index that was written without one of these sets, it has all pages.
//!
//! ```text
//! pages · dictionary · lengths · postings; each as u32 raw length · u32 compressed length · zstd
//! pages:      varint page count · per class, for metadata and per hazard: bitmap of overflow pages
//! dictionary: newline · sorted terms, each followed by a newline
//! lengths:    per term: varint length of its posting list
//! postings:   per term and page: varint gap to the previous page
//! ```

pub(super) mod blocks;
mod build;

use std::borrow::Cow;
use std::ops::{BitAnd, Range};

use bytes::Bytes;
use memchr::memmem;
use skald_model::varint::take_varint;
use skald_model::{Hazard, Step};

use super::keys::{Literal, LiteralKind};
use super::tokenizer::TermClass;
use super::{IndexKind, PageIndex, PageMasks, PageSet};
use crate::block::codec::decompress_parts;
use crate::block::error::{Error, Result, corrupt};
use crate::block::fetched::FetchedBytes;
use crate::block::sections::SectionKind;

pub(super) static TERM_INDEX: IndexKind = IndexKind {
    header: SectionKind { name: "terms", version: 1 },
    data: None,
    step: Step::TermIndex,
    requirement: "no line filter requires a word, an IP address or a short ID",
    can_prune: |literal| literal.hazard().is_some() || !patterns(literal).is_empty(),
    new_builder: || Box::<build::TermIndexBuilder>::default(),
    open: |header, _| Ok(Box::new(TermIndex::open(&header)?)),
};

const SEPARATOR: u8 = b'\n';
/// The position of structured metadata in arrays that have one element per term class, and then one for metadata.
const METADATA: usize = TermClass::COUNT;
/// The position of the first hazard, which follows metadata in such arrays.
const FIRST_HAZARD: usize = METADATA + 1;
const OVERFLOW_SETS: usize = FIRST_HAZARD + Hazard::ALL.len();
/// Maximum number of terms of one search string that are looked up. The longest are the most selective.
const MAX_PATTERNS: usize = 8;

#[derive(Debug)]
struct TermIndex {
    pages: usize,
    /// The overflow pages of each class, of structured metadata and of each hazard.
    overflow: [PageSet; OVERFLOW_SETS],
    dictionary: Vec<u8>,
    /// The offset of each separator in `dictionary`. Term `i` follows separator `i`.
    separators: Vec<u32>,
    postings: Vec<u8>,
    /// The offset of each term's list in `postings`, followed by the total length.
    posting_offsets: Vec<u32>,
}

/// A term of a search string.
struct Pattern {
    class: TermClass,
    /// The term, with a separator on the sides where it must end a dictionary term.
    text: Vec<u8>,
}

impl Pattern {
    fn new(class: TermClass, search: &[u8], term: Range<usize>) -> Self {
        // A short ID always starts at the byte before its number, so a line cannot extend it to the left.
        let is_at_start = term.start > 0 || class == TermClass::ShortId;
        let is_at_end = term.end < search.len();

        let mut text = Vec::with_capacity(term.len() + 2);
        if is_at_start {
            text.push(SEPARATOR);
        }
        text.extend_from_slice(&search[term]);
        if is_at_end {
            text.push(SEPARATOR);
        }
        Self { class, text }
    }
}

/// Returns the terms of a search string that are looked up.
fn patterns(literal: &Literal) -> Vec<Pattern> {
    // A line may spell a field's value with JSON escapes, and then does not contain the value's terms.
    if literal.is_parsed() {
        return Vec::new();
    }

    let text = &literal.text[..];
    let mut masks = PageMasks::default();
    let mut patterns = Vec::new();
    masks.fill(text, &[]);
    masks.for_each_term(text, None, |class, term| {
        if class.is_indexed(&text[term.clone()]) {
            patterns.push(Pattern::new(class, text, term));
        }
    });

    patterns.sort_by_key(|pattern| std::cmp::Reverse(pattern.text.len()));
    patterns.truncate(MAX_PATTERNS);
    patterns
}

/// Lowercases `dictionary` if the search for `literal` ignores case.
fn fold_dictionary<'d>(dictionary: &'d [u8], literal: &Literal) -> Cow<'d, [u8]> {
    match literal.kind {
        LiteralKind::FoldedSubstring | LiteralKind::Anywhere | LiteralKind::Token => {
            dictionary.to_ascii_lowercase().into()
        }
        LiteralKind::Substring | LiteralKind::Value | LiteralKind::InValue | LiteralKind::Hazard(_) => {
            dictionary.into()
        }
    }
}

fn malformed() -> Error {
    corrupt("terms", "malformed")
}

impl TermIndex {
    fn open(section: &Bytes) -> Result<Self> {
        let [pages, dictionary, lengths, postings] = decompress_parts(section, "terms")?;
        Self::from_parts(&pages, dictionary, &lengths, postings).ok_or_else(malformed)
    }

    fn from_parts(
        mut bitmaps: &[u8],
        dictionary: Vec<u8>,
        mut lengths: &[u8],
        postings: Vec<u8>,
    ) -> Option<Self> {
        let pages = usize::try_from(take_varint(&mut bitmaps)?).ok()?;
        let mut overflow = [const { PageSet::EMPTY }; OVERFLOW_SETS];
        for (class, set) in overflow.iter_mut().enumerate() {
            *set = if class >= METADATA && bitmaps.is_empty() {
                (0..pages).collect()
            } else {
                PageSet::from_bitmap(bitmaps.split_off(..pages.div_ceil(8))?)
            };
        }

        let separators: Vec<u32> =
            memchr::memchr_iter(SEPARATOR, &dictionary).map(|offset| offset as u32).collect();
        let mut posting_offsets = Vec::with_capacity(separators.len());
        let mut end = 0u32;
        posting_offsets.push(0);
        while !lengths.is_empty() {
            end = end.checked_add(u32::try_from(take_varint(&mut lengths)?).ok()?)?;
            posting_offsets.push(end);
        }

        let is_delimited = dictionary.starts_with(&[SEPARATOR]) && dictionary.ends_with(&[SEPARATOR]);
        let is_valid =
            is_delimited && separators.len() == posting_offsets.len() && end as usize == postings.len();
        is_valid.then_some(Self { pages, overflow, dictionary, separators, postings, posting_offsets })
    }

    fn term_count(&self) -> usize {
        self.separators.len() - 1
    }

    fn term(&self, term: usize) -> &[u8] {
        &self.dictionary[self.separators[term] as usize + 1..self.separators[term + 1] as usize]
    }

    /// Returns the pages that may have a term with `pattern`. `dictionary` is this index's, possibly lowercased.
    fn pattern_pages(&self, pattern: &Pattern, dictionary: &[u8]) -> PageSet {
        let finder = memmem::Finder::new(&pattern.text);
        let mut pages = self.overflow[pattern.class as usize].clone();

        let mut offset = 0;
        while let Some(found) = finder.find(&dictionary[offset..]) {
            // The match is in the term after the last separator at or before it. The search resumes after that term.
            let term = self.separators.partition_point(|separator| *separator as usize <= offset + found) - 1;
            pages.extend(self.term_pages(term, 0..self.pages));
            offset = self.separators[term + 1] as usize;
        }
        pages
    }

    /// Iterates over the pages within `pages` that contain a term, in ascending order.
    fn term_pages(&self, term: usize, pages: Range<usize>) -> impl Iterator<Item = usize> {
        let mut list =
            &self.postings[self.posting_offsets[term] as usize..self.posting_offsets[term + 1] as usize];
        let mut next = 0usize;
        let all = std::iter::from_fn(move || {
            let page = next.checked_add(usize::try_from(take_varint(&mut list)?).ok()?)?;
            next = page.checked_add(1)?;
            Some(page)
        });
        all.take_while(move |page| *page < pages.end).filter(move |page| *page >= pages.start)
    }
}

impl PageIndex for TermIndex {
    fn pages(&self) -> usize {
        self.pages
    }

    fn candidate_pages(&self, literal: &Literal, _: &FetchedBytes) -> PageSet {
        if let Some(hazard) = literal.hazard() {
            return self.overflow[FIRST_HAZARD + hazard as usize].clone();
        }

        let dictionary = fold_dictionary(&self.dictionary, literal);
        let sets = patterns(literal).into_iter().map(|pattern| self.pattern_pages(&pattern, &dictionary));
        let found = sets.reduce(BitAnd::bitand).unwrap_or_else(|| (0..self.pages).collect());
        if literal.is_anywhere() { found | self.overflow[METADATA].clone() } else { found }
    }

    fn memory_bytes(&self) -> usize {
        self.dictionary.len()
            + self.postings.len()
            + size_of_val(&self.separators[..])
            + size_of_val(&self.posting_offsets[..])
    }
}
