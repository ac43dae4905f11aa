//! Deduplicates tailed entries across reconnects.
//!
//! After a disconnect, the client queries the gap and then opens a new connection. Each of the two is a *replay*:
//! it starts in the past, and so repeats entries that were already emitted.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;

use crate::response::Entry;

/// A reconnect resumes this far before the newest entry, to pick up late arrivals.
const RESUME_OVERLAP: Duration = Duration::from_secs(300);

/// The oldest entries are evicted beyond this count, which takes about 8 MB.
const MAX_ENTRIES: usize = 50_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct EntryKey {
    timestamp: Timestamp,
    fingerprint: u128,
}

/// A bounded FIFO of the timestamps and fingerprints (content hashes) of recently emitted entries.
#[derive(Debug, Default)]
pub(super) struct RecentEntries {
    newest: Option<Timestamp>,
    /// Every emitted entry at or after this timestamp is still tracked.
    complete_since: Timestamp,
    order: VecDeque<EntryKey>,
    /// How often each tracked entry was emitted.
    counts: HashMap<EntryKey, u32>,
    /// How many more copies of each entry are dropped as duplicates in the current replay.
    duplicates: HashMap<EntryKey, u32>,
    /// Overrides [`MAX_ENTRIES`] in tests.
    capacity: Option<usize>,
}

impl RecentEntries {
    /// Returns the timestamp to resume from, or `None` before the first entry. The timestamp is later than
    /// every evicted entry, because an evicted entry would not be recognized if the server sent it again.
    pub(super) fn resume_from(&self) -> Option<Timestamp> {
        self.newest.map(|newest| newest.minus(RESUME_OVERLAP).max(self.complete_since))
    }

    /// Starts a backfill or a connection, which may send every emitted entry once more.
    pub(super) fn start_replay(&mut self) {
        self.duplicates.clear();
    }

    /// Drops entries that were already emitted and tracks the rest. Identical entries within one replay are
    /// all kept, because they are distinct entries that look alike, for example after `| drop` or `| line_format`.
    pub(super) fn deduplicate(&mut self, entries: Vec<Entry>) -> Vec<Entry> {
        if self.newest.is_none() {
            // The first response holds only the newest `--limit` entries. Older entries were left out on
            // purpose, so a reconnect must not resume before the oldest entry of this response.
            self.complete_since = entries.iter().map(|entry| entry.timestamp).min().unwrap_or_default();
        }

        let mut new = Vec::with_capacity(entries.len());
        for entry in entries {
            let key = EntryKey { timestamp: entry.timestamp, fingerprint: entry.fingerprint() };
            let remaining = self
                .duplicates
                .entry(key)
                .or_insert_with(|| self.counts.get(&key).copied().unwrap_or_default());
            if *remaining > 0 {
                *remaining -= 1;
                continue;
            }
            new.push((key, entry));
        }

        for (key, _) in &new {
            self.insert(*key);
        }
        new.into_iter().map(|(_, entry)| entry).collect()
    }

    fn insert(&mut self, key: EntryKey) {
        self.newest = self.newest.max(Some(key.timestamp));
        self.order.push_back(key);
        *self.counts.entry(key).or_default() += 1;

        while self.order.len() > self.capacity.unwrap_or(MAX_ENTRIES) {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        let Some(oldest) = self.order.pop_front() else { return };
        self.complete_since = self.complete_since.max(oldest.timestamp.saturating_add(1));

        if let Some(count) = self.counts.get_mut(&oldest) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&oldest);
                self.duplicates.remove(&oldest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use skald_model::time::SECOND;

    use super::*;
    use crate::response::tests::entry;

    fn new_lines(recent: &mut RecentEntries, input: &[(i64, &str)]) -> Vec<String> {
        let entries = input.iter().map(|&(timestamp, line)| entry(timestamp, line)).collect();
        recent.start_replay();
        recent.deduplicate(entries).into_iter().map(|entry| entry.line).collect()
    }

    #[test]
    fn deduplicates_replayed_entries() {
        let mut recent = RecentEntries::default();
        assert_eq!(recent.resume_from(), None);
        assert_eq!(new_lines(&mut recent, &[(94 * SECOND, "a"), (100 * SECOND, "b")]), ["a", "b"]);
        assert_eq!(recent.resume_from(), Some(94 * SECOND), "must not resume before the first entry");
        assert_eq!(new_lines(&mut recent, &[(396 * SECOND, "c")]), ["c"]);
        assert_eq!(recent.resume_from(), Some(96 * SECOND));
        let replayed = [(97 * SECOND, "late"), (396 * SECOND, "c"), (100 * SECOND, "b"), (397 * SECOND, "d")];
        assert_eq!(new_lines(&mut recent, &replayed), ["late", "d"]);
    }

    #[test]
    fn keeps_identical_entries_within_one_replay() {
        let mut recent = RecentEntries::default();
        assert_eq!(new_lines(&mut recent, &[(1, "a"), (1, "a")]).len(), 2);
        assert_eq!(new_lines(&mut recent, &[(1, "a"), (1, "a"), (1, "a")]).len(), 1);
        assert_eq!(recent.deduplicate(vec![entry(1, "a")]).len(), 1);
    }

    #[test]
    fn eviction_advances_resume_point() {
        let mut recent = RecentEntries { capacity: Some(2), ..RecentEntries::default() };
        let now = 1000 * SECOND;
        assert_eq!(new_lines(&mut recent, &[(now, "a"), (now + 1, "b"), (now + 2, "c")]).len(), 3);
        assert_eq!((recent.order.len(), recent.counts.len()), (2, 2));
        assert_eq!(recent.resume_from(), Some(now + 1));
        assert!(new_lines(&mut recent, &[(now + 1, "b"), (now + 2, "c")]).is_empty());
    }
}
