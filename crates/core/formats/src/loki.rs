//! Loki's push formats: [`json`], and [`protobuf`] in a raw Snappy block.

pub mod json;
mod malformed;
pub mod protobuf;

use bytes::Bytes;
use http::{HeaderMap, header};
use skald_model::limits::PushDecoding;
use skald_model::{Error, Kind, Push};

use crate::budget::{DecodeBudget, DecodeError, SizeLimit};
use crate::compression::snappy;
use crate::utf8::strip_bom;
use crate::utf16;
use crate::{arrival, ties};

pub use self::json::ApiVersion;
pub use self::malformed::MalformedRecords;

/// With the value `true`, this request header says that equal entries within the push are retransmissions.
pub const DEDUPLICATE_HEADER: &str = "x-skald-deduplicate";

/// The format of a push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// JSON.
    Json,
    /// Protobuf, compressed as one raw Snappy block.
    SnappyProtobuf,
    /// Protobuf without Snappy, which Loki does not accept.
    Protobuf,
}

impl Format {
    /// Detects the format of a body from which `Content-Encoding` has been removed. `content_type` is only a hint, because
    /// HTTP libraries send a default.
    fn detect(content_type: &str, body: &[u8]) -> Self {
        if content_type.contains("json") {
            return Self::Json;
        }

        // Plain protobuf starts with the key of field 1, which is the byte `\n`.
        let is_protobuf = body.starts_with(b"\n") && content_type.contains("protobuf");
        let is_json = strip_bom(body).trim_ascii_start().starts_with(b"{");
        // A Snappy block can start with the same bytes. Its first byte is then its decompressed length, which
        // is below 128, so it is cheap to tell by trying to decompress it.
        if !(is_protobuf || is_json) || snappy::decompress(body, SizeLimit::fixed(128)).is_ok() {
            return Self::SnappyProtobuf;
        }
        if is_protobuf { Self::Protobuf } else { Self::Json }
    }
}

/// How to decode one push.
#[derive(Clone, Copy, Debug)]
pub struct Decoder {
    /// The format of the body.
    pub format: Format,
    /// The version of the endpoint.
    pub version: ApiVersion,
    /// The maximum size of a decompressed Snappy block.
    pub limit: SizeLimit,
    /// Whether one malformed record fails the push.
    pub decoding: PushDecoding,
    /// Gives equal entries distinct timestamps, so that all are stored.
    pub keeps_repetitions: bool,
}

/// A decoded push.
#[derive(Debug)]
pub struct Decoded {
    /// Has at least one stream. The timestamp of an entry may be [missing](crate::arrival::is_missing).
    pub push: Push,
    /// The records that are not in `push`.
    pub malformed: MalformedRecords,
}

impl Decoder {
    /// Creates the default decoder for a request. `Content-Encoding` must have been removed from `body`.
    pub fn for_request(headers: &HeaderMap, body: &[u8], version: ApiVersion, limit: SizeLimit) -> Self {
        let content_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
        Self {
            format: Format::detect(&content_type.unwrap_or_default().to_ascii_lowercase(), body),
            version,
            limit,
            decoding: PushDecoding::Tolerant,
            keeps_repetitions: headers.get(DEDUPLICATE_HEADER).is_none_or(|value| value != "true"),
        }
    }

    /// Estimates the bytes of memory that decoding a typical `body` needs.
    pub fn estimate_bytes(&self, body: &[u8]) -> usize {
        match self.format {
            Format::Json => json::estimate_decode_bytes(body.len()),
            Format::Protobuf => protobuf::estimate_decode_bytes(body.len()),
            Format::SnappyProtobuf => {
                protobuf::estimate_decode_bytes(snappy::decompressed_len(body).min(self.limit.bytes))
            }
        }
    }

    /// Decodes `body`.
    ///
    /// # Errors
    /// [`no_streams_error`], and the errors of [`json::decode`] and [`protobuf::decode_snappy`].
    pub fn decode(&self, body: &Bytes, mut budget: DecodeBudget) -> Result<Decoded, DecodeError> {
        let mut decoded = self.decode_version(body, self.version, budget)?;
        if decoded.push.streams.is_empty() {
            return Err(no_streams_error().into());
        }

        // JSON in the format of the other API version decodes to no entries, because unknown keys are ignored.
        // Decode it again as that version, or it would be acknowledged without being stored.
        let is_empty = decoded.push.entries.refs.is_empty() && decoded.malformed.to_error(None).is_none();
        if is_empty && self.format == Format::Json && self.decoding == PushDecoding::Tolerant {
            drop(decoded);
            let other = if self.version == ApiVersion::V1 { ApiVersion::Legacy } else { ApiVersion::V1 };
            decoded = self.decode_version(body, other, budget)?;
        }

        if self.keeps_repetitions {
            let entries = &decoded.push.entries;
            // The decoder worked on a copy of the budget, so its buffers have yet to be deducted here.
            budget.try_reserve(entries.body.len() + entries.metadata.len())?;
            ties::separate_repetitions(&mut decoded.push, arrival::is_missing, budget)?;
        }
        Ok(decoded)
    }

    fn decode_version(
        &self,
        body: &Bytes,
        version: ApiVersion,
        mut budget: DecodeBudget,
    ) -> Result<Decoded, DecodeError> {
        let mut malformed = MalformedRecords::default();
        let skipped = if self.decoding == PushDecoding::Strict { None } else { Some(&mut malformed) };
        let push = match self.format {
            Format::Json if self.decoding == PushDecoding::Strict => {
                json::decode(body, version, skipped, budget)?
            }
            Format::Json => {
                let text = utf16::convert(body, &mut budget)?;
                json::decode(&text, version, skipped, budget)?
            }
            Format::Protobuf => protobuf::decode(body.clone(), skipped, budget)?,
            Format::SnappyProtobuf => protobuf::decode_snappy(body, self.limit, skipped, budget)
                .map_err(|error| self.add_remedy(error))?,
        };
        Ok(Decoded { push, malformed })
    }

    /// Adds the accepted formats to `error`. Any unrecognized body is decoded as Snappy, so a bare Snappy error
    /// would confuse a client that sent something else.
    fn add_remedy(&self, mut error: DecodeError) -> DecodeError {
        if let DecodeError::Invalid(error) = &mut error
            && error.kind == Kind::InvalidArgument
            && self.decoding == PushDecoding::Tolerant
        {
            error.message += r#"; expected Snappy-compressed protobuf, or JSON such as {"streams":[...]}"#;
        }
        error
    }
}

/// Returns Loki's error for a push without streams.
pub fn no_streams_error() -> Error {
    Error::new(Kind::Unprocessable, "error at least one valid stream is required for ingestion")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_format_despite_content_type() {
        let starts_with_brace = snap::raw::Encoder::new().compress_vec(&[b'x'; b'{' as usize]).unwrap();
        for (content_type, body, expected) in [
            ("", &b"\n {}"[..], Format::Json),
            ("application/x-www-form-urlencoded", b"\xef\xbb\xbf{}", Format::Json),
            ("application/x-protobuf", b"\n{\n", Format::Protobuf),
            ("", &starts_with_brace, Format::SnappyProtobuf),
        ] {
            assert_eq!(Format::detect(content_type, body), expected, "{body:?}");
        }
    }
}
