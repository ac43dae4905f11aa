//! Finds the patterns among the lines of a log query.
//!
//! A scan counts the lines by level and [shape](skald_patterns). Mining then merges similar shapes into
//! patterns with wildcards.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use skald_logql::syntax::quote;
use skald_model::time::{SECOND, Timestamp, nanos};
use skald_model::{Cancellation, Labels, Result, SummarySpec};
use skald_patterns::{LineStats, Mined, MinedPattern, Summary, mine};

use crate::{Analyzer, Rfc3339, Selection, Summaries};

/// The structured metadata in which the distributor records the level of a line.
pub const LEVEL: &str = "detected_level";
pub(crate) const SERVICE: &str = "service_name";
/// The number of services that a pattern names.
const MAX_SERVICES: usize = 3;
/// The maximum number of series in a response of Loki's patterns API.
const MAX_SERIES: usize = 1000;

/// The response of `/api/v1/patterns`.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The number of lines in the selection.
    pub lines: u64,
    /// Their total length.
    pub bytes: u64,
    /// The number of patterns, including those beyond the limit.
    pub total_patterns: usize,
    /// The resolution of the histograms.
    pub step_seconds: f64,
    /// The patterns, most frequent first.
    pub patterns: Vec<PatternRow>,
    /// Reasons why the result is incomplete or approximate.
    pub warnings: Vec<String>,
}

/// A pattern and its lines.
#[derive(Debug, Serialize)]
pub struct PatternRow {
    /// The pattern, as the argument of LogQL's `pattern()` line filter.
    pub pattern: String,
    /// The LogQL query that returns exactly the counted lines.
    pub query: String,
    /// The most frequent level of the lines, or `unknown`.
    pub level: String,
    /// The services with the most lines of the pattern, up to three.
    pub services: Vec<String>,
    /// The counts and examples.
    #[serde(flatten)]
    pub stats: Stats,
}

/// Counts and examples of a non-empty set of lines.
#[derive(Debug, Serialize)]
pub struct Stats {
    /// The number of lines.
    pub lines: u64,
    /// Their total length.
    pub bytes: u64,
    /// The time of the oldest line.
    pub first: Rfc3339,
    /// The time of the newest line.
    pub last: Rfc3339,
    /// A few of the lines, oldest first. Long lines are truncated.
    pub examples: Vec<ExampleLine>,
    /// The start of each non-empty step in Unix seconds, with its number of lines. Oldest first.
    pub histogram: Vec<(f64, u64)>,
}

/// One line of a pattern.
#[derive(Debug, Serialize)]
pub struct ExampleLine {
    /// The time of the line.
    pub timestamp: Rfc3339,
    /// The line.
    pub line: String,
}

/// One series in a response of `/loki/api/v1/patterns`.
#[derive(Debug, Serialize)]
pub struct LokiSeries {
    /// The pattern, in the syntax of LogQL's `|>` filter.
    pub pattern: String,
    /// The level of the lines, or `unknown`.
    pub level: String,
    /// The start of each non-empty step in Unix seconds, with its number of lines. Oldest first.
    pub samples: Vec<(i64, u64)>,
}

/// Returns the `limit` most frequent patterns of `selection`. `step` is the resolution of their histograms, or
/// zero for no histograms.
///
/// # Errors
/// See [`Analyzer::summarize`].
pub async fn report(
    analyzer: &Analyzer,
    selection: &Selection,
    step: Duration,
    limit: usize,
) -> Result<Report> {
    let step_nanos = nanos(step);
    let summaries = summarize(analyzer, selection, &[LEVEL, SERVICE], step_nanos).await?;
    let query = selection.query.clone();
    let memory = analyzer.memory.clone();

    analyzer
        .compute(move |cancellation| {
            let mut patterns = mine_groups(&summaries.groups, cancellation)?.patterns;
            patterns.sort_by_cached_key(|mined| Reverse(line_count(mined)));
            memory.charge(patterns.len().min(limit) * query.len())?;

            let rows = patterns.iter().take(limit).map(|mined| PatternRow::new(mined, &query, &summaries));
            Ok(Report {
                lines: patterns.iter().map(line_count).sum(),
                bytes: patterns.iter().flat_map(|mined| &mined.stats).map(|(_, stats)| stats.bytes).sum(),
                total_patterns: patterns.len(),
                step_seconds: step_nanos as f64 / SECOND as f64,
                patterns: rows.collect(),
                warnings: warnings(&summaries),
            })
        })
        .await
}

/// Returns the patterns of `selection` as Loki does: one series per pattern and level, most frequent first.
/// `step` is rounded up to whole seconds.
///
/// # Errors
/// See [`Analyzer::summarize`].
pub async fn loki_series(
    analyzer: &Analyzer,
    selection: &Selection,
    step: Duration,
) -> Result<Vec<LokiSeries>> {
    let step_nanos = nanos(step).saturating_add(SECOND - 1) / SECOND * SECOND;
    let summaries = summarize(analyzer, selection, &[LEVEL], step_nanos).await?;
    analyzer.compute(move |cancellation| mine_series(&summaries.groups, cancellation)).await
}

