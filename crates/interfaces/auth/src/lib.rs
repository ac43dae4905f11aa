//! Authentication, authorization and the [audit log](audit).
//!
//! Each [`Route`] declares an [`Access`] level, and every request passes through one
//! middleware that enforces it. A request without valid credentials gets 401. An [`Account`] whose
//! [`Grant`]s lack a permission in the request's tenant gets 403. Authorized requests continue with their
//! tenant in `X-Scope-OrgID`, as they would behind an authenticating proxy.
//!
//! Authentication is disabled unless `auth.file` or [`auth.oidc.issuer`](oidc) is set. The file is reloaded
//! when it changes. While it is invalid, only the accounts whose entries are unchanged stay in effect.

mod account;
mod anonymous;
pub mod audit;
mod caller;
mod credentials;
mod metrics_token;
pub mod oidc;
mod owner;
mod policy;
mod reauthenticate;
mod refusal;
mod route;
mod secrets;
pub mod signin;
#[cfg(test)]
mod tests;
mod users;
pub mod whoami;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use prometheus::Registry;
use serde::{Deserialize, Serialize};
use skald_http::config::{Config, IMPORT_HEADER};
use skald_http::error::ApiError;
use skald_http::tenant::{TENANT_HEADER, query_tenant};
use skald_model::TenantId;
use skald_runtime::http::PeerAddress;
use skald_runtime::reload::FileWatcher;
use skald_runtime::{Clock, SystemClock, Tasks};

use credentials::{Credentials, PasswordVerifier};
use metrics_token::MetricsTokenFile;
use oidc::{ID_TOKEN_HEADER, OidcConfig, Provider};
use refusal::Refusal;
use signin::SignIn;
use users::UsersFile;

pub use account::{Account, AccountKind, Grant, Permission};
pub use anonymous::{AdminOpen, Exposure};
pub use caller::{Access, Caller};
pub use policy::label_policy;
pub use reauthenticate::Reauthenticator;
pub use route::Route;
pub use secrets::{MIN_TOKEN_BYTES, hash_password, hash_token};
pub use skald_http::config::MetricsOpen;

skald_config::with_defaults! {
    /// Configuration of the built-in authentication.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct AuthConfig {
        /// File that defines users, tokens and groups. If neither this nor `auth.oidc.issuer` is set, requests need no
        /// credentials.
        pub file: PathBuf = PathBuf::new(),
        /// How often the file is checked for changes.
        #[serde(with = "skald_config::units::duration")]
        pub reload_period: Duration = Duration::from_secs(10),
        /// Serve `/metrics` without credentials: `true`, `false`, or `auto`, which [closes it](access.md#metrics)
        /// if the server has accounts or `lbac.enabled` is set.
        pub metrics_open: MetricsOpen = MetricsOpen::Auto,
        /// File with a bearer token that may read `/metrics` and nothing else, for a server with accounts.
        pub metrics_token_file: PathBuf = PathBuf::new(),
        /// Allow [destructive routes](security-model.md#without-accounts), such as delete requests, on a server without
        /// accounts: `true`, `false`, or `auto`, which allows them only if the server listens on loopback. The default of
        /// a Loki file is `loki`: like `auto`, but delete requests are allowed exactly if `compactor.retention_enabled` is set.
        pub admin_open: AdminOpen = AdminOpen::Auto,
        /// Allow every client that can push to [import](from-loki.md#import-existing-logs) old entries, bypassing age and
        /// rate limits. Applies only when `auth_enabled` is `true` and `auth.file` is unset.
        pub imports_open: bool = false,
        /// Start with authentication enabled although processes without credentials can use gossip or gRPC; see [Securing a
        /// cluster](security.md#secure-the-cluster).
        pub cluster_open: bool = false,
        /// The OpenID Connect provider whose tokens are accepted.
        pub oidc: OidcConfig = OidcConfig::default(),
    }
}

impl AuthConfig {
    /// Returns `true` if requests need credentials.
    pub fn is_enabled(&self) -> bool {
        !self.file.is_empty() || self.oidc.is_enabled()
    }
}

/// Authenticates requests against the users file and the OpenID Connect provider.
pub struct Auth {
    config: AuthConfig,
    users: Arc<FileWatcher<UsersFile>>,
    metrics_token: Option<Arc<FileWatcher<MetricsTokenFile>>>,
    verifier: PasswordVerifier,
    oidc: Option<Arc<Provider>>,
}

