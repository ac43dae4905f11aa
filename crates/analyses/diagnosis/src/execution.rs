//! An *execution* is what fails as one: a command with all its ranks, or an attempt of a platform's job with all its pods.
//!
//! A run groups executions for display. [`Executions::verdicts`] says which of them are incidents. It depends only on the set of reports
//! and on each execution's own status, so no order of arrival, and no time of asking, changes it.

pub(crate) mod id;
mod jobs;
mod retries;
pub(crate) mod unit;
pub(crate) mod verdict;

use std::collections::BTreeMap;
use std::time::Duration;

use skald_formats::state_report::{State, TERMINATED};
use skald_model::time::TimestampExt as _;
use skald_model::{TimeRange, Timestamp};

use self::id::{IncidentId, IncidentKind};
use self::retries::SHUTDOWN_TIME;
pub use self::retries::{CRASH_LOOP, RETRY_GRACE};
use self::unit::{Blame, Execution};
use self::verdict::{Problem, Verdict};
use crate::events::platform::{describe_stop, has_reached_time_limit};
use crate::outcome::finding::Status;
use crate::reading::job::Job;
use crate::reading::launch::{Launch, Reports, Subject};

/// The executions of a run, in the order of their starts. There is at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Executions {
    all: Vec<Execution>,
    /// When the newest job has taken the run over from an earlier one.
    reused_at: Option<Timestamp>,
    /// The time of the last report.
    observed: Timestamp,
}

impl Executions {
    /// Returns `None` if there are no reports.
    pub fn new(reports: Reports) -> Option<Self> {
        let launches = reports.into_launches();
        let observed = launches.iter().map(|launch| launch.last_seen).max()?;
        let mut all = unit::group(launches);

        let loop_start = retries::hold_loop(&mut all);
        retries::link(&mut all, observed);
        let reused_at = jobs::mark_superseded(&mut all, loop_start);
        link_to_jobs(&mut all);
        link_to_parents(&mut all);
        Some(Self { all, reused_at, observed })
    }

    /// Returns them.
    pub fn all(&self) -> &[Execution] {
        &self.all
    }

    /// Returns the state of the run.
    pub fn job(&self) -> Job {
        let current = self.all.iter().filter(|execution| !execution.is_superseded);
        unit::fold(current.flat_map(|execution| &execution.launches).cloned(), self.reused_at)
    }

    /// Returns the state of one execution, as if it were a run of its own.
    pub fn own_job(&self, index: usize) -> Job {
        let own = &self.all[index];
        // Only the platform knows that it has ended a command for its time limit or its memory.
        let job = own
            .job
            .map(|job| &self.all[job])
            .filter(|job| own.report.state == State::Failed && is_stopped_with(job, own))
            .filter(|job| !has_exited_before_limit(job, own));
        let launches = own.launches.iter().chain(job.into_iter().flat_map(|job| &job.launches));
        unit::fold(launches.map(|launch| Launch::alone(launch.clone())), None)
    }

    /// Returns the times in which the lines of an execution lie. If they `are_labelled` with its command, only launches with the same
    /// label bound them.
    pub fn line_times(&self, index: usize, are_labelled: bool) -> TimeRange {
        let own = &self.all[index];
        let shares_lines = |other: &&Execution| {
            other.is_command() == own.is_command()
                && (!are_labelled || other.report.command_id == own.report.command_id)
        };
        let has_earlier = self.all[..index].iter().any(|other| shares_lines(&other));
        let next = self.all[index + 1..].iter().filter(shares_lines).find(|next| next.first > own.last);
        let mut times = TimeRange::new(
            if has_earlier { own.first } else { Timestamp::MIN },
            next.map_or(Timestamp::MAX, |next| next.first),
        );

        // The job around a command has lines of its own. Only the cause of a failure may be logged after the end.
        if !are_labelled && own.job.is_some() {
            times.start = own.first;
            if own.report.state == State::Succeeded {
                times.end = times.end.min(own.last.plus(Duration::from_secs(1)));
            }
        }
        times
    }

    /// Returns the execution that stands for the run if no other has a problem: the platform's job, or else the newest command.
    pub fn main(&self) -> usize {
        let rank =
            |(index, own): (usize, &Execution)| (own.is_current(), !own.is_command(), own.is_open(), index);
        self.all.iter().enumerate().map(rank).max().expect("there is an execution").3
    }

    /// Returns the launch of the command `id` to which a line with this `time` belongs.
    pub fn find_command(&self, id: &str, time: Timestamp) -> Option<usize> {
        let is_named = |own: &Execution| own.report.command_id == id;
        let started = self.all.iter().rposition(|own| is_named(own) && own.first <= time);
        started.or_else(|| self.all.iter().position(is_named))
    }

    /// Returns a verdict for each execution. `run` identifies the run, and `statuses` are those that reports and lines give the executions.
    ///
    /// # Panics
    /// Panics unless there is a status for each execution.
    pub fn verdicts(&self, run: &str, statuses: &[Status]) -> Vec<Verdict> {
        assert_eq!(statuses.len(), self.all.len(), "each execution has a status");
        let blames = self.blames(statuses);
        let verdict = |(index, own): (usize, &Execution)| Verdict {
            execution: own.id,
            alias: own.alias(),
            delegate: delegate(&blames, index),
            command: Verdict::hash_command(&own.report.command_id),
            is_open: own.is_open(),
            times: own.times(),
            observed: own.launches.iter().map(|launch| launch.last_seen).fold(own.last, Timestamp::max),
            status: statuses[index],
            problem: problem(run, own, blames[index], statuses[index]),
            latest_retry: own.latest_retry,
            may_be_retried: own.may_be_retried() && self.observed.since(own.last) <= RETRY_GRACE,
        };
        self.all.iter().enumerate().map(verdict).collect()
    }

