//! Kubernetes API objects, reduced to the fields that the collector uses.

use std::collections::BTreeMap;

use serde::Deserialize;
use skald_kubernetes::{Metadata, Object, or_default};

/// Defines deserializable structs in which missing and `null` fields take their default values. `$case` is the
/// naming convention of their keys.
macro_rules! objects {
    ($case:literal $($(#[$attr:meta])* $name:ident { $($(#[$field_attr:meta])* $field:ident: $ty:ty,)* })*) => {
        $($(#[$attr])*
        #[derive(Clone, Debug, Default, PartialEq, Deserialize)]
        #[serde(default, rename_all = $case)]
        pub(crate) struct $name {
            $($(#[$field_attr])* #[serde(deserialize_with = "or_default")] pub(crate) $field: $ty,)*
        })*
    };
}
pub(crate) use objects;

objects! {
    "camelCase"

    /// A `core/v1` Pod.
    Pod {
        metadata: Metadata,
        spec: PodSpec,
        status: PodStatus,
    }

    PodSpec {
        node_name: String,
        restart_policy: String,
        containers: Vec<Container>,
        init_containers: Vec<Container>,
    }

    Container {
        name: String,
        image: String,
        ports: Vec<ContainerPort>,
        resources: Resources,
    }

    Resources {
        limits: BTreeMap<String, String>,
    }

    ContainerPort {
        name: String,
        container_port: u16,
        protocol: String,
    }

    PodStatus {
        phase: String,
        start_time: String,
        #[serde(rename = "podIP")]
        pod_ip: String,
        #[serde(rename = "hostIP")]
        host_ip: String,
        reason: String,
        message: String,
        conditions: Vec<Condition>,
        container_statuses: Vec<ContainerStatus>,
        init_container_statuses: Vec<ContainerStatus>,
        ephemeral_container_statuses: Vec<ContainerStatus>,
    }

    Condition {
        #[serde(rename = "type")]
        kind: String,
        status: String,
        reason: String,
        message: String,
        last_transition_time: String,
    }

    ContainerStatus {
        name: String,
        #[serde(rename = "containerID")]
        container_id: String,
        restart_count: u32,
        state: ContainerState,
        last_state: ContainerState,
    }

    ContainerState {
        waiting: Option<Waiting>,
        running: Option<Running>,
        terminated: Option<Termination>,
    }

    Waiting {
        reason: String,
        message: String,
    }

    Running {
        started_at: String,
    }

    /// The state of a terminated container (`ContainerStateTerminated`).
    Termination {
        exit_code: i64,
        signal: i64,
        reason: String,
        message: String,
        started_at: String,
        finished_at: String,
        #[serde(rename = "containerID")]
        container_id: String,
    }

    /// A `batch/v1` Job.
    Job {
        metadata: Metadata,
        spec: JobSpec,
        status: JobStatus,
    }

    JobSpec {
        suspend: bool,
        template: PodTemplate,
    }

    PodTemplate {
        metadata: Metadata,
        spec: PodSpec,
    }

    JobStatus {
        active: u32,
        ready: u32,
        failed: u32,
        conditions: Vec<Condition>,
    }

    /// A `core/v1` Event.
    Event {
        metadata: Metadata,
        involved_object: Reference,
        reason: String,
        message: String,
        source: EventOrigin,
        first_timestamp: String,
        last_timestamp: String,
        event_time: String,
        count: u64,
        series: EventSeries,
        #[serde(rename = "type")]
        kind: String,
        reporting_component: String,
    }

    EventOrigin {
        component: String,
    }

    EventSeries {
        count: u64,
        last_observed_time: String,
    }

    /// A `core/v1` Node.
    Node {
        metadata: Metadata,
        spec: NodeSpec,
        status: NodeStatus,
    }

    NodeSpec {
        #[serde(rename = "providerID")]
        provider_id: String,
    }

    NodeStatus {
        addresses: Vec<NodeAddress>,
        daemon_endpoints: DaemonEndpoints,
    }

    NodeAddress {
        #[serde(rename = "type")]
        kind: String,
        address: String,
    }

    DaemonEndpoints {
        kubelet_endpoint: KubeletEndpoint,
    }

    KubeletEndpoint {
        #[serde(rename = "Port")]
        port: u16,
    }

    /// A `core/v1` Namespace.
    Namespace {
        metadata: Metadata,
    }

    /// A `core/v1` Service.
    Service {
        metadata: Metadata,
        spec: ServiceSpec,
    }

    ServiceSpec {
        #[serde(rename = "type")]
        kind: String,
        #[serde(rename = "clusterIP")]
        cluster_ip: String,
        external_name: String,
        #[serde(rename = "loadBalancerIP")]
        load_balancer_ip: String,
        ports: Vec<ServicePort>,
    }

    ServicePort {
        name: String,
        port: u16,
        protocol: String,
    }

    /// A `networking.k8s.io/v1` Ingress.
    Ingress {
        metadata: Metadata,
        spec: IngressSpec,
    }

    IngressSpec {
        ingress_class_name: String,
        tls: Vec<IngressTls>,
        rules: Vec<IngressRule>,
    }

    IngressTls {
        hosts: Vec<String>,
    }

    IngressRule {
        host: String,
        http: IngressHttp,
    }

    IngressHttp {
        paths: Vec<IngressPath>,
    }

    IngressPath {
        path: String,
    }

    /// A `core/v1` Endpoints object: the addresses that back a service.
    Endpoints {
        metadata: Metadata,
        subsets: Vec<Subset>,
    }

    Subset {
        addresses: Vec<EndpointAddress>,
        not_ready_addresses: Vec<EndpointAddress>,
        ports: Vec<EndpointPort>,
    }

    EndpointAddress {
        ip: String,
        hostname: String,
        node_name: String,
        target_ref: Reference,
    }

    EndpointPort {
        name: String,
        port: u16,
        protocol: String,
        app_protocol: String,
    }

    /// A `core/v1` ObjectReference.
    Reference {
        kind: String,
        namespace: String,
        name: String,
        uid: String,
        field_path: String,
    }

    /// A `discovery.k8s.io/v1` EndpointSlice: a subset of the addresses that back a service.
    EndpointSlice {
        metadata: Metadata,
        address_type: String,
        endpoints: Vec<SliceEndpoint>,
        ports: Vec<EndpointPort>,
    }

    SliceEndpoint {
        addresses: Vec<String>,
        conditions: EndpointConditions,
        hostname: String,
        node_name: String,
        zone: String,
        target_ref: Reference,
        deprecated_topology: BTreeMap<String, String>,
    }

    EndpointConditions {
        ready: Option<bool>,
        serving: Option<bool>,
        terminating: Option<bool>,
    }
}

impl Pod {
    /// Returns the statuses of the regular containers, then those of the init containers.
    pub(crate) fn statuses(&self) -> impl Iterator<Item = &ContainerStatus> {
        self.status.container_statuses.iter().chain(&self.status.init_container_statuses)
    }
}

macro_rules! impl_object {
    ($($name:ident)*) => {
        $(impl Object for $name {
            fn metadata(&self) -> &Metadata {
                &self.metadata
            }
        })*
    };
}

impl_object! { Pod Job Event Node Namespace Service Ingress Endpoints EndpointSlice }
