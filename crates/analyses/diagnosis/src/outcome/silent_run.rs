//! Judges the silence of a whole run: whether it hangs, or is lost.
//!
//! How long a run may be silent follows from what it logged last, and from its own earlier [pauses](crate::reading::rhythm).

use std::collections::BTreeSet;
use std::time::Duration;

use skald_model::time::TimestampExt as _;
use skald_model::{TimeRange, Timestamp};
use skald_records::line_time;
use skald_records::pattern::Pattern;

use crate::events::event::{Claim, Event, Kind, Severity, signature};
use crate::events::messages::{Meaning, Meanings};
use crate::events::progress::Progress;
use crate::outcome::circumstances::Circumstances;
use crate::outcome::finding::{Confidence, Finding, FindingKind};
use crate::outcome::silent_workers;
use crate::outcome::timeline::Timeline;
use crate::reading::evidence::Evidence;
use crate::reading::job::Job;
use crate::reading::line::Line;
use crate::reading::marks::has_progress;
use crate::reading::rhythm::{MIN_HANG_TIME, PAUSE_FACTOR, length, longest_pauses};
use crate::reading::times::{full_time, written_time};

/// The shortest silence that is a hang after the end of its first epoch, or after its very first steps.
/// PyTorch's collectives time out by then.
const BETWEEN_STEPS: Duration = Duration::from_mins(30);
/// After a line that announces its first checkpoint, evaluation or compilation.
const AFTER_ANNOUNCEMENT: Duration = Duration::from_hours(2);
/// For a run that has shown no rhythm.
const WITHOUT_RHYTHM: Duration = Duration::from_hours(4);
/// A job that is requeued, and on which only its commands report, is lost after this time.
const IN_QUEUE: Duration = Duration::from_hours(24);
/// A hang is also this many times as long as the usual time between steps, which a busy file system can multiply.
const STEP_FACTOR: u32 = 10;
/// A process that is killed loses its buffered output, so its log seems to end earlier than it did.
const MIN_SILENCE_BEFORE_STOP: Duration = Duration::from_hours(1);

const RECENT_LINES: usize = 50;
/// A line that occurs this often belongs to a loop.
const MIN_REPETITIONS: usize = 5;
/// Within this time, the same line comes from the other ranks.
const MAX_RANK_SPREAD: Duration = Duration::from_secs(5);
/// Lines that span less time were printed or loaded at once.
const MIN_RHYTHM_TIME: Duration = Duration::from_secs(10);
/// Lines that arrive this soon after the start of their job cannot have had long gaps, even if they arrive at once.
const MAX_YOUNG_AGE: Duration = Duration::from_mins(1);
/// A gap this close to whole hours may be the difference between two time zones.
const ZONE_MARGIN_SECONDS: u64 = 300;

/// So many steps of one process within this time have waited in a buffer.
const BLOCK_TIME: Duration = Duration::from_millis(10);
const MIN_BLOCK_STEPS: usize = 20;

/// The label in which a job can state its longest pause. It can also print `max_pause=2h`.
pub const MAX_PAUSE_LABEL: &str = "max_pause";

static STATED_PAUSE: Pattern = Pattern::new(r"\bmax_pause[=:] ?(\w+)");
/// What Kubernetes says about a pod is no sign of its life.
static POD_EVENT: Pattern = Pattern::new(r" reason=\w+ kind=Pod name=");
static STOP_TIME: Pattern = Pattern::new(r"CANCELLED AT (\S+)");

fn last_output<'a>(timeline: &Timeline<'a>) -> Option<&'a Event<'a>> {
    timeline.events.iter().rfind(|event| event.is_routine())
}

fn last_write(circumstances: &Circumstances<'_>) -> Option<Timestamp> {
    let lines = circumstances.evidence.lines.iter().rev();
    if lines.clone().next().is_some_and(is_pod_event) {
        return lines.filter(|line| !is_pod_event(line)).map(|line| line.time).next();
    }
    circumstances.workers.values().map(|stats| stats.extent.last).max()
}

fn is_pod_event(line: &Line) -> bool {
    POD_EVENT.is_match(line.stored())
}

/// Returns `true` if the log ends with a step, although Airflow would have reported the end of its task.
pub(crate) fn lacks_ending(timeline: &Timeline<'_>) -> bool {
    last_output(timeline).is_some_and(|last| {
        let is_task = !last.line.source.task.is_empty() && !last.line.source.file.is_empty();
        is_task && last.progress.is_some() && timeline.source(last).trained.is_some()
    })
}

