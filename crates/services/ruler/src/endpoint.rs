//! What the HTTP clients of Alertmanagers and of remote write endpoints have in common.

use anyhow::anyhow;
use bytes::Bytes;
use http::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue};
use http::{Method, StatusCode};
use skald_http_client::{Authorization, Error, HttpClient, Request, RetryPolicy};
use skald_secret::SecretUrl;
use url::Url;

/// The header that names the tenant.
pub(crate) const ORG_ID: HeaderName = HeaderName::from_static("x-scope-orgid");

/// Returns the value of the [`ORG_ID`] header.
pub(crate) fn org_id(tenant: &str) -> anyhow::Result<HeaderValue> {
    HeaderValue::from_str(tenant).map_err(|cause| anyhow!("tenant {tenant}: {cause}"))
}

/// Posts `body` once. If the server refuses the token of `authorization`, the next request gets a new one.
pub(crate) async fn post(
    http: &HttpClient,
    authorization: Option<&Authorization>,
    url: &Url,
    body: Bytes,
) -> Result<(), Error> {
    let mut headers = HeaderMap::new();
    if let Some(authorization) = authorization {
        headers.insert(AUTHORIZATION, authorization.header().await.map_err(|e| request_error(url, &e))?);
    }

    let request = Request { method: Method::POST, url: url.clone(), headers, body };
    let Err(error) = http.fetch(&request, &RetryPolicy::NO_RETRY, |_, _| {}).await else { return Ok(()) };
    if error.status() == Some(StatusCode::UNAUTHORIZED)
        && let Some(authorization) = authorization
    {
        authorization.invalidate_token().await;
    }
    Err(error)
}

/// Returns the error for a request to `url` that could not be built.
pub(crate) fn request_error(url: &Url, error: &impl ToString) -> Error {
    Error::InvalidResponse { path: SecretUrl::new(url.path()).to_string(), reason: error.to_string() }
}
