//! Crash recovery test: kills a server at random points during pushes, restarts it, and reads the data back.
//!
//! Each acknowledged entry must be returned exactly once, and no entry that was never sent may be returned.
//!
//! The seed determines push sizes, encodings and kill points, but not OS scheduling, so a rerun may pass.

mod check;
mod ledger;
mod pusher;
mod workload;

use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::builder::RangedU64ValueParser;
use skald_harness::process::Process;
use skald_harness::python::{self, Reader};
use skald_harness::random::Random;
use skald_harness::seaweed::Seaweed;
use skald_harness::server::Setup;
use skald_harness::{clock, workspace};

use self::check::{FoundEntries, ReadBack};
use self::ledger::Ledger;
use self::pusher::Shared;
use self::workload::{SLICE_MINUTES, Workload};
use crate::table_test;

/// Options of `crash`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The RNG seed. Defaults to a value derived from the clock.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of times that the server is killed.
    #[arg(long, default_value_t = 50)]
    kills: u32,
    /// Number of pusher threads. Each adds a block to the previous day, which needs three for an index.
    #[arg(long, default_value_t = 4, value_parser = RangedU64ValueParser::<usize>::new().range(3..))]
    pushers: usize,
    /// Use a SeaweedFS server (`weed` on the PATH) as the object store instead of a directory.
    #[arg(long)]
    s3: bool,
    /// Fail if the run takes longer than this many minutes.
    #[arg(long, default_value_t = 30)]
    minutes: u64,
    /// Keep the temporary directory after the run.
    #[arg(long)]
    keep: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// The phase in which the server is killed.
#[derive(Clone, Copy, Debug)]
enum KillPoint {
    /// While it serves pushes.
    Running,
    /// During a flush to the table.
    Flushing,
    /// Before it is ready, most likely during WAL replay.
    Starting,
    /// After SIGTERM, while it shuts down.
    Stopping,
}

/// Runs the test. Returns `true` if every acknowledged entry was found exactly once, and no unsent one.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let now = clock::now();
    let seed = args.seed.unwrap_or_else(clock::seed);
    println!("crash-test: seed {seed}, {} kills, {} pushers", args.kills, args.pushers);

    let binary = workspace::release_binary(args.binary.as_deref())?;
    let directory = crate::temp_dir("skald-crash-")?;
    let store = if args.s3 { Some(Seaweed::start(&directory.path().join("weed"))?) } else { None };
    let setup = Setup::new(&binary, directory.path(), &config(store.as_ref()))?;

    let shared = Shared {
        workload: Workload { seed, start: now, pushers: args.pushers },
        ledger: Ledger::new(args.pushers * workload::STREAMS_PER_PUSHER),
        client: setup.client(),
        checking: AtomicBool::new(false),
        stop: AtomicBool::new(false),
        pushes: AtomicU64::new(0),
        retries: AtomicU64::new(0),
        rejections: Mutex::default(),
    };
    let run = Run {
        setup: &setup,
        shared: &shared,
        deadline: Instant::now() + Duration::from_secs(args.minutes * 60),
        first_entries: vec![0; args.pushers * workload::STREAMS_PER_PUSHER],
    };

    let outcome = thread::scope(|scope| {
        for pusher in 0..args.pushers {
            let shared = &shared;
            scope.spawn(move || pusher::run(shared, pusher));
        }
        let outcome = run.rounds(args.kills);
        shared.stop.store(true, Ordering::Relaxed);
        outcome
    });

    let readers: &[Reader] = if args.s3 { &[] } else { &[Reader::DuckdbFiles, Reader::Deltalake] };
    let outcome = outcome.and_then(|server| run.finish(server, readers));
    if let Err(error) = &outcome {
        println!("crash-test FAILED with seed {seed}: {error:#}");
    }

    let passed = outcome.is_ok();
    if args.keep || !passed {
        println!("test artifacts are in {}", directory.keep().display());
    }
    if passed {
        println!("crash-test: every acknowledged entry was found exactly once (seed {seed})");
    }
    Ok(passed)
}

