//! Runs random queries over odd entries. None may panic, overflow the stack, take long, or take much memory.
//!
//! The queries run in a process of their own, because some faults end a process. It says which one comes next, so that a
//! finding has a number.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use skald_harness::usage::resident_bytes;
use skald_logql::random;

/// Longest time of a query, also in a debug build.
const QUERY_MAX: Duration = Duration::from_secs(20);

/// Most memory of the process that runs the queries, one after the other.
const RESIDENT_MAX: u64 = 400 << 20;

/// The stack of the thread that runs the queries: that of a worker of the server.
const STACK_BYTES: usize = 2 << 20;

/// Options of `fuzz-queries`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// How long to go on.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// The number of the first query. The others follow it.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run only the first query, and show it.
    #[arg(long)]
    one: bool,
    /// Run queries in this process until it is killed. The command starts itself so.
    #[arg(long, hide = true)]
    worker: bool,
}

/// Runs queries. Returns true if there are no findings.
pub(crate) fn run(args: &Args) -> Result<bool> {
    if args.one {
        println!("{}", random::query(args.seed));
        let outcome = on_small_stack(args.seed, random::check);
        println!("{outcome:?}");
        return Ok(outcome.is_ok());
    }
    if args.worker {
        on_small_stack(args.seed, |first| {
            for seed in first.. {
                // The parent has gone if nobody reads.
                writeln!(std::io::stdout(), "{seed}").map_err(|e| e.to_string())?;
                if let Err(finding) = random::check(seed) {
                    writeln!(std::io::stdout(), "finding {finding}").map_err(|e| e.to_string())?;
                }
            }
            Ok(())
        })
        .map_err(anyhow::Error::msg)?;
        return Ok(true);
    }
    let end = Instant::now() + Duration::from_secs(args.seconds);
    let (mut seed, mut findings) = (args.seed, 0);
    while Instant::now() < end && findings < 20 {
        let (last, finding) = watch(&Worker::start(seed)?, seed, end);
        if let Some(finding) = finding {
            findings += 1;
            println!("query {last}: {finding}\n  cargo system-test fuzz-queries --one --seed {last}");
        }
        seed = last + 1;
    }
    println!("fuzz-queries: {} queries, {findings} findings", seed - args.seed);
    Ok(findings == 0)
}

fn on_small_stack(
    seed: u64,
    work: fn(u64) -> std::result::Result<(), String>,
) -> std::result::Result<(), String> {
    let thread = thread::Builder::new().stack_size(STACK_BYTES).spawn(move || work(seed));
    let outcome = thread.map_err(|e| e.to_string())?.join();
    outcome.unwrap_or_else(|_| Err("it panicked".to_owned()))
}

/// A process that runs queries, and the lines that it writes.
struct Worker {
    child: Child,
    lines: Receiver<String>,
}

impl Worker {
    fn start(seed: u64) -> Result<Self> {
        let program = std::env::current_exe().context("this program has no file")?;
        let mut child = Command::new(program)
            .args(["fuzz-queries", "--worker", "--seed", &seed.to_string()])
            .stdout(Stdio::piped())
            .spawn()
            .context("failed to start a process for the queries")?;
        let output = child.stdout.take().context("the process has no output")?;
        let (sender, lines) = mpsc::sync_channel(1000);
        thread::spawn(move || {
            BufReader::new(output).lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Ok(Self { child, lines })
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // Both fail only when the process has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Watches a process until `end` or the first finding. Returns the number of its last query.
fn watch(worker: &Worker, first: u64, end: Instant) -> (u64, Option<String>) {
    let mut seed = first;
    loop {
        if Instant::now() > end {
            return (seed, None);
        }
        match worker.lines.recv_timeout(QUERY_MAX) {
            Ok(line) => match line.parse() {
                Ok(next) => seed = next,
                Err(_) => return (seed, Some(line)),
            },
            Err(RecvTimeoutError::Timeout) => {
                return (seed, Some(format!("takes longer than {QUERY_MAX:?}")));
            }
            Err(RecvTimeoutError::Disconnected) => return (seed, Some("ends the process".to_owned())),
        }
        let resident = resident_bytes(worker.child.id()).unwrap_or_default();
        if resident > RESIDENT_MAX {
            return (seed, Some(format!("leads to {} MiB of memory", resident >> 20)));
        }
    }
}
