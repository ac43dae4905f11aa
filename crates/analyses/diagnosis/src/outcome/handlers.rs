//! Finds the exceptions that a Python script has caught in its top-level code.
//!
//! A traceback ends at the frame that caught the exception. If that is top-level code, it looks like an uncaught one:
//!
//! ```text
//! ERROR:root:upload failed                    The announcement
//! Traceback (most recent call last):
//!   File "train.py", line 7, in <module>
//! TimeoutError: timed out
//! ```
//!
//! A script that logs an error and then raises it writes the same. Only what follows tells the two apart.

use std::collections::BTreeSet;

use skald_records::pattern::Pattern;

use crate::events::event::{Claim, Event, Kind, Severity, signature};
use crate::events::progress::Progress;
use crate::outcome::recovery::{MAX_LAST_WORDS, is_overtaken};
use crate::outcome::timeline::{MAX_SHUTDOWN_LINES, MIN_RESTART_TIME, Timeline, after};

static LEVEL: Pattern = Pattern::new(r"\b(?:INFO|SUCCESS|WARNING|ERROR|CRITICAL)\b");

/// Marks each announced traceback as caught if the script has gone on after one of its kind.
pub(crate) fn mark_caught(events: &mut [Event<'_>]) {
    for index in find_caught(events) {
        if let Kind::Fault(fault) = &mut events[index].kind {
            fault.severity = Severity::Caught;
        }
    }
}

fn find_caught(events: &[Event<'_>]) -> Vec<usize> {
    let announced: Vec<_> =
        events.iter().filter_map(|fault| Some((announcement(events, fault)?, fault))).collect();
    if announced.is_empty() {
        return Vec::new();
    }

    let timeline = Timeline::new(events);
    let mut seen = BTreeSet::new();
    let mut caught = BTreeSet::new();
    for (error, fault) in &announced {
        let kind = signature(&fault.message());
        // After a single exception, the completion may be that of a `finally` block or of the next program.
        let has_recurred = !seen.insert((fault.source, &fault.worker, kind.clone()));
        if steps_on(&timeline, fault) || (has_recurred && logs_completion(&timeline, error, fault)) {
            caught.insert(kind);
        }
    }

    let faults = announced.iter().map(|(_, fault)| fault);
    faults
        .filter(|fault| caught.contains(&signature(&fault.message())) && !ends_early(&timeline, fault))
        .map(|fault| fault.index)
        .collect()
}

/// Returns `true` if completion is claimed after `fault`, although the steps broke off there, short of their total.
fn ends_early<'a>(timeline: &Timeline<'a>, fault: &'a Event<'a>) -> bool {
    let last_step = timeline.process(fault).progress.last().filter(|step| fault.follows(step));
    let is_short = last_step.and_then(|step| step.progress.as_ref()).is_some_and(Progress::is_short_of_total);
    is_short && timeline.source(fault).completes_after(fault, Claim::Word)
}

/// Returns the error line that precedes `fault`, if that is a traceback that looks uncaught.
///
/// This is not `Announcement::Logged` of the traces, which does not accept an error line such as `❌ upload broke`, and does accept
/// a harmless one such as `skipping validation`.
pub(crate) fn announcement<'a>(events: &'a [Event<'a>], fault: &Event<'_>) -> Option<&'a Event<'a>> {
    if !fault.is_at_least(Severity::Fatal) || fault.is_exit() {
        return None;
    }

    let earlier = &events[..events.partition_point(|event| event.index < fault.index)];
    let mut neighbors = earlier.iter().rev().take(MAX_SHUTDOWN_LINES);
    let previous = neighbors.find(|event| event.source == fault.source && event.worker == fault.worker)?;
    let is_error =
        previous.fault().map_or(previous.line.level.is_error(), |error| error.severity == Severity::Error);
    (is_error || previous.kind == Kind::Complaint).then_some(previous)
}

/// Returns `true` if the process makes its next step after `fault`, with no sign of a restart and no time for one.
fn steps_on<'a>(timeline: &Timeline<'a>, fault: &'a Event<'a>) -> bool {
    let own = timeline.process(fault);
    let Some(next) = after(&own.progress, fault).first() else { return false };

    let is_next_line = after(&own.routine, fault).first().is_some_and(|line| line.index == next.index);
    let shows_restart =
        |event: &Event<'_>| event.is_exit() || matches!(event.kind, Kind::Start | Kind::Verdict(_));
    own.counts_on_after(fault)
        && (is_next_line || next.since(fault) < MIN_RESTART_TIME)
        && !timeline.events[fault.index..next.index].iter().take(MAX_SHUTDOWN_LINES).any(shows_restart)
        && is_overtaken(timeline, fault)
}

/// Returns `true` if the logger that wrote `error` reports completion right after `fault`. A wrapper script also claims
/// completion after a crash, but in a format of its own.
fn logs_completion<'a>(timeline: &Timeline<'a>, error: &Event<'_>, fault: &'a Event<'a>) -> bool {
    let own = timeline.process(fault);
    let Some(done) = own.completion(Claim::Sentence).filter(|done| done.follows(fault)) else { return false };

    // A program that relays output puts its header on all rows, whoever wrote them.
    let is_direct = fault.line.text.lines().any(|row| row.starts_with("Traceback"));
    let lines_between = after(&own.routine, fault).len() - after(&own.routine, done).len();
    is_direct && lines_between <= MAX_LAST_WORDS && layout(error).is_some() && layout(error) == layout(done)
}

/// Returns the header of a line up to the character after its level, without the level and the digits.
fn layout(event: &Event<'_>) -> Option<String> {
    let text = &event.line.text;
    let level = LEVEL.find(text)?;
    let header = text[..level.start].chars().chain(text[level.end..].chars().next());
    Some(header.filter(|character| !character.is_ascii_digit()).collect())
}
