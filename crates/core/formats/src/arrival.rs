//! Timestamps for entries that arrive without one.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use skald_model::time::{SECOND, TimestampExt};
use skald_model::{EntryRef, Timestamp};

/// The timestamp that Loki assigns to an entry without one: Go's zero time, 0001-01-01, which as 64-bit
/// nanoseconds wraps around to a date in 1754.
pub const NO_TIMESTAMP: Timestamp = -6_795_364_578_871_345_152;

/// How far timestamps may run ahead of the clock. They follow a clock that is set back by more, because
/// entries from the future are rejected or hidden from queries.
const MAX_LEAD: Duration = Duration::from_secs(10);

/// Returns `true` if `entry` arrived without a timestamp.
pub fn is_missing(entry: &EntryRef) -> bool {
    // Go clients may send their zero time explicitly, which saturates.
    matches!(entry.timestamp, NO_TIMESTAMP | Timestamp::MIN)
}

/// Issues strictly increasing timestamps, across all requests of the process.
///
/// Entries with the same timestamp and line are deduplicated, so repeated lines need distinct timestamps.
#[derive(Debug, Default)]
pub struct ArrivalClock {
    /// The first timestamp that has not been issued.
    next: AtomicI64,
    /// Counts the calls of [`Self::make_distinct`].
    calls: AtomicI64,
}

impl ArrivalClock {
    /// Reserves `count` consecutive nanoseconds, starting at `now` or after the previous
    /// reservation, and returns the first. `count` may be an upper bound of the number of entries.
    pub fn reserve(&self, count: usize, now: Timestamp) -> Timestamp {
        let mut first = 0;
        // The closure never returns `None`, so the update cannot fail.
        let _ = self.next.try_update(Ordering::AcqRel, Ordering::Acquire, |next| {
            first = if next.since(now) > MAX_LEAD { now } else { next.max(now) };
            Some(first.saturating_add_unsigned(count as u64))
        });
        first
    }

    /// Adds to `time`, which has whole seconds or microseconds, some nanoseconds that differ from call to call.
    /// Equal lines of different requests then stay distinct.
    pub(crate) fn make_distinct(&self, time: Timestamp) -> Timestamp {
        let range = if time % SECOND == 0 { 1_000_000 } else { 1000 };
        time.saturating_add(self.calls.fetch_add(1, Ordering::Relaxed).rem_euclid(range))
    }

    /// Gives the entries without a timestamp strictly increasing ones.
    pub fn fill_missing(&self, entries: &mut [EntryRef], now: Timestamp) {
        let count = entries.iter().filter(|entry| is_missing(entry)).count();
        if count == 0 {
            return;
        }

        let first = self.reserve(count, now);
        let missing = entries.iter_mut().filter(|entry| is_missing(entry));
        for (entry, timestamp) in missing.zip(first..) {
            entry.timestamp = timestamp;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn increases_unless_clock_is_set_far_back() {
        let arrival = ArrivalClock::default();
        assert_eq!([arrival.reserve(3, 100), arrival.reserve(1, 100)], [100, 103]);
        for (now, expected) in [(50, 104), (3600 * SECOND, 3600 * SECOND), (200, 200)] {
            assert_eq!(arrival.reserve(1, now), expected);
        }
    }

    #[test]
    fn concurrent_reservations_do_not_overlap() {
        let arrival = ArrivalClock::default();
        let reserve = || (0..500).map(|_| arrival.reserve(2, 0)).collect::<Vec<_>>();
        let mut firsts = std::thread::scope(|scope| {
            [(); 4].map(|()| scope.spawn(reserve)).map(|thread| thread.join().unwrap()).concat()
        });
        firsts.sort_unstable();
        assert_eq!(firsts, (0..2000).map(|i| 2 * i).collect::<Vec<_>>());
    }
}
