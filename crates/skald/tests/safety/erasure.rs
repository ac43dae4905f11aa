//! Deleted text leaves every API at once, and every file in time.

use crate::*;

const SECRET: &str = "Swordfish";

fn files_with_secret(dir: &Path) -> Vec<PathBuf> {
    let has_secret =
        |file: &PathBuf| String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).contains(SECRET);
    walk(dir).into_iter().filter(has_secret).collect()
}

#[test]
fn deleted_text_leaves_patterns_alerts_exports_and_files() {
    let dir = tempfile::tempdir().unwrap();
    let (data, patterns) = (dir.path().join("data"), format!("/loki/api/v1/patterns?query={}", encoded(ALL)));
    let server = Server::start(&data, &[]);
    server.push_lines(SECRET, 0, &vec![format!("login with {SECRET} failed"); 100]);
    server.push_lines("other", 0, &["an unrelated line stays"; 100]).flush();
    let quote = r#"{{ range query "count_over_time({app=~\".+\"}[1h])" }}{{ .Labels.app }}{{ end }}"#;
    let expr = r#"sum(count_over_time({app=~"Sw.*"}[1h]))"#;
    server.set_rules(
        &json!([{"alert": "A", "expr": expr, "keep_firing_for": "1h", "annotations": {"quote": quote}}]),
    );
    server.await_text("/prometheus/api/v1/alerts", SECRET);
    server.await_text(&patterns, "unrelated");
    server.await_text(&patterns, SECRET);
    server.terminate();

    let server = Server::start(&data, &[]);
    server.await_text("/prometheus/api/v1/alerts", SECRET);
    server.request_delete(r#"{app=~"Sw.*"}"#);
    for path in [&patterns, "/prometheus/api/v1/alerts", "/prometheus/api/v1/rules"] {
        assert!(!server.get(path).1.contains(SECRET), "{path}");
    }
    assert!(server.get(&patterns).1.contains("unrelated"));
    assert!(
        succeed(&data, &["table", "export", "--into", text(&dir.path().join("export"))])
            .contains(" 100 rows")
    );
    server.terminate();

    let server = start_compacting(&data, &[FAST_DELETES]);
    server.await_text("/loki/api/v1/delete", "processed");
    server.terminate();
    assert!(!files_with_secret(&data.join("tables/fake/_delta_log")).is_empty());
    backdate(&data);
    let server = start_compacting(&data, &[]);
    await_condition("erasure", || files_with_secret(dir.path()).is_empty());
    assert_eq!(server.all_lines().unwrap().len(), 100);
}

#[test]
fn flushed_entries_leave_the_write_ahead_log_of_an_idle_server() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(
        dir.path(),
        &["--set=ingester.flush_interval=3s", "--set=pattern_ingester.enabled=false"],
    );
    server.push_lines("a", 0, &[SECRET]);
    assert!(!files_with_secret(&dir.path().join("wal")).is_empty());
    server.flush();
    await_condition("erasure", || files_with_secret(&dir.path().join("wal")).is_empty());
}

#[test]
fn a_delete_keeps_the_field_columns() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_compacting(dir.path(), &[FAST_DELETES]);
    let columns = format!("/api/v1/field-columns?since=160h&query={}", encoded(ALL));
    server.push_lines("a", 2, &(0..300).map(|n| format!("status=500 n={n}")).collect::<Vec<_>>()).flush();
    server.await_text(&columns, "status");
    server.request_delete(r#"{app="a"} |= "n=299""#);
    server.await_text("/loki/api/v1/delete", "processed");
    assert_eq!(serde_json::from_str::<Value>(&server.get(&columns).1).unwrap()["fields"]["status"], 1.0);
}

#[test]
fn the_status_of_a_request_names_the_archive() {
    let dir = tempfile::tempdir().unwrap();
    let archive = format!(
        "--set=compactor.archive.filesystem.chunks_directory={}",
        dir.path().join("archive").display()
    );
    let server = start_compacting(
        dir.path(),
        &[&archive, "--set=compactor.retention_enabled=true", "--set=limits_config.retention_period=48h"],
    );
    server.push_lines("old", 4, &[SECRET]).flush();
    await_condition("archiving", || server.metric("skald_compactor_rows_archived_total") == 1.0);
    server.request_delete(r#"{app="other"}"#);
    assert!(!server.get("/loki/api/v1/delete").1.contains("archive"));
    server.request_delete(r#"{app="old"}"#);
    assert!(server.get("/loki/api/v1/delete").1.contains("archive"));
}
