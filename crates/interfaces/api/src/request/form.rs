//! Reads the parameters and the body of a request under a memory budget.

use std::sync::Arc;

use axum::body::Body;
use http::request::Parts;
use http::{Method, header};
use skald_auth::{Access, Route};
use skald_formats::budget::SizeLimit;
use skald_http::media_type::media_type;
use skald_http::params::Params;
use skald_model::Result;

use crate::body::budget::{BodyBudget, BodyReservation};

/// The route whose body is a message of the Model Context Protocol.
pub(crate) const MCP_PATH: &str = "/mcp";

/// Maximum size of a form body, as in Go.
const FORM_LIMIT: SizeLimit = SizeLimit::fixed(10 << 20);
const RULE_GROUP_LIMIT: SizeLimit = SizeLimit::fixed(10 << 20);
const MCP_MESSAGE_LIMIT: SizeLimit = SizeLimit::fixed(64 << 10);

/// What the client has sent, apart from the entries of a push.
pub(super) struct Input {
    pub(super) params: Params,
    /// A rule group, a saved search or an MCP message, or empty.
    pub(super) document: String,
    /// Reserves the memory of `params` and `document`, if they were read from the body.
    pub(super) reservation: Option<BodyReservation>,
}

impl Input {
    /// Takes `body` if it is a form or a document. Tools such as `curl` declare any body as a form, so the content
    /// type is not enough: the `route` tells which kind of body to expect.
    ///
    /// An audited request is admitted only afterwards, so that a client that stalls holds no capacity of the audit log.
    ///
    /// # Errors
    /// Fails if the parameters are malformed, or if the body exceeds its size limit or the `budget`.
    pub(super) async fn read(
        route: &Route,
        parts: &Parts,
        body: &mut Body,
        budget: &Arc<BodyBudget>,
    ) -> Result<Self> {
        let has_body = matches!(parts.method, Method::POST | Method::PUT | Method::PATCH);
        match route.access {
            Access::Rules if has_body => Self::read_document(parts, body, RULE_GROUP_LIMIT, budget).await,
            Access::Read if route.path == MCP_PATH => {
                Self::read_document(parts, body, MCP_MESSAGE_LIMIT, budget).await
            }
            Access::Read | Access::Delete | Access::Admin | Access::Operate
                if has_body && is_form(parts)? =>
            {
                Self::read_form(parts, body, budget).await
            }
            _ => {
                Ok(Self { params: Params::from_uri(&parts.uri)?, document: String::new(), reservation: None })
            }
        }
    }

    async fn read_form(parts: &Parts, body: &mut Body, budget: &Arc<BodyBudget>) -> Result<Self> {
        let mut reservation = budget.empty_reservation();
        let form = reservation.read_body(&parts.headers, std::mem::take(body), FORM_LIMIT).await?;
        // Reserve memory for both the raw form and the parsed pairs.
        reservation.grow_to(2 * form.len()).await?;

        let uri = parts.uri.clone();
        let params = reservation.run_cpu_bound(move || Params::parse(&form, &uri)).await??;
        Ok(Self { params, document: String::new(), reservation: Some(reservation) })
    }

    async fn read_document(
        parts: &Parts,
        body: &mut Body,
        limit: SizeLimit,
        budget: &Arc<BodyBudget>,
    ) -> Result<Self> {
        let mut reservation = budget.empty_reservation();
        let text = reservation.read_body(&parts.headers, std::mem::take(body), limit).await?;
        // Reserve memory for both the text and its parsed form.
        reservation.grow_to(3 * text.len()).await?;

        let document = String::from_utf8_lossy(&text).into_owned();
        Ok(Self { params: Params::from_uri(&parts.uri)?, document, reservation: Some(reservation) })
    }
}

fn is_form(parts: &Parts) -> Result<bool> {
    Ok(parts.headers.contains_key(header::CONTENT_TYPE)
        && media_type(&parts.headers)? == "application/x-www-form-urlencoded")
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(
        method: &str,
        uri: &str,
        content_type: Option<&str>,
        body: &'static str,
    ) -> std::result::Result<Params, String> {
        let mut request = http::Request::builder().method(method).uri(uri);
        if let Some(content_type) = content_type {
            request = request.header("content-type", content_type);
        }
        let budget = crate::body::budget::tests::budget(1 << 20);
        let (parts, mut body) = request.body(Body::from(body)).unwrap().into_parts();
        let methods = axum::routing::MethodFilter::POST;
        let route = Route::new(Access::Read, methods, "/");
        Input::read(&route, &parts, &mut body, &budget).await.map(|input| input.params).map_err(|e| e.message)
    }

    const FORM: Option<&str> = Some("application/x-www-form-urlencoded; charset=utf-8");

    #[tokio::test]
    async fn form_takes_precedence_over_url() {
        let p = read("POST", "/?limit=3&a=%7Bx%3D%22y%22%7D&b", FORM, "limit=1&query=a+b%2B").await.unwrap();
        assert_eq!(p.first("limit"), "1");
        assert_eq!(p.all("limit").collect::<Vec<_>>(), ["1", "3"]);
        assert_eq!(
            (p.first("query"), p.first("a"), p.first("b"), p.first("c")),
            ("a b+", "{x=\"y\"}", "", "")
        );
    }

    #[tokio::test]
    async fn ignores_non_form_bodies() {
        for (method, content_type) in [("GET", FORM), ("POST", None), ("POST", Some("application/json"))] {
            assert_eq!(read(method, "/?limit=3", content_type, "limit=1").await.unwrap().first("limit"), "3");
        }
    }

    #[tokio::test]
    async fn rejects_malformed_escapes() {
        assert_eq!(read("GET", "/?a=%zz", None, "").await.unwrap_err(), "invalid URL escape \"%zz\"");
        assert_eq!(read("GET", "/?a=%2", None, "").await.unwrap_err(), "invalid URL escape \"%2\"");
        assert_eq!(read("GET", "/?a;b", None, "").await.unwrap_err(), "invalid semicolon separator in query");
        assert!(read("POST", "/", Some("a/b/c"), "").await.unwrap_err().starts_with("mime: "));
    }
}
