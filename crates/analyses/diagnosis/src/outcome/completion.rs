//! Decides from the wording of a run without a failure whether it did all its work.
//!
//! There are three signs of completion:
//!
//! 1. A worker announces it, as in `Training completed`.
//! 2. The *counter* of the main loop reaches its total, as in `epoch 10/10`, or the one of the run's [`plan`].
//! 3. A log ends with *closing words* such as `Total time`, a single word such as `done`, a full progress bar, a result
//!    that it has not logged before, or an [`epilogue`].
//!
//! The weaker a [`Claim`] of completion is, the fewer lines may follow it. The rules are also stricter while the log
//! is still live. A [`Trail`] holds the routine lines and the progress of one worker or one source (log file).

mod epilogue;
pub(crate) mod plan;

use std::collections::{BTreeMap, BTreeSet};

use skald_records::progress_bar::has_full_bar;

use crate::events::event::{Claim, Event, Kind, signature};
use crate::events::messages::{Meaning, Meanings};
use crate::events::progress::{Counter, Progress, Unit};
use crate::outcome::timeline::{Liveness, Timeline, Trail, after};
use crate::reading::evidence::Evidence;
use crate::reading::times::MAX_CLOCK_SKEW;
use crate::reading::workers::WorkerId;

/// The number of lines, such as results, that may follow closing words or a full bar.
const MAX_EPILOGUE_LINES: usize = 12;
/// The number of lines that may follow a single word, or closing words if the main loop did not reach its end.
const MAX_LAST_LINES: usize = 4;
/// The first result of a run that evaluates after each epoch comes by this epoch.
const MAX_FIRST_EPOCH: u64 = 2;
/// A counter up to this number may count the stages of a script.
const MAX_STAGES: u64 = 9;

/// Returns `true` if the run shows any of the three signs of completion.
pub(crate) fn is_complete(timeline: &Timeline<'_>, evidence: &Evidence, liveness: Liveness) -> bool {
    let counter = outermost_counter(timeline);
    timeline.workers.values().any(|trail| announces_completion(timeline, trail))
        || counter.is_some_and(|counter| reached_last_step(timeline, counter, liveness))
        || timeline.sources.values().any(|trail| has_an_ending(timeline, trail, counter, liveness))
        // While the log is live, the last epoch may have just begun.
        || (liveness == Liveness::Final && fulfills_plan(timeline, evidence))
}

/// Returns `true` if the outermost loop has reached the total in the run's settings.
fn fulfills_plan(timeline: &Timeline<'_>, evidence: &Evidence) -> bool {
    let Some(last) = counters(timeline).max_by_key(|counter| counter.unit) else { return false };
    let planned = Counter { total: plan::planned_total(evidence, last.unit), ..last };
    last.total.is_none()
        && last.position > MAX_FIRST_EPOCH
        && reached_last_step(timeline, planned, Liveness::Final)
}

fn reached_last_step(timeline: &Timeline<'_>, counter: Counter, liveness: Liveness) -> bool {
    if counter.unit < Unit::Step || counts_stages(timeline, counter) || is_in_inner_loop(timeline, liveness) {
        return false;
    }
    // A fold is announced before its epochs.
    if counter.unit == Unit::Repetition && ends_in_unbounded_loop(timeline) {
        return false;
    }
    if counter.total == Some(counter.position) {
        return true;
    }

    let is_one_short = counter.total == counter.position.checked_add(1);
    liveness == Liveness::Final && is_one_short && starts_at_zero(timeline, counter)
}

/// Returns `true` if `counter` numbers the stages of a script, as in `Step 3/3: upload results`. A stage is announced
/// before its work, so reaching the last one proves nothing.
fn counts_stages(timeline: &Timeline<'_>, counter: Counter) -> bool {
    let ends_in_prose = timeline
        .last_progress()
        .is_some_and(|last| last.text.ends_with(|c: char| c.is_alphabetic() || c == '.'));
    counter.position <= MAX_STAGES
        && ends_in_prose
        && !all_progress(timeline).any(|progress| progress.has_loss)
}

