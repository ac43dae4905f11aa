//! The curves endpoint.

use axum::extract::{Request, State};
use skald_analysis::curves::{self, Axis, MAX_RUNS};
use skald_http::error::{ApiError, HandlerResult};

use super::{AnalysisRequest, invalid, respond};
use crate::handlers::query::QueryState;

/// `GET` and `POST /api/v1/curves`
pub(crate) async fn curves(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let request = AnalysisRequest::parse(state, request).await?;
    let count = request.params.all("query").count();
    if count > MAX_RUNS {
        return Err(invalid("query", format!("expected at most {MAX_RUNS} queries, got {count}")));
    }
    let mut runs = vec![request.selection().await?];
    for text in request.params.all("query").skip(1) {
        runs.push(request.parse_selection("query", text, request.time_range()?).await?);
    }
    let field = field_name(&request, "field")?;
    let axis = field_name(&request, "x")?.map_or(Axis::Step, |name| {
        let mut built_in = [Axis::Step, Axis::Epoch, Axis::Time, Axis::Index].into_iter();
        built_in.find(|axis| axis.name() == name).unwrap_or(Axis::Field(name))
    });
    let report = curves::report(&request.analyzer, &runs, field.as_deref(), axis);
    respond(&request.run("curves", &runs[0], report).await?)
}

/// Returns the field that the optional `parameter` names.
fn field_name(request: &AnalysisRequest, parameter: &str) -> Result<Option<String>, ApiError> {
    let text = request.params.first(parameter);
    let error = || invalid(parameter, "expected the name of a numeric field, such as loss");
    (!text.is_empty()).then(|| curves::field_name(text).ok_or_else(error)).transpose()
}
