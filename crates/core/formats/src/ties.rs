//! Gives equal entries distinct timestamps, because the server deduplicates entries with the same stream, timestamp,
//! line and structured metadata.
//!
//! Entries with the same timestamp are *tied*, and an entry that equals an earlier one is a *repetition*. Each
//! repetition moves one nanosecond forward. The tied entries after it move along, which keeps their order:
//!
//! ```text
//! input    a@5  b@5  a@5  c@5  a@5
//! output   a@5  b@5  a@6  c@6  a@7
//! ```
//!
//! There are three mechanisms. An *exact* one never mistakes a distinct entry for a repetition.
//!
//! | Input | Mechanism |
//! |---|---|
//! | A whole request | [`separate_repetitions`], which is exact |
//! | Records in order, whose timestamps must otherwise stay as they are | [`ConsecutiveTies`], which is exact |
//! | Lines of a file, in any order and across restarts | [`TieBreaker`], whose state is small |
//!
//! All are deterministic, so input that is sent again is still stored once.

use foldhash::HashSet;
use serde::{Deserialize, Serialize};
use skald_model::batch::Entries;
use skald_model::{EntryRef, Push, PushLabels, PushStream, Timestamp};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::budget::{BudgetExceeded, DecodeBudget};

/// Adds nanoseconds to entries, so that none duplicates another of `push`. Skips those that satisfy `is_exempt`.
///
/// Timestamps change only from a repetition on, and only as far as needed to keep the order. Entries keep their indexes.
///
/// # Errors
/// Fails if `budget` does not cover the temporary memory.
pub fn separate_repetitions(
    push: &mut Push,
    is_exempt: fn(&EntryRef) -> bool,
    mut budget: DecodeBudget,
) -> Result<(), BudgetExceeded> {
    // Group the streams by labels, because some clients send each entry as a separate stream with the same labels.
    let mut streams = Vec::new();
    budget.reserve_capacity(&mut streams, push.streams.len())?;
    streams.extend(push.streams.iter().map(|stream| (hash_labels(stream), stream.entries.clone())));
    streams.sort_unstable_by_key(|(hash, entries)| (*hash, entries.start));

    // Take the entry references out, so that they can be modified while the lines are borrowed.
    let mut refs = std::mem::take(&mut push.entries.refs);
    let mut order = Vec::new();
    for parts in streams.chunk_by(|(a, _), (b, _)| a == b) {
        let indexes = parts.iter().flat_map(|(_, entries)| entries.clone()).map(|index| index as usize);
        if indexes.clone().map(|index| refs[index].timestamp).is_sorted_by(|a, b| a < b) {
            // Strictly increasing timestamps cannot contain a repetition.
            continue;
        }

        order.clear();
        budget.reserve_capacity(&mut order, indexes.clone().count())?;
        order.extend(indexes.filter(|index| !is_exempt(&refs[*index])));
        order.sort_unstable_by_key(|index| (refs[*index].timestamp, *index));
        separate_in_stream(&order, &mut refs, &push.entries, budget)?;
    }
    push.entries.refs = refs;
    Ok(())
}

fn hash_labels(stream: &PushStream) -> u64 {
    match &stream.labels {
        PushLabels::Text(text) => xxh3_64(text),
        PushLabels::Set(labels) => xxh3_64(labels.packed()),
    }
}

/// Separates the repetitions of one stream. `order` has the indexes of its entries in `refs`, sorted by timestamp.
fn separate_in_stream(
    order: &[usize],
    refs: &mut [EntryRef],
    buffers: &Entries,
    budget: DecodeBudget,
) -> Result<(), BudgetExceeded> {
    // The first timestamp after all that were assigned so far. If repetitions have moved past the timestamp of
    // the next tied entries, those start here instead.
    let mut free = Timestamp::MIN;
    let mut consecutive = ConsecutiveTies::default();
    let mut rest = order;
    while let Some(&first) = rest.first() {
        let timestamp = refs[first].timestamp;
        let len = rest.iter().take_while(|index| refs[**index].timestamp == timestamp).count();
        if len.min(ConsecutiveTies::MAX_ENTRIES) * ConsecutiveTies::ENTRY_BYTES > budget.remaining_bytes {
            return Err(BudgetExceeded);
        }

        let start = timestamp.max(free);
        for &index in &rest[..len] {
            let entry = &mut refs[index];
            entry.timestamp = start;
            if len > 1 {
                let hash = xxh3_64_with_seed(buffers.line(entry), xxh3_64(buffers.metadata(entry).packed()));
                entry.timestamp = consecutive.assign(start, hash);
            }
            free = entry.timestamp.saturating_add(1);
        }
        rest = &rest[len..];
    }
    Ok(())
}

