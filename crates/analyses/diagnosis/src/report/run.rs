//! The results of a diagnosis, as the HTTP API and the command line present them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skald_model::{Timestamp, rfc3339};
use skald_patterns::Extent;
use skald_records::pattern::Pattern;

use crate::reading::evidence::Evidence;
use crate::reading::job::Usage;
use crate::reading::workers::{WorkerId, WorkerStats};
use crate::report::facts::Facts;
use crate::report::next::NextStep;
use crate::report::progress::RunProgress;

/// The signatures of hangs.
const RUN_HUNG: &str = "the run hung";
const NO_LOGS: &str = "no logs from node";
const RUN_LOST: &str = "the run was lost";
const RANK_SILENT: &str = "a rank went silent";

static SLURM_PREAMBLE: Pattern = Pattern::new(
    r"^.*\*\*\* (?:JOB|STEP) \S+ (?:ON \S+ )?(CANCELLED) AT \S+| \*\*\*.*|^slurmstepd\S* error: ",
);

/// How a run ended, and why.
#[derive(Debug)]
pub struct Diagnosis {
    /// How it ended.
    pub status: Status,
    /// The kind of its cause, if it failed.
    pub category: Option<Category>,
    /// The cause first.
    pub findings: Vec<Finding>,
    /// The statistics of each worker, and of the launcher that started them.
    pub workers: BTreeMap<WorkerId, WorkerStats>,
    /// See [`Run::restarts`].
    pub restarts: usize,
    /// See [`Run::nodes`].
    pub nodes: BTreeSet<String>,
    /// See [`Run::node`].
    pub node: String,
    /// See [`Run::usage`].
    pub usage: Usage,
    /// What a kernel log has contributed, in words that quote nothing of it.
    pub kernel_fault: Option<String>,
    /// Advice on how to make its logs tell more.
    pub hints: Vec<String>,
    /// The time of the last progress, or the smallest timestamp.
    pub(crate) last_progress: Timestamp,
    /// The signature with which two attempts in a row have crashed, without progress.
    pub(crate) repeated: Option<String>,
}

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
    /// The first finding in one line, or empty.
    pub cause: String,
    /// The kind of the cause, if the run failed.
    pub category: Option<Category>,
    /// How sure the cause is, if there is one.
    pub confidence: Option<Confidence>,
    /// The node on which the cause occurred, or empty. The node itself need not be at fault.
    #[serde(default)]
    pub node: String,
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

/// The state of a run, from worst to best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// It did not recover from an error, or its scheduler ended it.
    Failed,
    /// Its latest loss is NaN or infinite.
    Diverged,
    /// It hangs: a rank went silent before the others, or all did although the job still runs.
    Stalled,
    /// It is gone without a word: its signs of life have stopped, or its steps short of their end.
    Lost,
    /// A person stopped it.
    Cancelled,
    /// It logged recently.
    Running,
    /// It no longer logs, and no line says why.
    Stopped,
    /// It did all its work.
    Succeeded,
    /// It was not diagnosed.
    #[default]
    Unknown,
}

/// The kind of the cause of a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Category {
    /// The memory of a GPU, a host or a container.
    OutOfMemory,
    /// A GPU or a node.
    Hardware,
    /// A connection or a collective.
    Network,
    /// The program, its arguments or its environment.
    Code,
    /// Missing or invalid input, or a full disk.
    Data,
    /// The scheduler's limit.
    TimeLimit,
    /// The scheduler took the resources back.
    Preempted,
    /// The logs do not tell.
    Unknown,
}

/// How sure it is that a finding is the cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Confidence {
    /// It is the best candidate, but may be a symptom.
    Low,
    /// It is inferred, such as from the order of lines or by comparing ranks.
    #[default]
    Medium,
    /// A crash or the scheduler states it, and its category.
    High,
}

/// Something that went wrong in a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Finding {
    /// What happened.
    pub kind: FindingKind,
    /// The [name](Worker::name) of the worker, or empty if it is unknown.
    pub worker: String,
    /// The time of the error, or of the last line of a silent worker.
    pub time: Rfc3339,
    /// A description in one line.
    pub message: String,
    /// The whole error with its traceback, or the last lines of a worker that logged no error.
    pub text: String,
    /// How sure it is.
    #[serde(default)]
    pub confidence: Confidence,
    /// Whether the run went on afterward.
    pub recovered: bool,
}

/// The kind of a [`Finding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FindingKind {
    /// An exception or an error line.
    Error,
    /// An exit or a verdict that no line explains.
    Unexplained,
    /// A signal or the scheduler ended the process.
    Killed,
    /// A worker stopped logging without an error, apart from a heartbeat.
    Silent,
    /// The first loss that is NaN or infinite.
    Nan,
    /// An error that came after the cause, usually as its consequence.
    FollowUp,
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

