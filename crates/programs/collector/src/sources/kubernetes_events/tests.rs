//! Replays what Kubernetes 1.34 has sent to watches. Each line of a recording has the second of arrival, the change and the object.

use serde_json::{Value, from_value, json};
use skald_formats::state_report::{REPETITION_TEXT, State, StateReport};
use skald_model::time::SECOND;

use super::*;

macro_rules! recording {
    ($name:literal) => {
        parse(include_str!(concat!("testdata/", $name, ".jsonl")))
    };
}

type Recording = Vec<(i64, String, Value)>;

fn parse(text: &str) -> Recording {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn labels(pod: &Pod) -> StreamLabels {
    pod_labels(pod, "").into_iter().collect()
}

fn change<T: serde::de::DeserializeOwned>(kind: &str, object: &Value) -> Change<T> {
    let object = from_value(object.clone()).unwrap();
    if kind == "DELETED" { Change::Deleted(object) } else { Change::Applied(object) }
}

/// Returns the changes that the leader and the node report within four minutes, with their seconds since the start.
fn replay(recording: &Recording) -> Vec<(i64, StateReport)> {
    let start = recording[0].0;
    let mut leader = Jobs::new(0, None, &labels);
    let mut node = Reports::new(0);
    let mut events: Vec<Event> = vec![];
    let mut reports = vec![];
    for second in start..start + 240 {
        let now = second * SECOND;
        for (_, kind, object) in recording.iter().filter(|(arrival, ..)| *arrival == second) {
            if object["kind"] == "Job" {
                leader.apply_job(change(kind, object), now);
            } else if object["kind"] == "Event" {
                leader.apply_event(change(kind, object), now);
                events.push(from_value(object.clone()).unwrap());
            } else {
                leader.apply_pod(change(kind, object), now);
                if object["spec"]["nodeName"].is_string() {
                    node.update_pod(&from_value(object.clone()).unwrap(), now, &labels);
                }
            }
        }

        while let Some((uid, _)) = node.next_lookup(now) {
            node.read_events(&uid, &events, now);
        }
        let lines = leader.take_due(now).into_iter().chain(node.take_due(now));
        reports.extend(lines.map(|line| (second - start, StateReport::parse(line.text.as_bytes()).unwrap())));
    }
    reports
}

/// Returns the states and reasons of the Job, or of the pod whose name ends with `part`.
fn history(recording: &Recording, part: &str) -> Vec<String> {
    let reports = replay(recording).into_iter().map(|(_, report)| report);
    let reports =
        reports.filter(|report| report.part.ends_with(part) && report.part.is_empty() == part.is_empty());
    let mut history: Vec<_> =
        reports.map(|report| format!("{} {}", report.state, report.reason).trim_end().to_owned()).collect();
    history.dedup();
    history
}

fn calls_for_action(recording: &Recording) -> Vec<(i64, StateReport)> {
    replay(recording).into_iter().filter(|(_, report)| report.needs_action).collect()
}

fn edited(recording: &Recording, from: &str, to: &str) -> Recording {
    let text = serde_json::to_string(recording).unwrap();
    assert!(text.contains(from));
    serde_json::from_str(&text.replace(from, to)).unwrap()
}

/// Returns the objects of one kind, as they were sent.
fn objects<T: serde::de::DeserializeOwned>(recording: &Recording, kind: &str) -> Vec<T> {
    let objects = recording.iter().filter(|(_, _, object)| object["kind"] == kind);
    objects.map(|(_, _, object)| from_value(object.clone()).unwrap()).collect()
}

#[test]
fn what_cannot_start_needs_action_once_after_two_minutes() {
    for (recording, reason, words) in [
        (recording!("wrong-image"), "ImagePullBackOff", "train:v1.24: not found"),
        (recording!("missing-configmap"), "FailedMount", r#"configmap "train-config" not found"#),
        (recording!("missing-account"), "FailedCreate", r#"serviceaccount "trainer" not found"#),
        (recording!("quota"), "FailedCreate", "exceeded quota"),
        (recording!("never-fits"), "Unschedulable", "Insufficient memory"),
    ] {
        let [(second, report)] = &calls_for_action(&recording)[..] else { panic!("{words}: not once") };
        assert!((115..125).contains(second), "{words}: {second}");
        assert_eq!((report.state, &*report.reason, &*report.owner), (State::Waiting, reason, "alice"));
        assert!(report.message.contains(words) && !report.message.starts_with("Back-off"), "{report:?}");
    }
}

#[test]
fn place_in_a_queue_needs_no_action() {
    let queued = recording!("queued");
    assert_eq!(history(&queued, "k4j8g")[0], "waiting Unschedulable");

    let busy_quota =
        edited(&recording!("quota"), "limited: requests.memory=4Gi", "limited: requests.memory=1Ti");
    assert_eq!(history(&busy_quota, ""), ["waiting FailedCreate"]);

    let mut scaling = recording!("never-fits");
    let pod = objects::<Pod>(&scaling, "Pod").remove(0);
    let event =
        json!({"kind": "Event", "reason": "TriggeredScaleUp", "involvedObject": {"uid": pod.metadata.uid}});
    scaling.push((scaling[0].0 + 10, "ADDED".to_owned(), event));

    for recording in [queued, busy_quota, scaling] {
        assert_eq!(calls_for_action(&recording), []);
    }
}

#[test]
fn job_retries_until_kubernetes_decides() {
    let expected = ["retrying", "running", "retrying", "succeeded CompletionsReached"];
    let history = history(&recording!("second-pod"), "");
    assert_eq!(history[history.len() - 4..], expected);
}

#[test]
fn job_fails_before_its_other_pods_have_stopped() {
    let recording = recording!("one-rank");
    let ends = replay(&recording).into_iter().filter(|(_, report)| report.state.is_final());
    let ends: Vec<_> =
        ends.map(|(second, report)| (second, report.state, report.reason, report.exit_code)).collect();
    assert_eq!(
        ends,
        [
            (14, State::Failed, "Error".to_owned(), Some(1)),
            (15, State::Failed, "BackoffLimitExceeded".to_owned(), None),
            (45, State::Cancelled, "Deleted".to_owned(), None),
        ]
    );
}

#[test]
fn pod_has_the_reason_of_its_exit() {
    assert_eq!(history(&recording!("oom"), "2hx9l").last().unwrap(), "failed OOMKilled");
}

#[test]
fn crash_beside_a_container_that_goes_on_needs_action() {
    let mut pod = objects::<Pod>(&recording!("oom"), "Pod").pop().unwrap();
    "Running".clone_into(&mut pod.status.phase);
    pod.spec.containers = from_value(json!([{"name": "main"}, {"name": "proxy"}])).unwrap();
    "main".clone_into(&mut pod.status.container_statuses[0].name);
    pod.status
        .container_statuses
        .push(from_value(json!({"name": "proxy", "state": {"running": {}}})).unwrap());

    let observation = pods::observe(&pod, 0).unwrap();
    assert!(observation.blocked_since.is_some());
    assert_eq!(observation.report.state, State::Retrying);
    assert_eq!(Vec::from_iter(observation.report.sidecars), ["proxy"]);
}

#[test]
fn deletion_cancels_only_what_has_not_ended() {
    for part in ["", "t8g5n"] {
        assert_eq!(history(&recording!("deleted"), part).last().unwrap(), "cancelled Deleted");
    }
    assert_eq!(history(&recording!("noisy-success"), "").last().unwrap(), "succeeded CompletionsReached");

    let (_, last) = replay(&recording!("cronjob")).pop().unwrap();
    assert_eq!(last.state, State::Failed);
    assert!(!last.schedule.is_empty() && last.name.starts_with(&last.schedule));
}

#[test]
fn pod_that_is_replaced_while_it_cannot_start_needs_action() {
    let [(_, report)] = &calls_for_action(&recording!("replaced"))[..] else { panic!("not once") };
    assert_eq!((report.state, &*report.reason), (State::Cancelled, "ImagePullBackOff"));
    assert_eq!(calls_for_action(&recording!("deleted")), []);
}

#[test]
fn job_that_a_cronjob_cannot_create_has_failed() {
    let [(_, report)] = &replay(&recording!("refused-cronjob"))[..] else { panic!("not once") };
    assert_eq!(
        (report.state, &*report.name, &*report.schedule),
        (State::Failed, "refused-29985394", "refused")
    );
}

#[test]
fn sidecar_that_is_stopped_after_the_main_container_fails_no_pod() {
    let recording = recording!("stopped-sidecar");
    assert_eq!(history(&recording, "sidecar").last().unwrap(), "succeeded");

    let crash = edited(&recording, r#""exitCode":143"#, r#""exitCode":1"#);
    assert_eq!(history(&crash, "sidecar").last().unwrap(), "failed Error");
}

#[test]
fn old_pod_needs_action_at_once_and_is_repeated() {
    let recording = recording!("wrong-image");
    let now = (recording[0].0 + 1200) * SECOND;
    let mut node = Reports::new(now);
    node.update_pod(&objects(&recording, "Pod").pop().unwrap(), now, &labels);
    assert!(node.take_due(now)[0].text.contains(r#""needs_action":true"#));
    assert!(node.take_due(now + 299 * SECOND).is_empty());
    assert!(node.take_due(now + 300 * SECOND)[0].text.contains(REPETITION_TEXT));
}

#[test]
fn new_leader_reports_the_ends_that_it_has_missed_at_their_times() {
    let failed = recording!("oom");
    let start = failed[0].0 * SECOND;
    let now = start + 600 * SECOND;
    let take_over = |recording: &Recording, watermark: Timestamp, jobs: Vec<Job>| {
        let mut leader = Jobs::new(watermark, Some(watermark), &labels);
        leader.apply_event(Change::All(objects(recording, "Event")), now);
        leader.apply_job(Change::All(jobs), now);
        let lines = leader.take_due(now);
        assert!(lines.iter().all(|line| line.timestamp < start + 60 * SECOND));
        lines.iter().map(|line| StateReport::parse(line.text.as_bytes()).unwrap().state).collect::<Vec<_>>()
    };

    // The Job may still exist, or only its events.
    for jobs in [vec![objects(&failed, "Job").pop().unwrap()], vec![]] {
        assert_eq!(take_over(&failed, start + 5 * SECOND, jobs.clone()), [State::Failed]);
        assert_eq!(take_over(&failed, start + 60 * SECOND, jobs), []);
    }
    assert_eq!(take_over(&recording!("deleted"), start + 5 * SECOND, vec![]), [State::Cancelled]);
}
