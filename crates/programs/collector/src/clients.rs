//! Push clients: the destinations of a [`Sender`], with Promtail's settings, log messages and metrics.

mod dry_run;
mod spool_dirs;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use futures::future::BoxFuture;
use http::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use parking_lot::Mutex;
use skald_formats::loki::DEDUPLICATE_HEADER;
use skald_http_client::settings::parse_headers;
use skald_http_client::{Authorization, RetryPolicy, printable_host, strip_userinfo};
use skald_runtime::{Backoff, Clock as _, LogThrottle, SystemClock};
use skald_scraper::{BatchMetrics, ClientLabels};
use skald_sender::{
    Destination, DropReason, Dropped, Event, Push, PushClient, PushResponse, SendSettings, Sender, Worker,
};
use tokio::time::Instant;

use crate::config::ClientConfig;
use crate::metrics::{ClientMetrics, DROP_REASONS, LastError, Metrics};

/// Minimum interval between a client's log messages about retries. Thousands of streams may be retrying.
const RETRY_LOG_INTERVAL: Duration = Duration::from_secs(2);

/// The configured clients. Each one receives every entry.
pub(crate) struct Clients {
    configs: Vec<ClientConfig>,
    clients: Vec<Arc<Client>>,
    /// In a dry run, these are not exported.
    pub(crate) metrics: BatchMetrics,
    /// Whether entries are printed instead of sent.
    is_dry_run: bool,
}

struct Client {
    labels: ClientLabels,
    push_client: PushClient,
    authorization: Option<Authorization>,
    metrics: ClientMetrics,
    retry_logged_at: Mutex<Option<Instant>>,
    eviction_log: LogThrottle,
    /// This client's share of the backlog gauges, which clients with the same host have in common.
    backlog: Mutex<Backlog>,
}

#[derive(Clone, Copy, Default)]
struct Backlog {
    entries: i64,
    spool_bytes: i64,
}

impl Clients {
    /// Creates one client per configuration. Fails if there is none, or if one is invalid or a duplicate.
    pub(crate) fn new(configs: &[ClientConfig], metrics: &ClientMetrics) -> Result<Self> {
        if configs.is_empty() {
            bail!("at least one client config should be provided");
        }
        for (index, config) in configs.iter().enumerate() {
            if configs[..index].contains(config) {
                let url = &config.url;
                bail!(
                    "duplicate client configs are not allowed, found duplicate for the client with the URL {url}"
                );
            }
        }

        let clients = configs
            .iter()
            .map(|config| Client::new(config, metrics).map(Arc::new))
            .collect::<Result<_, _>>()?;
        Ok(Self { configs: configs.to_vec(), clients, metrics: metrics.batches.clone(), is_dry_run: false })
    }

    /// Creates clients that print entries instead of sending them, and prints their configuration.
    pub(crate) fn dry_run(configs: &[ClientConfig]) -> Result<Self> {
        let metrics = Metrics::new()?;
        let clients = Self::new(configs, &metrics.clients)?;
        dry_run::print_clients(configs);
        Ok(Self { is_dry_run: true, ..clients })
    }

    /// Returns true if entries are printed instead of sent.
    pub(crate) fn is_dry_run(&self) -> bool {
        self.is_dry_run
    }

    /// Returns the tenant and external labels of each client.
    pub(crate) fn labels(&self) -> Vec<ClientLabels> {
        self.clients.iter().map(|client| client.labels.clone()).collect()
    }

    /// Creates the sender for these clients, and recovers their spools below `spool_dir`. This function
    /// blocks.
    pub(crate) fn open_sender(&self, spool_dir: Option<&Path>, max_spool_bytes: u64) -> (Sender, Worker) {
        if self.is_dry_run {
            // Every client receives the same entries, so print only the first client's.
            return Sender::open(vec![(Arc::new(dry_run::Printer), SendSettings::default())]);
        }

        let dirs = match spool_dir.map(|dir| dir.join("clients")) {
            Some(root) if max_spool_bytes > 0 || root.exists() => spool_dirs::assign(&root, &self.configs),
            _ => vec![],
        };
        let mut dirs = dirs.into_iter();

        let destinations = self.clients.iter().zip(&self.configs).map(|(client, config)| {
            let backoff = &config.backoff_config;
            let settings = SendSettings {
                backoff: Backoff { min: backoff.min_period.0, max: backoff.max_period.0 },
                max_attempts: backoff.max_retries,
                drop_rate_limited: config.drop_rate_limited_batches,
                spool_dir: dirs.next(),
                max_spool_bytes,
                ..SendSettings::default()
            };
            (client.clone() as Arc<dyn Destination>, settings)
        });
        Sender::open(destinations.collect())
    }
}

impl Client {
    fn new(config: &ClientConfig, metrics: &ClientMetrics) -> Result<Self> {
        let mut url = config.validate()?.context("client needs target URL")?;
        let http = config.http();
        let host = printable_host(&url).to_owned();
        let authorization = http.credentials.authorization(&url, config.timeout.0)?;
        // The credentials are sent in a header, and those of the configuration take precedence.
        strip_userinfo(&mut url);

        let mut headers = parse_headers(&config.headers).map_err(|error| anyhow!("client {error:#}"))?;
        if !config.tenant_id.is_empty() {
            headers.remove("x-scope-orgid");
        }
        let client = http.client(headers, config.timeout.0)?;

        Ok(Self {
            labels: ClientLabels {
                host,
                tenant: config.tenant_id.clone(),
                external: config.external_labels.clone(),
            },
            push_client: PushClient { http: client, url, retry: RetryPolicy::NO_RETRY },
            authorization,
            metrics: metrics.clone(),
            retry_logged_at: Mutex::default(),
            eviction_log: LogThrottle::default(),
            backlog: Mutex::default(),
        })
    }

