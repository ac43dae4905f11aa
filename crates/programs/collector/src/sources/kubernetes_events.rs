//! Kubernetes events source: writes events, container exits and scheduler facts to the log streams of their pods.
//!
//! Every collector reports the container exits and facts on its own node. Cluster events are reported by a single
//! collector, chosen by leader election. Entries carry the time of the occurrence, so the store deduplicates
//! those that are sent twice.
//!
//! Both watches resume from a *watermark*: the timestamp up to which their entries are acknowledged. The
//! watermark of container exits is saved in the positions file, and that of cluster events in the leader
//! election lease.

mod facts;
mod lines;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use kube::{Api, Client};
use skald_formats::job_facts;
use skald_kubernetes::{Change, Metadata, Selection, Watch};
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use skald_relabel::{RelabelConfig, Relabeling, TargetLabels};
use skald_runtime::{CancellationToken, Clock as _, SystemClock};
use skald_scraper::{AckPosition, Checkpoint, IncomingLine, LineBatch, Outbox, Positions, TimeSource};

use crate::config::KubernetesEvents;
use crate::discovery::pod_labels;
use crate::kubernetes::ApiServerConfig;
use crate::kubernetes::leader_election::LeaderElector;
use crate::kubernetes::objects::{Event, Pod};
use facts::{Report, Reports};

/// The `stream` label of events and container exits.
const EVENTS: &str = "events";

/// How far back to start if there is no saved watermark.
const LOOKBACK: Duration = Duration::from_hours(1);

/// How far before the watermark to resume, because Kubernetes reports events out of order.
const MAX_OUT_OF_ORDER: Duration = Duration::from_mins(5);

/// The pod label cache is cleared when it reaches this size.
const MAX_CACHED_PODS: usize = 10_000;

/// The watermark of container exits is saved after this long without a pod change.
const WATERMARK_SAVE_DELAY: Duration = Duration::from_secs(5);

/// Watches the cluster's events and the pods on this node.
pub(crate) struct EventSource {
    client: Client,
    config: KubernetesEvents,
    node: String,
    relabeling: Relabeling,
    outbox: Outbox,
    positions: Arc<Positions>,
    /// The key under which the positions file stores the watermark of container exits.
    cursor_key: String,
}

impl EventSource {
    pub(crate) fn new(
        job: &str,
        config: KubernetesEvents,
        node: String,
        rules: Relabeling,
        outbox: Outbox,
        positions: Arc<Positions>,
    ) -> Result<Self> {
        let server = ApiServerConfig {
            api_server: &config.api_server,
            kubeconfig_file: &config.kubeconfig_file,
            http: config.http(),
        };
        let client = server.client()?;

        let relabeling = if rules.is_empty() { default_relabeling() } else { rules };
        let cursor_key = format!("cursor-{job}-container-ends");
        Ok(Self { client, config, node, relabeling, outbox, positions, cursor_key })
    }

