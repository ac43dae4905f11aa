//! Prometheus metrics of the ingester. Metrics with a Loki equivalent use Loki's name.
//!
//! Where Loki counts chunks, these metrics count each stream once per
//! memtable.

use prometheus::{Gauge, Histogram, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry};
use skald_runtime::MetricFactory;

/// Ingester metrics.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// Uncompressed bytes of ingested lines.
    pub bytes_received: IntCounter,
    /// Ingested entries, excluding exact duplicates.
    pub entries_received: IntCounter,
    /// Entries dropped as duplicates of entries in memory.
    pub duplicate_entries: IntCounter,
    /// Rejected entries, by reason and tenant.
    pub discarded_samples: IntCounterVec,
    /// Bytes of rejected entries, by reason and tenant.
    pub discarded_bytes: IntCounterVec,
    /// Active streams, by tenant.
    pub memory_streams: IntGaugeVec,
    /// Active streams of all tenants.
    pub streams: IntGauge,
    /// Streams created, by tenant.
    pub streams_created: IntCounterVec,
    /// Streams with entries in memory, counted once per memtable.
    pub memory_chunks: IntGauge,
    /// Bytes that count against the memory budget.
    pub memory_bytes: IntGauge,
    /// Pushes rejected because the memory budget was exhausted.
    pub memory_rejections: IntCounter,
    /// Flushed streams, counted once per memtable, by seal reason.
    pub chunks_flushed: IntCounterVec,
    /// Flush attempts, by outcome.
    pub flushes: IntCounterVec,
    /// Seconds from the start of a flush to its commit.
    pub flush_seconds: Histogram,
    /// Bytes of flushed blocks.
    pub flushed_bytes: IntCounter,
    /// Sealed memtables that are not fully flushed.
    pub flush_queue_length: IntGauge,
    /// Streams flushed on behalf of another replica, counted once per memtable.
    pub streams_taken_over: IntCounter,
    /// Queries rejected because their table version was too old.
    pub snapshots_too_old: IntCounter,
    /// Active live tails.
    pub tails: IntGauge,
    /// Entries dropped from live tails because the client was too slow.
    pub tail_dropped_entries: IntCounter,
    /// Write-ahead log metrics.
    pub wal: WalMetrics,
}

/// Write-ahead log metrics.
#[derive(Clone, Debug)]
pub struct WalMetrics {
    /// Records written.
    pub records_logged: IntCounter,
    /// Bytes written.
    pub bytes_logged: IntCounter,
    /// Corrupt regions found, excluding torn tails.
    pub corruptions: IntCounter,
    /// Torn tails truncated at startup.
    pub torn_tails: IntCounter,
    /// Group commits rejected because the disk was full.
    pub disk_full_failures: IntCounter,
    /// 1 during WAL replay, otherwise 0.
    pub replay_active: IntGauge,
    /// Duration of the last replay, in seconds.
    pub replay_seconds: Gauge,
    /// Records replayed into memory.
    pub recovered_records: IntCounter,
    /// Size of the WAL on disk, in bytes.
    pub disk_bytes: IntGauge,
    /// Duration of each `fsync`, in seconds.
    pub sync_seconds: Histogram,
}

