//! Compares a selection with a baseline.
//!
//! The *selection* is the set of entries under investigation, and the *baseline* is the set that counts as
//! normal. They are the two *sides*, and an array `[T; 2]` holds a value for each.
//!
//! One scan summarizes each side. Patterns and stream labels are counted exactly. Structured metadata and fields
//! are counted in a sample, which is stratified by level so that rare errors are well represented.

mod census;
mod codes;
mod fields;
mod free_text;
mod patterns;
mod settings;
mod statistics;
#[cfg(test)]
mod tests;
mod words;

use std::collections::BTreeMap;

use futures::future::try_join_all;
use serde::Serialize;
use skald_logql::{Expr, LogExpr};
use skald_model::time::SECOND;
use skald_model::{Cancellation, Direction, Error, Labels, Result, TimeRange};
use skald_patterns::{Extent, Summary, mine};

use self::census::Census;
use self::free_text::find_free_text;
use self::patterns::Ranking;
pub(crate) use self::words::FIRST_IDEOGRAPH;
use crate::memory::mining_bytes;
use crate::patterns::{ExampleLine, summarize_with_sample, warnings};
use crate::{Analyzer, Page, Rfc3339, Selection, Summaries};

/// The index of the selection in values that exist for both sides.
const SELECTION: usize = 0;
/// The index of the baseline.
const BASELINE: usize = 1;

/// The response of `/api/v1/compare`.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// Whether there was anything to compare.
    pub status: Status,
    /// The totals of the selection.
    pub selection: Totals,
    /// The totals of the baseline.
    pub baseline: Totals,
    /// The patterns that differ, most important first.
    pub patterns: Vec<PatternChange>,
    /// The number of further patterns that differ, beyond the limit.
    pub omitted_patterns: usize,
    /// The labels and fields that set the selection apart, most important first.
    pub fields: Vec<FieldChange>,
    /// The number of further such rows, beyond the limit.
    pub omitted_fields: usize,
    /// Reasons why the result is incomplete or approximate.
    pub warnings: Vec<String>,
}

/// The outcome of a comparison. If a side is empty, no differences are reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// Both sides have lines.
    #[default]
    Compared,
    /// The selection has no lines.
    EmptySelection,
    /// Only the selection has lines.
    EmptyBaseline,
}

/// The definition and size of one side.
#[derive(Debug, Default, Serialize)]
pub struct Totals {
    /// The log query.
    pub query: String,
    /// The time ranges, oldest first.
    pub ranges: Vec<Span>,
    /// Their total length.
    pub seconds: f64,
    /// The number of lines.
    pub lines: u64,
    /// The number of lines in which metadata and fields were counted.
    pub sampled_lines: u64,
}

/// A time range.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Span {
    /// The inclusive start.
    pub start: Rfc3339,
    /// The exclusive end.
    pub end: Rfc3339,
}

/// How some lines differ from the baseline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Only the selection has the lines.
    New,
    /// They are errors that began during the baseline, and go on in the selection.
    Began,
    /// They are more frequent in the selection.
    More,
    /// They are less frequent in the selection.
    Less,
    /// Only the baseline has them.
    Gone,
    /// They are as frequent, but have other [settings](PatternChange::settings).
    Changed,
}

/// The parts that patterns and fields have in common.
#[derive(Debug, Serialize)]
pub struct Difference {
    /// The kind of difference.
    pub change: Change,
    /// The number of lines in the selection.
    pub lines: u64,
    /// The number of lines in the baseline.
    pub baseline_lines: u64,
    /// The query that returns the selection's lines, or the baseline's if they are gone.
    pub query: String,
    /// The time range for `query`.
    #[serde(flatten)]
    pub span: Span,
    /// The query that returns the baseline's lines in the baseline's ranges.
    pub baseline_query: String,
}

