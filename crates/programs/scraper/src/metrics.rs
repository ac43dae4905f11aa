//! Prometheus metrics that jobs update, with Promtail's metric names.

mod files;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::{IntCounter, IntCounterVec, IntGauge, Registry};
use skald_model::Timestamp;
use skald_model::time::nanos;
use skald_runtime::Metric;

pub(crate) use files::{FileCounters, FileMetrics};

/// The instruments that all jobs share. Clones share their values.
#[derive(Clone)]
pub struct JobMetrics {
    /// What was encoded, dropped and truncated for each client.
    pub batches: BatchMetrics,
    pub(crate) lines: LineMetrics,
    pub(crate) files: FileMetrics,
    pub(crate) custom: CustomMetrics,
}

skald_runtime::metrics! {
    /// Counters by client `host`. All but `encoded_bytes` also have the labels `reason` and `tenant`.
    #[derive(Clone)]
    pub struct BatchMetrics {
        /// Bytes encoded and ready to send.
        pub encoded_bytes: IntCounterVec = "promtail_encoded_bytes_total", labels: ["host"];
        /// Bytes dropped.
        pub dropped_bytes: IntCounterVec = "promtail_dropped_bytes_total", labels: ["host", "reason", "tenant"];
        /// Entries dropped.
        pub dropped_entries: IntCounterVec = "promtail_dropped_entries_total", labels: ["host", "reason", "tenant"];
        /// Bytes removed by line truncation.
        pub mutated_bytes: IntCounterVec = "promtail_mutated_bytes_total", labels: ["host", "reason", "tenant"];
        /// Entries truncated.
        pub mutated_entries: IntCounterVec = "promtail_mutated_entries_total", labels: ["host", "reason", "tenant"];
    }

    /// Counters of lines dropped by pipeline stages.
    #[derive(Clone)]
    pub(crate) struct LineMetrics {
        /// Lines dropped by pipeline stages.
        dropped: IntCounterVec = "logentry_dropped_lines_total", labels: ["reason"];
        /// Lines dropped by a per-label rate limit.
        dropped_by_label: IntCounterVec = "logentry_dropped_lines_by_label_total",
            labels: ["label_name", "label_value"];
        /// Entries that were split because of their size.
        pub(crate) split: IntCounter = "skald_collector_split_entries_total";
    }
}

impl JobMetrics {
    /// Creates the metrics, and adds those with fixed label names to `registry`.
    ///
    /// # Errors
    /// Fails if `registry` has them already.
    pub fn new(registry: &Registry) -> prometheus::Result<Self> {
        Ok(Self {
            batches: BatchMetrics::new(registry)?,
            lines: LineMetrics::new(registry)?,
            files: FileMetrics::new(
                Metric::new("promtail_files_active_total", "Files being tailed.").register(registry)?,
            ),
            custom: CustomMetrics::default(),
        })
    }

    /// Returns the gauge of the files that are being tailed.
    pub fn active_files(&self) -> &IntGauge {
        &self.files.active
    }

    /// Appends the metrics that no registry holds, in the text exposition format: those of each file, and
    /// those of `metrics` stages.
    pub fn write_unregistered(&self, out: &mut String, now: Timestamp) {
        self.files.write(out);
        self.custom.write(out, now);
    }
}

impl LineMetrics {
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
