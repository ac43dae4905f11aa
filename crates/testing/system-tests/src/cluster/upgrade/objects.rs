//! The objects that a release may write for the first time: day indexes, stored aggregates, events of runs and saved
//! searches. No build may count an entry wrongly because of them.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use skald_harness::clock;
use skald_harness::push::{Entry, Stream, encode_protobuf};
use skald_harness::server::Client;

use super::eventually;

const SECOND: i64 = 1_000_000_000;
const HOUR: i64 = 3600 * SECOND;
/// The history has lines in each of these hours before now, which are not those of the other threads.
const HISTORY_HOURS: std::ops::Range<i64> = 100..196;
const LINES_PER_HOUR: i64 = 50;
const CRASH: [&str; 5] = [
    "step=1 loss=0.5",
    "step=2 loss=0.4",
    "Traceback (most recent call last):",
    "  File \"train.py\", line 3, in main",
    "RuntimeError: canary",
];

/// Pushes four days of logs, and a job that has failed.
pub(super) fn push_logs(client: &Client) -> Result<()> {
    let now = clock::now();
    let mut history = Vec::new();
    for hour in HISTORY_HOURS.rev() {
        let line = |n: i64| {
            Entry::new(now - hour * HOUR + n * SECOND, format!("request {n} status={}", 200 + n % 2 * 300))
        };
        history.extend((0..LINES_PER_HOUR).map(line));
    }
    let job = CRASH.iter().zip(0..).map(|(line, n)| Entry::new(now - 60 * SECOND + n, *line)).collect();

    let streams =
        [Stream::new(&[("job", "history")], history), Stream::new(&[("job", "slurm"), ("job_id", "7")], job)];
    let response = client.push(&encode_protobuf(&streams)?)?;
    ensure!(response.status == 204, "a push failed: {}", response.text());
    client.flush()
}

/// Checks counts that a day index, a stored aggregate or an event could falsify.
pub(super) fn check_counts(client: &Client) -> Result<()> {
    let lines = LINES_PER_HOUR * (HISTORY_HOURS.end - HISTORY_HOURS.start);
    for (query, expected) in [
        (r#"{job="history"}"#, lines),
        (r#"{job="history"} |= "request 7 ""#, lines / LINES_PER_HOUR),
        (r#"{job="history"} | logfmt | status="500""#, lines / 2),
        (r#"{job="slurm"}"#, CRASH.len() as i64),
        (r#"{job="slurm"} |= "canary""#, 1),
    ] {
        let found = count(client, query)?;
        ensure!(found == expected, "{query} counts {found} lines, not {expected}");
    }
    Ok(())
}

/// Makes the build behind `client` write each kind of object. `tables` is its store, if that is a directory.
pub(super) fn write_all(client: &Client, tables: Option<&Path>) -> Result<()> {
    await_events(client)?;
    eventually(|| {
        check_counts(client)?;
        ensure!(
            tables.is_none_or(|tables| tables.join("_skald/aggregates").exists()),
            "no aggregate is stored"
        );
        Ok(())
    })?;

    let saved =
        client.request("PUT", "/api/v1/searches?name=Canary", &[], Some(r#"{"view": "query=canary"}"#))?;
    ensure!(saved.status == 200, "failed to save a search: {}", saved.text());
    Ok(())
}

/// Checks that a second upgrade finds the saved search and the events.
pub(super) fn check_recovered(client: &Client) -> Result<()> {
    ensure!(
        client.get_json("/api/v1/searches")?["searches"][0]["query"] == "canary",
        "the saved search is gone"
    );
    await_events(client)
}

/// Starts another run, which makes the monitor examine the earlier ones too.
fn await_events(client: &Client) -> Result<()> {
    let run = Stream::new(&[("job", "next"), ("job_id", "8")], vec![Entry::new(clock::now(), CRASH[0])]);
    let response = client.push(&encode_protobuf(&[run])?)?;
    ensure!(response.status == 204, "a push failed: {}", response.text());

    eventually(|| {
        ensure!(count(client, r#"{__event__="run"} |= "canary""#)? > 0, "the failed job has no event");
        Ok(())
    })
}

fn count(client: &Client, query: &str) -> Result<i64> {
    let query = format!("sum(count_over_time({query} [10d]))");
    let response = client.get("/loki/api/v1/query", &[("query", &query)])?.json()?;
    let value = response["data"]["result"][0]["value"][1].as_str().unwrap_or("0");
    value.parse().with_context(|| format!("{query} has the value {value}"))
}
