//! The framing of a unary gRPC call, as specified in gRPC's `PROTOCOL-HTTP2.md`.
//!
//! OTLP/gRPC is an ordinary route of the HTTP API. It thereby shares authentication, memory budgets and
//! slow-client eviction with all other pushes, and has nothing in common with the internal gRPC services.

use std::convert::Infallible;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use prost::Message as _;
use skald_formats::compression::Compression;
use skald_http::error::ApiError;
use skald_model::Error;

use super::status::{Any, Status};
use crate::headers::header_text;

const MEDIA_TYPE: &str = "application/grpc";
const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const RESPONSE_HEADERS: [(&str, &str); 2] =
    [("content-type", MEDIA_TYPE), ("grpc-accept-encoding", "identity,gzip,deflate,zstd")];

/// A message is preceded by a compression flag and its length as a big-endian `u32`.
const PREFIX_BYTES: usize = 5;
const UNCOMPRESSED: u8 = 0;
const COMPRESSED: u8 = 1;

// Status codes.
const OK: i32 = 0;
const INVALID_ARGUMENT: i32 = 3;
const PERMISSION_DENIED: i32 = 7;
const RESOURCE_EXHAUSTED: i32 = 8;
const FAILED_PRECONDITION: i32 = 9;
const UNIMPLEMENTED: i32 = 12;
const UNAVAILABLE: i32 = 14;
const UNAUTHENTICATED: i32 = 16;

/// Error messages are cut at this size, because clients accept only 8 KiB of trailers by default.
const MAX_MESSAGE_BYTES: usize = 1 << 10;

/// The bytes that are percent-encoded in `grpc-message`, in addition to those outside ASCII.
const MESSAGE_ESCAPES: &AsciiSet = &CONTROLS.add(b'%');

/// `google.rpc.RetryInfo`
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    retry_delay: Option<Duration>,
}

/// `google.protobuf.Duration`, in whole seconds.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct Duration {
    #[prost(int64, tag = "1")]
    seconds: i64,
}

/// A message without its prefix.
pub(super) struct Unframed {
    pub(super) body: Bytes,
    pub(super) compression: Option<Compression>,
}

/// Returns `true` if the headers are those of a gRPC call with protobuf messages.
pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
    matches!(content_type.strip_prefix(MEDIA_TYPE.as_bytes()), Some(b"" | b"+proto" | [b';', ..]))
}

/// Returns the message in the body of a call, and its compression.
///
/// # Errors
/// 415 if the request is not gRPC, 400 unless the body is exactly one message, and 501 if the compression is
/// not supported.
pub(super) fn unframe(headers: &HeaderMap, body: &Bytes) -> Result<Unframed, ApiError> {
    if !is_grpc(headers) {
        return Err(ApiError::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "expected content type application/grpc",
        ));
    }

    let compression = match compression_flag(body) {
        Some(UNCOMPRESSED) => None,
        Some(COMPRESSED) => Some(declared_compression(headers)?),
        _ => return Err(Error::invalid("request body is not exactly one gRPC message").into()),
    };
    Ok(Unframed { body: body.slice(PREFIX_BYTES..), compression })
}

/// Returns the flag in the prefix of `body`, unless the length there is wrong.
fn compression_flag(body: &[u8]) -> Option<u8> {
    let ([flag, len @ ..], message) = body.split_first_chunk::<PREFIX_BYTES>()?;
    (u32::from_be_bytes(*len) as usize == message.len()).then_some(*flag)
}

fn declared_compression(headers: &HeaderMap) -> Result<Compression, ApiError> {
    match headers.get("grpc-encoding").map_or(&b""[..], HeaderValue::as_bytes) {
        b"gzip" => Ok(Compression::Gzip),
        b"deflate" => Ok(Compression::Zlib),
        b"zstd" => Ok(Compression::Zstd),
        other => {
            let other = String::from_utf8_lossy(other);
            let message = format!("grpc-encoding {other:?} is not supported, expected gzip, deflate or zstd");
            Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, message))
        }
    }
}

/// Returns a response with one uncompressed `message` and the status `OK`.
pub(super) fn response(message: &[u8]) -> Response {
    let frame = [&[UNCOMPRESSED][..], &(message.len() as u32).to_be_bytes(), message].concat();
    let trailers = HeaderMap::from_iter([(STATUS, HeaderValue::from(OK))]);
    let trailers = std::future::ready(Some(Ok::<_, Infallible>(trailers)));
    (RESPONSE_HEADERS, Body::new(Full::new(Bytes::from(frame)).with_trailers(trailers))).into_response()
}

/// Returns a trailers-only response. The `Retry-After` among the `headers` of the error becomes `RetryInfo`.
pub(super) fn error_response(mut status: Status, headers: &HeaderMap) -> Response {
    status.message.truncate(status.message.floor_char_boundary(MAX_MESSAGE_BYTES));
    let mut trailers = HeaderMap::from_iter([(STATUS, HeaderValue::from(status.code))]);

    if let Ok(seconds) = header_text(headers, header::RETRY_AFTER).parse() {
        let value = RetryInfo { retry_delay: Some(Duration { seconds }) }.encode_to_vec();
        // OpenTelemetry's Python SDK reads this trailer instead of the status details.
        insert(&mut trailers, "google.rpc.retryinfo-bin", BASE64_STANDARD_NO_PAD.encode(&value));
        status.details.push(Any { type_url: "type.googleapis.com/google.rpc.RetryInfo".to_owned(), value });
    }

    insert(&mut trailers, "grpc-message", utf8_percent_encode(&status.message, MESSAGE_ESCAPES).to_string());
    insert(&mut trailers, "grpc-status-details-bin", BASE64_STANDARD_NO_PAD.encode(status.encode_to_vec()));
    (RESPONSE_HEADERS, trailers).into_response()
}

fn insert(trailers: &mut HeaderMap, name: &'static str, value: String) {
    if let Ok(value) = HeaderValue::try_from(value) {
        trailers.insert(name, value);
    }
}

/// Returns the gRPC status code for an HTTP status. Exporters retry the code exactly if they would retry the status.
pub(super) fn status_code(status: StatusCode) -> i32 {
    match status.as_u16() {
        400 | 415 | 422 => INVALID_ARGUMENT,
        401 => UNAUTHENTICATED,
        403 => PERMISSION_DENIED,
        404 | 405 | 501 => UNIMPLEMENTED,
        // Exporters do not retry `RESOURCE_EXHAUSTED` unless it comes with `RetryInfo`.
        413 => RESOURCE_EXHAUSTED,
        // OTLP prescribes `UNAVAILABLE` for throttling as well as for outages.
        429 | 502..=504 => UNAVAILABLE,
        // A tenant's `block_ingestion_status_code`.
        _ => FAILED_PRECONDITION,
    }
}
