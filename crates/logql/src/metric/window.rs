//! Evaluation steps and the sliding windows of a range aggregation.
//!
//! The window of the step at `t` is `(t - offset - range, t - offset]`. Windows overlap when the range is
//! longer than the step, so entries are aggregated into disjoint *buckets* (also known as window slices),
//! each spanning the time between two adjacent window edges. At most one window starts between two steps, so
//! step `k` has two buckets: `2k` before that edge and `2k + 1` after it. A window is a contiguous run of
//! buckets.

use skald_model::time::MINUTE;
use skald_model::{TimeRange, Timestamp};

/// The evaluation timestamps of a query: `start`, `start + step`, … up to `end`, in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Steps {
    start: Timestamp,
    end: Timestamp,
    step: i64,
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

impl Steps {
    /// Creates the single step of an instant query.
    pub fn instant(timestamp: Timestamp) -> Self {
        Self { start: timestamp, end: timestamp, step: 0 }
    }

    /// Creates the steps of a range query. If `step` is not positive, this is an instant query at `start`.
    pub fn range(start: Timestamp, end: Timestamp, step: i64) -> Self {
        if step <= 0 { Self::instant(start) } else { Self { start, end: end.max(start), step } }
    }

    /// Like [`Self::range`], but rounds `start` down and `end` up to multiples of `step`, as Loki does when
    /// it splits queries by time.
    pub fn aligned(start: Timestamp, end: Timestamp, step: i64) -> Self {
        if step <= 0 {
            return Self::instant(start);
        }
        let aligned_start = start.div_euclid(step) * step;
        let aligned_end = end.div_euclid(step) * step + if end.rem_euclid(step) == 0 { 0 } else { step };
        Self::range(aligned_start, aligned_end, step)
    }

    /// Like [`Self::range`], but moves the steps by less than a minute, so that counts per minute can serve steps of
    /// whole minutes. The last step is not before `end`, so that the newest entries count.
    ///
    /// The result equals [`Self::aligned`] for steps of up to a minute, and if `start` is a multiple of the step. A client
    /// that splits a query at such multiples, as Grafana does, therefore gets the same points as from Loki.
    pub fn minute_aligned(start: Timestamp, end: Timestamp, step: i64) -> Self {
        if step <= MINUTE {
            return Self::aligned(start, end, step);
        }

        let unit = gcd(step.unsigned_abs(), MINUTE.unsigned_abs()).cast_signed();
        let first = start + (-start).rem_euclid(unit);
        Self::range(first, end + (first - end).rem_euclid(step), step)
    }

    /// Returns `true` for an instant query.
    pub fn is_instant(&self) -> bool {
        self.step == 0
    }

    /// Returns the number of steps.
    pub fn count(&self) -> usize {
        if self.step == 0 { 1 } else { ((self.end - self.start) / self.step) as usize + 1 }
    }

    /// Returns the timestamp of step `i`.
    pub fn at(&self, i: usize) -> Timestamp {
        self.start.saturating_add(self.step.saturating_mul(i as i64))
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
        self.step
    }
}

/// The windows of a range aggregation, one per step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Windows {
    steps: Steps,
    /// The first step minus the offset. Bucket indexes are relative to this timestamp.
    origin: Timestamp,
    interval: i64,
    step: i64,
    /// Quotient and remainder of `interval / step`.
    full_steps: i64,
    remainder: i64,
}

/// The time span `(start, end]` of a bucket, or of a gap between windows if `bucket` is `None`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BucketSpan {
    pub start: Timestamp,
    pub end: Timestamp,
    pub bucket: Option<i64>,
}

impl BucketSpan {
    pub(crate) fn contains(&self, t: Timestamp) -> bool {
        self.start < t && t <= self.end
    }
}

impl Windows {
    pub(crate) fn new(steps: Steps, interval: i64, offset: i64) -> Self {
        let interval = interval.max(1);
        let step = if steps.is_instant() { interval } else { steps.step() };
        Self {
            steps,
            origin: steps.start().saturating_sub(offset),
            interval,
            step,
            full_steps: interval / step,
            remainder: interval % step,
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.steps.count()
    }

    /// Returns the smallest time range that covers all windows.
    pub(crate) fn time_range(&self) -> TimeRange {
        let last = self.origin.saturating_add(self.step.saturating_mul(self.count() as i64 - 1));
        TimeRange::new(self.origin.saturating_sub(self.interval).saturating_add(1), last.saturating_add(1))
    }

    /// Returns the index of the bucket containing `t`, or `None` if `t` is in no window.
    #[cfg(test)]
    pub(crate) fn bucket(&self, t: Timestamp) -> Option<i64> {
        self.span(t).bucket
    }

    /// Returns the bucket or gap containing `t`.
    pub(crate) fn span(&self, t: Timestamp) -> BucketSpan {
        let elapsed = t.saturating_sub(self.origin);
        // Index of the first step at or after `t`.
        let k = elapsed.div_euclid(self.step) + i64::from(elapsed.rem_euclid(self.step) != 0);
        let step_offset = k.saturating_mul(self.step);
        let after_edge = self.remainder == 0 || step_offset.saturating_sub(elapsed) < self.remainder;
        let bucket = 2 * k + i64::from(after_edge);
        let (from, to) = match (self.remainder, after_edge) {
            (0, _) => (step_offset.saturating_sub(self.step), step_offset),
            (remainder, true) => (step_offset.saturating_sub(remainder), step_offset),
            (remainder, false) => {
                (step_offset.saturating_sub(self.step), step_offset.saturating_sub(remainder))
            }
        };
        let last = 2 * (self.count() as i64 - 1) + 1;
        // If the range is shorter than the step, the time before each window belongs to none.
        let in_gap = self.full_steps == 0 && self.remainder != 0 && !after_edge;
        let inside = bucket >= self.bucket_range(0).0 && bucket <= last && !in_gap;
        BucketSpan {
            start: self.origin.saturating_add(from),
            end: self.origin.saturating_add(to),
            bucket: inside.then_some(bucket),
        }
    }

    /// Returns the greatest common divisor of all window edges, in nanoseconds.
    pub(crate) fn edge_granularity(&self) -> i64 {
        let terms = [self.origin, self.step, self.interval].map(i64::unsigned_abs);
        i64::try_from(terms.into_iter().fold(0, gcd)).unwrap_or(i64::MAX)
    }

    /// Returns the first and last bucket index of a step's window, inclusive.
    pub(crate) fn bucket_range(&self, step_index: usize) -> (i64, i64) {
        let step_index = step_index as i64;
        let first = if self.remainder == 0 {
            2 * (step_index - self.full_steps + 1)
        } else {
            2 * (step_index - self.full_steps) + 1
        };
        (first, 2 * step_index + 1)
    }

    /// Returns the bounds `(start, end]` of a step's window.
    pub(crate) fn bounds(&self, step_index: usize) -> (Timestamp, Timestamp) {
        let end = self.origin.saturating_add(self.step.saturating_mul(step_index as i64));
        (end.saturating_sub(self.interval), end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
                let (first, last) = w.bucket_range(step_index);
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
