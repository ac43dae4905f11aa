//! Reads the state of a pod that runs to completion, as a part of its run. This module is pure.

use std::collections::BTreeSet;
use std::time::Duration;

use skald_formats::state_report::{State, StateReport};
use skald_kubernetes::Metadata;
use skald_model::Timestamp;
use skald_model::time::{SECOND, TimestampExt as _};

use super::lines::event_timestamp;
use super::reports::{Cause, Observation, cancelled, parse_time};
use crate::kubernetes::objects::{Condition, ContainerStatus, Event, Pod, Termination};
use crate::sources::MAX_RESTARTS;

pub(super) const PLATFORM: &str = "Kubernetes";

/// The labels and annotations that may name the person behind a Job or a pod.
pub(super) const OWNER_KEYS: [&str; 3] = ["owner", "user", "created-by"];
const MAX_OWNER_BYTES: usize = 253;
/// The annotation that names the main container of a pod, if that is not the first.
const MAIN_CONTAINER: &str = "kubectl.kubernetes.io/default-container";
/// Keeps a report within its size.
const MAX_SIDECARS: usize = 32;

/// A kubelet alternates between this reason and `ErrImagePull`. Reports have only this one.
const PULL_FAILURE: &str = "ImagePullBackOff";
/// A container that waits for another reason than these is blocked.
const STARTING_REASONS: [&str; 2] = ["ContainerCreating", "PodInitializing"];
/// Only events say that these keep a container from starting.
const EVENT_REASONS: [&str; 2] = ["FailedMount", "FailedCreatePodSandBox"];
/// A pull that has not failed after this long is taken to be under way.
const PULL_TIMEOUT: Duration = Duration::from_secs(45);
/// The scheduler's words for what passes by itself, although preemption does not help.
const PASSING_OBSTACLES: [&str; 6] =
    ["not-ready", "unreachable", "-pressure", "were unschedulable", "allocate all claims", "pod affinity"];

/// Returns `true` unless `pod` is the pod of a service.
pub(super) fn runs_to_completion(pod: &Pod) -> bool {
    ["Never", "OnFailure"].contains(&pod.spec.restart_policy.as_str())
}

/// Returns `None` for the pod of a service.
pub(super) fn observe(pod: &Pod, now: Timestamp) -> Option<Observation> {
    if !runs_to_completion(pod) {
        return None;
    }

    let report = describe(pod);
    // A kubelet forgets why a pod could not start as soon as the pod is being deleted.
    let is_blocked = || {
        pod.status.phase == "Pending"
            && waiting_cause(pod, now).is_some_and(|cause| cause.blocked_since.is_some())
    };
    let is_deleted_early =
        pod.metadata.deletion_timestamp.is_some() && (pod.spec.node_name.is_empty() || is_blocked());
    let report = if is_deleted_early {
        cancelled(report, deletion_time(&pod.metadata).unwrap_or(now))
    } else if ["Succeeded", "Failed"].contains(&pod.status.phase.as_str()) {
        ended(pod, report, now)
    } else if let Some(crash) = crash(pod) {
        let state =
            if is_of_job(pod) || report.attempt < MAX_RESTARTS { State::Retrying } else { State::Failed };
        let end = parse_time(&crash.finished_at).unwrap_or(now);
        StateReport { state, end_second: Some(end / SECOND), ..with_exit(pod, report, crash) }
    } else if let Some(crash) = main_crash(pod) {
        let end = parse_time(&crash.finished_at).unwrap_or(now);
        let report = StateReport {
            state: State::Retrying,
            end_second: Some(end / SECOND),
            ..with_exit(pod, report, crash)
        };
        return Some(Observation { report, blocked_since: Some(end) });
    } else if let Some(Cause { reason, message, blocked_since }) = waiting_cause(pod, now) {
        return Some(Observation { report: StateReport { reason, message, ..report }, blocked_since });
    } else {
        StateReport { state: State::Running, ..report }
    };
    Some(Observation { report, blocked_since: None })
}

