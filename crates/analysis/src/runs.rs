//! Runs of batch and training jobs: which ones there are, how each ended, and which rank failed first.
//!
//! `discovery` finds the runs with two summaries. For each run, `evidence` then reads a bounded number of
//! lines. The remaining steps are pure: `workers` attributes lines to ranks, `events` classifies them, and
//! `diagnosis` draws the conclusions, with the help of `failure` and `heartbeats`.

mod diagnosis;
mod discovery;
mod events;
mod evidence;
mod failure;
mod heartbeats;
#[cfg(test)]
mod tests;
mod workers;

use futures::StreamExt as _;
use serde::Serialize;
use skald_model::{Cancellation, Result, Timestamp};

use self::discovery::{Candidate, Discovery, Wanted};
use self::evidence::Depth;
use crate::{Analyzer, Rfc3339, Selection};

/// The number of runs in a list that are diagnosed. Each takes a few small queries.
const MAX_DIAGNOSED_RUNS: usize = 200;
/// The same limit for a selection that is too large to read. Its blocks are large, so a diagnosis takes more requests.
const MAX_DIAGNOSED_RUNS_OF_LARGE_SELECTION: usize = 20;
const MAX_CONCURRENT_DIAGNOSES: usize = 4;
/// A listed run has two queries, one of them with spare capacity, and its ID.
const QUERY_COPIES: usize = 4;

/// The response of `/api/v1/runs`.
#[derive(Debug, Serialize)]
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
#[derive(Debug, Serialize)]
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
#[derive(Debug, Serialize)]
pub struct Run {
    /// The value of `by`.
    pub id: String,
    /// The label or field that identifies the run.
    pub by: String,
    /// The service that logged most of its lines, or empty.
    pub service: String,
    /// How it ended.
    pub status: Status,
    /// The first finding in one line, or empty.
    pub cause: String,
    /// The time of its oldest line in the range.
    pub first: Rfc3339,
    /// The time of its newest line in the range.
    pub last: Rfc3339,
    /// The number of lines.
    pub lines: u64,
    /// The number of error lines.
    pub errors: u64,
    /// The number of restarts. Ranks that restart together count once.
    pub restarts: usize,
    /// The number of ranks, or of pods if the lines have no rank. 0 if they have neither.
    pub ranks: usize,
    /// The LogQL query for its lines between `first` and `last`.
    pub query: String,
    /// Like `query`, but includes lines of the same processes that do not name a run, such as tracebacks.
    pub context_query: String,
}

/// The state of a run at the end of the time range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// It logged recently.
    Running,
    /// It logged that it has completed.
    Succeeded,
    /// It did not recover from an error.
    Failed,
    /// Its latest loss is NaN or infinite.
    Diverged,
    /// A rank went silent before the others, or all only repeat a heartbeat, and none has failed.
    Stalled,
    /// It no longer logs, and no line says why.
    Stopped,
    /// It was not diagnosed, because the list is too long or its diagnosis failed.
    Unknown,
}

/// Something that went wrong in a run.
#[derive(Clone, Debug, Serialize)]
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
    /// Whether the run went on afterward.
    pub recovered: bool,
}

/// The kind of a [`Finding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum FindingKind {
    /// An exception, an error line or an exit code.
    Error,
    /// A signal ended the process.
    Killed,
    /// A worker stopped logging without an error, apart from a heartbeat.
    Silent,
    /// The first loss that is NaN or infinite.
    Nan,
    /// An error that came after the cause, usually as its consequence.
    FollowUp,
}

/// A rank of a run, or a pod whose lines have no rank.
#[derive(Debug, Serialize)]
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

/// Lists the `limit` most recently active runs of `selection`. `by` is the label or field that identifies a
/// run, or `None` to detect it. It must be a valid label name.
///
/// # Errors
/// See [`Analyzer::summarize`].
pub async fn list(
    analyzer: &Analyzer,
    selection: &Selection,
    by: Option<&str>,
    limit: usize,
    now: Timestamp,
) -> Result<RunList> {
    let Discovery { keys, runs: candidates, total_runs, is_from_labels, mut warnings } =
        discovery::run(analyzer, selection, by, Wanted::Newest(limit)).await?;
    let mut max_diagnosed = MAX_DIAGNOSED_RUNS;
    if is_from_labels {
        max_diagnosed = MAX_DIAGNOSED_RUNS_OF_LARGE_SELECTION;
        warnings.push("the selection is too large to read, so only runs with a stream label are listed, and errors are counted \
             only for those with a status; narrow the query or the time range to find the others".to_owned());
    }

    let listed = &candidates[..candidates.len().min(limit)];
    for candidate in listed {
        analyzer.memory.charge(size_of::<Run>() + QUERY_COPIES * candidate.query(selection).len())?;
    }

    let (newest, older) = listed.split_at(listed.len().min(max_diagnosed));
    let reports: Vec<_> =
        newest.iter().map(|run| report(analyzer, selection, run, &candidates, Depth::List, now)).collect();
    let mut reports = futures::stream::iter(reports).buffered(MAX_CONCURRENT_DIAGNOSES);
    let mut runs = Vec::new();
    for candidate in newest {
        match reports.next().await {
            Some(Ok(report)) => {
                runs.push(report.run);
                warnings.extend(report.warnings);
            }
            Some(Err(error)) => {
                runs.push(undiagnosed(candidate, selection));
                warnings.push(format!("some runs could not be diagnosed: {}", error.message));
            }
            None => break,
        }
    }
    runs.extend(older.iter().map(|candidate| undiagnosed(candidate, selection)));
    if !older.is_empty() {
        warnings.push(format!(
            "only the latest {max_diagnosed} runs have a status; open an older run to diagnose it"
        ));
    }
    if total_runs > limit {
        warnings.push(format!(
            "only the latest {limit} of {total_runs} runs are listed; narrow the query or the time range"
        ));
    }
    warnings.sort();
    warnings.dedup();
    Ok(RunList { keys, total_runs, runs, warnings })
}

