//! Formats Kubernetes events and container exits as logfmt lines.

use skald_model::Timestamp;
use skald_model::rfc3339;
use skald_relabel::TargetLabels;

use crate::kubernetes::objects::{Event, Pod, Termination};

/// A container termination and its log line.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ContainerExit<'p> {
    pub(super) container: &'p str,
    pub(super) container_id: &'p str,
    pub(super) timestamp: Timestamp,
    pub(super) line: String,
}

/// Returns the container exits recorded in a pod's status, deduplicated by container ID.
pub(super) fn container_exits(pod: &Pod) -> Vec<ContainerExit<'_>> {
    let statuses = pod.statuses().chain(&pod.status.ephemeral_container_statuses);

    let mut exits: Vec<ContainerExit<'_>> = vec![];
    for container in statuses {
        let terminations = [&container.last_state.terminated, &container.state.terminated];
        for termination in terminations.into_iter().flatten() {
            let Some(timestamp) = rfc3339::parse(termination.finished_at.as_bytes()) else { continue };
            if exits.iter().all(|other| other.container_id != termination.container_id) {
                let line = format_exit(&pod.metadata.name, &container.name, termination);
                let container_id = &termination.container_id;
                exits.push(ContainerExit { container: &container.name, container_id, timestamp, line });
            }
        }
    }
    exits
}

fn format_exit(pod: &str, container: &str, termination: &Termination) -> String {
    let level = if termination.exit_code == 0 && termination.signal == 0 { "info" } else { "error" };

    let mut line = String::new();
    push_pair(&mut line, "level", level);
    push_pair(&mut line, "msg", &format!("container {container} ended"));
    push_pair(&mut line, "reason", &termination.reason);
    push_pair(&mut line, "exit_code", &termination.exit_code.to_string());
    if termination.signal != 0 {
        push_pair(&mut line, "signal", &termination.signal.to_string());
    }
    push_pair(&mut line, "pod", pod);
    push_pair(&mut line, "container", container);
    push_pair(&mut line, "details", &termination.message);
    line
}

/// Returns the time of an event's most recent occurrence. All such fields are optional, so this falls back to
/// the creation of the object, and then to `now`.
pub(super) fn event_timestamp(event: &Event, now: Timestamp) -> Timestamp {
    let times =
        [&event.series.last_observed_time, &event.last_timestamp, &event.event_time, &event.first_timestamp];
    let mut times = times.into_iter().chain(&event.metadata.creation_timestamp);
    times.find_map(|time| rfc3339::parse(time.as_bytes())).unwrap_or(now)
}

/// Formats an event as a logfmt line.
pub(super) fn format_event(event: &Event) -> String {
    let object = &event.involved_object;
    let component = match event.source.component.as_str() {
        "" => &event.reporting_component,
        component => component,
    };
    let count = event.count.max(event.series.count);

    let mut line = String::new();
    push_pair(&mut line, "level", if event.kind == "Warning" { "warn" } else { "info" });
    push_pair(&mut line, "msg", &event.message);
    push_pair(&mut line, "reason", &event.reason);
    push_pair(&mut line, "kind", &object.kind);
    push_pair(&mut line, "name", &object.name);
    push_pair(&mut line, "component", component);
    if count > 1 {
        push_pair(&mut line, "count", &count.to_string());
    }
    line
}

/// Returns an event's meta labels, excluding those that come from its pod.
pub(super) fn event_labels(event: &Event) -> TargetLabels {
    let object = &event.involved_object;
    // The field path has the form `spec.containers{NAME}`.
    let container = object.field_path.split_once('{').and_then(|(_, rest)| rest.strip_suffix('}'));
    let mut labels = vec![
        ("namespace", object.namespace.as_str()),
        ("pod_container_name", container.unwrap_or_default()),
        ("event_kind", &object.kind),
        ("event_name", &object.name),
        ("event_reason", &event.reason),
        ("event_type", &event.kind),
    ];
    // Rules that derive `job` and `job_uid` from a pod then give the events of its Job the same labels. They get no `job_name`,
    // which may be that of a JobSet, and would make them a run of their own.
    if object.kind == "Job" {
        labels.extend([
            ("pod_controller_kind", "Job"),
            ("pod_controller_name", &object.name),
            ("pod_label_batch_kubernetes_io_controller_uid", &object.uid),
        ]);
    }

    let labels = labels.into_iter().filter(|(_, value)| !value.is_empty());
    labels.map(|(name, value)| (format!("__meta_kubernetes_{name}"), value.to_owned())).collect()
}

