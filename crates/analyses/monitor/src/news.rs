//! Decides whether an arrival is news, and keeps the times that are yet to be read apart by that. It does no I/O.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_model::time::TimestampExt as _;
use skald_model::{TimeRange, Timestamp};

use crate::Backlog;

/// Entries that arrive later than this are doubtful. It covers a day's outage of an agent, or any time zone.
pub(crate) const MAX_LATENESS: Duration = Duration::from_hours(26);

/// What people hear of an entry that has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Novelty {
    /// Nothing, because its sender states that it is an old log.
    History,
    /// One message summarizes all such entries. They may be old files, or the backlog of an agent that was cut off for days.
    Doubtful,
    /// They are told of it.
    News,
}

/// The timestamps of entries that have arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// Covers the new entries, and may have old ones too.
    pub times: TimeRange,
    /// The earliest time at which they may have arrived.
    pub received: Timestamp,
    /// How they were sent.
    pub source: Source,
}

/// How the entries of an [`Arrival`] were sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// In an ordinary push.
    Push,
    /// In a push whose sender states that it has old logs.
    Import,
}

/// The times that are yet to be read, by their [`Novelty`].
///
/// # Example
/// ```
/// use skald_model::TimeRange;
/// use skald_model::time::DAY;
/// use skald_monitor::{Arrival, Backlogs, Novelty, Source};
///
/// let mut backlogs = Backlogs::default();
/// backlogs.add(Arrival { times: TimeRange::new(DAY, 2 * DAY), received: 9 * DAY, source: Source::Push });
/// assert_eq!(backlogs.get(Novelty::Doubtful).first(), Some(TimeRange::new(DAY, 2 * DAY)));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backlogs {
    #[serde(rename = "backlog")]
    news: Backlog,
    doubtful: Backlog,
    history: Backlog,
}

impl Novelty {
    /// The order in which entries are read.
    pub const BY_URGENCY: [Self; 3] = [Self::News, Self::Doubtful, Self::History];

    /// Judges an entry with the `timestamp`, which was `received` at that time. `is_history` is what its sender states.
    pub fn new(is_history: bool, timestamp: Timestamp, received: Timestamp) -> Self {
        if is_history {
            Self::History
        } else if received.since(timestamp) > MAX_LATENESS {
            Self::Doubtful
        } else {
            Self::News
        }
    }
}

impl Backlogs {
    /// Adds each time of `arrival` to the backlog of its novelty.
    pub fn add(&mut self, arrival: Arrival) {
        let Arrival { times, received, source } = arrival;
        let horizon = received.minus(MAX_LATENESS);
        for side in [TimeRange::new(Timestamp::MIN, horizon), TimeRange::new(horizon, Timestamp::MAX)] {
            let part = times.intersect(&side);
            self.get_mut(Novelty::new(source == Source::Import, part.start, received)).add(part);
        }
    }

    /// Returns the backlog of one `novelty`.
    pub fn get(&self, novelty: Novelty) -> &Backlog {
        match novelty {
            Novelty::News => &self.news,
            Novelty::Doubtful => &self.doubtful,
            Novelty::History => &self.history,
        }
    }

    /// See [`Self::get`].
    pub fn get_mut(&mut self, novelty: Novelty) -> &mut Backlog {
        match novelty {
            Novelty::News => &mut self.news,
            Novelty::Doubtful => &mut self.doubtful,
            Novelty::History => &mut self.history,
        }
    }

    /// Adds all that is yet to be read in `other`.
    pub(crate) fn merge(&mut self, other: &Self) {
        for novelty in Novelty::BY_URGENCY {
            for range in other.get(novelty).ranges() {
                self.get_mut(novelty).add(range);
            }
        }
    }

    /// Returns the ranges of all three.
    pub fn ranges(&self) -> impl Iterator<Item = TimeRange> {
        Novelty::BY_URGENCY.into_iter().flat_map(|novelty| self.get(novelty).ranges())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skald_model::time::{DAY, MINUTE};

    use super::*;

    const HOUR: i64 = 60 * MINUTE;
    const NOW: Timestamp = 1000 * DAY;

    #[test]
    fn only_the_sender_makes_an_entry_history() {
        let novelties = [-50, 0, 26, 27, 9000].map(|hours| Novelty::new(false, NOW - hours * HOUR, NOW));
        assert_eq!(
            novelties,
            [Novelty::News, Novelty::News, Novelty::News, Novelty::Doubtful, Novelty::Doubtful]
        );
        assert_eq!(Novelty::new(true, NOW, NOW), Novelty::History);
    }

    proptest! {
        #[test]
        fn each_time_is_in_the_backlog_of_its_novelty(start in -99..99i64, hours in 1..99i64, is_history: bool) {
            let times = TimeRange::new(NOW + start * HOUR, NOW + (start + hours) * HOUR);
            let mut backlogs = Backlogs::default();
            backlogs.add(Arrival { times, received: NOW, source: if is_history { Source::Import } else { Source::Push } });

            for time in (times.start..times.end).step_by(HOUR as usize) {
                let backlog = backlogs.get(Novelty::new(is_history, time, NOW));
                prop_assert!(backlog.ranges().any(|range| range.contains(time)));
            }
        }
    }
}
