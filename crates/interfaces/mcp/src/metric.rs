//! Runs metric queries.

use std::collections::BTreeMap;

use serde::Deserialize;
use skald_model::time::SECOND;
use skald_model::{TimeRange, Timestamp};

use crate::api::{Api, Envelope, Form, LabelMap};
use crate::error::Result;

/// The resolution of a range in LogQL, and of the times in a result.
pub(crate) const MILLISECOND: i64 = SECOND / 1000;

pub(crate) struct MetricResult {
    /// The largest sum first.
    pub(crate) series: Vec<Series>,
    pub(crate) warnings: Vec<String>,
}

pub(crate) struct Series {
    pub(crate) labels: LabelMap,
    pub(crate) points: BTreeMap<Timestamp, f64>,
    /// The sum of the points.
    pub(crate) sum: f64,
}

#[derive(Default, Deserialize)]
struct JsonResult {
    result: Vec<JsonSeries>,
}

/// An element of a vector or a matrix.
#[derive(Deserialize)]
struct JsonSeries {
    metric: LabelMap,
    value: Option<JsonPoint>,
    #[serde(default)]
    values: Vec<JsonPoint>,
}

/// A time in Unix seconds, and a number.
#[derive(Deserialize)]
struct JsonPoint(f64, String);

/// Returns a LogQL range such as `[1500ms]` with the length of `range`, rounded up to whole milliseconds. A query
/// with this window covers `range` when [`at_end`] evaluates it.
pub(crate) fn window(range: TimeRange) -> String {
    format!("[{}ms]", (range.end - range.start + MILLISECOND - 1) / MILLISECOND)
}

/// Evaluates `query` at the last nanosecond of `range`.
pub(crate) async fn at_end(api: &Api<'_>, query: &str, range: TimeRange) -> Result<MetricResult> {
    let form = Form::default().with("query", query).with_time("time", range.end - 1);
    fetch(api, "/loki/api/v1/query", form).await
}

/// Evaluates `query` at the end of each step of `range`.
pub(crate) async fn at_steps(
    api: &Api<'_>,
    query: &str,
    range: TimeRange,
    step_nanos: i64,
) -> Result<MetricResult> {
    let points = TimeRange::new(range.start + step_nanos, range.end);
    fetch(api, "/loki/api/v1/query_range", Form::new(query, points).with("step", step_nanos / SECOND)).await
}

async fn fetch(api: &Api<'_>, path: &str, form: Form) -> Result<MetricResult> {
    let response: Envelope<JsonResult> = api.json(path, form).await?;
    let mut series: Vec<_> = response.data.result.into_iter().map(Series::from).collect();
    series.sort_by(|a, b| b.sum.total_cmp(&a.sum).then_with(|| a.labels.cmp(&b.labels)));
    Ok(MetricResult { series, warnings: response.warnings })
}

impl From<JsonSeries> for Series {
    fn from(json: JsonSeries) -> Self {
        let mut points = BTreeMap::new();
        for JsonPoint(seconds, value) in json.value.into_iter().chain(json.values) {
            let time = ((seconds * 1000.0).round() as i64).saturating_mul(MILLISECOND);
            points.insert(time, value.parse().unwrap_or(f64::NAN));
        }
        Self { labels: json.metric, sum: points.values().sum(), points }
    }
}
