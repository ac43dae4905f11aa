//! Client construction and request helpers.

use std::path::Path;
use std::time::Duration;

use kube::config::Kubeconfig;
use kube::{Client, Config, Error};
use skald_runtime::format_error_chain;

/// Timeout of a request that is not a watch.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The client configuration is missing or invalid.
#[derive(Debug, thiserror::Error)]
#[error("failed to load {origin}: {reason}")]
pub struct ConfigError {
    origin: String,
    reason: String,
}

/// Creates a client for the current context of `kubeconfig`, or for the pod's service account if it is `None`.
/// Must be called within a Tokio runtime.
///
/// # Errors
/// Fails if the file is invalid, its `exec` credential plugin fails, or the process does not run in a pod.
pub fn connect(kubeconfig: Option<&Path>) -> Result<Client, ConfigError> {
    let build = || -> Result<Client, Box<dyn std::error::Error>> {
        let mut config = match kubeconfig {
            Some(path) => Config::try_from(Kubeconfig::read_from(path)?)?,
            None => Config::incluster()?,
        };
        // kube rejects a token file that ends in a newline. Files that rotate, such as the kubelet's, have none.
        if let Some(Ok(token)) = config.auth_info.token_file.as_ref().map(std::fs::read_to_string)
            && token.trim() != token
        {
            config.auth_info.token_file = None;
            config.auth_info.token = Some(token.trim().into());
        }
        // Callers retry with their own backoff.
        config.default_retry = false;
        Ok(Client::try_from(config)?)
    };
    build().map_err(|error| ConfigError {
        origin: match kubeconfig {
            Some(path) => format!("kubeconfig {}", path.display()),
            None => "the in-cluster configuration (outside a pod, set a kubeconfig file)".to_owned(),
        },
        reason: format_error_chain(error.as_ref()),
    })
}

/// Awaits a request for at most 60 seconds. `kube` has no response timeout of its own.
///
/// # Errors
/// Returns the request's error, or [`Error::Service`] on timeout.
pub async fn with_timeout<T>(request: impl Future<Output = kube::Result<T>>) -> kube::Result<T> {
    tokio::time::timeout(REQUEST_TIMEOUT, request).await.map_err(|elapsed| Error::Service(elapsed.into()))?
}

/// Returns `true` if the API server responded with the HTTP status `code`.
pub fn has_status(error: &Error, code: u16) -> bool {
    matches!(error, Error::Api(status) if status.code == code)
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderMap;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn authenticates_with_exec_plugin_or_token_file() {
        let echo_token = async |headers: HeaderMap| headers["authorization"].to_str().unwrap().to_owned();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(echo_token)).into_future());

        let api_version = "client.authentication.k8s.io/v1beta1";
        let credential =
            json!({"apiVersion": api_version, "kind": "ExecCredential", "status": {"token": "t"}});
        let exec = json!({"apiVersion": api_version, "command": "echo", "args": [credential.to_string()]});
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("token"), "t\n").unwrap();
        for user in [json!({"exec": exec}), json!({"tokenFile": "token"})] {
            let kubeconfig = json!({
                "current-context": "c",
                "contexts": [{"name": "c", "context": {"cluster": "k", "user": "u", "namespace": "n"}}],
                "clusters": [{"name": "k", "cluster": {"server": server}}],
                "users": [{"name": "u", "user": user}],
            });
            let path = directory.path().join("config");
            std::fs::write(&path, kubeconfig.to_string()).unwrap();
            let client = connect(Some(&path)).unwrap();
            assert_eq!(client.default_namespace(), "n");
            assert_eq!(client.request_text(axum::http::Request::new(vec![])).await.unwrap(), "Bearer t");
        }
    }

    #[tokio::test]
    async fn error_names_kubeconfig() {
        let error = connect(Some(Path::new("/missing"))).err().unwrap().to_string();
        assert!(error.starts_with("failed to load kubeconfig /missing: "), "{error}");
    }
}
