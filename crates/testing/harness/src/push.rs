//! Encodes request bodies for Loki's push API, as JSON or protobuf.

use anyhow::{Context, Result};
use prost::encoding::encode_varint;
use serde_json::{Value, json};

/// Name-value pairs: labels or structured metadata.
pub type Pairs = Vec<(String, String)>;

/// A log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Nanoseconds since the Unix epoch.
    pub timestamp: i64,
    /// The log line.
    pub line: String,
    /// Structured metadata.
    pub metadata: Pairs,
}

impl Entry {
    /// Creates an entry without structured metadata.
    pub fn new(timestamp: i64, line: impl Into<String>) -> Self {
        Self { timestamp, line: line.into(), metadata: Vec::new() }
    }
}

/// A batch of entries for one stream.
#[derive(Clone, Debug)]
pub struct Stream {
    /// The stream labels.
    pub labels: Pairs,
    /// The entries to push.
    pub entries: Vec<Entry>,
}

impl Stream {
    /// Creates a batch from borrowed labels.
    pub fn new(labels: &[(&str, &str)], entries: Vec<Entry>) -> Self {
        Self { labels: labels.iter().map(|&(name, value)| (name.into(), value.into())).collect(), entries }
    }
}

/// A request body and its media type.
#[derive(Clone, Debug)]
pub struct Body {
    /// The media type for the `Content-Type` header.
    pub media_type: &'static str,
    /// The encoded body.
    pub bytes: Vec<u8>,
}

/// Encodes a push request as JSON.
pub fn encode_json(streams: &[Stream]) -> Result<Body> {
    let streams: Vec<Value> = streams.iter().map(stream_to_json).collect();
    let bytes = serde_json::to_vec(&json!({ "streams": streams })).context("failed to write JSON")?;
    Ok(Body { media_type: "application/json", bytes })
}

fn stream_to_json(stream: &Stream) -> Value {
    let values: Vec<_> = stream.entries.iter().map(entry_to_json).collect();
    json!({"stream": pairs_to_json(&stream.labels), "values": values})
}

fn entry_to_json(entry: &Entry) -> Value {
    let mut fields = vec![json!(entry.timestamp.to_string()), json!(entry.line)];
    if !entry.metadata.is_empty() {
        fields.push(pairs_to_json(&entry.metadata));
    }
    Value::Array(fields)
}

fn pairs_to_json(pairs: &Pairs) -> Value {
    pairs.iter().map(|(name, value)| (name.clone(), json!(value))).collect()
}

/// Encodes a push request as protobuf (`logproto.PushRequest`), compressed in Snappy's block format.
pub fn encode_protobuf(streams: &[Stream]) -> Result<Body> {
    // Field 1 of the request is a stream. In a stream, field 1 is the labels and field 2 an entry.
    let mut request = Vec::new();
    for stream in streams {
        let mut message = Vec::new();
        put_bytes_field(&mut message, 1, selector(&stream.labels).as_bytes());
        for entry in &stream.entries {
            put_bytes_field(&mut message, 2, &encode_entry(entry));
        }
        put_bytes_field(&mut request, 1, &message);
    }

    let bytes = snap::raw::Encoder::new().compress_vec(&request).context("failed to compress")?;
    Ok(Body { media_type: "application/x-protobuf", bytes })
}

/// Formats labels as a selector: `{name="value",…}`.
pub fn selector(labels: &Pairs) -> String {
    let matchers: Vec<String> = labels.iter().map(|(name, value)| format!("{name}={value:?}")).collect();
    format!("{{{}}}", matchers.join(","))
}

/// Encodes a `logproto.EntryAdapter`: 1 is the timestamp, 2 the line and 3 the structured metadata.
fn encode_entry(entry: &Entry) -> Vec<u8> {
    let mut timestamp = Vec::new();
    put_varint_field(&mut timestamp, 1, entry.timestamp.div_euclid(1_000_000_000).cast_unsigned());
    put_varint_field(&mut timestamp, 2, entry.timestamp.rem_euclid(1_000_000_000).cast_unsigned());

    let mut message = Vec::new();
    put_bytes_field(&mut message, 1, &timestamp);
    put_bytes_field(&mut message, 2, entry.line.as_bytes());
    for (name, value) in &entry.metadata {
        let mut pair = Vec::new();
        put_bytes_field(&mut pair, 1, name.as_bytes());
        put_bytes_field(&mut pair, 2, value.as_bytes());
        put_bytes_field(&mut message, 3, &pair);
    }
    message
}

/// Writes a length-delimited field. A key is the field number followed by the 3-bit wire type, here 2.
fn put_bytes_field(out: &mut Vec<u8>, tag: u64, bytes: &[u8]) {
    encode_varint(tag << 3 | 2, out);
    encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

fn put_varint_field(out: &mut Vec<u8>, tag: u64, value: u64) {
    encode_varint(tag << 3, out);
    encode_varint(value, out);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> Vec<Stream> {
        let entry = Entry { metadata: vec![("k".into(), "v".into())], ..Entry::new(1_000_000_300, "x") };
        vec![Stream::new(&[("app", "a\"b")], vec![entry])]
    }

    #[test]
    fn json_matches_loki_format() {
        let body = encode_json(&example()).unwrap();
        let expected = r#"{"streams":[{"stream":{"app":"a\"b"},"values":[["1000000300","x",{"k":"v"}]]}]}"#;
        assert_eq!(String::from_utf8(body.bytes).unwrap(), expected);
    }

    #[test]
    fn protobuf_matches_wire_format() {
        let body = encode_protobuf(&example()).unwrap();
        let bytes = snap::raw::Decoder::new().decompress_vec(&body.bytes).unwrap();
        let entry = b"\x0a\x05\x08\x01\x10\xac\x02\x12\x01x\x1a\x06\x0a\x01k\x12\x01v";
        let mut stream = b"\x0a\x0c{app=\"a\\\"b\"}\x12".to_vec();
        stream.push(entry.len() as u8);
        stream.extend_from_slice(entry);
        let mut request = vec![0x0a, stream.len() as u8];
        request.extend_from_slice(&stream);
        assert_eq!(bytes, request);
    }
}
