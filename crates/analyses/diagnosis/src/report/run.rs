//! The results of a diagnosis, as the HTTP API and the command line present them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skald_formats::state_report::State;
use skald_patterns::Extent;

use crate::cause::diagnosis::Diagnosis;
use crate::execution::id::ExecutionId;
use crate::outcome::finding::{
    Confidence, Finding, FindingKind, NO_LOGS, RANK_SILENT, RUN_HUNG, Rfc3339, Status,
};
use crate::outcome::task::Task;
use crate::outcome::usage::Usage;
use crate::reading::aliases::Aliases;
use crate::reading::evidence::Evidence;
use crate::reading::identity;
use crate::reading::job::{Job, KUBERNETES};
use crate::reading::known::{Category, RetryVerdict};
use crate::reading::workers::{WorkerId, WorkerStats};
use crate::report::facts::Facts;
use crate::report::next::NextStep;
use crate::report::progress::RunProgress;

/// The response of `/api/v1/runs`.
#[derive(Debug, Serialize, Deserialize)]
pub struct RunList {
    /// The labels and fields by which the selection can be grouped into runs.
    pub keys: Vec<String>,
    /// The number of runs, including those beyond the limit.
    pub total_runs: usize,
    /// The runs, most recently active first.
    pub runs: Vec<Run>,
    /// Reasons why the result is incomplete.
    pub warnings: Vec<String>,
}

/// The response of `/api/v1/runs/diagnosis`.
#[derive(Debug, Serialize, Deserialize)]
pub struct RunReport {
    /// The run, as in a list.
    #[serde(flatten)]
    pub run: Run,
    /// What went wrong: the cause first, then its consequences.
    pub findings: Vec<Finding>,
    /// The ranks or pods, in order.
    pub workers: Vec<Worker>,
    /// The tasks of a workflow, in the order in which they began.
    #[serde(default)]
    pub tasks: Vec<Task>,
    /// Reasons why the result is incomplete.
    pub warnings: Vec<String>,
}

/// One run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Run {
    /// The value of `by`, or for `filename`, the [name](crate::paths::short_names) of the run.
    pub id: String,
    /// The label or field that identifies the run.
    pub by: String,
    /// The service that logged most of its lines, or empty.
    pub service: String,
    /// How it ended.
    pub status: Status,
    /// What its platform says. Without one, the status is inferred from its lines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    /// The first finding in one line, or empty.
    pub cause: String,
    /// The kind of the cause, if the run failed.
    pub category: Option<Category>,
    /// How sure the cause is, if there is one.
    pub confidence: Option<Confidence>,
    /// The node on which the cause occurred, or empty. The node itself need not be at fault.
    #[serde(default)]
    pub node: String,
    /// The pod in which the cause occurred, or else the one that has failed or waits, or its only pod, or empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub pod: String,
    /// The task of a workflow in which the cause occurred, or empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub task: String,
    /// The command whose reports and lines give the status, if the run has several executions and one of them decides. Otherwise empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub command_id: String,
    /// The number of its executions, or 0 if it has only one.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub total_executions: usize,
    /// Those executions, oldest first. If they are many, those with a problem and the newest.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub executions: Vec<ExecutionSummary>,
    /// Its names and IDs in other tools, such as those of an MLflow run. They find the run as its `id` does.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub aliases: BTreeSet<String>,
    /// The HTTP or HTTPS addresses of its pages in other tools, by the name of the tool. They may come from its own lines.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<String, String>,
    /// The nodes that its lines, its labels or the accounting name.
    #[serde(default)]
    pub nodes: BTreeSet<String>,
    /// The cause without its numbers and paths, by which runs can be grouped. Empty if the run recovered.
    pub signature: String,
    /// The time of its oldest line.
    pub first: Rfc3339,
    /// The time of its newest line.
    pub last: Rfc3339,
    /// The number of lines.
    pub lines: u64,
    /// The number of error lines.
    pub errors: u64,
    /// The number of restarts. Ranks that restart together count once.
    pub restarts: usize,
    /// The number of ranks, or of pods if the lines have no rank. 0 if they have neither.
    pub ranks: usize,
    /// What to do about it.
    #[serde(flatten)]
    pub next: NextStep,
    /// Its duration, loss and settings.
    #[serde(flatten)]
    pub facts: Facts,
    /// How far it has come, unless it has succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<RunProgress>,
    /// Its owner and GPU hours.
    #[serde(flatten)]
    pub usage: Usage,
    /// Its files, if their paths identify it.
    pub files: Vec<String>,
    /// The LogQL query for its lines between `first` and `last`.
    pub query: String,
    /// Like `query`, but includes lines of the same processes that do not name a run, such as tracebacks.
    pub context_query: String,
}

