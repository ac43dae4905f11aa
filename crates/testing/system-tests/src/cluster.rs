//! Chaos test of a multi-process cluster.
//!
//! Members are killed, paused, restarted, added and removed while numbered entries are pushed. Every query
//! must count every acknowledged entry exactly once, and pushes and queries must make progress as long as a
//! quorum is available.
//!
//! The seed determines the faults and their targets, but not OS scheduling, so a rerun may pass.
//!
//! Each submodule is one thread or phase of the test. A *gateway* is a member that serves pushes and queries,
//! and a *finding* is a violation that fails the test.

mod archive;
mod chaos;
mod checker;
mod deleter;
mod expirer;
mod pusher;
mod table;
mod two_replicas;
pub(crate) mod upgrade;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use skald_harness::cluster::members::{ClusterSpec, Members};
use skald_harness::python::{self, Reader, Row};
use skald_harness::seaweed::Seaweed;
use skald_harness::server::Client;
use skald_harness::{clock, workspace};

use self::archive::Archive;
use self::deleter::DeleteRounds;
use self::expirer::ExpiringEntries;
use self::pusher::PusherProgress;
use crate::table_test;

/// Short intervals, so that flushes, compaction and vacuum run often, and a replica soon takes over the flush
/// of a failed one. Small blocks, so that days get indexes and the compactors share merges.
const SETTINGS: &str = "\
ingester:
  instance_id: {name}
  lifecycler: {availability_zone: '{zone}'}
  flush_interval: 4s
  flush_grace: 500ms
  min_flush_bytes: 1KB
  max_flush_delay: 10s
  takeover_after: 4s
  flush_abandon_after: 10s
compactor:
  compaction_interval: 2s
  min_blocks: 4
  min_block_bytes: 0
  target_block_bytes: 1MB
  delete_request_cancel_period: 0s
  max_compaction_parallelism: 1
  retention_delete_delay: 40s
  vacuum_interval: 2s
  retention_enabled: true
  archive: {filesystem: {chunks_directory: {archive}}}
table:
  commit_timeout: 5s
ingester_client:
  remote_timeout: 3s
ruler:
  poll_interval: 2s
limits_config:
  reject_old_samples: false
  creation_grace_period: 24h
  discover_log_levels: false
  discover_service_name: []
  shard_streams: {enabled: false}
  max_entries_limit_per_query: 5000
";

/// Options of `cluster`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Duration of the fault injection phase.
    #[arg(long, default_value_t = 600)]
    seconds: u64,
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    faults: Faults,
    /// Run only the two-replica outage test, which otherwise runs first.
    #[arg(long)]
    two_replicas: bool,
    /// Do not inject faults into the members.
    #[arg(long)]
    calm: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// The options that `cluster` and `upgrade` share.
#[derive(clap::Args)]
struct Options {
    /// The RNG seed. Defaults to a value derived from the clock.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of permanent ingesters. With faults, one more joins and leaves.
    #[arg(long, default_value_t = 3)]
    ingesters: usize,
    /// Give each ingester a zone of its own.
    #[arg(long)]
    zones: bool,
    /// Number of pusher threads.
    #[arg(long, default_value_t = 4)]
    pushers: usize,
    /// Use a SeaweedFS server (`weed` on the PATH) as the object store instead of a directory.
    #[arg(long)]
    s3: bool,
    /// Keep the temporary directory after the run.
    #[arg(long)]
    keep: bool,
}

/// The faults that must be prepared before the members start.
#[derive(clap::Args, Default)]
struct Faults {
    /// Also inject network partitions (requires Linux and root).
    #[arg(long, conflicts_with = "s3")]
    network: bool,
    /// Also fill the disks of ingesters (requires Linux and root).
    #[arg(long)]
    disks: bool,
}

/// How the workload removes entries.
#[derive(Clone, Copy)]
struct Pace {
    /// How long entries keep expiring.
    expiry: Duration,
    /// The longest time between two delete requests.
    max_delete_pause: Duration,
}

/// State shared by all test threads.
pub(crate) struct Shared {
    /// Clients for the gateways, which serve both pushes and queries.
    gateways: Vec<Client>,
    stop: AtomicBool,
    seed: u64,
    /// The start of the run, in nanoseconds since the Unix epoch.
    start: i64,
    pushers: Vec<PusherProgress>,
    delete_rounds: DeleteRounds,
    expiring: ExpiringEntries,
    queries_succeeded: AtomicU64,
    /// How often pushes and queries have failed, by reason.
    failures: Mutex<BTreeMap<String, u64>>,
    findings: Mutex<Vec<String>>,
}

