//! Runs of batch and training jobs: which ones there are, and how each ended.
//!
//! `discovery` finds the runs with two summaries. For each run, `reader` then reads a bounded number of lines, from
//! which [`skald_diagnosis`] draws the conclusions. The monitor does the same in the background, through [`watch`], and records the
//! results as [`events`]. A list of very many or very large runs is read from those. [`curves`] charts their metrics.
//!
//! The crate reads only through an [`Analyzer`], so its results obey deletes and label policies. It writes nothing.
//!
//! # Example
//! ```
//! use skald_runs::events::{EventReader, Kinds};
//!
//! async fn print_changes(analyzer: &skald_analysis::Analyzer, range: skald_model::TimeRange) -> skald_model::Result<()> {
//!     let mut reader = EventReader::new(analyzer, Kinds::Changes, &[], range);
//!     for event in reader.next_page().await?.unwrap_or_default() {
//!         println!("{} {}", event.run.id, event.kind);
//!     }
//!     Ok(())
//! }
//! ```

mod candidate;
pub mod curves;
mod discovery;
pub mod events;
mod reader;
pub mod watch;

use std::collections::BTreeMap;

use futures::StreamExt as _;
use skald_analysis::{Analyzer, Selection};
pub use skald_diagnosis::summary::GroupBy;
use skald_diagnosis::summary::{RunSummary, Tally};
use skald_diagnosis::{Accounting, Run, RunList, RunReport, Worker};
use skald_model::{Cancellation, MatchOp, Result, Timestamp};
use skald_rpc::memory::RequestMemory;

use self::candidate::{Candidate, Scope, add_matcher, facts_matcher};
use self::discovery::{Discovery, Wanted};
use self::events::history::History;
use self::reader::{Depth, Examined, Reader, job};

/// In a selection that is too large to read, a list diagnoses runs until they have this many lines together.
const MAX_DIAGNOSED_LINES: u64 = 5_000_000;
/// A list diagnoses at least this many runs, however large they are.
const MIN_DIAGNOSED_RUNS: usize = 20;
const MAX_CONCURRENT_DIAGNOSES: usize = 8;
/// A summary that cannot use events diagnoses at most this many runs.
const MAX_SUMMARIZED_RUNS: usize = 2000;
/// The memory of a listed run as a multiple of its query's length. It covers two queries, spare capacity and the ID.
const QUERY_COPIES: usize = 4;
/// The estimated memory of a setting or a node.
const SETTING_BYTES: usize = 128;

/// What the diagnoses of one request share.
struct Evaluator<'a> {
    analyzer: &'a Analyzer,
    selection: &'a Selection,
    runs: &'a [Candidate],
    accounting: Accounting,
    now: Timestamp,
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
    if by.is_none()
        && let Some(history) = History::open(analyzer, selection, now).await?
    {
        return history.list(limit).await;
    }
    list_from_logs(analyzer, selection, by, limit, now).await
}

/// Adds up the runs of `selection`. See [`list`] for `by`.
///
/// # Errors
/// See [`Analyzer::summarize`].
pub async fn summarize(
    analyzer: &Analyzer,
    selection: &Selection,
    by: Option<&str>,
    group_by: GroupBy,
    now: Timestamp,
) -> Result<RunSummary> {
    let mut tally = Tally::new(group_by);
    let history = if by.is_none() { History::open(analyzer, selection, now).await? } else { None };
    let warnings = match history {
        Some(history) => history.add_to(&mut tally).await?,
        None => {
            let list = list_from_logs(analyzer, selection, by, MAX_SUMMARIZED_RUNS, now).await?;
            for run in &list.runs {
                tally.add(run);
            }
            list.warnings
        }
    };
    analyzer.compute(move |_| Ok(RunSummary { warnings, ..tally.finish() })).await
}

async fn list_from_logs(
    analyzer: &Analyzer,
    selection: &Selection,
    by: Option<&str>,
    limit: usize,
    now: Timestamp,
) -> Result<RunList> {
    let Discovery { keys, runs: candidates, total_runs, is_from_labels, mut warnings } =
        discovery::run(analyzer, selection, by, Wanted::Newest(limit)).await?;
    let listed = &candidates[..candidates.len().min(limit)];
    let diagnosed = if is_from_labels { affordable_runs(listed) } else { listed.len() };

    let accounting = job::accounting(analyzer, listed, selection.range).await?;
    let evaluator = Evaluator::new(analyzer, selection, &candidates, accounting, now);
    let runs = evaluator.list(listed, diagnosed, &mut warnings).await?;

    if is_from_labels {
        warnings.push(
            "the selection is too large to read, so only runs with a stream label are listed; narrow the \
             query or the time range to find the others"
                .to_owned(),
        );
    }
    if diagnosed < listed.len() {
        warnings
            .push(format!("the runs are large, so only the latest {diagnosed} were diagnosed in advance"));
    }
    warnings.extend(limit_warning(limit, total_runs));

    warnings.sort();
    warnings.dedup();
    Ok(RunList { keys, total_runs, runs, warnings })
}

fn limit_warning(limit: usize, total_runs: usize) -> Option<String> {
    (total_runs > limit).then(|| {
        format!("only the latest {limit} of {total_runs} runs are listed; narrow the query or the time range")
    })
}