fn mine_series(groups: &[(Labels, Summary)], cancellation: &Cancellation) -> Result<Vec<LokiSeries>> {
    // Loki's syntax is less precise, so several patterns can have the same text.
    let mut merged = BTreeMap::<_, LineStats>::new();
    for mined in mine_groups(groups, cancellation)?.patterns {
        for (group, stats) in &mined.stats {
            let (labels, _) = &groups[*group];
            merged.entry((mined.pattern.to_loki(), level(labels))).or_default().merge(stats);
        }
    }

    let mut merged: Vec<_> = merged.into_iter().collect();
    merged.sort_by_key(|(_, stats)| Reverse(stats.extent.lines));
    let series = merged.into_iter().take(MAX_SERIES).map(|((pattern, level), stats)| LokiSeries {
        pattern,
        level: level.to_owned(),
        samples: stats.histogram.iter().map(|(start, count)| (start / SECOND, *count)).collect(),
    });
    Ok(series.collect())
}

/// Counts the shapes of `selection` by the `labels`.
pub(crate) async fn summarize(
    analyzer: &Analyzer,
    selection: &Selection,
    labels: &[&str],
    step_nanos: i64,
) -> Result<Summaries> {
    let group_by = labels.iter().map(|name| (*name).to_owned()).collect();
    let spec = SummarySpec { group_by, shapes: true, step: step_nanos, sample: false };
    analyzer.summarize(selection, spec).await
}

/// Counts the shapes of `selection` by level, and samples the entries of each level.
pub(crate) async fn summarize_with_sample(analyzer: &Analyzer, selection: &Selection) -> Result<Summaries> {
    let spec = SummarySpec { group_by: vec![LEVEL.to_owned()], shapes: true, step: 0, sample: true };
    analyzer.summarize(selection, spec).await
}

/// Mines the shapes of all `groups`, so that [`MinedPattern::stats`] is indexed by group.
pub fn mine_groups(groups: &[(Labels, Summary)], cancellation: &Cancellation) -> Result<Mined> {
    let tables: Vec<_> = groups.iter().map(|(_, summary)| &summary.shapes).collect();
    mine(&tables, cancellation)
}

/// Returns the LogQL stages that select exactly the lines of `mined`.
pub(crate) fn filter(mined: &MinedPattern) -> String {
    let mut stages = format!("|= pattern({})", quote(&mined.pattern.to_string()));
    for exclusion in &mined.exclusions {
        stages += &format!(" != pattern({})", quote(&exclusion.to_string()));
    }
    stages
}

/// Returns the warnings of the scan, and one more if it generalized shapes.
pub(crate) fn warnings(summaries: &Summaries) -> Vec<String> {
    let mut warnings = summaries.warnings.clone();
    if summaries.groups.iter().any(|(_, summary)| summary.shapes.is_generalized()) {
        warnings.push(
            "the lines are too varied to tell all of them apart, so some patterns are coarser than usual and \
             their counts are approximate; narrow the query or the time range"
                .to_owned(),
        );
    }
    warnings
}

pub(crate) fn line_count(mined: &MinedPattern) -> u64 {
    mined.stats.iter().map(|(_, stats)| stats.extent.lines).sum()
}

/// Returns the most frequent level of a pattern's lines. `groups` must be grouped by [`LEVEL`].
pub(crate) fn main_level<'a>(mined: &MinedPattern, groups: &'a [(Labels, Summary)]) -> &'a str {
    rank_values(mined, groups, level).first().copied().unwrap_or("unknown")
}

/// Returns the values that `value` reads from the groups of a pattern's lines, the one with the most lines first.
fn rank_values<'a>(
    mined: &MinedPattern,
    groups: &'a [(Labels, Summary)],
    value: fn(&Labels) -> &str,
) -> Vec<&'a str> {
    let mut lines = BTreeMap::<_, u64>::new();
    for (group, stats) in &mined.stats {
        *lines.entry(value(&groups[*group].0)).or_default() += stats.extent.lines;
    }

    let mut values: Vec<_> = lines.keys().copied().collect();
    values.sort_by_key(|value| Reverse(lines[value]));
    values
}

pub(crate) fn service(labels: &Labels) -> &str {
    labels.get(SERVICE).unwrap_or_default()
}

fn level(labels: &Labels) -> &str {
    labels.get(LEVEL).unwrap_or("unknown")
}

impl PatternRow {
    fn new(mined: &MinedPattern, query: &str, summaries: &Summaries) -> Self {
        let services =
            rank_values(mined, &summaries.groups, service).into_iter().filter(|name| !name.is_empty());
        Self {
            services: services.take(MAX_SERVICES).map(str::to_owned).collect(),
            pattern: mined.pattern.to_string(),
            query: [query, &filter(mined)].join(" "),
            level: main_level(mined, &summaries.groups).to_owned(),
            stats: Stats::new(mined.stats.iter().map(|(_, stats)| stats)),
        }
    }
}

impl Stats {
    /// Sums `parts`.
    pub(crate) fn new<'a>(parts: impl Iterator<Item = &'a LineStats>) -> Self {
        let mut total = LineStats::default();
        for part in parts {
            total.merge(part);
        }

        let examples = total.examples.iter().map(|example| ExampleLine {
            timestamp: Rfc3339(example.timestamp),
            line: String::from_utf8_lossy(&example.line).into_owned(),
        });
        Self {
            lines: total.extent.lines,
            bytes: total.bytes,
            first: Rfc3339(total.extent.first),
            last: Rfc3339(total.extent.last),
            examples: examples.collect(),
            histogram: total.histogram.iter().map(|(start, count)| (seconds(*start), *count)).collect(),
        }
    }
}

/// Returns Unix seconds with millisecond precision.
pub(crate) fn seconds(timestamp: Timestamp) -> f64 {
    let millis = timestamp / (SECOND / 1000);
    millis as f64 / 1000.0
}
