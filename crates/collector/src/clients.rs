//! Push clients: fans deliveries out to all configured servers, and retries with backoff like Promtail.
//!
//! A [`Delivery`] is a group of encoded batches that are acknowledged together. A client has finished with a
//! batch once the server has accepted it or the client has dropped it.

mod dry_run;

use std::time::Duration;

use http::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue};
use skald_push::{Authorization, Error, PushClient, RetryPolicy};
use skald_runtime::{Backoff, CancellationToken, Clock as _, SystemClock};
use tokio::time::Instant;
use url::Url;

use crate::config::ClientConfig;
use crate::feed::{ClientLabels, Delivery, Push};
use crate::metrics::{ClientMetrics, DROP_REASONS, LastError};

/// The configured clients. Each one receives every entry.
pub(crate) struct Clients {
    clients: Vec<Client>,
    /// Whether entries are printed instead of sent.
    is_dry_run: bool,
}

struct Client {
    labels: ClientLabels,
    push_client: PushClient,
    authorization: Option<Authorization>,
    /// Maximum number of attempts per batch; 0 means unlimited.
    max_attempts: u32,
    drop_rate_limited: bool,
    metrics: ClientMetrics,
}

impl Clients {
    /// Creates one client per configuration. Fails if there is none, or if one is invalid or a duplicate.
    pub(crate) fn new(configs: &[ClientConfig], metrics: &ClientMetrics) -> Result<Self, String> {
        if configs.is_empty() {
            return Err("at least one client config should be provided".into());
        }
        for (index, config) in configs.iter().enumerate() {
            if configs[..index].contains(config) {
                return Err(
                    "duplicate client configs are not allowed, found duplicate for the client with the URL "
                        .to_owned()
                        + &config.url,
                );
            }
        }
        let clients = configs.iter().map(|config| Client::new(config, metrics)).collect::<Result<_, _>>()?;
        Ok(Self { clients, is_dry_run: false })
    }

    /// Creates clients that print entries instead of sending them, and prints their configuration.
    pub(crate) fn dry_run(configs: &[ClientConfig]) -> Result<Self, String> {
        let metrics = crate::metrics::Metrics::new().map_err(|e| e.to_string())?;
        let clients = Self::new(configs, &metrics.clients)?;
        dry_run::print_clients(configs);
        Ok(Self { is_dry_run: true, ..clients })
    }

    /// Returns true if entries are printed instead of sent.
    pub(crate) fn is_dry_run(&self) -> bool {
        self.is_dry_run
    }

    /// Returns the push URLs, which identify the clients across restarts.
    pub(crate) fn urls(&self) -> Vec<String> {
        self.clients.iter().map(|client| client.push_client.url.to_string()).collect()
    }

    /// Returns the tenant and external labels of each client.
    pub(crate) fn labels(&self) -> Vec<ClientLabels> {
        self.clients.iter().map(|client| client.labels.clone()).collect()
    }

    /// Sends a delivery to all clients concurrently. Returns `false` if `stop` is cancelled first.
    pub(crate) async fn deliver(&self, delivery: &Delivery, stop: &CancellationToken) -> bool {
        if self.is_dry_run {
            dry_run::print_entries(delivery);
            return true;
        }
        let sends =
            self.clients.iter().zip(&delivery.pushes).map(|(client, pushes)| client.send_all(pushes, stop));
        futures::future::join_all(sends).await.into_iter().all(|sent| sent)
    }
}

impl Client {
    fn new(config: &ClientConfig, metrics: &ClientMetrics) -> Result<Self, String> {
        if config.url.is_empty() {
            return Err("client needs target URL".into());
        }
        let http = config.http();
        let mut url: Url =
            config.url.parse().map_err(|e| format!("invalid client URL {}: {e}", config.url))?;
        let host = match url.port() {
            Some(port) => format!("{}:{port}", url.host_str().unwrap_or_default()),
            None => url.host_str().unwrap_or_default().to_owned(),
        };
        let authorization = http.authorization(&url, config.timeout.0)?;
        // The credentials are sent in a header. Strip them from the URL, which appears in logs.
        let _ = url.set_username("").and_then(|()| url.set_password(None));
        let mut headers = HeaderMap::new();
        for (name, value) in &config.headers {
            let invalid = |e: String| format!("client header {name}: {e}");
            let header = HeaderName::try_from(name).map_err(|e| invalid(e.to_string()))?;
            if header == "x-scope-orgid" && !config.tenant_id.is_empty() {
                continue;
            }
            headers.insert(header, HeaderValue::from_str(value).map_err(|e| invalid(e.to_string()))?);
        }
        let client = http.client(headers, config.timeout.0)?;
        let backoff =
            Backoff { min: config.backoff_config.min_period.0, max: config.backoff_config.max_period.0 };
        let retry = RetryPolicy { backoff, ..RetryPolicy::NO_RETRY };
        Ok(Self {
            labels: ClientLabels {
                host,
                tenant: config.tenant_id.clone(),
                external: config.external_labels.clone(),
            },
            push_client: PushClient { http: client, url, retry },
            authorization,
            max_attempts: config.backoff_config.max_retries,
            drop_rate_limited: config.drop_rate_limited_batches,
            metrics: metrics.clone(),
        })
    }