/// A pattern that differs between the sides.
#[derive(Debug, Serialize)]
pub struct PatternChange {
    /// The pattern.
    pub pattern: String,
    /// The most frequent level of the lines of [`Difference::query`], or `unknown`.
    pub level: String,
    /// The counts, which are exact, and the queries.
    #[serde(flatten)]
    pub difference: Difference,
    /// The number of lines that the selection would have if nothing had changed.
    pub expected_lines: f64,
    /// The origin of the lines: label and field values that most of them have, but not all other lines.
    pub labels: Vec<LabelValue>,
    /// A few lines of [`Difference::query`], oldest first.
    pub examples: Vec<ExampleLine>,
    /// The settings and versions in the lines that differ between two queries.
    pub settings: Vec<SettingChange>,
}

/// A setting or version that has one value on each side.
#[derive(Clone, Debug, Serialize)]
pub struct SettingChange {
    /// The word before the value.
    pub name: String,
    /// The value in the selection.
    pub value: String,
    /// The value in the baseline.
    pub baseline_value: String,
}

/// The value of a label or field.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct LabelValue {
    /// The name in LogQL.
    pub name: String,
    /// The value.
    pub value: String,
}

/// A condition on a label or field that sets the selection apart.
#[derive(Debug, Serialize)]
pub struct FieldChange {
    /// The name in LogQL, or the description of a number in plain text.
    pub name: String,
    /// `=`, `>` or `<`.
    pub operator: &'static str,
    /// The value or threshold.
    pub value: String,
    /// The counts and queries.
    #[serde(flatten)]
    pub difference: Difference,
    /// Whether the counts are extrapolated from a sample.
    pub estimated: bool,
}

/// The summarized entries of one side.
struct Side {
    query: String,
    log: LogExpr,
    ranges: Vec<TimeRange>,
    /// One summary for each range and level.
    groups: Vec<(Labels, Summary)>,
    /// The first entries, if the sides have different queries.
    head: Page,
}

/// Compares `selection` with `baseline`, which is one query in disjoint ranges, oldest first. Returns at most
/// `limit` patterns and as many fields.
///
/// # Errors
/// See [`Analyzer::summarize`].
pub async fn report(
    analyzer: &Analyzer,
    selection: &Selection,
    baseline: &[Selection],
    limit: usize,
) -> Result<Report> {
    // Each pattern and each field repeats the queries of both sides.
    let query_bytes = selection.query.len() + baseline.first().map_or(0, |part| part.query.len());
    analyzer.memory.charge(2 * limit * query_bytes)?;

    let scans = Scans::read(analyzer, selection, baseline).await?;
    analyzer.compute(move |cancellation| scans.into_report(limit, cancellation)).await
}

/// What was read of both sides.
struct Scans {
    selection: Selection,
    baseline: Vec<Selection>,
    /// The summaries of the selection, then those of each range of the baseline.
    parts: Vec<Summaries>,
    /// [`Side::head`] of each side.
    heads: [Page; 2],
}

impl Scans {
    async fn read(analyzer: &Analyzer, selection: &Selection, baseline: &[Selection]) -> Result<Self> {
        let scans: Vec<_> = [selection]
            .into_iter()
            .chain(baseline)
            .map(|part| summarize_with_sample(analyzer, part))
            .collect();
        let parts = try_join_all(scans).await?;

        let mut heads = [Page::default(), Page::default()];
        if let Some(other) = baseline.first()
            && other.query != selection.query
        {
            heads[SELECTION] = analyzer.entries(selection, Direction::Forward, settings::HEAD_LINES).await?;
            heads[BASELINE] = analyzer.entries(other, Direction::Forward, settings::HEAD_LINES).await?;
        }
        Ok(Self { selection: selection.clone(), baseline: baseline.to_vec(), parts, heads })
    }

