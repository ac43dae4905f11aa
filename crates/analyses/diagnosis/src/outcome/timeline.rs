//! Indexes the events of an attempt, to tell what came after an event.
//!
//! A *routine* line shows only that a process was at work.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rustc_hash::FxHashMap;

use crate::events::event::{Claim, Event, Kind, Severity};
use crate::reading::times::MAX_CLOCK_SKEW;
use crate::reading::workers::WorkerId;

/// A process that still logs this long after an error has survived it.
pub(crate) const MAX_SHUTDOWN_TIME: Duration = Duration::from_secs(60);
/// The least time in which a script starts again and makes a step.
pub(crate) const MIN_RESTART_TIME: Duration = Duration::from_secs(10);
/// An event is near the end of its process if at most this many routine lines follow it.
pub(crate) const MAX_SHUTDOWN_LINES: usize = 40;

/// Whether the last lines of a log are its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Liveness {
    /// The lines are recent and were read as they were written, so more may be on their way.
    Live,
    /// No more lines are expected.
    Final,
}

/// The events of an attempt, indexed by worker and by source.
#[derive(Default)]
pub(crate) struct Timeline<'a> {
    pub(crate) events: &'a [Event<'a>],
    /// The events of each worker in any source.
    pub(crate) workers: BTreeMap<&'a WorkerId, Trail<'a>>,
    /// The events of each source. The order of events is known only within a source.
    pub(crate) sources: BTreeMap<usize, Trail<'a>>,
    processes: BTreeMap<Process<'a>, Trail<'a>>,
    /// See [`Self::other_sources`].
    liveliest_sources: BTreeSet<usize>,
    last_progress: Option<&'a Event<'a>>,
}

/// One worker within one source and one container. The lines of a sidecar do not show that it lives.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Process<'a> {
    source: usize,
    worker: &'a WorkerId,
    container: u64,
}

impl<'a> Process<'a> {
    fn new(event: &'a Event<'a>) -> Self {
        Self { source: event.source, worker: &event.worker, container: event.line.container }
    }
}

/// The signs of life of one worker, one source, or one process.
#[derive(Default)]
pub(crate) struct Trail<'a> {
    /// The routine lines, including those in `progress`.
    pub(crate) routine: Vec<&'a Event<'a>>,
    /// The lines with a step, a loss or a progress bar.
    pub(crate) progress: Vec<&'a Event<'a>>,
    /// The latest progress line after which its loop advanced: for `step 7`, `step 8`, this is `step 7`. It takes two
    /// lines to prove work, because a single line may have been buffered, or may only mention a step.
    advanced: Option<&'a Event<'a>>,
    /// Like `advanced`, but only for training loops.
    pub(crate) trained: Option<&'a Event<'a>>,
    /// The latest completion of each strength.
    claims: BTreeMap<Claim, &'a Event<'a>>,
    pub(crate) has_crashed: bool,
}

impl<'a> Timeline<'a> {
    pub(crate) fn new(events: &'a [Event<'a>]) -> Self {
        let last_progress = events.iter().rfind(|event| event.is_routine() && event.progress.is_some());
        let mut timeline = Self { events, last_progress, ..Self::default() };

        // The latest progress event of each loop.
        let mut loops = FxHashMap::<_, &Event<'_>>::default();
        for event in events {
            let advanced_from = event.progress.as_ref().and_then(|progress| {
                let previous = loops.insert((event.source, &event.worker, progress.label), event)?;
                progress.advances(previous.progress.as_ref()?).then_some(previous)
            });

            timeline.workers.entry(&event.worker).or_default().add(event, advanced_from);
            timeline.sources.entry(event.source).or_default().add(event, advanced_from);
            timeline.processes.entry(Process::new(event)).or_default().add(event, advanced_from);
        }

        timeline.add_liveliest(|trail| trail.shows_work().then_some(0));
        timeline.add_liveliest(|trail| Some(trail.completion(Claim::Sentence)?.index));
        timeline
            .add_liveliest(|trail| if trail.has_real_times() { Some(trail.advanced?.index) } else { None });
        timeline
    }

    /// Adds the two sources with the highest `score`, so that one remains for the events of the other.
    fn add_liveliest(&mut self, score: fn(&Trail<'_>) -> Option<usize>) {
        let scored: BTreeSet<_> =
            self.sources.iter().filter_map(|(source, trail)| Some((score(trail)?, *source))).collect();
        self.liveliest_sources.extend(scored.iter().rev().take(2).map(|(_, source)| source));
    }

    /// Returns the trail of the source of `event`.
    pub(crate) fn source(&self, event: &Event<'_>) -> &Trail<'a> {
        &self.sources[&event.source]
    }

    /// Returns the trail of the process of `event`.
    pub(crate) fn process(&self, event: &'a Event<'a>) -> &Trail<'a> {
        &self.processes[&Process::new(event)]
    }

    /// Returns those of the other sources that best show work, a completion and late progress. With a file for each rank,
    /// asking all of them about each fault would take quadratic time.
    pub(crate) fn other_sources(&self, event: &Event<'_>) -> impl Iterator<Item = &Trail<'a>> {
        self.liveliest_sources
            .iter()
            .filter(|source| **source != event.source)
            .map(|source| &self.sources[source])
    }

    pub(crate) fn faults(&self) -> impl DoubleEndedIterator<Item = &'a Event<'a>> + Clone + use<'a> {
        self.events.iter().filter(|event| event.fault().is_some())
    }

    /// Returns the number of routine lines between `event` and `end`, or the end of its source if `end` is in another.
    pub(crate) fn distance(&self, event: &Event<'_>, end: &Event<'_>) -> usize {
        let routine = &self.source(event).routine;
        let beyond = if end.source == event.source { after(routine, end).len() } else { 0 };
        after(routine, event).len().saturating_sub(beyond)
    }

    pub(crate) fn last_progress(&self) -> Option<&'a Event<'a>> {
        self.last_progress
    }

    /// Returns the last step that `worker` logged.
    pub(crate) fn step(&self, worker: &WorkerId) -> Option<u64> {
        self.workers.get(worker)?.progress.last()?.step()
    }
}

