//! OTLP errors: `google.rpc.Status`, in the encoding of the request.

use axum::body::Body;
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use http::response::Parts;
use http::{HeaderValue, StatusCode, header};
use prost::Message as _;
use serde_json::json;
use skald_formats::otlp::Format;

use super::format::{DEFAULT_HTTP_PATH, HTTP_PATH, declared_format};
use super::grpc;
use super::status::Status;

/// Upper bound on the size of an error's text, in bytes.
const MAX_ERROR_BYTES: usize = 16 << 20;

/// Middleware that converts the plain-text errors of OTLP and gRPC requests to the form that their protocol
/// specifies. It wraps the entire router, so it also covers authentication and unknown routes.
pub(crate) async fn encode_errors(request: Request, next: Next) -> Response {
    let is_grpc = grpc::is_grpc(request.headers());
    if !is_grpc && !matches!(request.uri().path(), HTTP_PATH | DEFAULT_HTTP_PATH) {
        return next.run(request).await;
    }

    let format = declared_format(request.headers()).unwrap_or(Format::Protobuf);
    let response = next.run(request).await;
    if matches!(response.status(), StatusCode::OK | StatusCode::NO_CONTENT) {
        return response;
    }

    let (mut parts, body) = response.into_parts();
    // Exporters retry 503, but treat 500 as permanent.
    if parts.status == StatusCode::INTERNAL_SERVER_ERROR {
        parts.status = StatusCode::SERVICE_UNAVAILABLE;
        parts.headers.entry(header::RETRY_AFTER).or_insert(HeaderValue::from(1));
    }

    let text = axum::body::to_bytes(body, MAX_ERROR_BYTES).await.unwrap_or_default();
    let message = String::from_utf8_lossy(&text).trim_end().to_owned();
    let status = Status { code: grpc::status_code(parts.status), message, details: Vec::new() };
    if is_grpc {
        grpc::error_response(status, &parts.headers)
    } else {
        http_error_response(&status, format, parts)
    }
}

fn http_error_response(status: &Status, format: Format, mut parts: Parts) -> Response {
    let body = match format {
        Format::Protobuf => status.encode_to_vec(),
        Format::Json => json!({"code": status.code, "message": status.message}).to_string().into_bytes(),
    };
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(format.media_type()));
    (parts, Body::from(body)).into_response()
}
