//! Curves of a numeric field of several runs, against step or time.
//!
//! A typical field is the loss of a training run.
//!
//! Each run is read twice. A survey finds its numeric fields in a uniform sample and in the examples of its
//! patterns, which include rare kinds of lines. A scan then pages through all lines that have the chosen field,
//! and downsamples their values as it goes.

mod axes;
mod downsample;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;
use skald_analysis::patterns::mine_groups;
use skald_analysis::{Analyzer, Pager, Selection};
use skald_diagnosis::metrics::{FieldStats, MAX_NAME_BYTES, PROGRESS, Survey, push_name};
use skald_model::{
    Cancellation, Direction, EntryLabels, Labels, LogEntry, Result, SummarySpec, Timestamp, rfc3339,
};
use skald_patterns::Summary;

pub use self::axes::Axis;
use self::axes::Tracks;
pub use self::downsample::{Point, Value};

/// The maximum number of runs in one request.
pub const MAX_RUNS: usize = 20;
/// The maximum length of [`Report::fields`].
const MAX_FIELDS: usize = 300;
/// The name that stands for each run's own loss field.
const LOSS: &str = "loss";
/// The total size of the entries that the scans of one request may read. The runs share it equally.
const MAX_SCAN_BYTES: usize = 4 << 30;
/// The number of entries that are read before their size is known.
const FIRST_PAGE_ENTRIES: usize = 200;

/// The response of `/api/v1/curves`.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The charted field. It is `loss` if the runs have different names for their loss.
    pub field: String,
    /// The [name](Axis::name) of the horizontal axis.
    pub x: String,
    /// The most frequent [metrics](Survey::metrics) of the runs, sorted by name. Constants come last.
    pub fields: Vec<String>,
    /// One curve for each run, in the order of the request.
    pub series: Vec<Series>,
    /// Notes on missing or reinterpreted data. A note about a single run starts with `query N`, counting from 1.
    pub warnings: Vec<String>,
}

/// The curve of one run.
#[derive(Debug, Serialize)]
pub struct Series {
    /// The run's name for the field.
    pub field: String,
    /// The newest value.
    pub last: Option<Value>,
    /// The points, sorted by position.
    pub points: Vec<Point>,
}

/// Returns the field name that `text` denotes, such as `train_loss` for `Train/Loss`, or `None` if it has no
/// letters or digits, or is too long.
pub fn field_name(text: &str) -> Option<String> {
    let mut name = String::new();
    push_name(&mut name, text.as_bytes());
    (1..=MAX_NAME_BYTES).contains(&name.len()).then_some(name)
}

/// Returns the curves of `field`, a [field name](field_name), for `runs`. The default field is the loss.
///
/// If `axis` is [`Axis::Step`] and a run has no steps, the first of the other built-in axes that suits all runs
/// is used instead.
///
/// # Errors
/// See [`Analyzer::summarize`].
pub async fn report(
    analyzer: &Analyzer,
    runs: &[Selection],
    field: Option<&str>,
    axis: Axis,
) -> Result<Report> {
    let mut surveys = Vec::new();
    let mut warnings = Vec::new();
    for run in runs {
        surveys.push(survey(analyzer, run, &mut warnings).await?);
    }

    let wanted = field.unwrap_or_else(|| default_field(&surveys));
    let axes =
        if axis == Axis::Step { vec![Axis::Step, Axis::Epoch, Axis::Time, Axis::Index] } else { vec![axis] };

    let mut curves = Vec::new();
    for ((run, survey), number) in runs.iter().zip(&surveys).zip(1..) {
        // `loss` stands for the run's own loss field, such as `train_loss`, unless the caller asked for `loss` and the
        // run has a field of exactly that name.
        let is_exact = wanted != LOSS || (field.is_some() && survey.fields.contains_key(LOSS));
        let name = if is_exact { wanted } else { survey.loss().unwrap_or(wanted) };
        let lines = lines_with_field(run, survey, name);

        let mut tracks = Tracks::new(name.to_owned(), &axes);
        tracks.needs_step = survey.fields.get(name).is_some_and(FieldStats::needs_step);
        let Scanned { tracks, unread_from } =
            scan(analyzer, lines, tracks, MAX_SCAN_BYTES / runs.len()).await?;
        if let Some(unread_from) = unread_from {
            warnings.push(format!(
                "query {number} has too many lines, so its curve ends at {}; chart fewer runs, or filter for one \
                 rank",
                rfc3339::format_seconds(unread_from)
            ));
        }
        curves.push(tracks);
    }
    Ok(assemble(wanted, &axes, curves, field_names(&surveys), warnings))
}

