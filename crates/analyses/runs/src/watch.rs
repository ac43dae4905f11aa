//! The reads of the monitor: which runs have lines in a time range, and what the state of one run is.
//!
//! The monitor keeps only a [`Locator`] for each run, and finds the run's streams anew for each examination.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::hash::BuildHasher as _;
use std::time::Duration;

use rustc_hash::FxBuildHasher;
use serde::{Deserialize, Serialize};
use skald_analysis::search::widest_selector;
use skald_analysis::{Analyzer, Selection};
use skald_diagnosis::Run;
use skald_logql::Expr;
use skald_logql::syntax::quote;
use skald_model::limits::Limits;
use skald_model::time::TimestampExt as _;
use skald_model::{Error, Labels, Result, TimeRange, Timestamp, events};
use skald_patterns::Extent;

use super::candidate::{Candidate, FILENAME, MAX_ERROR_DELAY, SERVICE, Source, add_matcher, any_of, none_of};
use super::discovery::stable::{self, Found};
use super::events::RunEvent;
use super::reader::job::{self, ACCOUNTING_FILES};
use super::reader::{Depth, Examined};
use super::{Evaluator, describe_run, name_run};

/// How far around its known lines a run is first looked for.
const MARGIN: Duration = Duration::from_hours(24);
/// The same if its services log too much for that, and only their lines tell the run.
const MIN_MARGIN: Duration = Duration::from_mins(5);
/// How far a run and its events are followed. A query may span only about a month.
pub const MAX_REACH: Duration = Duration::from_hours(28 * 24);
/// Clocks may be this far ahead.
const MAX_CLOCK_LEAD: Duration = Duration::from_mins(10);
/// How many words of a path find its files.
const PATH_WORDS: usize = 6;
/// Enough to show the pace at which each of a hundred processes names IDs.
const SAMPLE_LINES: usize = 5_000;

// These keep an event well below the 64 KiB up to which delete requests evaluate a line.
const MAX_NODES: usize = 1024;
const MAX_FILES: usize = 16;
const MAX_QUERY_BYTES: usize = 4 << 10;

/// Identifies a run within its tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RunKey {
    /// The label or field that identifies the run.
    pub by: String,
    /// Its value. Unlike the run's ID, it is never shortened.
    pub run: String,
}

/// What it takes to find a run again.
#[derive(Clone, Debug, Default)]
pub struct Locator {
    /// The run.
    pub key: RunKey,
    /// A log query for all its lines that have its ID. It may select other runs too.
    pub query: String,
    /// The time of the oldest line that it is known to have.
    pub first: Timestamp,
    /// The time of the newest.
    pub last: Timestamp,
    /// The number of ranks that it is known to have.
    pub ranks: usize,
}

/// The lines of a run in one time range.
#[derive(Clone, Debug, Default)]
pub struct Sighting {
    /// The run.
    pub locator: Locator,
    /// The lines that it has logged itself.
    pub output: Extent,
    /// Its error lines.
    pub errors: Extent,
    /// The lines in which the scheduler has new facts.
    pub fact_changes: Extent,
    /// Whether it may as well be a service.
    pub is_doubtful: bool,
    /// Whether it is known only by an ID in its lines or their structured metadata.
    pub is_named_in_lines: bool,
    /// Its processes, unless a scheduler names them.
    pub writers: Vec<Writer>,
}

/// A process that has logged lines of a run.
#[derive(Clone, Debug)]
pub struct Writer {
    /// Its `service_name`.
    pub service: String,
    /// A hash that identifies it.
    pub process: u64,
}