impl Metrics {
    /// Registers all ingester metrics.
    ///
    /// # Errors
    /// Fails if a metric is already registered in `registry`.
    pub fn new(registry: &Registry) -> prometheus::Result<Self> {
        let factory = MetricFactory(registry);
        Ok(Self {
            bytes_received: factory
                .counter("loki_ingester_bytes_received_total", "Uncompressed bytes of ingested lines")?,
            entries_received: factory.counter("skald_ingester_entries_received_total", "Entries ingested")?,
            duplicate_entries: factory
                .counter("skald_ingester_duplicate_entries_total", "Entries dropped as duplicates")?,
            discarded_samples: discarded_counter(
                &factory,
                "loki_discarded_samples_total",
                "Entries discarded, by reason.",
            )?,
            discarded_bytes: discarded_counter(
                &factory,
                "loki_discarded_bytes_total",
                "Bytes of discarded entries, by reason.",
            )?,
            memory_streams: factory.gauge_vec(
                "loki_ingester_memory_streams",
                "Active streams",
                &["tenant"],
            )?,
            streams: factory.gauge("loki_ingester_streams", "Active streams of all tenants")?,
            streams_created: factory.counter_vec(
                "loki_ingester_streams_created_total",
                "Streams created",
                &["tenant"],
            )?,
            memory_chunks: factory
                .gauge("loki_ingester_memory_chunks", "Streams with entries in memory, once per segment")?,
            memory_bytes: factory
                .gauge("skald_ingester_memory_bytes", "Bytes that count against the memory budget")?,
            memory_rejections: factory.counter(
                "skald_ingester_memory_rejections_total",
                "Pushes rejected because the memory budget was exhausted",
            )?,
            chunks_flushed: factory.counter_vec(
                "loki_ingester_chunks_flushed_total",
                "Streams flushed, once per segment, by seal reason",
                &["reason"],
            )?,
            flushes: factory.counter_vec(
                "skald_ingester_flushes_total",
                "Flushes, by outcome",
                &["outcome"],
            )?,
            flush_seconds: factory.histogram(
                "skald_ingester_flush_duration_seconds",
                "Time from the start of a flush to its commit",
                &[0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0],
            )?,
            flushed_bytes: factory
                .counter("skald_ingester_flushed_bytes_total", "Bytes of flushed blocks")?,
            flush_queue_length: factory
                .gauge("loki_ingester_flush_queue_length", "Sealed segments awaiting flush")?,
            streams_taken_over: factory.counter(
                "skald_ingester_streams_taken_over_total",
                "Streams flushed on behalf of another replica, once per segment",
            )?,
            snapshots_too_old: factory.counter(
                "skald_ingester_snapshots_too_old_total",
                "Queries rejected because their table version was too old",
            )?,
            tails: factory.gauge("loki_ingester_tailers", "Live tails")?,
            tail_dropped_entries: factory.counter(
                "skald_ingester_tail_dropped_entries_total",
                "Entries dropped from live tails because the client was too slow",
            )?,
            wal: WalMetrics::new(&factory)?,
        })
    }
}

impl WalMetrics {
    fn new(factory: &MetricFactory<'_>) -> prometheus::Result<Self> {
        Ok(Self {
            records_logged: factory.counter("loki_ingester_wal_records_logged_total", "Records written")?,
            bytes_logged: factory.counter("loki_ingester_wal_logged_bytes_total", "Bytes written")?,
            corruptions: factory
                .counter("loki_ingester_wal_corruptions_total", "Corrupt WAL regions found")?,
            torn_tails: factory
                .counter("skald_ingester_wal_torn_tails_total", "Torn tails truncated at startup")?,
            disk_full_failures: factory.counter(
                "loki_ingester_wal_disk_full_failures_total",
                "WAL group commits rejected because the disk was full",
            )?,
            replay_active: factory.gauge("loki_ingester_wal_replay_active", "1 during WAL replay")?,
            replay_seconds: factory.float_gauge(
                "loki_ingester_wal_replay_duration_seconds",
                "Duration of the last WAL replay",
            )?,
            recovered_records: factory
                .counter("skald_ingester_wal_recovered_records_total", "Records replayed into memory")?,
            disk_bytes: factory.gauge("skald_ingester_wal_disk_bytes", "Size of the WAL on disk")?,
            sync_seconds: factory.histogram(
                "skald_ingester_wal_sync_duration_seconds",
                "Duration of a WAL fsync",
                &[0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0],
            )?,
        })
    }
}

/// Registers a counter by reason and tenant. A distributor in the same process shares the metric, so `help`
/// must match the distributor's.
fn discarded_counter(
    factory: &MetricFactory<'_>,
    name: &str,
    help: &str,
) -> prometheus::Result<IntCounterVec> {
    factory.component_counter_vec("ingester", name, help, &["reason", "tenant"])
}

#[cfg(test)]
impl Metrics {
    /// Creates metrics in a fresh registry.
    pub(crate) fn for_test() -> Self {
        Self::new(&Registry::new()).unwrap()
    }
}
