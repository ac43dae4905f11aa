//! Benchmarks queries on JSON fields. The data set is one hour of logs from twelve services: 300,000 lines
//! with 25 fields each.

use std::fmt::Write as _;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use skald_harness::random::{Random, mix};
use skald_harness::server::Setup;
use skald_harness::usage::cpu_seconds;
use skald_harness::workspace;

use super::growth::{Request, measure};
use super::product::{self, Options};

/// 2026-01-15T10:00:00Z
const START: i64 = 1_768_471_200_000_000_000;
const HOUR: i64 = 3_600_000_000_000;
const LINES: i64 = 300_000;
/// Number of flushes during ingestion. Their blocks are then compacted into one.
const FLUSHES: i64 = 20;
const LINES_PER_PUSH: i64 = 1000;
const SERVICES: [&str; 12] = [
    "cart", "checkout", "catalog", "search", "payment", "shipping", "mail", "users", "gateway", "prices",
    "stock", "ads",
];
/// Each query is measured in three ways. *Cold* is the first run after each of `RESTARTS` restarts. *Warm* is
/// `REPEATS` runs with all caches filled. *Uncached* is `REPEATS` runs with the results cache disabled.
const RESTARTS: u32 = 5;
const REPEATS: u32 = 50;
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(300);

/// Measures and prints ingestion cost, storage size and query cost.
pub(super) fn run(options: &Options) -> Result<bool> {
    let cache = product::cache_dir(options)?;
    let binary = workspace::release_binary(options.binary.as_deref())?;
    let directory = tempfile::tempdir_in(&cache).context("failed to create a temporary directory")?;
    let config = format!(
        "auth_enabled: false\nserver: {{log_level: warn}}\ncompactor: {{compaction_interval: 1000h, close_after: 0s}}\n{}",
        product::limits(options)
    );
    let mut setup = Setup::new(&binary, directory.path(), &config)?;

    let server = setup.start()?;
    let client = setup.client();
    let mut bytes = 0;
    for first in (0..LINES).step_by(LINES_PER_PUSH as usize) {
        let (body, pushed) = push_body(first..first + LINES_PER_PUSH);
        let response = client.post("/loki/api/v1/push", "application/json", body.as_bytes())?;
        ensure!(response.status == 204, "push failed with status {}: {}", response.status, response.text());
        bytes += pushed;
        if (first + LINES_PER_PUSH) % (LINES / FLUSHES) == 0 {
            client.flush()?;
        }
    }
    let ingest = cpu_seconds(server.id()).context("server has exited")?;
    server.stop()?;
    // Compact everything in one run, as at the end of a day.
    setup.environment = vec![("SKALD_COMPACTOR__COMPACTION_INTERVAL".to_owned(), "1s".to_owned())];
    let server = setup.start()?;
    wait_for_compaction(&setup)?;
    let compaction = cpu_seconds(server.id()).context("server has exited")?;
    server.stop()?;
    let per_gigabyte = 1e9 / bytes as f64;
    println!(
        "{LINES} lines, {} MB; CPU-seconds per GB: {:.1} for ingest, {:.1} for compaction",
        bytes / 1_000_000,
        ingest * per_gigabyte,
        compaction * per_gigabyte,
    );
    print!("{}", setup.run_command(&["table", "fields"])?);

    println!("\n{:50} {:>12} {:>12} {:>12}", "CPU ms", "cold", "uncached", "warm");
    for request in requests() {
        setup.environment.clear();
        let (mut cold, mut warm) = (0.0, 0.0);
        for restart in 0..RESTARTS {
            let server = setup.start()?;
            cold += measure(&setup.client(), server.id(), &request, 1)?.cpu / f64::from(RESTARTS);
            if restart == 0 {
                warm = measure(&setup.client(), server.id(), &request, REPEATS)?.cpu;
            }
            server.stop()?;
        }
        setup.environment = vec![("SKALD_QUERY_RANGE__CACHE_RESULTS".to_owned(), "false".to_owned())];
        let server = setup.start()?;
        measure(&setup.client(), server.id(), &request, 1)?;
        let uncached = measure(&setup.client(), server.id(), &request, REPEATS)?.cpu;
        server.stop()?;
        println!("{:50} {:>12.1} {:>12.1} {:>12.1}", request.name, cold * 1e3, uncached * 1e3, warm * 1e3);
    }
    Ok(true)
}

/// Waits until all blocks are compacted. Compaction copies JSON fields into Parquet columns of their own, so
/// that a query can read a field without parsing the lines. `skald table fields` reports how many blocks have
/// reached that state.
fn wait_for_compaction(setup: &Setup) -> Result<()> {
    let started = Instant::now();
    loop {
        let output = setup.run_command(&["table", "fields"])?;
        let counts =
            output.split_once("columns of queried fields: ").and_then(|(_, rest)| rest.split_once(" blocks"));
        let (compacted, total) = counts.and_then(|(counts, _)| counts.split_once(" of ")).unwrap_or_default();
        if !total.is_empty() && compacted == total {
            return Ok(());
        }
        ensure!(started.elapsed() < COMPACTION_TIMEOUT, "timed out waiting for compaction:\n{output}");
        sleep(Duration::from_millis(500));
    }
}

