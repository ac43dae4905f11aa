//! Encodes tail batches as JSON text frames, in the v1 or legacy format.

use axum::extract::ws::Utf8Bytes;
use skald_formats::loki::ApiVersion;
use skald_model::{LogEntry, rfc3339};
use skald_rpc::tail::{DroppedEntries, TailBatch};

use crate::response::chunks::{CHUNK_BYTES, RowWriter};
use crate::response::json;
use crate::response::streams::{EncodingFlags, StreamWriter, labels_bytes};

/// Maximum number of entries per frame, as in Loki.
const MAX_FRAME_ENTRIES: usize = 100;

/// Encodes the frames of one tail connection.
pub(super) struct FrameEncoder {
    /// The encoding flags of the request.
    pub(super) flags: EncodingFlags,
    pub(super) version: ApiVersion,
}

impl FrameEncoder {
    /// Splits a batch into frames, in order. Dropped entries are reported in the first frame.
    pub(super) fn encode(&self, batch: TailBatch) -> impl Iterator<Item = Utf8Bytes> {
        let mut entries = batch.entries.into_iter();
        let mut dropped = Some(batch.dropped);
        std::iter::from_fn(move || {
            let frame = take_frame(&mut entries);
            if frame.is_empty() && dropped.is_none() {
                return None;
            }
            Some(self.encode_frame(&frame, &dropped.take().unwrap_or_default()))
        })
    }

    fn encode_frame(&self, entries: &[LogEntry], dropped: &DroppedEntries) -> Utf8Bytes {
        let mut out = b"{\"streams\":[".to_vec();
        // Grafana shows entries in the order of the frame, so a stream appears again after each change of labels.
        for (i, neighbors) in entries.chunk_by(|a, b| a.labels == b.labels).enumerate() {
            if i > 0 {
                out.push(b',');
            }
            self.write_stream(&mut out, neighbors.to_vec());
        }
        out.push(b']');

        if !dropped.samples.is_empty() {
            out.extend_from_slice(b",\"dropped_entries\":[");
            self.write_dropped(&mut out, dropped);
            out.push(b']');
        }
        if self.version == ApiVersion::V1 {
            out.push(b',');
            self.flags.write(&mut out);
            // Remove the trailing comma: the one after the flags or, without flags, the one just pushed.
            out.pop();
        }
        out.push(b'}');

        // Cannot fail, because the JSON writers only emit valid UTF-8.
        Utf8Bytes::try_from(out).unwrap_or_default()
    }

    fn write_stream(&self, out: &mut Vec<u8>, entries: Vec<LogEntry>) {
        let mut rows = StreamWriter::new(entries, self.version, self.flags.label_layout());
        while rows.write_next(out) {}
    }

    fn write_dropped(&self, out: &mut Vec<u8>, dropped: &DroppedEntries) {
        for (i, entry) in dropped.samples.iter().enumerate() {
            if i > 0 {
                out.push(b',');
            }

            out.extend_from_slice(b"{\"timestamp\":\"");
            if self.version == ApiVersion::Legacy {
                out.extend_from_slice(rfc3339::format(entry.timestamp).as_bytes());
                out.extend_from_slice(b"\",\"labels\":");
                json::write_string(out, &entry.labels.to_string());
            } else {
                json::write_integer(out, entry.timestamp);
                out.extend_from_slice(b"\",\"labels\":");
                json::write_labels(out, entry.labels.as_ref());
            }
            out.push(b'}');
        }
    }
}

/// Takes as many `entries` as fit into one frame.
fn take_frame(entries: &mut impl Iterator<Item = LogEntry>) -> Vec<LogEntry> {
    let mut frame = Vec::new();
    let mut bytes = 0;
    while frame.len() < MAX_FRAME_ENTRIES
        && bytes < CHUNK_BYTES
        && let Some(entry) = entries.next()
    {
        bytes += entry.line.len() + labels_bytes(&entry.labels);
        frame.push(entry);
    }
    frame
}
