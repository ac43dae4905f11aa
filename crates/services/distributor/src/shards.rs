//! Automatic stream sharding: splits a high-volume stream across ingesters by adding Loki's
//! `__stream_shard__` label.
//!
//! A stream's rate is measured locally, over the last completed window of at least one second. A stream is
//! not sharded until its first window completes. A push never yields more shards than it has entries.

use std::collections::hash_map::Entry;
use std::time::Duration;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use skald_model::labels::SHARD_LABEL;
use skald_model::limits::ShardStreams;
use skald_model::time::{SECOND, TimestampExt};
use skald_model::{Batch, BatchStream, LabelsBuilder, StreamId, TenantId, Timestamp};

use crate::validate::entry_bytes;

/// Maximum number of streams whose rate is tracked. Untracked streams are not sharded.
const MAX_STREAMS: usize = 200_000;
/// Idle time after which a stream's rate is evicted.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Tracks stream rates and shards the streams that exceed the desired rate.
#[derive(Default)]
pub(crate) struct Sharder(Mutex<RateTracker>);

#[derive(Default)]
struct RateTracker {
    streams: FxHashMap<StreamId, StreamRate>,
    swept_at: Timestamp,
}

#[derive(Clone, Copy, Debug)]
struct StreamRate {
    window_start: Timestamp,
    /// Bytes received since `window_start`.
    bytes: u64,
    /// Rate in the previous window; 0 during the first window.
    bytes_per_second: f64,
}

impl StreamRate {
    /// Adds `bytes` to the current window, after starting a new one if a second has passed.
    fn record(&mut self, bytes: u64, now: Timestamp) {
        let elapsed_nanos = now.saturating_sub(self.window_start);
        if elapsed_nanos >= SECOND {
            let bytes_per_second = self.bytes as f64 * SECOND as f64 / elapsed_nanos as f64;
            *self = Self { window_start: now, bytes: 0, bytes_per_second };
        }
        self.bytes += bytes;
    }
}

impl RateTracker {
    /// Records `bytes` for `stream`, and returns the number of shards that it needs.
    fn record(&mut self, stream: StreamId, bytes: u64, desired_rate: u64, now: Timestamp) -> u32 {
        if now.since(self.swept_at) > IDLE_TIMEOUT {
            self.streams.retain(|_, rate| now.since(rate.window_start) <= IDLE_TIMEOUT);
            self.swept_at = now;
        }

        let full = self.streams.len() >= MAX_STREAMS;
        let rate = match self.streams.entry(stream) {
            Entry::Occupied(rate) => rate.into_mut(),
            Entry::Vacant(_) if full => return 1,
            Entry::Vacant(entry) => {
                entry.insert(StreamRate { window_start: now, bytes: 0, bytes_per_second: 0.0 })
            }
        };
        rate.record(bytes, now);

        if rate.bytes_per_second == 0.0 || desired_rate == 0 {
            return 1;
        }
        // Add this push to the last second's bytes, so that a sudden burst gets more shards at once.
        let expected_rate = rate.bytes_per_second + bytes as f64;
        (expected_rate / desired_rate as f64).ceil().max(1.0) as u32
    }
}

impl Sharder {
    /// Replaces each stream of `batch` that exceeds `config.desired_rate` with its shards.
    pub(crate) fn shard_streams(
        &self,
        tenant: &TenantId,
        batch: &mut Batch,
        config: &ShardStreams,
        now: Timestamp,
    ) {
        if !config.enabled {
            return;
        }

        let shard_counts = self.record_rates(batch, config.desired_rate, now);
        if shard_counts.iter().all(|count| *count <= 1) {
            return;
        }

        let streams = std::mem::take(&mut batch.streams);
        for (stream, shard_count) in streams.into_iter().zip(shard_counts) {
            if shard_count <= 1 {
                batch.streams.push(stream);
                continue;
            }

            if config.logging_enabled {
                tracing::info!(%tenant, stream = %stream.labels, shard_count, "sharded stream");
            }
            let timestamp = batch.entries.refs[stream.entries.start as usize].timestamp;
            shard_stream(tenant, &stream, shard_count, first_shard(timestamp), &mut batch.streams);
        }
    }

    /// Records the size of each stream of `batch`, and returns the number of shards that each needs.
    fn record_rates(&self, batch: &Batch, desired_rate: u64, now: Timestamp) -> Vec<u32> {
        let mut rates = self.0.lock();
        let mut shard_counts = Vec::with_capacity(batch.streams.len());
        for stream in &batch.streams {
            let bytes = batch.stream_entries(stream).iter().map(entry_bytes).sum();
            shard_counts.push(rates.record(stream.id, bytes, desired_rate, now));
        }
        shard_counts
    }
}

