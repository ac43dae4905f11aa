//! Splits the import range into time slices and queues them for the workers.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use skald_model::time::{Direction, SECOND, TimeRange, TimestampExt as _};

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
    pub(super) total: Duration,
    /// Total length of the slices that previous runs completed.
    pub(super) done: Duration,
}

impl SliceQueue {
    /// Splits `range` into slices and skips those for which `is_done` returns `true`.
    pub(super) fn new(range: TimeRange, direction: Direction, is_done: impl Fn(TimeRange) -> bool) -> Self {
        let mut all = split_range(range);
        if direction == Direction::Backward {
            all.reverse();
        }

        let (done, pending): (Vec<_>, Vec<_>) = all.into_iter().partition(|slice| is_done(*slice));
        Self {
            pending: Mutex::new(pending.into()),
            total: range.end.since(range.start),
            done: done.iter().map(|slice| slice.end.since(slice.start)).sum(),
        }
    }

    pub(super) fn pop(&self) -> Option<TimeRange> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner).pop_front()
    }
}

/// Splits `range` at multiples of the chosen slice length. Returns the oldest slice first.
fn split_range(range: TimeRange) -> Vec<TimeRange> {
    let total_seconds = range.end.saturating_sub(range.start) / SECOND;
    let slice_seconds = SLICE_SECONDS.into_iter().find(|seconds| seconds * MIN_SLICES <= total_seconds);
    let slice_nanos = slice_seconds.unwrap_or(1) * SECOND;

    let mut slices = Vec::new();
    let mut start = range.start;
    while start < range.end {
        let boundary = (start.div_euclid(slice_nanos) + 1).saturating_mul(slice_nanos);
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
        let slices = drain(&SliceQueue::new(days, Direction::Forward, |_| false));
        assert_eq!((slices[0], slices[1]), ((100, 3600), (3600, 7200)));
        assert_eq!(slices.len(), 72);
        let minute = TimeRange::new(0, 60 * SECOND);
        assert_eq!(drain(&SliceQueue::new(minute, Direction::Forward, |_| false)).len(), 60);
        assert_eq!(drain(&SliceQueue::new(TimeRange::new(5, 5), Direction::Forward, |_| false)), []);
    }

    #[test]
    fn yields_newest_first_and_skips_completed() {
        let range = TimeRange::new(0, 3 * SECOND);
        let slices = SliceQueue::new(range, Direction::Backward, |slice| slice.start == SECOND);
        assert_eq!(slices.done, Duration::from_secs(1));
        assert_eq!(drain(&slices), [(2, 3), (0, 1)]);
    }
}
