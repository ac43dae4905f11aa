//! Diagnoses the runs that a request or the monitor has resolved.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt as _;
use skald_analysis::{Analyzer, Selection};
use skald_diagnosis::{Accounting, Job, KnownFailures, Run, RunReport, Status, Task, Worker};
use skald_model::{Cancellation, Result, TenantLimits, Timestamp};
use skald_rpc::memory::RequestMemory;

use crate::description::Description;
use crate::executions::{Known, Survey};
use crate::reader::{Depth, Examined, job};
use crate::resolve::Resolved;
use crate::scope::{self, Diagnoser};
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

/// A diagnosed run.
pub(crate) struct Evaluation {
    pub(crate) diagnoser: Diagnoser,
    /// The diagnosis of all lines of its newest job.
    pub(crate) examined: Examined,
    /// Its status and cause are those of the execution that decides.
    pub(crate) description: Description,
    /// `None` if it has no state reports.
    pub(crate) survey: Option<Survey>,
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
                    scope::name(candidate)
                }
                None => scope::name(candidate),
            };
            self.analyzer.memory.charge(memory_bytes(&run))?;
            runs.push(run);
        }
        Ok(runs)
    }

    pub(crate) async fn report(&self, run: &Resolved, depth: Depth) -> Result<RunReport> {
        let Evaluation { mut examined, description, survey, .. } =
            Box::pin(self.evaluate(run.clone(), depth, &Known::default())).await?;
        if depth == Depth::Full {
            Box::pin(self.describe_tasks(run, &mut examined.diagnosis.tasks)).await?;
        }
        if let Some(unread) = survey.map(|survey| survey.unread).filter(|unread| *unread > 0) {
            let id = &description.run.id;
            let warning = format!(
                "{unread} executions of {id} have logged errors, but have only the status of their reports"
            );
            examined.collected.warnings.push(warning);
        }

        let memory = self.analyzer.memory.clone();
        self.analyzer
            .compute(move |cancellation| {
                let Description { run, findings, .. } = description;
                // A list shows no workers, and their queries take time that is quadratic in their number.
                let workers = if depth == Depth::Full {
                    describe_workers(&examined, &run.context_query, &memory, cancellation)?
                } else {
                    Vec::new()
                };
                let Examined { collected, diagnosis, .. } = examined;
                let mut warnings = collected.warnings;
                if depth == Depth::Full {
                    warnings.extend(diagnosis.hints);
                }
                Ok(RunReport { run, findings, workers, tasks: diagnosis.tasks, warnings })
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
            let (_, examined) = Box::pin(self.examine(own, None, Depth::List)).await?;
            let cause = examined.diagnosis.findings.into_iter().next();
            causes.extend(cause.map(|cause| (&failed.latest.report.part, cause.message)));
        }
        for task in tasks {
            task.cause = causes.remove(&task.name).unwrap_or_default();
            task.query = dag.query(Some(&task.name)).unwrap_or_default();
            self.analyzer.memory.charge(task.query.len())?;
        }
        Ok(())
    }

    /// Diagnoses `run`, and as many of its executions as its status and `depth` need.
    pub(crate) async fn evaluate(&self, run: Resolved, depth: Depth, known: &Known) -> Result<Evaluation> {
        let mut executions = None;
        if run.dag.is_none() && !run.scope.shares_processes {
            let found = job::executions(&self.analyzer, &run.candidate, run.range).await?;
            executions = found.map(|(executions, memory)| (Arc::new(executions), memory));
        }
        let job = match executions.as_ref().map(|(executions, _)| executions.clone()) {
            Some(executions) => Some(self.analyzer.compute(move |_| Ok(executions.job())).await?),
            None => None,
        };

        let (diagnoser, mut examined) = Box::pin(self.examine(run, job, depth)).await?;
        // The scope of a DAG run has the lines of only one try.
        if let Some(query) = diagnoser.run.dag.as_ref().and_then(|dag| dag.query(None)) {
            let all = Selection { query, range: diagnoser.run.locator.times() };
            examined.collected.line_count = self.analyzer.count(&all).await?;
        }
        let named = diagnoser.name();
        let described = self.analyzer.compute(move |_| Ok((Description::new(&examined, named), examined)));
        let (whole, examined) = described.await?;
        let Some((executions, memory)) = executions else {
            return Ok(Evaluation {
                diagnoser,
                examined,
                description: whole.with_command(None),
                survey: None,
            });
        };

        let mut survey = Survey::new(&diagnoser, executions, memory);
        Box::pin(survey.read(&diagnoser, &whole, depth, known)).await?;
        let summaries = survey.summaries(&diagnoser, &whole, depth);
        let decisive = survey.decisive.and_then(|index| survey.descriptions.get(&index));
        let mut description = match decisive.filter(|own| own.run.is_incident()) {
            Some(own) => whole.decided_by(own),
            None => whole.with_command(survey.decisive.map(|index| &survey.executions.all()[index])),
        };
        description.run.executions = summaries;
        description.run.total_executions = survey.total();
        Ok(Evaluation { diagnoser, examined, description, survey: Some(survey) })
    }

    /// Diagnoses all lines of `run` together. `job` is what its state reports say.
    async fn examine(
        &self,
        run: Resolved,
        mut job: Option<Job>,
        depth: Depth,
    ) -> Result<(Diagnoser, Examined)> {
        if let Some(dag) = &run.dag {
            job = dag.workflow.to_job(dag.focus.as_ref(), dag.link.clone(), self.now);
        }
        let job = job.or_else(|| self.accounting.job(run.candidate.only_job()?));
        let diagnoser = Diagnoser {
            analyzer: self.analyzer.clone(),
            site: self.site.clone(),
            mlflow_url: self.mlflow_url.clone(),
            now: self.now,
            lines: scope::lines(&run, job.as_ref()),
            run,
        };

        let mut examined = diagnoser.examine(diagnoser.lines.clone(), job, depth).await?;
        if !examined.collected.is_complete {
            examined.collected.warnings.extend(self.levels_warning.clone());
        }
        if let Some(dag) = &diagnoser.run.dag {
            dag.workflow.complete(&mut examined.diagnosis, dag.focus.as_ref(), self.now);
        }

        // A sweep ends its poor trials early.
        if diagnoser.run.is_superseded && matches!(examined.diagnosis.status, Status::Lost | Status::Running)
        {
            examined.diagnosis.status = Status::Stopped;
            examined.diagnosis.findings.retain(|finding| finding.recovered);
        }
        Ok((diagnoser, examined))
    }
}

pub(crate) fn memory_bytes(run: &Run) -> usize {
    size_of::<Run>()
        + (QUERY_COPIES + run.executions.len()) * run.context_query.len()
        + SETTING_BYTES * (run.facts.settings.len() + run.nodes.len() + 4 * run.executions.len())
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
