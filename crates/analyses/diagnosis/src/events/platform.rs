//! Puts what a platform says of a run into plain words, as the last event of the run.
//!
//! That event has a source of its own. It thus follows no line and precedes none, however the platform rounds its times.

use skald_formats::state_report::{State, StateReport};

use crate::events::event::{Event, Fault, Kind, Role, Severity, Verdict};
use crate::events::exits::{self, SIGKILL};
use crate::reading::airflow::RUN_TIMEOUT;
use crate::reading::job::{Job, KUBERNETES};
use crate::reading::length::Length;
use crate::reading::line::{Line, Origin};
use crate::reading::workers::{Roster, WorkerId};

/// The source of the event, which no line has.
pub(crate) const SOURCE: usize = usize::MAX;
/// These platforms know when a process has run out of memory, and say so.
const MEMORY_WATCHERS: [&str; 3] = [KUBERNETES, "Docker", "Slurm"];
/// The reasons of a container that has never run.
const START_FAILURES: [&str; 6] = [
    "StartError",
    "ContainerCannotRun",
    "ErrImagePull",
    "ImagePullBackOff",
    "InvalidImageName",
    "CreateContainerConfigError",
];

/// Returns the event that follows `index` others. `line` gives it its time.
pub(crate) fn event<'a>(job: &Job, line: &'a Line, roster: &Roster, index: usize) -> Event<'a> {
    let run = job.latest();
    let is_explained = !matches!(run.state, State::Failed | State::Retrying) || describe_stop(run).is_some();
    let report = if is_explained { run } else { job.failed_part.as_ref().unwrap_or(run) };
    let (kind, text) = describe(report, index > 0);

    let origin = Origin { host: report.part.clone(), rank: report.rank };
    let worker = if is_explained { WorkerId::default() } else { roster.resolve(&origin) };
    let headline = Some(Length::Headline.shorten(&text.replace('\n', " ")));
    Event { index, line, source: SOURCE, worker, kind, progress: None, text, headline, is_known_cause: false }
}

fn describe(report: &StateReport, has_lines: bool) -> (Kind, String) {
    let StateReport { state, reason, platform, .. } = report;
    let fatal = |role| Kind::Fault(Fault { severity: Severity::Fatal, role });
    // A container runtime wraps its error in those of all its layers.
    let message = report.message.rsplit("unable to start container process: ").next().unwrap_or_default();
    let details = if message.is_empty() { String::new() } else { format!(": {message}") };
    let words = format!("{}{details}", if reason.is_empty() { state.to_string() } else { reason.clone() });

    let is_blocked = report.needs_action && *state == State::Waiting;
    if is_blocked
        || (matches!(state, State::Failed | State::Retrying) && START_FAILURES.contains(&reason.as_str()))
    {
        return (fatal(Role::Specific), format!("cannot start: {words}"));
    }
    if !matches!(state, State::Failed | State::Retrying) {
        return (Kind::Verdict(Verdict::Cancelled), words);
    }
    if let Some(stop) = describe_stop(report) {
        return (Kind::Verdict(Verdict::Ended), format!("{stop} ({reason}){details}"));
    }
    let Some(code) = report.exit_code.filter(|code| *code != 0) else {
        let is_only_clue = !has_lines && !message.is_empty();
        return (if is_only_clue { fatal(Role::Specific) } else { Kind::Verdict(Verdict::Failed) }, words);
    };

    let signal = exits::signal_from_code(code);
    let exit = match signal {
        Some(SIGKILL) if MEMORY_WATCHERS.contains(&platform.as_str()) => {
            "ended by SIGKILL (signal 9)".to_owned()
        }
        Some(signal) => exits::describe(signal, ""),
        None => format!("exited with code {code}"),
    };
    (fatal(exits::role(signal)), exit + &details)
}

/// Returns `true` if the platform has ended the attempt because its time was up.
pub(crate) fn has_reached_time_limit(report: &StateReport) -> bool {
    matches!(report.reason.as_str(), "TIMEOUT" | "DEADLINE" | "DeadlineExceeded" | RUN_TIMEOUT)
}

/// Returns why the platform itself has ended the attempt, in words that `known_failures.yaml` knows.
pub(crate) fn describe_stop(report: &StateReport) -> Option<&'static str> {
    Some(match report.reason.as_str() {
        _ if has_reached_time_limit(report) => "reached its time limit",
        "OUT_OF_MEMORY" | "OOMKilled" => "killed because it ran out of memory",
        "NODE_FAIL" | "BOOT_FAIL" | "NodeLost" | "DeletionByPodGC" | "DeletionByTaintManager" => {
            "ended by a node failure"
        }
        "PREEMPTED" | "Preempted" | "Preempting" | "PreemptionByScheduler" => "was preempted",
        "Evicted" if report.message.contains("exceed") && !report.message.contains("node was low") => {
            "used more disk space than its limit"
        }
        "Evicted" | "EvictionByEvictionAPI" | "TerminationByKubelet" => "was evicted",
        _ => return None,
    })
}
