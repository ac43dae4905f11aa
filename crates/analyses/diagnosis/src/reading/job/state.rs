//! Decides the state of a job from the latest reports about it and its parts.

use skald_formats::state_report::{State, StateReport, TERMINATED};

use crate::reading::launch::Subject;

pub(super) const DEADLINE_EXCEEDED: &str = "DeadlineExceeded";

/// Returns the state of the run whose latest attempts are `current`.
pub(super) fn summarize(
    current: &[StateReport],
    past: &[StateReport],
    failed: Option<&StateReport>,
) -> Option<StateReport> {
    let whole = current.first().filter(|first| first.part.is_empty());
    let parts = &current[usize::from(whole.is_some())..];
    let find =
        |state| parts.iter().filter(|part| part.state == state).max_by_key(|part| !part.reason.is_empty());
    let blocked = current.iter().find(|part| part.needs_action && part.state == State::Waiting);
    let active = blocked.or(find(State::Running));
    // A run that gets nodes itself, as a Slurm job does, knows better than the commands in it.
    let has_nodes =
        past.iter().chain(whole).any(|report| report.part.is_empty() && report.start_second.is_some());
    // One rank may have the job requeued, which ends the others.
    let is_retried = |failed: &StateReport| {
        current.iter().any(|part| part.state == State::Retrying || part.attempt > failed.attempt)
    };
    let final_failure = failed.filter(|failed| !is_retried(failed));
    // Slurm looks only at the exit code of the script. That script may itself have sent `SIGTERM` to a command.
    let crash =
        final_failure.filter(|part| Subject::new(part) == Subject::Command && part.reason != TERMINATED);

    let missed = whole.and_then(|whole| find_missed_start(whole, current));

    let decisive = match whole {
        Some(whole) if matches!(whole.state, State::Succeeded | State::Cancelled) => {
            missed.or(crash).unwrap_or(whole)
        }
        Some(whole) if whole.state.is_final() || has_nodes => missed.unwrap_or(whole),
        Some(whole) => active.or(failed).or(find(State::Waiting)).unwrap_or(whole),
        None => {
            let rest = [
                State::Retrying,
                State::Waiting,
                State::Failed,
                State::Cancelled,
                State::Ended,
                State::Succeeded,
            ];
            final_failure.or(active).or(rest.into_iter().find_map(find))?
        }
    };
    let state = match decisive.state {
        State::Retrying if decisive.needs_action => State::Failed,
        State::Cancelled if missed.is_some() => State::Failed,
        State::Failed if whole.is_some_and(|whole| !whole.state.is_final()) => State::Retrying,
        // Its parts are done, and the platform is about to say so.
        State::Waiting
            if decisive.part.is_empty() && decisive.reason.is_empty() && find(State::Succeeded).is_some() =>
        {
            State::Running
        }
        state => state,
    };

    let newest = current.iter().max_by_key(|part| part.start_second)?;
    let failed = if state == State::Failed { failed } else { None };
    let run = whole.or(failed).unwrap_or(newest).clone();
    Some(StateReport {
        state,
        needs_action: decisive.needs_action && state == State::Waiting,
        exit_code: decisive.exit_code.or(failed.and_then(|part| part.exit_code)),
        part: failed.unwrap_or(decisive).part.clone(),
        start_second: run.start_second.or(newest.start_second),
        owner: if run.owner.is_empty() { newest.owner.clone() } else { run.owner },
        id: run.id,
        name: run.name,
        schedule: run.schedule,
        links: run.links,
        ..decisive.clone()
    })
}

/// Returns the attempt that could not start, if a deadline or the next run of a schedule has ended the run before that was reported.
fn find_missed_start<'a>(whole: &StateReport, current: &'a [StateReport]) -> Option<&'a StateReport> {
    let is_replaced = whole.state == State::Cancelled && !whole.schedule.is_empty();
    if !is_replaced && whole.reason != DEADLINE_EXCEEDED {
        return None;
    }
    current.iter().find(|part| part.needs_action && part.state == State::Cancelled)
}
