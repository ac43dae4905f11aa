//! Folds Airflow's [statements](crate::airflow) about one DAG run into its state and the tries of its tasks.
//!
//! The lines of a DAG run may be many, and are spread over many places. Only those of one try are diagnosed, its *focus*: the try that
//! has failed first, or else the one that has taken longest.

use std::collections::BTreeMap;
use std::time::Duration;

use skald_formats::state_report::{State, StateReport};
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use skald_patterns::Extent;

use crate::cause::diagnosis::Diagnosis;
use crate::outcome::finding::{FindingKind, Rfc3339, Status};
use crate::outcome::task::{Task, Try};
use crate::reading::airflow::{AIRFLOW, DAG_FILE, RUN_TIMEOUT, Statement};
use crate::reading::job::Job;

/// The scheduler prints nothing about a run that a person marks as failed or deletes. Such a run is over after this silence,
/// if none of its tasks runs or waits.
const MAX_SILENCE: Duration = Duration::from_hours(1);
const MAX_SILENCE_OF_TASK: Duration = Duration::from_hours(7 * 24);
/// A line gets its timestamp at most this long after it was written.
const MAX_LINE_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of failed tasks that a message names.
const MAX_NAMED_TASKS: usize = 8;

/// A DAG run as Airflow sees it, or a DAG file.
#[derive(Clone, Debug)]
pub struct Workflow {
    /// The scheduler's last word on the whole run. Its state is `running` until there is one, and after the run was cleared.
    pub whole: Statement,
    /// The tries, by their task and number.
    pub tries: Vec<TaskTry>,
    /// The times from its start to its last statement.
    pub extent: Extent,
    /// Whether it is Airflow 2, whose pages have other addresses.
    pub is_airflow_2: bool,
}

/// What is known about one try of a task.
#[derive(Clone, Debug)]
pub struct TaskTry {
    /// The statement that decides its state, with the details of the others.
    pub latest: Statement,
    /// The times from its start to its last statement.
    pub extent: Extent,
}

impl Workflow {
    /// Folds the `statements` of one subject, each with the time of its line. Their order does not matter, and they may be repeated.
    /// Returns `None` if there are none.
    pub fn new(mut statements: Vec<(Timestamp, Statement)>) -> Option<Self> {
        statements.sort();
        let mut whole = Statement { is_result: false, ..statements.first()?.1.clone() };
        whole.report = StateReport { state: State::Running, part: String::new(), attempt: 0, ..whole.report };

        let is_airflow_2 = statements.iter().any(|(_, statement)| statement.is_airflow_2);
        let mut extent = Extent::default();
        let mut tries = BTreeMap::<_, TaskTry>::new();
        let mut failed_at = Timestamp::MIN;
        for (time, statement) in statements {
            let times = Extent { lines: 0, first: time.minus(statement.duration), last: time };
            extent.merge(times);
            if statement.report.part.is_empty() {
                // Two installations may share a namespace. A success that began before the failure is the other's, and must not hide it.
                if statement.report.state == State::Failed {
                    failed_at = time;
                } else if failed_at.since(times.first) > MAX_LINE_DELAY {
                    continue;
                }
                whole.add_verdict(&statement);
                if statement.is_result {
                    continue;
                }
            }

            let key = (statement.report.part.clone(), statement.report.attempt);
            if let Some(known) = tries.get_mut(&key)
                && statement.by != DAG_FILE
            {
                known.add(statement, times);
                continue;
            }
            // A further try that begins after the end shows that the run was cleared. A first one may only have been queued.
            if statement.report.state == State::Running
                && statement.report.attempt > 0
                && whole.report.state.is_final()
            {
                whole.report.state = State::Running;
                whole.report.attempt += 1;
            }
            tries.insert(key, TaskTry { latest: statement, extent: times });
        }
        Some(Self { whole, tries: tries.into_values().collect(), extent, is_airflow_2 })
    }

    /// Returns the last try of each task.
    fn last_tries(&self) -> impl Iterator<Item = &TaskTry> {
        self.tries_by_task().filter_map(<[TaskTry]>::last)
    }

    fn tries_by_task(&self) -> impl Iterator<Item = &[TaskTry]> {
        self.tries.chunk_by(|a, b| a.latest.report.part == b.latest.report.part)
    }

