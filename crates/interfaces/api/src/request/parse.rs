//! Builds query frontend requests from HTTP parameters. The checks run in Loki's order, because clients see
//! only the first error.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

use http::HeaderMap;
use skald_http::error::{ApiError, invalid};
use skald_http::params::Params;
use skald_logql::units::parse_prometheus_duration;
use skald_model::label_text::quoted;
use skald_model::time::{MINUTE, SECOND, TimestampExt, duration, nanos};
use skald_model::{Direction, LabelPolicy, TenantId, TimeRange, Timestamp};
use skald_rpc::frontend::{InstantQuery, MetadataRequest, RangeQuery};

use super::time;
use crate::headers::header_text;

type Result<T> = std::result::Result<T, ApiError>;

/// Default lookback for queries without `start` or `since`.
const DEFAULT_SINCE: Duration = Duration::from_hours(1);
const DEFAULT_LIMIT: usize = 100;
const MAX_TAGS_BYTES: usize = 1024;
/// Maximum number of points per series in a range query.
const MAX_POINTS: i64 = 11_000;
/// The approximate number of points that the default step yields.
const DEFAULT_POINTS: i64 = 250;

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
    let range = checked_bounds(params, now)?;
    let limit = limit(params)?;
    let direction = direction(params)?;
    let step = step(params, range)?;
    let interval = interval(params)?;

    let Scope { tenant, policy } = scope;
    Ok(RangeQuery {
        tenant,
        policy,
        query,
        start: range.start,
        end: range.end,
        step: nanos(step),
        interval: nanos(interval),
        limit,
        direction,
        with_ties: false,
        requester: Default::default(),
    })
}

/// Parses the parameters of `query`.
pub(crate) fn instant_query(params: &Params, scope: Scope, now: Timestamp) -> Result<InstantQuery> {
    let query = params.first("query").to_owned();
    let limit = limit(params)?;
    let time = instant(params, now)?;
    let direction = direction(params)?;

    let Scope { tenant, policy } = scope;
    Ok(InstantQuery { tenant, policy, query, time, limit, direction, requester: Default::default() })
}

/// Parses the parameters of `labels` and `label/{name}/values`.
pub(crate) fn labels_request(params: &Params, scope: Scope, now: Timestamp) -> Result<MetadataRequest> {
    let range = metadata_range(params, now)?;
    let selectors = match params.first("query") {
        "" => Vec::new(),
        query => vec![query.to_owned()],
    };

    let Scope { tenant, policy } = scope;
    Ok(MetadataRequest { tenant, policy, range, selectors })
}

/// Returns the range of a request for labels or series. An empty one stands for the second that starts then: for the
/// context of a line, Grafana asks for the label names with `start` and `end` at the line's millisecond.
fn metadata_range(params: &Params, now: Timestamp) -> Result<TimeRange> {
    let range = time_bounds(params, now)?;
    if range.start == range.end {
        return Ok(TimeRange::new(range.start, range.start.saturating_add(SECOND)));
    }
    Ok(range)
}

/// Parses the parameters of `series`.
pub(crate) fn series_request(params: &Params, scope: Scope, now: Timestamp) -> Result<MetadataRequest> {
    let range = metadata_range(params, now)?;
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
    Ok(MetadataRequest { tenant, policy, range, selectors })
}

/// Returns the range of the `start`, `end` and `since` parameters. Its end may be before its start.
pub(crate) fn time_bounds(params: &Params, now: Timestamp) -> Result<TimeRange> {
    let since = match params.first("since") {
        "" => DEFAULT_SINCE,
        text => duration(parse_prometheus_duration(text).map_err(|e| unparsable("since", e))?),
    };
    let end = time::parse_timestamp(params.first("end"), now).map_err(|e| unparsable("end", e))?;

    let default_start = end.min(now).minus(since);
    let start =
        time::parse_timestamp(params.first("start"), default_start).map_err(|e| unparsable("start", e))?;
    Ok(TimeRange::new(start, end))
}

fn unparsable(name: &str, reason: impl Display) -> ApiError {
    ApiError::bad_request(format!("could not parse '{name}' parameter: {reason}"))
}

/// Like [`time_bounds`], but refuses an end before the start.
pub(crate) fn checked_bounds(params: &Params, now: Timestamp) -> Result<TimeRange> {
    let range = time_bounds(params, now)?;
    if range.end < range.start {
        return Err(ApiError::bad_request("end timestamp must not be before or equal to start time"));
    }
    Ok(range)
}

/// Returns the `step` parameter. The default is a whole number of seconds.
pub(crate) fn step(params: &Params, range: TimeRange) -> Result<Duration> {
    let length_nanos = range.end.saturating_sub(range.start);
    let step_nanos = match params.first("step") {
        "" => (length_nanos / (DEFAULT_POINTS * SECOND)).max(1) * SECOND,
        text => time::parse_seconds_or_duration(text)?,
    };

    if step_nanos <= 0 {
        return Err(ApiError::bad_request(
            "zero or negative query resolution step widths are not accepted. Try a positive integer",
        ));
    }
    if length_nanos / step_nanos > MAX_POINTS {
        return Err(ApiError::bad_request(
            "exceeded maximum resolution of 11,000 points per time series. Try increasing the value of the step \
             parameter",
        ));
    }
    Ok(duration(step_nanos))
}

fn interval(params: &Params) -> Result<Duration> {
    let interval_nanos = match params.first("interval") {
        "" => 0,
        text => time::parse_seconds_or_duration(text)?,
    };
    if interval_nanos < 0 {
        return Err(ApiError::bad_request("interval must be >= 0"));
    }
    Ok(duration(interval_nanos))
}

/// Rounds a default step of more than a minute down to whole minutes, so that rollups can serve it.
pub(crate) fn round_to_minutes(step_nanos: i64) -> i64 {
    if step_nanos > MINUTE { step_nanos - step_nanos % MINUTE } else { step_nanos }
}

pub(crate) fn limit(params: &Params) -> Result<usize> {
    parse_limit(params.first("limit"), DEFAULT_LIMIT)
}

/// Parses a positive 32-bit limit. Returns `default` for an empty string.
pub(crate) fn parse_limit(text: &str, default: usize) -> Result<usize> {
    if text.is_empty() {
        return Ok(default);
    }

    let limit = time::atoi(text)?;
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
    Ok(time::parse_timestamp(params.first("time"), now)?)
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
    if let Some(value) = value
        && bounds.contains(&value)
    {
        return Ok(value);
    }

    let reason = format!("expected an integer from {} to {}, got {text:?}", bounds.start(), bounds.end());
    Err(invalid(name, reason))
}

/// Returns the `query` parameter, with the legacy `regexp` parameter appended as a line filter.
pub(crate) fn query_with_regexp(params: &Params) -> String {
    match params.first("regexp") {
        "" => params.first("query").to_owned(),
        regexp => format!("{} |~ {}", params.first("query"), quoted(regexp)),
    }
}

/// Returns the tag list (`name=value,…`), truncated and with `_` for special characters, as in Loki.
pub(super) fn tags(params: &Params, headers: &HeaderMap) -> String {
    // Download links cannot set headers, so tags may also be a parameter.
    let text = match params.first("tags") {
        "" => header_text(headers, "x-query-tags"),
        text => text,
    };
    text.chars().take(MAX_TAGS_BYTES).map(sanitize_tag_char).collect()
}

fn sanitize_tag_char(c: char) -> char {
    if c.is_ascii_alphanumeric() || "-=.@, ".contains(c) { c } else { '_' }
}