/// Returns the JSON push body for a range of line numbers, and the total size of the lines in bytes.
fn push_body(lines: std::ops::Range<i64>) -> (String, usize) {
    let mut body = String::from(r#"{"streams":["#);
    let mut bytes = 0;
    for (index, service) in SERVICES.iter().enumerate() {
        let comma = if index > 0 { "," } else { "" };
        let _ = write!(body, r#"{comma}{{"stream":{{"namespace":"shop","app":"{service}"}},"values":["#);
        let service_lines = lines.clone().filter(|line| *line % SERVICES.len() as i64 == index as i64);
        for (position, line) in service_lines.enumerate() {
            let (text, comma) = (generate_line(line, service), if position > 0 { "," } else { "" });
            bytes += text.len();
            let (time, text) = (START + line * (HOUR / LINES), serde_json::Value::from(text));
            let _ = write!(body, r#"{comma}["{time}",{text}]"#);
        }
        body.push_str("]}");
    }
    body.push_str("]}");
    (body, bytes)
}

fn trace_id(line: i64) -> String {
    format!("{:016x}{:016x}", mix(line as u64), mix(!line as u64))
}

/// Generates a JSON line with 25 fields.
fn generate_line(line: i64, service: &str) -> String {
    let mut random = Random::new(line as u64, 21);
    let mut pick = |choices: &[&'static str]| random.pick(choices);
    let (method, route) =
        (pick(&["GET", "GET", "GET", "POST", "PUT"]), pick(&["orders", "items", "users", "carts", "login"]));
    let (region, version) =
        (pick(&["eu-west-1", "eu-central-1", "us-east-1"]), pick(&["1.4.2", "1.4.2", "1.5.0"]));
    let (tenant, cache) = (pick(&["free", "team", "business"]), pick(&["hit", "miss"]));
    let status = [200, 200, 200, 200, 201, 204, 301, 404, 500, 503][random.within(0..10) as usize];
    let level = if status >= 500 {
        "error"
    } else {
        ["info", "info", "info", "debug", "warn"][random.within(0..5) as usize]
    };
    let duration = random.within(1..40) * random.within(1..40);
    format!(
        concat!(
            r#"{{"time":"2026-01-15T10:{:02}:{:02}.{:03}Z","level":"{}","service":"{}","version":"{}","region":"{}","host":"node-{}","#,
            r#""pod":"{}-7d9f8b6c5-{:05x}","method":"{}","route":"/api/v1/{}","path":"/api/v1/{}/{}","status":{},"duration_ms":{},"#,
            r#""bytes_in":{},"bytes_out":{},"trace_id":"{}","span_id":"{:016x}","user_id":"u-{:08x}","session":"{:016x}","tenant":"{}","#,
            r#""cache":"{}","retries":{},"upstream":"{}-backend.shop.svc:8080","upstream_ms":{},"tls":true,"#,
            r#""msg":"request served by the upstream after a look into the cache"}}"#,
        ),
        line * 60 / LINES,
        line * 3600 / LINES % 60,
        line * 3_600_000 / LINES % 1000,
        level,
        service,
        version,
        region,
        random.within(1..9),
        service,
        random.within(0..4) * 7919,
        method,
        route,
        route,
        random.within(1..100_000),
        status,
        duration,
        random.within(100..5000),
        random.within(200..90_000),
        trace_id(line),
        random.next(),
        random.next() as u32,
        random.next(),
        tenant,
        cache,
        random.within(0..3),
        service,
        duration * 3 / 4,
    )
}

fn requests() -> Vec<Request> {
    let range_query = |name, query: String, extra: &[(&'static str, String)]| {
        let mut parameters = vec![("query", query)];
        parameters.extend_from_slice(extra);
        Request { name, path: "/loki/api/v1/query_range", parameters }
    };
    let end = START + HOUR;
    let hour = [("start", end.to_string()), ("end", end.to_string()), ("step", "3600".to_owned())];
    let logs = [("start", START.to_string()), ("end", end.to_string()), ("limit", "100".to_owned())];
    let minutes = [("start", START.to_string()), ("end", end.to_string()), ("step", "60".to_owned())];
    let json = r#"{namespace="shop"} | json"#;
    vec![
        range_query(
            "errors by service",
            format!(r#"sum by (app) (count_over_time({json} | level="error" [1h]))"#),
            &hour,
        ),
        range_query(
            "errors by service, each minute",
            format!(r#"sum by (app) (count_over_time({json} | level="error" [1m]))"#),
            &minutes,
        ),
        range_query(
            "p99 of a duration where status >= 500",
            format!("quantile_over_time(0.99, {json} | status >= 500 | unwrap duration_ms [1h]) by (app)"),
            &hour,
        ),
        range_query(
            "mean duration by route",
            format!("avg_over_time({json} | unwrap duration_ms [1h]) by (route)"),
            &hour,
        ),
        range_query("a trace id", format!(r#"{{namespace="shop"}} |= "{}""#, trace_id(LINES / 2)), &logs),
        range_query("newest lines with status 503", format!("{json} | status = 503"), &logs),
    ]
}
