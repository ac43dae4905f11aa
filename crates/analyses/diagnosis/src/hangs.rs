//! Judges the silence of a whole run that its scheduler knows to be alive.
//!
//! How long a run may be silent follows from what it logged last, and from its own earlier *pauses*: the gaps between its lines,
//! such as those of checkpoints and evaluations.

use std::cmp::Reverse;
use std::time::Duration;

use skald_model::time::TimestampExt as _;
use skald_model::{TimeRange, Timestamp};
use skald_records::line_time;
use skald_records::pattern::Pattern;

use crate::event::Event;
use crate::extract::progress::Progress;
use crate::facts::full_time;
use crate::facts::written_time;
use crate::messages::{Meaning, Meanings};
use crate::outcome::Circumstances;
use crate::report::signature;
use crate::timeline::Timeline;
use crate::{Evidence, Finding, FindingKind, Job, has_progress, silence};

/// The shortest silence that is a hang, after a line of a loop.
const WITHIN_LOOP: Duration = Duration::from_mins(8);
/// After the end of an epoch, or any other line between steps. PyTorch's collectives time out by then.
const BETWEEN_STEPS: Duration = Duration::from_mins(30);
/// After a line that announces a checkpoint, an evaluation or a compilation.
const AFTER_ANNOUNCEMENT: Duration = Duration::from_hours(2);
/// For a run that has shown no rhythm.
const WITHOUT_RHYTHM: Duration = Duration::from_hours(4);
/// A hang is also this many times as long as any earlier pause.
const PAUSE_FACTOR: u32 = 3;
/// And this many times as long as the usual time between steps, which a busy file system can multiply.
const STEP_FACTOR: u32 = 10;
/// A process that is killed loses its buffered output, so its log seems to end earlier than it did.
const MIN_SILENCE_BEFORE_STOP: Duration = Duration::from_hours(1);

const MAX_PAUSES: usize = 32;
/// A line belongs to a loop if it occurs [`MIN_REPETITIONS`] times among this many last lines.
const RECENT_LINES: usize = 50;
const MIN_REPETITIONS: usize = 5;
/// Lines that span less time were printed or loaded at once.
const MIN_RHYTHM_TIME: Duration = Duration::from_secs(10);
/// Lines that arrive this soon after the start of their job cannot have had long gaps, even if they arrive at once.
const MAX_YOUNG_AGE: Duration = Duration::from_mins(1);
/// A gap this close to whole hours may be the difference between two time zones.
const ZONE_MARGIN_SECONDS: u64 = 300;

static STOP_TIME: Pattern = Pattern::new(r"CANCELLED AT (\S+)");

/// Returns the longest gaps between sorted `times`, longest first.
pub(crate) fn longest_pauses(times: &[Timestamp]) -> Vec<TimeRange> {
    let mut pauses: Vec<_> = times.windows(2).map(|pair| TimeRange::new(pair[0], pair[1])).collect();
    pauses.retain(|pause| length(*pause) > WITHIN_LOOP / PAUSE_FACTOR);
    pauses.sort_unstable_by_key(|pause| Reverse(length(*pause)));
    pauses.truncate(MAX_PAUSES);
    pauses
}

fn length(pause: TimeRange) -> Duration {
    pause.end.since(pause.start)
}

/// Returns the hang of a job that its scheduler calls running.
pub(crate) fn while_running(timeline: &Timeline<'_>, circumstances: &Circumstances<'_>) -> Option<Finding> {
    let job = circumstances.evidence.job.as_ref()?;
    let alive = job.known_until(circumstances.now);
    let last_write = circumstances.workers.values().map(|stats| stats.extent.last).max()?;
    let last = timeline.events.iter().rfind(|event| event.is_routine())?;

    // Steps without a timestamp have inherited an earlier one, unless they were collected live or their file tells better.
    let has_untimed_steps = untimed_lines(timeline, last).any(|line| line.progress.is_some());
    let has_timed_line = untimed_lines(timeline, last).count() < lines_until(timeline, last).len();
    if has_untimed_steps && has_timed_line && !has_arrival_times(timeline, last) && last_write <= last.time()
    {
        return None;
    }

    // A job that was requeued has been waiting, not hanging.
    if let Some(restart) = job.start().filter(|start| *start > last_write)
        && job.latest().requeues > 0
    {
        let silence = alive.since(restart);
        return (silence > WITHOUT_RHYTHM).then(|| finding(timeline, last, silence));
    }

    let silence = alive.since(last_write);
    (silence > allowed_silence(timeline, circumstances.evidence, last))
        .then(|| finding(timeline, last, silence))
}

