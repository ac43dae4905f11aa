//! OTLP responses: `ExportLogsServiceResponse` and `google.rpc.Status`, in the encoding of the request.

use std::fmt;

use axum::body::Body;
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use http::{HeaderValue, StatusCode, header};
use prost::Message as _;
use serde_json::json;

use super::format::{Format, HTTP_PATH};
use super::grpc;
use super::status::Status;

/// Upper bound on the size of an error's text, in bytes.
const MAX_ERROR_BYTES: usize = 16 << 20;

/// `ExportLogsPartialSuccess`: what was not stored of an accepted request.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct PartialSuccess {
    #[prost(uint64, tag = "1")]
    pub(super) rejected_log_records: u64,
    /// The reason for the first rejection or, without one, the first warning.
    #[prost(string, tag = "2")]
    pub(super) error_message: String,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

impl PartialSuccess {
    /// Counts `records` as rejected.
    pub(super) fn reject(&mut self, records: u64, reason: fmt::Arguments<'_>) {
        if self.rejected_log_records == 0 && records > 0 {
            self.error_message = reason.to_string();
        }
        self.rejected_log_records += records;
    }

    /// Notes that a part of a record was lost.
    pub(super) fn warn(&mut self, warning: fmt::Arguments<'_>) {
        if self.error_message.is_empty() {
            self.error_message = warning.to_string();
        }
    }

    /// Encodes an `ExportLogsServiceResponse`, which is empty if everything was stored.
    pub(super) fn into_export_response(self, format: Format) -> Vec<u8> {
        let partial_success = Some(self).filter(|partial| *partial != Self::default());
        match (format, partial_success) {
            (Format::Protobuf, partial_success) => ExportResponse { partial_success }.encode_to_vec(),
            (Format::Json, None) => b"{}".to_vec(),
            (Format::Json, Some(Self { rejected_log_records, error_message })) => {
                // Protobuf's JSON mapping writes 64-bit integers as strings.
                let rejected = rejected_log_records.to_string();
                let partial = json!({"rejectedLogRecords": rejected, "errorMessage": error_message});
                json!({"partialSuccess": partial}).to_string().into_bytes()
            }
        }
    }
}

/// Middleware that converts the plain-text errors of OTLP and gRPC requests to the form that their protocol
/// specifies. It wraps the entire router, so it also covers authentication and unknown routes.
pub(crate) async fn encode_errors(request: Request, next: Next) -> Response {
    let is_grpc = grpc::is_grpc(request.headers());
    if !is_grpc && request.uri().path() != HTTP_PATH {
        return next.run(request).await;
    }
    let format = Format::from_headers(request.headers()).unwrap_or(Format::Protobuf);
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
        return grpc::error_response(status, &parts.headers);
    }
    let body = match format {
        Format::Protobuf => status.encode_to_vec(),
        Format::Json => json!({"code": status.code, "message": status.message}).to_string().into_bytes(),
    };
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(format.media_type()));
    (parts, Body::from(body)).into_response()
}
