//! The cost endpoint.

use skald_analysis::cost;
use skald_http::error::{ApiError, HandlerResult, invalid};
use skald_logql::Dialect;
use skald_logql::syntax::parse_selector_with_budget;
use skald_model::label_text::is_sanitized_name;
use skald_model::{QueryBounds, Selector};
use skald_regex::RegexBudget;

use super::AnalysisRequest;
use crate::handlers::query::QueryState;
use crate::request::context::RequestContext;

const DEFAULT_GROUPS: usize = 100;
const MAX_GROUPS: usize = 5000;
const DEFAULT_PATTERNS: usize = 10;
const MAX_PATTERNS: usize = 100;

/// `GET` and `POST /api/v1/cost`
pub(crate) async fn cost(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = AnalysisRequest::new(&state, &request)?;
    let by = match request.params.first("by") {
        "" => cost::SERVICE_NAME,
        name => name,
    };
    if !is_sanitized_name(by) || by.starts_with("__") {
        return Err(invalid("by", format!("expected the name of one stream label, got {by:?}")));
    }

    let selector = selector(&request).await?;
    let range = request.limits.clamp(request.time_range()?, request.now)?;
    request.check_query(&selector.to_string()).await?;

    let parameters = cost::Request {
        selector,
        range,
        by: by.to_owned(),
        limit: request.count("limit", DEFAULT_GROUPS, 1..=MAX_GROUPS)?,
        group: request.params.first("group").to_owned(),
        patterns: request.count("patterns", DEFAULT_PATTERNS, 0..=MAX_PATTERNS)?,
        limits: request.shared.limits.for_query(&request.analyzer.tenant),
        now: request.now,
    };
    let report = cost::report(&request.analyzer, parameters).await?;
    request.responder().json(report).await
}

/// Parses the parameter `query`. Without it, all streams count.
async fn selector(request: &AnalysisRequest<'_>) -> Result<Selector, ApiError> {
    let text = request.params.first("query").trim().to_owned();
    if text.is_empty() {
        return Ok(Selector::default());
    }

    let parsed = request
        .analyzer
        .compute(move |_| {
            let budget = &mut RegexBudget::new(QueryBounds::default().expression_bytes);
            Ok(parse_selector_with_budget(&text, Dialect::Extended, true, budget))
        })
        .await?;
    parsed.map_err(|e| invalid("query", format!("expected a stream selector such as {{app=\"api\"}}: {e}")))
}
