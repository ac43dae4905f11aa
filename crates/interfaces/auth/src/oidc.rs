//! Verifies the tokens of an OpenID Connect provider.
//!
//! A background task fetches the provider's discovery document and keys: at startup, periodically, and when
//! no known key verifies a token. Only requests with such a token wait for the provider. If a fetch fails,
//! the previous keys stay in effect.

mod accounts;
mod client;
mod config;
mod keys;
#[cfg(test)]
mod tests;
mod token;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use prometheus::{IntCounter, IntCounterVec, IntGauge, Registry};
use sha2::{Digest as _, Sha256};
use skald_cache::{Cache, Policy};
use skald_model::Timestamp;
use skald_model::time::SECOND;
use skald_runtime::{Backoff, Clock, LogThrottle, Tasks};
use skald_secret::Secret;
use tokio::sync::watch;
use tokio::time::timeout;

use keys::KeySet;
use token::UnverifiedToken;

pub(super) use accounts::ID_TOKEN_HEADER;
pub use client::{Discovery, ProviderResponse, send};
pub use config::OidcConfig;
pub(crate) use token::strings;
pub use token::{Claims, Identity, TokenError};

/// Minimum interval between the refreshes that requests cause.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Delay after a failed refresh.
const RETRY: Backoff = Backoff { min: Duration::from_secs(2), max: Duration::from_secs(30) };
/// Capacity of the cache of verified tokens, as the sum of their lengths.
const MAX_CACHED_TOKEN_BYTES: u64 = 4 << 20;

/// The configured OpenID Connect provider.
pub struct Provider {
    pub(crate) config: OidcConfig,
    client_secret: Secret,
    /// The client for requests to the provider.
    pub(crate) http: reqwest::Client,
    clock: Arc<dyn Clock>,
    state: watch::Sender<State>,
    metrics: Metrics,
}

struct State {
    /// The result of the last successful refresh.
    snapshot: Option<Arc<Snapshot>>,
    /// Whether requests are waiting for a refresh.
    is_refresh_pending: bool,
    /// When a request last caused a refresh.
    requested_at: Option<Timestamp>,
}

struct Snapshot {
    discovery: Discovery,
    keys: KeySet,
    /// The tokens that `keys` verified, by SHA-256. The cache is replaced together with the keys, so a token
    /// never outlives its key.
    verified: Cache<[u8; 32], VerifiedToken>,
}

#[derive(Clone)]
struct VerifiedToken {
    identity: Arc<Identity>,
    /// The length of the token, which is its weight in the cache.
    bytes: usize,
}

skald_runtime::metrics! {
    struct Metrics {
        /// Number of failed attempts to fetch the OpenID Connect provider's keys.
        refresh_failures: IntCounter = "skald_oidc_key_refresh_failures_total";
        /// When the OpenID Connect provider's keys were last fetched, or 0.
        last_refresh: IntGauge = "skald_oidc_key_refresh_last_success_timestamp_seconds";
        /// Number of requests whose bearer token was not accepted.
        rejected: IntCounterVec = "skald_oidc_rejected_tokens_total", labels: ["reason"];
    }
}

impl Provider {
    /// Creates a provider without contacting it. Returns `None` if no issuer is configured.
    ///
    /// # Errors
    /// Fails if a setting is invalid, or if a file that it names is unreadable.
    pub fn new(config: &OidcConfig, clock: Arc<dyn Clock>) -> anyhow::Result<Option<Arc<Self>>> {
        config.validate()?;
        if !config.is_enabled() {
            return Ok(None);
        }

        Ok(Some(Arc::new(Self {
            config: config.clone(),
            client_secret: read_client_secret(config)?,
            http: client::build(config)?,
            clock,
            state: watch::Sender::new(State { snapshot: None, is_refresh_pending: true, requested_at: None }),
            // The registry of the process exists only later, for `register_metrics`.
            metrics: Metrics::new(&Registry::new())?,
        })))
    }

    /// Returns the client secret, from the setting or its file, unless the client is public.
    pub fn client_secret(&self) -> Option<&Secret> {
        if self.client_secret.is_empty() { None } else { Some(&self.client_secret) }
    }

    /// Returns the provider's endpoints.
    ///
    /// # Errors
    /// Fails with [`TokenError::Unavailable`] if the provider has not responded since startup.
    pub async fn discovery(&self) -> Result<Discovery, TokenError> {
        if self.snapshot().is_err() {
            self.request_refresh().await;
        }
        Ok(self.snapshot()?.discovery.clone())
    }

    /// Verifies the signature, issuer, audience and validity period of a token.
    ///
    /// # Errors
    /// Returns the reason why the token is not accepted.
    pub async fn verify(&self, token: &str) -> Result<Arc<Identity>, TokenError> {
        let identity = match self.verify_with_known_keys(token) {
            // A provider that has no key IDs, or reuses them, shows a new key only by a signature mismatch.
            Err(TokenError::UnknownKey | TokenError::Signature | TokenError::Unavailable) => {
                self.request_refresh().await;
                self.verify_with_known_keys(token)
            }
            result => result,
        }?;

        identity.check_time(self.clock.now())?;
        Ok(identity)
    }

