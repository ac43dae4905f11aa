//! Groups launches into executions.

use std::collections::{BTreeMap, BTreeSet};

use skald_formats::state_report::{State, StateReport};
use skald_model::time::{SECOND, epoch_day};
use skald_model::{TimeRange, Timestamp};

use super::id::ExecutionId;
use crate::outcome::finding::Status;
use crate::reading::job::Job;
use crate::reading::launch::{Launch, Subject};

/// One [execution](super).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Execution {
    /// Identifies it.
    pub id: ExecutionId,
    /// Its state, from the reports of all its parts.
    pub report: StateReport,
    /// When it has started, or was first reported.
    pub first: Timestamp,
    /// When it has ended, or was last reported.
    pub last: Timestamp,
    /// If it has been started again, the position of the latest such start.
    pub latest_retry: Option<usize>,
    pub(super) launches: Vec<Launch>,
    pub(super) attempt: u32,
    pub(super) blame: Blame,
    /// The position of the platform's job in which it is a command.
    pub(super) job: Option<usize>,
    /// The position of the command that has started it.
    pub(super) parent: Option<usize>,
    /// Whether another job has taken the run over.
    pub(super) is_superseded: bool,
    /// Whether it is known to be over, even if it has not said so.
    pub(super) is_cut_off: bool,
}

/// Whose incident a failure of an execution is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Blame {
    Own,
    /// Nobody's, because it was started again at once.
    Retried,
    /// That of a crash loop, in one of its periods.
    Loop {
        streak: u64,
        period: i64,
    },
    /// That of the job at this position, if that fails.
    Job(usize),
    /// That of the command at this position.
    Command(usize),
}

/// Returns the executions in the order of their starts.
pub(super) fn group(launches: Vec<Launch>) -> Vec<Execution> {
    let mut commands = BTreeMap::<_, Vec<_>>::new();
    let mut jobs = BTreeMap::<_, Vec<_>>::new();
    for launch in launches {
        let StateReport { id, command_id, attempt, .. } = &launch.report;
        match launch.subject() {
            Subject::Command => {
                commands.entry((id.clone(), command_id.clone(), *attempt)).or_default().push(launch);
            }
            Subject::Job | Subject::Part => jobs.entry(id.clone()).or_default().push(launch),
        }
    }

    let groups = commands.into_values().flat_map(split_command).chain(jobs.into_values().flat_map(split_job));
    let mut all = Vec::from_iter(groups.map(Execution::new));
    all.sort_by_key(|execution| (execution.first, execution.attempt, execution.id));

    let mut names = BTreeSet::new();
    for execution in all.iter_mut().filter(|execution| !names.insert(execution.id)) {
        execution.id = execution.id.relaunched(execution.first.div_euclid(SECOND));
    }
    all
}

/// A command may keep its `command_id` when it starts again. A part that appears a second time then begins the next execution.
fn split_command(mut launches: Vec<Launch>) -> Vec<Vec<Launch>> {
    launches.sort_by_key(Launch::beginning);
    let mut groups = vec![Vec::new()];
    let mut parts = BTreeSet::new();
    for launch in launches {
        if !parts.insert(launch.report.part.clone()) {
            parts = BTreeSet::from([launch.report.part.clone()]);
            groups.push(Vec::new());
        }
        groups.last_mut().expect("there is a group").push(launch);
    }
    groups
}

/// Each launch of a job is an execution, with the parts that began in it.
fn split_job(launches: Vec<Launch>) -> Vec<Vec<Launch>> {
    let (wholes, parts): (Vec<_>, Vec<_>) =
        launches.into_iter().partition(|launch| launch.subject() == Subject::Job);
    if wholes.is_empty() {
        return split_parts(parts);
    }

    let mut groups = Vec::from_iter(wholes.into_iter().map(|whole| vec![whole]));
    for part in parts {
        let position = groups.iter().rposition(|group| group[0].beginning() <= part.beginning());
        groups[position.unwrap_or(0)].push(part);
    }
    groups
}

/// If nobody reports on their job, a part that starts after another has failed replaces that, and begins the next execution.
fn split_parts(mut parts: Vec<Launch>) -> Vec<Vec<Launch>> {
    parts.sort_by_key(Launch::beginning);
    let mut groups = vec![Vec::new()];
    let mut failed_at = Timestamp::MAX;
    for part in parts {
        if part.start().is_some_and(|start| start > failed_at) {
            failed_at = Timestamp::MAX;
            groups.push(Vec::new());
        }
        if part.report.state == State::Failed {
            failed_at = failed_at.min(part.end());
        }
        groups.last_mut().expect("there is a group").push(part);
    }
    groups
}

