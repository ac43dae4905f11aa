//! Loki-compatible log deletion API: `/loki/api/v1/delete` and `/loki/api/v1/cache/generation_numbers`.

mod policy;

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, StatusCode};
use skald_http::error::{ApiError, HandlerResult};
use skald_http::params::Params;
use skald_http::response::no_content;
use skald_logql::units::{format_go_duration, parse_go_duration};
use skald_model::limits::DeletionMode;
use skald_model::time::SECOND;
use skald_model::{Cancellation, Error, Kind, TenantId, Timestamp, rfc3339};
use skald_rpc::DeleteRequests;
use skald_rpc::deletes::{DeleteProgress, DeleteStatus, NewDeleteRequest};

use self::policy::parse_query;
use crate::request::context::RequestContext;
use crate::request::time;
use crate::response;
use crate::response::chunks::{JsonDocument, ListWriter};
use crate::response::json;
use crate::response::responder::Cost;

/// Dependencies of the deletion endpoints.
#[derive(Clone)]
pub struct DeleteApi {
    /// The store of delete requests.
    pub requests: Arc<dyn DeleteRequests>,
    /// Upper bound for the `max_interval` parameter. Zero means unlimited.
    pub max_interval: Duration,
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
    let filter = move |cancellation: &Cancellation| {
        requests.retain(|found| {
            !cancellation.is_cancelled() && policy::is_confined(&policy, &tenant, &found.query)
        });
        requests
    };
    Ok(request.compute(filter).await?)
}

/// `POST` and `PUT /loki/api/v1/delete`
pub(crate) async fn add(state: DeleteApi, mut request: RequestContext) -> HandlerResult {
    let tenant = enabled_tenant(&request)?;
    let params = std::mem::take(&mut request.params);
    let max_interval = i64::try_from(state.max_interval.as_nanos()).unwrap_or(i64::MAX);
    let policy = request.policy.clone();
    let now = request.now;
    let parse = move |_: &_| {
        let new = parse_request(&params, tenant, now, max_interval)?;
        let queries = policy::confine(&policy, &new.tenant, &new.query)?;
        Ok::<Vec<_>, ApiError>(
            queries.into_iter().map(|query| NewDeleteRequest { query, ..new.clone() }).collect(),
        )
    };

    let mut ids = Vec::new();
    for new in request.compute(parse).await?? {
        let id = state.requests.add(new).await?;
        // This request stays in effect even if the next one fails or the client disconnects.
        skald_auth::audit::note(&request.parts.extensions, "delete_request_id", &id);
        ids.push(id);
    }
    let id = ids.join(",");
    let mut response = no_content();
    if let Ok(id) = HeaderValue::from_str(&id) {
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
    request
        .responder()
        .stream("application/json", Cost { result_bytes: bytes, unreserved_bytes: bytes }, || document)
        .await
}

/// `DELETE /loki/api/v1/delete`
pub(crate) async fn cancel(state: DeleteApi, request: RequestContext) -> HandlerResult {
    let tenant = enabled_tenant(&request)?;
    let params = &request.params;
    let force = params.first("force") == "true";
    let id = params.first("request_id");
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

/// Parses a delete request. The checks run in Loki's order, because clients see only the first error.
fn parse_request(
    params: &Params,
    tenant: TenantId,
    now: Timestamp,
    max_interval: i64,
) -> Result<NewDeleteRequest, ApiError> {
    let bad = |text: &str| ApiError::bad_request(text);
    let query = params.first("query");
    if query.is_empty() {
        return Err(bad("query not set"));
    }
    let has_filter = !parse_query(query)?.stages.is_empty();
    let start = match params.first("start") {
        "" => return Err(bad("start time not set")),
        text => parse_time(text)
            .ok_or_else(|| bad("invalid start time: require unix seconds or RFC3339 format"))?,
    };
    let end = match params.first("end") {
        "" => now,
        text => {
            parse_time(text).ok_or_else(|| bad("invalid end time: require unix seconds or RFC3339 format"))?
        }
    };
    if end > now {
        return Err(bad("deletes in the future are not allowed"));
    }
    if start > end {
        return Err(bad("start time can't be greater than end time"));
    }
    // Loki splits only requests with a filter into intervals.
    if has_filter {
        check_interval(params.first("max_interval"), end.saturating_sub(start), max_interval)?;
    }
    let end = if params.first("end").is_empty() { None } else { Some(end) };
    Ok(NewDeleteRequest { tenant, query: query.to_owned(), start, end })
}

/// Parses an RFC 3339 timestamp or a ten-digit Unix timestamp in seconds.
fn parse_time(text: &str) -> Option<Timestamp> {
    rfc3339::parse_saturating(text).or_else(|| match text.len() {
        10 => Some(time::parse_int(text, "ParseInt").ok()?.saturating_mul(SECOND)),
        _ => None,
    })
}

/// Validates `max_interval` as Loki does. This is only for compatibility: Skald does not split delete
/// requests into intervals. `length`, the time range to delete, and `max` are in nanoseconds.
fn check_interval(text: &str, length: i64, max: i64) -> Result<(), ApiError> {
    let bad = |text: String| Err(ApiError::bad_request(text));
    if text.is_empty() {
        if length < SECOND {
            return bad("difference between start time and end time must be at least one second".to_owned());
        }
        return Ok(());
    }
    match parse_go_duration(text) {
        Ok(interval) if interval >= SECOND => {
            if max > 0 && interval > max {
                return bad(format!("max_interval can't be greater than {}", format_go_duration(max)));
            }
            if interval > length {
                return bad(format!(
                    "max_interval can't be greater than the interval to be deleted ({})",
                    format_go_duration(length)
                ));
            }
            Ok(())
        }
        _ => bad("invalid max_interval: valid time units are 's', 'm', 'h'".to_owned()),
    }
}

fn write_status(out: &mut Vec<u8>, r: &DeleteStatus) {
    out.extend_from_slice(b"{\"request_id\":");
    json::write_string(out, &r.id);
    out.extend_from_slice(b",\"start_time\":");
    json::write_seconds(out, r.start);
    out.extend_from_slice(b",\"end_time\":");
    json::write_seconds(out, r.end);
    out.extend_from_slice(b",\"query\":");
    json::write_string(out, &r.query);
    out.extend_from_slice(b",\"status\":");
    match r.progress {
        DeleteProgress::Received => json::write_string(out, "received"),
        DeleteProgress::Percent(n) => json::write_string(out, &format!("{n}% Complete")),
        DeleteProgress::Processed => json::write_string(out, "processed"),
    }
    out.extend_from_slice(b",\"created_at\":");
    json::write_seconds(out, r.created);
    if r.is_in_archive {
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