/// Hashes the first entry's timestamp to choose the first shard. This spreads small pushes over all shards,
/// and sends a retried push to the same shards as before.
fn first_shard(timestamp: Timestamp) -> u32 {
    // Fibonacci hashing: multiply by 2^64 divided by the golden ratio, and keep the well-mixed high bits.
    (timestamp.cast_unsigned().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) as u32
}

/// Splits a stream's entries into contiguous runs of equal length, and appends one stream per run to `out`.
fn shard_stream(
    tenant: &TenantId,
    stream: &BatchStream,
    shard_count: u32,
    first: u32,
    out: &mut Vec<BatchStream>,
) {
    let entries = stream.entries.end - stream.entries.start;
    let run_len = entries.div_ceil(shard_count).max(1);

    for (run, start) in stream.entries.clone().step_by(run_len as usize).enumerate() {
        let shard = first.wrapping_add(run as u32) % shard_count;
        let mut labels = LabelsBuilder::from_labels(&stream.labels);
        labels.set(SHARD_LABEL, &shard.to_string());
        let labels = labels.build();

        let entries = start..start.saturating_add(run_len).min(stream.entries.end);
        out.push(BatchStream { id: StreamId::new(tenant, labels.as_ref()), labels, entries });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skald_model::{EntryRef, Labels};

    fn batch(entries: u32, timestamp: i64) -> Batch {
        let labels = Labels::from_pairs([("app", "x")]);
        let id = StreamId::new(&tenant(), labels.as_ref());
        let mut b =
            Batch { streams: vec![BatchStream { id, labels, entries: 0..entries }], ..Batch::default() };
        let e = EntryRef { timestamp, line_start: 0, line_len: 100, metadata_start: 0, metadata_len: 0 };
        b.entries.refs = vec![e; entries as usize];
        b
    }

    fn tenant() -> TenantId {
        TenantId::new("t").unwrap()
    }

    /// Shards a push of `entries` lines of 100 bytes each, at a desired rate of 1000 bytes per second.
    /// Returns the shard label and the entry range of each resulting stream. The label is `"-"` if the stream
    /// is not sharded.
    fn shard_batch(sharder: &Sharder, entries: u32, now: Timestamp) -> Vec<(String, std::ops::Range<u32>)> {
        let mut b = batch(entries, now);
        let config = ShardStreams { enabled: true, desired_rate: 1000, ..ShardStreams::default() };
        sharder.shard_streams(&tenant(), &mut b, &config, now);
        let shard = |s: &BatchStream| s.labels.get(SHARD_LABEL).unwrap_or("-").to_owned();
        b.streams.iter().map(|s| (shard(s), s.entries.clone())).collect()
    }

    #[test]
    fn shards_stream_above_desired_rate() {
        let sharder = Sharder::default();
        assert_eq!(shard_batch(&sharder, 20, 0), [("-".to_owned(), 0..20)]);
        // The previous window had 2000 bytes and this push has 1000, which makes 3 shards.
        let shards = shard_batch(&sharder, 10, SECOND);
        assert_eq!(shards.iter().map(|p| p.1.clone()).collect::<Vec<_>>(), [0..4, 4..8, 8..10]);
        let names: std::collections::BTreeSet<_> = shards.into_iter().map(|p| p.0).collect();
        assert_eq!(names, ["0", "1", "2"].map(str::to_owned).into());
        // The rate drops below the desired rate.
        shard_batch(&sharder, 1, 2 * SECOND);
        assert_eq!(shard_batch(&sharder, 1, 10 * SECOND), [("-".to_owned(), 0..1)]);
    }

    #[test]
    fn spreads_small_pushes_over_all_shards() {
        let sharder = Sharder::default();
        // The first window has 2500 bytes, so the stream needs 3 shards in the next one.
        shard_batch(&sharder, 25, 0);
        let names: std::collections::BTreeSet<_> =
            (0..40).flat_map(|i| shard_batch(&sharder, 1, SECOND + i)).map(|p| p.0).collect();
        assert_eq!(names.len(), 3, "{names:?}");
    }

    #[test]
    fn does_not_shard_when_disabled() {
        let sharder = Sharder::default();
        let mut b = batch(1000, 0);
        let off = ShardStreams { enabled: false, desired_rate: 1, ..ShardStreams::default() };
        sharder.shard_streams(&tenant(), &mut b, &off, 0);
        sharder.shard_streams(&tenant(), &mut b, &off, SECOND);
        assert_eq!(b.streams.len(), 1);
    }
}