/// Where to look for runs. The sets hold values of `service_name`.
#[derive(Clone, Copy, Debug)]
pub enum Search<'a> {
    /// In the streams and lines of these services.
    Lines(&'a BTreeSet<String>),
    /// In those of all other services.
    OtherLines(&'a BTreeSet<String>),
    /// Only in the stream labels of these services.
    Labels(&'a BTreeSet<String>),
}

/// How much of a run is examined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// All its lines, including any before and after those of its locator.
    Unknown,
    /// All lines from its locator's first one.
    Whole,
    /// The lines of the last so long before its last one.
    Recent(Duration),
}

/// The state of a run.
#[derive(Clone, Debug, Default)]
pub struct Examination {
    /// The run, without its settings, and with at most 1,024 nodes. Its cause quotes no kernel log.
    pub run: Run,
    /// The run for readers who may not see the kernel logs, if one of those explains it.
    pub without_kernel: Option<Run>,
    /// All its lines, including the scheduler's facts.
    pub extent: Extent,
    /// When the scheduler last told about it.
    pub observed: Option<Timestamp>,
    /// Whether that was in the output of `sacct`.
    pub uses_accounting: bool,
    /// Whether it has logged a step, a loss or a progress bar.
    pub has_progress: bool,
    /// Whether all of it was examined.
    pub is_whole: bool,
}

/// Returns the runs that have lines in `range`.
///
/// # Errors
/// See [`Analyzer::summarize`].
pub async fn sightings(
    analyzer: &Analyzer,
    limits: &Limits,
    range: TimeRange,
    search: Search<'_>,
) -> Result<Vec<Sighting>> {
    let Some(query) = search.selector(limits) else { return Ok(Vec::new()) };
    let reads_lines = !matches!(search, Search::Labels(_));
    let found = stable::find_all(analyzer, &Selection { query, range }, reads_lines).await?;
    analyzer.compute(move |_| Ok(found.iter().map(Sighting::new).collect())).await
}

/// Returns the runs of the newest 5,000 lines in `range` that mention an ID, or none if there are fewer, or too many logs to read.
///
/// # Errors
/// See [`Analyzer::summarize`].
pub async fn sample(
    analyzer: &Analyzer,
    limits: &Limits,
    range: TimeRange,
    search: Search<'_>,
) -> Result<Vec<Sighting>> {
    let Some(query) = search.selector(limits) else { return Ok(Vec::new()) };
    let lines = match limits.max_entries_limit_per_query {
        0 => SAMPLE_LINES,
        limit => limit.min(SAMPLE_LINES),
    };

    let found = stable::sample(analyzer, &Selection { query, range }, lines).await?;
    analyzer.compute(move |_| Ok(found.iter().map(Sighting::new).collect())).await
}

/// Returns the values of `service_name` in `range`, and the empty one of the streams without it.
///
/// # Errors
/// See [`Analyzer::summarize`].
pub async fn services(analyzer: &Analyzer, range: TimeRange) -> Result<BTreeSet<String>> {
    let values =
        analyzer.frontend.label_values(analyzer.metadata_request(range, Vec::new()), SERVICE).await?;
    Ok(values.into_iter().chain([String::new()]).collect())
}

/// Diagnoses a run as of `now`. Returns `None` if it has no lines, or if they have turned out to be part of another run.
///
/// # Errors
/// See [`Analyzer::summarize`].
pub async fn examine(
    analyzer: &Analyzer,
    limits: &Limits,
    locator: &Locator,
    reach: Reach,
    now: Timestamp,
) -> Result<Option<Examination>> {
    let Some((run, range)) = locate(analyzer, locator, reach, now).await? else { return Ok(None) };
    let selection = Selection { query: widest_selector(limits, &[]), range };
    let neighbors = neighbors(analyzer, &run, &selection).await?;

    let mut scope = run.scope(&selection, &neighbors);
    let mut is_whole = true;
    if let Reach::Recent(length) = reach {
        let start = run.own_extent().last.minus(length);
        is_whole = start <= scope.context.range.start;
        scope.context.range.start = scope.context.range.start.max(start);
    }

    // The output of `sacct` may have been pushed shortly before the run's files, or long after their timestamps.
    let until_now = TimeRange::new(range.start.minus(MARGIN), now.max(range.end));
    let accounting_range = if until_now.end.since(until_now.start) <= MAX_REACH { until_now } else { range };
    let accounting = job::accounting(analyzer, std::slice::from_ref(&run), accounting_range).await?;

    let evaluator = Evaluator::new(analyzer, &selection, &neighbors, accounting, now);
    let examined = Box::pin(evaluator.examine(&run, &scope, Depth::List)).await?;
    let uses_accounting = run.only_job().is_some_and(|file| evaluator.accounting.job(file).is_some());
    let partial = Examination { extent: run.extent, uses_accounting, is_whole, ..Examination::default() };

    let mut named = name_run(&run, &selection, scope);
    for query in [&mut named.query, &mut named.context_query] {
        if query.len() > MAX_QUERY_BYTES {
            query.clone_from(&locator.query);
        }
    }
    analyzer.compute(move |_| Ok(Some(partial.complete(&examined, named)))).await
}

/// Returns the [labels](events::shared_labels) for the events of a run.
///
/// # Errors
/// See [`Analyzer::summarize`].
pub async fn event_labels(analyzer: &Analyzer, examination: &Examination) -> Result<Labels> {
    let Examination { run, extent, .. } = examination;
    let mut selectors = vec![stream_selector(&run.context_query)?];
    if examination.uses_accounting {
        selectors.push(ACCOUNTING_FILES.to_owned());
    }

    let observed = examination.observed.unwrap_or(extent.last);
    let range = TimeRange::inclusive(extent.first.min(observed), extent.last.max(run.last.0).max(observed));
    let streams = analyzer.frontend.series(analyzer.metadata_request(range, selectors)).await?;
    if streams.is_empty() {
        return Err(Error::unavailable("the lines of a run were deleted while it was examined"));
    }
    Ok(events::shared_labels(streams.iter().map(|stream| &stream.labels)))
}

/// Returns the run with the range in which it was found.
async fn locate(
    analyzer: &Analyzer,
    locator: &Locator,
    reach: Reach,
    now: Timestamp,
) -> Result<Option<(Candidate, TimeRange)>> {
    let latest = now.plus(MAX_CLOCK_LEAD).max(locator.last.saturating_add(1));
    let start = if reach == Reach::Unknown { locator.first.minus(MARGIN) } else { locator.first };
    let end = latest.min(locator.last.plus(MARGIN));
    let mut range = TimeRange::new(start.max(end.minus(MAX_REACH)), end);
    range.start = search_start(analyzer, locator, range.start).await?;
    let Some(mut run) = find(analyzer, locator, range).await? else { return Ok(None) };

    if run.extent.last > locator.last.plus(MARGIN / 2) && end < latest {
        range.end = latest.min(range.start.plus(MAX_REACH));
        run = find(analyzer, locator, range).await?.unwrap_or(run);
    }
    if run.extent.first < locator.first.minus(MARGIN / 2) {
        range.end = range.end.min(run.extent.last.plus(MARGIN));
        range.start = range.start.min(search_start(analyzer, locator, range.end.minus(MAX_REACH)).await?);
        run = find(analyzer, locator, range).await?.unwrap_or(run);
    }

    run.known_ranks = locator.ranks;
    Ok(Some((run, range)))
}

/// Returns the time from which earlier lines of the run are looked for: `earliest`, unless there are too many to read.
///
/// A service can mention an ID for weeks, so that no index skips any of its blocks, and the tenant's other runs would wait.
async fn search_start(analyzer: &Analyzer, locator: &Locator, earliest: Timestamp) -> Result<Timestamp> {
    if locator.selects_streams() {
        return Ok(earliest);
    }

    let selector = stream_selector(&locator.query)?;
    let mut before = Selection { query: selector, range: TimeRange::new(earliest, locator.first) };
    let mut margin = locator.first.since(earliest);
    while margin > MIN_MARGIN && !stable::is_readable(analyzer, &before).await {
        margin = MIN_MARGIN.max(margin / 4);
        before.range.start = locator.first.minus(margin);
    }
    if before.range.start == earliest {
        return Ok(earliest);
    }

    // A retry of a run that has events is no new run.
    let event = RunEvent::latest(analyzer, &locator.key, TimeRange::new(earliest, locator.first)).await?;
    Ok(event.map_or(before.range.start, |event| event.locator.first.clamp(earliest, before.range.start)))
}

fn stream_selector(query: &str) -> Result<String> {
    match skald_logql::parse(query)? {
        Expr::Log(log) => Ok(log.selector.to_string()),
        Expr::Metric(_) => Err(Error::internal("the query of a run is no log query")),
    }
}

async fn find(analyzer: &Analyzer, locator: &Locator, range: TimeRange) -> Result<Option<Candidate>> {
    let selection = Selection { query: locator.query.clone(), range };
    let runs = stable::find_by_key(analyzer, &selection, &locator.key.by).await?;
    Ok(runs.into_iter().find(|run| run.value == locator.key.run))
}

/// Returns the runs that may have followed `run` in its processes.
async fn neighbors(analyzer: &Analyzer, run: &Candidate, all: &Selection) -> Result<Vec<Candidate>> {
    if run.is_label {
        return Ok(Vec::new());
    }

    let is_announced = run.is_announced(run.processes.len());
    let end =
        if is_announced { all.range.end } else { all.range.end.min(run.extent.last.plus(MAX_ERROR_DELAY)) };
    let range = TimeRange::new(run.extent.last.minus(Duration::from_mins(1)), end);
    stable::find_in_lines(analyzer, &Selection { query: run.narrow(&all.query), range }, &run.key).await
}

impl Locator {
    /// Returns `true` if its query is a plain selector.
    fn selects_streams(&self) -> bool {
        self.query.ends_with('}')
    }

    /// Returns `true` if a traceback at `now` would belong to the run, without leading to a [`Sighting`] of it.
    pub fn may_get_unnamed_errors(&self, now: Timestamp) -> bool {
        !self.selects_streams() && now.since(self.last) < MAX_ERROR_DELAY
    }
}

impl Search<'_> {
    /// Returns `None` if there is nothing to search.
    fn selector(self, limits: &Limits) -> Option<String> {
        let all = widest_selector(limits, &[]);
        Some(match self {
            Self::Lines(services) | Self::Labels(services) if services.is_empty() => return None,
            Self::Lines(services) | Self::Labels(services) => add_matcher(&all, &any_of(SERVICE, services)),
            Self::OtherLines(services) if services.is_empty() => all,
            Self::OtherLines(services) => add_matcher(&all, &none_of(SERVICE, services)),
        })
    }
}

