//! Client for one Alertmanager URL: notification queue, retries and DNS discovery.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use parking_lot::Mutex;
use prometheus::{IntCounter, IntGauge};
use skald_http_client::settings::{BasicAuth, CredentialSettings, SettingsError, TlsConfig, parse_url};
use skald_http_client::{Authorization, HttpClient, SrvRecord, lookup_srv, printable_host, strip_userinfo};
use skald_model::{Labels, TenantId};
use skald_rpc::health::{Condition, Fault};
use skald_runtime::{Backoff, Clock, LogThrottle};
use skald_secret::SecretUrl;
use tokio::sync::Notify;
use tokio::time::Instant;
use url::Url;

use super::PostableAlert;
use crate::config::{AlertmanagerClient, AlertmanagerConfig};
use crate::endpoint::{ORG_ID, org_id, post};
use crate::memory::{Account, Budget, Reservation};
use crate::metrics::NotificationMetrics;

const MAX_BATCH_SIZE: usize = 256;
const BACKOFF: Backoff = Backoff { min: Duration::from_millis(500), max: Duration::from_secs(30) };
/// Appended to the path of the configured URL.
const ALERTS_PATH: &str = "/api/v2/alerts";
const DEFAULT_PORT: u16 = 9093;

type Queue = BTreeMap<Labels, QueuedAlert>;

struct QueuedAlert {
    alert: PostableAlert,
    _reservation: Reservation,
}

/// Delivers one tenant's alerts to one Alertmanager URL.
pub(super) struct Alertmanager {
    tenant: TenantId,
    url: Url,
    /// The redacted URL, for logs and metrics.
    name: String,
    http: HttpClient,
    authorization: Option<Authorization>,
    /// DNS refresh interval; `None` if discovery is disabled.
    discovery_interval: Option<Duration>,
    timeout: Duration,
    capacity: usize,
    clock: Arc<dyn Clock>,
    /// The latest undelivered state of each alert, keyed by its labels before relabeling.
    queue: Mutex<Queue>,
    memory: Account,
    wake: Notify,
    sent: IntCounter,
    errors: IntCounter,
    dropped: IntCounter,
    queue_length: IntGauge,
    error_throttle: LogThrottle,
    /// Set while queued alerts cannot be delivered.
    condition: Mutex<Option<Condition>>,
}

impl Alertmanager {
    /// Creates a client for the Alertmanager at `address`, and adds its name to the `names` of the tenant's
    /// other clients.
    ///
    /// # Errors
    /// Fails if the URL, credentials or TLS settings are invalid.
    pub(super) fn new(
        address: &SecretUrl,
        names: &mut HashSet<String>,
        tenant: &TenantId,
        config: &AlertmanagerConfig,
        clock: Arc<dyn Clock>,
        metrics: &NotificationMetrics,
        memory: &Budget,
    ) -> anyhow::Result<Self> {
        let timeout = config.notification_timeout;
        let mut url = parse_url("alertmanager_url", address)?;
        let authorization = authorization(&config.alertmanager_client, &url, timeout)?;
        strip_userinfo(&mut url);
        url.set_path(&format!("{}{ALERTS_PATH}", url.path().trim_end_matches('/')));

        let tls = tls_config(&config.alertmanager_client);
        let headers = HeaderMap::from_iter([
            (CONTENT_TYPE, HeaderValue::from_static("application/json")),
            (ORG_ID, org_id(tenant.as_str())?),
        ]);

        let name = claim_name(&url, names);
        let labels = [name.as_str(), tenant.as_str()];
        Ok(Self {
            http: HttpClient::from_settings(headers, &tls, &SecretUrl::default(), timeout)?,
            authorization,
            discovery_interval: config
                .enable_alertmanager_discovery
                .then_some(config.alertmanager_refresh_interval),
            timeout,
            capacity: config.notification_queue_capacity.max(1),
            clock,
            queue: Mutex::default(),
            memory: memory.account("queued notifications"),
            wake: Notify::new(),
            sent: metrics.sent.with_label_values(&labels),
            errors: metrics.errors.with_label_values(&labels),
            dropped: metrics.dropped.with_label_values(&[tenant.as_str()]),
            queue_length: metrics.queue_length.with_label_values(&[tenant.as_str()]),
            error_throttle: LogThrottle::default(),
            condition: Mutex::default(),
            tenant: tenant.clone(),
            url,
            name,
        })
    }

