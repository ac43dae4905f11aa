//! Merges log entries from multiple sources: sorts by timestamp, deduplicates, and applies the limit.
//!
//! A *source* is a block or an ingester's unflushed data, and [`LogEntry::sequence`] orders sources by arrival. The
//! *cutoff* is the timestamp of the last entry that fits within the limit.

use std::cmp::Ordering;
use std::collections::HashSet;

use crate::result::{EntrySizer, LogEntry};
use crate::time::{Direction, TimeRange, Timestamp};

/// Collects the first `limit` entries in the query direction.
///
/// Each source supplies its own first `limit` entries, so their union contains the global first `limit`.
/// Entries with the same stream, timestamp and content hash ([`LogEntry::identity`]) are deduplicated.
#[derive(Debug)]
pub struct LogMerger {
    direction: Direction,
    limit: usize,
    entries: Vec<LogEntry>,
    duplicates: u64,
}

/// The result of a [`LogMerger`].
#[derive(Debug)]
pub struct MergedEntries {
    /// The entries, in the query direction.
    pub entries: Vec<LogEntry>,
    /// The number of duplicates that were dropped.
    pub duplicates: u64,
}

impl LogMerger {
    /// Creates a merger that retains at most `limit` entries.
    pub fn new(direction: Direction, limit: usize) -> Self {
        Self { direction, limit, entries: Vec::new(), duplicates: 0 }
    }

    /// Adds the entries of one source. Entries with the same stream and timestamp keep their order.
    pub fn add(&mut self, entries: Vec<LogEntry>) {
        if entries.is_empty() {
            return;
        }

        self.entries.extend(entries);
        self.sort();
        self.deduplicate();
        self.apply_limit();
    }

    /// The sort is stable, so ties within a source keep their order.
    fn sort(&mut self) {
        let direction = self.direction;
        self.entries.sort_by(|a, b| match direction {
            Direction::Forward => forward_order(a, b),
            Direction::Backward => forward_order(b, a),
        });
    }

    /// Removes duplicates in forward order, whatever the query's direction. Both directions thus keep the copy
    /// that arrived first, and a backward result is the exact reverse of a forward one.
    fn deduplicate(&mut self) {
        let len_before = self.entries.len();
        match self.direction {
            Direction::Forward => remove_later_copies(&mut self.entries),
            Direction::Backward => {
                self.entries.reverse();
                remove_later_copies(&mut self.entries);
                self.entries.reverse();
            }
        }
        self.duplicates += (len_before - self.entries.len()) as u64;
    }

    fn apply_limit(&mut self) {
        match self.tie_from_other_source() {
            // Keep the tied entry just past the limit, so that `ambiguous_cutoff` can still find it.
            Some(position) if position >= self.limit => {
                self.entries.swap(self.limit, position);
                self.entries.truncate(self.limit + 1);
            }
            _ => self.entries.truncate(self.limit),
        }
    }

    /// Returns the last timestamp of the result if the entries that have it may be in the wrong order.
    ///
    /// A duplicated entry belongs at the position of the copy that arrived first. A backward query sorts that
    /// copy last, so the copy's source may have dropped it to meet the limit, which leaves the entry at the wrong
    /// position.
    ///
    /// This can happen only if several sources have entries with the stream and timestamp of the last result. The
    /// caller can then query that timestamp again with a higher limit.
    pub fn ambiguous_cutoff(&self) -> Option<Timestamp> {
        self.tie_from_other_source().and(self.cutoff())
    }

    /// In a backward query, finds an entry with the stream and timestamp of the last result but another source.
    fn tie_from_other_source(&self) -> Option<usize> {
        if self.direction != Direction::Backward {
            return None;
        }

        let last = self.last_result()?;
        self.entries.iter().position(|entry| {
            entry.timestamp == last.timestamp
                && entry.stream == last.stream
                && entry.sequence != last.sequence
        })
    }

    /// Returns the last entry of the result once the limit is reached.
    fn last_result(&self) -> Option<&LogEntry> {
        self.entries.get(self.limit.checked_sub(1)?)
    }

    /// Narrows `range` to the timestamps at which a new entry could still change the result.
    pub fn remaining_range(&self, range: TimeRange) -> TimeRange {
        let Some(cutoff) = self.cutoff() else { return range };
        match self.direction {
            Direction::Backward => TimeRange::new(range.start.max(cutoff), range.end),
            Direction::Forward => TimeRange::new(range.start, range.end.min(cutoff.saturating_add(1))),
        }
    }

    /// Returns the timestamp of the last entry once the limit is reached.
    fn cutoff(&self) -> Option<Timestamp> {
        self.last_result().map(|e| e.timestamp)
    }

    /// Returns the approximate memory size of the retained entries, in bytes.
    pub fn memory_bytes(&self) -> usize {
        EntrySizer::total(&self.entries)
    }

    /// Returns the merged entries and the number of duplicates dropped.
    pub fn finish(mut self) -> MergedEntries {
        self.entries.truncate(self.limit);
        self.finish_partial()
    }

    /// Like [`Self::finish`], for a result that another merger receives. It may have one entry beyond the limit,
    /// from which that merger detects an [ambiguous cutoff](Self::ambiguous_cutoff).
    pub fn finish_partial(self) -> MergedEntries {
        MergedEntries { entries: self.entries, duplicates: self.duplicates }
    }
}

