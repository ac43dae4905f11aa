//! Estimates the in-memory size of an OTLP request before decoding it.
//!
//! A record that takes two bytes on the wire takes hundreds in memory, so an unchecked request of a few
//! megabytes could allocate gigabytes.

use std::ops::Range;

use skald_model::{Error, Kind};

use super::message::{
    AnyValue, InstrumentationScope, KeyValue, LogRecord, Resource, ResourceLogs, ScopeLogs,
};
use crate::push::protobuf::{FieldReader, LENGTH_DELIMITED, ProtobufError};

/// A decoded request may take this many times its encoded size, plus 1 MiB.
const MAX_EXPANSION_FACTOR: usize = 16;

/// Messages nested more deeply are not inspected; the decoder rejects them.
const MAX_DEPTH: u32 = 100;

/// Estimates the decoded size of a protobuf request, in bytes.
///
/// # Errors
/// `TooLarge` if the request would expand by more than [`MAX_EXPANSION_FACTOR`].
pub(super) fn estimate_protobuf(message: &[u8]) -> Result<usize, Error> {
    // Ignore errors here: the decoder rejects a malformed request with a better message.
    let struct_bytes = sum_struct_sizes(message, 0..message.len(), MessageKind::Request, 0).unwrap_or(0);
    check_expansion(struct_bytes, message.len())
}

/// Estimates the decoded size of a JSON request, in bytes. Assumes a fixed average size per object: most
/// objects are values and attributes, and a few are records.
///
/// # Errors
/// `TooLarge` if the request would expand by more than [`MAX_EXPANSION_FACTOR`].
pub(super) fn estimate_json(message: &[u8]) -> Result<usize, Error> {
    const OBJECT_BYTES: usize = 160;
    check_expansion(memchr::memchr_iter(b'{', message).count() * OBJECT_BYTES, message.len())
}

fn check_expansion(struct_bytes: usize, encoded_len: usize) -> Result<usize, Error> {
    if struct_bytes > encoded_len * MAX_EXPANSION_FACTOR + (1 << 20) {
        return Err(Error::new(Kind::TooLarge, "request has too many records or attributes for its size"));
    }
    // Vectors grow by doubling, and string contents add up to the encoded size.
    Ok(2 * struct_bytes + encoded_len)
}

/// The message types that contain other messages.
#[derive(Clone, Copy)]
enum MessageKind {
    Request,
    ResourceLogs,
    /// A resource or scope, with the field number of its attributes.
    Attributes(u32),
    ScopeLogs,
    Record,
    KeyValue,
    Value,
    /// An `ArrayValue`.
    Values,
    /// A `KeyValueList`.
    Pairs,
}

impl MessageKind {
    /// Returns the type and struct size of the nested message in field `field_number`, as declared in
    /// [`super::message`]. The size is 0 for a message that is stored inline in its parent.
    fn child(self, field_number: u32) -> Option<(MessageKind, usize)> {
        Some(match (self, field_number) {
            (MessageKind::Request, 1) => (MessageKind::ResourceLogs, size_of::<ResourceLogs>()),
            (MessageKind::ResourceLogs, 1) => (MessageKind::Attributes(1), size_of::<Resource>()),
            (MessageKind::ResourceLogs, 2) => (MessageKind::ScopeLogs, size_of::<ScopeLogs>()),
            (MessageKind::ScopeLogs, 1) => (MessageKind::Attributes(3), size_of::<InstrumentationScope>()),
            (MessageKind::ScopeLogs, 2) => (MessageKind::Record, size_of::<LogRecord>()),
            (MessageKind::Record, 5) | (MessageKind::KeyValue, 2) => (MessageKind::Value, 0),
            (MessageKind::Record, 6) | (MessageKind::Pairs, 1) => {
                (MessageKind::KeyValue, size_of::<KeyValue>())
            }
            (MessageKind::Attributes(field), n) if n == field => {
                (MessageKind::KeyValue, size_of::<KeyValue>())
            }
            (MessageKind::Value, 5) => (MessageKind::Values, 0),
            (MessageKind::Value, 6) => (MessageKind::Pairs, 0),
            (MessageKind::Values, 1) => (MessageKind::Value, size_of::<AnyValue>()),
            _ => return None,
        })
    }
}

