//! Verifies that deletes are atomic per block for concurrent external readers.
//!
//! In every table version, a block must contain either all or none of the rows that match a delete request,
//! and every other row exactly once.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use skald_harness::push::Entry;
use skald_harness::python::{self, Reader, Row};
use skald_harness::server::Client;

use super::{COMPACTION_TIMEOUT, NOON, POLL_INTERVAL, SECOND, data_set};

struct DeleteRequest {
    query: &'static str,
    /// Returns `true` for the rows that the query matches.
    matches: fn(&RowKey) -> bool,
}

/// The first request matches some lines, and the third matches a whole stream. The second matches nothing, so
/// the compactor rewrites no block and only records in the Delta log that it has applied the request.
const REQUESTS: [DeleteRequest; 3] = [
    DeleteRequest {
        query: "{app=~\"checkout|night\"} |= \"\\\"result\\\":\\\"timeout\\\"\"",
        matches: |row| !row.labels.contains("gateway") && row.line.contains("timeout"),
    },
    DeleteRequest { query: "{app=\"gateway\"} |= \"51d0c0de9e3779b9\"", matches: |_| false },
    DeleteRequest { query: "{app=\"gateway\"}", matches: |row| row.labels.contains("gateway") },
];

/// Length of a slice, in nanoseconds. The compactor divides each day into slices, and never writes a block that
/// spans two of them. This data set is so small that each slice becomes exactly one block, so a row's slice
/// identifies its block.
const SLICE_DURATION: i64 = 2 * 3600 * SECOND;

/// A row in comparable form.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RowKey {
    timestamp: i64,
    labels: String,
    line: String,
    metadata: Vec<(String, String)>,
}

impl RowKey {
    fn new(labels: &serde_json::Value, entry: Entry) -> Self {
        let Entry { timestamp, line, metadata } = entry;
        Self { timestamp, labels: labels.to_string(), line, metadata }
    }

    fn slice(&self) -> i64 {
        self.timestamp.div_euclid(SLICE_DURATION)
    }
}

/// Returns the pushed entries as rows.
fn pushed() -> BTreeSet<RowKey> {
    let mut keys = BTreeSet::new();
    for stream in data_set() {
        let labels = stream.labels.into_iter().map(|(name, value)| (name, value.into())).collect();
        let labels = serde_json::Value::Object(labels);
        keys.extend(stream.entries.into_iter().map(|entry| RowKey::new(&labels, entry)));
    }
    keys
}

/// The rows that a reader may see: all of `pushed`, except that the rows matching one request within one
/// block may be missing as a group.
struct Expected {
    pushed: BTreeSet<RowKey>,
    /// Number of requests sent so far.
    requests: usize,
}

impl Expected {
    /// Returns the index of the first sent request that matches `row`.
    fn matching_request(&self, row: &RowKey) -> Option<usize> {
        REQUESTS[..self.requests].iter().position(|request| (request.matches)(row))
    }

    /// Returns the rows that remain once all sent requests are applied.
    fn remaining(&self) -> BTreeSet<RowKey> {
        self.pushed.iter().filter(|row| self.matching_request(row).is_none()).cloned().collect()
    }

    /// Returns a description of the first violation in the rows that a reader returned.
    fn violation(&self, rows: Vec<Row>) -> Option<String> {
        let count = rows.len();
        let found: BTreeSet<RowKey> =
            rows.into_iter().map(|row| RowKey::new(&row.labels, row.entry)).collect();
        if found.len() < count {
            return Some(format!("{} of {count} rows are duplicates", count - found.len()));
        }
        if let Some(row) = found.difference(&self.pushed).next() {
            return Some(format!("a row was never pushed: {row:?}"));
        }

        // The numbers of present and deleted rows, by request and block.
        let mut blocks: BTreeMap<(usize, i64), (usize, usize)> = BTreeMap::new();
        for row in &self.pushed {
            let is_present = found.contains(row);
            match self.matching_request(row) {
                None if is_present => {}
                None => return Some(format!("a row is missing: {row:?}")),
                Some(request) => {
                    let (present, deleted) = blocks.entry((request, row.slice())).or_default();
                    if is_present {
                        *present += 1;
                    } else {
                        *deleted += 1;
                    }
                }
            }
        }

        let (block, (present, deleted)) =
            blocks.into_iter().find(|(_, (present, deleted))| *present > 0 && *deleted > 0)?;
        Some(format!(
            "partial delete for (request, slice) {block:?}: {present} rows present, {deleted} deleted"
        ))
    }
}

