//! Compares the CPU time of one process with that of clusters that keep everything once and three times.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use skald_harness::deployment::Deployment;
use skald_harness::usage::{cpu_seconds, resident_bytes};
use skald_harness::workspace;

use super::product::{self, Options};

/// Processes that use next to no CPU for this long are idle.
const QUIET: Duration = Duration::from_millis(1500);
/// CPU seconds that gossip and heartbeats of all processes take in that time, at most.
const QUIET_CPU: f64 = 0.15;
/// Each query is sent at least so many times, and for at least so long, because CPU time is counted in hundredths of a second.
const REPEATS: u32 = 5;
const REPEATED: Duration = Duration::from_millis(500);

/// Returns queries with their names: some read little, the others everything. The second one is what Grafana asks beside
/// each log query.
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
fn cpu(skald: &Deployment) -> Vec<(&'static str, f64)> {
    let of = |pids: Vec<u32>| pids.into_iter().filter_map(cpu_seconds).sum();
    skald.components().into_iter().map(|(name, pids)| (name, of(pids))).collect()
}

/// Waits until all processes are idle.
fn settle(skald: &Deployment) {
    let total = || cpu(skald).iter().map(|(_, seconds)| seconds).sum::<f64>();
    let (mut before, mut since) = (total(), Instant::now());
    while since.elapsed() < QUIET {
        std::thread::sleep(Duration::from_millis(100));
        let now = total();
        if now - before > QUIET_CPU {
            (before, since) = (now, Instant::now());
        }
    }
}

/// Measures one process, a cluster that keeps everything once, and one that keeps it three times.
pub(super) fn run(options: &Options) -> Result<bool> {
    let (folder, cache) = product::folders(options)?;
    let lbench = product::lbench(&folder, &cache)?;
    let corpus = product::corpus(options, &folder, &cache, &lbench)?;
    let binary = workspace::release_binary(options.binary.as_deref())?;
    let limits = product::limits(options);
    for replication_factor in [None, Some(1), Some(3)] {
        let directory = tempfile::tempdir_in(&cache).context("no temporary directory")?;
        let skald = Deployment::start(&binary, directory.path(), replication_factor, &limits)?;
        match replication_factor {
            None => println!("\none process"),
            Some(n) => {
                println!("\na cluster of a door, three ingesters and two queriers, replication factor {n}")
            }
        }
        measure(&skald, directory.path(), &lbench, &corpus)?;
        skald.stop()?;
    }
    Ok(true)
}

fn measure(skald: &Deployment, directory: &Path, lbench: &Path, corpus: &Path) -> Result<()> {
    let client = skald.client();
    let before = cpu(skald);
    let report = product::replay(&client, lbench, corpus)?;
    let number =
        |name: &str| report[name].as_f64().with_context(|| format!("the report of lbench has no {name}"));
    client.flush()?;
    settle(skald);
    let (wall, gigabytes) = (number("wall_s")?, number("raw_bytes")? / 1e9);
    println!(
        "  ingest: {:.0} pushes/s of 1 MB, {:.0} MB/s, p99 {:.0} ms; CPU-seconds per GB: {}",
        number("requests")? / wall,
        gigabytes * 1e3 / wall,
        number("p99_ms")?,
        shares(&before, &cpu(skald), gigabytes, 1.0)
    );
    println!(
        "  stored: {:.1} MB for {:.0} MB of lines",
        parquet_bytes(directory)? as f64 / 1e6,
        gigabytes * 1e3
    );
    let resident = |(name, pids): (&str, Vec<u32>)| {
        let most = pids.into_iter().filter_map(resident_bytes).max().unwrap_or(0);
        format!("{name} {} MB", most / 1_000_000)
    };
    let resident: Vec<_> = skald.components().into_iter().map(resident).collect();
    println!("  resident at the end, the largest of each: {}", resident.join(", "));
    let meta = product::meta(corpus)?;
    let end = meta["end_ns"].as_i64().context("meta.json has no end_ns")?;
    let needle = meta["needle"].as_str().context("meta.json has no needle")?;
    for (name, query) in &queries(needle) {
        let times = [(end - 86_400_000_000_000).to_string(), end.to_string()];
        let parameters = [
            ("query", query.as_str()),
            ("start", &times[0]),
            ("end", &times[1]),
            ("step", "300"),
            ("limit", "1000"),
        ];
        let ask = || client.get("/loki/api/v1/query_range", &parameters)?.json();
        ask()?;
        let (before, began) = (cpu(skald), Instant::now());
        let mut sent = 0;
        while sent < REPEATS || began.elapsed() < REPEATED {
            ask()?;
            sent += 1;
        }
        let wall = began.elapsed().as_secs_f64() / f64::from(sent) * 1e3;
        let cpu = shares(&before, &cpu(skald), f64::from(sent), 1e3);
        println!("  {name}: {wall:.0} ms; CPU-ms: {cpu}");
    }
    Ok(())
}

/// Writes the CPU time that each component used between two measurements, divided by `by` and multiplied by
/// `times`.
fn shares(before: &[(&str, f64)], after: &[(&str, f64)], by: f64, times: f64) -> String {
    let taken: Vec<_> =
        before.iter().zip(after).map(|((name, a), (_, b))| (*name, (b - a) / by * times)).collect();
    let all: f64 = taken.iter().map(|(_, cpu)| cpu).sum();
    let digits = if times > 1.0 { 0 } else { 2 };
    let each: Vec<_> = taken.iter().map(|(name, cpu)| format!("{name} {cpu:.digits$}")).collect();
    format!("{all:.digits$} ({})", each.join(", "))
}

fn parquet_bytes(directory: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in
        std::fs::read_dir(directory).with_context(|| format!("failed to list {}", directory.display()))?
    {
        let entry = entry.context("failed to list a directory")?;
        let path = entry.path();
        let metadata = entry.metadata().context("failed to look at a file")?;
        if metadata.is_dir() && path.file_name().is_some_and(|name| name != "_delta_log") {
            bytes += parquet_bytes(&path)?;
        } else if path.extension().is_some_and(|extension| extension == "parquet") {
            bytes += metadata.len();
        }
    }
    Ok(bytes)
}
