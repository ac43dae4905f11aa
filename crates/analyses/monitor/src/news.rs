//! Tells *news*, of which subscribers hear, from an *import* of old logs. It does no I/O.
//!
//! Lines are an import if they arrive over [`MAX_LATENESS`] late, or ended over [`MAX_NEWS_AGE`] before monitoring began. Lines
//! that arrive at the pace at which they were written are always news; the [tracker](crate::tracker) notices those.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_model::time::TimestampExt as _;
use skald_model::{TimeRange, Timestamp};

/// Lines that arrive later than this are an import. It covers a day's outage of an agent, or any time zone.
pub const MAX_LATENESS: Duration = Duration::from_hours(26);
/// Lines that are younger than this are news even if nothing is known of their arrival.
pub(crate) const MAX_NEWS_AGE: Duration = Duration::from_hours(1);

/// The timestamps that count as news in one tenant.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NewsWindow {
    /// The oldest timestamp with which an arrival is news.
    horizon: Timestamp,
    /// The same for the backlog. That also has old runs whose events were erased, so only arrivals move this back.
    news_since: Timestamp,
}

impl NewsWindow {
    /// Returns the window of a tenant that is monitored from `start` on.
    pub(crate) fn new(start: Timestamp) -> Self {
        let horizon = start.minus(MAX_NEWS_AGE);
        Self { horizon, news_since: horizon }
    }

    /// Notes that all lines that were received by `cursor` have been found.
    pub(crate) fn advance(&mut self, cursor: Timestamp) {
        self.horizon = self.horizon.max(cursor.minus(MAX_LATENESS));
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
    fn lines_that_are_only_found_again_are_no_news() {
        assert!(!window(99).contains(NOW - 2 * HOUR));
    }
}
