//! The runs endpoints.

use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse as _;
use skald_analysis::runs;
use skald_http::error::{ApiError, HandlerResult, invalid};
use skald_model::label_text::is_sanitized_name;

use super::AnalysisRequest;
use crate::handlers::query::QueryState;
use crate::request::context::RequestContext;

const DEFAULT_LIMIT: usize = 1000;
const MAX_LIMIT: usize = 10_000;
const MAX_KEY_BYTES: usize = 128;

/// `GET` and `POST /api/v1/runs`
pub(crate) async fn list(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = AnalysisRequest::new(&state, &request)?;
    let selection = request.selection().await?;
    let by = key(&request)?;
    let limit = request.count("limit", DEFAULT_LIMIT, 1..=MAX_LIMIT)?;
    let is_scrape = match request.params.first("format") {
        "" | "json" => false,
        "prometheus" => true,
        other => return Err(invalid("format", format!("expected json or prometheus, got {other:?}"))),
    };

    let list = runs::list(&request.analyzer, &selection, by, limit, request.now).await?;
    if is_scrape {
        return Ok(
            ([(CONTENT_TYPE, "text/plain; version=0.0.4")], runs::to_prometheus(&list)).into_response()
        );
    }
    request.responder().json(list).await
}

/// `GET` and `POST /api/v1/runs/diagnosis`
pub(crate) async fn diagnosis(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = AnalysisRequest::new(&state, &request)?;
    let selection = request.selection().await?;
    let by = key(&request)?;
    let id = request.params.first("run");
    if id.is_empty() {
        return Err(invalid("run", "it is required; expected the ID of a run"));
    }
    let report = runs::diagnose(&request.analyzer, &selection, by, id, request.now).await?;
    request
        .responder()
        .json(report.ok_or_else(|| invalid("run", format!("there is no run {id:?} in this time range")))?)
        .await
}

/// Returns the parameter `by`.
fn key(request: &RequestContext) -> Result<Option<&str>, ApiError> {
    let by = request.params.first("by");
    if by.len() > MAX_KEY_BYTES || !(by.is_empty() || is_sanitized_name(by)) {
        return Err(invalid("by", format!("expected the name of a label or field, got {by:?}")));
    }
    Ok(Some(by).filter(|by| !by.is_empty()))
}
