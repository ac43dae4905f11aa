//! Finds the workers that stopped without an error.
//!
//! A worker that hangs or is killed logs no error, so it is recognized by comparison with the others:
//!
//! - A *lagging* worker has missed several of its usual progress lines while the others went on.
//! - The *straggler* is the one worker whose last step is lower than that of all others, by any amount.
//! - Without steps, the rank whose lines end long before those of all others is the *earliest to stop*.
//!
//! [Heartbeats](crate::reading::heartbeats) can hide a hang.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skald_model::time::{Timestamp, TimestampExt, duration};
use skald_patterns::Extent;
use skald_records::pattern::Pattern;

use crate::events::event::{Event, Role, Severity};
use crate::outcome::circumstances::Circumstances;
use crate::outcome::completion::has_completed;
use crate::outcome::finding::{Confidence, Finding, FindingKind, Rfc3339};
use crate::outcome::timeline::{MAX_SHUTDOWN_TIME, Timeline, Trail};
use crate::reading::rhythm::MAX_QUIET_TIME;
use crate::reading::times::MAX_CLOCK_SKEW;
use crate::reading::workers::WorkerId;

const MAX_QUIET_INTERVALS: u32 = 3;
/// A whole run hangs if it logs only heartbeats for this long. Checkpoints and evaluations also pause all ranks, so
/// the limit is generous: it equals the timeout of PyTorch's collective operations.
const MAX_PAUSE: Duration = Duration::from_mins(30);
/// A worker whose last line is at most this much older than the progress of another is not behind.
const MAX_LAG: Duration = MAX_CLOCK_SKEW.saturating_mul(5);
/// The lines of one worker can arrive this much later than those of another.
const MAX_INGESTION_DELAY: Duration = Duration::from_secs(30);
const MAX_SILENT_WORKERS: usize = 8;
const LAST_LINES: usize = 5;

static BLAMED_RANK: Pattern =
    Pattern::new(r"(?i)waiting for ranks? \[?(\d+)|ranks? (\d+)[\d, ]* failed to pass");