/// Returns `true` if a source ends as that of a finished program does. `counter` is that of the main loop.
fn has_an_ending(
    timeline: &Timeline<'_>,
    trail: &Trail<'_>,
    counter: Option<Counter>,
    liveness: Liveness,
) -> bool {
    let is_unfinished = counter.is_some_and(Counter::is_far_from_total);
    match liveness {
        Liveness::Live if is_unfinished => false,
        // While more lines may arrive, no line may follow the closing words.
        Liveness::Live => has_unique_closing_words(timeline, trail, 0),
        Liveness::Final if is_unfinished => has_unique_closing_words(timeline, trail, MAX_LAST_LINES),
        Liveness::Final => {
            has_closing_words(timeline, trail, Claim::Closing, MAX_EPILOGUE_LINES)
                || has_closing_words(timeline, trail, Claim::Word, MAX_LAST_LINES)
                || (counter.is_none_or(|counter| counter.total.is_some()) && ends_with_full_bar(trail))
                || ends_with_new_result(timeline, trail)
                || ends_with_epilogue(timeline, trail)
        }
    }
}

/// Returns `true` if a worker logged its completion, and training did not go on afterward.
fn announces_completion<'a>(timeline: &Timeline<'a>, trail: &Trail<'a>) -> bool {
    let Some(done) = trail.completion(Claim::Sentence) else { return false };
    let scope = if done.worker.rank.is_some() { timeline.process(done) } else { timeline.source(done) };
    let last = after(&scope.progress, done).last().and_then(|event| event.progress.as_ref());
    let has_begun_more = last.is_some_and(|progress| progress.is_training() && progress.is_short_of_total());

    !scope.trains_after(done) && !has_begun_more && overtakers(timeline, trail).is_empty()
}

/// Returns `true` if `worker` has completed its own work, even if others have more to do. If workers announce a
/// completion and then continue to train, the announcement only marked the end of a stage.
pub(crate) fn has_completed(timeline: &Timeline<'_>, worker: &WorkerId) -> bool {
    let Some(trail) = timeline.workers.get(worker) else { return false };
    trail.completion(Claim::Sentence).is_some()
        && !overtakers(timeline, trail).iter().any(|other| resumes(trail) || resumes(other))
}

fn resumes(trail: &Trail<'_>) -> bool {
    trail.completion(Claim::Sentence).is_some_and(|done| trail.trains_after(done))
}

/// Returns the workers that kept training, and reached a later step, after the worker of `trail` had completed.
fn overtakers<'t, 'a>(timeline: &'t Timeline<'a>, trail: &Trail<'_>) -> Vec<&'t Trail<'a>> {
    let Some(done) = trail.completion(Claim::Sentence) else { return Vec::new() };
    let Some(own_last) = trail.progress.last() else { return Vec::new() };

    let mut overtakers = Vec::new();
    for other in timeline.workers.values() {
        if let Some(last) = other.progress.last()
            && other.trains_after(done)
            && last.since(done) > MAX_CLOCK_SKEW
            && last.step() > own_last.step()
        {
            overtakers.push(other);
        }
    }
    overtakers
}

/// Identifies a loop. Outer loops sort last.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LoopKey {
    has_total: bool,
    unit: Unit,
    /// The total of a progress bar. The bar with the largest total is taken for the main loop.
    bar_length: Option<u64>,
}

impl LoopKey {
    const UNBOUNDED_EPOCHS: Self = Self { has_total: false, unit: Unit::Epoch, bar_length: None };

    fn new(counter: Counter) -> Self {
        let bar_length = if counter.unit == Unit::Item { counter.total } else { None };
        Self { has_total: counter.total.is_some(), unit: counter.unit, bar_length }
    }
}

