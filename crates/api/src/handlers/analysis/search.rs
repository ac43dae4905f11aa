//! The search endpoint, which translates text to LogQL.

use skald_analysis::search;
use skald_http::error::{HandlerResult, invalid};
use skald_model::TimeRange;
use skald_model::time::DAY;

use super::AnalysisRequest;
use crate::handlers::query::QueryState;
use crate::request::context::RequestContext;

/// How far back the endpoint looks for the label names of a tenant.
const LABELS_LOOKBACK: i64 = 7 * DAY;

/// `GET` and `POST /api/v1/search`
pub(crate) async fn search(state: QueryState, request: RequestContext) -> HandlerResult {
    let analyzer = AnalysisRequest::new(&state, &request)?.analyzer;
    let limits = request.shared.limits.for_query(&analyzer.tenant);
    let mut label_names = Vec::new();
    if limits.loki_strict && limits.discover_service_name.is_empty() {
        let range = TimeRange::new(request.now - LABELS_LOOKBACK, request.now);
        label_names = analyzer.frontend.label_names(analyzer.metadata_request(range, Vec::new())).await?;
    }

    let text = request.params.first("text").to_owned();
    let selector = search::widest_selector(&limits, &label_names);
    let translation = analyzer.compute(move |_| Ok(search::translate(&text, &selector))).await?;
    request.responder().json(translation.map_err(|e| invalid("text", e.message))?).await
}
