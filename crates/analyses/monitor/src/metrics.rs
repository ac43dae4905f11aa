//! The monitor's metrics.

use prometheus::{IntCounter, IntCounterVec, IntGauge};

skald_runtime::metrics! {
    pub(crate) struct Metrics {
        /// Runs that the monitor watches.
        pub(crate) runs: IntGauge = "skald_run_monitor_runs";
        /// How long the monitor is overdue with its oldest work.
        pub(crate) lag: IntGauge = "skald_run_monitor_lag_seconds";
        /// Diagnoses of runs by the monitor.
        pub(crate) examinations: IntCounter = "skald_run_monitor_examinations_total";
        /// Events of runs that were stored.
        pub(crate) events: IntCounterVec = "skald_run_monitor_events_total", labels: ["event"];
        /// Times that the monitor failed to read logs, or to store an event or a checkpoint.
        pub(crate) failures: IntCounter = "skald_run_monitor_failures_total";
    }
}
