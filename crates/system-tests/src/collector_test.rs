//! Chaos test of the collector and the server.
//!
//! Log files are rotated, compressed, truncated and recreated. Meanwhile both processes are killed, the
//! server is paused, writes to the positions file fail, and the collector's clock jumps. In the end, every
//! written line must be stored exactly once.

mod agent;
mod writer;

use std::path::PathBuf;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use skald_harness::process::Process;
use skald_harness::random::Random;
use skald_harness::server::{Client, Setup};
use skald_harness::{clock, response, workspace};

use agent::Agent;
use writer::{LogFile, Writer};

/// Maximum number of entries per query.
const QUERY_LIMIT: usize = 20_000;

/// Maximum time to wait for the last lines to arrive.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum offset of the collector's clock. The server rejects entries that are too far in the future.
const MAX_CLOCK_SKEW_SECONDS: u64 = 300;

/// Options of `collector`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Duration of the run.
    #[arg(long, default_value_t = 600)]
    seconds: u64,
    /// Lines per second, across all files.
    #[arg(long, default_value_t = 500)]
    rate: u64,
    /// The RNG seed. Defaults to a value derived from the clock.
    #[arg(long)]
    seed: Option<u64>,
    /// A server binary to use instead of building one. `skald-collector` must be in the same directory.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Runs the test. Returns `true` if every line was stored exactly once.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let collector = binary.with_file_name("skald-collector");
    if !collector.exists() {
        workspace::run(workspace::cargo().args(["build", "--release", "--package", "skald-collector"]))?;
    }
    let seed = args.seed.unwrap_or_else(clock::seed);
    println!("collector: seed {seed}, {} s, {} lines/s", args.seconds, args.rate);
    let directory = crate::temp_dir("skald-collector-")?;
    let limits = format!("limits_config:\n  max_entries_limit_per_query: {QUERY_LIMIT}\n");
    let setup = Setup::new(&binary, &directory.path().join("store"), &limits)?;
    let agent = Agent::new(&collector, &directory.path().join("agent"), &setup.base_url())?;
    let run_start = clock::now();
    let mut files = LogFile::create_all(&agent.log_directory())?;
    let writer = Writer::new(args.rate, seed);
    let store = setup.start()?;
    let mut running = agent.start()?;
    agent.wait_for_positions(&mut running)?;
    let (store, running) = thread::scope(|scope| {
        let writer_thread = scope.spawn(|| writer.run(&mut files));
        let mut chaos = Chaos { setup: &setup, agent: &agent, writer: &writer, random: Random::new(seed, 1) };
        let processes = chaos.run(store, running, Duration::from_secs(args.seconds));
        writer.stop();
        writer_thread.join().expect("writer thread panicked")?;
        processes
    })?;
    let passed = check(&setup.client(), &files, run_start)?;
    if !passed {
        println!("collector: tail of the collector's log:\n{}", running.log_tail());
        println!("collector: test artifacts are in {}", directory.keep().display());
    }
    running.stop()?;
    store.stop()?;
    Ok(passed)
}

/// Injects faults into the server and the collector.
struct Chaos<'t> {
    setup: &'t Setup,
    agent: &'t Agent,
    writer: &'t Writer,
    random: Random,
}

impl Chaos<'_> {
    /// Injects faults for `duration`. Returns the server and the collector, both running.
    fn run(
        &mut self,
        mut store: Process,
        mut agent: Process,
        duration: Duration,
    ) -> Result<(Process, Process)> {
        let deadline = Instant::now() + duration;
        // Faults 0 to 5: kill the collector, kill the server, pause the server, block a positions file,
        // rotate all files, set the clock.
        let mut counts = [0; 6];
        while Instant::now() < deadline {
            sleep(self.random.millis(200..3000));
            let fault = self.random.within(0..6) as usize;
            counts[fault] += 1;
            match fault {
                0 => {
                    kill(agent)?;
                    sleep(self.random.millis(0..2000));
                    agent = self.agent.start()?;
                }
                1 => {
                    store.kill()?;
                    sleep(self.random.millis(0..3000));
                    store = self.setup.start()?;
                }
                // The pause may exceed the collector's request timeout.
                2 => {
                    store.signal("STOP")?;
                    sleep(self.random.millis(100..6000));
                    store.signal("CONT")?;
                }
                3 => {
                    let blocked = self.agent.block_positions(self.random.percent(50))?;
                    sleep(self.random.millis(100..3000));
                    if self.random.percent(50) {
                        kill(agent)?;
                        drop(blocked);
                        agent = self.agent.start()?;
                    }
                }
                4 => self.writer.rotate_all(),
                _ => {
                    let seconds = self.random.within(0..2 * MAX_CLOCK_SKEW_SECONDS) as i64;
                    self.agent.set_clock(seconds - MAX_CLOCK_SKEW_SECONDS as i64)?;
                }
            }
        }
        let [collector_kills, server_kills, pauses, position_faults, rotations, jumps] = counts;
        println!(
            "collector: {collector_kills} collector kills, {server_kills} server kills, {pauses} server pauses, \
             {position_faults} positions file faults, {rotations} rotations of all files"
        );
        if self.agent.has_fake_clock() {
            println!("collector: {jumps} clock jumps");
        } else {
            println!("collector: skipped clock jumps (install the Debian package faketime)");
        }
        Ok((store, agent))
    }
}