/// Returns what the reports of a pod have in every state.
fn describe(pod: &Pod) -> StateReport {
    let Pod { metadata, spec, status } = pod;
    let (id, name) =
        metadata.controller().map_or((&metadata.uid, &metadata.name), |owner| (&owner.uid, &owner.name));
    let limits = spec.containers.iter().flat_map(|container| &container.resources.limits);
    let gpus = limits.filter(|(name, _)| name.ends_with("/gpu")).filter_map(|(_, count)| count.parse().ok());

    let restarted = || pod.statuses().filter(|container| container.restart_count > 0);
    let restart = restarted().filter_map(|container| match &container.state.running {
        Some(running) => parse_time(&running.started_at),
        None => parse_time(&last_exit(container)?.started_at),
    });
    let start = restart.max().or_else(|| parse_time(&status.start_time));

    StateReport {
        id: if id.is_empty() { metadata.uid.clone() } else { id.clone() },
        platform: PLATFORM.to_owned(),
        part: metadata.name.clone(),
        sidecars: if status.phase == "Pending" {
            BTreeSet::new()
        } else {
            names(&status.init_container_statuses)
        },
        attempt: restarted().map(|container| container.restart_count).fold(0, u32::saturating_add),
        name: name.clone(),
        owner: owner(metadata).unwrap_or_default(),
        account: metadata.namespace.clone(),
        nodes: spec.node_name.clone(),
        gpus: if spec.node_name.is_empty() { 0 } else { gpus.fold(0, u32::saturating_add) },
        start_second: start.map(|time| time / SECOND),
        ..StateReport::default()
    }
}

pub(super) fn owner(metadata: &Metadata) -> Option<String> {
    let owner =
        OWNER_KEYS.iter().find_map(|key| metadata.labels.get(*key).or(metadata.annotations.get(*key)))?;
    Some(owner[..owner.floor_char_boundary(MAX_OWNER_BYTES)].to_owned())
}

/// Returns when the deletion of an object was requested.
pub(super) fn deletion_time(metadata: &Metadata) -> Option<Timestamp> {
    let deadline = parse_time(metadata.deletion_timestamp.as_ref()?)?;
    Some(deadline.minus(Duration::from_secs(metadata.deletion_grace_period_seconds.unwrap_or(0))))
}

fn ended(pod: &Pod, report: StateReport, now: Timestamp) -> StateReport {
    let status = &pod.status;
    let finish = |exit: &Termination| parse_time(&exit.finished_at);
    // Sidecars are killed after the container that has failed.
    let failures = pod.statuses().filter_map(last_exit).filter(|exit| exit.exit_code != 0);
    let first_failure = failures.min_by_key(|exit| finish(exit).unwrap_or(Timestamp::MAX));
    let failure = if status.phase == "Failed" { first_failure } else { None };

    let exits = status.container_statuses.iter().filter_map(last_exit).chain(failure);
    let transitions =
        status.conditions.iter().filter_map(|condition| parse_time(&condition.last_transition_time));
    let end = exits
        .filter_map(finish)
        .max()
        .or_else(|| transitions.max())
        .or_else(|| parse_time(&status.start_time));
    let end = end.unwrap_or(now);

    let report = StateReport { state: State::Failed, end_second: Some(end / SECOND), ..report };
    let report = match failure {
        Some(exit) => with_exit(pod, report, exit),
        None => report,
    };
    let is_killed =
        deletion_time(&pod.metadata).is_some_and(|time| time <= failure.and_then(finish).unwrap_or(end));
    if status.phase == "Succeeded" {
        StateReport { state: State::Succeeded, exit_code: Some(0), ..report }
    } else if !status.reason.is_empty() {
        StateReport { reason: status.reason.clone(), message: status.message.clone(), ..report }
    } else if let Some(disruption) = condition(pod, "DisruptionTarget", "True") {
        StateReport { reason: disruption.reason.clone(), message: disruption.message.clone(), ..report }
    } else if failure.is_some_and(|exit| is_stopped_sidecar(pod, exit)) {
        let sidecars = names(pod.statuses().filter(|container| !is_declared_main(pod, container)));
        StateReport { state: State::Succeeded, reason: String::new(), exit_code: Some(0), sidecars, ..report }
    } else if is_killed && report.reason != "OOMKilled" {
        cancelled(report, end)
    } else {
        report
    }
}