/// Returns the hang that lasted until the scheduler's `stop`.
pub(crate) fn before_stop(timeline: &Timeline<'_>, evidence: &Evidence, stop: &Event<'_>) -> Option<Finding> {
    let working = timeline.sources.values().filter(|trail| trail.shows_work());
    let ends = working.filter_map(|trail| trail.routine.iter().rfind(|line| !line.follows(stop)));
    // The pauses of a job that was followed include those in which its output was buffered.
    let followed = evidence.job.as_ref().filter(|job| job.was_followed);
    let minimum = if followed.is_some() { Duration::ZERO } else { MIN_SILENCE_BEFORE_STOP };
    let silence = |last: &Event<'_>| match followed {
        Some(job) => Some(job.end().unwrap_or(stop.time()).since(last.time())),
        None => silence_until(timeline, last, stop),
    };

    let silences: Option<Vec<_>> = ends.map(|last| Some((silence(last)?, *last))).collect();
    let (silence, last) = silences?.into_iter().min_by_key(|(silence, _)| *silence)?;
    if silence <= minimum.max(allowed_silence(timeline, evidence, last)) {
        return None;
    }

    let mut finding = finding(timeline, last, silence);
    if followed.is_none()
        && !has_arrival_times(timeline, last)
        && silence.as_secs() % Duration::from_hours(1).as_secs() < ZONE_MARGIN_SECONDS
    {
        finding.message += ", unless it logs in another time zone than the scheduler";
        finding.confidence = crate::Confidence::Low;
    }
    finding.message += &format!("; then {}", stop.message());
    Some(finding)
}

/// Returns `None` if the time of either line is unknown.
fn silence_until(timeline: &Timeline<'_>, last: &Event<'_>, stop: &Event<'_>) -> Option<Duration> {
    if has_arrival_times(timeline, last) {
        return Some(stop.since(last));
    }
    let stopped = full_time(STOP_TIME.capture(&stop.text)?)?;
    Some(stopped.since(written_time(last.line)?))
}

/// Returns `true` if the lines up to `last` have the times at which they were written, although their text has none.
fn has_arrival_times(timeline: &Timeline<'_>, last: &Event<'_>) -> bool {
    untimed_lines(timeline, last).last().is_some_and(|first| last.since(first) >= MIN_RHYTHM_TIME)
}

/// Iterates backward from `last` over the lines whose text has no timestamp.
fn untimed_lines<'a>(timeline: &Timeline<'a>, last: &Event<'_>) -> impl Iterator<Item = &'a Event<'a>> {
    lines_until(timeline, last)
        .iter()
        .rev()
        .copied()
        .take_while(|event| line_time::find(event.line.stored().as_bytes()).is_none())
}

