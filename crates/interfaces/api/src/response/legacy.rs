//! Response formats of the legacy `/api/prom` endpoints, which predate Loki's v1 API.

use skald_http::error::{ApiError, HandlerResult};
use skald_model::{LogEntry, rfc3339};
use skald_rpc::frontend::{QueryData, QueryResponse};

use super::chunks::{JsonDocument, RowWriter};
use super::responder::{JSON_MEDIA_TYPE, Responder};
use super::stats::StatsDetail;
use super::streams::{EncodingFlags, LabelLayout, StreamGroup, group_by_labels};
use super::{json, query};

/// Encodes a log query result as
/// `{"streams":[{"labels":"{…}","entries":[{"ts":"…","line":"…"}]}],"stats":{…}}`.
///
/// # Errors
/// 400 for metric queries, which this format cannot represent.
pub(crate) async fn respond(responder: &Responder, response: QueryResponse) -> HandlerResult {
    let cost = query::cost(&response, &EncodingFlags::default());
    let QueryData::Streams(entries) = response.data else {
        return Err(ApiError::bad_request("legacy endpoints only support streams result type"));
    };

    let mut suffix = b"],".to_vec();
    responder.write_stats(&mut suffix, &response.stats, StatsDetail::Totals);
    suffix.extend_from_slice(b"}\n");

    responder
        .stream(JSON_MEDIA_TYPE, cost, move || JsonDocument {
            prefix: b"{\"streams\":[".into(),
            rows: Box::new(LegacyStreamWriter::new(entries)),
            suffix,
            _reservation: response.memory,
        })
        .await
}

/// Writes the elements of the `streams` array in the legacy format. Each call to `write_next` appends one entry.
pub(crate) struct LegacyStreamWriter {
    entries: Vec<LogEntry>,
    groups: Vec<StreamGroup>,
    group_index: usize,
    /// The next entry within that group.
    entry_index: usize,
}

impl LegacyStreamWriter {
    pub(crate) fn new(entries: Vec<LogEntry>) -> Self {
        // The legacy format has no label categories.
        let groups = group_by_labels(&entries, LabelLayout::Merged);
        Self { entries, groups, group_index: 0, entry_index: 0 }
    }
}

impl RowWriter for LegacyStreamWriter {
    fn write_next(&mut self, out: &mut Vec<u8>) -> bool {
        let Some(group) = self.groups.get(self.group_index) else { return false };
        if self.entry_index == 0 {
            out.extend_from_slice(if self.group_index > 0 { b",{\"labels\":" } else { b"{\"labels\":" });
            json::write_string(out, &group.labels.to_string());
            out.extend_from_slice(b",\"entries\":[");
        }

        let entry = &self.entries[group.entries[self.entry_index] as usize];
        out.extend_from_slice(if self.entry_index > 0 { b",{\"ts\":" } else { b"{\"ts\":" });
        json::write_string(out, &rfc3339::format(entry.timestamp));
        out.extend_from_slice(b",\"line\":");
        json::write_line(out, &entry.line);
        out.push(b'}');

        self.entry_index += 1;
        if self.entry_index == group.entries.len() {
            out.extend_from_slice(b"]}");
            self.group_index += 1;
            self.entry_index = 0;
        }
        true
    }
}
