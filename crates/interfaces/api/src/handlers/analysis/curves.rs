//! The curves endpoint.

use skald_http::error::{ApiError, HandlerResult, invalid};
use skald_runs::curves::{self, Axis, MAX_RUNS};

use super::AnalysisRequest;
use crate::handlers::query::QueryState;
use crate::request::context::RequestContext;

/// `GET` and `POST /api/v1/curves`
pub(crate) async fn curves(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = AnalysisRequest::new(&state, &request)?;
    let count = request.params.all("query").count();
    if count > MAX_RUNS {
        return Err(invalid("query", format!("expected at most {MAX_RUNS} queries, got {count}")));
    }

    let mut runs = vec![request.selection().await?];
    for text in request.params.all("query").skip(1) {
        runs.push(request.parse_selection("query", text, request.time_range()?).await?);
    }
    let field = field_name(&request, "field")?;
    let axis = field_name(&request, "x")?.map_or(Axis::Step, axis);

    let report = curves::report(&request.analyzer, &runs, field.as_deref(), axis).await?;
    request.responder().json(report).await
}

/// Returns the built-in axis called `name`, or else that of the field.
fn axis(name: String) -> Axis {
    let built_in = [Axis::Step, Axis::Epoch, Axis::Time, Axis::Index];
    built_in.into_iter().find(|axis| axis.name() == name).unwrap_or(Axis::Field(name))
}

/// Returns the field that the optional `parameter` names.
fn field_name(request: &AnalysisRequest<'_>, parameter: &str) -> Result<Option<String>, ApiError> {
    let text = request.params.first(parameter);
    if text.is_empty() {
        return Ok(None);
    }
    match curves::field_name(text) {
        Some(name) => Ok(Some(name)),
        None => Err(invalid(parameter, "expected the name of a numeric field, such as loss")),
    }
}
