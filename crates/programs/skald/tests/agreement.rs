//! Differential test: query results must not depend on whether entries are in memory, in one block, in
//! overlapping blocks, or in a mix of these.
//!
//! The same random pushes, including duplicates, are sent to servers with different flush schedules. All
//! servers must return the same results.

use std::collections::BTreeMap;

use fastrand::Rng;
use serde_json::{Value, json};

use crate::support::{Server, now, url_encode};

const SECOND: i64 = 1_000_000_000;
/// The time range of all entries. It fits within the out-of-order window, so that every server accepts them.
const SPAN: i64 = 45 * 60 * SECOND;
const PUSHES: usize = 24;
const ENTRIES_PER_PUSH: usize = 60;

#[derive(Clone)]
struct Entry {
    app: &'static str,
    pod: u64,
    time: i64,
    line: String,
    trace: Option<u64>,
}

fn random_entry(rng: &mut Rng, time: i64) -> Entry {
    let level = ["debug", "info", "warn", "error"][rng.usize(..4)];
    let (app, line) = match rng.u64(..3) {
        0 => (
            "api",
            json!({"level": level, "status": 200 + 100 * rng.u64(..4), "latency_ms": rng.u64(..900),
                "request": {"path": (["/a", "/b"][rng.usize(..2)]), "id": format!("{:016x}", rng.u64(..))}})
            .to_string(),
        ),
        1 => (
            "billing",
            format!(
                "level={level} duration={}ms size={}KB msg=\"charge {}\"",
                rng.u64(..1500),
                rng.u64(..90),
                ["accepted", "refused", "timed out"][rng.usize(..3)]
            ),
        ),
        _ => (
            "batch",
            format!(
                "{} Task {} {}",
                level.to_uppercase(),
                rng.u64(..50),
                ["finished", "OOMKilled", "retried"][rng.usize(..3)]
            ),
        ),
    };
    let trace = (rng.u64(..3) == 0).then(|| rng.u64(..5));
    Entry { app, pod: rng.u64(..3), time, line, trace }
}

/// Generates pushes in roughly ascending time order. Some entries are repeated later, as if a client had
/// retried.
fn random_pushes(seed: u64, start: i64) -> Vec<Vec<Entry>> {
    let mut rng = Rng::with_seed(seed);
    let mut pushes: Vec<Vec<Entry>> = Vec::new();
    let count = (PUSHES * ENTRIES_PER_PUSH) as i64;
    for push_index in 0..PUSHES {
        let mut push = Vec::new();
        for i in 0..ENTRIES_PER_PUSH {
            let is_retry = push_index > 0 && rng.u64(..8) == 0;
            if is_retry {
                let earlier = &pushes[rng.usize(..push_index)];
                push.push(earlier[rng.usize(..earlier.len())].clone());
                continue;
            }
            // New entries are up to a tenth of `SPAN` late. Their index goes into the last three digits of
            // the timestamp to make it distinct, because the order of ties is undefined.
            let nth = (push_index * ENTRIES_PER_PUSH + i) as i64;
            let lag = rng.i64(0..5) * SPAN / 40;
            let time = start + (nth * SPAN / count - lag).max(0);
            push.push(random_entry(&mut rng, time - time % 1000 + nth % 1000));
        }
        pushes.push(push);
    }
    pushes
}

fn push_body(push: &[Entry]) -> String {
    let streams = push.iter().map(|e| {
        let metadata = e.trace.map_or(json!({}), |t| json!({"trace": t.to_string()}));
        json!({"stream": {"app": e.app, "pod": e.pod.to_string()}, "values": [[e.time.to_string(), e.line, metadata]]})
    });
    json!({"streams": streams.collect::<Vec<_>>()}).to_string()
}

const LOG_QUERIES: &[&str] = &[
    r#"{app=~".+"}"#,
    r#"{app="api"} |= "error""#,
    r#"{app="batch"} |= "OOMKilled""#,
    r#"{app=~".+"} |~ "(?i)oomkilled|refused""#,
    r#"{app=~".+"} != "info" |~ "[0-9]{3}""#,
    r#"{app="api"} | json | status >= 400"#,
    r#"{app="api"} | json | latency_ms > 850 | line_format "{{.request_path}} {{.status}}""#,
    r#"{app="billing"} | logfmt | duration > 1s and level="error""#,
    r#"{app="billing"} | logfmt | size > 80KB | keep level, size"#,
    r#"{app=~".+"} | trace="3""#,
    r#"{app=~".+", pod="1"} | trace!="" | drop app"#,
    r#"{app="batch"} | pattern "<level> Task <task> <state>" | task > 40"#,
];

