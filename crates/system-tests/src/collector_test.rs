//! Runs the real collector and the real server, with files that are rotated, compressed, emptied and made anew. Meanwhile both
//! are killed and paused, positions cannot be written, and the collector's clock jumps. In the end every line that was written
//! must be found once.

mod agent;
mod writer;

use std::path::PathBuf;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use skald_harness::process::Process;
use skald_harness::random::Random;
use skald_harness::server::{Client, Setup};
use skald_harness::{answer, clock, workspace};

use agent::Agent;
use writer::{LogFile, Writer};

/// Most entries of one answer.
const PAGE: usize = 20_000;

/// The longest wait for the last lines.
const PATIENCE: Duration = Duration::from_secs(60);

/// The farthest that the collector's clock is off. The server refuses entries of the future.
const CLOCK_ERROR_SECONDS: u64 = 300;

/// Options of `collector`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Length of the run.
    #[arg(long, default_value_t = 600)]
    seconds: u64,
    /// Lines per second, over all files.
    #[arg(long, default_value_t = 500)]
    rate: u64,
    /// The seed of the run; a new one each time, if it is not given.
    #[arg(long)]
    seed: Option<u64>,
    /// A server to use instead of building one. `skald-collector` is expected beside it.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Runs the test. Returns true if every line was found once.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let collector = binary.with_file_name("skald-collector");
    if !collector.exists() {
        workspace::run(workspace::cargo().args(["build", "--release", "--package", "skald-collector"]))?;
    }
    let seed = args.seed.unwrap_or_else(clock::seed);
    println!("collector: seed {seed}, {} s, {} lines/s", args.seconds, args.rate);
    let directory = tempfile::Builder::new().prefix("skald-collector-").tempdir();
    let directory = directory.context("no temporary directory")?;
    let limits = format!(
        "limits_config:\n  max_entries_limit_per_query: {PAGE}\n  per_stream_rate_limit: 1GB\n  \
         per_stream_rate_limit_burst: 1GB\n"
    );
    let setup = Setup::new(&binary, &directory.path().join("store"), &limits)?;
    let agent = Agent::new(&collector, &directory.path().join("agent"), &setup.base())?;
    let begin = clock::now();
    let mut files = LogFile::all(&agent.logs())?;
    let writer = Writer::new(args.rate, seed);
    let mut started = (setup.start()?, agent.start()?);
    agent.wait_for_positions(&mut started.1)?;
    let (store, running) = thread::scope(|scope| {
        let writing = scope.spawn(|| writer.run(&mut files));
        let mut chaos = Chaos { setup: &setup, agent: &agent, writer: &writer, random: Random::new(seed, 1) };
        let left = chaos.run(started, Duration::from_secs(args.seconds));
        writer.stop();
        writing.join().expect("the writer does not panic")?;
        left
    })?;
    let passed = check(&setup.client(), &files, begin)?;
    if !passed {
        println!("collector: the last lines of its log:\n{}", running.log_tail());
        println!("collector: the folder of the run is {}", directory.keep().display());
    }
    running.stop()?;
    store.stop()?;
    Ok(passed)
}

/// Does harm to both processes.
struct Chaos<'t> {
    setup: &'t Setup,
    agent: &'t Agent,
    writer: &'t Writer,
    random: Random,
}