    /// Emits container exits and events until `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            ((), ()) = futures::future::join(self.watch_pods(), self.run_leader_election()) => {}
        }
    }

    /// Emits the container exits and the facts of the pods on this node.
    async fn watch_pods(&self) {
        let watermark = self.positions.cursor(&self.cursor_key).and_then(|text| text.parse::<i64>().ok());
        let mut emitter = Emitter::resume(watermark);

        let fields = format!("spec.nodeName={}", self.node);
        let selection = Selection { fields, ..Selection::new("v1", "pods") };
        let mut watch: Watch<Pod> = Watch::new(self.client.clone(), &selection);

        let mut seen_exits: HashMap<String, HashSet<String>> = HashMap::new();
        let mut reports = Reports::default();
        loop {
            let change = tokio::select! {
                change = watch.next() => Some(change),
                () = tokio::time::sleep(WATERMARK_SAVE_DELAY) => None,
            };

            let now = SystemClock.now();
            let mut due = Vec::new();
            match change {
                Some(Change::All(pods)) => {
                    let uids: HashSet<&str> = pods.iter().map(|pod| pod.metadata.uid.as_str()).collect();
                    seen_exits.retain(|uid, _| uids.contains(uid.as_str()));
                    due.extend(reports.remove(now, |uid| !uids.contains(uid)));
                    for pod in &pods {
                        self.emit_new_exits(pod, &mut seen_exits, &mut emitter).await;
                        due.extend(reports.update(pod, now, || self.facts_labels(pod)));
                    }
                }
                Some(Change::Applied(pod)) => {
                    self.emit_new_exits(&pod, &mut seen_exits, &mut emitter).await;
                    due.extend(reports.update(&pod, now, || self.facts_labels(&pod)));
                }
                Some(Change::Deleted(pod)) => {
                    self.emit_new_exits(&pod, &mut seen_exits, &mut emitter).await;
                    seen_exits.remove(&pod.metadata.uid);
                    due.extend(reports.update(&pod, now, || self.facts_labels(&pod)));
                    due.extend(reports.remove(now, |uid| uid == pod.metadata.uid));
                }
                None => {
                    if let Some(timestamp) = emitter.watermark() {
                        self.positions.set_cursor(&self.cursor_key, &timestamp.to_string());
                    }
                }
            }

            due.extend(reports.repeat(now));
            for Report { labels, timestamp, facts, occasion } in due {
                emitter.emit(&self.outbox, labels, timestamp, facts.to_line(occasion)).await;
            }
        }
    }

    /// The facts of a pod get the labels of its first container.
    fn facts_labels(&self, pod: &Pod) -> Vec<(String, String)> {
        let container = pod.spec.containers.first().map(|container| container.name.as_str());
        self.relabel(pod_labels(pod, container.unwrap_or_default()), job_facts::LABEL_VALUE)
    }

    /// Emits the pod's container exits that are not yet in `seen_exits` (container IDs by pod UID).
    async fn emit_new_exits(
        &self,
        pod: &Pod,
        seen_exits: &mut HashMap<String, HashSet<String>>,
        emitter: &mut Emitter,
    ) {
        let exits = lines::container_exits(pod);
        if exits.is_empty() {
            return;
        }

        let seen_ids = seen_exits.entry(pod.metadata.uid.clone()).or_default();
        // The pod status holds only the last two exits of each container.
        seen_ids.retain(|id| exits.iter().any(|exit| exit.container_id == *id));
        for exit in exits {
            if seen_ids.insert(exit.container_id.to_owned()) {
                let labels = self.relabel(pod_labels(pod, exit.container), EVENTS);
                emitter.emit(&self.outbox, labels, exit.timestamp, exit.line).await;
            }
        }
    }

    /// Takes part in leader election, and emits cluster events while this collector is the leader.
    async fn run_leader_election(&self) {
        let leases = match self.config.lease_namespace.as_str() {
            "" => Api::default_namespaced(self.client.clone()),
            namespace => Api::namespaced(self.client.clone(), namespace),
        };
        let identity = format!("{}-{:08x}", self.node, skald_runtime::random() as u32);
        let lease_name = self.config.lease_name.clone();
        let elector = LeaderElector { leases, lease_name, identity };

        loop {
            let watermark = elector.acquire().await;
            tracing::info!(lease = elector.lease_name, "elected leader for collecting Kubernetes events");

            let mut emitter = Emitter::resume(watermark);
            let checkpoint = emitter.checkpoint.clone();
            // Losing the lease cancels the watch. Each renewal stores the current watermark in the lease.
            tokio::select! {
                () = self.watch_events(&mut emitter) => {}
                () = elector.renew_until_lost(|| read_watermark(&checkpoint).or(watermark)) => {}
            }
        }
    }

    async fn watch_events(&self, emitter: &mut Emitter) {
        let names = &self.config.namespaces;
        let all = Selection::new("v1", "events");
        let selections = if names.is_empty() {
            vec![all]
        } else {
            names.iter().map(|name| all.clone().in_namespace(name)).collect()
        };
        let mut watches: Vec<Watch<Event>> =
            selections.iter().map(|selection| Watch::new(self.client.clone(), selection)).collect();

        let mut pod_cache = HashMap::new();
        while !watches.is_empty() {
            // Wait for the first change in any namespace. `select_all` needs `Unpin` futures, hence the
            // boxes.
            let next = watches.iter_mut().map(|watch| Box::pin(watch.next()));
            let (change, ..) = futures::future::select_all(next).await;
            let mut events = match change {
                Change::All(events) => events,
                Change::Applied(event) => vec![event],
                // Kubernetes deletes events after an hour. The deletion is not worth reporting.
                Change::Deleted(_) => continue,
            };

            let now = SystemClock.now();
            events.sort_by_cached_key(|event| lines::event_timestamp(event, now));
            for event in &events {
                let timestamp = lines::event_timestamp(event, now);
                if timestamp < emitter.since {
                    continue;
                }
                let labels = self.event_labels(event, &mut pod_cache).await;
                emitter.emit(&self.outbox, labels, timestamp, lines::format_event(event)).await;
            }
        }
    }

    /// Returns the stream labels for an event. An event about a pod gets the pod's labels.
    async fn event_labels(
        &self,
        event: &Event,
        pod_cache: &mut HashMap<String, TargetLabels>,
    ) -> Vec<(String, String)> {
        let object = &event.involved_object;
        let mut labels = TargetLabels::new();
        if object.kind == "Pod" {
            // The UID is optional in an event.
            let key = format!("{}/{}/{}", object.namespace, object.name, object.uid);
            if !pod_cache.contains_key(&key) {
                if pod_cache.len() >= MAX_CACHED_PODS {
                    pod_cache.clear();
                }
                let labels = self.fetch_pod_labels(&object.namespace, &object.name, &object.uid).await;
                pod_cache.insert(key.clone(), labels);
            }
            labels = pod_cache[&key].clone();
        }

        labels.extend(lines::event_labels(event));
        self.relabel(labels, EVENTS)
    }

    /// Fetches a pod's meta labels. If the pod is unavailable, builds them from its namespace, name and UID.
    async fn fetch_pod_labels(&self, namespace: &str, name: &str, uid: &str) -> TargetLabels {
        let pods = Selection::new("v1", "pods").in_namespace(namespace);
        match pods.get::<Pod>(self.client.clone(), name).await {
            Ok(Some(pod)) if uid.is_empty() || pod.metadata.uid == uid => return pod_labels(&pod, ""),
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "failed to get pod for event"),
        }

        let metadata = Metadata {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid: uid.to_owned(),
            ..Metadata::default()
        };
        pod_labels(&Pod { metadata, ..Pod::default() }, "")
    }

    /// Relabels, then adds the configured static labels. Returns no labels if relabeling drops the entry.
    fn relabel(&self, mut labels: TargetLabels, stream: &str) -> Vec<(String, String)> {
        if !self.relabeling.apply(&mut labels) {
            return vec![];
        }
        labels.insert(job_facts::LABEL.into(), stream.into());
        labels.extend(self.config.labels.clone());
        labels.retain(|name, value| !name.starts_with("__") && !value.is_empty());
        labels.into_iter().collect()
    }
}

