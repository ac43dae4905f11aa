//! Compares the CPU cost of a single process with that of clusters with replication factors 1 and 3.
//!
//! Each deployment ingests the same generated corpus from the load generator `lbench`, and then runs the same
//! queries.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use skald_harness::deployment::Deployment;
use skald_harness::usage::{cpu_seconds, resident_bytes};
use skald_harness::workspace;

use super::product::{self, Options};

/// The processes count as idle after using almost no CPU for this long.
const IDLE_WINDOW: Duration = Duration::from_millis(1500);
/// Upper bound on the CPU time that gossip and heartbeats of all processes use within [`IDLE_WINDOW`].
const MAX_IDLE_CPU_SECONDS: f64 = 0.15;
/// Each query runs at least this many times and for at least [`MIN_DURATION`], because CPU time has a
/// resolution of 10 ms.
const MIN_RUNS: u32 = 5;
const MIN_DURATION: Duration = Duration::from_millis(500);

/// Returns named queries, ranging from selective ones to full scans. The first searches for the ID `needle`.
/// The second is the log volume query that Grafana sends with every log query.
fn queries(needle: &str) -> [(&'static str, String); 5] {
    [
        ("one id", format!(r#"{{cluster="c1"}} |= "{needle}""#)),
        ("volume by level", r#"sum by (level, detected_level) (count_over_time({cluster="c1"}[5m]))"#.into()),
        ("newest 1,000 lines with GET", r#"{cluster="c1"} |= "GET""#.into()),
        ("count by app", r#"sum by (app) (count_over_time({cluster="c1"}[5m]))"#.into()),
        (
            "count by app with error",
            r#"sum by (app) (count_over_time({cluster="c1"} |= "error" [5m]))"#.into(),
        ),
    ]
}

/// Returns the CPU time of each component, in seconds.
fn cpu_by_component(skald: &Deployment) -> Vec<(&'static str, f64)> {
    let total_cpu = |pids: Vec<u32>| pids.into_iter().filter_map(cpu_seconds).sum();
    skald.components().into_iter().map(|(name, pids)| (name, total_cpu(pids))).collect()
}

fn wait_until_idle(skald: &Deployment) {
    let total = || cpu_by_component(skald).iter().map(|(_, seconds)| seconds).sum::<f64>();
    let (mut before, mut since) = (total(), Instant::now());
    while since.elapsed() < IDLE_WINDOW {
        std::thread::sleep(Duration::from_millis(100));
        let now = total();
        if now - before > MAX_IDLE_CPU_SECONDS {
            (before, since) = (now, Instant::now());
        }
    }
}

/// Benchmarks a single process, then clusters with replication factors 1 and 3.
pub(super) fn run(options: &Options) -> Result<bool> {
    let (bench_dir, cache) = product::directories(options)?;
    let lbench = product::lbench(&bench_dir, &cache)?;
    let corpus = product::corpus(options, &bench_dir, &cache, &lbench)?;
    let binary = workspace::release_binary(options.binary.as_deref())?;
    let limits = product::limits(options);
    for replication_factor in [None, Some(1), Some(3)] {
        let directory = tempfile::tempdir_in(&cache).context("failed to create a temporary directory")?;
        let skald = Deployment::start(&binary, directory.path(), replication_factor, &limits)?;
        match replication_factor {
            None => println!("\nsingle process"),
            Some(n) => {
                println!("\ncluster with a gateway, three ingesters and two queriers, replication factor {n}")
            }
        }
        measure(&skald, directory.path(), &lbench, &corpus)?;
        skald.stop()?;
    }
    Ok(true)
}

fn measure(skald: &Deployment, directory: &Path, lbench: &Path, corpus: &Path) -> Result<()> {
    let client = skald.client();
    let before = cpu_by_component(skald);
    let report = product::replay(&client, lbench, corpus)?;
    let field =
        |name: &str| report[name].as_f64().with_context(|| format!("missing {name} in lbench report"));
    client.flush()?;
    wait_until_idle(skald);
    let (wall, gigabytes) = (field("wall_s")?, field("raw_bytes")? / 1e9);
    println!(
        "  ingest: {:.0} pushes/s of 1 MB, {:.0} MB/s, p99 {:.0} ms; CPU-seconds per GB: {}",
        field("requests")? / wall,
        gigabytes * 1e3 / wall,
        field("p99_ms")?,
        format_cpu_usage(&before, &cpu_by_component(skald), gigabytes, 1.0)
    );
    let stored = parquet_bytes(directory)? as f64 / 1e6;
    println!("  stored: {stored:.1} MB for {:.0} MB of lines", gigabytes * 1e3);
    let resident = |(name, pids): (&str, Vec<u32>)| {
        let max_bytes = pids.into_iter().filter_map(resident_bytes).max().unwrap_or(0);
        format!("{name} {} MB", max_bytes / 1_000_000)
    };
    let resident: Vec<_> = skald.components().into_iter().map(resident).collect();
    println!("  final RSS, largest process per component: {}", resident.join(", "));
    let meta = product::meta(corpus)?;
    let end = meta["end_ns"].as_i64().context("meta.json has no end_ns")?;
    let needle = meta["needle"].as_str().context("meta.json has no needle")?;
    for (name, query) in &queries(needle) {
        let (from, to) = ((end - 86_400_000_000_000).to_string(), end.to_string());
        let parameters =
            [("query", &**query), ("start", &from), ("end", &to), ("step", "300"), ("limit", "1000")];
        let run_query = || client.get("/loki/api/v1/query_range", &parameters)?.json();
        run_query()?;
        let (before, started) = (cpu_by_component(skald), Instant::now());
        let mut sent = 0;
        while sent < MIN_RUNS || started.elapsed() < MIN_DURATION {
            run_query()?;
            sent += 1;
        }
        let wall = started.elapsed().as_secs_f64() / f64::from(sent) * 1e3;
        let cpu = format_cpu_usage(&before, &cpu_by_component(skald), f64::from(sent), 1e3);
        println!("  {name}: {wall:.0} ms; CPU-ms: {cpu}");
    }
    Ok(())
}

/// Formats each component's CPU time between two samples, divided by `divisor` and multiplied by `scale`.
fn format_cpu_usage(before: &[(&str, f64)], after: &[(&str, f64)], divisor: f64, scale: f64) -> String {
    let usage: Vec<_> =
        before.iter().zip(after).map(|((name, a), (_, b))| (*name, (b - a) / divisor * scale)).collect();
    let total: f64 = usage.iter().map(|(_, cpu)| cpu).sum();
    let digits = if scale > 1.0 { 0 } else { 2 };
    let components: Vec<_> = usage.iter().map(|(name, cpu)| format!("{name} {cpu:.digits$}")).collect();
    format!("{total:.digits$} ({})", components.join(", "))
}

fn parquet_bytes(directory: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in
        std::fs::read_dir(directory).with_context(|| format!("failed to list {}", directory.display()))?
    {
        let entry = entry.context("failed to list a directory")?;
        let path = entry.path();
        let metadata = entry.metadata().context("failed to read file metadata")?;
        if metadata.is_dir() && path.file_name().is_some_and(|name| name != "_delta_log") {
            bytes += parquet_bytes(&path)?;
        } else if path.extension().is_some_and(|extension| extension == "parquet") {
            bytes += metadata.len();
        }
    }
    Ok(bytes)
}
