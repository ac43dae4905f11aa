//! Explains an empty result, which is more often a mistake in the query or the time range than an answer.

use skald_logql::syntax::quote;
use skald_model::TimeRange;
use skald_model::empty_result::{Explanation, Reason, ReasonKind};
use skald_model::health::RejectionList;

use crate::api::{Api, Form};
use crate::response::{Response, Share};
use crate::selection::Selection;

/// Returns the response for a `selection` without lines.
pub(crate) async fn explain(api: &Api<'_>, selection: &Selection) -> Response {
    let mut response = selection.respond(api, "lines");
    response.note("0 lines match.");
    response.warnings(&selection.warnings);

    if selection.has_label_stages() {
        response.note(
            "A filter on a field needs the right parser before it (| json or | logfmt). A query of words, such as \
             app=api level=error status>=500, finds fields in any format.",
        );
    }

    report_rejections(api, &mut response).await;
    report_reasons(api, &selection.text, selection.range, &mut response).await;
    response
}

async fn report_rejections(api: &Api<'_>, response: &mut Response) {
    let list = api.json::<RejectionList>("/api/v1/rejections", Form::default()).await.ok();
    if list.as_ref().is_none_or(|list| list.unknown_distributors > 0) {
        response.note("Whether pushes were rejected is not fully known. The tool status says why.");
    }

    let Some(RejectionList { rejections, .. }) = list else { return };
    if !rejections.is_empty() {
        response.note("The server has rejected pushes in the last hour:");
        let examples: Vec<_> = rejections.iter().map(|rejection| quote(&rejection.to_string())).collect();
        response.rows(&examples, Share::Quarter);
    }
}

/// Reports the server's reasons: the terms that match nothing, and the searches and times that have lines.
pub(crate) async fn report_reasons(api: &Api<'_>, text: &str, range: TimeRange, response: &mut Response) {
    let form = Form::default().with("text", text).with_time("start", range.start).with_time("end", range.end);
    // The empty result is the answer, so a failure to explain it only makes the explanation incomplete.
    let Explanation { reasons, is_complete } =
        api.json("/api/v1/search/explanation", form).await.unwrap_or_default();

    let rows: Vec<_> = reasons.into_iter().map(describe).collect();
    response.rows(&rows, Share::Most);
    if !is_complete {
        response.note("The server could not check every reason. Lines may match at other times.");
    }
}

fn describe(reason: Reason) -> String {
    let Reason { kind, message, search, time } = reason;
    match (search, time) {
        (_, Some(time)) => format!("{message} The nearest is at {time}."),
        (Some(search), None) if !search.is_empty() => format!("{message} Try the query {}", quote(&search)),
        _ if kind == ReasonKind::NoLogs => {
            format!("{message} The address or the tenant of this MCP server may be wrong.")
        }
        _ => message,
    }
}
