//! Diagnoses the runs that a request or the monitor has resolved.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::StreamExt as _;
use skald_analysis::{Analyzer, Selection};
use skald_diagnosis::identity::EVENT_STREAM;
use skald_diagnosis::{Accounting, Job, KnownFailures, Run, RunReport, Status, Task, Worker};
use skald_formats::state_report::{self, State};
use skald_model::time::TimestampExt as _;
use skald_model::{Cancellation, Result, TenantLimits, Timestamp};
use skald_records::origin::Part;
use skald_rpc::memory::RequestMemory;

use crate::candidate::{add_matcher, none_of};
use crate::reader::{Depth, Examined, Reader, job};
use crate::resolve::Resolved;
use crate::{MAX_CONCURRENT_DIAGNOSES, site};

/// The page of a DAG run gives the causes of this many failed tasks.
const MAX_DIAGNOSED_TASKS: usize = 8;
/// The memory of a listed run as a multiple of its query's length. It covers two queries, spare capacity and the ID.
pub(crate) const QUERY_COPIES: usize = 4;
/// The estimated memory of a setting or a node.
const SETTING_BYTES: usize = 128;

/// What the diagnoses of one request share.
pub(crate) struct Evaluator {
    analyzer: Analyzer,
    pub(crate) accounting: Accounting,
    site: Arc<KnownFailures>,
    /// Without levels, the errors of a long run are found only near its start and its end.
    levels_warning: Option<String>,
    mlflow_url: String,
    now: Timestamp,
}

impl Evaluator {
    pub(crate) async fn new(
        analyzer: &Analyzer,
        limits: &dyn TenantLimits,
        runs: &[Resolved],
        now: Timestamp,
    ) -> Result<Self> {
        // The client has not chosen how long the runs are.
        let analyzer = analyzer.for_skald();
        Ok(Self {
            accounting: job::accounting(&analyzer, runs, now).await?,
            site: site::known_failures(limits),
            levels_warning: limits.for_query(&analyzer.tenant).levels_warning(),
            mlflow_url: limits.for_query(&analyzer.tenant).mlflow_url.expose().to_owned(),
            analyzer,
            now,
        })
    }

