//! The comparison endpoint.

use skald_analysis::compare;
use skald_http::error::HandlerResult;

use super::AnalysisRequest;
use crate::handlers::query::QueryState;
use crate::request::context::RequestContext;

const DEFAULT_LIMIT: usize = 50;
const MAX_LIMIT: usize = 1000;

/// `GET` and `POST /api/v1/compare`
pub(crate) async fn compare(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = AnalysisRequest::new(&state, &request)?;
    let selection = request.selection().await?;
    let baseline = request.baseline(&selection).await?;
    let limit = request.count("limit", DEFAULT_LIMIT, 1..=MAX_LIMIT)?;

    let report = compare::report(&request.analyzer, &selection, &baseline, limit).await?;
    request.responder().json(report).await
}