/// Appends `name=value`, quoting the value if necessary. Omits empty values.
fn push_pair(line: &mut String, name: &str, value: &str) {
    if value.is_empty() {
        return;
    }

    if !line.is_empty() {
        line.push(' ');
    }
    line.push_str(name);
    line.push('=');

    let is_plain = value.chars().all(|c| !c.is_whitespace() && !c.is_control() && !"\"=\\".contains(c));
    if is_plain {
        line.push_str(value);
    } else {
        // Writing to a `String` cannot fail.
        let _ = skald_model::labels::write_go_quoted(line, value);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn event_of_job_names_it_as_the_controller() {
        let event = serde_json::json!({"metadata": {}, "involvedObject": {"kind": "Job", "name": "train"}});
        let labels = event_labels(&serde_json::from_value(event).unwrap());
        assert_eq!(labels["__meta_kubernetes_pod_controller_kind"], "Job");
        assert_eq!(labels["__meta_kubernetes_pod_controller_name"], "train");
    }

    #[test]
    fn formats_container_exits() {
        let terminated = |id: &str, reason: &str, code: u8| json!({"terminated": {"containerID": id, "reason": reason, "exitCode": code, "finishedAt": "1970-01-01T00:00:05Z"}});
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"name": "train-0"}, "status": {"containerStatuses": [
                {"name": "main", "lastState": terminated("a", "OOMKilled", 137), "state": terminated("b", "Completed", 0)},
                {"name": "side", "state": {"running": {}}},
            ]}}))
            .unwrap();
        let exits = container_exits(&pod);
        assert_eq!(
            exits.iter().map(|exit| exit.line.as_str()).collect::<Vec<_>>(),
            [
                r#"level=error msg="container main ended" reason=OOMKilled exit_code=137 pod=train-0 container=main"#,
                r#"level=info msg="container main ended" reason=Completed exit_code=0 pod=train-0 container=main"#,
            ]
        );
        assert_eq!((exits[0].timestamp, exits[0].container_id), (5_000_000_000, "a"));
    }

    #[test]
    fn event_without_times_gets_creation_time_or_now() {
        let created =
            json!({"metadata": {"creationTimestamp": "1970-01-01T00:00:03Z"}, "lastTimestamp": null});
        assert_eq!(event_timestamp(&serde_json::from_value(created).unwrap(), 7), 3_000_000_000);
        assert_eq!(event_timestamp(&Event::default(), 7), 7);
    }

    #[test]
    fn formats_legacy_and_modern_events() {
        let legacy_event: Event = serde_json::from_value(json!({"type": "Warning", "reason": "BackOff", "message": "a \"b\"",
            "count": 3, "lastTimestamp": "1970-01-01T00:00:01Z", "eventTime": null, "source": {"component": "kubelet"},
            "involvedObject": {"kind": "Pod", "name": "p", "namespace": "n", "fieldPath": "spec.containers{main}"}}))
        .unwrap();
        assert_eq!(event_timestamp(&legacy_event, 0), 1_000_000_000);
        let line = r#"level=warn msg="a \"b\"" reason=BackOff kind=Pod name=p component=kubelet count=3"#;
        assert_eq!(format_event(&legacy_event), line);
        assert_eq!(event_labels(&legacy_event)["__meta_kubernetes_pod_container_name"], "main");
        let modern_event: Event = serde_json::from_value(
            json!({"eventTime": "1970-01-01T00:00:02.000000Z", "reportingComponent": "scheduler", "series": null}),
        )
        .unwrap();
        assert_eq!(event_timestamp(&modern_event, 0), 2_000_000_000);
        assert_eq!(format_event(&modern_event), "level=info component=scheduler");
    }
}