static WORLD_SIZE: Pattern = Pattern::new(r#"(?i)world[_ ]size["']?[ =:]+(\d+)"#);
static TIMEOUT: Pattern = Pattern::new(r"(?i)timeout|timed out");

pub(crate) fn is_running(circumstances: &Circumstances<'_>) -> bool {
    circumstances.workers.values().any(|stats| is_recent(stats.extent, circumstances.now, MAX_QUIET_TIME))
}

pub(crate) fn is_timeout(fault: &Event<'_>) -> bool {
    TIMEOUT.is_match(&fault.message())
}

/// Returns the signs that a run hangs, although it has neither failed nor completed.
pub(crate) fn stalls(timeline: &Timeline<'_>, circumstances: &Circumstances<'_>) -> Vec<Finding> {
    let is_running = is_running(circumstances);
    let horizon = circumstances.now.minus(MAX_INGESTION_DELAY);

    let mut silent = lagging(timeline);
    silent
        .retain(|worker| circumstances.workers.get(worker).is_some_and(|stats| stats.extent.last < horizon));
    if silent.is_empty() && !is_running {
        silent.extend(straggler(timeline).filter(|worker| !has_completed(timeline, worker)));
    }
    if timeline.last_progress().is_none() && !works_without_ranks(circumstances) {
        silent.extend(earliest_to_stop(circumstances));
    }
    let job = circumstances.evidence.job();
    silent.retain(|worker| !job.zip(worker.rank).is_some_and(|(job, rank)| job.has_finished(rank)));

    let is_alive = is_running || job.is_some();
    if silent.is_empty() && is_alive && !circumstances.evidence.heartbeats.is_empty() {
        return hangs_behind_heartbeats(timeline, circumstances);
    }
    findings(timeline, &silent)
}

/// Returns the workers that logged steps and then only heartbeats, or one finding if the whole run did.
fn hangs_behind_heartbeats(all: &Timeline<'_>, circumstances: &Circumstances<'_>) -> Vec<Finding> {
    let heartbeats = &circumstances.evidence.heartbeats;
    let work: Vec<_> = all.events.iter().filter(|event| !heartbeats.contains(event.line)).cloned().collect();
    let timeline = Timeline::new(&work);
    let Some((last, newest)) = work.last().zip(all.events.last()) else { return Vec::new() };

    let mut silent = lagging(&timeline);
    silent.retain(|worker| {
        let trail = &timeline.workers[worker];
        trail.routine.last().is_some_and(|last| {
            heartbeats.origins.contains(&last.line.origin)
                && is_overdue(newest.since(last), step_interval(trail), MAX_QUIET_TIME)
        })
    });
    if !silent.is_empty() {
        let mut findings = findings(&timeline, &silent);
        for finding in &mut findings {
            finding.message += "; it logs only a heartbeat";
        }
        return findings;
    }

    let pause = newest.since(last);
    let longest_interval = timeline.workers.values().filter_map(step_interval).max();
    if !is_overdue(pause, longest_interval, MAX_PAUSE) {
        return Vec::new();
    }

    let culprit = earliest_to_stop(circumstances).or_else(|| straggler(&timeline));
    let mut findings = findings(&timeline, culprit.as_slice());
    findings.push(Finding {
        worker: String::new(),
        message: format!("only heartbeats for {} minutes", pause.as_secs() / 60),
        text: format!("{}\n{}", last.text, newest.text),
        ..last.to_finding(FindingKind::Silent)
    });
    findings
}

/// Returns the workers that stopped logging progress while others continued, earliest first.
pub(crate) fn lagging(timeline: &Timeline<'_>) -> Vec<WorkerId> {
    let Some(latest) = timeline.last_progress() else { return Vec::new() };
    let top_step = top_step(timeline);
    let mut lagging: Vec<_> = timeline.workers.iter().collect();
    lagging.retain(|(worker, trail)| {
        worker.is_known() && is_behind(trail, latest, top_step) && !has_completed(timeline, worker)
    });

    // If all workers but one stop at the same step, nothing hangs: the program just logs on one worker from there on.
    let steps: BTreeSet<_> = lagging.iter().map(|(worker, _)| timeline.step(worker)).collect();
    let logging = timeline.workers.values().filter(|trail| !trail.progress.is_empty()).count();
    if lagging.len() > 1 && lagging.len() + 1 == logging && steps.len() == 1 {
        return Vec::new();
    }

    lagging.sort_by_key(|(_, trail)| trail.routine.last().map(|last| last.index));
    lagging.into_iter().map(|(worker, _)| (*worker).clone()).collect()
}

/// Returns `true` if the worker of `trail` is several logging intervals behind, either in steps (from `top_step`) or
/// in time (from the `latest` progress of any worker).
fn is_behind(trail: &Trail<'_>, latest: &Event<'_>, top_step: Option<u64>) -> bool {
    let Some(LastSteps { previous, last }) = last_two_steps(trail) else { return false };
    if let Some(previous) = previous.step()
        && let Some(step) = last.step()
        && let Some(top) = top_step
        && top.saturating_sub(step) >= step.abs_diff(previous).saturating_mul(MAX_QUIET_INTERVALS.into())
    {
        return true;
    }

    let alive = trail.routine.last().unwrap_or(&last);
    let is_at_top_step = last.step().is_some() && last.step() == top_step;
    latest.worker.is_known()
        && latest.follows(alive)
        && !is_at_top_step
        && is_overdue(latest.since(alive), step_interval(trail), MAX_LAG)
}

/// The latest progress of a worker, and that of the step before.
struct LastSteps<'a> {
    previous: &'a Event<'a>,
    last: &'a Event<'a>,
}

fn last_two_steps<'a>(trail: &Trail<'a>) -> Option<LastSteps<'a>> {
    let (last, earlier) = trail.progress.split_last()?;
    let previous = earlier.iter().rfind(|event| event.step().is_none() || event.step() != last.step())?;
    Some(LastSteps { previous, last })
}

fn step_interval(trail: &Trail<'_>) -> Option<Duration> {
    let LastSteps { previous, last } = last_two_steps(trail)?;
    Some(last.since(previous))
}

fn top_step(timeline: &Timeline<'_>) -> Option<u64> {
    timeline
        .workers
        .keys()
        .filter(|worker| worker.is_known())
        .filter_map(|worker| timeline.step(worker))
        .max()
}

