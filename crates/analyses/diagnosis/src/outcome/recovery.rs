//! Decides which faults a run survived.
//!
//! A *fault* is an error line, an exception or an exit. Each falls into one of these classes:
//!
//! ```text
//! overtaken    The work went on after the fault, so it did not cause a later failure.
//! standing     All other faults.
//!   excused    The fault does not prove a failure, but may be the cause if other evidence proves one.
//!   decisive   The fault shows that the run failed.
//! ```
//!
//! The rules look at what follows a fault in its source, and in its *process*, which is the lines of the same
//! worker in that source.

use std::collections::BTreeSet;
use std::time::Duration;

use skald_model::time::SECOND;

use crate::events::event::{Claim, Event, Role, Severity, signature};
use crate::events::messages::{Meaning, Meanings};
use crate::events::platform;
use crate::events::progress::Progress;
use crate::outcome::timeline::{Liveness, MAX_SHUTDOWN_LINES, MAX_SHUTDOWN_TIME, Timeline, Trail, after};
use crate::reading::known::Category;

/// The number of lines that a program or its wrapper script may add after its last error.
pub(crate) const MAX_LAST_WORDS: usize = 2;

/// The faults of an attempt, each list in order.
pub(crate) struct Faults<'a> {
    pub(crate) overtaken: Vec<&'a Event<'a>>,
    /// The faults that are not overtaken.
    pub(crate) standing: Vec<&'a Event<'a>>,
    /// The standing faults that are not excused.
    pub(crate) decisive: Vec<&'a Event<'a>>,
}

impl<'a> Faults<'a> {
    pub(crate) fn new(timeline: &Timeline<'a>, liveness: Liveness) -> Self {
        let (mut overtaken, mut standing): (Vec<_>, Vec<_>) =
            timeline.faults().partition(|fault| is_overtaken(timeline, fault));

        // Often only one worker logs progress. If training went on after the very last fault, the workers that log no
        // progress must have survived their faults too.
        if standing.last().is_some_and(|last| timeline.source(last).trains_after(last)) {
            overtaken.extend(standing.extract_if(.., |fault| {
                timeline.process(fault).progress.is_empty() && timeline.source(fault).trains_after(fault)
            }));
            overtaken.sort_by_key(|fault| fault.index);
        }

        // An error that the run has survived before is not decisive when it occurs again.
        let mut survived: BTreeSet<_> = overtaken.iter().map(|fault| signature(&fault.message())).collect();
        if liveness == Liveness::Final
            && let Some(last) = standing.last().filter(|last| ends_out_of_turn(timeline, last))
        {
            survived.remove(&signature(&last.message()));
        }

        let mut decisive = standing.clone();
        decisive.retain(|fault| {
            let is_habitual =
                !fault.is_at_least(Severity::Fatal) && survived.contains(&signature(&fault.message()));
            !is_habitual && !is_excused(timeline, fault, liveness)
        });
        Self { overtaken, standing, decisive }
    }
}

/// Returns `true` if its process ends with the traceback `last`, where its earlier occurrences give no reason to expect one.
///
/// An exception of each step or epoch also follows the last one. It is *in turn* if the process has survived as many of them in a row,
/// after as many steps, or before the first.
fn ends_out_of_turn<'a>(timeline: &Timeline<'a>, last: &'a Event<'a>) -> bool {
    let own = timeline.process(last);
    let Some(step) = own.progress.last().and_then(|step| step.progress.as_ref()) else { return false };
    let is_traceback = last.is_at_least(Severity::Caught) && last.text.contains('\n');
    if !is_traceback || !after(&own.routine, last).is_empty() || has_reached_total(step) {
        return false;
    }

    let kind = signature(&last.message());
    let steps_before: Vec<_> = timeline
        .faults()
        .filter(|fault| fault.source == last.source && fault.worker == last.worker)
        .filter(|fault| signature(&fault.message()) == kind)
        .map(|fault| own.progress.len() - after(&own.progress, fault).len())
        .collect();

    let mut previous = 0;
    let turns: Vec<_> = steps_before
        .chunk_by(|earlier, later| earlier == later)
        .map(|row| (row[0] - std::mem::replace(&mut previous, row[0]), row.len()))
        .collect();
    turns.split_last().is_some_and(|(&(steps, repeats), earlier)| {
        !earlier
            .iter()
            .any(|&(other_steps, survived)| [0, steps].contains(&other_steps) && survived >= repeats)
    })
}

fn has_reached_total(step: &Progress) -> bool {
    !step.is_short_of_total() && step.counters.iter().any(|counter| counter.total.is_some())
}

