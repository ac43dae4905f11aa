//! Kills a real server at random moments while entries are pushed, starts it again, and reads everything back.
//! Each acknowledged entry must be there once, and nothing that was never sent.
//!
//! The seed decides sizes, encodings and moments, but not how the operating system runs the threads. So a seed
//! that failed may pass the next time.

mod check;
mod ledger;
mod pusher;
mod workload;

use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use skald_harness::process::Process;
use skald_harness::python::{self, Reader};
use skald_harness::random::Random;
use skald_harness::seaweed::Seaweed;
use skald_harness::server::Setup;
use skald_harness::{clock, workspace};

use self::check::FoundEntries;
use self::ledger::Ledger;
use self::pusher::Shared;
use self::workload::Workload;
use crate::table_test;

/// Options of `crash`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The seed; by default a number from the clock.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of times that the server is killed.
    #[arg(long, default_value_t = 50)]
    kills: u32,
    /// Threads that push.
    #[arg(long, default_value_t = 4)]
    pushers: usize,
    /// Make the object store slow, and let some of its requests fail, break off, or lose their answers.
    #[arg(long)]
    faults: bool,
    /// Store in a SeaweedFS server (`weed` on the PATH) instead of a directory.
    #[arg(long)]
    s3: bool,
    /// Fail if the run takes longer than this many minutes.
    #[arg(long, default_value_t = 30)]
    minutes: u64,
    /// Keep the directory of the run.
    #[arg(long)]
    keep: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// The moments at which a server is killed.
#[derive(Clone, Copy, Debug)]
enum Moment {
    /// While it takes pushes.
    Running,
    /// While it writes to the table.
    Flushing,
    /// Before it is ready: most likely while the log is replayed.
    Starting,
    /// After SIGTERM, while it shuts down.
    Stopping,
}

/// Runs the test. Returns true if every acknowledged entry was found once and nothing else.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let now = clock::now();
    let seed = args.seed.unwrap_or_else(clock::seed);
    println!("crash-test: seed {seed}, {} kills, {} pushers", args.kills, args.pushers);
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let directory =
        tempfile::Builder::new().prefix("skald-crash-").tempdir().context("no temporary directory")?;
    let store = if args.s3 { Some(Seaweed::start(&directory.path().join("weed"))?) } else { None };
    let mut setup = Setup::new(&binary, directory.path(), &config(store.as_ref()))?;
    if args.faults {
        let faults = format!("seed:{seed},error:0.05,lost:0.05,slow:0.05,torn:0.02");
        setup.environment.push(("SKALD_FAULTS".to_owned(), faults));
    }
    let shared = Shared {
        workload: Workload { seed, start: now, pushers: args.pushers },
        ledger: Ledger::new(args.pushers * workload::STREAMS_PER_PUSHER),
        client: setup.client(),
        checking: AtomicBool::new(false),
        stop: AtomicBool::new(false),
        pushes: AtomicU64::new(0),
        repeats: AtomicU64::new(0),
        refusals: Mutex::default(),
    };
    let run = Run {
        setup: &setup,
        shared: &shared,
        deadline: Instant::now() + Duration::from_secs(args.minutes * 60),
        start: vec![0; args.pushers * workload::STREAMS_PER_PUSHER],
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
    let readers: &[Reader] = match (args.s3, args.faults) {
        (true, _) => &[],
        // A torn upload leaves a file that is no Parquet, which only a reader of the log passes over.
        (false, true) => &[Reader::Deltalake],
        (false, false) => &[Reader::DuckdbFiles, Reader::Deltalake],
    };
    let outcome = outcome.and_then(|server| run.finish(server, readers));
    let passed = match &outcome {
        Ok(()) => true,
        Err(error) => {
            println!("crash-test FAILED with seed {seed}: {error:#}");
            false
        }
    };
    if args.keep || !passed {
        println!("everything of this run is kept in {}", directory.keep().display());
    }
    if passed {
        println!("crash-test: every acknowledged entry was found once (seed {seed})");
    }
    Ok(passed)
}

/// One run over all restarts.
struct Run<'a> {
    setup: &'a Setup,
    shared: &'a Shared,
    deadline: Instant,
    /// The first entry of each stream.
    start: Vec<usize>,
}

/// After this many kills everything is read back, and not only new entries.
const ROUNDS_PER_FULL_CHECK: u32 = 5;

