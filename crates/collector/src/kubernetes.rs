//! Kubernetes API access: client setup, object types, informers and leader election.

pub(crate) mod informer;
pub(crate) mod leader_election;
pub(crate) mod objects;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use http::header::AUTHORIZATION;
use http_body_util::BodyExt as _;
use kube::Client;
use kube::client::Body;
use skald_http_client::settings::parse_url;
use skald_secret::SecretUrl;
use tower::BoxError;

use crate::config::HttpConfig;

/// Read timeout for an explicit `api_server`. Longer than the five minutes for which a watch can be idle.
const READ_TIMEOUT: Duration = Duration::from_secs(660);

/// The settings for connecting to an API server.
pub(crate) struct ApiServerConfig<'c> {
    pub(crate) api_server: &'c SecretUrl,
    pub(crate) kubeconfig_file: &'c str,
    pub(crate) http: HttpConfig,
}

impl ApiServerConfig<'_> {
    /// Creates a client from `kubeconfig_file`, or else `api_server`, or else the in-cluster configuration.
    pub(crate) fn client(&self) -> Result<Client, String> {
        let kubeconfig = match (self.kubeconfig_file, self.api_server.expose()) {
            ("", "") => None,
            ("", _) => return self.explicit_client(),
            (file, _) => Some(Path::new(file)),
        };
        skald_kubernetes::connect(kubeconfig).map_err(|e| e.to_string())
    }

    /// Runs `kube` over our own HTTP client, because Promtail's settings (OAuth 2.0, password files) have no
    /// equivalent in a kubeconfig.
    fn explicit_client(&self) -> Result<Client, String> {
        let server = parse_url("api_server", self.api_server).map_err(|e| e.to_string())?;
        let authorization = Arc::new(self.http.authorization(&server, READ_TIMEOUT)?);
        let http = self.http.client(HeaderMap::new(), READ_TIMEOUT)?.with_base_url(&server);
        let base =
            format!("{}{}", server.origin().ascii_serialization(), server.path().trim_end_matches('/'));
        let send = move |request: http::Request<Body>| {
            let http = http.clone();
            let authorization = authorization.clone();
            let url = format!("{base}{}", request.uri());
            async move {
                let (http::request::Parts { method, mut headers, .. }, body) = request.into_parts();
                if let Some(authorization) = &*authorization {
                    headers.insert(AUTHORIZATION, authorization.header().await?);
                }
                let body = body.collect().await?.to_bytes();
                let request = skald_http_client::Request { method, url: url.parse()?, headers, body };
                let response = http.send(&request).await?;
                if response.status() == http::StatusCode::UNAUTHORIZED
                    && let Some(authorization) = &*authorization
                {
                    authorization.invalidate_token().await;
                }
                let status = response.status();
                if status.is_success() {
                    return Ok::<_, BoxError>(http::Response::from(response));
                }
                // `kube` quotes an error response in its errors and logs.
                let text =
                    http.redact(&request, String::from_utf8_lossy(&response.bytes().await?).into_owned());
                Ok(http::Response::builder().status(status).body(text.into())?)
            }
        };
        Ok(Client::new(tower::service_fn(send), "default"))
    }
}
