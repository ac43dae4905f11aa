//! Tests a cluster of real processes. Members are killed, paused, restarted, added and removed while numbered
//! entries are pushed. Every query must count every acknowledged entry exactly once, and pushes and queries must
//! go on as long as a quorum is there.
//!
//! The seed decides what happens to whom, but not how the operating system runs the processes. So a seed that
//! failed may pass the next time.

mod archive;
mod chaos;
mod checker;
mod deleter;
mod expirer;
mod pusher;
mod table;
mod two_replicas;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use skald_harness::cluster::members::{Members, Plan};
use skald_harness::python::{self, Reader, Row};
use skald_harness::seaweed::Seaweed;
use skald_harness::server::Client;
use skald_harness::{clock, workspace};

use self::archive::Archive;
use self::deleter::DeleteRounds;
use self::expirer::ExpiringEntries;
use self::pusher::PusherProgress;
use crate::table_test;

/// Short intervals, so that every part of the cluster works often.
const SETTINGS: &str = "\
ingester:
  instance_id: {name}
  flush_interval: 4s
  flush_grace: 500ms
  min_flush_bytes: 1KB
  max_flush_delay: 10s
  takeover_after: 4s
  max_chunk_age: 240h
  flush_abandon_after: 10s
compactor:
  compaction_interval: 2s
  min_blocks: 4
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
limits_config:
  reject_old_samples: false
  creation_grace_period: 24h
  discover_log_levels: false
  discover_service_name: []
  shard_streams: {enabled: false}
  ingestion_rate_mb: 1000
  ingestion_burst_size_mb: 1000
  max_entries_limit_per_query: 5000
";

/// Options of `cluster`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Time for which the cluster is disturbed.
    #[arg(long, default_value_t = 600)]
    seconds: u64,
    /// The seed; by default a number from the clock.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of ingesters; one more joins and leaves.
    #[arg(long, default_value_t = 3)]
    ingesters: usize,
    /// Threads that push.
    #[arg(long, default_value_t = 4)]
    pushers: usize,
    /// Store in a SeaweedFS server (`weed` on the PATH) instead of a directory.
    #[arg(long)]
    s3: bool,
    /// Make the object store slow, and let some of its requests fail or lose their answers.
    #[arg(long)]
    faults: bool,
    /// Also cut members off from each other (Linux, root).
    #[arg(long, conflicts_with = "s3")]
    network: bool,
    /// Also fill the disks of ingesters (Linux, root).
    #[arg(long)]
    disks: bool,
    /// Only test two replicas of which one is killed, which otherwise comes first.
    #[arg(long)]
    two_replicas: bool,
    /// Do not disturb the members.
    #[arg(long)]
    calm: bool,
    /// Keep the directory of the run.
    #[arg(long)]
    keep: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// The state that all threads share.
pub(crate) struct Shared {
    /// The doors: each takes pushes and answers queries.
    doors: Vec<Client>,
    stop: AtomicBool,
    seed: u64,
    /// The start of the run, in nanoseconds since the Unix epoch.
    start: i64,
    pushed: Vec<PusherProgress>,
    /// The rounds of pushes and deletes.
    rounds: DeleteRounds,
    /// The entries that are pushed to expire.
    expiring: ExpiringEntries,
    /// Number of queries that were answered.
    answered: AtomicU64,
    unanswered: AtomicU64,
    findings: Mutex<Vec<String>>,
}

