//! Evaluation schedule and backfill policy of a rule group. Every ruler computes the same timestamps, so a
//! new owner can resume where the previous one stopped.
//!
//! An *outage* is a period in which the group could not be evaluated, for example because no ruler ran it. To
//! *backfill* is to run the missed evaluations afterward, at their original timestamps.

use std::ops::Range;
use std::time::Duration;

use skald_model::Timestamp;
use skald_model::time::{SECOND, TimestampExt as _, nanos};
use xxhash_rust::xxh3::xxh3_64;

/// Nanoseconds in one millisecond.
pub(crate) const MILLISECOND: i64 = SECOND / 1000;

const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// Evaluations overdue by at most this long are never skipped, however short the interval. Rules with short ranges then
/// miss nothing in a spell of slow queries, and their results are no older than those of a group with the default interval.
const MAX_CATCH_UP_LAG: Duration = Duration::from_secs(60);

/// Returns `duration` in seconds. Unlike [`Duration::as_secs_f64`], it rounds once, so `1.14s` prints as 1.14.
pub(crate) fn seconds(duration: Duration) -> f64 {
    nanos(duration) as f64 / SECOND as f64
}

/// One evaluation per interval, at an offset hashed from the group's key to spread the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Schedule {
    interval: Duration,
    offset: Duration,
}

/// The next evaluation of a group.
pub(crate) struct DueEvaluation {
    pub(crate) time: Timestamp,
    /// The number of evaluations that are skipped before it.
    pub(crate) missed: u64,
}

impl Schedule {
    /// Creates the schedule for the group `key`. `interval` is raised to at least [`MIN_INTERVAL`].
    pub(crate) fn new(interval: Duration, key: &str) -> Self {
        let interval = interval.max(MIN_INTERVAL);
        // Prometheus samples have millisecond timestamps.
        let offset_millis = xxh3_64(key.as_bytes()) % interval.as_millis() as u64;
        Self { interval, offset: Duration::from_millis(offset_millis) }
    }

    /// Returns the first scheduled timestamp after `time`.
    pub(crate) fn next_after(&self, time: Timestamp) -> Timestamp {
        let elapsed_nanos = time.minus(self.offset).rem_euclid(nanos(self.interval));
        (time - elapsed_nanos).plus(self.interval)
    }

    /// Returns the next evaluation to run.
    ///
    /// Evaluations missed during an outage, that is up to `backfill.until`, are backfilled unless they are
    /// older than `backfill.tolerance`. If evaluations are merely slower than the interval, the schedule
    /// skips to the most recent timestamp.
    pub(crate) fn next_due(
        &self,
        last_evaluation: Option<Timestamp>,
        now: Timestamp,
        backfill: BackfillWindow,
    ) -> DueEvaluation {
        let Some(last_evaluation) = last_evaluation.filter(|last_evaluation| *last_evaluation <= now) else {
            return DueEvaluation { time: self.next_after(now), missed: 0 };
        };

        let next = self.next_after(last_evaluation);
        let oldest_allowed = if next <= backfill.until {
            // Subtracting a nanosecond includes an evaluation that is exactly as old as the tolerance.
            self.next_after(now.minus(backfill.tolerance.max(self.interval)) - 1)
        } else if now.since(next) <= MAX_CATCH_UP_LAG {
            next
        } else {
            self.next_after(now).minus(self.interval)
        };

        let time = next.max(oldest_allowed);
        DueEvaluation { time, missed: ((time - next) / nanos(self.interval)) as u64 }
    }
}

/// The time window in which missed evaluations are backfilled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BackfillWindow {
    /// The end of the last outage, or of the catching up that followed it.
    until: Timestamp,
    /// Maximum age of a backfilled evaluation.
    tolerance: Duration,
    pace: Pace,
}

/// How the latest evaluations kept up with the schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pace {
    Normal,
    /// Catching up after a single slow evaluation. Without it, the window would end at this time.
    AfterHiccup(Timestamp),
    /// Slow again and again.
    Behind,
}

impl BackfillWindow {
    /// Creates the window of an outage that lasted `until` then.
    pub(crate) fn new(until: Timestamp, tolerance: Duration) -> Self {
        Self { until, tolerance, pace: Pace::Normal }
    }

    /// Records an outage that lasted `until` then.
    pub(crate) fn record_outage(&mut self, until: Timestamp) {
        *self = Self::new(until, self.tolerance);
    }