/// Returns the job of `launches`, which must not be empty.
pub(super) fn fold(launches: impl Iterator<Item = Launch>, reused_at: Option<Timestamp>) -> Job {
    let mut launches = Vec::from_iter(launches);
    launches.sort_by(|a, b| order(a).cmp(&order(b)));
    Job::from_launches(launches, reused_at).expect("there is a launch").repeated()
}

fn order(launch: &Launch) -> (&str, u32, &str, Timestamp) {
    (&launch.report.part, launch.report.attempt, &launch.report.command_id, launch.beginning())
}

impl Execution {
    fn new(launches: Vec<Launch>) -> Self {
        let lead = &launches[0];
        let attempt = if lead.subject() == Subject::Part { 0 } else { lead.report.attempt };
        let command = if lead.subject() == Subject::Command { lead.report.command_id.as_str() } else { "" };
        let mut report = fold(launches.iter().cloned(), None).latest().clone();
        command.clone_into(&mut report.command_id);

        // A rank that goes on after the failure of another does not move that failure.
        let has_ended = report.state >= State::Retrying;
        let deciding = launches.iter().filter(|launch| launch.is_over() || !has_ended);
        let first = launches.iter().map(Launch::beginning).min().expect("there is a launch");
        Self {
            id: ExecutionId::new(&report.id, command, attempt),
            first,
            last: deciding.map(Launch::end).fold(first, Timestamp::max),
            report,
            latest_retry: None,
            launches,
            attempt,
            blame: Blame::Own,
            job: None,
            parent: None,
            is_superseded: false,
            is_cut_off: false,
        }
    }

    /// Returns `true` if it is a command, and not a platform's job.
    pub fn is_command(&self) -> bool {
        !self.report.command_id.is_empty()
    }

    /// Returns `true` if it counts for the status of the run: it belongs to the newest job, and has not been started again.
    pub fn is_current(&self) -> bool {
        !self.is_superseded && self.latest_retry.is_none()
    }

    /// Returns `true` if it may still be waiting or running.
    pub fn is_open(&self) -> bool {
        !self.report.state.is_final() && !self.is_cut_off && self.latest_retry.is_none()
    }

    /// Returns `true` if it is only the announcement of an attempt that has since begun.
    pub fn is_announcement(&self) -> bool {
        self.is_command() && self.report.state == State::Retrying && self.start().is_none()
    }

    /// Returns its status by its reports alone. Its lines can show that it has crashed, diverged or hung.
    pub fn reported_status(&self) -> Status {
        match self.report.state {
            State::Failed => Status::Failed,
            State::Retrying if self.latest_retry.is_some() => Status::Failed,
            State::Retrying => Status::Retrying,
            State::Cancelled => Status::Cancelled,
            State::Succeeded => Status::Succeeded,
            State::Waiting if self.is_open() => Status::Waiting,
            State::Running if self.is_open() => Status::Running,
            State::Waiting | State::Running | State::Ended => Status::Stopped,
        }
    }

    /// Returns the times from its start, or an earlier wait, to its end or its last report.
    pub fn times(&self) -> TimeRange {
        let first = self.launches.iter().map(|launch| launch.first_seen).fold(self.first, Timestamp::min);
        TimeRange::inclusive(first, self.last)
    }

    /// See [`Verdict::alias`](super::verdict::Verdict::alias).
    pub(super) fn alias(&self) -> Option<ExecutionId> {
        let has_parts = self.launches.iter().any(|launch| launch.subject() == Subject::Part);
        (has_parts && self.attempt > 0).then(|| ExecutionId::new(&self.report.id, "", 0))
    }

    pub(super) fn start(&self) -> Option<Timestamp> {
        self.launches.iter().filter_map(Launch::start).min()
    }

    /// Without a `start_second` in its reports, no retry of it could be recognized. None excuses a crash loop.
    pub(super) fn may_be_retried(&self) -> bool {
        self.blame == Blame::Own
            && self.report.state.is_final()
            && self.start().is_some()
            && self.latest_retry.is_none()
    }

    /// Tells its incidents from those of other launches with its name. Each of its reports gives the same value, so ranks and pods,
    /// which start at different times, have only their day.
    pub(super) fn salt(&self) -> i64 {
        let lead = &self.launches[0];
        if lead.subject() == Subject::Part || lead.report.has_peers {
            epoch_day(self.first).into()
        } else {
            lead.report.start_second.unwrap_or_else(|| epoch_day(lead.end()).into())
        }
    }
}
