//! Ruler metrics. Names follow Loki where an equivalent exists.

use std::time::Duration;

use prometheus::{Gauge, GaugeVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, Result};
use skald_runtime::MetricFactory;

use crate::schedule::seconds;

const ALERTMANAGER_LABELS: [&str; 2] = ["alertmanager", "user"];
const CHANNEL_LABELS: [&str; 2] = ["channel", "user"];
const REMOTE_LABELS: [&str; 3] = ["remote_name", "tenant", "url"];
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
    pub(crate) channels: ChannelMetrics,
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

/// Alertmanager metrics.
#[derive(Clone)]
pub(crate) struct NotificationMetrics {
    pub(crate) sent: IntCounterVec,
    pub(crate) errors: IntCounterVec,
    pub(crate) dropped: IntCounterVec,
    pub(crate) queue_length: IntGaugeVec,
}

/// Metrics of channels.
#[derive(Clone)]
pub(crate) struct ChannelMetrics {
    pub(crate) messages: IntCounterVec,
    pub(crate) failures: IntCounterVec,
    pub(crate) dropped: IntCounterVec,
    pub(crate) pending: IntGaugeVec,
}

impl Metrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self> {
        let factory = MetricFactory(registry);
        Ok(Self {
            rules: factory.gauge_vec(
                "loki_prometheus_rule_group_rules",
                "Number of rules in the group.",
                &GROUP_LABELS,
            )?,
            interval: group_gauge(
                factory,
                "loki_prometheus_rule_group_interval_seconds",
                "Evaluation interval of the rule group.",
            )?,
            iterations: factory.counter_vec(
                "loki_prometheus_rule_group_iterations_total",
                "Total rule group evaluations.",
                &GROUP_LABELS,
            )?,
            missed: factory.counter_vec(
                "loki_prometheus_rule_group_iterations_missed_total",
                "Total rule group evaluations skipped because they were too far overdue.",
                &GROUP_LABELS,
            )?,
            backfilled: factory.counter_vec(
                "skald_ruler_group_iterations_backfilled_total",
                "Total missed rule group evaluations that were backfilled.",
                &GROUP_LABELS,
            )?,
            last_evaluation: group_gauge(
                factory,
                "loki_prometheus_rule_group_last_evaluation_timestamp_seconds",
                "Timestamp of the last rule group evaluation.",
            )?,
            last_duration: group_gauge(
                factory,
                "loki_prometheus_rule_group_last_duration_seconds",
                "Duration of the last rule group evaluation.",
            )?,
            stalled: group_gauge(
                factory,
                "skald_ruler_group_stalled_seconds",
                "How long the rule group has waited for any of its queries to be answered.",
            )?,
            last_samples: factory.gauge_vec(
                "loki_prometheus_rule_group_last_evaluation_samples",
                "Number of samples produced by the last rule group evaluation.",
                &GROUP_LABELS,
            )?,
            evaluations: factory.counter_vec(
                "loki_prometheus_rule_evaluations_total",
                "Total rule evaluations.",
                &GROUP_LABELS,
            )?,
            failures: factory.counter_vec(
                "loki_prometheus_rule_evaluation_failures_total",
                "Total failed rule evaluations.",
                &GROUP_LABELS,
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
            writes: WriteMetrics::new(factory)?,
            notifications: NotificationMetrics::new(factory)?,
            channels: ChannelMetrics::new(factory)?,
        })
    }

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

impl WriteMetrics {
    fn new(factory: MetricFactory<'_>) -> Result<Self> {
        Ok(Self {
            appended: factory.counter_vec(
                "loki_ruler_wal_samples_appended_total",
                "Total samples appended to the ruler WAL.",
                &["tenant"],
            )?,
            ready: factory.gauge_vec(
                "loki_ruler_wal_appender_ready",
                "Whether the tenant's ruler WAL is ready for appends.",
                &["tenant"],
            )?,
            series: factory.gauge_vec(
                "loki_ruler_wal_storage_active_series",
                "Number of active series written by the tenant's rules.",
                &["tenant"],
            )?,
            disk_size: factory.gauge_vec(
                "loki_ruler_wal_disk_size",
                "Size of the tenant's ruler WAL in bytes.",
                &["tenant"],
            )?,
            sent: factory.counter_vec(
                "loki_ruler_wal_prometheus_remote_storage_samples_total",
                "Total samples sent by remote write, including rejected ones.",
                &REMOTE_LABELS,
            )?,
            failed: factory.counter_vec(
                "loki_ruler_wal_prometheus_remote_storage_samples_failed_total",
                "Total samples that remote write failed to send with a non-retryable error.",
                &REMOTE_LABELS,
            )?,
            retried: factory.counter_vec(
                "loki_ruler_wal_prometheus_remote_storage_samples_retried_total",
                "Total samples retried by remote write.",
                &REMOTE_LABELS,
            )?,
            dropped: factory.counter_vec(
                "loki_ruler_wal_prometheus_remote_storage_samples_dropped_total",
                "Total unsent samples dropped because the WAL exceeded its age or size limit.",
                &REMOTE_LABELS,
            )?,
        })
    }
}

impl NotificationMetrics {
    fn new(factory: MetricFactory<'_>) -> Result<Self> {
        Ok(Self {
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
        })
    }
}

impl ChannelMetrics {
    fn new(factory: MetricFactory<'_>) -> Result<Self> {
        Ok(Self {
            messages: factory.counter_vec(
                "skald_ruler_channel_messages_total",
                "Total messages that a channel accepted.",
                &CHANNEL_LABELS,
            )?,
            failures: factory.counter_vec(
                "skald_ruler_channel_failures_total",
                "Total failed attempts to send a message to a channel.",
                &CHANNEL_LABELS,
            )?,
            dropped: factory.counter_vec(
                "skald_ruler_channel_dropped_notifications_total",
                "Total notifications that a channel refused, or that could not be delivered for a day.",
                &CHANNEL_LABELS,
            )?,
            pending: factory.gauge_vec(
                "skald_ruler_channel_pending_notifications",
                "Number of notifications that wait for a channel.",
                &CHANNEL_LABELS,
            )?,
        })
    }
}

/// Registers a floating-point gauge with one series per rule group.
fn group_gauge(factory: MetricFactory<'_>, name: &str, help: &str) -> Result<GaugeVec> {
    factory.register(GaugeVec::new(Opts::new(name, help), &GROUP_LABELS)?)
}
