//! Metrics for retention and delete requests.
//!
//! The names are those that Loki dashboards and alerts expect. Loki's "marker" metrics count blocks of a day
//! instead of chunks of a day's index. Its "sweeper" metrics count files deleted by vacuum.

use std::time::Duration;

use prometheus::{Gauge, HistogramVec, IntCounter, IntCounterVec, IntGauge, exponential_buckets};
use skald_runtime::MetricFactory;

use super::status_label;

#[derive(Clone, Debug)]
pub(crate) struct RemovalMetrics {
    /// Blocks dropped or rewritten to remove entries, by day.
    pub(crate) blocks_marked: IntCounterVec,
    tables_processed: IntCounterVec,
    table_seconds: HistogramVec,

    file_seconds: HistogramVec,
    /// Unreferenced files whose deletion delay has not passed yet.
    pub(crate) files_pending: IntGauge,
    /// Unix time at which the oldest of those files was marked.
    pub(crate) pending_since: Gauge,

    rounds: IntCounterVec,
    round_seconds: Gauge,
    last_success: Gauge,

    pub(crate) lines_removed: IntCounterVec,
    pub(crate) bytes_removed: IntCounter,

    pub(crate) requests_processed: IntCounterVec,
    pub(crate) requests_pending: IntGauge,
    /// Seconds since the oldest pending delete request was accepted.
    pub(crate) oldest_request_age: Gauge,
    request_loads: IntCounterVec,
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

/// Registers a histogram of seconds by `status`, with eight exponential buckets (factor 4).
fn duration_histogram(
    factory: &MetricFactory<'_>,
    name: &str,
    help: &str,
    first_bucket: f64,
) -> prometheus::Result<HistogramVec> {
    factory.histogram_vec(name, help, &["status"], &exponential_buckets(first_bucket, 4.0, 8)?)
}

impl RemovalMetrics {
    pub(super) fn new(factory: &MetricFactory<'_>) -> prometheus::Result<Self> {
        Ok(Self {
            blocks_marked: factory.counter_vec(
                "loki_boltdb_shipper_retention_marker_count_total",
                "Blocks dropped or rewritten by retention or delete requests, by day.",
                &["table"],
            )?,
            tables_processed: factory.counter_vec(
                "loki_boltdb_shipper_retention_marker_table_processed_total",
                "Passes over a table, by action: none, modified, or deleted if no entries remain.",
                &["action"],
            )?,
            table_seconds: duration_histogram(
                factory,
                "loki_boltdb_shipper_retention_marker_table_processed_duration_seconds",
                "Duration of passes over a table in seconds, including merges.",
                0.01,
            )?,

            file_seconds: duration_histogram(
                factory,
                "loki_boltdb_shipper_retention_sweeper_chunk_deleted_duration_seconds",
                "Time to delete an unreferenced file, in seconds.",
                0.001,
            )?,
            files_pending: factory.gauge(
                "loki_boltdb_shipper_retention_sweeper_marker_files_current",
                "Unreferenced files whose deletion delay has not passed yet.",
            )?,
            pending_since: factory.float_gauge(
                "loki_boltdb_shipper_retention_sweeper_marker_file_processing_current_time",
                "Unix timestamp at which the oldest file pending deletion was marked; 0 if there is none.",
            )?,

            rounds: factory.counter_vec(
                "loki_compactor_apply_retention_operation_total",
                "Rounds over all tables to apply retention and delete requests, by status.",
                &["status"],
            )?,
            round_seconds: factory.float_gauge(
                "loki_compactor_apply_retention_operation_duration_seconds",
                "Duration of the last retention round in seconds.",
            )?,
            last_success: factory.float_gauge(
                "loki_compactor_apply_retention_last_successful_run_timestamp_seconds",
                "Unix timestamp of the last successful retention round.",
            )?,

            lines_removed: factory.counter_vec(
                "loki_compactor_deleted_lines",
                "Lines removed by retention and delete requests, by tenant.",
                &["user"],
            )?,
            bytes_removed: factory.counter(
                "skald_compactor_removed_bytes_total",
                "Bytes of lines removed by retention and delete requests.",
            )?,

            requests_processed: factory.counter_vec(
                "loki_compactor_delete_requests_processed_total",
                "Delete requests that were fully processed, by tenant.",
                &["user"],
            )?,
            requests_pending: factory.gauge(
                "loki_compactor_pending_delete_requests_count",
                "Delete requests that are not processed yet.",
            )?,
            oldest_request_age: factory.float_gauge(
                "loki_compactor_oldest_pending_delete_request_age_seconds",
                "Age of the oldest pending delete request in seconds.",
            )?,
            request_loads: factory.counter_vec(
                "loki_compactor_load_pending_requests_attempts_total",
                "Attempts to load a tenant's delete requests, by status.",
                &["status"],
            )?,
        })
    }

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
