//! Alerts as code: `skald rules check`, `test`, `eval` and `backfill`, and manifests in place of rule files.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::path::Path;

use serde_json::{Value, json};
use skald_model::time::{MINUTE, SECOND};

use crate::support::{Server, assert_contains, expect_failure, now, poll_until, run};

/// Two documents, of which the second is a list that also has a group for Prometheus.
const MANIFEST: &str = r#"
kind: PrometheusRule
metadata: {name: shop}
spec:
  groups:
  - name: alerts
    rules:
    - alert: Errors
      expr: sum by (app) (count_over_time({app="test"} |= "failed" [1m])) > 1
      for: 2m
      annotations: {summary: "{{ $labels.app }}: {{ $value }}", lines: "{{ samples 1 }}"}
---
kind: List
items:
- kind: PrometheusRule
  metadata: {name: series}
  spec:
    groups:
    - {name: metrics, rules: [{alert: Down, expr: up == 0}]}
    - name: records
      labels: {team: shop}
      rules: [{record: "shop:lines", expr: 'sum(count_over_time({app="test"}[1m]))'}]
"#;

const TEST: &str = r#"
rule_files: [rules.yaml]
tests:
- input_series: [{series: '{app="test"}', values: [{line: failed, count: 2, steps: 4}]}]
  alert_rule_test:
  - {eval_time: 2m, alertname: Errors}
  - eval_time: 3m
    alertname: Errors
    exp_alerts: [{exp_labels: {app: test}, exp_annotations: {summary: "test: 2", lines: failed}}]
  logql_expr_test:
  - {expr: 'sum(count_over_time({app="test"}[1h]))', eval_time: 5m, exp_samples: [{value: 8}]}
"#;

fn write(directory: &Path, name: &str, text: &str) -> String {
    let path = directory.join(name);
    std::fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Runs `skald rules`, checks its exit code, and returns its stdout.
#[track_caller]
fn rules(arguments: &[&str], code: i32) -> String {
    let output = run(&[&["rules"], arguments].concat());
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn unit_test(rule_file: &str, test: &str, code: i32) -> String {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), "rules.yaml", rule_file);
    rules(&["test", &write(dir.path(), "test.yaml", test)], code)
}

/// Pushes two lines in each of the four minutes after a full minute in the past, and returns that time.
fn push_failures(server: &Server) -> i64 {
    let start = now() / MINUTE * MINUTE - 30 * MINUTE;
    let entries: Vec<_> = (0..8).map(|index| (start + SECOND + index * MINUTE / 2, "failed")).collect();
    server.push(&entries);
    start
}

