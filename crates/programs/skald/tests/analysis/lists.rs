//! Lists of runs: from their events, and among more streams than a query can hold.

use serde_json::{Value, json};
use skald_model::time::{DAY, MINUTE, SECOND};

use super::runs::{ALL, columns};
use super::url;
use crate::support::{Server, now, poll_until};

const NO_MONITOR: &str = "--set=ruler.run_monitor_interval=0s";
const LITTLE_MEMORY: &str = "--set=querier.max_query_memory=3MB";
const CRASH: [&str; 3] =
    ["Traceback (most recent call last):", "  File \"t.py\", line 3, in main", "RuntimeError: canary"];
const MLFLOW: &str =
    "View run wise-owl-1 at: http://mlflow:5000/#/experiments/1/runs/d1a24e6ccb9e4037b1dd0842f48b5e3c";
/// How the runs of [`ended_runs`] end, and the state that their platform reports.
const ENDINGS: [(&[&str], &str); 6] = [
    (&["Training completed"], "succeeded"),
    (&[MLFLOW, "Training completed"], "succeeded"),
    (&["ERROR failed to upload the metrics", "Training completed"], "succeeded"),
    (&["step=9000 loss=nan", "step=9001 loss=nan", "step=9002 loss=nan", "Training completed"], "succeeded"),
    (&CRASH, "succeeded"),
    (&CRASH, "failed"),
];

impl Server {
    fn push_all(&self, streams: &[Value]) {
        let body = json!({ "streams": streams }).to_string();
        let (status, text) = self.post("/loki/api/v1/push", "application/json", &body);
        assert_eq!(status, 204, "{text}");
    }

    fn list(&self, parameters: &[(&str, &str)], headers: &[(&str, &str)]) -> Value {
        let path = url("/api/v1/runs", &[parameters, &[("query", ALL), ("since", "240h")]].concat());
        let (status, body) = self.get_with_headers(&path, headers);
        assert_eq!(status, 200, "{body}");
        serde_json::from_str(&body).unwrap()
    }

    /// Returns how often a list of all runs reads a block.
    fn block_reads_for_list(&self) -> usize {
        let count = || self.metric("skald_querier_step_blocks_total") as usize;
        let before = count();
        self.list(&[], &[]);
        count() - before
    }
}

/// Returns a stream whose `lines` are a second apart.
fn stream(labels: &Value, start: i64, lines: &[impl AsRef<str>], metadata: &Value) -> Value {
    let entry = |(line, index): (&str, i64)| json!([(start + index * SECOND).to_string(), line, metadata]);
    json!({ "stream": labels, "values": Vec::from_iter(lines.iter().map(AsRef::as_ref).zip(0..).map(entry)) })
}

/// Returns the streams of a short and a long run for each of the [`ENDINGS`] and each way to arrive, and the number of those runs.
fn ended_runs(start: i64) -> (Vec<Value>, usize) {
    let mut streams = Vec::new();
    let mut id = 100;
    for ((ending, state), steps) in ENDINGS.into_iter().flat_map(|ending| [(ending, 20), (ending, 700)]) {
        for way in ["report", "pod", "trial", "metadata", "file", "batch"] {
            id += 1;
            let start = start + id * MINUTE;
            let mut lines = vec![format!("batch_size={id} lr=0.001")];
            lines.extend((1..=steps).map(|step| match way {
                "trial" => format!("run_id=r{id} step={step} loss=0.{step}"),
                "pod" => format!("[rank{}]: step={step} loss=0.{step}", step % 2),
                "batch" => format!("copied the table t{step}"),
                _ => format!("step={step} loss=0.{step}"),
            }));
            lines.extend(ending.iter().map(ToString::to_string));

            let pod = format!("fit-{id}");
            let labels = match way {
                "report" | "batch" => json!({ "job": "slurm", "job_id": id.to_string(), "stream": "stdout" }),
                "pod" | "trial" => json!({ "app": "fit", "namespace": "ml", "pod": pod }),
                "metadata" => json!({ "service_name": "otel" }),
                _ => json!({ "job": "slurm", "filename": format!("/logs/slurm-{id}.out") }),
            };
            let metadata = if way == "metadata" { json!({ "k8s_pod_name": pod }) } else { json!({}) };
            streams.push(stream(&labels, start, &lines, &metadata));
            if matches!(way, "report" | "batch") {
                let end = start + lines.len() as i64 * SECOND;
                let report = json!({
                    "id": id.to_string(), "platform": "Slurm", "state": state, "owner": "ada", "nodes": "gpu1", "gpus": 3,
                    "start_second": start / SECOND, "end_second": end / SECOND,
                });
                let labels = json!({ "job": "slurm", "job_id": id.to_string(), "stream": "run_state" });
                streams.push(stream(&labels, end, &[report.to_string()], &json!({})));
            }
        }
    }
    (streams, id as usize - 100)
}

