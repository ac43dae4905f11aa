//! A repair brings back the entries of a lost block, and nothing else that the replaced blocks hold.

use super::*;
use crate::support::assert_contains;

const HOUR: i64 = 3600 * SECOND;

fn row_count(data: &Path) -> u64 {
    let report = assert_succeeds(data, &["table", "check", "--rows"]);
    report.split(" rows").next().unwrap().rsplit(' ').next().unwrap().parse().unwrap()
}

/// Returns the flag for a configuration in which the streams of `selector` expire after a day.
fn write_retention(data: &Path, selector: &str) -> String {
    let config = json!({
        "compactor": {"retention_enabled": true},
        "limits_config": {"retention_stream": [{"selector": selector, "priority": 1, "period": "24h"}]},
    });
    let path = data.join("retention.yaml");
    write_file(&path, config.to_string().as_bytes());
    format!("--config.file={}", path.display())
}

/// Flushes one block with `{app="k"}` in two slices, and between them a line to expire and one to delete. Waits until only
/// the four lines to keep are left.
fn build_table(data: &Path) {
    let day = start_of_day(3);
    let server = Server::start(data, &[NO_COMPACTION]);
    for (start, [first, last]) in [(day, ["keep1", "keep2"]), (day + 12 * HOUR, ["keep3", "keep4"])] {
        server.push_lines_at("k", start, &[first, "deleted", last]).push_lines_at(
            "exp",
            start + 1,
            &["expired"],
        );
    }
    server.flush().push_lines_at("exp", day + 2, &["expired alone"]).flush();
    server.push_lines_at("k", day + 1, &["deleted alone"]).flush();
    server.terminate();

    let server = start_compacting(data, &[&write_retention(data, r#"{app="exp"}"#)]);
    server.wait_for_compaction_round();
    server.terminate();

    let server = start_compacting(data, &[FAST_DELETES]);
    server.request_delete(r#"{app="k"} |= "deleted""#);
    server.wait_for_body("/loki/api/v1/delete", "processed");
    server.terminate();
    assert_eq!(row_count(data), 4);
}

#[test]
fn repair_recovers_exactly_the_entries_of_a_lost_block() {
    let original = tempfile::tempdir().unwrap();
    build_table(original.path());

    for index in 0..live_blocks(original.path()).len() {
        let dir = tempfile::tempdir().unwrap();
        copy_dir(original.path(), dir.path());
        fs::remove_file(&live_blocks(dir.path())[index]).unwrap();

        let report = assert_succeeds(dir.path(), &["table", "repair"]);
        assert!(!report.contains("LOST"), "{report}");
        assert_eq!(row_count(dir.path()), 4, "{report}");
        let lines = Server::start(dir.path(), &[NO_COMPACTION]).all_lines().unwrap();
        assert_eq!(lines, ["keep1", "keep2", "keep3", "keep4"]);
    }
}

#[test]
fn real_loss_does_not_make_replaced_blocks_recoverable() {
    let dir = tempfile::tempdir().unwrap();
    build_table(dir.path());
    let before = live_blocks(dir.path());
    Server::start(dir.path(), &[NO_COMPACTION])
        .push_lines_at("other", start_of_day(3) + 1, &["lost"])
        .flush();
    fs::remove_file(live_blocks(dir.path()).iter().find(|block| !before.contains(block)).unwrap()).unwrap();

    assert_contains(&assert_succeeds(dir.path(), &["table", "repair"]), &["LOST", "repaired 1 problems"]);
    assert_eq!(row_count(dir.path()), 4);
}

/// The lost block has the stream and the time of an entry that had expired before.
#[test]
fn repair_leaves_out_expired_entries_if_the_digest_proves_them_gone() {
    let dir = tempfile::tempdir().unwrap();
    let day = start_of_day(3);
    let push = |server: &Server, labels: Value, time: i64, line: &str| {
        let body = json!({"streams": [{"stream": labels, "values": [[time.to_string(), line]]}]});
        assert_eq!(server.post("/loki/api/v1/push", "application/json", &body.to_string()).0, 204);
    };
    let server = Server::start(dir.path(), &[NO_COMPACTION]);
    push(&server, json!({"app": "a", "env": "prod"}), day, "keep1");
    push(&server, json!({"app": "a", "env": "dev"}), day + 1, "expired");
    push(&server, json!({"app": "b", "env": "dev"}), day + 2, "keep2");
    server.flush();
    server.terminate();

    let retention = write_retention(dir.path(), r#"{app="a", env="dev"}"#);
    let server = start_compacting(dir.path(), &[&retention]);
    server.wait_for_compaction_round();
    server.terminate();
    assert_eq!(row_count(dir.path()), 2);

    fs::remove_file(&live_blocks(dir.path())[0]).unwrap();
    let report = assert_succeeds(dir.path(), &["table", "repair", &retention]);
    assert!(!report.contains("LOST"), "{report}");
    assert_eq!(row_count(dir.path()), 2);
}
