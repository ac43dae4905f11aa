//! Finds the patterns that are free text after a fixed prefix, such as the generations of a language model.
//!
//! Lines such as `sample output: <any sentence>` have nothing in common but the prefix. Each becomes a pattern of
//! its own, which occurs on only one side of a comparison, and so looks like a difference. If both the selection and
//! the baseline have many such patterns with one prefix, the differences are meaningless.
//!
//! The search walks a trie of the patterns' words. It stops at a prefix that is followed by many different words,
//! and whose patterns the two sides hardly share.

use std::cmp::Reverse;

use rustc_hash::FxHashMap;
use skald_model::{Cancellation, Labels, Result};
use skald_patterns::{Mined, MinedPattern};
use xxhash_rust::xxh3::xxh3_64;

use super::words::Words;
use super::{BASELINE, SELECTION};
use crate::patterns::LEVEL;

/// Each side must have this many patterns with the prefix that the other lacks.
const MIN_UNSHARED: usize = 32;
/// Each side must also have this many unshared patterns per shared one. Regular messages occur on both sides.
const MIN_UNSHARED_PER_SHARED: usize = 10;
/// If this many different next words cover over three quarters of the patterns, these words are fixed labels and
/// not free text, so the search continues with longer prefixes.
const MAX_LABELS: usize = 8;
const MAX_PREFIX_WORDS: usize = 24;

/// A mined pattern.
struct Member {
    /// The index in [`Mined::patterns`].
    index: usize,
    /// The hashes of the first words.
    words: Vec<u64>,
    /// A level alone is no prefix, because unrelated messages share it.
    min_prefix_words: usize,
    /// The number of lines in the selection and in the baseline.
    lines: [u64; 2],
    alarms: Alarms,
}

/// The signs of trouble in some lines.
#[derive(Clone, Copy, Default)]
struct Alarms {
    warning: bool,
    error: bool,
    failure_word: bool,
}

/// Maps the index of each pattern that is free text to that of one pattern with the same prefix.
///
/// `groups` has the labels of the mined tables, of which the first `selection_groups` are the selection's.
pub(super) fn find_free_text(
    mined: &Mined,
    groups: &[&Labels],
    selection_groups: usize,
    cancellation: &Cancellation,
) -> Result<FxHashMap<usize, usize>> {
    let mut members = Vec::with_capacity(mined.patterns.len());
    for (index, pattern) in mined.patterns.iter().enumerate() {
        cancellation.check()?;
        members.push(Member::new(index, pattern, groups, selection_groups));
    }
    members.sort_by(|a, b| a.words.cmp(&b.words));

    // Each node of the trie of words is a slice of the members whose first `depth` words are equal.
    let mut found = FxHashMap::default();
    let mut nodes = vec![(&members[..], 0)];
    while let Some((node, depth)) = nodes.pop() {
        cancellation.check()?;
        if node.len() < 2 * MIN_UNSHARED {
            continue;
        }

        let mut children: Vec<_> = node.chunk_by(|a, b| a.words.get(depth) == b.words.get(depth)).collect();
        children.sort_by_key(|child| Reverse(child.len()));
        let unlabeled: usize = children.iter().skip(MAX_LABELS).map(|child| child.len()).sum();
        if depth >= node[0].min_prefix_words
            && 4 * unlabeled >= node.len()
            && let Some(indexes) = free_text(node)
        {
            found.extend(indexes.iter().map(|index| (*index, indexes[0])));
        } else {
            children.retain(|child| child[0].words.len() > depth);
            nodes.extend(children.into_iter().map(|child| (child, depth + 1)));
        }
    }
    Ok(found)
}

/// If the sides share hardly any of `members`, returns the indexes of those that do not stand out among them.
fn free_text(members: &[Member]) -> Option<Vec<usize>> {
    let only_selection: Vec<_> = members.iter().filter(|member| member.lines[BASELINE] == 0).collect();
    let only_baseline: Vec<_> = members.iter().filter(|member| member.lines[SELECTION] == 0).collect();
    let shared = members.len().saturating_sub(only_selection.len() + only_baseline.len());
    let min_unshared = MIN_UNSHARED.max(MIN_UNSHARED_PER_SHARED * shared);
    if only_selection.len() < min_unshared || only_baseline.len() < min_unshared {
        return None;
    }

    let mut usual = Alarms::default();
    for member in members.iter().filter(|member| member.lines[BASELINE] > 0) {
        usual.merge(member.alarms);
    }

    let mut indexes = unremarkable(only_selection, SELECTION, usual);
    indexes.extend(unremarkable(only_baseline, BASELINE, usual));
    Some(indexes)
}

/// Returns the indexes of the `members` that are not frequent on `side`, and have only the `usual` alarms.
fn unremarkable(mut members: Vec<&Member>, side: usize, usual: Alarms) -> Vec<usize> {
    // Free text can repeat, because several workers may log it. A pattern whose line count is above the 90th
    // percentile, however, is taken for a regular message.
    members.sort_by_key(|member| member.lines[side]);
    let max_lines = members[members.len() * 9 / 10].lines[side];

    members.retain(|member| member.lines[side] <= max_lines && !member.alarms.exceed(usual));
    members.iter().map(|member| member.index).collect()
}

impl Member {
    fn new(index: usize, pattern: &MinedPattern, groups: &[&Labels], selection_groups: usize) -> Self {
        let text = pattern.pattern.to_string();
        let words = Words::new(&text);

        let mut lines = [0; 2];
        let mut alarms = Alarms { failure_word: words.has_failure(), ..Alarms::default() };
        for (group, stats) in &pattern.stats {
            let side = if *group < selection_groups { SELECTION } else { BASELINE };
            lines[side] += stats.extent.lines;
            let level = groups[*group].get(LEVEL);
            alarms.warning |= level == Some("warn");
            alarms.error |= matches!(level, Some("error" | "critical" | "fatal"));
        }

        let first_words = words.words.iter().take(MAX_PREFIX_WORDS + 1);
        Self {
            index,
            words: first_words.map(|word| xxh3_64(word.text.as_bytes())).collect(),
            min_prefix_words: words.words.len() - words.message().len() + 1,
            lines,
            alarms,
        }
    }
}

impl Alarms {
    fn merge(&mut self, other: Self) {
        self.warning |= other.warning;
        self.error |= other.error;
        self.failure_word |= other.failure_word;
    }

    /// Returns `true` if there is an alarm that `usual` lacks.
    fn exceed(self, usual: Self) -> bool {
        (self.warning && !usual.warning)
            || (self.error && !usual.error)
            || (self.failure_word && !usual.failure_word)
    }
}
