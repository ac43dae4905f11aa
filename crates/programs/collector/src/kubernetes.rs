//! Kubernetes API access: client setup, object types, informers and leader election.

pub(crate) mod informer;
pub(crate) mod leader_election;
pub(crate) mod objects;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use axum::body::HttpBody;
use bytes::Bytes;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use http_body_util::BodyExt as _;
use kube::Client;
use kube::client::Body;
use skald_http_client::settings::parse_url;
use skald_http_client::{Authorization, HttpClient};
use skald_secret::SecretUrl;
use tower::BoxError;

use crate::config::HttpConfig;

/// Read timeout for an explicit `api_server`. Longer than the five minutes for which a watch can be idle.
const READ_TIMEOUT: Duration = Duration::from_secs(660);

/// Creates a client from `kubeconfig_file`, or else `api_server`, or else the in-cluster configuration.
pub(crate) fn connect(
    api_server: &SecretUrl,
    kubeconfig_file: &str,
    http: &HttpConfig<'_>,
) -> Result<Client> {
    if !kubeconfig_file.is_empty() || api_server.expose().is_empty() {
        let kubeconfig = (!kubeconfig_file.is_empty()).then_some(Path::new(kubeconfig_file));
        return Ok(skald_kubernetes::connect(kubeconfig)?);
    }

    // Run `kube` over our own HTTP client, because Promtail's settings (OAuth 2.0, password files) have no
    // equivalent in a kubeconfig.
    let server = parse_url("api_server", api_server)?;
    let transport = Arc::new(Transport {
        authorization: http.credentials.authorization(&server, READ_TIMEOUT)?,
        http: http.client(HeaderMap::new(), READ_TIMEOUT)?.with_base_url(&server),
        base_url: format!("{}{}", server.origin().ascii_serialization(), server.path().trim_end_matches('/')),
    });
    Ok(Client::new(tower::service_fn(move |request| transport.clone().send(request)), "default"))
}

/// Sends the requests of a `kube` client to an explicit `api_server`.
struct Transport {
    http: HttpClient,
    authorization: Option<Authorization>,
    base_url: String,
}

impl Transport {
    async fn send(
        self: Arc<Self>,
        request: http::Request<Body>,
    ) -> Result<http::Response<impl HttpBody<Data = Bytes, Error: Into<BoxError>>>, BoxError> {
        let url = format!("{}{}", self.base_url, request.uri());
        let (http::request::Parts { method, mut headers, .. }, body) = request.into_parts();
        if let Some(authorization) = &self.authorization {
            headers.insert(AUTHORIZATION, authorization.header().await?);
        }
        let body = body.collect().await?.to_bytes();
        let request = skald_http_client::Request { method, url: url.parse()?, headers, body };

        let response = self.http.send(&request).await?;
        if response.status() == http::StatusCode::UNAUTHORIZED
            && let Some(authorization) = &self.authorization
        {
            authorization.invalidate_token().await;
        }

        let status = response.status();
        if status.is_success() {
            return Ok(http::Response::from(response));
        }

        // `kube` quotes an error response in its errors and logs, so remove any credentials that the server
        // echoed.
        let text = String::from_utf8_lossy(&response.bytes().await?).into_owned();
        let text = self.http.redact(&request, text);
        Ok(http::Response::builder().status(status).body(text.into())?)
    }
}
