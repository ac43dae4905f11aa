//! The *ledger* of a subscription decides what is news. It does no I/O, and holds hashes, times and counts, but no log text.
//!
//! Entries may be shown to it any number of times. Its modules have one job each: `kinds` of lines, events of `runs`, and the `summary` of late entries.

mod digest;
mod kinds;
mod legacy;
mod runs;
mod schedule;
mod summary;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_model::{TimeRange, Timestamp};
use skald_monitor::{Backlog, Backlogs, Changes, Cursor, Novelty};

use self::kinds::Kind;
use self::legacy::LegacyRun;
use self::runs::Runs;
use self::schedule::Schedule;
use self::summary::Summary;
use crate::occurrence::hash_stream;
use crate::reference::{News, Reference};

const DIGEST_PERIOD: Duration = Duration::from_mins(15);
/// Stands for all streams in [`Ledger::earlier_starts`].
const ANY_STREAM: u64 = 0;
/// The kinds, schedules, causes of runs and streams that are remembered.
pub(crate) const CAPACITY: usize = 5000;
/// The memory for each of them, with the copies that a save makes.
const ITEM_BYTES: usize = 768;

/// What a subscription has read and told.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ledger {
    /// Entries are new from this timestamp on.
    since: Timestamp,
    /// When the subscription began. What arrives from then on is new at any timestamp.
    opened_at: Timestamp,
    /// Replaces `since` for the streams that have received older lines after `opened_at`. A range of time also has the lines of other
    /// streams, which were there before.
    earlier_starts: BTreeMap<u64, Timestamp>,
    pub(crate) cursor: Cursor,
    /// Where the entries are that arrived before the cursor, and are yet to be read.
    #[serde(flatten)]
    pub(crate) backlogs: Backlogs,
    #[serde(skip_serializing_if = "Option::is_none")]
    summary: Option<Summary>,
    kinds: BTreeMap<u64, Kind>,
    #[serde(rename = "told")]
    runs: Runs,
    #[serde(rename = "runs", skip_serializing_if = "BTreeMap::is_empty")]
    legacy_runs: BTreeMap<u64, LegacyRun>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    schedules: BTreeMap<u64, Schedule>,
    /// When each service will have its whole allowance of new kinds again.
    #[serde(skip)]
    bursts: BTreeMap<u64, Timestamp>,
    digest_at: Option<Timestamp>,
    /// The last line of the kinds that were forgotten for lack of room.
    forgotten_until: Timestamp,
}

impl Ledger {
    /// Starts a ledger at `opened_at`, for which entries are new from the timestamp `since` on.
    pub fn new(since: Timestamp, opened_at: Timestamp) -> Self {
        Self { since, opened_at, cursor: Cursor::new(since), ..Self::default() }
    }

    /// Adds the arrivals to the backlogs, and advances the cursor. Events say themselves whether they are new.
    pub(crate) fn add_changes(&mut self, changes: Changes, is_for_events: bool) {
        if Novelty::new(false, self.since, self.cursor.time) != Novelty::News
            && self.backlogs.ranges().next().is_none()
        {
            self.earlier_starts.clear();
        }
        for late in
            changes.late.iter().filter(|late| late.received >= self.opened_at && late.oldest < self.since)
        {
            let has_room = self.earlier_starts.len() < CAPACITY;
            let stream =
                if has_room { late.labels.as_ref().map_or(ANY_STREAM, hash_stream) } else { ANY_STREAM };
            let start = self.earlier_starts.entry(stream).or_insert(late.oldest);
            *start = late.oldest.min(*start);
        }

        for arrival in changes.arrivals {
            self.backlogs.add(arrival);
        }
        *self.backlogs.get_mut(Novelty::History) = Backlog::default();
        if !is_for_events {
            let start = self.earlier_starts.values().copied().fold(self.since, Timestamp::min);
            for novelty in Novelty::BY_URGENCY {
                self.backlogs.get_mut(novelty).remove(TimeRange::new(Timestamp::MIN, start));
            }
        }
        self.cursor = changes.cursor;
    }

    /// Returns the repeats, if they are due.
    pub(crate) fn take_digest(&mut self, now: Timestamp) -> Vec<Reference> {
        let mut due = self.take_repeats_of_runs(now);
        due.extend(self.take_repeats_of_kinds(now));
        due
    }

    /// Forgets the oldest items beyond the capacity, and returns the repeats that they held.
    pub(crate) fn shrink(&mut self) -> Vec<Reference> {
        let mut repeats = self.shrink_runs();
        repeats.extend(self.shrink_kinds());
        repeats
    }

    /// Takes back a notification whose entry is gone. What remains of its kind or run is read again, and is then news.
    pub fn withdraw(&mut self, reference: &Reference, now: Timestamp) {
        let range = TimeRange::inclusive(reference.first, now.max(reference.last));
        let needed = match reference.news {
            News::Late { .. } => return,
            News::Run(news) => self.withdraw_event(reference, news, range),
            News::NewKind { .. } | News::Repeats | News::Burst => self.withdraw_kind(reference.kind, range),
        };
        self.backlogs.get_mut(Novelty::News).add(needed);
    }

    /// Returns its size, with the copies that a save makes.
    pub fn memory_bytes(&self) -> usize {
        let causes: usize = self.schedules.values().map(Schedule::cause_count).sum();
        let items = self.kinds.len()
            + self.legacy_runs.len()
            + self.earlier_starts.len()
            + self.schedules.len()
            + causes;
        ITEM_BYTES * items + self.runs.memory_bytes()
    }
}

/// Removes and returns the oldest `items` beyond `capacity`, with their keys.
fn remove_oldest<T>(
    items: &mut BTreeMap<u64, T>,
    capacity: usize,
    time: impl Fn(&T) -> Timestamp,
) -> Vec<(u64, T)> {
    let excess = items.len().saturating_sub(capacity);
    if excess == 0 {
        return Vec::new();
    }

    let mut keys: Vec<_> = items.iter().map(|(key, item)| (time(item), *key)).collect();
    keys.sort_unstable();
    keys[..excess].iter().filter_map(|(_, key)| items.remove_entry(key)).collect()
}
