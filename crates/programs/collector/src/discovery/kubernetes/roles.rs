//! Target groups for the `node`, `service` and `ingress` roles.

use skald_relabel::TargetLabels;
use skald_scraper::TargetGroup;

use super::{add_metadata_labels, set_meta_label};
use crate::kubernetes::objects::{Ingress, Node, Service, ServicePort};
use crate::meta_labels::{MetaLabels, join_host_port, sanitize_label_name};

/// Node address types, in order of preference.
const NODE_ADDRESS_TYPES: [&str; 6] =
    ["InternalIP", "InternalDNS", "ExternalIP", "ExternalDNS", "LegacyHostIP", "Hostname"];

/// Returns the target for a node's kubelet, or no target if the node has no address.
pub(super) fn node_groups(node: &Node) -> Vec<TargetGroup> {
    let addresses = &node.status.addresses;
    let preferred =
        NODE_ADDRESS_TYPES.iter().find_map(|kind| addresses.iter().find(|address| address.kind == *kind));
    let Some(host) = preferred else { return vec![] };

    let mut labels = TargetLabels::new();
    set_meta_label(&mut labels, "node_name", &node.metadata.name);
    set_meta_label(&mut labels, "node_provider_id", &node.spec.provider_id);
    add_metadata_labels(&mut labels, "node", &node.metadata);
    // Iterate in reverse, so that the first address of each type wins.
    for address in addresses.iter().rev() {
        let name = format!("node_address_{}", sanitize_label_name(&address.kind));
        set_meta_label(&mut labels, &name, &address.address);
    }
    labels.insert("instance".into(), node.metadata.name.clone());

    let port = node.status.daemon_endpoints.kubelet_endpoint.port;
    vec![target_group(join_host_port(&host.address, port), labels)]
}

/// Adds the labels shared by all targets of a service.
pub(super) fn add_service_labels(labels: &mut TargetLabels, service: &Service) {
    set_meta_label(labels, "namespace", &service.metadata.namespace);
    set_meta_label(labels, "service_name", &service.metadata.name);
    add_metadata_labels(labels, "service", &service.metadata);
}

/// Returns one target per service port.
pub(super) fn service_groups(service: &Service) -> Vec<TargetGroup> {
    service.spec.ports.iter().map(|port| service_port_group(service, port)).collect()
}

fn service_port_group(service: &Service, port: &ServicePort) -> TargetGroup {
    let mut labels = TargetLabels::new();
    add_service_labels(&mut labels, service);
    let mut meta = MetaLabels::new(&mut labels, "__meta_kubernetes_service_");
    meta.set("port_name", &port.name);
    meta.set("port_number", &port.port.to_string());
    meta.set("port_protocol", &port.protocol);
    meta.set("type", &service.spec.kind);

    if service.spec.kind == "ExternalName" {
        meta.set("external_name", &service.spec.external_name);
    } else {
        meta.set("cluster_ip", &service.spec.cluster_ip);
    }
    if service.spec.kind == "LoadBalancer" {
        meta.set("loadbalancer_ip", &service.spec.load_balancer_ip);
    }

    let host = format!("{}.{}.svc", service.metadata.name, service.metadata.namespace);
    target_group(join_host_port(&host, port.port), labels)
}

/// Returns one target per path of each ingress rule.
pub(super) fn ingress_groups(ingress: &Ingress) -> Vec<TargetGroup> {
    let mut common_labels = TargetLabels::new();
    set_meta_label(&mut common_labels, "namespace", &ingress.metadata.namespace);
    set_meta_label(&mut common_labels, "ingress_name", &ingress.metadata.name);
    set_meta_label(&mut common_labels, "ingress_class_name", &ingress.spec.ingress_class_name);
    add_metadata_labels(&mut common_labels, "ingress", &ingress.metadata);

    let mut groups = vec![];
    for rule in &ingress.spec.rules {
        let host = if rule.host.is_empty() { "*" } else { &rule.host };
        let has_tls = ingress.spec.tls.iter().flat_map(|tls| &tls.hosts).any(|name| covers_host(name, host));
        let mut paths: Vec<&str> = rule.http.paths.iter().map(|path| path.path.as_str()).collect();
        if paths.is_empty() {
            paths.push("/");
        }

        for path in paths {
            let mut labels = common_labels.clone();
            set_meta_label(&mut labels, "ingress_scheme", if has_tls { "https" } else { "http" });
            set_meta_label(&mut labels, "ingress_host", host);
            set_meta_label(&mut labels, "ingress_path", if path.is_empty() { "/" } else { path });
            groups.push(target_group(host.to_owned(), labels));
        }
    }
    groups
}

/// Returns `true` if a TLS host name, which may start with a wildcard, applies to `host`.
fn covers_host(tls_name: &str, host: &str) -> bool {
    match tls_name.strip_prefix("*.") {
        Some(domain) => host.split_once('.').is_some_and(|(_, rest)| rest == domain),
        None => tls_name == host,
    }
}

fn target_group(address: String, labels: TargetLabels) -> TargetGroup {
    TargetGroup { targets: vec![address], labels }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn summarize(groups: &[TargetGroup], names: &[&str]) -> Vec<String> {
        let get =
            |group: &TargetGroup, name: &&str| group.labels[&format!("__meta_kubernetes_{name}")].clone();
        let line = |group: &TargetGroup| {
            let values: Vec<_> = names.iter().map(|name| get(group, name)).collect();
            format!("{} {}", group.targets[0], values.join(" "))
        };
        groups.iter().map(line).collect()
    }

    #[test]
    fn builds_node_service_and_ingress_targets() {
        let node = json!({"metadata": {"name": "one"}, "status": {"daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
            "addresses": [{"type": "Hostname", "address": "one"}, {"type": "InternalIP", "address": "10.0.0.1"}]}});
        let groups = node_groups(&serde_json::from_value(node).unwrap());
        assert_eq!(summarize(&groups, &["node_name", "node_address_Hostname"]), ["10.0.0.1:10250 one one"]);

        let service = json!({"metadata": {"name": "web", "namespace": "shop"},
            "spec": {"type": "ClusterIP", "clusterIP": "10.1.1.1", "ports": [{"port": 80, "protocol": "TCP"}]}});
        let groups = service_groups(&serde_json::from_value(service).unwrap());
        let names = ["service_port_number", "service_cluster_ip"];
        assert_eq!(summarize(&groups, &names), ["web.shop.svc:80 80 10.1.1.1"]);

        let ingress = json!({"metadata": {"name": "i"}, "spec": {"tls": [{"hosts": ["*.x.org"]}], "rules": [
            {"host": "a.x.org", "http": {"paths": [{"path": "/p"}, {}]}}, {"host": "y.org"}]}});
        let groups = ingress_groups(&serde_json::from_value(ingress).unwrap());
        let names = ["ingress_scheme", "ingress_path"];
        assert_eq!(summarize(&groups, &names), ["a.x.org https /p", "a.x.org https /", "y.org http /"]);
    }
}
