//! Remembers when the ends of runs were announced, so that rules do not fire again if a delete request erases those events.

use std::collections::BTreeMap;

use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use skald_runs::events::{EventKind, RunEvent};
use skald_runs::watch::RunKey;
use skald_runtime::memory::{MemoryBudget, Reservation};

use crate::lifecycle::{MAX_NEWS_AGE, Phase, State};

const MAX_RUNS: usize = 10_000;

/// The ends of runs that are still news. One that is forgotten, in a restart or for lack of memory, may be announced twice.
#[derive(Default)]
pub(crate) struct Announced(BTreeMap<RunKey, End>);

struct End {
    phase: Phase,
    time: Timestamp,
    _memory: Reservation,
}

impl Announced {
    /// Notes an event that was written.
    pub(crate) fn add(&mut self, event: &RunEvent, budget: &MemoryBudget) {
        if event.kind == EventKind::Revised {
            return;
        }

        let key = &event.locator.key;
        self.0.remove(key);

        let bytes = size_of::<(RunKey, End)>() + key.by.len() + key.run.len();
        if event.kind == EventKind::Ended
            && self.0.len() < MAX_RUNS
            && let Some(memory) = budget.try_reserve(bytes)
        {
            let end = End { phase: State::from_event(event).phase, time: event.time, _memory: memory };
            self.0.insert(key.clone(), end);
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

#[cfg(test)]
mod tests {
    use skald_diagnosis::Run;
    use skald_runs::watch::Locator;

    use super::*;

    fn end(run: &str, time: Timestamp) -> RunEvent {
        let key = RunKey { by: "job_id".to_owned(), run: run.to_owned() };
        RunEvent {
            time,
            kind: EventKind::Ended,
            locator: Locator { key, ..Locator::default() },
            run: Run::default(),
        }
    }

    fn remembered(announced: &Announced, event: &RunEvent) -> Option<Timestamp> {
        announced.erased_end(&event.locator.key, State::from_event(event).phase, None)
    }

    #[test]
    fn an_end_that_rules_may_not_have_seen_is_news_again() {
        let budget = MemoryBudget::new(1 << 20);
        let events = [end("7", 10), end("8", 20)];
        let mut announced = Announced::default();
        for event in &events {
            announced.add(event, &budget);
        }

        announced.forget_since(20);
        assert_eq!(events.map(|event| remembered(&announced, &event)), [Some(10), None]);
    }

    #[test]
    fn tenants_share_the_budget_until_their_ends_expire() {
        let budget = MemoryBudget::new(1500);
        let event = end(&"7".repeat(1000), 0);
        let mut first = Announced::default();
        let mut second = Announced::default();
        first.add(&event, &budget);
        second.add(&event, &budget);
        assert_eq!(remembered(&second, &event), None);

        first.expire(event.time.plus(MAX_NEWS_AGE));
        second.add(&event, &budget);
        assert_eq!(remembered(&second, &event), Some(0));
    }
}
