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
use skald_rpc::memory::QueryReservation;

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
    response: QueryResponse,
    encoder: Box<dyn ResultEncoder>,
) -> HandlerResult {
    let cursor = Cursor::new(response.data);
    let cost = cursor.cost();
    let writer = FileWriter { cursor, _reservation: response.memory, file: ParquetFile::new(encoder) };
    responder.stream(PARQUET_MEDIA_TYPE, cost, || writer).await
}

/// Returns the cost of encoding `entries` one row group at a time.
pub(crate) fn entries_cost(entries: &[LogEntry]) -> Cost {
    cost(entries.iter().map(entry_bytes))
}

/// Returns the memory cost of encoding rows of the given sizes. Only one row group is encoded at a time, so the
/// cost is capped at that of a full row group.
fn cost(row_bytes: impl Iterator<Item = usize>) -> Cost {
    let mut result_bytes = 0;
    for bytes in row_bytes {
        result_bytes = ROW_GROUP_BYTES.min(result_bytes + bytes);
        if result_bytes == ROW_GROUP_BYTES {
            break;
        }
    }

    // A row group is in memory twice: as rows, and in encoded form.
    Cost { result_bytes, unreserved_bytes: 2 * result_bytes }
}

/// Returns the encoder's memory for the row of `entry`, which has one value for the line and one per label.
fn entry_bytes(entry: &LogEntry) -> usize {
    let EntryLabels { stream, structured_metadata, parsed } = &*entry.labels;
    let values = 1 + stream.len() + structured_metadata.len() + parsed.len();
    entry.line.len() + labels_bytes(&entry.labels) + values * VALUE_OVERHEAD_BYTES
}

/// Returns the encoder's memory for the row of one sample of `series`.
fn sample_bytes(series: &Series) -> usize {
    series.labels.packed().len() + (1 + series.labels.len()) * VALUE_OVERHEAD_BYTES
}

/// Converts the leading `entries` that fill one row group. Returns `None` if there are no entries.
pub(crate) fn first_row_group(entries: &[LogEntry]) -> Option<ResultRows> {
    let mut count = 0;
    let mut bytes = 0;
    while count < entries.len() && bytes < ROW_GROUP_BYTES {
        bytes += entry_bytes(&entries[count]);
        count += 1;
    }
    (count > 0).then(|| to_rows(&entries[..count]))
}

/// A query result, and the position of its next row.
enum Cursor {
    Entries { entries: Vec<LogEntry>, next_entry: usize },
    Samples(SampleCursor),
}

impl Cursor {
    fn new(data: QueryData) -> Self {
        match data {
            QueryData::Streams(entries) => Self::Entries { entries, next_entry: 0 },
            QueryData::Matrix(series) | QueryData::Vector(series) => Self::Samples(SampleCursor::new(series)),
            QueryData::Scalar(time, value) => {
                let series = Series { labels: Labels::empty(), samples: vec![(time, value)] };
                Self::Samples(SampleCursor::new(vec![series]))
            }
        }
    }

    fn cost(&self) -> Cost {
        match self {
            Self::Entries { entries, .. } => entries_cost(entries),
            Self::Samples(cursor) => {
                cost(cursor.series.iter().map(|series| series.samples.len() * sample_bytes(series)))
            }
        }
    }

    /// Returns `None` at the end of the result.
    fn next_row_group(&mut self) -> Option<ResultRows> {
        match self {
            Self::Entries { entries, next_entry } => {
                let rows = first_row_group(&entries[*next_entry..])?;
                *next_entry += rows.times.len();
                Some(rows)
            }
            Self::Samples(cursor) => cursor.next_row_group(),
        }
    }
}

/// The result of a metric query. Its next row is `series[next_series].samples[next_sample]`.
struct SampleCursor {
    series: Vec<Series>,
    next_series: usize,
    next_sample: usize,
}

impl SampleCursor {
    fn new(series: Vec<Series>) -> Self {
        Self { series, next_series: 0, next_sample: 0 }
    }

    fn next_row_group(&mut self) -> Option<ResultRows> {
        let mut times = Vec::new();
        let mut labels = Vec::new();
        let mut values = Vec::new();
        let mut bytes = 0;
        while bytes < ROW_GROUP_BYTES
            && let Some(series) = self.series.get(self.next_series)
        {
            let Some((time, value)) = series.samples.get(self.next_sample) else {
                self.next_series += 1;
                self.next_sample = 0;
                continue;
            };

            times.push(*time);
            labels.push(series.labels.clone());
            values.push(*value);
            bytes += sample_bytes(series);
            self.next_sample += 1;
        }

        if times.is_empty() {
            return None;
        }
        Some(ResultRows { times, labels, cells: ResultCells::Values(values) })
    }
}

/// Writes a response body: one row group per chunk, and then the footer.
struct FileWriter {
    cursor: Cursor,
    /// Holds the query memory of the result until the writer is dropped.
    _reservation: Option<Arc<QueryReservation>>,
    file: ParquetFile,
}

impl BodyWriter for FileWriter {
    fn write_chunk(&mut self, out: &mut Vec<u8>) -> Result<Progress> {
        let Some(rows) = self.cursor.next_row_group() else {
            self.file.write_footer(out)?;
            return Ok(Progress::Complete);
        };
        self.file.write_row_group(&rows, out)?;
        Ok(Progress::Unfinished)
    }
}

/// A Parquet file that is being written. Writes after the footer do nothing.
pub(crate) struct ParquetFile {
    /// `None` once the footer is written, because that consumes the encoder.
    encoder: Option<Box<dyn ResultEncoder>>,
}

impl ParquetFile {
    pub(crate) fn new(encoder: Box<dyn ResultEncoder>) -> Self {
        Self { encoder: Some(encoder) }
    }

    pub(crate) fn write_row_group(&mut self, rows: &ResultRows, out: &mut Vec<u8>) -> Result<()> {
        if let Some(encoder) = &mut self.encoder {
            out.extend(encoder.encode(rows)?);
        }
        Ok(())
    }

    pub(crate) fn write_footer(&mut self, out: &mut Vec<u8>) -> Result<()> {
        if let Some(encoder) = self.encoder.take() {
            out.extend(encoder.finish()?);
        }
        Ok(())
    }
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
