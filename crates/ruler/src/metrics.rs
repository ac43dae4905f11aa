//! Ruler metrics. Names follow Loki where an equivalent exists.

use prometheus::{Gauge, GaugeVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, Result};
use skald_runtime::MetricFactory;

const GROUP_LABELS: [&str; 2] = ["rule_group", "user"];

/// All ruler metrics. The private fields have one series per rule group.
#[derive(Clone)]
pub(crate) struct Metrics {
    rules: IntGaugeVec,
    interval: GaugeVec,
    iterations: IntCounterVec,
    missed: IntCounterVec,
    backfilled: IntCounterVec,
    last_evaluation: GaugeVec,
    last_duration: GaugeVec,
    stalled: GaugeVec,
    last_samples: IntGaugeVec,
    evaluations: IntCounterVec,
    failures: IntCounterVec,
    /// Per tenant: 1 if the last sync loaded all rules, otherwise 0.
    pub(crate) last_reload_successful: IntGaugeVec,
    pub(crate) sync_failures: IntCounter,
    pub(crate) writes: WriteMetrics,
    pub(crate) notifications: NotificationMetrics,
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

/// Remote write metrics.
#[derive(Clone)]
pub(crate) struct WriteMetrics {
    pub(crate) appended: IntCounterVec,
    pub(crate) ready: IntGaugeVec,
    pub(crate) series: IntGaugeVec,
    pub(crate) disk_size: IntGaugeVec,
    pub(crate) sent: IntCounterVec,
    pub(crate) failed: IntCounterVec,
    pub(crate) retried: IntCounterVec,
    pub(crate) dropped: IntCounterVec,
}

#[derive(Clone)]
pub(crate) struct NotificationMetrics {
    pub(crate) sent: IntCounterVec,
    pub(crate) errors: IntCounterVec,
    pub(crate) dropped: IntCounterVec,
    pub(crate) queue_length: IntGaugeVec,
}

impl Metrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self> {
        let factory = MetricFactory(registry);
        let group_gauge =
            |name: &str, help: &str| factory.register(GaugeVec::new(Opts::new(name, help), &GROUP_LABELS)?);
        let group_counter = |name, help| factory.counter_vec(name, help, &GROUP_LABELS);
        let remote_counter = |name, help| factory.counter_vec(name, help, &["remote_name", "tenant", "url"]);
        let tenant_gauge = |name, help| factory.gauge_vec(name, help, &["tenant"]);
        const ALERTMANAGER_LABELS: [&str; 2] = ["alertmanager", "user"];
        Ok(Self {
            rules: factory.gauge_vec(
                "loki_prometheus_rule_group_rules",
                "Number of rules in the group.",
                &GROUP_LABELS,
            )?,
            interval: group_gauge(
                "loki_prometheus_rule_group_interval_seconds",
                "Evaluation interval of the rule group.",
            )?,
            iterations: group_counter(
                "loki_prometheus_rule_group_iterations_total",
                "Total rule group evaluations.",
            )?,
            missed: group_counter(
                "loki_prometheus_rule_group_iterations_missed_total",
                "Total rule group evaluations skipped because they were too far overdue.",
            )?,
            backfilled: group_counter(
                "skald_ruler_group_iterations_backfilled_total",
                "Total missed rule group evaluations that were backfilled.",
            )?,
            last_evaluation: group_gauge(
                "loki_prometheus_rule_group_last_evaluation_timestamp_seconds",
                "Timestamp of the last rule group evaluation.",
            )?,
            last_duration: group_gauge(
                "loki_prometheus_rule_group_last_duration_seconds",
                "Duration of the last rule group evaluation.",
            )?,
            stalled: group_gauge(
                "skald_ruler_group_stalled_seconds",
                "How long the rule group has waited for any of its queries to be answered.",
            )?,
            last_samples: factory.gauge_vec(
                "loki_prometheus_rule_group_last_evaluation_samples",
                "Number of samples produced by the last rule group evaluation.",
                &GROUP_LABELS,
            )?,
            evaluations: group_counter("loki_prometheus_rule_evaluations_total", "Total rule evaluations.")?,
            failures: group_counter(
                "loki_prometheus_rule_evaluation_failures_total",
                "Total failed rule evaluations.",
            )?,
            last_reload_successful: factory.gauge_vec(
                "loki_ruler_config_last_reload_successful",
                "Whether the last sync loaded all of the tenant's rules.",
                &["user"],
            )?,
            sync_failures: factory.counter(
                "skald_ruler_sync_failures_total",
                "Total failed attempts to read rules or their state from the store.",
            )?,
            writes: WriteMetrics {
                appended: factory.counter_vec(
                    "loki_ruler_wal_samples_appended_total",
                    "Total samples appended to the ruler WAL.",
                    &["tenant"],
                )?,
                ready: tenant_gauge(
                    "loki_ruler_wal_appender_ready",
                    "Whether the tenant's ruler WAL is ready for appends.",
                )?,
                series: tenant_gauge(
                    "loki_ruler_wal_storage_active_series",
                    "Number of active series written by the tenant's rules.",
                )?,
                disk_size: tenant_gauge(
                    "loki_ruler_wal_disk_size",
                    "Size of the tenant's ruler WAL in bytes.",
                )?,
                sent: remote_counter(
                    "loki_ruler_wal_prometheus_remote_storage_samples_total",
                    "Total samples sent by remote write, including rejected ones.",
                )?,
                failed: remote_counter(
                    "loki_ruler_wal_prometheus_remote_storage_samples_failed_total",
                    "Total samples that remote write failed to send with a non-retryable error.",
                )?,
                retried: remote_counter(
                    "loki_ruler_wal_prometheus_remote_storage_samples_retried_total",
                    "Total samples retried by remote write.",
                )?,
                dropped: remote_counter(
                    "loki_ruler_wal_prometheus_remote_storage_samples_dropped_total",
                    "Total unsent samples dropped because the WAL exceeded its age or size limit.",
                )?,
            },
            notifications: NotificationMetrics {
                sent: factory.counter_vec(
                    "loki_prometheus_notifications_sent_total",
                    "Total alerts accepted by Alertmanager.",
                    &ALERTMANAGER_LABELS,
                )?,
                errors: factory.counter_vec(
                    "loki_prometheus_notifications_errors_total",
                    "Total alerts whose delivery to Alertmanager failed. They are retried.",
                    &ALERTMANAGER_LABELS,
                )?,
                dropped: factory.counter_vec(
                    "loki_prometheus_notifications_dropped_total",
                    "Total alerts dropped because the queue was full or they expired.",
                    &["user"],
                )?,
                queue_length: factory.gauge_vec(
                    "loki_prometheus_notifications_queue_length",
                    "Number of alerts in the notification queue.",
                    &["user"],
                )?,
            },
        })
    }

    /// Creates the metrics of a group and records its rule count and its interval in `seconds`.
    pub(crate) fn register_group(
        &self,
        group: &str,
        tenant: &str,
        rules: usize,
        seconds: f64,
    ) -> GroupMetrics {
        let labels = [group, tenant];
        self.rules.with_label_values(&labels).set(rules as i64);
        self.interval.with_label_values(&labels).set(seconds);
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