/// A test run, spanning all restarts.
struct Run<'a> {
    setup: &'a Setup,
    shared: &'a Shared,
    deadline: Instant,
    /// The number of each stream's first entry, from which a full check starts.
    first_entries: Vec<usize>,
}

/// How often all entries are read back, rather than only the new ones.
const ROUNDS_PER_FULL_CHECK: u32 = 5;

impl Run<'_> {
    /// Kills and restarts the server `kills` times. Returns the running server.
    fn rounds(&self, kills: u32) -> Result<Process> {
        let mut random = Random::new(self.shared.workload.seed, 0xdead);
        let mut server = self.setup.start()?;
        let mut since = vec![0; self.shared.workload.streams()];
        for round in 1..=kills {
            ensure!(Instant::now() <= self.deadline, "timed out after {round} kills; see --minutes");
            let kill_point = match random.within(0..100) {
                0..40 => KillPoint::Running,
                40..65 => KillPoint::Flushing,
                65..85 => KillPoint::Starting,
                _ => KillPoint::Stopping,
            };
            self.kill(server, kill_point, &mut random)?;

            let start = Instant::now();
            server = self.setup.start()?;
            let startup_seconds = start.elapsed().as_secs_f64();

            // Most rounds check only the entries sent since the previous round.
            let is_full_check = round % ROUNDS_PER_FULL_CHECK == 0;
            let sent_counts = self.shared.ledger.snapshot().iter().map(Vec::len).collect();
            let count = self.check(if is_full_check { &self.first_entries } else { &since }, &mut random)?;
            let scope = if is_full_check { "all" } else { "new" };
            println!(
                "{round:4} {kill_point:?}: ready after {startup_seconds:.2} s, {count} entries read back ({scope})"
            );
            since = sent_counts;
        }
        Ok(server)
    }

    /// Lets the server run for a random time, then kills it at `kill_point`.
    fn kill(&self, server: Process, kill_point: KillPoint, random: &mut Random) -> Result<()> {
        sleep(random.millis(50..1200));
        if random.percent(30) {
            // Ignore flush errors: no data may be lost either way.
            let _ = self.shared.client.flush();
        }

        match kill_point {
            KillPoint::Running => server.kill(),
            KillPoint::Flushing => {
                let wait = random.millis(0..80);
                thread::scope(|scope| {
                    // The request fails when the server is killed.
                    scope.spawn(|| self.shared.client.flush().is_ok());
                    sleep(wait);
                    server.kill()
                })
            }
            KillPoint::Starting => {
                server.kill()?;
                let server = self.setup.spawn()?;
                sleep(random.millis(0..60));
                server.kill()
            }
            KillPoint::Stopping => {
                server.terminate()?;
                sleep(random.millis(0..100));
                server.kill()
            }
        }
    }

    /// Reads back and verifies entries while pushes continue. `since` holds, for each stream, the number of
    /// the first entry to check. Returns the number of entries read.
    fn check(&self, since: &[usize], random: &mut Random) -> Result<usize> {
        self.shared.checking.store(true, Ordering::Relaxed);
        let result = check::read_back(self.shared, since, random);
        self.shared.checking.store(false, Ordering::Relaxed);

        let ReadBack { mut violations, count } = result?;
        violations.append(&mut self.shared.rejections.lock().expect("lock poisoned"));
        ensure_no_violations(&violations)?;
        Ok(count)
    }

    /// Verifies all entries after the pushers have stopped: from memory, the table and a day index, and with SQL.
    fn finish(&self, server: Process, readers: &[Reader]) -> Result<()> {
        let mut random = Random::new(self.shared.workload.seed, 0xe0d);
        let count = self.check(&self.first_entries, &mut random)?;
        let pushes = self.shared.pushes.load(Ordering::Relaxed);
        let retries = self.shared.retries.load(Ordering::Relaxed);
        println!("{count} entries in {pushes} acknowledged pushes, {retries} push retries");

        self.flush()?;
        self.check(&self.first_entries, &mut random).context("after the last flush")?;

        server.stop()?;
        let server = self.setup.start()?;
        let count = self.check(&self.first_entries, &mut random).context("after the last restart")?;
        check::count_with_day_index(self.shared, count)?;

        self.check_table(readers)?;
        server.stop()?;
        if self.setup.data_dir().join("tables").is_dir() {
            print!("{}", self.setup.check_table()?);
        }
        Ok(())
    }

    /// Flushes with retries, because a commit can time out on a busy machine.
    fn flush(&self) -> Result<()> {
        let mut result = Ok(());
        for _ in 0..20 {
            result = self.shared.client.flush();
            if result.is_ok() {
                break;
            }
            sleep(Duration::from_millis(200));
        }
        result
    }

    /// Verifies the table with external readers: it must contain every acknowledged entry and no unsent one.
    /// Duplicates are allowed, because a reader that lists files also finds blocks that were uploaded but not
    /// committed before a crash.
    fn check_table(&self, readers: &[Reader]) -> Result<()> {
        if readers.is_empty() {
            return Ok(());
        }
        if let Some(reason) = python::import_error(&["duckdb", "deltalake"]) {
            println!("crash-test: skipping the SQL check: {reason} (pip install duckdb deltalake)");
            return Ok(());
        }

        let table = table_test::find_table(&self.setup.data_dir())?;
        for &reader in readers {
            let rows = python::table_rows(reader, &table, "true")?
                .context("the Python packages are no longer available")?;
            let mut found = FoundEntries::new(self.shared.workload);
            for row in rows.iter() {
                found.add(&row.labels, &row.entry);
            }
            println!("{}: {} rows, {} entries", reader.name(), rows.len(), found.len());

            let states = self.shared.ledger.snapshot();
            // The pushers have stopped, so one record of the sent entries serves as the state both before and
            // after the read. The final `false` allows duplicates.
            ensure_no_violations(&found.violations(&states, &states, &self.first_entries, false))
                .with_context(|| reader.name())?;
        }
        Ok(())
    }
}