/// Returns how many of the first `runs` can be diagnosed within the budget of lines.
fn affordable_runs(runs: &[Candidate]) -> usize {
    let mut lines = 0;
    let within_budget = runs.iter().take_while(|run| {
        lines += run.extent.lines;
        lines <= MAX_DIAGNOSED_LINES
    });
    within_budget.count().max(MIN_DIAGNOSED_RUNS).min(runs.len())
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
    // Several runs may answer to the name. An exact match of the ID is preferred.
    let Some(run) = runs.iter().filter(|run| run.has_name(id)).min_by_key(|run| run.id != id) else {
        return Ok(None);
    };

    let accounting = job::accounting(analyzer, std::slice::from_ref(run), selection.range).await?;
    let evaluator = Evaluator::new(analyzer, selection, &runs, accounting, now);
    // Boxing keeps the large future of the report out of the futures of the callers.
    let mut report = Box::pin(evaluator.report(run, Depth::Full)).await?;
    report.warnings.extend(warnings);
    report.warnings.sort();
    report.warnings.dedup();
    Ok(Some(report))
}

/// Counts the runs of `list` by service, status and category, in the text format of Prometheus.
pub fn to_prometheus(list: &RunList) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    for run in &list.runs {
        *counts.entry((&run.service, run.status, run.category)).or_default() += 1;
    }

    let mut text =
        "# HELP skald_runs Runs with lines in the time range.\n# TYPE skald_runs gauge\n".to_owned();
    for ((service, status, category), count) in counts {
        let service = service.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        let category = category.map(|category| category.to_string()).unwrap_or_default();
        let labels = format!(r#"service="{service}",status="{status}",category="{category}""#);
        text += &format!("skald_runs{{{labels}}} {count}\n");
    }
    text
}

impl<'a> Evaluator<'a> {
    /// `runs` are all that may share processes with those that are diagnosed.
    fn new(
        analyzer: &'a Analyzer,
        selection: &'a Selection,
        runs: &'a [Candidate],
        accounting: Accounting,
        now: Timestamp,
    ) -> Self {
        Self { analyzer, selection, runs, accounting, now: now.min(selection.range.end) }
    }

    /// Returns the runs of `candidates`, with a diagnosis for the first `diagnosed`.
    async fn list(
        &self,
        candidates: &[Candidate],
        diagnosed: usize,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<Run>> {
        // The reports arrive in the order of `candidates`. Their futures are boxed because they are large.
        let mut reports = futures::stream::iter(0..diagnosed)
            .map(|index| Box::pin(self.report(&candidates[index], Depth::List)))
            .buffered(MAX_CONCURRENT_DIAGNOSES);

        let mut runs = Vec::new();
        for candidate in candidates {
            let run = match reports.next().await {
                Some(Ok(report)) => {
                    warnings.extend(report.warnings);
                    report.run
                }
                Some(Err(error)) => {
                    warnings.push(format!("some runs could not be diagnosed: {}", error.message));
                    candidate.to_run(self.selection)
                }
                None => candidate.to_run(self.selection),
            };
            self.analyzer.memory.charge(memory_bytes(&run))?;
            runs.push(run);
        }
        Ok(runs)
    }

    async fn report(&self, candidate: &Candidate, depth: Depth) -> Result<RunReport> {
        let scope = candidate.scope(self.selection, self.runs);
        let examined = self.examine(candidate, &scope, depth).await?;

        let named = name_run(candidate, self.selection, scope);
        let memory = self.analyzer.memory.clone();
        self.analyzer
            .compute(move |cancellation| {
                let run = describe_run(&examined, examined.to_run(), named);
                let workers = match depth {
                    // A list shows no workers, and their queries take time that is quadratic in their number.
                    Depth::List => Vec::new(),
                    Depth::Full => describe_workers(&examined, &run.context_query, &memory, cancellation)?,
                };
                let Examined { collected, diagnosis, .. } = examined;
                Ok(RunReport { run, findings: diagnosis.findings, workers, warnings: collected.warnings })
            })
            .await
    }

    async fn examine(&self, candidate: &Candidate, scope: &Scope, depth: Depth) -> Result<Examined> {
        let mut job = None;
        if !scope.shares_processes {
            job = job::from_facts(self.analyzer, candidate, self.selection.range).await?;
        }
        let job = job.or_else(|| self.accounting.job(candidate.only_job()?));

        let mut context = scope.context.clone();
        if candidate.facts_query().is_some() {
            context.query = add_matcher(&context.query, &facts_matcher(MatchOp::NotEqual));
        }
        let reader = Reader {
            analyzer: self.analyzer,
            run: candidate,
            context: &context,
            counts_named_lines: scope.query != scope.context.query,
            depth,
            now: self.now,
        };
        reader.examine(job).await
    }
}

fn memory_bytes(run: &Run) -> usize {
    size_of::<Run>()
        + QUERY_COPIES * run.context_query.len()
        + SETTING_BYTES * (run.facts.settings.len() + run.nodes.len())
}

/// Returns the run as it was discovered, with its queries.
fn name_run(candidate: &Candidate, selection: &Selection, scope: Scope) -> Run {
    Run { query: scope.query, context_query: scope.context.query, ..candidate.to_run(selection) }
}

/// Combines what the diagnosis and the discovery know about a run.
fn describe_run(examined: &Examined, diagnosed: Run, named: Run) -> Run {
    Run {
        id: named.id,
        by: named.by,
        service: named.service,
        files: named.files,
        first: named.first.min(diagnosed.first),
        last: named.last.max(diagnosed.last),
        lines: examined.collected.line_count,
        query: named.query,
        context_query: named.context_query,
        ..diagnosed
    }
}

fn describe_workers(
    examined: &Examined,
    query: &str,
    memory: &RequestMemory,
    cancellation: &Cancellation,
) -> Result<Vec<Worker>> {
    let Examined { collected, diagnosis, .. } = examined;
    let mut workers = Vec::new();
    for (id, worker) in diagnosis.to_workers() {
        cancellation.check()?;
        let queries = collected.worker_queries(query, &diagnosis.workers, id);
        memory.charge(queries.own.capacity() + queries.others.capacity())?;
        workers.push(Worker { query: queries.own, others_query: queries.others, ..worker });
    }
    Ok(workers)
}
