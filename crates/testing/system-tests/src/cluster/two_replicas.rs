//! Tests that a cluster with a replication factor of two keeps accepting pushes when it has lost its quorum.
//!
//! After one replica is killed, every push must still be acknowledged. The survivor cannot replicate the push,
//! so it commits it to the Delta table before it responds (write-through). Then the survivor is killed too and
//! loses its disk. No acknowledged entry may be missing.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use skald_harness::cluster::members::{ClusterSpec, Member, Members};
use skald_harness::push::{Entry, Stream, encode_protobuf};
use skald_harness::server::Client;
use skald_harness::{clock, response};

/// Production defaults for all settings that affect this test.
const SETTINGS: &str = "\
ingester:
  instance_id: {name}
limits_config:
  discover_log_levels: false
  discover_service_name: []
";
const PUSHERS: u64 = 4;
/// How long both replicas are up, and how long only one is.
const HEALTHY_PERIOD: Duration = Duration::from_secs(3);
const OUTAGE_PERIOD: Duration = Duration::from_secs(20);
/// The entry limit of a query. It must exceed the number of entries in the queried range.
const QUERY_LIMIT: usize = 5000;

/// State shared by the pusher threads.
#[derive(Default)]
struct PushLog {
    next_entry: AtomicU64,
    acknowledged: Mutex<BTreeSet<String>>,
    failures: Mutex<Vec<String>>,
    /// The start time and latency of each acknowledged push.
    latencies: Mutex<Vec<(Instant, Duration)>>,
    stop: AtomicBool,
}

impl PushLog {
    fn record_failure(&self, reason: &str) {
        let mut failures = self.failures.lock().expect("lock poisoned");
        failures.push(format!("push failed while one of two replicas was down: {reason}"));
    }
}

/// Runs the test and returns its findings.
pub(super) fn run(binary: &Path) -> Result<Vec<String>> {
    let directory = crate::temp_dir("skald-two-")?;
    let plan = ClusterSpec::small(binary, directory.path(), 2, SETTINGS);
    let mut members = Members::new(&ClusterSpec { ingesters: 2, queriers: 1, ..plan })?;
    members.start_all()?;
    let gateway = members.endpoint_clients().remove(0);

    let start = clock::now();
    let log = PushLog::default();
    let Outage { killed_at, objects_written, duration } = thread::scope(|scope| {
        for _ in 0..PUSHERS {
            scope.spawn(|| push(&gateway, start, &log));
        }
        let outcome = run_outage(&mut members, &gateway, start, &log);
        log.stop.store(true, Ordering::Relaxed);
        outcome
    })?;

    let mut findings = std::mem::take(&mut *log.failures.lock().expect("lock poisoned"));
    let mut latencies: Vec<_> = log.latencies.lock().expect("lock poisoned").clone();
    latencies.retain(|(started_at, _)| *started_at > killed_at);
    let mut latencies: Vec<Duration> = latencies.into_iter().map(|(_, latency)| latency).collect();
    latencies.sort_unstable();
    ensure!(!latencies.is_empty(), "no push was acknowledged while one replica was down");
    let seconds = duration.as_secs_f64();
    println!(
        "cluster-test: one of two replicas down for {seconds:.0} s: {} pushes acknowledged, p50 {:?}, \
         p99 {:?}, max {:?}; {:.1} objects per second",
        latencies.len(),
        latencies[latencies.len() / 2],
        latencies[latencies.len() * 99 / 100],
        latencies[latencies.len() - 1],
        objects_written as f64 / seconds
    );

    // The survivor loses its WAL, and both replicas restart.
    members.ingesters[1].kill()?;
    members.ingesters[1].wipe_data()?;
    members.ingesters.iter_mut().try_for_each(Member::spawn)?;
    members.ingesters.iter_mut().try_for_each(Member::wait_ready)?;

    let acknowledged = log.acknowledged.lock().expect("lock poisoned").clone();
    let seen = with_retries(|| read(&gateway, start, log.next_entry.load(Ordering::Relaxed)))?;
    let missing = acknowledged.iter().filter(|line| !seen.contains(line)).count();
    let distinct: BTreeSet<_> = seen.iter().collect();
    if missing > 0 || distinct.len() != seen.len() {
        findings.push(format!(
            "after both replicas were killed, {missing} of {} acknowledged entries are missing, and {} are \
             duplicated",
            acknowledged.len(),
            seen.len() - distinct.len()
        ));
    }

    members.stop_all()?;
    Ok(findings)
}

