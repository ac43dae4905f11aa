//! The entries that a stage holds back while it waits for their remaining lines.
//!
//! Whether lines are joined should not depend on when they are read. Otherwise, lines that are read again
//! after a crash form different entries, which the server cannot deduplicate. Stages therefore apply each
//! timeout twice: by the clock, and by the timestamps of the lines (see
//! [`super::entry::EntryTime::is_older_by`]).

use std::cmp::Reverse;

use rustc_hash::FxHashMap;

use super::entry::BufferedEntry;

/// Approximate size of the entries that one call of [`Buffer::release`] returns. Keeps batches small.
const MAX_RELEASED_BYTES: usize = 512 << 10;

/// A reading of [`Context::clock`](super::Context::clock), in nanoseconds.
pub(crate) type ClockTime = i64;

/// The reason for releasing buffered entries, which determines the ones to release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Release {
    /// The entries whose deadline has passed at this time.
    Expired(ClockTime),
    /// The largest entries, because the pipeline exceeds its memory budget.
    Largest,
    /// The job is stopping. This selects all entries, except partial lines that the next run will read again.
    Final,
}

impl Release {
    fn is_due(self, value: &impl Pending) -> bool {
        match self {
            Self::Expired(clock) => value.deadline() <= clock,
            Self::Largest | Self::Final => true,
        }
    }
}

/// A value that a [`Buffer`] holds.
pub(super) trait Pending {
    /// Returns the clock value at which the value expires.
    fn deadline(&self) -> ClockTime;

    /// Calls `visit` with each entry that the value holds.
    fn for_each_entry(&self, visit: &mut dyn FnMut(&BufferedEntry));

    /// Returns the approximate memory use in bytes.
    fn bytes(&self) -> usize {
        let mut bytes = 0;
        self.for_each_entry(&mut |entry| bytes += entry.bytes());
        bytes
    }
}

/// What the pipeline needs to know about a stage's [`Buffer`].
pub(crate) trait BufferView {
    /// Returns the approximate memory use in bytes.
    fn bytes(&self) -> usize;

    /// Returns the earliest deadline.
    fn next_deadline(&self) -> Option<ClockTime>;

    /// Calls `visit` with each buffered entry.
    fn for_each_entry(&self, visit: &mut dyn FnMut(&BufferedEntry));
}

/// The pending value of each stream. To change a value, take it and put it back.
pub(super) struct Buffer<T> {
    values: FxHashMap<Box<[u8]>, Box<T>>,
    bytes: usize,
}

/// A value that was taken from a [`Buffer`], and its key.
pub(super) type Keyed<T> = (Box<[u8]>, Box<T>);

impl<T: Pending> Buffer<T> {
    pub(super) fn new() -> Self {
        Self { values: FxHashMap::default(), bytes: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &T)> {
        self.values.iter().map(|(key, value)| (&**key, &**value))
    }

    pub(super) fn take(&mut self, key: &[u8]) -> Option<Keyed<T>> {
        let (key, value) = self.values.remove_entry(key)?;
        self.bytes -= value.bytes();
        Some((key, value))
    }

    /// Adds a value under a key that has none.
    pub(super) fn put(&mut self, key: Box<[u8]>, value: Box<T>) {
        self.bytes += value.bytes();
        let replaced = self.values.insert(key, value);
        debug_assert!(replaced.is_none());
    }

    /// Takes some of the values that `release` selects and `filter` accepts. Call it until it returns none.
    pub(super) fn release(&mut self, release: Release, filter: impl Fn(&T) -> bool) -> Vec<Keyed<T>> {
        let mut selected: Vec<_> =
            self.iter().filter(|(_, value)| release.is_due(*value) && filter(value)).collect();
        if release == Release::Largest {
            selected.sort_by_cached_key(|(_, value)| Reverse(value.bytes()));
        } else {
            selected.sort_by_key(|(_, value)| value.deadline());
        }

        let mut keys = vec![];
        let mut bytes = 0;
        for (key, value) in selected {
            keys.push(key.to_vec());
            bytes += value.bytes();
            if bytes >= MAX_RELEASED_BYTES {
                break;
            }
        }

        let released = keys.iter().filter_map(|key| self.take(key)).collect();
        // Return memory after a burst, but keep ample headroom so that the map does not shrink and grow in
        // turn.
        self.values.shrink_to(4 * self.values.len() + 16);
        released
    }
}

impl<T: Pending> BufferView for Buffer<T> {
    fn bytes(&self) -> usize {
        self.bytes
    }

    fn next_deadline(&self) -> Option<ClockTime> {
        self.values.values().map(|value| value.deadline()).min()
    }

    fn for_each_entry(&self, visit: &mut dyn FnMut(&BufferedEntry)) {
        for value in self.values.values() {
            value.for_each_entry(visit);
        }
    }
}