const METRIC_QUERIES: &[&str] = &[
    r#"sum by (app) (count_over_time({app=~".+"}[5m]))"#,
    r#"count_over_time({app=~".+"}[10m])"#,
    r#"sum(rate({app="batch"} |= "OOMKilled" [3m]))"#,
    r#"sum by (pod) (bytes_over_time({app=~".+"}[7m]))"#,
    r#"quantile_over_time(0.9, {app="api"} | json | unwrap latency_ms [10m]) by (pod)"#,
    r#"sum by (level) (count_over_time({app="billing"} | logfmt | duration > 500ms [15m]))"#,
    r#"max_over_time({app="api"} | json | unwrap latency_ms [10m]) by (status)"#,
    r#"stddev_over_time({app="api"} | json | unwrap latency_ms [20m]) by (app)"#,
    r#"first_over_time({app="billing"} | logfmt | unwrap duration(duration) [20m]) by (pod)"#,
    r#"topk(2, sum by (pod, app) (rate({app=~".+"}[30m])))"#,
    r#"sum by (trace) (count_over_time({app=~".+"} | trace!="" [15m]))"#,
    r#"sum(count_over_time({app="api"}[10m])) / sum(count_over_time({app=~".+"}[10m]))"#,
    r#"absent_over_time({app="batch"} |= "no such text" [10m])"#,
];

/// Runs all queries and returns their normalized results, keyed by query.
fn run_queries(server: &Server, start: i64) -> BTreeMap<String, Value> {
    let mut results = BTreeMap::new();
    let end = start + SPAN + 60 * SECOND;
    let mut run = |name: String, path: String| {
        let response = server.get_json(&path);
        let data = response["data"].get("result").unwrap_or(&response["data"]);
        results.insert(name, normalize(data));
    };
    for query in LOG_QUERIES {
        for (direction, limit) in [("backward", 5000), ("forward", 37), ("backward", 37)] {
            run(
                format!("{query} {direction} {limit}"),
                format!(
                    "/loki/api/v1/query_range?query={}&start={start}&end={end}&direction={direction}&limit={limit}",
                    url_encode(query)
                ),
            );
        }
    }
    for query in METRIC_QUERIES {
        run(
            format!("{query} over time"),
            format!("/loki/api/v1/query_range?query={}&start={start}&end={end}&step=120", url_encode(query)),
        );
        run(query.to_string(), format!("/loki/api/v1/query?query={}&time={end}", url_encode(query)));
    }
    for path in ["labels?", "label/pod/values?", "series?match[]=%7Bapp%3D%22api%22%7D&"] {
        run(path.to_owned(), format!("/loki/api/v1/{path}start={start}&end={end}"));
    }
    results
}

/// Sorts unordered arrays, and rounds floats to ten significant digits, because sums depend on the order of
/// addition.
fn normalize(value: &Value) -> Value {
    match value {
        Value::Array(items) => {
            let mut items: Vec<Value> = items.iter().map(normalize).collect();
            if items.iter().all(Value::is_object) {
                items.sort_by_cached_key(Value::to_string);
            }
            Value::Array(items)
        }
        Value::Object(fields) => fields.iter().map(|(k, v)| (k.clone(), normalize(v))).collect(),
        Value::String(text) => match text.parse::<f64>() {
            Ok(number) if text.contains('.') => json!(format!("{number:.9e}")),
            _ => value.clone(),
        },
        other => other.clone(),
    }
}

#[test]
fn results_are_independent_of_flush_schedule() {
    let start = now() - SPAN;
    for seed in [1, 2] {
        let pushes = random_pushes(seed, start);
        let limits = tempfile::tempdir().unwrap();
        let file = limits.path().join("limits.yaml");
        std::fs::write(&file, "limits_config:\n  discover_log_levels: false\n").unwrap();
        let config = ["--config.file", file.to_str().unwrap()];
        let mut expected: Option<BTreeMap<String, Value>> = None;
        // Returns whether to flush after the push with the given index.
        type FlushSchedule = fn(usize) -> bool;
        let servers: [(&str, FlushSchedule); 4] = [
            ("memory", |_| false),
            ("one block", |push_index| push_index == PUSHES - 1),
            ("many blocks", |push_index| push_index % 3 == 2),
            ("blocks and memory", |push_index| push_index % 5 == 4 && push_index < PUSHES - 4),
        ];
        for (name, should_flush) in servers {
            let data = tempfile::tempdir().unwrap();
            let server = Server::start(data.path(), &config);
            for (push_index, push) in pushes.iter().enumerate() {
                let response = server.post("/loki/api/v1/push", "application/json", &push_body(push));
                assert_eq!(response.0, 204, "{response:?}");
                if should_flush(push_index) {
                    let response = server.post("/flush/tenant", "text/plain", "");
                    assert_eq!(response.0, 204, "{response:?}");
                }
            }
            let actual = run_queries(&server, start);
            match &expected {
                None => {
                    let stream_count =
                        actual[&format!("{} backward 5000", LOG_QUERIES[0])].as_array().unwrap().len();
                    assert!(stream_count > 20, "baseline result is too small");
                    expected = Some(actual);
                }
                Some(expected) => {
                    for (query, result) in expected {
                        assert_eq!(&actual[query], result, "seed {seed}, {name}: {query}");
                    }
                }
            }
            server.kill();
        }
    }
}
