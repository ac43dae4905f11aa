//! The tool `compare`, which formats the report of `/api/v1/compare`.
//!
//! A comparison sets the selection, which the caller asks about, against a baseline.

use std::fmt::Write as _;

use schemars::JsonSchema;
use serde::Deserialize;
use skald_diagnosis::Rfc3339;
use skald_logql::syntax::quote;
use skald_model::time::SECOND;

use super::patterns::{Example, level_suffix};
use super::{Tool, bounded};
use crate::api::{Api, Form};
use crate::error::Result;
use crate::response::{Response, Share};
use crate::selection::{Lookback, Selection, SelectionArgs, Start, optional_time, ui_view};
use crate::{lines, no_match};

const PATTERNS_PER_PAGE: usize = 20;
const MAX_OFFSET: usize = 900;

/// Shows what changed: messages that are new, gone, or more or less frequent than in a baseline, most important first, and
/// settings and fields that differ. Compares start..end (default: the last hour) with the period before it, or query with
/// another query, such as a failed job with one that passed.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Compare {
    #[serde(flatten)]
    selection: SelectionArgs,
    /// The query to compare with
    baseline: Option<String>,
    baseline_start: Option<String>,
    baseline_end: Option<String>,
    /// Patterns to skip
    #[serde(default)]
    offset: usize,
}

#[derive(Deserialize)]
struct Report {
    selection: Side,
    baseline: Side,
    patterns: Vec<PatternChange>,
    omitted_patterns: usize,
    fields: Vec<FieldChange>,
    omitted_fields: usize,
    warnings: Vec<String>,
}

#[derive(Deserialize)]
struct Side {
    query: String,
    ranges: Vec<Span>,
    lines: u64,
}

#[derive(Deserialize)]
struct Span {
    start: Rfc3339,
    end: Rfc3339,
}

#[derive(Deserialize)]
struct PatternChange {
    change: String,
    lines: u64,
    baseline_lines: u64,
    pattern: String,
    level: String,
    examples: Vec<Example>,
    labels: Vec<Label>,
    settings: Vec<Setting>,
}

#[derive(Deserialize)]
struct Label {
    name: String,
    value: String,
}

#[derive(Deserialize)]
struct Setting {
    name: String,
    value: String,
    baseline_value: String,
}

#[derive(Deserialize)]
struct FieldChange {
    change: String,
    lines: u64,
    baseline_lines: u64,
    name: String,
    operator: String,
    value: String,
    estimated: bool,
}

impl Tool for Compare {
    async fn run(self, api: &Api<'_>) -> Result<Response> {
        let offset = bounded("offset", self.offset, 0..=MAX_OFFSET)?;
        let mut selection = self.selection.resolve_logs(api, Lookback::Hour).await?;
        let form = self.request(api, &mut selection).await?;
        let report: Report =
            api.json("/api/v1/compare", form.with("limit", offset + PATTERNS_PER_PAGE)).await?;
        if report.selection.lines == 0 {
            let mut response = no_match::explain(api, &selection).await;
            response.note(format!("Baseline: {}", report.baseline.describe()));
            return Ok(response);
        }

        let mut response = Response::new(selection.budget);
        response.link(api.ui_link(&report.ui_view(&selection)));
        response.note(format!("Selection: {}", report.selection.describe()));
        response.note(format!("Baseline: {}", report.baseline.describe()));
        response.warnings(&report.warnings);
        selection.warn_of_pipeline_error(&mut response);
        if report.baseline.lines == 0 {
            response.note("There is nothing to compare with. Choose another baseline, or call patterns.");
            return Ok(response);
        }

        report.write_patterns(&mut response, offset);
        if offset == 0 {
            report.write_fields(&mut response);
            response.note("To find what began a change, call patterns with order=oldest from its start.");
        }
        Ok(response)
    }
}

