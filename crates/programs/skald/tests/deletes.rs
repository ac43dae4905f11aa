//! Delete requests and retention, tested through Loki's API against a server process.
//!
//! Deleted and expired entries disappear from queries immediately, whether they are in memory or in blocks,
//! and stay hidden across restarts. Entries pushed after a delete request are not affected by it.

use std::path::Path;

use serde_json::{Value, json};

use crate::support::{Server, list_files, now, poll_until, run, url_encode};

const SECOND: i64 = 1_000_000_000;
const HOUR: i64 = 3600 * SECOND;

/// Submits a delete request for the last hour.
fn delete(server: &Server, query: &str) {
    let start = (now() - HOUR) / SECOND;
    let path = format!("/loki/api/v1/delete?query={}&start={start}", url_encode(query));
    let (status, body) = server.post(&path, "application/x-www-form-urlencoded", "");
    assert_eq!((status, &*body), (204, ""));
}

fn list_delete_requests(server: &Server) -> Vec<Value> {
    serde_json::from_value(server.get_json("/loki/api/v1/delete")).unwrap()
}

fn push(server: &Server, app: &str, entries: &[(i64, &str)]) {
    let values: Vec<_> = entries.iter().map(|(t, line)| json!([t.to_string(), line])).collect();
    let body = json!({"streams": [{"stream": {"app": app}, "values": values}]}).to_string();
    assert_eq!(server.post("/loki/api/v1/push", "application/json", &body).0, 204);
}