/// Returns the only worker that has not reached the step of all others.
pub(crate) fn straggler(timeline: &Timeline<'_>) -> Option<WorkerId> {
    let known = timeline.workers.keys().filter(|worker| worker.is_known());
    let mut steps: Vec<_> = known.filter_map(|worker| Some((timeline.step(worker)?, *worker))).collect();
    steps.sort();
    // It takes at least three workers for one to be an outlier.
    match steps[..] {
        [(lowest, worker), (next, _), _, ..] if lowest < next => Some(worker.clone()),
        _ => None,
    }
}

/// Returns `true` if the ranks only log their start, as those of an inference server do, and another process logs the work.
fn works_without_ranks(circumstances: &Circumstances<'_>) -> bool {
    let mut ranks = Extent::default();
    let mut others = Extent::default();
    for (worker, stats) in &circumstances.workers {
        let extent = if worker.rank.is_some() { &mut ranks } else { &mut others };
        extent.merge(stats.extent);
    }
    others.lines > ranks.lines && others.last.since(ranks.last) > MAX_QUIET_TIME
}

/// Returns the rank that stopped logging long before all others. This needs no training steps in the lines.
fn earliest_to_stop(circumstances: &Circumstances<'_>) -> Option<WorkerId> {
    let ranks = circumstances
        .workers
        .iter()
        .filter(|(worker, stats)| worker.rank.is_some() && stats.extent.lines > 0);
    let mut ends: Vec<_> = ranks.map(|(worker, stats)| (stats.extent, *worker)).collect();
    ends.sort_by_key(|(extent, _)| extent.last);

    // It takes at least three ranks for one to be an outlier.
    let [(first, worker), (second, _), _, ..] = ends[..] else { return None };
    let is_early = first.lines < second.lines && !is_recent(first, second.last, MAX_SHUTDOWN_TIME);
    is_early.then(|| worker.clone())
}

/// Returns the workers that the others were probably waiting for. The `quiet` ones have none of the `faults`.
pub(crate) fn awaited(
    timeline: &Timeline<'_>,
    workers: &[&WorkerId],
    mut quiet: Vec<WorkerId>,
    faults: &[&Event<'_>],
) -> Vec<WorkerId> {
    if let Some(rank) = faults.iter().find_map(|fault| BLAMED_RANK.capture(&fault.text)?.parse().ok()) {
        return vec![WorkerId::for_rank(rank)];
    }
    if let Some(straggler) = straggler(timeline).filter(|worker| quiet.is_empty() || quiet.contains(worker)) {
        return vec![straggler];
    }

    let workers_with_faults = workers.len() - quiet.len();
    if quiet.is_empty() && workers.iter().all(|worker| worker.host.is_empty()) {
        quiet = ranks_without_lines(timeline, workers);
    }
    if quiet.is_empty() {
        // Every worker has a fault. Blame those that logged a warning first, unless most did.
        let warned: Vec<_> = last_warnings(timeline)
            .into_keys()
            .filter(|worker| workers.binary_search(worker).is_ok())
            .cloned()
            .collect();
        return if warned.len() * 2 <= workers.len() { warned } else { Vec::new() };
    }

    // If most workers report nothing, their silence means nothing.
    if quiet.len() <= workers_with_faults { quiet } else { Vec::new() }
}

/// Returns the ranks that must exist, given the logged world size or the highest rank, but have no lines. Stops once
/// they outnumber `workers`, because the caller then ignores them.
fn ranks_without_lines(timeline: &Timeline<'_>, workers: &[&WorkerId]) -> Vec<WorkerId> {
    let stated =
        timeline.events.iter().filter_map(|event| WORLD_SIZE.capture(&event.text)?.parse().ok()).max();
    let size = workers.iter().filter_map(|worker| worker.rank).max().max(stated).unwrap_or_default();
    let missing = (0..size).map(WorkerId::for_rank).filter(|worker| workers.binary_search(&worker).is_err());
    missing.take(workers.len() + 1).collect()
}

/// Returns the warnings that workers logged when progress ended, as their last line before the first error about a peer.
fn last_warnings<'a>(timeline: &Timeline<'a>) -> BTreeMap<&'a WorkerId, &'a Event<'a>> {
    let Some(progress) = timeline.last_progress() else { return BTreeMap::new() };
    let since = progress.time().minus(MAX_CLOCK_SKEW);
    let recent = &timeline.events[timeline.events.partition_point(|event| event.time() < since)..];

    let mut last_lines = BTreeMap::new();
    last_lines.extend(
        recent.iter().take_while(|event| !event.has_role(Role::Peer)).map(|event| (&event.worker, event)),
    );
    last_lines.retain(|_, last: &mut &Event<'_>| {
        (last.is_warning() || last.has_role(Role::Specific))
            && Role::for_message(&last.text) == Role::Specific
    });
    last_lines
}

