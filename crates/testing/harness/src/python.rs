//! Runs Python, mainly to read tables with DuckDB and `deltalake`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::push::Entry;
use crate::response::sorted_pairs;
use crate::workspace;

/// A third-party tool that reads a table independently of Skald.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    /// DuckDB, reading the Parquet files listed in the Delta log.
    DuckdbFiles,
    /// DuckDB's `delta_scan`, which needs its delta extension.
    DuckdbDelta,
    /// The `deltalake` Python package.
    Deltalake,
}

impl Reader {
    /// All readers.
    pub const ALL: [Self; 3] = [Self::DuckdbFiles, Self::DuckdbDelta, Self::Deltalake];

    /// Returns the name used by `table_rows.py` and in messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::DuckdbFiles => "duckdb-files",
            Self::DuckdbDelta => "duckdb-delta",
            Self::Deltalake => "deltalake",
        }
    }
}

/// A table row as returned by a [`Reader`].
#[derive(Clone, Debug)]
pub struct Row {
    /// The labels of the stream, as a JSON object.
    pub labels: Value,
    /// The log entry.
    pub entry: Entry,
}

/// Returns a command that runs `$PYTHON`, or `python3` by default.
pub fn command() -> Command {
    Command::new(std::env::var_os("PYTHON").unwrap_or_else(|| "python3".into()))
}

/// Tries to import `modules`. Returns the error message on failure, and `None` on success.
pub fn import_error(modules: &[&str]) -> Option<String> {
    let output = match command().arg("-c").arg(format!("import {}", modules.join(","))).output() {
        Ok(output) => output,
        Err(error) => return Some(format!("failed to start python3: {error}")),
    };
    if output.status.success() {
        return None;
    }
    let message = String::from_utf8_lossy(&output.stderr);
    Some(message.lines().last().unwrap_or("python3 failed").to_owned())
}

/// Returns the table rows that match the SQL `condition`, or `None` if the reader is not installed.
pub fn table_rows(reader: Reader, table: &Path, condition: &str) -> Result<Option<Vec<Row>>> {
    read_rows(reader, table, condition, None)
}

/// Like [`table_rows`], at a given table version. [`Reader::DuckdbDelta`] can only read the latest version.
pub fn table_rows_at(
    reader: Reader,
    table: &Path,
    condition: &str,
    version: u64,
) -> Result<Option<Vec<Row>>> {
    read_rows(reader, table, condition, Some(version))
}

fn read_rows(
    reader: Reader,
    table: &Path,
    condition: &str,
    version: Option<u64>,
) -> Result<Option<Vec<Row>>> {
    const EXIT_READER_UNAVAILABLE: i32 = 3;
    let script = workspace::root().join("crates/testing/system-tests/python/table_rows.py");
    let mut command = command();
    command.arg(script).arg(reader.name()).arg(table).arg(condition);
    command.args(version.map(|v| v.to_string()));
    let output = command.output().with_context(|| format!("failed to start {command:?}"))?;
    if output.status.code() == Some(EXIT_READER_UNAVAILABLE) {
        return Ok(None);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{} failed on {}:\n{stderr}", reader.name(), table.display());
    let text = String::from_utf8(output.stdout).context("output of table_rows.py is not UTF-8")?;
    text.lines().map(parse_row).collect::<Result<Vec<_>>>().map(Some)
}

fn parse_row(line: &str) -> Result<Row> {
    let value: Value = serde_json::from_str(line).with_context(|| format!("invalid JSON: {line}"))?;
    let string_field = |key: &str| value[key].as_str().with_context(|| format!("missing {key} in {line}"));
    let metadata = value["metadata"].as_object().with_context(|| format!("missing metadata in {line}"))?;
    let metadata = sorted_pairs(metadata);
    Ok(Row {
        labels: serde_json::from_str(string_field("labels")?)
            .with_context(|| format!("invalid labels JSON in {line}"))?,
        entry: Entry {
            timestamp: value["timestamp"].as_i64().with_context(|| format!("missing timestamp in {line}"))?,
            line: string_field("line")?.to_owned(),
            metadata,
        },
    })
}
