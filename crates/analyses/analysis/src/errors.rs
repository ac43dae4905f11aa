//! Groups the errors of a log query into *kinds*: the records of one service that have one [signature](skald_records::signature).
//!
//! 1. `strata` counts the error lines by pattern. If they are too many to read, it samples the most frequent patterns, so that a
//!    flood hides no rare error.
//! 2. `survey` reads the lines, and joins the stack traces that are stored line by line. A record counts once, by its *lead* line.
//! 3. `catalog` tells the kind of each record, and describes the kinds.
//!
//! Subscriptions use the last two steps through [`identify`], so that they and the report cannot disagree.

mod catalog;
mod strata;
mod survey;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Serialize;
use skald_logql::syntax::quote;
use skald_model::time::{TimestampExt as _, nanos};
use skald_model::{Direction, LogEntry, Result, TimeRange, Timestamp};

use self::strata::Stratum;
use self::survey::Survey;
use crate::memory::Reservation;
use crate::patterns::{LEVEL, SERVICE};
use crate::{Analyzer, Rfc3339, Selection};

const ERROR_LEVELS: &str = "(?i)error|err|critical|crit|fatal|panic";
/// The lines around errors that are read to find their stack traces.
const CONTEXT_LINES: usize = 150_000;
/// The same for the entries of one call of [`identify`].
const PAGE_CONTEXT_LINES: usize = 60_000;
/// The similar lines of the past among which a kind is looked for, and the lines around them.
const PRECEDENT_LINES: usize = 100;
const PRECEDENT_CONTEXT_LINES: usize = 3000;
/// The newest errors of a service's past are read once. They spare most of its kinds a search of their own.
const RECENT_LINES: usize = 2000;
const RECENT_PAST: Duration = Duration::from_hours(24);

/// The response of `/api/v1/errors`.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The number of errors. A stack trace is one.
    pub errors: u64,
    /// The number of kinds, including those beyond the limit.
    pub total_kinds: usize,
    /// Whether counts are estimates, and kinds may be missing.
    pub is_sampled: bool,
    /// The kinds: those that are known to be new, and then the most frequent.
    pub kinds: Vec<ErrorKind>,
    /// Reasons why the result is incomplete or approximate.
    pub warnings: Vec<String>,
    #[serde(skip)]
    _memory: Reservation,
}

/// A kind of error.
#[derive(Debug, Default, Serialize)]
pub struct ErrorKind {
    /// Its signature.
    pub signature: String,
    /// The `service_name` of its streams, or empty.
    pub service: String,
    /// The first row of the example's message.
    pub message: String,
    /// The type and message of the example's outermost exception, and then of its causes.
    pub exceptions: Vec<String>,
    /// One of its records, as it is stored.
    pub example: String,
    /// The number of its records.
    pub count: u64,
    /// Whether the count and the times are estimates.
    pub is_sampled: bool,
    /// The time of the oldest record.
    pub first: Rfc3339,
    /// The time of the newest record.
    pub last: Rfc3339,
    /// The start of each non-empty step in Unix seconds, with its number of records. Oldest first.
    pub histogram: Vec<(f64, u64)>,
    /// See [`mark_new`]. `None` if that is not known.
    pub is_new: Option<bool>,
    /// A [search](crate::search) that finds a line of each record, and possibly of kinds that are worded alike.
    pub search: String,
    /// A further term that excludes those kinds, in this release. Empty if a record of this one has several entries.
    pub exact_term: String,
    /// The parts of the signature that all those lines contain.
    #[serde(skip)]
    phrases: Vec<String>,
}

/// A record of which some lines are among given entries.
#[derive(Clone, Copy, Debug)]
pub struct Identified {
    /// The index of its lead line among the entries.
    pub lead: usize,
    /// The time of its first line, which need not be among them.
    pub start: Timestamp,
    /// A hash of its service and its signature.
    pub kind: u64,
    /// A hash of its stream and its [writer](skald_records::origin::Origin::writer).
    pub writer: u64,
    /// Whether it may have other lines than the lead.
    pub has_more_lines: bool,
}

impl Report {
    /// Keeps `limit` kinds. New ones are mostly rare, so they come first.
    pub fn truncate(&mut self, limit: usize) {
        self.kinds.sort_by_key(|kind| kind.is_new != Some(true));
        self.kinds.truncate(limit);
    }
}