impl Auth {
    /// Loads the users file. Returns `None` if authentication is disabled.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid. Does not contact the provider.
    pub fn load(config: &AuthConfig) -> anyhow::Result<Option<Arc<Self>>> {
        Self::load_with_clock(config, Arc::new(SystemClock))
    }

    fn load_with_clock(config: &AuthConfig, clock: Arc<dyn Clock>) -> anyhow::Result<Option<Arc<Self>>> {
        if !config.is_enabled() {
            return Ok(None);
        }

        let users = FileWatcher::load(UsersFile::new(config.file.clone()))
            .map_err(|error| anyhow!("auth.file: {error}"))?;
        Ok(Some(Arc::new(Self {
            config: config.clone(),
            users: Arc::new(users),
            metrics_token: MetricsTokenFile::load(&config.metrics_token_file)?.map(Arc::new),
            verifier: PasswordVerifier::new(),
            oidc: Provider::new(&config.oidc, clock)?,
        })))
    }

    /// Spawns the background tasks that reload the file when it changes, and fetch the provider's keys.
    pub fn watch(&self, tasks: &Tasks) {
        self.users.clone().watch(tasks, self.config.reload_period);
        if let Some(token) = &self.metrics_token {
            token.clone().watch(tasks, self.config.reload_period);
        }
        if let Some(provider) = &self.oidc {
            provider.clone().watch(tasks);
        }
    }

    /// Registers the metrics of the users file and the provider.
    ///
    /// # Errors
    /// Fails if they are already registered.
    pub fn register_metrics(&self, registry: &Registry) -> prometheus::Result<()> {
        registry.register(Box::new(self.users.source().last_reload_successful.clone()))?;
        if let Some(provider) = &self.oidc {
            provider.register_metrics(registry)?;
        }
        Ok(())
    }

    /// Returns `true` if any grant in the users file is limited by selectors.
    pub fn has_selectors(&self) -> bool {
        self.users.current().has_selectors()
    }

    /// Returns the user name in credentials that were not accepted, if there is such a user. Any other name may
    /// be a password that was typed into the wrong field.
    fn claimed_user(&self, headers: &HeaderMap) -> Option<String> {
        let Credentials::Basic { user, .. } = Credentials::from_headers(headers)? else { return None };
        let exists = self.users.current().by_name(&user).is_some();
        exists.then_some(user)
    }

    /// Returns the account that matches the credentials in `headers`. `peer` is the client's address.
    async fn authenticate(
        &self,
        headers: &HeaderMap,
        peer: Option<PeerAddress>,
    ) -> Result<Arc<Account>, Refusal> {
        let users = self.users.current();
        let credentials = Credentials::from_headers(headers);
        if credentials.as_ref().is_some_and(|credentials| users.is_suspended(credentials)) {
            // Agents drop a batch after 401, and retry it after 503.
            let message = "this account is suspended until the server's operator has corrected auth.file";
            return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, message).into());
        }

        let account = match credentials {
            Some(Credentials::Token(token)) => {
                match users.by_token(&token).or_else(|| self.scraper(&token)) {
                    Some(account) => Some(account),
                    None => self.authenticate_oidc(&token, headers.get(ID_TOKEN_HEADER)).await?,
                }
            }
            Some(Credentials::Basic { user, password }) => {
                self.verifier.verify(&users, &user, password, peer).await?
            }
            None => None,
        };

        account.ok_or_else(|| ApiError::new(StatusCode::UNAUTHORIZED, "authentication required").into())
    }

    /// Returns the account of `token` if it is that of `auth.metrics_token_file`.
    fn scraper(&self, token: &str) -> Option<Arc<Account>> {
        self.metrics_token.as_ref()?.current().account(token)
    }
}

/// Per-route state of the [`require_auth`] middleware.
#[derive(Clone)]
pub struct AuthGuard {
    /// `None` if authentication is disabled.
    pub auth: Option<Arc<Auth>>,
    /// The configuration of the API.
    pub config: Arc<Config>,
    /// What the route requires.
    pub access: Access,
}