impl Shared {
    fn add_finding(&self, text: String) {
        println!("cluster-test FINDING: {text}");
        self.findings.lock().expect("lock poisoned").push(text);
    }

    fn add_failure(&self, reason: &str) {
        // Drop what differs between requests, such as ports, times and parameters.
        let reason: String = reason.chars().filter(|c| !c.is_ascii_digit()).take(300).collect();
        *self.failures.lock().expect("lock poisoned").entry(reason).or_default() += 1;
    }

    /// Returns the gateways that a load balancer would use: the ready ones, or all if none is.
    fn ready_gateways(&self) -> Vec<Client> {
        let is_ready =
            |gateway: &&Client| gateway.get("/ready", &[]).is_ok_and(|response| response.status == 200);
        let ready: Vec<_> = self.gateways.iter().filter(is_ready).cloned().collect();
        if ready.is_empty() { self.gateways.clone() } else { ready }
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

/// Runs the test. Returns `true` if there are no findings.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;

    let two_replica_findings = two_replicas::run(&binary).context("two replicas")?;
    for finding in two_replica_findings.iter().take(10) {
        println!("cluster-test FINDING: {finding}");
    }
    if args.two_replicas || !two_replica_findings.is_empty() {
        return Ok(two_replica_findings.is_empty());
    }

    let duration = Duration::from_secs(args.seconds);
    let pace = Pace { expiry: duration, max_delete_pause: Duration::from_millis(1500) };
    run_scenario(&binary, &args.options, &args.faults, pace, |members, shared| {
        if args.calm {
            thread::sleep(duration);
            return Ok(());
        }
        chaos::run(members, shared.seed, Instant::now() + duration)
    })
}

/// Starts a cluster, runs `scenario` under the workload, and verifies what is stored. Returns `true` if there
/// are no findings.
fn run_scenario(
    binary: &Path,
    options: &Options,
    faults: &Faults,
    pace: Pace,
    scenario: impl FnOnce(&mut Members, &Shared) -> Result<()>,
) -> Result<bool> {
    let seed = options.seed.unwrap_or_else(clock::seed);
    println!("cluster-test: seed {seed}, {} ingesters", options.ingesters);

    // Taken before the members start. Entry timestamps start here, and a delete request covers only
    // timestamps before its arrival.
    let now = clock::now();
    let directory = crate::temp_dir("skald-cluster-")?;
    let store = if options.s3 { Some(Seaweed::start(&directory.path().join("weed"))?) } else { None };
    let mut archive = Archive::new(binary, directory.path())?;
    let settings = SETTINGS.replace("{archive}", &archive.path.display().to_string());
    let settings = settings.replace("{zone}", if options.zones { "{name}" } else { "" });
    let mut members = Members::new(&ClusterSpec {
        binary,
        directory: directory.path(),
        endpoints: 2,
        queriers: 2,
        compactors: 2,
        ingesters: options.ingesters,
        transient_ingesters: 1,
        replication_factor: 3,
        settings: &format!("{settings}{}", expirer::RETENTION_RULE),
        store: store.as_ref(),
        network: faults.network,
        small_disks: faults.disks,
    })?;
    members.start_all()?;

    let shared = Shared {
        gateways: members.endpoint_clients(),
        stop: AtomicBool::new(false),
        seed,
        start: now,
        pushers: (0..options.pushers).map(|_| PusherProgress::default()).collect(),
        delete_rounds: DeleteRounds::default(),
        expiring: ExpiringEntries::new(now, pace.expiry),
        queries_succeeded: AtomicU64::new(0),
        failures: Mutex::default(),
        findings: Mutex::default(),
    };
    if let Err(error) = run_workload(&shared, pace, || scenario(&mut members, &shared)) {
        shared.add_finding(format!("{error:#}"));
    } else if let Err(error) = finish(&mut members, &mut archive, &shared, options) {
        shared.add_finding(format!("final verification failed: {error:#}"));
    }

    let findings = shared.findings.into_inner().context("a thread panicked")?;
    if options.keep || !findings.is_empty() {
        println!("test artifacts are in {}", directory.keep().display());
    }
    match findings.len() {
        0 => {
            println!("cluster-test: every query counted every acknowledged entry exactly once (seed {seed})");
        }
        n => println!("cluster-test FAILED with {n} findings (seed {seed})"),
    }
    Ok(findings.is_empty())
}

/// Runs the client threads until `scenario` returns.
fn run_workload(shared: &Shared, pace: Pace, scenario: impl FnOnce() -> Result<()>) -> Result<()> {
    thread::scope(|scope| {
        for index in 0..shared.pushers.len() {
            scope.spawn(move || pusher::run(shared, index));
        }
        scope.spawn(move || deleter::run(shared, pace.max_delete_pause));
        scope.spawn(move || expirer::run(shared));
        for index in 0..2 {
            scope.spawn(move || checker::run(shared, index));
        }

        let outcome = scenario();
        shared.stop.store(true, Ordering::Relaxed);
        outcome
    })
}

/// Reads all rows of the only table in `directory` with the Python package deltalake.
fn read_table_rows(directory: &Path) -> Result<Vec<Row>> {
    let table = table_test::find_table(directory)?;
    python::table_rows(Reader::Deltalake, &table, "true")?.context("deltalake is no longer available")
}

/// Restores all members and verifies the data in memory, in the table, and through an external Delta reader.
fn finish(members: &mut Members, archive: &mut Archive, shared: &Shared, options: &Options) -> Result<()> {
    members.heal()?;
    let entries: u64 = shared.pushers.iter().map(PusherProgress::acknowledged).sum();
    let retries: u64 = shared.pushers.iter().map(|p| p.retries.load(Ordering::Relaxed)).sum();
    let max_latency_ms =
        shared.pushers.iter().map(|p| p.max_latency_ms.load(Ordering::Relaxed)).max().unwrap_or(0);
    println!(
        "cluster-test: {entries} entries acknowledged, {retries} push retries, max push latency \
         {max_latency_ms} ms; {} queries succeeded",
        shared.queries_succeeded.load(Ordering::Relaxed)
    );
    for (reason, count) in &*shared.failures.lock().expect("lock poisoned") {
        println!("cluster-test: {count} failed: {reason}");
    }
    if entries == 0 {
        shared.add_finding("no push was acknowledged".into());
    }

    checker::count_all(shared, "after recovery")?;
    members.flush()?;
    checker::count_all(shared, "after a flush")?;
    checker::read_all(shared)?;
    deleter::finish(shared)?;
    expirer::await_day_index(shared)?;
    expirer::finish(shared)?;

    // After an upgrade, only the new build can read the archive.
    archive.setup.binary.clone_from(&members.cli_setup().binary);
    members.stop_all_but_compactors()?;
    table::await_convergence(members, archive, shared)?;
    members.stop_all()?;
    table::check("table", members.cli_setup(), shared);
    table::check("archive", &archive.setup, shared);

    if let Some(reason) = python::import_error(&["deltalake"]) {
        println!("cluster-test: skipping the SQL check: {reason} (pip install deltalake)");
        return Ok(());
    }
    expirer::check_archive(shared, &read_table_rows(&archive.path)?);
    if !options.s3 {
        check_table_rows(shared, read_table_rows(&members.tables_dir())?, entries);
    }
    Ok(())
}

/// Checks the rows of the deleter, the expirer and the pushers, who had `entries` acknowledged.
fn check_table_rows(shared: &Shared, rows: Vec<Row>, entries: u64) {
    let (deleted, rows): (Vec<_>, Vec<_>) = rows.into_iter().partition(|r| r.labels["job"] == "deleted");
    let (min, max) = shared.delete_rounds.remaining_bounds().into_inner();
    let remaining: BTreeSet<_> = deleted.iter().map(|r| (r.labels.to_string(), r.entry.timestamp)).collect();
    if !(min..=max).contains(&(remaining.len() as u64)) {
        let remaining = remaining.len();
        shared.add_finding(format!(
            "expected {min} to {max} rows pushed after their delete request, got {remaining}"
        ));
    }

    let (expiring, rows): (Vec<_>, Vec<_>) = rows.into_iter().partition(|r| r.labels["job"] == "expiring");
    expirer::check_rows(shared, &expiring);

    let mut distinct: Vec<_> =
        rows.iter().map(|r| (r.labels.to_string(), r.entry.timestamp, &r.entry.line)).collect();
    distinct.sort();
    distinct.dedup();
    let rows = rows.len();
    let distinct = distinct.len() as u64;
    let duplication = rows as f64 / distinct.max(1) as f64;
    println!(
        "cluster-test: {rows} rows in the table for {distinct} entries: {duplication:.3} rows per entry"
    );

    if distinct < entries {
        shared.add_finding(format!(
            "the table has {distinct} distinct entries, but {entries} were acknowledged"
        ));
    }
}
