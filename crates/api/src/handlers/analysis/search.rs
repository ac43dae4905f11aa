//! The search endpoint, which translates text to LogQL.

use std::time::Duration;

use skald_analysis::search;
use skald_http::error::{HandlerResult, invalid};
use skald_model::limits::Dialect;
use skald_model::time::{TimeRange, TimestampExt};

use super::AnalysisRequest;
use crate::handlers::query::QueryState;
use crate::request::context::RequestContext;

/// How far back the endpoint looks for the label names of a tenant.
const LABELS_LOOKBACK: Duration = Duration::from_hours(7 * 24);

/// `GET` and `POST /api/v1/search`
pub(crate) async fn search(state: QueryState, request: RequestContext) -> HandlerResult {
    let analyzer = AnalysisRequest::new(&state, &request)?.analyzer;
    let limits = request.shared.limits.for_query(&analyzer.tenant);
    let mut label_names = Vec::new();
    if limits.behavior.dialect == Dialect::Loki && limits.discover_service_name.is_empty() {
        let range = TimeRange::new(request.now.minus(LABELS_LOOKBACK), request.now);
        label_names = analyzer.frontend.label_names(analyzer.metadata_request(range, Vec::new())).await?;
    }

    let text = request.params.first("text").to_owned();
    let selector = search::widest_selector(&limits, &label_names);
    let translation = analyzer.compute(move |_| Ok(search::translate(&text, &selector))).await?;
    let translation = translation.map_err(|error| invalid("text", error.message))?;
    request.responder().json(translation).await
}
