//! What the leader reports: whole Jobs, and the pods that no node has yet. This module is pure.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use skald_formats::state_report::{Occasion, State, StateReport};
use skald_kubernetes::{Change, Metadata, Owner};
use skald_model::Timestamp;
use skald_model::time::{MINUTE, SECOND, TimestampExt as _};

use super::lines::event_timestamp;
use super::pods::{self, PLATFORM};
use super::reports::{Cause, Labeler, Line, Observation, Reports, cancelled, parse_time};
use crate::kubernetes::objects::{Event, Job, Pod};

/// How long Kubernetes keeps an event by default.
const EVENT_TTL: Duration = Duration::from_hours(1);

/// The reasons of the events with which a Job fails.
const FAILURE_REASONS: [&str; 5] = [
    "BackoffLimitExceeded",
    "DeadlineExceeded",
    "PodFailurePolicy",
    "FailedIndexes",
    "MaxFailedIndexesExceeded",
];

/// The state of the cluster's Jobs and unscheduled pods.
pub(super) struct Jobs<'l> {
    jobs: Reports,
    pods: Reports,
    labeler: Labeler<'l>,
    /// The UIDs of the Jobs that should have a pod, and have none.
    without_pod: HashSet<String>,
    /// Why Jobs could not create a pod, and when that was last said, by UID.
    refusals: HashMap<String, (Cause, Timestamp)>,
    /// When an autoscaler last answered for a pod, by UID.
    scale_ups: HashMap<String, Timestamp>,
    /// Until the Jobs are listed, this is the time up to which the previous leader has reported.
    watermark: Option<Timestamp>,
    /// Until then, this has the latest event of each Job, by UID.
    last_events: HashMap<String, Event>,
    /// The reports on Jobs that were deleted while there was no leader.
    recovered: Vec<Line>,
}

impl<'l> Jobs<'l> {
    /// Ends before `since` are not reported.
    pub(super) fn new(since: Timestamp, watermark: Option<Timestamp>, labeler: Labeler<'l>) -> Self {
        Self {
            jobs: Reports::new(since),
            pods: Reports::new(since),
            labeler,
            without_pod: HashSet::new(),
            refusals: HashMap::new(),
            scale_ups: HashMap::new(),
            watermark,
            last_events: HashMap::new(),
            recovered: vec![],
        }
    }

    pub(super) fn apply_job(&mut self, change: Change<Job>, now: Timestamp) {
        match change {
            Change::All(jobs) => {
                let uids: HashSet<&str> = jobs.iter().map(|job| job.metadata.uid.as_str()).collect();
                self.jobs.delete_unlisted(|uid| uids.contains(uid), now);
                self.without_pod.clear();
                for job in jobs {
                    self.update_job(&job, now);
                }
                self.recover_deleted_jobs(now);
            }
            Change::Applied(job) => self.update_job(&job, now),
            Change::Deleted(job) => {
                self.update_job(&job, now);
                self.jobs.delete(&job.metadata.uid, now);
                self.without_pod.remove(&job.metadata.uid);
            }
        }
    }

    fn update_job(&mut self, job: &Job, now: Timestamp) {
        let uid = &job.metadata.uid;
        let report = job_report(job, now);
        if job.status.active == 0 && !job.spec.suspend && !report.state.is_final() {
            self.without_pod.insert(uid.clone());
        } else {
            self.without_pod.remove(uid);
            self.refusals.remove(uid);
        }

        let observation = match self.refusals.get(uid) {
            Some((cause, _)) => {
                let Cause { reason, message, blocked_since } = cause.clone();
                Observation {
                    report: StateReport { state: State::Waiting, reason, message, ..report },
                    blocked_since,
                }
            }
            None => Observation { report, blocked_since: None },
        };
        self.jobs.update(uid, observation, now, || (self.labeler)(&template_pod(job)));
    }

    /// Reports the Jobs of which only events are left.
    fn recover_deleted_jobs(&mut self, now: Timestamp) {
        let Some(watermark) = self.watermark.take() else { return };
        for (uid, event) in std::mem::take(&mut self.last_events) {
            let time = event_timestamp(&event, now);
            let end = end_state(&event);
            // The previous leader has seen an earlier end, and a later start may be that of a Job that is not listed yet.
            if self.jobs.contains(&uid) || end.is_some() != (time > watermark) {
                continue;
            }

            let Event { involved_object: object, reason, message, .. } = event;
            let metadata =
                Metadata { namespace: object.namespace, name: object.name, uid, ..Metadata::default() };
            let job = Job { metadata, ..Job::default() };
            let report = job_report(&job, now);
            let report = match end {
                Some(state) => {
                    StateReport { state, reason, message, end_second: Some(time / SECOND), ..report }
                }
                None => cancelled(report, watermark),
            };
            // With the time of its event, this yields to any end that the previous leader has reported after it.
            let labels = (self.labeler)(&template_pod(&job));
            self.recovered.push(Line { labels, timestamp: time, text: report.to_line(Occasion::Change) });
        }
    }