/// Returns the hang of a job that its scheduler calls running.
pub(crate) fn while_running(timeline: &Timeline<'_>, circumstances: &Circumstances<'_>) -> Option<Finding> {
    let job = circumstances.evidence.job.as_ref()?;
    let alive = job.known_until(circumstances.now);
    let last_write = last_write(circumstances)?;
    let last = last_output(timeline)?;

    // Steps without a timestamp have inherited an earlier one, unless they were collected live or their file tells better.
    let has_untimed_steps = untimed_lines(timeline, last).any(|line| line.progress.is_some());
    let has_timed_line = untimed_lines(timeline, last).count() < lines_until(timeline, last).len();
    if has_untimed_steps && has_timed_line && !has_arrival_times(timeline, last) && last_write <= last.time()
    {
        return None;
    }

    // A job that was requeued has been waiting, not hanging. And the steps of a command that has ended set no rhythm for the next.
    let start = job.start().unwrap_or(last_write);
    if job.has_ended(last.line) || (job.restarts() > 0 && start > last_write) {
        let silence = alive.since(start.max(last_write));
        return (silence > WITHOUT_RHYTHM).then(|| finding(timeline, last, silence));
    }

    let (last, silence) = overdue(timeline, circumstances, alive)?;
    Some(finding(timeline, last, silence))
}

/// Returns the loss of a job of which neither lines nor reports arrive any more.
pub(crate) fn without_signs_of_life(
    timeline: &Timeline<'_>,
    circumstances: &Circumstances<'_>,
) -> Option<Finding> {
    let job = circumstances.evidence.job.as_ref().filter(|job| job.is_repeated)?;
    let last_sign = job.observed.max(last_write(circumstances).unwrap_or_default());
    let last = last_output(timeline).or(timeline.events.last())?;
    let allowed = if job.is_unattended() { IN_QUEUE } else { MIN_HANG_TIME };
    (circumstances.now.since(last_sign) > allowed).then(|| Finding {
        message: format!("lost: no sign of life after {}; its machine or its agent may be down", place(last)),
        ..finding(timeline, last, Duration::ZERO)
    })
}

/// Returns `true` if the last step of training says that more were to come, and only lines of its loop follow it.
pub(crate) fn is_short_of_end(timeline: &Timeline<'_>) -> bool {
    let mut latest =
        timeline.events.iter().rev().filter(|event| event.is_routine() && event.progress.is_some()).take(2);
    let is_unfinished = latest.any(|event| event.progress.as_ref().is_some_and(Progress::is_unfinished));
    let Some(step) =
        timeline.last_progress().filter(|step| is_unfinished && timeline.source(step).trained.is_some())
    else {
        return false;
    };
    !timeline.source(step).completes_after(step, Claim::Word)
}

/// Returns `true` if an error has followed the last step, and the next step may still come.
pub(crate) fn awaits_step(timeline: &Timeline<'_>, now: Timestamp) -> bool {
    timeline.last_progress().is_some_and(|step| {
        now.since(step.time()) <= MIN_HANG_TIME && timeline.faults().any(|fault| fault.index > step.index)
    })
}

/// Returns `true` if the next step is not even due.
pub(crate) fn is_between_steps(timeline: &Timeline<'_>, now: Timestamp) -> bool {
    let times: Vec<_> =
        timeline.events.iter().filter(|event| event.progress.is_some()).map(Event::time).collect();
    times.last().is_some_and(|last| now.since(*last) < (2 * median_gap(&times)).min(MIN_HANG_TIME))
}

/// Returns the loss of a run that is [short of its end](is_short_of_end), and on which no scheduler reports.
pub(crate) fn without_scheduler(
    timeline: &Timeline<'_>,
    circumstances: &Circumstances<'_>,
) -> Option<Finding> {
    let (last, silence) = overdue(timeline, circumstances, circumstances.now)?;
    let message = format!("lost: its steps stop short of the end, after {}", place(last));
    Some(Finding { message, ..finding(timeline, last, silence) })
}

/// Returns the last line that shows work and the time from it to `now`, if that is too long.
fn overdue<'a>(
    timeline: &Timeline<'a>,
    circumstances: &Circumstances<'_>,
    now: Timestamp,
) -> Option<(&'a Event<'a>, Duration)> {
    let last = last_output(timeline)?;
    let last_write = last_write(circumstances)?;
    let evidence = circumstances.evidence;
    let exceeds = |line, time, pauses| {
        let silence = now.since(time);
        (silence > allowed_silence(timeline, evidence, line, pauses)).then_some((line, silence))
    };

    exceeds(last, last_write, &evidence.pauses).or_else(|| {
        let work = last_before_chatter(timeline)?;
        exceeds(work, work.time(), &evidence.step_pauses)
    })
}

