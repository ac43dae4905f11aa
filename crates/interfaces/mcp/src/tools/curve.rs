//! The tool `curve`, which summarizes the report of `/api/v1/curves`.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use skald_diagnosis::Rfc3339;

use super::{Tool, diagnose};
use crate::api::{Api, Form};
use crate::error::Result;
use crate::response::{Response, Share};
use crate::selection::{Lookback, SelectionArgs, ui_view};
use crate::{lines, no_match};

const SHOWN_POINTS: usize = 25;
const SHOWN_FIELDS: usize = 80;

/// Summarizes a number that a run logs, such as its loss or accuracy: the last, lowest and highest value, the first NaN,
/// and its course. Also lists the numbers that the run logs.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Curve {
    /// As for diagnose_run. Default: all lines of query
    run: Option<String>,
    /// Default: the loss
    field: Option<String>,
    #[serde(flatten)]
    selection: SelectionArgs,
}

#[derive(Deserialize)]
struct Report {
    /// The name of the horizontal axis.
    x: String,
    /// The most frequent numeric fields in the lines, by name. Constants come last.
    fields: Vec<String>,
    series: Vec<Series>,
    warnings: Vec<String>,
}

#[derive(Deserialize)]
struct Series {
    field: String,
    last: Value,
    points: Vec<Point>,
}

/// One value, or the mean and the extremes of `count` neighboring values.
#[derive(Deserialize)]
struct Point {
    x: f64,
    /// A JSON number, or a string for NaN and the infinities.
    y: Value,
    /// The extremes are present only if `y` is a mean.
    min: Option<f64>,
    max: Option<f64>,
    count: u64,
    timestamp: Rfc3339,
}

impl Tool for Curve {
    async fn run(self, api: &Api<'_>) -> Result<Response> {
        let at_least = if self.run.is_some() { Lookback::Week } else { Lookback::Hour };
        let selection = self.selection.resolve_logs(api, at_least).await?;

        let mut response;
        let form = if let Some(name) = &self.run {
            let run = diagnose::find(api, &selection, name, None).await?.run;
            let range = diagnose::time_range(&run);
            response = Response::new(selection.budget);
            response.link(api.ui_link(&ui_view(&run.query, range).with("tab", "runs")));
            response.row(&format!("query: {}", run.query));
            Form::new(&run.query, range)
        } else {
            response = selection.respond(api, "runs");
            Form::new(&selection.query, selection.range)
        };
        let report: Report =
            api.json("/api/v1/curves", form.with("field", self.field.unwrap_or_default())).await?;
        if self.run.is_none() && report.fields.is_empty() && !selection.has_lines(api).await? {
            return Ok(no_match::explain(api, &selection).await);
        }

        response.warnings(&report.warnings);
        match report.series.first().filter(|series| !series.points.is_empty()) {
            Some(series) => series.write(&mut response, &report.x),
            None => {
                response
                    .note("0 values. Choose another field, or search for the lines that have the number.");
            }
        }
        if !report.fields.is_empty() {
            response.note("The most frequent numeric fields:");
            let shown = report.fields.len().min(SHOWN_FIELDS);
            response.row(&report.fields[..shown].join(" "));
            response.omitted(report.fields.len() - shown, "fields", "Search for a part of the name");
        }
        Ok(response)
    }
}

impl Series {
    fn write(&self, response: &mut Response, axis: &str) {
        let values: u64 = self.points.iter().map(|point| point.count).sum();
        response.note(format!("{values} values:"));
        response.row(&self.summary(axis));

        let stride = self.points.len().div_ceil(SHOWN_POINTS);
        let samples: Vec<_> = self.points.iter().step_by(stride).map(Point::describe).collect();
        response.note(format!(
            "{} evenly spaced points, as POSITION=VALUE; ~ marks a mean. For more, narrow start and end, or search:",
            samples.len()
        ));
        response.rows(&[samples.join(" ")], Share::Most);
    }

    fn summary(&self, axis: &str) -> String {
        let mut facts = vec![format!("{} by {axis}", self.field), format!("last {}", self.last)];

        let finite = self.points.iter().filter(|point| point.y.is_number());
        if let Some(point) = finite.clone().min_by(|a, b| a.lowest().total_cmp(&b.lowest())) {
            facts.push(format!("lowest {:?} {}", point.lowest(), point.position(axis)));
        }
        if let Some(point) = finite.max_by(|a, b| a.highest().total_cmp(&b.highest())) {
            facts.push(format!("highest {:?} {}", point.highest(), point.position(axis)));
        }
        if let Some(point) = self.points.iter().find(|point| !point.y.is_number()) {
            facts.push(format!("first {} {}", point.y, point.position(axis)));
        }
        facts.join("\n")
    }
}

impl Point {
    fn mean(&self) -> f64 {
        self.y.as_f64().unwrap_or(f64::NAN)
    }

    fn lowest(&self) -> f64 {
        self.min.unwrap_or(self.mean())
    }

    fn highest(&self) -> f64 {
        self.max.unwrap_or(self.mean())
    }

    fn position(&self, axis: &str) -> String {
        let preposition = if self.min.is_some() { "near" } else { "at" };
        format!("{preposition} {axis} {} ({})", lines::number(self.x), lines::time(self.timestamp.0))
    }

    fn describe(&self) -> String {
        let mark = if self.min.is_some() { "~" } else { "" };
        let value = self.y.as_str().map_or_else(|| lines::number(self.mean()), str::to_owned);
        format!("{}={mark}{value}", lines::number(self.x))
    }
}
