//! Service discovery configuration (`*_sd_configs`) and the Kubernetes events source.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};
use skald_secret::{Secret, SecretUrl};

use super::Period;
use super::defaults::with_defaults;
use super::http::with_http;

with_http! {
    /// Kubernetes service discovery (`kubernetes_sd_configs`).
    pub(crate) struct KubernetesDiscovery {
        role: KubernetesRole = KubernetesRole::Unset,
        /// The address of the API server. If this and `kubeconfig_file` are empty, the in-cluster
        /// configuration is used.
        #[serde(skip_serializing_if = "SecretUrl::is_empty")]
        api_server: SecretUrl = SecretUrl::default(),
        #[serde(skip_serializing_if = "String::is_empty")]
        kubeconfig_file: String = String::new(),
        namespaces: Namespaces = Namespaces::default(),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        selectors: Vec<KubernetesSelector> = vec![],
        attach_metadata: AttachedMetadata = AttachedMetadata::default(),
    }
}

with_http! {
    /// A source that emits Kubernetes events, container terminations and state reports as log lines (`kubernetes_events`).
    pub(crate) struct KubernetesEvents {
        #[serde(skip_serializing_if = "SecretUrl::is_empty")]
        api_server: SecretUrl = SecretUrl::default(),
        #[serde(skip_serializing_if = "String::is_empty")]
        kubeconfig_file: String = String::new(),
        /// The namespaces whose events are collected. Empty means all.
        namespaces: Vec<String> = vec![],
        /// Labels to add to every line, in addition to `stream`.
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        labels: BTreeMap<String, String> = BTreeMap::new(),
        /// The name of the Lease used for leader election among collectors.
        lease_name: String = "skald-collector-events".into(),
        /// The namespace of the Lease. Defaults to the collector's own namespace.
        #[serde(skip_serializing_if = "String::is_empty")]
        lease_namespace: String = String::new(),
    }
}

with_http! {
    /// Docker container discovery (`docker_sd_configs`). Logs are read through the Docker API.
    pub(crate) struct DockerDiscovery {
        /// The address of the Docker daemon: `unix:///var/run/docker.sock` or `tcp://HOST:PORT`.
        host: SecretUrl = SecretUrl::default(),
        /// The target port for containers that expose none.
        port: u16 = 80,
        /// Filters for the Docker API's container list.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        filters: Vec<DockerFilter> = vec![],
        /// The target host for containers that use host networking.
        host_networking_host: String = "localhost".into(),
        match_first_network: bool = true,
        refresh_interval: Period = Period::seconds(60),
    }
}

with_defaults! {
    /// A Docker API filter: a name and the values that it accepts.
    pub(crate) struct DockerFilter {
        name: String = String::new(),
        values: Vec<String> = Vec::new(),
    }
}

with_http! {
    /// Consul service discovery (`consul_sd_configs`).
    pub(crate) struct ConsulDiscovery {
        server: SecretUrl = "localhost:8500".into(),
        #[serde(skip_serializing_if = "String::is_empty")]
        path_prefix: String = String::new(),
        #[serde(skip_serializing_if = "Secret::is_empty")]
        token: Secret = Secret::default(),
        datacenter: String = String::new(),
        namespace: String = String::new(),
        partition: String = String::new(),
        scheme: String = "http".into(),
        username: String = String::new(),
        #[serde(skip_serializing_if = "Secret::is_empty")]
        password: Secret = Secret::default(),
        /// The services to discover. Empty means all.
        services: Vec<String> = vec![],
        /// Tags that a service must have.
        tags: Vec<String> = vec![],
        node_meta: BTreeMap<String, String> = BTreeMap::new(),
        filter: String = String::new(),
        tag_separator: String = ",".into(),
        allow_stale: bool = true,
        refresh_interval: Period = Period::seconds(30),
    }
}

with_defaults! {
    /// DNS service discovery (`dns_sd_configs`).
    pub(crate) struct DnsDiscovery {
        names: Vec<String> = vec![],
        /// The record type: `SRV`, `A` or `AAAA`.
        #[serde(rename = "type")]
        kind: String = "SRV".into(),
        /// The target port for `A` and `AAAA` records.
        port: u16 = 0,
        refresh_interval: Period = Period::seconds(30),
    }
}

impl DnsDiscovery {
    /// Validates the names, the record type and the port.
    pub(crate) fn validate(&self) -> Result<()> {
        if self.names.is_empty() {
            bail!("must contain at least one SRV record name");
        }
        match self.kind.as_str() {
            "A" | "AAAA" if self.port == 0 => bail!("a port is required for this record type"),
            "SRV" | "A" | "AAAA" => Ok(()),
            other => bail!("invalid DNS-SD records type {other:?}: use SRV, A or AAAA"),
        }
    }
}

/// The kind of Kubernetes object to discover targets from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum KubernetesRole {
    #[default]
    #[serde(rename = "")]
    Unset,
    Pod,
    Node,
    Service,
    Ingress,
    Endpoints,
    EndpointSlice,
}

with_defaults! {
    /// The namespaces to watch. Empty means all.
    pub(crate) struct Namespaces {
        /// Whether to include the namespace that the collector runs in.
        own_namespace: bool = false,
        names: Vec<String> = Vec::new(),
    }
}

with_defaults! {
    /// Label and field selectors for the objects of one role.
    pub(crate) struct KubernetesSelector {
        role: KubernetesRole = KubernetesRole::default(),
        label: String = String::new(),
        field: String = String::new(),
    }
}

/// Selects the related objects whose metadata is attached to targets as labels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct AttachedMetadata {
    pub(crate) node: bool,
    pub(crate) namespace: bool,
}

impl KubernetesDiscovery {
    /// Validates the settings without contacting the API server.
    pub(crate) fn validate(&self) -> Result<()> {
        if self.role == KubernetesRole::Unset {
            bail!("role missing (one of: pod, service, endpoints, endpointslice, node, ingress)");
        }
        if !self.api_server.is_empty() && !self.kubeconfig_file.is_empty() {
            bail!("cannot use 'kubeconfig_file' and 'api_server' simultaneously");
        }
        if self.api_server.is_empty() && self.http() != Self::default().http() {
            bail!("to use custom HTTP client configuration please provide the 'api_server' URL explicitly");
        }

        for (index, selector) in self.selectors.iter().enumerate() {
            if self.selectors[..index].iter().any(|other| other.role == selector.role) {
                bail!("selectors: at most one selector per role is allowed");
            }
        }
        Ok(())
    }
}