/// Returns the latest state of the loop that contains all others.
fn outermost_counter(timeline: &Timeline<'_>) -> Option<Counter> {
    let mut latest = BTreeMap::<_, Counter>::new();
    let mut restarted = BTreeSet::new();
    for counter in counters(timeline) {
        let previous = latest.insert(LoopKey::new(counter), counter);
        // A counter that falls below half of its previous position has started over.
        if previous.is_some_and(|previous| previous.position / 2 > counter.position) {
            restarted.insert((counter.unit, counter.total));
        }
    }

    // If steps or a bar restart in each epoch, their total is not that of the run.
    let outermost = *latest.values().next_back()?;
    let is_per_epoch = outermost.unit == Unit::Batch
        || (outermost.unit == Unit::Item && is_titled_with_epoch(timeline, outermost))
        || (outermost.unit < Unit::Epoch && restarted.contains(&(outermost.unit, outermost.total)));
    match latest.get(&LoopKey::UNBOUNDED_EPOCHS) {
        Some(epoch) if is_per_epoch => Some(*epoch),
        _ => Some(outermost),
    }
}

/// Returns `true` for a `bar` such as `Epoch 3: 100%|████| 50/50`.
fn is_titled_with_epoch(timeline: &Timeline<'_>, bar: Counter) -> bool {
    timeline
        .events
        .iter()
        .filter(|event| event.text.starts_with("Epoch "))
        .any(|event| event.progress.as_ref().is_some_and(|progress| progress.counters.contains(&bar)))
}

fn counters(timeline: &Timeline<'_>) -> impl Iterator<Item = Counter> {
    all_progress(timeline).flat_map(|progress| {
        progress
            .counters
            .iter()
            .copied()
            .filter(|counter| !progress.is_evaluation || counter.unit >= Unit::Epoch)
    })
}

fn all_progress<'a>(timeline: &Timeline<'a>) -> impl Iterator<Item = &'a Progress> {
    timeline.events.iter().filter_map(|event| event.progress.as_ref())
}

/// Returns `true` if the loop probably counts from 0, so that its last position is one less than its total.
fn starts_at_zero(timeline: &Timeline<'_>, counter: Counter) -> bool {
    // The start of a long loop may not have been read, and it is unlikely to break off just before its end.
    const LONG_LOOP: u64 = 99;
    let is_first = |other: Counter| {
        other.unit == counter.unit
            && other.position == 0
            && (other.total.is_none() || other.total == counter.total)
    };
    counter.position >= LONG_LOOP || (counter.position > 0 && counters(timeline).any(is_first))
}

/// Returns `true` if the log ends within the last epoch.
fn is_in_inner_loop(timeline: &Timeline<'_>, liveness: Liveness) -> bool {
    let is_live = liveness == Liveness::Live;
    last_lines(timeline).any(|progress| {
        progress.counters.iter().copied().any(Counter::is_far_from_total)
            || (is_live && progress.is_short_of_total())
    })
}

fn ends_in_unbounded_loop(timeline: &Timeline<'_>) -> bool {
    last_lines(timeline).any(|progress| {
        !progress.counters.is_empty() && progress.counters.iter().all(|counter| counter.total.is_none())
    })
}

/// Returns the progress in the last line of each source.
fn last_lines<'a>(timeline: &Timeline<'a>) -> impl Iterator<Item = &'a Progress> {
    timeline.sources.values().filter_map(|trail| trail.routine.last()?.progress.as_ref())
}

fn has_unique_closing_words(timeline: &Timeline<'_>, trail: &Trail<'_>, max_later_lines: usize) -> bool {
    let is_unique = trail.completion(Claim::Closing).is_some_and(|words| !recurs(timeline, words));
    is_unique && has_closing_words(timeline, trail, Claim::Closing, max_later_lines)
}

