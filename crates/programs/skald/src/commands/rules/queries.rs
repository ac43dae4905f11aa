//! Runs rule queries against a server through Loki's HTTP API.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use skald_cli::{Client, Session};
use skald_http_client::Error as HttpError;
use skald_model::time::DAY;
use skald_model::{Error, Kind, LabelPolicy, Labels, Result, TenantId, TimeRange, Timestamp};
use skald_ruler::{QueryClient, Sample};

/// Implements the ruler's query interface over HTTP.
pub(super) struct HttpQueries {
    client: Client,
    now: Timestamp,
    /// Whether each query sets `X-Scope-OrgID` to its own tenant. Otherwise the connection flags determine
    /// the tenant.
    sends_tenant_header: bool,
}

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
pub(super) struct Series {
    #[serde(default)]
    metric: BTreeMap<String, String>,
    #[serde(default)]
    pub(super) values: Vec<Point>,
    value: Option<Point>,
}

impl Series {
    pub(super) fn labels(&self) -> Labels {
        Labels::from_pairs(self.metric.iter().map(|(name, value)| (name.as_str(), value.as_str())))
    }

    /// Returns the sample of a series in a vector.
    fn to_sample(&self) -> Option<Sample> {
        Some(Sample { labels: self.labels(), value: self.value.as_ref()?.value() })
    }
}

/// A sample, which is an array of these two fields on the wire.
#[derive(Deserialize)]
pub(super) struct Point {
    unix_seconds: f64,
    value: String,
}

impl Point {
    pub(super) fn unix_millis(&self) -> i64 {
        (self.unix_seconds * 1000.0).round() as i64
    }

    /// Returns the value, or NaN if it is invalid.
    pub(super) fn value(&self) -> f64 {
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

impl HttpQueries {
    pub(super) fn new(session: Session) -> Self {
        Self { client: session.client, now: session.now, sends_tenant_header: false }
    }

    /// Sends each query's tenant in `X-Scope-OrgID`.
    pub(super) fn with_tenant_header(self) -> Self {
        Self { sends_tenant_header: true, ..self }
    }

    /// Returns `true` if `selector` matches a stream in the last 24 hours.
    pub(super) async fn has_streams(&self, selector: &str) -> anyhow::Result<bool> {
        let start = self.now - DAY;
        let params =
            [("match[]", selector.to_owned()), ("start", start.to_string()), ("end", self.now.to_string())];

        let body = self.client.get("/loki/api/v1/series", &params).await?;
        let response: Value = serde_json::from_slice(&body)?;
        Ok(response["data"].as_array().is_some_and(|streams| !streams.is_empty()))
    }

    /// Runs a metric range query.
    pub(super) async fn series(
        &self,
        query: &str,
        range: TimeRange,
        step: Duration,
    ) -> anyhow::Result<Vec<Series>> {
        let params = [
            ("query", query.to_owned()),
            ("start", range.start.to_string()),
            ("end", range.end.to_string()),
            ("step", format!("{}ms", step.as_millis())),
        ];

        let body = self.client.get("/loki/api/v1/query_range", &params).await?;
        let response: QueryResponse = serde_json::from_slice(&body)?;
        Ok(serde_json::from_value(response.data.result)?)
    }

    async fn fetch(&self, tenant: &TenantId, path: &str, params: &[(&str, String)]) -> Result<QueryData> {
        let mut headers = HeaderMap::new();
        if self.sends_tenant_header
            && let Ok(tenant) = HeaderValue::from_str(tenant.as_str())
        {
            headers.insert("x-scope-orgid", tenant);
        }

        let body = self
            .client
            .request(Method::GET, path, params, headers, Vec::new())
            .await
            .map_err(|error| convert_http_error(&error))?;
        let response: QueryResponse =
            serde_json::from_slice(&body).map_err(|error| invalid_response(&error))?;
        Ok(response.data)
    }
}

#[async_trait]
impl QueryClient for HttpQueries {
    async fn samples(
        &self,
        tenant: &TenantId,
        _: &LabelPolicy,
        query: &str,
        time: Timestamp,
        _: &str,
    ) -> Result<Vec<Sample>> {
        let params = [("query", query.to_owned()), ("time", time.to_string())];
        let data = self.fetch(tenant, "/loki/api/v1/query", &params).await?;

        if data.result_type == "scalar" {
            let point: Point = data.parse()?;
            return Ok(vec![Sample { labels: Labels::empty(), value: point.value() }]);
        }

        let series: Vec<Series> = data.parse()?;
        Ok(series.iter().filter_map(Series::to_sample).collect())
    }

    async fn lines(
        &self,
        tenant: &TenantId,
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
        let streams: Vec<Stream> = self.fetch(tenant, "/loki/api/v1/query_range", &params).await?.parse()?;

        let mut entries: Vec<_> = streams.into_iter().flat_map(|stream| stream.values).collect();
        entries.sort_by_key(|entry| Reverse(entry.unix_nanos.parse::<i64>().unwrap_or_default()));
        Ok(entries.into_iter().take(limit).map(|entry| entry.line).collect())
    }
}

fn invalid_response(error: &serde_json::Error) -> Error {
    Error::internal(format!("invalid response from server: expected a Loki query response: {error}"))
}

/// Client errors other than 429 mean that the query is invalid. All other failures are internal errors.
fn convert_http_error(error: &HttpError) -> Error {
    match error {
        HttpError::Status { status, message, .. }
            if status.is_client_error() && *status != StatusCode::TOO_MANY_REQUESTS =>
        {
            Error::invalid(message.clone())
        }
        error => Error::new(Kind::Internal, error.to_string()),
    }
}
