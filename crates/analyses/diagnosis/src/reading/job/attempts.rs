//! Tells the launches that make up the present of a job from those that later ones have replaced.

use std::collections::BTreeMap;

use skald_formats::state_report::{State, StateReport, TERMINATED};
use skald_model::Timestamp;
use skald_model::time::SECOND;

use crate::reading::launch::{Launch, Subject};

/// The platform whose parts are pods.
pub(crate) const KUBERNETES: &str = "Kubernetes";

/// What began after the failure that decides a run: a restart that the platform has cut short, or the next command of a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Aftermath {
    /// The pod, or empty for all hosts.
    pub(super) host: String,
    pub(super) start: Timestamp,
}

/// Returns the latest attempt of the whole job and of each part, and adds the others to `past`. Keeps the order of `launches`.
pub(super) fn latest_attempts(launches: Vec<Launch>, past: &mut Vec<StateReport>) -> Vec<Launch> {
    let mut latest = Vec::<Launch>::new();
    for mut next in launches {
        let is_same = |last: &mut Launch| {
            let [last, next] = [&last.report, &next.report];
            last.part == next.part && last.attempt == next.attempt && last.command_id == next.command_id
        };
        if latest.last_mut().is_some_and(is_same) {
            let last = latest.pop().expect("there is a last one");
            latest.push(if last.beginning() > next.beginning() { last } else { next });
            continue;
        }

        let is_earlier = |last: &mut Launch| {
            last.report.part == next.report.part && last.report.attempt < next.report.attempt
        };
        if let Some(Launch { mut report, .. }) = latest.pop_if(is_earlier) {
            // Slurm forgets the end of an attempt when it requeues the job.
            report.end_second.get_or_insert(next.beginning().min(next.first_seen).div_euclid(SECOND));
            if next.report.state == State::Waiting
                && next.report.start_second.is_none()
                && !next.report.needs_action
            {
                next.report.state = State::Retrying;
                next.report.reason.clone_from(&report.reason);
                next.report.message.clone_from(&report.message);
                next.report.exit_code = report.exit_code;
            }
            past.push(report);
        }
        latest.push(next);
    }
    latest
}

/// Gives the ranks that `SIGTERM` has ended the outcome of the one that has asked Slurm for the reason.
pub(super) fn share_reasons(attempts: &mut [Launch]) {
    let reports = attempts.iter().map(|attempt| &attempt.report);
    let informed =
        reports.filter(|part| part.state != State::Running && !["", TERMINATED].contains(&&*part.reason));
    let outcomes = BTreeMap::from_iter(
        informed.map(|part| (part.command_id.clone(), (part.state, part.reason.clone()))),
    );

    for Launch { report, .. } in attempts.iter_mut().filter(|attempt| attempt.report.reason == TERMINATED) {
        if let Some(outcome) = outcomes.get(&report.command_id) {
            (report.state, report.reason) = outcome.clone();
        }
    }
}

/// Takes back the last restart of a failed run in which no part's latest attempt has failed.
///
/// Kubernetes counts the restarts of a container instead of its crashes. A Job with `restartPolicy: OnFailure` therefore fails just
/// after its container has started again, and the crash that explains the failure is that of the attempt before.
pub(super) fn take_cut_attempt(attempts: &mut [Launch], past: &mut Vec<StateReport>) -> Option<Aftermath> {
    if attempts.iter().any(|attempt| is_failed_part(&attempt.report)) {
        return None;
    }

    let crashes =
        past.iter().enumerate().filter(|(_, part)| part.platform == KUBERNETES && is_failed_part(part));
    let (index, crash) = crashes.max_by_key(|(_, part)| part.end_second)?;
    let cut = attempts.iter_mut().find(|cut| cut.report.part == crash.part)?;
    let cut = std::mem::replace(&mut cut.report, past.remove(index));
    // The crash may be in the same second as the restart.
    Some(Aftermath { host: cut.part, start: cut.start_second?.saturating_add(1).saturating_mul(SECOND) })
}

/// Removes the parts that had ended before the last one started. If the run `has_failed`, that is the last one that failed.
pub(super) fn take_replaced_parts(attempts: &mut Vec<Launch>, has_failed: bool) -> Vec<StateReport> {
    let parts = attempts.iter().filter(|attempt| !attempt.report.part.is_empty());
    let starts = parts.filter(|part| !has_failed || is_failure(&part.report)).filter_map(|part| {
        let start = part.report.start_second.or(is_failure(&part.report).then_some(last_second(part)))?;
        Some((start, part.report.attempt))
    });
    let Some((last_start, last_attempt)) = starts.max() else { return Vec::new() };

    let replaced = attempts.extract_if(.., |attempt| {
        let report = &attempt.report;
        let last = last_second(attempt);
        let end = report.end_second.unwrap_or(last).max(report.start_second.unwrap_or(last));
        // Within an attempt, a later command is a peer or the next step of a script. A failed node reports no end of its commands.
        // A command that has only announced a requeue may never start again.
        let is_earlier = if attempt.subject() == Subject::Command {
            report.attempt < last_attempt || (report.start_second.is_none() && last < last_start)
        } else {
            end < last_start && report.state.is_final()
        };
        is_earlier && !report.part.is_empty()
    });
    replaced.map(|attempt| attempt.report).collect()
}

pub(super) fn last_second(launch: &Launch) -> i64 {
    launch.reported_at.div_euclid(SECOND)
}

pub(super) fn is_failed_part(report: &StateReport) -> bool {
    !report.part.is_empty() && is_failure(report)
}

fn is_failure(report: &StateReport) -> bool {
    matches!(report.state, State::Failed | State::Retrying)
}
