//! Word index: an inverted index from the words of a block to the line pages that contain them.
//!
//! A word is a maximal run of at least three ASCII letters within one line. Case is preserved, but a lookup
//! may ignore it. Logs have a small vocabulary of some hundreds to thousands of words per block, so the
//! dictionary and its posting lists take a few hundredths of a percent of the size of the lines.
//!
//! A lookup is a substring search in the dictionary. If a line contains a needle, each run of letters in the
//! needle is a substring of a word of that line:
//!
//! * A run with other characters of the needle on both sides is a complete word.
//! * A run with such a character only before it is a prefix of a word; only after it, a suffix.
//! * Any other run may occur anywhere in a word.
//!
//! Only the pages of the matching words can contain the needle. Words that consist only of hexadecimal digits
//! are mostly fragments of IDs. They are not indexed, and such runs prune nothing.
//!
//! Two bitmaps prevent false negatives. One marks the pages with words longer than 32 letters, which are not
//! indexed and may contain any run. The other marks *overflow pages*, whose words exceeded the dictionary's
//! size budget (mostly random text). Overflow pages are never pruned.
//!
//! ```text
//! u32 pages · u32 words · u32 dictionary bytes · u32 posting list bytes
//! · bitmap of overflow pages · bitmap of pages with long words
//! · dictionary: newline-terminated words, in order of first occurrence · one posting list per word
//! posting list: 0 (all pages) | 1 · varint count · varint gaps | 2 · bitmap
//! ```

mod build;

use std::ops::Range;

use bytes::Bytes;
use memchr::memmem;
use skald_model::line_filter::RequiredLiteral;
use skald_model::varint::get_varint;

pub use build::WordIndexBuilder;

use super::page_set::PageSet;
use crate::block::error::{Result, corrupt};

/// Minimum length of a word, in letters.
pub(super) const MIN_WORD_LEN: usize = 3;
/// Maximum length of an indexed word, in letters.
const MAX_WORD_LEN: usize = 32;
const HEADER_LEN: usize = 16;
const SEPARATOR: u8 = b'\n';
const ENCODING_ALL: u8 = 0;
const ENCODING_DELTAS: u8 = 1;
const ENCODING_BITMAP: u8 = 2;

/// The word index of one block.
#[derive(Clone, Debug)]
pub struct WordIndex {
    words: Bytes,
    /// The offset of each word in `words`.
    word_offsets: Box<[u32]>,
    postings: Bytes,
    /// The offset of each word's posting list in `postings`.
    posting_offsets: Box<[u32]>,
    /// Pages with words that did not fit in the dictionary.
    overflow: PageSet,
    long_word_pages: PageSet,
    pages: u32,
    section_len: usize,
}

/// A run of letters in a needle that the index can look up: long enough, and not only hexadecimal digits.
#[derive(Clone, Debug)]
pub(super) struct WordRun {
    /// The letters, with a separator on each side that must be a word boundary.
    pattern: Box<[u8]>,
    starts_word: bool,
    ends_word: bool,
    /// Whether the run is lowercase and must be compared with lowercased words.
    ignore_case: bool,
}

impl WordRun {
    /// Returns the number of letters.
    fn len(&self) -> usize {
        self.pattern.len() - usize::from(self.starts_word) - usize::from(self.ends_word)
    }
}

/// Returns the runs of letters in `substring` that the index can look up.
pub(super) fn word_runs(substring: RequiredLiteral<'_>) -> Vec<WordRun> {
    let mut out = Vec::new();
    let mut offset = 0;
    for letters in substring.text.split(|b| !b.is_ascii_alphabetic()) {
        let (starts_word, ends_word) = (offset > 0, offset + letters.len() < substring.text.len());
        offset += letters.len() + 1;
        if letters.len() < MIN_WORD_LEN || is_hex(letters) {
            continue;
        }
        let mut pattern = Vec::with_capacity(letters.len() + 2);
        pattern.extend(starts_word.then_some(SEPARATOR));
        pattern.extend_from_slice(letters);
        pattern.extend(ends_word.then_some(SEPARATOR));
        out.push(WordRun { pattern: pattern.into(), starts_word, ends_word, ignore_case: substring.folded });
    }
    out
}

/// Returns `true` if all letters are hexadecimal digits.
fn is_hex(letters: &[u8]) -> bool {
    letters.iter().all(u8::is_ascii_hexdigit)
}

impl WordIndex {
    /// Opens the section. The caller must have verified its checksum.
    ///
    /// # Errors
    /// Fails if the section is malformed.
    pub fn open(section: &Bytes) -> Result<Self> {
        let corrupt_index = |detail: &str| corrupt("word index", detail);
        let read_u32 = |i: usize| -> Result<u32> {
            let bytes = section.get(i * 4..i * 4 + 4).ok_or_else(|| corrupt_index("truncated header"))?;
            Ok(u32::from_le_bytes(bytes.try_into().expect("slice is 4 bytes long")))
        };
        let (pages, count, words_len, postings_len) =
            (read_u32(0)?, read_u32(1)?, read_u32(2)?, read_u32(3)?);
        let bitmap_len = pages.div_ceil(8) as usize;
        let words_offset = HEADER_LEN + 2 * bitmap_len;
        let postings_offset = words_offset + words_len as usize;
        if postings_offset + postings_len as usize != section.len() {
            return Err(corrupt_index("length does not match header"));
        }
        let words = section.slice(words_offset..postings_offset);
        let postings = section.slice(postings_offset..);
        let ends = memchr::memchr_iter(SEPARATOR, &words).map(|end| end as u32 + 1);
        let mut starts: Vec<u32> = std::iter::once(0).chain(ends).collect();
        if starts.pop() != Some(words_len) || starts.len() != count as usize {
            return Err(corrupt_index("dictionary does not match header"));
        }
        let index = Self {
            posting_offsets: posting_offsets(&postings, count as usize, bitmap_len)
                .ok_or_else(|| corrupt_index("malformed posting lists"))?,
            word_offsets: starts.into(),
            overflow: PageSet::from_bitmap(&section[HEADER_LEN..HEADER_LEN + bitmap_len]),
            long_word_pages: PageSet::from_bitmap(&section[HEADER_LEN + bitmap_len..words_offset]),
            words,
            postings,
            pages,
            section_len: section.len(),
        };
        Ok(index)
    }