    /// Drops alerts until the queue holds at most `level` bytes. Their rules send them again after `resend_delay`.
    pub(super) fn evict(&self, level: usize) {
        let mut queue = self.queue.lock();
        while self.memory.bytes() > level && queue.pop_last().is_some() {
            self.dropped.inc();
        }
        self.queue_length.set(queue.len() as i64);
    }

    /// Enqueues an alert, replacing its earlier state. Drops it if the queue exceeds the memory budget; the rule
    /// sends it again after `resend_delay`.
    pub(super) fn enqueue(&self, labels: Labels, alert: PostableAlert) {
        let bytes = alert.memory_bytes(&labels);
        let mut queue = self.queue.lock();
        // Release the memory of the earlier state before reserving it for the new one.
        queue.remove(&labels);

        match self.memory.reserve(bytes) {
            Ok(_reservation) => {
                queue.insert(labels, QueuedAlert { alert, _reservation });
            }
            Err(error) => {
                self.dropped.inc();
                if let Some(repeats) = self.error_throttle.record() {
                    tracing::warn!(tenant = %self.tenant, %error, repeats, "dropping alerts");
                }
            }
        }
    }

    /// Starts sending the enqueued alerts. If there are too many, evicts those that expire first.
    pub(super) fn flush(&self) {
        let mut queue = self.queue.lock();
        let excess = queue.len().saturating_sub(self.capacity);
        if excess > 0 {
            let mut by_expiry: Vec<_> =
                queue.iter().map(|(labels, queued)| (queued.alert.expires_at, labels.clone())).collect();
            by_expiry.sort_by_key(|(expires_at, _)| *expires_at);
            for (_, labels) in &by_expiry[..excess] {
                queue.remove(labels);
            }
            self.dropped.inc_by(excess as u64);
        }

        self.queue_length.set(queue.len() as i64);
        drop(queue);
        self.wake.notify_one();
    }

    /// Sends queued alerts until the future is dropped. Failed alerts are retried until they expire.
    pub(super) async fn run(&self) {
        let mut failures = 0;
        let mut dns_cache = DnsCache::default();
        loop {
            let batch = self.take_batch();
            if batch.is_empty() {
                *self.condition.lock() = None;
                self.wake.notified().await;
                continue;
            }

            let count = batch.len() as u64;
            let alerts: Vec<_> = batch.values().map(|queued| &queued.alert).collect();
            let body = Bytes::from(serde_json::to_vec(&alerts).expect("alerts serialize to JSON"));
            match self.post_to_all(&mut dns_cache, body).await {
                Ok(()) => {
                    failures = 0;
                    *self.condition.lock() = None;
                    self.sent.inc_by(count);
                }
                Err(error) => {
                    failures += 1;
                    self.report_failure(count, &error);
                    self.set_failing(&error);
                    self.requeue(batch);
                    tokio::time::sleep(BACKOFF.delay(failures)).await;
                }
            }
        }
    }

    /// Posts `alerts` once, and waits for the answer.
    pub(super) async fn deliver(&self, alerts: &[PostableAlert]) -> anyhow::Result<()> {
        let result = self.post_to_all(&mut DnsCache::default(), serde_json::to_vec(alerts)?.into()).await;
        match &result {
            Ok(()) => self.sent.inc_by(alerts.len() as u64),
            Err(error) => self.report_failure(alerts.len() as u64, error),
        }
        result
    }

    pub(super) fn condition(&self) -> Option<Condition> {
        self.condition.lock().clone()
    }

    /// The condition names neither the URL nor the response, because the tenant may read it.
    fn set_failing(&self, error: &anyhow::Error) {
        let detail = match error.downcast_ref().and_then(skald_http_client::Error::status) {
            Some(status) => format!("an Alertmanager responds with {status}"),
            None => "an Alertmanager cannot be reached".to_owned(),
        };
        let mut condition = self.condition.lock();
        let since = condition.as_ref().and_then(|earlier| earlier.since).unwrap_or_else(|| self.clock.now());
        *condition = Some(Condition::for_tenant(Fault::ReceiverFailing, self.tenant.as_str(), detail, since));
    }

