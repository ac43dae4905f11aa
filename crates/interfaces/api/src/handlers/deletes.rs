//! Loki-compatible log deletion API: `/loki/api/v1/delete` and `/loki/api/v1/cache/generation_numbers`.
//!
//! A delete request is *confined* to the caller's label policy by adding the policy's matchers to its query,
//! which can turn one request into several.

mod policy;

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, StatusCode};
use skald_http::error::{ApiError, HandlerResult};
use skald_http::params::Params;
use skald_http::response::no_content;
use skald_logql::units::{format_go_duration, parse_go_duration};
use skald_model::limits::DeletionMode;
use skald_model::time::{SECOND, TimestampExt, duration, nanos};
use skald_model::{Error, Kind, LabelPolicy, TenantId, Timestamp, rfc3339};
use skald_rpc::DeleteRequests;
use skald_rpc::deletes::{DeleteProgress, DeleteStatus, NewDeleteRequest};

use self::policy::parse_query;
use crate::request::context::RequestContext;
use crate::request::time::UNIX_SECONDS_DIGITS;
use crate::response;
use crate::response::chunks::{JsonDocument, ListWriter};
use crate::response::json;
use crate::response::responder::Cost;

/// The shortest interval into which Loki splits a request.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// Dependencies of the deletion endpoints.
#[derive(Clone)]
pub struct DeleteApi {
    /// The store of delete requests.
    pub requests: Arc<dyn DeleteRequests>,
    /// Upper bound for the `max_interval` parameter. Zero means unlimited.
    pub max_interval: Duration,
}

/// `POST` and `PUT /loki/api/v1/delete`
pub(crate) async fn add(state: DeleteApi, mut request: RequestContext) -> HandlerResult {
    let tenant = enabled_tenant(&request)?;
    let params = std::mem::take(&mut request.params);
    let max_interval = state.max_interval;
    let policy = request.policy.clone();
    let now = request.now;
    let confined = request
        .compute(move |_| confine(&parse_request(&params, tenant, now, max_interval)?, &policy))
        .await??;

    let mut ids = Vec::new();
    for new in confined {
        let id = state.requests.add(new).await?;
        // This request stays in effect even if the next one fails or the client disconnects.
        skald_auth::audit::note(&request.parts.extensions, "delete_request_id", &id);
        ids.push(id);
    }

    let mut response = no_content();
    if let Ok(id) = HeaderValue::from_str(&ids.join(",")) {
        response.headers_mut().insert("x-delete-request-id", id);
    }
    Ok(response)
}

/// `GET /loki/api/v1/delete`
pub(crate) async fn list(state: DeleteApi, request: RequestContext) -> HandlerResult {
    let requests = visible_requests(&state, &request).await?;
    let bytes = requests.iter().map(|found| size_of_val(found) + found.query.len()).sum();

    let rows = ListWriter::new(requests, write_status);
    let document = JsonDocument { prefix: b"[".into(), rows, suffix: b"]\n".into(), _reservation: None };
    let cost = Cost { result_bytes: bytes, unreserved_bytes: bytes };
    request.responder().stream("application/json", cost, || document).await
}

/// `DELETE /loki/api/v1/delete`
pub(crate) async fn cancel(state: DeleteApi, request: RequestContext) -> HandlerResult {
    let tenant = enabled_tenant(&request)?;
    let force = request.params.first("force") == "true";
    let id = request.params.first("request_id");

    if !request.policy.is_unrestricted() {
        let requests = visible_requests(&state, &request).await?;
        if !requests.iter().any(|found| found.id == id) {
            return Err(Error::new(Kind::NotFound, "could not find delete request with given id").into());
        }
    }

    state.requests.cancel(&tenant, id, force).await?;
    Ok(no_content())
}

/// `GET /loki/api/v1/cache/generation_numbers`: returns a number that increases whenever the tenant's list of
/// delete requests changes.
pub(crate) async fn generation(state: DeleteApi, request: RequestContext) -> HandlerResult {
    let tenant = enabled_tenant(&request)?;
    let generation = state.requests.generation(&tenant).await?;
    Ok(response::query::json_response(format!("\"{generation}\"\n").into_bytes()))
}

/// Returns the request's tenant, or 403 if deletion is disabled for it.
fn enabled_tenant(request: &RequestContext) -> Result<TenantId, ApiError> {
    let tenant = request.tenant()?;
    match request.shared.limits.for_tenant(&tenant).deletion_mode {
        DeletionMode::Disabled => {
            Err(ApiError::new(StatusCode::FORBIDDEN, "deletion is not available for this tenant"))
        }
        DeletionMode::FilterOnly | DeletionMode::FilterAndDelete => Ok(tenant),
    }
}

/// Returns the delete requests that the caller's label policy allows it to see.
async fn visible_requests(
    state: &DeleteApi,
    request: &RequestContext,
) -> Result<Vec<DeleteStatus>, ApiError> {
    let tenant = enabled_tenant(request)?;
    let mut requests = state.requests.list(&tenant).await?;

    let policy = request.policy.clone();
    let visible = request.compute(move |cancellation| {
        requests.retain(|found| {
            !cancellation.is_cancelled() && policy::is_confined(&policy, &tenant, &found.query)
        });
        requests
    });
    Ok(visible.await?)
}

