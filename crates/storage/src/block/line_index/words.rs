//! The word index tells for each word of a block which line pages have it.
//!
//! A word is a longest run of at least three ASCII letters inside one line. Its letter case is kept, though a search
//! may ignore it. Log lines are written in few words: a block has some hundred to some thousand of them. So a list of
//! all words with their pages takes some hundredths of a percent of the lines. The list is searched as text: if a line
//! contains a needle, each run of letters in the needle is inside some word of the line.
//!
//! * a run between two other characters of the needle *is* a word;
//! * after another character of the needle, a word begins with it; before another one, a word ends with it;
//! * otherwise the run may lie anywhere in a word.
//!
//! So only the pages of the words that fit may have the needle. Words that consist of hexadecimal digits alone are
//! mostly pieces of ids. They are not listed, and runs of such letters tell nothing. Two sets of pages make sure that
//! no page is excluded wrongly: pages with words over 32 letters, which are not listed, so that any run may lie inside;
//! and pages with more words than the block has room for (mostly random text), which are always read.
//!
//! ```text
//! u32 pages · u32 words · u32 bytes of words · u32 bytes of sets
//! · bitmap of pages with unknown words · bitmap of pages with long words
//! · words, each with a line feed after it, in order of appearance · per word its set of pages
//! set: 0 all · 1 list: varint count, varint distances · 2 bitmap
//! ```

mod build;

use std::ops::Range;

use bytes::Bytes;
use memchr::memmem;
use skald_model::labels::get_varint;
use skald_model::line_filter::Clue;

pub use build::WordIndexBuilder;

use super::page_set::PageSet;
use crate::block::error::{Result, corrupt};

/// Length of the shortest word.
pub(super) const WORD_LEN: usize = 3;
/// Length of the longest word that is listed.
const LONG: usize = 32;
const HEAD: usize = 16;
const SEPARATOR: u8 = b'\n';
const ALL: u8 = 0;
const LIST: u8 = 1;
const BITMAP: u8 = 2;

/// The word index of one block.
#[derive(Clone, Debug)]
pub struct WordIndex {
    words: Bytes,
    /// The start of each word.
    starts: Box<[u32]>,
    sets: Bytes,
    /// The start of each word's set of pages.
    set_starts: Box<[u32]>,
    open: PageSet,
    long: PageSet,
    pages: u32,
    section_len: usize,
}

/// A run of letters in a needle, long enough for the index and not of hexadecimal digits alone.
#[derive(Clone, Debug)]
pub(super) struct WordRun {
    /// The letters, with a separator before and after them where a word must begin or end with them.
    pattern: Box<[u8]>,
    begins: bool,
    ends: bool,
    /// True if the run is in small letters and words are compared as such.
    folded: bool,
}

impl WordRun {
    /// Number of letters.
    fn len(&self) -> usize {
        self.pattern.len() - usize::from(self.begins) - usize::from(self.ends)
    }
}

/// The runs of a text about which the index can tell anything.
pub(super) fn runs(clue: Clue<'_>) -> Vec<WordRun> {
    let mut out = Vec::new();
    let mut at = 0;
    for text in clue.text.split(|b| !b.is_ascii_alphabetic()) {
        let (begins, ends) = (at > 0, at + text.len() < clue.text.len());
        at += text.len() + 1;
        if text.len() < WORD_LEN || is_hex(text) {
            continue;
        }
        let mut pattern = Vec::with_capacity(text.len() + 2);
        pattern.extend(begins.then_some(SEPARATOR));
        pattern.extend_from_slice(text);
        pattern.extend(ends.then_some(SEPARATOR));
        out.push(WordRun { pattern: pattern.into(), begins, ends, folded: clue.folded });
    }
    out
}

/// Returns true if all letters could be hexadecimal digits.
fn is_hex(letters: &[u8]) -> bool {
    letters.iter().all(u8::is_ascii_hexdigit)
}

impl WordIndex {
    /// Reads a section whose checksum has been verified.
    pub fn open(section: &Bytes) -> Result<Self> {
        let damaged = |what: &str| corrupt("word index", what);
        let number = |i: usize| -> Result<u32> {
            let four = section.get(i * 4..i * 4 + 4).ok_or_else(|| damaged("cut short"))?;
            Ok(u32::from_le_bytes(four.try_into().expect("four bytes")))
        };
        let (pages, count, words_len, sets_len) = (number(0)?, number(1)?, number(2)?, number(3)?);
        let bitmap = pages.div_ceil(8) as usize;
        let words_at = HEAD + 2 * bitmap;
        let sets_at = words_at + words_len as usize;
        if sets_at + sets_len as usize != section.len() {
            return Err(damaged("its length is not what it tells"));
        }
        let words = section.slice(words_at..sets_at);
        let sets = section.slice(sets_at..);
        let ends = memchr::memchr_iter(SEPARATOR, &words).map(|end| end as u32 + 1);
        let mut starts: Vec<u32> = std::iter::once(0).chain(ends).collect();
        if starts.pop() != Some(words_len) || starts.len() != count as usize {
            return Err(damaged("it has other words than it tells"));
        }
        let index = Self {
            set_starts: set_starts(&sets, count as usize, bitmap)
                .ok_or_else(|| damaged("broken sets of pages"))?,
            starts: starts.into(),
            open: PageSet::read(&section[HEAD..HEAD + bitmap]),
            long: PageSet::read(&section[HEAD + bitmap..words_at]),
            words,
            sets,
            pages,
            section_len: section.len(),
        };
        Ok(index)
    }

