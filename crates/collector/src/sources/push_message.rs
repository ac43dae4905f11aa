//! Decoding of Loki push requests (protobuf and JSON), and the spool's record format.

use std::collections::BTreeMap;

use prost::Message as _;
use serde::Deserialize;
use skald_model::Timestamp;
use skald_model::label_text::parse_label_set;

use super::{IncomingLine, LineBatch};
use crate::pipeline::TimeSource;

/// Loki's `logproto.PushRequest`.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PushRequest {
    #[prost(message, repeated, tag = "1")]
    pub(crate) streams: Vec<PushStream>,
}

/// Loki's `logproto.StreamAdapter`.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PushStream {
    #[prost(string, tag = "1")]
    pub(crate) labels: String,
    #[prost(message, repeated, tag = "2")]
    pub(crate) entries: Vec<PushEntry>,
}

/// Loki's `logproto.EntryAdapter`.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PushEntry {
    #[prost(message, optional, tag = "1")]
    time: Option<PushTimestamp>,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) line: Vec<u8>,
    #[prost(message, repeated, tag = "3")]
    metadata: Vec<PushLabel>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct PushTimestamp {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PushLabel {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

impl PushEntry {
    pub(crate) fn timestamp(&self) -> Timestamp {
        let time = self.time.unwrap_or_default();
        time.seconds.saturating_mul(1_000_000_000).saturating_add(i64::from(time.nanos))
    }
}

impl PushRequest {
    /// Decodes a request from a raw Snappy block. Fails if its decompressed size exceeds `max_bytes`.
    pub(crate) fn from_snappy(body: &[u8], max_bytes: usize) -> Result<Self, String> {
        let len = snap::raw::decompress_len(body).map_err(|e| e.to_string())?;
        if len > max_bytes {
            return Err(format!("decompressed push of {len} bytes exceeds the limit of {max_bytes} bytes"));
        }
        let decompressed = snap::raw::Decoder::new().decompress_vec(body).map_err(|e| e.to_string())?;
        Self::decode(decompressed.as_slice()).map_err(|e| e.to_string())
    }

    /// Converts each stream to a batch.
    pub(super) fn into_batches(self) -> Result<Vec<LineBatch>, String> {
        let to_batch = |stream: PushStream| {
            let labels =
                parse_label_set(&stream.labels).map_err(|e| format!("couldn't parse labels: {e}"))?;
            Ok(LineBatch {
                labels: labels.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
                lines: stream.entries.into_iter().map(IncomingLine::from).collect(),
                ..LineBatch::default()
            })
        };
        self.streams.into_iter().map(to_batch).collect()
    }
}

/// The form of a [`LineBatch`] in the disk spool, which buffers received lines until they are delivered.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct SpooledBatch {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<PushLabel>,
    #[prost(message, repeated, tag = "2")]
    entries: Vec<PushEntry>,
    #[prost(bool, tag = "3")]
    /// Whether the timestamps are the sender's. Otherwise the spool has made them distinct.
    is_upstream: bool,
}

impl SpooledBatch {
    /// Lines without a timestamp get `now` plus their index in nanoseconds, so that equal lines stay distinct.
    pub(super) fn new(batch: LineBatch, now: Timestamp) -> Self {
        let to_entry = |(line, arrival): (IncomingLine, Timestamp)| {
            let time = line.timestamp.unwrap_or(arrival);
            let (seconds, nanos) = (time.div_euclid(1_000_000_000), time.rem_euclid(1_000_000_000) as i32);
            let metadata = line.metadata.into_iter().map(PushLabel::from).collect();
            PushEntry { time: Some(PushTimestamp { seconds, nanos }), line: line.text, metadata }
        };
        Self {
            labels: batch.labels.into_iter().map(PushLabel::from).collect(),
            entries: batch.lines.into_iter().zip(now..).map(to_entry).collect(),
            is_upstream: batch.time_source == TimeSource::Upstream,
        }
    }

    pub(super) fn into_batch(self) -> LineBatch {
        let labels = self.labels.into_iter().map(|label| (label.name, label.value)).collect();
        LineBatch {
            labels,
            lines: self.entries.into_iter().map(IncomingLine::from).collect(),
            ack: None,
            time_source: if self.is_upstream { TimeSource::Upstream } else { TimeSource::Distinct },
        }
    }
}

impl From<(String, String)> for PushLabel {
    fn from((name, value): (String, String)) -> Self {
        Self { name, value }
    }
}

impl From<PushEntry> for IncomingLine {
    fn from(entry: PushEntry) -> Self {
        Self {
            timestamp: Some(entry.timestamp()),
            text: entry.line,
            metadata: entry.metadata.into_iter().map(|label| (label.name, label.value)).collect(),
        }
    }
}

#[derive(Deserialize)]
struct JsonPush {
    streams: Vec<JsonStream>,
}

#[derive(Deserialize)]
struct JsonStream {
    stream: BTreeMap<String, String>,
    values: Vec<JsonEntry>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum JsonEntry {
    Plain(String, String),
    WithMetadata(String, String, BTreeMap<String, String>),
}

/// Decodes a JSON push request into one batch per stream.
pub(super) fn decode_json(body: &[u8]) -> Result<Vec<LineBatch>, String> {
    let push: JsonPush = serde_json::from_slice(body).map_err(|e| e.to_string())?;
    let to_line = |entry: JsonEntry| {
        let (time, text, metadata) = match entry {
            JsonEntry::Plain(time, text) => (time, text, BTreeMap::new()),
            JsonEntry::WithMetadata(time, text, metadata) => (time, text, metadata),
        };
        let timestamp = time
            .parse()
            .map_err(|_| format!("invalid timestamp: expected Unix nanoseconds, got {time:?}"))?;
        let metadata = metadata.into_iter().collect();
        Ok(IncomingLine { timestamp: Some(timestamp), text: text.into_bytes(), metadata })
    };
    let to_batch = |stream: JsonStream| {
        let lines = stream.values.into_iter().map(to_line).collect::<Result<_, String>>()?;
        Ok(LineBatch { labels: stream.stream.into_iter().collect(), lines, ..LineBatch::default() })
    };
    push.streams.into_iter().map(to_batch).collect()
}
