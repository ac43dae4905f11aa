//! The kind of a line: its shape without the parts that also vary within the baseline.
//!
//! Shapes are too fine to compare, because a changed path makes a new one. Patterns are too coarse, because a
//! wildcard may cover the one message that matters. A *kind* is the sequence of a line's [`Words`], without those
//! in positions where the baseline has many different words. For example, if the baseline has many names in
//! `user alice logged in`, then `user zoe logged in` is of a known kind.
//!
//! Free text, such as a prompt, varies in every position. All of its lines with one pattern or prefix are one kind.

use rustc_hash::{FxHashMap, FxHashSet};
use skald_model::{Cancellation, LogEntry, Result};
use skald_patterns::CountedShape;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::words::{Word, Words};
use crate::patterns::LEVEL;

/// A position holds a value, such as a user name, if the baseline has this many words between its neighbors.
const MIN_VALUES: usize = 8;
/// A pattern holds free text, such as a prompt, if the baseline has this many kinds of it.
const MIN_FREE_TEXT_KINDS: usize = 64;
/// Stand-ins for the hashes of a value and of the two ends of a line.
const VALUE: u64 = 0;
const END: u64 = 1;

/// The detected level of a line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Severity {
    #[default]
    Unknown,
    Info,
    Warning,
    Error,
}

/// The lines of one shape and level.
pub(super) struct Row<'a> {
    pub(super) shape: CountedShape<'a>,
    pub(super) severity: Severity,
    /// The index of its mined pattern.
    pub(super) pattern: Option<usize>,
}

/// A [`Row`], split into words.
pub(super) struct Line<'a> {
    pub(super) words: Words<'a>,
    pub(super) severity: Severity,
    /// The hashes of the words, between two [`END`]s.
    hashes: Vec<u64>,
    /// If the line is free text, the index of the pattern that represents all such lines.
    free_text: Option<usize>,
}

/// What the baseline's lines look like.
#[derive(Default)]
pub(super) struct Language {
    /// The pairs of neighbors between which a word is a value.
    value_positions: FxHashSet<u64>,
    /// The pairs of adjacent words.
    pairs: FxHashSet<u64>,
    /// For each pattern that holds free text, the pattern that stands for it.
    free_text: FxHashMap<usize, usize>,
}

impl Language {
    /// Learns from `baseline`. Of `selection`, it needs only which shapes have lost their words to generalization.
    /// `free_text` is the result of [`find_free_text`](super::find_free_text).
    pub(super) fn new(
        baseline: &[Row<'_>],
        selection: &[Row<'_>],
        mut free_text: FxHashMap<usize, usize>,
        cancellation: &Cancellation,
    ) -> Result<Self> {
        // Free text is left out. It has almost every pair of words, which would make new messages look familiar.
        let messages =
            baseline.iter().filter(|row| row.pattern.is_none_or(|pattern| !free_text.contains_key(&pattern)));
        let mut language = Self::default();
        language.learn_value_positions(messages.clone(), cancellation)?;

        let mut kinds = FxHashMap::<_, FxHashSet<u64>>::default();
        for row in messages {
            cancellation.check()?;
            let line = language.line(row);
            language.pairs.extend(line.hashes.windows(2).map(|pair| combine(pair[0], pair[1])));
            kinds.entry(row.pattern).or_default().insert(line.kind());
        }

        let varied =
            kinds.into_iter().filter(|(_, kinds)| kinds.len() >= MIN_FREE_TEXT_KINDS).map(|(key, _)| key);
        let generalized = baseline.iter().chain(selection).filter(|row| row.shape.is_generalized);
        for pattern in varied.chain(generalized.map(|row| row.pattern)).flatten() {
            free_text.entry(pattern).or_insert(pattern);
        }
        language.free_text = free_text;
        Ok(language)
    }

    fn learn_value_positions<'a>(
        &mut self,
        rows: impl Iterator<Item = &'a Row<'a>>,
        cancellation: &Cancellation,
    ) -> Result<()> {
        let mut triples = FxHashSet::default();
        let mut distinct_words = FxHashMap::<_, usize>::default();
        for row in rows {
            cancellation.check()?;
            for &[before, word, after] in self.line(row).hashes.array_windows() {
                let position = combine(before, after);
                if triples.insert(combine(position, word)) {
                    *distinct_words.entry(position).or_default() += 1;
                }
            }
        }

        distinct_words.retain(|_, count| *count >= MIN_VALUES);
        self.value_positions.extend(distinct_words.into_keys());
        Ok(())
    }

    /// Splits `row` into words, and masks the values. A failure word is never a value.
    pub(super) fn line<'a>(&self, row: &Row<'a>) -> Line<'a> {
        let words = Words::new(row.shape.text);
        let hashes = words.words.iter().map(|word| xxh3_64(word.text.as_bytes()));
        let mut hashes: Vec<_> = [END].into_iter().chain(hashes).chain([END]).collect();

        let mut previous = END;
        for (word, index) in words.words.iter().zip(1..) {
            let position = combine(previous, hashes[index + 1]);
            previous = hashes[index];
            if !word.is_failure && self.value_positions.contains(&position) {
                hashes[index] = VALUE;
            }
        }

        let free_text = row.pattern.and_then(|pattern| self.free_text.get(&pattern).copied());
        Line { words, severity: row.severity, hashes, free_text }
    }

    /// Returns the words of `line` that never occur in the baseline next to their left or their right neighbor. Even
    /// a familiar word counts as new in an unfamiliar sentence.
    pub(super) fn new_words<'a>(&self, line: &Line<'a>) -> Vec<Word<'a>> {
        let mut new_words = Vec::new();
        for (word, &[before, hash, after]) in line.words.words.iter().zip(line.hashes.array_windows()) {
            if hash != VALUE && !self.has_pair(before, hash) && !self.has_pair(hash, after) {
                new_words.push(*word);
            }
        }
        new_words
    }

    fn has_pair(&self, first: u64, second: u64) -> bool {
        self.pairs.contains(&combine(first, second))
    }
}

impl Line<'_> {
    /// Returns the hash of the kind. For free text, only the pattern and whether the line is an error matter.
    pub(super) fn kind(&self) -> u64 {
        let seed = self.severity.key(b"");
        match self.free_text {
            Some(pattern) => combine(seed, pattern as u64),
            None => self.hashes.iter().copied().fold(seed, combine),
        }
    }

    pub(super) fn is_failure(&self) -> bool {
        self.severity == Severity::Error || (self.severity != Severity::Info && self.words.has_failure())
    }
}

fn combine(seed: u64, hash: u64) -> u64 {
    xxh3_64_with_seed(&hash.to_le_bytes(), seed)
}

impl Severity {
    pub(super) fn new(level: Option<&str>) -> Self {
        match level {
            Some("error" | "critical" | "fatal") => Self::Error,
            Some("warn") => Self::Warning,
            Some("info" | "debug" | "trace") => Self::Info,
            _ => Self::Unknown,
        }
    }

    pub(super) fn for_entry(entry: &LogEntry) -> Self {
        let labels = [&entry.labels.parsed, &entry.labels.structured_metadata, &entry.labels.stream];
        Self::new(labels.into_iter().find_map(|labels| labels.get(LEVEL)))
    }

    /// Hashes `bytes`. The hash of an error differs from that of the same text at any other level.
    pub(super) fn key(self, bytes: &[u8]) -> u64 {
        xxh3_64_with_seed(bytes, u64::from(self == Self::Error))
    }
}