/// Returns `true` if `exit` is that of a container that was stopped by a signal after the declared main container had succeeded.
/// Argo Workflows ends sidecars that way, and counts the step as successful although its pod has failed. A Job would not.
fn is_stopped_sidecar(pod: &Pod, exit: &Termination) -> bool {
    let main = pod.statuses().find(|container| is_declared_main(pod, container));
    let Some(main_exit) = main.and_then(last_exit) else { return false };

    let is_signal = [137, 143].contains(&exit.exit_code) && exit.reason != "OOMKilled";
    let is_later = parse_time(&main_exit.finished_at) <= parse_time(&exit.finished_at);
    main_exit.exit_code == 0 && is_signal && is_later && !is_of_job(pod)
}

fn is_declared_main(pod: &Pod, container: &ContainerStatus) -> bool {
    pod.metadata.annotations.get(MAIN_CONTAINER) == Some(&container.name)
}

fn is_of_job(pod: &Pod) -> bool {
    pod.metadata.controller().is_some_and(|owner| owner.kind == "Job")
}

/// Returns the exit of a container that the kubelet will start again.
fn crash(pod: &Pod) -> Option<&Termination> {
    if pod.spec.restart_policy != "OnFailure" {
        return None;
    }
    let is_down = |container: &&ContainerStatus| match &container.state.waiting {
        Some(waiting) => ["CrashLoopBackOff", "RunContainerError"].contains(&waiting.reason.as_str()),
        None => container.state.terminated.is_some(),
    };
    let deletion = deletion_time(&pod.metadata);
    let mut exits = pod.statuses().filter(is_down).filter_map(last_exit);
    exits.find(|exit| {
        exit.exit_code != 0 && deletion.is_none_or(|time| parse_time(&exit.finished_at) < Some(time))
    })
}

/// Returns the exit of a main container that has failed for good. The pod and its Job go on for as long as another container runs.
fn main_crash(pod: &Pod) -> Option<&Termination> {
    let name = pod.metadata.annotations.get(MAIN_CONTAINER).or(Some(&pod.spec.containers.first()?.name));
    let main = pod.status.container_statuses.iter().find(|container| Some(&container.name) == name)?;
    let goes_on = pod.metadata.deletion_timestamp.is_none()
        && pod.status.container_statuses.iter().any(|container| container.state.running.is_some());
    main.state.terminated.as_ref().filter(|exit| exit.exit_code != 0 && goes_on)
}

/// Returns `report` for a pod that has failed with `exit`, which only the lines of that container explain.
fn with_exit(pod: &Pod, report: StateReport, exit: &Termination) -> StateReport {
    let has_exit =
        |container: &&ContainerStatus| last_exit(container).is_some_and(|own| std::ptr::eq(own, exit));
    StateReport {
        reason: exit.reason.clone(),
        message: exit.message.clone(),
        exit_code: i32::try_from(exit.exit_code).ok(),
        sidecars: names(pod.statuses().filter(|container| !has_exit(container))),
        ..report
    }
}

fn names<'p>(containers: impl IntoIterator<Item = &'p ContainerStatus>) -> BTreeSet<String> {
    containers.into_iter().take(MAX_SIDECARS).map(|container| container.name.clone()).collect()
}

/// Returns `None` if the pod runs.
fn waiting_cause(pod: &Pod, now: Timestamp) -> Option<Cause> {
    if pod.spec.node_name.is_empty() {
        let Some(condition) = condition(pod, "PodScheduled", "False") else { return Some(Cause::default()) };
        let since = parse_time(&condition.last_transition_time).unwrap_or(now);
        let blocked_since = fits_no_node(&condition.message).then_some(since);
        return Some(Cause {
            reason: condition.reason.clone(),
            message: condition.message.clone(),
            blocked_since,
        });
    }

    let waits = || pod.statuses().filter_map(|container| container.state.waiting.as_ref());
    let is_blocking =
        |reason: &str| !STARTING_REASONS.contains(&reason) && !["", "CrashLoopBackOff"].contains(&reason);
    if let Some(waiting) = waits().find(|waiting| is_blocking(&waiting.reason)) {
        let exits = pod.statuses().filter_map(|container| parse_time(&last_exit(container)?.finished_at));
        let since = exits.chain(parse_time(&pod.status.start_time)).max().unwrap_or(now);
        let reason = if waiting.reason == "ErrImagePull" { PULL_FAILURE } else { &waiting.reason };
        let message =
            waiting.message.split_once(": ErrImagePull: ").map_or(&*waiting.message, |(_, error)| error);
        return Some(Cause {
            reason: reason.to_owned(),
            message: message.to_owned(),
            blocked_since: Some(since),
        });
    }

    if pod.status.phase == "Running" || pod.statuses().any(|container| container.state.running.is_some()) {
        return None;
    }
    match waits().next() {
        Some(waiting) => Some(Cause { reason: waiting.reason.clone(), ..Cause::default() }),
        None => pod.statuses().all(|container| container.state.terminated.is_none()).then(Cause::default),
    }
}

