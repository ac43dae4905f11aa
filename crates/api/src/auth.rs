//! Built-in authentication and authorization: bearer tokens and HTTP basic auth, configured in a users file.
//!
//! Disabled unless `auth.file` is set. Each route in [`routes`](crate::routes) declares an [`Access`] level,
//! which a middleware enforces. A request without valid credentials gets 401. An account that lacks the
//! permission or access to the tenant gets 403. Authorized requests continue with their tenant in
//! `X-Scope-OrgID`, as they would behind an authenticating proxy. The file is reloaded when it changes; if
//! the new version is invalid, the previous one stays in effect.

mod credentials;
mod secrets;
#[cfg(test)]
mod tests;
mod users;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use serde::{Deserialize, Serialize};
use skald_runtime::Tasks;
use skald_runtime::http::PeerAddress;
use skald_runtime::reload::FileWatcher;

pub use secrets::{MIN_TOKEN_BYTES, hash_password, hash_token};
pub use users::UsersFileError;

use credentials::{Credentials, PasswordVerifier};
use users::{Account, UsersFile};

use crate::error::ApiError;
use crate::push::IMPORT_HEADER;

const TENANT_HEADER: &str = "x-scope-orgid";

/// Configuration of the built-in authentication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuthConfig {
    /// Path of the file with users and tokens. An empty path disables authentication.
    pub file: PathBuf,
    /// Interval at which the file is polled for changes.
    #[serde(with = "skald_runtime::units::duration")]
    pub reload_period: Duration,
    /// Serves `/metrics` without authentication.
    pub metrics_open: bool,
    /// Allows any client to import entries from another store when multi-tenancy is enabled and `file` is not
    /// set.
    pub imports_open: bool,
}

impl Default for AuthConfig {
    fn default() -> Self {
        Self {
            file: PathBuf::new(),
            reload_period: Duration::from_secs(10),
            metrics_open: true,
            imports_open: false,
        }
    }
}

/// A permission of an account, listed under `permissions` in the users file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Permission {
    /// Push entries.
    Write,
    /// Run queries.
    Read,
    /// Delete entries, and inspect and control the process.
    Admin,
    /// Import entries from another store, bypassing most limits. Also requires [`Permission::Write`].
    Import,
}

/// The access level that a route requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// No authentication.
    Open,
    /// No authentication if `auth.metrics_open` is set, otherwise the `admin` permission.
    Metrics,
    /// Any authenticated account, regardless of its permissions.
    Authenticated,
    /// The `write` permission.
    Write,
    /// The `read` permission.
    Read,
    /// The `admin` permission.
    Admin,
}

/// Authenticates requests against the users file.
pub struct Auth {
    config: AuthConfig,
    users: Arc<FileWatcher<UsersFile>>,
    verifier: PasswordVerifier,
}

impl Auth {
    /// Loads the users file. Returns `None` if none is configured.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid.
    pub fn load(config: &AuthConfig) -> Result<Option<Arc<Self>>, UsersFileError> {
        if config.file.as_os_str().is_empty() {
            return Ok(None);
        }
        let users = Arc::new(FileWatcher::load(UsersFile(config.file.clone()))?);
        Ok(Some(Arc::new(Self { config: config.clone(), users, verifier: PasswordVerifier::new() })))
    }

    /// Spawns a background task on `tasks` that reloads the file when it changes.
    pub fn watch(&self, tasks: &Tasks) {
        self.users.clone().watch(tasks, self.config.reload_period);
    }

    /// Returns the account that matches the credentials in `headers`. `peer` is the client's address.
    async fn authenticate(
        &self,
        headers: &HeaderMap,
        peer: Option<PeerAddress>,
    ) -> Result<Arc<Account>, ApiError> {
        let users = self.users.current();
        let credentials = Credentials::from_headers(headers);
        let account = match credentials {
            Some(Credentials::Token(token)) => users.by_token(&token),
            Some(Credentials::Basic { user, password }) => {
                self.verifier.verify(&users, &user, password, peer).await?
            }
            None => None,
        };
        account.ok_or_else(|| ApiError::new(StatusCode::UNAUTHORIZED, "authentication required"))
    }
}

/// Returns the request's tenant header after checking that `account` may access its tenants.
///
/// Without the header, defaults to the account's sole tenant, or returns `None` if the account has several.
fn resolve_tenant(account: &Account, request: &Request) -> Result<Option<HeaderValue>, ApiError> {
    let Some(requested) = request.headers().get(TENANT_HEADER) else {
        let sole = account.sole_tenant().map(HeaderValue::from_str);
        return sole.transpose().map_err(|_| ApiError::bad_request("account has an invalid tenant ID"));
    };
    // A multi-tenant query separates tenants with `|`.
    let tenants = requested.to_str().unwrap_or_default();
    match tenants.split('|').find(|tenant| !account.can_access_tenant(tenant)) {
        None => Ok(Some(requested.clone())),
        Some(forbidden) => Err(ApiError::new(
            StatusCode::FORBIDDEN,
            format!("account {} has no access to tenant {forbidden:?}", account.name()),
        )),
    }
}

/// Per-route state of the [`require_auth`] middleware.
#[derive(Clone)]
pub(crate) struct AuthGuard {
    pub(crate) auth: Arc<Auth>,
    pub(crate) access: Access,
}

impl AuthGuard {
    /// Authenticates and authorizes a request. Returns `None` if the route needs no authentication.
    async fn authorize(
        &self,
        headers: &HeaderMap,
        peer: Option<PeerAddress>,
    ) -> Result<Option<Arc<Account>>, ApiError> {
        let permission = match self.access {
            Access::Open => return Ok(None),
            Access::Metrics if self.auth.config.metrics_open => return Ok(None),
            Access::Authenticated => None,
            Access::Write => Some(Permission::Write),
            Access::Read => Some(Permission::Read),
            Access::Metrics | Access::Admin => Some(Permission::Admin),
        };
        let account = self.auth.authenticate(headers, peer).await?;
        let import = headers.contains_key(IMPORT_HEADER).then_some(Permission::Import);
        match permission.into_iter().chain(import).find(|permission| !account.has_permission(*permission)) {
            None => Ok(Some(account)),
            Some(permission) => Err(ApiError::new(
                StatusCode::FORBIDDEN,
                format!("account {} has no permission to {}", account.name(), permission.verb()),
            )),
        }
    }
}

/// Middleware that forwards authorized requests and rejects others with 401 or 403.
pub(crate) async fn require_auth(
    State(guard): State<AuthGuard>,
    mut request: Request,
    next: Next,
) -> Response {
    let peer = request.extensions().get().copied();
    let result = match guard.authorize(request.headers(), peer).await {
        Ok(None) => return next.run(request).await,
        Ok(Some(account)) => resolve_tenant(&account, &request),
        Err(e) => Err(e),
    };
    match result {
        Ok(tenant) => {
            if let Some(tenant) = tenant {
                request.headers_mut().insert(TENANT_HEADER, tenant);
            }
            request.headers_mut().remove(header::AUTHORIZATION);
            next.run(request).await
        }
        Err(e) => {
            let needs_challenge = e.status == StatusCode::UNAUTHORIZED;
            let mut response = e.into_response();
            if needs_challenge {
                let headers = response.headers_mut();
                for scheme in ["Basic realm=\"skald\", charset=\"UTF-8\"", "Bearer realm=\"skald\""] {
                    headers.append(header::WWW_AUTHENTICATE, HeaderValue::from_static(scheme));
                }
            }
            response
        }
    }
}

impl Permission {
    fn verb(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Read => "read",
            Self::Admin => "administer",
            Self::Import => "import",
        }
    }
}
