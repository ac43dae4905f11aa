//! The patterns endpoints.

use axum::extract::{Request, State};
use serde_json::json;
use skald_analysis::patterns;
use skald_http::error::HandlerResult;
use skald_logql::Expr;

use super::{AnalysisRequest, respond};
use crate::handlers::query::QueryState;
use crate::request::parse;

const DEFAULT_LIMIT: usize = 200;
const MAX_LIMIT: usize = 5000;

/// `GET` and `POST /api/v1/patterns`
pub(crate) async fn patterns(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let request = AnalysisRequest::parse(state, request).await?;
    let selection = request.selection().await?;
    let (step, limit) =
        (request.step(selection.range)?, request.count("limit", DEFAULT_LIMIT, 1..=MAX_LIMIT)?);
    let report = patterns::report(&request.analyzer, &selection, step, limit);
    respond(&request.run("patterns", &selection, report).await?)
}

/// `GET` and `POST /loki/api/v1/patterns`. Errors have Loki's messages, and a metric query has no patterns.
pub(crate) async fn loki_patterns(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let request = AnalysisRequest::parse(state, request).await?;
    let range = request.time_range()?;
    let step = parse::step(&request.params, range.start, range.end)?;
    let mut series = Vec::new();
    let text = request.params.first("query");
    if let Expr::Log(log) = request.parse_logql(text).await?? {
        let selection = request.select_log(text, log, range).await?;
        let mine = patterns::loki_series(&request.analyzer, &selection, step);
        series = request.run("patterns", &selection, mine).await?;
    }
    respond(&json!({ "status": "success", "data": series }))
}