impl Run<'_> {
    /// Kills the server `kills` times and returns it running.
    fn rounds(&self, kills: u32) -> Result<Process> {
        let mut random = Random::new(self.shared.workload.seed, 0xdead);
        let mut server = self.setup.start()?;
        let mut since = vec![0; self.shared.workload.streams()];
        for round in 1..=kills {
            if Instant::now() > self.deadline {
                bail!("out of time after {round} kills; see --minutes");
            }
            let moment = match random.within(0..100) {
                0..40 => Moment::Running,
                40..65 => Moment::Flushing,
                65..85 => Moment::Starting,
                _ => Moment::Stopping,
            };
            self.kill(server, moment, &mut random)?;
            let start = Instant::now();
            server = self.setup.start()?;
            let ready = start.elapsed().as_secs_f64();
            // Mostly only what is new since the round before; everything now and then.
            let all = round % ROUNDS_PER_FULL_CHECK == 0;
            let lengths = self.lengths();
            let count = self.check(if all { &self.start } else { &since }, &mut random)?;
            let scope = if all { "all" } else { "new" };
            println!("{round:4} {moment:?}: ready after {ready:.2} s, {count} entries read back ({scope})");
            since = lengths;
        }
        Ok(server)
    }

    /// Lets the server work for a while and kills it at the given moment.
    fn kill(&self, server: Process, moment: Moment, random: &mut Random) -> Result<()> {
        sleep(random.millis(50..1200));
        if random.percent(30) {
            // Errors of flushes are the server's own business: nothing may be lost either way.
            let _ = self.shared.client.flush();
        }
        match moment {
            Moment::Running => server.kill(),
            Moment::Flushing => {
                let wait = random.millis(0..80);
                thread::scope(|scope| {
                    // The answer is lost with the server.
                    scope.spawn(|| self.shared.client.flush().is_ok());
                    sleep(wait);
                    server.kill()
                })
            }
            Moment::Starting => {
                server.kill()?;
                let server = self.setup.spawn()?;
                sleep(random.millis(0..60));
                server.kill()
            }
            Moment::Stopping => {
                server.terminate()?;
                sleep(random.millis(0..100));
                server.kill()
            }
        }
    }

    /// Returns the number of entries that were sent to each stream.
    fn lengths(&self) -> Vec<usize> {
        self.shared.ledger.snapshot().iter().map(Vec::len).collect()
    }

    /// Reads entries back while pushes go on. Returns their number.
    fn check(&self, since: &[usize], random: &mut Random) -> Result<usize> {
        self.shared.checking.store(true, Ordering::Relaxed);
        let result = check::read_back(self.shared, since, random);
        self.shared.checking.store(false, Ordering::Relaxed);
        let (mut violations, count) = result?;
        violations.append(&mut self.shared.refusals.lock().expect("refusals are never poisoned"));
        fail_on(&violations)?;
        Ok(count)
    }

    /// Reads everything back after all pushers have ended: from memory, from the table, and by SQL.
    fn finish(&self, server: Process, readers: &[Reader]) -> Result<()> {
        let mut random = Random::new(self.shared.workload.seed, 0xe0d);
        let count = self.check(&self.start, &mut random)?;
        let pushes = self.shared.pushes.load(Ordering::Relaxed);
        let repeats = self.shared.repeats.load(Ordering::Relaxed);
        println!("{count} entries in {pushes} acknowledged pushes, {repeats} pushes repeated");
        self.flush()?;
        self.check(&self.start, &mut random).context("after the last flush")?;
        server.stop()?;
        let server = self.setup.start()?;
        self.check(&self.start, &mut random).context("after the last restart")?;
        self.check_table(readers)?;
        server.stop()?;
        if self.setup.data().join("tables").is_dir() {
            print!("{}", self.setup.check_table()?);
        }
        Ok(())
    }

    /// Flushes. If the store fails, this may need several attempts.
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

    /// Checks the table with other readers: every acknowledged entry must be there, and nothing that was never
    /// sent. An entry may be there twice, because a reader that lists files also finds uploads whose commit a
    /// crash prevented.
    fn check_table(&self, readers: &[Reader]) -> Result<()> {
        if readers.is_empty() {
            return Ok(());
        }
        if let Some(reason) = python::missing(&["duckdb", "deltalake"]) {
            println!("the table was not read by SQL: {reason} (pip install duckdb deltalake)");
            return Ok(());
        }
        let table = table_test::find_table(&self.setup.data())?;
        for &reader in readers {
            let rows =
                python::table_rows(reader, &table, "true")?.context("the Python packages went away")?;
            let mut found = FoundEntries::new(self.shared.workload);
            rows.iter().for_each(|row| found.add(&row.labels, &row.entry));
            println!("{}: {} rows, {} entries", reader.name(), rows.len(), found.len());
            let states = self.shared.ledger.snapshot();
            fail_on(&found.violations(&states, &states, &self.start, false))
                .with_context(|| reader.name())?;
        }
        Ok(())
    }
}

fn fail_on(violations: &[String]) -> Result<()> {
    if violations.is_empty() {
        return Ok(());
    }
    const SHOWN: usize = 20;
    let shown: Vec<String> =
        violations.iter().take(SHOWN).map(|text| text.chars().take(600).collect()).collect();
    bail!("{} violations:\n  {}", violations.len(), shown.join("\n  "))
}

/// Small segments and short intervals, so that every part of the server works often.
fn config(store: Option<&Seaweed>) -> String {
    let storage = store.map(Seaweed::config).unwrap_or_default();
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
  max_chunk_age: 240h
  flush_abandon_after: 5s
  wal:
    segment_bytes: 256KB
table:
  commit_timeout: 4s
compactor:
  compaction_interval: 500ms
  min_blocks: 3
  close_after: 2s
  late_after: 5s
  slice_duration: 1h
  target_block_bytes: 1MB
  retention_delete_delay: 30s
  vacuum_interval: 2s
limits_config:
  reject_old_samples: false
  discover_log_levels: false
  discover_service_name: []
  shard_streams: {{enabled: false}}
  ingestion_rate_mb: 1000
  ingestion_burst_size_mb: 1000
  per_stream_rate_limit: 1GB
  per_stream_rate_limit_burst: 1GB
  max_entries_limit_per_query: 5000
"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_violations_are_counted_and_the_first_are_shown() {
        assert!(fail_on(&[]).is_ok());
        let violations: Vec<String> = (0..100).map(|n| format!("violation {n}")).collect();
        let message = format!("{:#}", fail_on(&violations).unwrap_err());
        assert!(message.starts_with("100 violations"));
        assert!(message.contains("violation 19") && !message.contains("violation 20"));
    }
}
