//! Kubernetes service discovery (`kubernetes_sd_configs`), with the same roles and meta labels as Prometheus.
//!
//! A *role* is the kind of object that targets are discovered from, such as pods or services. An *informer*
//! watches the API server and keeps a local copy of the objects of one kind.

mod endpoints;
mod pod;
mod roles;

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use kube::Client;
use skald_kubernetes::{Metadata, Object, Selection, Watch};
use skald_relabel::TargetLabels;
use skald_scraper::TargetGroup;

use super::groups::GroupSink;
use crate::config::{KubernetesDiscovery, KubernetesRole as Role};
use crate::kubernetes::connect;
use crate::kubernetes::informer::Informer;
use crate::kubernetes::objects::{EndpointSlice, Endpoints, Namespace, Node, Pod, Service};
use crate::meta_labels::sanitize_label_name;
use pod::PodTargets;
pub(crate) use pod::pod_labels;

/// Watches the objects of one role, and the related objects whose labels are attached to their targets.
pub(super) struct KubernetesDiscoverer {
    config: KubernetesDiscovery,
    client: Client,
    /// The name of the node that this collector runs on.
    node: String,
}

impl KubernetesDiscoverer {
    pub(super) fn new(config: &KubernetesDiscovery, node: &str) -> Result<Self> {
        let client = connect(&config.api_server, &config.kubeconfig_file, &config.http())?;
        Ok(Self { config: config.clone(), client, node: node.to_owned() })
    }

    /// Publishes target groups to `sink` until the future is dropped.
    pub(super) async fn run(self, sink: GroupSink) {
        match self.config.role {
            Role::Pod | Role::Unset => self.discover_pods(&sink).await,
            Role::Node => {
                let watches = self.watches("v1", "nodes", Role::Node);
                discover(watches, roles::node_groups, &sink).await;
            }
            Role::Service => {
                let watches = self.watches("v1", "services", Role::Service);
                discover(watches, roles::service_groups, &sink).await;
            }
            Role::Ingress => {
                let watches = self.watches("networking.k8s.io/v1", "ingresses", Role::Ingress);
                discover(watches, roles::ingress_groups, &sink).await;
            }
            Role::Endpoints => {
                let watches: Vec<Watch<Endpoints>> = self.watches("v1", "endpoints", Role::Endpoints);
                self.discover_endpoints(Informer::new(watches, endpoints::from_endpoints), &sink).await;
            }
            Role::EndpointSlice => {
                let watches: Vec<Watch<EndpointSlice>> =
                    self.watches("discovery.k8s.io/v1", "endpointslices", Role::EndpointSlice);
                self.discover_endpoints(Informer::new(watches, endpoints::from_endpoint_slice), &sink).await;
            }
        }
    }

    /// Discovers pods, and attaches the labels of their nodes and namespaces if configured.
    async fn discover_pods(&self, sink: &GroupSink) {
        let attached = self.config.attach_metadata;
        let mut nodes = self.informer::<Node>("v1", "nodes", Role::Node, attached.node);
        // Namespaces have no role of their own, so they use `Role::Unset`.
        let mut namespaces = self.informer::<Namespace>("v1", "namespaces", Role::Unset, attached.namespace);
        let mut pods = Informer::new(self.watches("v1", "pods", Role::Pod), PodTargets::new);

        loop {
            tokio::select! {
                () = pods.changed() => {}
                () = nodes.changed() => {}
                () = namespaces.changed() => {}
            }

            let mut groups = vec![];
            for pod in pods.values() {
                let labels = attached_labels(&nodes, &namespaces, &pod.node, &pod.namespace);
                groups.extend(pod.groups_with_labels(&labels));
            }
            sink.update(groups);
        }
    }

    /// Discovers endpoints and joins them with their services, pods and nodes.
    async fn discover_endpoints<T: Object>(
        &self,
        mut endpoints: Informer<T, endpoints::ServiceEndpoints>,
        sink: &GroupSink,
    ) {
        let mut services = Informer::new(self.watches("v1", "services", Role::Service), Service::clone);
        let mut pods = Informer::new(self.watches("v1", "pods", Role::Pod), Pod::clone);
        let mut nodes = self.informer::<Node>("v1", "nodes", Role::Node, self.config.attach_metadata.node);

        loop {
            tokio::select! {
                () = endpoints.changed() => {}
                () = services.changed() => {}
                () = pods.changed() => {}
                () = nodes.changed() => {}
            }

            let related = endpoints::RelatedObjects {
                services: index_by_name(&services),
                pods: index_by_name(&pods),
                nodes: index_by_name(&nodes),
            };
            let groups =
                endpoints.values().flat_map(|endpoints| endpoints.target_groups(&related)).map(Arc::new);
            sink.update(groups.collect());
        }
    }

