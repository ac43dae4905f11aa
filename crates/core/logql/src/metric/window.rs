//! Evaluation steps and the sliding windows of a range aggregation.
//!
//! The window of the step at `t` is `(t - offset - range, t - offset]`. Windows overlap when the range is
//! longer than the step, so entries are aggregated into disjoint *buckets* (also known as window slices),
//! each spanning the time between two adjacent window edges. At most one window starts between two steps, so
//! step `k` has two buckets: `2k` before that edge and `2k + 1` after it. A window is a contiguous run of
//! buckets.
//!
//! With a step of 10 and a range of 14:
//!
//! ```text
//! time    0       6    10      16   20
//! step    0            1            2
//! bucket  |   2   | 3  |   4   | 5  |
//!                 (-----------------]   the window of step 2 is buckets 3 to 5
//! ```
//!
//! If the range is a multiple of the step, windows start exactly at steps, and the even buckets are empty.

use skald_model::time::MINUTE;
use skald_model::{TimeGrid, TimeRange, Timestamp};

/// The evaluation timestamps of a query: `start`, `start + step`, … up to `end`, in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Steps {
    start: Timestamp,
    end: Timestamp,
    step_nanos: i64,
}

impl Steps {
    /// Creates the single step of an instant query.
    pub fn instant(timestamp: Timestamp) -> Self {
        Self { start: timestamp, end: timestamp, step_nanos: 0 }
    }

    /// Creates the steps of a range query. If `step_nanos` is not positive, this is an instant query at `start`.
    pub fn range(start: Timestamp, end: Timestamp, step_nanos: i64) -> Self {
        if step_nanos <= 0 { Self::instant(start) } else { Self { start, end: end.max(start), step_nanos } }
    }

    /// Like [`Self::range`], but rounds `start` down and `end` up to multiples of `step_nanos`, as Loki does when
    /// it splits queries by time.
    pub fn aligned(start: Timestamp, end: Timestamp, step_nanos: i64) -> Self {
        if step_nanos <= 0 {
            return Self::instant(start);
        }

        let aligned_start = start.saturating_sub(start.rem_euclid(step_nanos));
        Self::range(aligned_start, round_up(end, 0, step_nanos), step_nanos)
    }

    /// Like [`Self::range`], but shifts the steps by less than a minute. If the step is a whole number of minutes, all
    /// steps then fall on minute boundaries, and the query can use stored per-minute counts. The last step is at
    /// or after `end`, so that the newest entries are included.
    ///
    /// The result equals [`Self::aligned`] for steps of up to a minute, and if `start` is a multiple of the step. A client
    /// that splits a query at such multiples, as Grafana does, therefore gets the same points as from Loki.
    pub fn minute_aligned(start: Timestamp, end: Timestamp, step_nanos: i64) -> Self {
        if step_nanos <= MINUTE {
            return Self::aligned(start, end, step_nanos);
        }

        let unit = gcd(step_nanos.unsigned_abs(), MINUTE.unsigned_abs()).cast_signed();
        let first = round_up(start, 0, unit);
        Self::range(first, round_up(end, first, step_nanos), step_nanos)
    }

    /// Creates one step at the end of each cell. With a range of one cell, the windows are the cells.
    pub fn for_grid(grid: TimeGrid) -> Self {
        Self::range(grid.cell_start(1) - 1, grid.range().end - 1, grid.cell_nanos)
    }

    /// Returns `true` for an instant query.
    pub fn is_instant(&self) -> bool {
        self.step_nanos == 0
    }

    /// Returns the number of steps.
    pub fn count(&self) -> usize {
        if self.step_nanos == 0 { 1 } else { ((self.end - self.start) / self.step_nanos) as usize + 1 }
    }

    /// Returns the timestamp of step `i`.
    pub fn at(&self, i: usize) -> Timestamp {
        self.start.saturating_add(self.step_nanos.saturating_mul(i as i64))
    }

    /// Returns the timestamp of the first step.
    pub fn start(&self) -> Timestamp {
        self.start
    }

    /// Returns the requested end time. The last step is at or before it.
    pub fn end(&self) -> Timestamp {
        self.end
    }

    /// Returns the step width in nanoseconds, or 0 for an instant query.
    pub fn step(&self) -> i64 {
        self.step_nanos
    }
}

