//! The tool `count`.
//!
//! A log query is wrapped in `sum by (…) (count_over_time(…))`, and a metric query runs as it is. Each resulting
//! series is a *group*. Without `step`, the response lists the groups. With `step`, it is a table over time.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::Deserialize;
use skald_config::units::parse_nanos;
use skald_model::label_text::is_sanitized_name;
use skald_model::time::{DAY, MINUTE, SECOND};
use skald_model::{TimeRange, Timestamp};

use super::Tool;
use crate::api::Api;
use crate::error::{Error, Result};
use crate::metric::{self, MILLISECOND, MetricResult, Series};
use crate::response::{Response, Share};
use crate::selection::{Lookback, Selection, SelectionArgs, Start, round_down, round_up, ui_view};
use crate::{lines, no_match};

const MAX_STEPS: i64 = 10_000;
const GROUPS_PER_PAGE: usize = 50;
/// How many groups are shown over time.
const COLUMNS_PER_PAGE: usize = 8;

/// Counts matching lines exactly: in total, by labels or fields, and over time. Finds the noisiest source, the values of a
/// label, or when a spike began. Also runs a LogQL metric query.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Count {
    #[serde(flatten)]
    selection: SelectionArgs,
    /// Labels, JSON or logfmt fields, or level
    #[serde(default)]
    by: Vec<String>,
    /// Count per interval, such as 1m or 1d
    step: Option<String>,
    /// Default: lines
    #[serde(default)]
    unit: Unit,
    /// Groups to skip
    #[serde(default)]
    offset: usize,
}

#[derive(Clone, Copy, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum Unit {
    #[default]
    Lines,
    Bytes,
}

impl Tool for Count {
    async fn run(self, api: &Api<'_>) -> Result<Response> {
        let step_nanos = self.step.as_deref().map(parse_step).transpose()?;
        let mut selection = self.selection.resolve(api, Lookback::Hour).await?;
        // A start on a whole minute was chosen with care, for example as the caller's midnight.
        let is_chosen = selection.start == Start::Requested && selection.range.start % MINUTE == 0;
        let origin = if is_chosen { selection.range.start } else { 0 };
        selection.range = align(selection.range, origin, step_nanos.unwrap_or(MILLISECOND));

        let is_log_query = selection.selector.is_some();
        if is_log_query {
            self.count_lines(api, &selection, step_nanos).await
        } else {
            self.run_metric_query(api, &selection, step_nanos).await
        }
    }
}

impl Count {
    async fn count_lines(
        &self,
        api: &Api<'_>,
        selection: &Selection,
        step_nanos: Option<i64>,
    ) -> Result<Response> {
        // The extent is the range from the first matching line to the last.
        let Some(extent) = api.extent(&selection.query, selection.range).await? else {
            return Ok(no_match::explain(api, selection).await);
        };
        let result = match step_nanos {
            Some(step_nanos) => {
                self.count_steps(api, selection, align(extent, selection.range.start, step_nanos), step_nanos)
                    .await?
            }
            None => {
                let query = self.to_logql(api, selection, &metric::window(selection.range)).await?;
                metric::at_end(api, &query, selection.range).await?
            }
        };

        let mut response = selection.respond(api, "lines");
        response.warnings(&result.warnings);
        let total: f64 = result.series.iter().map(|series| series.sum).sum();
        let unit = if self.unit == Unit::Lines { "lines" } else { "bytes" };
        response.note(format!(
            "Total: {total} {unit}. The first line is at {}, the last at {}.",
            lines::time(extent.start),
            lines::time(extent.end - 1)
        ));

        if !self.by.is_empty() && result.series.iter().all(|series| series.labels.is_empty()) {
            response.note("No line has a label or field of by. overview lists those that exist.");
        } else if !self.by.is_empty() {
            response.note(format!(
                "{} groups, largest first. A field counts only in lines that are wholly JSON or logfmt; {{}} holds the others:",
                result.series.len()
            ));
        }
        if step_nanos.is_some() {
            response.note("A time is the start of its interval. Intervals without lines are omitted.");
            self.write_steps(&mut response, &result.series);
        } else if !self.by.is_empty() {
            self.write_groups(&mut response, &result.series);
        }
        Ok(response)
    }

    /// Counts in each step of `range`. The time of a point is the start of its step.
    async fn count_steps(
        &self,
        api: &Api<'_>,
        selection: &Selection,
        range: TimeRange,
        step_nanos: i64,
    ) -> Result<MetricResult> {
        check_steps(range, step_nanos)?;
        // A range in LogQL includes its end, but a line at 12:00:00 belongs to the minute that begins then. The
        // offset shifts the range so that it includes its start instead.
        let window = format!("[{}s] offset 1ns", step_nanos / SECOND);
        let query = self.to_logql(api, selection, &window).await?;

        let mut result = metric::at_steps(api, &query, range, step_nanos).await?;
        for series in &mut result.series {
            series.points = series.points.iter().map(|(end, value)| (end - step_nanos, *value)).collect();
        }
        Ok(result)
    }