/// One of the [executions](crate::Executions) of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ExecutionSummary {
    /// The value of the field `execution` in its events.
    pub id: ExecutionId,
    /// The name of its program or job, or empty.
    pub name: String,
    /// The platform's identity of its job.
    pub job: String,
    /// The label of its lines if it is a command, or empty.
    pub command_id: String,
    /// How often its job had been started again.
    pub attempt: u32,
    /// Its own status.
    pub status: Status,
    /// Its own cause, or empty.
    pub cause: String,
    /// The kind of that cause.
    pub category: Option<Category>,
    /// Its exit code, if that was reported.
    pub exit_code: Option<i32>,
    /// Whether it has been started again.
    pub is_retried: bool,
    /// When it has started.
    pub first: Rfc3339,
    /// When it has ended, or was last reported.
    pub last: Rfc3339,
    /// The LogQL query for its lines from `first` on.
    pub query: String,
}

/// What a platform has last [reported](skald_formats::state_report) about a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    /// Its name, such as `Kubernetes`, or empty.
    pub name: String,
    /// Its identity of the run.
    pub id: String,
    /// The state of the run.
    pub state: State,
    /// Its word for why the run is in that state, or empty.
    pub reason: String,
    /// Its sentence for that reason, or empty.
    pub message: String,
    /// The exit code of the run, or of the part that has failed.
    pub exit_code: Option<i32>,
    /// Whether the run will wait until a person acts.
    pub needs_action: bool,
    /// How often the platform has started the run or its parts again.
    pub restarts: usize,
    /// The CronJob or DAG that has started the run, or empty.
    pub schedule: String,
}

