//! Compaction merges small blocks and removes deleted and expired entries without changing query results.
//!
//! The tests run a server that compacts continuously, and observe it through its API and status page.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::{Server, list_files, now, poll_for, poll_until, url_encode};

const SECOND: i64 = 1_000_000_000;
const HOUR: i64 = 3600 * SECOND;

/// Minimizes all intervals and delays. A delete waits for two commit timeouts, but a commit on a busy machine
/// can take seconds.
const FAST_CONFIG: &str = "
compactor: {compaction_interval: 100ms, min_blocks: 2, delete_request_cancel_period: 0s, retention_enabled: true}
ingester: {flush_interval: 1s, max_flush_delay: 1s, flush_grace: 100ms, takeover_after: 1s}
table: {commit_timeout: 5s}
";

fn start(data: &Path, limits: &str) -> Server {
    start_with(data, FAST_CONFIG, limits)
}

fn start_with(data: &Path, config: &str, limits: &str) -> Server {
    let path = data.join("skald.yaml");
    std::fs::write(&path, format!("{config}{limits}")).unwrap();
    Server::start(data, &["--config.file", path.to_str().unwrap()])
}

/// Polls the compactor's status for the table until it satisfies `predicate`, and returns it.
fn wait_for_table(server: &Server, predicate: impl Fn(&Value) -> bool) -> Value {
    let table = || {
        let (status, body) = server.get_with_headers("/compactor/status", &[("Accept", "application/json")]);
        assert_eq!(status, 200, "{body}");
        let response: Value = serde_json::from_str(&body).unwrap();
        response["tables"].as_array()?.first().cloned()
    };
    poll_for(|| table().filter(&predicate), || format!("{:?} {}", table(), server.log()))
}

fn delete_status(server: &Server) -> String {
    let response = server.get_json("/loki/api/v1/delete");
    response[0]["status"].as_str().unwrap().to_owned()
}

fn delete(server: &Server, query: &str, start: i64) {
    let path = format!("/loki/api/v1/delete?query={}&start={start}", url_encode(query));
    let (status, body) = server.post(&path, "text/plain", "");
    assert_eq!(status, 204, "{body}");
}

/// Polls the first metric whose line starts with `name` until its value satisfies `predicate`, and returns
/// the value.
fn wait_for_metric(server: &Server, name: &str, predicate: impl Fn(f64) -> bool) -> f64 {
    let value = || {
        let (_, metrics) = server.get("/metrics");
        let line = metrics.lines().find(|line| line.starts_with(name))?;
        line.rsplit(' ').next()?.parse::<f64>().ok()
    };
    poll_for(
        || value().filter(|value| predicate(*value)),
        || format!("{name} in {}", server.get("/metrics").1),
    )
}

fn wait_until_delete_processed(server: &Server) {
    poll_until(|| delete_status(server) == "processed", || delete_status(server));
}

#[test]
fn delete_without_matches_does_not_rewrite_block() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path(), "");
    server.push(&[(now(), "open")]);
    server.flush();
    delete(&server, r#"{app="test"} |= "secret""#, (now() - HOUR) / SECOND);
    wait_until_delete_processed(&server);
    assert_eq!(server.lines(), ["open"]);
    wait_for_metric(&server, "skald_compactor_blocks_unchanged_total", |n| n == 1.0);
    let (_, metrics) = server.get("/metrics");
    assert!(!metrics.contains("skald_compactor_rewrites_total{reason=\"removal\"}"), "{metrics}");
    assert!(!metrics.contains("loki_compactor_deleted_lines{"), "{metrics}");
}

