//! Sends deliveries to all clients, and tries again as Promtail does.

mod printing;

use std::time::Duration;

use http::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue};
use skald_push::{Authorization, Error, PushClient, RetryPolicy};
use skald_runtime::{Backoff, CancellationToken, Clock as _, SystemClock};
use tokio::time::Instant;
use url::Url;

use crate::config::ClientConfig;
use crate::feed::{ClientLabels, Delivery, Push};
use crate::metrics::{ClientMetrics, LastError, REASONS};

/// The servers that get all entries.
pub(crate) struct Clients {
    all: Vec<Client>,
    /// Prints entries instead of sending them.
    only_prints: bool,
}

struct Client {
    labels: ClientLabels,
    push: PushClient,
    authorization: Option<Authorization>,
    /// Most tries of one batch; 0 is no end.
    tries_max: u32,
    drops_rate_limited: bool,
    metrics: ClientMetrics,
}

impl Clients {
    /// Sets up the clients of a configuration.
    pub(crate) fn new(configs: &[ClientConfig], metrics: &ClientMetrics) -> Result<Self, String> {
        if configs.is_empty() {
            return Err("at least one client config should be provided".into());
        }
        for (at, config) in configs.iter().enumerate() {
            if configs[..at].contains(config) {
                return Err(
                    "duplicate client configs are not allowed, found duplicate for the client with the URL "
                        .to_owned()
                        + &config.url,
                );
            }
        }
        let all = configs.iter().map(|config| Client::new(config, metrics)).collect::<Result<_, _>>()?;
        Ok(Self { all, only_prints: false })
    }

    /// Returns clients that print entries instead of sending them.
    pub(crate) fn printing(configs: &[ClientConfig]) -> Result<Self, String> {
        let metrics = crate::metrics::Metrics::new().map_err(|e| e.to_string())?;
        let clients = Self::new(configs, &metrics.clients)?;
        printing::print_clients(configs);
        Ok(Self { only_prints: true, ..clients })
    }

    /// Returns true if entries are printed instead of sent.
    pub(crate) fn only_print(&self) -> bool {
        self.only_prints
    }

    /// Returns what tells the clients apart, also after a restart.
    pub(crate) fn names(&self) -> Vec<String> {
        self.all.iter().map(|client| client.push.url.to_string()).collect()
    }

    /// Returns what the clients add to entries.
    pub(crate) fn labels(&self) -> Vec<ClientLabels> {
        self.all.iter().map(|client| client.labels.clone()).collect()
    }

