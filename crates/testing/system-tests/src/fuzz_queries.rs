//! LogQL fuzzer: runs random queries over edge-case entries. No query may panic, overflow the stack, time
//! out, or use excessive memory.
//!
//! The queries run in a worker process, because a stack overflow or allocation failure aborts the process.
//! The worker prints each seed before it runs the query, so that a crash can be attributed to that seed.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use skald_harness::process::KillOnDrop;
use skald_harness::usage::resident_bytes;

use crate::query_fuzzer;

/// Maximum run time of one query, even in a debug build.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum RSS of the worker, which runs one query at a time.
const MAX_RESIDENT_BYTES: u64 = 400 << 20;

/// Stack size of the query thread. It equals that of the server's worker threads.
const STACK_BYTES: usize = 2 << 20;

/// The run ends early after this many findings.
const MAX_FINDINGS: usize = 20;

/// Options of `fuzz-queries`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Duration of the run.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// The seed of the first query. Each further query uses the next seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run only the first query, and print it.
    #[arg(long)]
    one: bool,
    /// Internal: run as the worker process until killed.
    #[arg(long, hide = true)]
    worker: bool,
}

/// Runs queries. Returns `true` if there are no findings.
pub(crate) fn run(args: &Args) -> Result<bool> {
    if args.one {
        println!("{}", query_fuzzer::query(args.seed));
        let outcome = on_small_stack(args.seed, query_fuzzer::check);
        println!("{:?}", outcome.as_ref().map_err(ToString::to_string));
        return Ok(outcome.is_ok());
    }
    if args.worker {
        on_small_stack(args.seed, run_worker)?;
        return Ok(true);
    }

    let deadline = Instant::now() + Duration::from_secs(args.seconds);
    let mut seed = args.seed;
    let mut findings = 0;
    while Instant::now() < deadline && findings < MAX_FINDINGS {
        let WorkerOutcome { last_seed: last, finding } = supervise(&Worker::start(seed)?, seed, deadline);
        if let Some(finding) = finding {
            findings += 1;
            println!("query {last}: {finding}\n  cargo system-test fuzz-queries --one --seed {last}");
        }
        seed = last + 1;
    }

    println!("fuzz-queries: {} queries, {findings} findings", seed - args.seed);
    Ok(findings == 0)
}

/// Runs the query of every seed from `first_seed` on, and reports to the parent on standard output.
fn run_worker(first_seed: u64) -> Result<()> {
    for seed in first_seed.. {
        // A write error means that the parent has exited.
        writeln!(std::io::stdout(), "{seed}")?;
        if let Err(finding) = query_fuzzer::check(seed) {
            writeln!(std::io::stdout(), "finding {finding}")?;
        }
    }
    Ok(())
}

fn on_small_stack(seed: u64, work: fn(u64) -> Result<()>) -> Result<()> {
    let thread = thread::Builder::new().stack_size(STACK_BYTES).spawn(move || work(seed))?;
    thread.join().map_err(|_| anyhow!("panicked"))?
}

/// The worker process and the lines of its stdout.
struct Worker {
    child: KillOnDrop,
    lines: Receiver<String>,
}

impl Worker {
    fn start(seed: u64) -> Result<Self> {
        let executable = std::env::current_exe().context("failed to locate the current executable")?;
        let mut child = Command::new(executable)
            .args(["fuzz-queries", "--worker", "--seed", &seed.to_string()])
            .stdout(Stdio::piped())
            .spawn()
            .context("failed to start the worker")?;

        let output = child.stdout.take().context("the worker has no stdout")?;
        let (sender, lines) = mpsc::sync_channel(1000);
        thread::spawn(move || {
            BufReader::new(output).lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Ok(Self { child: KillOnDrop(child), lines })
    }
}

/// How far a worker got, and what stopped it before the deadline.
struct WorkerOutcome {
    last_seed: u64,
    finding: Option<String>,
}

/// Supervises the worker until `deadline` or the first finding.
fn supervise(worker: &Worker, first_seed: u64, deadline: Instant) -> WorkerOutcome {
    let mut last_seed = first_seed;
    let finding = loop {
        if Instant::now() > deadline {
            break None;
        }

        match worker.lines.recv_timeout(QUERY_TIMEOUT) {
            Ok(line) => match line.parse() {
                Ok(seed) => last_seed = seed,
                Err(_) => break Some(line),
            },
            Err(RecvTimeoutError::Timeout) => break Some(format!("timed out after {QUERY_TIMEOUT:?}")),
            Err(RecvTimeoutError::Disconnected) => break Some("the worker crashed".to_owned()),
        }

        let resident = resident_bytes(worker.child.0.id()).unwrap_or_default();
        if resident > MAX_RESIDENT_BYTES {
            break Some(format!("RSS grew to {} MiB", resident >> 20));
        }
    };
    WorkerOutcome { last_seed, finding }
}