/// Returns the routine lines in the source of `last`, up to and including it.
fn lines_until<'t, 'a>(timeline: &'t Timeline<'a>, last: &Event<'_>) -> &'t [&'a Event<'a>] {
    let lines = &timeline.source(last).routine;
    &lines[..lines.partition_point(|line| line.index <= last.index)]
}

fn allowed_silence(timeline: &Timeline<'_>, evidence: &Evidence, last: &Event<'_>) -> Duration {
    let lines = lines_until(timeline, last);
    let recent = &lines[lines.len().saturating_sub(RECENT_LINES)..];
    // A file that was loaded at once has its rhythm only in its text.
    let written: Vec<_> = recent
        .iter()
        .filter(|line| line.progress.is_some())
        .filter_map(|line| written_time(line.line))
        .collect();

    let start = end_of_startup(timeline, evidence);
    let pauses =
        evidence.pauses.iter().copied().filter(|pause| pause.start >= start && pause.end <= last.time());
    let longest = pauses.chain(longest_pauses(&written)).map(length).max().unwrap_or_default();

    let job_start = evidence.job.as_ref().filter(|job| job.was_followed).and_then(Job::start);
    let is_young = job_start.is_some_and(|start| last.time().since(start) < MAX_YOUNG_AGE);
    let has_times =
        is_young || !written.is_empty() || last.time().since(start.min(lines[0].time())) >= MIN_RHYTHM_TIME;
    let minimum = if has_times { silence_after(timeline, recent, last) } else { WITHOUT_RHYTHM };
    let slow_step = usual_step_time(recent).saturating_mul(STEP_FACTOR).min(AFTER_ANNOUNCEMENT);
    minimum.max(slow_step).max(longest.saturating_mul(PAUSE_FACTOR))
}

/// Returns the median time between the `recent` lines that have progress.
fn usual_step_time(recent: &[&Event<'_>]) -> Duration {
    let steps = recent.iter().filter(|line| line.progress.is_some());
    let times: Vec<_> = steps.map(|line| written_time(line.line).unwrap_or(line.time())).collect();

    let mut gaps: Vec<_> = times.windows(2).map(|pair| pair[1].since(pair[0])).collect();
    gaps.sort_unstable();
    gaps.get(gaps.len() / 2).copied().unwrap_or_default()
}

/// Returns how long any run may be silent after `last`, the last of its `recent` lines.
fn silence_after(timeline: &Timeline<'_>, recent: &[&Event<'_>], last: &Event<'_>) -> Duration {
    let has_trained = timeline.source(last).trained.is_some();
    // An announcement holds until the next step.
    let last_step = recent.iter().rposition(|line| line.progress.as_ref().is_some_and(Progress::is_training));
    let since = last_step.unwrap_or(if has_trained { 0 } else { recent.len() - 1 });
    if recent[since..].iter().any(|line| announces_long_stage(line)) {
        return if has_trained { AFTER_ANNOUNCEMENT } else { WITHOUT_RHYTHM };
    }

    let wording = signature(&last.text);
    let label = |line: &Event<'_>| line.progress.as_ref().map(|progress| progress.label);
    let alike: Vec<_> = recent
        .iter()
        .filter(|line| {
            label(line) == label(last) && (line.progress.is_some() || signature(&line.text) == wording)
        })
        .collect();
    let is_in_loop = alike.len() >= MIN_REPETITIONS
        && (last.progress.is_some() || last.since(alike[0]) >= MIN_RHYTHM_TIME);

    if is_in_loop && !last.progress.as_ref().is_some_and(Progress::ends_inner_loop) {
        WITHIN_LOOP
    } else if has_trained {
        BETWEEN_STEPS
    } else {
        WITHOUT_RHYTHM
    }
}

fn announces_long_stage(line: &Event<'_>) -> bool {
    let is_step = line.progress.as_ref().is_some_and(|progress| progress.is_training() && progress.has_loss);
    !is_step && Meanings::details(&line.text).has(Meaning::LongStage)
}

/// Returns the time of the attempt's first progress. Earlier pauses, such as a wait in the queue, will not recur.
fn end_of_startup(timeline: &Timeline<'_>, evidence: &Evidence) -> Timestamp {
    let Some(first) = timeline.events.first() else { return Timestamp::MIN };
    if first.index == 0
        && let Some(opening) = evidence.head.first()
    {
        return evidence.head.iter().find(|line| has_progress(&line.text)).unwrap_or(opening).time;
    }
    timeline.events.iter().find(|event| event.progress.is_some()).unwrap_or(first).time()
}

fn finding(timeline: &Timeline<'_>, last: &Event<'_>, silence: Duration) -> Finding {
    let minutes = silence.as_secs() / 60;
    let duration = if minutes < 60 {
        format!("{minutes} minutes")
    } else {
        format!("{}h{:02}m", minutes / 60, minutes % 60)
    };
    let place = last.step().map_or_else(|| format!("`{}`", last.message()), |step| format!("step {step}"));
    Finding {
        worker: String::new(),
        message: format!("hung: no output for {duration} after {place}"),
        text: silence::last_texts(lines_until(timeline, last)),
        ..last.to_finding(FindingKind::Silent)
    }
}
