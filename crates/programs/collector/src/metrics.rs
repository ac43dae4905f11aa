//! Prometheus metrics of the collector, with Promtail's metric names.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus::{
    Encoder as _, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry, TextEncoder,
};
use skald_model::Timestamp;
use skald_runtime::Metric;
use skald_scraper::{BatchMetrics, JobMetrics};

/// The registry and all instruments.
#[derive(Clone)]
pub(crate) struct Metrics {
    pub(crate) registry: Registry,
    pub(crate) jobs: JobMetrics,
    pub(crate) clients: ClientMetrics,
    pub(crate) sources: SourceMetrics,
    pub(crate) config: ConfigMetrics,
}

/// Push metrics, labeled by client host.
#[derive(Clone)]
pub(crate) struct ClientMetrics {
    pub(crate) batches: BatchMetrics,
    pub(crate) pushes: PushMetrics,
    /// The most recent error of each client, keyed by host.
    pub(crate) last_errors: Arc<Mutex<BTreeMap<String, LastError>>>,
}

skald_runtime::metrics! {
    #[derive(Clone)]
    pub(crate) struct SourceMetrics {
        /// Active targets.
        pub(crate) targets_active: IntGauge = "promtail_targets_active_total";
        /// Age of the oldest unacknowledged line in a tailed file.
        pub(crate) oldest_unacknowledged: IntGauge = "skald_collector_oldest_unacknowledged_seconds";
        /// Syslog messages received.
        pub(crate) syslog_entries: IntCounter = "promtail_syslog_target_entries_total";
        /// Syslog messages that failed to parse.
        pub(crate) syslog_errors: IntCounter = "promtail_syslog_target_parsing_errors_total";
        /// Empty syslog messages.
        pub(crate) syslog_empty: IntCounter = "promtail_syslog_empty_messages_total";
        /// Entries read from the journal.
        pub(crate) journal_lines: IntCounter = "promtail_journal_target_lines_total";
        /// Journal entries without a message or without labels.
        pub(crate) journal_errors: IntCounter = "promtail_journal_target_parsing_errors_total";
        /// GELF messages received.
        pub(crate) gelf_entries: IntCounter = "promtail_gelf_target_entries_total";
        /// GELF messages that failed to parse.
        pub(crate) gelf_errors: IntCounter = "promtail_gelf_target_parsing_errors_total";
        /// Lines read from Docker.
        pub(crate) docker_entries: IntCounter = "promtail_docker_target_entries_total";
        /// Calls of squeue that failed.
        pub(crate) slurm_failures: IntCounter = "skald_collector_slurm_failures_total";
    }

    #[derive(Clone)]
    pub(crate) struct ConfigMetrics {
        /// Successful configuration reloads.
        pub(crate) reloads: IntCounter = "promtail_config_reload_success_total";
        /// Failed configuration reloads.
        pub(crate) reload_failures: IntCounter = "promtail_config_reload_fail_total";
    }

    #[derive(Clone)]
    pub(crate) struct PushMetrics {
        /// Bytes sent.
        pub(crate) sent_bytes: IntCounterVec = "promtail_sent_bytes_total", labels: ["host"];
        /// Entries sent.
        pub(crate) sent_entries: IntCounterVec = "promtail_sent_entries_total", labels: ["host"];
        /// Batch retries.
        pub(crate) retries: IntCounterVec = "promtail_batch_retries_total", labels: ["host", "tenant"];
        /// Unsent entries, in memory and in the spool.
        pub(crate) backlog_entries: IntGaugeVec = "skald_collector_backlog_entries", labels: ["host"];
        /// Size of the client's spool.
        pub(crate) spool_bytes: IntGaugeVec = "skald_collector_spool_bytes", labels: ["host"];
        /// Duration of push requests.
        pub(crate) request_duration: HistogramVec = "promtail_request_duration_seconds",
            labels: ["status_code", "host"];
    }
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

        let info: IntGaugeVec =
            Metric::new("promtail_build_info", "Build information; the value is always 1.")
                .labels(["version", "revision", "product"])
                .register(&registry)?;
        info.with_label_values(&[skald_build_info::VERSION, skald_build_info::REVISION, "skald-collector"])
            .set(1);
        // Registered for compatibility with Promtail, but never incremented.
        Metric::new("promtail_targets_failed_total", "Failed targets.")
            .labels(["reason"])
            .register::<IntCounterVec>(&registry)?;

        let jobs = JobMetrics::new(&registry)?;
        let pushes = PushMetrics::new(&registry)?;
        Ok(Self {
            clients: ClientMetrics { batches: jobs.batches.clone(), pushes, last_errors: Arc::default() },
            jobs,
            sources: SourceMetrics::new(&registry)?,
            config: ConfigMetrics::new(&registry)?,
            registry,
        })
    }

    /// Encodes all metrics in the Prometheus text exposition format.
    pub(crate) fn encode_text(&self, now: Timestamp) -> String {
        let mut out = vec![];
        if let Err(error) = TextEncoder::new().encode(&self.registry.gather(), &mut out) {
            tracing::warn!(%error, "failed to encode metrics");
        }

        let mut out = String::from_utf8_lossy_owned(out);
        self.jobs.write_unregistered(&mut out, now);
        out
    }
}