#[test]
fn a_list_from_events_equals_the_diagnosed_one() {
    let start = now() - 2 * DAY;
    let (streams, count) = ended_runs(start);
    let (diagnosing_dir, diagnosing) = Server::start_temp(&[NO_MONITOR]);
    diagnosing.push_all(&streams);

    let (dir, server) = Server::start_temp(&["--set=ruler.run_monitor_interval=100ms"]);
    server.push_all(&streams);
    let ends = [("query", r#"{__event__="run"} |= `"event":"ended"`"#), ("since", "240h")];
    poll_until(|| server.export_lines(&ends).len() == count, || server.log());
    let [server, diagnosing] = [(server, &dir), (diagnosing, &diagnosing_dir)].map(|(server, dir)| {
        server.flush();
        server.kill();
        Server::start(dir.path(), &[NO_MONITOR, "--set=lbac.enabled=true", "--set=auth.metrics_open=true"])
    });

    let compare = |case: &str, parameters: &[(&str, &str)], headers: &[(&str, &str)]| {
        let [mut own, mut expected] = [&server, &diagnosing].map(|server| server.list(parameters, headers));
        let [runs, expected_runs] = [&mut own, &mut expected].map(|list| list["runs"].take());
        assert_eq!(own, expected, "{case}");
        assert_ne!(expected_runs, json!([]), "{case}");
        for (index, expected) in expected_runs.as_array().unwrap().iter().enumerate() {
            assert_eq!(runs[index], *expected, "{case}");
        }
    };
    let [few, many] = [&server, &diagnosing].map(Server::block_reads_for_list);
    assert!(few < count && many > 2 * count, "{few} and {many}");

    compare("all", &[], &[]);
    compare("limit", &[("limit", "7")], &[]);
    compare("some streams", &[("query", r#"{stream="stdout"}"#)], &[]);
    compare("some lines", &[("query", r#"{job="slurm"} |= "canary""#)], &[]);
    compare("a part of the time", &[("end", &(start + 130 * MINUTE).to_string())], &[]);
    compare("by", &[("by", "run_id")], &[]);
    compare("policy", &[], &[("X-Prom-Label-Policy", "fake:%7Bstream%21%3D%22run_state%22%7D")]);

    // No monitor sees these changes.
    let late = [
        stream(
            &json!({ "job": "slurm", "job_id": "101", "stream": "stderr" }),
            start + 101 * MINUTE,
            &CRASH,
            &json!({}),
        ),
        stream(
            &json!({ "app": "fit", "namespace": "ml", "pod": "fit-102" }),
            start + DAY / 2,
            &CRASH,
            &json!({}),
        ),
    ];
    let deletion = [("query", r#"{pod="fit-162"} |= "canary""#), ("start", &(start / SECOND).to_string())];
    for server in [&server, &diagnosing] {
        server.push_all(&late);
        assert_eq!(server.post(&url("/loki/api/v1/delete", &deletion), "text/plain", "").0, 204);
    }
    compare("changed lines", &[], &[]);
    compare("lines after the range", &[("end", &(start + 130 * MINUTE).to_string())], &[]);
}

#[test]
fn a_kernel_log_that_arrives_after_the_event_explains_a_listed_run() {
    let (dir, server) = Server::start_temp(&["--set=ruler.run_monitor_interval=100ms"]);
    let time = now() - 2 * DAY;
    let labels = json!({ "job": "slurm", "filename": "/l/slurm-1.out" });
    server.push_lines(&labels, time, 1, ["srun: error: n1: task 0: Aborted"]);
    let ends = [("query", r#"{__event__="run"} |= `"event":"ended"`"#), ("since", "240h")];
    poll_until(|| server.export_lines(&ends).len() == 1, || server.log());
    server.kill();

    let server = Server::start(dir.path(), &[NO_MONITOR]);
    assert_eq!(columns(&server.runs(&[]), &["category"]), ["unknown"]);
    server.push_lines(
        &json!({ "job": "kernel", "host": "n1" }),
        time,
        1,
        ["NVRM: Xid (PCI:0000:17:00): 48, pid=9"],
    );
    assert_eq!(columns(&server.runs(&[]), &["category"]), ["hardware"]);
}

/// Checks that a training pod and the `jobs` are listed among the `others`, whose `query` exceeds the memory.
fn check_crowd(others: &[Value], start: i64, jobs: usize, query: &str) {
    let (_dir, server) = Server::start_temp(&[NO_MONITOR, LITTLE_MEMORY]);
    for streams in others.chunks(2000) {
        server.push_all(streams);
    }
    let lines = [&["step=1 loss=0.5", "step=2 loss=0.4"][..], &CRASH].concat();
    server.push_all(&[
        stream(&json!({ "app": "fit", "pod": "fit-0" }), start, &lines, &json!({})),
        stream(
            &json!({ "service_name": "otel" }),
            start - SECOND,
            &lines,
            &json!({ "k8s_pod_name": "fit-1" }),
        ),
    ]);

    for _ in ["in memory", "in a block"] {
        let (status, body) = server.get(query);
        assert!(status == 400 && body.contains("querier.max_query_memory"), "{status} {body:.300}");

        let list = server.list(&[("limit", "2")], &[]);
        assert_eq!(
            columns(list["runs"].as_array().unwrap(), &["id", "status"]),
            ["fit-0 failed", "fit-1 failed"]
        );
        assert_eq!(list["total_runs"], jobs + 2);
        assert_eq!(server.diagnosis("fit-1")["status"], "failed");
        server.flush();
    }
}

#[test]
fn lists_runs_among_more_streams_than_a_query_can_hold() {
    let start = now() - 10 * MINUTE;
    let container = |index: usize| {
        let pod = format!("web-7d9f8b6c5d-{index:05x}");
        let mut labels =
            json!({ "app": "web", "pod": pod, "filename": format!("/var/log/pods/{pod}/main/0.log") });
        if index.is_multiple_of(2) {
            labels["job_name"] = json!(format!("job-{}", index / 4));
        }
        stream(&labels, start, &["GET /healthz 200"], &json!({}))
    };
    let series = url("/loki/api/v1/series", &[("match[]", ALL), ("since", "1h")]);
    check_crowd(&Vec::from_iter((0..12_000).map(container)), start, 3000, &series);
}

#[test]
fn lists_runs_among_more_substreams_than_a_query_can_hold() {
    let start = now() - 10 * MINUTE;
    let container = |index: i64| {
        let metadata = json!({ "k8s_pod_name": format!("web-{index}") });
        stream(&json!({ "service_name": "otel" }), start + index, &["GET /healthz 200"], &metadata)
    };
    let groups = url("/api/v1/runs", &[("query", ALL), ("since", "1h"), ("by", "k8s_pod_name")]);
    check_crowd(&Vec::from_iter((0..20_000).map(container)), start, 0, &groups);
}
