//! Errors of the provider's configuration, and of requests to it.

use std::path::PathBuf;

use http::StatusCode;
use skald_runtime::format_error_chain;
use skald_runtime::tls::TlsError;

/// A setting of `auth.oidc` is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// Other settings are given without an issuer.
    #[error("auth.oidc.issuer is required by the other settings of auth.oidc")]
    MissingIssuer,
    /// The issuer is not a usable URL.
    #[error("auth.oidc.issuer {0}")]
    InvalidIssuer(UrlError),
    /// The path of the discovery document cannot be appended to the issuer.
    #[error("auth.oidc.issuer must not have a query or a fragment")]
    IssuerWithQuery,
    /// Nothing identifies the tokens that are meant for this service.
    #[error(
        "auth.oidc.audiences or auth.oidc.client_id is required, so that tokens for other services are refused"
    )]
    MissingAudience,
    /// An audience is the empty string.
    #[error("auth.oidc.audiences must not contain an empty string")]
    EmptyAudience,
    /// The client secret is given both inline and as a file.
    #[error("auth.oidc.client_secret and auth.oidc.client_secret_file are mutually exclusive")]
    TwoClientSecrets,
    /// The redirect URL does not lead to the callback route.
    #[error(
        "auth.oidc.redirect_url must be an HTTP or HTTPS URL without credentials that ends with /auth/callback"
    )]
    InvalidRedirectUrl,
    /// The provider would issue no ID token.
    #[error("auth.oidc.scopes must contain openid")]
    MissingOpenidScope,
    /// The keys would be fetched too often.
    #[error("auth.oidc.keys_refresh_period must be at least 1s")]
    ShortRefreshPeriod,
    /// A tenant in a token would grant nothing, or control of the cluster.
    #[error("auth.oidc.tenant_permissions must list permissions other than operate")]
    InvalidTenantPermissions,
    /// No claim names the account.
    #[error("auth.oidc.name_claim must not be empty")]
    EmptyNameClaim,
}

/// A URL of the provider is not safe to use. The message omits the URL, which may contain a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The text is not a URL.
    #[error("is not a valid URL")]
    Malformed,
    /// The URL has a user name or a password.
    #[error("must not contain credentials")]
    HasCredentials,
    /// Anyone on the network path could forge the response.
    #[error("must use https, unless it is on loopback or auth.oidc.insecure_allow_http is set")]
    Insecure,
}

/// A [`Provider`](super::Provider) cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// A setting is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The file with the client secret is unreadable.
    #[error("auth.oidc.client_secret_file: failed to read {0}: {1}")]
    SecretFile(PathBuf, std::io::Error),
    /// The CA certificates are unreadable or invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The HTTP client cannot be built.
    #[error("auth.oidc: failed to create HTTP client: {}", format_error_chain(.0))]
    HttpClient(reqwest::Error),
    /// The metrics cannot be created.
    #[error(transparent)]
    Metrics(#[from] prometheus::Error),
}

/// A request to the provider has failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The provider is unreachable or slow.
    #[error("{}", format_error_chain(.0))]
    Transport(reqwest::Error),
    /// The body exceeds this many bytes.
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
    /// The status is not 200.
    #[error("the provider returned {0}")]
    Status(StatusCode),
    /// The body is not the expected document.
    #[error("invalid response: {0}")]
    InvalidJson(serde_json::Error),
}

impl From<reqwest::Error> for RequestError {
    fn from(error: reqwest::Error) -> Self {
        Self::Transport(error.without_url())
    }
}

/// The provider's keys cannot be fetched.
#[derive(Debug, thiserror::Error)]
pub(super) enum RefreshError {
    #[error("discovery document: {0}")]
    Discovery(RequestError),
    #[error("the provider calls itself {claimed:?}, but auth.oidc.issuer is {configured:?}")]
    WrongIssuer { claimed: String, configured: String },
    #[error("{name} {reason}")]
    InvalidEndpoint { name: &'static str, reason: UrlError },
    #[error("key set: {0}")]
    KeySet(RequestError),
    #[error("the key set has no supported signing key")]
    NoSigningKey,
}
