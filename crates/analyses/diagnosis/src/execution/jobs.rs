//! Finds the newest job of a run. It decides the status, and earlier jobs with the same labels keep only their incidents.

use std::collections::BTreeSet;

use skald_formats::state_report::State;
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;

use super::unit::Execution;
use crate::reading::launch::{MAX_STATE_AGE, Subject};

/// Marks the executions of earlier jobs, and returns when the newest began if there are any. No job that starts after `until` takes over.
pub(super) fn mark_superseded(all: &mut [Execution], until: Option<Timestamp>) -> Option<Timestamp> {
    match newest_submission(all) {
        Some(id) => {
            for execution in all.iter_mut() {
                execution.is_superseded = execution.report.id != id;
            }
            let newest = all.iter().filter(|execution| !execution.is_superseded);
            let start =
                newest.flat_map(|own| &own.launches).map(|own| own.beginning().min(own.first_seen)).min();
            let has_others = all.iter().any(|execution| execution.is_superseded && has_whole(execution));
            if has_others { start } else { None }
        }
        None => {
            let position = last_takeover(all, until.unwrap_or(Timestamp::MAX))?;
            for execution in &mut all[..position] {
                execution.is_superseded = true;
            }
            Some(all[position].first)
        }
    }
}

/// Returns the ID of the job that a platform has reported last for the first time.
fn newest_submission(all: &[Execution]) -> Option<String> {
    let wholes = all.iter().flat_map(|own| &own.launches).filter(|launch| launch.subject() == Subject::Job);
    let mut submissions = Vec::from_iter(wholes.map(|whole| (whole.first_seen, &whole.report.id)));
    submissions.sort();

    let mut known = BTreeSet::new();
    submissions.retain(|(_, id)| known.insert(*id));
    submissions.last().map(|(_, id)| (*id).clone())
}

fn has_whole(execution: &Execution) -> bool {
    execution.launches.iter().any(|launch| launch.subject() == Subject::Job)
}

/// Returns the position of the last command of another job that has started while no command ran. Jobs that overlap share the run.
fn last_takeover(all: &[Execution], until: Timestamp) -> Option<usize> {
    let mut ids = BTreeSet::new();
    let mut busy_until = Timestamp::MIN;
    let mut takeover = None;
    for (position, own) in all.iter().enumerate().filter(|(_, own)| own.is_command() && own.first <= until) {
        let is_another_job = !ids.is_empty() && !ids.contains(&own.report.id);
        if is_another_job && own.start().is_some_and(|start| start >= busy_until) {
            ids.clear();
            takeover = Some(position);
        }
        ids.insert(&own.report.id);

        for launch in &own.launches {
            let runs = launch.report.state == State::Running;
            busy_until = busy_until.max(if runs { launch.end().plus(MAX_STATE_AGE) } else { launch.end() });
        }
    }
    takeover
}
