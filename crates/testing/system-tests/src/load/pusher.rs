//! A thread that sends pushes in a closed loop.

use skald_harness::clock;
use skald_harness::push::{Entry, Stream};
use skald_harness::pusher::Pusher;
use skald_harness::random::{Random, mix};

use super::{Latencies, Shared};

/// Maximum number of pushes per pusher that are verified line by line.
const MAX_SAMPLES: usize = 20;

/// One acknowledged push.
#[derive(Clone, Copy, Debug)]
pub(super) struct Batch {
    /// The timestamp of the first entry. Entries are 1 ns apart.
    pub(super) start: i64,
    /// Number of entries.
    pub(super) count: usize,
}

/// The acknowledged pushes of one pusher.
#[derive(Debug, Default)]
pub(super) struct AcknowledgedPushes {
    pub(super) entries: u64,
    /// Total size of the lines.
    pub(super) bytes: u64,
    /// An exclusive upper bound for the timestamps.
    pub(super) end: i64,
    pub(super) latencies: Latencies,
    batches: Vec<Batch>,
}

impl Batch {
    /// Returns the entries, oldest first. They depend only on the seed, the pusher and their timestamps.
    pub(super) fn lines(&self, seed: u64, pusher: usize) -> Vec<(i64, String)> {
        (0..self.count as i64).map(|n| (self.start + n, line(seed, pusher, self.start + n))).collect()
    }
}

impl AcknowledgedPushes {
    /// Returns an evenly spaced sample of the pushes.
    pub(super) fn samples(&self) -> impl Iterator<Item = Batch> {
        let step = self.batches.len().div_ceil(MAX_SAMPLES).max(1);
        self.batches.iter().copied().step_by(step)
    }
}

/// Returns the selector of a pusher's stream.
pub(super) fn selector(pusher: usize) -> String {
    format!("{{job=\"load\", pusher=\"{pusher}\"}}")
}

fn line(seed: u64, pusher: usize, timestamp: i64) -> String {
    let id = mix(seed ^ mix(timestamp as u64 ^ (pusher as u64) << 48));
    let level = ["info", "info", "info", "warn", "error"][(id % 5) as usize];
    format!(
        "level={level} method=GET path=/api/v1/orders/{} status={} duration={}ms trace_id={id:016x}{:016x} msg=\"request done\"",
        id % 1000,
        [200, 200, 200, 404, 500][(id / 7 % 5) as usize],
        id / 35 % 900,
        mix(id)
    )
}

/// Sends pushes until the run ends.
pub(super) fn run(shared: &Shared, pusher: usize) -> AcknowledgedPushes {
    let mut random = Random::new(shared.seed, pusher as u64);
    let mut pushed = AcknowledgedPushes { end: shared.start, ..AcknowledgedPushes::default() };
    // The backoff of 1 to 50 ms is deliberately far too short, to keep the server overloaded.
    let mut client = Pusher::new(std::slice::from_ref(&shared.client), Random::new(random.next(), 0), 1..50);
    while !shared.is_stopped() {
        let now = clock::now();
        let batch = Batch { start: now.max(pushed.end), count: random.within(10..3000) as usize };
        pushed.end = batch.start + batch.count as i64;
        if let Err(error) = push(shared, pusher, batch, &mut pushed, &mut client) {
            shared.add_finding(format!("push: {error:#}"));
        }
    }
    pushed
}

fn push(
    shared: &Shared,
    pusher: usize,
    batch: Batch,
    pushed: &mut AcknowledgedPushes,
    client: &mut Pusher,
) -> anyhow::Result<()> {
    let lines = batch.lines(shared.seed, pusher);
    let bytes: usize = lines.iter().map(|(_, line)| line.len()).sum();
    let entries = lines.into_iter().map(|(timestamp, line)| Entry::new(timestamp, line)).collect();
    let streams = [Stream::new(&[("job", "load"), ("pusher", &pusher.to_string())], entries)];
    // The closure decides whether to retry a failed attempt. Only a 429 is acceptable, and it is retried
    // until the run ends. The result is `None` if the push was never acknowledged.
    let latency = client.push(&streams, |failure| {
        anyhow::ensure!(failure.status == Some(429), failure.message);
        pushed.latencies.rejected += 1;
        Ok(!shared.is_stopped())
    })?;
    if let Some(latency) = latency {
        pushed.latencies.add(latency);
        pushed.entries += batch.count as u64;
        pushed.bytes += bytes as u64;
        pushed.batches.push(batch);
    }
    Ok(())
}
