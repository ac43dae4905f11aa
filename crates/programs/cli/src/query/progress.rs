//! Describes how far a search got, and how to continue it.

use skald_model::time::{Direction, TimeRange};

use crate::reporter::format_quantity;
use crate::time::{self, Zone};

/// The state of a search. Exactly the matches outside of `unsearched` have been reported.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    pub(super) direction: Direction,
    pub(super) range: TimeRange,
    /// The remaining part of `range`: its newer part in a forward search, and its older part in a backward search.
    pub(super) unsearched: TimeRange,
    pub(super) matches: u64,
}

impl Progress {
    /// Returns the part of the range that has been searched completely.
    pub(super) fn searched(&self) -> TimeRange {
        match self.direction {
            Direction::Forward => TimeRange::new(self.range.start, self.unsearched.start),
            Direction::Backward => TimeRange::new(self.unsearched.end, self.range.end),
        }
    }

    /// Returns the searched fraction of the range, from 0 to 1.
    pub(super) fn fraction(&self) -> f64 {
        let searched = self.searched();
        searched.end.abs_diff(searched.start) as f64 / self.range.end.abs_diff(self.range.start).max(1) as f64
    }

    /// Returns the text of the progress line, which fits in 80 columns with the bar.
    pub(super) fn line(&self, zone: Zone) -> String {
        let searched = self.searched();
        if searched.is_empty() {
            return "searching".to_owned();
        }

        let start = time::format_minutes(searched.start, zone);
        let end = time::format_minutes(searched.end, zone);
        format!("{start} to {end}, {}", format_quantity(self.matches, "match", "matches"))
    }

    /// Describes an unfinished search.
    pub(super) fn summary(&self, zone: Zone) -> String {
        let searched = self.searched();
        if searched.is_empty() {
            return "no part of the time range was searched".to_owned();
        }

        let start = time::format_millis(searched.start, zone);
        let end = time::format_millis(searched.end, zone);
        let percent = (self.fraction() * 100.0).floor();
        let matches = format_quantity(self.matches, "match", "matches");
        format!("searched from {start} to {end} ({percent}% of the time range) and found {matches}")
    }

    /// Returns the flags that yield the rest of the result. `limit` is the `--limit` of this search.
    pub(super) fn continuation_flags(&self, limit: u64) -> String {
        let from = time::format_exact(self.unsearched.start);
        let to = time::format_exact(self.unsearched.end);
        // A limit of 0 means unlimited, and stays 0. Any other limit exceeds the matches of an unfinished search.
        let limit = limit.saturating_sub(self.matches);
        format!("--from {from} --to {to} --limit {limit}")
    }
}

#[cfg(test)]
mod tests {
    use skald_model::time::DAY;

    use super::*;

    const BACKWARD: Progress = Progress {
        direction: Direction::Backward,
        range: TimeRange { start: 0, end: 4 * DAY },
        unsearched: TimeRange { start: 0, end: 3 * DAY },
        matches: 7,
    };

    #[test]
    fn describes_searched_range() {
        assert_eq!(BACKWARD.line(Zone::Utc), "1970-01-04 00:00 to 1970-01-05 00:00, 7 matches");

        let unsearched = TimeRange::new(3 * DAY, 4 * DAY);
        let forward = Progress { direction: Direction::Forward, unsearched, ..BACKWARD };
        assert_eq!(
            forward.summary(Zone::Utc),
            "searched from 1970-01-01T00:00:00.000Z to 1970-01-04T00:00:00.000Z (75% of the time range) and \
             found 7 matches"
        );
    }

    #[test]
    fn continues_with_remaining_range_and_limit() {
        let range = "--from 1970-01-01T00:00:00.000000000Z --to 1970-01-04T00:00:00.000000000Z";
        assert_eq!(BACKWARD.continuation_flags(100), format!("{range} --limit 93"));
        assert_eq!(BACKWARD.continuation_flags(0), format!("{range} --limit 0"));
    }
}
