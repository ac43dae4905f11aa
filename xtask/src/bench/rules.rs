//! Measures the cost of rules that are evaluated every minute over the corpus.
//!
//! The corpus is one day of generated logs in the past. The rules use an `offset` into that day, which
//! simulates live data.

use std::fmt::Write as _;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skald_harness::server::{Client, Setup};
use skald_harness::usage::cpu_seconds;
use skald_harness::{clock, workspace};

use super::product::{self, Options};

const MINUTE: i64 = 60_000_000_000;
/// Duration of the measurement.
const MINUTES: u32 = 3;
const RULES_PER_GROUP: usize = 50;

/// Rule query templates, with placeholders for the app, range and offset.
const QUERIES: [&str; 6] = [
    r#"sum(count_over_time({app="APP"} |= "error" [RANGE] offset OFFSET)) > 10"#,
    r#"sum(count_over_time({app="APP"} |~ "timeout|refused" [RANGE] offset OFFSET)) > 0"#,
    r#"sum(rate({app="APP"} | json | status >= 500 [RANGE] offset OFFSET)) > 1"#,
    r#"sum by (pod) (rate({app="APP"}[RANGE] offset OFFSET)) > 100"#,
    r#"sum by (level) (count_over_time({app="APP"}[RANGE] offset OFFSET)) > 1000"#,
    r#"sum(bytes_rate({app="APP"}[RANGE] offset OFFSET)) > 1000000"#,
];
const RANGES: [&str; 6] = ["5m", "10m", "1m", "15m", "30m", "1h"];
const CACHES: [&str; 3] = ["results", "page", "block"];

/// Measures the evaluation of `rules` rules.
pub(super) fn run(options: &Options, rules: usize) -> Result<bool> {
    let (bench_dir, cache) = product::directories(options)?;
    let lbench = product::lbench(&bench_dir, &cache)?;
    let corpus = product::corpus(options, &bench_dir, &cache, &lbench)?;
    let binary = workspace::release_binary(options.binary.as_deref())?;
    let directory = tempfile::tempdir_in(&cache).context("failed to create a temporary directory")?;
    let config = format!("auth_enabled: false\nserver: {{log_level: warn}}\n{}", product::limits(options));
    let setup = Setup::new(&binary, directory.path(), &config)?;
    let server = setup.start()?;
    let client = setup.client();
    product::replay(&client, &lbench, &corpus)?;
    client.flush()?;

    let meta = product::meta(&corpus)?;
    let time = |name: &str| meta[name].as_i64().with_context(|| format!("meta.json has no {name}"));
    let (start, end) = (time("start_ns")?, time("end_ns")?);
    let range = [("start", start.to_string()), ("end", end.to_string())];
    let range = range.each_ref().map(|(name, time)| (*name, time.as_str()));
    let apps = client.get("/loki/api/v1/label/app/values", &range)?.json()?;
    let apps: Vec<_> = apps["data"].as_array().into_iter().flatten().filter_map(|app| app.as_str()).collect();
    ensure!(!apps.is_empty(), "corpus has no app label");
    let offset_minutes = (clock::now() - (start + end) / 2) / MINUTE;
    let rule = |index: usize| {
        let (app, index) = (apps[index % apps.len()], index / apps.len());
        let range = RANGES[index / QUERIES.len() % RANGES.len()];
        let query = QUERIES[index % QUERIES.len()].replace("APP", app).replace("RANGE", range);
        query.replace("OFFSET", &format!("{offset_minutes}m"))
    };
    let mut groups = 0;
    for first in (0..rules).step_by(RULES_PER_GROUP) {
        let mut group = format!("name: g{first}\ninterval: 1m\nrules:\n");
        for index in first..rules.min(first + RULES_PER_GROUP) {
            let _ = writeln!(group, "- {{alert: R{index}, expr: '{}'}}", rule(index));
        }
        let response = client.post("/loki/api/v1/rules/bench", "application/yaml", group.as_bytes())?;
        ensure!(response.status == 202, "rule group was rejected: {}", response.text());
        groups += 1;
    }

    // Exclude the first evaluation of each group, which runs with cold caches.
    while client.metric("loki_prometheus_rule_group_iterations_total")? < f64::from(groups) {
        sleep(Duration::from_millis(100));
    }
    let before = Counters::read(&client, server.id())?;
    sleep(Duration::from_secs(60) * MINUTES);
    let after = Counters::read(&client, server.id())?;
    after.print_since(&before, rules);
    server.stop()?;
    Ok(true)
}

/// A snapshot of the server's cumulative counters.
struct Counters {
    cpu_seconds: f64,
    evaluations: f64,
    failures: f64,
    /// Lookups and hits per cache.
    caches: [(f64, f64); CACHES.len()],
}

impl Counters {
    fn read(client: &Client, pid: u32) -> Result<Self> {
        let text = client.get("/metrics", &[])?.body;
        let text = String::from_utf8_lossy(&text);
        let cache_metric = |metric: &str, cache: &str| {
            let series = format!("{metric}{{name=\"{cache}\"}} ");
            text.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok()).unwrap_or(0.0)
        };
        Ok(Self {
            cpu_seconds: cpu_seconds(pid).context("server has exited")?,
            evaluations: client.metric("loki_prometheus_rule_evaluations_total")?,
            failures: client.metric("loki_prometheus_rule_evaluation_failures_total")?,
            caches: CACHES.map(|cache| {
                (cache_metric("loki_cache_fetched_keys", cache), cache_metric("loki_cache_hits", cache))
            }),
        })
    }

    fn print_since(&self, before: &Self, rules: usize) {
        let cpu = self.cpu_seconds - before.cpu_seconds;
        let evaluations = self.evaluations - before.evaluations;
        println!(
            "{rules} rules per minute: {:.1} % of a core, {:.2} CPU-ms per evaluation, {evaluations} evaluations, {} failed",
            cpu / f64::from(MINUTES) / 60.0 * 100.0,
            cpu / evaluations * 1e3,
            self.failures - before.failures,
        );
        for (name, (now, then)) in CACHES.iter().zip(self.caches.iter().zip(&before.caches)) {
            let (lookups, hits) = (now.0 - then.0, now.1 - then.1);
            println!("  cache {name}: {hits} of {lookups} ({:.0} %)", hits / lookups.max(1.0) * 100.0);
        }
    }
}