fn ensure_no_violations(violations: &[String]) -> Result<()> {
    if violations.is_empty() {
        return Ok(());
    }

    const MAX_SHOWN: usize = 20;
    let shown: Vec<String> =
        violations.iter().take(MAX_SHOWN).map(|text| text.chars().take(600).collect()).collect();
    bail!("{} violations:\n  {}", violations.len(), shown.join("\n  "))
}

/// Uses small segments and short intervals, so that flushes, checkpoints, compaction, indexing and vacuum all run often.
fn config(store: Option<&Seaweed>) -> String {
    let storage = store.map_or_default(Seaweed::config);
    format!(
        "\
auth_enabled: false
{storage}ingester:
  flush_interval: 2s
  flush_grace: 200ms
  min_flush_bytes: 16KB
  max_flush_delay: 6s
  segment_target_bytes: 256KB
  memory_budget: 64MB
  flush_abandon_after: 5s
  wal:
    segment_bytes: 256KB
table:
  commit_timeout: 4s
  checkpoint_interval: 5
compactor:
  compaction_interval: 500ms
  min_blocks: 3
  close_after: 2s
  late_after: 5s
  slice_duration: {SLICE_MINUTES}m
  min_block_bytes: 0
  target_block_bytes: 1MB
  retention_delete_delay: 30s
  vacuum_interval: 2s
limits_config:
  reject_old_samples: false
  discover_log_levels: false
  discover_service_name: []
  shard_streams: {{enabled: false}}
  max_entries_limit_per_query: 5000
"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_long_violation_list() {
        assert!(ensure_no_violations(&[]).is_ok());
        let violations: Vec<String> = (0..100).map(|n| format!("violation {n}")).collect();
        let message = format!("{:#}", ensure_no_violations(&violations).unwrap_err());
        assert!(message.starts_with("100 violations"));
        assert!(message.contains("violation 19") && !message.contains("violation 20"));
    }
}