/// Kills the collector. Fails if it has already exited, because the restart would hide the crash.
fn kill(mut agent: Process) -> Result<()> {
    if let Some(status) = agent.try_wait()? {
        bail!("the collector exited unexpectedly: {status}\n{}", agent.log_tail());
    }
    agent.kill()
}

/// Waits until all lines have arrived. Returns `true` if each was stored exactly once.
fn check(client: &Client, files: &[LogFile], run_start: i64) -> Result<bool> {
    let written: u64 = files.iter().map(|file| file.lines).sum();
    let deadline = Instant::now() + DELIVERY_TIMEOUT;
    loop {
        let reports: Vec<FileReport> =
            files.iter().map(|file| verify_file(client, file, run_start)).collect::<Result<_>>()?;
        let missing: u64 = reports.iter().map(|report| report.missing).sum();
        if missing > 0 && Instant::now() < deadline {
            sleep(Duration::from_millis(500));
            continue;
        }
        let duplicated: u64 = reports.iter().map(|report| report.duplicated).sum();
        println!("collector: {written} lines written, {missing} missing, {duplicated} duplicated");
        for (file, report) in files.iter().zip(&reports).filter(|(_, report)| !report.examples.is_empty()) {
            println!("collector FINDING: {}: {}", file.name, report.examples.join("; "));
        }
        return Ok(missing == 0 && duplicated == 0);
    }
}

/// The missing and duplicated lines of one file.
#[derive(Default)]
struct FileReport {
    missing: u64,
    duplicated: u64,
    examples: Vec<String>,
}

fn verify_file(client: &Client, file: &LogFile, run_start: i64) -> Result<FileReport> {
    let query = format!("{{job=\"chaos\", file=\"{}\"}}", file.name);
    // The timestamps under which each line was stored, by line number. Numbers start at 1.
    let mut timestamps: Vec<Vec<i64>> = vec![vec![]; file.lines as usize + 1];
    // Use a wide range: lines without a timestamp use the collector's clock, which may be skewed.
    let (mut start, end) = (run_start - 3_600_000_000_000, clock::now() + 7_200_000_000_000);
    loop {
        let (from, to, limit) = (start.to_string(), end.to_string(), QUERY_LIMIT.to_string());
        let parameters =
            [("query", &*query), ("start", &from), ("end", &to), ("limit", &limit), ("direction", "forward")];
        let response = client.get("/loki/api/v1/query_range", &parameters)?.json()?;
        let entries = response::entries(&response)?;
        for (_, entry) in &entries {
            let number = entry.line.split(' ').next().and_then(|text| text.parse::<usize>().ok());
            let number = number.filter(|number| *number < timestamps.len());
            let timestamps = number.and_then(|number| timestamps.get_mut(number));
            let timestamps = timestamps.with_context(|| format!("unexpected line: {:?}", entry.line))?;
            // The last entry of a page is also the first of the next one.
            if !timestamps.contains(&entry.timestamp) {
                timestamps.push(entry.timestamp);
            }
        }
        let last = entries.iter().map(|(_, entry)| entry.timestamp).max();
        match last {
            Some(last) if entries.len() == QUERY_LIMIT => start = last,
            _ => break,
        }
    }
    let mut report = FileReport::default();
    for (number, timestamps) in timestamps.iter().enumerate().skip(1) {
        match timestamps.len() {
            1 => continue,
            0 => report.missing += 1,
            _ => report.duplicated += 1,
        }
        if report.examples.len() < 5 {
            report.examples.push(format!("line {number} at {timestamps:?}"));
        }
    }
    Ok(report)
}
