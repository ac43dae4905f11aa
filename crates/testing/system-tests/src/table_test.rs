//! Interoperability test of the Delta table with external SQL engines. It has five phases:
//!
//! 1. Run equivalent LogQL and SQL queries, during and after compaction, and compare the results.
//! 2. Delete rows while the engines are reading.
//! 3. Read the table from a checkpoint alone.
//! 4. Try to write to the table with another engine.
//! 5. Join logs with another table.

mod checkpoints;
mod deletes;
mod join;

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use skald_harness::push::{Entry, Stream, encode_json, encode_protobuf};
use skald_harness::python::{self, Reader};
use skald_harness::random::mix;
use skald_harness::server::{Client, Setup};
use skald_harness::workspace;

/// Options of `table`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Fail if the Python packages are missing.
    #[arg(long)]
    require: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Noon on 2026-01-01 UTC. Most entries share its date; only the last stream crosses midnight.
const NOON: i64 = 1_767_268_800_000_000_000;
const SECOND: i64 = 1_000_000_000;
const ENTRIES_PER_STREAM: i64 = 3_000;

/// Equivalent queries in LogQL and as an SQL predicate.
struct QueryPair {
    logql: &'static str,
    sql: &'static str,
    /// The expected number of entries.
    expected: usize,
}

const QUERIES: [QueryPair; 4] = [
    QueryPair { logql: "{job=\"table-test\"}", sql: "true", expected: 4 * ENTRIES_PER_STREAM as usize },
    QueryPair {
        logql: "{app=\"checkout\"} |= \"timeout\"",
        sql: "labels LIKE '%\"app\":\"checkout\"%' AND line LIKE '%timeout%'",
        expected: ENTRIES_PER_STREAM as usize / 10,
    },
    QueryPair {
        logql: "{app=\"night\"}",
        sql: "labels LIKE '%\"app\":\"night\"%'",
        expected: ENTRIES_PER_STREAM as usize,
    },
    QueryPair {
        logql: "{app=~\".+\"} |= \"no such thing\"",
        sql: "line LIKE '%no such thing%'",
        expected: 0,
    },
];

/// Runs the test. Returns `true` if all readers agree with LogQL.
pub(crate) fn run(args: &Args) -> Result<bool> {
    if let Some(reason) = python::import_error(&["duckdb", "deltalake"]) {
        println!("table-test: skipped: {reason} (pip install duckdb deltalake)");
        return Ok(!args.require);
    }
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let directory = tempfile::tempdir().context("failed to create a temporary directory")?;
    let setup = Setup::new(&binary, directory.path(), CONFIG)?;
    let server = setup.start()?;
    let client = setup.client();
    push(&client)?;

    // Compaction may be running or may not have started yet.
    let table = find_table(&setup.data_dir())?;
    println!("during compaction:");
    let mut passed = compare_all(&client, &table)?;
    // Push everything again. The table then contains duplicates until compaction deduplicates them.
    push(&client)?;
    wait_for_compaction(&client, &table)?;
    println!("after compaction:");
    passed &= compare_all(&client, &table)?;
    println!("during deletes:");
    passed &= deletes::run(&client, &table)?;
    server.stop()?;
    println!("from a checkpoint:");
    passed &= checkpoints::run(&table)?;
    println!("writes of another engine:");
    let script = workspace::root().join("crates/testing/system-tests/python/foreign_writes.py");
    passed &= python::command().arg(script).arg(&table).status().context("failed to start Python")?.success();
    print!("{}", setup.check_table()?);
    println!("joined with a table of runs:");
    passed &= join::run(&binary)?;
    println!("table-test: {}", if passed { "SQL and LogQL agree" } else { "SQL and LogQL differ" });
    Ok(passed)
}

fn compare_all(client: &Client, table: &Path) -> Result<bool> {
    let mut passed = true;
    for query in QUERIES {
        let entries = run_logql(client, query.logql)?;
        if entries.len() != query.expected {
            println!("FAIL {}: expected {} entries, got {}", query.logql, query.expected, entries.len());
            passed = false;
        }
        for reader in Reader::ALL {
            passed &= compare(reader, table, &query, &entries)?;
        }
    }
    Ok(passed)
}

/// Maximum time for the compactor to finish its pending work.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until the latest table version has no duplicate rows and no pending merges.
fn wait_for_compaction(client: &Client, table: &Path) -> Result<()> {
    let log = table.join("_delta_log");
    let start = Instant::now();
    loop {
        let status = client.get_json("/compactor/status")?;
        let table_status = &status["tables"][0];
        let rows = table_status["rows"].as_u64();
        let pending_merges = table_status["pending"]["merges"].as_u64();
        let next = table_status["version"].as_i64().unwrap_or(-1) + 1;
        let is_latest = !log.join(format!("{next:020}.json")).exists();
        if is_latest && rows == Some(QUERIES[0].expected as u64) && pending_merges == Some(0) {
            return Ok(());
        }
        if start.elapsed() > COMPACTION_TIMEOUT {
            bail!("compaction did not finish within {COMPACTION_TIMEOUT:?}: {status}");
        }
        sleep(POLL_INTERVAL);
    }
}

