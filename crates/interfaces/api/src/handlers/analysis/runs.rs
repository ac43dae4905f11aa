//! The runs endpoints.

use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse as _;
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

enum ListFormat {
    Json,
    Prometheus,
}

/// `GET` and `POST /api/v1/runs`
pub(crate) async fn list(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = AnalysisRequest::new(&state, &request)?;
    let selection = request.selection().await?;
    let limit = request.count("limit", DEFAULT_LIMIT, 1..=MAX_LIMIT)?;
    let format = match request.params.first("format") {
        "" | "json" => ListFormat::Json,
        "prometheus" => ListFormat::Prometheus,
        other => return Err(invalid("format", format!("expected json or prometheus, got {other:?}"))),
    };

    let list = question(&request, &selection)?.list(limit).await?;
    match format {
        ListFormat::Json => request.responder().json(list).await,
        ListFormat::Prometheus => {
            let headers = [(CONTENT_TYPE, "text/plain; version=0.0.4")];
            Ok((headers, runs::to_prometheus(&list)).into_response())
        }
    }
}

/// `GET` and `POST /api/v1/runs/summary`
pub(crate) async fn summary(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = AnalysisRequest::new(&state, &request)?;
    let selection = request.selection().await?;
    let group_by = match request.params.first("group_by") {
        "node" => GroupBy::Node,
        "owner" => GroupBy::Owner,
        "category" => GroupBy::Category,
        other => return Err(invalid("group_by", format!("expected node, owner or category, got {other:?}"))),
    };

    let summary = question(&request, &selection)?.summarize(group_by).await?;
    request.responder().json(summary).await
}

/// `GET` and `POST /api/v1/runs/diagnosis`
pub(crate) async fn diagnosis(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = AnalysisRequest::new(&state, &request)?;
    let selection = request.selection().await?;
    let id = request.params.first("run");

    let reason = match question(&request, &selection)?.diagnose(id).await? {
        Some(report) => return request.responder().json(report).await,
        None if id.is_empty() => "it is empty, and the newest selected line belongs to no run".to_owned(),
        None => format!(
            "there is no run {id:?} in this time range; `skald runs` lists the runs, and with `--query service:NAME` those of one service"
        ),
    };
    // Clients show only the message of an error.
    Err(invalid("run", [vec![reason], request.losses()?.warnings()].concat().join("; ")))
}

/// Returns the question about the runs in `selection`, which the parameter `by` may group.
fn question<'a>(
    request: &'a AnalysisRequest<'_>,
    selection: &'a Selection,
) -> Result<runs::Request<'a>, ApiError> {
    let by = request.params.first("by");
    if by.len() > MAX_KEY_BYTES || !(by.is_empty() || is_sanitized_name(by)) {
        return Err(invalid("by", format!("expected the name of a label or field, got {by:?}")));
    }

    Ok(runs::Request {
        analyzer: &request.analyzer,
        limits: &*request.shared.limits,
        selection,
        by: (!by.is_empty()).then_some(by),
        now: request.now,
    })
}
