//! Erasure: deleted text disappears from every API immediately, and from every file eventually.
//!
//! `push_aged(app, days_ago, lines)` pushes to the stream with that `app` label. The entries belong to the
//! default tenant, `fake`. `backdate` makes the table files look old enough for the vacuum and the Delta log
//! cleanup to delete them.

use super::*;

const SECRET: &str = "Swordfish";

fn files_with_secret(dir: &Path) -> Vec<String> {
    files_containing(dir, SECRET)
}

#[test]
fn erases_deleted_text_from_patterns_alerts_and_files() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let patterns = format!("/loki/api/v1/patterns?query={}", url_encode(ALL_STREAMS));
    let server = Server::start(&data, &[]);
    server.push_aged(SECRET, 0, &vec![format!("login with {SECRET} failed"); 100]);
    server.push_aged("other", 0, &["an unrelated line stays"; 100]).flush();
    // The annotation quotes the secret label value, and `keep_firing_for` keeps the alert after the delete.
    let template = r#"{{ range query "count_over_time({app=~\".+\"}[1h])" }}{{ .Labels.app }}{{ end }}"#;
    let expr = r#"sum(count_over_time({app=~"Sw.*"}[1h]))"#;
    server.set_rules(
        &json!([{"alert": "A", "expr": expr, "keep_firing_for": "1h", "annotations": {"quote": template}}]),
    );
    server.wait_for_body("/prometheus/api/v1/alerts", SECRET);
    server.wait_for_body(&patterns, "unrelated");
    server.wait_for_body(&patterns, SECRET);
    server.terminate();

    let server = Server::start(&data, &[]);
    server.wait_for_body("/prometheus/api/v1/alerts", SECRET);
    server.request_delete(r#"{app=~"Sw.*"}"#);
    for path in [&patterns, "/prometheus/api/v1/alerts", "/prometheus/api/v1/rules"] {
        assert!(!server.get(path).1.contains(SECRET), "{path}");
    }
    assert!(server.get(&patterns).1.contains("unrelated"));
    server.terminate();

    let server = start_compacting(&data, &[FAST_DELETES]);
    server.wait_for_body("/loki/api/v1/delete", "processed");
    server.terminate();
    // Old commits contain the label value until the Delta log retention has elapsed.
    assert!(!files_with_secret(&data.join("tables/fake/_delta_log")).is_empty());
    backdate(&data);
    let server = start_compacting(&data, &[]);
    wait_until("erasure", || files_with_secret(dir.path()).is_empty());
    assert_eq!(server.all_lines().unwrap().len(), 100);
}

#[test]
fn idle_server_erases_flushed_entries_from_wal() {
    let (dir, server) =
        Server::start_temp(&["--set=ingester.flush_interval=3s", "--set=pattern_ingester.enabled=false"]);
    server.push_aged("a", 0, &[SECRET]);
    assert!(!files_with_secret(&dir.path().join("wal")).is_empty());
    server.flush();
    wait_until("erasure", || files_with_secret(&dir.path().join("wal")).is_empty());
}

#[test]
fn delete_preserves_field_columns() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_compacting(dir.path(), &[FAST_DELETES]);
    let columns = format!("/api/v1/field-columns?since=160h&query={}", url_encode(ALL_STREAMS));
    server.push_aged("a", 2, &(0..300).map(|n| format!("status=500 n={n}")).collect::<Vec<_>>()).flush();
    server.wait_for_body(&columns, "status");
    server.request_delete(r#"{app="a"} |= "n=299""#);
    server.wait_for_body("/loki/api/v1/delete", "processed");
    // The compactor has rewritten the Parquet file to apply the delete. The endpoint reports the fraction of
    // entries whose file stores the parsed field `status` in a column of its own, which must be all of them.
    assert_eq!(serde_json::from_str::<Value>(&server.get(&columns).1).unwrap()["fields"]["status"], 1.0);
}

#[test]
fn delete_status_mentions_affected_archive() {
    let dir = tempfile::tempdir().unwrap();
    let archive = dir.path().join("archive");
    let archive = format!("--set=compactor.archive.filesystem.chunks_directory={}", archive.display());
    let server = start_compacting(
        dir.path(),
        &[&archive, "--set=compactor.retention_enabled=true", "--set=limits_config.retention_period=48h"],
    );
    server.push_aged("old", 4, &[SECRET]).flush();
    wait_until("archiving", || server.metric("skald_compactor_rows_archived_total") == 1.0);
    server.request_delete(r#"{app="other"}"#);
    assert!(!server.get("/loki/api/v1/delete").1.contains("archive"));
    server.request_delete(r#"{app="old"}"#);
    assert!(server.get("/loki/api/v1/delete").1.contains("archive"));
}
