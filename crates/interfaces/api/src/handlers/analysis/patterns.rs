//! The patterns endpoints.

use serde::Serialize;
use skald_analysis::patterns;
use skald_http::error::HandlerResult;
use skald_logql::Expr;

use super::AnalysisRequest;
use crate::handlers::query::QueryState;
use crate::request::context::RequestContext;
use crate::request::parse;

const DEFAULT_LIMIT: usize = 200;
const MAX_LIMIT: usize = 5000;

#[derive(Serialize)]
struct LokiResponse {
    status: &'static str,
    data: Vec<patterns::LokiSeries>,
}

/// `GET` and `POST /api/v1/patterns`
pub(crate) async fn patterns(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = AnalysisRequest::new(&state, &request)?;
    let selection = request.selection().await?;
    let step = request.step(selection.range)?;
    let limit = request.count("limit", DEFAULT_LIMIT, 1..=MAX_LIMIT)?;

    let report = patterns::report(&request.analyzer, &selection, step, limit).await?;
    request.responder().json(report).await
}

/// `GET` and `POST /loki/api/v1/patterns`. Errors have Loki's messages, and a metric query has no patterns.
pub(crate) async fn loki_patterns(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = AnalysisRequest::new(&state, &request)?;
    let range = request.time_range()?;
    let step = parse::step(&request.params, range)?;
    let text = request.params.first("query");

    let series = match request.parse_logql(text).await?? {
        Expr::Log(log) => {
            let selection = request.select_log(text, log, range).await?;
            patterns::loki_series(&request.analyzer, &selection, step).await?
        }
        Expr::Metric(_) => Vec::new(),
    };
    request.responder().json(LokiResponse { status: "success", data: series }).await
}