    pub(super) fn apply_pod(&mut self, change: Change<Pod>, now: Timestamp) {
        match change {
            Change::All(pods) => {
                let uids: HashSet<&str> = pods.iter().map(|pod| pod.metadata.uid.as_str()).collect();
                self.pods.hand_over_unlisted(|uid| uids.contains(uid));
                for pod in pods {
                    self.update_pod(&pod, now);
                }
            }
            Change::Applied(pod) => self.update_pod(&pod, now),
            // To a watch of unscheduled pods, one that gets a node looks deleted too, but has no time of deletion.
            Change::Deleted(pod) if pod.metadata.deletion_timestamp.is_none() => {
                self.pods.hand_over(&pod.metadata.uid);
            }
            Change::Deleted(pod) => {
                self.update_pod(&pod, now);
                self.pods.delete(&pod.metadata.uid, now);
            }
        }
    }

    fn update_pod(&mut self, pod: &Pod, now: Timestamp) {
        let uid = &pod.metadata.uid;
        if !pod.spec.node_name.is_empty() {
            return self.pods.hand_over(uid);
        }
        self.pods.update_pod(pod, now, self.labeler);
        if self.scale_ups.contains_key(uid) {
            self.pods.unblock(uid);
        }
    }

    pub(super) fn apply_event(&mut self, change: Change<Event>, now: Timestamp) {
        let mut events = match change {
            Change::All(events) => events,
            Change::Applied(event) => vec![event],
            Change::Deleted(_) => return,
        };
        // An end comes last among the events of its second.
        events.sort_by_cached_key(|event| (event_timestamp(event, now), end_state(event)));

        for event in events.into_iter().filter(is_relevant) {
            let uid = event.involved_object.uid.clone();
            let time = event_timestamp(&event, now);
            if event.involved_object.kind == "CronJob" {
                self.note_missed_job(event, time, now);
                continue;
            }
            if event.involved_object.kind != "Job" {
                self.pods.unblock(&uid);
                self.scale_ups.insert(uid, time);
                continue;
            }

            if event.reason == "FailedCreate" {
                self.note_refusal(&event, time);
            } else if event.reason == "SuccessfulCreate" {
                self.refusals.remove(&uid);
            }
            if self.watermark.is_some() {
                self.last_events.insert(uid, event);
            }
        }
    }

    /// Reports the Job that a CronJob has not created as a failed run. Kubernetes repeats an event under the same UID.
    fn note_missed_job(&mut self, event: Event, time: Timestamp, now: Timestamp) {
        let Event { metadata: Metadata { uid, .. }, involved_object: cron_job, reason, message, .. } = event;
        // A CronJob also names its Jobs after their minute.
        let name =
            format!("{}-{}", cron_job.name, parse_time(&event.first_timestamp).unwrap_or(time) / MINUTE);
        let metadata = Metadata { namespace: cron_job.namespace, name, uid, ..Metadata::default() };
        let job = Job { metadata, ..Job::default() };

        let report = StateReport {
            state: State::Failed,
            reason,
            message,
            schedule: cron_job.name,
            end_second: Some(time / SECOND),
            ..job_report(&job, now)
        };
        let observation = Observation { report, blocked_since: None };
        self.jobs.update(&job.metadata.uid, observation, now, || (self.labeler)(&template_pod(&job)));
    }

    fn note_refusal(&mut self, event: &Event, time: Timestamp) {
        let uid = &event.involved_object.uid;
        // What precedes this has the random name of each pod.
        let message = event.message.split_once(" is forbidden: ").map_or(&*event.message, |(_, rest)| rest);
        let earlier = self.refusals.get(uid).and_then(|(cause, _)| cause.blocked_since);
        let since = earlier.or_else(|| parse_time(&event.first_timestamp)).unwrap_or(time);
        let blocked_since = (!is_quota_in_use(message)).then_some(since);

        let cause = Cause { reason: event.reason.clone(), message: message.to_owned(), blocked_since };
        if self.without_pod.contains(uid) {
            self.jobs.explain(uid, cause.clone());
        }
        self.refusals.insert(uid.clone(), (cause, time));
    }

    /// Returns the reports that have changed or must be repeated, oldest first.
    pub(super) fn take_due(&mut self, now: Timestamp) -> Vec<Line> {
        let expiry = now.minus(EVENT_TTL);
        self.refusals.retain(|_, (_, time)| *time > expiry);
        self.scale_ups.retain(|uid, time| *time > expiry || self.pods.contains(uid));
        self.last_events.retain(|_, event| event_timestamp(event, now) > expiry);

        let mut lines = self.jobs.take_due(now);
        lines.extend(self.pods.take_due(now));
        lines.append(&mut self.recovered);
        lines.sort_by_key(|line| line.timestamp);
        lines
    }
}

