//! Kubernetes events source: writes events, container exits and state reports to the log streams of their pods.
//!
//! Every collector writes the container exits and the reports of the pods on its own node. A single collector, chosen by leader
//! election, writes the cluster's events, and the reports of whole Jobs and of pods without a node. Events and ends carry the time
//! of the occurrence, so the store deduplicates those that are sent twice.
//!
//! The watches resume from a *watermark*: the timestamp up to which their entries are acknowledged. The
//! watermark of the node's pods is saved in the positions file, and those of the leader in its lease.

mod jobs;
mod lines;
mod pods;
mod reports;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use anyhow::Result;
use kube::{Api, Client};
use skald_formats::state_report;
use skald_kubernetes::{Change, Metadata, Selection, Watch};
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use skald_relabel::{RelabelConfig, Relabeling, TargetLabels};
use skald_runtime::{CancellationToken, Clock as _, SystemClock};
use skald_scraper::{AckPosition, Checkpoint, IncomingLine, LineBatch, Outbox, Positions, TimeSource};

use super::SourceContext;
use crate::config::KubernetesEvents;
use crate::discovery::pod_labels;
use crate::kubernetes::connect;
use crate::kubernetes::leader_election::{LeaderElector, Watermarks};
use crate::kubernetes::objects::{Event, Job, Pod};
use jobs::Jobs;
use reports::{Line, Reports};

/// The labels of a stream. There are none if relabeling has dropped it.
type StreamLabels = Vec<(String, String)>;

/// The `stream` label of events and container exits.
const EVENTS: &str = "events";

/// How far back to start if there is no saved watermark.
const LOOKBACK: Duration = Duration::from_hours(1);

/// How far before the watermark to resume, because Kubernetes reports events out of order.
const MAX_OUT_OF_ORDER: Duration = Duration::from_mins(5);

/// The pod label cache is cleared when it reaches this size.
const MAX_CACHED_PODS: usize = 2_000;

/// The watermark of container exits is saved after this long without a pod change.
const WATERMARK_SAVE_DELAY: Duration = Duration::from_secs(5);

/// How often the leader writes the reports that are due.
const REPORT_PERIOD: Duration = Duration::from_secs(1);

/// How long a new leader waits for the events, which explain why Jobs and pods wait, before it reports without them.
const EVENTS_TIMEOUT: Duration = Duration::from_secs(30);

