//! A thread that pushes entries. It retries some failed pushes and abandons others.
//!
//! The thread records in the *ledger* which entries it has sent and which were acknowledged. The test later
//! compares query results with that record.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::sleep;

use anyhow::Result;
use skald_harness::push::Stream;
use skald_harness::pusher::Pusher;
use skald_harness::random::Random;
use skald_harness::server::Client;

use super::ledger::Ledger;
use super::workload::{STREAMS_PER_PUSHER, Workload};

/// State shared by all pusher threads.
pub(crate) struct Shared {
    pub(crate) workload: Workload,
    pub(crate) ledger: Ledger,
    pub(crate) client: Client,
    /// Set while entries are being read back.
    pub(crate) checking: AtomicBool,
    /// Signals the pushers to stop.
    pub(crate) stop: AtomicBool,
    /// Number of acknowledged pushes.
    pub(crate) pushes: AtomicU64,
    /// Number of pushes that were sent again.
    pub(crate) retries: AtomicU64,
    /// Non-retryable error responses. Each one indicates a server bug.
    pub(crate) rejections: Mutex<Vec<String>>,
}

/// The consecutive entries of one stream in a push.
struct EntryRange {
    stream: usize,
    /// The number of the first entry.
    first: usize,
    count: usize,
}

impl EntryRange {
    fn to_stream(&self, workload: &Workload) -> Stream {
        let numbers = self.first..self.first + self.count;
        Stream {
            labels: workload.labels(self.stream),
            entries: numbers.map(|number| workload.entry(self.stream, number)).collect(),
        }
    }
}

/// Pushes until the run ends. Sizes, encodings and retry decisions depend only on the seed and on `pusher`.
pub(crate) fn run(shared: &Shared, pusher: usize) {
    let mut random = Random::new(shared.workload.seed, 0x9054 + pusher as u64);
    // The client waits 5 to 100 ms before a retry.
    let mut client = Pusher::new(std::slice::from_ref(&shared.client), Random::new(random.next(), 0), 5..100);
    while !shared.stop.load(Ordering::Relaxed) {
        let ranges = next_push(shared, pusher, &mut random);
        let streams: Vec<_> = ranges.iter().map(|range| range.to_stream(&shared.workload)).collect();
        if let Err(error) = deliver(shared, &mut client, &ranges, &streams, &mut random) {
            shared.rejections.lock().expect("lock poisoned").push(format!("{error:#}"));
        }

        sleep(random.millis(5..60));
        while shared.checking.load(Ordering::Relaxed)
            && random.percent(80)
            && !shared.stop.load(Ordering::Relaxed)
        {
            // Throttle pushes during a read-back, so that it can finish.
            sleep(random.millis(5..60));
        }
    }
}

/// Chooses the entries of the next push, and records them as sent.
fn next_push(shared: &Shared, pusher: usize, random: &mut Random) -> Vec<EntryRange> {
    let mut ranges = Vec::new();
    for stream in pusher * STREAMS_PER_PUSHER..(pusher + 1) * STREAMS_PER_PUSHER {
        if random.percent(60) {
            let count = random.within(1..8) as usize;
            let first = shared.ledger.record_sent(stream, count);
            ranges.push(EntryRange { stream, first, count });
        }
    }
    ranges
}

/// Sends a push until it is acknowledged or abandoned.
fn deliver(
    shared: &Shared,
    client: &mut Pusher,
    ranges: &[EntryRange],
    streams: &[Stream],
    random: &mut Random,
) -> Result<()> {
    let abandon_on_failure = random.percent(25);
    let send_duplicate = random.percent(3);
    let retry = |_| {
        let should_retry = !abandon_on_failure && !shared.stop.load(Ordering::Relaxed);
        if should_retry {
            shared.retries.fetch_add(1, Ordering::Relaxed);
        }
        Ok(should_retry)
    };

    // `push` returns `None` if it was abandoned. Its entries then remain unacknowledged in the ledger.
    if ranges.is_empty() || client.push(streams, retry)?.is_none() {
        return Ok(());
    }

    for &EntryRange { stream, first, count } in ranges {
        shared.ledger.record_acknowledged(stream, first, count);
    }
    shared.pushes.fetch_add(1, Ordering::Relaxed);

    if send_duplicate {
        // Simulates a client that lost the acknowledgement. The duplicate push must be idempotent.
        shared.retries.fetch_add(1, Ordering::Relaxed);
        client.push(streams, |_| Ok(false))?;
    }
    Ok(())
}
