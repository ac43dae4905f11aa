//! The time ranges that are yet to be read.

use serde::{Deserialize, Serialize};
use skald_model::time::epoch_day;
use skald_model::{TimeRange, Timestamp};

/// Beyond this many ranges, the two nearest are merged with what lies between them, which bounds the stored progress.
const MAX_RANGES: usize = 64;

/// Sorted, disjoint time ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<[Timestamp; 2]>", into = "Vec<[Timestamp; 2]>")]
pub struct Backlog(Vec<TimeRange>);

impl Backlog {
    /// Adds `range`, which may be empty.
    pub fn add(&mut self, range: TimeRange) {
        if range.is_empty() {
            return;
        }
        self.0.push(range);
        self.0 = TimeRange::merge(std::mem::take(&mut self.0));

        let gap_after = |index: &usize| self.0[index + 1].start.abs_diff(self.0[*index].end);
        if self.0.len() > MAX_RANGES
            && let Some(index) = (0..self.0.len() - 1).min_by_key(gap_after)
        {
            self.0[index].end = self.0.remove(index + 1).end;
        }
    }

    /// Returns the oldest range.
    pub fn first(&self) -> Option<TimeRange> {
        self.0.first().copied()
    }

    /// Returns the ranges, oldest first.
    pub fn ranges(&self) -> impl Iterator<Item = TimeRange> {
        self.0.iter().copied()
    }

    /// Removes the times of `done`.
    pub fn remove(&mut self, done: TimeRange) {
        let sides = [TimeRange::new(Timestamp::MIN, done.start), TimeRange::new(done.end, Timestamp::MAX)];
        self.0 = self
            .0
            .iter()
            .flat_map(|range| sides.map(|side| side.intersect(range)))
            .filter(|rest| !rest.is_empty())
            .collect();
    }

    /// Removes and returns the newest part that lies within one day.
    pub(crate) fn pop_day(&mut self) -> Option<TimeRange> {
        let newest = self.0.last_mut()?;
        let part = newest.intersect(&TimeRange::for_day(epoch_day(newest.end - 1)));
        newest.end = part.start;
        self.0.pop_if(|rest| rest.is_empty());
        Some(part)
    }
}

impl From<Vec<[Timestamp; 2]>> for Backlog {
    fn from(bounds: Vec<[Timestamp; 2]>) -> Self {
        Self(bounds.into_iter().map(|[start, end]| TimeRange::new(start, end)).collect())
    }
}

impl From<Backlog> for Vec<[Timestamp; 2]> {
    fn from(backlog: Backlog) -> Self {
        backlog.ranges().map(|range| [range.start, range.end]).collect()
    }
}

#[cfg(test)]
mod tests {
    use skald_model::time::DAY;

    use super::*;

    #[test]
    fn yields_days_newest_first() {
        let mut backlog = Backlog::default();
        backlog.add(TimeRange::new(5, DAY + 7));
        backlog.add(TimeRange::new(DAY, 2 * DAY));
        backlog.add(TimeRange::new(9 * DAY, 9 * DAY + 1));

        let parts = std::iter::from_fn(|| backlog.pop_day()).map(|part| [part.start, part.end]);
        assert_eq!(Vec::from_iter(parts), [[9 * DAY, 9 * DAY + 1], [DAY, 2 * DAY], [5, DAY]]);
    }

    #[test]
    fn loses_no_time_when_it_has_too_many_ranges() {
        let mut backlog = Backlog::default();
        backlog.add(TimeRange::new(-500, -499));
        for start in (0..1000).step_by(10) {
            backlog.add(TimeRange::new(start, start + 1));
        }
        assert_eq!(backlog.ranges().count(), MAX_RANGES);
        assert_eq!(backlog.first(), Some(TimeRange::new(-500, -499)));
        assert!((0..1000).step_by(10).all(|time| backlog.0.iter().any(|range| range.contains(time))));
    }
}
