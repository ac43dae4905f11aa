//! The endpoint that returns the whole records of entries.

use skald_analysis::records;
use skald_http::error::HandlerResult;

use super::AnalysisRequest;
use crate::handlers::query::QueryState;
use crate::request::context::RequestContext;

const DEFAULT_LIMIT: usize = 100;
const MAX_LIMIT: usize = 5000;

/// `GET` and `POST /api/v1/records`
pub(crate) async fn list(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = AnalysisRequest::new(&state, &request)?;
    let limit = request.count("limit", DEFAULT_LIMIT, 1..=MAX_LIMIT)?;
    let list = records::list(&request.analyzer, &request.selection().await?, limit).await?;
    request.responder().json(list).await
}