/// Returns the length of a result page: the first `limit` entries, plus any that tie with the last one's
/// timestamp. `entries` must be sorted by timestamp.
pub fn page_length(entries: &[LogEntry], limit: usize) -> usize {
    let Some(last) = limit.checked_sub(1).and_then(|last| entries.get(last)) else {
        return entries.len().min(limit);
    };
    limit + entries[limit..].iter().take_while(|e| e.timestamp == last.timestamp).count()
}

/// Breaks ties by stream and source, so that the result does not depend on the order in which sources respond.
#[inline]
fn forward_order(a: &LogEntry, b: &LogEntry) -> Ordering {
    a.timestamp
        .cmp(&b.timestamp)
        .then_with(|| a.labels.stream.cmp(&b.labels.stream))
        .then_with(|| a.stream.cmp(&b.stream))
        .then_with(|| a.sequence.cmp(&b.sequence))
}

/// Retains the first copy of each entry. `entries` must be sorted by timestamp.
fn remove_later_copies(entries: &mut Vec<LogEntry>) {
    entries.dedup_by(|later, earlier| is_duplicate(earlier, later));

    // Duplicates may not be adjacent if several entries of a stream have the same timestamp.
    let mut seen = HashSet::new();
    let mut timestamp = None;
    entries.retain(|entry| {
        if timestamp != Some(entry.timestamp) {
            timestamp = Some(entry.timestamp);
            seen.clear();
        }
        seen.insert((entry.stream, entry.identity))
    });
}

fn is_duplicate(a: &LogEntry, b: &LogEntry) -> bool {
    a.timestamp == b.timestamp && a.stream == b.stream && a.identity == b.identity
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EntryHash, EntryLabels, Labels, LabelsRef, StreamId};
    use proptest::prelude::*;
    use std::sync::Arc;

    fn entry(stream: u64, timestamp: i64, line: u8) -> LogEntry {
        let labels = EntryLabels {
            stream: Labels::from_pairs([("s", stream.to_string().as_str())]),
            structured_metadata: Labels::empty(),
            parsed: Labels::empty(),
        };
        LogEntry {
            timestamp,
            line: vec![line].into(),
            labels: Arc::new(labels),
            stream: StreamId(stream),
            identity: EntryHash::new(timestamp, &[line], LabelsRef::EMPTY),
            sequence: 0,
        }
    }

    fn key(e: &LogEntry) -> (i64, u64, u8) {
        (e.timestamp, e.stream.0, e.line[0])
    }

    #[test]
    fn resent_entry_keeps_its_first_position() {
        let mut merger = LogMerger::new(Direction::Backward, 10);
        merger.add(vec![LogEntry { sequence: 1, ..entry(0, 0, b'a') }]);
        merger.add(b"cba".map(|line| entry(0, 0, line)).to_vec());
        assert_eq!(merger.finish().entries.iter().map(|e| e.line[0]).collect::<Vec<_>>(), b"cba");
    }

    /// The first source has a, b and c, of which the limit lets it return only c. The second has a copy of a.
    #[test]
    fn detects_ambiguous_cutoff_across_mergers() {
        let mut querier = LogMerger::new(Direction::Backward, 1);
        let mut frontend = LogMerger::new(Direction::Backward, 1);
        querier.add(vec![entry(0, 7, b'c')]);
        assert_eq!(querier.ambiguous_cutoff(), None);
        querier.add(vec![LogEntry { sequence: 1, ..entry(0, 7, b'a') }]);
        frontend.add(querier.finish_partial().entries);
        assert_eq!(frontend.ambiguous_cutoff(), Some(7));
        assert_eq!(frontend.finish().entries.len(), 1);
    }

    proptest! {
        #[test]
        fn result_is_independent_of_source_split(
            all in proptest::collection::btree_set((0i64..6, 0u64..3, 0u8..3), 0..40),
            sources in proptest::collection::vec(proptest::collection::vec(any::<prop::sample::Index>(), 0..60), 0..5),
            limit in 1usize..20, backward in any::<bool>(),
        ) {
            let direction = if backward { Direction::Backward } else { Direction::Forward };
            let all: Vec<_> = all.into_iter().collect();
            let entries = |keys: &[(i64, u64, u8)]| keys.iter().map(|k| entry(k.1, k.0, k.2)).collect::<Vec<_>>();
            let mut expected = LogMerger::new(direction, limit);
            expected.add(entries(&all));
            let expected: Vec<_> = expected.finish().entries.iter().map(|e| (e.timestamp, e.stream)).collect();

            let mut merged = LogMerger::new(direction, limit);
            merged.add(entries(&all[..all.len() / 2]));
            for s in sources {
                let mut keys: Vec<_> = if all.is_empty() { vec![] } else { s.iter().map(|i| all[i.index(all.len())]).collect() };
                keys.sort();
                keys.dedup();
                merged.add(entries(&keys));
            }
            merged.add(entries(&all[all.len() / 2..]));
            let got = merged.finish().entries;
            prop_assert_eq!(got.iter().map(|e| (e.timestamp, e.stream)).collect::<Vec<_>>(), expected);
            let mut keys: Vec<_> = got.iter().map(key).collect();
            keys.sort();
            keys.dedup();
            prop_assert_eq!(keys.len(), got.len());
        }
    }
}