/// Finds the fields of `run`.
async fn survey(analyzer: &Analyzer, run: &Selection, warnings: &mut Vec<String>) -> Result<Survey> {
    let spec = SummarySpec { shapes: true, sample: true, ..SummarySpec::default() };
    let summaries = analyzer.summarize(run, spec).await?;
    for warning in &summaries.warnings {
        if !warnings.contains(warning) {
            warnings.push(warning.clone());
        }
    }

    // Summaries lack the labels that the query's parsers extract, so some full entries are read as well.
    let newest = analyzer.entries(run, Direction::Backward, FIRST_PAGE_ENTRIES).await?;
    analyzer.compute(move |cancellation| survey_lines(&summaries.groups, &newest, cancellation)).await
}

fn survey_lines(
    groups: &[(Labels, Summary)],
    newest: &[LogEntry],
    cancellation: &Cancellation,
) -> Result<Survey> {
    let mut survey = Survey::default();
    let mut labels = EntryLabels {
        stream: Labels::empty(),
        structured_metadata: Labels::empty(),
        parsed: Labels::empty(),
    };

    // The sample of a long run may lack all lines of a rare kind, such as those of its evaluations.
    let is_long = newest.len() >= FIRST_PAGE_ENTRIES;
    for mined in mine_groups(groups, cancellation)?.patterns {
        for (_, stats) in &mined.stats {
            let has_others = is_long && stats.extent.lines > stats.examples.len() as u64;
            for example in &stats.examples {
                survey.add_example(&example.line, &labels, has_others);
            }
        }
    }
    for entry in groups.iter().flat_map(|(_, summary)| summary.sample.entries()) {
        labels.structured_metadata = entry.metadata.clone();
        survey.add(&entry.line, &labels);
    }

    for entry in newest.iter().take(FIRST_PAGE_ENTRIES) {
        survey.add(&entry.line, &entry.labels);
    }
    Ok(survey)
}

/// Returns the loss if any run has one, or else the most frequent field.
fn default_field(surveys: &[Survey]) -> &str {
    if surveys.iter().any(|survey| survey.loss().is_some()) {
        return LOSS;
    }
    surveys.iter().find_map(Survey::most_frequent).unwrap_or(LOSS)
}

/// Narrows `run` by line filters that pass every line in which the extractor finds the field `name`, and the
/// progress bars, which may have its step.
fn lines_with_field(run: &Selection, survey: &Survey, name: &str) -> Selection {
    let is_in_line = name != PROGRESS && survey.fields.get(name).is_some_and(|stats| !stats.is_label);
    if !is_in_line {
        return run.clone();
    }

    let has_bars = survey.fields.contains_key(PROGRESS);
    let bars = if has_bars {
        format!("|{}", regex::escape(skald_records::progress_bar::MARK))
    } else {
        String::new()
    };
    let filters: Vec<_> = name.split('_').map(|word| format!("|~ `(?i){word}{bars}`")).collect();
    run.with_stages(&filters.join(" "))
}

struct Scanned {
    tracks: Tracks,
    /// Where the scan stopped, if it exhausted its budget.
    unread_from: Option<Timestamp>,
}

