//! Deduplication of tailed entries in bounded memory.

use rustc_hash::FxHashSet;
use skald_model::LogEntry;

/// Maximum number of entries in each of the two sets of [`SentEntries`]. Both together take about 2 MB.
const GENERATION_ENTRIES: usize = 32 * 1024;

/// The hashes of at least the last [`GENERATION_ENTRIES`] sent entries. When `current` is full, it replaces
/// `previous`.
#[derive(Debug, Default)]
pub(super) struct SentEntries {
    current: FxHashSet<u128>,
    previous: FxHashSet<u128>,
}

impl SentEntries {
    /// Records an entry. Returns `false` if it is a duplicate.
    pub(super) fn insert(&mut self, entry: &LogEntry) -> bool {
        // `identity` is already a hash of the timestamp, line and structured metadata. The stream ID
        // distinguishes equal entries of different streams.
        let key = entry.identity.0 ^ (u128::from(entry.stream.0) << 32);
        if self.previous.contains(&key) || !self.current.insert(key) {
            return false;
        }
        if self.current.len() >= GENERATION_ENTRIES {
            self.previous = std::mem::take(&mut self.current);
        }
        true
    }
}
