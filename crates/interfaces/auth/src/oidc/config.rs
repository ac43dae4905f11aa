//! The settings under `auth.oidc`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{anyhow, bail};
use serde::{Deserialize, Serialize};
use skald_secret::Secret;
use url::{Host, Url};

use crate::Permission;
use crate::signin::parse_redirect_url;

skald_config::with_defaults! {
    /// Configuration of the OpenID Connect provider whose tokens are accepted.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct OidcConfig {
        /// URL of the OpenID Connect provider, exactly as in the `iss` claim of its tokens. Setting it enables
        /// authentication.
        pub issuer: String = String::new(),
        /// Accepted values of the `aud` claim, in addition to `client_id`. One of the two is required.
        pub audiences: Vec<String> = vec![],
        /// Client that signs users in to the web UI.
        pub client_id: String = String::new(),
        /// The secret of that client. A public client has none.
        pub client_secret: Secret = Secret::default(),
        /// A file that contains `client_secret`.
        pub client_secret_file: PathBuf = PathBuf::new(),
        /// Scopes that sign-in requests.
        pub scopes: Vec<String> = ["openid", "profile", "email"].map(String::from).into(),
        /// Public URL of `/auth/callback`. By default it is [derived from the request](sso.md#behind-a-proxy).
        pub redirect_url: String = String::new(),
        /// PEM file with the CA certificates to trust for the provider, in place of the system's.
        pub ca_file: PathBuf = PathBuf::new(),
        /// Allow a provider without TLS on an address other than loopback. Anyone on the network path can then forge
        /// tokens.
        pub insecure_allow_http: bool = false,
        /// How often the provider's signing keys are fetched. A revoked key is accepted for up to this long.
        #[serde(with = "skald_config::units::duration")]
        pub keys_refresh_period: Duration = Duration::from_secs(300),
        /// Claim that names the account.
        pub name_claim: String = "sub".into(),
        /// Claim that lists the account's groups, which `groups` in `auth.file` maps to grants.
        pub groups_claim: String = "groups".into(),
        /// Claim that lists tenants in which the account has `tenant_permissions`.
        pub tenants_claim: String = String::new(),
        /// Permissions in the tenants of `tenants_claim`.
        pub tenant_permissions: Vec<Permission> = vec![Permission::Read],
    }
}

impl OidcConfig {
    /// Returns `true` if an issuer is configured.
    pub fn is_enabled(&self) -> bool {
        !self.issuer.is_empty()
    }

    /// Validates the settings without reading files or contacting the provider.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn validate(&self) -> anyhow::Result<()> {
        if *self == Self::default() {
            return Ok(());
        }

        self.validate_issuer()?;
        self.validate_client()?;

        if self.keys_refresh_period < Duration::from_secs(1) {
            bail!("auth.oidc.keys_refresh_period must be at least 1s");
        }
        if self.tenant_permissions.is_empty() || self.tenant_permissions.contains(&Permission::Operate) {
            bail!("auth.oidc.tenant_permissions must list permissions other than operate");
        }
        if self.name_claim.is_empty() {
            bail!("auth.oidc.name_claim must not be empty");
        }
        Ok(())
    }

    fn validate_issuer(&self) -> anyhow::Result<()> {
        // An issuer from an unset environment variable must not silently disable authentication.
        if self.issuer.is_empty() {
            bail!("auth.oidc.issuer is required by the other settings of auth.oidc");
        }

        let issuer = self.parse_url(&self.issuer).map_err(|error| anyhow!("auth.oidc.issuer {error}"))?;
        if issuer.query().is_some() || issuer.fragment().is_some() {
            bail!("auth.oidc.issuer must not have a query or a fragment");
        }
        Ok(())
    }

    /// Validates the settings that identify this service to the provider.
    fn validate_client(&self) -> anyhow::Result<()> {
        if self.audiences.is_empty() && self.client_id.is_empty() {
            bail!(
                "auth.oidc.audiences or auth.oidc.client_id is required, so that tokens for other services are refused"
            );
        }
        if self.audiences.iter().any(String::is_empty) {
            bail!("auth.oidc.audiences must not contain an empty string");
        }

        if !self.client_secret.is_empty() && !self.client_secret_file.is_empty() {
            bail!("auth.oidc.client_secret and auth.oidc.client_secret_file are mutually exclusive");
        }
        if !self.redirect_url.is_empty() && parse_redirect_url(&self.redirect_url).is_none() {
            bail!(
                "auth.oidc.redirect_url must be an HTTP or HTTPS URL without credentials that ends with /auth/callback"
            );
        }
        if !self.scopes.iter().any(|scope| scope == "openid") {
            bail!("auth.oidc.scopes must contain openid");
        }
        Ok(())
    }

    pub(super) fn accepts_audience(&self, audience: &str) -> bool {
        let is_listed = self.audiences.iter().any(|listed| listed == audience);
        !audience.is_empty() && (is_listed || audience == self.client_id)
    }

    /// Returns `true` if the provider runs on this machine.
    pub(super) fn is_local(&self) -> bool {
        Url::parse(&self.issuer).is_ok_and(|issuer| is_loopback(&issuer))
    }

    /// Parses a URL of the provider, and checks that it is safe to use. The error completes a sentence that begins with
    /// the name of the URL. It omits the URL, which may contain a password.
    pub(super) fn parse_url(&self, text: &str) -> anyhow::Result<Url> {
        let url = Url::parse(text).map_err(|_| anyhow!("is not a valid URL"))?;
        if !url.username().is_empty() || url.password().is_some() {
            bail!("must not contain credentials");
        }

        match url.scheme() {
            "https" => Ok(url),
            "http" if self.insecure_allow_http || (self.is_local() && is_loopback(&url)) => Ok(url),
            _ => Err(anyhow!(
                "must use https, unless it is on loopback or auth.oidc.insecure_allow_http is set"
            )),
        }
    }
}

fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    }
}
