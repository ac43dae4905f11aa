//! `/api/v1/searches`: the saved searches of a tenant.

use std::sync::Arc;

use axum::response::IntoResponse as _;
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use skald_http::error::{ApiError, HandlerResult};
use skald_http::response::with_content_type;
use skald_model::rfc3339;
use skald_rpc::SavedSearches;
use skald_rpc::searches::SavedSearch;
use url::form_urlencoded;

use crate::request::context::RequestContext;
use crate::request::precondition::precondition;

/// The body of a `PUT`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Body {
    view: String,
}

/// `GET /api/v1/searches`
pub(crate) async fn list(searches: Arc<dyn SavedSearches>, request: RequestContext) -> HandlerResult {
    let searches = searches.list(&request.tenant()?, &request.policy).await?;
    let body = json!({ "searches": Vec::from_iter(searches.iter().map(describe)) });
    Ok(with_content_type(body.to_string(), "application/json"))
}

/// Also returns the parts of the view that matter outside the web UI.
fn describe(search: &SavedSearch) -> Value {
    // The searches that version 0.3 has saved end with a parameter that is no part of the view.
    let view = search.view.trim_end_matches("&syntax=2");
    let parameter = |name: &str, default: &'static str| {
        let mut parameters = form_urlencoded::parse(view.as_bytes());
        parameters.find(|(found, _)| found == name).map_or(default.into(), |(_, value)| value)
    };
    json!({
        "name": search.name,
        "query": parameter("query", ""),
        "from": parameter("from", "now-1h"),
        "to": parameter("to", "now"),
        "view": view,
        "author": search.author,
        "saved_at": rfc3339::format_seconds(search.saved_at),
        "version": search.version(),
    })
}

/// `PUT /api/v1/searches?name=…`
pub(crate) async fn save(searches: Arc<dyn SavedSearches>, request: RequestContext) -> HandlerResult {
    let name = audited_name(&request);
    let Body { view } = serde_json::from_str(&request.document).map_err(|error| {
        ApiError::bad_request(format!(r#"invalid body: expected {{"view": "query=…"}}: {error}"#))
    })?;
    let search = SavedSearch {
        name: name.to_owned(),
        view,
        author: request.account_name().to_owned(),
        saved_at: request.now,
    };

    let expected = precondition(&request.parts.headers)?;
    let version = searches.save(&request.tenant()?, &request.policy, search, &expected).await?;
    Ok(with_content_type(json!({ "version": version }).to_string(), "application/json"))
}

/// `DELETE /api/v1/searches?name=…`
pub(crate) async fn delete(searches: Arc<dyn SavedSearches>, request: RequestContext) -> HandlerResult {
    let name = audited_name(&request);
    let expected = precondition(&request.parts.headers)?;
    searches.delete(&request.tenant()?, &request.policy, name, &expected).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

fn audited_name(request: &RequestContext) -> &str {
    let name = request.params.first("name").trim();
    skald_auth::audit::note(&request.parts.extensions, "saved_search", name);
    name
}