    /// Returns the number of line pages.
    pub fn pages(&self) -> usize {
        self.pages as usize
    }

    /// Returns the number of words in the dictionary.
    pub fn word_count(&self) -> usize {
        self.word_offsets.len()
    }

    /// Returns the number of pages with words that did not fit in the dictionary. They are never pruned.
    pub fn overflow_pages(&self) -> usize {
        self.overflow.len()
    }

    /// Returns the size of the encoded section, in bytes.
    pub fn section_len(&self) -> usize {
        self.section_len
    }

    /// Returns the index's memory usage, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.section_len
            + (self.word_offsets.len() + self.posting_offsets.len()) * 4
            + self.overflow.memory_bytes()
            + self.long_word_pages.memory_bytes()
    }

    /// Returns the pages that may contain all of `runs`.
    pub(super) fn candidate_pages(&self, runs: &[WordRun]) -> PageSet {
        let mut found = PageSet::all(self.pages);
        for run in runs {
            let mut pages = self.overflow.clone();
            // The run may be a substring of a long word, which is not indexed.
            if !(run.starts_word && run.ends_word) || run.len() > MAX_WORD_LEN {
                pages.union_with(&self.long_word_pages);
            }
            self.add_matching_pages(run, &mut pages);
            found.intersect_with(&pages);
        }
        found
    }

    fn add_matching_pages(&self, run: &WordRun, pages: &mut PageSet) {
        let lowercased = run.ignore_case.then(|| self.words.to_ascii_lowercase());
        let words = lowercased.as_deref().unwrap_or(&self.words);
        let mut last = None;
        let mut add = |offset: usize| {
            let word = self.word_offsets.partition_point(|s| *s as usize <= offset) - 1;
            if last.replace(word) != Some(word) {
                self.add_postings(word, pages);
            }
        };
        // No separator precedes the first word.
        if run.starts_word && words.starts_with(&run.pattern[1..]) {
            add(0);
        }
        // A leading separator terminates the previous word, so skip it.
        memmem::find_iter(words, &run.pattern).for_each(|offset| add(offset + usize::from(run.starts_word)));
    }

    /// Returns the dictionary entry at `index`.
    fn word(&self, index: usize) -> &[u8] {
        let start = self.word_offsets[index] as usize;
        let end = self.word_offsets.get(index + 1).map_or(self.words.len(), |next| *next as usize);
        // Strip the trailing separator.
        &self.words[start..end - 1]
    }

    /// Calls `visit` with each page in `pages` that contains the word at `index`, in ascending order.
    fn for_each_page(&self, index: usize, pages: &Range<usize>, mut visit: impl FnMut(usize)) {
        let list = &self.postings[self.posting_offsets[index] as usize..];
        match list[0] {
            ENCODING_ALL => pages.clone().for_each(visit),
            ENCODING_DELTAS => {
                decode_deltas(&list[1..], |page| {
                    if pages.contains(&(page as usize)) {
                        visit(page as usize);
                    }
                });
            }
            _ => {
                let is_set = |page: &usize| list[1 + page / 8] >> (page % 8) & 1 == 1;
                pages.clone().filter(is_set).for_each(visit);
            }
        }
    }

    fn add_postings(&self, word: usize, pages: &mut PageSet) {
        let list = &self.postings[self.posting_offsets[word] as usize..];
        match list[0] {
            ENCODING_ALL => pages.union_with(&PageSet::all(self.pages)),
            ENCODING_DELTAS => {
                decode_deltas(&list[1..], |page| {
                    if page < u64::from(self.pages) {
                        pages.insert(page as u32);
                    }
                });
            }
            _ => pages.union_with(&PageSet::from_bitmap(&list[1..1 + self.pages.div_ceil(8) as usize])),
        }
    }
}

/// Returns the offsets of `count` posting lists, or `None` if they are malformed.
fn posting_offsets(postings: &[u8], count: usize, bitmap_len: usize) -> Option<Box<[u32]>> {
    let mut starts = Vec::with_capacity(count.min(postings.len()));
    let mut rest = postings;
    while let Some((encoding, after)) = rest.split_first() {
        starts.push((postings.len() - rest.len()) as u32);
        rest = match *encoding {
            ENCODING_ALL => after,
            ENCODING_DELTAS => decode_deltas(after, |_| ())?,
            ENCODING_BITMAP => after.get(bitmap_len..)?,
            _ => return None,
        };
    }
    (starts.len() == count).then(|| starts.into())
}

/// Decodes a delta-encoded posting list, calling `visit` with each page. Returns the remaining bytes.
fn decode_deltas(list: &[u8], mut visit: impl FnMut(u64)) -> Option<&[u8]> {
    let (count, mut rest) = get_varint(list)?;
    let mut next = 0u64;
    for _ in 0..count {
        let (gap, after) = get_varint(rest)?;
        next = next.checked_add(gap)?;
        visit(next);
        next = next.checked_add(1)?;
        rest = after;
    }
    Some(rest)
}
