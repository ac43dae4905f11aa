//! Lets the server translate a query argument that is not LogQL.

use anyhow::{Context as _, Result};
use http::{HeaderMap, StatusCode};
use serde::Deserialize;
use skald_http_client::Error;
use skald_logql::{Expr, MetricExpr};

use crate::http::RetryMode;
use crate::session::Session;

#[derive(Deserialize)]
struct Translation {
    query: String,
}

/// Returns the LogQL for `text`, and reports it if it differs. LogQL needs no request.
pub(crate) async fn to_logql(session: &Session, text: &str, mode: RetryMode) -> Result<String> {
    if is_logql(text) {
        return Ok(text.to_owned());
    }

    let parameters = [("text", text.to_owned())];
    let response =
        session.client.get_with_headers("/api/v1/search", &parameters, HeaderMap::new(), mode).await;
    let body = match response {
        // Loki has no such endpoint, and will report the syntax error.
        Err(Error::Status { status: StatusCode::NOT_FOUND, .. }) => return Ok(text.to_owned()),
        result => result?,
    };

    let Translation { query } =
        serde_json::from_slice(&body).context("unexpected response from /api/v1/search")?;
    session.reporter.info(&format!("LogQL: {query}"));
    Ok(query)
}

/// Returns `true` if `text` is meant as LogQL. A bare number is a search, and a malformed selector is not.
fn is_logql(text: &str) -> bool {
    match skald_logql::parse(text) {
        Ok(expr) => !matches!(expr, Expr::Metric(MetricExpr::Literal(_))),
        Err(_) => text.starts_with('{') && text.contains("=\""),
    }
}
