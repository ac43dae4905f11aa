//! HTTP errors in Loki's format: a status code and a plain-text message.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};
use skald_ingestion_rules::credentials;
use skald_model::{Error, Kind};

/// The result of a handler.
pub type HandlerResult = Result<Response, ApiError>;

/// Response extension that tells the audit log that a request was refused, and why. A 401 or 403 counts as a refusal
/// even without this extension.
#[derive(Clone)]
pub struct RefusalReason(pub String);

/// Response extension with the message of an [`ApiError`]. It remains if a protocol replaces the body.
#[derive(Clone)]
pub struct ErrorMessage(pub Arc<str>);

/// An error response. The body is the bare message, as written by Go's `http.Error`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    /// The status code.
    pub status: StatusCode,
    /// The error message. Matches Loki's where Loki has the same error.
    pub message: String,
    /// How long the client should back off before retrying. Sent as `Retry-After`.
    pub retry_after: Option<Duration>,
}

impl ApiError {
    /// Creates an error with the given status code.
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into(), retry_after: None }
    }

    /// Creates the 404 error for an unknown path.
    pub fn not_found() -> Self {
        Self::new(StatusCode::NOT_FOUND, "404 page not found")
    }

    /// Creates a 400 Bad Request error.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }
}

/// Returns the 400 response for a bad value of the parameter `name`.
pub fn invalid(name: &str, reason: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("invalid parameter '{name:.100}': {reason}"))
}

/// Maps an error kind to its HTTP status code. This is the only such mapping.
pub fn http_status(kind: Kind) -> StatusCode {
    match kind {
        Kind::InvalidArgument => StatusCode::BAD_REQUEST,
        Kind::Unauthenticated => StatusCode::UNAUTHORIZED,
        Kind::NotFound => StatusCode::NOT_FOUND,
        Kind::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        Kind::Unprocessable => StatusCode::UNPROCESSABLE_ENTITY,
        Kind::Blocked(status) => StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_REQUEST),
        Kind::LimitExceeded => StatusCode::TOO_MANY_REQUESTS,
        // 499 is nginx's "client closed request". The `http` crate has no constant for it.
        Kind::Cancelled => StatusCode::from_u16(499).unwrap_or(StatusCode::BAD_REQUEST),
        Kind::Unavailable | Kind::SnapshotTooOld | Kind::StaleStamp(_) => StatusCode::SERVICE_UNAVAILABLE,
        Kind::Timeout => StatusCode::GATEWAY_TIMEOUT,
        Kind::Internal => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        Self { status: http_status(error.kind), message: error.message, retry_after: error.retry_after }
    }
}

impl IntoResponse for ApiError {
    fn into_response(mut self) -> Response {
        // A message may quote labels or lines, and clients log it.
        self.message = credentials::mask(&self.message);

        let mut response = Response::new(Body::empty());
        *response.status_mut() = self.status;
        response.extensions_mut().insert(ErrorMessage(self.message.as_str().into()));
        if matches!(self.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            response.extensions_mut().insert(RefusalReason(self.message.clone()));
        }

        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        let is_retryable =
            matches!(self.status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE);
        if is_retryable || self.retry_after.is_some() {
            headers.insert(header::RETRY_AFTER, retry_after_header(self.retry_after));
        }

        let mut body = self.message;
        if !body.ends_with('\n') {
            body.push('\n');
        }
        *response.body_mut() = Body::from(body);
        response
    }
}

/// Formats `delay` as whole seconds, rounded up. The minimum is 1, because 0 makes clients retry immediately.
fn retry_after_header(delay: Option<Duration>) -> HeaderValue {
    let seconds = delay.unwrap_or_default().as_millis().div_ceil(1000).max(1);
    HeaderValue::from_str(&seconds.to_string()).unwrap_or(HeaderValue::from_static("1"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_up_retry_after() {
        assert_eq!(retry_after_header(None), "1");
        assert_eq!(retry_after_header(Some(Duration::ZERO)), "1");
        assert_eq!(retry_after_header(Some(Duration::from_millis(1001))), "2");
    }

    #[test]
    fn responds_with_plain_text_and_retry_after() {
        let response = ApiError::from(Error::limit("slow down", Duration::from_secs(3))).into_response();
        assert_eq!(response.status(), 429);
        assert_eq!(response.headers()["content-type"], "text/plain; charset=utf-8");
        assert_eq!(response.headers()["x-content-type-options"], "nosniff");
        assert_eq!(response.headers()["retry-after"], "3");
        let response = ApiError::bad_request("no").into_response();
        assert!(!response.headers().contains_key("retry-after"));
    }
}
