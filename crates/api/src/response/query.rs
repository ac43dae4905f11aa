//! Streaming JSON encoding of query responses. Rows are encoded incrementally, so a client starts receiving a
//! large response before all of it is encoded.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::stream;
use skald_http::response::with_content_type;
use skald_model::{Labels, ResultCells, ResultRows};
use skald_rpc::frontend::{QueryData, QueryResponse, Series};
use skald_rpc::memory::QueryReservation;

use super::chunks::RowWriter;
use super::streams::{EncodingFlags, StreamWriter};
use super::{json, parquet, stats};

/// Approximate chunk size. Smaller responses are sent as a single chunk.
const CHUNK_BYTES: usize = 64 << 10;

/// Encodes a query result as JSON. `flags` only affect log stream results. `explain` adds the executed plan
/// to the statistics.
pub(crate) fn respond(response: QueryResponse, flags: &EncodingFlags, explain: bool) -> Response {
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
            Box::new(SeriesWriter::new(series, true))
        }
        QueryData::Vector(series) => {
            prefix.extend_from_slice(b"\"vector\",\"result\":[");
            suffix.extend_from_slice(b"],");
            Box::new(SeriesWriter::new(series, false))
        }
        QueryData::Scalar(time, value) => {
            prefix.extend_from_slice(b"\"scalar\",\"result\":[");
            // Loki reports scalar timestamps in milliseconds, unlike all other samples.
            json::write_integer(&mut prefix, time.div_euclid(1_000_000));
            prefix.push(b',');
            json::write_quoted_float(&mut prefix, value);
            prefix.extend_from_slice(b"],");
            Box::new(SeriesWriter::new(Vec::new(), false))
        }
    };
    stats::write(&mut suffix, &response.stats, explain);
    suffix.extend_from_slice(b"}}\n");
    chunked_response(Chunks { buffer: prefix, rows: Some(rows), suffix, reservation: response.memory })
}

/// Converts a query result to rows for Parquet encoding.
pub(crate) fn to_rows(data: &QueryData) -> ResultRows {
    let series = match data {
        QueryData::Streams(entries) => return parquet::to_rows(entries),
        QueryData::Matrix(series) | QueryData::Vector(series) => &series[..],
        QueryData::Scalar(time, value) => {
            &[Series { labels: Labels::empty(), samples: vec![(*time, *value)] }]
        }
    };
    let samples = || series.iter().flat_map(|s| s.samples.iter().map(|sample| (&s.labels, sample)));
    ResultRows {
        times: samples().map(|(_, sample)| sample.0).collect(),
        labels: samples().map(|(labels, _)| labels.clone()).collect(),
        cells: ResultCells::Values(samples().map(|(_, sample)| sample.1).collect()),
    }
}

/// Wraps already encoded JSON in a response.
pub(crate) fn json_response(body: Vec<u8>) -> Response {
    with_json_type(Body::from(body))
}

/// Streams `chunks` as the response body, or sends a fixed-length body if there is only one chunk.
pub(crate) fn chunked_response(mut chunks: Chunks) -> Response {
    let first = chunks.next().unwrap_or_default();
    if chunks.rows.is_none() {
        return with_json_type(Body::from(first));
    }
    let body = std::iter::once(first).chain(chunks).map(Ok::<_, std::convert::Infallible>);
    with_json_type(Body::from_stream(stream::iter(body)))
}

fn with_json_type(body: Body) -> Response {
    with_content_type(body, "application/json; charset=UTF-8")
}

/// Iterator over the chunks of a JSON response body.
pub(super) struct Chunks {
    /// JSON that is encoded but not yet sent.
    pub(super) buffer: Vec<u8>,
    /// Rows still to encode. `None` once all are written.
    pub(super) rows: Option<Box<dyn RowWriter>>,
    /// JSON that follows the rows.
    pub(super) suffix: Vec<u8>,
    /// Query memory held until all rows are written.
    pub(super) reservation: Option<Arc<QueryReservation>>,
}

impl Iterator for Chunks {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let rows = self.rows.as_mut()?;
        while self.buffer.len() < CHUNK_BYTES {
            if !rows.write_next(&mut self.buffer) {
                self.buffer.append(&mut self.suffix);
                (self.rows, self.reservation) = (None, None);
                break;
            }
        }
        // The next chunk will be about the same size.
        let next_buffer =
            if self.rows.is_some() { Vec::with_capacity(self.buffer.len()) } else { Vec::new() };
        Some(Bytes::from(std::mem::replace(&mut self.buffer, next_buffer)))
    }
}

struct SeriesWriter {
    series: std::vec::IntoIter<Series>,
    is_matrix: bool,
    is_first: bool,
}

impl SeriesWriter {
    fn new(series: Vec<Series>, is_matrix: bool) -> Self {
        Self { series: series.into_iter(), is_matrix, is_first: true }
    }
}

impl RowWriter for SeriesWriter {
    fn write_next(&mut self, out: &mut Vec<u8>) -> bool {
        let Some(series) = self.series.next() else { return false };
        if !std::mem::take(&mut self.is_first) {
            out.push(b',');
        }
        out.extend_from_slice(b"{\"metric\":");
        json::write_labels(out, series.labels.as_ref());
        if self.is_matrix {
            out.extend_from_slice(b",\"values\":[");
            for (i, (time, value)) in series.samples.iter().enumerate() {
                if i > 0 {
                    out.push(b',');
                }
                write_sample(out, *time, *value);
            }
            out.push(b']');
        } else if let Some((time, value)) = series.samples.first() {
            out.extend_from_slice(b",\"value\":");
            write_sample(out, *time, *value);
        }
        out.push(b'}');
        true
    }
}

fn write_sample(out: &mut Vec<u8>, time: i64, value: f64) {
    out.push(b'[');
    json::write_seconds(out, time);
    out.push(b',');
    json::write_quoted_float(out, value);
    out.push(b']');
}

#[cfg(test)]
mod tests;