/// Middleware that forwards authorized requests with their [`Caller`], and rejects others with 401 or 403.
pub async fn require_auth(State(guard): State<AuthGuard>, request: Request, next: Next) -> Response {
    let (mut parts, body) = request.into_parts();
    let mut caller = Caller { account: None, tenant: None };
    let admitted = guard.admit(&mut caller, &mut parts).await;

    audit::note_caller(&parts.extensions, &caller);
    if let Some(user) = guard.required_auth().and_then(|auth| auth.claimed_user(&parts.headers)) {
        audit::note(&parts.extensions, "claimed_user", &user);
    }

    match admitted {
        Ok(()) => next.run(Request::from_parts(parts, body)).await,
        Err(refusal) => match guard.sign_in() {
            Some(sign_in) => sign_in.adapt_refusal(&parts, refusal.into_response()),
            None => refusal.into_response(),
        },
    }
}

impl AuthGuard {
    /// Decides whether a request may proceed, and prepares it for its handler. Fills in `caller` step by
    /// step, so that it also describes a refused request.
    async fn admit(&self, caller: &mut Caller, parts: &mut Parts) -> Result<(), Refusal> {
        if let Some(auth) = self.required_auth() {
            caller.account = Some(self.take_credentials(auth, parts).await?);
        } else if self.access == Access::Metrics && self.auth.is_none() && !self.are_metrics_open() {
            let message = "/metrics is closed because lbac.enabled is set; block it at your proxy, then set \
                           auth.metrics_open to true";
            return Err(ApiError::new(StatusCode::FORBIDDEN, message).into());
        }

        caller.tenant = self.resolve_tenant(caller.account.as_deref(), &mut parts.headers)?;
        if let Some(account) = &caller.account {
            let is_import = parts.headers.contains_key(IMPORT_HEADER);
            caller::authorize(account, self.access, caller.tenant.as_ref(), is_import)?;
        }

        let policy = policy::for_request(caller, self.access, &parts.headers, self.config.lbac_enabled)?;
        parts.extensions.insert(policy);
        parts.extensions.insert(caller.clone());
        Ok(())
    }

    /// Authenticates a request, and removes its credentials from the headers that the handler sees.
    async fn take_credentials(&self, auth: &Arc<Auth>, parts: &mut Parts) -> Result<Arc<Account>, Refusal> {
        if let Some(sign_in) = self.sign_in() {
            sign_in.adopt_session(parts);
        }

        let peer = parts.extensions.get().copied();
        let account = auth.authenticate(&parts.headers, peer).await?;
        if self.access == Access::Read {
            parts.extensions.insert(Reauthenticator::new(auth, &parts.headers, peer, &account));
        }

        parts.headers.remove(header::AUTHORIZATION);
        parts.headers.remove(ID_TOKEN_HEADER);
        Ok(account)
    }

    fn sign_in(&self) -> Option<SignIn> {
        SignIn::new(self.auth.as_deref(), &self.config)
    }

    /// Returns the authenticator, unless the route needs no credentials.
    fn required_auth(&self) -> Option<&Arc<Auth>> {
        match self.access {
            Access::Open => None,
            Access::Metrics if self.are_metrics_open() => None,
            _ => self.auth.as_ref(),
        }
    }

    fn are_metrics_open(&self) -> bool {
        match self.config.metrics_open {
            MetricsOpen::Always => true,
            MetricsOpen::Auto | MetricsOpen::Never => self.auth.is_none() && !self.config.lbac_enabled,
        }
    }

    /// Returns the tenant that the request acts on. For an account, `X-Scope-OrgID` defaults to its sole
    /// tenant, and is rewritten so that the handler reads exactly the tenant that is authorized.
    fn resolve_tenant(
        &self,
        account: Option<&Account>,
        headers: &mut HeaderMap,
    ) -> Result<Option<TenantId>, ApiError> {
        let Some(&permission) = self.access.tenant_permissions().first() else {
            // A proxy that authenticates in Skald's place can limit the list of active queries to a tenant.
            if self.auth.is_some() || self.access != Access::Operate {
                headers.remove(TENANT_HEADER);
            }
            return Ok(None);
        };

        let Some(account) = account else { return Ok(query_tenant(headers, &self.config).ok()) };

        let tenant = match headers.get(TENANT_HEADER) {
            Some(ids) => Some(TenantId::parse_multi(ids.to_str().map_err(|_| invalid_tenant())?)?),
            None => account.sole_tenant(permission),
        };
        if let Some(tenant) = &tenant {
            headers
                .insert(TENANT_HEADER, HeaderValue::from_str(tenant.as_str()).map_err(|_| invalid_tenant())?);
        }
        Ok(tenant)
    }
}

fn invalid_tenant() -> ApiError {
    ApiError::bad_request("tenant ID contains unsupported characters")
}
