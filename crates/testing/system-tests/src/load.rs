//! Overload test: sends more concurrent pushes and queries than the small memory budgets allow.
//!
//! The server must apply backpressure: memory stays bounded, every rejection is a 429, and each acknowledged
//! entry is stored exactly once.

mod pusher;
mod querier;

use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skald_harness::server::{Client, Setup};
use skald_harness::usage::{MemorySampler, error_lines};
use skald_harness::{clock, response, workspace};

use self::pusher::AcknowledgedPushes;
use crate::budgets;

/// Memory allowed on top of the budgets: code (36 MiB in a release build), threads, connections, and pages
/// that the allocator has not released yet. The last of these grows under CPU contention.
const OVERHEAD_MIB: u64 = 80;

/// Options of `load`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Duration of the run.
    #[arg(long, default_value_t = 120)]
    seconds: u64,
    /// Number of threads that push in a closed loop.
    #[arg(long, default_value_t = 20)]
    pushers: usize,
    /// Number of threads that query in a closed loop.
    #[arg(long, default_value_t = 10)]
    queries: usize,
    /// The tenant's rate limit in MB per second.
    #[arg(long, default_value_t = 6)]
    rate_mb: u64,
    /// Time range of the queries. Metric queries over longer ranges need more memory.
    #[arg(long, default_value = "1m")]
    since: String,
    /// Run only the query with this index, to measure its cost.
    #[arg(long)]
    query: Option<usize>,
    /// The RNG seed for push sizes and query selection.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Keep the temporary directory after the run.
    #[arg(long)]
    keep: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// State shared by all test threads.
pub(crate) struct Shared {
    client: Client,
    stop: AtomicBool,
    seed: u64,
    only_query: Option<usize>,
    since: String,
    /// The start of the run, in nanoseconds since the Unix epoch.
    start: i64,
    findings: Mutex<Vec<String>>,
}

impl Shared {
    fn add_finding(&self, text: String) {
        self.findings.lock().expect("lock poisoned").push(text);
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

/// The latencies of successful requests, and the number of rejected requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct Latencies {
    micros: Vec<u64>,
    rejected: u64,
}

impl Latencies {
    fn add(&mut self, latency: Duration) {
        self.micros.push(latency.as_micros() as u64);
    }

    fn merge(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut merged = Self::default();
        for part in parts {
            merged.micros.extend(part.micros);
            merged.rejected += part.rejected;
        }
        merged.micros.sort_unstable();
        merged
    }

    fn print(&self, name: &str) {
        println!(
            "load: {name}: {} succeeded, {} rejected with 429; p50 {:.1} ms, p99 {:.1} ms",
            self.micros.len(),
            self.rejected,
            percentile_millis(&self.micros, 50),
            percentile_millis(&self.micros, 99)
        );
    }
}

/// Returns a percentile of sorted latencies in milliseconds, or NaN if there are none.
pub(crate) fn percentile_millis(sorted_micros: &[u64], percent: usize) -> f64 {
    if sorted_micros.is_empty() {
        return f64::NAN;
    }
    let index = (sorted_micros.len() * percent / 100).min(sorted_micros.len() - 1);
    sorted_micros[index] as f64 / 1000.0
}

/// Runs the test. Returns `true` if there are no findings.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let directory = crate::temp_dir("skald-load-")?;
    let setup = Setup::new(&binary, directory.path(), &config(args.rate_mb))?;
    let server = setup.start()?;
    let shared = Shared {
        client: setup.client(),
        stop: AtomicBool::new(false),
        seed: args.seed,
        only_query: args.query,
        since: args.since.clone(),
        start: clock::now(),
        findings: Mutex::default(),
    };

    let sampler = MemorySampler::default();
    let (pushed, query_latencies) = thread::scope(|scope| {
        let shared = &shared;
        let sampler = &sampler;
        let pid = server.id();
        scope.spawn(move || sampler.run(pid));
        let pushers: Vec<_> =
            (0..args.pushers).map(|index| scope.spawn(move || pusher::run(shared, index))).collect();
        let queriers: Vec<_> =
            (0..args.queries).map(|index| scope.spawn(move || querier::run(shared, index))).collect();

        sleep(Duration::from_secs(args.seconds));
        shared.stop.store(true, Ordering::Relaxed);
        let pushed: Vec<AcknowledgedPushes> =
            pushers.into_iter().map(|t| t.join().expect("pusher thread panicked")).collect();
        let query_latencies: Vec<Latencies> =
            queriers.into_iter().map(|t| t.join().expect("querier thread panicked")).collect();
        sampler.stop();
        (pushed, query_latencies)
    });