/// The rules for a job without `relabel_configs`.
fn default_relabeling() -> Relabeling {
    let rules = [
        rule(&["namespace"], "(.*)", "namespace"),
        rule(&["pod_name"], "(.*)", "pod"),
        rule(&["pod_container_name"], "(.*)", "container"),
        rule(&["pod_label_app"], "(.*)", "app"),
        rule(&["namespace", "pod_name"], "(.+/.+)", "job"),
        rule(&["event_kind", "event_name"], "Job/(.+)", "job"),
    ];
    Relabeling::compile(&rules).expect("the default rules are valid")
}

/// Returns a rule that joins Kubernetes meta labels with `/`, and stores the first group of `regex` in
/// `target`.
fn rule(sources: &[&str], regex: &str, target: &str) -> RelabelConfig {
    RelabelConfig {
        source_labels: sources.iter().map(|name| format!("__meta_kubernetes_{name}")).collect(),
        separator: "/".into(),
        regex: regex.into(),
        target_label: target.into(),
        ..RelabelConfig::default()
    }
}

/// Sends lines and tracks the watermark up to which they are acknowledged.
struct Emitter {
    /// Holds the watermark as its position; 0 until the first acknowledgement.
    checkpoint: Arc<Checkpoint>,
    /// Earlier entries are skipped, because they were already sent or are too old.
    since: Timestamp,
    /// The newest timestamp sent. Used as the ack position, which must not decrease.
    max_timestamp: u64,
}

impl Emitter {
    fn resume(watermark: Option<Timestamp>) -> Self {
        let since = match watermark {
            Some(watermark) => watermark.minus(MAX_OUT_OF_ORDER),
            None => SystemClock.now().minus(LOOKBACK),
        };
        Self { checkpoint: Checkpoint::new(0), since, max_timestamp: 0 }
    }

    async fn emit(
        &mut self,
        outbox: &Outbox,
        labels: Vec<(String, String)>,
        timestamp: Timestamp,
        line: String,
    ) {
        // Empty labels mean that relabeling dropped the entry.
        if timestamp < self.since || labels.is_empty() {
            return;
        }

        self.max_timestamp = self.max_timestamp.max(timestamp.unsigned_abs());
        let ack = AckPosition { checkpoint: self.checkpoint.clone(), position: self.max_timestamp };
        let line = IncomingLine { timestamp: Some(timestamp), text: line.into_bytes(), metadata: vec![] };
        // A new listing or a new leader repeats some events. `Upstream` keeps their timestamps unchanged, so
        // that the store deduplicates them.
        let batch =
            LineBatch { labels, lines: vec![line], ack: Some(ack), time_source: TimeSource::Upstream };
        outbox.send(batch).await;
    }

    fn watermark(&self) -> Option<Timestamp> {
        read_watermark(&self.checkpoint)
    }
}

fn read_watermark(checkpoint: &Checkpoint) -> Option<Timestamp> {
    i64::try_from(checkpoint.position()).ok().filter(|timestamp| *timestamp > 0)
}
