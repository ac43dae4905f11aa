//! Credentials that can rotate at run time: secret files and OAuth 2.0 access tokens.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue};
use tokio::sync::Mutex;
use tokio::time::Instant;
use url::Url;

use crate::{Credentials, HttpClient, Request, RetryPolicy};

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
    settings: OAuth2Settings,
    token: Mutex<Option<CachedToken>>,
}

/// Settings of the OAuth 2.0 client credentials grant.
#[derive(Clone)]
pub struct OAuth2Settings {
    /// The client for token requests.
    pub http: HttpClient,
    /// The token endpoint.
    pub url: Url,
    /// The client ID.
    pub client_id: String,
    /// The client secret.
    pub client_secret: SecretSource,
    /// The scopes to request.
    pub scopes: Vec<String>,
    /// Additional form parameters of the token request.
    pub parameters: Vec<(String, String)>,
}

struct CachedToken {
    header: HeaderValue,
    expires_at: Instant,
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
                let (username, password) = (username.read().await?, password.read().await?);
                Ok(Credentials::Basic { username, password }.header()?)
            }
            Self::Token { scheme, token } => sensitive_header(&format!("{scheme} {}", token.read().await?)),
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
    /// Creates a token source. The first token is fetched on first use.
    pub fn new(settings: OAuth2Settings) -> Self {
        Self { settings, token: Mutex::new(None) }
    }

    async fn header(&self) -> Result<HeaderValue, AuthorizationError> {
        let mut token = self.token.lock().await;
        match &*token {
            Some(token) if Instant::now() < token.expires_at => Ok(token.header.clone()),
            _ => Ok(token.insert(self.settings.fetch_token().await?).header.clone()),
        }
    }
}

impl OAuth2Settings {
    async fn fetch_token(&self) -> Result<CachedToken, AuthorizationError> {
        let secret = self.client_secret.read().await?;
        // Most servers expect the secret in the `Authorization` header, but some accept it only in the body.
        match self.request_token(&secret, true).await {
            Err(AuthorizationError::Token(_)) => self.request_token(&secret, false).await,
            result => result,
        }
    }

    async fn request_token(
        &self,
        secret: &str,
        use_basic_auth: bool,
    ) -> Result<CachedToken, AuthorizationError> {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded"));
        if use_basic_auth {
            let username = self.client_id.clone();
            let password = secret.to_owned();
            headers.insert(AUTHORIZATION, Credentials::Basic { username, password }.header()?);
        }
        let body = Bytes::from(self.encode_form(if use_basic_auth { None } else { Some(secret) }));
        let request = Request { method: Method::POST, url: self.url.clone(), headers, body };
        let response = self.http.fetch(&request, &RetryPolicy::NO_RETRY, |_, _| {}).await;
        let response = response.map_err(|e| AuthorizationError::Token(e.to_string()))?;
        let response: serde_json::Value =
            serde_json::from_slice(&response).map_err(|e| AuthorizationError::Token(e.to_string()))?;
        let string_field = |key: &str| response.get(key).and_then(serde_json::Value::as_str);
        let token = string_field("access_token")
            .ok_or_else(|| AuthorizationError::Token("response has no access_token".into()))?;
        let scheme = string_field("token_type")
            .filter(|scheme| !scheme.eq_ignore_ascii_case("bearer"))
            .unwrap_or("Bearer");
        let lifetime = response
            .get("expires_in")
            .and_then(serde_json::Value::as_u64)
            .map_or(DEFAULT_TOKEN_LIFETIME, |seconds| Duration::from_secs(seconds.min(u32::MAX.into())));
        let header = sensitive_header(&format!("{scheme} {token}"))?;
        Ok(CachedToken { header, expires_at: Instant::now() + lifetime.saturating_sub(TOKEN_EXPIRY_MARGIN) })
    }

    /// Encodes the body of a token request. It includes the client ID and secret if `secret` is given.
    fn encode_form(&self, secret: Option<&str>) -> String {
        let mut form = url::form_urlencoded::Serializer::new(String::new());
        form.append_pair("grant_type", "client_credentials");
        if !self.scopes.is_empty() {
            form.append_pair("scope", &self.scopes.join(" "));
        }
        form.extend_pairs(&self.parameters);
        if let Some(secret) = secret {
            form.append_pair("client_id", &self.client_id).append_pair("client_secret", secret);
        }
        form.finish()
    }
}

fn sensitive_header(text: &str) -> Result<HeaderValue, AuthorizationError> {
    let mut value = HeaderValue::from_str(text)?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::Router;
    use axum::routing::any;

    use super::*;
    use crate::test_server::{client, serve};

    #[tokio::test]
    async fn caches_token_until_invalidated() {
        let requests = Arc::new(AtomicUsize::new(0));
        let counter = requests.clone();
        let handler = any(move |body: String| async move {
            assert!(body.contains("grant_type=client_credentials") && body.contains("scope=a+b"), "{body}");
            let index = counter.fetch_add(1, Ordering::SeqCst);
            format!(r#"{{"access_token":"t{index}","token_type":"bearer","expires_in":3600}}"#)
        });
        let settings = OAuth2Settings {
            http: client(),
            url: serve(Router::new().route("/x", handler)).await,
            client_id: "me".into(),
            client_secret: SecretSource::Inline("secret".into()),
            scopes: vec!["a".into(), "b".into()],
            parameters: vec![],
        };
        let authorization = Authorization::OAuth2(Box::new(OAuth2::new(settings)));
        for expected in ["Bearer t0", "Bearer t0"] {
            assert_eq!(authorization.header().await.unwrap(), expected);
        }
        authorization.invalidate_token().await;
        assert_eq!(authorization.header().await.unwrap(), "Bearer t1");
        assert_eq!(requests.load(Ordering::SeqCst), 2);
    }
}
