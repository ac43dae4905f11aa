//! Ruler metrics. Names follow Loki where an equivalent exists.

use std::time::Duration;

use prometheus::{Gauge, GaugeVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};
use skald_notifications::ChannelMetrics;

use crate::schedule::seconds;

const ALERTMANAGER_LABELS: [&str; 2] = ["alertmanager", "user"];
const REMOTE_LABELS: [&str; 3] = ["remote_name", "tenant", "url"];
const GROUP_LABELS: [&str; 2] = ["rule_group", "user"];

skald_runtime::metrics! {
    /// All ruler metrics. The private fields have one series per rule group.
    #[derive(Clone)]
    pub(crate) struct Metrics {
        /// Number of rules in the group.
        rules: IntGaugeVec = "loki_prometheus_rule_group_rules", labels: GROUP_LABELS;
        /// Evaluation interval of the rule group.
        interval: GaugeVec = "loki_prometheus_rule_group_interval_seconds", labels: GROUP_LABELS;
        /// Total rule group evaluations.
        iterations: IntCounterVec = "loki_prometheus_rule_group_iterations_total", labels: GROUP_LABELS;
        /// Total rule group evaluations skipped because they were too far overdue.
        missed: IntCounterVec = "loki_prometheus_rule_group_iterations_missed_total", labels: GROUP_LABELS;
        /// Total missed rule group evaluations that were backfilled.
        backfilled: IntCounterVec = "skald_ruler_group_iterations_backfilled_total", labels: GROUP_LABELS;
        /// Timestamp of the last rule group evaluation.
        last_evaluation: GaugeVec = "loki_prometheus_rule_group_last_evaluation_timestamp_seconds",
            labels: GROUP_LABELS;
        /// Duration of the last rule group evaluation.
        last_duration: GaugeVec = "loki_prometheus_rule_group_last_duration_seconds", labels: GROUP_LABELS;
        /// How long the rule group has waited for any of its queries to be answered.
        stalled: GaugeVec = "skald_ruler_group_stalled_seconds", labels: GROUP_LABELS;
        /// Number of samples produced by the last rule group evaluation.
        last_samples: IntGaugeVec = "loki_prometheus_rule_group_last_evaluation_samples", labels: GROUP_LABELS;
        /// Total rule evaluations.
        evaluations: IntCounterVec = "loki_prometheus_rule_evaluations_total", labels: GROUP_LABELS;
        /// Total failed rule evaluations.
        failures: IntCounterVec = "loki_prometheus_rule_evaluation_failures_total", labels: GROUP_LABELS;
        /// Whether the last sync loaded all of the tenant's rules.
        pub(crate) last_reload_successful: IntGaugeVec = "loki_ruler_config_last_reload_successful", labels: ["user"];
        /// Total failed attempts to read rules or their state from the store.
        pub(crate) sync_failures: IntCounter = "skald_ruler_sync_failures_total";
        pub(crate) writes: WriteMetrics;
        pub(crate) notifications: NotificationMetrics;
        pub(crate) channels: ChannelMetrics;
    }

    /// Remote write metrics.
    #[derive(Clone)]
    pub(crate) struct WriteMetrics {
        /// Total samples appended to the ruler WAL.
        pub(crate) appended: IntCounterVec = "loki_ruler_wal_samples_appended_total", labels: ["tenant"];
        /// Whether the tenant's ruler WAL is ready for appends.
        pub(crate) ready: IntGaugeVec = "loki_ruler_wal_appender_ready", labels: ["tenant"];
        /// Number of active series written by the tenant's rules.
        pub(crate) series: IntGaugeVec = "loki_ruler_wal_storage_active_series", labels: ["tenant"];
        /// Size of the tenant's ruler WAL in bytes.
        pub(crate) disk_size: IntGaugeVec = "loki_ruler_wal_disk_size", labels: ["tenant"];
        /// Total samples sent by remote write, including rejected ones.
        pub(crate) sent: IntCounterVec = "loki_ruler_wal_prometheus_remote_storage_samples_total",
            labels: REMOTE_LABELS;
        /// Total samples that remote write failed to send with a non-retryable error.
        pub(crate) failed: IntCounterVec = "loki_ruler_wal_prometheus_remote_storage_samples_failed_total",
            labels: REMOTE_LABELS;
        /// Total samples retried by remote write.
        pub(crate) retried: IntCounterVec = "loki_ruler_wal_prometheus_remote_storage_samples_retried_total",
            labels: REMOTE_LABELS;
        /// Total unsent samples dropped because the WAL exceeded its age or size limit.
        pub(crate) dropped: IntCounterVec = "loki_ruler_wal_prometheus_remote_storage_samples_dropped_total",
            labels: REMOTE_LABELS;
    }

    /// Alertmanager metrics.
    #[derive(Clone)]
    pub(crate) struct NotificationMetrics {
        /// Total alerts accepted by Alertmanager.
        pub(crate) sent: IntCounterVec = "loki_prometheus_notifications_sent_total", labels: ALERTMANAGER_LABELS;
        /// Total alerts whose delivery to Alertmanager failed. They are retried.
        pub(crate) errors: IntCounterVec = "loki_prometheus_notifications_errors_total", labels: ALERTMANAGER_LABELS;
        /// Total alerts dropped because the queue was full or they expired.
        pub(crate) dropped: IntCounterVec = "loki_prometheus_notifications_dropped_total", labels: ["user"];
        /// Number of alerts in the notification queue.
        pub(crate) queue_length: IntGaugeVec = "loki_prometheus_notifications_queue_length", labels: ["user"];
    }
}

/// The series of one rule group.
pub(crate) struct GroupMetrics {
    pub(crate) iterations: IntCounter,
    pub(crate) missed: IntCounter,
    pub(crate) backfilled: IntCounter,
    pub(crate) last_evaluation: Gauge,
    pub(crate) last_duration: Gauge,
    pub(crate) stalled: Gauge,
    pub(crate) last_samples: IntGauge,
    pub(crate) evaluations: IntCounter,
    pub(crate) failures: IntCounter,
}

impl Metrics {
    /// Creates the metrics of a group and records its rule count and its interval.
    pub(crate) fn register_group(
        &self,
        group: &str,
        tenant: &str,
        rules: usize,
        interval: Duration,
    ) -> GroupMetrics {
        let labels = [group, tenant];
        self.rules.with_label_values(&labels).set(rules as i64);
        self.interval.with_label_values(&labels).set(seconds(interval));

        GroupMetrics {
            iterations: self.iterations.with_label_values(&labels),
            missed: self.missed.with_label_values(&labels),
            backfilled: self.backfilled.with_label_values(&labels),
            last_evaluation: self.last_evaluation.with_label_values(&labels),
            last_duration: self.last_duration.with_label_values(&labels),
            stalled: self.stalled.with_label_values(&labels),
            last_samples: self.last_samples.with_label_values(&labels),
            evaluations: self.evaluations.with_label_values(&labels),
            failures: self.failures.with_label_values(&labels),
        }
    }

    /// Removes the metrics of a group that this ruler no longer evaluates.
    pub(crate) fn remove_group(&self, group: &str, tenant: &str) {
        let labels = [group, tenant];
        for counters in [&self.iterations, &self.missed, &self.backfilled, &self.evaluations, &self.failures]
        {
            let _ = counters.remove_label_values(&labels);
        }
        for gauges in [&self.interval, &self.last_evaluation, &self.last_duration, &self.stalled] {
            let _ = gauges.remove_label_values(&labels);
        }
        for gauges in [&self.rules, &self.last_samples] {
            let _ = gauges.remove_label_values(&labels);
        }
    }
}