/// Diagnoses the run `id`, or returns `None` if `selection` has no such run. See [`list`] for `by`.
///
/// # Errors
/// See [`Analyzer::summarize`].
pub async fn diagnose(
    analyzer: &Analyzer,
    selection: &Selection,
    by: Option<&str>,
    id: &str,
    now: Timestamp,
) -> Result<Option<RunReport>> {
    let Discovery { runs, warnings, .. } = discovery::run(analyzer, selection, by, Wanted::Id(id)).await?;
    let Some(run) = runs.iter().find(|run| run.id == id) else { return Ok(None) };
    let mut report = report(analyzer, selection, run, &runs, Depth::Full, now).await?;
    report.warnings.extend(warnings);
    report.warnings.sort();
    report.warnings.dedup();
    Ok(Some(report))
}

async fn report(
    analyzer: &Analyzer,
    selection: &Selection,
    candidate: &Candidate,
    all: &[Candidate],
    depth: Depth,
    now: Timestamp,
) -> Result<RunReport> {
    let scope = candidate.scope(selection, all);
    let now = now.min(selection.range.end);
    let (evidence, diagnosis) = Box::pin(evidence::examine(analyzer, candidate, &scope, depth, now)).await?;
    let mut extent = candidate.extent;
    diagnosis.workers.values().for_each(|stats| extent.merge(stats.extent));
    let run = Run {
        status: diagnosis.status,
        cause: diagnosis.findings.first().map(Finding::summary).unwrap_or_default(),
        first: Rfc3339(extent.first),
        last: Rfc3339(extent.last),
        lines: evidence.line_count,
        errors: diagnosis.workers.values().map(|stats| stats.errors).sum(),
        restarts: diagnosis.restarts,
        ranks: diagnosis.workers.keys().filter(|id| id.is_known()).count(),
        query: scope.query.clone(),
        context_query: scope.context.query.clone(),
        ..undiagnosed(candidate, selection)
    };

    let memory = analyzer.memory.clone();
    let build = move |cancellation: &Cancellation| {
        let mut workers = Vec::new();
        // A list shows no workers, and their queries take time that is quadratic in their number.
        for (id, stats) in diagnosis.workers.iter().filter(|(id, _)| depth == Depth::Full && id.is_known()) {
            cancellation.check()?;
            let name = id.to_string();
            let finding =
                diagnosis.findings.iter().find(|finding| finding.worker == name && !finding.recovered);
            let state = finding.map(|finding| finding.kind);
            let (query, others_query) = evidence.worker_queries(&run.context_query, &diagnosis.workers, id);
            memory.charge(query.capacity() + others_query.capacity())?;
            workers.push(Worker {
                name,
                host: stats.host.clone(),
                state,
                step: stats.step,
                last: (stats.extent.lines > 0).then_some(Rfc3339(stats.extent.last)),
                lines: stats.extent.lines,
                errors: stats.errors,
                query,
                others_query,
            });
        }
        Ok(RunReport { run, findings: diagnosis.findings, workers, warnings: evidence.warnings })
    };
    analyzer.compute(build).await
}

fn undiagnosed(candidate: &Candidate, selection: &Selection) -> Run {
    let query = candidate.query(selection);
    Run {
        id: candidate.id.clone(),
        by: candidate.key.clone(),
        service: candidate.service().to_owned(),
        status: Status::Unknown,
        cause: String::new(),
        first: Rfc3339(candidate.extent.first),
        last: Rfc3339(candidate.extent.last),
        lines: candidate.extent.lines,
        errors: candidate.errors,
        restarts: 0,
        ranks: 0,
        context_query: query.clone(),
        query,
    }
}

impl Finding {
    fn summary(&self) -> String {
        let Self { worker, message, recovered, .. } = self;
        let (lead, separator) =
            (if *recovered { "recovered from " } else { "" }, if worker.is_empty() { "" } else { ": " });
        format!("{lead}{worker}{separator}{message}")
    }
}