    fn report_failure(&self, alerts: u64, error: &anyhow::Error) {
        self.errors.inc_by(alerts);
        if let Some(repeats) = self.error_throttle.record() {
            let tenant = &self.tenant;
            let error = error.to_string();
            tracing::warn!(%tenant, url = self.name, error, repeats, "failed to send alerts, retrying");
        }
    }

    /// Drops the expired alerts, and removes up to [`MAX_BATCH_SIZE`] of the others from the queue.
    fn take_batch(&self) -> Queue {
        let now = self.clock.now();
        let mut queue = self.queue.lock();
        let before = queue.len();
        queue.retain(|_, queued| queued.alert.expires_at > now);
        self.dropped.inc_by((before - queue.len()) as u64);

        let next = queue.keys().nth(MAX_BATCH_SIZE).cloned();
        let rest = next.map_or_default(|first| queue.split_off(&first));
        let batch = std::mem::replace(&mut *queue, rest);
        self.queue_length.set(queue.len() as i64);
        batch
    }

    /// Requeues a failed batch without overwriting newer states of its alerts.
    fn requeue(&self, batch: Queue) {
        let mut queue = self.queue.lock();
        for (labels, alert) in batch {
            queue.entry(labels).or_insert(alert);
        }
        self.queue_length.set(queue.len() as i64);
    }

    /// Posts to all discovered hosts concurrently. One success is enough, because they form a cluster.
    async fn post_to_all(&self, dns_cache: &mut DnsCache, body: Bytes) -> anyhow::Result<()> {
        let Some(refresh_interval) = self.discovery_interval else {
            return self.post(self.url.clone(), body).await;
        };

        let urls = dns_cache.resolve(&self.url, refresh_interval).await?;
        let posts = urls.into_iter().map(|url| self.post(url, body.clone()));
        let results = futures::future::join_all(posts).await;
        if results.iter().any(Result::is_ok) {
            return Ok(());
        }
        results.into_iter().collect()
    }

    async fn post(&self, url: Url, body: Bytes) -> anyhow::Result<()> {
        let response =
            tokio::time::timeout(self.timeout, post(&self.http, self.authorization.as_ref(), &url, body))
                .await
                .map_err(|_| anyhow!("request timed out after {:?} (notification_timeout)", self.timeout))?;
        Ok(response?)
    }
}

/// Translates Loki's flat credential settings, in which an empty value means unset.
fn authorization(
    client: &AlertmanagerClient,
    url: &Url,
    timeout: Duration,
) -> Result<Option<Authorization>, SettingsError> {
    let has_basic_auth = !client.basic_auth_username.is_empty();
    let basic_auth = BasicAuth {
        username: client.basic_auth_username.clone(),
        password: client.basic_auth_password.clone(),
        ..BasicAuth::default()
    };

    let has_file = !client.credentials_file.is_empty();
    let has_header_auth = has_file || !client.credentials.is_empty();
    let header_auth = skald_http_client::settings::Authorization {
        kind: if client.kind.is_empty() { "Bearer".to_owned() } else { client.kind.clone() },
        credentials: client.credentials.clone(),
        credentials_file: has_file.then(|| client.credentials_file.clone()),
    };

    let settings = CredentialSettings {
        basic_auth: has_basic_auth.then_some(&basic_auth),
        authorization: has_header_auth.then_some(&header_auth),
        ..CredentialSettings::default()
    };
    settings.authorization(url, timeout)
}

fn tls_config(client: &AlertmanagerClient) -> TlsConfig {
    TlsConfig {
        ca_file: client.tls_ca_path.clone(),
        cert_file: client.tls_cert_path.clone(),
        key_file: client.tls_key_path.clone(),
        server_name: client.tls_server_name.clone(),
        insecure_skip_verify: client.tls_insecure_skip_verify,
        ..TlsConfig::default()
    }
}

/// Returns a name for `url` that is not yet `taken`. URLs that differ only in their credentials print alike, but
/// each needs its own label value in the metrics.
fn claim_name(url: &Url, taken: &mut HashSet<String>) -> String {
    let mut name = SecretUrl::new(url.as_str()).to_string();
    if taken.contains(&name) {
        name = format!("{name} ({})", taken.len() + 1);
    }
    taken.insert(name.clone());
    name
}