/// The period in which one replica was down.
struct Outage {
    killed_at: Instant,
    objects_written: u64,
    duration: Duration,
}

/// Kills one of the two ingesters and keeps querying for [`OUTAGE_PERIOD`].
fn run_outage(members: &mut Members, gateway: &Client, start: i64, log: &PushLog) -> Result<Outage> {
    sleep(HEALTHY_PERIOD);
    members.ingesters[0].kill()?;
    let killed_at = Instant::now();
    let before = count_files(&members.tables_dir())?;

    while killed_at.elapsed() < OUTAGE_PERIOD {
        let acknowledged = log.acknowledged.lock().expect("lock poisoned").len();
        let seen = read(gateway, start, log.next_entry.load(Ordering::Relaxed));
        let seen = seen.context("query failed while one of two replicas was down")?;
        ensure!(seen.len() >= acknowledged, "a query found {} of {acknowledged} entries", seen.len());
        sleep(Duration::from_millis(200));
    }

    let objects_written = count_files(&members.tables_dir())? - before;
    Ok(Outage { killed_at, objects_written, duration: killed_at.elapsed() })
}

/// Pushes single entries until stopped. Each push must succeed on the first attempt.
fn push(gateway: &Client, start: i64, log: &PushLog) {
    while !log.stop.load(Ordering::Relaxed) {
        let number = log.next_entry.fetch_add(1, Ordering::Relaxed);
        let line = format!("entry {number}");
        let labels = vec![("job".to_owned(), "two".to_owned()), ("n".to_owned(), (number % 3).to_string())];
        let entry = Entry::new(entry_timestamp(start, number), &line);

        let started_at = Instant::now();
        let outcome =
            encode_protobuf(&[Stream { labels, entries: vec![entry] }]).and_then(|body| gateway.push(&body));
        match outcome {
            Ok(response) if response.status == 204 => {
                log.acknowledged.lock().expect("lock poisoned").insert(line);
                log.latencies.lock().expect("lock poisoned").push((started_at, started_at.elapsed()));
            }
            Ok(response) => log.record_failure(&format!("{}: {}", response.status, response.text())),
            Err(error) => log.record_failure(&format!("{error:#}")),
        }
        sleep(Duration::from_millis(20));
    }
}

fn entry_timestamp(start: i64, number: u64) -> i64 {
    start + number as i64 * 1_000_000
}

/// Returns the lines of the entries `0..end`.
fn read(gateway: &Client, start: i64, end: u64) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for first in (0..end).step_by(QUERY_LIMIT - 1) {
        let last = (first + QUERY_LIMIT as u64 - 1).min(end);
        let from = entry_timestamp(start, first).to_string();
        let to = entry_timestamp(start, last).to_string();
        let limit = QUERY_LIMIT.to_string();
        let parameters = [("query", "{job=\"two\"}"), ("start", &from), ("end", &to), ("limit", &limit)];
        let response = gateway.get("/loki/api/v1/query_range", &parameters)?.json()?;
        lines.extend(response::entries(&response)?.into_iter().map(|(_, entry)| entry.line));
    }
    Ok(lines)
}

/// Retries for up to 30 seconds, because gossip takes time to announce restarted members.
fn with_retries<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    let started_at = Instant::now();
    loop {
        match attempt() {
            Err(_) if started_at.elapsed() < Duration::from_secs(30) => sleep(Duration::from_millis(200)),
            outcome => return outcome,
        }
    }
}

/// Counts the files under `directory`, recursively.
fn count_files(directory: &Path) -> Result<u64> {
    let mut count = 0;
    let entries =
        std::fs::read_dir(directory).with_context(|| format!("failed to list {}", directory.display()))?;
    for entry in entries {
        let entry = entry?;
        count += if entry.file_type()?.is_dir() { count_files(&entry.path())? } else { 1 };
    }
    Ok(count)
}
