//! Kubernetes API access: client setup, object types, informers and leader election.

pub(crate) mod informer;
pub(crate) mod leader_election;
pub(crate) mod objects;

use std::path::Path;
use std::sync::Arc;

use http::HeaderMap;
use skald_kubernetes::{Client, READ_TIMEOUT};
use url::Url;

use crate::app::EnvLookup;
use crate::config::HttpConfig;

/// The settings for connecting to an API server.
pub(crate) struct ApiServerConfig<'c> {
    pub(crate) api_server: &'c str,
    pub(crate) kubeconfig_file: &'c str,
    pub(crate) http: HttpConfig,
}

impl ApiServerConfig<'_> {
    /// Creates a client from `kubeconfig_file` or else `api_server`. If neither is set, uses the in-cluster
    /// configuration.
    pub(crate) fn client(&self, environment: EnvLookup) -> Result<Arc<Client>, String> {
        let client = match (self.kubeconfig_file, self.api_server) {
            ("", "") => Client::in_cluster(environment),
            ("", server) => {
                let url: Url = server.parse().map_err(|e| format!("api_server {server}: {e}"))?;
                let authorization = self.http.authorization(&url, READ_TIMEOUT)?;
                Ok(Client::new(url, self.http.client(HeaderMap::new(), READ_TIMEOUT)?, authorization))
            }
            (file, _) => Client::from_kubeconfig(Path::new(file)),
        };
        client.map(Arc::new).map_err(|e| e.to_string())
    }
}