/// Separates equal entries among consecutive entries that have the same timestamp.
#[derive(Debug, Default)]
pub struct ConsecutiveTies {
    timestamp: Timestamp,
    /// Nanoseconds added to the timestamp. Incremented by each repetition.
    offset: i64,
    /// The hashes of the entries that were given the current offset.
    seen: HashSet<u64>,
}

impl ConsecutiveTies {
    /// Bounds the size of `seen`. When the set is full, the next entry is treated as a repetition.
    const MAX_ENTRIES: usize = 1 << 20;
    /// The peak memory per entry of `seen`, which is reached while the hash table grows.
    const ENTRY_BYTES: usize = 32;
    /// A cleared set is shrunk to this capacity, because each clearing takes time in proportion to the capacity.
    const MAX_REUSED_CAPACITY: usize = 64;

    /// Returns the timestamp for the next entry. `hash` covers its labels, line and structured metadata.
    pub fn assign(&mut self, timestamp: Timestamp, hash: u64) -> Timestamp {
        let is_tied = timestamp == self.timestamp;
        if !is_tied || self.seen.len() == Self::MAX_ENTRIES || self.seen.contains(&hash) {
            self.timestamp = timestamp;
            self.offset = if is_tied { self.offset + 1 } else { 0 };
            self.seen.clear();
            self.seen.shrink_to(Self::MAX_REUSED_CAPACITY);
        }
        self.seen.insert(hash);
        timestamp.saturating_add(self.offset)
    }
}

/// Number of recent timestamps whose lines a [`TieBreaker`] tracks.
const MAX_TRACKED_TIMESTAMPS: usize = 8;

/// Separates equal lines that have the same coarse timestamp, by adding nanoseconds.
///
/// Lines with the same timestamp keep their order. The result depends only on the sequence of calls, so
/// entries that are sent again get the same timestamps and are still deduplicated. The state has a fixed
/// size, and can be serialized to resume the sequence after a restart.
///
/// A timestamp is unchanged unless its line may be a repetition. That is conservative in two cases: a false
/// positive of a small Bloom filter, and a timestamp within the range of those that are no longer tracked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TieBreaker {
    /// In order of first occurrence.
    recent: Vec<Tie>,
    /// The range of the timestamps that were evicted from `recent`, inclusive.
    evicted: Option<(Timestamp, Timestamp)>,
    /// The largest offset that an evicted timestamp had.
    max_evicted_offset: u32,
}

/// The lines seen with one timestamp.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Tie {
    timestamp: Timestamp,
    /// Nanoseconds added to the timestamp. Incremented by each repetition.
    offset: u32,
    /// The lines that were given the current offset.
    lines: LineFilter,
}

/// A Bloom filter in which each line sets two bits of each word.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
struct LineFilter([u64; 2]);

impl LineFilter {
    #[inline]
    fn for_line(line: &[u8]) -> Self {
        let hash = xxh3_64(line);
        // Six bits of the hash select one bit of a word.
        let bits = [0, 6, 12, 18].map(|shift| 1u64 << ((hash >> shift) & 63));
        Self([bits[0] | bits[1], bits[2] | bits[3]])
    }

    #[inline]
    fn may_contain(self, other: Self) -> bool {
        self.union(other) == self
    }

    #[inline]
    fn union(self, other: Self) -> Self {
        Self([self.0[0] | other.0[0], self.0[1] | other.0[1]])
    }
}

