//! Reads form bodies under a memory budget.

use std::sync::Arc;

use axum::extract::Request;
use http::request::Parts;
use http::{Method, header};
use skald_http::media_type::media_type;
use skald_http::params::Params;
use skald_model::Error;

use crate::body::BodyLimit;
use crate::body::budget::{BodyBudget, BodyReservation};

/// Maximum size of a form body, as in Go.
const FORM_LIMIT: BodyLimit = BodyLimit { bytes: 10 << 20, setting: "for form size (fixed at 10 MiB)" };

/// The memory budget for form bodies, passed to handlers as a request extension.
#[derive(Clone, Debug)]
pub(crate) struct FormBudget(pub(crate) Arc<BodyBudget>);

/// The parameters of a request, and the memory of its form.
#[derive(Debug)]
pub(crate) struct Form {
    params: Params,
    _reservation: Option<BodyReservation>,
}

impl std::ops::Deref for Form {
    type Target = Params;

    fn deref(&self) -> &Params {
        &self.params
    }
}

impl Form {
    /// Parses the form body, if there is one, and the query string.
    ///
    /// # Errors
    /// Fails on malformed escapes (with Go's messages), too many parameters, or a form that exceeds the size
    /// limit or the memory budget.
    pub(crate) async fn from_request(request: Request) -> Result<(Parts, Self), Error> {
        let (parts, body) = request.into_parts();

        let has_form = matches!(parts.method, Method::POST | Method::PUT | Method::PATCH)
            && parts.headers.contains_key(header::CONTENT_TYPE)
            && media_type(&parts.headers)? == "application/x-www-form-urlencoded";
        let params = if has_form {
            let budget = parts
                .extensions
                .get::<FormBudget>()
                .ok_or_else(|| Error::internal("missing form budget request extension"))?;
            let mut reservation = budget.0.empty_reservation();
            let form = reservation.read_body(&parts.headers, body, FORM_LIMIT).await?;
            // Reserve memory for both the raw form and the parsed pairs.
            reservation.grow_to(2 * form.len()).await?;
            let uri = parts.uri.clone();
            let params = reservation.run_cpu_bound(move || Params::parse(&form, &uri)).await??;
            Self { params, _reservation: Some(reservation) }
        } else {
            Self { params: Params::from_uri(&parts.uri)?, _reservation: None }
        };
        skald_auth::audit::note_params(&parts.extensions, &params);
        Ok((parts, params))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body;

    async fn read(
        method: &str,
        uri: &str,
        content_type: Option<&str>,
        body: &'static str,
    ) -> Result<Form, String> {
        let mut request = Request::builder().method(method).uri(uri);
        if let Some(content_type) = content_type {
            request = request.header("content-type", content_type);
        }
        let budget = FormBudget(crate::body::budget::tests::budget(1 << 20));
        let request = request.extension(budget).body(Body::from(body)).unwrap();
        Form::from_request(request).await.map(|(_, p)| p).map_err(|e| e.message)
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
