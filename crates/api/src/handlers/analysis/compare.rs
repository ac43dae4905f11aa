//! The comparison endpoint.

use axum::extract::{Request, State};
use skald_analysis::compare;
use skald_http::error::HandlerResult;

use super::{AnalysisRequest, respond};
use crate::handlers::query::QueryState;

const DEFAULT_LIMIT: usize = 50;
const MAX_LIMIT: usize = 1000;

/// `GET` and `POST /api/v1/compare`
pub(crate) async fn compare(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let request = AnalysisRequest::parse(state, request).await?;
    let selection = request.selection().await?;
    let baseline = request.baseline(&selection).await?;
    let limit = request.count("limit", DEFAULT_LIMIT, 1..=MAX_LIMIT)?;
    let report = compare::report(&request.analyzer, &selection, &baseline, limit);
    respond(&request.run("compare", &selection, report).await?)
}
