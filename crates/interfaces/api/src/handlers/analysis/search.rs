//! The endpoints that translate a search to LogQL, and explain why it finds nothing.

use std::time::Duration;

use skald_analysis::search::empty::{self, Reasons};
use skald_analysis::search::{Names, Translation, Translator};
use skald_http::error::{ApiError, HandlerResult, invalid};
use skald_model::empty_result::Explanation;
use skald_model::limits::Dialect;
use skald_model::time::{TimeRange, TimestampExt};
use skald_model::{Error, Kind};

use super::AnalysisRequest;
use crate::handlers::query::QueryState;
use crate::request::context::RequestContext;

/// How far back a translation without a time range looks for stream labels.
const LABELS_LOOKBACK: Duration = Duration::from_hours(7 * 24);
/// An explanation is a courtesy, which must not occupy the queriers for long.
const EXPLANATION_TIMEOUT: Duration = Duration::from_secs(5);

/// `GET` and `POST /api/v1/search`
pub(crate) async fn search(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = AnalysisRequest::new(&state, &request)?;
    let has_range = ["start", "since"].iter().any(|name| !request.params.first(name).is_empty());
    let recent = TimeRange::new(request.now.minus(LABELS_LOOKBACK), request.now);
    let range = if has_range { request.time_range()? } else { recent };

    let translator = translator(&request, range).await?;
    let translation = translator.translate(request.params.first("text")).await.map_err(blame_text)?;
    let limits = request.shared.limits.for_query(&request.analyzer.tenant);
    let warnings = Vec::from_iter(limits.levels_warning_for(&translation.query));
    request.responder().json(Translation { warnings, ..translation }).await
}

/// `GET` and `POST /api/v1/search/explanation`
pub(crate) async fn explanation(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = AnalysisRequest::new(&state, &request)?;
    let range = request.limits.clamp(request.time_range()?, request.now)?;
    let translator = translator(&request, range).await?;

    let mut reasons = Reasons::default();
    let explained = Box::pin(empty::explain(&translator, request.params.first("text"), &mut reasons));
    let outcome = tokio::time::timeout(EXPLANATION_TIMEOUT, explained).await;

    let reasons = reasons.into_vec();
    let is_complete = match outcome {
        Ok(Err(error)) if reasons.is_empty() => return Err(blame_text(error)),
        Ok(result) => result.is_ok(),
        Err(_) => false,
    };
    request.responder().json(Explanation { reasons, is_complete }).await
}

async fn translator(request: &AnalysisRequest<'_>, range: TimeRange) -> Result<Translator, ApiError> {
    let mut limits = request.shared.limits.for_query(&request.analyzer.tenant);
    let mut names = Names::Any;
    match request.params.first("for") {
        "" => {}
        // The selector of a rule must require a label, as in Loki.
        "rule" => std::sync::Arc::make_mut(&mut limits).behavior.dialect = Dialect::Loki,
        "streams" => names = Names::Labels,
        "delete" => names = Names::LabelsFirst,
        other => return Err(invalid("for", format!("expected rule, streams or delete, got {other:?}"))),
    }
    Ok(Translator::new(request.analyzer.clone(), &limits, range, names).await?)
}

fn blame_text(error: Error) -> ApiError {
    if error.kind == Kind::InvalidArgument { invalid("text", error.message) } else { error.into() }
}
