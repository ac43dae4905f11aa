//! Takes the diagnosis of an ended run from its last event, if a new diagnosis would have the same input.
//!
//! That is checked for many runs at once, against the streams that the reader may see. A run that fails a check is diagnosed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::ready;
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use skald_analysis::{Analyzer, Selection};
use skald_diagnosis::identity::{is_airflow, is_process};
use skald_diagnosis::{Run, Status};
use skald_logql::syntax::quote;
use skald_model::time::TimestampExt as _;
use skald_model::{Limits, Result, TenantLimits, TimeRange, Timestamp};
use skald_rpc::memory::is_memory_error;

use super::STARTED;
use crate::evaluator::memory_bytes;
use crate::events::{EventReader, Kinds, RunEvent, selector};
use crate::reader::{job, kernel};
use crate::resolve::{MARGIN, Resolved, resolve_plain};
use crate::{Found, Locator, MAX_CONCURRENT_DIAGNOSES, RunKey, scope};

/// How many runs share their queries. Each stream is matched against the selectors of all of them.
const BATCH_RUNS: usize = 128;
/// The event of a run with more nodes may lack some.
const MAX_NODES: usize = 1000;
/// A line of a kernel log that is further from all lines of a run does not explain it.
const KERNEL_MARGIN: Duration = Duration::from_hours(1);

/// A run that needs no diagnosis.
pub(crate) struct Recorded {
    pub(crate) resolved: Resolved,
    pub(crate) run: Run,
}

/// Returns those of the runs that were `found` for which an event stands in.
pub(crate) async fn find(
    analyzer: &Analyzer,
    limits: &dyn TenantLimits,
    found: &[Found],
    now: Timestamp,
) -> Result<Vec<Recorded>> {
    let analyzer = &analyzer.for_skald();
    let own_limits = &*limits.for_query(&analyzer.tenant);
    // An event does not tell with which known failures it was written, nor which warnings its diagnosis had.
    if analyzer.tenant.is_multi_tenant()
        || limits.known_failures().is_some()
        || own_limits.levels_warning().is_some()
    {
        return Ok(Vec::new());
    }

    // The lines of a scheduler may have made a process a part of a DAG run since its event.
    let has_dags = found.iter().any(|run| is_airflow(&run.locator.key.by));
    let mut locators = Vec::from_iter(found.iter().map(|run| &run.locator));
    locators.retain(|Locator { key, .. }| !(is_airflow(&key.by) || (has_dags && is_process(&key.by))));

    let batches = Vec::from_iter(locators.chunks(BATCH_RUNS));
    let results = futures::stream::iter(0..batches.len()).map(|index| {
        // The streams of a single run may still fit.
        let skip = |error| ready(if is_memory_error(&error) { Ok(Vec::new()) } else { Err(error) });
        Box::pin(find_batch(analyzer, own_limits, batches[index], now)).or_else(skip)
    });
    results.buffered(MAX_CONCURRENT_DIAGNOSES).try_concat().await
}

async fn find_batch(
    analyzer: &Analyzer,
    limits: &Limits,
    locators: &[&Locator],
    now: Timestamp,
) -> Result<Vec<Recorded>> {
    let mut events = latest_events(analyzer, locators, now).await?;
    events.retain(|_, event| is_whole_diagnosis(event, limits));
    let ended = locators.iter().copied().filter(|locator| events.contains_key(&locator.key));
    let wholes = resolve_plain(analyzer, limits, ended.cloned().collect()).await?;
    let accounting = job::accounting(analyzer, &wholes, now).await?;

    let mut recorded = Vec::new();
    for mut resolved in wholes {
        let Some(event) = events.remove(&resolved.locator.key) else { continue };
        let named = scope::name(&resolved);
        // The accounting is no part of the run's entries, and may have changed.
        let is_accounted = resolved.candidate.only_job().is_some_and(|file| accounting.job(file).is_some());
        if is_accounted
            || event.entries != resolved.candidate.extent.lines
            || !has_same_lines(&event.run, &named)
        {
            continue;
        }

        // A process is named after its only trial.
        resolved.candidate.key.clone_from(&event.run.by);
        let run = Run { files: named.files, ..event.run };
        analyzer.memory.charge(memory_bytes(&run))?;
        recorded.push(Recorded { resolved, run });
    }

    if has_kernel_lines(analyzer, &recorded).await? {
        recorded.retain(|own| !kernel_may_explain(&own.run));
    }
    Ok(recorded)
}

/// Returns the latest change of each run since its last line.
async fn latest_events(
    analyzer: &Analyzer,
    locators: &[&Locator],
    now: Timestamp,
) -> Result<BTreeMap<RunKey, RunEvent>> {
    let mut latest = BTreeMap::new();
    let Some(times) =
        locators.iter().map(|run| TimeRange::inclusive(run.last, run.last)).reduce(|a, b| a.hull(&b))
    else {
        return Ok(latest);
    };

    let field = |locator: &&Locator| quote(&format!(r#""run":{}"#, serde_json::json!(locator.key.run)));
    let fields = Vec::from_iter(locators.iter().map(field)).join(" or ");
    let selection = Selection {
        query: format!("{} != {STARTED} |= {fields}", selector(Kinds::Changes, &[])),
        // A run may have reports after its last line, and a clock that is ahead.
        range: TimeRange::new(times.start.minus(MARGIN), times.end.max(now).plus(MARGIN)),
    };
    let mut reader = EventReader::for_selection(analyzer, selection);
    while latest.len() < locators.len()
        && let Some(events) = reader.next_page().await?
    {
        for event in events.into_iter().filter(|event| !event.is_aside) {
            latest.entry(event.locator.key.clone()).or_insert(event);
        }
    }
    Ok(latest)
}

/// Returns `true` if `event` is final, and has all that a list shows of its run.
fn is_whole_diagnosis(event: &RunEvent, limits: &Limits) -> bool {
    let run = &event.run;
    let mlflow_url = limits.mlflow_url.expose().trim_end_matches('/');
    let has_current_links = run.aliases.is_empty()
        || mlflow_url.is_empty()
        || run.links.values().any(|link| link.starts_with(&format!("{mlflow_url}/#/")));
    event.kind.is_final() && run.total_executions <= 1 && run.nodes.len() <= MAX_NODES && has_current_links
}

/// Returns `true` unless the event is about other lines, such as those of one trial.
fn has_same_lines(recorded: &Run, named: &Run) -> bool {
    (recorded.first, recorded.last) == (named.first, named.last)
        && recorded.context_query == named.context_query
}

fn kernel_may_explain(run: &Run) -> bool {
    matches!(run.status, Status::Failed | Status::Stalled) && !run.nodes.is_empty()
}

/// Returns `true` if a kernel log may explain one of the runs. Its line may have arrived since the event, which does not quote it.
async fn has_kernel_lines(analyzer: &Analyzer, recorded: &[Recorded]) -> Result<bool> {
    let failed = recorded.iter().filter(|own| kernel_may_explain(&own.run));
    let Some(times) = failed.clone().map(|own| own.resolved.locator.times()).reduce(|a, b| a.hull(&b)) else {
        return Ok(false);
    };
    let nodes = BTreeSet::from_iter(failed.flat_map(|own| own.run.nodes.iter().cloned()));
    let range = TimeRange::new(times.start.minus(KERNEL_MARGIN), times.end.plus(KERNEL_MARGIN));
    Ok(!kernel::entries(analyzer, &nodes, range).await?.is_empty())
}
