//! The record format of the receiver spool.

use skald_model::Timestamp;
use skald_model::time::SECOND;

use super::{IncomingLine, LineBatch};
use crate::pipeline::TimeSource;

#[derive(Clone, PartialEq, prost::Message)]
struct SpooledEntry {
    #[prost(message, optional, tag = "1")]
    time: Option<SpooledTimestamp>,
    #[prost(bytes = "vec", tag = "2")]
    line: Vec<u8>,
    #[prost(message, repeated, tag = "3")]
    metadata: Vec<SpooledLabel>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct SpooledTimestamp {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SpooledLabel {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

impl SpooledEntry {
    fn new(line: IncomingLine, arrival: Timestamp) -> Self {
        let timestamp = line.timestamp.unwrap_or(arrival);
        let time = SpooledTimestamp {
            seconds: timestamp.div_euclid(SECOND),
            nanos: timestamp.rem_euclid(SECOND) as i32,
        };
        let metadata = line.metadata.into_iter().map(SpooledLabel::from).collect();
        Self { time: Some(time), line: line.text, metadata }
    }

    fn timestamp(&self) -> Timestamp {
        let time = self.time.unwrap_or_default();
        time.seconds.saturating_mul(SECOND).saturating_add(i64::from(time.nanos))
    }
}

/// The form of a [`LineBatch`] in the disk spool, which buffers received lines until they are delivered.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct SpooledBatch {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<SpooledLabel>,
    #[prost(message, repeated, tag = "2")]
    entries: Vec<SpooledEntry>,
    /// Whether the timestamps are the sender's. Otherwise the spool has made them distinct.
    #[prost(bool, tag = "3")]
    is_upstream: bool,
}

impl SpooledBatch {
    /// Lines without a timestamp get `now` plus their index in nanoseconds, so that equal lines stay distinct.
    pub(super) fn new(batch: LineBatch, now: Timestamp) -> Self {
        let arrivals = batch.lines.into_iter().zip(now..);
        Self {
            labels: batch.labels.into_iter().map(SpooledLabel::from).collect(),
            entries: arrivals.map(|(line, arrival)| SpooledEntry::new(line, arrival)).collect(),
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

impl From<(String, String)> for SpooledLabel {
    fn from((name, value): (String, String)) -> Self {
        Self { name, value }
    }
}

impl From<SpooledEntry> for IncomingLine {
    fn from(entry: SpooledEntry) -> Self {
        Self {
            timestamp: Some(entry.timestamp()),
            text: entry.line,
            metadata: entry.metadata.into_iter().map(|label| (label.name, label.value)).collect(),
        }
    }
}
