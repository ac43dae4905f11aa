//! Consul service discovery (`consul_sd_configs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skald_http_client::settings::parse_url;
use skald_http_client::{Authorization, Error, HttpClient, Request, SecretSource};
use skald_kubernetes::or_default;
use skald_relabel::TargetLabels;
use skald_scraper::TargetGroup;
use url::Url;

use super::MIN_REFRESH_INTERVAL;
use super::groups::GroupSink;
use crate::config::ConsulDiscovery;
use crate::meta_labels::{MetaLabels, join_host_port};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Polls the Consul catalog for services.
pub(super) struct ConsulDiscoverer {
    config: ConsulDiscovery,
    http: HttpClient,
    server: Url,
    authorization: Option<Authorization>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ServiceEntry {
    node: Node,
    service: Service,
    checks: Vec<HealthCheck>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Node {
    node: String,
    address: String,
    datacenter: String,
    partition: String,
    #[serde(deserialize_with = "or_default")]
    meta: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    tagged_addresses: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Service {
    #[serde(rename = "ID")]
    id: String,
    service: String,
    address: String,
    port: u16,
    namespace: String,
    #[serde(deserialize_with = "or_default")]
    tags: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    meta: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct HealthCheck {
    status: String,
}

impl ConsulDiscoverer {
    pub(super) fn new(config: &ConsulDiscovery) -> Result<Self> {
        let address = format!("{}://{}", config.scheme, config.server.expose());
        let server = parse_url("server", &address.into())?;

        let mut headers = HeaderMap::new();
        if !config.token.is_empty() {
            let mut token = HeaderValue::from_str(config.token.expose()).context("token")?;
            token.set_sensitive(true);
            headers.insert("x-consul-token", token);
        }

        let http_config = config.http();
        let basic_auth = (!config.username.is_empty()).then(|| Authorization::Basic {
            username: SecretSource::Inline(config.username.clone()),
            password: SecretSource::Inline(config.password.expose().to_owned()),
        });
        let authorization = http_config.credentials.authorization(&server, REQUEST_TIMEOUT)?.or(basic_auth);
        let http = http_config.client(headers, REQUEST_TIMEOUT)?.with_base_url(&server);
        Ok(Self { config: config.clone(), http, server, authorization })
    }

    /// Refreshes the targets until the future is dropped. A failed refresh keeps the previous targets.
    pub(super) async fn run(self, sink: GroupSink) {
        loop {
            match self.refresh().await {
                Ok(groups) => sink.update(groups),
                Err(error) => tracing::warn!(%error, "failed to refresh Consul services"),
            }
            tokio::time::sleep(self.config.refresh_interval.0.max(MIN_REFRESH_INTERVAL)).await;
        }
    }

    async fn refresh(&self) -> Result<Vec<Arc<TargetGroup>>, Error> {
        let services: BTreeMap<String, Vec<String>> = self.get("/v1/catalog/services", &[]).await?;

        let mut groups = vec![];
        for (name, tags) in services {
            let is_selected = self.config.services.is_empty() || self.config.services.contains(&name);
            if !is_selected || !self.config.tags.iter().all(|tag| tags.contains(tag)) {
                continue;
            }

            let parameters: Vec<_> = self.config.tags.iter().map(|tag| ("tag", tag.as_str())).collect();
            let entries: Vec<ServiceEntry> =
                self.get(&format!("/v1/health/service/{name}"), &parameters).await?;
            groups.extend(entries.iter().map(|entry| Arc::new(self.target_group(entry))));
        }
        Ok(groups)
    }

    fn target_group(&self, entry: &ServiceEntry) -> TargetGroup {
        let ServiceEntry { node, service, checks } = entry;
        let separator = &self.config.tag_separator;
        // The service's health is the first of these states that any of its checks is in.
        let states = ["maintenance", "critical", "warning"];
        let health = states.iter().find(|state| checks.iter().any(|check| check.status == **state));
        // Separators at both ends let a relabeling regex match a tag regardless of its position.
        let tags = format!("{separator}{}{separator}", service.tags.join(separator));

        let mut labels = TargetLabels::new();
        let mut meta = MetaLabels::new(&mut labels, "__meta_consul_");
        meta.set("address", &node.address);
        meta.set("node", &node.node);
        meta.set("dc", &node.datacenter);
        meta.set("partition", &node.partition);
        meta.set("namespace", &service.namespace);
        meta.set("service", &service.service);
        meta.set("service_id", &service.id);
        meta.set("service_address", &service.address);
        meta.set("service_port", &service.port.to_string());
        meta.set("health", health.unwrap_or(&"passing"));
        meta.set("tags", if service.tags.is_empty() { "" } else { &tags });
        meta.set_all("metadata", &node.meta);
        meta.set_all("tagged_address", &node.tagged_addresses);
        meta.set_all("service_metadata", &service.meta);

        let host = if service.address.is_empty() { &node.address } else { &service.address };
        TargetGroup { targets: vec![join_host_port(host, service.port)], labels }
    }

    async fn get<T: DeserializeOwned>(&self, path: &str, parameters: &[(&str, &str)]) -> Result<T, Error> {
        let mut headers = HeaderMap::new();
        if let Some(authorization) = &self.authorization {
            let header = authorization.header().await.map_err(|e| invalid_response(path, &e))?;
            headers.insert(http::header::AUTHORIZATION, header);
        }

        let url = self.url(path, parameters);
        let request = Request { method: Method::GET, url, headers, body: Bytes::new() };
        let body = self.http.fetch_once(&request).await?;
        serde_json::from_slice(&body).map_err(|e| invalid_response(path, &e))
    }

    /// Returns the URL of a request, with the query parameters that the configuration adds to all.
    fn url(&self, path: &str, parameters: &[(&str, &str)]) -> Url {
        let config = &self.config;
        let mut url = self.server.clone();
        url.set_path(&format!("{}{path}", config.path_prefix.trim_end_matches('/')));

        let config_parameters = [
            ("dc", config.datacenter.as_str()),
            ("ns", &config.namespace),
            ("partition", &config.partition),
            ("filter", &config.filter),
        ];
        let config_parameters = config_parameters.into_iter().filter(|(_, value)| !value.is_empty());
        url.query_pairs_mut().extend_pairs(config_parameters.chain(parameters.iter().copied()));

        for (name, value) in &config.node_meta {
            url.query_pairs_mut().append_pair("node-meta", &format!("{name}:{value}"));
        }
        if config.allow_stale {
            url.query_pairs_mut().append_key_only("stale");
        }
        url
    }
}

fn invalid_response(path: &str, reason: &impl ToString) -> Error {
    Error::InvalidResponse { path: path.to_owned(), reason: reason.to_string() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn builds_labels_from_service_and_node() {
        let entry: ServiceEntry = serde_json::from_value(json!({
            "Node": {"Node": "n1", "Address": "10.0.0.1", "Datacenter": "dc1", "Meta": {"a.b": "c"}},
            "Service": {"ID": "web-1", "Service": "web", "Port": 80, "Tags": ["x", "y"]},
            "Checks": [{"Status": "passing"}, {"Status": "warning"}],
        }))
        .unwrap();
        let group = ConsulDiscoverer::new(&ConsulDiscovery::default()).unwrap().target_group(&entry);
        assert_eq!(group.targets, ["10.0.0.1:80"]);
        for (name, value) in
            [("tags", ",x,y,"), ("health", "warning"), ("metadata_a_b", "c"), ("service", "web")]
        {
            assert_eq!(group.labels[&format!("__meta_consul_{name}")], value);
        }
    }
}
