//! Prometheus metrics of the collector, with Promtail's metric names.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus::{
    DEFAULT_BUCKETS, Encoder as _, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry,
    TextEncoder,
};
use skald_model::Timestamp;
use skald_runtime::MetricFactory;
use skald_scraper::{BatchMetrics, JobMetrics};

/// The registry and all instruments.
#[derive(Clone)]
pub(crate) struct Metrics {
    pub(crate) registry: Registry,
    pub(crate) jobs: JobMetrics,
    pub(crate) clients: ClientMetrics,
    pub(crate) targets_active: IntGauge,
    /// Age in seconds of the oldest unacknowledged line.
    pub(crate) oldest_unacknowledged: IntGauge,
    pub(crate) reloads: IntCounter,
    pub(crate) reload_failures: IntCounter,
    pub(crate) syslog_entries: IntCounter,
    pub(crate) syslog_errors: IntCounter,
    pub(crate) syslog_empty: IntCounter,
    pub(crate) journal_lines: IntCounter,
    pub(crate) journal_errors: IntCounter,
    pub(crate) gelf_entries: IntCounter,
    pub(crate) gelf_errors: IntCounter,
    pub(crate) docker_entries: IntCounter,
    pub(crate) slurm_failures: IntCounter,
}

/// Push metrics, labeled by client host.
#[derive(Clone)]
pub(crate) struct ClientMetrics {
    pub(crate) batches: BatchMetrics,
    pub(crate) sent_bytes: IntCounterVec,
    pub(crate) sent_entries: IntCounterVec,
    pub(crate) retries: IntCounterVec,
    pub(crate) backlog_entries: IntGaugeVec,
    pub(crate) spool_bytes: IntGaugeVec,
    pub(crate) request_duration: HistogramVec,
    /// The most recent error of each client, keyed by host.
    pub(crate) last_errors: Arc<Mutex<BTreeMap<String, LastError>>>,
}

/// A client's most recent push error.
#[derive(Clone, Debug)]
pub(crate) struct LastError {
    pub(crate) time: Timestamp,
    pub(crate) message: String,
}

/// Values of the `reason` label for dropped and truncated entries. Their series start at 0, because
/// `increase` does not count the first sample of a series, and so an alert would miss the first drop.
pub(crate) const DROP_REASONS: [&str; 6] =
    ["ingester_error", "rate_limited", "stream_limited", "line_too_long", "spool_full", "spool_corrupt"];

impl Metrics {
    /// Creates and registers all metrics.
    pub(crate) fn new() -> prometheus::Result<Self> {
        let registry = Registry::new();
        skald_runtime::metrics::register_process(&registry)?;
        let factory = MetricFactory(&registry);

        let info = factory.gauge_vec(
            "promtail_build_info",
            "Build information; the value is always 1.",
            &["version", "revision", "product"],
        )?;
        info.with_label_values(&[skald_build_info::VERSION, skald_build_info::REVISION, "skald-collector"])
            .set(1);
        // Registered for compatibility with Promtail, but never incremented.
        factory.counter_vec("promtail_targets_failed_total", "Failed targets.", &["reason"])?;

        let jobs = JobMetrics::new(&registry)?;
        Ok(Self {
            clients: ClientMetrics::new(&factory, jobs.batches.clone())?,
            jobs,
            oldest_unacknowledged: factory.gauge(
                "skald_collector_oldest_unacknowledged_seconds",
                "Age of the oldest unacknowledged line in a tailed file.",
            )?,
            targets_active: factory.gauge("promtail_targets_active_total", "Active targets.")?,
            reloads: factory
                .counter("promtail_config_reload_success_total", "Successful configuration reloads.")?,
            reload_failures: factory
                .counter("promtail_config_reload_fail_total", "Failed configuration reloads.")?,
            syslog_entries: factory
                .counter("promtail_syslog_target_entries_total", "Syslog messages received.")?,
            syslog_errors: factory.counter(
                "promtail_syslog_target_parsing_errors_total",
                "Syslog messages that failed to parse.",
            )?,
            syslog_empty: factory
                .counter("promtail_syslog_empty_messages_total", "Empty syslog messages.")?,
            journal_lines: factory
                .counter("promtail_journal_target_lines_total", "Entries read from the journal.")?,
            journal_errors: factory.counter(
                "promtail_journal_target_parsing_errors_total",
                "Journal entries without a message or without labels.",
            )?,
            docker_entries: factory
                .counter("promtail_docker_target_entries_total", "Lines read from Docker.")?,
            slurm_failures: factory
                .counter("skald_collector_slurm_failures_total", "Calls of squeue that failed.")?,
            gelf_entries: factory.counter("promtail_gelf_target_entries_total", "GELF messages received.")?,
            gelf_errors: factory.counter(
                "promtail_gelf_target_parsing_errors_total",
                "GELF messages that failed to parse.",
            )?,
            registry,
        })
    }

    /// Encodes all metrics in the Prometheus text exposition format.
    pub(crate) fn encode_text(&self, now: Timestamp) -> String {
        let mut out = vec![];
        if let Err(error) = TextEncoder::new().encode(&self.registry.gather(), &mut out) {
            tracing::warn!(%error, "failed to encode metrics");
        }

        let mut out = String::from_utf8_lossy(&out).into_owned();
        self.jobs.write_unregistered(&mut out, now);
        out
    }
}

impl ClientMetrics {
    fn new(factory: &MetricFactory<'_>, batches: BatchMetrics) -> prometheus::Result<Self> {
        let by_host = &["host"];
        let by_tenant = &["host", "tenant"];

        Ok(Self {
            batches,
            sent_bytes: factory.counter_vec("promtail_sent_bytes_total", "Bytes sent.", by_host)?,
            sent_entries: factory.counter_vec("promtail_sent_entries_total", "Entries sent.", by_host)?,
            retries: factory.counter_vec("promtail_batch_retries_total", "Batch retries.", by_tenant)?,
            backlog_entries: factory.gauge_vec(
                "skald_collector_backlog_entries",
                "Unsent entries, in memory and in the spool.",
                by_host,
            )?,
            spool_bytes: factory.gauge_vec(
                "skald_collector_spool_bytes",
                "Size of the client's spool.",
                by_host,
            )?,
            request_duration: factory.histogram_vec(
                "promtail_request_duration_seconds",
                "Duration of push requests.",
                &["status_code", "host"],
                DEFAULT_BUCKETS,
            )?,
            last_errors: Arc::default(),
        })
    }
}