/// Sends the delete requests while all readers are reading. Returns `true` if there are no violations. The
/// table must already be compacted.
pub(super) fn run(client: &Client, table: &Path) -> Result<bool> {
    let mut passed = true;
    let mut expected = Expected { pushed: pushed(), requests: 0 };
    for DeleteRequest { query, .. } in REQUESTS {
        expected.requests += 1;
        let before = latest_version(table)?;
        let ReadSummary { reads, violations } =
            read_concurrently(table, &expected, || delete_and_wait(client, query, &expected.remaining()))?;
        let last = latest_version(table)?;

        println!("{} {reads} reads while {query} was deleted", report(&violations));
        passed &= violations.is_empty();
        passed &= check_versions(table, &expected, before..=last)?;
    }
    passed &= check_final_state(client, table, &expected)?;
    Ok(passed)
}

/// Prints the violations and returns the status label for the report.
fn report(violations: &[String]) -> &'static str {
    for violation in violations {
        println!("     {violation}");
    }
    if violations.is_empty() { "ok  " } else { "FAIL" }
}

/// What one or more readers observed.
#[derive(Default)]
struct ReadSummary {
    reads: usize,
    violations: Vec<String>,
}

/// Runs all readers in a loop while `action` runs, and once more afterwards.
fn read_concurrently(
    table: &Path,
    expected: &Expected,
    action: impl FnOnce() -> Result<()>,
) -> Result<ReadSummary> {
    let done = &AtomicBool::new(false);
    thread::scope(|scope| {
        let threads =
            Reader::ALL.map(|reader| scope.spawn(move || read_until(done, reader, table, expected)));
        let outcome = action();
        done.store(true, Ordering::Relaxed);

        let mut total = ReadSummary::default();
        for thread in threads {
            let summary = thread.join().expect("reader thread panicked")?;
            total.reads += summary.reads;
            total.violations.extend(summary.violations);
        }
        outcome.map(|()| total)
    })
}

/// Reads the table repeatedly. The last read starts after `done` is set.
fn read_until(done: &AtomicBool, reader: Reader, table: &Path, expected: &Expected) -> Result<ReadSummary> {
    let mut summary = ReadSummary::default();
    loop {
        let is_last = done.load(Ordering::Relaxed);
        let Some(rows) = python::table_rows(reader, table, "true")? else { break };

        summary.reads += 1;
        if let Some(violation) = expected.violation(rows) {
            summary.violations.push(format!("{}: {violation}", reader.name()));
        }
        if is_last {
            break;
        }
    }
    Ok(summary)
}

/// Sends a delete request and waits until the compactor has processed it.
fn delete_and_wait(client: &Client, query: &str, remaining: &BTreeSet<RowKey>) -> Result<()> {
    let start = (NOON / SECOND - 24 * 3600).to_string();
    let parameters = [("query", query), ("start", start.as_str())];
    let response = client.post_params("/loki/api/v1/delete", &parameters)?;
    ensure!(response.status == 204, "deleting {query}: status {}: {}", response.status, response.text());

    // LogQL hides the rows immediately; SQL readers see the delete only after the rewrite.
    let entries = super::run_logql(client, super::QUERIES[0].logql)?;
    if entries.len() != remaining.len() {
        bail!("expected {} entries after deleting {query}, got {}", remaining.len(), entries.len());
    }

    let start = Instant::now();
    loop {
        let status = client.get_json("/compactor/status")?;
        let requests = client.get_json("/loki/api/v1/delete")?;
        let is_done = requests
            .as_array()
            .is_some_and(|requests| requests.iter().all(|request| request["status"] == "processed"));
        if is_done && status["tables"][0]["rows"].as_u64() == Some(remaining.len() as u64) {
            return Ok(());
        }
        if start.elapsed() > COMPACTION_TIMEOUT {
            bail!("delete request {query} was not processed within {COMPACTION_TIMEOUT:?}: {status}");
        }
        sleep(POLL_INTERVAL);
    }
}