    /// Sends a delivery to all clients at the same time. Returns false if `stop` was cancelled before all had it.
    pub(crate) async fn deliver(&self, delivery: &Delivery, stop: &CancellationToken) -> bool {
        if self.only_prints {
            printing::print(delivery);
            return true;
        }
        let sends =
            self.all.iter().zip(&delivery.pushes).map(|(client, pushes)| client.send_all(pushes, stop));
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
        // The credentials are a header now; the address is shown in logs.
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
        let retry = RetryPolicy { backoff, ..RetryPolicy::ONCE };
        Ok(Self {
            labels: ClientLabels {
                host,
                tenant: config.tenant_id.clone(),
                external: config.external_labels.clone(),
            },
            push: PushClient { http: client, url, retry },
            authorization,
            tries_max: config.backoff_config.max_retries,
            drops_rate_limited: config.drop_rate_limited_batches,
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

    /// Sends a batch until it is accepted or given up on. Returns false if `stop` was cancelled before.
    async fn send(&self, push: &Push, stop: &CancellationToken) -> bool {
        let (host, tenant) = (self.labels.host.as_str(), push.tenant.as_str());
        let m = &self.metrics;
        for reason in REASONS {
            for counters in [&m.dropped_bytes, &m.dropped_entries, &m.mutated_bytes, &m.mutated_entries] {
                let _ = counters.with_label_values(&[host, reason, tenant]);
            }
        }
        let retries = m.retries.with_label_values(&[host, tenant]);
        let size = push.batch.body.len() as u64;
        m.encoded_bytes.with_label_values(&[host]).inc_by(size);
        let mut tries = 0;
        loop {
            let tried = tokio::select! {
                biased;
                () = stop.cancelled() => return false,
                result = Box::pin(self.try_once(push)) => result,
            };
            let Err(error) = tried else {
                m.sent_bytes.with_label_values(&[host]).inc_by(size);
                m.sent_entries.with_label_values(&[host]).inc_by(push.batch.entries);
                return true;
            };
            tries += 1;
            let last = LastError { time: SystemClock.now(), text: error.text.clone() };
            m.last_errors.lock().insert(host.to_owned(), last);
            let is_last = self.tries_max > 0 && tries >= self.tries_max;
            if is_last || !error.may_pass || error.is_rate_limit && self.drops_rate_limited {
                let reason = if error.is_rate_limit { "rate_limited" } else { "ingester_error" };
                let entries = push.batch.entries;
                tracing::error!(
                    host,
                    tenant,
                    entries,
                    tries,
                    error = error.text,
                    "final error sending batch, its entries are lost"
                );
                m.dropped_entries.with_label_values(&[host, reason, tenant]).inc_by(entries);
                m.dropped_bytes.with_label_values(&[host, reason, tenant]).inc_by(push.bytes);
                return true;
            }
            let pause = self.push.retry.pause(tries, error.asked_pause);
            tracing::warn!(
                host,
                tenant,
                tries,
                ?pause,
                error = error.text,
                "error sending batch, will retry"
            );
            retries.inc();
            tokio::select! {
                biased;
                () = stop.cancelled() => return false,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    async fn try_once(&self, push: &Push) -> Result<(), Failure> {
        let mut headers = HeaderMap::new();
        if !push.tenant.is_empty() {
            let tenant = HeaderValue::from_str(&push.tenant);
            headers
                .insert("x-scope-orgid", tenant.map_err(|e| Failure::for_good(format!("the tenant: {e}")))?);
        }
        if let Some(authorization) = &self.authorization {
            let header = authorization.header().await.map_err(|e| Failure::passing(e.to_string()))?;
            headers.insert(AUTHORIZATION, header);
        }
        let begin = Instant::now();
        let result = self.push.push_once(&push.batch, headers).await;
        let status = match &result {
            Ok(()) => "204".to_owned(),
            Err(error) => {
                error.status().map_or_else(|| "-1".to_owned(), |status| status.as_u16().to_string())
            }
        };
        let seconds = begin.elapsed().as_secs_f64();
        self.metrics.request_seconds.with_label_values(&[&status, &self.labels.host]).observe(seconds);
        let Err(error) = result else { return Ok(()) };
        if status == "401"
            && let Some(authorization) = &self.authorization
        {
            authorization.refused().await;
        }
        Err(Failure::of(&error))
    }
}

/// Why a try did not succeed.
struct Failure {
    text: String,
    may_pass: bool,
    is_rate_limit: bool,
    asked_pause: Option<Duration>,
}

impl Failure {
    fn for_good(text: String) -> Self {
        Self { text, may_pass: false, is_rate_limit: false, asked_pause: None }
    }

    fn passing(text: String) -> Self {
        Self { may_pass: true, ..Self::for_good(text) }
    }

    fn of(error: &Error) -> Self {
        let status = error.status().map(|status| status.as_u16());
        let text = error.to_string();
        Self {
            may_pass: status.is_none_or(|status| is_retryable(status, &text)),
            text,
            is_rate_limit: status == Some(429),
            asked_pause: error.retry_after(),
        }
    }
}

/// Whether a response is about the server, the route or the credentials, so that the same batch may succeed later.
///
/// An error about the batch itself is final: retrying it would block the batches behind it.
fn is_retryable(status: u16, message: &str) -> bool {
    match status {
        // This is how the API rejects a batch without a tenant.
        401 => !message.contains("no org id"),
        404 | 408 | 429 | 500..=599 => true,
        _ => false,
    }
}
