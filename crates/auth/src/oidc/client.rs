//! Requests to the provider, and its discovery document.

use std::time::Duration;

use http::StatusCode;
use reqwest::RequestBuilder;
use reqwest::redirect::Policy;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skald_runtime::format_error_chain;
use skald_runtime::tls::{Pem, Trust, client_config, system_roots};
use url::Url;

use super::OidcConfig;

/// Deadline of a request, including its response body.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
/// Key sets, discovery documents and token responses have a few kilobytes.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// The provider's endpoints (OpenID Connect Discovery 1.0, section 3).
///
/// A provider without interactive users, such as Kubernetes, has only `jwks_uri`.
#[derive(Clone, Debug)]
pub struct Discovery {
    /// Serves the signing keys.
    pub jwks_uri: Url,
    /// Where a browser signs in.
    pub authorization_endpoint: Option<Url>,
    /// Exchanges an authorization code for tokens.
    pub token_endpoint: Option<Url>,
}

#[derive(Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    jwks_uri: String,
    authorization_endpoint: Option<String>,
    token_endpoint: Option<String>,
}

impl Discovery {
    /// Fetches the discovery document, and checks its issuer and URLs.
    pub(super) async fn fetch(http: &reqwest::Client, config: &OidcConfig) -> Result<Self, String> {
        let url = format!("{}/.well-known/openid-configuration", config.issuer.trim_end_matches('/'));
        let document: DiscoveryDocument =
            get_json(http, &url).await.map_err(|e| format!("discovery document: {e}"))?;
        if document.issuer != config.issuer {
            return Err(format!(
                "the provider calls itself {:?}, but auth.oidc.issuer is {:?}",
                document.issuer.chars().take(200).collect::<String>(),
                config.issuer
            ));
        }
        let parse = |name: &str, url: &str| config.parse_url(url).map_err(|e| format!("{name} {e}"));
        let optional = |name: &str, url: Option<String>| url.map(|url| parse(name, &url)).transpose();
        Ok(Self {
            jwks_uri: parse("jwks_uri", &document.jwks_uri)?,
            authorization_endpoint: optional("authorization_endpoint", document.authorization_endpoint)?,
            token_endpoint: optional("token_endpoint", document.token_endpoint)?,
        })
    }
}

pub(super) fn build(config: &OidcConfig) -> Result<reqwest::Client, String> {
    let mut roots = system_roots();
    if !config.ca_file.as_os_str().is_empty() {
        roots.roots.clear();
        let authorities = Pem::read("auth.oidc.ca_file", &config.ca_file);
        authorities.and_then(|pem| pem.add_to(&mut roots)).map_err(|e| e.to_string())?;
    }
    let tls = client_config(Trust::SignedBy(roots), None).map_err(|e| e.to_string())?;
    let mut builder = reqwest::Client::builder()
        .user_agent(concat!("skald/", env!("CARGO_PKG_VERSION")))
        .tls_backend_preconfigured(tls)
        .timeout(TIMEOUT)
        // A redirect could lead to plain HTTP, or send the client secret to another host.
        .redirect(Policy::none());
    if config.is_local() {
        builder = builder.no_proxy();
    }
    builder
        .build()
        .map_err(|e| format!("auth.oidc: failed to create HTTP client: {}", format_error_chain(&e)))
}

pub(super) async fn get_json<T: DeserializeOwned>(http: &reqwest::Client, url: &str) -> Result<T, String> {
    let (status, body) = send(http.get(url)).await?;
    if status != StatusCode::OK {
        return Err(format!("the provider returned {status}"));
    }
    serde_json::from_slice(&body).map_err(|e| format!("invalid response: {e}"))
}

/// Sends a request to the provider, and returns the status and the body.
///
/// # Errors
/// Fails if the provider is unreachable or slow, or if the body exceeds 1 MiB.
pub async fn send(request: RequestBuilder) -> Result<(StatusCode, Vec<u8>), String> {
    let describe = |e: reqwest::Error| format_error_chain(&e.without_url());
    let mut response = request.send().await.map_err(describe)?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(describe)? {
        if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
            return Err(format!("the response is larger than {MAX_RESPONSE_BYTES} bytes"));
        }
        body.extend_from_slice(&chunk);
    }
    Ok((response.status(), body))
}
