//! Tells where an entry came from.
//!
//! An entry's *origin* is its service, namespace, pod, container, node, rank and file. Agents differ in what they call these, and in whether
//! they send them as stream labels or as structured metadata. These three entries have the same origin:
//!
//! ```text
//! Promtail        {namespace="ml", pod="bert-0", container="train"}
//! Alloy           {instance="ml/bert-0:train"}
//! OpenTelemetry   {k8s_namespace_name="ml", k8s_container_name="train"} with the metadata k8s_pod_name="bert-0"
//! ```
//!
//! # Example
//! ```
//! use skald_model::Labels;
//! use skald_records::origin::{Origin, Part};
//!
//! let labels = Labels::from_pairs([("instance", "ml/bert-0:train")]);
//! let metadata = Labels::from_pairs([("k8s_node_name", "gpu7")]);
//! let origin = Origin::new(labels.as_ref(), metadata.as_ref());
//! assert_eq!([Part::Pod, Part::Node].map(|part| origin.get(part)), [Some("bert-0"), Some("gpu7")]);
//! ```

use std::collections::BTreeMap;

use skald_model::{LabelsRef, LogEntry, Matcher};

/// The label in which Alloy names a container as `namespace/pod:container`. Other agents put a host or its address there.
pub const INSTANCE: &str = "instance";

/// What else tells the processes of one stream apart, if it is structured metadata.
const OTHER_WRITER_NAMES: [&str; 4] = [INSTANCE, "service_instance_id", "stream", "log_iostream"];

/// The stream labels and the structured metadata of an entry, read as its origin.
#[derive(Clone, Copy, Debug)]
pub struct Origin<'a> {
    labels: LabelsRef<'a>,
    metadata: LabelsRef<'a>,
}

/// A part of an [`Origin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The program, of which all replicas have the same name.
    Service,
    /// The namespace in Kubernetes.
    Namespace,
    /// The pod in Kubernetes.
    Pod,
    /// The container in a pod, or of Docker.
    Container,
    /// The machine. A pod is never a node.
    Node,
    /// The number of a process in a distributed job.
    Rank,
    /// The file that an agent has read.
    File,
}

/// Where a part of an origin is stated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Source<'a> {
    /// The name of the label or of the structured metadata.
    pub name: &'static str,
    /// Its whole value. That of [`INSTANCE`] can hold several parts.
    pub value: &'a str,
    /// Whether it is a stream label, which a selector can match. A label filter matches both kinds.
    pub is_label: bool,
}

impl Part {
    /// Returns the names under which agents send it, in the order of precedence. [`INSTANCE`] comes after all of them.
    pub const fn names(self) -> &'static [&'static str] {
        match self {
            Self::Service => &["service_name", "app", "job"],
            Self::Namespace => &["namespace", "k8s_namespace_name", "kubernetes_namespace_name"],
            Self::Pod => &["pod", "k8s_pod_name", "pod_name", "kubernetes_pod_name"],
            Self::Container => {
                &["container", "k8s_container_name", "container_name", "kubernetes_container_name"]
            }
            Self::Node => &[
                "node_name",
                "k8s_node_name",
                "node",
                "nodename",
                "kubernetes_host",
                "host",
                "hostname",
                "host_name",
            ],
            Self::Rank => &["rank"],
            Self::File => &["filename", "log_file_path"],
        }
    }
}

impl<'a> Origin<'a> {
    /// Reads the stream `labels` and the structured `metadata` of an entry. Either may be empty.
    pub fn new(labels: LabelsRef<'a>, metadata: LabelsRef<'a>) -> Self {
        Self { labels, metadata }
    }

    /// Reads the labels and the metadata of `entry`.
    pub fn for_entry(entry: &'a LogEntry) -> Self {
        Self::new(entry.labels.stream.as_ref(), entry.labels.structured_metadata.as_ref())
    }

