//! DAG runs, from recordings of Airflow 2.11 and 3.4. Each file in `airflow` is the body of a push, without the lines of other DAGs.

use std::path::Path;

use serde_json::{Value, json};
use skald_model::time::{MINUTE, SECOND};

use super::runs::{ALL, columns};
use super::url;
use crate::support::{Server, assert_contains, now, poll_until};

/// For each recording, the DAG, the status and the beginning of the cause of each of its runs.
const RECORDINGS: [(&str, &[&str]); 5] = [
    (
        "3-local",
        &[
            "all_tries failed load: ConnectionError: the warehouse refused",
            "bad_syntax.py succeeded ",
            "cleared_failure succeeded ",
            "killed failed train: killed by SIGKILL",
            "marked_task failed train: stopped: its state was changed from outside",
            "odd_run_id failed train: RuntimeError: the loss is not finite",
            "parallel failed right: TypeError: right has a column of the wrong type (also failed: left)",
            "run_timeout failed train: reached its time limit",
            "sensor_waits succeeded ",
        ],
    ),
    (
        "2-local",
        &[
            "killed failed train: zombie",
            "mapped failed evaluate[1]: the task has failed, and its lines have not reached Skald",
            "retry_succeeds succeeded ",
            "run_timeout failed train: reached its time limit",
            "skipped succeeded ",
        ],
    ),
    (
        "3-kubernetes",
        &[
            "no_image failed train: cannot start: ImagePullBackOff",
            "no_retries failed train: ValueError",
            "oom failed train: killed because it ran out of memory",
        ],
    ),
    ("2-kubernetes", &["no_retries failed train: ValueError"]),
    ("3-provider", &["mapped failed evaluate[1]: ZeroDivisionError", "retry_succeeds succeeded "]),
];

/// A recording, as if it had begun half an hour ago.
struct Recording {
    streams: Vec<Value>,
}

impl Recording {
    fn load(name: &str) -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/analysis/airflow/{name}.json"));
        let body: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        let mut recording = Self { streams: body["streams"].as_array().unwrap().clone() };

        let shift = now() - 30 * MINUTE - recording.entries().map(|entry| time(entry)).min().unwrap();
        for entry in recording.entries() {
            entry[0] = (time(entry) + shift).to_string().into();
        }
        recording
    }

    fn entries(&mut self) -> impl Iterator<Item = &mut Value> {
        self.streams.iter_mut().flat_map(|stream| stream["values"].as_array_mut().unwrap())
    }

    /// Pushes and removes the entries up to the first that has all `words`.
    fn push_until(&mut self, server: &Server, words: &[&str]) {
        let has_words =
            |entry: &&mut Value| words.iter().all(|word| entry[1].as_str().unwrap().contains(word));
        let end = self.entries().filter(has_words).map(|entry| time(entry)).min().unwrap();

        let mut earlier = Self { streams: self.streams.clone() };
        for (recording, keeps_earlier) in [(&mut earlier, true), (self, false)] {
            for stream in &mut recording.streams {
                stream["values"]
                    .as_array_mut()
                    .unwrap()
                    .retain(|entry| (time(entry) <= end) == keeps_earlier);
            }
        }
        earlier.push(server);
    }

    fn push(&self, server: &Server) {
        let body = json!({ "streams": self.streams }).to_string();
        assert_eq!(server.post("/loki/api/v1/push", "application/json", &body), (204, String::new()));
    }
}

fn time(entry: &Value) -> i64 {
    entry[0].as_str().unwrap().parse().unwrap()
}

fn summarize(run: &Value) -> String {
    let dag = run["id"].as_str().unwrap().split('/').next().unwrap();
    format!("{dag} {}", columns(std::slice::from_ref(run), &["status", "cause"])[0])
}

fn find(server: &Server, dag: &str) -> Value {
    let runs = server.runs(&[]);
    let run = runs.iter().find(|run| run["id"].as_str().unwrap().starts_with(dag));
    server.diagnosis(run.unwrap_or_else(|| panic!("{dag}: {runs:#?}"))["id"].as_str().unwrap())
}