/// Rounds `time` up to a whole number of `unit_nanos` from `origin`, or to the last timestamp.
fn round_up(time: Timestamp, origin: Timestamp, unit_nanos: i64) -> Timestamp {
    let gap = origin.rem_euclid(unit_nanos) - time.rem_euclid(unit_nanos);
    time.saturating_add(gap.rem_euclid(unit_nanos))
}

/// The windows of a range aggregation, one per step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Windows {
    steps: Steps,
    /// The first step minus the offset. Bucket indexes are relative to this timestamp.
    origin: Timestamp,
    /// The length of a window, which LogQL calls the range.
    interval_nanos: i64,
    step_nanos: i64,
    /// Quotient and remainder of `interval_nanos / step_nanos`.
    full_steps: i64,
    remainder_nanos: i64,
}

/// The time span `(start, end]` of a bucket, or of a gap between windows if `bucket` is `None`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BucketSpan {
    pub start: Timestamp,
    pub end: Timestamp,
    pub bucket: Option<i64>,
}

impl BucketSpan {
    pub(crate) fn contains(&self, timestamp: Timestamp) -> bool {
        self.start < timestamp && timestamp <= self.end
    }
}

/// Consecutive bucket indexes, including both ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BucketRange {
    pub first: i64,
    pub last: i64,
}

impl BucketRange {
    pub(crate) fn contains(self, bucket: i64) -> bool {
        self.first <= bucket && bucket <= self.last
    }
}