pub(crate) fn is_overtaken<'a>(timeline: &Timeline<'a>, fault: &'a Event<'a>) -> bool {
    let own = timeline.process(fault);
    let source = timeline.source(fault);
    // A worker that logs no progress has survived if the others in its log keep training for long.
    let others_keep_training =
        own.progress.is_empty() && source.trains_after(fault) && source.outlasts(fault);
    if fault.is_at_least(Severity::Fatal) {
        // Only training counts here, because after a crash, a script may run other commands that show progress bars.
        return (own.trains_after(fault) && !is_followed_by_flush(timeline, fault))
            || others_keep_training
            || shared_step(timeline, fault).is_some();
    }

    // Another file counts only if its timestamps are real.
    let goes_on_elsewhere = timeline
        .other_sources(fault)
        .any(|other| other.has_real_times() && other.advances_after(fault) && other.outlasts(fault));
    own.advances_after(fault) || others_keep_training || (goes_on_elsewhere && own.progress.is_empty())
}

/// Returns the first step after the `crash` of a rank that logs none, if it is known to be that of a new attempt.
///
/// PyTorch puts the rank only before tracebacks. Steps without one may be those of another rank, unless a worker has ended before them
/// and there is a crash after them, of the same worker or after an exit.
pub(crate) fn shared_step<'a>(timeline: &Timeline<'a>, crash: &'a Event<'a>) -> Option<&'a Event<'a>> {
    let source = timeline.source(crash);
    let step = after(&source.progress, crash).first().filter(|step| step.worker.rank.is_none())?;
    if crash.worker.rank.is_none() || !source.trains_after(crash) {
        return None;
    }

    let ends = timeline.faults().filter(|fault| fault.is_at_least(Severity::Fatal));
    let again = ends.clone().find(|end| end.follows(step) && is_own_crash(end))?;
    let has_ended =
        |end: &Event<'_>| end.worker == again.worker || (end.is_exit() && end.index >= crash.index);
    ends.take_while(|end| end.index < step.index).any(has_ended).then_some(step)
}

/// Returns `true` for a fault that is not known to be the effect of another.
fn is_own_crash(fault: &Event<'_>) -> bool {
    fault.has_role(Role::Specific) || fault.has_role(Role::LostConnection)
}

/// Returns `true` if the steps after `crash` were made before it. They were in the buffer of its process, which wrote them as it
/// exited, or in the pipe of its standard output, which was read after that of its standard error.
fn is_followed_by_flush<'a>(timeline: &Timeline<'a>, crash: &'a Event<'a>) -> bool {
    const BUFFER_BYTES: usize = 8 << 10;
    const FLUSH_TIME: Duration = Duration::from_secs(1);

    let own = timeline.process(crash);
    let later = after(&own.routine, crash);
    let [first, .., last] = *later else { return false };
    // A pipe holds much more than a buffer, but only lines that were stamped as they were written show how soon they followed.
    let is_timed = crash.line.source.file.is_empty() && timeline.sources.contains_key(&platform::SOURCE);
    let bytes: usize = later.iter().map(|line| line.text.len()).sum();
    if crash.is_exit() || last.since(crash) >= FLUSH_TIME || (bytes > BUFFER_BYTES && !is_timed) {
        return false;
    }

    // A flush is the last that a process writes, so its exit may follow, in a line or in a report, but no other crash.
    let mut ends = timeline.faults().filter(|fault| fault.is_at_least(Severity::Fatal));
    let next_end = ends.find(|end| end.follows(last) || end.source == platform::SOURCE);
    let exits = next_end.is_some_and(|end| end.has_role(Role::Exit));
    let goes_on = match own.progress.iter().rfind(|step| step.index < crash.index) {
        Some(step) => first.step() > step.step() || (exits && own.counts_on_after(crash)),
        None => !first.repeats(own.routine[0]),
    };
    goes_on
        && !next_end.is_some_and(|end| end.worker == crash.worker && is_own_crash(end))
        && (exits || (last.progress.is_some() && !own.completes_after(crash, Claim::Word)))
}

/// The more severe `fault` is, the stronger the sign of survival that it takes to excuse it.
fn is_excused<'a>(timeline: &Timeline<'a>, fault: &'a Event<'a>, liveness: Liveness) -> bool {
    if (timeline.process(fault).completes_after(fault, Claim::Framework)
        || is_part_of_orderly_end(timeline, fault))
        && !fault.is_exit()
    {
        return true;
    }
    if fault.is_at_least(Severity::Fatal) {
        return false;
    }
    let may_go_on =
        liveness == Liveness::Live && (!fault.is_at_least(Severity::Caught) || is_handled(timeline, fault));
    if may_go_on || keeps_logging(timeline, fault) {
        return true;
    }

    let is_completed = timeline.source(fault).completes_after(fault, Claim::Sentence)
        || timeline.other_sources(fault).any(|other| other.completion(Claim::Sentence).is_some());
    if fault.is_at_least(Severity::Crash) {
        return is_teardown(timeline, fault) || completes_credibly(timeline, fault);
    }
    if fault.is_at_least(Severity::Caught) {
        return is_completed || is_teardown(timeline, fault);
    }
    is_completed || !is_last_word(timeline, fault)
}