fn events(server: &Server) -> Vec<Value> {
    let lines = server.export_lines(&[("query", r#"{__event__="run"}"#), ("since", "2h")]);
    lines.iter().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn the_list_the_diagnosis_and_the_events_agree_with_airflow() {
    for (name, expected) in RECORDINGS {
        let (_dir, server) = Server::start_temp(&["--set=ruler.run_monitor_interval=100ms"]);
        Recording::load(name).push(&server);
        let is_expected = |runs: &[Value]| {
            let mut rows = Vec::from_iter(runs.iter().map(summarize));
            rows.sort();
            rows.len() == expected.len()
                && rows.iter().zip(expected).all(|(row, start)| row.starts_with(start))
        };

        let ends = || Vec::from_iter(events(&server).into_iter().filter(|event| event["event"] != "started"));
        poll_until(
            || is_expected(&ends()),
            || format!("{name}: {:#?}", Vec::from_iter(ends().iter().map(summarize))),
        );
        for _ in ["unflushed", "flushed"] {
            let runs = server.runs(&[]);
            assert!(is_expected(&runs), "{name}: {:#?}", Vec::from_iter(runs.iter().map(summarize)));
            let reports =
                Vec::from_iter(runs.iter().map(|run| server.diagnosis(run["id"].as_str().unwrap())));
            assert!(is_expected(&reports), "{name}: {reports:#?}");
            server.flush();
        }
    }
}

#[test]
fn the_envelope_of_docker_changes_no_result() {
    let (_dir, server) = Server::start_temp(&[]);
    let mut recording = Recording::load("3-local");
    for entry in recording.entries() {
        entry[1] = json!({ "log": format!("{}\n", entry[1].as_str().unwrap()), "stream": "stdout" })
            .to_string()
            .into();
    }
    recording.push(&server);

    let mut rows = Vec::from_iter(server.runs(&[]).iter().map(summarize));
    rows.sort();
    assert_eq!(rows.len(), RECORDINGS[0].1.len(), "{rows:#?}");
    assert!(rows.iter().zip(RECORDINGS[0].1).all(|(row, start)| row.starts_with(start)), "{rows:#?}");
}

#[test]
fn a_dag_run_fails_only_after_the_last_try() {
    let (_dir, server) =
        Server::start_temp(&["--set=limits_config.airflow_url=https://airflow.example.com/"]);
    let mut recording = Recording::load("3-local");
    recording.push_until(&server, &["dag_id=all_tries", "Task failed with exception"]);
    assert_eq!(find(&server, "all_tries")["status"], "running");
    recording.push_until(&server, &["'all_tries'", "Discarding"]);
    assert_eq!(find(&server, "all_tries")["status"], "retrying");
    recording.push_until(&server, &["bad_syntax.py  "]);
    assert_contains(&summarize(&find(&server, "bad_syntax.py")), &["failed the DAG file does not import"]);
    recording.push(&server);

    let report = find(&server, "all_tries");
    let task = &report["tasks"][0];
    assert_eq!(
        columns(task["tries"].as_array().unwrap(), &["number", "status"]),
        ["1 failed", "2 failed", "3 failed"]
    );
    assert_eq!(
        server.count_lines(&json!(format!("{} |= `Task failed`", task["query"].as_str().unwrap()))),
        3
    );
    assert_eq!(report["lines"], server.count_lines(&report["query"]));
    assert_eq!(
        (&report["task"], &report["ranks"], &report["workers"]),
        (&json!("load"), &json!(0), &json!([]))
    );
    assert_contains(report["findings"][0]["text"].as_str().unwrap(), &["Traceback", "/opt/airflow/dags/"]);
    assert_contains(
        report["links"]["Airflow"].as_str().unwrap(),
        &["https://airflow.example.com/dags/all_tries/runs/manual__", "%2B00"],
    );

    let causes = columns(find(&server, "parallel")["tasks"].as_array().unwrap(), &["cause"]).concat();
    assert_contains(&causes, &["FileNotFoundError", "TypeError"]);
}

#[test]
fn two_installations_with_the_same_run_ids_have_their_own_runs() {
    let (_dir, server) = Server::start_temp(&[]);
    let mut recording = Recording::load("3-provider");
    recording.push(&server);
    for stream in &mut recording.streams {
        stream["stream"]["namespace"] = "staging".into();
    }
    recording.push_until(&server, &["'retry_succeeds'", "Discarding"]);

    let mut rows = columns(&server.runs(&[]), &["status", "id"]);
    rows.retain(|row| row.contains("retry_succeeds"));
    rows.sort();
    assert!(
        rows.len() == 2
            && rows[0].starts_with("retrying staging/")
            && rows[1].starts_with("succeeded airflow/"),
        "{rows:?}"
    );
}

#[test]
fn an_alias_or_a_line_finds_only_a_run_that_the_reader_may_see() {
    const ID: &str = "6ecf39f3301a4b6e9daf860b30e87ba6";
    let flags = ["--set=lbac.enabled=true", "--set=limits_config.mlflow_url=https://mlflow.example.com"];
    let (_dir, server) = Server::start_temp(&flags);
    let announcement =
        format!("🏃 View run gentle-fox-42 at: http://127.0.0.1:14979/#/experiments/1/runs/{ID}");
    let lines = [
        "epoch=1 loss=1.0000",
        "Traceback (most recent call last):",
        "ValueError: X has 11 features",
        &announcement,
    ];
    server.push_lines(&json!({ "namespace": "a", "pod": "churn" }), now() - MINUTE, SECOND, lines);
    server.push_lines(&json!({ "namespace": "b", "pod": "db-0" }), now() - MINUTE, SECOND, ["ready"]);

    for alias in [ID, "gentle-fox-42"] {
        let report = server.diagnosis(alias);
        assert_eq!((&report["id"], &report["status"]), (&json!("churn"), &json!("failed")));
        assert_eq!(
            report["links"]["MLflow"],
            format!("https://mlflow.example.com/#/experiments/1/runs/{ID}")
        );

        let path = url("/api/v1/runs/diagnosis", &[("query", ALL), ("run", alias)]);
        let (status, body) =
            server.get_with_headers(&path, &[("X-Prom-Label-Policy", "fake:%7Bnamespace%3D%22b%22%7D")]);
        assert!(status == 400 && !body.contains("churn"), "{body}");
    }

    let by_line = |query| server.get(&url("/api/v1/runs/diagnosis", &[("query", query)]));
    assert_contains(&by_line(r#"{pod="churn"} |= "ValueError""#).1, &[r#""id":"churn""#]);
    assert_eq!(by_line(r#"{pod="db-0"}"#).0, 400);
}
