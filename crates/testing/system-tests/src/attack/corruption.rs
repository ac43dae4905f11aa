//! Corrupts one tenant's files, or the recovery state in the WAL directory, while the server is down.
//!
//! The server must restart and serve other tenants. The affected tenant must get either all of its entries or
//! a descriptive error, never a silently partial result.
//!
//! The affected tenant is `ATTACKER`, and `Bystander` is a second tenant that checks its own entries.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use skald_harness::clock;
use skald_harness::server::{Client, Setup};

use super::STARTUP_TIMEOUT;
use super::monitor::Bystander;
use super::target::ATTACKER;
use super::tenants::{FORM, expect_204};

/// One corruption scenario.
pub(super) struct Case {
    /// The name used by `--only` and in the report.
    pub(super) name: &'static str,
    /// A path suffix under the data directory, with at most one `*`. If several files match, the last in sort
    /// order is corrupted.
    pattern: &'static str,
    corruption: Corruption,
    /// The tenant's expected query result after the restart.
    expected: Expected,
}

#[derive(Clone, Copy)]
enum Corruption {
    Empty,
    Truncate,
    Garbage,
    Remove,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expected {
    /// All entries except the deleted ones.
    AllEntries,
    /// An error that contains this string.
    Error(&'static str),
}

const COMMIT: &str = "/attacker/_delta_log/*.json";
const CHECKPOINT: &str = "/attacker/_delta_log/*.checkpoint.parquet";
const HINT: &str = "/attacker/_delta_log/_last_checkpoint";
const BLOCK: &str = "/attacker/date=*.parquet";
const DELETES: &str = "/attacker/_skald/deletes/*.json";

pub(super) const CASES: &[Case] = &[
    case("corrupt-commit-emptied", COMMIT, Corruption::Empty, Expected::AllEntries),
    case("corrupt-commit-truncated", COMMIT, Corruption::Truncate, Expected::AllEntries),
    case("corrupt-commit-garbage", COMMIT, Corruption::Garbage, Expected::AllEntries),
    case("corrupt-commit-missing", COMMIT, Corruption::Remove, Expected::AllEntries),
    case("corrupt-checkpoint-garbage", CHECKPOINT, Corruption::Garbage, Expected::AllEntries),
    case("corrupt-checkpoint-missing", CHECKPOINT, Corruption::Remove, Expected::AllEntries),
    case("corrupt-checkpoint-hint", HINT, Corruption::Garbage, Expected::AllEntries),
    // The error must name the block, whose path starts with its `date=` partition.
    case("corrupt-block-missing", BLOCK, Corruption::Remove, Expected::Error("date=")),
    case("corrupt-block-garbage", BLOCK, Corruption::Garbage, Expected::Error("date=")),
    case("corrupt-block-truncated", BLOCK, Corruption::Truncate, Expected::Error("date=")),
    case("corrupt-deletes-emptied", DELETES, Corruption::Empty, Expected::AllEntries),
    case("corrupt-deletes-missing", DELETES, Corruption::Remove, Expected::AllEntries),
    // The file `covered` holds the watermarks, which record how much of the WAL each tenant has flushed.
    case("corrupt-watermarks", "/wal/covered", Corruption::Garbage, Expected::AllEntries),
    case("corrupt-watermarks-truncated", "/wal/covered", Corruption::Truncate, Expected::AllEntries),
];

const fn case(name: &'static str, pattern: &'static str, corruption: Corruption, expected: Expected) -> Case {
    Case { name, pattern, corruption, expected }
}

const CONFIG: &str = "auth_enabled: true\n";

/// Makes the compactor write checkpoints early. Otherwise the Delta log contains only commits.
const CHECKPOINT_CONFIG: &str = "
table: {checkpoint_interval: 2}
compactor: {compaction_interval: 1s, min_blocks: 100}
";

/// Maximum time to wait for the target file to appear.
const FILE_TIMEOUT: Duration = Duration::from_secs(15);

const FLUSHES: i64 = 3;
const ENTRIES_PER_FLUSH: i64 = 100;

/// Runs one case against a fresh server and returns its findings.
pub(super) fn run_case(case: &Case, binary: &Path, directory: &Path) -> Result<Vec<String>> {
    let extra_config = if case.pattern.contains("checkpoint") { CHECKPOINT_CONFIG } else { "" };
    let setup = Setup::new(binary, directory, &format!("{CONFIG}{extra_config}"))?;
    let client = setup.client();
    let mut bystander = Bystander::default();
    let server = setup.start()?;
    bystander.push_and_verify(&client)?;

    // Push entries and delete them again. If the server loses the delete request, these entries reappear and
    // the final count is too high.
    push(&client, 0, "secret")?;
    let secrets = [("query", r#"{app="x"} |= "secret""#), ("start", "1000000000")];
    expect_204("a delete request", &client.post_as(ATTACKER, &delete_path(&secrets), FORM, &[])?)?;
    for flush in 0..FLUSHES {
        push(&client, flush * ENTRIES_PER_FLUSH, "line")?;
        expect_204("a flush", &client.post("/flush", FORM, &[])?)?;
    }

    let start = Instant::now();
    while find_last(&setup.data_dir(), case.pattern)?.is_none() && start.elapsed() < FILE_TIMEOUT {
        sleep(Duration::from_millis(100));
    }
    server.kill()?;
    let file = find_last(&setup.data_dir(), case.pattern)?;
    corrupt(&file.with_context(|| format!("no file matches {}", case.pattern))?, case.corruption)?;

    let mut findings = Vec::new();
    let mut server = setup.spawn()?;
    setup.wait_ready(&mut server, STARTUP_TIMEOUT).context("after the corruption")?;
    findings.extend(bystander.verify_count(&client)?);
    if let Err(error) = bystander.push_and_verify(&client) {
        findings.push(format!("after the corruption: {error:#}"));
    }
    findings.extend(check_affected_tenant(&client, case.expected)?);

    server.stop_within(Duration::from_secs(35))?;
    Ok(findings)
}

/// Counts the affected tenant's entries. Returns a finding if the result is not the `expected` one.
fn check_affected_tenant(client: &Client, expected: Expected) -> Result<Option<String>> {
    // The filter makes the query open every block. A count alone is right as long as the rollup is intact.
    let query = r#"sum(count_over_time({app="x"} != "no such line" [1h]))"#;
    let response = client.get_as(ATTACKER, "/loki/api/v1/query", &[("query", query)])?;
    let found = match response.status {
        200 => response.json()?["data"]["result"][0]["value"][1].as_str().unwrap_or("0").to_owned(),
        _ => response.text(),
    };

    let is_expected = match expected {
        Expected::AllEntries => found == (FLUSHES * ENTRIES_PER_FLUSH).to_string(),
        Expected::Error(reason) => response.status >= 500 && found.contains(reason),
    };
    if is_expected {
        return Ok(None);
    }
    Ok(Some(format!("expected {expected:?}, got {found} (status {})", response.status)))
}

fn delete_path(parameters: &[(&str, &str)]) -> String {
    let pairs = parameters.iter().map(|(name, value)| format!("{name}={}", percent_encode(value)));
    format!("/loki/api/v1/delete?{}", pairs.collect::<Vec<_>>().join("&"))
}

fn percent_encode(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02x}")).collect()
}

fn push(client: &Client, first: i64, text: &str) -> Result<()> {
    let start = clock::now() - 60_000_000_000;
    let values: Vec<_> = (first..first + ENTRIES_PER_FLUSH)
        .map(|n| serde_json::json!([(start + n).to_string(), format!("{text} {n}")]))
        .collect();
    let body = serde_json::json!({"streams": [{"stream": {"app": "x"}, "values": values}]}).to_string();
    expect_204("a push", &client.post_as(ATTACKER, "/loki/api/v1/push", "application/json", body.as_bytes())?)
}

/// Returns the last file in sort order whose path matches `pattern`.
fn find_last(data: &Path, pattern: &str) -> Result<Option<PathBuf>> {
    let (prefix, suffix) = pattern.split_once('*').unwrap_or((pattern, ""));
    let mut found = Vec::new();
    walk(data, &mut found)?;
    found.retain(|path| {
        let path = path.to_string_lossy();
        path.find(prefix).is_some_and(|offset| path[offset + prefix.len()..].ends_with(suffix))
            && (pattern.contains('*') || path.ends_with(prefix))
    });
    Ok(found.into_iter().max())
}

fn corrupt(path: &Path, corruption: Corruption) -> Result<()> {
    let content = std::fs::read(path).context("failed to read the file")?;
    let result = match corruption {
        Corruption::Empty => std::fs::write(path, b""),
        Corruption::Truncate => std::fs::write(path, &content[..content.len() / 2]),
        Corruption::Garbage => std::fs::write(path, vec![0xa5; content.len()]),
        Corruption::Remove => std::fs::remove_file(path),
    };
    result.with_context(|| format!("failed to corrupt {}", path.display()))
}

fn walk(directory: &Path, found: &mut Vec<PathBuf>) -> Result<()> {
    // The running server may remove the directory concurrently.
    for entry in std::fs::read_dir(directory).into_iter().flatten() {
        let path = entry.context("failed to list a directory")?.path();
        if path.is_dir() { walk(&path, found)? } else { found.push(path) }
    }
    Ok(())
}