/// Returns `true` for a fault within a shutdown that then completes, and for the loss of a helper between the last step and the results.
fn is_part_of_orderly_end(timeline: &Timeline<'_>, fault: &Event<'_>) -> bool {
    let (earlier, later) =
        timeline.events.split_at(timeline.events.partition_point(|event| event.index <= fault.index));
    let says = |event: &Event<'_>, meaning| Meanings::details(&event.text).has(meaning);
    let mut later = later.iter().take(MAX_SHUTDOWN_LINES);

    let last_step = earlier.iter().rev().take(MAX_SHUTDOWN_LINES).find_map(|event| event.progress.as_ref());
    if last_step.is_some_and(has_reached_total) {
        return says(fault, Meaning::LostHelper)
            && later.any(|event| event.fault().is_none() && says(event, Meaning::Result));
    }
    timeline
        .events
        .iter()
        .rev()
        .take(2 * MAX_LAST_WORDS)
        .any(|event| event.index > fault.index && says(event, Meaning::ShutdownDone))
        && earlier.iter().rev().take(MAX_SHUTDOWN_LINES).any(|event| says(event, Meaning::Shutdown))
}

fn announces_retry(event: &Event<'_>) -> bool {
    Meanings::details(&event.text).has(Meaning::Retry)
}

/// Returns `true` if a line next to the exception `fault` announces a retry, or if its process logs on after it.
fn is_handled<'a>(timeline: &Timeline<'a>, fault: &'a Event<'a>) -> bool {
    let position = timeline.events.partition_point(|event| event.index < fault.index);
    let mut neighbors = timeline.events.iter().skip(position.saturating_sub(1)).take(3);
    let later = after(&timeline.process(fault).routine, fault);
    neighbors
        .any(|event| announces_retry(event) && event.time().abs_diff(fault.time()) < SECOND.unsigned_abs())
        || (!fault.is_at_least(Severity::Crash)
            && later.last().is_some_and(|line| line.since(fault) > MAX_SHUTDOWN_TIME / 4))
}

/// Returns `true` if the process logged on after `fault` for longer than a dying one would, or to the end of its work. The number
/// of lines alone proves nothing, because a dying process may dump its state, and its script may print a long epilogue.
fn keeps_logging<'a>(timeline: &Timeline<'a>, fault: &'a Event<'a>) -> bool {
    let own = timeline.process(fault);
    let later = after(&own.routine, fault);
    let is_late =
        later.iter().nth_back(MAX_LAST_WORDS).is_some_and(|line| line.since(fault) >= MAX_SHUTDOWN_TIME);
    let has_outlived = later.last().is_some_and(|line| line.since(fault) >= 5 * MAX_SHUTDOWN_TIME)
        || (own.completes_after(fault, Claim::Word) && later.len() > MAX_SHUTDOWN_LINES);
    (has_outlived && !fault.is_at_least(Severity::Crash)) || (is_late && timeline.last_progress().is_none())
}

/// Returns `true` for a connection that broke because the run had completed.
fn is_teardown(timeline: &Timeline<'_>, fault: &Event<'_>) -> bool {
    let source = timeline.source(fault);
    let is_after_completion = source
        .completion(Claim::Sentence)
        .is_some_and(|done| fault.follows(done) && !source.advances_after(done));
    is_after_completion && (fault.has_role(Role::Terminated) || fault.category() == Category::Network)
}

/// Returns `true` if a completion follows `fault`, and is not just what a wrapper script prints after any crash.
fn completes_credibly<'a>(timeline: &Timeline<'a>, fault: &'a Event<'a>) -> bool {
    let source = timeline.source(fault);
    let Some(done) = source.completion(Claim::Sentence).filter(|done| done.follows(fault)) else {
        return false;
    };
    if fault.category().is_local() {
        return false;
    }

    // A witness is a rank that never crashed and also completed.
    let has_witness = timeline.process(fault).completes_after(fault, Claim::Sentence)
        && timeline.workers.iter().any(|(worker, trail)| {
            worker.rank.is_some() && !trail.has_crashed && trail.completes_after(fault, Claim::Sentence)
        });
    has_witness || done.text.contains("success") || !after(&source.progress, fault).is_empty()
}

/// Returns `true` if nothing shows that the run did anything after the error line `fault`.
fn is_last_word<'a>(timeline: &Timeline<'a>, fault: &'a Event<'a>) -> bool {
    let own = timeline.process(fault);
    let works_elsewhere = timeline.other_sources(fault).any(Trail::shows_work);

    after(&own.routine, fault).len() <= MAX_LAST_WORDS
        && !announces_retry(fault)
        && after(&own.progress, fault).is_empty()
        && timeline.source(fault).completion(Claim::Sentence).is_none_or(|done| own.advances_after(done))
        && !works_elsewhere
}
