//! The search endpoint, which translates text to LogQL.

use axum::extract::{Request, State};
use skald_analysis::search;
use skald_http::error::HandlerResult;
use skald_model::TimeRange;
use skald_model::time::DAY;

use super::{AnalysisRequest, invalid, respond};
use crate::handlers::query::QueryState;

/// How far back the endpoint looks for the label names of a tenant.
const LABELS_LOOKBACK: i64 = 7 * DAY;

/// `GET` and `POST /api/v1/search`
pub(crate) async fn search(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let AnalysisRequest { analyzer, params, now, state, .. } = AnalysisRequest::parse(state, request).await?;
    let (limits, mut label_names) = (state.tenant_limits.for_query(&analyzer.tenant), Vec::new());
    if limits.loki_strict && limits.discover_service_name.is_empty() {
        let range = TimeRange::new(now - LABELS_LOOKBACK, now);
        label_names = analyzer.frontend.label_names(analyzer.metadata_request(range, Vec::new())).await?;
    }
    let (text, selector) = (params.first("text").to_owned(), search::widest_selector(&limits, &label_names));
    let translation = analyzer.compute(move |_| Ok(search::translate(&text, &selector))).await?;
    respond(&translation.map_err(|e| invalid("text", e.message))?)
}
