//! A thread that pushes numbered entries to the gateways, and retries each push until it is acknowledged.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use skald_harness::push::{Entry, Stream};
use skald_harness::pusher::{Failure, Pusher};
use skald_harness::random::Random;
use skald_harness::server::Client;

use super::Shared;

const STREAMS_PER_PUSHER: u64 = 3;
/// Maximum time until a push is acknowledged, given that at most one member is down at a time.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(45);

/// The progress of one pusher. Entry `n` belongs to stream `n % STREAMS_PER_PUSHER`.
#[derive(Debug, Default)]
pub(super) struct PusherProgress {
    /// Number of entries that were sent at least once.
    sent: AtomicU64,
    /// Number of acknowledged entries. They always form a prefix of the sent entries.
    acknowledged: AtomicU64,
    pub(super) retries: AtomicU64,
    pub(super) max_latency_ms: AtomicU64,
}

impl PusherProgress {
    pub(super) fn sent(&self) -> u64 {
        self.sent.load(Ordering::SeqCst)
    }

    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::SeqCst)
    }
}

/// Returns the selector for all streams of a pusher.
pub(super) fn selector(pusher: usize) -> String {
    format!("{{job=\"cluster\", pusher=\"{pusher}\"}}")
}

/// Returns entry `number` of a pusher. Timestamps are 1 ms apart, starting at `start`.
pub(super) fn entry(start: i64, seed: u64, pusher: usize, number: u64) -> Entry {
    let line = format!("entry {number} of pusher {pusher} in run {seed}");
    Entry::new(start + number as i64 * 1_000_000, line)
}

/// Pushes until the test ends. Pushes are sequential, so at most one is unacknowledged at any time.
pub(super) fn run(shared: &Shared, pusher: usize) {
    let mut random = Random::new(shared.seed, 0xc105 + pusher as u64);
    let progress = &shared.pushers[pusher];

    while !shared.is_stopped() {
        let first = progress.sent();
        let count = random.within(1..60);
        let streams = build_streams(shared, pusher, first..first + count);
        progress.sent.store(first + count, Ordering::SeqCst);

        // After a failure, the client waits 20 to 200 ms and tries the next gateway.
        let mut client = Pusher::new(&shared.ready_gateways(), Random::new(random.next(), 0), 20..200);
        let start = Instant::now();
        let pushed = client.push(&streams, |failure| {
            progress.retries.fetch_add(1, Ordering::Relaxed);
            shared.add_failure(&format!("push: {}", failure.message));
            retry_until_timeout(&failure)
        });
        if let Err(error) = pushed {
            return shared.add_finding(format!("{error:#}"));
        }

        let latency_ms = start.elapsed().as_millis() as u64;
        progress.max_latency_ms.fetch_max(latency_ms, Ordering::Relaxed);
        progress.acknowledged.store(first + count, Ordering::SeqCst);
        sleep(random.millis(5..80));
    }
}

/// Distributes the entries with the given numbers over a pusher's streams.
fn build_streams(shared: &Shared, pusher: usize, numbers: Range<u64>) -> Vec<Stream> {
    let mut streams = Vec::new();
    for stream in 0..STREAMS_PER_PUSHER {
        let stream_numbers = numbers.clone().filter(|n| n % STREAMS_PER_PUSHER == stream);
        let entries: Vec<_> = stream_numbers.map(|n| entry(shared.start, shared.seed, pusher, n)).collect();
        if !entries.is_empty() {
            let labels =
                [("job", "cluster"), ("pusher", &pusher.to_string()), ("stream", &stream.to_string())];
            streams.push(Stream::new(&labels, entries));
        }
    }
    streams
}

/// Pushes `streams`, retrying across the gateways until acknowledged. Times out after [`RETRY_TIMEOUT`].
pub(super) fn push_with_retries(shared: &Shared, streams: &[Stream]) -> Result<()> {
    // The client waits 100 ms between attempts.
    let mut client = Pusher::new(&shared.gateways, Random::new(shared.seed, 0), 100..101);
    client.push(streams, |failure| retry_until_timeout(&failure)).map(drop)
}

/// Returns `true`, which asks for another attempt, until `RETRY_TIMEOUT` has passed. Fails after that.
fn retry_until_timeout(failure: &Failure) -> Result<bool> {
    let Failure { elapsed, message, .. } = failure;
    ensure!(*elapsed < RETRY_TIMEOUT, "a push was not accepted for {RETRY_TIMEOUT:?}: {message}");
    Ok(true)
}

/// Calls `attempt` on the gateways in round-robin order until it succeeds. Times out after [`RETRY_TIMEOUT`].
pub(super) fn with_retries(
    shared: &Shared,
    operation: &str,
    mut attempt: impl FnMut(&Client) -> Result<()>,
) -> Result<()> {
    let start = Instant::now();
    for gateway in shared.gateways.iter().cycle() {
        match attempt(gateway) {
            Ok(()) => return Ok(()),
            Err(error) if start.elapsed() > RETRY_TIMEOUT => {
                return Err(error)
                    .with_context(|| format!("{operation} was not accepted for {:?}", start.elapsed()));
            }
            Err(_) => sleep(Duration::from_millis(100)),
        }
    }
    Ok(())
}