    /// Counts a request that was refused because of its token.
    fn record_rejection(&self, error: TokenError) {
        self.metrics.rejected.with_label_values(&[error.label()]).inc();
    }

    fn verify_with_known_keys(&self, token: &str) -> Result<Arc<Identity>, TokenError> {
        let hash: [u8; 32] = Sha256::digest(token).into();
        let snapshot = self.snapshot();
        if let Ok(snapshot) = &snapshot
            && let Some(cached) = snapshot.verified.get(&hash)
        {
            return Ok(cached.identity);
        }

        // An invalid token is reported as such even while the keys are unavailable, so it is parsed first.
        let unverified = UnverifiedToken::parse(token, &self.config)?;
        let snapshot = snapshot?;
        let identity = Arc::new(unverified.verify(&snapshot.keys, &self.config)?);
        let verified = VerifiedToken { identity: identity.clone(), bytes: token.len() };
        snapshot.verified.insert(hash, verified);
        Ok(identity)
    }

    fn snapshot(&self) -> Result<Arc<Snapshot>, TokenError> {
        self.state.borrow().snapshot.clone().ok_or(TokenError::Unavailable)
    }

    /// Waits for a refresh, which concurrent callers share. Returns at once if one was requested recently.
    ///
    /// The background task makes the requests, so a client cannot abort a refresh by disconnecting.
    async fn request_refresh(&self) {
        let now = self.clock.now();
        self.state.send_if_modified(|state| {
            let age = state.requested_at.map(|time| Duration::from_nanos(now.abs_diff(time)));
            let is_recent = age.is_some_and(|age| age < MIN_REFRESH_INTERVAL);
            let is_due = !is_recent && !state.is_refresh_pending;
            if is_due {
                state.is_refresh_pending = true;
                state.requested_at = Some(now);
            }
            is_due
        });

        let mut state = self.state.subscribe();
        let _ = timeout(client::TIMEOUT, state.wait_for(|state| !state.is_refresh_pending)).await;
    }

    /// Spawns the task that fetches the keys. Without it, no token is accepted.
    pub fn watch(self: Arc<Self>, tasks: &Tasks) {
        tasks.spawn_cancellable("refresh auth.oidc", self.refresh_forever());
    }

    async fn refresh_forever(self: Arc<Self>) {
        let mut state = self.state.subscribe();
        let throttle = LogThrottle::default();
        let mut failures = 0_u32;

        loop {
            let mut delay = self.config.keys_refresh_period;
            if let Err(error) = self.refresh().await {
                failures = failures.saturating_add(1);
                delay = delay.min(RETRY.delay(failures));
                if throttle.record().is_some() {
                    let error = error.to_string();
                    let issuer = self.config.issuer.as_str();
                    tracing::warn!(error, issuer, "failed to fetch the OpenID Connect provider's keys");
                }
            } else {
                failures = 0;
            }

            // A request for a refresh ends the delay early.
            let _ = timeout(delay, state.wait_for(|state| state.is_refresh_pending)).await;
        }
    }

    async fn refresh(&self) -> anyhow::Result<()> {
        // Only a request from before the fetch is satisfied by it. A request that arrives during a periodic refresh
        // stays pending and causes another fetch, because its key may be newer.
        let was_requested = self.state.borrow().is_refresh_pending;
        let result = self.fetch().await.map(Arc::new);

        match result {
            Ok(_) => self.metrics.last_refresh.set(self.clock.now() / SECOND),
            Err(_) => self.metrics.refresh_failures.inc(),
        }

        self.state.send_modify(|state| {
            if let Ok(snapshot) = &result {
                state.snapshot = Some(snapshot.clone());
            }
            if was_requested {
                state.is_refresh_pending = false;
            }
        });

        // A set without keys is applied nonetheless, because the provider may have revoked them all.
        if result?.keys.is_empty() {
            bail!("the key set has no supported signing key");
        }
        Ok(())
    }

    async fn fetch(&self) -> anyhow::Result<Snapshot> {
        let discovery = Discovery::fetch(&self.http, &self.config).await?;
        let document = client::get_json(&self.http, discovery.jwks_uri.as_str()).await;
        let keys = KeySet::new(&document.map_err(|error| anyhow!("key set: {error}"))?);

        let verified =
            Cache::weighted(Policy::new(MAX_CACHED_TOKEN_BYTES), |token: &VerifiedToken| token.bytes);
        Ok(Snapshot { discovery, keys, verified })
    }

    pub(crate) fn register_metrics(&self, registry: &Registry) -> prometheus::Result<()> {
        registry.register(Box::new(self.metrics.refresh_failures.clone()))?;
        registry.register(Box::new(self.metrics.last_refresh.clone()))?;
        registry.register(Box::new(self.metrics.rejected.clone()))
    }
}

fn read_client_secret(config: &OidcConfig) -> anyhow::Result<Secret> {
    let file = &config.client_secret_file;
    if file.is_empty() {
        return Ok(config.client_secret.clone());
    }

    let text = std::fs::read_to_string(file).map_err(|error| {
        anyhow!("auth.oidc.client_secret_file: failed to read {}: {error}", file.display())
    })?;
    Ok(Secret::new(text.trim()))
}
