//! Splits the import range into time slices and queues them for the workers.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use skald_model::time::{SECOND, TimeRange};

/// Candidate slice lengths, of which the longest that yields [`MIN_SLICES`] is used. Each divides an hour
/// evenly, so slice boundaries are the same when an import is resumed.
const SLICE_SECONDS: [i64; 8] = [3600, 1800, 900, 600, 300, 60, 10, 1];
/// Minimum number of slices to aim for, so that all workers stay busy until the end.
const MIN_SLICES: i64 = 48;

/// Work queue of the slices that remain to be copied.
#[derive(Debug)]
pub(super) struct SliceQueue {
    pending: Mutex<VecDeque<TimeRange>>,
    /// Length of the entire range.
    pub(super) total_nanos: i64,
    /// Total length of the slices that previous runs completed.
    pub(super) done_nanos: i64,
}

impl SliceQueue {
    /// Splits `range` into slices and skips those for which `is_done` returns `true`.
    pub(super) fn new(range: TimeRange, oldest_first: bool, is_done: impl Fn(TimeRange) -> bool) -> Self {
        let mut all = split_range(range);
        if !oldest_first {
            all.reverse();
        }
        let (done, pending): (Vec<_>, Vec<_>) = all.into_iter().partition(|slice| is_done(*slice));
        let length = |slice: &TimeRange| slice.end - slice.start;
        let done_nanos = done.iter().map(length).sum();
        let total_nanos = range.end.saturating_sub(range.start).max(0);
        Self { pending: Mutex::new(pending.into()), total_nanos, done_nanos }
    }

    pub(super) fn pop(&self) -> Option<TimeRange> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner).pop_front()
    }
}

/// Splits `range` at multiples of the chosen slice length. Returns the oldest slice first.
fn split_range(range: TimeRange) -> Vec<TimeRange> {
    let total = range.end.saturating_sub(range.start);
    let fits = |length: &&i64| **length * SECOND * MIN_SLICES <= total;
    let length = SLICE_SECONDS.iter().find(fits).unwrap_or(&1) * SECOND;
    let mut slices = Vec::new();
    let mut start = range.start;
    while start < range.end {
        let boundary = (start.div_euclid(length) + 1).saturating_mul(length);
        let end = boundary.min(range.end);
        slices.push(TimeRange::new(start, end));
        start = end;
    }
    slices
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain(slices: &SliceQueue) -> Vec<(i64, i64)> {
        std::iter::from_fn(|| slices.pop()).map(|s| (s.start / SECOND, s.end / SECOND)).collect()
    }

    #[test]
    fn aligns_slices_to_hour_boundaries() {
        let days = TimeRange::new(100 * SECOND, 3 * 86_400 * SECOND);
        let slices = drain(&SliceQueue::new(days, true, |_| false));
        assert_eq!((slices[0], slices[1]), ((100, 3600), (3600, 7200)));
        assert_eq!(slices.len(), 72);
        let minute = TimeRange::new(0, 60 * SECOND);
        assert_eq!(drain(&SliceQueue::new(minute, true, |_| false)).len(), 60);
        assert_eq!(drain(&SliceQueue::new(TimeRange::new(5, 5), true, |_| false)), []);
    }

    #[test]
    fn yields_newest_first_and_skips_completed() {
        let range = TimeRange::new(0, 3 * SECOND);
        let slices = SliceQueue::new(range, false, |slice| slice.start == SECOND);
        assert_eq!(slices.done_nanos, SECOND);
        assert_eq!(drain(&slices), [(2, 3), (0, 1)]);
    }
}
