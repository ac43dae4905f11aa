//! The events that the monitor writes about runs.

mod late_reports;

use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;

use serde_json::{Value, json};
use skald_model::time::{DAY, MINUTE, SECOND};

use super::url;
use crate::support::{Server, assert_contains, now, poll_for, poll_until, skald};
use crate::webhook::Webhook;

pub(super) const FAST: &str = "--set=ruler.run_monitor_interval=100ms";
pub(super) const CRASH: [&str; 3] =
    ["Traceback (most recent call last):", "  File \"t.py\", line 3, in main", "RuntimeError: canary"];

impl Server {
    /// Returns the kind and status of each event of `job`, oldest first.
    fn events(&self, job: &str) -> Vec<String> {
        let query = format!(r#"{{__event__="run", job_id="{job}"}}"#);
        let lines = self.export_lines(&[("query", &query), ("since", "240h")]);
        let describe = |line: &String| {
            let event: Value = serde_json::from_str(line).unwrap();
            format!("{} {}", event["event"].as_str().unwrap(), event["status"].as_str().unwrap())
        };
        lines.iter().map(describe).collect()
    }

    #[track_caller]
    pub(super) fn wait_for_events(&self, job: &str, expected: &[&str]) {
        poll_until(
            || self.events(job) == expected,
            || format!("job {job}: {:?}\n{}", self.events(job), self.log()),
        );
    }

    /// Pushes 100 steps of `job`, a second apart, and then the `last` lines at `end`.
    pub(super) fn push_job(&self, job: &str, end: i64, last: &[&str]) {
        let labels = json!({ "job": "slurm", "job_id": job });
        let steps = (1..=100).map(|step| (end - (101 - step) * SECOND, format!("step={step} loss=0.5")));
        let last = (end..).zip(last.iter().map(ToString::to_string));
        let values: Vec<_> = steps.chain(last).map(|(time, line)| [time.to_string(), line]).collect();

        // Between two pushes, the monitor could record that the job has stopped.
        let body = json!({ "streams": [{ "stream": labels, "values": values }] }).to_string();
        assert_eq!(self.post("/loki/api/v1/push", "application/json", &body).0, 204);
    }

    fn push_report(&self, job: &str, slurm_state: &str, start: i64, end: Option<i64>) {
        let (state, reason) = match slurm_state {
            "RUNNING" => ("running", ""),
            "REQUEUED" => ("retrying", slurm_state),
            "CANCELLED" => ("cancelled", slurm_state),
            _ => ("failed", slurm_state),
        };
        let report = json!({
            "id": job, "platform": "Slurm", "state": state, "reason": reason, "owner": "ada", "nodes": "gpu1", "gpus": 6,
            "start_second": start / SECOND, "end_second": end.map(|end| end / SECOND),
        });
        let labels = json!({ "job": "slurm", "job_id": job, "stream": "run_state" });
        self.push_lines(&labels, now(), 1, [report.to_string()]);
    }
}

#[test]
fn a_hang_is_recorded_once_across_a_crash_of_the_server() {
    let (dir, server) = Server::start_temp(&[FAST]);
    let start = now() - 30 * MINUTE;
    server.push_report("7", "RUNNING", start, None);
    server.push_job("7", start + 10 * MINUTE, &["step=101 loss=0.5"]);
    server.wait_for_events("7", &["started running", "stalled stalled"]);
    server.kill();

    // What happens while no monitor runs is recorded later.
    let server = Server::start(dir.path(), &["--set=ruler.run_monitor_interval=0s"]);
    server.push_report("7", "TIMEOUT", start, Some(start + 30 * MINUTE));
    server.push_job("8", now() - MINUTE, &CRASH);
    server.kill();

    let server = Server::start(dir.path(), &[FAST]);
    server.wait_for_events("8", &["started running", "ended failed"]);
    server.wait_for_events("7", &["started running", "stalled stalled", "ended failed"]);

    let path = url(
        "/api/v1/runs/summary",
        &[("query", r#"{job="slurm"}"#), ("since", "2h"), ("group_by", "category")],
    );
    let hangs = &server.get_json(&path)["groups"][0];
    assert_eq!(
        (&hangs["name"], &hangs["lost_gpu_hours"], &hangs["hung_gpu_hours"]),
        (&json!("hang"), &json!(3.0), &json!(2.0))
    );
}

#[test]
fn a_command_is_followed_until_it_is_killed() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    let address = format!("--addr=http://{}", server.address());
    let mut push = skald(&[
        "push",
        &address,
        "--label=job_id=7",
        "--exec",
        "sh",
        "-c",
        "echo step=1 >&2; read _; kill -9 $$",
    ]);
    let mut push = push.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    server.wait_for_events("7", &["started running"]);
    assert_eq!(server.get_json("/api/v1/runs?query={job_id=%227%22}")["runs"][0]["job_state"], "RUNNING");

    drop(push.stdin.take());
    let output = push.wait_with_output().unwrap();
    assert_eq!((output.status.signal(), &*output.stderr), (Some(9), &b"step=1\n"[..]));
    server.wait_for_events("7", &["started running", "ended failed"]);
}

#[test]
fn a_crash_is_sent_although_the_next_command_under_its_name_succeeds() {
    let webhook = Webhook::start();
    let (_dir, server) = Server::start_temp(&[FAST, &webhook.flag]);
    let address = format!("--addr=http://{}", server.address());
    for seed in ["3", "0"] {
        let mut push = skald(&["push", &address, "--label=job_id=7", "--exec", "sh", "-c", "exit $SEED"]);
        push.env("SEED", seed).output().unwrap();
    }

    webhook.wait_for_text("exited with code 3");
    let has_succeeded = || server.events("7").last().is_some_and(|event| event == "ended succeeded");
    poll_until(has_succeeded, || format!("{:?}", server.events("7")));
}

/// Returns a push with all lines and reports of run 7, whose `launches` take a second each. A launch has the second of its start, the
/// name of its command, and whether it crashes.
fn launches(origin: i64, launches: &[(i64, &str, bool)]) -> String {
    let mut streams = Vec::new();
    for &(second, name, crashes) in launches {
        let start = origin + second * SECOND;
        let command_id = format!("{name}-{second}");
        let report = |time: i64, state: &str| {
            let report = json!({
                "id": name, "part": name, "command_id": command_id, "state": state, "start_second": start / SECOND,
            });
            [time.to_string(), report.to_string()]
        };
        let reports =
            [report(start, "running"), report(start + SECOND, if crashes { "failed" } else { "succeeded" })];
        streams.push(json!({ "stream": { "job_id": "7", "stream": "run_state" }, "values": reports }));

        let error = format!("KeyError: '{name}'");
        let lines = if crashes { vec![CRASH[0], CRASH[1], &error] } else { vec!["step=1 loss=0.5"] };
        let lines =
            Vec::from_iter((start + 1..).zip(lines).map(|(time, line)| json!([time.to_string(), line])));
        streams.push(json!({ "stream": { "job_id": "7", "command_id": command_id }, "values": lines }));
    }
    json!({ "streams": streams }).to_string()
}

#[test]
fn each_failure_between_two_examinations_is_recorded_once_with_its_cause() {
    let (dir, server) = Server::start_temp(&[FAST]);
    let push = |server: &Server, body: &str| {
        assert_eq!(server.post("/loki/api/v1/push", "application/json", body).0, 204);
    };
    // The crash of `d` is retried, and so is no failure.
    let origin = now() - 2 * MINUTE;
    let script = [(0, "a", true), (2, "b", true), (4, "c", true), (6, "d", true), (8, "d", false)];
    push(&server, &launches(origin, &script));
    let mut expected =
        vec!["started running", "ended failed", "ended failed", "ended failed", "ended succeeded"];
    server.wait_for_events("7", &expected);

    let lines =
        server.export_lines(&[("query", r#"{__event__="run"} |= `"status":"failed"`"#), ("since", "1h")]);
    assert_eq!(lines.len(), 3);
    for (line, name) in lines.iter().zip(["a", "b", "c"]) {
        assert_contains(line, &[&format!(r#""cause":"KeyError: '{name}'""#)]);
    }

    server.kill();
    let server = Server::start(dir.path(), &[FAST]);
    push(&server, &launches(origin, &[(40, "e", false)]));
    expected.push("ended succeeded");
    server.wait_for_events("7", &expected);
}

#[test]
fn a_monitor_without_its_checkpoint_goes_on_after_the_last_failure_that_it_has_recorded() {
    let (dir, server) = Server::start_temp(&[FAST]);
    let origin = now() - 2 * MINUTE;
    let body = launches(origin, &[(0, "a", true), (2, "b", true)]);
    assert_eq!(server.post("/loki/api/v1/push", "application/json", &body).0, 204);
    let mut expected = vec!["started running", "ended failed", "ended failed"];
    server.wait_for_events("7", &expected);
    let checkpoints = dir.path().join("tables/_skald/monitor");
    poll_until(|| checkpoints.exists(), || server.log());
    server.kill();
    std::fs::remove_dir_all(checkpoints).unwrap();

    // These jobs are older than the events, as are those that a monitor has not reached when it crashes.
    let server = Server::start(dir.path(), &["--set=ruler.run_monitor_interval=0s"]);
    let body = launches(origin, &[(4, "c", true), (6, "d", false)]);
    assert_eq!(server.post("/loki/api/v1/push", "application/json", &body).0, 204);
    server.kill();

    let server = Server::start(dir.path(), &[FAST]);
    expected.extend(["ended failed", "ended succeeded"]);
    server.wait_for_events("7", &expected);
}

#[test]
fn jobs_that_arrive_newest_first_are_each_news_once() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    let origin = now() - 2 * MINUTE;
    let mut expected = vec!["started running"];
    for (second, name) in [(4, "c"), (2, "b"), (0, "a")] {
        let body = launches(origin, &[(second, name, true)]);
        assert_eq!(server.post("/loki/api/v1/push", "application/json", &body).0, 204);
        expected.push("ended failed");
        server.wait_for_events("7", &expected);
    }

    let lines =
        server.export_lines(&[("query", r#"{__event__="run"} |= `"status":"failed"`"#), ("since", "1h")]);
    let describe = |line: &String| {
        let event: Value = serde_json::from_str(line).unwrap();
        assert_eq!(event["history"], Value::Null);
        let scope = if event["aside"] == true { "aside" } else { "run" };
        format!("{} {scope}", event["cause"].as_str().unwrap().trim_prefix("KeyError: "))
    };
    // The newest job decides the status of the run.
    assert_eq!(Vec::from_iter(lines.iter().map(describe)), ["'c' run", "'b' aside", "'a' aside"]);
}

#[test]
fn more_failures_than_one_check_examines_are_all_recorded() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    let names = Vec::from_iter((0..104).map(|number| format!("job{number}")));
    let script = Vec::from_iter((0..).zip(&names).map(|(number, name)| (2 * number, &**name, number < 103)));
    let body = launches(now() - 4 * MINUTE, &script);
    assert_eq!(server.post("/loki/api/v1/push", "application/json", &body).0, 204);
    let expected = [&["started running"][..], &["ended failed"; 103], &["ended succeeded"]].concat();
    server.wait_for_events("7", &expected);
}

#[test]
fn a_cause_that_arrives_after_the_message_gets_one_follow_up() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    let end = now() - MINUTE;
    server.push_report("7", "FAILED", end - 10 * MINUTE, Some(end));
    server.wait_for_events("7", &["started running", "ended failed"]);
    server.push_job("7", end, &CRASH);
    server.wait_for_events("7", &["started running", "ended failed", "revised failed"]);

    let lines = server.export_lines(&[("query", r#"{__event__="run"} |= `"incident":`"#), ("since", "1h")]);
    let [first, second] = [0, 1].map(|index| serde_json::from_str::<Value>(&lines[index]).unwrap());
    assert_eq!(
        [&second["incident"], &second["follow_up"], &second["cause"]],
        [&first["incident"], &json!(true), &json!(CRASH[2])]
    );
}

#[test]
fn a_retry_that_arrives_late_corrects_the_failure() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    let origin = now() - 2 * MINUTE;
    let push = |script| {
        assert_eq!(server.post("/loki/api/v1/push", "application/json", &launches(origin, script)).0, 204);
    };
    push(&[(0, "a", true)]);
    server.wait_for_events("7", &["started running", "ended failed"]);
    push(&[(2, "a", false)]);
    server.wait_for_events("7", &["started running", "ended failed", "ended succeeded"]);

    let lines =
        server.export_lines(&[("query", r#"{__event__="run"} |= `"event":"ended"`"#), ("since", "1h")]);
    let [failure, success] = [0, 1].map(|index| serde_json::from_str::<Value>(&lines[index]).unwrap());
    assert_eq!([&success["corrects"], &success["resolves"][0]], [&json!("failed"), &failure["incident"]]);
}

#[test]
fn a_delete_for_another_pod_erases_no_event_and_examines_no_run() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    let values = |pod: &str| {
        let lines =
            Vec::from_iter((now() - MINUTE..).zip(CRASH).map(|(time, line)| json!([time.to_string(), line])));
        json!({ "stream": { "job_id": "7", "pod": pod }, "values": lines })
    };
    let body = json!({ "streams": [values("fit-0"), values("fit-1")] }).to_string();
    assert_eq!(server.post("/loki/api/v1/push", "application/json", &body).0, 204);
    server.wait_for_events("7", &["started running", "ended failed"]);
    let examinations = server.metric("skald_run_monitor_examinations_total");

    let start = ((now() - DAY) / SECOND).to_string();
    let path = url("/loki/api/v1/delete", &[("query", r#"{pod="shop"}"#), ("start", &start)]);
    let before = now();
    assert_eq!(server.post(&path, "text/plain", "").0, 204);
    assert_eq!(server.events("7"), ["started running", "ended failed"]);

    let is_handled = |line: &String| {
        serde_json::from_str::<Value>(line).unwrap()["deletes_until"].as_i64() >= Some(before)
    };
    let progress = || server.export_lines(&[("query", r#"{__event__="run_monitor"}"#)]);
    poll_until(|| progress().iter().any(is_handled), || server.log());
    assert_eq!(server.metric("skald_run_monitor_examinations_total"), examinations);
}

/// Runs the `script` of round after round under one `job_id`, without a pause, until a message has `text`.
fn repeat_until_sent(script: impl Fn(usize) -> String, text: &str) {
    let webhook = Webhook::start();
    let (_dir, server) = Server::start_temp(&[FAST, &webhook.flag]);
    let address = format!("--addr=http://{}", server.address());
    std::thread::scope(|scope| {
        let receiver = scope.spawn(|| webhook.wait_for_text(text));
        for round in (0..).take_while(|_| !receiver.is_finished()) {
            skald(&["push", &address, "--label=job_id=7", "--exec", "sh", "-c", &script(round)])
                .output()
                .unwrap();
        }
    });
}

#[test]
fn a_loop_of_crashes_is_sent_while_it_goes_on() {
    repeat_until_sent(|_| "exit 2".to_owned(), "exited with code 2");
}

#[test]
fn a_failure_is_sent_while_its_sweep_goes_on() {
    repeat_until_sent(|round| format!("test {round} != 3 || exit 2"), "exited with code 2");
}

/// Pushes the lines of job 7, which has crashed and restarted ten times, and no reports.
fn push_crash_loop(server: &Server) {
    let steps = ["step=1 loss=0.9", "step=2 loss=0.8"];
    let crash = [
        "Traceback (most recent call last):",
        r#"  File "/app/t.py", line 3, in <module>"#,
        r#"    {}["lr"]"#,
        "    ~~^^^^^^",
        "KeyError: 'lr'",
    ];
    let lines = [&[&steps[..], &crash].concat().repeat(10), &steps[..]].concat();
    server.push_lines(&json!({ "job": "slurm", "job_id": "7" }), now() - 72 * SECOND, SECOND, lines);
}

#[test]
fn a_crash_loop_that_only_the_lines_show_is_sent() {
    let webhook = Webhook::start();
    let (_dir, server) = Server::start_temp(&[FAST, &webhook.flag]);
    push_crash_loop(&server);

    webhook.wait_for_text("keeps crashing");
    assert_eq!(server.events("7"), ["started running", "interrupted running"]);
}

#[test]
fn the_bundled_rule_tells_of_a_crash_loop() {
    let (_dir, server, webhook) = start_with_bundled_rule("RunKeepsCrashing");
    push_crash_loop(&server);

    let alert = webhook.wait_for_alert("RunKeepsCrashing");
    assert_contains(&alert["annotations"].to_string(), &["keeps crashing", "KeyError: 'lr'"]);
}

#[test]
fn a_command_that_cannot_start_has_failed() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    let address = format!("--addr=http://{}", server.address());
    let output =
        skald(&["push", &address, "--label=job_id=7", "--exec", "--", "/missing/python"]).output().unwrap();
    assert_eq!(output.status.code(), Some(127));

    server.wait_for_events("7", &["started running", "ended failed"]);
    let cause = &server.get_json("/api/v1/runs?query={job_id=%227%22}")["runs"][0]["cause"];
    assert!(cause.as_str().unwrap().contains("failed to run /missing/python"), "{cause}");
}

#[test]
fn a_job_can_hang_in_its_first_seconds() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    let start = now() - 10 * MINUTE;
    let steps = (1..=30).map(|step| format!("step={step} loss=0.5"));
    server.push_lines(&json!({ "job": "slurm", "job_id": "7" }), start + SECOND, SECOND / 5, steps);
    for _ in 0..2 {
        server.push_report("7", "RUNNING", start, None);
    }
    server.wait_for_events("7", &["started running", "stalled stalled"]);
}

#[test]
fn another_failure_under_the_same_id_is_a_new_end() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    server.push_job("7", now() - 10 * MINUTE, &CRASH);
    server.wait_for_events("7", &["started running", "ended failed"]);

    let labels = json!({ "job": "slurm", "job_id": "7" });
    server.push_lines(
        &labels,
        now() - MINUTE,
        1,
        ["slurmstepd: error: Detected 1 oom_kill event in StepId=7.batch."],
    );
    server.wait_for_events("7", &["started running", "ended failed", "ended failed"]);
}

/// Starts a server with one of the bundled rules on runs, which notifies the returned webhook. After the messages of
/// other rules, the channel would pause for a minute.
fn start_with_bundled_rule(alert: &str) -> (tempfile::TempDir, Server, Webhook) {
    let webhook = Webhook::start();
    let (dir, server) = Server::start_temp(&[FAST, &webhook.flag]);
    let file: Value =
        skald_config::yaml::from_str(include_str!("../../../../../deploy/rules/runs.yaml")).unwrap();
    let mut group = file["groups"][0].clone();
    group["rules"].as_array_mut().unwrap().retain(|rule| rule["alert"] == alert);
    group["interval"] = "200ms".into();
    group["query_offset"] = "1ms".into();
    assert_eq!(server.post("/loki/api/v1/rules/runs", "application/yaml", &group.to_string()).0, 202);
    (dir, server, webhook)
}

#[test]
fn a_failure_is_sent_with_its_owner_cause_and_page() {
    let (_dir, server, webhook) = start_with_bundled_rule("RunFailed");
    let end = now() - MINUTE;
    server.push_report("7", "FAILED", end - 10 * MINUTE, Some(end));
    server.push_job("7", end, &CRASH);

    let alert = webhook.wait_for_alert("RunFailed");
    assert_eq!(alert["labels"]["owner"], "ada");
    assert_contains(
        &alert["annotations"].to_string(),
        &["Run 7 has failed", "RuntimeError: canary", "GPU hours: 1"],
    );

    let link: url::Url = alert["link"].as_str().unwrap().parse().unwrap();
    let view: std::collections::BTreeMap<_, _> = link.query_pairs().collect();
    let (by, run) = view["run"].split_once('=').unwrap();
    let page = url(
        "/api/v1/runs/diagnosis",
        &[("query", &view["query"]), ("start", &view["from"]), ("by", by), ("run", run)],
    );
    assert_eq!(server.get_json(&page)["status"], "failed");
    assert_eq!(link.authority(), server.address());
}

#[test]
fn only_a_kind_of_error_without_a_precedent_is_sent() {
    let webhook = Webhook::start();
    let (_dir, server) = Server::start_temp(&[&webhook.flag]);
    let labels = json!({ "app": "shop", "pod": "shop-1" });
    server.push_lines(&labels, now() - 2 * DAY, 1, ["ERROR order 17 has no address"]);

    let rule = json!({ "alert": "New", "expr": r#"{app="shop"} |~ "ERROR|Traceback""#, "annotations": { "skald_subscription": "new" } });
    let group = json!({ "name": "new", "interval": "200ms", "query_offset": "10m", "rules": [rule] });
    assert_eq!(server.post("/loki/api/v1/rules/team", "application/yaml", &group.to_string()).0, 202);
    server.push_lines(&labels, now() - MINUTE, 1, ["ERROR order 4711 has no address"]);
    server.push_lines(&labels, now(), 1, CRASH);

    assert_contains(
        &webhook.wait_for_alert("New")["annotations"].to_string(),
        &["from shop in shop-1", "RuntimeError: canary"],
    );
    assert_eq!(server.get_json("/api/v1/notifications")["total_notifications"], 1);
}

fn subscribe_to_shop(server: &Server, name: &str) {
    let rule =
        json!({ "alert": name, "expr": r#"{app="shop"}"#, "annotations": { "skald_subscription": "all" } });
    let group = json!({ "name": "any", "interval": "200ms", "rules": [rule] });
    assert_eq!(server.post("/loki/api/v1/rules/team", "application/yaml", &group.to_string()).0, 202);
}

#[test]
fn a_line_is_sent_among_pages_of_others_with_its_timestamp() {
    let webhook = Webhook::start();
    let (_dir, server) = Server::start_temp(&[&webhook.flag]);
    subscribe_to_shop(&server, "Any");

    let mut lines: Vec<_> = (0..3000).map(|order| format!("ERROR order {order} has no address")).collect();
    lines[1500] = "ERROR order 2500 is a canary".to_owned();
    server.push_lines(&json!({ "app": "shop" }), now(), 0, lines);
    webhook.wait_for_text("canary");
}

#[test]
fn an_import_is_not_sent_if_the_table_has_it_before_the_feed() {
    let webhook = Webhook::start();
    let (_dir, server) = Server::start_temp(&[&webhook.flag]);
    // The next subscription shares the answer that this one gets from the ingester, which precedes the import.
    let rule = json!({ "alert": "Other", "expr": r#"{app="bank"}"#, "annotations": { "skald_subscription": "all" } });
    let group = json!({ "name": "other", "interval": "2s", "rules": [rule] });
    assert_eq!(server.post("/loki/api/v1/rules/team", "application/yaml", &group.to_string()).0, 202);
    let rules = || server.get_json("/prometheus/api/v1/rules").to_string();
    poll_until(|| rules().contains(r#""health":"ok""#), rules);

    let values = [[(now() + MINUTE).to_string(), "ERROR imported".to_owned()]];
    let body = json!({ "streams": [{ "stream": { "app": "shop" }, "values": values }] }).to_string();
    assert_eq!(server.post_with_headers("/loki/api/v1/push", &[("X-Skald-Import", "true")], &body).0, 204);
    server.flush();
    subscribe_to_shop(&server, "Any");

    server.push_lines(&json!({ "app": "shop" }), now() + 2 * MINUTE, 1, ["ERROR canary"]);
    webhook.wait_for_text("canary");
    assert_eq!(server.get_json("/api/v1/notifications")["total_notifications"], 1);
}

#[test]
fn a_message_waits_for_alertmanager_across_a_rename_and_a_restart() {
    let (dir, server) = Server::start_temp(&["--set=ruler.alertmanager_url=http://127.0.0.1:1"]);
    subscribe_to_shop(&server, "Any");
    server.push_lines(&json!({ "app": "shop" }), now(), 1, ["ERROR canary"]);
    let notifications = || server.get_json("/api/v1/notifications").to_string();
    poll_until(|| notifications().contains("no Alertmanager has accepted it"), notifications);
    subscribe_to_shop(&server, "Renamed");
    server.terminate();

    let webhook = Webhook::start();
    let _server =
        Server::start(dir.path(), &[&webhook.flag.replace("--notify-url", "--set=ruler.alertmanager_url")]);
    webhook.wait_for_text("canary");
}

#[test]
fn the_last_good_file_of_known_failures_stays_in_force() {
    let site = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(
        &site,
        "- {name: bird, pattern: canary, verdict: retry, advice: Feed it., example: canary}",
    )
    .unwrap();
    let flag = format!("--set=runtime_config.known_failures_file={}", site.path().display());
    let (_dir, server) = Server::start_temp(&[FAST, &flag, "--set=runtime_config.period=50ms"]);
    std::fs::write(&site, "- {name: broken, pattern: '(', example: a}").unwrap();
    poll_until(|| server.log().contains("broken"), || server.log());

    for job in ["7", "8"] {
        server.push_job(job, now() - MINUTE, &CRASH);
        server.wait_for_events(job, &["started running", "ended failed"]);
    }
    let run = server.get_json(&url("/api/v1/runs/diagnosis", &[("query", r#"{job_id="8"}"#), ("run", "8")]));
    assert_eq!(json!([run["verdict"], run["advice"], run["seen"]["times"]]), json!(["retry", "Feed it.", 2]));
}

#[test]
fn a_command_exits_with_its_verdict_on_request() {
    let (_dir, server) = Server::start_temp(&[]);
    let address = format!("http://{}", server.address());
    for (line, exit, expected) in [
        ("OSError: Stale file handle", 1, 75),
        ("NameError: x", 1, 77),
        ("hello", 75, 78),
        ("NameError: x", 0, 0),
    ] {
        let script = format!("echo {line}; exit {exit}");
        let output = crate::support::run(&[
            "push",
            "--addr",
            &address,
            "--exit-verdict",
            "--exec",
            "sh",
            "-c",
            &script,
        ]);
        assert_eq!(output.status.code(), Some(expected), "{output:?}");
    }
}

#[test]
fn a_node_that_fails_the_jobs_of_many_is_reported() {
    let (_dir, server, webhook) = start_with_bundled_rule("NodeSuspect");
    let end = now() - 2 * MINUTE;
    let mut streams = Vec::new();
    for job in 0..48 {
        let is_on_bad_node = job % 8 == 0;
        let report = json!({
            "id": job.to_string(), "platform": "Slurm", "owner": format!("user{}", job / 8), "nodes": format!("gpu{}", job % 8),
            "state": if is_on_bad_node { "failed" } else { "succeeded" },
            "start_second": end / SECOND - 600, "end_second": end / SECOND,
        });
        let labels = json!({"job": "slurm", "job_id": job.to_string(), "stream": "run_state"});
        streams.push(json!({"stream": labels, "values": [[(end + job).to_string(), report.to_string()]]}));
    }
    let body = json!({ "streams": streams }).to_string();
    assert_eq!(server.post("/loki/api/v1/push", "application/json", &body).0, 204);

    assert_eq!(webhook.wait_for_alert("NodeSuspect")["labels"]["node"], "gpu0");
}

#[test]
fn runs_have_events_without_service_names_and_in_the_dialect_of_loki() {
    for setting in ["--set=limits_config.discover_service_name=", "--set=limits_config.loki_strict=true"] {
        let (_dir, server) = Server::start_temp(&[FAST, setting]);
        server.push_job("7", now() - MINUTE, &CRASH);
        server.wait_for_events("7", &["started running", "ended failed"]);
        let listed = crate::support::run(&["runs", "--addr", &format!("http://{}", server.address())]);
        assert_contains(&String::from_utf8_lossy(&listed.stdout), &[CRASH[2]]);

        let lines = ["run_id=fit step=1 loss=0.5", CRASH[0], CRASH[1], CRASH[2]];
        server.push_lines(&json!({ "app": "worker" }), now() - MINUTE, 1, lines);
        let query = r#"{__event__="run", app="worker"} |= "canary""#;
        poll_until(|| !server.export_lines(&[("query", query)]).is_empty(), || server.log());
    }
}

#[test]
fn runs_have_events_if_queries_must_name_labels() {
    let limits =
        ["--set=limits_config.required_labels=job_id", "--set=limits_config.minimum_labels_number=2"];
    let (_dir, server) = Server::start_temp(&[FAST, limits[0], limits[1]]);
    server.push_job("7", now() - MINUTE, &CRASH);
    server.wait_for_events("7", &["started running", "ended failed"]);

    let listed = server.get_json(&url("/api/v1/runs", &[("query", r#"{job="slurm", job_id=~".+"}"#)]));
    assert_eq!(listed["runs"][0]["status"], "failed", "{listed}");
}

#[test]
fn services_with_an_id_in_each_request_do_not_hide_runs() {
    // One service is too large for a query, and one merely has too many IDs.
    let (_dir, server) = Server::start_temp(&[FAST, "--set=querier.max_query_memory=4MB"]);
    for (service, requests) in [("large", 20_000), ("small", 100)] {
        let lines = (0..requests).map(|request| format!("served experiment_id={service}{request}"));
        server.push_lines(&json!({ "app": service }), now() - SECOND, 1, lines);
    }

    let end = now() - MINUTE;
    let lines = ["run_id=fit step=1 loss=0.5", CRASH[0], CRASH[1], CRASH[2]];
    server.push_lines(&json!({ "app": "worker" }), end, 1, lines);
    server.push_lines(&json!({ "app": "large", "job_id": "7", "pod": "job" }), end, 1, CRASH);
    server.wait_for_events("7", &["started running", "ended failed"]);

    let ended = || {
        let query = r#"{__event__="run"} |= `"event":"ended"` | json | line_format "{{.id}} {{.status}}""#;
        let mut ended = server.export_lines(&[("query", query), ("since", "1h")]);
        ended.sort();
        ended
    };
    poll_until(|| ended() == ["7 failed", "fit failed"], || format!("{:?}\n{}", ended(), server.log()));
    assert_eq!(server.export_lines(&[("query", r#"{__event__="run"} |= "experiment_id""#)]), [""; 0]);
}

#[test]
fn old_logs_have_every_kind_of_run_beside_a_service_with_an_id_in_each_request() {
    let (_dir, server) = Server::start_temp(&[FAST, "--set=limits_config.max_entries_limit_per_query=1000"]);
    let noon = (now() / DAY - 2) * DAY + DAY / 2;
    for (service, requests) in [("large", 2_000), ("small", 100)] {
        let lines = (0..requests).map(|request| format!("served experiment_id={service}{request}"));
        server.push_lines(&json!({ "app": service }), noon + 5 * MINUTE, SECOND / 10, lines);
    }

    let runs = [
        (json!({ "app": "text" }), "run_id=fit "),
        (json!({ "app": "label", "run_name": "tune" }), ""),
        (json!({ "app": "job", "job_id": "7" }), ""),
        (json!({ "app": "file", "filename": "/scratch/ada/slurm-8.out" }), ""),
        (json!({ "app": "rank", "pod": "worker", "rank": "0" }), ""),
    ];
    for (labels, prefix) in &runs {
        let steps = (1..=100).map(|step| format!("{prefix}step={step} loss=0.5"));
        server.push_lines(labels, noon, SECOND, steps.chain(CRASH.map(str::to_owned)));
    }

    let ended = || {
        let query = r#"{__event__="run"} |= `"event":"ended"` | line_format "{{.app}}""#;
        let mut ended = server.export_lines(&[("query", query), ("since", "96h")]);
        ended.sort();
        ended
    };
    poll_until(
        || ended() == ["file", "job", "label", "rank", "text"],
        || format!("{:?}\n{}", ended(), server.log()),
    );
}

#[test]
fn an_old_run_has_failed_once_its_traceback_arrives() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    let noon = (now() / DAY - 2) * DAY + DAY / 2;
    let labels = json!({ "app": "worker" });
    let wait_for = |status: &str| {
        let query = format!(r#"{{__event__="run"}} | json | status="{status}""#);
        poll_until(
            || !server.export_lines(&[("query", &query), ("since", "96h")]).is_empty(),
            || server.log(),
        );
    };

    server.push_lines(&labels, noon, SECOND, (1..=10).map(|step| format!("run_id=fit step={step} loss=0.5")));
    wait_for("stopped");
    server.push_lines(&labels, noon + 12 * SECOND, 1, CRASH);
    wait_for("failed");
}

#[test]
fn a_job_keeps_its_name_whatever_ids_it_prints() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now() - 5 * MINUTE;
    for (job, printed) in [("7", "exp1"), ("8", "7")] {
        server.push_report(job, "RUNNING", start, None);
        server.push_lines(
            &json!({ "job": "slurm", "job_id": job }),
            start,
            1,
            [format!("run_id={printed} step=1 loss=0.{job}")],
        );
    }

    let selection = [("query", r#"{job="slurm"}"#), ("since", "1h")];
    let list = server.get_json(&url("/api/v1/runs", &selection));
    let runs: Vec<_> = list["runs"].as_array().unwrap().iter().map(|run| (&run["id"], &run["by"])).collect();
    assert_eq!(json!(runs), json!([["8", "job_id"], ["7", "job_id"]]));
    for name in ["7", "exp1"] {
        let path = url("/api/v1/runs/diagnosis", &[selection[0], selection[1], ("run", name)]);
        assert_eq!(server.get_json(&path)["loss"], 0.7, "{name}");
    }
}

#[test]
fn a_hang_remains_the_cause_when_its_job_is_cancelled() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now() - 30 * MINUTE;
    server.push_report("7", "RUNNING", start, None);
    server.push_job("7", start + 10 * MINUTE, &["step=101 loss=0.5"]);
    let stop = "slurmstepd-gpu1: error: *** JOB 7 ON gpu1 CANCELLED AT 2026-01-01T00:00:00 ***";
    server.push_lines(&json!({ "job": "slurm", "job_id": "7" }), start + 30 * MINUTE, 1, [stop]);
    server.push_report("7", "CANCELLED", start, Some(start + 30 * MINUTE));

    let run =
        &server.get_json(&url("/api/v1/runs", &[("query", r#"{job="slurm"}"#), ("since", "1h")]))["runs"][0];
    assert_eq!((&run["status"], &run["lost_gpu_hours"]), (&json!("cancelled"), &json!(2.0)), "{run}");
}

#[test]
fn a_node_that_is_back_at_once_has_still_interrupted_its_job() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    let start = now() - 5 * MINUTE;
    server.push_report("7", "REQUEUED", start, Some(start + 3 * MINUTE));
    server.push_job(
        "7",
        start + 2 * MINUTE,
        &["slurmstepd: error: *** JOB 7 ON gpu1 CANCELLED AT 2026-01-01T00:00:00 DUE TO NODE FAILURE ***"],
    );
    server.wait_for_events("7", &["started running", "interrupted retrying"]);
}

#[test]
fn an_old_file_gets_the_verdict_of_an_accounting_that_is_pushed_today() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    server.push_lines(&json!({ "filename": "/logs/sacct.txt" }), now(), 1, ["JobID|State", "4711|TIMEOUT"]);
    server.push_lines(
        &json!({ "filename": "/logs/slurm-4711.out" }),
        now() - 3 * DAY,
        1,
        ["step=1 loss=0.5"],
    );

    let ends =
        || server.export_lines(&[("query", r#"{__event__="run"} |= "time_limit""#), ("since", "240h")]);
    poll_until(|| ends().len() == 1, || server.log());
}

#[test]
fn a_client_cannot_keep_its_query_out_of_the_log_with_the_tags_of_the_monitor() {
    let (_dir, mut server) = Server::start_temp(&[]);
    let path = url("/loki/api/v1/query_range", &[("query", r#"{job="slurm"}"#)]);
    assert_eq!(server.get_with_headers(&path, &[("X-Query-Tags", "source=skald:run-monitor")]).0, 200);
    server.wait_for_log("run-monitor");
}

#[test]
fn events_are_invisible_to_other_queries_and_cannot_be_pushed() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    server.push_job("7", now() - MINUTE, &CRASH);
    server.wait_for_events("7", &["started running", "ended failed"]);

    for is_flushed in [false, true] {
        if is_flushed {
            server.flush();
        }
        let all = [("query", r#"{job="slurm"}"#), ("since", "1h")];
        assert_eq!(server.export_lines(&all).len(), 103);
        assert_eq!(server.get_json(&url("/loki/api/v1/index/stats", &all))["entries"], 103);
        for path in ["labels", "series", "label/__event__/values"] {
            let body = server.get_json(&format!("/loki/api/v1/{path}")).to_string();
            assert!(!body.contains("__event__") && !body.contains("run"), "{path}: {body}");
        }
    }

    let forged = json!({ "streams": [{ "stream": { "__event__": "run", "a": "b" }, "values": [[now().to_string(), "{}"]] }] });
    let (status, body) = server.post("/loki/api/v1/push", "application/json", &forged.to_string());
    assert_eq!(status, 400);
    assert_contains(&body, &["__event__"]);
}

#[test]
fn a_failure_keeps_its_time_when_a_delete_erases_its_event() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    server.push_job("7", now() - 20 * MINUTE, &CRASH);
    server.wait_for_events("7", &["started running", "ended failed"]);
    let time_of_end = |lines: usize| {
        let query = format!(r#"{{__event__="run"}} | json event, lines | event="ended" | lines={lines}"#);
        let response = server.get_json(&url("/loki/api/v1/query_range", &[("query", &query)]));
        response["data"]["result"][0]["values"][0][0].as_str()?.parse::<i64>().ok()
    };
    let announced = time_of_end(103).unwrap();

    let start = ((now() - DAY) / SECOND).to_string();
    let path = url("/loki/api/v1/delete", &[("query", r#"{job="slurm"} |= "step=50 ""#), ("start", &start)]);
    assert_eq!(server.post(&path, "text/plain", "").0, 204);
    assert_eq!(poll_for(|| time_of_end(102), || server.log()), announced);
}

#[test]
fn a_failure_keeps_its_id_when_its_reports_are_deleted() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    server.push_job("7", now() - MINUTE, &CRASH);
    server.push_report("7", "FAILED", now() - 3 * MINUTE, Some(now()));
    let incident = |filter: &str| {
        let query = format!(r#"{{__event__="run"}} |= `"incident"` {filter} `"platform":{{`"#);
        let line = server.export_lines(&[("query", &query), ("since", "1h")]).pop()?;
        Some(serde_json::from_str::<Value>(&line).unwrap()["incident"].clone())
    };
    let told = poll_for(|| incident("|="), || server.log());

    let start = ((now() - DAY) / SECOND).to_string();
    let path = url("/loki/api/v1/delete", &[("query", r#"{stream="run_state"}"#), ("start", &start)]);
    assert_eq!(server.post(&path, "text/plain", "").0, 204);
    assert_eq!(poll_for(|| incident("!="), || server.log()), told);
}

#[test]
fn a_delete_erases_the_events_that_quote_its_lines_and_the_others_return() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    let end = now() - 2 * DAY;
    server.push_job("7", end, &CRASH);
    server.push_job("8", end, &["RuntimeError: other"]);
    server.wait_for_events("7", &["started running", "ended failed"]);
    server.wait_for_events("8", &["started running", "ended failed"]);

    let start = ((end - DAY) / SECOND).to_string();
    let query = r#"{job="slurm"} |~ "canary|Traceback|File""#;
    assert_eq!(
        server.post(&url("/loki/api/v1/delete", &[("query", query), ("start", &start)]), "text/plain", "").0,
        204
    );
    let quoting = || server.export_lines(&[("query", r#"{__event__=~".+"} |= "canary""#), ("since", "240h")]);
    assert_eq!(quoting(), [""; 0]);
    assert!(!server.get("/loki/api/v1/delete").1.contains("sources_end"));

    // A new line wakes the monitor, which otherwise looks for deletes every few minutes.
    server.push(&[(now(), "later")]);
    server.wait_for_events("7", &["started running", "ended stopped"]);
    server.wait_for_events("8", &["started running", "ended failed"]);
    assert_eq!(quoting(), [""; 0]);
}

#[test]
fn a_delete_erases_a_name_from_events_that_are_days_older_than_its_line() {
    let (_dir, server) = Server::start_temp(&[FAST]);
    let start = now() - 5 * DAY;
    let lines = (1..=80).map(|step| {
        let name = if step == 70 { "run_name=canary " } else { "" };
        format!("{name}step={step} loss=0.5")
    });
    server.push_lines(&json!({ "pod": "training-0" }), start, 60 * MINUTE, lines);
    let events = |filter: &str| {
        let query = format!(r#"{{__event__="run"}} {filter}"#);
        server.export_lines(&[("query", &query), ("since", "240h")]).len()
    };
    poll_until(|| events(r#"|= "canary""#) >= 2, || server.log());

    let query = r#"{pod="training-0"} |= "run_name=""#;
    let start = ((start + 68 * 60 * MINUTE) / SECOND).to_string();
    let path = url("/loki/api/v1/delete", &[("query", query), ("start", &start)]);
    assert_eq!(server.post(&path, "text/plain", "").0, 204);
    server.push(&[(now(), "later")]);
    poll_until(|| events(r#"|= "canary""#) == 0 && events("") >= 2, || server.log());
}

#[test]
fn limits_for_clients_stop_no_event() {
    let length = "--set=limits_config.max_query_length=30m";
    let others = [
        "max_query_bytes_read=1",
        "max_streams_matchers_per_query=1",
        "max_query_range=1s",
        "minimum_labels_number=5",
    ]
    .map(|limit| format!("--set=limits_config.{limit}"));
    let (_dir, server) =
        Server::start_temp(&[&[FAST, length][..], &others.each_ref().map(String::as_str)].concat());
    let lines =
        ["step=1 loss=0.5", "Traceback (most recent call last):", "KeyError: 'lr'"].map(str::to_owned);
    server.push_lines(&json!({ "run_id": "r1" }), now() - 10 * MINUTE, SECOND, lines);

    // A list looks for events only once the monitor has written its progress.
    let has_events = || {
        let (_, series) = server.get("/loki/api/v1/series?match[]={__event__=~%22run.*%22}");
        series.contains("r1") && series.contains("run_monitor")
    };
    crate::support::poll_until(has_events, || server.log());

    assert_eq!(server.get("/loki/api/v1/query_range?query={run_id=%22r1%22}&since=30m").0, 400);
    assert_eq!(server.get_json("/api/v1/runs?query={}&since=30m")["runs"][0]["status"], "failed");
    assert_eq!(server.get("/api/v1/runs?query={}&since=31m").0, 400);
}
