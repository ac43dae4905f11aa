//! Runs rule queries against a server through Loki's HTTP API.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use async_trait::async_trait;
use http::StatusCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use skald_cli::Client;
use skald_http_client::Error as HttpError;
use skald_model::time::{SECOND, nanos};
use skald_model::{Error, LabelPolicy, Labels, Result, TenantId, TimeRange, Timestamp};
use skald_ruler::{QueryClient, Sample};

const MAX_STEPS_PER_QUERY: i64 = 1000;

/// Implements the ruler's query interface over HTTP. The client's settings determine the tenant and the label policy.
#[derive(Clone)]
pub(super) struct HttpQueries(pub(super) Client);

/// The result of a range query. It lacks the steps without samples.
pub(super) type SamplesByTime = BTreeMap<Timestamp, Vec<Sample>>;

#[derive(Deserialize)]
struct QueryResponse {
    data: QueryData,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct QueryData {
    result_type: String,
    result: Value,
}

impl QueryData {
    fn parse<T: DeserializeOwned>(self) -> Result<T> {
        serde_json::from_value(self.result).map_err(|error| invalid_response(&error))
    }
}

/// A series in a matrix (`values`) or vector (`value`) result.
#[derive(Deserialize)]
struct Series {
    #[serde(default)]
    metric: BTreeMap<String, String>,
    #[serde(default)]
    values: Vec<Point>,
    value: Option<Point>,
}

impl Series {
    fn labels(&self) -> Labels {
        Labels::from_pairs(self.metric.iter().map(|(name, value)| (name.as_str(), value.as_str())))
    }

    /// Returns the sample of a series in a vector.
    fn to_sample(&self) -> Option<Sample> {
        Some(Sample { labels: self.labels(), value: self.value.as_ref()?.value() })
    }
}

/// A sample, which is an array of these two fields on the wire.
#[derive(Deserialize)]
struct Point {
    unix_seconds: f64,
    value: String,
}

impl Point {
    /// Returns the time, which the wire has in whole milliseconds.
    fn timestamp(&self) -> Timestamp {
        ((self.unix_seconds * 1000.0).round() as i64).saturating_mul(SECOND / 1000)
    }

    /// Returns the value, or NaN if it is invalid.
    fn value(&self) -> f64 {
        self.value.parse().unwrap_or(f64::NAN)
    }
}

#[derive(Deserialize)]
struct Stream {
    values: Vec<Entry>,
}

/// A log entry, which is an array of these two fields on the wire.
#[derive(Deserialize)]
struct Entry {
    unix_nanos: String,
    line: String,
}

/// Returns the first multiple of `step` that is not before `time`.
pub(super) fn first_step(time: Timestamp, step: Duration) -> Timestamp {
    time.saturating_add(time.saturating_neg().rem_euclid(nanos(step)))
}

/// Returns the times of as many steps from `first` to at most `end` as one query should have.
pub(super) fn next_steps(first: Timestamp, end: Timestamp, step: Duration) -> RangeInclusive<Timestamp> {
    let more_steps = (end.saturating_sub(first) / nanos(step)).clamp(0, MAX_STEPS_PER_QUERY - 1);
    first..=first + more_steps * nanos(step)
}

impl HttpQueries {
    /// Runs a metric query at the multiples of `step` in `steps`.
    pub(super) async fn samples_by_time(
        &self,
        query: &str,
        steps: &RangeInclusive<Timestamp>,
        step: Duration,
    ) -> Result<SamplesByTime> {
        let params = [
            ("query", query.to_owned()),
            ("start", steps.start().to_string()),
            ("end", steps.end().to_string()),
            ("step", format!("{}ms", step.as_millis())),
        ];
        let data = self.fetch("/loki/api/v1/query_range", &params).await?;
        if data.result_type != "matrix" {
            return Err(Error::invalid(format!(
                "expected a metric query, but the result has {}",
                data.result_type
            )));
        }

        let mut by_time = SamplesByTime::new();
        for series in data.parse::<Vec<Series>>()? {
            let labels = series.labels();
            for point in &series.values {
                let sample = Sample { labels: labels.clone(), value: point.value() };
                by_time.entry(point.timestamp()).or_default().push(sample);
            }
        }
        Ok(by_time)
    }

    async fn fetch(&self, path: &str, params: &[(&str, String)]) -> Result<QueryData> {
        let body = self.0.get(path, params).await.map_err(|error| convert_http_error(&error))?;
        let response: QueryResponse =
            serde_json::from_slice(&body).map_err(|error| invalid_response(&error))?;
        Ok(response.data)
    }
}

#[async_trait]
impl QueryClient for HttpQueries {
    async fn samples(
        &self,
        _: &TenantId,
        _: &LabelPolicy,
        query: &str,
        time: Timestamp,
        _: &str,
    ) -> Result<Vec<Sample>> {
        let params = [("query", query.to_owned()), ("time", time.to_string())];
        let data = self.fetch("/loki/api/v1/query", &params).await?;

        if data.result_type == "scalar" {
            let point: Point = data.parse()?;
            return Ok(vec![Sample { labels: Labels::empty(), value: point.value() }]);
        }

        let series: Vec<Series> = data.parse()?;
        Ok(series.iter().filter_map(Series::to_sample).collect())
    }

    async fn lines(
        &self,
        _: &TenantId,
        _: &LabelPolicy,
        query: &str,
        range: TimeRange,
        limit: usize,
    ) -> Result<Vec<String>> {
        let params = [
            ("query", query.to_owned()),
            ("start", range.start.to_string()),
            ("end", range.end.to_string()),
            ("limit", limit.to_string()),
        ];
        let streams: Vec<Stream> = self.fetch("/loki/api/v1/query_range", &params).await?.parse()?;

        let mut entries: Vec<_> = streams.into_iter().flat_map(|stream| stream.values).collect();
        entries.sort_by_key(|entry| Reverse(entry.unix_nanos.parse::<i64>().unwrap_or_default()));
        Ok(entries.into_iter().take(limit).map(|entry| entry.line).collect())
    }
}

fn invalid_response(error: &serde_json::Error) -> Error {
    Error::internal(format!("invalid response from server: expected a Loki query response: {error}"))
}

/// Status 400 means that the query is invalid or exceeds a limit. All other failures are internal errors.
fn convert_http_error(error: &HttpError) -> Error {
    match error {
        HttpError::Status { status: StatusCode::BAD_REQUEST, message, .. } => Error::invalid(message.clone()),
        error => Error::internal(skald_runtime::format_error_chain(error)),
    }
}
