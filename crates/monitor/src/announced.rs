//! Remembers when the ends of runs were announced, so that rules do not fire again if a delete request erases those events.

use std::collections::BTreeMap;

use skald_analysis::runs::events::{EventKind, RunEvent};
use skald_analysis::runs::watch::RunKey;
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;

use crate::lifecycle::{MAX_NEWS_AGE, Phase, State};

const MAX_RUNS: usize = 10_000;

/// The ends of runs that are still news. One that is forgotten, as in a restart, may be announced twice.
#[derive(Default)]
pub(crate) struct Announced(BTreeMap<RunKey, End>);

struct End {
    phase: Phase,
    time: Timestamp,
}

impl Announced {
    /// Notes an event that was written.
    pub(crate) fn add(&mut self, event: &RunEvent) {
        if event.kind == EventKind::Revised {
            return;
        }

        self.0.remove(&event.locator.key);
        if event.kind == EventKind::Ended && self.0.len() < MAX_RUNS {
            let end = End { phase: State::from_event(event).phase, time: event.time };
            self.0.insert(event.locator.key.clone(), end);
        }
    }

    /// Returns the time of the event that ended the run in `phase`, if that was erased. `stored` is the latest one that remains.
    pub(crate) fn erased_end(
        &self,
        key: &RunKey,
        phase: Phase,
        stored: Option<&RunEvent>,
    ) -> Option<Timestamp> {
        let end = self.0.get(key)?;
        let is_erased = stored.is_none_or(|stored| stored.time < end.time);
        (is_erased && end.phase == phase).then_some(end.time)
    }

    /// Forgets the ends from `time` on, because rules may not have seen their events.
    pub(crate) fn forget_since(&mut self, time: Timestamp) {
        self.0.retain(|_, end| end.time < time);
    }

    pub(crate) fn expire(&mut self, now: Timestamp) {
        self.0.retain(|_, end| now.since(end.time) < MAX_NEWS_AGE);
    }
}
