//! The monitor's metrics.

use prometheus::{IntCounter, IntCounterVec, IntGauge, Registry};
use skald_runtime::MetricFactory;

pub(crate) struct Metrics {
    pub(crate) runs: IntGauge,
    pub(crate) lag: IntGauge,
    pub(crate) examinations: IntCounter,
    pub(crate) events: IntCounterVec,
    pub(crate) failures: IntCounter,
}

impl Metrics {
    pub(crate) fn new(registry: &Registry) -> prometheus::Result<Self> {
        let factory = MetricFactory(registry);
        Ok(Self {
            runs: factory.gauge("skald_run_monitor_runs", "Runs that the monitor watches.")?,
            lag: factory.gauge(
                "skald_run_monitor_lag_seconds",
                "How long the monitor is overdue with its oldest work.",
            )?,
            examinations: factory
                .counter("skald_run_monitor_examinations_total", "Diagnoses of runs by the monitor.")?,
            events: factory.counter_vec(
                "skald_run_monitor_events_total",
                "Events of runs that were stored.",
                &["event"],
            )?,
            failures: factory.counter(
                "skald_run_monitor_failures_total",
                "Times that the monitor failed to read logs, or to store an event or a checkpoint.",
            )?,
        })
    }
}
