//! Client construction and request errors.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response, StatusCode};
use kube::client::Body;
use kube::config::{Kubeconfig, KubeconfigError};
use kube::{Client, Config};
use skald_model::Timestamp;
use skald_runtime::{Clock as _, SystemClock, format_error_chain};
use skald_secret::SecretUrl;
use tokio::sync::Mutex;
use tower::BoxError;

/// Timeout of a request that is not a watch.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A failure to load the client configuration, or a failed request.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The HTTP status code, if the API server responded.
    pub status: Option<u16>,
    message: String,
}

impl Error {
    fn new(message: String) -> Self {
        Self { status: None, message }
    }
}

impl From<kube::Error> for Error {
    /// Avoids the `Display` of `kube`'s errors where it prints debug output or omits the cause.
    fn from(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) => Self {
                status: Some(status.code),
                message: format!("API server returned {}: {}", status.code, status.message),
            },
            kube::Error::Service(error) => Self::new(format_error_chain(error.as_ref())),
            error => Self::new(format_error_chain(&error)),
        }
    }
}

/// Creates a client for the current context of `kubeconfig`, or for the pod's service account if it is `None`.
/// Must be called within a Tokio runtime.
///
/// An `exec` credential plugin first runs with the first request, so a failing plugin is retried like an
/// unreachable server.
///
/// # Errors
/// Fails if the file is invalid, or if there is none and the process does not run in a pod.
pub fn connect(kubeconfig: Option<&Path>) -> Result<Client, Error> {
    let connection = Connection::load(kubeconfig).map_err(|error| {
        let origin = match kubeconfig {
            Some(path) => format!("kubeconfig {}", path.display()),
            None => "the in-cluster configuration (outside a pod, set a kubeconfig file)".to_owned(),
        };
        Error::new(format!("failed to load {origin}: {}", format_error_chain(error.as_ref())))
    })?;

    let connection = Arc::new(connection);
    let namespace = connection.config.default_namespace.clone();
    Ok(Client::new(tower::service_fn(move |request| connection.clone().send(request)), namespace))
}

fn read_kubeconfig(path: &Path) -> Result<Kubeconfig, BoxError> {
    Kubeconfig::read_from(path).map_err(|error| match error {
        // The parser's error quotes the surrounding lines, which may hold a token.
        KubeconfigError::Parse(error) => {
            let line = error.location().map(|location| format!(" at line {}", location.line()));
            format!("invalid YAML or unexpected value{}", line.unwrap_or_default()).into()
        }
        error => error.into(),
    })
}

/// The transport behind the client that [`connect`] returns. It forwards requests to an inner `kube` client,
/// and rebuilds that client with fresh credentials after a 401, as client-go does. On its own, `kube` would
/// keep using rejected credentials until they expire.
struct Connection {
    config: Config,
    client: Mutex<Option<CachedClient>>,
}

struct CachedClient {
    client: Client,
    /// When the client's credentials expire.
    expires_at: Option<Timestamp>,
}

impl Connection {
    fn load(kubeconfig: Option<&Path>) -> Result<Self, BoxError> {
        let mut config = match kubeconfig {
            Some(path) => Config::try_from(read_kubeconfig(path)?)?,
            None => Config::incluster()?,
        };
        // Callers retry with their own backoff.
        config.default_retry = false;

        // Report invalid credential files now. A plugin, in contrast, does not run before the first request.
        let client = if config.auth_info.exec.is_none() {
            Some(CachedClient { client: authenticate(config.clone())?, expires_at: None })
        } else {
            None
        };
        Ok(Self { config, client: Mutex::new(client) })
    }

    async fn send(self: Arc<Self>, request: Request<Body>) -> Result<Response<Body>, BoxError> {
        let client = self.authenticated_client().await?;
        let response = client.send(request).await.map_err(|error| {
            let server = SecretUrl::new(self.config.cluster_url.to_string());
            format!("request to {server} failed: {}", Error::from(error))
        })?;

        if response.status() == StatusCode::UNAUTHORIZED {
            *self.client.lock().await = None;
        }
        Ok(response)
    }

    /// Returns the cached client, or builds one if its credentials have expired or were rejected.
    async fn authenticated_client(&self) -> Result<Client, BoxError> {
        let mut cache = self.client.lock().await;
        if let Some(cached) = &*cache
            && cached.expires_at.is_none_or(|expiry| SystemClock.now() < expiry)
        {
            return Ok(cached.client.clone());
        }

        let mut config = self.config.clone();
        let expires_at = crate::exec::resolve(&mut config.auth_info).await?;
        let client = skald_runtime::blocking(|| authenticate(config)).await??;
        *cache = Some(CachedClient { client: client.clone(), expires_at });
        Ok(client)
    }
}

/// Loads the credential files and builds a client.
fn authenticate(mut config: Config) -> Result<Client, Error> {
    // `kube` rejects a token file that ends in a newline.
    if let Some(Ok(token)) = config.auth_info.token_file.as_ref().map(std::fs::read_to_string)
        && token.trim() != token
    {
        config.auth_info.token_file = None;
        config.auth_info.token = Some(token.trim().into());
    }
    Ok(Client::try_from(config)?)
}

/// Awaits a request for at most 60 seconds. `kube` has no response timeout of its own.
///
/// # Errors
/// Fails if the request fails or times out.
pub async fn with_timeout<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T, Error> {
    match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        Ok(response) => Ok(response?),
        Err(_) => Err(Error::new(format!("request timed out after {REQUEST_TIMEOUT:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderMap;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn reloads_credentials_after_401() {
        let accept_new_token = async |headers: HeaderMap| {
            if headers["authorization"] == "Bearer new" { StatusCode::OK } else { StatusCode::UNAUTHORIZED }
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(accept_new_token)).into_future());

        let directory = tempfile::tempdir().unwrap();
        let [config, token, credential] =
            ["config", "token", "credential"].map(|name| directory.path().join(name));
        let api_version = "client.authentication.k8s.io/v1beta1";
        let issue = |value: &str| {
            let output =
                json!({"apiVersion": api_version, "kind": "ExecCredential", "status": {"token": value}});
            std::fs::write(&credential, output.to_string()).unwrap();
            std::fs::write(&token, value.to_owned() + "\n").unwrap();
        };
        let exec = json!({"apiVersion": api_version, "command": "cat", "args": [credential]});
        for user in [json!({"exec": exec}), json!({"tokenFile": token})] {
            let kubeconfig = json!({
                "current-context": "c",
                "contexts": [{"name": "c", "context": {"cluster": "k", "user": "u", "namespace": "n"}}],
                "clusters": [{"name": "k", "cluster": {"server": server}}],
                "users": [{"name": "u", "user": user}],
            });
            std::fs::write(&config, kubeconfig.to_string()).unwrap();
            issue("revoked");
            let client = connect(Some(&config)).unwrap();
            assert_eq!(client.default_namespace(), "n");
            let get = || with_timeout(client.request_text(Request::new(vec![])));
            assert_eq!(get().await.unwrap_err().status, Some(401));
            issue("new");
            get().await.unwrap();
        }
    }

    #[tokio::test]
    async fn error_names_kubeconfig() {
        let error = connect(Some(Path::new("/missing"))).err().unwrap().to_string();
        assert!(error.starts_with("failed to load kubeconfig /missing: "), "{error}");
    }
}
