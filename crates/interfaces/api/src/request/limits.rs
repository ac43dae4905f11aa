//! Per-request query limits from the `X-Loki-Query-Limits` header. They apply in addition to the tenant's
//! limits, so they can only tighten them.

use std::fmt::Display;
use std::sync::Arc;

use http::{HeaderMap, StatusCode};
use serde::Deserialize;
use skald_http::config::Config;
use skald_http::error::ApiError;
use skald_logql::Dialect;
use skald_logql::units::parse_prometheus_duration;
use skald_model::time::{TimestampExt as _, duration};
use skald_model::{Limits, TimeRange, Timestamp};
use skald_regex::RegexBudget;
use skald_rpc::frontend::RangeQuery;

const HEADER: &str = "x-loki-query-limits";

/// The JSON value of the header, with Loki's field names.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LimitsHeader {
    max_query_length: String,
    max_query_interval: String,
    max_query_lookback: String,
    max_entries_limit_per_query: usize,
    max_query_time: String,
    required_labels: Vec<String>,
    minimum_labels_number: usize,
}

/// The limits of one request. Empty if the header is absent or disabled.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestLimits(Option<Arc<Limits>>);

impl RequestLimits {
    /// Parses the header if `per_request_limits_enabled` is set.
    ///
    /// # Errors
    /// 400 if the header is malformed.
    pub(crate) fn from_headers(headers: &HeaderMap, config: &Config) -> Result<Self, ApiError> {
        if !config.per_request_limits_enabled {
            return Ok(Self::default());
        }
        let Some(value) = headers.get(HEADER) else { return Ok(Self::default()) };

        let header: LimitsHeader = serde_json::from_slice(value.as_bytes()).map_err(malformed)?;
        Ok(Self(Some(Arc::new(Limits {
            max_query_length: duration(parse_nanos(&header.max_query_length)?),
            max_query_range: duration(parse_nanos(&header.max_query_interval)?),
            max_query_lookback: duration(parse_nanos(&header.max_query_lookback)?),
            query_timeout: duration(parse_nanos(&header.max_query_time)?),
            max_entries_limit_per_query: header.max_entries_limit_per_query,
            required_labels: header.required_labels,
            minimum_labels_number: header.minimum_labels_number,
            // The header cannot set this limit, so 0 disables it. The query frontend still applies the
            // tenant's.
            max_streams_matchers_per_query: 0,
            ..Limits::default()
        }))))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Validates the entry limit of a range query, and clamps its start to the maximum lookback.
    ///
    /// # Errors
    /// 400 with Loki's message if a limit is exceeded.
    pub(crate) fn apply_to_range(&self, query: &mut RangeQuery, now: Timestamp) -> Result<(), ApiError> {
        let Some(limits) = &self.0 else { return Ok(()) };
        let max_entries = limits.max_entries_limit_per_query;
        if max_entries > 0 && query.limit > max_entries {
            return Err(ApiError::bad_request(format!(
                "max entries limit per query exceeded, limit > max_entries_limit_per_query ({} > {max_entries})",
                query.limit
            )));
        }

        query.start = self.clamp(TimeRange::new(query.start, query.end), now)?.start;
        Ok(())
    }

    /// Clamps the start of a time range to the maximum lookback.
    ///
    /// # Errors
    /// 400 with Loki's message if the range is too long.
    pub(crate) fn clamp(&self, mut range: TimeRange, now: Timestamp) -> Result<TimeRange, ApiError> {
        let Some(limits) = &self.0 else { return Ok(range) };
        if !limits.max_query_lookback.is_zero() {
            let oldest = now.minus(limits.max_query_lookback);
            range.start = range.start.max(oldest).min(range.end);
        }

        skald_logql::limits::length_violation(range, limits).map(ApiError::bad_request).map_or(Ok(range), Err)
    }

    /// Validates the query expression. Syntax errors are ignored here, because the frontend reports them.
    ///
    /// This allows only a small budget for compiling regexes. A query that exceeds the budget cannot be checked
    /// against the limits and is rejected.
    ///
    /// # Errors
    /// 400 with Loki's message if a limit is exceeded.
    pub(super) fn check_query(&self, query: &str) -> Result<(), ApiError> {
        let Some(limits) = &self.0 else { return Ok(()) };
        let mut regex_budget = RegexBudget::for_inline();
        match skald_logql::parse_with_budget(query, Dialect::Extended, &mut regex_budget) {
            Ok(expr) => Ok(skald_logql::limits::check(&expr, limits)?),
            Err(e) if regex_budget.is_exceeded() => Err(ApiError::bad_request(e.to_string())),
            Err(_) => Ok(()),
        }
    }

    /// Awaits `query`, subject to the request's timeout.
    ///
    /// # Errors
    /// The query's own error, or 504 on timeout.
    pub(crate) async fn with_timeout<T>(
        &self,
        query: impl Future<Output = Result<T, impl Into<ApiError>>>,
    ) -> Result<T, ApiError> {
        let limit = match &self.0 {
            Some(limits) if !limits.query_timeout.is_zero() => limits.query_timeout,
            _ => return query.await.map_err(Into::into),
        };

        let Ok(result) = tokio::time::timeout(limit, query).await else {
            let message = format!("query timed out after {limit:?} (X-Loki-Query-Limits)");
            return Err(ApiError::new(StatusCode::GATEWAY_TIMEOUT, message));
        };
        result.map_err(Into::into)
    }
}

/// Parses a duration of the header. A missing one is 0, which disables its limit.
fn parse_nanos(text: &str) -> Result<i64, ApiError> {
    if text.is_empty() {
        return Ok(0);
    }
    parse_prometheus_duration(text).map_err(malformed)
}

fn malformed(reason: impl Display) -> ApiError {
    ApiError::bad_request(format!("could not parse X-Loki-Query-Limits: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use skald_model::time::SECOND;
    use skald_model::{Direction, TenantId};

    /// Applies the limits in `header` to a query for 100 entries that covers the last `hours` hours. The
    /// current time is hour 100. `enabled` is the value of `per_request_limits_enabled`.
    fn apply_limits(header: &str, enabled: bool, hours: i64) -> Result<RangeQuery, String> {
        let config = Config { per_request_limits_enabled: enabled, ..Config::default() };
        let mut headers = HeaderMap::new();
        headers.insert(HEADER, header.parse().unwrap());
        let end = 100 * 3600 * SECOND;
        let mut query = RangeQuery {
            tenant: TenantId::new("t").unwrap(),
            policy: Default::default(),
            query: r#"{app="x"}"#.into(),
            start: end - hours * 3600 * SECOND,
            end,
            step: 1,
            interval: 0,
            limit: 100,
            direction: Direction::Backward,
            with_ties: false,
            requester: Default::default(),
        };
        let limits = RequestLimits::from_headers(&headers, &config).map_err(|e| e.message)?;
        limits.check_query(&query.query).map_err(|e| e.message)?;
        limits.apply_to_range(&mut query, end).map_err(|e| e.message).map(|()| query)
    }

    #[test]
    fn header_tightens_limits_when_enabled() {
        let length = r#"{"maxQueryLength":"1h"}"#;
        assert!(apply_limits(length, true, 1).is_ok() && apply_limits(length, false, 2).is_ok());
        let expected = "the query time range exceeds the limit (query length: 2h0m0s, limit: 1h)";
        assert_eq!(apply_limits(length, true, 2).unwrap_err(), expected);
        let query = apply_limits(r#"{"maxQueryLookback":"1h","unknown":1}"#, true, 5).unwrap();
        assert_eq!(query.start, 99 * 3600 * SECOND);
        assert!(apply_limits(r#"{"requiredLabels":["env"]}"#, true, 1).unwrap_err().contains("[env]"));
        assert!(
            apply_limits(r#"{"maxEntriesLimitPerQuery":99}"#, true, 1).unwrap_err().contains("(100 > 99)")
        );
        assert!(apply_limits("{", true, 1).unwrap_err().starts_with("could not parse X-Loki-Query-Limits"));
        assert!(apply_limits(r#"{"maxQueryTime":"soon"}"#, true, 1).is_err());
    }
}
