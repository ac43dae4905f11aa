//! Requests to the API server.

use std::fs;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue};
use http::{Method, StatusCode};
use rustls::{ClientConfig, RootCertStore};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skald_push::{Authorization, Error, HttpClient, HttpResponse, HttpSettings, Request, SecretSource};
use skald_runtime::tls::{Pem, Trust, client_config};
use url::Url;

use crate::kubeconfig;

/// The longest wait for the next part of an answer. A watch may have nothing to tell for as long as it is open; broken
/// connections are found earlier, by TCP itself.
pub const READ_TIMEOUT: Duration = Duration::from_secs(660);

/// The longest wait for the whole answer to a request that is no watch.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// The folder with the credentials that each pod has.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// A client cannot be set up.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct SetupError(pub(crate) String);

impl SetupError {
    pub(crate) fn of(attempt: &str, error: impl std::fmt::Display) -> Self {
        Self(format!("{attempt}: {error}"))
    }
}

/// Makes requests to one API server.
pub struct Client {
    http: HttpClient,
    server: Url,
    authorization: Option<Authorization>,
    /// The namespace of the pod that this process runs in, or of the context of a kubeconfig file.
    pub namespace: Option<String>,
}

impl Client {
    /// Sets up a client. `http` should wait for [`READ_TIMEOUT`], or watches end early.
    pub fn new(server: Url, http: HttpClient, authorization: Option<Authorization>) -> Self {
        Self { http, server, authorization, namespace: None }
    }

    /// Sets up a client with what each pod has: a service account, and the address of the API server in the variables
    /// `KUBERNETES_SERVICE_HOST` and `KUBERNETES_SERVICE_PORT`.
    ///
    /// # Errors
    /// Fails outside of a pod, or if the pod has no service account.
    pub fn in_cluster(variable: impl Fn(&str) -> Option<String>) -> Result<Self, SetupError> {
        let get = |name: &str| {
            let value = variable(name).filter(|value| !value.is_empty());
            value.ok_or_else(|| {
                SetupError(format!(
                    "{name} is not set: this process runs in no pod, so tell it where the API server is"
                ))
            })
        };
        let (host, port) = (get("KUBERNETES_SERVICE_HOST")?, get("KUBERNETES_SERVICE_PORT")?);
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let address = format!("https://{host}:{port}");
        let server = address.parse().map_err(|e| SetupError::of(&address, e))?;
        let folder = Path::new(SERVICE_ACCOUNT);
        let authority = Pem::read("the service account", &folder.join("ca.crt"));
        let mut roots = RootCertStore::empty();
        let added = authority.and_then(|authority| authority.add_to(&mut roots));
        let tls = added.and_then(|()| client_config(Trust::SignedBy(roots), None));
        // Tokens are renewed, so the file is read for each request.
        let token = SecretSource::File(folder.join("token"));
        let authorization = Authorization::Token { scheme: "Bearer".into(), token };
        let http = http_client(tls.map_err(|e| SetupError(e.to_string()))?)?;
        let namespace = fs::read_to_string(folder.join("namespace")).ok().map(|name| name.trim().to_owned());
        Ok(Self { http, server, authorization: Some(authorization), namespace })
    }

    /// Sets up a client as the current context of a kubeconfig file says.
    ///
    /// # Errors
    /// Fails if the file cannot be read or asks for what this client does not have.
    pub fn from_kubeconfig(path: &Path) -> Result<Self, SetupError> {
        let context = kubeconfig::load(path)?;
        let http = http_client(context.tls)?;
        Ok(Self {
            http,
            server: context.server,
            authorization: context.authorization,
            namespace: context.namespace,
        })
    }

    /// Sends a request with a body of JSON, or without one, and returns the object of the answer.
    ///
    /// # Errors
    /// Fails if the server cannot be reached, refuses the request, or answers something else.
    pub async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&(impl Serialize + Sync)>,
    ) -> Result<T, Error> {
        let wrong = |reason: String| Error::InvalidResponse { path: path.to_owned(), reason };
        let body = body.map(serde_json::to_vec).transpose().map_err(|e| wrong(e.to_string()))?;
        let answer = async { self.open(method, path, &[], body).await?.into_bytes().await };
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, answer).await;
        let answer = answer.map_err(|_| wrong(format!("no answer within {ANSWER_TIMEOUT:?}")))??;
        serde_json::from_slice(&answer).map_err(|e| wrong(format!("an answer that is not understood: {e}")))
    }

    /// Asks for a page of a list.
    pub(crate) async fn page(&self, path: &str, parameters: &[(&str, &str)]) -> Result<Bytes, Error> {
        let answer = async { self.open(Method::GET, path, parameters, None).await?.into_bytes().await };
        let late = |_| Error::InvalidResponse {
            path: path.to_owned(),
            reason: format!("no whole answer within {ANSWER_TIMEOUT:?}"),
        };
        tokio::time::timeout(ANSWER_TIMEOUT, answer).await.map_err(late)?
    }

    /// Sends a request and returns its answer as soon as that begins.
    pub(crate) async fn open(
        &self,
        method: Method,
        path: &str,
        parameters: &[(&str, &str)],
        body: Option<Vec<u8>>,
    ) -> Result<HttpResponse, Error> {
        let mut url = self.server.clone();
        url.set_path(&format!("{}{path}", self.server.path().trim_end_matches('/')));
        if !parameters.is_empty() {
            url.query_pairs_mut().extend_pairs(parameters);
        }
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT, HeaderValue::from_static("application/json"));
        if body.is_some() {
            let kind = match method {
                Method::PATCH => "application/merge-patch+json",
                _ => "application/json",
            };
            headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        }
        if let Some(authorization) = &self.authorization {
            let header = authorization.header().await;
            let wrong = |e: skald_push::AuthorizationError| Error::InvalidResponse {
                path: path.to_owned(),
                reason: e.to_string(),
            };
            headers.insert(AUTHORIZATION, header.map_err(wrong)?);
        }
        let request = Request { method, url, headers, body: body.unwrap_or_default().into() };
        let result = self.http.open(&request).await;
        if let Err(error) = &result
            && error.status() == Some(StatusCode::UNAUTHORIZED)
            && let Some(authorization) = &self.authorization
        {
            authorization.invalidate_token().await;
        }
        result
    }
}

fn http_client(tls: ClientConfig) -> Result<HttpClient, SetupError> {
    let settings = HttpSettings { headers: HeaderMap::new(), tls, accept_gzip: false, timeout: READ_TIMEOUT };
    HttpClient::new(settings).map_err(|e| SetupError::of("failed to set up the HTTP client", e))
}
