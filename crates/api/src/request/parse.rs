//! Builds query frontend requests from HTTP parameters. The checks run in Loki's order, because clients see
//! only the first error.

use std::ops::RangeInclusive;

use http::HeaderMap;
use skald_http::error::{ApiError, invalid};
use skald_http::params::Params;
use skald_logql::units::parse_prometheus_duration;
use skald_model::time::{MINUTE, SECOND};
use skald_model::{Direction, LabelPolicy, TenantId, TimeRange, Timestamp};
use skald_rpc::frontend::{InstantQuery, MetadataRequest, RangeQuery};

use super::time;

type Result<T> = std::result::Result<T, ApiError>;

/// Default lookback for queries without `start` or `since`, in nanoseconds.
const DEFAULT_SINCE: i64 = 3600 * SECOND;
const DEFAULT_LIMIT: usize = 100;
const MAX_TAGS_BYTES: usize = 1024;
/// Maximum number of points per series in a range query.
const MAX_POINTS: i64 = 11_000;

/// The data that a request may read.
#[derive(Clone, Debug)]
pub(crate) struct Scope {
    /// The tenant or tenants.
    pub(crate) tenant: TenantId,
    /// Their visible streams.
    pub(crate) policy: LabelPolicy,
}

/// Parses the parameters of `query_range`.
///
/// # Errors
/// 400 with Loki's message if a parameter is invalid. The same applies to all functions in this module.
pub(crate) fn range_query(params: &Params, scope: Scope, now: Timestamp) -> Result<RangeQuery> {
    let query = params.first("query").to_owned();
    let (start, end) = checked_bounds(params, now)?;
    let limit = limit(params)?;
    let direction = direction(params)?;
    let step = step(params, start, end)?;
    let interval = match params.first("interval") {
        "" => 0,
        text => time::parse_seconds_or_duration(text).map_err(ApiError::bad_request)?,
    };
    if interval < 0 {
        return Err(ApiError::bad_request("interval must be >= 0"));
    }
    let tags = String::new();
    let Scope { tenant, policy } = scope;
    Ok(RangeQuery {
        tenant,
        policy,
        query,
        start,
        end,
        step,
        interval,
        limit,
        direction,
        with_ties: false,
        tags,
    })
}

/// Parses the parameters of `query`.
pub(crate) fn instant_query(params: &Params, scope: Scope, now: Timestamp) -> Result<InstantQuery> {
    let query = params.first("query").to_owned();
    let limit = limit(params)?;
    let time = instant(params, now)?;
    let direction = direction(params)?;
    let Scope { tenant, policy } = scope;
    Ok(InstantQuery { tenant, policy, query, time, limit, direction, tags: String::new() })
}

/// Parses the parameters of `labels` and `label/{name}/values`.
pub(crate) fn labels_request(params: &Params, scope: Scope, now: Timestamp) -> Result<MetadataRequest> {
    let (start, end) = time_bounds(params, now)?;
    let selectors = Some(params.first("query")).filter(|q| !q.is_empty()).map(str::to_owned);
    let range = TimeRange::new(start, end);
    let Scope { tenant, policy } = scope;
    Ok(MetadataRequest { tenant, policy, range, selectors: selectors.into_iter().collect() })
}

/// Parses the parameters of `series`.
pub(crate) fn series_request(params: &Params, scope: Scope, now: Timestamp) -> Result<MetadataRequest> {
    let (start, end) = time_bounds(params, now)?;
    let mut selectors: Vec<_> = params.all("match").chain(params.all("match[]")).map(str::to_owned).collect();
    selectors.sort();
    selectors.dedup();
    // A single empty selector matches all streams, the same as passing none.
    if let [selector] = &selectors[..]
        && selector.replace(' ', "") == "{}"
    {
        selectors.clear();
    }
    let Scope { tenant, policy } = scope;
    Ok(MetadataRequest { tenant, policy, range: TimeRange::new(start, end), selectors })
}

/// Returns `(start, end)` from the `start`, `end` and `since` parameters.
pub(crate) fn time_bounds(params: &Params, now: Timestamp) -> Result<(Timestamp, Timestamp)> {
    let parse_error =
        |name: &str, e: String| ApiError::bad_request(format!("could not parse '{name}' parameter: {e}"));
    let since = match params.first("since") {
        "" => DEFAULT_SINCE,
        text => parse_prometheus_duration(text).map_err(|e| parse_error("since", e.to_string()))?,
    };
    let end = time::parse_timestamp(params.first("end"), now).map_err(|e| parse_error("end", e))?;
    let start = time::parse_timestamp(params.first("start"), end.min(now).saturating_sub(since))
        .map_err(|e| parse_error("start", e))?;
    Ok((start, end))
}

