//! Tells *news*, of which subscribers hear, from an *import* of old logs. It does no I/O.
//!
//! Lines are an import if they arrive over [`MAX_LATENESS`] late, or ended over [`MAX_NEWS_AGE`] before monitoring began. Lines
//! that arrive at the pace at which they were written are always news; the [tracker](crate::tracker) notices those. Skald's own
//! [`Outages`] do not count as lateness.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_model::time::TimestampExt as _;
use skald_model::{TimeRange, Timestamp};

/// Lines that arrive later than this are an import. It covers a day's outage of an agent, or any time zone.
pub(crate) const MAX_LATENESS: Duration = Duration::from_hours(26);
/// Lines that are younger than this are news even if nothing is known of their arrival.
pub(crate) const MAX_NEWS_AGE: Duration = Duration::from_hours(1);
/// A shorter outage fits into what [`MAX_LATENESS`] allows beyond a day.
const MIN_OUTAGE: Duration = Duration::from_hours(1);
/// Older ones are forgotten. After each, the agents have had a chance to deliver.
const MAX_OUTAGES: usize = 16;

/// The recent periods in which a cursor stood still. Agents may have had to hold their lines back for as long.
///
/// # Example
/// ```
/// use skald_model::time::{DAY, MINUTE};
///
/// let mut outages = skald_monitor::Outages::default();
/// outages.note_step(10 * DAY, 13 * DAY);
/// assert_eq!(outages.horizon(13 * DAY), 10 * DAY - 26 * 60 * MINUTE);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outages(
    /// The start and end of each, oldest first.
    Vec<[Timestamp; 2]>,
);

/// The timestamps that count as news in one tenant.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NewsWindow {
    /// The oldest timestamp with which an arrival is news.
    horizon: Timestamp,
    /// The same for the backlog. That also has old runs whose events were erased, so only arrivals move this back.
    news_since: Timestamp,
    pub(crate) outages: Outages,
}

impl Outages {
    /// Notes that the cursor has moved from one time of arrival to the next.
    pub fn note_step(&mut self, from: Timestamp, to: Timestamp) {
        if to.since(from) > MIN_OUTAGE {
            self.0.push([from, to]);
        }
        if self.0.len() > MAX_OUTAGES {
            self.0.remove(0);
        }
    }

    /// Returns the oldest timestamp with which an arrival at `cursor` is news: 26 hours before it, not counting the outages.
    pub fn horizon(&self, cursor: Timestamp) -> Timestamp {
        let mut horizon = cursor.minus(MAX_LATENESS);
        for &[start, end] in self.0.iter().rev() {
            if end > horizon {
                horizon = horizon.minus(end.since(start));
            }
        }
        horizon
    }
}

impl NewsWindow {
    /// Returns the window of a tenant that is monitored from `start` on.
    pub(crate) fn new(start: Timestamp) -> Self {
        let horizon = start.minus(MAX_NEWS_AGE);
        Self { horizon, news_since: horizon, outages: Outages::default() }
    }

    /// Notes that all lines that were received by `cursor` have been found.
    pub(crate) fn advance(&mut self, cursor: Timestamp) {
        self.horizon = self.horizon.max(self.outages.horizon(cursor));
        self.news_since = cursor.minus(MAX_NEWS_AGE);
    }

    pub(crate) fn add_arrival(&mut self, times: TimeRange) {
        if times.end > self.horizon {
            self.news_since = self.news_since.min(times.start.max(self.horizon));
        }
    }

    /// Returns `true` if a run is news that is found now, with its last line at `time`.
    pub(crate) fn contains(&self, time: Timestamp) -> bool {
        time >= self.news_since
    }

    /// Returns `true` if no arrival can make news of `time`.
    pub(crate) fn is_history(&self, time: Timestamp) -> bool {
        time < self.horizon
    }
}

#[cfg(test)]
mod tests {
    use skald_model::time::{DAY, MINUTE};

    use super::*;

    const HOUR: i64 = 60 * MINUTE;
    const NOW: Timestamp = 1000 * DAY;

    fn window(monitored_hours: i64) -> NewsWindow {
        let mut window = NewsWindow::new(NOW - monitored_hours * HOUR);
        window.advance(NOW);
        window
    }

    #[test]
    fn late_lines_are_news_unless_they_precede_the_monitor_or_a_day() {
        for (monitored_hours, late_hours, is_news) in
            [(0, 0, true), (0, 2, false), (9, 8, true), (99, 25, true), (99, 27, false)]
        {
            let time = NOW - late_hours * HOUR;
            let mut window = window(monitored_hours);
            window.add_arrival(TimeRange::inclusive(time - DAY, time));
            assert_eq!(window.contains(time), is_news, "{late_hours} of {monitored_hours} hours");
        }
    }

    #[test]
    fn only_the_time_between_outages_counts_as_lateness() {
        let mut outages = Outages::default();
        outages.note_step(0, 72 * HOUR);
        outages.note_step(72 * HOUR, 73 * HOUR);
        outages.note_step(74 * HOUR, 80 * HOUR);

        let horizons = [80, 103, 104, 106, 200].map(|hour| outages.horizon(hour * HOUR) / HOUR);
        assert_eq!(horizons, [-24, -1, 72, 80, 174]);
    }

    #[test]
    fn lines_that_are_only_found_again_are_no_news() {
        assert!(!window(99).contains(NOW - 2 * HOUR));
    }
}