impl Sighting {
    /// Iterates over the hashes of its [writers](Self::writers).
    pub fn processes(&self) -> impl Iterator<Item = u64> {
        self.writers.iter().map(|writer| writer.process)
    }

    fn new(Found { run, is_doubtful, is_named_in_lines }: &Found) -> Self {
        let locator = Locator {
            key: RunKey { by: run.key.clone(), run: run.value.clone() },
            query: locating_query(run),
            first: run.extent.first,
            last: run.extent.last,
            ranks: run.ranks.len(),
        };

        let mut writers = Vec::new();
        if *is_doubtful || !run.selects_streams {
            writers.extend(run.processes.keys().map(|process| Writer {
                service: process.service().to_owned(),
                process: FxBuildHasher.hash_one((&process.labels, &process.path)),
            }));
        }
        Self {
            locator,
            output: run.output,
            errors: run.errors,
            fact_changes: run.fact_changes,
            is_doubtful: *is_doubtful,
            is_named_in_lines: *is_named_in_lines,
            writers,
        }
    }
}

/// Returns a query that will also find the files and pods that `run` does not have yet.
fn locating_query(run: &Candidate) -> String {
    let services: BTreeSet<_> = run.processes.keys().map(|process| process.service()).collect();
    let services = format!("{{{}}}", any_of(SERVICE, &services));

    if run.key == FILENAME {
        // The path of each file has the words of the run's path, in order.
        let mut words: Vec<_> =
            run.value.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).collect();
        // In `fit-4711-3`, the last number may be that of a task. Only the other files of the job can tell.
        if let [.., job, task] = words[..]
            && [job, task].iter().all(|word| word.parse::<u64>().is_ok())
        {
            words.pop();
        }
        let pattern = quote(&format!(".*{}.*", words[words.len().saturating_sub(PATH_WORDS)..].join(".*")));
        let matcher = format!("{FILENAME}=~{pattern}");
        return if run.selects_streams {
            format!("{{{matcher}}}")
        } else {
            format!("{services} | {matcher}")
        };
    }

    match run.source {
        Source::Stored if run.selects_streams => format!("{{{}}}", run.condition()),
        Source::Stored => format!("{services} | {}", run.condition()),
        Source::Json | Source::Text => format!("{services} |= {}", quote(&run.value)),
    }
}