#[derive(Default)]
struct DnsCache {
    urls: Vec<Url>,
    resolved_at: Option<Instant>,
}

impl DnsCache {
    /// Returns one URL per discovered host. Falls back to the cached result if the lookup fails or is empty.
    async fn resolve(&mut self, url: &Url, refresh_interval: Duration) -> anyhow::Result<Vec<Url>> {
        if self.resolved_at.is_some_and(|resolved_at| resolved_at.elapsed() < refresh_interval) {
            return Ok(self.urls.clone());
        }

        let host = url.host_str().unwrap_or_default();
        match discover(url, host).await {
            Ok(urls) if !urls.is_empty() => {
                self.urls = urls;
                self.resolved_at = Some(Instant::now());
                Ok(self.urls.clone())
            }
            _ if !self.urls.is_empty() => Ok(self.urls.clone()),
            Ok(_) => Err(anyhow!("no DNS records for {}", printable_host(url))),
            Err(cause) => Err(anyhow!("failed to resolve {}: {cause}", printable_host(url))),
        }
    }
}

/// Resolves `host` to one URL per address. A leading underscore selects an SRV lookup.
async fn discover(url: &Url, host: &str) -> io::Result<Vec<Url>> {
    if host.starts_with('_') {
        return Ok(lookup_srv(host).await?.iter().filter_map(|record| srv_target_url(url, record)).collect());
    }

    let port = url.port_or_known_default().unwrap_or(DEFAULT_PORT);
    let addresses = tokio::net::lookup_host((host.trim_matches(['[', ']']), port)).await?;
    Ok(addresses.filter_map(|address| ip_url(url, address.ip())).collect())
}

fn ip_url(url: &Url, ip: IpAddr) -> Option<Url> {
    let mut url = url.clone();
    url.set_ip_host(ip).ok()?;
    Some(url)
}

/// Returns `url` with the host and port of an SRV record.
fn srv_target_url(url: &Url, record: &SrvRecord) -> Option<Url> {
    let mut url = url.clone();
    url.set_host(Some(record.host.trim_end_matches('.'))).ok()?;
    url.set_port(Some(record.port)).ok()?;
    Some(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_is_bounded_by_memory_and_leaves_some_to_others() {
        let tenant = TenantId::new("t").unwrap();
        let memory = Budget::new(1 << 20);
        let metrics = crate::metrics::Metrics::new(&prometheus::Registry::new()).unwrap().notifications;
        let queued = |alerts: usize| {
            let config = AlertmanagerConfig::default();
            let clock = Arc::new(skald_runtime::SystemClock);
            let address = SecretUrl::new("http://127.0.0.1:1");
            let names = &mut HashSet::new();
            let alertmanager =
                Alertmanager::new(&address, names, &tenant, &config, clock, &metrics, &memory).unwrap();
            for index in 0..alerts {
                let alert = PostableAlert {
                    annotations: [("a".to_owned(), "x".repeat(50_000))].into(),
                    ends_at: String::new(),
                    starts_at: String::new(),
                    generator_url: String::new(),
                    labels: BTreeMap::new(),
                    expires_at: i64::MAX,
                };
                alertmanager.enqueue(Labels::from_pairs([("n", index.to_string().as_str())]), alert);
            }
            alertmanager
        };
        let unreachable = queued(100);
        let other = queued(1);
        assert_eq!((unreachable.queue.lock().len(), other.queue.lock().len()), (5, 1));
        assert_eq!(unreachable.dropped.get(), 95);
        unreachable.evict(other.memory.bytes());
        assert_eq!((unreachable.queue.lock().len(), unreachable.dropped.get()), (1, 99));
    }

    #[test]
    fn srv_target_preserves_url_path() {
        let url = "http://_web._tcp.alertmanager.monitoring.svc/team/api/v2/alerts".parse().unwrap();
        let record = SrvRecord { host: "alertmanager-0.monitoring.svc.".into(), port: 9093 };
        let target = srv_target_url(&url, &record).unwrap();
        assert_eq!(target.as_str(), "http://alertmanager-0.monitoring.svc:9093/team/api/v2/alerts");
    }
}
