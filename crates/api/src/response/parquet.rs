//! Query results as Parquet files.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use skald_model::{EntryLabels, Labels, LogEntry, Result, ResultCells, ResultRows};

use super::streams::merge_labels;

/// The media type of Parquet files.
pub(crate) const PARQUET_MEDIA_TYPE: &str = "application/vnd.apache.parquet";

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

/// Converts entries to result rows. As in Loki, all labels of an entry are merged into one column.
pub(crate) fn to_rows(entries: &[LogEntry]) -> ResultRows {
    // Most entries share their label allocation, so merge each one only once.
    let mut merged_labels: HashMap<*const EntryLabels, Labels> = HashMap::new();
    let labels = |e: &LogEntry| {
        merged_labels.entry(Arc::as_ptr(&e.labels)).or_insert_with(|| merge_labels(&e.labels)).clone()
    };
    let line = |e: &LogEntry| match String::from_utf8_lossy(&e.line) {
        Cow::Borrowed(_) => e.line.clone(),
        Cow::Owned(text) => text.into(),
    };
    ResultRows {
        times: entries.iter().map(|e| e.timestamp).collect(),
        labels: entries.iter().map(labels).collect(),
        cells: ResultCells::Lines(entries.iter().map(line).collect()),
    }
}