fn latest_version(table: &Path) -> Result<u64> {
    let log = table.join("_delta_log");
    let files = std::fs::read_dir(&log).with_context(|| format!("failed to list {}", log.display()))?;
    let mut latest = None;
    for file in files {
        let name = file.with_context(|| format!("failed to list {}", log.display()))?.file_name();
        let version = name.to_str().and_then(|name| name.strip_suffix(".json")?.parse::<u64>().ok());
        latest = latest.max(version);
    }
    latest.with_context(|| format!("no version in {}", log.display()))
}

/// Checks every table version in `versions`, including short-lived ones that the concurrent readers missed.
fn check_versions(table: &Path, expected: &Expected, versions: RangeInclusive<u64>) -> Result<bool> {
    let mut passed = true;
    for version in versions {
        for reader in [Reader::DuckdbFiles, Reader::Deltalake] {
            let rows = python::table_rows_at(reader, table, "true", version)?;
            let rows = rows.context("the Python packages are no longer available")?;
            let count = rows.len();
            let violations: Vec<String> = expected.violation(rows).into_iter().collect();
            println!("{} {:13} {count} rows in version {version}", report(&violations), reader.name());
            passed &= violations.is_empty();
        }
    }
    Ok(passed)
}

/// Checks that all readers and LogQL return exactly the remaining rows.
fn check_final_state(client: &Client, table: &Path, expected: &Expected) -> Result<bool> {
    let mut remaining: Vec<Entry> = Vec::new();
    for RowKey { timestamp, line, metadata, .. } in expected.remaining() {
        remaining.push(Entry { timestamp, line, metadata });
    }
    super::sort(&mut remaining);

    let select_all = &super::QUERIES[0];
    let mut passed = super::run_logql(client, select_all.logql)? == remaining;
    let status = if passed { "ok  " } else { "FAIL" };
    println!("{status} LogQL returns the {} remaining entries", remaining.len());
    for reader in Reader::ALL {
        passed &= super::compare(reader, table, select_all, &remaining)?;
    }
    Ok(passed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expected(requests: usize) -> Expected {
        Expected { pushed: pushed(), requests }
    }

    fn rows(keys: impl IntoIterator<Item = RowKey>) -> Vec<Row> {
        let row = |RowKey { timestamp, labels, line, metadata }: RowKey| Row {
            labels: serde_json::from_str(&labels).unwrap(),
            entry: Entry { timestamp, line, metadata },
        };
        keys.into_iter().map(row).collect()
    }

    #[test]
    fn accepts_block_before_or_after_delete() {
        let expected = expected(1);
        assert_eq!(expected.violation(rows(expected.pushed.clone())), None);
        assert_eq!(expected.violation(rows(expected.remaining())), None);
        let first = expected.pushed.iter().next().unwrap().slice();
        let blocks =
            expected.pushed.iter().filter(|r| expected.matching_request(r).is_none() || r.slice() == first);
        assert_eq!(expected.violation(rows(blocks.cloned())), None);
    }

    #[test]
    fn detects_partial_delete_within_block() {
        let expected = expected(1);
        let mut found = expected.pushed.clone();
        found.retain(|row| !(expected.matching_request(row).is_some() && row.line.contains("\"n\":7,")));
        assert!(expected.violation(rows(found)).unwrap().contains("partial delete"));
    }

    #[test]
    fn detects_missing_duplicate_and_unknown_rows() {
        let expected = expected(2);
        let mut missing = expected.remaining();
        let row = missing.pop_first().unwrap();
        assert!(expected.violation(rows(missing)).unwrap().contains("missing"));
        let duplicated = expected.remaining().into_iter().chain([row.clone()]);
        assert!(expected.violation(rows(duplicated)).unwrap().contains("duplicates"));
        let unknown = RowKey { line: "strange".into(), ..row };
        let unknown = expected.remaining().into_iter().chain([unknown]);
        assert!(expected.violation(rows(unknown)).unwrap().contains("never pushed"));
    }
}