/// Watches the cluster's events and Jobs, and the pods on this node.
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
        context: SourceContext,
    ) -> Result<Self> {
        let SourceContext { relabeling: rules, outbox, positions, .. } = context;
        let client = connect(&config.api_server, &config.kubeconfig_file, &config.http())?;

        let relabeling = if rules.is_empty() { default_relabeling() } else { rules };
        let cursor_key = format!("cursor-{job}-container-ends");
        Ok(Self { client, config, node, relabeling, outbox, positions, cursor_key })
    }

    /// Emits entries until `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            ((), ()) = futures::future::join(self.watch_pods(), self.run_leader_election()) => {}
        }
    }

    /// Emits the container exits and the reports of the pods on this node.
    async fn watch_pods(&self) {
        let watermark = self.positions.cursor(&self.cursor_key).and_then(|text| text.parse::<i64>().ok());
        let mut emitter = Emitter::resume(watermark);

        let fields = format!("spec.nodeName={}", self.node);
        let selection = Selection { fields, ..Selection::new("v1", "pods") };
        let mut watch: Watch<Pod> = Watch::new(self.client.clone(), &selection);

        let mut seen_exits: HashMap<String, HashSet<String>> = HashMap::new();
        let mut reports = Reports::new(emitter.since);
        let labeler = |pod: &Pod| self.report_labels(pod);
        let update = |reports: &mut Reports, pod: &Pod, now| {
            if pod.spec.node_name == self.node {
                reports.update_pod(pod, now, &labeler);
            }
        };
        loop {
            let change = tokio::select! {
                change = watch.next() => Some(change),
                () = tokio::time::sleep(WATERMARK_SAVE_DELAY) => None,
            };

            let now = SystemClock.now();
            match change {
                Some(Change::All(pods)) => {
                    let uids: HashSet<&str> = pods.iter().map(|pod| pod.metadata.uid.as_str()).collect();
                    seen_exits.retain(|uid, _| uids.contains(uid.as_str()));
                    reports.delete_unlisted(|uid| uids.contains(uid), now);
                    for pod in &pods {
                        self.emit_new_exits(pod, &mut seen_exits, &mut emitter).await;
                        update(&mut reports, pod, now);
                    }
                }
                Some(Change::Applied(pod)) => {
                    self.emit_new_exits(&pod, &mut seen_exits, &mut emitter).await;
                    update(&mut reports, &pod, now);
                }
                Some(Change::Deleted(pod)) => {
                    self.emit_new_exits(&pod, &mut seen_exits, &mut emitter).await;
                    seen_exits.remove(&pod.metadata.uid);
                    update(&mut reports, &pod, now);
                    reports.delete(&pod.metadata.uid, now);
                }
                None => {
                    if let Some(timestamp) = emitter.watermark() {
                        self.positions.set_cursor(&self.cursor_key, &timestamp.to_string());
                    }
                }
            }

            self.explain_waiting_pods(&mut reports, now).await;
            emitter.emit_all(&self.outbox, reports.take_due(now)).await;
        }
    }

    /// Reads the events of the pods that are slow to start. A watch would send all events of the cluster to every node.
    async fn explain_waiting_pods(&self, reports: &mut Reports, now: Timestamp) {
        while let Some((uid, namespace)) = reports.next_lookup(now) {
            let fields = format!("involvedObject.uid={uid}");
            let selection = Selection { fields, ..Selection::new("v1", "events") }.in_namespace(&namespace);
            match selection.list(self.client.clone()).await {
                Ok(events) => reports.read_events(&uid, &events, now),
                Err(error) => return tracing::warn!(%error, "failed to list the events of a waiting pod"),
            }
        }
    }

    /// The reports of a pod get the labels of its first container.
    fn report_labels(&self, pod: &Pod) -> StreamLabels {
        let container = pod.spec.containers.first().map(|container| container.name.as_str());
        self.relabel(pod_labels(pod, container.unwrap_or_default()), state_report::LABEL_VALUE)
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
            if seen_ids.insert(exit.container_id.to_owned()) && exit.timestamp >= emitter.since {
                let labels = self.relabel(pod_labels(pod, exit.container), EVENTS);
                emitter.emit(&self.outbox, labels, exit.timestamp, exit.line).await;
            }
        }
    }

    /// Takes part in leader election, and emits cluster events and the reports of Jobs while this collector is the leader.
    async fn run_leader_election(&self) {
        let leases = match self.config.lease_namespace.as_str() {
            "" => Api::default_namespaced(self.client.clone()),
            namespace => Api::namespaced(self.client.clone(), namespace),
        };
        let identity = format!("{}-{:08x}", self.node, skald_runtime::random() as u32);
        let lease_name = self.config.lease_name.clone();
        let elector = LeaderElector { leases, lease_name, identity };

        loop {
            let watermarks = elector.acquire().await;
            tracing::info!(lease = elector.lease_name, "elected leader for collecting Kubernetes events");

            let mut emitter = Emitter::resume(watermarks.events);
            let checkpoint = emitter.checkpoint.clone();
            let jobs_watermark = AtomicI64::new(0);
            let current = || Watermarks {
                events: read_watermark(&checkpoint),
                jobs: Some(jobs_watermark.load(Ordering::Relaxed)).filter(|timestamp| *timestamp > 0),
            };
            // Losing the lease cancels the watches. Each renewal stores the current watermarks in the lease.
            tokio::select! {
                () = self.watch_events(&mut emitter) => {}
                () = self.watch_jobs(watermarks.jobs.or(watermarks.events), &jobs_watermark) => {}
                () = elector.renew_until_lost(current) => {}
            }
        }
    }

    /// Emits the reports of Jobs and unscheduled pods from the `previous` watermark on, and advances `watermark`.
    async fn watch_jobs(&self, previous: Option<Timestamp>, watermark: &AtomicI64) {
        let select =
            |plural, fields: &str| Selection { fields: fields.to_owned(), ..Selection::new("v1", plural) };
        let selection = select("events", "source!=kubelet,source!=default-scheduler");
        let mut events =
            Watch::paged(self.client.clone(), &selection, |event| Some(event).filter(jobs::is_relevant));
        let selection = select("pods", "spec.nodeName=");
        let mut pods =
            Watch::paged(self.client.clone(), &selection, |pod| Some(pod).filter(pods::runs_to_completion));
        let mut jobs =
            Watch::paged(self.client.clone(), &Selection::new("batch/v1", "jobs"), |mut job: Job| {
                // `kubectl apply` keeps a copy of the whole Job in an annotation.
                job.metadata.annotations.retain(|name, _| pods::OWNER_KEYS.contains(&name.as_str()));
                Some(job)
            });

        let mut emitter = Emitter::resume(previous);
        let labeler = |pod: &Pod| self.report_labels(pod);
        let mut state = Jobs::new(emitter.since, previous, &labeler);
        if let Ok(change) = tokio::time::timeout(EVENTS_TIMEOUT, events.next()).await {
            state.apply_event(change, SystemClock.now());
        }

        let mut has_listed_jobs = false;
        let mut ticks = tokio::time::interval(REPORT_PERIOD);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                change = events.next() => state.apply_event(change, SystemClock.now()),
                change = pods.next() => state.apply_pod(change, SystemClock.now()),
                change = jobs.next() => {
                    state.apply_job(change, SystemClock.now());
                    has_listed_jobs = true;
                }
                _ = ticks.tick() => {
                    let now = SystemClock.now();
                    emitter.emit_all(&self.outbox, state.take_due(now)).await;
                    // The watermark also advances in a quiet cluster, so that no leader sends the last ends again days later.
                    let acknowledged = if emitter.is_idle() { Some(now) } else { emitter.watermark() };
                    let acknowledged = acknowledged.filter(|_| has_listed_jobs).max(previous);
                    watermark.fetch_max(acknowledged.unwrap_or(0), Ordering::Relaxed);
                }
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
        let since = emitter.since;
        let keep_new = move |event: Event| (lines::event_timestamp(&event, since) >= since).then_some(event);
        let mut watches: Vec<Watch<Event>> = selections
            .iter()
            .map(|selection| Watch::paged(self.client.clone(), selection, keep_new))
            .collect();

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
            for event in events {
                let timestamp = lines::event_timestamp(&event, now);
                if timestamp < emitter.since {
                    continue;
                }
                let labels = self.event_labels(&event, &mut pod_cache).await;
                emitter.emit(&self.outbox, labels, timestamp, lines::format_event(&event)).await;
            }
        }
    }

    /// Returns the stream labels for an event. An event about a pod gets the pod's labels.
    async fn event_labels(
        &self,
        event: &Event,
        pod_cache: &mut HashMap<String, TargetLabels>,
    ) -> StreamLabels {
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
    fn relabel(&self, mut labels: TargetLabels, stream: &str) -> StreamLabels {
        if !self.relabeling.apply(&mut labels) {
            return vec![];
        }
        labels.insert(state_report::LABEL.into(), stream.into());
        labels.extend(self.config.labels.clone());
        // Only this label makes a line a report, so no static label replaces it.
        if stream == state_report::LABEL_VALUE {
            labels.insert(state_report::LABEL.into(), stream.into());
        }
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
        rule(&["pod_label_batch_kubernetes_io_job_name"], "(.*)", "job_name"),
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
    /// Callers skip earlier entries, because they were already sent or are too old.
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

    async fn emit(&mut self, outbox: &Outbox, labels: StreamLabels, timestamp: Timestamp, line: String) {
        if labels.is_empty() {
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

    async fn emit_all(&mut self, outbox: &Outbox, lines: Vec<Line>) {
        for Line { labels, timestamp, text } in lines {
            self.emit(outbox, labels, timestamp, text).await;
        }
    }

    /// Returns `true` if all entries are acknowledged.
    fn is_idle(&self) -> bool {
        self.checkpoint.position() == self.max_timestamp
    }

    fn watermark(&self) -> Option<Timestamp> {
        read_watermark(&self.checkpoint)
    }
}

fn read_watermark(checkpoint: &Checkpoint) -> Option<Timestamp> {
    i64::try_from(checkpoint.position()).ok().filter(|timestamp| *timestamp > 0)
}
