//! Query results as Parquet files.
//!
//! Every row repeats its labels, so a file can take far more memory than its result. It is written in row groups of
//! bounded size.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use skald_http::error::HandlerResult;
use skald_model::{EntryLabels, Labels, LogEntry, Result, ResultCells, ResultRows};
use skald_rpc::frontend::{QueryData, QueryResponse, Series};

use super::chunks::{BodyWriter, Progress};
use super::responder::{Cost, Responder};
use super::streams::{labels_bytes, merge_labels};

/// The media type of Parquet files.
pub(crate) const PARQUET_MEDIA_TYPE: &str = "application/vnd.apache.parquet";

/// A row group ends once its rows take this much memory in the encoder.
const ROW_GROUP_BYTES: usize = 8 << 20;
/// The encoder's memory for a label or a row, in addition to its text.
const VALUE_OVERHEAD_BYTES: usize = 96;

/// Creates encoders that write query results as Parquet files.
pub trait ResultEncoderFactory: Send + Sync + 'static {
    /// Starts a new file with columns for the timestamp, the labels, and either log lines (if `has_lines` is
    /// set) or sample values.
    ///
    /// # Errors
    /// Fails if the Parquet writer cannot be created.
    fn create(&self, has_lines: bool) -> Result<Box<dyn ResultEncoder>>;
}

/// Incrementally encodes one query result as a Parquet file.
pub trait ResultEncoder: Send {
    /// Appends rows and returns the bytes produced since the previous call.
    ///
    /// # Errors
    /// Fails if the rows cannot be encoded.
    fn encode(&mut self, rows: &ResultRows) -> Result<Vec<u8>>;

    /// Finishes the file and returns the remaining bytes, including the footer.
    ///
    /// # Errors
    /// Fails if the remaining data cannot be encoded.
    fn finish(self: Box<Self>) -> Result<Vec<u8>>;
}

/// Streams `response` through `encoder`.
pub(crate) async fn respond(
    responder: &Responder,
    mut response: QueryResponse,
    encoder: Box<dyn ResultEncoder>,
) -> HandlerResult {
    if let QueryData::Scalar(time, value) = response.data {
        response.data =
            QueryData::Vector(vec![Series { labels: Labels::empty(), samples: vec![(time, value)] }]);
    }

    let cost = match &response.data {
        QueryData::Streams(entries) => entries_cost(entries),
        QueryData::Matrix(series) | QueryData::Vector(series) => {
            cost(series.iter().map(|s| s.samples.len() * sample_bytes(s)))
        }
        QueryData::Scalar(..) => entries_cost(&[]),
    };

    let writer = FileWriter { response, encoder: Some(encoder), next_item: 0, next_sample: 0 };
    responder.stream(PARQUET_MEDIA_TYPE, cost, || writer).await
}

/// Returns the cost of encoding `entries` one row group at a time.
pub(crate) fn entries_cost(entries: &[LogEntry]) -> Cost {
    cost(entries.iter().map(entry_bytes))
}

fn cost(row_bytes: impl Iterator<Item = usize>) -> Cost {
    let mut result_bytes = 0;
    for bytes in row_bytes {
        result_bytes = ROW_GROUP_BYTES.min(result_bytes + bytes);
        if result_bytes == ROW_GROUP_BYTES {
            break;
        }
    }

    // The rows, and their encoded form.
    Cost { result_bytes, unreserved_bytes: 2 * result_bytes }
}

fn entry_bytes(entry: &LogEntry) -> usize {
    let EntryLabels { stream, structured_metadata, parsed } = &*entry.labels;
    let values = 1 + stream.len() + structured_metadata.len() + parsed.len();
    entry.line.len() + labels_bytes(&entry.labels) + values * VALUE_OVERHEAD_BYTES
}

fn sample_bytes(series: &Series) -> usize {
    series.labels.packed().len() + (1 + series.labels.len()) * VALUE_OVERHEAD_BYTES
}

/// Returns as many of the first `entries` as make a row group.
pub(crate) fn first_row_group(entries: &[LogEntry]) -> ResultRows {
    let mut count = 0;
    let mut bytes = 0;
    while count < entries.len() && bytes < ROW_GROUP_BYTES {
        bytes += entry_bytes(&entries[count]);
        count += 1;
    }
    to_rows(&entries[..count])
}

struct FileWriter {
    response: QueryResponse,
    /// Taken to write the footer.
    encoder: Option<Box<dyn ResultEncoder>>,
    /// The position of the next entry or series.
    next_item: usize,
    /// The position within that series.
    next_sample: usize,
}

impl FileWriter {
    /// Returns no rows at the end of the result.
    fn next_row_group(&mut self) -> ResultRows {
        let all_series = match &self.response.data {
            QueryData::Streams(entries) => {
                let rows = first_row_group(&entries[self.next_item..]);
                self.next_item += rows.times.len();
                return rows;
            }
            QueryData::Matrix(series) | QueryData::Vector(series) => &series[..],
            QueryData::Scalar(..) => &[],
        };

        let mut times = Vec::new();
        let mut labels = Vec::new();
        let mut values = Vec::new();
        let mut bytes = 0;
        while bytes < ROW_GROUP_BYTES
            && let Some(series) = all_series.get(self.next_item)
        {
            let Some((time, value)) = series.samples.get(self.next_sample) else {
                self.next_item += 1;
                self.next_sample = 0;
                continue;
            };

            times.push(*time);
            labels.push(series.labels.clone());
            values.push(*value);
            bytes += sample_bytes(series);
            self.next_sample += 1;
        }
        ResultRows { times, labels, cells: ResultCells::Values(values) }
    }
}

impl BodyWriter for FileWriter {
    fn write_chunk(&mut self, out: &mut Vec<u8>) -> Result<Progress> {
        let rows = self.next_row_group();
        write_row_group(&mut self.encoder, &rows, out)?;
        Ok(if self.encoder.is_some() { Progress::Unfinished } else { Progress::Complete })
    }
}

/// Appends `rows`. Without any, takes `encoder` and appends the footer.
pub(crate) fn write_row_group(
    encoder: &mut Option<Box<dyn ResultEncoder>>,
    rows: &ResultRows,
    out: &mut Vec<u8>,
) -> Result<()> {
    if rows.times.is_empty()
        && let Some(finished) = encoder.take()
    {
        out.extend(finished.finish()?);
    } else if let Some(encoder) = encoder {
        out.extend(encoder.encode(rows)?);
    }
    Ok(())
}

/// Converts entries to result rows. As in Loki, all labels of an entry are merged into one column.
fn to_rows(entries: &[LogEntry]) -> ResultRows {
    // Most entries share their label allocation, so merge each one only once.
    let mut merged_labels: HashMap<*const EntryLabels, Labels> = HashMap::new();
    let mut labels = Vec::with_capacity(entries.len());
    for entry in entries {
        let merged =
            merged_labels.entry(Arc::as_ptr(&entry.labels)).or_insert_with(|| merge_labels(&entry.labels));
        labels.push(merged.clone());
    }

    let times = entries.iter().map(|entry| entry.timestamp).collect();
    let lines = entries.iter().map(utf8_line).collect();
    ResultRows { times, labels, cells: ResultCells::Lines(lines) }
}

/// Returns the line with invalid UTF-8 replaced. A valid line is not copied.
#[inline]
fn utf8_line(entry: &LogEntry) -> Bytes {
    match String::from_utf8_lossy(&entry.line) {
        Cow::Borrowed(_) => entry.line.clone(),
        Cow::Owned(text) => text.into(),
    }
}
