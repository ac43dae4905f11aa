//! Streaming JSON encoding of query responses. Rows are encoded incrementally, so a client starts receiving a
//! large response before all of it is encoded.

use axum::response::Response;
use skald_http::error::HandlerResult;
use skald_http::response::with_content_type;
use skald_model::Timestamp;
use skald_rpc::frontend::{QueryData, QueryResponse, Series};

use super::chunks::{JsonDocument, ListWriter, RowWriter};
use super::responder::{Cost, JSON_MEDIA_TYPE, Responder};
use super::streams::{EncodingFlags, StreamWriter, labels_bytes, merged_labels_bytes};
use super::{json, stats};

/// Up to this size, every entry is assumed to have its own labels, which saves counting the distinct ones.
const MAX_ESTIMATED_LABEL_BYTES: usize = 2 << 20;

/// Encodes a query result as JSON. `flags` only affect log stream results. `explain` adds the executed plan
/// to the statistics.
pub(crate) async fn respond(
    responder: &Responder,
    response: QueryResponse,
    flags: EncodingFlags,
    explain: bool,
) -> HandlerResult {
    responder
        .stream(JSON_MEDIA_TYPE, cost(&response, &flags), move || document(response, &flags, explain))
        .await
}

pub(super) fn cost(response: &QueryResponse, flags: &EncodingFlags) -> Cost {
    match &response.data {
        QueryData::Streams(entries) => {
            let label_bytes: usize = entries.iter().map(|entry| labels_bytes(&entry.labels)).sum();
            let line_bytes: usize = entries.iter().map(|entry| entry.line.len()).sum();
            let unreserved_bytes = match label_bytes {
                _ if flags.should_categorize() => 0,
                ..=MAX_ESTIMATED_LABEL_BYTES => label_bytes,
                _ => merged_labels_bytes(entries),
            };
            Cost { result_bytes: label_bytes + line_bytes, unreserved_bytes }
        }
        QueryData::Matrix(series) | QueryData::Vector(series) => {
            let result_bytes =
                series.iter().map(|s| s.labels.packed().len() + size_of_val(&s.samples[..])).sum();
            Cost { result_bytes, unreserved_bytes: if response.memory.is_some() { 0 } else { result_bytes } }
        }
        QueryData::Scalar(..) => Cost { result_bytes: 0, unreserved_bytes: 0 },
    }
}

fn document(response: QueryResponse, flags: &EncodingFlags, explain: bool) -> JsonDocument {
    let mut prefix = b"{\"status\":\"success\",".to_vec();
    if !response.warnings.is_empty() {
        prefix.extend_from_slice(b"\"warnings\":");
        json::write_strings(&mut prefix, response.warnings.iter().map(String::as_str));
        prefix.push(b',');
    }
    prefix.extend_from_slice(b"\"data\":{\"resultType\":");
    let mut suffix = Vec::new();
    let rows: Box<dyn RowWriter> = match response.data {
        QueryData::Streams(entries) => {
            prefix.extend_from_slice(b"\"streams\",");
            flags.write(&mut prefix);
            prefix.extend_from_slice(b"\"result\":[");
            suffix.extend_from_slice(b"],");
            Box::new(StreamWriter::new(entries, flags.should_categorize()))
        }
        QueryData::Matrix(series) => {
            prefix.extend_from_slice(b"\"matrix\",\"result\":[");
            suffix.extend_from_slice(b"],");
            ListWriter::new(series, write_matrix_row)
        }
        QueryData::Vector(series) => {
            prefix.extend_from_slice(b"\"vector\",\"result\":[");
            suffix.extend_from_slice(b"],");
            ListWriter::new(series, write_vector_row)
        }
        QueryData::Scalar(time, value) => {
            prefix.extend_from_slice(b"\"scalar\",\"result\":[");
            // Loki reports scalar timestamps in milliseconds, unlike all other samples.
            json::write_integer(&mut prefix, time.div_euclid(1_000_000));
            prefix.push(b',');
            json::write_quoted_float(&mut prefix, value);
            prefix.extend_from_slice(b"],");
            ListWriter::new(Vec::new(), write_vector_row)
        }
    };
    stats::write(&mut suffix, &response.stats, explain);
    suffix.extend_from_slice(b"}}\n");
    JsonDocument { prefix, rows, suffix, _reservation: response.memory }
}

/// Streams `rows` of `bytes` in all as the last field of an object. `prefix` is the object up to the opening bracket.
pub(crate) async fn respond_with_list(
    responder: &Responder,
    prefix: &'static str,
    rows: Box<dyn RowWriter>,
    bytes: usize,
) -> HandlerResult {
    let document = JsonDocument { prefix: prefix.into(), rows, suffix: b"]}\n".into(), _reservation: None };
    responder
        .stream(JSON_MEDIA_TYPE, Cost { result_bytes: bytes, unreserved_bytes: bytes }, || document)
        .await
}

/// Wraps a small, already encoded JSON document in a response.
pub(crate) fn json_response(body: Vec<u8>) -> Response {
    with_content_type(body, JSON_MEDIA_TYPE)
}

fn write_matrix_row(out: &mut Vec<u8>, series: &Series) {
    out.extend_from_slice(b"{\"metric\":");
    json::write_labels(out, series.labels.as_ref());
    out.extend_from_slice(b",\"values\":[");
    for (i, (time, value)) in series.samples.iter().enumerate() {
        if i > 0 {
            out.push(b',');
        }
        write_sample(out, *time, *value);
    }
    out.extend_from_slice(b"]}");
}

fn write_vector_row(out: &mut Vec<u8>, series: &Series) {
    out.extend_from_slice(b"{\"metric\":");
    json::write_labels(out, series.labels.as_ref());
    if let Some((time, value)) = series.samples.first() {
        out.extend_from_slice(b",\"value\":");
        write_sample(out, *time, *value);
    }
    out.push(b'}');
}

fn write_sample(out: &mut Vec<u8>, time: Timestamp, value: f64) {
    out.push(b'[');
    json::write_seconds(out, time);
    out.push(b',');
    json::write_quoted_float(out, value);
    out.push(b']');
}

#[cfg(test)]
mod tests;