/// Like [`time_bounds`], but refuses an end before the start.
pub(crate) fn checked_bounds(params: &Params, now: Timestamp) -> Result<(Timestamp, Timestamp)> {
    let (start, end) = time_bounds(params, now)?;
    if end < start {
        return Err(ApiError::bad_request("end timestamp must not be before or equal to start time"));
    }
    Ok((start, end))
}

/// Returns the `step` parameter in nanoseconds. The default yields about 250 points.
pub(crate) fn step(params: &Params, start: Timestamp, end: Timestamp) -> Result<i64> {
    let length = end.saturating_sub(start);
    let step = match params.first("step") {
        "" => (length / (250 * SECOND)).max(1) * SECOND,
        text => time::parse_seconds_or_duration(text).map_err(ApiError::bad_request)?,
    };
    if step <= 0 {
        return Err(ApiError::bad_request(
            "zero or negative query resolution step widths are not accepted. Try a positive integer",
        ));
    }
    if length / step > MAX_POINTS {
        return Err(ApiError::bad_request(
            "exceeded maximum resolution of 11,000 points per time series. Try increasing the value of the step \
             parameter",
        ));
    }
    Ok(step)
}

/// Rounds a default step of more than a minute down to whole minutes, so that rollups can serve it.
pub(crate) fn round_to_minutes(step: i64) -> i64 {
    if step > MINUTE { step - step % MINUTE } else { step }
}

pub(crate) fn limit(params: &Params) -> Result<usize> {
    parse_limit(params.first("limit"), DEFAULT_LIMIT)
}

/// Parses a positive 32-bit limit. Returns `default` for an empty string.
pub(crate) fn parse_limit(text: &str, default: usize) -> Result<usize> {
    if text.is_empty() {
        return Ok(default);
    }
    let limit = time::parse_int(text, "Atoi").map_err(ApiError::bad_request)?;
    if limit <= 0 {
        return Err(ApiError::bad_request("limit must be a positive value"));
    }
    if limit > i64::from(u32::MAX) {
        let message = format!("limit value {limit} is out of range [0, {}]", u32::MAX);
        return Err(ApiError::bad_request(message));
    }
    Ok(limit as usize)
}

pub(crate) fn direction(params: &Params) -> Result<Direction> {
    let text = params.first("direction");
    if text.is_empty() || text.eq_ignore_ascii_case("backward") {
        Ok(Direction::Backward)
    } else if text.eq_ignore_ascii_case("forward") {
        Ok(Direction::Forward)
    } else {
        Err(ApiError::bad_request(format!("invalid direction '{text}'")))
    }
}

/// Returns the `time` parameter of an instant query.
pub(super) fn instant(params: &Params, now: Timestamp) -> Result<Timestamp> {
    time::parse_timestamp(params.first("time"), now).map_err(ApiError::bad_request)
}

/// Returns the integer parameter `name`, which must be within `bounds`.
pub(crate) fn count(
    params: &Params,
    name: &str,
    default: usize,
    bounds: RangeInclusive<usize>,
) -> Result<usize> {
    let text = params.first(name);
    let value = if text.is_empty() { Some(default) } else { text.parse().ok() };
    value.filter(|value| bounds.contains(value)).ok_or_else(|| {
        invalid(
            name,
            format!("expected an integer from {} to {}, got {text:?}", bounds.start(), bounds.end()),
        )
    })
}

/// Returns the `query` parameter, with the legacy `regexp` parameter appended as a line filter.
pub(crate) fn query_with_regexp(params: &Params) -> String {
    match params.first("regexp") {
        "" => params.first("query").to_owned(),
        regexp => format!("{} |~ {}", params.first("query"), time::go_quote(regexp)),
    }
}

/// Returns the tag list (`name=value,…`), truncated and with `_` for special characters, as in Loki.
pub(super) fn tags(params: &Params, headers: &HeaderMap) -> String {
    // Download links cannot set headers, so tags may also be a parameter.
    let text = match params.first("tags") {
        "" => headers.get("x-query-tags").map_or("", |value| value.to_str().unwrap_or("")),
        text => text,
    };
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-=.@, ".contains(c);
    text.chars().take(MAX_TAGS_BYTES).map(|c| if is_allowed(c) { c } else { '_' }).collect()
}
