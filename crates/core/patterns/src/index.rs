//! Finds the patterns that match a shape without trying all of them.
//!
//! The pattern `user <_> left` is filed under either `user` or `left`. A lookup collects the patterns filed
//! under each word of the shape, discards those whose other words are missing according to a Bloom filter, and
//! matches the rest in full.

use rustc_hash::FxHashMap;
use xxhash_rust::xxh3::xxh3_64;

use crate::Pattern;
use crate::pattern::{ANY, Matcher, WORD};

/// The number of patterns that are filed under one word, which bounds the work per word of a shape.
const MAX_PATTERNS_PER_WORD: usize = 128;
/// A pseudo-word that every shape contains. Patterns without a real word are filed under it.
const EMPTY_WORD: u64 = 0;

/// Patterns with wildcards, each filed under one of the words that its shapes must contain.
#[derive(Clone, Debug, Default)]
pub(crate) struct Index {
    patterns: Vec<Pattern>,
    by_word: FxHashMap<u64, Vec<Posting>>,
}

#[derive(Clone, Copy, Debug)]
struct Posting {
    /// The index of the pattern.
    pattern: usize,
    /// A Bloom filter of all words of the pattern.
    words: u128,
}

impl Index {
    /// Adds `pattern` under its least used word, and returns its index. Returns `None` if even that word already has
    /// [`MAX_PATTERNS_PER_WORD`] patterns.
    pub(crate) fn insert(&mut self, pattern: &Pattern) -> Option<usize> {
        let words = word_hashes(pattern.0.as_bytes());
        // `false` sorts first, so any real word is preferred to the pseudo-word.
        let word =
            words.iter().copied().min_by_key(|word| (*word == EMPTY_WORD, self.pattern_count(*word)))?;
        if self.pattern_count(word) >= MAX_PATTERNS_PER_WORD {
            return None;
        }

        let index = self.patterns.len();
        self.patterns.push(pattern.clone());
        self.by_word.entry(word).or_default().push(Posting { pattern: index, words: bloom_filter(&words) });
        Some(index)
    }

    fn pattern_count(&self, word: u64) -> usize {
        self.by_word.get(&word).map_or(0, Vec::len)
    }

    /// Returns the indexes of the patterns that match `shape`, in ascending order.
    pub(crate) fn matching(&self, matcher: &mut Matcher, shape: &[u8]) -> Vec<usize> {
        let words = word_hashes(shape);
        let present = bloom_filter(&words);

        let mut found = Vec::new();
        for posting in words.iter().filter_map(|word| self.by_word.get(word)).flatten() {
            let may_match = posting.words & !present == 0;
            if may_match {
                found.push(posting.pattern);
            }
        }

        found.sort_unstable();
        found.dedup();
        found.retain(|index| matcher.matches(&self.patterns[*index], shape));
        found
    }
}

/// Returns the hashes of the words of a shape or pattern. A word that touches a wildcard may be a part of a
/// longer one, and is skipped.
fn word_hashes(text: &[u8]) -> Vec<u64> {
    let words = text.split(|byte| !matches!(*byte, b'a'..=b'z' | b'A'..=b'Z' | 0x80.. | WORD | ANY));
    let whole = words.filter(|word| !word.is_empty() && !word.iter().any(|byte| matches!(*byte, WORD | ANY)));
    whole.map(xxh3_64).chain([EMPTY_WORD]).collect()
}

fn bloom_filter(words: &[u64]) -> u128 {
    words.iter().fold(0, |filter, word| filter | 1 << (word % u64::from(u128::BITS)))
}
