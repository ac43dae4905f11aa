//! Diagnoses a run and its executions for the monitor, in the form that its events have.

use std::collections::BTreeSet;
use std::time::Duration;

use skald_analysis::Analyzer;
use skald_diagnosis::identity::is_airflow;
use skald_diagnosis::{ExecutionId, IncidentId, IncidentKind, Job, Problem, Run, Status, Verdict};
use skald_formats::state_report::{COMMAND_LABEL, REPEAT_INTERVAL};
use skald_model::limits::TenantLimits;
use skald_model::time::{TimestampExt as _, epoch_day};
use skald_model::{Error, Labels, Result, TimeRange, Timestamp};

use crate::airflow::TRY_MARGIN;
pub use crate::description::Description;
use crate::evaluator::{Evaluation, Evaluator};
pub use crate::executions::Known;
use crate::executions::Survey;
use crate::reader::Depth;
use crate::reader::job::ACCOUNTING_FILES;
use crate::resolve::{MARGIN, Resolved, resolve};
use crate::scope::Diagnoser;
use crate::substreams::stream_selector;
use crate::{Locator, RunKey};

// These keep an event well below the 64 KiB up to which delete requests evaluate a line.
const MAX_NODES: usize = 1024;
const MAX_FILES: usize = 16;
const MAX_QUERY_BYTES: usize = 4 << 10;
/// An execution that has sent no report for this long needs no further watching.
const MAX_SILENCE: Duration = Duration::from_hours(1);

/// The runs that a locator leads to, each of which is then examined.
pub struct Trials {
    evaluator: Evaluator,
    runs: std::vec::IntoIter<Resolved>,
    /// The DAG runs of which it has turned out to be a task. Each has an examination of its own.
    pub parents: Vec<Locator>,
    /// The number of its runs.
    pub count: usize,
}

/// A run that is yet to be examined.
pub struct Trial<'a> {
    evaluator: &'a Evaluator,
    run: Resolved,
}

/// The state of a run.
#[derive(Default)]
pub struct Examination {
    /// The run, with at most 1,024 nodes. Its cause quotes no kernel log.
    pub description: Description,
    /// Finds all its lines, including its state reports.
    pub locator: Locator,
    /// When the scheduler last told about it.
    pub observed: Option<Timestamp>,
    /// The number of its lines and reports.
    pub entries: u64,
    /// One for each execution, oldest first. A run without state reports has one.
    pub verdicts: Vec<Verdict>,
    /// The position of the verdict that gives the run its status.
    pub decisive: usize,
    /// Whether that verdict is about an execution that state reports have marked out.
    pub is_reported: bool,
    /// The position of the verdict on the platform's newest job, if that is reported.
    pub job: Option<usize>,
    /// The executions that have ended, and were diagnosed by themselves.
    pub diagnosed: Vec<usize>,
    /// Whether all verdicts are known. If not, another examination that [knows](Known) these goes on with the rest.
    pub is_complete: bool,
    /// Whether some of its several executions still wait or run.
    pub has_open_executions: bool,
    /// How many of the restarts in its lines can be starts of commands, whose reports may be late.
    pub retries: usize,
    uses_accounting: bool,
    source: Option<Box<Source>>,
}

/// What it takes to read more of an examined run.
struct Source {
    diagnoser: Diagnoser,
    survey: Option<Survey>,
}

impl Trials {
    /// Finds the run of `locator`, or each of its trials that has lines from `since` on. Finds none if its lines are gone.
    ///
    /// # Errors
    /// See [`Analyzer::summarize`].
    pub async fn find(
        analyzer: &Analyzer,
        limits: &dyn TenantLimits,
        locator: &Locator,
        since: Timestamp,
        now: Timestamp,
    ) -> Result<Self> {
        let active = TimeRange::new(since, Timestamp::MAX);
        let mut runs =
            resolve(analyzer, &limits.for_tenant(&analyzer.tenant), locator, active, Timestamp::MAX).await?;
        let parents = runs.extract_if(.., |run| run.parent.is_some()).filter_map(|run| run.parent).collect();
        let evaluator = Evaluator::new(analyzer, limits, &runs, now).await?;
        Ok(Self { evaluator, count: runs.len(), runs: runs.into_iter(), parents })
    }

