//! The runs endpoints.

use axum::extract::{Request, State};
use skald_analysis::runs;
use skald_http::error::{ApiError, HandlerResult};
use skald_model::label_text::is_label_name;

use super::{AnalysisRequest, invalid, respond};
use crate::handlers::query::QueryState;

const DEFAULT_LIMIT: usize = 1000;
const MAX_LIMIT: usize = 10_000;
const MAX_KEY_BYTES: usize = 128;

/// `GET` and `POST /api/v1/runs`
pub(crate) async fn list(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let request = AnalysisRequest::parse(state, request).await?;
    let selection = request.selection().await?;
    let (by, limit) = (key(&request)?, request.count("limit", DEFAULT_LIMIT, 1..=MAX_LIMIT)?);
    let list = runs::list(&request.analyzer, &selection, by, limit, request.now);
    respond(&request.run("runs", &selection, list).await?)
}

/// `GET` and `POST /api/v1/runs/diagnosis`
pub(crate) async fn diagnosis(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let request = AnalysisRequest::parse(state, request).await?;
    let selection = request.selection().await?;
    let (by, id) = (key(&request)?, request.params.first("run"));
    if id.is_empty() {
        return Err(invalid("run", "it is required; expected the ID of a run"));
    }
    let report = runs::diagnose(&request.analyzer, &selection, by, id, request.now);
    let report = request.run("runs", &selection, report).await?;
    respond(&report.ok_or_else(|| invalid("run", format!("there is no run {id:?} in this time range")))?)
}

/// Returns the parameter `by`.
fn key(request: &AnalysisRequest) -> Result<Option<&str>, ApiError> {
    let by = request.params.first("by");
    if by.len() > MAX_KEY_BYTES || !(by.is_empty() || is_label_name(by)) {
        return Err(invalid("by", format!("expected the name of a label or field, got {by:?}")));
    }
    Ok(Some(by).filter(|by| !by.is_empty()))
}
