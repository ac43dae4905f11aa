//! The diagnosis of a run, as a pure function of its evidence.

use std::collections::BTreeMap;

use skald_model::Timestamp;
use skald_model::time::SECOND;
use skald_patterns::Extent;

use super::discovery::MAX_ERROR_DELAY;
use super::events::{self, Event, Kind, Line};
use super::failure::{Attempt, MAX_CLOCK_SKEW, MAX_SHUTDOWN_TIME};
use super::heartbeats::Heartbeats;
use super::workers::{Activity, Roster, WorkerId, WorkerStats};
use super::{Finding, FindingKind, Status};
use crate::Rfc3339;

/// A run has stopped if it logs nothing for this long, and for [`MAX_QUIET_INTERVALS`] of its mean intervals.
const MAX_QUIET_TIME: i64 = 5 * 60 * SECOND;
const MAX_QUIET_INTERVALS: i64 = 3;
/// A whole run hangs if it logs only heartbeats for this long. Checkpoints and evaluations also pause all ranks, so
/// this is the time after which PyTorch's collectives give up.
const MAX_PAUSE: i64 = 30 * 60 * SECOND;
/// The lines of one worker can arrive this much later than those of another.
const MAX_INGESTION_DELAY: i64 = 30 * SECOND;

#[derive(Debug)]
pub(super) struct Diagnosis {
    pub(super) status: Status,
    /// The cause first.
    pub(super) findings: Vec<Finding>,
    pub(super) workers: BTreeMap<WorkerId, WorkerStats>,
    pub(super) restarts: usize,
}

/// Diagnoses a run as of `now`. `activities` cover all its lines. `lines` are some of them, sorted by time,
/// including the last ones. They must also include the last lines other than `heartbeats`, of the run and of each
/// of [`Heartbeats::origins`].
pub(super) fn diagnose(
    activities: &[Activity],
    lines: &[Line],
    heartbeats: &Heartbeats,
    now: Timestamp,
) -> Diagnosis {
    let roster = Roster::new(activities, lines);
    let events = events::parse(lines, &roster);
    let mut workers = roster.stats(activities);
    for event in events.iter().filter(|event| event.is_fault()) {
        let stats = workers.entry(event.worker.clone()).or_default();
        // Not every fatal line has a level.
        stats.errors = stats.errors.max(u64::from(matches!(event.kind, Kind::Crash | Kind::Peer)));
    }

    let whole = Attempt::new(&events);
    let mut restarts =
        std::cmp::max_by_key(relaunches(&whole, &events), roster.restarts(activities), Vec::len);
    // What starts after a task has failed for good is another task.
    if let Some(failure) = whole.first_task_failure() {
        restarts.retain(|time| *time < failure - MAX_CLOCK_SKEW);
    }
    let restart_count = restarts.len();
    // A restart supersedes a failure only once the run makes progress again.
    if let Some(last) = events.iter().rfind(|event| event.is_progress() || event.kind == Kind::Done) {
        restarts.retain(|time| *time <= last.time);
    }
    let position = |time: Timestamp| events.partition_point(|event| event.time < time);
    let start = restarts.pop().unwrap_or(Timestamp::MIN);
    let (earlier, current) = events.split_at(position(start));
    let attempt = Attempt::new(current);
    workers.iter_mut().for_each(|(id, stats)| stats.step = attempt.step(id));
    let active = |since: Timestamp| -> Vec<_> {
        let active = workers.iter().filter(|(id, stats)| id.rank.is_some() || stats.extent.last >= since);
        active.map(|(id, _)| id).filter(|id| id.is_known()).collect()
    };

    let mut findings = attempt.explain(&active(start));
    let nan = first_nan(&attempt, current);
    let mut silent = attempt.lagging();
    silent.retain(|id| workers.get(id).is_some_and(|stats| stats.extent.last < now - MAX_INGESTION_DELAY));
    let is_running = workers.values().any(|stats| is_recent(stats.extent, now, MAX_QUIET_TIME));
    if silent.is_empty() && !is_running && !attempt.is_done() {
        silent.extend(attempt.straggler().filter(|id| !attempt.has_completed(id)).cloned());
    }
    if !attempt.is_done() && !current.iter().any(Event::is_progress) {
        silent.extend(earliest_to_stop(&workers));
    }
    let status = if !findings.is_empty() {
        Status::Failed
    } else if nan.as_ref().is_some_and(|nan| !nan.recovered) {
        Status::Diverged
    } else if !silent.is_empty() {
        findings.extend(silent.iter().map(|worker| attempt.silence(worker)));
        Status::Stalled
    } else if attempt.is_done() {
        Status::Succeeded
    } else if is_running {
        findings =
            hangs(&lines[lines.partition_point(|line| line.time < start)..], heartbeats, &roster, &workers);
        if findings.is_empty() { Status::Running } else { Status::Stalled }
    } else {
        Status::Stopped
    };
    if let Some(nan) = nan {
        let is_about_nan = |cause: &Finding| {
            let message = cause.message.to_lowercase();
            message.split(|c: char| !c.is_alphabetic()).any(|word| ["nan", "finite", "inf"].contains(&word))
        };
        let is_cause = !nan.recovered && findings.first().is_none_or(is_about_nan);
        findings.insert(if is_cause { 0 } else { findings.len() }, nan);
    }

    if let Some(last_fault) = earlier.iter().rfind(|event| event.is_fault()) {
        let since =
            last_fault.time.saturating_sub(MAX_ERROR_DELAY).max(restarts.pop().unwrap_or(Timestamp::MIN));
        let previous = Attempt::new(earlier.get(position(since)..).unwrap_or_default());
        let cause = previous.explain(&active(since)).into_iter().next();
        findings.extend(cause.map(|cause| Finding { recovered: true, ..cause }));
    }
    findings.extend(attempt.survived_crashes());
    Diagnosis { status, findings, workers, restarts: restart_count }
}

