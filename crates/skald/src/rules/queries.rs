//! Runs rule queries against a server through Loki's HTTP API.

use async_trait::async_trait;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use serde::Deserialize;
use serde_json::Value;
use skald_client::{Client, Session};
use skald_http_client::Error as HttpError;
use skald_model::time::SECOND;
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

/// A series in a matrix (`values`) or vector (`value`) result. A sample is Unix seconds and a value.
#[derive(Deserialize)]
pub(super) struct Series {
    #[serde(default)]
    pub(super) metric: std::collections::BTreeMap<String, String>,
    #[serde(default)]
    pub(super) values: Vec<(f64, String)>,
    value: Option<(f64, String)>,
}

#[derive(Deserialize)]
struct Stream {
    values: Vec<(String, String)>,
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
        let start = self.now - 24 * 3600 * SECOND;
        let params =
            [("match[]", selector.to_owned()), ("start", start.to_string()), ("end", self.now.to_string())];
        let body = self.client.get("/loki/api/v1/series", &params).await?;
        let response: Value = serde_json::from_slice(&body)?;
        Ok(response["data"].as_array().is_some_and(|streams| !streams.is_empty()))
    }

    /// Runs a metric range query. `step` is in nanoseconds.
    pub(super) async fn series(
        &self,
        query: &str,
        range: TimeRange,
        step: i64,
    ) -> anyhow::Result<Vec<Series>> {
        let params = [
            ("query", query.to_owned()),
            ("start", range.start.to_string()),
            ("end", range.end.to_string()),
            ("step", format!("{}ms", step / 1_000_000)),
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
        let body = self.client.request(Method::GET, path, params, headers, Vec::new()).await;
        let response: QueryResponse = serde_json::from_slice(&body.map_err(|e| convert_http_error(&e))?)
            .map_err(|e| invalid_response(&e))?;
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
        let QueryData { result_type, result } = self.fetch(tenant, "/loki/api/v1/query", &params).await?;
        if result_type == "scalar" {
            let (_, value): (f64, String) =
                serde_json::from_value(result).map_err(|e| invalid_response(&e))?;
            return Ok(vec![Sample { labels: Labels::empty(), value: parse_sample_value(&value) }]);
        }
        let series: Vec<Series> = serde_json::from_value(result).map_err(|e| invalid_response(&e))?;
        let sample = |series: Series| {
            let labels = series_labels(&series);
            series.value.map(|(_, value)| Sample { labels, value: parse_sample_value(&value) })
        };
        Ok(series.into_iter().filter_map(sample).collect())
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
        let data = self.fetch(tenant, "/loki/api/v1/query_range", &params).await?;
        let streams: Vec<Stream> = serde_json::from_value(data.result).map_err(|e| invalid_response(&e))?;
        let mut entries: Vec<_> = streams.into_iter().flat_map(|stream| stream.values).collect();
        entries.sort_by_key(|(time, _)| std::cmp::Reverse(time.parse::<i64>().unwrap_or_default()));
        Ok(entries.into_iter().take(limit).map(|(_, line)| line).collect())
    }
}

pub(super) fn series_labels(series: &Series) -> Labels {
    Labels::from_pairs(series.metric.iter().map(|(name, value)| (name.as_str(), value.as_str())))
}

/// Parses a sample value. Invalid input yields NaN.
pub(super) fn parse_sample_value(text: &str) -> f64 {
    text.parse().unwrap_or(f64::NAN)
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