    /// Returns when the last command has failed in each job that its platform has stopped for another reason. The lines until then do not
    /// explain that stop.
    pub fn earlier_failures(&self, statuses: &[Status]) -> BTreeMap<usize, Timestamp> {
        let blames = self.blames(statuses);
        let failures = self.last_failures(&blames, statuses).into_iter();
        let is_own = |job: usize| self.all[job].report.state == State::Failed && blames[job] == Blame::Own;
        failures.filter(|(job, _)| is_own(*job)).map(|(job, command)| (job, self.all[command].last)).collect()
    }

    /// Makes one incident of the problem of a command and that of the command or the job around it. Only the lines may show either.
    fn blames(&self, statuses: &[Status]) -> Vec<Blame> {
        let mut blames = Vec::from_iter(self.all.iter().map(|own| own.blame));
        // A command starts after its parent, so this goes from the inside out.
        for (index, own) in self.all.iter().enumerate().rev() {
            let culprit = if let Blame::Command(inner) = blames[index] { inner } else { index };
            if let Some(parent) = own.parent
                && self.is_lasting(culprit, &blames)
                && statuses[index].is_incident()
                && statuses[parent] == statuses[index]
                && blames[parent] == Blame::Own
                && !has_own_stop(&self.all[parent], own)
            {
                blames[parent] = Blame::Command(culprit);
            }
        }

        let last_starts = BTreeMap::from_iter(self.all.iter().filter_map(|own| Some((own.job?, own.first))));
        for (position, command) in self.last_failures(&blames, statuses) {
            let job = &self.all[position];
            let own = &self.all[command];
            let has_gone_on = has_exited_before_limit(job, own) && last_starts[&position] > own.last;
            if job.report.state == State::Failed && !has_own_stop(job, own) && !has_gone_on {
                blames[position] = Blame::Command(command);
            }
        }
        blames
    }

    /// Returns the command of each job that has failed last, of those whose failure lasts.
    fn last_failures(&self, blames: &[Blame], statuses: &[Status]) -> BTreeMap<usize, usize> {
        let has_failed =
            |index: &usize| statuses[*index] == Status::Failed && self.is_lasting(*index, blames);
        let mut failures = Vec::from_iter((0..self.all.len()).filter(has_failed));
        failures.sort_by_key(|index| self.all[*index].last);
        failures.into_iter().filter_map(|index| Some((self.all[index].job?, index))).collect()
    }

    /// Returns `true` if a problem of that execution is its own incident, and no retry has ended it.
    fn is_lasting(&self, index: usize, blames: &[Blame]) -> bool {
        matches!(blames[index], Blame::Own | Blame::Loop { .. }) && self.all[index].latest_retry.is_none()
    }
}

fn delegate(blames: &[Blame], index: usize) -> Option<usize> {
    match blames[index] {
        Blame::Job(job) => delegate(blames, job).or(Some(job)),
        Blame::Command(command) => Some(command),
        Blame::Own | Blame::Retried | Blame::Loop { .. } => None,
    }
}

fn problem(run: &str, execution: &Execution, blame: Blame, status: Status) -> Option<Problem> {
    let kind = IncidentKind::new(status, execution.report.needs_action)?;
    match blame {
        Blame::Own => {
            let id = IncidentId::new(run, kind, execution.id.name(), execution.salt());
            Some(Problem { id, kind, is_shared: false })
        }
        Blame::Loop { streak, period } => {
            Some(Problem { id: IncidentId::new(run, kind, streak, period), kind, is_shared: true })
        }
        Blame::Retried | Blame::Job(_) | Blame::Command(_) => None,
    }
}

/// Links each command to the job around it, if a platform reports on that.
fn link_to_jobs(all: &mut [Execution]) {
    let mut jobs = BTreeMap::new();
    for (index, own) in all.iter().enumerate() {
        if own.launches.iter().any(|launch| launch.subject() == Subject::Job) {
            jobs.insert((own.report.id.clone(), own.attempt), (index, own.report.state));
        }
    }

    for own in all.iter_mut().filter(|own| own.is_command()) {
        let Some(&(job, state)) = jobs.get(&(own.report.id.clone(), own.attempt)) else { continue };
        own.job = Some(job);
        // It was killed together with its sender.
        own.is_cut_off = state.is_final();
        // The script may have sent that signal.
        if own.report.state == State::Failed && own.report.reason == TERMINATED {
            own.blame = Blame::Job(job);
        }
    }
}

/// Links each command to the one that has started it.
fn link_to_parents(all: &mut [Execution]) {
    let mut started = BTreeMap::new();
    for (index, own) in all.iter_mut().enumerate().filter(|(_, own)| own.is_command()) {
        own.parent = started.get(&own.launches[0].report.parent_command_id).copied();
        started.insert(own.report.command_id.clone(), index);
    }
}

/// Returns `true` if the platform has stopped `outer`, but not as its `command` failed.
fn has_own_stop(outer: &Execution, command: &Execution) -> bool {
    describe_stop(&outer.report).is_some() && !is_stopped_with(outer, command)
}

/// Returns `true` if the platform has stopped `job` as its `command` failed.
fn is_stopped_with(job: &Execution, command: &Execution) -> bool {
    job.report.state == State::Failed
        && describe_stop(&job.report).is_some()
        && job.last.since(command.last) <= SHUTDOWN_TIME
}

/// Returns `true` if `command` has exited without a signal, well before `job` reached its time limit.
fn has_exited_before_limit(job: &Execution, command: &Execution) -> bool {
    has_reached_time_limit(&job.report)
        && command.report.reason.is_empty()
        && command.report.exit_code.is_some_and(|code| code < 128)
        && job.last.since(command.last) > RETRY_GRACE
}