    /// Returns the value of `part`, if it is known.
    pub fn get(self, part: Part) -> Option<&'a str> {
        let source = self.source(part)?;
        if source.name == INSTANCE { part_of_instance(source.value, part) } else { Some(source.value) }
    }

    /// Returns the rank, if it is a number.
    pub fn rank(self) -> Option<u32> {
        self.get(Part::Rank)?.parse().ok()
    }

    /// Returns where `part` is stated.
    pub fn source(self, part: Part) -> Option<Source<'a>> {
        // The host name of a pod is the name of the pod, and its `instance` is its address.
        let pod = if part == Part::Node { self.get(Part::Pod) } else { None };
        let mut named = part.names().iter().filter_map(|name| self.find(name));
        named.find(|source| Some(source.value) != pod).or_else(|| {
            let instance = self.find(INSTANCE)?;
            (pod.is_none() && part_of_instance(instance.value, part).is_some()).then_some(instance)
        })
    }

    /// Returns the structured metadata that tells the *writers* of one stream apart: its pods, containers, nodes and files.
    ///
    /// The entries of a stream that agree in these pairs would be one stream if the pairs were labels. The rank is not among them,
    /// because a launcher omits it from some lines of a stack trace.
    pub fn writer(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.metadata.iter().filter(|(name, _)| Self::names_writer(name))
    }

    /// Returns `true` if structured metadata with this `name` is a part of the [writer](Self::writer).
    pub fn names_writer(name: &str) -> bool {
        let parts = [Part::Namespace, Part::Pod, Part::Container, Part::Node, Part::File];
        parts.iter().any(|part| part.names().contains(&name)) || OTHER_WRITER_NAMES.contains(&name)
    }

    fn find(self, name: &'static str) -> Option<Source<'a>> {
        let label = self.labels.get(name);
        let value = label.or_else(|| self.metadata.get(name)).filter(|value| !value.is_empty())?;
        Some(Source { name, value, is_label: label.is_some() })
    }
}

/// Returns the LogQL stages that select the [writer](Origin::writer) of an entry with this `metadata`, such as ` | pod="a"`.
pub fn writer_filters(metadata: &BTreeMap<String, String>) -> String {
    let pairs = metadata.iter().filter(|(name, _)| Origin::names_writer(name));
    String::from_iter(pairs.map(|(name, value)| format!(" | {}", Matcher::equal(name, value))))
}

fn part_of_instance(instance: &str, part: Part) -> Option<&str> {
    let Some((namespace, rest)) = instance.split_once('/') else {
        return (part == Part::Node).then_some(instance);
    };
    // A URL has a second slash.
    let (pod, container) = rest.split_once(':').filter(|(pod, _)| !pod.contains('/'))?;
    match part {
        Part::Namespace => Some(namespace),
        Part::Pod => Some(pod),
        Part::Container => Some(container),
        Part::Service | Part::Node | Part::Rank | Part::File => None,
    }
}

#[cfg(test)]
mod tests {
    use skald_model::Labels;

    use super::*;

    /// Returns the namespace, the pod, the container and the node. They must not depend on which pairs are labels.
    fn place(pairs: &[(&str, &str)]) -> String {
        let mut places = Vec::from_iter((0..=pairs.len()).map(|count| {
            let (labels, metadata) = pairs.split_at(count);
            let [labels, metadata] =
                [labels, metadata].map(|pairs| Labels::from_pairs(pairs.iter().copied()));
            let origin = Origin::new(labels.as_ref(), metadata.as_ref());
            let parts = [Part::Namespace, Part::Pod, Part::Container, Part::Node];
            parts.map(|part| origin.get(part).unwrap_or("-")).join(" ")
        }));
        places.dedup();
        places.join(", or ")
    }

    #[test]
    fn agents_agree_on_a_container() {
        for pairs in [
            &[("namespace", "ml"), ("pod", "bert-0"), ("container", "train")][..],
            &[("job", "loki.source.kubernetes.pods"), ("instance", "ml/bert-0:train")],
            &[("k8s_namespace_name", "ml"), ("k8s_container_name", "train"), ("k8s_pod_name", "bert-0")],
        ] {
            assert_eq!(place(pairs), "ml bert-0 train -");
        }
    }

    #[test]
    fn a_pod_is_no_node() {
        assert_eq!(place(&[("pod", "bert-0"), ("host_name", "bert-0")]), "- bert-0 - -");
        assert_eq!(place(&[("pod", "bert-0"), ("instance", "10.0.0.7:80")]), "- bert-0 - -");
        assert_eq!(place(&[("pod", "bert-0"), ("host", "gpu7")]), "- bert-0 - gpu7");
        assert_eq!(place(&[("instance", "gpu7")]), "- - - gpu7");
    }
}
