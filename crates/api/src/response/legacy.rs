//! Response formats of the legacy `/api/prom` endpoints, which predate Loki's v1 API.

use axum::response::Response;
use skald_http::error::{ApiError, HandlerResult};
use skald_model::{LogEntry, rfc3339};
use skald_rpc::frontend::{QueryData, QueryResponse};

use super::chunks::RowWriter;
use super::query::{self, Chunks};
use super::streams::{StreamGroup, group_by_labels};
use super::{json, stats};

/// Encodes a log query result as
/// `{"streams":[{"labels":"{…}","entries":[{"ts":"…","line":"…"}]}],"stats":{…}}`.
///
/// # Errors
/// 400 for metric queries, which this format cannot represent.
pub(crate) fn respond(response: QueryResponse) -> HandlerResult {
    let QueryData::Streams(entries) = response.data else {
        return Err(ApiError::bad_request("legacy endpoints only support streams result type"));
    };
    let mut suffix = b"],".to_vec();
    stats::write(&mut suffix, &response.stats, false);
    suffix.extend_from_slice(b"}\n");
    let rows: Box<dyn RowWriter> = Box::new(LegacyStreamWriter::new(entries));
    let buffer = b"{\"streams\":[".to_vec();
    Ok(query::chunked_response(Chunks { buffer, rows: Some(rows), suffix, reservation: response.memory }))
}

/// Encodes label names or values as `{"values":[…]}`.
pub(crate) fn values_response(values: &[String]) -> Response {
    let mut out = b"{".to_vec();
    if !values.is_empty() {
        out.extend_from_slice(b"\"values\":");
        json::write_strings(&mut out, values.iter().map(String::as_str));
    }
    out.extend_from_slice(b"}\n");
    query::json_response(out)
}

/// Writes the elements of the `streams` array in the legacy format. Each call to `write_next` appends one
/// stream with all of its entries.
pub(crate) struct LegacyStreamWriter {
    entries: Vec<LogEntry>,
    groups: std::vec::IntoIter<StreamGroup>,
    is_first: bool,
}

impl LegacyStreamWriter {
    pub(crate) fn new(entries: Vec<LogEntry>) -> Self {
        // The legacy format has no label categories, so `false` groups entries by all of their labels,
        // including structured metadata and parsed labels.
        let groups = group_by_labels(&entries, false).into_iter();
        Self { entries, groups, is_first: true }
    }
}

impl RowWriter for LegacyStreamWriter {
    fn write_next(&mut self, out: &mut Vec<u8>) -> bool {
        let Some(group) = self.groups.next() else { return false };
        if !std::mem::take(&mut self.is_first) {
            out.push(b',');
        }
        out.extend_from_slice(b"{\"labels\":");
        json::write_string(out, &group.labels.to_string());
        out.extend_from_slice(b",\"entries\":[");
        for (i, index) in group.entries.iter().enumerate() {
            let entry = &self.entries[*index as usize];
            out.extend_from_slice(if i > 0 { b",{\"ts\":" } else { b"{\"ts\":" });
            json::write_string(out, &rfc3339::format(entry.timestamp));
            out.extend_from_slice(b",\"line\":");
            json::write_line(out, &entry.line);
            out.push(b'}');
        }
        out.extend_from_slice(b"]}");
        true
    }
}
