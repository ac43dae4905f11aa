//! Prometheus metrics of the collector, with Promtail's metric names.

mod files;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::{
    Encoder as _, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry, TextEncoder,
};
use skald_model::Timestamp;
use skald_model::time::nanos;
use skald_runtime::MetricFactory;

pub(crate) use files::{FileCounters, FileMetrics};

/// The registry and all instruments.
#[derive(Clone)]
pub(crate) struct Metrics {
    pub(crate) registry: Registry,
    pub(crate) lines: LineMetrics,
    pub(crate) files: FileMetrics,
    pub(crate) clients: ClientMetrics,
    pub(crate) custom: CustomMetrics,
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
}

/// Counters of lines dropped by pipeline stages.
#[derive(Clone)]
pub(crate) struct LineMetrics {
    dropped: IntCounterVec,
    dropped_by_label: IntCounterVec,
    pub(crate) split: IntCounter,
}

/// Push metrics, labeled by client host.
#[derive(Clone)]
pub(crate) struct ClientMetrics {
    pub(crate) encoded_bytes: IntCounterVec,
    pub(crate) sent_bytes: IntCounterVec,
    pub(crate) sent_entries: IntCounterVec,
    pub(crate) dropped_bytes: IntCounterVec,
    pub(crate) dropped_entries: IntCounterVec,
    pub(crate) mutated_bytes: IntCounterVec,
    pub(crate) mutated_entries: IntCounterVec,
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

/// The default histogram buckets of Prometheus.
pub(crate) const DEFAULT_BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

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

        Ok(Self {
            lines: LineMetrics::new(&factory)?,
            files: FileMetrics::new(factory.gauge("promtail_files_active_total", "Files being tailed.")?),
            clients: ClientMetrics::new(&factory)?,
            custom: CustomMetrics::default(),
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
        self.files.write(&mut out);
        self.custom.write(&mut out, now);
        out
    }
}

impl ClientMetrics {
    fn new(factory: &MetricFactory<'_>) -> prometheus::Result<Self> {
        let by_host = &["host"];
        let by_tenant = &["host", "tenant"];
        let by_reason = &["host", "reason", "tenant"];

        Ok(Self {
            encoded_bytes: factory.counter_vec(
                "promtail_encoded_bytes_total",
                "Bytes encoded and ready to send.",
                by_host,
            )?,
            sent_bytes: factory.counter_vec("promtail_sent_bytes_total", "Bytes sent.", by_host)?,
            sent_entries: factory.counter_vec("promtail_sent_entries_total", "Entries sent.", by_host)?,
            dropped_bytes: factory.counter_vec(
                "promtail_dropped_bytes_total",
                "Bytes dropped.",
                by_reason,
            )?,
            dropped_entries: factory.counter_vec(
                "promtail_dropped_entries_total",
                "Entries dropped.",
                by_reason,
            )?,
            mutated_bytes: factory.counter_vec(
                "promtail_mutated_bytes_total",
                "Bytes removed by line truncation.",
                by_reason,
            )?,
            mutated_entries: factory.counter_vec(
                "promtail_mutated_entries_total",
                "Entries truncated.",
                by_reason,
            )?,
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
                &DEFAULT_BUCKETS,
            )?,
            last_errors: Arc::default(),
        })
    }
}

impl LineMetrics {
    fn new(factory: &MetricFactory<'_>) -> prometheus::Result<Self> {
        Ok(Self {
            dropped: factory.counter_vec(
                "logentry_dropped_lines_total",
                "Lines dropped by pipeline stages.",
                &["reason"],
            )?,
            dropped_by_label: factory.counter_vec(
                "logentry_dropped_lines_by_label_total",
                "Lines dropped by a per-label rate limit.",
                &["label_name", "label_value"],
            )?,
            split: factory.counter(
                "skald_collector_split_entries_total",
                "Entries that were split because of their size.",
            )?,
        })
    }

    /// Counts a line dropped by a stage.
    pub(crate) fn record_dropped(&self, reason: &str) {
        self.dropped.with_label_values(&[reason]).inc();
    }

    /// Counts a line dropped by a per-label rate limit.
    pub(crate) fn record_dropped_by_label(&self, name: &str, value: &str) {
        self.dropped_by_label.with_label_values(&[name, value]).inc();
    }
}