/// Returns the workers that logged steps and then only `heartbeats`, or one finding if the whole run did.
fn hangs(
    lines: &[Line],
    heartbeats: &Heartbeats,
    roster: &Roster,
    workers: &BTreeMap<WorkerId, WorkerStats>,
) -> Vec<Finding> {
    let Some(newest) = lines.last().filter(|_| !heartbeats.is_empty()) else { return Vec::new() };
    let work: Vec<_> = lines.iter().filter(|line| !heartbeats.contains(line)).cloned().collect();
    let events = events::parse(&work, roster);
    let attempt = Attempt::new(&events);
    let is_overdue = |last: &Event, interval: Option<i64>, min_time: i64| {
        let max_time = interval.map(|interval| min_time.max(interval.saturating_mul(MAX_QUIET_INTERVALS)));
        max_time.is_some_and(|max_time| newest.time - last.time > max_time)
    };
    let mut silent = attempt.lagging();
    silent.retain(|id| {
        let last = events.iter().rfind(|event| event.worker == *id);
        heartbeats.origins.iter().any(|origin| roster.resolve(origin) == *id)
            && last.is_some_and(|last| is_overdue(last, attempt.step_interval(id), MAX_QUIET_TIME))
    });
    let mut findings: Vec<_> = silent.iter().map(|id| attempt.silence(id)).collect();
    let interval = workers.keys().filter_map(|id| attempt.step_interval(id)).max();
    if let Some(last) =
        events.last().filter(|last| silent.is_empty() && is_overdue(last, interval, MAX_PAUSE))
    {
        let culprit = earliest_to_stop(workers).or_else(|| attempt.straggler().cloned());
        findings.extend(culprit.map(|id| attempt.silence(&id)));
        findings.push(Finding {
            kind: FindingKind::Silent,
            worker: String::new(),
            time: Rfc3339(last.time),
            message: format!("only heartbeats for {} minutes", (newest.time - last.time) / (60 * SECOND)),
            text: format!("{}\n{}", last.text, newest.text),
            recovered: false,
        });
    } else {
        for finding in &mut findings {
            finding.message += "; it logs only a heartbeat";
        }
    }
    findings
}

/// Returns the times at which a launcher restarted its workers: exits that the run recovered from.
fn relaunches(whole: &Attempt<'_>, events: &[Event]) -> Vec<Timestamp> {
    let (mut times, mut previous) = (Vec::new(), None::<usize>);
    for (index, exit, is_recovered) in whole.faults() {
        if !is_recovered || !matches!(exit.kind, Kind::Exit(_)) {
            continue;
        }
        let is_same_failure = previous.is_some_and(|previous| {
            exit.time - events[previous].time < MAX_SHUTDOWN_TIME
                && !events[previous..index].iter().any(Event::is_progress)
        });
        if is_same_failure {
            times.pop();
        }
        times.push(exit.time.saturating_add(1));
        previous = Some(index);
    }
    times
}

/// Returns the first loss that is not finite. If the run ends with such losses, it is the first of those.
fn first_nan(attempt: &Attempt<'_>, events: &[Event]) -> Option<Finding> {
    // For each worker, the first NaN that no finite loss follows.
    let mut lasting = BTreeMap::new();
    for event in events {
        if event.kind == Kind::Nan {
            lasting.entry(&event.worker).or_insert(event);
        } else if event.kind == Kind::Progress && event.text.to_ascii_lowercase().contains("loss") {
            lasting.remove(&event.worker);
        }
    }
    let recovered = lasting.is_empty();
    let mut nans: Vec<_> = lasting.into_values().collect();
    if recovered {
        nans.extend(events.iter().filter(|event| event.kind == Kind::Nan));
    }
    // Gradients spread a NaN to all ranks within one step, which can be shorter than the clock skew.
    let earliest = nans.iter().map(|event| event.time).min()?;
    nans.retain(|event| event.time - earliest <= MAX_CLOCK_SKEW);
    let first = nans.into_iter().min_by_key(|event| (event.step.unwrap_or(u64::MAX), event.time))?;
    let finding = attempt.finding(FindingKind::Nan, first, &first.worker);
    let value = if first.message.to_lowercase().contains("nan") { "NaN" } else { "infinite" };
    let lead = if recovered { "a loss that was" } else { "the loss became" };
    Some(Finding { message: format!("{lead} {value}: {}", first.message), recovered, ..finding })
}

/// Returns the rank that stopped logging long before all others. This needs no training steps in the lines.
fn earliest_to_stop(workers: &BTreeMap<WorkerId, WorkerStats>) -> Option<WorkerId> {
    let ranks = workers.iter().filter(|(id, stats)| id.rank.is_some() && stats.extent.lines > 0);
    let mut ends: Vec<_> = ranks.map(|(id, stats)| (stats.extent, id)).collect();
    ends.sort_by_key(|(extent, _)| extent.last);
    let [(first, id), (second, _), _, ..] = ends[..] else { return None };
    let is_early = first.lines < second.lines && !is_recent(first, second.last, MAX_SHUTDOWN_TIME);
    is_early.then(|| id.clone())
}

fn is_recent(extent: Extent, now: Timestamp, max_quiet_time: i64) -> bool {
    let intervals = i64::try_from(extent.lines).unwrap_or(i64::MAX) - 1;
    let interval = if intervals > 0 { (extent.last - extent.first) / intervals } else { 0 };
    now.saturating_sub(extent.last) <= max_quiet_time.max(interval.saturating_mul(MAX_QUIET_INTERVALS))
}
