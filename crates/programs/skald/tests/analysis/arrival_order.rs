//! The incidents of a run do not depend on the order in which its lines and reports arrive.

use serde_json::{Value, json};
use skald_model::time::{MINUTE, SECOND};

use super::events::{CRASH, FAST};
use crate::support::{Server, now, poll_until};

/// Returns the name of each run with an incident, and the cause of that, by the last event of each incident.
fn incidents(server: &Server) -> Vec<String> {
    let lines = server.export_lines(&[("query", r#"{__event__="run"} |= `"incident":`"#)]);
    let events = lines.iter().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let describe =
        |event: &Value| format!("{} {}", event["id"].as_str().unwrap(), event["cause"].as_str().unwrap());
    let by_id = std::collections::BTreeMap::from_iter(
        events.map(|event| (event["incident"].to_string(), describe(&event))),
    );
    let mut incidents = Vec::from_iter(by_id.into_values());
    incidents.sort();
    incidents
}

#[test]
fn trials_of_a_pod_keep_their_incidents_if_the_later_one_arrives_first() {
    let (dir, server) = Server::start_temp(&[FAST]);
    let start = now() - 4 * MINUTE;
    let push_trial = |server: &Server, name: &str, time: i64| {
        let steps = (1..=3).map(|step| format!("run_id={name} step={step}/30 loss=0.5"));
        let crash = [CRASH[0].to_owned(), CRASH[1].to_owned(), format!("KeyError: {name}")];
        server.push_lines(&json!({ "namespace": "ml", "pod": "sweep" }), time, SECOND, steps.chain(crash));
    };
    let wait_for = |server: &Server, expected: &[&str]| {
        poll_until(|| incidents(server) == expected, || format!("{:?}", incidents(server)));
    };

    push_trial(&server, "b", start + MINUTE);
    wait_for(&server, &["b KeyError: b"]);
    push_trial(&server, "a", start);
    wait_for(&server, &["a KeyError: a", "b KeyError: b"]);

    server.kill();
    let server = Server::start(dir.path(), &[FAST]);
    push_trial(&server, "c", start + 2 * MINUTE);
    wait_for(&server, &["a KeyError: a", "b KeyError: b", "c KeyError: c"]);
}

#[test]
fn an_earlier_copy_of_a_final_report_is_no_second_incident() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    let end = now();
    let labels = json!({ "job": "slurm", "job_id": "7", "stream": "run_state" });
    let report = [json!({ "id": "7", "state": "failed" }).to_string()];
    server.push_lines(&labels, end, 1, report.clone());
    server.wait_for_events("7", &["started running", "ended failed"]);

    // The event of the cause shows that the monitor has read the copy.
    server.push_lines(&labels, end - 5 * MINUTE, 1, report);
    server.push_job("7", end - 6 * MINUTE, &CRASH);
    let has_cause = || incidents(&server).iter().any(|incident| incident.contains("canary"));
    poll_until(has_cause, || format!("{:?}", incidents(&server)));
    assert_eq!(incidents(&server), ["7 RuntimeError: canary"]);
}
