//! Measures how query cost scales with the number of blocks.
//!
//! Cost should be proportional to the matching data, not to the stored data. The table gets one small block
//! per day, and the same requests run at increasing table sizes.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use skald_harness::random::{Random, mix};
use skald_harness::server::{Client, Setup};
use skald_harness::usage::{cpu_seconds, read_bytes};
use skald_harness::workspace;

use super::product::{self, Options};

const DAY: i64 = 86_400_000_000_000;
/// The first day of the table, 1990-01-01, in days since the Unix epoch.
const FIRST_DAY: i64 = 7305;
const DAYS_PER_FLUSH: usize = 20;
const APPS: u64 = 20;
/// Number of warm runs per request. CPU time has a resolution of 10 ms, so one run is too short to measure.
const REPEATS: u32 = 50;

/// Runs the requests at each block count given with `--growth`.
pub(super) fn run(options: &Options) -> Result<bool> {
    let cache = product::cache_dir(options)?;
    let binary = workspace::release_binary(options.binary.as_deref())?;
    let directory = tempfile::tempdir_in(&cache).context("failed to create a temporary directory")?;
    let config = format!(
        "auth_enabled: false\nserver: {{log_level: warn}}\ncompactor: {{compaction_interval: 1000h}}\n{}",
        product::limits(options)
    );
    let setup = Setup::new(&binary, directory.path(), &config)?;
    let mut blocks = 0;
    for target_blocks in &options.growth {
        let server = setup.start()?;
        push_days(&setup.client(), blocks..*target_blocks)?;
        server.stop()?;
        blocks = blocks.max(*target_blocks);
        println!("\n{blocks} blocks, {blocks} MB of lines{:>47} {:>24}", "cold", "warm");
        println!(
            "{:40} {:>8} {:>6} {:>8} {:>8} {:>8} {:>6} {:>8} {:>8}",
            "", "ms", "CPU ms", "requests", "kB", "ms", "CPU ms", "requests", "kB"
        );
        for request in requests(blocks as i64) {
            let server = setup.start()?;
            let cold = measure(&setup.client(), server.id(), &request, 1)?;
            let warm = measure(&setup.client(), server.id(), &request, REPEATS)?;
            println!("{:40} {cold} {warm}", request.name);
            server.stop()?;
        }
    }
    Ok(true)
}

/// Pushes about 1 MB of lines per day.
fn push_days(client: &Client, days: std::ops::Range<usize>) -> Result<()> {
    for day in days.clone() {
        let response =
            client.post("/loki/api/v1/push", "application/json", push_body(day as u64).as_bytes())?;
        ensure!(response.status == 204, "push failed with status {}: {}", response.status, response.text());
        if (day + 1) % DAYS_PER_FLUSH == 0 || day + 1 == days.end {
            client.flush()?;
        }
    }
    Ok(())
}

