//! Query endpoints: parse the request, call the query frontend, and encode the response.

use std::sync::Arc;

use axum::extract::{Path, Request, State};
use axum::response::Response;
use http::request::Parts;
use http::{HeaderMap, header};
use skald_auth::label_policy;
use skald_http::config::Config;
use skald_http::error::{ApiError, HandlerResult};
use skald_http::params::Params;
use skald_http::response::with_content_type;
use skald_http::tenant::query_tenant;
use skald_model::{Error, TenantLimits};
use skald_rpc::QueryFrontend;
use skald_rpc::frontend::{QueryData, QueryResponse};
use skald_runtime::Clock;
use skald_runtime::pool::WorkPool;

use crate::request::active::ActiveQueries;
use crate::request::form::Form;
use crate::request::limits::RequestLimits;
use crate::request::owner::Owner;
use crate::request::parse::Scope;
use crate::request::{parse, time};
use crate::response;
use crate::response::parquet::{PARQUET_MEDIA_TYPE, ResultEncoder, ResultEncoderFactory};
use crate::response::streams::EncodingFlags;
use crate::response::{json, legacy};

/// State of the query handlers.
#[derive(Clone)]
pub(crate) struct QueryState {
    pub(crate) config: Arc<Config>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) limits: Arc<dyn TenantLimits>,
    pub(crate) frontend: Arc<dyn QueryFrontend>,
    pub(crate) tenant_limits: Arc<dyn TenantLimits>,
    pub(crate) parquet_encoders: Option<Arc<dyn ResultEncoderFactory>>,
    /// Runs Parquet encoding and analyses off the async runtime.
    pub(crate) pool: Arc<WorkPool>,
    pub(crate) active: Arc<ActiveQueries>,
}

impl QueryState {
    /// Extracts the scope and the parameters of a query request.
    pub(crate) async fn parse_request(&self, req: Request) -> Result<(Scope, Parts, Form), ApiError> {
        let tenant = query_tenant(req.headers(), &self.config)?;
        let (parts, params) = Form::from_request(req).await?;
        Ok((Scope { tenant, policy: label_policy(&parts.extensions)? }, parts, params))
    }

    /// Encodes a query result as JSON, or as Parquet if the client accepts it.
    async fn respond(&self, response: QueryResponse, headers: &HeaderMap, params: &Params) -> HandlerResult {
        let accepted = headers.get(header::ACCEPT).map_or("", |value| value.to_str().unwrap_or(""));
        if !accepted.contains(PARQUET_MEDIA_TYPE) {
            let explain = params.first("explain") == "true";
            return Ok(response::query::respond(response, &EncodingFlags::from_headers(headers), explain));
        }
        let has_lines = matches!(response.data, QueryData::Streams(_));
        let mut encoder = self.parquet_encoder(has_lines)?;
        let write = move |_: &_| {
            let mut body = encoder.encode(&response::query::to_rows(&response.data))?;
            body.extend(encoder.finish()?);
            Ok(body)
        };
        let (body, _) = self.pool.run(write).await?;
        Ok(with_content_type(body, PARQUET_MEDIA_TYPE))
    }
}

/// `/loki/api/v1/query_range`
pub(crate) async fn query_range(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let (scope, parts, params) = state.parse_request(request).await?;
    let now = state.clock.now();
    let mut query = parse::range_query(&params, scope, now)?;
    if params.first("step").is_empty() && !state.limits.for_query(&query.tenant).loki_strict {
        query.step = parse::round_to_minutes(query.step);
    }
    query.tags = tags_from_headers(&parts.headers);
    let limits = RequestLimits::from_headers(&parts.headers, &state.config)?;
    limits.apply_to_range(&mut query, now)?;
    let owner = Owner::new(&query.tenant, &parts.extensions)?;
    let active_query = state.active.register_range("query_range", owner, &query, now);
    let response = active_query.run(limits.with_timeout(state.frontend.query_range(query))).await?;
    state.respond(response, &parts.headers, &params).await
}

/// `/loki/api/v1/query`
pub(crate) async fn query(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let (scope, parts, params) = state.parse_request(request).await?;
    let now = state.clock.now();
    let mut query = parse::instant_query(&params, scope, now)?;
    query.tags = tags_from_headers(&parts.headers);
    let limits = RequestLimits::from_headers(&parts.headers, &state.config)?;
    limits.check_query(&query.query)?;
    let owner = Owner::new(&query.tenant, &parts.extensions)?;
    let active_query = state.active.register_instant(owner, &query, now);
    let response = active_query.run(limits.with_timeout(state.frontend.query(query))).await?;
    state.respond(response, &parts.headers, &params).await
}

