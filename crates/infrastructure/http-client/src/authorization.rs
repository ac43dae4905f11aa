//! Credentials that can rotate at run time: secret files and OAuth 2.0 access tokens.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue};
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;
use url::Url;

use crate::{HttpClient, Request, authorization_header, basic_authorization};

/// A secret that is given inline or read from a file on every use.
#[derive(Clone)]
pub enum SecretSource {
    /// The value of the secret.
    Inline(String),
    /// The path of a file that contains the secret. Surrounding whitespace is trimmed.
    File(PathBuf),
}

/// Source of the `Authorization` header.
pub enum Authorization {
    /// HTTP Basic authentication (RFC 7617).
    Basic {
        /// The username.
        username: SecretSource,
        /// The password.
        password: SecretSource,
    },
    /// A header of the form `<scheme> <token>`.
    Token {
        /// The authentication scheme, for example `Bearer`.
        scheme: String,
        /// The token.
        token: SecretSource,
    },
    /// Access tokens from an OAuth 2.0 authorization server.
    OAuth2(Box<OAuth2>),
}

/// Fetches and caches access tokens with the OAuth 2.0 client credentials grant (RFC 6749, section 4.4).
pub struct OAuth2 {
    pub(crate) http: HttpClient,
    /// The token endpoint.
    pub(crate) url: Url,
    pub(crate) client_id: String,
    pub(crate) client_secret: SecretSource,
    pub(crate) scopes: Vec<String>,
    /// Further parameters of the token request.
    pub(crate) parameters: Vec<(String, String)>,
    pub(crate) token: Mutex<Option<CachedToken>>,
}

pub(crate) struct CachedToken {
    header: HeaderValue,
    expires_at: Instant,
}

/// Where a token request carries the client ID and secret.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SecretLocation {
    Header,
    Body,
}

/// A failure to build the `Authorization` header.
#[derive(Debug, thiserror::Error)]
pub enum AuthorizationError {
    /// A secret file could not be read.
    #[error("failed to read the secret in {}: {source}", path.display())]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The secret contains characters that are invalid in an HTTP header.
    #[error("credentials contain characters that are invalid in an HTTP header")]
    InvalidHeaderValue(#[from] http::header::InvalidHeaderValue),
    /// The token request failed.
    #[error("failed to fetch OAuth2 token: {0}")]
    Token(String),
}

/// A token is refreshed this long before it expires.
const TOKEN_EXPIRY_MARGIN: Duration = Duration::from_secs(10);

/// Assumed lifetime of a token whose response has no `expires_in`.
const DEFAULT_TOKEN_LIFETIME: Duration = Duration::from_secs(600);

impl SecretSource {
    async fn read(&self) -> Result<String, AuthorizationError> {
        match self {
            Self::Inline(secret) => Ok(secret.clone()),
            Self::File(path) => match tokio::fs::read_to_string(path).await {
                Ok(secret) => Ok(secret.trim().to_owned()),
                Err(source) => Err(AuthorizationError::File { path: path.clone(), source }),
            },
        }
    }
}

impl Authorization {
    /// Returns the header value for the next request.
    ///
    /// # Errors
    /// Fails if a secret file is unreadable, the token request fails, or the header value is invalid.
    pub async fn header(&self) -> Result<HeaderValue, AuthorizationError> {
        match self {
            Self::Basic { username, password } => {
                Ok(basic_authorization(&username.read().await?, &password.read().await?))
            }
            Self::Token { scheme, token } => Ok(authorization_header(scheme, &token.read().await?)?),
            Self::OAuth2(oauth2) => oauth2.header().await,
        }
    }

    /// Discards the cached OAuth 2.0 token, if any. Call this after a server has rejected it.
    pub async fn invalidate_token(&self) {
        if let Self::OAuth2(oauth2) = self {
            *oauth2.token.lock().await = None;
        }
    }
}

impl OAuth2 {
    async fn header(&self) -> Result<HeaderValue, AuthorizationError> {
        // The lock is held during the fetch, so that concurrent requests share one new token.
        let mut cached = self.token.lock().await;
        if let Some(token) = &*cached
            && Instant::now() < token.expires_at
        {
            return Ok(token.header.clone());
        }

        let token = cached.insert(self.fetch_token().await?);
        Ok(token.header.clone())
    }