impl Examination {
    fn complete(self, examined: &Examined, named: Run) -> Self {
        let without_kernel =
            examined.without_kernel.clone().map(|own| describe_run(examined, own, named.clone()));
        let mut run = describe_run(examined, examined.to_run(), named);
        // A request to delete the kernel's line would not reach an event that has the labels of the run.
        if let Some((fault, own)) = examined.diagnosis.kernel_fault.as_ref().zip(without_kernel.as_ref()) {
            run.cause = format!("{fault} on {}; then {}", run.node, own.cause);
            run.signature.clone_from(fault);
        }

        Self {
            run: abridge(run),
            without_kernel: without_kernel.map(abridge),
            observed: examined.collected.evidence.job().map(|job| job.observed),
            has_progress: examined.diagnosis.has_progress(),
            ..self
        }
    }
}

fn abridge(mut run: Run) -> Run {
    run.facts.settings.clear();
    run.files.truncate(MAX_FILES);
    run.usage.failed_nodes = run.usage.failed_nodes.into_iter().take(MAX_NODES).collect();
    if run.nodes.len() > MAX_NODES {
        let culprit = run.nodes.take(&run.node);
        run.nodes = run.nodes.into_iter().take(MAX_NODES - 1).chain(culprit).collect();
    }
    run
}