impl Compare {
    /// Returns the parameters of the request. If the caller gave no start, this also changes the range of `selection`:
    /// to a range shared with the baseline query, or to the last hour if the baseline is an earlier period.
    async fn request(&self, api: &Api<'_>, selection: &mut Selection) -> Result<Form> {
        let mut form = if self.baseline.is_some() {
            let mut args = self.selection.clone();
            args.query.clone_from(&self.baseline);
            let baseline = args.resolve_logs(api, Lookback::Hour).await?;
            share_range(selection, &baseline);
            Form::new(&selection.query, selection.range).with("baseline", baseline.query)
        } else {
            if selection.start != Start::Requested {
                selection.range = Lookback::Hour.range(selection.range.end);
                selection.start = Start::Lookback;
            }
            Form::new(&selection.query, selection.range)
        };

        for (name, text) in [("baseline_start", &self.baseline_start), ("baseline_end", &self.baseline_end)] {
            if let Some(time) = optional_time(name, text.as_deref(), api.now)? {
                form = form.with_time(name, time);
            }
        }
        Ok(form)
    }
}

/// Gives `selection` the widest range that is cheap for both sides.
///
/// `Start::Lookback` marks a side whose older logs are too costly to read, so the latest such start applies to
/// both. If neither side is limited, the range covers both sides entirely.
fn share_range(selection: &mut Selection, baseline: &Selection) {
    let limited_starts = [&*selection, baseline].into_iter().filter(|side| side.start == Start::Lookback);
    if let Some(start) = limited_starts.map(|side| side.range.start).max() {
        selection.range.start = start;
        selection.start = Start::Lookback;
    } else {
        selection.range = selection.range.hull(&baseline.range);
    }
}

impl Report {
    fn ui_view(&self, selection: &Selection) -> Form {
        let mut view = ui_view(&selection.query, selection.range).with("tab", "compare");
        if self.baseline.query != self.selection.query {
            view = view.with("baseline", &self.baseline.query);
        }
        if let (Some(first), Some(last)) = (self.baseline.ranges.first(), self.baseline.ranges.last()) {
            view =
                view.with("baseline_from", first.start.0 / SECOND).with("baseline_to", last.end.0 / SECOND);
        }
        view
    }

    fn write_patterns(&self, response: &mut Response, offset: usize) {
        let total = self.patterns.len() + self.omitted_patterns;
        response
            .note(format!("{total} patterns differ, as CHANGE LINES vs BASELINE, with one example each:"));

        let rows: Vec<_> = self.patterns.iter().skip(offset).map(PatternChange::row).collect();
        // The first page leaves room for the fields.
        let share = if offset > 0 || self.fields.is_empty() { Share::All } else { Share::Most };
        let next = offset + response.rows(&rows, share);
        response.next_page(next, total, "patterns");
    }

    fn write_fields(&self, response: &mut Response) {
        let total = self.fields.len() + self.omitted_fields;
        response.note(format!("{total} values of labels and fields differ. ~ marks an estimate:"));

        let rows: Vec<_> = self.fields.iter().map(FieldChange::row).collect();
        let shown = response.rows(&rows, Share::Half);
        response.omitted(total - shown, "values", "Call count with by for a label or field");
    }
}

impl Side {
    fn describe(&self) -> String {
        let spans: Vec<_> = self.ranges.iter().map(|span| lines::span(span.start.0, span.end.0)).collect();
        format!("{} lines in {} of {}", self.lines, spans.join(" and "), self.query)
    }
}

impl PatternChange {
    fn row(&self) -> String {
        let mut row =
            format!("{} {} vs {}{}", self.change, self.lines, self.baseline_lines, level_suffix(&self.level));
        let _ = match self.examples.first() {
            Some(example) => write!(row, " {}: {}", lines::time(example.timestamp.0), example.line),
            None => write!(row, ": {}", self.pattern),
        };

        for Setting { name, value, baseline_value } in &self.settings {
            let _ = write!(row, "\n{name} is {value}, was {baseline_value}");
        }
        if !self.labels.is_empty() {
            let labels = self.labels.iter().map(|label| (label.name.clone(), label.value.clone())).collect();
            let _ = write!(row, "\nmostly from {}", lines::selector(&labels));
        }
        lines::indent(&row)
    }
}

impl FieldChange {
    fn row(&self) -> String {
        let Self { change, lines, baseline_lines, name, operator, value, estimated } = self;
        let mark = if *estimated { "~" } else { "" };
        format!("{change} {mark}{lines} vs {mark}{baseline_lines}: {name}{operator}{}", quote(value))
    }
}