/// Returns the requests that together delete what `new` selects within `policy`.
fn confine(new: &NewDeleteRequest, policy: &LabelPolicy) -> Result<Vec<NewDeleteRequest>, ApiError> {
    let queries = policy::confine(policy, &new.tenant, &new.query)?;
    Ok(queries.into_iter().map(|query| NewDeleteRequest { query, ..new.clone() }).collect())
}

/// Parses a delete request. The checks run in Loki's order, because clients see only the first error.
fn parse_request(
    params: &Params,
    tenant: TenantId,
    now: Timestamp,
    max_interval: Duration,
) -> Result<NewDeleteRequest, ApiError> {
    let query = params.first("query");
    if query.is_empty() {
        return Err(ApiError::bad_request("query not set"));
    }
    let has_filter = !parse_query(query)?.stages.is_empty();

    let start = time_param(params, "start")?.ok_or_else(|| ApiError::bad_request("start time not set"))?;
    let requested_end = time_param(params, "end")?;
    let end = requested_end.unwrap_or(now);
    if end > now {
        return Err(ApiError::bad_request("deletes in the future are not allowed"));
    }
    if start > end {
        return Err(ApiError::bad_request("start time can't be greater than end time"));
    }

    // Loki splits only requests with a filter into intervals.
    if has_filter {
        check_interval(params.first("max_interval"), end.since(start), max_interval)?;
    }
    Ok(NewDeleteRequest { tenant, query: query.to_owned(), start, end: requested_end })
}

fn time_param(params: &Params, name: &str) -> Result<Option<Timestamp>, ApiError> {
    let text = params.first(name);
    if text.is_empty() {
        return Ok(None);
    }
    match parse_time(text) {
        Some(time) => Ok(Some(time)),
        None => {
            Err(ApiError::bad_request(format!("invalid {name} time: require unix seconds or RFC3339 format")))
        }
    }
}

/// Parses an RFC 3339 timestamp or a ten-digit Unix timestamp in seconds.
fn parse_time(text: &str) -> Option<Timestamp> {
    if text.len() == UNIX_SECONDS_DIGITS {
        let seconds: i64 = text.parse().ok()?;
        return Some(seconds.saturating_mul(SECOND));
    }
    rfc3339::parse_saturating(text)
}

/// Validates `max_interval` as Loki does. This is only for compatibility: Skald does not split delete
/// requests into intervals. `length` is that of the time range to delete.
fn check_interval(text: &str, length: Duration, max: Duration) -> Result<(), ApiError> {
    if text.is_empty() {
        if length < MIN_INTERVAL {
            return Err(ApiError::bad_request(
                "difference between start time and end time must be at least one second",
            ));
        }
        return Ok(());
    }

    let interval = match parse_go_duration(text).map(duration) {
        Ok(interval) if interval >= MIN_INTERVAL => interval,
        _ => return Err(ApiError::bad_request("invalid max_interval: valid time units are 's', 'm', 'h'")),
    };
    if !max.is_zero() && interval > max {
        let max = format_go_duration(nanos(max));
        return Err(ApiError::bad_request(format!("max_interval can't be greater than {max}")));
    }
    if interval > length {
        let length = format_go_duration(nanos(length));
        return Err(ApiError::bad_request(format!(
            "max_interval can't be greater than the interval to be deleted ({length})"
        )));
    }
    Ok(())
}

fn write_status(out: &mut Vec<u8>, status: &DeleteStatus) {
    out.extend_from_slice(b"{\"request_id\":");
    json::write_string(out, &status.id);
    out.extend_from_slice(b",\"start_time\":");
    json::write_seconds(out, status.start);
    out.extend_from_slice(b",\"end_time\":");
    json::write_seconds(out, status.end);
    out.extend_from_slice(b",\"query\":");
    json::write_string(out, &status.query);

    out.extend_from_slice(b",\"status\":");
    match status.progress {
        DeleteProgress::Received => json::write_string(out, "received"),
        DeleteProgress::Percent(n) => json::write_string(out, &format!("{n}% Complete")),
        DeleteProgress::Processed => json::write_string(out, "processed"),
    }

    out.extend_from_slice(b",\"created_at\":");
    json::write_seconds(out, status.created);
    if status.is_in_archive {
        out.extend_from_slice(br#","warning":"the archive may still hold matching entries""#);
    }
    out.push(b'}');
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients delete calendar days in their local time zone.
    #[test]
    fn parses_unix_seconds_and_rfc3339_with_offset() {
        let midnight = parse_time("2026-03-01T00:00:00Z");
        assert_eq!(midnight, Some(1_772_323_200 * SECOND));
        assert_eq!(parse_time("1772323200"), midnight);
        assert_eq!(parse_time("2026-03-01T02:00:00+02:00"), midnight);
        assert_eq!(parse_time("2026-02-28T18:30:00-05:30"), midnight);
        assert_eq!(parse_time("2026-03-01T00:00:00.000000001+00:00"), midnight.map(|t| t + 1));
        for invalid in
            ["", "177232320", "17723232000", "2026-03-01", "2026-03-01T00:00:00", "2026-02-30T00:00:00Z"]
        {
            assert_eq!(parse_time(invalid), None, "{invalid}");
        }
    }
}