/// A rank of a run, or a pod whose lines have no rank.
#[derive(Debug, Serialize, Deserialize)]
pub struct Worker {
    /// For example `rank 3`, `trainer-1`, or `rank 3 on trainer-1` if several pods have a rank 3.
    pub name: String,
    /// The pod or host of its newest line, or empty.
    pub host: String,
    /// The kind of its first finding from which the run did not recover.
    pub state: Option<FindingKind>,
    /// The last training step that it logged, if that is among the lines read.
    pub step: Option<u64>,
    /// The time of its newest line. `None` if only the launcher mentions the worker.
    pub last: Option<Rfc3339>,
    /// The number of lines.
    pub lines: u64,
    /// The number of error lines.
    pub errors: u64,
    /// The LogQL query for its lines.
    pub query: String,
    /// The LogQL query for the lines of the other workers, as a baseline for a comparison.
    pub others_query: String,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(count: &usize) -> bool {
    *count == 0
}

impl Diagnosis {
    /// Builds a [`Run`] from this diagnosis and its `evidence`. The run's name and queries are left empty.
    pub fn to_run(&self, evidence: &Evidence) -> Run {
        let mut extent = Extent::default();
        for stats in self.workers.values() {
            extent.merge(stats.extent);
        }
        let cause = self.findings.first();
        let is_hidden = self.status == Status::Failed && self.reported == Some(State::Succeeded);
        let lead = match cause.map(|cause| cause.kind) {
            _ if !is_hidden => "",
            Some(FindingKind::Error) => "exited with code 0, but its log ends with an uncaught exception: ",
            Some(_) => "exited with code 0, but its log ends with a crash: ",
            None => "",
        };
        let job = evidence.job.as_ref();
        let blamed =
            job.map(Job::latest).filter(|run| run.platform == KUBERNETES && run.state != State::Running);

        let mut aliases = Aliases::new(evidence.head.iter().chain(&evidence.lines), &evidence.mlflow_url);
        aliases.links.extend(job.into_iter().flat_map(|job| job.latest().links.clone()));

        Run {
            task: self.task.clone(),
            aliases: aliases.names,
            links: aliases.links,
            status: self.status,
            category: self.category,
            platform: job
                .filter(|job| self.reported.is_some() || job.latest().state == State::Ended)
                .map(Platform::new),
            pod: self.reported.and(blamed).map_or_default(|run| run.part.clone()),
            cause: cause.map_or_default(|cause| self.describe_cause(lead, cause)),
            signature: cause.filter(|cause| !cause.recovered).map_or_default(Finding::signature),
            confidence: cause.filter(|cause| !cause.recovered).map(|cause| cause.confidence),
            node: self.node.clone(),
            nodes: self.nodes.clone(),
            first: Rfc3339(extent.first),
            last: Rfc3339(extent.last),
            lines: extent.lines,
            errors: self.workers.values().map(|stats| stats.errors).sum(),
            restarts: self.restarts,
            ranks: self.workers.keys().filter(|worker| self.is_worker(worker)).count(),
            facts: Facts::new(evidence, extent),
            progress: match self.status {
                Status::Succeeded => None,
                status => RunProgress::new(evidence, status == Status::Running),
            },
            usage: self.usage.clone(),
            next: self.next_step(&evidence.site),
            ..Run::default()
        }
    }

    fn describe_cause(&self, lead: &str, cause: &Finding) -> String {
        let task = if self.task.is_empty() || self.task == cause.worker {
            String::new()
        } else {
            format!("{}: ", self.task)
        };
        let others = match &self.other_tasks[..] {
            [] => String::new(),
            others => format!(" (also failed: {})", others.join(", ")),
        };
        format!("{lead}{task}{}{others}", cause.summary())
    }

    /// Returns the known workers, without their queries.
    pub fn to_workers(&self) -> impl Iterator<Item = (&WorkerId, Worker)> {
        let known = self.workers.iter().filter(|(id, _)| self.is_worker(id));
        known.map(|(id, stats)| (id, self.to_worker(id, stats)))
    }

    /// The diagnosis tells tasks apart as it does hosts, but they are listed as tasks.
    fn is_worker(&self, id: &WorkerId) -> bool {
        id.rank.is_some() || (id.is_known() && self.tasks.len() <= 1)
    }

    fn to_worker(&self, id: &WorkerId, stats: &WorkerStats) -> Worker {
        let name = id.to_string();
        let finding = self.findings.iter().find(|finding| finding.worker == name && !finding.recovered);
        Worker {
            name,
            host: stats.host.clone(),
            state: finding.map(|finding| finding.kind),
            step: stats.step,
            last: (stats.extent.lines > 0).then_some(Rfc3339(stats.extent.last)),
            lines: stats.extent.lines,
            errors: stats.errors,
            query: String::new(),
            others_query: String::new(),
        }
    }
}

/// Prints a line such as `Kubernetes: failed, BackoffLimitExceeded, exit code 1. Job has reached the specified backoff limit`.
impl std::fmt::Display for Platform {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", if self.name.is_empty() { "Platform" } else { &self.name }, self.state)?;
        if !self.reason.is_empty() && !self.reason.eq_ignore_ascii_case(&self.state.to_string()) {
            write!(f, ", {}", self.reason)?;
        }
        if let Some(code) = self.exit_code {
            write!(f, ", exit code {code}")?;
        }
        self.message.lines().next().map_or(Ok(()), |message| write!(f, ". {message}"))
    }
}

