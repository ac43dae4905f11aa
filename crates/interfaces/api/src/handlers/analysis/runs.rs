//! The runs endpoints.

use skald_analysis::Selection;
use skald_http::error::{ApiError, HandlerResult, invalid};
use skald_model::label_text::is_sanitized_name;
use skald_runs::{self as runs, GroupBy};

use super::AnalysisRequest;
use crate::handlers::query::QueryState;
use crate::request::context::RequestContext;

const DEFAULT_LIMIT: usize = 1000;
const MAX_LIMIT: usize = 10_000;
const MAX_KEY_BYTES: usize = 128;

/// `GET` and `POST /api/v1/runs`
pub(crate) async fn list(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = AnalysisRequest::new(&state, &request)?;
    let selection = request.selection().await?;
    let by = key(&request)?;
    let limit = request.count("limit", DEFAULT_LIMIT, 1..=MAX_LIMIT)?;

    let list = question(&request, &selection, by).list(limit).await?;
    request.responder().json(list).await
}

/// `GET` and `POST /api/v1/runs/summary`
pub(crate) async fn summary(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = AnalysisRequest::new(&state, &request)?;
    let selection = request.selection().await?;
    let by = key(&request)?;
    let group_by = match request.params.first("group_by") {
        "node" => GroupBy::Node,
        "owner" => GroupBy::Owner,
        "category" => GroupBy::Category,
        other => return Err(invalid("group_by", format!("expected node, owner or category, got {other:?}"))),
    };

    let question = question(&request, &selection, by);
    let summary = question.summarize(group_by).await?;
    request.responder().json(summary).await
}

/// `GET` and `POST /api/v1/runs/diagnosis`
pub(crate) async fn diagnosis(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = AnalysisRequest::new(&state, &request)?;
    let selection = request.selection().await?;
    let by = key(&request)?;
    let id = request.params.first("run");

    let question = question(&request, &selection, by);
    let reason = match question.diagnose(id).await? {
        Some(report) => return request.responder().json(report).await,
        None if id.is_empty() => "it is empty, and the newest selected line belongs to no run".to_owned(),
        None => format!(
            "there is no run {id:?} in this time range; `skald runs` lists the runs, and with `--query service:NAME` those of one service"
        ),
    };
    // Clients show only the message of an error.
    Err(invalid("run", [vec![reason], request.losses()?.warnings()].concat().join("; ")))
}

fn question<'a>(
    request: &'a AnalysisRequest<'_>,
    selection: &'a Selection,
    by: Option<&'a str>,
) -> runs::Request<'a> {
    runs::Request {
        analyzer: &request.analyzer,
        limits: &*request.shared.limits,
        selection,
        by,
        now: request.now,
    }
}

/// Returns the parameter `by`.
fn key(request: &RequestContext) -> Result<Option<&str>, ApiError> {
    let by = request.params.first("by");
    if by.is_empty() {
        return Ok(None);
    }
    if by.len() > MAX_KEY_BYTES || !is_sanitized_name(by) {
        return Err(invalid("by", format!("expected the name of a label or field, got {by:?}")));
    }
    Ok(Some(by))
}
