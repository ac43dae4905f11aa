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
/// The pause after a failed renewal.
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
    /// Held during a renewal, so that there is one at a time.
    lease: Mutex<Option<Lease>>,
}

struct Lease {
    credential: Arc<AwsCredential>,
    renew_at: Instant,
    expires_at: Instant,
}

impl Session {
    pub(super) fn new(name: String, source: Source, context: Context) -> Self {
        Self { name, source, context, lease: Mutex::default() }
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
        let lifetime = expiry.since(SystemClock.now()).min(MAX_LIFETIME);
        let expires_at = Instant::now() + lifetime;
        let renew_at = expires_at - RENEWAL_MARGIN.min(lifetime / 2);
        Ok(Self { credential: Arc::new(AwsCredential { key_id, secret_key, token }), renew_at, expires_at })
    }
}

#[async_trait]
impl CredentialProvider for Session {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let mut current = self.lease.lock().await;
        if let Some(lease) = current.as_ref().filter(|lease| Instant::now() < lease.renew_at) {
            return Ok(lease.credential.clone());
        }

        let error = match self.fetch().await {
            Ok(lease) => return Ok(current.insert(lease).credential.clone()),
            Err(error) => format!("failed to get credentials from {}: {error}", self.name),
        };
        let Some(lease) = current.as_mut().filter(|lease| Instant::now() < lease.expires_at) else {
            return Err(object_store::Error::Generic { store: "S3", source: error.into() });
        };

        tracing::warn!(error, "failed to renew credentials that expire soon");
        lease.renew_at = lease.expires_at.min(Instant::now() + RETRY_DELAY);
        Ok(lease.credential.clone())
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

#[cfg(test)]
mod tests;