/// `/loki/api/v1/labels` and `/loki/api/v1/label`
pub(crate) async fn labels(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let (scope, _, params) = state.parse_request(request).await?;
    let request = parse::labels_request(&params, scope, state.clock.now())?;
    Ok(string_list_response(&state.frontend.label_names(request).await?))
}

/// `/loki/api/v1/label/{name}/values`
pub(crate) async fn label_values(
    State(state): State<QueryState>,
    Path(name): Path<String>,
    request: Request,
) -> HandlerResult {
    let (scope, _, params) = state.parse_request(request).await?;
    let request = parse::labels_request(&params, scope, state.clock.now())?;
    Ok(string_list_response(&state.frontend.label_values(request, &name).await?))
}

/// `/loki/api/v1/series` and `/api/prom/series`
pub(crate) async fn series(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let (scope, _, params) = state.parse_request(request).await?;
    let request = parse::series_request(&params, scope, state.clock.now())?;
    let series = state.frontend.series(request).await?;
    let mut out = b"{\"status\":\"success\",\"data\":[".to_vec();
    for (i, stream) in series.iter().enumerate() {
        if i > 0 {
            out.push(b',');
        }
        json::write_labels(&mut out, stream.labels.as_ref());
    }
    out.extend_from_slice(b"]}\n");
    Ok(response::query::json_response(out))
}

/// `/api/prom/query`: supports only log queries. The `regexp` parameter is appended as a line filter.
pub(crate) async fn legacy_query(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let (scope, parts, params) = state.parse_request(request).await?;
    let now = state.clock.now();
    let mut query = parse::range_query(&params, scope, now)?;
    let regexp = params.first("regexp");
    if !regexp.is_empty() {
        query.query = format!("{} |~ {}", query.query, time::go_quote(regexp));
    }
    let limits = RequestLimits::from_headers(&parts.headers, &state.config)?;
    limits.apply_to_range(&mut query, now)?;
    legacy::respond(limits.with_timeout(state.frontend.query_range(query)).await?)
}

/// `/api/prom/label`
pub(crate) async fn legacy_labels(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let (scope, _, params) = state.parse_request(request).await?;
    let request = parse::labels_request(&params, scope, state.clock.now())?;
    Ok(legacy::values_response(&state.frontend.label_names(request).await?))
}

/// `/api/prom/label/{name}/values`
pub(crate) async fn legacy_label_values(
    State(state): State<QueryState>,
    Path(name): Path<String>,
    request: Request,
) -> HandlerResult {
    let (scope, _, params) = state.parse_request(request).await?;
    let request = parse::labels_request(&params, scope, state.clock.now())?;
    Ok(legacy::values_response(&state.frontend.label_values(request, &name).await?))
}

/// Returns the sanitized `X-Query-Tags` header.
pub(crate) fn tags_from_headers(headers: &HeaderMap) -> String {
    sanitize_tags(headers.get("x-query-tags").map_or("", |v| v.to_str().unwrap_or("")))
}

/// Truncates a tag list (`name=value,…`) and replaces special characters with `_`, as Loki does.
pub(crate) fn sanitize_tags(text: &str) -> String {
    const MAX_TAGS_BYTES: usize = 1024;
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-=.@, ".contains(c);
    text.chars().take(MAX_TAGS_BYTES).map(|c| if is_allowed(c) { c } else { '_' }).collect()
}

/// Encodes label names or values. As in Loki, `data` is omitted if the list is empty.
fn string_list_response(items: &[String]) -> Response {
    let mut out = b"{\"status\":\"success\"".to_vec();
    if !items.is_empty() {
        out.extend_from_slice(b",\"data\":");
        json::write_strings(&mut out, items.iter().map(String::as_str));
    }
    out.extend_from_slice(b"}\n");
    response::query::json_response(out)
}

impl QueryState {
    /// Creates a Parquet encoder for a query result.
    pub(crate) fn parquet_encoder(&self, has_lines: bool) -> Result<Box<dyn ResultEncoder>, Error> {
        let unsupported = || Error::invalid("this server does not support Parquet output");
        self.parquet_encoders.as_ref().ok_or_else(unsupported)?.create(has_lines)
    }
}
