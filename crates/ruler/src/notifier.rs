//! Notifier: sends alerts to Alertmanager.
//!
//! Each Alertmanager has its own queue, so a slow one does not delay the others. A queue holds only the
//! latest state of each alert, so after an outage an Alertmanager receives the current state rather than the
//! missed transitions.

mod alertmanager;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use chrono::{DateTime, SecondsFormat};
use parking_lot::Mutex;
use serde::Serialize;
use skald_model::label_text::ascii_name;
use skald_model::{Labels, TenantId, TenantLimits, TimeRange, Timestamp};
use skald_relabel::Relabeling;
use skald_runtime::{CancellationToken, Clock, Tasks};

use crate::config::{AlertmanagerConfig, Config};
use crate::memory::{Budget, pairs_bytes};
use crate::metrics::NotificationMetrics;
use crate::rules::Pairs;
use crate::serde_helpers::labels_to_pairs;
use crate::template::ExternalConfig;
use alertmanager::Alertmanager;

/// A firing or resolved alert to send.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Notification {
    pub(crate) labels: Labels,
    pub(crate) annotations: Pairs,
    pub(crate) starts_at: Timestamp,
    /// When the alert was resolved. For a firing alert, when Alertmanager resolves it unless it is resent.
    pub(crate) ends_at: Timestamp,
    pub(crate) is_resolved: bool,
    /// The rule's query, for the generator URL.
    pub(crate) query: Arc<str>,
    /// The time range of the lines that made the alert fire, if the query reads any.
    pub(crate) trigger_range: Option<TimeRange>,
}

/// An alert in the format of the Alertmanager v2 API.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct PostableAlert {
    annotations: Pairs,
    ends_at: String,
    starts_at: String,
    #[serde(rename = "generatorURL")]
    generator_url: String,
    labels: Pairs,
    /// When the alert is dropped from the queue if it is still undelivered.
    #[serde(skip)]
    expires_at: Timestamp,
}

impl PostableAlert {
    /// Returns the charge for the alert in a queue and in a request body. `key` is its key in the queue.
    fn memory_bytes(&self, key: &Labels) -> usize {
        let text = pairs_bytes(&self.annotations) + pairs_bytes(&self.labels) + self.generator_url.len();
        1536 + key.packed().len() + 2 * text
    }
}

/// Dispatches alerts to each tenant's Alertmanagers.
pub(crate) struct Notifier {
    config: AlertmanagerConfig,
    external: Arc<ExternalConfig>,
    datasource_uid: String,
    clock: Arc<dyn Clock>,
    limits: Arc<dyn TenantLimits>,
    tasks: Tasks,
    metrics: NotificationMetrics,
    memory: Budget,
    tenants: Mutex<HashMap<TenantId, Arc<TenantNotifier>>>,
}

/// One tenant's Alertmanagers and the configuration they were built from.
struct TenantNotifier {
    config: AlertmanagerConfig,
    relabeling: Relabeling,
    alertmanagers: Vec<Arc<Alertmanager>>,
    stop: CancellationToken,
}

/// How long delivery of a resolved alert is attempted, in nanoseconds.
const RESOLVED_TTL: i64 = 15 * 60 * skald_model::time::SECOND;

