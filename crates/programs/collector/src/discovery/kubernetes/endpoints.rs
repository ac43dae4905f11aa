//! Target groups for the `endpoints` and `endpointslice` roles.

use std::collections::BTreeMap;

use skald_relabel::TargetLabels;
use skald_scraper::TargetGroup;

use super::roles::add_service_labels;
use super::{add_metadata_labels, pod, set_meta_label};
use crate::kubernetes::objects::{
    EndpointAddress, EndpointPort, EndpointSlice, Endpoints, Node, Pod, Reference, Service, SliceEndpoint,
};
use crate::meta_labels::{MetaLabels, join_host_port, sanitize_label_name};

/// The endpoints of one service, from an `Endpoints` or `EndpointSlice` object.
pub(super) struct ServiceEndpoints {
    namespace: String,
    service: String,
    common_labels: TargetLabels,
    endpoints: Vec<Endpoint>,
}

/// One port of one address.
struct Endpoint {
    address: String,
    port: u16,
    labels: TargetLabels,
    node: String,
    target: Reference,
}

/// The objects whose labels are attached to endpoints, indexed by namespace and name.
pub(super) struct RelatedObjects<'o> {
    pub(super) services: BTreeMap<(&'o str, &'o str), &'o Service>,
    pub(super) pods: BTreeMap<(&'o str, &'o str), &'o Pod>,
    pub(super) nodes: BTreeMap<(&'o str, &'o str), &'o Node>,
}

pub(super) fn from_endpoints(object: &Endpoints) -> ServiceEndpoints {
    let mut common_labels = TargetLabels::new();
    set_meta_label(&mut common_labels, "endpoints_name", &object.metadata.name);
    add_metadata_labels(&mut common_labels, "endpoints", &object.metadata);

    let mut endpoints = vec![];
    for subset in &object.subsets {
        let ready = subset.addresses.iter().map(|address| (address, true));
        let addresses = ready.chain(subset.not_ready_addresses.iter().map(|address| (address, false)));
        for (address, is_ready) in addresses {
            endpoints.extend(subset.ports.iter().map(|port| build_endpoint(address, is_ready, port)));
        }
    }

    let namespace = object.metadata.namespace.clone();
    let service = object.metadata.name.clone();
    ServiceEndpoints { namespace, service, common_labels, endpoints }
}

fn build_endpoint(address: &EndpointAddress, is_ready: bool, port: &EndpointPort) -> Endpoint {
    let mut labels = TargetLabels::new();
    let mut meta = MetaLabels::new(&mut labels, "__meta_kubernetes_endpoint_");
    meta.set("port_name", &port.name);
    meta.set("port_protocol", &port.protocol);
    meta.set("ready", &is_ready.to_string());
    meta.set("node_name", &address.node_name);
    meta.set("hostname", &address.hostname);
    meta.set("address_target_kind", &address.target_ref.kind);
    meta.set("address_target_name", &address.target_ref.name);

    let node = address.node_name.clone();
    let target = address.target_ref.clone();
    Endpoint { address: address.ip.clone(), port: port.port, labels, node, target }
}

pub(super) fn from_endpoint_slice(slice: &EndpointSlice) -> ServiceEndpoints {
    let mut common_labels = TargetLabels::new();
    set_meta_label(&mut common_labels, "endpointslice_name", &slice.metadata.name);
    set_meta_label(&mut common_labels, "endpointslice_address_type", &slice.address_type);
    add_metadata_labels(&mut common_labels, "endpointslice", &slice.metadata);

    let mut endpoints = vec![];
    for endpoint in &slice.endpoints {
        for port in &slice.ports {
            let labels = slice_labels(endpoint, port);
            endpoints.extend(endpoint.addresses.iter().map(|address| Endpoint {
                address: address.clone(),
                port: port.port,
                labels: labels.clone(),
                node: endpoint.node_name.clone(),
                target: endpoint.target_ref.clone(),
            }));
        }
    }

    let service = slice.metadata.labels.get("kubernetes.io/service-name").cloned().unwrap_or_default();
    ServiceEndpoints { namespace: slice.metadata.namespace.clone(), service, common_labels, endpoints }
}

