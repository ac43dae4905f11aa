//! The model of the test: how often each line must be stored.

use std::collections::BTreeMap;

/// Long lines consist of this character only. They are stored in pieces, so their bytes are counted.
pub(super) const FILLER: &str = "#";

/// A multiset of lines.
#[derive(Default)]
pub(super) struct Lines(BTreeMap<String, usize>);

impl Lines {
    /// Adds each line of `text`.
    pub(super) fn add(&mut self, text: &str) {
        for line in text.lines() {
            let (key, count) = if line.starts_with(FILLER) { (FILLER, line.len()) } else { (line, 1) };
            *self.0.entry(key.to_owned()).or_default() += count;
        }
    }

    pub(super) fn distinct_count(&self) -> usize {
        self.0.len()
    }

    /// Describes the lines that occur more often than in `other`.
    pub(super) fn difference(&self, other: &Self) -> Vec<String> {
        let describe = |(line, count): (&String, &usize)| {
            let excess = count.saturating_sub(other.0.get(line).copied().unwrap_or(0));
            (excess > 0).then(|| format!("{excess} of {count} times {line:?}"))
        };
        self.0.iter().filter_map(describe).collect()
    }
}