impl Platform {
    fn new(job: &Job) -> Self {
        let run = job.latest().clone();
        Self {
            name: run.platform,
            id: run.id,
            state: run.state,
            reason: run.reason,
            message: run.message,
            exit_code: run.exit_code,
            needs_action: run.needs_action,
            restarts: job.restarts(),
            schedule: run.schedule,
        }
    }
}

impl Run {
    /// Returns its ID, and the name of its job if that says more, as in `4711 (finetune)`.
    pub fn title(&self) -> String {
        let name = &self.usage.job_name;
        if self.id.contains(name) { self.id.clone() } else { format!("{} ({name})", self.id) }
    }

    /// Returns its verdict and advice in words, such as `retry elsewhere (not on gpu7). Exclude the node.`
    pub fn describe_verdict(&self) -> Option<String> {
        let verdict = self.next.verdict?;
        let place = if verdict == RetryVerdict::RetryElsewhere && !self.node.is_empty() {
            format!(" (not on {})", self.node)
        } else {
            String::new()
        };
        Some(
            format!("{}{place}. {}", verdict.to_string().replace('_', " "), self.next.advice)
                .trim_end()
                .to_owned(),
        )
    }

    /// Returns its cause, or if it has none and does not run yet, the platform's reason for that.
    pub fn cause_or_reason(&self) -> String {
        let is_held = self.cause.is_empty() && matches!(self.status, Status::Waiting | Status::Retrying);
        match &self.platform {
            Some(platform) if is_held => platform.to_string(),
            _ => self.cause.clone(),
        }
    }

    /// Returns the CronJob or DAG that has started it.
    pub fn schedule(&self) -> Option<&str> {
        match &self.platform {
            Some(platform) => Some(platform.schedule.as_str()).filter(|name| !name.is_empty()),
            None => identity::cron_job(&self.id),
        }
    }

    /// Returns a line each for its job, its platform's report, its schedule, its aliases and its pages in other tools, if it has them.
    pub fn describe_context(&self) -> Vec<String> {
        let mut lines = Vec::from_iter(self.usage.describe());
        lines.extend(self.platform.as_ref().map(ToString::to_string));
        lines.extend(self.schedule().map(|name| format!("Schedule: {name}")));
        lines.extend(self.aliases.iter().map(|alias| format!("Alias: {alias}")));
        lines.extend(self.links.iter().map(|(tool, url)| format!("{tool}: {url}")));
        lines
    }

    /// Unless a platform reports on it, returns a line that says so, and what to do about it.
    pub fn describe_inference(&self) -> Option<&'static str> {
        let note = "This status is inferred from the log. With skald push --exec or the collector, the platform reports it.";
        self.platform.is_none().then_some(note)
    }

    /// Returns `true` if its owner should be told.
    pub fn is_incident(&self) -> bool {
        let needs_action = self.platform.as_ref().is_some_and(|platform| platform.needs_action);
        self.status.is_incident() || (self.status == Status::Waiting && needs_action)
    }

    /// Returns the restarts that its platform has not made. A platform limits its own retries, so those are no news.
    pub fn own_restarts(&self) -> usize {
        self.restarts.saturating_sub(self.platform.as_ref().map_or(0, |platform| platform.restarts))
    }

    /// Returns `true` if it is lost along with everything else on its node.
    pub fn is_lost_with_node(&self) -> bool {
        self.status == Status::Lost && self.signature.starts_with(NO_LOGS)
    }

    /// Returns `true` if a rank or the whole run hangs, or did until it ended.
    pub fn has_hung(&self) -> bool {
        self.status == Status::Stalled || [RUN_HUNG, RANK_SILENT].contains(&self.signature.as_str())
    }
}
