//! Compactor metrics. Those that also exist in Loki have Loki's names.

mod removal;

use std::time::Duration;

use prometheus::{Gauge, IntCounter, IntCounterVec, IntGauge, Registry};
use skald_runtime::MetricFactory;

pub(crate) use removal::{Action, RemovalMetrics};

fn status_label(is_success: bool) -> &'static str {
    if is_success { "success" } else { "failure" }
}

#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    pub(crate) removal: RemovalMetrics,

    pub(crate) rounds: IntCounterVec,
    /// Duration of the last round.
    pub(crate) round_seconds: Gauge,
    pub(crate) last_success: Gauge,
    pub(crate) running: IntGauge,

    pub(crate) rewrites: IntCounterVec,
    pub(crate) conflicts: IntCounter,
    pub(crate) failures: IntCounter,
    pub(crate) blocks_read: IntCounter,
    pub(crate) blocks_written: IntCounter,
    pub(crate) bytes_read: IntCounter,
    pub(crate) bytes_written: IntCounter,
    pub(crate) rows_written: IntCounter,
    pub(crate) rows_copied: IntCounter,
    pub(crate) rows_deduplicated: IntCounter,
    pub(crate) rows_removed: IntCounter,
    pub(crate) rows_archived: IntCounter,
    pub(crate) blocks_unchanged: IntCounter,
    pub(crate) blocks_dropped: IntCounter,

    pub(crate) files_removed: IntCounter,
    pub(crate) file_bytes_removed: IntCounter,
    pub(crate) files_pending: IntGauge,
    pub(crate) files_quarantined: IntGauge,

    pub(crate) tenants: IntGauge,
    pub(crate) pending_merges: IntGauge,
}

impl Metrics {
    /// Records a round over all tables that ended at `now` (Unix seconds).
    pub(crate) fn record_round(&self, duration: Duration, is_success: bool, now: f64) {
        self.rounds.with_label_values(&[status_label(is_success)]).inc();
        if is_success {
            self.last_success.set(now);
        }
        self.removal.record_round(duration, is_success, now);
    }

    pub(crate) fn new(registry: &Registry) -> prometheus::Result<Self> {
        let factory = MetricFactory(registry);
        Ok(Self {
            removal: RemovalMetrics::new(&factory)?,

            rounds: factory.counter_vec(
                "loki_boltdb_shipper_compact_tables_operation_total",
                "Total number of tables compaction done by status.",
                &["status"],
            )?,
            round_seconds: factory.float_gauge(
                "loki_boltdb_shipper_compact_tables_operation_duration_seconds",
                "Time (in seconds) spent in compacting all the tables.",
            )?,
            last_success: factory.float_gauge(
                "loki_boltdb_shipper_compact_tables_operation_last_successful_run_timestamp_seconds",
                "Unix timestamp of the last successful compaction run.",
            )?,
            running: factory.gauge(
                "loki_boltdb_shipper_compactor_running",
                "Value will be 1 if compactor is currently running on this instance.",
            )?,

            rewrites: factory.counter_vec(
                "skald_compactor_rewrites_total",
                "Committed block rewrites, by reason.",
                &["reason"],
            )?,
            conflicts: factory.counter(
                "skald_compactor_conflicts_total",
                "Rewrites that were retried after a commit conflict.",
            )?,
            failures: factory.counter("skald_compactor_failures_total", "Failed rewrites.")?,
            blocks_read: factory.counter("skald_compactor_blocks_read_total", "Blocks read by rewrites.")?,
            blocks_written: factory
                .counter("skald_compactor_blocks_written_total", "Blocks written by rewrites.")?,
            bytes_read: factory.counter(
                "skald_compactor_read_bytes_total",
                "Bytes read from the object store by rewrites.",
            )?,
            bytes_written: factory
                .counter("skald_compactor_written_bytes_total", "Bytes of blocks written by rewrites.")?,
            rows_written: factory
                .counter("skald_compactor_rows_written_total", "Rows written by rewrites.")?,
            rows_copied: factory.counter(
                "skald_compactor_rows_copied_total",
                "Written rows whose row groups were copied without decoding.",
            )?,
            rows_deduplicated: factory
                .counter("skald_compactor_rows_deduplicated_total", "Duplicate rows dropped by merges.")?,
            rows_removed: factory.counter(
                "skald_compactor_rows_removed_total",
                "Rows removed by retention or delete requests.",
            )?,
            rows_archived: factory
                .counter("skald_compactor_rows_archived_total", "Expired rows copied to the archive.")?,
            blocks_unchanged: factory.counter(
                "skald_compactor_blocks_unchanged_total",
                "Blocks that were checked against delete requests and had no entry to remove.",
            )?,
            blocks_dropped: factory.counter(
                "skald_compactor_blocks_dropped_total",
                "Blocks dropped entirely because all their entries were deleted or expired.",
            )?,

            files_removed: factory
                .counter("skald_compactor_vacuumed_files_total", "Unreferenced files deleted by vacuum.")?,
            file_bytes_removed: factory
                .counter("skald_compactor_vacuumed_bytes_total", "Bytes of files deleted by vacuum.")?,
            files_pending: factory.gauge(
                "skald_compactor_vacuum_pending_files",
                "Unreferenced files whose deletion delay has not passed yet.",
            )?,
            files_quarantined: factory.gauge(
                "skald_compactor_quarantined_files",
                "Unreferenced blocks that may contain entries missing from their table.",
            )?,

            tenants: factory.gauge("skald_compactor_tenants", "Tenants owned by this compactor.")?,
            pending_merges: factory.gauge("skald_compactor_pending_merges", "Merges that are due.")?,
        })
    }
}
