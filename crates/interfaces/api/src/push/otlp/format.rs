//! The paths and the encodings of OTLP/HTTP.

use http::HeaderMap;
use skald_formats::otlp::Format;
use skald_http::media_type::media_type;
use skald_model::Error;

/// The path of OTLP/HTTP, as in Loki.
pub(crate) const HTTP_PATH: &str = "/otlp/v1/logs";
/// The path that exporters append to an endpoint without one.
pub(crate) const DEFAULT_HTTP_PATH: &str = "/v1/logs";

/// Returns the encoding that `Content-Type` names.
pub(super) fn declared_format(headers: &HeaderMap) -> Result<Format, Error> {
    match media_type(headers)?.as_str() {
        "application/json" => Ok(Format::Json),
        "application/x-protobuf" | "application/protobuf" => Ok(Format::Protobuf),
        other => Err(Error::invalid(format!(
            "content type: {other} is not supported, expected application/json or application/x-protobuf"
        ))),
    }
}
