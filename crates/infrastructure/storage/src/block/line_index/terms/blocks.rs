//! The term dictionaries of a [day index](crate::day_index), which prune entire blocks.
//!
//! They are the union of the blocks' own dictionaries. Each class of terms (words, dotted numbers, short IDs)
//! has its own section, so that a search for a word reads no IP addresses.
//!
//! A block *overflows* for a class if the dictionary lacks some of its terms, because the block's own index lacked
//! them or because memory ran out. A lookup in that class always returns the block. The lookup code is shared with
//! the page-level index, so a [`PageSet`] here holds block numbers.
//!
//! ```text
//! dictionary · postings, each compressed
//! dictionary: newline · sorted terms, each followed by a newline
//! postings:   per term: bitmap of blocks
//! ```

use std::ops::Range;

use memchr::memmem;
use skald_model::StringInterner;

use super::{
    FIRST_HAZARD, METADATA, OVERFLOW_SETS, Pattern, SEPARATOR, TERM_INDEX, TermIndex, fold_dictionary,
    malformed, patterns,
};
use crate::block::codec::{compress_parts, decompress_parts};
use crate::block::error::Result;
use crate::block::line_index::keys::Literal;
use crate::block::line_index::tokenizer::TermClass;
use crate::block::line_index::{LineIndexKeys, PageProbe, PageSet};
use crate::block::{FetchedBytes, Section, SectionDirectory};

/// One value per class of terms.
pub(crate) type PerClass<T> = [T; TermClass::COUNT];

/// The classes for which a block overflows: one bit per class, one for structured metadata, and one per hazard.
pub(crate) type Overflow = u8;

/// Builds the dictionaries from the term indexes of blocks.
pub(crate) struct DictionariesBuilder {
    classes: PerClass<ClassBuilder>,
    bitmap_bytes: usize,
    max_class_bytes: usize,
}

#[derive(Default)]
struct ClassBuilder {
    terms: StringInterner,
    /// The bitmap of each term, by its ID in `terms`.
    postings: Vec<u8>,
}

impl DictionariesBuilder {
    pub(crate) fn new(blocks: usize, memory_bytes: usize) -> Self {
        Self {
            classes: Default::default(),
            bitmap_bytes: blocks.div_ceil(8),
            max_class_bytes: memory_bytes / TermClass::COUNT,
        }
    }

    /// Returns the parts of a block's term index, or `None` if it has none.
    pub(crate) fn locate(directory: &SectionDirectory) -> Option<Vec<Section>> {
        Some(TERM_INDEX.locate(directory)?.parts.iter().map(|part| part.header).collect())
    }

    /// Adds one part of the term index of a block. Returns the classes whose terms are incomplete.
    pub(crate) fn add_part(
        &mut self,
        block: usize,
        part: Section,
        fetched: &FetchedBytes,
    ) -> Result<Overflow> {
        let index = TermIndex::open(&part.read(TERM_INDEX.header, fetched)?)?;
        let mut overflow = 0;
        for (class, pages) in index.overflow.iter().enumerate() {
            if !pages.is_empty() {
                overflow |= 1 << class;
            }
        }

        for term in (0..index.term_count()).map(|term| index.term(term)) {
            let class = classify(term) as usize;
            if overflow >> class & 1 == 1 {
                continue;
            }

            let ClassBuilder { terms, postings } = &mut self.classes[class];
            let id = match terms.find(term) {
                Some(id) => id,
                None if terms.memory_bytes() + postings.len() < self.max_class_bytes => {
                    postings.resize(postings.len() + self.bitmap_bytes, 0);
                    terms.intern(term)
                }
                None => {
                    overflow |= 1 << class;
                    continue;
                }
            };
            postings[id as usize * self.bitmap_bytes + block / 8] |= 1 << (block % 8);
        }
        Ok(overflow)
    }

    /// Returns the section of each class.
    pub(crate) fn finish(self) -> Result<PerClass<Vec<u8>>> {
        let mut sections = PerClass::<Vec<u8>>::default();
        for (section, class) in sections.iter_mut().zip(self.classes) {
            let mut dictionary = vec![SEPARATOR];
            let mut postings = Vec::with_capacity(class.postings.len());
            for (term, id) in class.terms.sorted() {
                dictionary.extend_from_slice(term);
                dictionary.push(SEPARATOR);
                let bitmap = &class.postings[id as usize * self.bitmap_bytes..][..self.bitmap_bytes];
                postings.extend_from_slice(bitmap);
            }
            *section = compress_parts(&[&dictionary, &postings])?;
        }
        Ok(sections)
    }
}