    async fn fetch_token(&self) -> Result<CachedToken, AuthorizationError> {
        let secret = self.client_secret.read().await?;
        // Most servers expect the secret in the `Authorization` header, but some accept it only in the body.
        match self.request_token(&secret, SecretLocation::Header).await {
            Err(AuthorizationError::Token(_)) => self.request_token(&secret, SecretLocation::Body).await,
            result => result,
        }
    }

    async fn request_token(
        &self,
        secret: &str,
        location: SecretLocation,
    ) -> Result<CachedToken, AuthorizationError> {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded"));
        if location == SecretLocation::Header {
            headers.insert(AUTHORIZATION, basic_authorization(&self.client_id, secret));
        }
        let body = Bytes::from(self.encode_form(secret, location));
        let request = Request { method: Method::POST, url: self.url.clone(), headers, body };

        let body = self.http.fetch_once(&request).await.map_err(token_error)?;
        CachedToken::from_response(&serde_json::from_slice(&body).map_err(token_error)?)
    }

    /// Encodes the body of a token request.
    fn encode_form(&self, secret: &str, location: SecretLocation) -> String {
        let mut form = url::form_urlencoded::Serializer::new(String::new());
        form.append_pair("grant_type", "client_credentials");
        if !self.scopes.is_empty() {
            form.append_pair("scope", &self.scopes.join(" "));
        }
        form.extend_pairs(&self.parameters);
        if location == SecretLocation::Body {
            form.append_pair("client_id", &self.client_id).append_pair("client_secret", secret);
        }
        form.finish()
    }
}

impl CachedToken {
    fn from_response(response: &Value) -> Result<Self, AuthorizationError> {
        let token =
            response["access_token"].as_str().ok_or_else(|| token_error("response has no access_token"))?;
        let scheme = match response["token_type"].as_str() {
            Some(scheme) if !scheme.eq_ignore_ascii_case("bearer") => scheme,
            _ => "Bearer",
        };
        let header = authorization_header(scheme, token)?;

        let lifetime = match response["expires_in"].as_u64() {
            // The cap keeps the addition below from overflowing.
            Some(seconds) => Duration::from_secs(seconds.min(u32::MAX.into())),
            None => DEFAULT_TOKEN_LIFETIME,
        };
        let expires_at = Instant::now() + lifetime.saturating_sub(TOKEN_EXPIRY_MARGIN);
        Ok(Self { header, expires_at })
    }
}

fn token_error(cause: impl std::fmt::Display) -> AuthorizationError {
    AuthorizationError::Token(cause.to_string())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::Router;
    use axum::routing::any;
    use skald_testkit::http::serve;

    use super::*;
    use crate::test_client::client;

    #[tokio::test]
    async fn caches_token_until_invalidated() {
        let requests = Arc::new(AtomicUsize::new(0));
        let counter = requests.clone();
        let handler = any(move |body: String| async move {
            assert!(body.contains("grant_type=client_credentials") && body.contains("scope=a+b"), "{body}");
            let index = counter.fetch_add(1, Ordering::SeqCst);
            format!(r#"{{"access_token":"t{index}","token_type":"bearer","expires_in":3600}}"#)
        });
        let source = OAuth2 {
            http: client(),
            url: serve(Router::new().route("/x", handler)).await,
            client_id: "me".into(),
            client_secret: SecretSource::Inline("secret".into()),
            scopes: vec!["a".into(), "b".into()],
            parameters: vec![],
            token: Mutex::default(),
        };
        let authorization = Authorization::OAuth2(Box::new(source));
        for expected in ["Bearer t0", "Bearer t0"] {
            assert_eq!(authorization.header().await.unwrap(), expected);
        }
        authorization.invalidate_token().await;
        assert_eq!(authorization.header().await.unwrap(), "Bearer t1");
        assert_eq!(requests.load(Ordering::SeqCst), 2);
    }
}
