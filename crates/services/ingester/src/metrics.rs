//! Prometheus metrics of the ingester. Metrics with a Loki equivalent use Loki's name.
//!
//! Where Loki counts chunks, these metrics count each stream once per
//! memtable, which the help texts call a segment. A distributor in the same process shares the `loki_discarded_*` metrics.

use prometheus::{Gauge, Histogram, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};

skald_runtime::metrics! {
    /// Ingester metrics.
    #[derive(Clone, Debug)]
    pub struct Metrics {
        /// Uncompressed bytes of ingested lines
        pub bytes_received: IntCounter = "loki_ingester_bytes_received_total";
        /// Entries discarded, by reason.
        pub discarded_samples: IntCounterVec = "loki_discarded_samples_total", labels: ["reason", "tenant"],
            component: "ingester";
        /// Bytes of discarded entries, by reason.
        pub discarded_bytes: IntCounterVec = "loki_discarded_bytes_total", labels: ["reason", "tenant"],
            component: "ingester";
        /// Active streams
        pub memory_streams: IntGaugeVec = "loki_ingester_memory_streams", labels: ["tenant"];
        /// Active streams of all tenants
        pub streams: IntGauge = "loki_ingester_streams";
        /// Streams created
        pub streams_created: IntCounterVec = "loki_ingester_streams_created_total", labels: ["tenant"];
        /// Streams with entries in memory, once per segment
        pub memory_chunks: IntGauge = "loki_ingester_memory_chunks";
        /// Bytes that count against the memory budget
        pub memory_bytes: IntGauge = "skald_ingester_memory_bytes";
        /// Pushes rejected because the memory budget was exhausted
        pub memory_rejections: IntCounter = "skald_ingester_memory_rejections_total";
        /// Streams flushed, once per segment, by seal reason
        pub chunks_flushed: IntCounterVec = "loki_ingester_chunks_flushed_total", labels: ["reason"];
        /// Flushes, by outcome
        pub flushes: IntCounterVec = "skald_ingester_flushes_total", labels: ["outcome"];
        /// Sealed segments awaiting flush
        pub flush_queue_length: IntGauge = "loki_ingester_flush_queue_length";
        /// Live tails
        pub tails: IntGauge = "loki_ingester_tailers";
        /// Entries dropped from live tails because the client was too slow
        pub tail_dropped_entries: IntCounter = "skald_ingester_tail_dropped_entries_total";
        /// Write-ahead log metrics.
        pub wal: WalMetrics;
    }

    /// Write-ahead log metrics.
    #[derive(Clone, Debug)]
    pub struct WalMetrics {
        /// Records written
        pub records_logged: IntCounter = "loki_ingester_wal_records_logged_total";
        /// Bytes written
        pub bytes_logged: IntCounter = "loki_ingester_wal_logged_bytes_total";
        /// Corrupt WAL regions found
        pub corruptions: IntCounter = "loki_ingester_wal_corruptions_total";
        /// Torn tails truncated at startup
        pub torn_tails: IntCounter = "skald_ingester_wal_torn_tails_total";
        /// WAL group commits rejected because the disk was full
        pub disk_full_failures: IntCounter = "loki_ingester_wal_disk_full_failures_total";
        /// 1 during WAL replay
        pub replay_active: IntGauge = "loki_ingester_wal_replay_active";
        /// Duration of the last WAL replay
        pub replay_seconds: Gauge = "loki_ingester_wal_replay_duration_seconds";
        /// Size of the WAL on disk
        pub disk_bytes: IntGauge = "skald_ingester_wal_disk_bytes";
        /// Duration of a WAL fsync
        pub sync_seconds: Histogram = "skald_ingester_wal_sync_duration_seconds",
            buckets: [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0];
    }
}

#[cfg(test)]
impl Metrics {
    /// Creates metrics in a fresh registry.
    pub(crate) fn for_test() -> Self {
        Self::new(&prometheus::Registry::new()).unwrap()
    }
}
