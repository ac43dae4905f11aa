//! Model-based chaos test of the collector and the server, both with default settings.
//!
//! Log files are rotated, compressed, truncated, moved and recreated. Meanwhile both processes are killed, the
//! server is paused, a proxy between them fails, writes to the positions file fail, and the collector's clock
//! jumps. In the end, every line must be stored exactly as often as it was written.

mod agent;
mod model;
mod proxy;
mod writer;

use std::path::PathBuf;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use skald_harness::process::{Process, Signal};
use skald_harness::random::Random;
use skald_harness::server::{Client, Setup};
use skald_harness::{clock, workspace};

use agent::Agent;
use model::Lines;
use proxy::Proxy;
use writer::{LogFile, Writer};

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

    let seed = args.seed.unwrap_or_else(clock::seed);
    println!("collector: seed {seed}, {} s, {} lines/s", args.seconds, args.rate);
    let directory = crate::temp_dir("skald-collector-")?;
    let setup = Setup::new(&binary, &directory.path().join("store"), "")?;
    let proxy = Proxy::start(&setup, Random::new(seed, 3))?;
    let agent = Agent::new(&collector, &directory.path().join("agent"), &proxy.url)?;

    let run_start = clock::now();
    let mut written = Lines::default();
    let mut files = LogFile::create_all(&agent.log_directory(), &mut written)?;
    let writer = Writer::new(args.rate, seed);

    let store = setup.start()?;
    let mut running = agent.start()?;
    agent.wait_for_positions(&mut running)?;
    let Processes { mut store, agent: running } = thread::scope(|scope| {
        let writer_thread = scope.spawn(|| writer.run(&mut files, &mut written));
        let mut chaos = Chaos { setup: &setup, agent: &agent, writer: &writer, random: Random::new(seed, 1) };
        let processes = chaos.run(store, running, Duration::from_secs(args.seconds));
        writer.stop();
        writer_thread.join().expect("writer thread panicked")?;
        processes
    })?;

    proxy.stop_bursts();
    let checked = check(&setup.client(), &written, run_start);
    ensure_running("server", &mut store)?;
    let passed = checked?;
    if !passed {
        println!("collector: tail of the collector's log:\n{}", running.log_tail());
        println!("collector: test artifacts are in {}", directory.keep().display());
    }

    running.stop()?;
    store.stop()?;
    Ok(passed)
}

/// The running server and collector.
struct Processes {
    store: Process,
    agent: Process,
}

#[derive(Clone, Copy)]
enum Fault {
    KillCollector,
    KillServer,
    PauseServer,
    BlockPositions,
    RotateAll,
    SetClock,
}

const FAULTS: [Fault; 6] = [
    Fault::KillCollector,
    Fault::KillServer,
    Fault::PauseServer,
    Fault::BlockPositions,
    Fault::RotateAll,
    Fault::SetClock,
];

/// Injects faults into the server and the collector.
struct Chaos<'t> {
    setup: &'t Setup,
    agent: &'t Agent,
    writer: &'t Writer,
    random: Random,
}

impl Chaos<'_> {
    /// Injects faults for `duration`. Returns the server and the collector, both running.
    fn run(&mut self, mut store: Process, mut agent: Process, duration: Duration) -> Result<Processes> {
        let deadline = Instant::now() + duration;
        let mut counts = [0; FAULTS.len()];
        while Instant::now() < deadline {
            sleep(self.random.millis(200..3000));
            let index = self.random.within(0..FAULTS.len() as u64) as usize;
            counts[index] += 1;

            match FAULTS[index] {
                Fault::KillCollector => {
                    kill(agent)?;
                    sleep(self.random.millis(0..2000));
                    agent = self.agent.start()?;
                }
                Fault::KillServer => {
                    ensure_running("server", &mut store)?;
                    store.kill()?;
                    sleep(self.random.millis(0..3000));
                    store = self.setup.start()?;
                }
                Fault::PauseServer => {
                    store.signal(Signal::STOP)?;
                    sleep(self.random.millis(100..6000));
                    store.signal(Signal::CONT)?;
                }
                Fault::BlockPositions => {
                    let blocked = self.agent.block_positions(self.random.percent(50))?;
                    sleep(self.random.millis(100..3000));
                    if self.random.percent(50) {
                        kill(agent)?;
                        drop(blocked);
                        agent = self.agent.start()?;
                    }
                }
                Fault::RotateAll => self.writer.rotate_all(),
                Fault::SetClock => {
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
        Ok(Processes { store, agent })
    }
}

fn kill(mut agent: Process) -> Result<()> {
    ensure_running("collector", &mut agent)?;
    agent.kill()
}

/// Fails if a process has exited, because a restart would hide the crash.
fn ensure_running(name: &str, process: &mut Process) -> Result<()> {
    if let Some(status) = process.try_wait()? {
        bail!("the {name} exited unexpectedly: {status}\n{}", process.log_tail());
    }
    Ok(())
}

/// Waits until all lines have arrived. Returns `true` if the server has exactly the written lines.
fn check(client: &Client, written: &Lines, run_start: i64) -> Result<bool> {
    let deadline = Instant::now() + DELIVERY_TIMEOUT;
    loop {
        let stored = stored_lines(client, run_start)?;
        let missing = written.difference(&stored);
        if !missing.is_empty() && Instant::now() < deadline {
            sleep(Duration::from_millis(500));
            continue;
        }

        let extra = stored.difference(written);
        println!(
            "collector: {} distinct lines written, {} missing, {} duplicated or unexpected",
            written.distinct_count(),
            missing.len(),
            extra.len()
        );
        for (kind, lines) in [("missing", &missing), ("extra", &extra)] {
            for line in lines.iter().take(20) {
                println!("collector FINDING: {kind}: {line}");
            }
        }
        return Ok(missing.is_empty() && extra.is_empty());
    }
}

fn stored_lines(client: &Client, run_start: i64) -> Result<Lines> {
    // Use a wide range: lines without a timestamp use the collector's clock, which may be skewed.
    let start = (run_start - 3_600_000_000_000).to_string();
    let end = (clock::now() + 7_200_000_000_000).to_string();
    let parameters = [("query", r#"{job="chaos"}"#), ("start", &start), ("end", &end), ("format", "text")];
    let response = client.get("/api/v1/entries", &parameters)?;
    ensure!(response.status == 200, "failed to export: status {}: {}", response.status, response.text());

    let mut lines = Lines::default();
    lines.add(&String::from_utf8_lossy(&response.body));
    Ok(lines)
}