const CONFIG: &str = "\
auth_enabled: false
table: {checkpoint_interval: 5}
compactor:
  compaction_interval: 1s
  min_blocks: 2
  delete_request_cancel_period: 0s
  close_after: 1s
  late_after: 2s
limits_config:
  reject_old_samples: false
  discover_log_levels: false
  discover_service_name: []
  shard_streams: {enabled: false}
  max_entries_limit_per_query: 100000
";

fn push(client: &Client) -> Result<()> {
    let streams = data_set();
    for (index, stream) in streams.iter().enumerate() {
        let stream = std::slice::from_ref(stream);
        let body = if index % 2 == 0 { encode_json(stream)? } else { encode_protobuf(stream)? };
        let response = client.push(&body)?;
        ensure!(response.status == 204, "push: status {}: {}", response.status, response.text());
        // Write each stream to its own block.
        client.flush()?;
    }
    Ok(())
}

fn data_set() -> Vec<Stream> {
    let apps = [("checkout", "a"), ("checkout", "b"), ("gateway", "a"), ("night", "a")];
    let stream = |(app, pod): (&str, &str)| {
        let midnight = NOON + 12 * 3600 * SECOND;
        let first = if app == "night" { midnight - ENTRIES_PER_STREAM / 2 * SECOND } else { NOON };
        let entries = (0..ENTRIES_PER_STREAM).map(|n| entry(app, first, n)).collect();
        Stream::new(&[("job", "table-test"), ("app", app), ("pod", pod)], entries)
    };
    apps.map(stream).into()
}

fn entry(app: &str, first: i64, n: i64) -> Entry {
    let result = if n % 20 == 7 { "timeout" } else { "done" };
    Entry {
        // Nanosecond precision, quotes, tabs and non-ASCII characters are all easy for a reader to get wrong.
        timestamp: first + n * SECOND + n * 7919 % 1000,
        line: format!(
            "{{\"n\":{n},\"result\":\"{result}\",\"app\":\"{app}\",\"text\":\"tab\\tand ünïcode\"}}"
        ),
        metadata: match n % 3 {
            0 => vec![("trace_id".to_owned(), format!("{:016x}", mix(n.cast_unsigned())))],
            _ => Vec::new(),
        },
    }
}

fn run_logql(client: &Client, logql: &str) -> Result<Vec<Entry>> {
    let start = (NOON - 24 * 3600 * SECOND).to_string();
    let end = (NOON + 48 * 3600 * SECOND).to_string();
    let parameters = [("query", logql), ("start", &start), ("end", &end), ("limit", "100000")];
    let response =
        client.get("/loki/api/v1/query_range", &parameters)?.json().with_context(|| logql.to_owned())?;
    let mut entries: Vec<Entry> =
        skald_harness::response::entries(&response)?.into_iter().map(|(_, entry)| entry).collect();
    sort(&mut entries);
    Ok(entries)
}

fn sort(entries: &mut [Entry]) {
    entries.sort_by(|a, b| (a.timestamp, &a.line, &a.metadata).cmp(&(b.timestamp, &b.line, &b.metadata)));
}

fn compare(reader: Reader, table: &Path, query: &QueryPair, expected: &[Entry]) -> Result<bool> {
    let Some(rows) = python::table_rows(reader, table, query.sql)? else {
        println!("skip {} ({} is not installed)", query.sql, reader.name());
        return Ok(true);
    };
    let mut rows: Vec<Entry> = rows.into_iter().map(|row| row.entry).collect();
    sort(&mut rows);
    let is_equal = rows == expected;
    let status = if is_equal { "ok  " } else { "FAIL" };
    println!("{status} {:13} {} rows: WHERE {}", reader.name(), rows.len(), query.sql);
    if let Some((row, entry)) = rows.iter().zip(expected).find(|(row, entry)| row != entry) {
        println!("     SQL   {row:?}\n     LogQL {entry:?}");
    }
    Ok(is_equal)
}

/// Finds the Delta table under `data`.
pub(crate) fn find_table(data: &Path) -> Result<PathBuf> {
    fn search(directory: &Path, depth: usize) -> Option<PathBuf> {
        if directory.join("_delta_log").is_dir() {
            return Some(directory.to_owned());
        }
        let children = std::fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path());
        children.filter(|path| depth > 0 && path.is_dir()).find_map(|path| search(&path, depth - 1))
    }
    search(data, 4).with_context(|| format!("no table with a _delta_log under {}", data.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_set_matches_expected_counts_and_crosses_midnight() {
        let streams = data_set();
        let entries = || streams.iter().flat_map(|stream| &stream.entries);
        assert_eq!(entries().count(), QUERIES[0].expected);
        let timeouts =
            entries().filter(|e| e.line.contains("timeout") && e.line.contains("checkout")).count();
        assert_eq!(timeouts, QUERIES[1].expected);
        let day = |entry: &Entry| entry.timestamp / (24 * 3600 * SECOND);
        let night = &streams[3].entries;
        assert_ne!(day(&night[0]), day(&night[night.len() - 1]));
    }
}