/// Returns the kinds among the error lines of `selection`. `step` is the resolution of their histograms.
///
/// # Errors
/// See [`Analyzer::summarize`].
pub async fn report(analyzer: &Analyzer, selection: &Selection, step: Duration) -> Result<Report> {
    let step_nanos = nanos(step).max(1);
    let [errors, traces] = error_lines(selection).map(|lines| strata::plan(analyzer, lines, step_nanos));
    let (mut plan, traces) = futures::future::try_join(errors, traces).await?;
    plan.strata.extend(traces.strata);
    plan.warnings.extend(traces.warnings);
    plan.warnings.dedup();

    // The tenant's limits have admitted a scan of these lines.
    let survey = Survey::read(&analyzer.for_skald(), plan.strata, CONTEXT_LINES).await?;
    let mut report = analyzer.compute(move |_| survey.into_report(step_nanos)).await?;
    report.warnings.extend(plan.warnings);
    Ok(report)
}

/// Returns each record that `entries` are lines of once, in their order. They may have any level.
///
/// # Errors
/// Fails if the lines around them cannot be read.
pub async fn identify(analyzer: &Analyzer, entries: &[LogEntry]) -> Result<Vec<Identified>> {
    let survey = Survey::for_entries(analyzer, entries, PAGE_CONTEXT_LINES).await?;
    Ok(survey.identify(entries))
}

/// Returns the lines with the level of an error, and the others that have a stack trace or may begin one.
fn error_lines(selection: &Selection) -> [Selection; 2] {
    let traces = r#"|= "Exception" or "Error" or "Traceback" |~ `\n(?:\t| {3,})at |\n  File "|\w(?:Error|Exception): `"#;
    [format!("| {LEVEL}=~`{ERROR_LEVELS}`"), format!("{traces} | {LEVEL}!~`{ERROR_LEVELS}`")]
        .map(|stages| selection.with_stages(&stages))
}

/// Tells of each kind whether it is new: its service has logged in the `past`, but not this kind.
///
/// This can take as long as a search of the past, so the caller should set a deadline. The likeliest kinds are marked first.
///
/// # Errors
/// Fails if a query fails.
pub async fn mark_new(analyzer: &Analyzer, kinds: &mut [ErrorKind], past: TimeRange) -> Result<()> {
    let analyzer = analyzer.for_skald();
    let mut kinds: Vec<_> = kinds.iter_mut().filter(|kind| !kind.service.is_empty()).collect();
    kinds.sort_by_key(|kind| Reverse(kind.first));

    let mut recent = BTreeMap::new();
    for kind in kinds {
        let service = Selection { query: format!("{{{SERVICE}={}}}", quote(&kind.service)), range: past };
        if !recent.contains_key(&kind.service) {
            recent.insert(kind.service.clone(), recent_signatures(&analyzer, &service).await?);
        }

        kind.is_new = match &recent[&kind.service] {
            None => None,
            Some(signatures) if signatures.contains(&kind.signature) => Some(false),
            Some(_) => is_absent(&analyzer, kind, service).await?,
        };
    }
    Ok(())
}

/// Returns the signatures of the newest errors among `lines`, or `None` if there are no lines at all.
async fn recent_signatures(analyzer: &Analyzer, lines: &Selection) -> Result<Option<BTreeSet<String>>> {
    let newest = analyzer.entries(lines, Direction::Backward, 1).await?.first().map(|entry| entry.timestamp);
    let Some(newest) = newest else { return Ok(None) };
    let range = TimeRange::new(newest.minus(RECENT_PAST).max(lines.range.start), lines.range.end);

    let found = newest_errors(analyzer, &Selection { range, ..lines.clone() }, RECENT_LINES).await?;
    Ok(Some(found.kinds.into_iter().map(|kind| kind.signature).collect()))
}

/// Returns whether `lines` lack `kind`, or `None` if too many of them resemble it.
async fn is_absent(analyzer: &Analyzer, kind: &ErrorKind, mut lines: Selection) -> Result<Option<bool>> {
    for phrase in &kind.phrases {
        lines = lines.with_stages(&format!("|= anywhere({})", quote(phrase)));
    }

    let found = newest_errors(analyzer, &lines, PRECEDENT_LINES).await?;
    if found.kinds.iter().any(|earlier| earlier.signature == kind.signature) {
        return Ok(Some(false));
    }
    Ok((!found.is_sampled).then_some(true))
}

async fn newest_errors(analyzer: &Analyzer, lines: &Selection, max_lines: usize) -> Result<Report> {
    let strata = error_lines(lines).map(|lines| Stratum::newest(lines, max_lines));
    Survey::read(analyzer, strata.into(), PRECEDENT_CONTEXT_LINES).await?.into_report(i64::MAX)
}