    /// Returns the runs of `candidates`, with a diagnosis for the first `diagnosed`.
    pub(crate) async fn list(
        &self,
        candidates: &[Resolved],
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
                    name_run(candidate)
                }
                None => name_run(candidate),
            };
            self.analyzer.memory.charge(memory_bytes(&run))?;
            runs.push(run);
        }
        Ok(runs)
    }

    pub(crate) async fn report(&self, run: &Resolved, depth: Depth) -> Result<RunReport> {
        let mut examined = self.examine(run, depth).await?;
        if depth == Depth::Full {
            Box::pin(self.describe_tasks(run, &mut examined.diagnosis.tasks)).await?;
        }

        let named = name_run(run);
        let memory = self.analyzer.memory.clone();
        self.analyzer
            .compute(move |cancellation| {
                let run = describe_run(&examined, examined.to_run(), named);
                let workers = match depth {
                    // A list shows no workers, and their queries take time that is quadratic in their number.
                    Depth::Status | Depth::List => Vec::new(),
                    Depth::Full => describe_workers(&examined, &run.context_query, &memory, cancellation)?,
                };
                let Examined { collected, diagnosis, .. } = examined;
                let mut warnings = collected.warnings;
                if depth == Depth::Full {
                    warnings.extend(diagnosis.hints);
                }
                Ok(RunReport { run, findings: diagnosis.findings, workers, tasks: diagnosis.tasks, warnings })
            })
            .await
    }

    /// Adds their queries to the `tasks` of `run`, and diagnoses the first few that Airflow calls failed.
    async fn describe_tasks(&self, run: &Resolved, tasks: &mut [Task]) -> Result<()> {
        let Some(dag) = &run.dag else {
            for task in tasks {
                task.query = run.candidate.task_query(&run.scope.query, &task.name);
            }
            return Ok(());
        };

        let mut causes = BTreeMap::new();
        for failed in dag.workflow.failed().into_iter().take(MAX_DIAGNOSED_TASKS) {
            let own = dag
                .for_failure()
                .resolve_try(&self.analyzer, run.locator.clone(), Some(failed.clone()))
                .await?;
            let cause =
                Box::pin(self.examine_scope(&own, Depth::List)).await?.diagnosis.findings.into_iter().next();
            causes.extend(cause.map(|cause| (&failed.latest.report.part, cause.message)));
        }
        for task in tasks {
            task.cause = causes.remove(&task.name).unwrap_or_default();
            task.query = dag.query(Some(&task.name)).unwrap_or_default();
            self.analyzer.memory.charge(task.query.len())?;
        }
        Ok(())
    }

    pub(crate) async fn examine(&self, run: &Resolved, depth: Depth) -> Result<Examined> {
        let mut examined = Box::pin(self.examine_scope(run, depth)).await?;
        // The scope of a DAG run has the lines of only one try.
        if let Some(query) = run.dag.as_ref().and_then(|dag| dag.query(None)) {
            let all = Selection { query, range: run.locator.times() };
            examined.collected.line_count = self.analyzer.count(&all).await?;
        }
        Ok(examined)
    }

    async fn examine_scope(&self, run: &Resolved, depth: Depth) -> Result<Examined> {
        let Resolved { candidate, scope, dag, .. } = run;
        let mut job = None;
        if let Some(dag) = dag {
            job = dag.workflow.to_job(dag.focus.as_ref(), dag.link.clone(), self.now);
        } else if !scope.shares_processes {
            job = job::from_reports(&self.analyzer, candidate, run.range).await?;
        }
        let job = job.or_else(|| self.accounting.job(candidate.only_job()?));

        let mut context = scope.context.clone();
        if candidate.reports_query().is_some() {
            // Kubernetes' events and the exits of containers only repeat what a report says.
            let is_reported = job.as_ref().is_some_and(|job| job.latest().state != State::Ended);
            let mut streams = BTreeSet::from([state_report::LABEL_VALUE]);
            if is_reported {
                streams.insert(EVENT_STREAM);
            }
            context.query = add_matcher(&context.query, &none_of(state_report::LABEL, &streams));
        }
        if let Some(sidecars) = job.as_ref().map(Job::sidecars).filter(|sidecars| !sidecars.is_empty()) {
            for name in Part::Container.names() {
                context = context.with_stages(&format!("| {}", none_of(name, sidecars)));
            }
        }
        if let Some(submitted) = job.as_ref().and_then(|job| job.reused_at) {
            context.range.start = context.range.start.max(submitted.min(context.range.end - 1));
        }
        let reader = Reader {
            analyzer: &self.analyzer,
            run: candidate,
            site: &self.site,
            mlflow_url: &self.mlflow_url,
            context: &context,
            counts_named_lines: scope.query != scope.context.query,
            depth,
            now: self.now,
        };
        let mut examined = Box::pin(reader.examine(job)).await?;
        if !examined.collected.is_complete {
            examined.collected.warnings.extend(self.levels_warning.clone());
        }

        if let Some(dag) = dag {
            dag.workflow.complete(&mut examined.diagnosis, dag.focus.as_ref(), self.now);
        }

        // A sweep ends its poor trials early.
        if run.is_superseded && matches!(examined.diagnosis.status, Status::Lost | Status::Running) {
            examined.diagnosis.status = Status::Stopped;
            examined.diagnosis.findings.retain(|finding| finding.recovered);
        }
        Ok(examined)
    }
}

pub(crate) fn memory_bytes(run: &Run) -> usize {
    size_of::<Run>()
        + QUERY_COPIES * run.context_query.len()
        + SETTING_BYTES * (run.facts.settings.len() + run.nodes.len())
}

/// Returns the run as it was discovered, with its queries.
pub(crate) fn name_run(Resolved { candidate, scope, dag, locator, .. }: &Resolved) -> Run {
    let mut run =
        Run { query: scope.query.clone(), context_query: scope.context.query.clone(), ..candidate.to_run() };
    if let Some(dag) = dag {
        run.query = dag.query(None).unwrap_or_else(|| dag.mentions());
        run.context_query.clone_from(&run.query);
        run.service = dag.service();
        run.last.0 = locator.last;
        run.facts.duration_seconds = Some(locator.last.since(locator.first).as_secs_f64());
    }
    run
}

/// Combines what the diagnosis and the discovery know about a run.
pub(crate) fn describe_run(examined: &Examined, mut diagnosed: Run, named: Run) -> Run {
    diagnosed.facts.duration_seconds = named.facts.duration_seconds.or(diagnosed.facts.duration_seconds);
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