#[test]
fn check_warns_of_a_pattern_in_a_literal_filter() {
    let dir = tempfile::tempdir().unwrap();
    let file = write(dir.path(), "rules.yaml", &MANIFEST.replace("\"failed\"", "\"DAG.*failed\""));
    let report = rules(&["check", &file], 0);
    assert_contains(
        &report,
        &["alerts: Errors: warning:", "use `|~ \"DAG.*failed\"`", "1 passed, 1 with warnings"],
    );
    assert_contains(&rules(&["check", "--strict", "-o", "junit", &file], 1), &[r#"failures="1""#]);
}

#[test]
fn check_with_server_warns_of_a_selector_without_streams() {
    let (dir, server) = Server::start_temp(&[]);
    let address = format!("--addr=http://{}", server.address());
    let file = write(dir.path(), "rules.yaml", MANIFEST);
    let arguments = ["check", "--strict", "--with-server", &address, &file];
    assert_contains(&rules(&arguments, 1), &["no stream in the last 24 hours matches"]);
    push_failures(&server);
    rules(&arguments, 0);
}

#[test]
fn unit_test_applies_threshold_hold_duration_and_templates() {
    assert_eq!(unit_test(MANIFEST, TEST, 0), "1 passed, 0 with warnings, 0 with errors\n");
    for (right, wrong, expected) in [
        ("> 1", "> 2", "found no alert"),
        ("for: 2m", "for: 3m", r#"pending  {"app": "test"} since 1m"#),
        ("$value }}", "$value }}!", "test: 2!"),
    ] {
        assert_contains(&unit_test(&MANIFEST.replace(right, wrong), TEST, 1), &["Errors at 3m:", expected]);
    }
}

#[test]
fn unit_test_refuses_what_checks_nothing_or_would_not_end() {
    let tests = r#"
rule_files: [rules.yaml]
tests:
- {}
- alert_rule_test: [{eval_time: 1m, alertname: Erors}]
- alert_rule_test: [{eval_time: 10y, alertname: Errors}]
- alert_rule_test: [{eval_time: 1m, alertname: Errors}]
  input_series: [{series: '{a="b"}', values: [{line: x, count: 4000000000, steps: 4000000000}]}]
"#;
    let expected = [
        "test 1: error: the test has neither",
        "test 2: error: rule_files have no alerting rule named \"Erors\"",
        "test 3: error: eval_time 10y requires",
        "limit is 1000000\n",
    ];
    assert_contains(&unit_test(MANIFEST, tests, 1), &expected);

    let dir = tempfile::tempdir().unwrap();
    let file = write(dir.path(), "test.yaml", &format!("evaluation_interval: 0s{TEST}"));
    assert_contains(&expect_failure(&["rules", "test", &file]), &["must be greater than 0"]);
}

#[test]
fn bundled_rules_pass_their_tests() {
    for name in ["airflow", "mlflow", "runs"] {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../deploy/rules");
        rules(&["check", "--strict", &format!("{directory}/{name}.yaml")], 0);
        rules(&["test", &format!("{directory}/tests/{name}.yaml")], 0);
    }
}

#[test]
fn eval_replays_a_week() {
    let (dir, server) = Server::start_temp(&[]);
    let start = push_failures(&server);
    let address = format!("--addr=http://{}", server.address());
    let time = |minutes| skald_cli::format_time(start + minutes * MINUTE);

    for offset in [0, 1] {
        let manifest =
            MANIFEST.replace("name: alerts", &format!("name: alerts\n    query_offset: {offset}m"));
        let file = write(dir.path(), "rules.yaml", &manifest);
        let output = rules(&["eval", &address, "--since=7d", "-o", "jsonl", &file], 0);
        let expected = json!({
            "labels": {"alertname": "Errors", "app": "test"},
            "annotations": {"summary": "test: 2", "lines": "failed"},
            "active_at": time(1 + offset), "fired_at": time(3 + offset), "ended_at": time(5 + offset),
        });
        assert_eq!(serde_json::from_str::<Value>(&output).unwrap(), expected);
    }
}

#[test]
fn eval_asks_for_each_step_if_the_range_has_too_many_series() {
    let (dir, server) = Server::start_temp(&["--set=limits_config.max_query_series=1"]);
    let start = now() - 10 * MINUTE;
    server.push(&[(start, "id=1"), (start + 5 * MINUTE, "id=2")]);

    let rule = r#"{alert: A, expr: 'sum by (id) (count_over_time({app="test"} | logfmt [1m])) > 0'}"#;
    let file = write(dir.path(), "rules.yaml", &format!("groups: [{{name: g, rules: [{rule}]}}]"));
    let output = rules(&["eval", &format!("--addr=http://{}", server.address()), "--since=20m", &file], 0);
    assert_contains(&output, &["2 alerts would have fired; 0 never left the pending state"]);
}

/// Accepts one remote write request, and returns its uncompressed body.
fn receive_samples(listener: &TcpListener) -> Vec<u8> {
    let mut stream = BufReader::new(listener.accept().unwrap().0);
    let head: Vec<_> =
        (&mut stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
    let mut body = vec![0; length.parse().unwrap()];
    stream.read_exact(&mut body).unwrap();
    stream.get_mut().write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
    snap::raw::Decoder::new().decompress_vec(&body).unwrap()
}

#[test]
fn backfill_sends_a_sample_for_each_interval() {
    let (dir, server) = Server::start_temp(&[]);
    push_failures(&server);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let to_url = format!("--to-url=http://{}/write", listener.local_addr().unwrap());
    let receiver = std::thread::spawn(move || receive_samples(&listener));

    let file = write(dir.path(), "rules.yaml", MANIFEST);
    let address = format!("--addr=http://{}", server.address());
    assert_eq!(rules(&["backfill", &address, &to_url, &file], 0), "4 samples written\n");

    let body = receiver.join().unwrap();
    let count = |part: &[u8]| body.windows(part.len()).filter(|window| *window == part).count();
    assert_eq!([count(b"shop:lines"), count(b"team"), count(&2f64.to_le_bytes())], [4; 3]);
}

#[test]
fn manifest_syncs_to_the_namespaces_of_its_objects() {
    let (dir, server) = Server::start_temp(&[]);
    let address = format!("--addr=http://{}", server.address());
    let file = write(dir.path(), "rules.yaml", MANIFEST);
    assert_contains(
        &rules(&["sync", &address, &file], 0),
        &["+ shop/alerts", "+ series/records", "2 groups changed"],
    );
    assert_eq!(rules(&["diff", "--exit-code", &address, &file], 0), "0 groups differ\n");

    let other = write(dir.path(), "other.yaml", &MANIFEST.replace("> 1", "> 2"));
    assert_contains(
        &expect_failure(&["rules", "sync", &address, &file, &other]),
        &["shop/alerts is defined twice"],
    );
}

#[test]
fn ruler_loads_a_manifest_from_its_directory() {
    let rules = tempfile::tempdir().unwrap();
    std::fs::create_dir(rules.path().join("fake")).unwrap();
    write(rules.path(), "fake/rules.yaml", MANIFEST);
    let (_dir, server) =
        Server::start_temp(&[&format!("--set=ruler_storage.local.directory={}", rules.path().display())]);

    let loaded = || {
        let response = server.get_json("/prometheus/api/v1/rules");
        response["data"]["groups"]
            .as_array()
            .unwrap()
            .iter()
            .map(|group| group["name"].clone())
            .collect::<Vec<_>>()
    };
    poll_until(|| loaded() == ["alerts", "records"], || format!("two groups: {:?}", loaded()));
}