/// Recovers the class of a term. A short ID has a digit, and starts with neither a digit nor a dot.
fn classify(term: &[u8]) -> TermClass {
    match term.first() {
        Some(b'0'..=b'9' | b'.') => TermClass::DottedNumber,
        _ if term.iter().all(u8::is_ascii_alphabetic) => TermClass::Word,
        _ => TermClass::ShortId,
    }
}

/// The dictionaries of a day index.
#[derive(Debug)]
pub(crate) struct Dictionaries {
    /// `None` for a class that was too large to store.
    pub(crate) sections: PerClass<Option<Section>>,
    /// By block.
    pub(crate) overflow: Vec<Overflow>,
}

impl Dictionaries {
    /// The bits of an [`Overflow`] that this build computes.
    pub(crate) const KNOWN_OVERFLOW: Overflow = (1 << OVERFLOW_SETS) - 1;
    /// The bits that every index has.
    pub(crate) const BASIC_OVERFLOW: Overflow = (1 << FIRST_HAZARD) - 1;

    /// Returns the sections that a lookup of `keys` reads.
    pub(crate) fn ranges(&self, keys: &LineIndexKeys) -> impl Iterator<Item = Range<u64>> {
        keys.literals()
            .flat_map(patterns)
            .filter_map(|pattern| self.sections[pattern.class as usize])
            .map(Section::byte_range)
    }

    /// Removes the blocks that cannot contain `keys` from `probe`. `fetched` must contain the [`Self::ranges`].
    pub(crate) fn narrow(
        &self,
        probe: &mut PageProbe,
        keys: &LineIndexKeys,
        fetched: &FetchedBytes,
    ) -> Result<()> {
        let mut decoded = PerClass::<Option<Dictionary>>::default();
        for Pattern { class, .. } in keys.literals().flat_map(patterns) {
            if let Some(section) = self.sections[class as usize]
                && decoded[class as usize].is_none()
            {
                let bytes = section.read(TERM_INDEX.header, fetched)?;
                decoded[class as usize] = Some(Dictionary::decode(&bytes, self.overflow.len())?);
            }
        }

        probe.narrow(keys, &TERM_INDEX, |literal| Ok(self.candidates(literal, &decoded)))
    }

    fn candidates(&self, literal: &Literal, decoded: &PerClass<Option<Dictionary>>) -> PageSet {
        if let Some(hazard) = literal.hazard() {
            return self.overflowing(FIRST_HAZARD + hazard as usize);
        }

        let mut found: PageSet = (0..self.overflow.len()).collect();
        for Pattern { class, text } in patterns(literal) {
            if let Some(dictionary) = &decoded[class as usize] {
                let blocks = dictionary.blocks_with(&text, literal) | self.overflowing(class as usize);
                found = found & blocks;
            }
        }
        if literal.is_anywhere() { found | self.overflowing(METADATA) } else { found }
    }

    fn overflowing(&self, class: usize) -> PageSet {
        (0..self.overflow.len()).filter(|block| self.overflow[*block] >> class & 1 == 1).collect()
    }
}

struct Dictionary {
    terms: Vec<u8>,
    postings: Vec<u8>,
    bitmap_bytes: usize,
}

impl Dictionary {
    fn decode(section: &[u8], blocks: usize) -> Result<Self> {
        let [terms, postings] = decompress_parts(section, "section")?;
        let bitmap_bytes = blocks.div_ceil(8);

        let is_delimited = terms.starts_with(&[SEPARATOR]) && terms.ends_with(&[SEPARATOR]);
        if !is_delimited || (count_separators(&terms) - 1) * bitmap_bytes != postings.len() {
            return Err(malformed());
        }
        Ok(Self { terms, postings, bitmap_bytes })
    }

    /// Returns the blocks with a term that contains `pattern`.
    fn blocks_with(&self, pattern: &[u8], literal: &Literal) -> PageSet {
        let terms = fold_dictionary(&self.terms, literal);
        let finder = memmem::Finder::new(pattern);
        let mut union = vec![0; self.bitmap_bytes];

        // Matches may share a separator, so the search resumes one byte after the start of each.
        let mut rest = &terms[..];
        let mut separators = 0;
        while let Some(found) = finder.find(rest) {
            separators += count_separators(&rest[..=found]);
            rest = &rest[found + 1..];
            // Each term follows a separator, so the match is in term number `separators - 1`.
            let bitmap = &self.postings[(separators - 1) * self.bitmap_bytes..];
            for (all, byte) in union.iter_mut().zip(bitmap) {
                *all |= byte;
            }
        }
        PageSet::from_bitmap(&union)
    }
}

fn count_separators(text: &[u8]) -> usize {
    memchr::memchr_iter(SEPARATOR, text).count()
}