    /// Returns the last tries that have failed, in the order of their ends. Those that the run has tolerated come last.
    pub fn failed(&self) -> Vec<&TaskTry> {
        let mut failed = Vec::from_iter(self.last_tries().filter(|task| task.state() == State::Failed));
        // A task that has succeeded between two failures shows that the run went on after the first.
        let last_start = failed.iter().map(|task| task.extent.first).max();
        let successes = self
            .last_tries()
            .filter(|task| task.state() == State::Succeeded && Some(task.extent.first) < last_start);
        let went_on = successes.map(|task| task.extent.first).max();
        failed.sort_by_key(|task| {
            (Some(task.extent.first) < went_on && Some(task.extent.last) < last_start, task.extent.last)
        });
        failed
    }

    /// Returns the try whose lines explain the state of the run.
    pub fn focus(&self) -> Option<&TaskTry> {
        let longest = |states: &[State]| {
            let tries = self.last_tries().filter(|task| states.contains(&task.state()));
            let end = |task: &TaskTry| {
                if task.state() == State::Running { self.extent.last } else { task.extent.last }
            };
            tries.max_by_key(|task| end(task).since(task.extent.first))
        };
        // The scheduler skips the tasks of a run that has timed out.
        let unfinished = [State::Running, State::Retrying, State::Waiting, State::Cancelled];
        match self.whole.report.state {
            State::Failed if self.whole.report.reason == RUN_TIMEOUT => longest(&unfinished),
            State::Failed => self.failed().first().copied().or_else(|| longest(&unfinished[..3])),
            State::Succeeded => longest(&[State::Succeeded]),
            _ => longest(&[State::Running]).or_else(|| longest(&[State::Retrying])),
        }
    }

    fn state(&self, now: Timestamp) -> State {
        let has = |state| self.last_tries().any(|task| task.state() == state);
        let is_active = [State::Running, State::Retrying, State::Waiting].into_iter().any(has);
        match self.whole.report.state {
            state if state.is_final() => state,
            _ if now.since(self.extent.last) > if is_active { MAX_SILENCE_OF_TASK } else { MAX_SILENCE } => {
                State::Ended
            }
            _ if has(State::Retrying) && !has(State::Running) => State::Retrying,
            _ => State::Running,
        }
    }

    /// Returns the state of the run as of `now`, for the diagnosis of the lines of `focus`. `link` is the address of its page.
    pub fn to_job(&self, focus: Option<&TaskTry>, link: Option<String>, now: Timestamp) -> Option<Job> {
        let whole = &self.whole.report;
        let state = self.state(now);
        let mut report = StateReport {
            // A run that was cleared is a new one to those who were told of its failure.
            id: if whole.attempt == 0 {
                whole.id.clone()
            } else {
                format!("{} ({})", whole.id, whole.attempt + 1)
            },
            state,
            platform: AIRFLOW.to_owned(),
            schedule: whole.schedule.clone(),
            links: link.map(|link| (AIRFLOW.to_owned(), link)).into_iter().collect(),
            ..StateReport::default()
        };

        if state == State::Failed && whole.reason == RUN_TIMEOUT {
            report.reason.clone_from(&whole.reason);
        } else if let (State::Failed | State::Retrying, Some(own)) = (state, focus) {
            report.reason.clone_from(&own.latest.report.reason);
            report.message.clone_from(&own.latest.report.message);
            report.exit_code = own.latest.report.exit_code;
        }
        Some(Job::new([(if state.is_final() { self.extent.last } else { now }, report)])?.repeated())
    }

    /// Turns the `diagnosis` of the lines of `focus` into that of the run.
    pub fn complete(&self, diagnosis: &mut Diagnosis, focus: Option<&TaskTry>, now: Timestamp) {
        // A sensor, or a task that waits for another system, is silent for as long as it likes.
        let is_waiting = diagnosis.status == Status::Stalled && diagnosis.last_progress == Timestamp::MIN;
        let status = match self.state(now) {
            State::Succeeded if diagnosis.status != Status::Diverged => Some(Status::Succeeded),
            State::Ended => Some(Status::Stopped),
            _ => is_waiting.then_some(Status::Running),
        };
        if let Some(status) = status {
            diagnosis.status = status;
            diagnosis.category = None;
            diagnosis.findings.clear();
        }

        let has_lines = diagnosis.workers.values().any(|stats| stats.extent.lines > 0);
        let has_reason =
            |task: &TaskTry| !task.latest.report.reason.is_empty() || task.latest.report.exit_code.is_some();
        if let Some(cause) = diagnosis.findings.first_mut()
            && cause.kind == FindingKind::Unexplained
            && !focus.is_some_and(has_reason)
        {
            cause.message = self.describe_unexplained(focus, has_lines).to_owned();
            cause.text.clone_from(&cause.message);
        }

        let task = if diagnosis.findings.is_empty() { None } else { focus };
        diagnosis.task = task.map_or_default(|task| task.latest.report.part.clone());
        diagnosis.other_tasks = self.other_failed_tasks(&diagnosis.task, diagnosis.status);
        diagnosis.tasks = self.to_tasks();
        diagnosis.restarts = 0;
    }

