//! Lets the server translate a query argument that is not LogQL, and explain an empty result.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use http::StatusCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skald_http_client::Error;
use skald_logql::{Expr, MetricExpr};
use skald_model::TimeRange;
use skald_model::empty_result::{Explanation, Reason, ReasonKind};
use skald_model::health::RejectionList;

use crate::http::{Client, RetryMode};
use crate::session::Session;
use crate::time::format_millis;

/// A search or a LogQL query, which a shell may have split into words.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Words {
    /// Words to search for, or a LogQL query such as '{app="checkout"} |= "failed"' [default: all logs]
    #[arg(value_name = "QUERY")]
    words: Vec<String>,
}

impl Words {
    pub(crate) fn text(&self) -> String {
        self.words.join(" ")
    }
}

#[derive(Deserialize)]
struct Translation {
    query: String,
    alternative: Option<String>,
}

/// Returns the LogQL for `text`. LogQL needs no request.
pub(crate) async fn to_logql(session: &Session, text: &str, mode: RetryMode) -> Result<String> {
    translate(session, text, Vec::new(), mode).await
}

/// Like [`to_logql`], with more `parameters` for `/api/v1/search`.
pub(crate) async fn translate(
    session: &Session,
    text: &str,
    mut parameters: Vec<(&str, String)>,
    mode: RetryMode,
) -> Result<String> {
    if is_logql(text) {
        return Ok(text.to_owned());
    }

    warn_if_path(session, text);
    parameters.push(("text", text.to_owned()));
    let body = match session.client.get_with_retries("/api/v1/search", &parameters, mode).await {
        // Loki has no such endpoint, and will report the syntax error.
        Err(Error::Status { status: StatusCode::NOT_FOUND, .. }) => return Ok(text.to_owned()),
        result => result?,
    };

    let Translation { query, alternative } =
        serde_json::from_slice(&body).context("unexpected response from /api/v1/search")?;
    if let Some(alternative) = alternative {
        session.reporter.info(&format!("did you mean: {alternative}"));
    }
    Ok(query)
}

/// Returns the stream selector for `text`, which is one already or a search that names only labels.
pub(crate) async fn to_selector(session: &Session, text: &str) -> Result<String> {
    if text.is_empty() || text.trim_start().starts_with('{') {
        return Ok(text.to_owned());
    }

    warn_if_path(session, text);
    let parameters = [("text", text.to_owned()), ("for", "streams".to_owned())];
    let Translation { query, .. } = session.client.get_json("/api/v1/search", &parameters).await?;
    match skald_logql::parse(&query) {
        Ok(Expr::Log(log)) if log.stages.is_empty() => Ok(query),
        _ => bail!(
            "this command selects whole streams, so its search can only name labels, as in app:checkout; \
             `skald patterns` counts the lines and bytes of any search"
        ),
    }
}

/// `skald runs` and `skald view` read files, so people expect the same of other commands, and would take an empty result for an all-clear.
fn warn_if_path(session: &Session, text: &str) {
    if let Some(word) = [text].into_iter().chain(text.split(' ')).find(|word| is_meant_as_path(word)) {
        session.reporter.warn(&format!(
            "this command reads no files, and searches the server for the text {word}; to read that path, run `skald view {word}`"
        ));
    }
}

fn is_meant_as_path(word: &str) -> bool {
    let path = Path::new(word);
    let is_log_name = word.ends_with(".log") && !word.contains([':', '=', ' ']);
    // A word such as `data` often names a directory by chance.
    is_log_name || path.is_file() || (path.is_dir() && word.contains('/'))
}

/// Says that there are no `things` for `text` in `range`, and why. Every command reports an empty answer this way, because
/// it is more often a mistake in the search or the range than an all-clear.
pub(crate) async fn report_empty(session: &Session, things: &str, text: &str, range: TimeRange) {
    if session.reporter.is_quiet() {
        return;
    }

    let subject = if text.is_empty() { "all logs" } else { text };
    let end = format_millis(range.end, session.zone);
    let times = if range.is_empty() {
        format!("at {end}")
    } else {
        format!("from {} to {end}", format_millis(range.start, session.zone))
    };
    session.reporter.info(&format!("no {things} {times}; searched: {subject}"));

    let explanation = explain_empty_result(&session.client, text, range);
    for sentence in session.interrupt.run_until_cancelled(explanation).await.unwrap_or_default() {
        session.reporter.info(&sentence);
    }
}

/// Returns sentences that say why `text` finds nothing in `range`, as far as the server can tell.
async fn explain_empty_result(client: &Client, text: &str, range: TimeRange) -> Vec<String> {
    let parameters =
        [("text", text.to_owned()), ("start", range.start.to_string()), ("end", range.end.to_string())];
    let Explanation { reasons, is_complete } =
        get(client, "/api/v1/search/explanation", &parameters).await.unwrap_or_default();

    let is_dead_end = reasons
        .iter()
        .all(|reason| reason.kind == ReasonKind::Term && reason.search.as_deref().is_none_or(str::is_empty));
    let tip = match reasons[..] {
        _ if !is_complete => {
            Some("The server could not check every reason. Try fewer terms, or a longer --since.")
        }
        [] if text.is_empty() || is_logql(text) => {
            Some("There are lines in this range. For other times, use --since or --from.")
        }
        [] => Some(
            "The search matches some lines. A word is looked for only in their text; service:NAME selects a service.",
        ),
        _ => is_dead_end.then_some("`skald labels` and `skald labels NAME` show what is there."),
    };

    let mut sentences = Vec::new();
    let mut has_suggestion = false;
    for Reason { kind, message, search, time } in reasons {
        sentences.push(match (search, time) {
            (_, Some(time)) => {
                format!("{message} The nearest is at {time}; change the range with --since or --from.")
            }
            (Some(search), None) if !search.is_empty() && !has_suggestion => {
                has_suggestion = true;
                format!("{message} Try: {search}")
            }
            _ if kind == ReasonKind::NoLogs => {
                format!("{message} Check --addr and --tenant, or send some with `skald push`.")
            }
            _ => message,
        });
    }
    sentences.extend(tip.map(str::to_owned));

    if let Some(RejectionList { rejections, unknown_distributors }) =
        get(client, "/api/v1/rejections", &[]).await
    {
        if !rejections.is_empty() {
            sentences.push(
                "The server has rejected some pushes in the last hour. `skald status` lists them.".to_owned(),
            );
        }
        if unknown_distributors > 0 {
            sentences.push(
                "A distributor does not answer, and may have lost pushes. See `skald status`.".to_owned(),
            );
        }
    }
    sentences
}

async fn get<T: DeserializeOwned>(client: &Client, path: &str, parameters: &[(&str, String)]) -> Option<T> {
    serde_json::from_slice(&client.get_once(path, parameters).await.ok()?).ok()
}

/// Returns `true` if `text` is valid LogQL. A bare number is a search.
fn is_logql(text: &str) -> bool {
    skald_logql::parse(text).is_ok_and(|expr| !matches!(expr, Expr::Metric(MetricExpr::Literal(_))))
}