/// Adds the entries of `lines` to `tracks`, up to about `max_bytes`.
async fn scan(
    analyzer: &Analyzer,
    lines: Selection,
    mut tracks: Tracks,
    max_bytes: usize,
) -> Result<Scanned> {
    let mut pager = Pager::new(analyzer, lines, Direction::Forward);
    let mut bytes = 0;
    while !pager.is_done() && bytes < max_bytes {
        let page = pager.next(if bytes == 0 { FIRST_PAGE_ENTRIES } else { usize::MAX }).await?;
        bytes += page.bytes();
        tracks = analyzer.compute(move |cancellation| add_page(tracks, &page, cancellation)).await?;
    }
    Ok(Scanned { tracks, unread_from: (!pager.is_done()).then(|| pager.remaining().start) })
}

fn add_page(mut tracks: Tracks, page: &[LogEntry], cancellation: &Cancellation) -> Result<Tracks> {
    for entry in page {
        cancellation.check()?;
        tracks.add(entry.timestamp, &entry.line, &entry.labels);
    }
    Ok(tracks)
}

/// How a field occurs in all runs.
#[derive(Default)]
struct FieldTotal {
    varies: bool,
    count: u64,
}

/// Returns [`Report::fields`].
fn field_names(surveys: &[Survey]) -> Vec<String> {
    let mut totals = BTreeMap::<&str, FieldTotal>::new();
    for (name, stats) in surveys.iter().flat_map(Survey::metrics) {
        let total = totals.entry(name).or_default();
        total.varies |= stats.varies;
        total.count += stats.count;
    }

    let mut fields: Vec<_> = totals.into_iter().collect();
    // Keep the most useful fields, and then sort those for display.
    fields.sort_by_key(|(name, total)| Reverse((name.contains(LOSS), total.varies, total.count)));
    fields.truncate(MAX_FIELDS);
    fields.sort_by_key(|(name, total)| (!total.varies, *name));
    fields.into_iter().map(|(name, _)| name.to_owned()).collect()
}

/// Builds the report on the first of `axes` that suits all `curves`, or else on the last.
fn assemble(
    field: &str,
    axes: &[Axis],
    curves: Vec<Tracks>,
    fields: Vec<String>,
    mut warnings: Vec<String>,
) -> Report {
    let last = axes.len() - 1;
    let chosen = (0..last).find(|index| curves.iter().all(|tracks| tracks.is_spread(*index))).unwrap_or(last);
    let x = axes[chosen].name();
    let field = common_field(&curves).unwrap_or(field).to_owned();

    let mut series = Vec::new();
    for (mut tracks, number) in curves.into_iter().zip(1..) {
        if tracks.values == 0 {
            warnings.push(format!("query {number} has no numeric field {}", tracks.field));
        } else if chosen > 0 && !tracks.is_spread(0) {
            // There are fallback axes only if the first axis is the step, and this run is a reason for the fallback.
            let instead = match axes[chosen] {
                Axis::Time => "the time since each run's first value",
                Axis::Index => "the number of each value",
                _ => "the epoch",
            };
            warnings.push(format!("query {number} logs no step with {field}, so the chart uses {instead}"));
        }

        let track = tracks.tracks.swap_remove(chosen);
        if track.axis == Axis::Step && tracks.steps.is_cumulative() {
            warnings.push(format!("query {number} counts steps per epoch, so the chart adds them up"));
        }
        if track.values < tracks.values {
            let missing = tracks.values - track.values;
            let all = tracks.values;
            warnings
                .push(format!("query {number} has no {x} for {missing} of {all} values, which are omitted"));
        }

        series.push(Series {
            field: tracks.field,
            last: tracks.last.map(Value),
            points: track.curve.into_points(),
        });
    }
    Report { field, x: x.to_owned(), fields, series, warnings }
}

/// Returns the name of the field, if all runs that have values agree on it.
fn common_field(curves: &[Tracks]) -> Option<&str> {
    let mut names = curves.iter().filter(|tracks| tracks.values > 0).map(|tracks| tracks.field.as_str());
    let first = names.next()?;
    names.all(|name| name == first).then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_about_an_unknown_field() {
        let axes = [Axis::Step, Axis::Index];
        let report =
            assemble("nope", &axes, vec![Tracks::new("nope".to_owned(), &axes)], Vec::new(), Vec::new());
        assert_eq!(report.warnings, ["query 1 has no numeric field nope"]);
    }
}