/// Returns the last step, or the last line with a new wording after it, if only *chatter* follows: the repeated lines and errors of a sidecar,
/// a monitor or a retry. After the end of the training, such lines may be its upload.
fn last_before_chatter<'a>(timeline: &Timeline<'a>) -> Option<&'a Event<'a>> {
    let step = timeline.last_progress().filter(|step| timeline.source(step).trained.is_some())?;
    let may_be_chatter = |event: &&Event<'_>| {
        event.is_routine() || (event.fault().is_some() && !event.is_at_least(Severity::Caught))
    };
    let lines = timeline.events.iter().filter(may_be_chatter).filter(|event| event.progress.is_none());
    let (earlier, later): (Vec<_>, Vec<_>) = lines.partition(|event| event.index < step.index);
    if later.len() < MIN_REPETITIONS || later.last()?.since(step) < MIN_RHYTHM_TIME {
        return None;
    }

    let mut wordings: BTreeSet<_> =
        earlier.iter().rev().take(RECENT_LINES).map(|line| signature(&line.text)).collect();
    let novel =
        later.into_iter().filter(|line| wordings.insert(signature(&line.text))).max_by_key(|line| line.index);
    (novel.is_none() || is_short_of_end(timeline)).then_some(novel.unwrap_or(step))
}

/// Reads a duration such as `90m` or `2h`.
pub fn parse_pause(text: &str) -> Option<Duration> {
    skald_literals::units::parse_go_duration(text).ok().map(skald_model::time::duration)
}

/// Returns how long the last block of steps has waited in a buffer, if steps arrive in blocks.
fn buffering_time(evidence: &Evidence) -> Option<Duration> {
    let start = evidence.job.as_ref().filter(|job| job.is_repeated)?.start()?;
    let steps: Vec<_> = evidence
        .lines
        .iter()
        .rev()
        .filter(|line| has_progress(&line.text))
        .take(2 * MIN_BLOCK_STEPS)
        .collect();
    let is_block = |steps: &&[&Line]| {
        steps.iter().all(|step| step.origin == steps[0].origin && steps[0].time.since(step.time) < BLOCK_TIME)
    };
    let time = steps.windows(MIN_BLOCK_STEPS).find(is_block)?[0].time;

    // Once there have been two blocks, their gap is among the pauses.
    let first = evidence.head.iter().chain(&evidence.lines).find(|line| has_progress(&line.text))?;
    let wait = if time.since(first.time) < MIN_RHYTHM_TIME {
        time.since(start)
    } else {
        length(*evidence.step_pauses.first()?)
    };
    (wait > MAX_YOUNG_AGE).then_some(wait)
}