/// Returns the JSON push body for one day: 20 streams with a trace ID in every line.
fn push_body(day: u64) -> String {
    let (mut random, mut body) = (Random::new(day, 7), String::from(r#"{"streams":["#));
    for app in 0..APPS {
        let comma = if app > 0 { "," } else { "" };
        let pod = mix(day << 8 | app) as u32;
        let _ = write!(
            body,
            r#"{comma}{{"stream":{{"cluster":"c1","app":"app-{app}","pod":"app-{app}-{pod:08x}"}},"values":["#
        );
        for line in 0..250 {
            let comma = if line > 0 { "," } else { "" };
            let time = (FIRST_DAY + day as i64) * DAY + line * (DAY / 250) + app as i64;
            let _ = write!(
                body,
                r#"{comma}["{time}","level=info method=GET path=/api/v1/orders status={} trace_id={:016x}{:016x} span={:016x} duration={}ms msg=\"request served by the usual backend after a look into the cache and another one at the list of users\""]"#,
                [200, 200, 404, 500][random.within(0..4) as usize],
                id(day, app, line as u64),
                id(!day, app, line as u64),
                random.next(),
                random.within(0..900),
            );
        }
        body.push_str("]}");
    }
    body.push_str("]}");
    body
}

/// Returns 64 bits of a line's 128-bit trace ID.
fn id(day: u64, app: u64, line: u64) -> u64 {
    mix(day << 32 ^ app << 16 ^ line)
}

/// A named HTTP request to benchmark.
pub(super) struct Request {
    pub(super) name: &'static str,
    pub(super) path: &'static str,
    pub(super) parameters: Vec<(&'static str, String)>,
}

/// Returns the requests for a table that spans `days` days.
fn requests(days: i64) -> Vec<Request> {
    let request = |name, path, range: std::ops::Range<i64>, extra: &[(&'static str, &str)]| {
        let time = |day: i64| ((FIRST_DAY + day) * DAY).to_string();
        let mut parameters = vec![("start", time(range.start)), ("end", time(range.end))];
        parameters.extend(extra.iter().map(|(name, value)| (*name, (*value).to_owned())));
        Request { name, path, parameters }
    };
    let (range, log) = ("/loki/api/v1/query_range", [("limit", "1000")]);
    // Search for the first trace ID of the middle day.
    let day = days as u64 / 2;
    let id = format!(r#"{{cluster="c1"}} |= "{:016x}{:016x}""#, id(day, 0, 0), id(!day, 0, 0));
    let logs = |query| [&[("query", query)][..], &log].concat();
    let count = "sum by (app) (count_over_time({cluster=\"c1\"}[1h]))";
    let absent = r#"{cluster="c1"} |= "0123456789abcdef0123456789abcdef""#;
    let (app, word) = (r#"{app="app-7"}"#, r#"{cluster="c1"} |= "backend""#);
    let (all, last) = (0..days, days - 1..days);
    vec![
        request("one id, all days", range, all.clone(), &logs(&id)),
        request("absent id, all days", range, all.clone(), &logs(absent)),
        request("newest 1,000 lines of an app, all days", range, all.clone(), &logs(app)),
        request("newest 1,000 lines with a word, all days", range, all.clone(), &logs(word)),
        request("count by app, last day", range, last.clone(), &[("query", count), ("step", "3600")]),
        request("label names, all days", "/loki/api/v1/labels", all.clone(), &[]),
        request("values of app, all days", "/loki/api/v1/label/app/values", all, &[]),
        request("series of an app, last day", "/loki/api/v1/series", last, &[("match[]", app)]),
    ]
}

/// The mean cost of a request.
pub(super) struct Cost {
    wall: Duration,
    /// CPU time in seconds.
    pub(super) cpu: f64,
    /// Object store requests.
    requests: f64,
    /// Bytes that the server read.
    bytes: f64,
}

impl std::fmt::Display for Cost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (wall, cpu) = (self.wall.as_secs_f64() * 1e3, self.cpu * 1e3);
        write!(f, "{wall:>8.1} {cpu:>6.1} {:>8.0} {:>8.0}", self.requests, self.bytes / 1e3)
    }
}

/// Sends `request` `runs` times and returns its mean cost.
pub(super) fn measure(client: &Client, pid: u32, request: &Request, runs: u32) -> Result<Cost> {
    let parameters: Vec<_> = request.parameters.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let sample = || {
        let process = cpu_seconds(pid).zip(read_bytes(pid));
        let (cpu, bytes) = process.context("failed to read the server's resource usage")?;
        Ok::<_, anyhow::Error>((cpu, client.metric("loki_objstore_bucket_operations_total")?, bytes as f64))
    };
    let (before, started) = (sample()?, Instant::now());
    for _ in 0..runs {
        client.get(request.path, &parameters)?.json().with_context(|| request.name)?;
    }
    let (wall, after, runs) = (started.elapsed(), sample()?, f64::from(runs));
    Ok(Cost {
        wall: wall.div_f64(runs),
        cpu: (after.0 - before.0) / runs,
        requests: (after.1 - before.1) / runs,
        bytes: (after.2 - before.2) / runs,
    })
}