/// Describes the silence of the first few `workers`.
pub(crate) fn findings(timeline: &Timeline<'_>, workers: &[WorkerId]) -> Vec<Finding> {
    workers.iter().take(MAX_SILENT_WORKERS).map(|worker| finding(timeline, worker)).collect()
}

fn finding(timeline: &Timeline<'_>, worker: &WorkerId) -> Finding {
    let lines: Vec<_> = timeline
        .events
        .iter()
        .filter(|event| event.worker == *worker && !event.is_at_least(Severity::Caught))
        .collect();
    let last = lines.last().copied().or_else(|| timeline.faults().next_back());

    Finding {
        kind: FindingKind::Silent,
        worker: worker.to_string(),
        time: Rfc3339(last.map_or(0, Event::time)),
        message: describe(timeline, worker, &lines),
        text: last_texts(&lines),
        confidence: Confidence::Medium,
        recovered: false,
    }
}

/// Returns the text of the last few `lines`.
pub(crate) fn last_texts(lines: &[&Event<'_>]) -> String {
    let texts = lines[lines.len().saturating_sub(LAST_LINES)..].iter().map(|event| event.text.as_str());
    Vec::from_iter(texts).join("\n")
}

/// Says at which point `worker`, which logged `lines`, went silent.
fn describe<'a>(timeline: &Timeline<'_>, worker: &WorkerId, lines: &[&'a Event<'a>]) -> String {
    let words = last_words(lines).map(|last| format!("; its last line: {}", last.message()));
    let words = words.as_deref();
    let step = timeline.step(worker);

    if let Some(step) = step
        && let Some(top) = top_step(timeline)
        && step < top
    {
        let words = words.unwrap_or_default();
        return format!("went silent after step {step}, while the others reached step {top}{words}");
    }
    if let Some(warning) = last_warnings(timeline).get(worker) {
        return format!("went silent after a warning: {}", warning.message());
    }
    match step {
        Some(step) => format!("went silent after step {step}{}", words.unwrap_or(", without an error")),
        None => format!("went silent{}", words.unwrap_or(" without an error")),
    }
}

/// Returns the last of `lines`, unless it is routine progress.
fn last_words<'a>(lines: &[&'a Event<'a>]) -> Option<&'a Event<'a>> {
    let (last, earlier) = lines.split_last()?;
    let Some(progress) = &last.progress else { return Some(last) };

    let mut earlier_progress = earlier.iter().filter_map(|event| event.progress.as_ref());
    let is_routine = earlier_progress.any(|other| other.label == progress.label);
    if is_routine { None } else { Some(last) }
}

fn is_recent(extent: Extent, now: Timestamp, max_quiet_time: Duration) -> bool {
    let interval = mean_interval(extent).min(MAX_PAUSE);
    !is_overdue(now.since(extent.last), Some(interval), max_quiet_time)
}

fn mean_interval(extent: Extent) -> Duration {
    let intervals = i64::try_from(extent.lines).unwrap_or(i64::MAX) - 1;
    if intervals <= 0 {
        return Duration::ZERO;
    }
    duration(extent.last.saturating_sub(extent.first) / intervals)
}

/// Returns `true` if `pause` is longer than `min_pause` and than several of the usual intervals.
fn is_overdue(pause: Duration, interval: Option<Duration>, min_pause: Duration) -> bool {
    let Some(interval) = interval else { return false };
    pause > min_pause && pause > interval.saturating_mul(MAX_QUIET_INTERVALS)
}