    /// Builds the metric query. It parses the lines only if `by` names something other than a stream label or the
    /// level. `window` is a LogQL range such as `[60s]`.
    async fn to_logql(&self, api: &Api<'_>, selection: &Selection, window: &str) -> Result<String> {
        let mut stream_labels = Vec::new();
        if !self.by.is_empty() {
            stream_labels =
                api.label_names(selection.selector.as_deref().unwrap_or_default(), selection.range).await?;
        }

        let mut names = Vec::new();
        let mut parsers = "";
        for name in &self.by {
            // Use the name that the parsers give to a field: `http.status` becomes `http_status`.
            let name =
                if name == "level" { "detected_level".to_owned() } else { name.replace(['.', '-'], "_") };
            if !is_sanitized_name(&name) {
                return Err(Error::argument("by", format!("{name:?} is not the name of a label or field")));
            }
            if name != "detected_level" && !stream_labels.contains(&name) {
                parsers = " | json | logfmt";
            }
            names.push(name);
        }

        // A line that a parser cannot read is still a match, but its error would fail a metric query.
        let can_fail = !parsers.is_empty() || selection.has_label_stages();
        let cleanup = if can_fail { " | drop __error__, __error_details__" } else { "" };
        let function = if self.unit == Unit::Lines { "count_over_time" } else { "bytes_over_time" };
        // The line break keeps a trailing `#` comment in the caller's query from swallowing the rest.
        Ok(format!(
            "sum by ({}) ({function}({}\n{parsers}{cleanup} {window}))",
            names.join(", "),
            selection.query
        ))
    }

    async fn run_metric_query(
        &self,
        api: &Api<'_>,
        selection: &Selection,
        step_nanos: Option<i64>,
    ) -> Result<Response> {
        if !self.by.is_empty() || self.unit != Unit::Lines {
            return Err(Error::argument(
                "query",
                "a metric query excludes by and unit; write sum by (name) (…)",
            ));
        }

        let mut response = Response::new(selection.budget);
        response.link(api.ui_link(&ui_view(&selection.query, selection.range)));
        if let Some(step_nanos) = step_nanos {
            check_steps(selection.range, step_nanos)?;
            let result = metric::at_steps(api, &selection.query, selection.range, step_nanos).await?;
            response.warnings(&result.warnings);
            response.note(format!(
                "{} series in {}. A time is the end of the query's [range].",
                result.series.len(),
                lines::span(selection.range.start, selection.range.end)
            ));
            self.write_steps(&mut response, &result.series);
            if result.series.is_empty() {
                no_match::report_reasons(api, &selection.query, selection.range, &mut response).await;
            }
        } else {
            let result = metric::at_end(api, &selection.query, selection.range).await?;
            response.warnings(&result.warnings);
            response.note(format!(
                "{} series. Without step, start is ignored: the query covers its own [range] before {}.",
                result.series.len(),
                lines::time(selection.range.end)
            ));
            self.write_groups(&mut response, &result.series);
            if result.series.is_empty() {
                let instant = TimeRange::new(selection.range.end, selection.range.end);
                no_match::report_reasons(api, &selection.query, instant, &mut response).await;
            }
        }
        Ok(response)
    }

    fn write_groups(&self, response: &mut Response, all: &[Series]) {
        let page = all.iter().skip(self.offset).take(GROUPS_PER_PAGE);
        let rows: Vec<_> = page
            .map(|series| format!("{} {}", lines::number(series.sum), lines::selector(&series.labels)))
            .collect();
        let next = self.offset + response.rows(&rows, Share::All);
        response.next_page(next, all.len(), "groups");
    }

    /// Writes a table with one column for each group and one row for each time.
    fn write_steps(&self, response: &mut Response, all: &[Series]) {
        let mut columns: Vec<_> = all.iter().skip(self.offset).take(COLUMNS_PER_PAGE).collect();
        let legend: Vec<_> =
            columns.iter().zip(1..).map(|(series, number)| legend_row(series, number)).collect();
        let shown_columns = response.rows(&legend, Share::Half);
        columns.truncate(shown_columns);
        let next = self.offset + columns.len();
        response.next_page(next, all.len(), "groups");

        let times: BTreeSet<_> = columns.iter().flat_map(|series| series.points.keys()).collect();
        let mut rows = Vec::new();
        for time in &times {
            let values: Vec<_> = columns
                .iter()
                .map(|series| series.points.get(time).map_or("-".to_owned(), |value| lines::number(*value)))
                .collect();
            rows.push(format!("{} {}", lines::time(**time), values.join(" ")));
        }
        let shown = response.rows(&rows, Share::All);
        response.omitted(times.len() - shown, "times", "Use a larger step or a later start");
    }
}

fn legend_row(series: &Series, column: usize) -> String {
    let mut row =
        format!("column {column}: {} sum {}", lines::selector(&series.labels), lines::number(series.sum));
    // `max_by` returns the last of equal values, so reversing finds the earliest peak.
    if let Some((time, peak)) = series.points.iter().rev().max_by(|a, b| a.1.total_cmp(b.1)) {
        row += &format!(", peak {} at {}", lines::number(*peak), lines::time(*time));
    }
    row
}

/// Parses a step into nanoseconds. Only whole seconds or minutes are accepted, because the server would shift the
/// evaluation times of other steps.
fn parse_step(text: &str) -> Result<i64> {
    let nanos = parse_nanos(text).map_err(|error| Error::argument("step", error))?;
    let unit = if nanos > MINUTE { MINUTE } else { SECOND };
    if nanos <= 0 || nanos > 366 * DAY || nanos % unit != 0 {
        return Err(Error::argument("step", "expected whole seconds up to 1m, or whole minutes up to 366d"));
    }
    Ok(nanos)
}

fn check_steps(range: TimeRange, step_nanos: i64) -> Result<()> {
    let steps = (range.end - range.start) / step_nanos;
    if steps > MAX_STEPS {
        let span = lines::span(range.start, range.end);
        let reason =
            format!("{span} has {steps} steps (limit {MAX_STEPS}); use a larger step, or set start and end");
        return Err(Error::argument("step", reason));
    }
    Ok(())
}

/// Widens `range` to whole steps from `origin`.
fn align(range: TimeRange, origin: Timestamp, step_nanos: i64) -> TimeRange {
    let start = origin + round_down(range.start - origin, step_nanos);
    let end = origin + round_up(range.end - origin, step_nanos);
    TimeRange::new(start, end)
}