    /// Number of line pages.
    pub fn pages(&self) -> usize {
        self.pages as usize
    }

    /// Number of words.
    pub fn words(&self) -> usize {
        self.starts.len()
    }

    /// Number of pages that have words without room in the index.
    pub fn unknown_pages(&self) -> usize {
        self.open.len()
    }

    /// Bytes of the section.
    pub fn section_len(&self) -> usize {
        self.section_len
    }

    /// Bytes of memory that the index takes.
    pub fn memory_bytes(&self) -> usize {
        self.section_len
            + (self.starts.len() + self.set_starts.len()) * 4
            + self.open.memory_bytes()
            + self.long.memory_bytes()
    }

    /// The pages that may hold all of `runs`.
    pub(super) fn pages_of(&self, runs: &[WordRun]) -> PageSet {
        let mut found = PageSet::all(self.pages);
        for run in runs {
            let mut pages = self.open.clone();
            // The run may lie inside a long word.
            if !(run.begins && run.ends) || run.len() > LONG {
                pages.add(&self.long);
            }
            self.add_pages_of(run, &mut pages);
            found.keep(&pages);
        }
        found
    }

    fn add_pages_of(&self, run: &WordRun, pages: &mut PageSet) {
        let small = run.folded.then(|| self.words.to_ascii_lowercase());
        let words = small.as_deref().unwrap_or(&self.words);
        let mut last = None;
        let mut add = |at: usize| {
            let word = self.starts.partition_point(|s| *s as usize <= at) - 1;
            if last.replace(word) != Some(word) {
                self.add_set(word, pages);
            }
        };
        // The first word has no separator before it.
        if run.begins && words.starts_with(&run.pattern[1..]) {
            add(0);
        }
        // A separator before the run belongs to the word before.
        memmem::find_iter(words, &run.pattern).for_each(|at| add(at + usize::from(run.begins)));
    }

    /// The word with this number.
    fn word(&self, number: usize) -> &[u8] {
        let start = self.starts[number] as usize;
        let end = self.starts.get(number + 1).map_or(self.words.len(), |next| *next as usize);
        // A separator follows it.
        &self.words[start..end - 1]
    }

    /// Calls `each` with the numbers of those `pages` that have the word with this number, ascending.
    fn for_pages(&self, number: usize, pages: &Range<usize>, mut each: impl FnMut(usize)) {
        let set = &self.sets[self.set_starts[number] as usize..];
        match set[0] {
            ALL => pages.clone().for_each(each),
            LIST => {
                for_list(&set[1..], |page| {
                    if pages.contains(&(page as usize)) {
                        each(page as usize);
                    }
                });
            }
            _ => {
                let has = |page: &usize| set[1 + page / 8] >> (page % 8) & 1 == 1;
                pages.clone().filter(has).for_each(each);
            }
        }
    }

    fn add_set(&self, word: usize, pages: &mut PageSet) {
        let set = &self.sets[self.set_starts[word] as usize..];
        match set[0] {
            ALL => pages.add(&PageSet::all(self.pages)),
            LIST => {
                for_list(&set[1..], |page| {
                    if page < u64::from(self.pages) {
                        pages.insert(page as u32);
                    }
                });
            }
            _ => pages.add(&PageSet::read(&set[1..1 + self.pages.div_ceil(8) as usize])),
        }
    }
}

/// The start of each of `count` sets; `None` if they are not well formed.
fn set_starts(sets: &[u8], count: usize, bitmap: usize) -> Option<Box<[u32]>> {
    let mut starts = Vec::with_capacity(count.min(sets.len()));
    let mut rest = sets;
    while let Some((form, after)) = rest.split_first() {
        starts.push((sets.len() - rest.len()) as u32);
        rest = match *form {
            ALL => after,
            LIST => for_list(after, |_| ())?,
            BITMAP => after.get(bitmap..)?,
            _ => return None,
        };
    }
    (starts.len() == count).then(|| starts.into())
}

/// Calls `each` with the pages of a list; returns what follows it.
fn for_list(list: &[u8], mut each: impl FnMut(u64)) -> Option<&[u8]> {
    let (count, mut rest) = get_varint(list)?;
    let mut next = 0u64;
    for _ in 0..count {
        let (distance, after) = get_varint(rest)?;
        next = next.checked_add(distance)?;
        each(next);
        next = next.checked_add(1)?;
        rest = after;
    }
    Some(rest)
}
