//! The incidents of a script, from what has really happened. This restates the rules of `docs/states.md`, and uses no code of the monitor.

use skald_model::Timestamp;
use skald_model::time::{MINUTE, SECOND};

use super::{Ending, JobEnding, Launch, Script};

/// A failure is no incident if its command starts again within this time.
const GRACE: i64 = 10 * SECOND;
/// From this failure in a row on, a command is in a crash loop.
pub(super) const CRASH_LOOP: usize = 10;
/// A crash loop is one incident for each such period.
const LOOP_PERIOD: i64 = 15 * MINUTE;
/// A time limit that strikes at most this long after the failure of a command adds no incident, unless another command has started since.
const AFTERMATH: i64 = 2 * MINUTE;

/// An incident that must be recorded and told.
pub(super) struct Incident {
    pub(super) status: &'static str,
    /// The values of `command_id` that its events may have. That of the job itself is empty.
    pub(super) command_ids: Vec<String>,
    /// Its cause contains one of these. There are none if no line or reason explains it.
    pub(super) causes: Vec<String>,
    /// When it has happened.
    pub(super) time: Timestamp,
    pub(super) fate: Resolution,
}

/// Whether an incident is over in the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resolution {
    Open,
    /// A later launch of its command has succeeded.
    Resolved,
    /// A later launch has failed too. It was resolved if the monitor has seen that launch run.
    Superseded,
}

pub(super) fn incidents(script: &Script) -> Vec<Incident> {
    let mut launches = Vec::from_iter(&script.launches);
    launches.sort_by_key(|launch| (launch.command, launch.start));

    let mut incidents = Vec::new();
    for tries in launches.chunk_by(|a, b| a.command == b.command) {
        incidents.extend(command_incidents(tries));
    }
    incidents.extend(job_incident(script, &incidents));
    incidents
}

/// `tries` are the launches of one command, of which all but the last have crashed.
fn command_incidents(tries: &[&Launch]) -> Vec<Incident> {
    let has_succeeded = tries.last().is_some_and(|launch| launch.ending == Ending::Succeeds);
    let mut incidents: Vec<Incident> = Vec::new();
    let mut period = None;

    for (earlier_failures, launch) in tries.iter().enumerate() {
        let Some(mut incident) = failure(launch) else { continue };
        let retry = tries.get(earlier_failures + 1);
        let is_in_loop = earlier_failures + 1 >= CRASH_LOOP;
        if has_succeeded {
            incident.fate = Resolution::Resolved;
        } else if retry.is_some() && !is_in_loop {
            incident.fate = Resolution::Superseded;
        }

        if !is_in_loop {
            if retry.is_none_or(|retry| retry.start - launch.end > GRACE) {
                incidents.push(incident);
            }
            continue;
        }

        let own_period = Some((launch.end - tries[CRASH_LOOP - 1].end) / LOOP_PERIOD);
        if period == own_period
            && let Some(current) = incidents.last_mut()
        {
            current.command_ids.append(&mut incident.command_ids);
            current.causes.append(&mut incident.causes);
        } else {
            incidents.push(incident);
            period = own_period;
        }
    }
    incidents
}

/// Returns the incident that `launch` would be if nothing else had happened.
pub(super) fn failure(launch: &Launch) -> Option<Incident> {
    let status = match launch.ending {
        Ending::Crashes(_) | Ending::HidesCrash(_) => "failed",
        Ending::Diverges => "diverged",
        // The job reports why it was terminated.
        Ending::Succeeds | Ending::IsQuiet | Ending::IsTerminated => return None,
    };
    Some(Incident {
        status,
        command_ids: vec![launch.command_id.clone()],
        causes: vec![launch.exception().unwrap_or_else(|| "NaN".to_owned())],
        time: launch.end,
        fate: Resolution::Open,
    })
}

fn job_incident(script: &Script, of_commands: &[Incident]) -> Option<Incident> {
    let mut failures = of_commands
        .iter()
        .filter(|incident| incident.status == "failed" && incident.fate == Resolution::Open);
    let is_explained = match script.job_ending {
        JobEnding::Timeout => failures.any(|incident| {
            script.end - incident.time <= AFTERMATH
                && script.launches.iter().all(|launch| launch.start < incident.time)
        }),
        JobEnding::Completed | JobEnding::Failed => failures.next().is_some(),
    };
    if is_explained { None } else { job_failure(script) }
}

/// Returns the incident that the job would be if none of its commands had one.
pub(super) fn job_failure(script: &Script) -> Option<Incident> {
    if !script.is_followed() || script.job_ending == JobEnding::Completed {
        return None;
    }

    let terminated = script.launches.iter().filter(|launch| launch.ending == Ending::IsTerminated);
    Some(Incident {
        status: "failed",
        command_ids: terminated.map(|launch| launch.command_id.clone()).chain([String::new()]).collect(),
        causes: Vec::new(),
        time: script.end,
        fate: Resolution::Open,
    })
}

impl Incident {
    /// Returns `true` if `text` has its cause.
    pub(super) fn is_explained_by(&self, text: &str) -> bool {
        self.causes.iter().any(|cause| text.contains(cause))
    }
}
