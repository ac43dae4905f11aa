//! Built-in authentication: bearer tokens and users with passwords from a file, each bound to tenants and rights.
//!
//! It is off unless the configuration names a file. Each route says in [`routes`](crate::routes) who may use it, and a
//! guard stands before it: a request without valid credentials gets 401, an account without the right or the tenant
//! 403. Other requests go on with their tenant in `X-Scope-OrgID`, as behind any proxy that authenticates. The file is read
//! again when it changes; a file that is wrong changes nothing.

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

pub use secrets::{TOKEN_BYTES_MIN, hash_password, hash_token};
pub use users::FileError;

use credentials::{Credentials, Verifier};
use users::{Account, UsersFile};

use crate::error::ApiError;
use crate::push::IMPORT;

const TENANT: &str = "x-scope-orgid";

/// Settings of the built-in authentication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuthConfig {
    /// The file of users and tokens; empty asks nobody who they are.
    pub file: PathBuf,
    /// Interval between looks at the file. Changes count sooner if it is shorter.
    #[serde(with = "skald_runtime::units::duration")]
    pub reload_period: Duration,
    /// Answers `/metrics` without credentials.
    pub metrics_open: bool,
    /// Lets everybody import entries of another store, if there is no file of users but several tenants.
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

/// A right of an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Right {
    /// The right to push.
    Write,
    /// The right to query.
    Read,
    /// The right to delete entries, and to see and change the process itself.
    Admin,
    /// The right to push entries of another store, for which most limits do not count. It needs [`Right::Write`], too.
    Import,
}

/// The accounts that may use a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Everybody, without credentials.
    Open,
    /// Everybody if `auth.metrics_open` is set, else accounts with the right `admin`.
    Metrics,
    /// Every account, whatever its rights.
    Accounts,
    /// Accounts with the right `write`.
    Write,
    /// Accounts with the right `read`.
    Read,
    /// Accounts with the right `admin`.
    Admin,
}

/// Lets accounts in as a file says, which is read again when it changes.
pub struct Auth {
    config: AuthConfig,
    users: Arc<FileWatcher<UsersFile>>,
    verifier: Verifier,
}

impl Auth {
    /// Reads the file for the first time. Returns `None` if the configuration names none.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is wrong.
    pub fn load(config: &AuthConfig) -> Result<Option<Arc<Self>>, FileError> {
        if config.file.as_os_str().is_empty() {
            return Ok(None);
        }
        let users = Arc::new(FileWatcher::load(UsersFile(config.file.clone()))?);
        Ok(Some(Arc::new(Self { config: config.clone(), users, verifier: Verifier::new() })))
    }

    /// Reads the file again when it has changed, as long as `tasks` live.
    pub fn watch(&self, tasks: &Tasks) {
        self.users.clone().watch(tasks, self.config.reload_period);
    }

    /// Returns the account whose credentials `headers` have. `peer` is the address that the request came from.
    async fn account(
        &self,
        headers: &HeaderMap,
        peer: Option<PeerAddress>,
    ) -> Result<Arc<Account>, ApiError> {
        let users = self.users.current();
        let credentials = Credentials::of(headers);
        let account = match credentials {
            Some(Credentials::Token(token)) => users.by_token(&token),
            Some(Credentials::Basic { user, password }) => {
                self.verifier.password(&users, &user, password, peer).await?
            }
            None => None,
        };
        account.ok_or_else(|| ApiError::new(StatusCode::UNAUTHORIZED, "authentication required"))
    }
}

/// Returns the tenant that a request of `account` is about: the one that it names, or the account's only one. `None`
/// means that it names none and the account has several.
fn tenant(account: &Account, request: &Request) -> Result<Option<HeaderValue>, ApiError> {
    let Some(named) = request.headers().get(TENANT) else {
        let only = account.only_tenant().map(HeaderValue::from_str);
        return only.transpose().map_err(|_| ApiError::bad_request("a tenant of the account is not valid"));
    };
    // A query may name several tenants with bars between.
    let text = named.to_str().unwrap_or_default();
    match text.split('|').find(|tenant| !account.may_act_for(tenant)) {
        None => Ok(Some(named.clone())),
        Some(other) => Err(ApiError::new(
            StatusCode::FORBIDDEN,
            format!("{} may not act for tenant {other:?}", account.name()),
        )),
    }
}

/// Stands before a route.
#[derive(Clone)]
pub(crate) struct Guard {
    pub(crate) auth: Arc<Auth>,
    pub(crate) access: Access,
}

impl Guard {
    /// Returns the account of a request with `headers`, or `None` if the route asks for none.
    async fn admit(
        &self,
        headers: &HeaderMap,
        peer: Option<PeerAddress>,
    ) -> Result<Option<Arc<Account>>, ApiError> {
        let right = match self.access {
            Access::Open => return Ok(None),
            Access::Metrics if self.auth.config.metrics_open => return Ok(None),
            Access::Accounts => None,
            Access::Write => Some(Right::Write),
            Access::Read => Some(Right::Read),
            Access::Metrics | Access::Admin => Some(Right::Admin),
        };
        let account = self.auth.account(headers, peer).await?;
        let import = headers.contains_key(IMPORT).then_some(Right::Import);
        match right.into_iter().chain(import).find(|right| !account.has(*right)) {
            None => Ok(Some(account)),
            Some(right) => Err(ApiError::new(
                StatusCode::FORBIDDEN,
                format!("{} has no right to {}", account.name(), right.name()),
            )),
        }
    }
}

/// Lets a request pass, or answers it with 401 or 403.
pub(crate) async fn check(State(guard): State<Guard>, mut request: Request, next: Next) -> Response {
    let peer = request.extensions().get().copied();
    let checked = match guard.admit(request.headers(), peer).await {
        Ok(None) => return next.run(request).await,
        Ok(Some(account)) => tenant(&account, &request),
        Err(e) => Err(e),
    };
    match checked {
        Ok(tenant) => {
            if let Some(tenant) = tenant {
                request.headers_mut().insert(TENANT, tenant);
            }
            request.headers_mut().remove(header::AUTHORIZATION);
            next.run(request).await
        }
        Err(e) => {
            let asks = e.status == StatusCode::UNAUTHORIZED;
            let mut response = e.into_response();
            if asks {
                let headers = response.headers_mut();
                for scheme in ["Basic realm=\"skald\", charset=\"UTF-8\"", "Bearer realm=\"skald\""] {
                    headers.append(header::WWW_AUTHENTICATE, HeaderValue::from_static(scheme));
                }
            }
            response
        }
    }
}

impl Right {
    fn name(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Read => "read",
            Self::Admin => "administer",
            Self::Import => "import",
        }
    }
}