impl<'a> Trail<'a> {
    fn add(&mut self, event: &'a Event<'a>, advanced_from: Option<&'a Event<'a>>) {
        self.has_crashed |= event.is_at_least(Severity::Caught);
        if let Kind::Completion(claim) = event.kind {
            self.claims.insert(claim, event);
        }
        if !event.is_routine() {
            return;
        }

        self.routine.push(event);
        let Some(progress) = &event.progress else { return };
        self.progress.push(event);
        self.advanced = later(self.advanced, advanced_from);
        if progress.is_training() {
            self.trained = later(self.trained, advanced_from);
        }
    }

    /// Returns `false` for a file that was loaded after the run, whose lines all have about the same timestamp.
    pub(crate) fn has_real_times(&self) -> bool {
        let [first, .., last] = self.routine[..] else { return false };
        last.since(first) > MAX_CLOCK_SKEW
    }

    /// Returns `true` if a loop advanced, or if there are more lines than a wrapper script would print.
    pub(crate) fn shows_work(&self) -> bool {
        self.advanced.is_some() || self.routine.len() > MAX_SHUTDOWN_LINES
    }

    /// Returns the latest completion that is at least as strong as `claim`.
    pub(crate) fn completion(&self, claim: Claim) -> Option<&'a Event<'a>> {
        self.claims.range(claim..).map(|(_, event)| *event).max_by_key(|event| event.index)
    }

    pub(crate) fn completes_after(&self, event: &Event<'_>, claim: Claim) -> bool {
        self.completion(claim).is_some_and(|completion| completion.index > event.index)
    }

    pub(crate) fn advances_after(&self, event: &Event<'_>) -> bool {
        self.advanced.is_some_and(|from| from.index > event.index)
    }

    pub(crate) fn trains_after(&self, event: &Event<'_>) -> bool {
        self.trained.is_some_and(|from| from.index > event.index)
    }

    /// Returns `true` if the first step after `event` advances from the last one before it.
    pub(crate) fn counts_on_after(&self, event: &Event<'_>) -> bool {
        let next = self.progress.partition_point(|step| step.index <= event.index);
        let progress = |index: usize| self.progress.get(index)?.progress.as_ref();
        let last = next.checked_sub(1).and_then(progress);
        progress(next).zip(last).is_some_and(|(next, last)| next.advances(last))
    }

    /// Returns `true` if there is progress well after `event`, by the clock.
    pub(crate) fn outlasts(&self, event: &Event<'_>) -> bool {
        self.progress.last().is_some_and(|last| last.since(event) >= MAX_SHUTDOWN_TIME)
    }
}

/// Returns the part of `events` that comes after `event`.
pub(crate) fn after<'e, 'a>(events: &'e [&'a Event<'a>], event: &Event<'_>) -> &'e [&'a Event<'a>] {
    &events[events.partition_point(|other| other.index <= event.index)..]
}

fn later<'a>(a: Option<&'a Event<'a>>, b: Option<&'a Event<'a>>) -> Option<&'a Event<'a>> {
    std::cmp::max_by_key(a, b, |event| event.map(|event| event.index))
}
