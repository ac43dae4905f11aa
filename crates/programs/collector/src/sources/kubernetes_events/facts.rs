//! The [facts](skald_formats::job_facts) of the pods that run to completion, such as those of Jobs.

use std::collections::HashMap;

use skald_formats::job_facts::{JobFacts, Occasion, REPEAT_INTERVAL, State};
use skald_model::time::{SECOND, TimestampExt as _};
use skald_model::{Timestamp, rfc3339};

use super::lines::container_exits;
use crate::kubernetes::objects::Pod;

/// The labels and annotations that may name the person behind a pod.
const OWNER_KEYS: [&str; 3] = ["owner", "user", "created-by"];

/// A line of facts, and the labels of its stream.
#[derive(Clone, Debug)]
pub(super) struct Report {
    pub(super) labels: Vec<(String, String)>,
    pub(super) timestamp: Timestamp,
    pub(super) facts: JobFacts,
    pub(super) occasion: Occasion,
}

/// The latest report of each pod, by UID.
#[derive(Default)]
pub(super) struct Reports(HashMap<String, Report>);

impl Reports {
    /// Returns a report if the facts of `pod` are new. Only then is `labels` called.
    pub(super) fn update(
        &mut self,
        pod: &Pod,
        now: Timestamp,
        labels: impl FnOnce() -> Vec<(String, String)>,
    ) -> Option<Report> {
        let facts = pod_facts(pod, now)?;
        if self
            .0
            .get(&facts.job)
            .is_some_and(|known| known.facts == facts || known.facts.state == State::Ended)
        {
            return None;
        }

        // With the time of the end, a restarted collector repeats the same entry, or skips it as old.
        let timestamp =
            facts.end_second.map_or(now, |second| second.saturating_add(1).saturating_mul(SECOND));
        let report = Report { labels: labels(), timestamp, facts, occasion: Occasion::Change };
        self.0.insert(pod.metadata.uid.clone(), report.clone());
        Some(report)
    }

    /// Forgets the pods whose UIDs are `gone`, and returns the last report of those that were running.
    pub(super) fn remove(&mut self, now: Timestamp, gone: impl Fn(&str) -> bool) -> Vec<Report> {
        let removed = self.0.extract_if(|uid, _| gone(uid)).map(|(_, report)| report);
        let ended = removed.filter(|report| report.facts.state.is_active()).map(|report| {
            let facts = JobFacts { state: State::Ended, end_second: Some(now / SECOND), ..report.facts };
            Report { labels: report.labels, timestamp: now, facts, occasion: Occasion::Change }
        });
        ended.collect()
    }

    /// Returns the reports of running pods that are due again.
    pub(super) fn repeat(&mut self, now: Timestamp) -> Vec<Report> {
        let running = self.0.values_mut().filter(|report| report.facts.state.is_active());
        let due = running.filter(|report| report.timestamp <= now.minus(REPEAT_INTERVAL)).map(|report| {
            report.timestamp = now;
            Report { occasion: Occasion::Repetition, ..report.clone() }
        });
        due.collect()
    }
}

/// Returns `None` for the pod of a service, and for one that has not started. How a pod ended is left to the lines of
/// its containers' exits.
fn pod_facts(pod: &Pod, now: Timestamp) -> Option<JobFacts> {
    let Pod { metadata, spec, status } = pod;
    if !["Never", "OnFailure"].contains(&spec.restart_policy.as_str()) {
        return None;
    }

    let end = match status.phase.as_str() {
        "Running" => None,
        "Succeeded" | "Failed" => {
            Some(container_exits(pod).iter().map(|exit| exit.timestamp).max().unwrap_or(now))
        }
        _ => return None,
    };
    let owner =
        OWNER_KEYS.iter().find_map(|key| metadata.labels.get(*key).or(metadata.annotations.get(*key)));
    let limits = spec.containers.iter().flat_map(|container| &container.resources.limits);
    let gpus = limits.filter(|(name, _)| name.ends_with("/gpu")).filter_map(|(_, count)| count.parse().ok());

    Some(JobFacts {
        job: metadata.uid.clone(),
        state: if end.is_some() { State::Ended } else { State::Running },
        name: metadata.name.clone(),
        owner: owner.unwrap_or(&spec.service_account_name).clone(),
        account: metadata.namespace.clone(),
        nodes: spec.node_name.clone(),
        gpus: gpus.fold(0, u32::saturating_add),
        start_second: rfc3339::parse(status.start_time.as_bytes()).map(|time| time / SECOND),
        end_second: end.map(|time| time / SECOND),
        ..JobFacts::default()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(restart_policy: &str, phase: &str) -> Pod {
        let container = json!({"resources": {"limits": {"nvidia.com/gpu": "4", "memory": "1Gi"}}});
        let pod = json!({
            "metadata": {"uid": "u1", "name": "fit-0", "namespace": "lab", "labels": {"owner": "ada"}},
            "spec": {"restartPolicy": restart_policy, "nodeName": "g1", "containers": [container, container]},
            "status": {"phase": phase, "startTime": "1970-01-01T00:00:05Z"},
        });
        serde_json::from_value(pod).unwrap()
    }

    #[test]
    fn reports_a_pod_from_its_start_to_its_deletion() {
        let mut reports = Reports::default();
        assert!(reports.update(&pod("Always", "Running"), 0, Vec::new).is_none());
        assert!(reports.update(&pod("Never", "Pending"), 0, Vec::new).is_none());

        let facts = reports.update(&pod("Never", "Running"), 10 * SECOND, Vec::new).unwrap().facts;
        assert_eq!(
            (facts.owner.as_str(), facts.nodes.as_str(), facts.gpus, facts.start_second),
            ("ada", "g1", 8, Some(5))
        );
        assert!(reports.update(&pod("Never", "Running"), 20 * SECOND, Vec::new).is_none());
        assert_eq!([309, 310, 311].map(|second| reports.repeat(second * SECOND).len()), [0, 1, 0]);

        let last = reports.remove(400 * SECOND, |uid| uid == "u1");
        assert_eq!((last[0].facts.state, last[0].facts.end_second), (State::Ended, Some(400)));
        assert!(reports.repeat(1000 * SECOND).is_empty());
    }
}