pub(crate) fn buffering_hint(evidence: &Evidence) -> Option<String> {
    buffering_time(evidence).map(|_| {
        "steps arrive in blocks, which delays the detection of a hang; set PYTHONUNBUFFERED=1".to_owned()
    })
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
    if silence <= minimum.max(allowed_silence(timeline, evidence, last, &evidence.pauses)) {
        return None;
    }

    let mut finding = finding(timeline, last, silence);
    if followed.is_none()
        && !has_arrival_times(timeline, last)
        && silence.as_secs() % Duration::from_hours(1).as_secs() < ZONE_MARGIN_SECONDS
    {
        finding.message += ", unless it logs in another time zone than the scheduler";
        finding.confidence = Confidence::Low;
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

fn allowed_silence(
    timeline: &Timeline<'_>,
    evidence: &Evidence,
    last: &Event<'_>,
    pauses: &[TimeRange],
) -> Duration {
    let printed = evidence
        .head
        .iter()
        .chain(&evidence.lines)
        .rev()
        .find_map(|line| parse_pause(STATED_PAUSE.capture(&line.text)?));
    if let Some(stated) = printed.or(evidence.max_pause) {
        return stated;
    }

    let lines = lines_until(timeline, last);
    let recent = &lines[lines.len().saturating_sub(RECENT_LINES)..];
    // A file that was loaded at once has its rhythm only in its text.
    let steps = recent.iter().filter(|line| line.progress.is_some());
    let stored: Vec<_> = steps.clone().map(|line| line.time()).collect();
    let written: Vec<_> = if last.since(recent[0]) < MIN_RHYTHM_TIME {
        steps.filter_map(|line| written_time(line.line)).collect()
    } else {
        Vec::new()
    };

    let start = end_of_startup(timeline, evidence);
    // The wait between two programs or attempts is no pause.
    let ending = timeline.events.iter().rfind(|event| {
        matches!(event.kind, Kind::Completion(Claim::Sentence | Claim::Framework))
            || event.is_at_least(Severity::Fatal)
    });
    let restart = ending
        .map(|ending| ending.time().plus(MAX_YOUNG_AGE))
        .max(evidence.job.as_ref().filter(|job| job.restarts() > 0).and_then(Job::start));
    let pauses = pauses
        .iter()
        .copied()
        .filter(|pause| pause.start >= start && Some(pause.start) >= restart && pause.end <= last.time());
    let longest = pauses
        .chain(longest_pauses(&written))
        .map(length)
        .chain(buffering_time(evidence))
        .max()
        .unwrap_or_default();

    let job_start = evidence.job.as_ref().filter(|job| job.was_followed).and_then(Job::start);
    let is_young = job_start.is_some_and(|start| last.time().since(start) < MAX_YOUNG_AGE);
    let has_times =
        is_young || !written.is_empty() || last.time().since(start.min(lines[0].time())) >= MIN_RHYTHM_TIME;
    let minimum = if has_times { silence_after(timeline, recent, last) } else { WITHOUT_RHYTHM };
    let slow_step = median_gap(if written.is_empty() { &stored } else { &written })
        .saturating_mul(STEP_FACTOR)
        .min(AFTER_ANNOUNCEMENT);
    minimum.max(slow_step).max(longest.saturating_mul(PAUSE_FACTOR))
}

fn median_gap(times: &[Timestamp]) -> Duration {
    let mut gaps: Vec<_> = times.windows(2).map(|pair| pair[1].since(pair[0])).collect();
    gaps.sort_unstable();
    gaps.get(gaps.len() / 2).copied().unwrap_or_default()
}

/// Returns how long any run may be silent after `last`, the last of its `recent` lines.
fn silence_after(timeline: &Timeline<'_>, recent: &[&Event<'_>], last: &Event<'_>) -> Duration {
    let has_trained = timeline.source(last).trained.is_some();
    let lines = lines_until(timeline, last);

    // What the run has been through before is among its pauses.
    let last_step = recent.iter().rfind(|line| line.progress.as_ref().is_some_and(Progress::is_training));
    let since_step =
        recent.iter().rev().take_while(|line| last_step.is_none_or(|step| line.index >= step.index));
    let mut announcements = since_step
        .take(if has_trained { MIN_REPETITIONS } else { 1 })
        .filter(|line| announces_long_stage(line));
    let is_first = |line: &&Event<'_>| alike(lines, line).all(|other| line.since(other) < MAX_RANK_SPREAD);
    // A stage that reports how it goes is not a silent one.
    let has_reported = |line: &Event<'_>| {
        recent
            .iter()
            .filter(|other| line.since(other) > MAX_RANK_SPREAD && announces_long_stage(other))
            .count()
            >= MIN_REPETITIONS
    };
    if announcements.any(|line| is_first(line) && !has_reported(line)) {
        return if has_trained { AFTER_ANNOUNCEMENT } else { WITHOUT_RHYTHM };
    }

    let is_repeated = alike(lines, last)
        .skip(MIN_REPETITIONS - 1)
        .any(|other| last.progress.is_some() || last.since(other) >= MIN_RHYTHM_TIME);
    let has_looped = has_trained && timeline.source(last).progress.len() >= MIN_REPETITIONS;
    let ends_loop = |line: &Event<'_>| line.progress.as_ref().is_some_and(Progress::ends_inner_loop);
    let ends_first_loop = |line: &Event<'_>| {
        ends_loop(line) && !alike(lines, line).skip_while(|other| ends_loop(other)).any(ends_loop)
    };

    if (is_repeated || has_looped)
        && !ends_first_loop(if is_repeated { last } else { last_step.unwrap_or(&last) })
    {
        MIN_HANG_TIME
    } else if has_trained {
        BETWEEN_STEPS
    } else {
        WITHOUT_RHYTHM
    }
}

/// Iterates backward over those of `lines` that have the wording of `line`.
fn alike<'a>(lines: &[&'a Event<'a>], line: &Event<'_>) -> impl Iterator<Item = &'a Event<'a>> {
    let wording = signature(&line.text);
    lines.iter().rev().copied().filter(move |other| {
        label(other) == label(line) && (line.progress.is_some() || signature(&other.text) == wording)
    })
}

fn label(line: &Event<'_>) -> Option<u64> {
    line.progress.as_ref().map(|progress| progress.label)
}

fn place(last: &Event<'_>) -> String {
    last.step().map_or_else(|| format!("`{}`", last.message()), |step| format!("step {step}"))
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
    let place = place(last);
    let missing = if timeline.events.iter().any(|event| event.is_routine() && event.since(last) > silence / 2)
    {
        "step"
    } else {
        "output"
    };
    Finding {
        worker: String::new(),
        message: format!("hung: no {missing} for {duration} after {place}"),
        text: silent_workers::last_texts(lines_until(timeline, last)),
        ..last.to_finding(FindingKind::Silent)
    }
}