    async fn send_all(&self, pushes: &[Push], stop: &CancellationToken) -> bool {
        for push in pushes {
            if !self.send(push, stop).await {
                return false;
            }
        }
        true
    }

    /// Retries a batch until it is accepted or dropped. Returns `false` if `stop` is cancelled first.
    async fn send(&self, push: &Push, stop: &CancellationToken) -> bool {
        let (host, tenant) = (self.labels.host.as_str(), push.tenant.as_str());
        let metrics = &self.metrics;
        // Create the series, so that they are exported as 0 before the first drop.
        for reason in DROP_REASONS {
            for counters in [
                &metrics.dropped_bytes,
                &metrics.dropped_entries,
                &metrics.mutated_bytes,
                &metrics.mutated_entries,
            ] {
                let _ = counters.with_label_values(&[host, reason, tenant]);
            }
        }
        let retries = metrics.retries.with_label_values(&[host, tenant]);
        let size = push.batch.body.len() as u64;
        metrics.encoded_bytes.with_label_values(&[host]).inc_by(size);
        let mut attempts = 0;
        loop {
            let outcome = tokio::select! {
                biased;
                () = stop.cancelled() => return false,
                result = Box::pin(self.send_once(push)) => result,
            };
            let Err(error) = outcome else {
                metrics.sent_bytes.with_label_values(&[host]).inc_by(size);
                metrics.sent_entries.with_label_values(&[host]).inc_by(push.batch.entries);
                return true;
            };
            attempts += 1;
            let last_error = LastError { time: SystemClock.now(), message: error.message.clone() };
            metrics.last_errors.lock().insert(host.to_owned(), last_error);
            let is_last_attempt = self.max_attempts > 0 && attempts >= self.max_attempts;
            if is_last_attempt || !error.is_retryable || error.is_rate_limited && self.drop_rate_limited {
                let reason = if error.is_rate_limited { "rate_limited" } else { "ingester_error" };
                let entries = push.batch.entries;
                tracing::error!(
                    host,
                    tenant,
                    entries,
                    attempts,
                    error = error.message,
                    "final error sending batch, dropping its entries"
                );
                metrics.dropped_entries.with_label_values(&[host, reason, tenant]).inc_by(entries);
                metrics.dropped_bytes.with_label_values(&[host, reason, tenant]).inc_by(push.bytes);
                return true;
            }
            let delay = self.push_client.retry.delay(attempts, error.retry_after);
            let error = &error.message;
            tracing::warn!(host, tenant, attempts, ?delay, error, "error sending batch, will retry");
            retries.inc();
            tokio::select! {
                biased;
                () = stop.cancelled() => return false,
                () = tokio::time::sleep(delay) => {}
            }
        }
    }

    async fn send_once(&self, push: &Push) -> Result<(), SendError> {
        let mut headers = HeaderMap::new();
        if !push.tenant.is_empty() {
            let tenant = HeaderValue::from_str(&push.tenant)
                .map_err(|e| SendError::permanent(format!("invalid tenant ID: {e}")))?;
            headers.insert("x-scope-orgid", tenant);
        }
        if let Some(authorization) = &self.authorization {
            let header = authorization.header().await.map_err(|e| SendError::transient(e.to_string()))?;
            headers.insert(AUTHORIZATION, header);
        }
        let start = Instant::now();
        let result = self.push_client.push_once(&push.batch, headers).await;
        // The `status_code` label. As in Promtail, -1 means that there was no response.
        let status = match &result {
            Ok(()) => "204".to_owned(),
            Err(error) => {
                error.status().map_or_else(|| "-1".to_owned(), |status| status.as_u16().to_string())
            }
        };
        let seconds = start.elapsed().as_secs_f64();
        self.metrics.request_duration.with_label_values(&[&status, &self.labels.host]).observe(seconds);
        let Err(error) = result else { return Ok(()) };
        if status == "401"
            && let Some(authorization) = &self.authorization
        {
            authorization.invalidate_token().await;
        }
        Err(SendError::from_push_error(&error))
    }
}

/// The error of one failed push attempt.
struct SendError {
    message: String,
    is_retryable: bool,
    is_rate_limited: bool,
    retry_after: Option<Duration>,
}

impl SendError {
    fn permanent(message: String) -> Self {
        Self { message, is_retryable: false, is_rate_limited: false, retry_after: None }
    }

    fn transient(message: String) -> Self {
        Self { is_retryable: true, ..Self::permanent(message) }
    }

    fn from_push_error(error: &Error) -> Self {
        let status = error.status().map(|status| status.as_u16());
        let message = error.to_string();
        let is_retryable = status.is_none_or(|status| is_retryable(status, &message));
        Self { is_retryable, message, is_rate_limited: status == Some(429), retry_after: error.retry_after() }
    }
}

/// Returns `true` if the error concerns the server, the route or the credentials, so that a retry may
/// succeed.
///
/// An error about the batch itself is permanent: retrying it would block all later batches.
fn is_retryable(status: u16, message: &str) -> bool {
    match status {
        // Loki and Skald reject a batch without a tenant with this message.
        401 => !message.contains("no org id"),
        404 | 408 | 429 | 500..=599 => true,
        _ => false,
    }
}