    /// Returns `true` if they are trials that one process runs in turn.
    pub fn take_turns(&self) -> bool {
        self.runs.as_slice().iter().any(|run| run.turn.is_some())
    }

    /// Gives the key of the `process` to the trial whose turn it was at `time`, instead of to the first.
    pub fn pass_key(&mut self, process: &RunKey, time: Timestamp) {
        for run in self.runs.as_mut_slice() {
            if let Some(turn) = &run.turn {
                let name = if turn.times.contains(time) { &process.run } else { &turn.own_name };
                run.locator.key.run.clone_from(name);
            }
        }
    }

    /// Returns the next run, oldest first.
    pub fn next_trial(&mut self) -> Option<Trial<'_>> {
        Some(Trial { run: self.runs.next()?, evaluator: &self.evaluator })
    }
}

impl Trial<'_> {
    /// Returns its locator.
    pub fn locator(&self) -> &Locator {
        &self.run.locator
    }

    /// Diagnoses it, and those of its executions whose status is not `known`.
    ///
    /// # Errors
    /// See [`Analyzer::summarize`].
    pub async fn examine(self, known: &Known) -> Result<Examination> {
        let Self { evaluator, run } = self;
        let uses_accounting =
            run.candidate.only_job().is_some_and(|file| evaluator.accounting.job(file).is_some());
        let Evaluation { diagnoser, examined, description, survey } =
            Box::pin(evaluator.evaluate(run, Depth::Status, known)).await?;

        let Resolved { locator, candidate, .. } = &diagnoser.run;
        let run = &description.run;
        let locator = Locator { last: locator.last.max(run.last.0), ranks: run.ranks, ..locator.clone() };
        let job = examined.collected.evidence.job();
        let commands = BTreeSet::from_iter(candidate.streams.iter().filter_map(|own| own.get(COMMAND_LABEL)));
        let mut examination = Examination {
            observed: job.map(|job| job.observed),
            entries: candidate.extent.lines,
            is_complete: true,
            retries: job.map_or(0, Job::retries).max(commands.len().saturating_sub(1)),
            uses_accounting,
            description: abridge(description, &locator),
            locator,
            ..Examination::default()
        };
        examination.add_verdicts(survey.as_ref(), diagnoser.now);
        examination.source = Some(Box::new(Source { diagnoser, survey }));
        Ok(examination)
    }
}

impl Examination {
    fn add_verdicts(&mut self, survey: Option<&Survey>, now: Timestamp) {
        let RunKey { by, run } = &self.locator.key;
        let name = format!("{by}={run}");
        if let Some(survey) = survey {
            let all = survey.executions.all();
            self.verdicts = survey.verdicts(&name);
            self.diagnosed =
                survey.descriptions.keys().copied().filter(|index| !all[*index].is_open()).collect();
            self.job = Some(survey.executions.main()).filter(|main| !all[*main].is_command());
            self.is_complete = survey.unread == 0;
            self.has_open_executions =
                all.len() > 1 && all.iter().any(|own| own.is_open() && now.since(own.last) < MAX_SILENCE);
        }

        if let Some(decisive) = survey.and_then(|survey| survey.decisive) {
            self.decisive = decisive;
            self.is_reported = true;
            if survey.is_some_and(|survey| !survey.descriptions.contains_key(&decisive)) {
                self.verdicts[decisive].observed = self.locator.last;
            }
        } else {
            // Its reports may be yet to arrive.
            self.decisive = self.verdicts.len();
            self.verdicts.push(self.infer(&name, survey.is_none()));
        }
    }

    /// Returns the verdict on a run whose status no state report gives. Airflow and `sacct` can still identify its job.
    fn infer(&self, name: &str, is_whole: bool) -> Verdict {
        let run = &self.description.run;
        let platform = if is_whole { run.platform.as_ref() } else { None };
        let execution =
            platform.map_or(ExecutionId::INFERRED, |platform| ExecutionId::new(&platform.id, "", 0));
        let problem = |kind| {
            let id = IncidentId::new(name, kind, execution.name(), epoch_day(self.locator.first).into());
            Problem { id, kind, is_shared: false }
        };
        Verdict {
            execution,
            alias: None,
            delegate: None,
            command: Verdict::hash_command(&run.command_id),
            is_open: false,
            times: self.locator.times(),
            observed: self.locator.last,
            status: run.status,
            problem: IncidentKind::new(run.status, run.is_incident()).map(problem),
            latest_retry: None,
            may_be_retried: false,
        }
    }