/// Returns `true` for the events of Jobs, for those of a CronJob that has not created its Job, and for those in which the Cluster
/// Autoscaler or Karpenter says that a pod gets a node, now or when there is room.
pub(super) fn is_relevant(event: &Event) -> bool {
    match event.reason.as_str() {
        _ if event.involved_object.kind == "Job" => true,
        "FailedCreate" | "MissSchedule" => event.involved_object.kind == "CronJob",
        "TriggeredScaleUp" | "Nominated" => true,
        "NotTriggerScaleUp" => ["max ", "backoff"].iter().any(|word| event.message.contains(word)),
        _ => false,
    }
}

fn end_state(event: &Event) -> Option<State> {
    match event.reason.as_str() {
        "Completed" => Some(State::Succeeded),
        reason => FAILURE_REASONS.contains(&reason).then_some(State::Failed),
    }
}

fn job_report(job: &Job, now: Timestamp) -> StateReport {
    let Job { metadata, spec, status } = job;
    let cron_job = metadata.controller().filter(|owner| owner.kind == "CronJob");
    let report = StateReport {
        id: metadata.uid.clone(),
        platform: PLATFORM.to_owned(),
        name: metadata.name.clone(),
        schedule: cron_job.map_or_default(|owner| owner.name.clone()),
        owner: pods::owner(metadata).or_else(|| pods::owner(&spec.template.metadata)).unwrap_or_default(),
        account: metadata.namespace.clone(),
        ..StateReport::default()
    };

    // The first condition is the verdict. The second follows when the last pod has stopped.
    let verdict =
        status.conditions.iter().filter(|condition| condition.status == "True").find_map(|condition| {
            let state = match condition.kind.as_str() {
                "FailureTarget" | "Failed" => State::Failed,
                "SuccessCriteriaMet" | "Complete" => State::Succeeded,
                _ => return None,
            };
            Some((state, condition, parse_time(&condition.last_transition_time).unwrap_or(now)))
        });
    let deletion = pods::deletion_time(metadata);
    if let Some((state, condition, end)) = verdict
        && deletion.is_none_or(|time| end <= time)
    {
        let reason = condition.reason.clone();
        let message = condition.message.clone();
        StateReport { state, reason, message, end_second: Some(end / SECOND), ..report }
    } else if let Some(time) = deletion {
        cancelled(report, time)
    } else if spec.suspend {
        StateReport { reason: "Suspended".to_owned(), ..report }
    } else if status.ready > 0 {
        StateReport { state: State::Running, ..report }
    } else if status.failed > 0 {
        StateReport { state: State::Retrying, ..report }
    } else {
        report
    }
}

/// Returns a pod as `job` would create it, without a name. Relabeling thus gives the Job's reports the labels of its output.
fn template_pod(job: &Job) -> Pod {
    let Metadata { namespace, name, uid, .. } = &job.metadata;
    let template = &job.spec.template;
    let mut pod = Pod { metadata: template.metadata.clone(), spec: template.spec.clone(), ..Pod::default() };
    pod.metadata.name.clear();
    pod.metadata.namespace.clone_from(namespace);
    pod.metadata.owner_references =
        vec![Owner { kind: "Job".to_owned(), name: name.clone(), uid: uid.clone(), controller: true }];
    for prefix in ["", "batch.kubernetes.io/"] {
        pod.metadata.labels.insert(format!("{prefix}job-name"), name.clone());
        pod.metadata.labels.insert(format!("{prefix}controller-uid"), uid.clone());
    }
    pod
}

/// Returns `true` if a ResourceQuota has refused a pod that it will admit once others have ended. Its message is
/// `exceeded quota: NAME, requested: cpu=2,pods=1, used: cpu=3,pods=9, limited: cpu=4,pods=9`.
fn is_quota_in_use(message: &str) -> bool {
    let amounts = |heading: &str| {
        let list = message.split_once(heading)?.1.split(", ").next()?;
        Some(list.split(',').map(|pair| parse_quantity(pair.rsplit('=').next().unwrap_or(pair))))
    };
    match (amounts("requested: "), amounts("limited: ")) {
        (Some(requests), Some(limits)) => requests.zip(limits).all(|(request, limit)| request <= limit),
        // Two pods were admitted at once.
        _ => message.contains("Operation cannot be fulfilled"),
    }
}

/// Reads a Kubernetes quantity, such as `500m` or `8Gi`.
fn parse_quantity(text: &str) -> Option<f64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let suffix = &text[number.len()..];
    let base: f64 = if suffix.ends_with('i') { 1024.0 } else { 1000.0 };
    let exponent = match suffix.trim_end_matches('i') {
        "m" => -1,
        "" => 0,
        "k" => 1,
        prefix => i32::try_from("KMGTPE".find(prefix)?).ok()? + 1,
    };
    Some(number.parse::<f64>().ok()? * base.powi(exponent))
}
