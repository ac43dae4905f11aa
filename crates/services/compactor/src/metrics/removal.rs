//! Metrics for retention and delete requests.
//!
//! The names are those that Loki dashboards and alerts expect. Loki's "marker" metrics count blocks of a day
//! instead of chunks of a day's index. Its "sweeper" metrics count files deleted by vacuum.

use std::time::Duration;

use prometheus::{Gauge, HistogramVec, IntCounter, IntCounterVec, IntGauge, exponential_buckets};

use super::status_label;

skald_runtime::metrics! {
    #[derive(Clone, Debug)]
    pub(crate) struct RemovalMetrics {
        /// Blocks dropped or rewritten by retention or delete requests, by day.
        pub(crate) blocks_marked: IntCounterVec = "loki_boltdb_shipper_retention_marker_count_total",
            labels: ["table"];
        /// Passes over a table, by action: none, modified, or deleted if no entries remain.
        tables_processed: IntCounterVec = "loki_boltdb_shipper_retention_marker_table_processed_total",
            labels: ["action"];
        /// Duration of passes over a table in seconds, including merges.
        table_seconds: HistogramVec = "loki_boltdb_shipper_retention_marker_table_processed_duration_seconds",
            labels: ["status"], buckets: exponential_buckets(0.01, 4.0, 8)?;

        /// Time to delete an unreferenced file, in seconds.
        file_seconds: HistogramVec = "loki_boltdb_shipper_retention_sweeper_chunk_deleted_duration_seconds",
            labels: ["status"], buckets: exponential_buckets(0.001, 4.0, 8)?;
        /// Unreferenced files whose deletion delay has not passed yet.
        pub(crate) files_pending: IntGauge = "loki_boltdb_shipper_retention_sweeper_marker_files_current";
        /// Unix timestamp at which the oldest file pending deletion was marked; 0 if there is none.
        pub(crate) pending_since: Gauge = "loki_boltdb_shipper_retention_sweeper_marker_file_processing_current_time";

        /// Rounds over all tables to apply retention and delete requests, by status.
        rounds: IntCounterVec = "loki_compactor_apply_retention_operation_total", labels: ["status"];
        /// Duration of the last retention round in seconds.
        round_seconds: Gauge = "loki_compactor_apply_retention_operation_duration_seconds";
        /// Unix timestamp of the last successful retention round.
        last_success: Gauge = "loki_compactor_apply_retention_last_successful_run_timestamp_seconds";

        /// Lines removed by retention and delete requests, by tenant.
        pub(crate) lines_removed: IntCounterVec = "loki_compactor_deleted_lines", labels: ["user"];
        /// Bytes of lines removed by retention and delete requests.
        pub(crate) bytes_removed: IntCounter = "skald_compactor_removed_bytes_total";

        /// Delete requests that were fully processed, by tenant.
        pub(crate) requests_processed: IntCounterVec = "loki_compactor_delete_requests_processed_total",
            labels: ["user"];
        /// Delete requests that are not processed yet.
        pub(crate) requests_pending: IntGauge = "loki_compactor_pending_delete_requests_count";
        /// Age of the oldest pending delete request in seconds.
        pub(crate) oldest_request_age: Gauge = "loki_compactor_oldest_pending_delete_request_age_seconds";
        /// Attempts to load a tenant's delete requests, by status.
        request_loads: IntCounterVec = "loki_compactor_load_pending_requests_attempts_total", labels: ["status"];
    }
}

/// The effect of a pass on a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// No entries were removed.
    None,
    /// Some entries were removed.
    Modified,
    /// All entries were removed.
    Deleted,
}

impl RemovalMetrics {
    /// Records a pass over a table. `action` is `None` if the pass failed.
    pub(crate) fn record_pass(&self, duration: Duration, action: Option<Action>) {
        self.table_seconds
            .with_label_values(&[status_label(action.is_some())])
            .observe(duration.as_secs_f64());

        let action = match action {
            None => return,
            Some(Action::None) => "none",
            Some(Action::Modified) => "modified",
            Some(Action::Deleted) => "deleted",
        };
        self.tables_processed.with_label_values(&[action]).inc();
    }

    pub(crate) fn record_file_deletion(&self, duration: Duration, is_success: bool) {
        self.file_seconds.with_label_values(&[status_label(is_success)]).observe(duration.as_secs_f64());
    }

    /// Records a round over all tables that ended at `now` (Unix seconds).
    pub(crate) fn record_round(&self, duration: Duration, is_success: bool, now: f64) {
        self.rounds.with_label_values(&[status_label(is_success)]).inc();
        self.round_seconds.set(duration.as_secs_f64());
        if is_success {
            self.last_success.set(now);
        }
    }

    pub(crate) fn record_request_load(&self, is_success: bool) {
        self.request_loads.with_label_values(&[status_label(is_success)]).inc();
    }
}
