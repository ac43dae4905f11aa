//! Timestamps and time ranges.

use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Nanoseconds since the Unix epoch.
pub type Timestamp = i64;

/// Nanoseconds in one second.
pub const SECOND: i64 = 1_000_000_000;
/// Nanoseconds in one day.
pub const DAY: i64 = 86_400 * SECOND;
/// Nanoseconds in one minute.
pub const MINUTE: i64 = 60 * SECOND;

/// The half-open range `start <= t < end`, in Unix nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TimeRange {
    /// Inclusive start.
    pub start: Timestamp,
    /// Exclusive end.
    pub end: Timestamp,
}

/// A *time grid*: consecutive *cells* of equal length, such as the minutes of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeGrid {
    /// The first timestamp of the first cell.
    pub start: Timestamp,
    /// The length of a cell, which is positive.
    pub cell_nanos: i64,
    /// The number of cells.
    pub cells: u32,
}

impl TimeGrid {
    /// Returns the time range of all cells.
    pub fn range(&self) -> TimeRange {
        TimeRange::new(self.start, self.cell_start(self.cells))
    }

    /// Returns the first timestamp of a cell.
    pub fn cell_start(&self, cell: u32) -> Timestamp {
        self.start.saturating_add(self.cell_nanos.saturating_mul(cell.into()))
    }
}

impl TimeRange {
    /// The unbounded range.
    pub const ALL: TimeRange = TimeRange { start: i64::MIN, end: i64::MAX };

    /// Creates the range `start..end`.
    pub fn new(start: Timestamp, end: Timestamp) -> Self {
        Self { start, end }
    }

    /// Creates the range `min..=max`.
    pub fn inclusive(min: Timestamp, max: Timestamp) -> Self {
        Self { start: min, end: max.saturating_add(1) }
    }

    /// Returns the range of a UTC day, given in days since the Unix epoch.
    pub fn for_day(date: i32) -> Self {
        let date = i64::from(date);
        Self::new(date.saturating_mul(DAY), (date + 1).saturating_mul(DAY))
    }

    /// Returns `true` if the range contains no timestamps.
    pub fn is_empty(&self) -> bool {
        self.start >= self.end
    }

    /// Returns `true` if the range contains `t`.
    pub fn contains(&self, t: Timestamp) -> bool {
        self.start <= t && t < self.end
    }

    /// Returns `true` if the range overlaps `min..=max`.
    pub fn overlaps(&self, min: Timestamp, max: Timestamp) -> bool {
        min < self.end && self.start <= max
    }

    /// Returns `true` if the range contains all of `min..=max`.
    pub fn covers(&self, min: Timestamp, max: Timestamp) -> bool {
        self.start <= min && max < self.end
    }

    /// Returns the indices of the `times` within this range. `times` must be sorted in ascending order.
    pub fn index_range(&self, times: &[Timestamp]) -> Range<usize> {
        let start = times.partition_point(|t| *t < self.start);
        start..times.partition_point(|t| *t < self.end).max(start)
    }

    /// Returns the intersection of both ranges.
    pub fn intersect(&self, other: &TimeRange) -> TimeRange {
        TimeRange { start: self.start.max(other.start), end: self.end.min(other.end) }
    }

    /// Returns the smallest range that contains both ranges.
    pub fn hull(&self, other: &TimeRange) -> TimeRange {
        TimeRange { start: self.start.min(other.start), end: self.end.max(other.end) }
    }

    /// Returns the union of `ranges` as sorted ranges that neither overlap nor touch.
    pub fn merge(mut ranges: Vec<TimeRange>) -> Vec<TimeRange> {
        ranges.sort_unstable_by_key(|range| range.start);
        ranges.dedup_by(|next, previous| {
            let touches = next.start <= previous.end;
            if touches {
                *previous = previous.hull(next);
            }
            touches
        });
        ranges
    }
}

/// The order in which a log query returns entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    /// Oldest first.
    Forward,
    /// Newest first, Loki's default.
    Backward,
}

/// Returns the UTC day of `t`, in days since the Unix epoch. This is the table partition key.
pub fn epoch_day(t: Timestamp) -> i32 {
    t.div_euclid(DAY) as i32
}

/// Returns `duration` in nanoseconds, saturating at about 292 years.
#[inline]
pub const fn nanos(duration: Duration) -> i64 {
    let nanos = duration.as_nanos();
    if nanos > i64::MAX as u128 { i64::MAX } else { nanos as i64 }
}

/// Returns the duration of `nanos` nanoseconds. A negative number yields zero.
#[inline]
pub const fn duration(nanos: i64) -> Duration {
    if nanos < 0 { Duration::ZERO } else { Duration::from_nanos(nanos as u64) }
}

/// Saturating arithmetic between a [`Timestamp`] and a [`Duration`].
pub trait TimestampExt {
    /// Returns the time that is `duration` later.
    fn plus(self, duration: Duration) -> Timestamp;

    /// Returns the time that is `duration` earlier.
    fn minus(self, duration: Duration) -> Timestamp;

    /// Returns the time that has passed since `earlier`, or zero if that is in fact later.
    fn since(self, earlier: Timestamp) -> Duration;
}

impl TimestampExt for Timestamp {
    #[inline]
    fn plus(self, duration: Duration) -> Timestamp {
        self.saturating_add(nanos(duration))
    }

    #[inline]
    fn minus(self, duration: Duration) -> Timestamp {
        self.saturating_sub(nanos(duration))
    }

    #[inline]
    fn since(self, earlier: Timestamp) -> Duration {
        duration(self.saturating_sub(earlier))
    }
}