    /// Returns the description of the execution with the verdict at `index`, by its own lines.
    ///
    /// # Errors
    /// See [`Analyzer::summarize`].
    pub async fn describe(&self, index: usize) -> Result<Description> {
        let source = if index == self.decisive { None } else { self.source.as_deref() };
        let Some(Source { diagnoser, survey: Some(survey) }) = source else {
            return Ok(self.description.clone());
        };

        let mut description = match survey.descriptions.get(&index) {
            Some(description) => description.clone(),
            None => Box::pin(survey.diagnose(diagnoser, index, Depth::Status)).await?,
        };
        description.run.total_executions = self.description.run.total_executions;
        Ok(abridge(description, &self.locator))
    }

    /// Returns the streams that the events of the run draw on. Call it after all that they quote has been read.
    ///
    /// # Errors
    /// See [`Analyzer::summarize`].
    pub async fn streams(&self, analyzer: &Analyzer) -> Result<BTreeSet<Labels>> {
        let resolved = self.source.as_ref().map(|source| &source.diagnoser.run);
        if let Some(dag) = resolved.and_then(|run| run.dag.as_ref()) {
            return Ok(dag.streams.iter().cloned().collect());
        }
        let Self { description: Description { run, .. }, locator, .. } = self;
        let mut selectors = vec![stream_selector(&run.context_query)?.to_string()];
        if self.uses_accounting {
            selectors.push(ACCOUNTING_FILES.to_owned());
        }

        // A stream may have begun during the examination, and another may have been deleted.
        let observed = self.observed.unwrap_or(locator.last);
        let range =
            TimeRange::inclusive(locator.first.min(observed), locator.last.max(run.last.0).max(observed));
        let after = analyzer.frontend.series(analyzer.metadata_request(range, selectors)).await?;
        if after.is_empty() {
            return Err(Error::unavailable("the lines of a run were deleted while it was examined"));
        }
        let before = resolved.into_iter().flat_map(|run| &run.candidate.streams).cloned();
        Ok(after.into_iter().map(|stream| stream.labels).chain(before).collect())
    }

    /// Returns the times of the entries that its events draw on.
    pub fn sources(&self) -> TimeRange {
        // The scheduler may tell about a run before its first line.
        let lead = match self.observed {
            Some(_) if self.uses_accounting => MARGIN,
            Some(_) => REPEAT_INTERVAL,
            None => Duration::ZERO,
        };
        let observed = self.observed.unwrap_or(self.locator.last);
        let first = self.locator.first.min(self.description.run.first.0).min(observed);
        let lag = if is_airflow(&self.locator.key.by) { TRY_MARGIN } else { Duration::ZERO };
        TimeRange::inclusive(first.minus(lead), self.locator.last.max(observed).plus(lag))
    }
}

/// Makes a description fit for an event.
fn abridge(mut description: Description, locator: &Locator) -> Description {
    // A request to delete the kernel's line would not reach an event that has the labels of the run.
    if let Some((fault, own)) = description.kernel_fault.as_ref().zip(description.without_kernel.as_ref()) {
        let run = &mut description.run;
        run.cause = format!("{fault} on {}; then {}", run.node, own.cause);
        run.signature.clone_from(fault);
    }
    description.findings.clear();
    for run in [&mut description.run].into_iter().chain(&mut description.without_kernel) {
        abridge_run(run, locator);
    }
    description
}

fn abridge_run(run: &mut Run, locator: &Locator) {
    for query in [&mut run.query, &mut run.context_query] {
        if query.len() > MAX_QUERY_BYTES {
            query.clone_from(&locator.query);
        }
    }
    if matches!(run.status, Status::Running | Status::Waiting | Status::Retrying) {
        run.progress = None;
    }
    run.files.truncate(MAX_FILES);
    run.usage.failed_nodes =
        std::mem::take(&mut run.usage.failed_nodes).into_iter().take(MAX_NODES).collect();
    if run.nodes.len() > MAX_NODES {
        let culprit = run.nodes.take(&run.node);
        run.nodes = std::mem::take(&mut run.nodes).into_iter().take(MAX_NODES - 1).chain(culprit).collect();
    }
}