    fn into_report(mut self, limit: usize, cancellation: &Cancellation) -> Result<Report> {
        let mut scan_warnings: Vec<_> = self.parts.iter().flat_map(warnings).collect();
        scan_warnings.sort();
        scan_warnings.dedup();

        // Fields are counted after mining, which frees at least half of the memory that was reserved for it. Counting
        // uses up that spare half before it reserves more.
        let mut spare_bytes: usize = self.parts.iter().map(|part| mining_bytes(&part.groups) / 2).sum();
        let sides = self.take_sides()?;
        let mut report = compare(&sides, limit, cancellation, &mut |bytes| {
            let reused_bytes = bytes.min(spare_bytes);
            spare_bytes -= reused_bytes;
            self.reserve(bytes - reused_bytes)
        })?;

        report.warnings.extend(scan_warnings);
        Ok(report)
    }

    /// Moves the summaries and first entries into the two sides. Their memory reservations stay in `self`.
    fn take_sides(&mut self) -> Result<[Side; 2]> {
        let mut groups = self.parts.iter_mut().map(|part| std::mem::take(&mut part.groups));
        let selected = groups.next().unwrap_or_default();
        let selection = Side::new(&self.selection.query, vec![self.selection.range], selected)?;

        let query = &self.baseline.first().unwrap_or(&self.selection).query;
        let ranges = self.baseline.iter().map(|part| part.range).collect();
        let baseline = Side::new(query, ranges, groups.flatten().collect())?;

        let [selection_head, baseline_head] = std::mem::take(&mut self.heads);
        Ok([Side { head: selection_head, ..selection }, Side { head: baseline_head, ..baseline }])
    }

    /// Each part is a query with its own memory limit, so they share the charge.
    fn reserve(&mut self, bytes: usize) -> Result<()> {
        let bytes_per_part = bytes / self.parts.len();
        self.parts.iter_mut().try_for_each(|part| part.memory.grow_by(bytes_per_part))
    }
}

/// Ranks the patterns and fields in which `sides` differ. `reserve(n)` charges `n` more bytes to the query.
fn compare(
    sides: &[Side; 2],
    limit: usize,
    cancellation: &Cancellation,
    reserve: &mut dyn FnMut(usize) -> Result<()>,
) -> Result<Report> {
    let mut report = Report::from_totals(sides[SELECTION].totals(), sides[BASELINE].totals());
    if report.status != Status::Compared {
        return Ok(report);
    }

    let tables: Vec<_> = sides.iter().flat_map(Side::summaries).map(|summary| &summary.shapes).collect();
    let mut mined = mine(&tables, cancellation)?;
    let labels: Vec<_> = sides.iter().flat_map(|side| &side.groups).map(|(labels, _)| labels).collect();
    let free_text = find_free_text(&mined, &labels, sides[SELECTION].groups.len(), cancellation)?;
    if let Some(example) = free_text.keys().min() {
        report.warnings.push(format!(
            "{} patterns are not listed because they are free text that varies in the baseline too, such as `{:.40}`",
            free_text.len(),
            mined.patterns[*example].pattern.to_string()
        ));
    }

    // A table that was generalized to save memory has lost shapes, so it cannot prove that a shape is new.
    if !tables.iter().any(|table| table.is_generalized()) {
        let variants = patterns::new_variants(sides, &mined);
        mined.add_shapes(&tables, &variants);
    }

    // Settings are read from rare lines, which correspond between two runs, but not between two time ranges.
    let is_same_query = sides[SELECTION].log == sides[BASELINE].log;
    let settings =
        if is_same_query { BTreeMap::new() } else { settings::changes(sides, &mined, cancellation)? };
    let Ranking { mut ranked, time_ratio } = patterns::rank(sides, &mined, settings);
    ranked.retain(|pattern| !free_text.contains_key(&pattern.index));
    report.omitted_patterns = ranked.len().saturating_sub(limit);
    ranked.truncate(limit);

    let tracked = ranked.iter().map(|pattern| pattern.index).collect();
    let census = Census::new(sides, &mined, &tracked, cancellation, reserve)?;
    if census.is_truncated {
        report.warnings.push("the lines have too many different fields, so not all were compared".to_owned());
    }
    report.patterns = ranked.iter().map(|pattern| pattern.describe(sides, &mined, &census)).collect();

    let codes = codes::rows(sides, cancellation)?;
    let fields = fields::rank(sides, &census, &report.patterns, codes, time_ratio, limit);
    report.fields = fields.rows;
    report.omitted_fields = fields.omitted;
    Ok(report)
}