/// Returns the number of entries in `{app="test"}` according to `count_over_time` and to the index stats API.
fn counts(server: &Server) -> (String, u64) {
    let query = url_encode(r#"sum(count_over_time({app="test"}[5h]))"#);
    let response = server.get_json(&format!("/loki/api/v1/query?query={query}"));
    let counted = response["data"]["result"][0]["value"][1].as_str().unwrap_or("0").to_owned();
    let selector = url_encode(r#"{app="test"}"#);
    let response = server.get_json(&format!("/loki/api/v1/index/stats?query={selector}&since=5h"));
    (counted, response["entries"].as_u64().unwrap())
}

/// Returns the values of `app` according to the label values API and to the series API.
fn apps(server: &Server) -> (Vec<String>, Vec<String>) {
    let (_, body) = server.get("/loki/api/v1/label/app/values?since=5h");
    let response: Value = serde_json::from_str(&body).unwrap();
    let as_string = |v: &Value| v.as_str().unwrap().to_owned();
    let labels = response["data"].as_array().map_or_default(|a| a.iter().map(as_string).collect());
    let (_, body) = server.get("/loki/api/v1/series?since=5h");
    let response: Value = serde_json::from_str(&body).unwrap();
    let mut series: Vec<_> =
        response["data"].as_array().unwrap().iter().map(|s| as_string(&s["app"])).collect();
    series.sort();
    (labels, series)
}

/// Waits for the next second to start, because delete requests have one-second resolution.
fn wait_for_next_second() {
    let start = now() / SECOND;
    poll_until(|| now() / SECOND != start, || "the next second".into());
}

/// Returns the path and size of each data file (block) of all tables.
fn blocks(data: &Path) -> Vec<(String, u64)> {
    let is_block = |(name, _): &(String, u64)| name.ends_with(".parquet") && !name.contains("_delta_log");
    list_files(&data.join("tables")).into_iter().filter(is_block).collect()
}

#[test]
fn hides_deleted_entries_but_not_later_pushes() {
    let (dir, server) = Server::start_temp(&[]);
    let t = now() - 60 * SECOND;
    server.push(&[(t, "one"), (t + 1, "secret two")]);
    push(&server, "gone", &[(t, "x"), (t + 1, "y")]);
    server.flush();
    server.push(&[(t + 2, "three"), (t + 3, "secret four")]);
    assert_eq!(server.lines(), ["one", "secret two", "three", "secret four"]);

    // Matching entries are in a block and in memory. Both disappear immediately.
    delete(&server, r#"{app="test"} |= "secret""#);
    delete(&server, r#"{app="gone"}"#);
    let remaining = ["one", "three"];
    // Asserts the visible lines, their number according to `count_over_time`, and that `test` is the only
    // app.
    let check = |server: &Server, lines: &[&str], counted: &str| {
        assert_eq!(server.lines(), lines);
        assert_eq!(counts(server).0, counted);
        assert_eq!(apps(server), (vec!["test".to_owned()], vec!["test".to_owned()]));
    };
    check(&server, &remaining, "2");
    let listed = list_delete_requests(&server);
    assert_eq!(listed.len(), 2);
    assert_eq!((&listed[0]["status"], &listed[1]["query"]), (&json!("received"), &json!(r#"{app="gone"}"#)));
    // Each of the two requests has incremented the cache generation number.
    assert_eq!(server.get("/loki/api/v1/cache/generation_numbers").1, "\"2\"\n");

    // They stay hidden after a crash and WAL replay.
    server.kill();
    let server = Server::start(dir.path(), &[]);
    check(&server, &remaining, "2");

    // An entry pushed later stays visible although its timestamp is in the deleted range, both before and
    // after a flush.
    wait_for_next_second();
    server.push(&[(t + 4, "secret five")]);
    let later = ["one", "three", "secret five"];
    check(&server, &later, "3");
    server.flush();
    check(&server, &later, "3");
    assert_eq!(blocks(dir.path()).len(), 3, "pushes before and after the request must be in separate blocks");
    server.kill();
    let server = Server::start(dir.path(), &[]);
    check(&server, &later, "3");

    // Canceling a request within the cancel period restores its entries.
    let id = listed[0]["request_id"].as_str().unwrap();
    assert_eq!(server.delete(&format!("/loki/api/v1/delete?request_id={id}")).0, 204);
    check(&server, &["one", "secret two", "three", "secret four", "secret five"], "5");
    let (status, body) = server.delete(&format!("/loki/api/v1/delete?request_id={id}"));
    assert_eq!((status, &*body), (404, "could not find delete request with given id\n"));
}

/// Users must be able to recover from an accidental delete by pushing the entries again.
#[test]
fn keeps_identical_entry_pushed_after_delete() {
    let (dir, server) = Server::start_temp(&[]);
    let t = now() - 60 * SECOND;
    server.push(&[(t, "one"), (t + 1, "two")]);
    delete(&server, "{}");
    wait_for_next_second();
    server.push(&[(t + 1, "two")]);
    assert_eq!(server.lines(), ["two"]);
    server.kill();
    let server = Server::start(dir.path(), &[]);
    assert_eq!(server.lines(), ["two"], "WAL replay must distinguish the two copies");
    server.flush();
    assert_eq!(server.lines(), ["two"]);
    assert_eq!(counts(&server).0, "1");
}

#[test]
fn flush_drops_irrevocably_deleted_entries() {
    let dir = tempfile::tempdir().unwrap();
    let arguments = ["--set", "compactor.delete_request_cancel_period=0s"];
    let server = Server::start(dir.path(), &arguments);
    let t = now() - 60 * SECOND;
    server.push(&[(t, "one"), (t + 1, "two")]);
    delete(&server, "{}");
    assert_eq!(server.lines(), [] as [&str; 0]);
    server.flush();
    assert_eq!(blocks(dir.path()), [], "fully deleted memtable must not produce a block");
    // The WAL records these entries as flushed, so replay does not resurrect them.
    server.kill();
    let server = Server::start(dir.path(), &arguments);
    assert_eq!(server.lines(), [] as [&str; 0]);

    wait_for_next_second();
    server.push(&[(t + 2, "three"), (t + 3, "four")]);
    delete(&server, r#"{app="test"} |= "three""#);
    server.flush();
    assert_eq!(server.lines(), ["four"]);
    assert_eq!(counts(&server), ("1".to_owned(), 1), "index must not count the deleted entry");
    let (status, body) = server.delete("/loki/api/v1/delete?request_id=nobody");
    assert_eq!(status, 404, "{body}");
}

#[test]
fn rejects_deletes_when_disabled() {
    let (_dir, server) = Server::start_temp(&["--set", "limits_config.deletion_mode=disabled"]);
    let forbidden = (403, "deletion is not available for this tenant\n".to_owned());
    assert_eq!(server.get("/loki/api/v1/delete"), forbidden);
    assert_eq!(server.get("/loki/api/v1/cache/generation_numbers"), forbidden);
    let path = "/loki/api/v1/delete?query=%7B%7D&start=0000000000";
    assert_eq!(server.post(path, "application/x-www-form-urlencoded", ""), forbidden);
}

#[test]
fn filter_only_mode_keeps_deleted_entries_stored() {
    let dir = tempfile::tempdir().unwrap();
    let common = ["--set", "compactor.delete_request_cancel_period=0s"];
    let filter_only = [&common[..], &["--set", "limits_config.deletion_mode=filter-only"]].concat();
    let server = Server::start(dir.path(), &filter_only);
    server.push(&[(now(), "one")]);
    delete(&server, "{}");
    server.flush();
    assert_eq!(server.lines(), [] as [&str; 0]);
    assert_eq!(blocks(dir.path()).len(), 1);
    server.kill();
    let disabled = [&common[..], &["--set", "limits_config.deletion_mode=disabled"]].concat();
    let server = Server::start(dir.path(), &disabled);
    assert_eq!(server.lines(), ["one"], "requests must have no effect when deletion is disabled");
}

#[test]
fn hides_expired_entries() {
    let dir = tempfile::tempdir().unwrap();
    let limits = "limits_config:\n  retention_period: 2h\n  retention_stream:\n  - {selector: '{app=\"kept\"}', period: 48h}\n";
    let file = dir.path().join("skald.yaml");
    std::fs::write(&file, format!("compactor: {{retention_enabled: true}}\n{limits}")).unwrap();
    let file = file.to_str().unwrap();
    let data = dir.path().join("data");
    let server = Server::start(&data, &["--config.file", file]);
    let old = now() - 3 * HOUR;
    let new = now() - HOUR / 2;
    server.push(&[(old, "old"), (new, "new")]);
    push(&server, "old", &[(old, "x")]);
    push(&server, "kept", &[(old, "y")]);
    let remaining_apps =
        || (vec!["kept".to_owned(), "test".to_owned()], vec!["kept".to_owned(), "test".to_owned()]);
    let lines = |server: &Server| {
        let selector = url_encode(r#"{app=~".+"}"#);
        let response =
            server.get_json(&format!("/loki/api/v1/query_range?query={selector}&since=5h&limit=5000"));
        let streams = response["data"]["result"].as_array().unwrap().iter();
        let lines = streams.flat_map(|s| s["values"].as_array().unwrap().iter());
        let mut lines: Vec<_> = lines.map(|v| v[1].as_str().unwrap().to_owned()).collect();
        lines.sort();
        lines
    };
    // The entries are in memory in the first iteration, and in blocks in the second.
    for _ in 0..2 {
        assert_eq!(lines(&server), ["new", "y"]);
        assert_eq!(counts(&server).0, "1");
        assert_eq!(apps(&server), remaining_apps());
        server.flush();
    }
    assert_eq!(server.terminate().0.code(), Some(0));

    let plan = |config: &str, data: &Path| {
        let output = run(&["retention", "plan", "--config.file", config, "--data", data.to_str().unwrap()]);
        String::from_utf8(output.stdout).unwrap()
    };
    let missing = dir.path().join("missing");
    plan(file, &missing);
    assert!(!missing.exists(), "a dry run must not write");
    let report = plan(file, &data);
    assert!(report.starts_with("tenant fake\n  retention_period 2h: 2 entries in 2 streams"), "{report}");

    // With retention disabled (the default), all entries are visible, and the plan shows what would be removed.
    let disabled_config = dir.path().join("off.yaml");
    std::fs::write(&disabled_config, limits).unwrap();
    let disabled_config = disabled_config.to_str().unwrap();
    assert_eq!(plan(disabled_config, &data).split_once("\n\n").unwrap().1, report);
    let mut server = Server::start(&data, &["--config.file", disabled_config]);
    assert!(server.wait_for_log("retention_period has no effect").contains("compactor.retention_enabled"));
    assert_eq!(lines(&server), ["new", "old", "x", "y"]);
}

#[test]
fn size_retention_hides_oldest_blocks() {
    let (dir, server) = Server::start_temp(&[]);
    let t = now() - 60 * SECOND;
    for (i, line) in ["one", "two", "three"].into_iter().enumerate() {
        server.push(&[(t + i as i64, line)]);
        server.flush();
    }
    server.push(&[(t + 3, "in memory")]);
    server.kill();
    let sizes: Vec<u64> = blocks(dir.path()).into_iter().map(|(_, size)| size).collect();
    // Set the limit to the total size of the two smallest blocks.
    let two_blocks = sizes.iter().sum::<u64>() - sizes.iter().max().unwrap();
    let limit = format!("limits_config.retention_bytes={two_blocks}");
    let arguments = ["--set", "compactor.retention_enabled=true", "--set", &limit];
    let server = Server::start(dir.path(), &arguments);
    assert_eq!(server.lines(), ["two", "three", "in memory"]);
    assert_eq!(counts(&server), ("3".to_owned(), 3));
}

#[test]
fn rejects_invalid_retention_config() {
    for (limits, expected) in [
        ("retention_period: -1h", "retention_period"),
        ("retention_stream: [{selector: '{app}', period: 48h}]", "invalid labels matchers"),
        ("retention_stream: [{selector: '{app=\"a\"}', period: 5h}]", "retention period must be >= 24h was"),
        ("deletion_mode: never", "deletion_mode"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("skald.yaml");
        std::fs::write(&file, format!("limits_config:\n  {limits}\n")).unwrap();
        let error = crate::support::expect_failure(&["config", "check", file.to_str().unwrap()]);
        assert!(error.contains(expected), "{limits}: {error}");
    }
}

/// Runs `skald delete`, and returns its standard output if it succeeds.
fn delete_command(server: &Server, arguments: &[&str]) -> Option<String> {
    let address = format!("--addr=http://{}", server.address());
    let output = run(&[&["delete"], arguments, &[&address]].concat());
    output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
}

#[test]
fn command_deletes_only_when_told_and_cancels_that() {
    let (_dir, server) = Server::start_temp(&[]);
    let time = now();
    server.push(&[(time - 2, "kept"), (time - 1, "card=1")]);
    let delete = |arguments: &[&str]| delete_command(&server, arguments);
    let query = r#"{app="test"} |= "card=""#;

    assert_eq!(delete(&["create", query, "--since=1h"]), None, "nobody has confirmed");
    assert_eq!(delete(&["create", query, "--yes"]), None, "the range is missing");
    assert_eq!(delete(&["create", "card", "--since=1h", "--yes"]), None, "a search needs a preview");
    assert_eq!(delete(&["create", "", "--since=1h", "--yes"]), None, "the query is missing");
    assert_eq!(server.lines(), ["kept", "card=1"]);

    let id = delete(&["create", query, "--since=1h", "--yes"]).unwrap();
    assert_eq!(server.lines(), ["kept"]);
    assert!(delete(&["list"]).unwrap().contains(id.trim()));
    delete(&["cancel", id.trim()]).unwrap();
    assert_eq!(server.lines(), ["kept", "card=1"]);
}

#[test]
fn preview_shows_exactly_what_the_request_deletes() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now() - 60 * SECOND;
    let lines = [
        "before the range",
        r#"{"status": 503, "from": "10.0.0.1"}"#,
        r#"{"status": 200, "from": "192.0.2.1", "level": "info"}"#,
        r#"{"status": "ok", "from": "nowhere", "app": "other"}"#,
        "no JSON",
    ];
    server.push(&(start - 1..).zip(lines).collect::<Vec<_>>());
    // The range is no whole number of milliseconds.
    let from = format!("--from={start}");
    let to = format!("--to={}", start + 2 * SECOND + 2);

    for (stages, expected) in [
        ("", 4),
        (r#"|= "status" # a comment"#, 3),
        ("| json | status > 500", 1),
        (r#"| json | drop __error__, __error_details__ | level != "info""#, 2),
        (r#"| json | from != ip("10.0.0.0/8")"#, 1),
        (r#"| json | app_extracted = "other""#, 1),
        (r#"| json | line_format "{{.level}}" != "info""#, 2),
        (r#"| json | __error__ != """#, 1),
    ] {
        let query = format!(r#"{{app="test"}} {stages}"#);
        let preview = delete_command(&server, &["preview", &query, &from, &to]).unwrap();
        assert!(preview.contains(&format!("would delete {expected} entr")), "{query}: {preview}");

        let id = delete_command(&server, &["create", &query, &from, &to, "--yes"]).unwrap();
        let unmentioned: Vec<_> = lines.into_iter().filter(|line| !preview.contains(line)).collect();
        assert_eq!(server.lines(), unmentioned, "{query}: {preview}");
        delete_command(&server, &["cancel", id.trim()]).unwrap();
    }
}
