//! Loki-compatible log deletion API: `/loki/api/v1/delete` and `/loki/api/v1/cache/generation_numbers`.

mod policy;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::Response;
use http::{HeaderMap, HeaderValue, StatusCode};
use skald_auth::label_policy;
use skald_http::config::Config;
use skald_http::error::{ApiError, HandlerResult};
use skald_http::params::Params;
use skald_http::response::{no_content, with_content_type};
use skald_http::tenant::request_tenant;
use skald_logql::units::{format_go_duration, parse_go_duration};
use skald_model::limits::DeletionMode;
use skald_model::time::SECOND;
use skald_model::{Error, Kind, TenantId, TenantLimits, Timestamp, rfc3339};
use skald_rpc::DeleteRequests;
use skald_rpc::deletes::{DeleteProgress, DeleteStatus, NewDeleteRequest};
use skald_runtime::Clock;

use self::policy::parse_query;
use crate::request::form::Form;
use crate::request::time;
use crate::response;
use crate::response::json;

/// Dependencies of the deletion endpoints.
#[derive(Clone)]
pub struct DeleteApi {
    /// The store of delete requests.
    pub requests: Arc<dyn DeleteRequests>,
    /// Upper bound for the `max_interval` parameter. Zero means unlimited.
    pub max_interval: Duration,
}

/// State of the delete request handlers.
#[derive(Clone)]
pub(crate) struct DeleteState {
    pub(crate) config: Arc<Config>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) limits: Arc<dyn TenantLimits>,
    pub(crate) deletes: DeleteApi,
}

impl DeleteState {
    /// Returns the request's tenant, or 403 if deletion is disabled for it.
    fn tenant(&self, headers: &HeaderMap) -> Result<TenantId, ApiError> {
        let tenant = request_tenant(headers, &self.config)?;
        match self.limits.for_tenant(&tenant).deletion_mode {
            DeletionMode::Disabled => {
                Err(ApiError::new(StatusCode::FORBIDDEN, "deletion is not available for this tenant"))
            }
            DeletionMode::FilterOnly | DeletionMode::FilterAndDelete => Ok(tenant),
        }
    }
}

/// `POST` and `PUT /loki/api/v1/delete`
pub(crate) async fn add(State(state): State<DeleteState>, request: Request) -> HandlerResult {
    let tenant = state.tenant(request.headers())?;
    let (parts, params) = Form::from_request(request).await?;
    let max_interval = i64::try_from(state.deletes.max_interval.as_nanos()).unwrap_or(i64::MAX);
    let request = parse_request(&params, tenant, state.clock.now(), max_interval)?;
    let mut ids = Vec::new();
    for query in policy::confine(&label_policy(&parts.extensions)?, &request.tenant, &request.query)? {
        let id = state.deletes.requests.add(NewDeleteRequest { query, ..request.clone() }).await?;
        // This request stays in effect even if the next one fails or the client disconnects.
        skald_auth::audit::note(&parts.extensions, "delete_request_id", &id);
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
pub(crate) async fn list(State(state): State<DeleteState>, request: Request) -> HandlerResult {
    let tenant = state.tenant(request.headers())?;
    let policy = label_policy(request.extensions())?;
    let mut requests = state.deletes.requests.list(&tenant).await?;
    requests.retain(|request| policy::is_confined(&policy, &tenant, &request.query));
    Ok(list_response(&requests))
}

/// `DELETE /loki/api/v1/delete`
pub(crate) async fn cancel(State(state): State<DeleteState>, request: Request) -> HandlerResult {
    let tenant = state.tenant(request.headers())?;
    let params = Params::from_uri(request.uri())?;
    let force = params.first("force") == "true";
    let (id, policy) = (params.first("request_id"), label_policy(request.extensions())?);
    if !policy.is_unrestricted() {
        let requests = state.deletes.requests.list(&tenant).await?;
        if !requests.iter().any(|r| r.id == id && policy::is_confined(&policy, &tenant, &r.query)) {
            return Err(Error::new(Kind::NotFound, "could not find delete request with given id").into());
        }
    }
    state.deletes.requests.cancel(&tenant, id, force).await?;
    Ok(no_content())
}

/// `GET /loki/api/v1/cache/generation_numbers`: returns a number that increases whenever the tenant's list of
/// delete requests changes.
pub(crate) async fn generation(State(state): State<DeleteState>, request: Request) -> HandlerResult {
    let tenant = state.tenant(request.headers())?;
    let generation = state.deletes.requests.generation(&tenant).await?;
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

fn list_response(requests: &[DeleteStatus]) -> Response {
    let mut out = b"[".to_vec();
    for (i, r) in requests.iter().enumerate() {
        out.extend_from_slice(if i > 0 { b",{\"request_id\":" } else { b"{\"request_id\":" });
        json::write_string(&mut out, &r.id);
        out.extend_from_slice(b",\"start_time\":");
        json::write_seconds(&mut out, r.start);
        out.extend_from_slice(b",\"end_time\":");
        json::write_seconds(&mut out, r.end);
        out.extend_from_slice(b",\"query\":");
        json::write_string(&mut out, &r.query);
        out.extend_from_slice(b",\"status\":");
        match r.progress {
            DeleteProgress::Received => json::write_string(&mut out, "received"),
            DeleteProgress::Percent(n) => json::write_string(&mut out, &format!("{n}% Complete")),
            DeleteProgress::Processed => json::write_string(&mut out, "processed"),
        }
        out.extend_from_slice(b",\"created_at\":");
        json::write_seconds(&mut out, r.created);
        if r.is_in_archive {
            out.extend_from_slice(br#","warning":"the archive may still hold matching entries""#);
        }
        out.push(b'}');
    }
    out.extend_from_slice(b"]\n");
    with_content_type(out, "application/json")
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
