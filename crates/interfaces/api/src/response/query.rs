//! Streaming JSON encoding of query responses. Rows are encoded incrementally, so a client starts receiving a
//! large response before all of it is encoded.

use axum::response::Response;
use skald_formats::loki::ApiVersion;
use skald_http::error::HandlerResult;
use skald_http::response::with_content_type;
use skald_model::Timestamp;
use skald_rpc::frontend::{QueryData, QueryResponse, Series};

use super::chunks::{JsonDocument, ListWriter, RowWriter};
use super::json;
use super::responder::{Cost, JSON_MEDIA_TYPE, Responder};
use super::stats::StatsDetail;
use super::streams::{EncodingFlags, LabelLayout, StreamWriter, labels_bytes, merged_labels_bytes};

/// Up to this size, every entry is assumed to have its own labels, which saves counting the distinct ones.
const MAX_ESTIMATED_LABEL_BYTES: usize = 2 << 20;

/// Encodes a query result as JSON. `flags` only affect log stream results.
pub(crate) async fn respond(
    responder: &Responder,
    response: QueryResponse,
    flags: EncodingFlags,
    detail: StatsDetail,
) -> HandlerResult {
    let cost = cost(&response, &flags);
    let mut suffix = b"],".to_vec();
    responder.write_stats(&mut suffix, &response.stats, detail);
    suffix.extend_from_slice(b"}}\n");

    responder.stream(JSON_MEDIA_TYPE, cost, move || document(response, &flags, suffix)).await
}

pub(super) fn cost(response: &QueryResponse, flags: &EncodingFlags) -> Cost {
    match &response.data {
        QueryData::Streams(entries) => {
            let label_bytes: usize = entries.iter().map(|entry| labels_bytes(&entry.labels)).sum();
            let line_bytes: usize = entries.iter().map(|entry| entry.line.len()).sum();
            let unreserved_bytes = match flags.label_layout() {
                LabelLayout::Categorized => 0,
                LabelLayout::Merged if label_bytes <= MAX_ESTIMATED_LABEL_BYTES => label_bytes,
                LabelLayout::Merged => merged_labels_bytes(entries),
            };
            Cost { result_bytes: label_bytes + line_bytes, unreserved_bytes }
        }
        QueryData::Matrix(series) | QueryData::Vector(series) => {
            let result_bytes =
                series.iter().map(|s| s.labels.packed().len() + size_of_val(&s.samples[..])).sum();
            let unreserved_bytes = if response.memory.is_some() { 0 } else { result_bytes };
            Cost { result_bytes, unreserved_bytes }
        }
        QueryData::Scalar(..) => Cost { result_bytes: 0, unreserved_bytes: 0 },
    }
}

fn document(response: QueryResponse, flags: &EncodingFlags, suffix: Vec<u8>) -> JsonDocument {
    let mut prefix = b"{\"status\":\"success\",".to_vec();
    write_warnings(&mut prefix, &response.warnings);
    let rows = open_result(&mut prefix, response.data, flags);
    JsonDocument { prefix, rows, suffix, _reservation: response.memory }
}

/// Appends the field `warnings` and a comma, unless there are none.
pub(crate) fn write_warnings(out: &mut Vec<u8>, warnings: &[String]) {
    if !warnings.is_empty() {
        out.extend_from_slice(b"\"warnings\":");
        json::write_strings(out, warnings.iter().map(String::as_str));
        out.push(b',');
    }
}

/// Appends `"data":{…,"result":[` to `prefix`, and returns the writer for the rest of the array.
fn open_result(prefix: &mut Vec<u8>, data: QueryData, flags: &EncodingFlags) -> Box<dyn RowWriter> {
    prefix.extend_from_slice(b"\"data\":{\"resultType\":");
    match data {
        QueryData::Streams(entries) => {
            prefix.extend_from_slice(b"\"streams\",");
            flags.write(prefix);
            prefix.extend_from_slice(b"\"result\":[");
            Box::new(StreamWriter::new(entries, ApiVersion::V1, flags.label_layout()))
        }
        QueryData::Matrix(series) => {
            prefix.extend_from_slice(b"\"matrix\",\"result\":[");
            ListWriter::new(series, write_matrix_row)
        }
        QueryData::Vector(series) => {
            prefix.extend_from_slice(b"\"vector\",\"result\":[");
            ListWriter::new(series, write_vector_row)
        }
        QueryData::Scalar(time, value) => {
            prefix.extend_from_slice(b"\"scalar\",\"result\":[");
            // Loki reports scalar timestamps in milliseconds, unlike all other samples.
            json::write_integer(prefix, time.div_euclid(json::NANOS_PER_MILLI));
            prefix.push(b',');
            json::write_quoted_float(prefix, value);
            // The scalar is already in the prefix, so no rows remain.
            ListWriter::new(Vec::new(), write_vector_row)
        }
    }
}

/// Streams `rows` as the last field of a JSON object. `prefix` is the object up to the opening bracket of the list,
/// and `bytes` is the total size of the rows.
pub(crate) async fn respond_with_list(
    responder: &Responder,
    prefix: Vec<u8>,
    rows: Box<dyn RowWriter>,
    bytes: usize,
) -> HandlerResult {
    let document = JsonDocument { prefix, rows, suffix: b"]}\n".into(), _reservation: None };
    let cost = Cost { result_bytes: bytes, unreserved_bytes: bytes };
    responder.stream(JSON_MEDIA_TYPE, cost, || document).await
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
