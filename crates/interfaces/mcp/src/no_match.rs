//! Explains an empty result, which is more often a mistake in the query or the time range than an answer.
//!
//! The caller's text is either LogQL or a *search*: plain words that the server has translated to LogQL.

use std::sync::LazyLock;
use std::time::Duration;

use regex::Regex;
use serde::Deserialize;
use skald_logql::syntax::quote;
use skald_model::{Direction, TimeRange};

use crate::api::{Api, Form};
use crate::error::Result;
use crate::lines;
use crate::response::{Response, Share};
use crate::selection::{Selection, Start};

/// How long the search for an explanation may take. It can scan all stored logs.
const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONDITIONS: usize = 4;
const MAX_SUGGESTIONS: usize = 5;

/// `name=value` or `name="value"`, in a search or in LogQL.
static CONDITION: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"(\w+)\s*=\s*(?:"([^"\\]+)"|([^\s"`~,}]+))"#).expect("the expression is valid")
});

#[derive(Deserialize)]
struct Explanation {
    reasons: Vec<Reason>,
}

#[derive(Deserialize)]
struct Reason {
    message: String,
    search: Option<String>,
    time: Option<String>,
}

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

    if selection.has_label_stages() {
        response.note(
            "A filter on a field needs the right parser before it (| json or | logfmt). A query of words, such as \
             app=api level=error status>=500, finds fields in any format.",
        );
    }

    let hints = async {
        report_rejections(api, &mut response).await;
        suggest_labels(api, selection, &mut response).await?;
        explain_terms(api, selection, &mut response).await?;
        suggest_times(api, selection, &mut response).await
    };
    if !matches!(tokio::time::timeout(TIMEOUT, hints).await, Ok(Ok(()))) {
        response.note("Whether lines match at other times is unknown.");
    }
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

/// Reports which terms of a search match nothing, and the searches that would find lines.
async fn explain_terms(api: &Api<'_>, selection: &Selection, response: &mut Response) -> Result<()> {
    if selection.query == selection.text.trim() || selection.text.trim().is_empty() {
        return Ok(());
    }

    let form = Form::new(&selection.query, selection.range).with("text", &selection.text);
    let Explanation { reasons } = api.json("/api/v1/search/explanation", form).await?;
    let rows: Vec<_> = reasons
        .into_iter()
        .filter(|reason| reason.time.is_none())
        .map(|Reason { message, search, .. }| match search {
            Some(search) if !search.is_empty() => format!("{message} Try the query {}", quote(&search)),
            _ => message,
        })
        .collect();
    response.rows(&rows, Share::Most);
    Ok(())
}

/// Suggests similar labels for each `name=value` in the query whose name or value no stream has.
async fn suggest_labels(api: &Api<'_>, selection: &Selection, response: &mut Response) -> Result<()> {
    let conditions: Vec<_> = CONDITION.captures_iter(&selection.text).take(MAX_CONDITIONS).collect();
    if conditions.is_empty() {
        return Ok(());
    }
    let names = api.label_names("", selection.range).await?;
    if names.is_empty() {
        return Ok(());
    }

    let mut rows = Vec::new();
    for condition in conditions {
        let (_, [name, value]) = condition.extract();
        if !names.iter().any(|known| known == name) {
            let similar = closest(name, &names);
            rows.push(format!("{name} is not a stream label. If you meant one, the closest are {similar}"));
            continue;
        }

        let values = api.label_values(name, "", selection.range).await?;
        if !values.iter().any(|known| known == value) {
            rows.push(format!(
                "No stream in this range has {name}={}. Closest: {}",
                quote(value),
                closest(value, &values)
            ));
        }
    }
    response.rows(&rows, Share::Most);
    Ok(())
}

/// Reports the nearest matching lines after and before the time range.
async fn suggest_times(api: &Api<'_>, selection: &Selection, response: &mut Response) -> Result<()> {
    let later = TimeRange::new(selection.range.end, api.now);
    if let Some(entry) = api.first_entry(&selection.query, later, Direction::Forward).await? {
        response.note(format!(
            "The next matching line after this range is at {}.",
            lines::time(entry.timestamp.0)
        ));
    }
    if selection.start == Start::OldestLine {
        return Ok(());
    }

    let earlier = TimeRange::new(0, selection.range.start);
    match api.first_entry(&selection.query, earlier, Direction::Backward).await? {
        Some(entry) => {
            response.note(format!(
                "The last matching line before this range is at {}.",
                lines::time(entry.timestamp.0)
            ));
        }
        None => response.note("No earlier line matches either."),
    }
    Ok(())
}

/// Lists the `candidates` that are most similar to `wanted`. Those that contain it come first.
pub(crate) fn closest(wanted: &str, candidates: &[String]) -> String {
    /// Bounds the work for each candidate.
    const MAX_COMPARED_CHARS: usize = 100;

    let wanted: String = wanted.to_lowercase().chars().take(MAX_COMPARED_CHARS).collect();
    let mut ranked: Vec<_> = candidates.iter().collect();
    ranked.sort_by_cached_key(|candidate| {
        let candidate = candidate.to_lowercase();
        let distance = 1.0 - strsim::sorensen_dice(&wanted, &candidate);
        // Floats are not `Ord`, so the key has the distance in thousandths.
        let lacks_wanted = !candidate.contains(&wanted);
        (lacks_wanted, (distance * 1000.0) as u32)
    });

    let best: Vec<_> = ranked.into_iter().take(MAX_SUGGESTIONS).map(|candidate| quote(candidate)).collect();
    best.join(", ")
}
