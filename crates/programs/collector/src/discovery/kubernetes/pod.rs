//! Target groups for the `pod` role: one target per container port, or per container if it declares no ports.

use std::sync::Arc;

use skald_relabel::TargetLabels;
use skald_scraper::TargetGroup;

use super::{add_metadata_labels, set_meta_label};
use crate::kubernetes::objects::{Container, ContainerPort, Pod};
use crate::meta_labels::join_host_port;

/// The target groups of a pod, with its namespace and node name.
pub(super) struct PodTargets {
    pub(super) namespace: String,
    pub(super) node: String,
    groups: Vec<Arc<TargetGroup>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ContainerKind {
    Regular,
    Init,
}

impl PodTargets {
    pub(super) fn new(pod: &Pod) -> Self {
        let groups = target_labels(pod)
            .into_iter()
            .map(|labels| Arc::new(TargetGroup { targets: vec![], labels }))
            .collect();
        Self { groups, namespace: pod.metadata.namespace.clone(), node: pod.spec.node_name.clone() }
    }

    /// Returns the target groups with `extra_labels` added.
    pub(super) fn groups_with_labels(&self, extra_labels: &TargetLabels) -> Vec<Arc<TargetGroup>> {
        if extra_labels.is_empty() {
            return self.groups.clone();
        }

        let mut groups = self.groups.clone();
        for group in &mut groups {
            Arc::make_mut(group).labels.extend(extra_labels.clone());
        }
        groups
    }
}

/// Returns the labels of each target of a pod.
///
/// Unlike in Prometheus, a pod has targets as soon as it is scheduled, before it has an IP address. A busy
/// kubelet may report the address only after the log of the container's first run, or the whole pod, is gone.
fn target_labels(pod: &Pod) -> Vec<TargetLabels> {
    if pod.spec.node_name.is_empty() && pod.status.pod_ip.is_empty() {
        return vec![];
    }

    let mut common_labels = TargetLabels::new();
    add_pod_labels(&mut common_labels, pod);

    let mut targets = vec![];
    for (container, kind) in containers(pod) {
        let mut labels = common_labels.clone();
        add_container_labels(&mut labels, pod, container, kind);

        for port in &container.ports {
            let mut labels = labels.clone();
            add_port_labels(&mut labels, port);
            labels.insert("__address__".into(), join_host_port(&pod.status.pod_ip, port.container_port));
            targets.push(labels);
        }
        if container.ports.is_empty() {
            labels.insert("__address__".into(), pod.status.pod_ip.clone());
            targets.push(labels);
        }
    }
    targets
}

/// Returns the meta labels of a pod and its container named `container`, without port labels.
pub(crate) fn pod_labels(pod: &Pod, container: &str) -> TargetLabels {
    let mut labels = TargetLabels::new();
    add_pod_labels(&mut labels, pod);
    if let Some((container, kind)) = containers(pod).find(|(other, _)| other.name == container) {
        add_container_labels(&mut labels, pod, container, kind);
    }
    labels
}

pub(super) fn containers(pod: &Pod) -> impl Iterator<Item = (&Container, ContainerKind)> {
    let containers = pod.spec.containers.iter().map(|container| (container, ContainerKind::Regular));
    containers.chain(pod.spec.init_containers.iter().map(|container| (container, ContainerKind::Init)))
}

/// Adds the labels shared by all targets of a pod.
pub(super) fn add_pod_labels(labels: &mut TargetLabels, pod: &Pod) {
    let ready = pod.status.conditions.iter().find(|condition| condition.kind == "Ready");
    let ready = ready.map_or_else(|| "unknown".to_owned(), |condition| condition.status.to_lowercase());
    let pairs = [
        ("namespace", &pod.metadata.namespace),
        ("pod_name", &pod.metadata.name),
        ("pod_uid", &pod.metadata.uid),
        ("pod_ip", &pod.status.pod_ip),
        ("pod_host_ip", &pod.status.host_ip),
        ("pod_node_name", &pod.spec.node_name),
        ("pod_phase", &pod.status.phase),
        ("pod_ready", &ready),
    ];
    for (name, value) in pairs {
        set_meta_label(labels, name, value);
    }

    if let Some(owner) = pod.metadata.controller() {
        set_meta_label(labels, "pod_controller_kind", &owner.kind);
        set_meta_label(labels, "pod_controller_name", &owner.name);
    }
    add_metadata_labels(labels, "pod", &pod.metadata);
}

pub(super) fn add_container_labels(
    labels: &mut TargetLabels,
    pod: &Pod,
    container: &Container,
    kind: ContainerKind,
) {
    let id = pod.statuses().find(|status| status.name == container.name).map(|status| &status.container_id);
    set_meta_label(labels, "pod_container_name", &container.name);
    set_meta_label(labels, "pod_container_id", id.cloned().unwrap_or_default());
    set_meta_label(labels, "pod_container_image", &container.image);
    set_meta_label(labels, "pod_container_init", (kind == ContainerKind::Init).to_string());
}

pub(super) fn add_port_labels(labels: &mut TargetLabels, port: &ContainerPort) {
    set_meta_label(labels, "pod_container_port_name", &port.name);
    set_meta_label(labels, "pod_container_port_number", port.container_port.to_string());
    set_meta_label(labels, "pod_container_port_protocol", &port.protocol);
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn summarize_targets(status: &Value) -> Vec<String> {
        let pod = json!({
            "metadata": {"namespace": "n", "name": "p", "uid": "u", "labels": {"a.b/c": "x"}, "annotations": null,
                "ownerReferences": [{"kind": "Job", "name": "j", "controller": true}]},
            "spec": {"nodeName": "one", "initContainers": [{"name": "i"}], "containers": [
                {"name": "c", "ports": [{"containerPort": 80, "name": "http", "protocol": "TCP"}, {"containerPort": 81}]}]},
            "status": status,
        });
        let targets = target_labels(&serde_json::from_value(pod).unwrap());
        let summarize = |labels: &TargetLabels| {
            let get = |name: &str| labels[&format!("__meta_kubernetes_{name}")].clone();
            let names = [
                "pod_container_name",
                "pod_container_init",
                "pod_label_a_b_c",
                "pod_controller_name",
                "pod_ready",
            ];
            format!("{} {}", labels["__address__"], names.map(get).join(" "))
        };
        targets.iter().map(summarize).collect()
    }

    #[test]
    fn creates_target_per_port_or_portless_container() {
        let status = json!({"podIP": "::1", "conditions": [{"type": "Ready", "status": "True"}]});
        let expected = ["[::1]:80 c false x j true", "[::1]:81 c false x j true", "::1 i true x j true"];
        assert_eq!(summarize_targets(&status), expected);
    }

    #[test]
    fn pod_has_targets_as_soon_as_it_is_scheduled() {
        assert_eq!(summarize_targets(&json!({"phase": "Pending"})).len(), 3);
        let unscheduled = json!({"metadata": {}, "spec": {"containers": [{"name": "c"}]}});
        assert!(target_labels(&serde_json::from_value(unscheduled).unwrap()).is_empty());
    }
}
