//! Incidents whose reports arrive after they were told.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use skald_model::time::{MINUTE, SECOND};

use super::FAST;
use crate::support::{Server, now, poll_until};

#[test]
fn a_job_whose_pods_were_told_before_its_own_report_is_no_new_incident() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    let start = now() - 4 * MINUTE;
    let report = |time: i64, report: Value| {
        let labels = json!({ "job": "slurm", "job_id": "7", "stream": "run_state" });
        server.push_lines(&labels, time, 1, [report.to_string()]);
    };
    let incidents = || {
        let lines = server.export_lines(&[("query", r#"{__event__="run"} |= "incident""#), ("since", "1h")]);
        let id = |line: &String| serde_json::from_str::<Value>(line).unwrap()["incident"].to_string();
        BTreeSet::from_iter(lines.iter().map(id))
    };

    for (pod, start) in [("a", start), ("b", start + 2 * MINUTE)] {
        let failure = json!({
            "id": "u", "platform": "Kubernetes", "part": pod, "state": "failed", "exit_code": 1, "start_second": start / SECOND,
        });
        report(start + 20 * SECOND, failure);
    }
    poll_until(|| incidents().len() == 2, || format!("{:?}", server.events("7")));
    let told = incidents();

    let failure = json!({ "id": "u", "platform": "Kubernetes", "state": "failed", "attempt": 1, "reason": "BackoffLimitExceeded" });
    report(start + 2 * MINUTE + 21 * SECOND, failure);
    server.push_job("8", now(), &["Training completed"]);
    server.wait_for_events("8", &["started running", "ended succeeded"]);
    assert_eq!(incidents(), told);
}