    report(args, &pushed, &sampler, &shared);
    Latencies::merge(query_latencies).print("queries");

    shared.client.flush()?;
    for (index, pushed) in pushed.iter().enumerate() {
        verify(&shared, index, pushed)?;
    }
    server.stop()?;

    let log = setup.log()?;
    for line in error_lines(&log) {
        shared.add_finding(format!("server log: {line}"));
    }

    let findings = shared.findings.into_inner().context("a thread panicked")?;
    for finding in findings.iter().take(20) {
        println!("load FINDING: {finding}");
    }
    println!("load: {} findings", findings.len());
    if args.keep {
        println!("test artifacts are in {}", directory.keep().display());
    }
    Ok(findings.is_empty())
}

fn config(rate_mb: u64) -> String {
    format!(
        "limits_config: {{ingestion_rate_mb: {rate_mb}, ingestion_burst_size_mb: {}}}\n{}",
        rate_mb * 2,
        budgets::config()
    )
}

fn report(args: &Args, pushed: &[AcknowledgedPushes], sampler: &MemorySampler, shared: &Shared) {
    let entries: u64 = pushed.iter().map(|p| p.entries).sum();
    let bytes: u64 = pushed.iter().map(|p| p.bytes).sum();
    println!(
        "load: {} pushers and {} queries for {} s; {entries} entries, {} MiB of lines acknowledged, {:.1} MiB/s",
        args.pushers,
        args.queries,
        args.seconds,
        bytes >> 20,
        bytes as f64 / (1 << 20) as f64 / args.seconds as f64
    );

    let pushes = Latencies::merge(pushed.iter().map(|p| p.latencies.clone()));
    pushes.print("pushes");
    if entries == 0 {
        shared.add_finding("no push was acknowledged".into());
    }
    if pushes.rejected == 0 {
        shared.add_finding(
            "no push was rejected, so no limit was reached: raise --pushers or lower --rate-mb".into(),
        );
    }

    let budget = budgets::total_mib();
    let peak = sampler.peak() >> 20;
    println!(
        "load: peak RSS {peak} MiB; budgets of {budget} MiB plus {OVERHEAD_MIB} MiB of overhead allow {} MiB",
        budget + OVERHEAD_MIB
    );
    if peak == 0 {
        println!("load: skipping the memory check: RSS is not available on this platform");
    }
    if peak > budget + OVERHEAD_MIB {
        shared.add_finding(format!("peak RSS of {peak} MiB exceeds {} MiB", budget + OVERHEAD_MIB));
    }
}

/// Verifies the entry count of a pusher's stream, and compares a sample of its pushes line by line.
fn verify(shared: &Shared, index: usize, pushed: &AcknowledgedPushes) -> Result<()> {
    let selector = pusher::selector(index);
    // Round up to whole seconds. The range may extend past the last entry.
    let end = pushed.end / 1_000_000_000 + 2;
    let range_seconds = end - shared.start / 1_000_000_000 + 1;
    let query = format!("sum(count_over_time({selector}[{range_seconds}s]))");
    let counted =
        shared.client.get("/loki/api/v1/query", &[("query", &query), ("time", &end.to_string())])?.json()?;
    let counted = counted["data"]["result"][0]["value"][1].as_str().unwrap_or("0").to_owned();
    if counted != pushed.entries.to_string() {
        shared.add_finding(format!("{selector}: {counted} entries found, {} acknowledged", pushed.entries));
    }

    for batch in pushed.samples() {
        let start = batch.start.to_string();
        let end = (batch.start + batch.count as i64).to_string();
        let parameters = [
            ("query", selector.as_str()),
            ("start", &start),
            ("end", &end),
            ("limit", "5000"),
            ("direction", "forward"),
        ];
        let found = shared.client.get("/loki/api/v1/query_range", &parameters)?;
        ensure!(found.status == 200, "{selector}: status {}: {}", found.status, found.text());

        let found = found.json()?;
        let mut lines: Vec<_> =
            response::entries(&found)?.into_iter().map(|(_, e)| (e.timestamp, e.line)).collect();
        lines.sort();
        if lines != batch.lines(shared.seed, index) {
            shared.add_finding(format!(
                "{selector}: the {} entries at {start} differ from those that were pushed",
                batch.count
            ));
        }
    }
    Ok(())
}