/// A timestamp in nanoseconds that serializes as an RFC 3339 string, because JSON numbers lose precision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rfc3339(pub Timestamp);

impl Diagnosis {
    /// Builds a [`Run`] from this diagnosis and its `evidence`. The run's name and queries are left empty.
    pub fn to_run(&self, evidence: &Evidence) -> Run {
        let mut extent = Extent::default();
        for stats in self.workers.values() {
            extent.merge(stats.extent);
        }
        let cause = self.findings.first();

        Run {
            status: self.status,
            category: self.category,
            cause: cause.map(Finding::summary).unwrap_or_default(),
            signature: cause.filter(|cause| !cause.recovered).map(Finding::signature).unwrap_or_default(),
            confidence: cause.filter(|cause| !cause.recovered).map(|cause| cause.confidence),
            node: self.node.clone(),
            nodes: self.nodes.clone(),
            first: Rfc3339(extent.first),
            last: Rfc3339(extent.last),
            lines: extent.lines,
            errors: self.workers.values().map(|stats| stats.errors).sum(),
            restarts: self.restarts,
            ranks: self.workers.keys().filter(|worker| worker.is_known()).count(),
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

    /// Returns `true` if a finding rests on the silence of the whole run, and so on [`Evidence::set_rhythm`].
    pub fn depends_on_rhythm(&self) -> bool {
        self.findings.iter().any(Finding::is_hang)
    }

    /// Explains the silence of the run by that of all streams of its `node`.
    pub fn blame_sender(&mut self, node: &str) {
        let Some(hang) = self.findings.iter().find(|finding| finding.is_hang()) else { return };
        self.findings = vec![Finding { message: format!("{NO_LOGS} {node}"), ..hang.clone() }];
        self.status = Status::Lost;
        node.clone_into(&mut self.node);
    }

    /// Returns the known workers, without their queries.
    pub fn to_workers(&self) -> impl Iterator<Item = (&WorkerId, Worker)> {
        let known = self.workers.iter().filter(|(id, _)| id.is_known());
        known.map(|(id, stats)| (id, self.to_worker(id, stats)))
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

impl Finding {
    /// Returns the worker and the message in one line.
    pub fn summary(&self) -> String {
        let lead = if self.recovered { "recovered from " } else { "" };
        let separator = if self.worker.is_empty() { "" } else { ": " };
        format!("{lead}{}{separator}{}", self.worker, self.message)
    }

    fn is_hang(&self) -> bool {
        self.kind == FindingKind::Silent && self.worker.is_empty()
    }

    fn signature(&self) -> String {
        match self.kind {
            _ if self.is_hang() && self.message.starts_with(NO_LOGS) => self.message.clone(),
            _ if self.is_hang() && self.message.starts_with("lost") => RUN_LOST.to_owned(),
            _ if self.is_hang() => RUN_HUNG.to_owned(),
            FindingKind::Nan => "the loss is not finite".to_owned(),
            FindingKind::Silent => RANK_SILENT.to_owned(),
            _ => signature(&self.message),
        }
    }
}

/// Returns the part of `message` that is the same whenever the error occurs, and whichever exception has wrapped it.
pub(crate) fn signature(message: &str) -> String {
    let root = message.rsplit_once(" (after ").and_then(|(_, root)| root.strip_suffix(')'));
    let root = root.filter(|root| root.contains(": ")).unwrap_or(message);
    skald_records::signature::shape(&SLURM_PREAMBLE.replace_all(root, "$1"))
}

impl Status {
    /// Returns `true` if the run's owner should be told.
    pub fn is_incident(self) -> bool {
        self <= Self::Lost
    }

    /// Returns `true` if the run's work is in vain.
    pub fn is_failure(self) -> bool {
        matches!(self, Self::Failed | Self::Diverged)
    }
}

impl Run {
    /// Returns its ID, and the name of its job if that says more, as in `4711 (finetune)`.
    pub fn title(&self) -> String {
        let name = &self.usage.job_name;
        if self.id.contains(name) { self.id.clone() } else { format!("{} ({name})", self.id) }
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

impl Category {
    /// Returns `true` for failures that no other process or earlier error can have caused.
    pub(crate) fn is_local(self) -> bool {
        matches!(self, Self::OutOfMemory | Self::Hardware)
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for Category {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for Confidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for FindingKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl Serialize for Rfc3339 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&rfc3339::format(self.0))
    }
}

impl<'de> Deserialize<'de> for Rfc3339 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        rfc3339::parse(text.as_bytes())
            .map(Self)
            .ok_or_else(|| serde::de::Error::custom("expected an RFC 3339 time"))
    }
}
