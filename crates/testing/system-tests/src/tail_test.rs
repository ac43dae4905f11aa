//! Live tail test under a steady push rate.
//!
//! Each reader must receive every line exactly once and in time, even while another reader is stalled.

use std::io::{BufRead, BufReader};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use skald_harness::process::{KillOnDrop, Signal, send_signal};
use skald_harness::push::{Entry, Stream, encode_protobuf};
use skald_harness::server::{Client, Setup};
use skald_harness::usage::{MemorySampler, cpu_seconds};
use skald_harness::{clock, workspace};

use crate::load::percentile_millis;

const PUSHES_PER_SECOND: u64 = 50;
/// Maximum time from a push until a reader receives its lines.
const MAX_LATENCY: Duration = Duration::from_secs(1);
/// Maximum time to wait for the readers to connect, and for their last lines after the final push.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Options of `tail`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Lines per second.
    #[arg(long, default_value_t = 5_000)]
    rate: u64,
    /// Duration of the run.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Number of streams.
    #[arg(long, default_value_t = 20)]
    streams: u64,
    /// Number of reader processes.
    #[arg(long, default_value_t = 2)]
    readers: usize,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Starts a `skald tail` process.
fn start_reader(binary: &Path, base: &str) -> Result<KillOnDrop> {
    let mut command = Command::new(binary);
    command.args(["tail", "--addr", base, "--output", "raw", "--limit", "1", r#"{job="tail"}"#]);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    command.spawn().map(KillOnDrop).context("failed to start a reader")
}

/// A line that a reader received.
struct ReceivedLine {
    number: u64,
    latency_micros: u64,
}

/// Runs the test. Returns `true` if every reader received each line exactly once and in time.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let directory = crate::temp_dir("skald-tail-")?;
    let setup = Setup::new(&binary, directory.path(), "")?;
    let server = setup.start()?;
    let client = setup.client();

    let mut readers =
        (0..args.readers).map(|_| start_reader(&binary, &setup.base_url())).collect::<Result<Vec<_>>>()?;
    let stalled = start_reader(&binary, &setup.base_url())?;
    await_metric(&client, "loki_ingester_tailers", (args.readers + 1) as f64)?;
    send_signal(&stalled.0, Signal::STOP)?;

    let sampler = MemorySampler::default();
    let total = args.rate * args.seconds;
    let before = cpu_seconds(server.id());
    let received = thread::scope(|scope| {
        let sampler = &sampler;
        let pid = server.id();
        scope.spawn(move || sampler.run(pid));
        let outputs = readers.iter_mut().filter_map(|reader| reader.0.stdout.take());
        let threads: Vec<_> =
            outputs.map(|output| scope.spawn(move || read_lines(BufReader::new(output), total))).collect();

        let pushed = push(&client, args);
        if pushed.is_ok() {
            let deadline = Instant::now() + WAIT_TIMEOUT;
            while Instant::now() < deadline && threads.iter().any(|f| !f.is_finished()) {
                sleep(Duration::from_millis(20));
            }
        }

        // Killing the readers closes their stdout, which ends the threads that read it.
        readers.clear();
        sampler.stop();
        let received: Vec<_> =
            threads.into_iter().map(|f| f.join().expect("reader thread panicked")).collect();
        pushed.map(|()| received)
    })?;

    let cpu = before.zip(cpu_seconds(server.id())).map_or(f64::NAN, |(before, after)| after - before);
    println!(
        "tail: {} lines/s for {} s to {} readers: {:.1} % of a core, peak RSS {} MiB; {} lines dropped for the \
         stalled reader",
        args.rate,
        args.seconds,
        args.readers,
        cpu / args.seconds as f64 * 100.0,
        sampler.peak() >> 20,
        client.metric("skald_ingester_tail_dropped_entries_total")?,
    );
    drop(stalled);

    let mut passed = true;
    for (reader, received) in received.iter().enumerate() {
        passed &= check_reader(reader, received, total);
    }
    server.stop()?;
    Ok(passed)
}

/// Prints a reader's statistics. Returns `true` if it received every line exactly once and in time.
fn check_reader(reader: usize, received: &[ReceivedLine], total: u64) -> bool {
    let mut numbers: Vec<u64> = received.iter().map(|line| line.number).collect();
    numbers.sort_unstable();
    numbers.dedup();

    let mut micros: Vec<u64> = received.iter().map(|line| line.latency_micros).collect();
    micros.sort_unstable();
    println!(
        "tail: reader {reader}: {} of {total} lines, {} duplicates; latency p50 {:.1} ms, p99 {:.1} ms, \
         max {:.1} ms",
        numbers.len(),
        received.len() - numbers.len(),
        percentile_millis(&micros, 50),
        percentile_millis(&micros, 99),
        percentile_millis(&micros, 100)
    );

    let is_late = micros.last().is_some_and(|m| Duration::from_micros(*m) > MAX_LATENCY);
    if is_late {
        println!("tail FINDING: reader {reader} received a line more than {MAX_LATENCY:?} after its push");
    }
    numbers.len() as u64 == total && received.len() as u64 == total && !is_late
}

fn push(client: &Client, args: &Args) -> Result<()> {
    let start = Instant::now();
    let mut next = 0;
    for tick in 0..args.seconds * PUSHES_PER_SECOND {
        let due = Duration::from_secs(1) * tick as u32 / PUSHES_PER_SECOND as u32;
        sleep(due.saturating_sub(start.elapsed()));

        let end = args.rate * (tick + 1) / PUSHES_PER_SECOND;
        let streams = build_streams(next..end, args.streams);

        let body = encode_protobuf(&streams)?;
        let response = client.push(&body)?;
        ensure!(response.status == 204, "push was rejected: {} {}", response.status, response.text());
        next = end;
    }
    Ok(())
}

/// Distributes the lines with the given numbers over `stream_count` streams.
fn build_streams(numbers: Range<u64>, stream_count: u64) -> Vec<Stream> {
    let now = clock::now();
    let mut streams = Vec::new();
    for stream in 0..stream_count {
        let stream_numbers = numbers.clone().filter(|n| n % stream_count == stream);
        let entries: Vec<_> = stream_numbers
            .map(|n| Entry::new(now + (n - numbers.start) as i64, format_line(n, now)))
            .collect();
        if !entries.is_empty() {
            streams.push(Stream::new(&[("job", "tail"), ("stream", &stream.to_string())], entries));
        }
    }
    streams
}

fn format_line(number: u64, now: i64) -> String {
    format!("{number} {now} level=info msg=\"a line of about a hundred bytes, as most are\" n={number:020}")
}

/// Reads `total` lines, or fewer at end of file.
fn read_lines(mut output: impl BufRead, total: u64) -> Vec<ReceivedLine> {
    let mut received = Vec::new();
    let mut line = String::new();
    while (received.len() as u64) < total {
        line.clear();
        if !output.read_line(&mut line).is_ok_and(|n| n > 0) {
            break;
        }

        let mut parts = line.split(' ');
        let number = parts.next().map(str::parse::<u64>);
        let pushed_at = parts.next().map(str::parse::<i64>);
        if let (Some(Ok(number)), Some(Ok(pushed_at))) = (number, pushed_at) {
            let latency_micros = (clock::now() - pushed_at).max(0) as u64 / 1000;
            received.push(ReceivedLine { number, latency_micros });
        }
    }
    received
}

fn await_metric(client: &Client, name: &str, threshold: f64) -> Result<()> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while client.metric(name)? < threshold {
        ensure!(Instant::now() <= deadline, "{name} did not reach {threshold} within {WAIT_TIMEOUT:?}");
        sleep(Duration::from_millis(10));
    }
    Ok(())
}
