//! The path and the encodings of OTLP/HTTP.

use http::HeaderMap;
use skald_http::media_type::media_type;
use skald_model::Error;

/// The path of OTLP/HTTP.
pub(crate) const HTTP_PATH: &str = "/otlp/v1/logs";

/// The encoding of a request and of its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Json,
    Protobuf,
}

impl Format {
    pub(super) fn from_headers(headers: &HeaderMap) -> Result<Self, Error> {
        match media_type(headers)?.as_str() {
            "application/json" => Ok(Self::Json),
            "application/x-protobuf" | "application/protobuf" => Ok(Self::Protobuf),
            other => Err(Error::invalid(format!(
                "content type: {other} is not supported, expected application/json or application/x-protobuf"
            ))),
        }
    }

    pub(super) fn media_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Protobuf => "application/x-protobuf",
        }
    }
}