    /// Returns the tenant of a push, which is the client's own unless a stage or a label overrides it.
    fn tenant<'t>(&'t self, tenant: &'t str) -> &'t str {
        if tenant.is_empty() { &self.labels.tenant } else { tenant }
    }

    async fn send_once(&self, push: &Push) -> PushResponse {
        let tenant = self.tenant(&push.tenant);
        self.create_series(tenant);

        let mut headers = HeaderMap::new();
        if !tenant.is_empty() {
            match HeaderValue::from_str(tenant) {
                Ok(tenant) => headers.insert("x-scope-orgid", tenant),
                Err(error) => return PushResponse::invalid(format!("invalid tenant ID: {error}")),
            };
        }
        if let Some(authorization) = &self.authorization {
            match authorization.header().await {
                Ok(header) => headers.insert(AUTHORIZATION, header),
                Err(error) => return PushResponse::unavailable(error.to_string()),
            };
        }
        // Ask the server to drop equal entries. Batching has given repeated lines distinct timestamps, so
        // entries are equal only if a source has sent them twice.
        headers.insert(DEDUPLICATE_HEADER, HeaderValue::from_static("true"));

        let start = Instant::now();
        let response = self.push_client.push_once(&push.batch, headers).await;

        // As in Promtail, -1 means that there was no response.
        let status = response.status.map_or(-1, i32::from).to_string();
        let seconds = start.elapsed().as_secs_f64();
        self.metrics
            .pushes
            .request_duration
            .with_label_values(&[&status, &self.labels.host])
            .observe(seconds);

        if response.status == Some(401)
            && let Some(authorization) = &self.authorization
        {
            authorization.invalidate_token().await;
        }
        response
    }

    /// Creates a tenant's series, so that they are exported as 0 before the first retry or drop.
    fn create_series(&self, tenant: &str) {
        let host = self.labels.host.as_str();
        let metrics = &self.metrics;
        metrics.pushes.retries.with_label_values(&[host, tenant]);

        let by_reason = [
            &metrics.batches.dropped_bytes,
            &metrics.batches.dropped_entries,
            &metrics.batches.mutated_bytes,
            &metrics.batches.mutated_entries,
        ];
        for reason in DROP_REASONS {
            for counters in by_reason {
                counters.with_label_values(&[host, reason, tenant]);
            }
        }
    }

    fn record_dropped(&self, dropped: Dropped<'_>) {
        let Dropped { entries, bytes, is_exact, message: error, .. } = dropped;
        let host = self.labels.host.as_str();
        let tenant = self.tenant(dropped.tenant);
        let reason = match dropped.reason {
            DropReason::Invalid | DropReason::RetriesExhausted => "ingester_error",
            DropReason::RateLimited => "rate_limited",
            DropReason::SpoolFull => "spool_full",
            DropReason::SpoolCorrupt => "spool_corrupt",
        };

        self.metrics.batches.dropped_entries.with_label_values(&[host, reason, tenant]).inc_by(entries);
        self.metrics.batches.dropped_bytes.with_label_values(&[host, reason, tenant]).inc_by(bytes);
        self.record_error(error);

        if dropped.reason != DropReason::SpoolFull {
            tracing::error!(
                host,
                tenant,
                entries,
                is_exact,
                error,
                "final error sending batch, dropping entries"
            );
        } else if let Some(batches) = self.eviction_log.record() {
            tracing::error!(
                host,
                batches,
                "client is down and its spool is full, dropping its oldest batches"
            );
        }
    }

    fn record_error(&self, message: &str) {
        let error = LastError { time: SystemClock.now(), message: message.to_owned() };
        self.metrics.last_errors.lock().insert(self.labels.host.clone(), error);
    }

    fn record_backlog(&self, current: Backlog) {
        let previous = std::mem::replace(&mut *self.backlog.lock(), current);
        let labels = [&self.labels.host];
        self.metrics
            .pushes
            .backlog_entries
            .with_label_values(&labels)
            .add(current.entries - previous.entries);
        self.metrics
            .pushes
            .spool_bytes
            .with_label_values(&labels)
            .add(current.spool_bytes - previous.spool_bytes);
    }
}

impl Destination for Client {
    fn send<'a>(&'a self, push: &'a Push) -> BoxFuture<'a, PushResponse> {
        Box::pin(self.send_once(push))
    }

    fn observe(&self, event: Event<'_>) {
        let host = self.labels.host.as_str();
        let metrics = &self.metrics;
        match event {
            Event::Sent { entries, body_bytes } => {
                metrics.pushes.sent_entries.with_label_values(&[host]).inc_by(entries);
                metrics.pushes.sent_bytes.with_label_values(&[host]).inc_by(body_bytes);
            }
            Event::Dropped(dropped) => self.record_dropped(dropped),
            Event::Retrying { tenant, delay, message: error } => {
                let tenant = self.tenant(tenant);
                metrics.pushes.retries.with_label_values(&[host, tenant]).inc();
                self.record_error(error);

                let mut logged_at = self.retry_logged_at.lock();
                if logged_at.is_none_or(|time| time.elapsed() >= RETRY_LOG_INTERVAL) {
                    *logged_at = Some(Instant::now());
                    tracing::warn!(host, tenant, ?delay, error, "error sending batch, will retry");
                }
            }
            Event::SpoolFailed { dir, error } => {
                tracing::error!(host, dir = %dir.display(), %error, "spool error");
            }
            Event::Backlog { entries, spool_bytes } => {
                self.record_backlog(Backlog {
                    entries: entries.cast_signed(),
                    spool_bytes: spool_bytes.cast_signed(),
                });
            }
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // The gauges outlive a reload.
        self.record_backlog(Backlog::default());
    }
}
