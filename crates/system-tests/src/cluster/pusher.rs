//! A thread that pushes numbered entries and repeats each push until it is acknowledged.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use skald_harness::push::{Entry, Stream};
use skald_harness::pusher::{Failure, Pusher};
use skald_harness::random::Random;
use skald_harness::server::Client;

use super::Shared;

/// Number of streams of a pusher.
pub(super) const STREAMS: usize = 3;
/// Longest time until a push is acknowledged, while one member at a time is down.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(45);

/// The progress of a pusher. Its entry `n` belongs to its stream `n % STREAMS`.
#[derive(Debug, Default)]
pub(super) struct PusherProgress {
    /// Number of entries that were sent at least once.
    sent: AtomicU64,
    /// Number of entries that were acknowledged. These are always the first ones.
    acknowledged: AtomicU64,
    pub(super) repeats: AtomicU64,
    pub(super) longest_wait_ms: AtomicU64,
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

/// Returns entry `number` of a pusher. Its time depends only on the start of the run.
pub(super) fn entry(start: i64, seed: u64, pusher: usize, number: u64) -> Entry {
    let line = format!("entry {number} of pusher {pusher} in run {seed}");
    Entry { timestamp: start + number as i64 * 1_000_000, line, metadata: Vec::new() }
}

/// Pushes until the test ends. It always finishes a push before it begins the next one, so at most one push is
/// sent and not acknowledged.
pub(super) fn run(shared: &Shared, pusher: usize) {
    let mut random = Random::new(shared.seed, 0xc105 + pusher as u64);
    let pushed = &shared.pushed[pusher];
    let mut client = Pusher::new(&shared.doors, Random::new(random.next(), 0), 20..200);
    while !shared.stopped() {
        let first = pushed.sent();
        let count = random.within(1..60);
        let streams: Vec<Stream> = (0..STREAMS as u64)
            .map(|stream| Stream {
                labels: vec![
                    ("job".into(), "cluster".into()),
                    ("pusher".into(), pusher.to_string()),
                    ("stream".into(), stream.to_string()),
                ],
                entries: (first..first + count)
                    .filter(|n| n % STREAMS as u64 == stream)
                    .map(|n| entry(shared.start, shared.seed, pusher, n))
                    .collect(),
            })
            .filter(|s| !s.entries.is_empty())
            .collect();
        pushed.sent.store(first + count, Ordering::SeqCst);
        let begun = Instant::now();
        let retry = |failure| {
            pushed.repeats.fetch_add(1, Ordering::Relaxed);
            retry_until_timeout(&failure)
        };
        if let Err(error) = client.push(&streams, retry) {
            return shared.add_finding(format!("{error:#}"));
        }
        let waited = begun.elapsed().as_millis() as u64;
        pushed.longest_wait_ms.fetch_max(waited, Ordering::Relaxed);
        pushed.acknowledged.store(first + count, Ordering::SeqCst);
        sleep(random.millis(5..80));
    }
}

/// Pushes, and tries one door after the other until the push is acknowledged. Gives up after [`RETRY_TIMEOUT`].
pub(super) fn push_with_retries(shared: &Shared, streams: &[Stream]) -> Result<()> {
    let mut client = Pusher::new(&shared.doors, Random::new(shared.seed, 0), 100..101);
    client.push(streams, |failure| retry_until_timeout(&failure)).map(drop)
}

fn retry_until_timeout(failure: &Failure) -> Result<bool> {
    ensure!(
        failure.elapsed < RETRY_TIMEOUT,
        "a push was not accepted for {RETRY_TIMEOUT:?}: {}",
        failure.message
    );
    Ok(true)
}

/// Tries something at one door after the other until it succeeds. Gives up after [`RETRY_TIMEOUT`].
pub(super) fn with_retries(
    shared: &Shared,
    what: &str,
    mut attempt: impl FnMut(&Client) -> Result<()>,
) -> Result<()> {
    let begun = Instant::now();
    for door in shared.doors.iter().cycle() {
        match attempt(door) {
            Ok(()) => return Ok(()),
            Err(error) if begun.elapsed() > RETRY_TIMEOUT => {
                return Err(error)
                    .with_context(|| format!("{what} was not accepted for {:?}", begun.elapsed()));
            }
            Err(_) => sleep(Duration::from_millis(100)),
        }
    }
    Ok(())
}