/// Sums the struct sizes of all messages nested in `message[range]`, which is a message of type `kind`.
fn sum_struct_sizes(
    message: &[u8],
    range: Range<usize>,
    kind: MessageKind,
    depth: u32,
) -> Result<usize, ProtobufError> {
    let mut struct_bytes = 0;
    let mut fields = FieldReader::new(message, range, "LogsRequest");
    while let Some((field_number, wire_type)) = fields.next_field()? {
        match kind.child(field_number) {
            Some((child, bytes)) if wire_type == LENGTH_DELIMITED && depth < MAX_DEPTH => {
                let range = fields.read_length_delimited(wire_type, "")?;
                struct_bytes += bytes + sum_struct_sizes(message, range, child, depth + 1)?;
            }
            _ => fields.skip(field_number, wire_type)?,
        }
    }
    Ok(struct_bytes)
}

#[cfg(test)]
mod tests {
    use super::super::message::{LogsRequest, Value};
    use super::*;
    use prost::Message as _;

    /// Returns a request with `records` identical records. Each has `text` as its body and as the value of
    /// four attributes, or is entirely empty if `text` is empty.
    fn request(records: usize, text: &str) -> LogsRequest {
        let value = Some(AnyValue { value: Some(Value::String(text.to_owned())) });
        let attributes = match text {
            "" => vec![],
            _ => vec![KeyValue { key: "http.method".to_owned(), value: value.clone() }; 4],
        };
        let body = value.filter(|_| !text.is_empty());
        let record = LogRecord { body, attributes, ..LogRecord::default() };
        let scope = ScopeLogs { scope: None, log_records: vec![record; records] };
        LogsRequest { resource_logs: vec![ResourceLogs { resource: None, scope_logs: vec![scope] }] }
    }

    #[test]
    fn rejects_flood_of_empty_records() {
        let empty = request(100_000, "").encode_to_vec();
        // An empty record takes two bytes on the wire, so the request is only 200 kB.
        assert_eq!(empty.len() / 1000, 200);
        assert_eq!(estimate_protobuf(&empty).unwrap_err().kind, Kind::TooLarge);
        assert_eq!(estimate_json("{},".repeat(100_000).as_bytes()).unwrap_err().kind, Kind::TooLarge);
    }

    #[test]
    fn accepts_realistic_requests() {
        estimate_protobuf(&request(100_000, "GET").encode_to_vec()).unwrap();
        let record = r#"{"timeUnixNano":"1768608000000000000","body":{"stringValue":"x"},"attributes":[{"key":"a","value":{"intValue":"1"}}]},"#;
        estimate_json(record.repeat(100_000).as_bytes()).unwrap();
    }

    #[test]
    fn counts_nested_values() {
        // Build a binary tree of arrays, doubling it until its encoding exceeds 1 MiB. By then it holds well
        // over 2^15 values, which the sum includes only if it descends into nested arrays.
        let mut nested = AnyValue::default();
        for _ in 0..20 {
            nested = AnyValue {
                value: Some(Value::Array(super::super::message::ArrayValue { values: vec![nested; 2] })),
            };
            if nested.encoded_len() > 1 << 20 {
                break;
            }
        }
        let mut r = request(1, "");
        r.resource_logs[0].scope_logs[0].log_records[0].body = Some(nested);
        let bytes = r.encode_to_vec();
        let struct_bytes = sum_struct_sizes(&bytes, 0..bytes.len(), MessageKind::Request, 0).unwrap();
        assert!(struct_bytes > (1 << 15) * size_of::<AnyValue>(), "{struct_bytes}");
    }
}