impl Windows {
    pub(crate) fn new(steps: Steps, interval_nanos: i64, offset_nanos: i64) -> Self {
        let interval_nanos = interval_nanos.max(1);
        let step_nanos = if steps.is_instant() { interval_nanos } else { steps.step() };
        Self {
            steps,
            origin: steps.start().saturating_sub(offset_nanos),
            interval_nanos,
            step_nanos,
            full_steps: interval_nanos / step_nanos,
            remainder_nanos: interval_nanos % step_nanos,
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.steps.count()
    }

    /// Returns the smallest time range that covers all windows.
    pub(crate) fn time_range(&self) -> TimeRange {
        let (start, _) = self.bounds(0);
        let (_, end) = self.bounds(self.count() - 1);
        // A window is `(start, end]`, whereas a `TimeRange` is `[start, end)`.
        TimeRange::new(start.saturating_add(1), end.saturating_add(1))
    }

    /// Returns the index of the bucket containing `timestamp`, or `None` if `timestamp` is in no window.
    #[cfg(test)]
    pub(crate) fn bucket(&self, timestamp: Timestamp) -> Option<i64> {
        self.span(timestamp).bucket
    }

    /// Returns the bucket or gap containing `timestamp`.
    pub(crate) fn span(&self, timestamp: Timestamp) -> BucketSpan {
        let elapsed = timestamp.saturating_sub(self.origin);
        let step_index = first_step_after(elapsed, self.step_nanos);
        let step_end = step_index.saturating_mul(self.step_nanos);
        let step_start = step_end.saturating_sub(self.step_nanos);

        // `edge` is the time between the two steps at which a window starts.
        let edge = if self.remainder_nanos == 0 {
            step_start
        } else {
            step_end.saturating_sub(self.remainder_nanos)
        };
        let is_after_edge =
            self.remainder_nanos == 0 || step_end.saturating_sub(elapsed) < self.remainder_nanos;
        let bucket = if is_after_edge { 2 * step_index + 1 } else { 2 * step_index };
        let relative = if is_after_edge { edge..step_end } else { step_start..edge };

        // If the range is shorter than the step, the time before each window belongs to none.
        let is_gap = self.full_steps == 0 && !is_after_edge;
        let is_in_window = self.all_buckets().contains(bucket) && !is_gap;
        BucketSpan {
            start: self.origin.saturating_add(relative.start),
            end: self.origin.saturating_add(relative.end),
            bucket: is_in_window.then_some(bucket),
        }
    }

    /// Returns the greatest common divisor of all window edges, in nanoseconds.
    pub(crate) fn edge_granularity(&self) -> i64 {
        let terms = [self.origin, self.step_nanos, self.interval_nanos].map(i64::unsigned_abs);
        i64::try_from(terms.into_iter().fold(0, gcd)).unwrap_or(i64::MAX)
    }

    /// Returns the greatest common divisor of the distances between window edges, in nanoseconds.
    pub(crate) fn edge_spacing(&self) -> i64 {
        gcd(self.step_nanos.unsigned_abs(), self.interval_nanos.unsigned_abs()).cast_signed()
    }

    /// Returns the buckets from the start of the first window to the end of the last.
    pub(crate) fn all_buckets(&self) -> BucketRange {
        BucketRange { first: self.bucket_range(0).first, last: 2 * self.count() as i64 - 1 }
    }

    /// Returns the buckets of a step's window.
    pub(crate) fn bucket_range(&self, step_index: usize) -> BucketRange {
        let step_index = step_index as i64;
        let first = if self.remainder_nanos == 0 {
            2 * (step_index - self.full_steps + 1)
        } else {
            2 * (step_index - self.full_steps) + 1
        };
        BucketRange { first, last: 2 * step_index + 1 }
    }

    /// Returns the bounds `(start, end]` of a step's window.
    pub(crate) fn bounds(&self, step_index: usize) -> (Timestamp, Timestamp) {
        let end = self.origin.saturating_add(self.step_nanos.saturating_mul(step_index as i64));
        (end.saturating_sub(self.interval_nanos), end)
    }
}

/// Returns the index of the first step that is at least `elapsed_nanos` after step 0.
#[inline]
fn first_step_after(elapsed_nanos: i64, step_nanos: i64) -> i64 {
    let whole_steps = elapsed_nanos.div_euclid(step_nanos);
    if elapsed_nanos.rem_euclid(step_nanos) == 0 { whole_steps } else { whole_steps + 1 }
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aligns_extreme_times_without_overflow() {
        for step in [7, 60 * MINUTE, i64::MAX] {
            let steps = Steps::minute_aligned(i64::MIN, i64::MAX, step);
            assert!(steps.start() < i64::MIN + MINUTE && steps.end() == i64::MAX, "{steps:?}");
        }
    }

    #[test]
    fn minute_alignment_keeps_requested_times() {
        const SECOND: i64 = skald_model::time::SECOND;
        let seconds = |start: i64, end: i64, step: i64| {
            let steps = Steps::minute_aligned(start * SECOND, end * SECOND, step * SECOND);
            (0..steps.count()).map(|index| steps.at(index) / SECOND).collect::<Vec<_>>()
        };
        assert_eq!(seconds(57_600, 144_000, 86_400), [57_600, 144_000], "days from local midnight");
        assert_eq!(seconds(90, 690, 300), [120, 420, 720]);
        assert_eq!(seconds(17, 617, 300), [60, 360, 660]);
        assert_eq!(seconds(300, 700, 300), [300, 600, 900], "the last step is partial");
        assert_eq!(seconds(20, 40, 15), [15, 30, 45]);
    }
    use proptest::prelude::*;

    #[test]
    fn aligned_steps_round_outward() {
        let s = Steps::aligned(101, 199, 10);
        assert_eq!((s.at(0), s.count(), s.at(s.count() - 1)), (100, 11, 200));
        assert_eq!(Steps::aligned(100, 200, 10).count(), 11);
        assert_eq!(Steps::instant(7).count(), 1);
    }

    proptest! {
        #[test]
        fn buckets_partition_windows(
            start in -50i64..50, count in 1usize..8, step in 1i64..12, interval in 1i64..40, offset in -20i64..20,
            t in -150i64..250,
        ) {
            let steps = Steps::range(start, start + step * (count as i64 - 1), step);
            let w = Windows::new(steps, interval, offset);
            for step_index in 0..count {
                let at = steps.at(step_index) - offset;
                let inside = at - interval < t && t <= at;
                let BucketRange { first, last } = w.bucket_range(step_index);
                let found = w.bucket(t).is_some_and(|b| first <= b && b <= last);
                prop_assert_eq!(found, inside, "step {}", step_index);
                prop_assert!(!inside || w.time_range().contains(t));
                prop_assert_eq!(w.bounds(step_index), (at - interval, at));
            }
            let span = w.span(t);
            prop_assert!(span.contains(t));
            let granularity = w.edge_granularity();
            let rounded_up = (t + granularity - 1).div_euclid(granularity) * granularity;
            prop_assert_eq!(w.bucket(rounded_up), span.bucket);
            for edge in [span.start + 1, span.end] {
                prop_assert_eq!(w.bucket(edge), span.bucket);
            }
            if span.bucket.is_some() {
                prop_assert!(w.bucket(span.start) != span.bucket && w.bucket(span.end + 1) != span.bucket);
            }
        }
    }
}
