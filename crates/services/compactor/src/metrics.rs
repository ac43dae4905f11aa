//! Compactor metrics. Those that also exist in Loki have Loki's names.

mod removal;

use std::time::Duration;

use prometheus::{Gauge, IntCounter, IntCounterVec, IntGauge};

pub(crate) use removal::{Action, RemovalMetrics};

fn status_label(is_success: bool) -> &'static str {
    if is_success { "success" } else { "failure" }
}

skald_runtime::metrics! {
    #[derive(Clone, Debug)]
    pub(crate) struct Metrics {
        pub(crate) removal: RemovalMetrics;

        /// Total number of tables compaction done by status.
        pub(crate) rounds: IntCounterVec = "loki_boltdb_shipper_compact_tables_operation_total", labels: ["status"];
        /// Time (in seconds) spent in compacting all the tables.
        pub(crate) round_seconds: Gauge = "loki_boltdb_shipper_compact_tables_operation_duration_seconds";
        /// Unix timestamp of the last successful compaction run.
        pub(crate) last_success: Gauge =
            "loki_boltdb_shipper_compact_tables_operation_last_successful_run_timestamp_seconds";
        /// Value will be 1 if compactor is currently running on this instance.
        pub(crate) running: IntGauge = "loki_boltdb_shipper_compactor_running";

        /// Committed block rewrites, by reason.
        pub(crate) rewrites: IntCounterVec = "skald_compactor_rewrites_total", labels: ["reason"];
        /// Failed rewrites.
        pub(crate) failures: IntCounter = "skald_compactor_failures_total";
        /// Bytes read from the object store by rewrites.
        pub(crate) bytes_read: IntCounter = "skald_compactor_read_bytes_total";
        /// Bytes of blocks written by rewrites.
        pub(crate) bytes_written: IntCounter = "skald_compactor_written_bytes_total";
        /// Rows written by rewrites.
        pub(crate) rows_written: IntCounter = "skald_compactor_rows_written_total";
        /// Written rows whose row groups were copied without decoding.
        pub(crate) rows_copied: IntCounter = "skald_compactor_rows_copied_total";
        /// Expired rows copied to the archive.
        pub(crate) rows_archived: IntCounter = "skald_compactor_rows_archived_total";
        /// Blocks that were checked against delete requests and had no entry to remove.
        pub(crate) blocks_unchanged: IntCounter = "skald_compactor_blocks_unchanged_total";

        /// Unreferenced files whose deletion delay has not passed yet.
        pub(crate) files_pending: IntGauge = "skald_compactor_vacuum_pending_files";
        /// Unreferenced blocks that may contain entries missing from their table.
        pub(crate) files_quarantined: IntGauge = "skald_compactor_quarantined_files";

        /// Merges that are due.
        pub(crate) pending_merges: IntGauge = "skald_compactor_pending_merges";
    }
}

impl Metrics {
    /// Records a round over all tables that ended at `now` (Unix seconds).
    pub(crate) fn record_round(&self, duration: Duration, is_success: bool, now: f64) {
        self.rounds.with_label_values(&[status_label(is_success)]).inc();
        self.round_seconds.set(duration.as_secs_f64());
        if is_success {
            self.last_success.set(now);
        }
        self.removal.record_round(duration, is_success, now);
    }
}