/// The compactor writes an index of the streams of each fully compacted day. The test zeroes all blocks, so a
/// series request can succeed only by reading that index.
#[test]
fn serves_series_for_closed_day_from_day_index() {
    let dir = tempfile::tempdir().unwrap();
    let config = FAST_CONFIG.replace("min_blocks: 2", "min_blocks: 2, close_after: 0s, min_block_bytes: 0");
    let limits = "limits_config: {reject_old_samples: false}";
    let server = start_with(dir.path(), &config, limits);
    let day = (now() / (24 * HOUR) - 3) * 24 * HOUR;
    // One merge splits the flushed block into four compacted ones, so the first day index is also the final one.
    server.push(&[1, 7, 13, 19].map(|hour| (day + hour * HOUR, "x")));
    server.flush();
    let tables = dir.path().join("tables");
    // A file that is still being written has a `#` in its name.
    let is_index = |path: &str| path.contains("_skald/days/fake/") && !path.contains('#');
    let has_index = || list_files(&tables).iter().any(|(path, _)| is_index(path));
    poll_until(has_index, || server.log());
    server.terminate();
    for (path, size) in list_files(&tables).iter().filter(|(path, _)| path.ends_with(".parquet")) {
        std::fs::write(path, vec![0; *size as usize]).unwrap();
    }
    // Restart with a compaction interval of one hour, so that the compactor stays idle.
    let idle_config = config.replace("100ms, min_blocks", "1h, min_blocks");
    let server = start_with(dir.path(), &idle_config, limits);
    let range = format!("start={}&end={}", day, day + 24 * HOUR);
    let (status, series) = server.get(&format!("/loki/api/v1/series?{range}"));
    assert_eq!(status, 200, "{series} {}", server.log());
    assert!(series.contains(r#""app":"test""#), "{series}");
    let partial_day = format!("start={}&end={}", day + 2 * HOUR, day + 24 * HOUR);
    assert_eq!(server.get(&format!("/loki/api/v1/series?{partial_day}")).0, 200);

    std::fs::remove_dir_all(tables.join("_skald/days")).unwrap();
    let uncached = format!("/loki/api/v1/series?{range}&match[]=%7Bapp%3D%22test%22%7D");
    assert_eq!(server.get(&uncached).0, 500, "without the index, the query must read the corrupted blocks");
}

/// The blocks that one merge wrote for several slices each begin with the first stream.
#[test]
fn merges_late_entries_into_coalesced_slices() {
    let dir = tempfile::tempdir().unwrap();
    let config = FAST_CONFIG.replace("min_blocks: 2", "min_blocks: 2, close_after: 0s, late_after: 0s");
    let limits = "limits_config: {reject_old_samples: false}";
    let day = (now() / (24 * HOUR) - 3) * 24 * HOUR;

    let without_coalescing = config.replace("close_after: 0s", "close_after: 0s, min_block_bytes: 0");
    let server = start_with(dir.path(), &without_coalescing, limits);
    let values = [1, 13].map(|hour| json!([(day + hour * HOUR).to_string(), "x"]));
    let streams = ["a", "b"].map(|app| json!({ "stream": { "app": app }, "values": values }));
    let body = json!({ "streams": streams }).to_string();
    assert_eq!(server.post("/loki/api/v1/push", "application/json", &body).0, 204);
    server.flush();
    wait_for_table(&server, |table| table["blocks"] == 2 && table["blocks_flushed"] == 0);
    server.terminate();

    let server = start_with(dir.path(), &config, limits);
    server.push(&[(day + 20 * HOUR, "late")]);
    server.flush();
    wait_for_table(&server, |table| table["blocks"] == 1 && table["rows"] == 5);
}

#[test]
fn merges_small_blocks_and_removes_deleted_rows() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path(), "");
    let t = now() - 60 * SECOND;
    let mut lines = Vec::new();
    for i in 0..6 {
        let line = format!("{} {i}", if i % 3 == 0 { "secret" } else { "open" });
        server.push(&[(t + i, &line)]);
        // A push that is retried after a flush is stored twice until the two blocks are merged.
        if i == 4 {
            server.push(&[(t, "secret 0")]);
        }
        server.flush();
        lines.push(line);
        assert_eq!(server.lines(), lines);
    }
    // `blocks_flushed` counts the blocks that are not compacted yet. A merge needs at least two.
    let table = wait_for_table(&server, |t| t["blocks_flushed"].as_u64() < Some(2));
    // There are six distinct entries, and the duplicate may survive as a seventh row: its two copies may be
    // in different compacted blocks, which are merged only after their two-hour compaction window has ended.
    assert!(table["blocks"].as_u64() <= Some(4) && table["rows"].as_u64() <= Some(7), "{table}");
    assert_eq!(server.lines(), lines);

    let start = (now() - HOUR) / SECOND;
    delete(&server, r#"{app="test"} |= "secret""#, start);
    let remaining = ["open 1", "open 2", "open 4", "open 5"];
    assert_eq!(server.lines(), remaining);
    wait_for_table(&server, |t| t["rows"] == 4);
    assert_eq!(server.lines(), remaining);
    wait_until_delete_processed(&server);
    let deleted_lines = wait_for_metric(&server, "loki_compactor_deleted_lines{user=\"fake\"}", |n| n >= 2.0);
    // One of the two deleted entries may have been stored twice.
    assert!(deleted_lines <= 3.0, "{deleted_lines}");
    // Each deleted line has 8 bytes.
    wait_for_metric(&server, "skald_compactor_removed_bytes_total", |n| n == 8.0 * deleted_lines);
    wait_for_metric(&server, "loki_boltdb_shipper_retention_marker_count_total{table=", |n| n >= 1.0);
    let action = "loki_boltdb_shipper_retention_marker_table_processed_total{action=\"modified\"}";
    wait_for_metric(&server, action, |n| n >= 1.0);
    wait_for_metric(&server, "loki_compactor_apply_retention_operation_total{status=\"success\"}", |n| {
        n >= 1.0
    });
    let loads = "loki_compactor_load_pending_requests_attempts_total{status=\"success\"}";
    wait_for_metric(&server, loads, |n| n >= 1.0);
    wait_for_metric(&server, "loki_compactor_pending_delete_requests_count", |n| n == 0.0);
    wait_for_metric(&server, "loki_compactor_oldest_pending_delete_request_age_seconds", |n| n == 0.0);

    // The deletion survives a crash and does not affect entries pushed later.
    server.kill();
    let server = self::start(dir.path(), "");
    assert_eq!(server.lines(), remaining);
    // A delete request also covers entries that arrive later in the same second, so wait for the next one.
    while now() / SECOND <= start + HOUR / SECOND {
        std::thread::sleep(Duration::from_millis(5));
    }
    server.push(&[(t + 6, "secret 6")]);
    server.flush();
    let later = ["open 1", "open 2", "open 4", "open 5", "secret 6"];
    assert_eq!(server.lines(), later);
    wait_for_table(&server, |t| t["rows"] == 5 && t["blocks_flushed"].as_u64() < Some(2));
    assert_eq!(server.lines(), later);
}

#[test]
fn removes_and_archives_expired_blocks_and_streams() {
    let dir = tempfile::tempdir().unwrap();
    let limits = r#"
limits_config:
  reject_old_samples: false
  retention_period: 3d
  retention_stream: [{selector: '{app="short"}', priority: 1, period: 30h}]
"#;
    let archive = dir.path().join("archive");
    let section =
        format!(", archive: {{filesystem: {{chunks_directory: {}}}}}}}\ningester:", archive.display());
    let config = FAST_CONFIG.replace("}\ningester:", &section);
    let server = start_with(dir.path(), &config, limits);
    let push = |app: &str, time: i64| {
        let body = format!(r#"{{"streams":[{{"stream":{{"app":"{app}"}},"values":[["{time}","x"]]}}]}}"#);
        assert_eq!(server.post("/loki/api/v1/push", "application/json", &body).0, 204);
    };
    let t = now();
    // Three blocks: one fully expired, one in which one of two streams has expired, and one with no expired
    // entries.
    push("long", t - 100 * HOUR);
    server.flush();
    push("long", t - 40 * HOUR);
    push("short", t - 40 * HOUR);
    server.flush();
    push("long", t);
    push("short", t);
    server.flush();
    let count = |server: &Server, app: &str| {
        let query = url_encode(&format!(r#"sum(count_over_time({{app=~"{app}"}}[200h]))"#));
        let response = server.get_json(&format!("/loki/api/v1/query?query={query}"));
        response["data"]["result"][0]["value"][1].as_str().unwrap_or("0").to_owned()
    };
    assert_eq!(count(&server, ".+"), "3");

    // A second server reads the expired entries from the archive. Wait for the archive's first commit before
    // starting it, because it would treat data files without a Delta log as corruption.
    poll_until(|| archive.join("fake/_delta_log/00000000000000000000.json").exists(), || server.log());
    let storage =
        format!("common: {{storage: {{filesystem: {{chunks_directory: {}}}}}}}\n", archive.display());
    // Each attempt starts a new reader, because a standalone server caches its snapshot.
    let archived = || {
        let reader_dir = tempfile::tempdir().unwrap();
        let reader = start_with(reader_dir.path(), &storage, "");
        [".+", "long"].map(|app| count(&reader, app))
    };
    // The archive receives two entries, one of which is from the stream `long`.
    poll_until(|| archived() == ["2", "1"], || format!("{:?} {}", archived(), server.log()));

    // The source table is committed before the archive, so retention has been applied to it.
    wait_for_table(&server, |t| t["rows"] == 3);
    assert_eq!(count(&server, ".+"), "3");
}

/// A field column stores the values of one JSON field beside the lines. A field that gets no column at flush
/// time must get one in compaction once the configuration prefers it.
#[test]
fn creates_columns_for_preferred_fields() {
    let dir = tempfile::tempdir().unwrap();
    // Delay compaction until the configuration has changed.
    let server = start_with(dir.path(), &FAST_CONFIG.replace("100ms, min", "10h, min"), "");
    // A flush gives columns to other fields only while they fit in a size budget.
    // Pseudo-random values compress badly, and `took` has the most distinct ones, so it does not fit.
    let random = |seed: u64| {
        let mixed = (seed + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (mixed ^ (mixed >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93) >> 40
    };
    let base_time = now() - 60 * SECOND;
    for half in 0..2 {
        let numbers = half * 2500..(half + 1) * 2500;
        let line = |i: u64| {
            let [took, size, rank] = [0, 1, 2].map(|field| random(3 * i + field));
            format!(r#"{{"took":{},"size":{},"rank":{}}}"#, took % 2000, size % 500, rank % 500)
        };
        let lines: Vec<(i64, String)> = numbers.map(|i| (base_time + i as i64, line(i))).collect();
        server.push(&lines.iter().map(|(time, line)| (*time, line.as_str())).collect::<Vec<_>>());
        server.flush();
    }
    let flushed = server.get("/api/v1/field-columns").1;
    assert!(flushed.contains("size") && !flushed.contains("took"), "{flushed}");
    server.terminate();

    let server = start_with(
        dir.path(),
        &FAST_CONFIG.replace("100ms, min", "100ms, preferred_field_columns: [took], min"),
        "",
    );
    let columns = || server.get("/api/v1/field-columns");
    poll_until(|| columns().1.contains(r#""took":1.0"#), || format!("{:?}", columns()));
}

/// The result of a metric query over one day.
struct DayCounts {
    series: usize,
    total: u64,
    /// The blocks that a day index has counted.
    indexed_blocks: u64,
}

fn count_day(server: &Server, day: i64, grouping: &str, selector: &str) -> DayCounts {
    let query = url_encode(&format!("sum by ({grouping}) (count_over_time({selector}[1d]))"));
    let response =
        server.get_json(&format!("/loki/api/v1/query?query={query}&time={}&explain=true", day + 24 * HOUR));
    let series = response["data"]["result"].as_array().unwrap();
    let steps = response["data"]["stats"]["explain"]["steps"].as_array().unwrap();
    let indexed = steps.iter().find(|step| step["step"] == "day_index");
    DayCounts {
        series: series.len(),
        total: series.iter().map(|series| series["value"][1].as_str().unwrap().parse::<u64>().unwrap()).sum(),
        indexed_blocks: indexed.map_or(0, |step| step["blocks"].as_u64().unwrap()),
    }
}

#[test]
fn day_index_counts_many_pods_despite_pending_deletes() {
    let dir = tempfile::tempdir().unwrap();
    let config = "compactor: {compaction_interval: 100ms, close_after: 0s, min_block_bytes: 0, retention_enabled: true}\n";
    let server = start_with(dir.path(), config, "limits_config: {reject_old_samples: false}");
    let day = (now() / (24 * HOUR) - 3) * 24 * HOUR;

    // Four blocks with 300 pods each, too many for a rollup. In one, `pod` is also structured metadata.
    let time = |hour: i64| (day + hour * HOUR).to_string();
    let mut streams =
        vec![json!({ "stream": { "app": "agent" }, "values": [[time(1), "secret", { "pod": "extra" }]] })];
    for pod in 0..300 {
        let labels = json!({ "app": format!("app-{}", pod % 3), "pod": pod.to_string() });
        streams.push(
            json!({ "stream": labels, "values": ([1, 7, 13, 19].map(|hour| json!([time(hour), "open"]))) }),
        );
    }
    assert_eq!(
        server.post("/loki/api/v1/push", "application/json", &json!({ "streams": streams }).to_string()).0,
        204
    );
    server.flush();

    let all = r#"{app=~".+"}"#;
    poll_until(|| count_day(&server, day, "app", all).indexed_blocks == 4, || server.log());
    let check = |grouping, selector, expected| {
        let DayCounts { series, total, indexed_blocks } = count_day(&server, day, grouping, selector);
        assert_eq!((series, total, indexed_blocks), expected, "{selector} by {grouping}");
    };
    check("pod", all, (301, 1201, 3));
    check("app", r#"{pod="7"}"#, (1, 4, 4));
    check("detected_level", r#"{pod="7"}"#, (1, 4, 0));

    delete(&server, r#"{app=~".+"} |= "secret""#, day / SECOND);
    check("detected_level", all, (1, 1200, 3));
    delete(&server, r#"{app="app-0"}"#, day / SECOND);
    check("detected_level", all, (1, 800, 3));
    delete(&server, r#"{pod="7"}"#, day / SECOND);
    check("pod", all, (199, 796, 3));
    check("detected_level", all, (1, 796, 0));
}

/// Pushes one line every six hours of the UTC day before yesterday to each of 600 streams. Returns the day's start.
///
/// The streams have 600 values of `pod`, 30 of `app` and 20 of `node`, which are too many combinations for a rollup.
fn push_old_day(server: &Server) -> i64 {
    let day = (now() / (24 * HOUR) - 2) * 24 * HOUR;
    let values: Vec<_> = (0..4).map(|n| json!([(day + n * 6 * HOUR + 1).to_string(), "x"])).collect();

    let mut streams = Vec::new();
    for pod in 0..600 {
        let labels =
            json!({"pod": pod.to_string(), "app": (pod / 20).to_string(), "node": (pod % 20).to_string()});
        streams.push(json!({"stream": labels, "values": values}));
    }
    let (status, body) =
        server.post("/loki/api/v1/push", "application/json", &json!({"streams": streams}).to_string());
    assert_eq!(status, 204, "{body}");

    server.flush();
    day
}

#[test]
fn day_index_counts_by_a_label_that_rollups_lack() {
    let dir = tempfile::tempdir().unwrap();
    let config = "compactor: {compaction_interval: 100ms, close_after: 1s, min_block_bytes: 0, id_filter_percent: 10}\n";
    let server = start_with(dir.path(), config, "query_range: {cache_results: false}");
    let day = push_old_day(&server);

    let query = url_encode(r#"sum by (app, node) (count_over_time({app=~".+"}[1d])) == 4"#);
    let path = format!("/loki/api/v1/query?explain=true&time={}&query={query}", day + 24 * HOUR);
    let opens_no_block = || {
        let response = server.get_json(&path);
        assert_eq!(response["data"]["result"].as_array().unwrap().len(), 600);
        !response.to_string().contains("stream_index")
    };
    poll_until(opens_no_block, || server.get(&path).1);
}

#[test]
fn daily_volumes_start_at_local_midnight() {
    let (_dir, server) = Server::start_temp(&[]);
    let day = push_old_day(&server);
    let midnight = day + 5 * HOUR + HOUR / 2;

    let start = midnight - 24 * HOUR;
    let end = midnight + 24 * HOUR;
    let query = url_encode(r#"{pod="0"}"#);
    let response = server
        .get_json(&format!("/loki/api/v1/index/volume_range?query={query}&start={start}&end={end}&step=1d"));

    let samples = response["data"]["result"][0]["values"].as_array().unwrap();
    let bytes: Vec<u64> = samples.iter().map(|sample| sample[1].as_str().unwrap().parse().unwrap()).collect();
    assert_eq!(bytes, [bytes[0], 3 * bytes[0]], "{response}");
    assert_eq!(samples[0][0].as_f64().unwrap().round() as i64, midnight / SECOND);
}