    /// Creates an informer that stores entire objects. A disabled informer stays empty.
    fn informer<T: Object>(
        &self,
        api_version: &'static str,
        resource: &'static str,
        role: Role,
        is_enabled: bool,
    ) -> Informer<T, T> {
        let watches = if is_enabled { self.watches(api_version, resource, role) } else { vec![] };
        Informer::new(watches, T::clone)
    }

    /// Returns one watch per configured namespace, or a single cluster-wide watch. `role` determines which of
    /// the configured selectors applies.
    fn watches<T: Object>(
        &self,
        api_version: &'static str,
        resource: &'static str,
        role: Role,
    ) -> Vec<Watch<T>> {
        let selector = self.config.selectors.iter().find(|selector| selector.role == role);
        let mut selection = Selection::new(api_version, resource);
        if let Some(selector) = selector {
            selection.fields = selector.field.clone();
            selection.labels = selector.label.clone();
        }
        // Watch only local pods: log files on other nodes are not accessible.
        if role == Role::Pod {
            let separator = if selection.fields.is_empty() { "" } else { "," };
            selection.fields += &format!("{separator}spec.nodeName={}", self.node);
        }

        let namespaces = &self.config.namespaces;
        let mut names = namespaces.names.clone();
        if namespaces.own_namespace {
            names.push(self.client.default_namespace().to_owned());
        }
        names.sort();
        names.dedup();

        let is_cluster_scoped = matches!(resource, "nodes" | "namespaces");
        if names.is_empty() || is_cluster_scoped {
            return vec![Watch::new(self.client.clone(), &selection)];
        }
        let selections = names.iter().map(|name| selection.clone().in_namespace(name));
        selections.map(|selection| Watch::new(self.client.clone(), &selection)).collect()
    }
}

/// Runs discovery for a role whose targets do not depend on other objects.
async fn discover<T: Object>(
    watches: Vec<Watch<T>>,
    build_groups: fn(&T) -> Vec<TargetGroup>,
    sink: &GroupSink,
) {
    let mut informer = Informer::new(watches, build_groups);
    loop {
        informer.changed().await;
        sink.update(informer.values().flatten().cloned().map(Arc::new).collect());
    }
}

/// Indexes an informer's objects by namespace and name.
fn index_by_name<T: Object>(informer: &Informer<T, T>) -> BTreeMap<(&str, &str), &T> {
    informer
        .values()
        .map(|object| ((object.metadata().namespace.as_str(), object.metadata().name.as_str()), object))
        .collect()
}

/// Returns the node and namespace labels that `attach_metadata` adds to a pod.
fn attached_labels(
    nodes: &Informer<Node, Node>,
    namespaces: &Informer<Namespace, Namespace>,
    node: &str,
    namespace: &str,
) -> TargetLabels {
    let mut labels = TargetLabels::new();
    if let Some(node) = nodes.values().find(|other| other.metadata.name == node) {
        labels.insert("__meta_kubernetes_node_name".into(), node.metadata.name.clone());
        add_metadata_labels(&mut labels, "node", &node.metadata);
    }
    if let Some(namespace) = namespaces.values().find(|other| other.metadata.name == namespace) {
        add_metadata_labels(&mut labels, "namespace", &namespace.metadata);
    }
    labels
}

/// Adds an object's labels and annotations as meta labels.
fn add_metadata_labels(labels: &mut TargetLabels, kind: &str, metadata: &Metadata) {
    for (category, pairs) in [("label", &metadata.labels), ("annotation", &metadata.annotations)] {
        for (name, value) in pairs {
            let name = sanitize_label_name(name);
            labels.insert(format!("__meta_kubernetes_{kind}_{category}_{name}"), value.clone());
            labels.insert(format!("__meta_kubernetes_{kind}_{category}present_{name}"), "true".into());
        }
    }
}

fn set_meta_label(labels: &mut TargetLabels, name: &str, value: impl Into<String>) {
    labels.insert(format!("__meta_kubernetes_{name}"), value.into());
}
