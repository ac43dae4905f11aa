//! Diagnoses a run for the monitor, in the form that its events have.

use std::time::Duration;

use skald_analysis::Analyzer;
use skald_diagnosis::Run;
use skald_diagnosis::identity::is_airflow;
use skald_formats::state_report::REPEAT_INTERVAL;
use skald_model::limits::TenantLimits;
use skald_model::time::TimestampExt as _;
use skald_model::{Error, Labels, Result, TimeRange, Timestamp, events};

use crate::airflow::TRY_MARGIN;
use crate::evaluator::{Evaluator, describe_run, name_run};
use crate::reader::job::ACCOUNTING_FILES;
use crate::reader::{Depth, Examined};
use crate::resolve::{MARGIN, resolve};
use crate::substreams::stream_selector;
use crate::Locator;

// These keep an event well below the 64 KiB up to which delete requests evaluate a line.
const MAX_NODES: usize = 1024;
const MAX_FILES: usize = 16;
const MAX_QUERY_BYTES: usize = 4 << 10;

/// The state of a run.
#[derive(Clone, Debug, Default)]
pub struct Examination {
    /// The run, without its settings, and with at most 1,024 nodes. Its cause quotes no kernel log.
    pub run: Run,
    /// The run for readers who may not see the kernel logs, if one of those explains it.
    pub without_kernel: Option<Run>,
    /// Finds all its lines, including its state reports.
    pub locator: Locator,
    /// When the scheduler last told about it.
    pub observed: Option<Timestamp>,
    /// Whether that was in the output of `sacct`.
    pub uses_accounting: bool,
    /// See [`Job::intermissions`](skald_diagnosis::Job::intermissions).
    pub intermissions: Vec<TimeRange>,
    /// See [`Job::is_crash_loop`](skald_diagnosis::Job::is_crash_loop).
    pub is_crash_loop: bool,
    /// The labels for its events, if the streams that were read are known.
    pub labels: Option<Labels>,
}

/// Diagnoses the run of `locator` as of `now`, or each of its trials that has lines in `active`. Lines and reports after `active` are
/// ignored. Returns none if its lines are gone.
///
/// For a task of Airflow, the result has only the locator of its DAG run, which has an examination of its own.
///
/// # Errors
/// See [`Analyzer::summarize`].
pub async fn examine(
    analyzer: &Analyzer,
    limits: &dyn TenantLimits,
    locator: &Locator,
    active: TimeRange,
    now: Timestamp,
) -> Result<Vec<Examination>> {
    let runs = resolve(analyzer, &limits.for_tenant(&analyzer.tenant), locator, active, active.end).await?;
    let evaluator = Evaluator::new(analyzer, limits, &runs, now).await?;

    let mut examinations = Vec::new();
    for run in runs {
        if let Some(parent) = run.parent {
            examinations.push(Examination { locator: parent, ..Examination::default() });
            continue;
        }

        let examined = Box::pin(evaluator.examine(&run, Depth::List)).await?;
        let mut named = name_run(&run);
        for query in [&mut named.query, &mut named.context_query] {
            if query.len() > MAX_QUERY_BYTES {
                query.clone_from(&locator.query);
            }
        }

        let uses_accounting =
            run.candidate.only_job().is_some_and(|file| evaluator.accounting.job(file).is_some());
        let labels = run.dag.map(|dag| events::shared_labels(&dag.streams));
        let partial = Examination { locator: run.locator, uses_accounting, labels, ..Examination::default() };
        examinations.push(Box::pin(analyzer.compute(move |_| Ok(partial.complete(&examined, named)))).await?);
    }
    Ok(examinations)
}

/// Returns the [labels](events::shared_labels) for the events of a run.
///
/// # Errors
/// See [`Analyzer::summarize`].
pub async fn event_labels(analyzer: &Analyzer, examination: &Examination) -> Result<Labels> {
    let Examination { run, locator, labels, .. } = examination;
    if let Some(labels) = labels {
        return Ok(labels.clone());
    }
    let mut selectors = vec![stream_selector(&run.context_query)?.to_string()];
    if examination.uses_accounting {
        selectors.push(ACCOUNTING_FILES.to_owned());
    }

    let observed = examination.observed.unwrap_or(locator.last);
    let range = TimeRange::inclusive(locator.first.min(observed), locator.last.max(run.last.0).max(observed));
    let streams = analyzer.frontend.series(analyzer.metadata_request(range, selectors)).await?;
    if streams.is_empty() {
        return Err(Error::unavailable("the lines of a run were deleted while it was examined"));
    }
    Ok(events::shared_labels(streams.iter().map(|stream| &stream.labels)))
}

impl Examination {
    /// Returns the times of the entries that its events draw on.
    pub fn sources(&self) -> TimeRange {
        // The scheduler may tell about a run before its first line.
        let lead = match self.observed {
            Some(_) if self.uses_accounting => MARGIN,
            Some(_) => REPEAT_INTERVAL,
            None => Duration::ZERO,
        };
        let observed = self.observed.unwrap_or(self.locator.last);
        let first = self.locator.first.min(self.run.first.0).min(observed);
        let lag = if is_airflow(&self.locator.key.by) { TRY_MARGIN } else { Duration::ZERO };
        TimeRange::inclusive(first.minus(lead), self.locator.last.max(observed).plus(lag))
    }

    fn complete(self, examined: &Examined, named: Run) -> Self {
        let without_kernel =
            examined.without_kernel.clone().map(|own| describe_run(examined, own, named.clone()));
        let mut run = describe_run(examined, examined.to_run(), named);
        // A request to delete the kernel's line would not reach an event that has the labels of the run.
        if let Some((fault, own)) = examined.diagnosis.kernel_fault.as_ref().zip(without_kernel.as_ref()) {
            run.cause = format!("{fault} on {}; then {}", run.node, own.cause);
            run.signature.clone_from(fault);
        }

        let job = examined.collected.evidence.job();
        Self {
            locator: Locator { last: self.locator.last.max(run.last.0), ranks: run.ranks, ..self.locator },
            run: abridge(run),
            without_kernel: without_kernel.map(abridge),
            observed: job.map(|job| job.observed),
            intermissions: job.map_or_default(|job| job.intermissions.clone()),
            is_crash_loop: job.is_some_and(|job| job.is_crash_loop),
            ..self
        }
    }
}

fn abridge(mut run: Run) -> Run {
    run.facts.settings.clear();
    run.progress = None;
    run.files.truncate(MAX_FILES);
    run.usage.failed_nodes = run.usage.failed_nodes.into_iter().take(MAX_NODES).collect();
    if run.nodes.len() > MAX_NODES {
        let culprit = run.nodes.take(&run.node);
        run.nodes = run.nodes.into_iter().take(MAX_NODES - 1).chain(culprit).collect();
    }
    run
}
