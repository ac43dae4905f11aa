//! Requests to the provider, and its discovery document.

use std::time::Duration;

use anyhow::{anyhow, bail};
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
/// How much of an unexpected issuer an error repeats.
const MAX_QUOTED_ISSUER_CHARS: usize = 200;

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

/// A response of the provider, read to its end.
pub struct ProviderResponse {
    /// The status code.
    pub status: StatusCode,
    /// The body, which may contain tokens.
    pub body: Vec<u8>,
}

/// Leaves out the URL, which may contain credentials.
fn transport_error(error: reqwest::Error) -> anyhow::Error {
    anyhow!(format_error_chain(&error.without_url()))
}

impl Discovery {
    /// Fetches the discovery document, and checks its issuer and URLs.
    pub(super) async fn fetch(http: &reqwest::Client, config: &OidcConfig) -> anyhow::Result<Self> {
        let url = format!("{}/.well-known/openid-configuration", config.issuer.trim_end_matches('/'));
        let document: DiscoveryDocument =
            get_json(http, &url).await.map_err(|error| anyhow!("discovery document: {error}"))?;
        if document.issuer != config.issuer {
            let claimed: String = document.issuer.chars().take(MAX_QUOTED_ISSUER_CHARS).collect();
            bail!("the provider calls itself {claimed:?}, but auth.oidc.issuer is {:?}", config.issuer);
        }

        let optional =
            |name, url: Option<String>| url.map(|url| parse_endpoint(config, name, &url)).transpose();
        Ok(Self {
            jwks_uri: parse_endpoint(config, "jwks_uri", &document.jwks_uri)?,
            authorization_endpoint: optional("authorization_endpoint", document.authorization_endpoint)?,
            token_endpoint: optional("token_endpoint", document.token_endpoint)?,
        })
    }
}

fn parse_endpoint(config: &OidcConfig, name: &str, url: &str) -> anyhow::Result<Url> {
    config.parse_url(url).map_err(|reason| anyhow!("{name} {reason}"))
}

/// Creates the client for all requests to the provider.
pub(super) fn build(config: &OidcConfig) -> anyhow::Result<reqwest::Client> {
    let mut roots = system_roots();
    if !config.ca_file.is_empty() {
        roots.roots.clear();
        Pem::read("auth.oidc.ca_file", &config.ca_file)?.add_to(&mut roots)?;
    }
    let tls = client_config(Trust::SignedBy(roots), None)?;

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
        .map_err(|error| anyhow!("auth.oidc: failed to create HTTP client: {}", format_error_chain(&error)))
}

pub(super) async fn get_json<T: DeserializeOwned>(http: &reqwest::Client, url: &str) -> anyhow::Result<T> {
    let response = send(http.get(url)).await?;
    if response.status != StatusCode::OK {
        bail!("the provider returned {}", response.status);
    }
    serde_json::from_slice(&response.body).map_err(|error| anyhow!("invalid response: {error}"))
}

/// Sends a request to the provider, and reads the response.
///
/// # Errors
/// Fails if the provider is unreachable or slow, or if the body exceeds 1 MiB.
pub async fn send(request: RequestBuilder) -> anyhow::Result<ProviderResponse> {
    let mut response = request.send().await.map_err(transport_error)?;

    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(transport_error)? {
        if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
            bail!("the response is larger than {MAX_RESPONSE_BYTES} bytes");
        }
        body.extend_from_slice(&chunk);
    }
    Ok(ProviderResponse { status: response.status(), body })
}
