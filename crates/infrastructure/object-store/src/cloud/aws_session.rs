//! Fetches and renews the temporary credentials of AWS that `object_store` cannot, with `reqsign`.
//!
//! That library's own chain goes on to the next source after an error, which would be another identity. So `s3` chooses
//! one [`Source`], and only that is ever asked.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use reqsign_aws_core::{
    Credential, DefaultCredentialProvider, ECSCredentialProvider, ProcessCredentialProvider,
    SSOCredentialProvider, SharedConfig,
};
use reqsign_core::{Context, Error, ProvideCredential as _};
use skald_model::time::{SECOND, TimestampExt as _};
use skald_runtime::{Clock as _, SystemClock};
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Credentials are renewed this long before they expire, or after half of a shorter life.
const RENEWAL_MARGIN: Duration = Duration::from_mins(5);
/// Credentials without an expiry may still be rotated.
const MAX_LIFETIME: Duration = Duration::from_hours(12);
/// How long requests without credentials share a failure.
const FAILURE_LIFETIME: Duration = Duration::from_secs(2);
/// The time between attempts to renew valid credentials.
const RETRY_DELAY: Duration = Duration::from_secs(10);

#[expect(clippy::large_enum_variant, reason = "a store has one")]
pub(super) enum Source {
    /// The profile's `role_arn`, assumed with its `source_profile` or `credential_source`.
    Role(Box<DefaultCredentialProvider>),
    SignOn(SSOCredentialProvider),
    Process(ProcessCredentialProvider),
    Container(ECSCredentialProvider),
}

/// The current credentials of one source.
pub(super) struct Session {
    name: String,
    source: Source,
    context: Context,
    /// Held while there are no valid credentials and a request fetches some.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    lease: Option<Lease>,
    failure: Option<Failure>,
}

struct Failure {
    message: String,
    retry_at: Instant,
}

struct Lease {
    credential: Arc<AwsCredential>,
    renew_at: Instant,
    expires_at: Instant,
}

impl Session {
    pub(super) fn new(name: String, source: Source, context: Context) -> Self {
        Self { name, source, context, state: Mutex::default() }
    }

    async fn renew(&self) {
        match self.fetch().await {
            Ok(lease) => self.state.lock().await.lease = Some(lease),
            Err(error) => {
                tracing::warn!(source = self.name, %error, "failed to renew credentials that expire soon");
            }
        }
    }

    async fn fetch(&self) -> reqsign_core::Result<Lease> {
        let context = &self.context;
        let credential = match &self.source {
            Source::Role(chain) => {
                // Only the chain can assume a profile's role. It tries nothing else as long as it can read that role.
                let profile = SharedConfig::new().load(context).await?;
                profile
                    .get("role_arn")
                    .ok_or_else(|| Error::config_invalid("it no longer has a role_arn"))?;
                Box::pin(chain.provide_credential(context)).await?
            }
            Source::SignOn(provider) => provider.provide_credential(context).await?,
            Source::Process(provider) => provider.provide_credential(context).await?,
            Source::Container(provider) => provider.provide_credential(context).await?,
        };
        Lease::new(credential.ok_or_else(|| Error::config_invalid("it has none"))?)
    }
}

impl Lease {
    fn new(credential: Credential) -> reqsign_core::Result<Self> {
        let Credential {
            access_key_id: key_id,
            secret_access_key: secret_key,
            session_token: token,
            expires_in,
        } = credential;
        // `object_store` panics if it cannot put them into a header.
        if token.iter().chain([&key_id]).any(|text| text.contains(char::is_control)) {
            return Err(Error::unexpected("they contain a control character"));
        }

        let expiry = expires_in.map_or(i64::MAX, |time| time.as_second().saturating_mul(SECOND));
        // If they seem expired, this clock may be wrong. The store decides.
        let lifetime = expiry.since(SystemClock.now()).clamp(FAILURE_LIFETIME, MAX_LIFETIME);
        let expires_at = Instant::now() + lifetime;
        let renew_at = expires_at - RENEWAL_MARGIN.min(lifetime / 2);
        Ok(Self { credential: Arc::new(AwsCredential { key_id, secret_key, token }), renew_at, expires_at })
    }
}

#[async_trait]
impl CredentialProvider for Session {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let failed = |message: &str| object_store::Error::Generic { store: "S3", source: message.into() };

        let mut state = self.state.lock().await;
        let now = Instant::now();
        if let Some(lease) =
            state.lease.as_mut().filter(|lease| (lease.renew_at..lease.expires_at).contains(&now))
        {
            // Other requests go on with the old credentials meanwhile.
            lease.renew_at = now + RETRY_DELAY;
            drop(state);
            self.renew().await;
            state = self.state.lock().await;
        }

        if let Some(lease) = state.lease.as_ref().filter(|lease| Instant::now() < lease.expires_at) {
            return Ok(lease.credential.clone());
        }
        if let Some(failure) = state.failure.as_ref().filter(|failure| Instant::now() < failure.retry_at) {
            return Err(failed(&failure.message));
        }

        match self.fetch().await {
            Ok(lease) => Ok(state.lease.insert(lease).credential.clone()),
            Err(error) => {
                let message = format!("failed to get credentials from {}: {error}", self.name);
                let failure =
                    state.failure.insert(Failure { message, retry_at: Instant::now() + FAILURE_LIFETIME });
                Err(failed(&failure.message))
            }
        }
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

#[cfg(test)]
mod tests;