/// Returns `true` if the scheduler's `message` says that no node would take the pod, even without its other pods. Of a node that is only
/// busy, it says `No preemption victims found` instead.
fn fits_no_node(message: &str) -> bool {
    // It does not try preemption if a PersistentVolumeClaim is missing.
    let Some((obstacles, preemption)) = message.split_once("preemption: ") else {
        return message.contains("\" not found");
    };
    preemption.split(", ").all(|finding| finding.contains("Preemption is not helpful"))
        && !PASSING_OBSTACLES.iter().any(|obstacle| obstacles.contains(obstacle))
}

/// Returns `true` if `report` is about a pod that waits on its node, for a reason about which its events may say more.
pub(super) fn is_starting(report: &StateReport) -> bool {
    let reason = report.reason.as_str();
    reason == PULL_FAILURE || STARTING_REASONS.contains(&reason) || EVENT_REASONS.contains(&reason)
}

/// Returns `true` if `new` is the state that `known` describes in more helpful words.
pub(super) fn says_less(new: &StateReport, known: &StateReport) -> bool {
    let is_back_off = new.reason == PULL_FAILURE && new.message.starts_with("Back-off");
    (is_back_off && known.reason == PULL_FAILURE)
        || (STARTING_REASONS.contains(&new.reason.as_str()) && EVENT_REASONS.contains(&known.reason.as_str()))
}

/// Returns `true` if the latest of a pod's `events` is the start of a pull that goes on.
pub(super) fn is_pulling(events: &[&Event], now: Timestamp) -> bool {
    let latest = events.iter().max_by_key(|event| (event_timestamp(event, now), event.reason != "Pulling"));
    latest.is_some_and(|event| {
        event.reason == "Pulling" && event_timestamp(event, now).plus(PULL_TIMEOUT) <= now
    })
}

/// Returns what the `events` of a pod add to its `report`.
pub(super) fn cause(report: &StateReport, events: &[&Event], now: Timestamp) -> Option<Cause> {
    let latest = |is_wanted: &dyn Fn(&Event) -> bool| {
        events.iter().filter(|event| is_wanted(event)).max_by_key(|event| event_timestamp(event, now))
    };
    let blocked_by = |reason: &str, event: &Event| {
        let since = parse_time(&event.first_timestamp).unwrap_or_else(|| event_timestamp(event, now));
        Cause { reason: reason.to_owned(), message: event.message.clone(), blocked_since: Some(since) }
    };

    if report.reason == PULL_FAILURE {
        let error = latest(&|event| event.message.starts_with("Failed to pull image"))?;
        return report.message.starts_with("Back-off").then(|| blocked_by(PULL_FAILURE, error));
    }

    // A kubelet turns to the images once the volumes and the sandbox are ready.
    if latest(&|event| ["Pulling", "Pulled"].contains(&event.reason.as_str())).is_some() {
        let is_mended = EVENT_REASONS.contains(&report.reason.as_str());
        return is_mended.then(|| Cause { reason: STARTING_REASONS[0].to_owned(), ..Cause::default() });
    }
    // That a volume has timed out does not say why, and is usual while it moves from another node.
    let failure = latest(&|event| {
        EVENT_REASONS.contains(&event.reason.as_str())
            && !event.message.starts_with("Unable to attach or mount")
    })?;
    Some(blocked_by(&failure.reason, failure))
}

fn last_exit(container: &ContainerStatus) -> Option<&Termination> {
    container.state.terminated.as_ref().or(container.last_state.terminated.as_ref())
}

fn condition<'p>(pod: &'p Pod, kind: &str, status: &str) -> Option<&'p Condition> {
    pod.status.conditions.iter().find(|condition| condition.kind == kind && condition.status == status)
}