impl Chaos<'_> {
    /// Runs for so long. Returns both processes, which are well in the end.
    fn run(
        &mut self,
        (mut store, mut agent): (Process, Process),
        time: Duration,
    ) -> Result<(Process, Process)> {
        let end = Instant::now() + time;
        let mut counts = [0; 6];
        while Instant::now() < end {
            sleep(self.random.millis(200..3000));
            let harm = self.random.within(0..6) as usize;
            counts[harm] += 1;
            match harm {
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
                // Longer than the collector waits for an answer.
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
                    let seconds = self.random.within(0..2 * CLOCK_ERROR_SECONDS) as i64;
                    self.agent.set_clock(seconds - CLOCK_ERROR_SECONDS as i64)?;
                }
            }
        }
        let [agents, stores, pauses, blocks, rotations, jumps] = counts;
        println!(
            "collector: killed {agents} times, the store {stores} times; {pauses} pauses of the store, {blocks} times no \
             positions, {rotations} rotations of all files at once"
        );
        match self.agent.has_clock() {
            true => println!("collector: its clock jumped {jumps} times"),
            false => println!("collector: its clock did not jump, which needs Debian's package faketime"),
        }
        Ok((store, agent))
    }
}

/// Kills the collector. Fails if it has ended by itself, which the restart would hide.
fn kill(mut agent: Process) -> Result<()> {
    if let Some(status) = agent.ended()? {
        bail!("the collector ended by itself: {status}\n{}", agent.log_tail());
    }
    agent.kill()
}

/// Waits until all lines are there. Returns true if each is there once.
fn check(client: &Client, files: &[LogFile], begin: i64) -> Result<bool> {
    let written: u64 = files.iter().map(|file| file.lines).sum();
    let end = Instant::now() + PATIENCE;
    loop {
        let found: Vec<Found> = files.iter().map(|file| find(client, file, begin)).collect::<Result<_>>()?;
        let missing: u64 = found.iter().map(|found| found.missing).sum();
        if missing > 0 && Instant::now() < end {
            sleep(Duration::from_millis(500));
            continue;
        }
        let doubled: u64 = found.iter().map(|found| found.doubled).sum();
        println!("collector: {written} lines written, {missing} missing, {doubled} doubled");
        for (file, found) in files.iter().zip(&found).filter(|(_, found)| !found.examples.is_empty()) {
            println!("collector FINDING: {}: {}", file.name, found.examples.join("; "));
        }
        return Ok(missing == 0 && doubled == 0);
    }
}

/// The result for one file.
#[derive(Default)]
struct Found {
    missing: u64,
    doubled: u64,
    examples: Vec<String>,
}

fn find(client: &Client, file: &LogFile, begin: i64) -> Result<Found> {
    let query = format!("{{job=\"chaos\", file=\"{}\"}}", file.name);
    let mut times: Vec<Vec<i64>> = vec![vec![]; file.lines as usize + 1];
    // A clock may have gone back, and lines without a time get that of reading.
    let (mut start, end) = (begin - 3_600_000_000_000, clock::now() + 7_200_000_000_000);
    loop {
        let (from, to, limit) = (start.to_string(), end.to_string(), PAGE.to_string());
        let parameters = [
            ("query", query.as_str()),
            ("start", &from),
            ("end", &to),
            ("limit", &limit),
            ("direction", "forward"),
        ];
        let answer = client.get("/loki/api/v1/query_range", &parameters)?.json()?;
        let entries = answer::entries(&answer)?;
        for (_, entry) in &entries {
            let number = entry.line.split(' ').next().and_then(|text| text.parse::<usize>().ok());
            let number = number.filter(|number| *number < times.len());
            let times = number.and_then(|number| times.get_mut(number));
            let times = times.with_context(|| format!("a line that nobody wrote: {:?}", entry.line))?;
            // The last entry of a page is also the first of the next one.
            if !times.contains(&entry.timestamp) {
                times.push(entry.timestamp);
            }
        }
        let last = entries.iter().map(|(_, entry)| entry.timestamp).max();
        match last {
            Some(last) if entries.len() == PAGE => start = last,
            _ => break,
        }
    }
    let mut found = Found::default();
    for (number, times) in times.iter().enumerate().skip(1) {
        match times.len() {
            1 => continue,
            0 => found.missing += 1,
            _ => found.doubled += 1,
        }
        if found.examples.len() < 5 {
            found.examples.push(format!("line {number} at {times:?}"));
        }
    }
    Ok(found)
}
