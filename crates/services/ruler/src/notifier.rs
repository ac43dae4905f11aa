//! Notifier: sends alerts to Alertmanager.
//!
//! Each Alertmanager has its own queue, so a slow one does not delay the others. A queue holds only the
//! latest state of each alert, so after an outage an Alertmanager receives the current state rather than the
//! missed transitions.

mod alertmanager;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, SecondsFormat};
use parking_lot::Mutex;
use serde::Serialize;
use skald_model::label_text::ascii_name;
use skald_model::time::TimestampExt as _;
use skald_model::{Labels, TenantId, TenantLimits, TimeRange, Timestamp};
use skald_notifications::mask_credentials;
use skald_notifications::size::pairs_bytes;
use skald_relabel::Relabeling;
use skald_rpc::health::Condition;
use skald_runtime::{CancellationToken, Clock, Tasks};

use crate::config::{AlertmanagerConfig, Config};
use crate::memory::Budget;
use crate::metrics::NotificationMetrics;
use crate::rules::Pairs;
use crate::schedule::MILLISECOND;
use crate::serde_helpers::labels_to_pairs;
use crate::template::ExternalConfig;
use alertmanager::Alertmanager;

/// How long delivery of a resolved alert is attempted.
const RESOLVED_TTL: Duration = Duration::from_mins(15);

/// The fixed size of an alert in a queue and in a request body.
const QUEUED_ALERT_OVERHEAD_BYTES: usize = 1536;

/// A firing or resolved alert to send.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct AlertUpdate {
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
    /// The generator URL, if the rule names a page of the web UI.
    pub(crate) link: Option<String>,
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
    /// Returns the memory for two copies of the alert: one in a queue under `key`, and one in a request body.
    fn memory_bytes(&self, key: &Labels) -> usize {
        let text = pairs_bytes(&self.annotations) + pairs_bytes(&self.labels) + self.generator_url.len();
        QUEUED_ALERT_OVERHEAD_BYTES + key.packed().len() + 2 * text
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

    /// Returns `true` if the tenant has an Alertmanager.
    pub(crate) fn has_alertmanager(&self, tenant: &TenantId) -> bool {
        self.tenant_config(tenant).alertmanager_url.split_list().into_iter().next().is_some()
    }

    /// Enqueues alerts for each of the tenant's Alertmanagers.
    pub(crate) fn send(&self, tenant: &TenantId, updates: Vec<AlertUpdate>) {
        let notifier = self.tenant_notifier(tenant);
        if notifier.alertmanagers.is_empty() {
            return;
        }

        // Build and enqueue one alert at a time, so that at most one is not yet covered by the memory budget.
        for update in updates {
            let labels = update.labels.clone();
            let Some(alert) = self.to_postable(&notifier.relabeling, update) else { continue };
            for alertmanager in &notifier.alertmanagers {
                alertmanager.enqueue(labels.clone(), alert.clone());
            }
        }

        for alertmanager in &notifier.alertmanagers {
            alertmanager.flush();
        }
    }

    /// Posts alerts that no rule will repeat, past the queues.
    ///
    /// # Errors
    /// Fails unless one of the tenant's Alertmanagers has accepted them. One is enough, because they form a cluster.
    pub(crate) async fn deliver(&self, tenant: &TenantId, updates: Vec<AlertUpdate>) -> anyhow::Result<()> {
        let notifier = self.tenant_notifier(tenant);
        let alerts: Vec<_> =
            updates.into_iter().filter_map(|update| self.to_postable(&notifier.relabeling, update)).collect();

        let posts = notifier.alertmanagers.iter().map(|alertmanager| alertmanager.deliver(&alerts));
        let results = futures::future::join_all(posts).await;
        results.into_iter().reduce(Result::or).unwrap_or_else(|| Err(anyhow::anyhow!("none is configured")))
    }

    /// Applies external labels and relabeling, and masks credentials. Returns `None` if that drops the alert.
    fn to_postable(&self, relabeling: &Relabeling, update: AlertUpdate) -> Option<PostableAlert> {
        let mut labels = labels_to_pairs(&update.labels);
        for (name, value) in &self.external.labels {
            labels.entry(name.clone()).or_insert_with(|| value.clone());
        }
        if !relabeling.apply(&mut labels) || labels.is_empty() {
            return None;
        }

        let mut annotations = update.annotations;
        for (name, text) in labels.iter_mut().chain(&mut annotations) {
            *text = mask_credentials(name, text);
        }

        let ends_at = update.ends_at;
        let expires_at = if update.is_resolved { ends_at.plus(RESOLVED_TTL) } else { ends_at };

        // With a Grafana data source or without a base URL, the link is exactly Loki's, which has no time.
        let links_to_web_ui = self.datasource_uid.is_empty() && !self.external.url.is_empty();
        let range = if links_to_web_ui { update.trigger_range } else { None };
        let to_query = || explore_link(&self.external.url, &update.query, &self.datasource_uid, range);

        Some(PostableAlert {
            generator_url: update.link.unwrap_or_else(to_query),
            annotations,
            ends_at: format_time(ends_at),
            starts_at: format_time(update.starts_at),
            labels: labels.into_iter().map(|(name, value)| (ascii_name(&name), value)).collect(),
            expires_at,
        })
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

    /// Returns a condition for each Alertmanager that does not accept its queued alerts.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let tenants = self.tenants.lock();
        let alertmanagers = tenants.values().flat_map(|tenant| &tenant.alertmanagers);
        alertmanagers.filter_map(|alertmanager| alertmanager.condition()).collect()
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
        let alertmanagers = self.create_clients(tenant, &config);

        let stop = CancellationToken::new();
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

    /// Creates a client for each Alertmanager URL. Skips and logs those whose settings are invalid.
    fn create_clients(&self, tenant: &TenantId, config: &AlertmanagerConfig) -> Vec<Arc<Alertmanager>> {
        let Self { clock, metrics, memory, .. } = self;
        let mut clients = vec![];
        let mut names = HashSet::new();
        for url in config.alertmanager_url.split_list() {
            match Alertmanager::new(&url, &mut names, tenant, config, clock.clone(), metrics, memory) {
                Ok(client) => clients.push(Arc::new(client)),
                Err(error) => {
                    let error = error.to_string();
                    tracing::error!(%tenant, error, "failed to create Alertmanager client");
                }
            }
        }
        clients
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
fn explore_link(base: &str, query: &str, datasource_uid: &str, range: Option<TimeRange>) -> String {
    let mut explore_query = serde_json::json!({ "expr": query, "queryType": "range" });
    if !datasource_uid.is_empty() {
        explore_query["datasource"] = serde_json::json!({ "type": "loki", "uid": datasource_uid });
    }

    // Explore takes the state of its left pane as JSON in the parameter `left`.
    let mut left = serde_json::json!({ "queries": [explore_query] });
    if let Some(range) = range {
        // Grafana takes Unix milliseconds. The range is rounded outward.
        let from = range.start / MILLISECOND;
        let to = (range.end - 1) / MILLISECOND + 1;
        left["range"] = serde_json::json!({ "from": from.to_string(), "to": to.to_string() });
    }

    let left = left.to_string();
    let query = url::form_urlencoded::Serializer::new(String::new()).append_pair("left", &left).finish();
    format!("{}/explore?{query}", base.trim_end_matches('/'))
}

/// Formats a timestamp as RFC 3339.
pub(crate) fn format_time(time: Timestamp) -> String {
    let use_z_suffix = true;
    DateTime::from_timestamp_nanos(time).to_rfc3339_opts(SecondsFormat::AutoSi, use_z_suffix)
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