    fn describe_unexplained(&self, focus: Option<&TaskTry>, has_lines: bool) -> &'static str {
        if self.whole.by == DAG_FILE {
            "the DAG file does not import; Airflow's list of DAGs shows the error"
        } else if focus.is_none() {
            "the scheduler names no failed task"
        } else if has_lines {
            "the task has failed, and its lines show no error"
        } else {
            "the task has failed, and its lines have not reached Skald; Airflow's page of the task shows whether it has started"
        }
    }

    fn other_failed_tasks(&self, own: &str, status: Status) -> Vec<String> {
        let failed = if status == Status::Failed { self.failed() } else { Vec::new() };
        let names = failed.into_iter().map(|task| task.latest.report.part.clone());
        names.filter(|name| name != own).take(MAX_NAMED_TASKS).collect()
    }

    fn to_tasks(&self) -> Vec<Task> {
        let mut tasks = Vec::new();
        for tries in self.tries_by_task().filter(|tries| !tries[0].latest.report.part.is_empty()) {
            let mut task = Task { name: tries[0].latest.report.part.clone(), ..Task::default() };
            for (index, own) in tries.iter().enumerate() {
                task.tries.push(own.to_try(index + 1 < tries.len() || self.whole.report.state.is_final()));
            }
            tasks.push(task);
        }
        tasks.sort_by_key(|task| task.tries[0].first);
        tasks
    }
}

impl Statement {
    /// DAG files in several folders may have one name, so a file that imports mends only its own error.
    fn add_verdict(&mut self, verdict: &Self) {
        let is_mended = verdict.by == DAG_FILE && verdict.report.state == State::Succeeded;
        if !is_mended || self.report.name.ends_with(&verdict.report.name) {
            self.report = StateReport { attempt: self.report.attempt, ..verdict.report.clone() };
        }
    }
}

impl TaskTry {
    fn state(&self) -> State {
        self.latest.report.state
    }

    /// The lines of a task and of the scheduler have different clocks, so the scheduler's result outranks any later line.
    fn add(&mut self, mut next: Statement, times: Extent) {
        self.extent.merge(times);
        let rank = |own: &Statement| match own.report.state {
            _ if own.is_result => 3,
            State::Retrying => 2,
            State::Failed => 1,
            _ => 0,
        };
        if rank(&next) >= rank(&self.latest) {
            std::mem::swap(&mut self.latest, &mut next);
        }

        let known = &mut self.latest;
        if known.report.state >= State::Retrying
            && next.report.state == State::Failed
            && known.report.reason.is_empty()
        {
            known.report.reason = next.report.reason;
            known.report.message = next.report.message;
        }
        for (own, other) in [(&mut known.uuid, next.uuid), (&mut known.pod, next.pod)] {
            if own.is_empty() {
                *own = other;
            }
        }
    }

    /// A try `is_over` if it has a successor, or the run has ended.
    fn to_try(&self, is_over: bool) -> Try {
        let status = match self.state() {
            State::Failed => Status::Failed,
            State::Retrying if is_over => Status::Failed,
            State::Succeeded => Status::Succeeded,
            State::Cancelled => Status::Cancelled,
            _ if is_over => Status::Stopped,
            State::Retrying => Status::Retrying,
            State::Waiting => Status::Waiting,
            State::Running | State::Ended => Status::Running,
        };
        Try {
            number: self.latest.report.attempt.saturating_add(1),
            status,
            reason: self.latest.report.reason.clone(),
            first: Rfc3339(self.extent.first),
            last: Rfc3339(self.extent.last),
        }
    }
}
