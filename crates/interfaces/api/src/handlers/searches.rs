//! `/api/v1/searches`: the saved searches of a tenant.

use std::sync::Arc;

use axum::response::IntoResponse as _;
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use skald_analysis::search::with_substrings;
use skald_http::error::{ApiError, HandlerResult};
use skald_http::response::with_content_type;
use skald_model::{Error, rfc3339};
use skald_rpc::SavedSearches;
use skald_rpc::searches::SavedSearch;
use url::form_urlencoded;

use crate::request::context::RequestContext;
use crate::request::precondition::precondition;

/// Ends the stored views in which a bare number is a whole token. Version 0.2 ignores it.
const SYNTAX_MARK: &str = "&syntax=2";

/// The body of a `PUT`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Body {
    view: String,
}

/// `GET /api/v1/searches`
pub(crate) async fn list(searches: Arc<dyn SavedSearches>, request: RequestContext) -> HandlerResult {
    let searches = searches.list(&request.tenant()?, &request.policy).await?;
    let described = skald_runtime::blocking(move || {
        Vec::from_iter(searches.into_iter().map(upgrade).map(|search| describe(&search)))
    });
    let body = json!({ "searches": described.await.map_err(|error| Error::internal(error.to_string()))? });
    Ok(with_content_type(body.to_string(), "application/json"))
}

/// Returns the search in the present syntax, with the meaning that it had when it was saved.
fn upgrade(search: SavedSearch) -> SavedSearch {
    let view = match search.view.strip_suffix(SYNTAX_MARK) {
        Some(view) => view.to_owned(),
        None => Vec::from_iter(
            search.view.split('&').map(|pair| upgrade_parameter(pair).unwrap_or_else(|| pair.to_owned())),
        )
        .join("&"),
    };
    SavedSearch { view, ..search }
}

fn upgrade_parameter(pair: &str) -> Option<String> {
    let (name, search) = form_urlencoded::parse(pair.as_bytes()).find(|(name, _)| name == "query")?;
    Some(
        form_urlencoded::Serializer::new(String::new())
            .append_pair(&name, &with_substrings(&search)?)
            .finish(),
    )
}

/// Also returns the parts of the view that matter outside the web UI.
fn describe(search: &SavedSearch) -> Value {
    let parameter = |name: &str, default: &'static str| {
        let mut parameters = form_urlencoded::parse(search.view.as_bytes());
        parameters.find(|(found, _)| found == name).map_or(default.into(), |(_, value)| value)
    };
    json!({
        "name": search.name,
        "query": parameter("query", ""),
        "from": parameter("from", "now-1h"),
        "to": parameter("to", "now"),
        "view": search.view,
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
        view: view + SYNTAX_MARK,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_keeps_the_meaning_with_which_it_was_saved() {
        let upgraded =
            |view: &str| upgrade(SavedSearch { view: view.to_owned(), ..SavedSearch::default() }).view;
        assert_eq!(upgraded("query=job+4821&from=17"), "query=job+*4821*&from=17");
        assert_eq!(upgraded("query=job+4821&syntax=2"), "query=job+4821");
    }
}
