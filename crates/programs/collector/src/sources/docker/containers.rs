//! Docker Engine API types for containers and networks, and the `__meta_docker_*` labels built from them.

use std::collections::BTreeMap;

use serde::Deserialize;
use skald_kubernetes::or_default;
use skald_relabel::TargetLabels;

use crate::config::DockerDiscovery;
use crate::kubernetes::objects::objects;
use crate::meta_labels::MetaLabels;

objects! {
    "PascalCase"

    Container {
        id: String,
        names: Vec<String>,
        labels: BTreeMap<String, String>,
        ports: Vec<Port>,
        host_config: HostConfig,
        network_settings: NetworkSettings,
    }

    Port {
        #[serde(rename = "IP")]
        ip: String,
        private_port: u16,
        public_port: u16,
        #[serde(rename = "Type")]
        kind: String,
    }

    HostConfig {
        network_mode: String,
        restart_policy: RestartPolicy,
    }

    RestartPolicy {
        name: String,
        maximum_retry_count: u32,
    }

    NetworkSettings {
        networks: BTreeMap<String, Endpoint>,
    }

    Endpoint {
        #[serde(rename = "NetworkID")]
        network_id: String,
        #[serde(rename = "IPAddress")]
        ip_address: String,
    }

    Network {
        id: String,
        name: String,
        scope: String,
        internal: bool,
        ingress: bool,
        labels: BTreeMap<String, String>,
    }

    /// The response of the container inspect endpoint, `/containers/{id}/json`.
    Details {
        config: DetailsConfig,
        host_config: HostConfig,
        state: DetailsState,
        restart_count: u32,
    }

    DetailsState {
        running: bool,
        restarting: bool,
        #[serde(rename = "OOMKilled")]
        oom_killed: bool,
        exit_code: i32,
        started_at: String,
        finished_at: String,
    }

    /// An object of the stream `/events`.
    Event {
        action: String,
        actor: Actor,
        #[serde(rename = "timeNano")]
        time: i64,
    }

    Actor {
        #[serde(rename = "ID")]
        id: String,
        /// The container's labels, its `name` and `image`, and the details of the event.
        attributes: BTreeMap<String, String>,
    }

    DetailsConfig {
        tty: bool,
    }
}

impl Event {
    /// Returns what the event tells of its container.
    pub(super) fn container(&self) -> Container {
        let mut labels = self.actor.attributes.clone();
        labels.remove("image");
        let names = Vec::from_iter(labels.remove("name").map(|name| format!("/{name}")));
        Container { id: self.actor.id.clone(), names, labels, ..Container::default() }
    }
}

/// Returns a container's meta labels, using its first network and its lowest private TCP port.
pub(super) fn container_labels(
    container: &Container,
    networks: &[Network],
    config: &DockerDiscovery,
) -> TargetLabels {
    let mut labels = TargetLabels::new();
    let mut meta = MetaLabels::new(&mut labels, "__meta_docker_");
    meta.set("container_id", &container.id);
    meta.set("container_name", container.names.first().map_or_default(String::as_str));
    meta.set("container_network_mode", &container.host_config.network_mode);
    meta.set_all("container_label", &container.labels);

    let endpoint = container.network_settings.networks.values().next().cloned().unwrap_or_default();
    if let Some(network) = networks.iter().find(|network| network.id == endpoint.network_id) {
        meta.set("network_id", &network.id);
        meta.set("network_name", &network.name);
        meta.set("network_scope", &network.scope);
        meta.set("network_internal", &network.internal.to_string());
        meta.set("network_ingress", &network.ingress.to_string());
        meta.set("network_ip", &endpoint.ip_address);
        meta.set_all("network_label", &network.labels);
    }

    let port = container.ports.iter().filter(|port| port.kind == "tcp").min_by_key(|port| port.private_port);
    if let Some(port) = port {
        meta.set("port_private", &port.private_port.to_string());
        if port.public_port > 0 {
            meta.set("port_public", &port.public_port.to_string());
            meta.set("port_public_ip", &port.ip);
        }
    }

    let host = match container.host_config.network_mode.as_str() {
        "host" => &config.host_networking_host,
        _ => &endpoint.ip_address,
    };
    let port = port.map_or(config.port, |port| port.private_port);
    labels.insert("__address__".into(), format!("{host}:{port}"));
    labels
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn labels_use_first_network_and_lowest_port() {
        let container: Container = serde_json::from_value(json!({
            "Id": "c1", "Names": ["/web"], "Labels": {"com.docker.compose.service": "web"}, "HostConfig": {"NetworkMode": "n"},
            "Ports": [{"PrivatePort": 443, "Type": "tcp"}, {"PrivatePort": 80, "PublicPort": 8080, "IP": "0.0.0.0", "Type": "tcp"}],
            "NetworkSettings": {"Networks": {"n": {"NetworkID": "n1", "IPAddress": "172.17.0.2"}}},
        }))
        .unwrap();
        let network: Network =
            serde_json::from_value(json!({"Id": "n1", "Name": "n", "Labels": null})).unwrap();
        let labels = container_labels(&container, &[network], &DockerDiscovery::default());
        for (name, value) in [
            ("container_name", "/web"),
            ("container_label_com_docker_compose_service", "web"),
            ("network_name", "n"),
            ("port_public", "8080"),
        ] {
            assert_eq!(labels[&format!("__meta_docker_{name}")], value);
        }
        assert_eq!(labels["__address__"], "172.17.0.2:80");
    }
}