fn slice_labels(endpoint: &SliceEndpoint, port: &EndpointPort) -> TargetLabels {
    let mut labels = TargetLabels::new();
    let mut meta = MetaLabels::new(&mut labels, "__meta_kubernetes_endpointslice_");
    meta.set("port_name", &port.name);
    meta.set("port_protocol", &port.protocol);
    meta.set("port", &port.port.to_string());
    meta.set("port_app_protocol", &port.app_protocol);

    let conditions = &endpoint.conditions;
    let conditions = [
        ("ready", conditions.ready),
        ("serving", conditions.serving),
        ("terminating", conditions.terminating),
    ];
    for (name, condition) in conditions {
        let value = condition.map_or_default(|condition| condition.to_string());
        meta.set(&format!("endpoint_conditions_{name}"), &value);
    }

    meta.set("endpoint_hostname", &endpoint.hostname);
    meta.set("endpoint_node_name", &endpoint.node_name);
    meta.set("endpoint_zone", &endpoint.zone);
    meta.set("address_target_kind", &endpoint.target_ref.kind);
    meta.set("address_target_name", &endpoint.target_ref.name);

    for (name, value) in &endpoint.deprecated_topology {
        let name = sanitize_label_name(name);
        meta.set(&format!("endpoint_topology_{name}"), value);
        meta.set(&format!("endpoint_topology_present_{name}"), "true");
    }
    labels
}

impl ServiceEndpoints {
    /// Returns one target group per endpoint, with the labels of its service, pod and node.
    pub(super) fn target_groups(&self, related: &RelatedObjects<'_>) -> Vec<TargetGroup> {
        let mut common_labels = self.common_labels.clone();
        set_meta_label(&mut common_labels, "namespace", &self.namespace);
        if let Some(service) = related.services.get(&(self.namespace.as_str(), self.service.as_str())) {
            add_service_labels(&mut common_labels, service);
        }

        self.endpoints.iter().map(|endpoint| endpoint.target_group(&common_labels, related)).collect()
    }
}

impl Endpoint {
    fn target_group(&self, common_labels: &TargetLabels, related: &RelatedObjects<'_>) -> TargetGroup {
        let mut labels = common_labels.clone();
        labels.extend(self.labels.clone());

        // Nodes are cluster-scoped, so their namespace is empty.
        if let Some(node) = related.nodes.get(&("", self.node.as_str())) {
            set_meta_label(&mut labels, "node_name", &node.metadata.name);
            add_metadata_labels(&mut labels, "node", &node.metadata);
        }

        let Reference { kind, namespace, name, .. } = &self.target;
        if kind == "Pod"
            && let Some(pod) = related.pods.get(&(namespace.as_str(), name.as_str()))
        {
            add_backing_pod(&mut labels, pod, self.port);
        }

        TargetGroup { targets: vec![join_host_port(&self.address, self.port)], labels }
    }
}

/// Adds the labels of a pod, and of its container that exposes `port_number`.
fn add_backing_pod(labels: &mut TargetLabels, pod: &Pod, port_number: u16) {
    pod::add_pod_labels(labels, pod);
    for (container, kind) in pod::containers(pod) {
        if let Some(port) = container.ports.iter().find(|port| port.container_port == port_number) {
            pod::add_container_labels(labels, pod, container, kind);
            pod::add_port_labels(labels, port);
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn from_json<T: serde::de::DeserializeOwned>(object: Value) -> T {
        serde_json::from_value(object).unwrap()
    }

    #[test]
    fn attaches_service_and_pod_labels() {
        let metadata = json!({"namespace": "n", "name": "web", "labels": {"kubernetes.io/service-name": "web", "team": "x"}});
        let target = json!({"kind": "Pod", "namespace": "n", "name": "p"});
        let ports = json!([{"port": 80, "name": "http"}]);
        let service: Service = from_json(json!({"metadata": metadata}));
        let container = json!({"name": "c", "ports": [{"containerPort": 80}]});
        let pod: Pod = from_json(
            json!({"metadata": {"namespace": "n", "name": "p"}, "spec": {"containers": [container]}}),
        );
        let related = RelatedObjects {
            services: [(("n", "web"), &service)].into(),
            pods: [(("n", "p"), &pod)].into(),
            nodes: BTreeMap::new(),
        };
        let endpoints = json!({"metadata": metadata, "subsets": [
            {"addresses": [{"ip": "10.0.0.1", "targetRef": target}], "ports": ports}]});
        let slice = json!({"metadata": metadata, "ports": ports, "endpoints": [
            {"addresses": ["10.0.0.1"], "conditions": {"ready": true}, "targetRef": target}]});
        let endpoints_groups = from_endpoints(&from_json(endpoints)).target_groups(&related);
        let slice_groups = from_endpoint_slice(&from_json(slice)).target_groups(&related);
        for (group, ready) in [
            (&endpoints_groups[0], "endpoint_ready"),
            (&slice_groups[0], "endpointslice_endpoint_conditions_ready"),
        ] {
            assert_eq!(group.targets, ["10.0.0.1:80"]);
            for (name, value) in
                [("service_label_team", "x"), ("pod_name", "p"), ("pod_container_name", "c"), (ready, "true")]
            {
                assert_eq!(group.labels[&format!("__meta_kubernetes_{name}")], value);
            }
        }
    }
}