/// Returns `true` if `trail` ends with a completion at least as strong as `claim`, followed by at most
/// `max_later_lines` lines that begin no new work.
fn has_closing_words(
    timeline: &Timeline<'_>,
    trail: &Trail<'_>,
    claim: Claim,
    max_later_lines: usize,
) -> bool {
    let Some(words) = trail.completion(claim) else { return false };
    let mut later = after(&trail.routine, words).to_vec();
    later.retain(|line| !line.is_warning());

    // Words at the very end count even if they occurred before, because a script may run a program several times.
    // A numbered word, as in `shard 3 done`, may end just one item, so it must pass the checks below.
    let is_numbered = claim == Claim::Word && words.text.contains(|c: char| c.is_ascii_digit());
    let announces_result = words.text.ends_with(':');
    let is_the_end = later.is_empty() || (announces_result && later.len() == 1);
    if is_the_end && !is_numbered {
        return true;
    }

    later.len() <= max_later_lines
        && !begins_more_work(&later, claim)
        && !trail.advances_after(words)
        && !recurs(timeline, words)
}

/// Returns `true` if the `lines` after a `claim` show that the program was not done.
fn begins_more_work(lines: &[&Event<'_>], claim: Claim) -> bool {
    let has_open_loop = lines
        .iter()
        .filter_map(|line| line.progress.as_ref())
        .any(|progress| progress.is_short_of_total() || (claim == Claim::Word && progress.is_training()));
    if has_open_loop {
        return true;
    }

    let Some(last) = lines.last() else { return false };
    last.kind == Kind::Complaint || Meanings::for_row(&last.text).has(Meaning::Begins)
}

/// Returns `true` if the program went on after such `words` before, so that they may end just one iteration.
fn recurs(timeline: &Timeline<'_>, words: &Event<'_>) -> bool {
    // The columns of a table vary in width.
    let unpadded =
        |event: &Event<'_>| signature(&event.text.split_whitespace().collect::<Vec<_>>().join(" "));
    let wording = unpadded(words);
    let earlier = timeline.events.iter().filter(|event| event.kind == words.kind && words.follows(event));
    let repetitions = earlier
        .filter(|event| timeline.distance(event, words) > MAX_LAST_LINES)
        .filter(|event| unpadded(event) == wording)
        .count();
    repetitions > 1
}

/// Returns `true` if the log ends with a result such as `Test accuracy: 0.93`. One that was logged before, or that follows one of the
/// first epochs, may end just an epoch.
fn ends_with_new_result(timeline: &Timeline<'_>, trail: &Trail<'_>) -> bool {
    let mut last_lines = trail.routine.iter().rev().filter(|line| !line.is_warning()).take(MAX_LAST_LINES);
    let Some(result) = last_lines.find(|line| Meanings::details(&line.text).has(Meaning::Result)) else {
        return false;
    };

    let later = after(&trail.routine, result);
    let wording = signature(&result.text);
    let is_new =
        !timeline.events.iter().any(|event| result.follows(event) && signature(&event.text) == wording);

    is_new
        && is_past_first_epochs(timeline)
        && !trail.advances_after(result)
        && !begins_more_work(later, Claim::Word)
}

fn ends_with_epilogue(timeline: &Timeline<'_>, trail: &Trail<'_>) -> bool {
    let lines = epilogue::find(trail);
    lines.iter().any(|line| Meanings::details(&line.text).has(Meaning::Figure))
        && lines.iter().all(|line| line.kind != Kind::Complaint)
        && is_past_first_epochs(timeline)
        && !begins_more_work(&lines, Claim::Closing)
}

fn is_past_first_epochs(timeline: &Timeline<'_>) -> bool {
    let epochs = counters(timeline).filter(|counter| counter.unit == Unit::Epoch);
    epochs.map(|counter| counter.position).max().is_none_or(|last| last > MAX_FIRST_EPOCH)
}

fn ends_with_full_bar(trail: &Trail<'_>) -> bool {
    trail.progress.last().is_some_and(|bar| {
        has_full_bar(bar.text.as_bytes()) && after(&trail.routine, bar).len() <= MAX_EPILOGUE_LINES
    })
}