impl Report {
    /// Returns a report without differences.
    fn from_totals(selection: Totals, baseline: Totals) -> Self {
        let mut status = Status::Compared;
        let mut warnings = Vec::new();
        if selection.lines == 0 {
            status = Status::EmptySelection;
            warnings.push("the selection is empty, so there is nothing to compare".to_owned());
        } else if baseline.lines == 0 {
            status = Status::EmptyBaseline;
            warnings.push("the baseline is empty, so there is nothing to compare with".to_owned());
        } else if selection.sampled_lines < selection.lines || baseline.sampled_lines < baseline.lines {
            warnings.push(format!(
                "metadata and fields were counted in a sample of {} of the selection's {} lines and {} of the \
                 baseline's {}; patterns and stream labels were counted in all lines",
                selection.sampled_lines, selection.lines, baseline.sampled_lines, baseline.lines
            ));
        }

        Self { status, selection, baseline, warnings, ..Self::default() }
    }
}

impl Side {
    fn new(query: &str, ranges: Vec<TimeRange>, groups: Vec<(Labels, Summary)>) -> Result<Self> {
        let Expr::Log(log) = skald_logql::parse(query)? else {
            return Err(Error::invalid("expected a log query, got a metric query"));
        };
        Ok(Self { query: query.to_owned(), log, ranges, groups, head: Page::default() })
    }

    fn summaries(&self) -> impl Iterator<Item = &Summary> {
        self.groups.iter().map(|(_, summary)| summary)
    }

    /// Returns `true` if the samples lack some of the lines.
    fn is_sampled(&self) -> bool {
        self.summaries().any(|summary| !summary.sample.is_complete())
    }

    fn extent(&self) -> Extent {
        let mut extent = Extent::default();
        for summary in self.summaries() {
            extent.merge(summary.extent);
        }
        extent
    }

    fn seconds(&self) -> f64 {
        self.ranges.iter().map(|range| range.end.abs_diff(range.start) as f64 / SECOND as f64).sum()
    }

    fn totals(&self) -> Totals {
        Totals {
            query: self.query.clone(),
            ranges: self.ranges.iter().copied().map(Span::new).collect(),
            seconds: self.seconds(),
            lines: self.extent().lines,
            sampled_lines: self.summaries().map(|summary| summary.sample.entries().len() as u64).sum(),
        }
    }
}

impl Span {
    fn new(range: TimeRange) -> Self {
        Self { start: Rfc3339(range.start), end: Rfc3339(range.end) }
    }
}

impl Change {
    /// Returns the side whose lines a row shows.
    fn side(self) -> usize {
        if self == Self::Gone { BASELINE } else { SELECTION }
    }
}

impl Difference {
    /// `narrow` turns the query of a side into the query for the counted lines.
    fn new(sides: &[Side; 2], change: Change, lines: [f64; 2], narrow: impl Fn(&str) -> String) -> Self {
        let side = &sides[change.side()];
        // The baseline may have two ranges with the selection between them. One range over both returns the same lines,
        // because the baseline is only shown for lines that the selection lacks.
        let hull = side.ranges.iter().copied().reduce(|a, b| a.hull(&b));
        Self {
            change,
            lines: lines[SELECTION].round() as u64,
            baseline_lines: lines[BASELINE].round() as u64,
            query: narrow(&side.query),
            span: Span::new(hull.unwrap_or(TimeRange::new(0, 0))),
            baseline_query: narrow(&sides[BASELINE].query),
        }
    }
}