/// Escapes a label value for the Prometheus text exposition format.
pub(crate) fn escape_label_value(value: &str) -> String {
    value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

/// Metrics defined by `metrics` stages. Their labels come from the entries, so label names vary by series.
#[derive(Clone, Default)]
pub(crate) struct CustomMetrics(Arc<Mutex<BTreeMap<String, Arc<CustomMetric>>>>);

/// The type of a custom metric.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum CustomKind {
    Counter,
    Gauge,
    /// Holds the upper bounds of the buckets.
    Histogram(Vec<f64>),
}

/// Cardinality limit per metric. Updates for additional label sets are ignored.
const MAX_SERIES: usize = 10_000;

/// A metric defined by a `metrics` stage.
pub(crate) struct CustomMetric {
    description: String,
    kind: CustomKind,
    /// Time without an update after which a series expires.
    max_idle: Duration,
    series: Mutex<BTreeMap<String, Series>>,
}

#[derive(Clone, Debug, Default)]
struct Series {
    /// The value, or the sum of a histogram.
    value: f64,
    count: u64,
    buckets: Vec<u64>,
    updated_at: Timestamp,
}

impl Series {
    /// Adds a value to a histogram whose buckets have these upper bounds.
    fn observe(&mut self, value: f64, bounds: &[f64]) {
        self.value += value;
        self.count += 1;

        self.buckets.resize(bounds.len(), 0);
        for (bound, count) in bounds.iter().zip(&mut self.buckets) {
            if value <= *bound {
                *count += 1;
            }
        }
    }
}

impl CustomMetrics {
    /// Returns the metric with this name and kind, or registers a new one, replacing any of another kind.
    pub(crate) fn get_or_register(
        &self,
        name: String,
        description: String,
        kind: CustomKind,
        max_idle: Duration,
    ) -> Arc<CustomMetric> {
        let mut metrics = self.0.lock();
        if let Some(existing) = metrics.get(&name).filter(|existing| existing.kind == kind) {
            return existing.clone();
        }

        let metric = Arc::new(CustomMetric { description, kind, max_idle, series: Mutex::default() });
        metrics.insert(name, metric.clone());
        metric
    }

    fn write(&self, out: &mut String, now: Timestamp) {
        for (name, metric) in &*self.0.lock() {
            metric.write(name, out, now);
        }
    }
}

impl CustomMetric {
    /// Updates a series through `apply`. For a histogram, `apply` starts from 0 and its result is observed.
    pub(crate) fn update(&self, labels: &str, now: Timestamp, apply: impl FnOnce(&mut f64)) {
        let mut all_series = self.series.lock();
        if !all_series.contains_key(labels) {
            if all_series.len() >= MAX_SERIES {
                return;
            }
            all_series.insert(labels.to_owned(), Series::default());
        }

        let Some(series) = all_series.get_mut(labels) else { return };
        series.updated_at = now;
        match &self.kind {
            CustomKind::Counter | CustomKind::Gauge => apply(&mut series.value),
            CustomKind::Histogram(bounds) => {
                let mut value = 0.0;
                apply(&mut value);
                series.observe(value, bounds);
            }
        }
    }

    /// Expires idle series and appends the rest to `out`. Writing to a `String` cannot fail.
    fn write(&self, name: &str, out: &mut String, now: Timestamp) {
        let mut all_series = self.series.lock();
        all_series.retain(|_, series| now.saturating_sub(series.updated_at) < nanos(self.max_idle));
        if all_series.is_empty() {
            return;
        }

        let kind = match &self.kind {
            CustomKind::Counter => "counter",
            CustomKind::Gauge => "gauge",
            CustomKind::Histogram(_) => "histogram",
        };
        let _ =
            writeln!(out, "# HELP {name} {}\n# TYPE {name} {kind}", self.description.replace('\n', "\\n"));

        for (labels, series) in &*all_series {
            let CustomKind::Histogram(bounds) = &self.kind else {
                let _ = writeln!(out, "{name}{{{labels}}} {}", series.value);
                continue;
            };

            let comma = if labels.is_empty() { "" } else { "," };
            for (bound, count) in bounds.iter().zip(&series.buckets) {
                let _ = writeln!(out, "{name}_bucket{{{labels}{comma}le=\"{bound}\"}} {count}");
            }
            let _ = writeln!(out, "{name}_bucket{{{labels}{comma}le=\"+Inf\"}} {}", series.count);
            let _ = writeln!(out, "{name}_sum{{{labels}}} {}", series.value);
            let _ = writeln!(out, "{name}_count{{{labels}}} {}", series.count);
        }
    }
}