    /// Records that the evaluation scheduled for `time` ran during the wall-clock range `evaluation`.
    ///
    /// More evaluations fall due while a ruler catches up, and they must not be skipped. So if this evaluation was a
    /// backfill, the window is extended to the moment it finished. The exception is an evaluation that took a whole
    /// `interval` or longer, because at that pace the ruler would never catch up.
    ///
    /// A single slow evaluation counts as an outage: its query may have waited for a member that hung. If another
    /// follows before the ruler has caught up, the queries are simply slow, and fresh results matter more.
    pub(crate) fn record_evaluation(
        &mut self,
        time: Timestamp,
        evaluation: Range<Timestamp>,
        interval: Duration,
    ) {
        let is_slow = evaluation.end.since(evaluation.start) >= interval;
        if !is_slow {
            if time <= self.until {
                self.until = evaluation.end;
            }
            if evaluation.end.since(time) < interval {
                self.pace = Pace::Normal;
            }
            return;
        }

        (self.until, self.pace) = match self.pace {
            Pace::Normal => (evaluation.end, Pace::AfterHiccup(self.until)),
            Pace::AfterHiccup(until) => (until, Pace::Behind),
            Pace::Behind => (self.until, Pace::Behind),
        };
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn backfills_only_outages() {
        let schedule = Schedule { interval: Duration::from_secs(10), offset: Duration::from_secs(3) };
        // Evaluations are due at seconds 3, 13, 23 and so on. Returns the next one at second 100, and the
        // number skipped, if the last outage ended at `until`.
        let due = |last_evaluation: Option<i64>, until: i64| {
            let backfill = BackfillWindow::new(until * SECOND, Duration::from_secs(50));
            let DueEvaluation { time, missed } =
                schedule.next_due(last_evaluation.map(|seconds| seconds * SECOND), 100 * SECOND, backfill);
            (time / SECOND, missed)
        };
        assert_eq!(due(None, 100), (103, 0));
        assert_eq!(due(Some(93), 100), (103, 0));
        assert_eq!(due(Some(63), 100), (73, 0));
        // The evaluations at seconds 13 to 43 are older than the tolerance of 50 seconds.
        assert_eq!(due(Some(3), 100), (53, 4));
        // The outage is over, but evaluations are slower than the interval.
        assert_eq!(due(Some(23), 23), (93, 6));
        assert_eq!(due(Some(33), 23), (43, 0));
        // The clock went backward.
        assert_eq!(due(Some(1000), 100), (103, 0));
    }

    #[test]
    fn backfill_catches_up_unless_evaluations_are_slow() {
        let schedule = Schedule { interval: Duration::from_secs(10), offset: Duration::ZERO };
        // Counts the skipped evaluations after a 1,000 s outage, if each evaluation takes `seconds`.
        let missed_with_duration = |seconds: i64| {
            let mut now = 1000 * SECOND;
            let mut last_evaluation = 0;
            let mut total_missed = 0;
            let mut backfill = BackfillWindow::new(now, Duration::from_secs(3600));
            while last_evaluation < 5000 * SECOND {
                let DueEvaluation { time, missed } = schedule.next_due(Some(last_evaluation), now, backfill);
                now = now.max(time);
                let end = now + seconds * SECOND;
                backfill.record_evaluation(time, now..end, schedule.interval);
                now = end;
                last_evaluation = time;
                total_missed += missed;
            }
            total_missed
        };
        assert_eq!(missed_with_duration(5), 0);
        assert!(missed_with_duration(20) > 0);
    }

    #[test]
    fn makes_up_for_one_slow_evaluation_but_not_for_several() {
        let schedule = Schedule { interval: Duration::from_secs(10), offset: Duration::ZERO };
        // Returns the scheduled seconds of evaluations that take these numbers of seconds.
        let evaluated = |durations: [i64; 5]| {
            let mut now = 0;
            let mut last_evaluation = None;
            let mut backfill = BackfillWindow::new(now, Duration::from_secs(3600));
            durations.map(|seconds| {
                let time = schedule.next_due(last_evaluation, now, backfill).time;
                let start = now.max(time);
                now = start + seconds * SECOND;
                backfill.record_evaluation(time, start..now, schedule.interval);
                last_evaluation = Some(time);
                time / SECOND
            })
        };
        assert_eq!(evaluated([90, 1, 1, 1, 1]), [10, 20, 30, 40, 50]);
        assert_eq!(evaluated([1, 90, 1, 1, 1]), [10, 20, 30, 40, 50]);
        assert_eq!(evaluated([1, 90, 90, 90, 90]), [10, 20, 30, 200, 290]);
        // These fall behind by no more than a minute.
        assert_eq!(evaluated([25, 25, 25, 25, 1]), [10, 20, 30, 40, 50]);
    }

    proptest! {
        #[test]
        fn timestamps_are_evenly_spaced_and_independent_of_start(
            seconds in 1u64..100_000,
            key in "[a-z]{0,9}",
            start in -1_000_000_000_000_000i64..1_000_000_000_000_000,
        ) {
            let schedule = Schedule::new(Duration::from_secs(seconds), &key);
            let first = schedule.next_after(start);
            prop_assert!(first > start && first - start <= nanos(schedule.interval));
            prop_assert_eq!(schedule.next_after(first), first + nanos(schedule.interval));
            prop_assert_eq!(schedule.next_after(first - 1), first);
            prop_assert_eq!(first % 1_000_000, 0);
        }
    }
}