impl TieBreaker {
    /// Returns the timestamp to store `line` with, which is `timestamp` or slightly later.
    pub fn assign(&mut self, timestamp: Timestamp, line: &[u8]) -> Timestamp {
        let line_bits = LineFilter::for_line(line);
        let tie = self.find_or_track(timestamp);

        if tie.lines.may_contain(line_bits) {
            tie.offset = tie.offset.wrapping_add(1);
            tie.lines = line_bits;
        } else {
            tie.lines = tie.lines.union(line_bits);
        }
        timestamp.saturating_add(i64::from(tie.offset))
    }

    fn find_or_track(&mut self, timestamp: Timestamp) -> &mut Tie {
        if let Some(index) = self.recent.iter().rposition(|tie| tie.timestamp == timestamp) {
            return &mut self.recent[index];
        }

        // The lines of an evicted timestamp are forgotten, so continue with an offset that none of them had.
        let may_be_evicted = self.evicted.is_some_and(|(min, max)| (min..=max).contains(&timestamp));
        let offset = if may_be_evicted { self.max_evicted_offset.wrapping_add(1) } else { 0 };
        if self.recent.len() >= MAX_TRACKED_TIMESTAMPS {
            self.evict_oldest();
        }

        let index = self.recent.len();
        self.recent.push(Tie { timestamp, offset, lines: LineFilter::default() });
        &mut self.recent[index]
    }

    fn evict_oldest(&mut self) {
        let oldest = self.recent.remove(0);
        let (min, max) = self.evicted.unwrap_or((oldest.timestamp, oldest.timestamp));
        self.evicted = Some((min.min(oldest.timestamp), max.max(oldest.timestamp)));
        self.max_evicted_offset = self.max_evicted_offset.max(oldest.offset);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{HashMap, HashSet};

    use proptest::prelude::*;

    use super::*;

    const SECOND: i64 = 1_000_000_000;

    #[test]
    fn changes_only_timestamps_from_first_repetition_on() {
        let mut ties = TieBreaker::default();
        let lines = [(SECOND, "a"), (SECOND, "b"), (SECOND, "a"), (SECOND, "c"), (2 * SECOND, "a")];
        let assigned = lines.map(|(timestamp, line)| ties.assign(timestamp, line.as_bytes()));
        assert_eq!(assigned, [SECOND, SECOND, SECOND + 1, SECOND + 1, 2 * SECOND]);
    }

    proptest! {
        #[test]
        fn entries_are_distinct_and_ordered(lines in prop::collection::vec((0..20i64, 0..3u8), 0..300)) {
            let (mut ties, mut entries, mut last) = (TieBreaker::default(), HashSet::new(), HashMap::new());
            for (second, line) in lines {
                let assigned = ties.assign(second * SECOND, &[line]);
                prop_assert!(entries.insert((assigned, line)));
                prop_assert_eq!(assigned / SECOND, second);
                prop_assert!(last.insert(second, assigned).is_none_or(|previous| previous <= assigned));
            }
        }

        #[test]
        fn push_keeps_equal_entries_of_repeated_streams(input in prop::collection::vec((0..2u8, 0..9i64, 0..3u32), 0..30)) {
            let mut push = Push::default();
            push.entries.body = "abc".into();
            for (index, &(stream, timestamp, line_start)) in (0..).zip(&input) {
                push.streams.push(PushStream { labels: PushLabels::Text(vec![stream].into()), entries: index..index + 1 });
                push.entries.refs.push(EntryRef { timestamp, line_start, line_len: 1, metadata_start: 0, metadata_len: 0 });
            }
            separate_repetitions(&mut push, |_| false, DecodeBudget::default()).unwrap();

            let output: HashSet<_> =
                input.iter().zip(&push.entries.refs).map(|(sent, entry)| (sent.0, entry.timestamp, entry.line_start)).collect();
            prop_assert_eq!(output.len(), input.len());
            let distinct: HashSet<_> = input.iter().copied().collect();
            prop_assert!(distinct.len() < input.len() || output == distinct);
        }
    }
}