impl Shared {
    fn add_finding(&self, text: String) {
        println!("cluster-test FINDING: {text}");
        self.findings.lock().expect("no thread panics with the findings locked").push(text);
    }

    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

/// Runs the test. Returns true if there are no findings.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let seed = args.seed.unwrap_or_else(clock::seed);
    println!("cluster-test: seed {seed}, {} ingesters, {} s", args.ingesters, args.seconds);
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let of_two = two_replicas::run(&binary).context("two replicas")?;
    of_two.iter().take(10).for_each(|finding| println!("cluster-test FINDING: {finding}"));
    if args.two_replicas || !of_two.is_empty() {
        return Ok(of_two.is_empty());
    }
    // Before the members start: entries are stamped from here on, and requests to delete are about what lies before them.
    let now = clock::now();
    let directory =
        tempfile::Builder::new().prefix("skald-cluster-").tempdir().context("no temporary directory")?;
    let store = if args.s3 { Some(Seaweed::start(&directory.path().join("weed"))?) } else { None };
    let faults = args.faults.then(|| format!("seed:{seed},error:0.03,lost:0.03,slow:0.03"));
    let archive = Archive::new(&binary, directory.path())?;
    let settings = SETTINGS.replace("{archive}", &archive.place().display().to_string());
    let mut members = Members::new(&Plan {
        binary: &binary,
        directory: directory.path(),
        doors: 2,
        queriers: 2,
        compactors: 2,
        ingesters: args.ingesters,
        spare_ingesters: 1,
        replication_factor: 3,
        settings: &format!("{settings}{}", expirer::RULE),
        store: store.as_ref(),
        faults: faults.as_deref(),
        network: args.network,
        small_disks: args.disks,
    })?;
    members.start_all()?;
    let shared = Shared {
        doors: members.doors(),
        stop: AtomicBool::new(false),
        seed,
        start: now,
        pushed: (0..args.pushers).map(|_| PusherProgress::default()).collect(),
        rounds: DeleteRounds::default(),
        expiring: ExpiringEntries::new(now, Duration::from_secs(args.seconds)),
        answered: AtomicU64::new(0),
        unanswered: AtomicU64::new(0),
        findings: Mutex::default(),
    };
    let outcome = thread::scope(|scope| {
        let shared = &shared;
        for number in 0..args.pushers {
            scope.spawn(move || pusher::run(shared, number));
        }
        scope.spawn(move || deleter::run(shared));
        scope.spawn(move || expirer::run(shared));
        for number in 0..2 {
            scope.spawn(move || checker::run(shared, number));
        }
        let deadline = Instant::now() + Duration::from_secs(args.seconds);
        let outcome = match args.calm {
            true => {
                thread::sleep(Duration::from_secs(args.seconds));
                Ok(())
            }
            false => chaos::run(&mut members, seed, deadline),
        };
        shared.stop.store(true, Ordering::Relaxed);
        outcome
    });
    outcome?;
    if let Err(error) = finish(&mut members, &archive, &shared, args) {
        shared.add_finding(format!("after the end of chaos: {error:#}"));
    }
    let findings = shared.findings.into_inner().context("a thread panicked")?;
    if args.keep || !findings.is_empty() {
        println!("everything of this run is kept in {}", directory.keep().display());
    }
    match findings.len() {
        0 => println!("cluster-test: every query counted every acknowledged entry once (seed {seed})"),
        n => println!("cluster-test FAILED with {n} findings (seed {seed})"),
    }
    Ok(findings.is_empty())
}

/// Returns all rows of the only table in a directory, read by the Python package deltalake.
fn rows_of_table(place: &Path) -> Result<Vec<Row>> {
    let table = table_test::find_table(place)?;
    python::table_rows(Reader::Deltalake, &table, "true")?.context("the Python package went away")
}

/// Brings all members back and checks everything: in memory, in the table, and as other programs read it.
fn finish(members: &mut Members, archive: &Archive, shared: &Shared, args: &Args) -> Result<()> {
    members.heal()?;
    let entries: u64 = shared.pushed.iter().map(PusherProgress::acknowledged).sum();
    let repeats: u64 = shared.pushed.iter().map(|p| p.repeats.load(Ordering::Relaxed)).sum();
    let longest = shared.pushed.iter().map(|p| p.longest_wait_ms.load(Ordering::Relaxed)).max().unwrap_or(0);
    println!(
        "cluster-test: {entries} entries acknowledged, {repeats} pushes repeated, longest wait for an acknowledgement \
         {longest} ms; {} queries answered, {} not",
        shared.answered.load(Ordering::Relaxed),
        shared.unanswered.load(Ordering::Relaxed)
    );
    if entries == 0 {
        shared.add_finding("nothing was acknowledged".into());
    }
    checker::count_all(shared, "with everything healed")?;
    members.flush()?;
    checker::count_all(shared, "after a flush")?;
    checker::read_all(shared)?;
    deleter::finish(shared)?;
    expirer::finish(shared)?;
    members.stop_all_but_compactors()?;
    table::come_to_rest(members, archive, shared)?;
    members.stop_all()?;
    table::check("table", members.tool(), shared);
    table::check("archive", archive.tool(), shared);
    if let Some(reason) = python::missing(&["deltalake"]) {
        println!("the table was not read by SQL: {reason} (pip install deltalake)");
        return Ok(());
    }
    expirer::check_archive(shared, &rows_of_table(archive.place())?);
    if args.s3 {
        return Ok(());
    }
    let rows = rows_of_table(&members.tables())?;
    let (deleted, rows): (Vec<_>, Vec<_>) = rows.into_iter().partition(|r| r.labels["job"] == "deleted");
    let (least, most) = shared.rounds.left();
    let left: BTreeSet<_> = deleted.iter().map(|r| (r.labels.to_string(), r.entry.timestamp)).collect();
    if !(least..=most).contains(&(left.len() as u64)) {
        let left = left.len();
        shared.add_finding(format!(
            "the table has {left} entries of deleted streams; {least} to {most} came later"
        ));
    }
    let (expiring, rows): (Vec<_>, Vec<_>) = rows.into_iter().partition(|r| r.labels["job"] == "expiring");
    expirer::check_rows(shared, &expiring);
    let mut distinct: Vec<_> =
        rows.iter().map(|r| (r.labels.to_string(), r.entry.timestamp, &r.entry.line)).collect();
    distinct.sort();
    distinct.dedup();
    let copies = rows.len() as f64 / distinct.len().max(1) as f64;
    println!(
        "cluster-test: {} rows in the table for {} entries: {copies:.3} copies",
        rows.len(),
        distinct.len()
    );
    if (distinct.len() as u64) < entries {
        shared.add_finding(format!(
            "the table has {} distinct entries, {entries} were acknowledged",
            distinct.len()
        ));
    }
    Ok(())
}
