//! The messages of subscriptions to the events of runs.

use serde_json::{Value, json};
use skald_model::time::{MINUTE, SECOND};

use crate::support::{Server, assert_contains, now, poll_for};
use crate::webhook::Webhook;

/// Returns the reports and lines of a command of run 7 that crashes a second after `start`.
fn crash(name: &str, start: i64) -> [Value; 2] {
    let report = |time: i64, state: &str| {
        let report = json!({ "id": name, "part": name, "command_id": name, "state": state, "start_second": start / SECOND });
        [time.to_string(), report.to_string()]
    };
    let reports = [report(start, "running"), report(start + SECOND, "failed")];

    let error = format!("{name}Error: canary");
    let lines = ["Traceback (most recent call last):", "  File \"t.py\", line 3, in main", &error];
    let lines = Vec::from_iter((start + 1..).zip(lines).map(|(time, line)| json!([time.to_string(), line])));
    [
        json!({ "stream": { "job_id": "7", "stream": "run_state" }, "values": reports }),
        json!({ "stream": { "job_id": "7", "command_id": name }, "values": lines }),
    ]
}

#[test]
fn each_crash_of_a_run_is_sent_with_its_own_cause_whatever_the_stages_make_of_the_event() {
    let webhook = Webhook::start();
    let flags = ["--set=ruler.run_monitor_interval=100ms", "--set=ruler.notify_runs=false", &webhook.flag];
    let (_dir, server) = Server::start_temp(&flags);
    let expr = r#"{__event__="run"} | json | status="failed" | line_format "{{.status}}" | keep status"#;
    let rule = json!({ "alert": "Failed", "expr": expr, "annotations": { "skald_subscription": "all" } });
    let group = json!({ "name": "runs", "interval": "200ms", "query_offset": "10m", "rules": [rule] });
    assert_eq!(server.post("/loki/api/v1/rules/team", "application/yaml", &group.to_string()).0, 202);

    let start = now() - 2 * MINUTE;
    let streams = [crash("Key", start), crash("Value", start)].concat();
    let body = json!({ "streams": streams }).to_string();
    assert_eq!(server.post("/loki/api/v1/push", "application/json", &body).0, 204);

    let both = || {
        let messages: Vec<Value> = serde_json::from_str(&webhook.text()).unwrap();
        let alerts = messages.iter().flat_map(|message| message["alerts"].as_array().unwrap().clone());
        <[Value; 2]>::try_from(Vec::from_iter(alerts)).ok()
    };
    let mut alerts = poll_for(both, || webhook.text());
    alerts.sort_by_key(|alert| alert["labels"]["command_id"].to_string());

    for (alert, name) in alerts.iter().zip(["Key", "Value"]) {
        let expected = ["has failed", &format!("{name}Error: canary"), &format!("Command: {name}")];
        assert_contains(&alert["annotations"].to_string(), &expected);
    }
    let [first, second] = alerts.map(|alert| alert["labels"]["incident"].as_str().unwrap().to_owned());
    assert_ne!(first, second);
}