impl Notifier {
    pub(crate) fn new(
        config: &Config,
        external: Arc<ExternalConfig>,
        clock: Arc<dyn Clock>,
        limits: Arc<dyn TenantLimits>,
        tasks: Tasks,
        metrics: NotificationMetrics,
        memory: Budget,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: config.alertmanager.clone(),
            external,
            datasource_uid: config.datasource_uid.clone(),
            clock,
            limits,
            tasks,
            metrics,
            memory,
            tenants: Mutex::default(),
        })
    }

    /// Enqueues alerts for each of the tenant's Alertmanagers.
    pub(crate) fn send(&self, tenant: &TenantId, notifications: Vec<Notification>) {
        let notifier = self.tenant_notifier(tenant);
        if notifier.alertmanagers.is_empty() {
            return;
        }
        let to_postable = |notification| self.to_postable(&notifier.relabeling, notification);
        // Each alert is charged before the next one is built.
        for (labels, alert) in notifications.into_iter().filter_map(to_postable) {
            for alertmanager in &notifier.alertmanagers {
                alertmanager.enqueue(labels.clone(), alert.clone());
            }
        }
        notifier.alertmanagers.iter().for_each(|alertmanager| alertmanager.flush());
    }

    /// Applies external labels and relabeling. Returns the queue key and the alert, unless it is dropped.
    fn to_postable(
        &self,
        relabeling: &Relabeling,
        notification: Notification,
    ) -> Option<(Labels, PostableAlert)> {
        let mut labels = labels_to_pairs(&notification.labels);
        for (name, value) in &self.external.labels {
            labels.entry(name.clone()).or_insert_with(|| value.clone());
        }
        if !relabeling.apply(&mut labels) || labels.is_empty() {
            return None;
        }
        let expires_at = notification.ends_at + if notification.is_resolved { RESOLVED_TTL } else { 0 };
        // With a Grafana data source or without a base URL, the link is exactly Loki's, which has no time.
        let range = notification
            .trigger_range
            .filter(|_| self.datasource_uid.is_empty() && !self.external.url.is_empty());
        let alert = PostableAlert {
            annotations: notification.annotations,
            ends_at: format_time(notification.ends_at),
            starts_at: format_time(notification.starts_at),
            generator_url: explore_link(&self.external.url, &notification.query, &self.datasource_uid, range),
            labels: labels.into_iter().map(|(name, value)| (ascii_name(&name), value)).collect(),
            expires_at,
        };
        Some((notification.labels, alert))
    }

    /// Returns the tenant's notifier, restarting it if its configuration has changed.
    fn tenant_notifier(&self, tenant: &TenantId) -> Arc<TenantNotifier> {
        let config = self.tenant_config(tenant);
        let mut tenants = self.tenants.lock();
        if let Some(existing) = tenants.get(tenant).filter(|existing| existing.config == config) {
            return existing.clone();
        }
        if let Some(old) = tenants.remove(tenant) {
            old.stop.cancel();
        }
        let notifier = Arc::new(self.start_tenant(tenant, config));
        tenants.insert(tenant.clone(), notifier.clone());
        notifier
    }

    /// Shrinks each queue to at most `level` bytes.
    pub(crate) fn evict(&self, level: usize) {
        let tenants = self.tenants.lock();
        for alertmanager in tenants.values().flat_map(|tenant| &tenant.alertmanagers) {
            alertmanager.evict(level);
        }
    }

    fn start_tenant(&self, tenant: &TenantId, config: AlertmanagerConfig) -> TenantNotifier {
        let relabeling = Relabeling::compile(&config.alert_relabel_configs).unwrap_or_else(|error| {
            tracing::error!(%tenant, %error, "ignoring invalid alert_relabel_configs");
            Relabeling::default()
        });
        let stop = CancellationToken::new();
        let mut alertmanagers = vec![];
        let mut names = HashSet::new();
        for url in config.alertmanager_url.split_list() {
            match Alertmanager::new(
                &url,
                &mut names,
                tenant,
                &config,
                self.clock.clone(),
                &self.metrics,
                &self.memory,
            ) {
                Ok(alertmanager) => alertmanagers.push(Arc::new(alertmanager)),
                Err(error) => {
                    tracing::error!(%tenant, error = error.to_string(), "failed to create Alertmanager client")
                }
            }
        }
        for alertmanager in &alertmanagers {
            let alertmanager = alertmanager.clone();
            let stop = stop.clone();
            self.tasks.spawn(format!("ruler-notify {tenant}"), move |shutdown| async move {
                tokio::select! {
                    biased;
                    () = shutdown.cancelled() => {}
                    () = stop.cancelled() => {}
                    () = alertmanager.run() => {}
                }
            });
        }
        TenantNotifier { config, relabeling, alertmanagers, stop }
    }

    /// Returns the global configuration with the tenant's overrides applied.
    fn tenant_config(&self, tenant: &TenantId) -> AlertmanagerConfig {
        let config = crate::overrides::alertmanager(
            self.config.clone(),
            &self.limits.for_tenant(tenant).ruler_alertmanager_config,
        );
        config.unwrap_or_else(|error| {
            tracing::error!(%tenant, %error, "ignoring invalid ruler_alertmanager_config");
            self.config.clone()
        })
    }
}

/// Returns a URL that opens `query` in Grafana Explore or in Skald's web UI.
pub(crate) fn explore_link(
    base: &str,
    query: &str,
    datasource_uid: &str,
    range: Option<TimeRange>,
) -> String {
    let mut explore_query = serde_json::json!({ "expr": query, "queryType": "range" });
    if !datasource_uid.is_empty() {
        explore_query["datasource"] = serde_json::json!({ "type": "loki", "uid": datasource_uid });
    }
    let mut left = serde_json::json!({ "queries": [explore_query] });
    if let Some(range) = range {
        // Grafana takes Unix milliseconds. The range is rounded outward.
        let [from, to] =
            [range.start / 1_000_000, (range.end - 1) / 1_000_000 + 1].map(|millis| millis.to_string());
        left["range"] = serde_json::json!({ "from": from, "to": to });
    }
    let left = left.to_string();
    let query = url::form_urlencoded::Serializer::new(String::new()).append_pair("left", &left).finish();
    format!("{}/explore?{query}", base.trim_end_matches('/'))
}

/// Formats a timestamp as RFC 3339.
pub(crate) fn format_time(time: Timestamp) -> String {
    DateTime::from_timestamp_nanos(time).to_rfc3339_opts(SecondsFormat::AutoSi, true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explore_link_includes_query_and_datasource() {
        assert_eq!(
            explore_link("https://g/sub/", "a > 0", "", None),
            "https://g/sub/explore?left=%7B%22queries%22%3A%5B%7B%22expr%22%3A%22a+%3E+0%22%2C%22queryType%22%3A%22range%22%7D%5D%7D"
        );
        assert!(explore_link("", "a", "uid", None).contains("%22uid%22%3A%22uid%22"));
        let link = explore_link("", "a", "", Some(TimeRange::new(1_500_000, 2_500_000)));
        assert!(link.contains("%22range%22%3A%7B%22from%22%3A%221%22%2C%22to%22%3A%223%22%7D"), "{link}");
    }
}
