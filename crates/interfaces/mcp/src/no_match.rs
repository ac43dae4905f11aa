//! Explains an empty result, which is more often a mistake in the query or the time range than an answer.

use serde::Deserialize;
use skald_logql::syntax::quote;
use skald_model::empty_result::{Explanation, Reason};

use crate::api::{Api, Form};
use crate::response::{Response, Share};
use crate::selection::Selection;

#[derive(Deserialize)]
struct RejectionList {
    rejections: Vec<Rejection>,
}

#[derive(Deserialize)]
struct Rejection {
    example: String,
}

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
    report_reasons(api, selection, &mut response).await;
    response
}

async fn report_rejections(api: &Api<'_>, response: &mut Response) {
    // A process without a distributor has no such list.
    let Ok(RejectionList { rejections }) = api.json("/api/v1/rejections", Form::default()).await else {
        return;
    };
    if !rejections.is_empty() {
        response.note("The server has rejected pushes in the last hour:");
        let examples: Vec<_> = rejections.iter().map(|rejection| quote(&rejection.example)).collect();
        response.rows(&examples, Share::Quarter);
    }
}

/// Reports the server's reasons: the terms that match nothing, and the searches and times that have lines.
async fn report_reasons(api: &Api<'_>, selection: &Selection, response: &mut Response) {
    let form = Form::default()
        .with("text", &selection.text)
        .with_time("start", selection.range.start)
        .with_time("end", selection.range.end);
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
    let Reason { message, search, time, .. } = reason;
    match (search, time) {
        (_, Some(time)) => format!("{message} The nearest is at {time}."),
        (Some(search), None) if !search.is_empty() => format!("{message} Try the query {}", quote(&search)),
        _ => message,
    }
}
