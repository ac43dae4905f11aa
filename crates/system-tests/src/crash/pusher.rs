//! A thread that pushes entries, repeats some pushes, and gives up others.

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

/// The state that all pushers share.
pub(crate) struct Shared {
    /// The entries to push.
    pub(crate) workload: Workload,
    /// The states of all entries.
    pub(crate) ledger: Ledger,
    /// The server.
    pub(crate) client: Client,
    /// True while entries are read back.
    pub(crate) checking: AtomicBool,
    /// True when pushers must end.
    pub(crate) stop: AtomicBool,
    /// Pushes that were acknowledged.
    pub(crate) pushes: AtomicU64,
    /// Pushes that were sent again.
    pub(crate) repeats: AtomicU64,
    /// Answers that no client can do anything about; each is a fault of the server.
    pub(crate) refusals: Mutex<Vec<String>>,
}

/// Entries of one push, as the ledger names them: `(stream, first, count)`.
type Parts = Vec<(usize, usize, usize)>;

/// Pushes until the run ends. Sizes, encodings and patience depend only on the seed and on `pusher`.
pub(crate) fn run(shared: &Shared, pusher: usize) {
    let mut random = Random::new(shared.workload.seed, 0x9054 + pusher as u64);
    let mut client = Pusher::new(std::slice::from_ref(&shared.client), Random::new(random.next(), 0), 5..100);
    while !shared.stop.load(Ordering::Relaxed) {
        let (parts, streams) = next_push(shared, pusher, &mut random);
        if let Err(error) = deliver(shared, &mut client, &parts, &streams, &mut random) {
            shared
                .refusals
                .lock()
                .expect("no thread panics with the refusals locked")
                .push(format!("{error:#}"));
        }
        sleep(random.millis(5..60));
        while shared.checking.load(Ordering::Relaxed)
            && random.percent(80)
            && !shared.stop.load(Ordering::Relaxed)
        {
            // Some pushes go on while entries are read back, but not so many that reading never ends.
            sleep(random.millis(5..60));
        }
    }
}

fn next_push(shared: &Shared, pusher: usize, random: &mut Random) -> (Parts, Vec<Stream>) {
    let mut parts = Parts::new();
    for stream in pusher * STREAMS_PER_PUSHER..(pusher + 1) * STREAMS_PER_PUSHER {
        if random.percent(60) {
            let count = random.within(1..8) as usize;
            parts.push((stream, shared.ledger.send(stream, count), count));
        }
    }
    let streams: Vec<Stream> = parts
        .iter()
        .map(|&(stream, first, count)| Stream {
            labels: shared.workload.labels(stream),
            entries: (first..first + count).map(|number| shared.workload.entry(stream, number)).collect(),
        })
        .collect();
    (parts, streams)
}

/// Sends a push until it is acknowledged, or gives up.
fn deliver(
    shared: &Shared,
    client: &mut Pusher,
    parts: &Parts,
    streams: &[Stream],
    random: &mut Random,
) -> Result<()> {
    let gives_up = random.percent(25);
    let sends_twice = random.percent(3);
    let retry = |_| {
        let retries = !gives_up && !shared.stop.load(Ordering::Relaxed);
        shared.repeats.fetch_add(retries.into(), Ordering::Relaxed);
        Ok(retries)
    };
    if parts.is_empty() || client.push(streams, retry)?.is_none() {
        return Ok(());
    }
    for &(stream, first, count) in parts {
        shared.ledger.acknowledge(stream, first, count);
    }
    shared.pushes.fetch_add(1, Ordering::Relaxed);
    if sends_twice {
        // A client whose acknowledgement was lost does this; it must change nothing.
        shared.repeats.fetch_add(1, Ordering::Relaxed);
        client.push(streams, |_| Ok(false))?;
    }
    Ok(())
}
