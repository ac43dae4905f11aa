//! No server applies retention to an archive.

use super::*;
use crate::support::assert_contains;

const RETENTION: [&str; 2] =
    ["--set=compactor.retention_enabled=true", "--set=limits_config.retention_period=48h"];

/// Fills the archive `data/tables` with one expired line.
fn write_archive(data: &Path) {
    let live = tempfile::tempdir().unwrap();
    let archive =
        format!("--set=compactor.archive.filesystem.chunks_directory={}", data.join("tables").display());
    let server = start_compacting(live.path(), &[&RETENTION[..], &[&archive]].concat());
    server.push_aged("old", 4, &["archived"]).flush();
    wait_until("archiving", || server.metric("skald_compactor_rows_archived_total") == 1.0);
    server.terminate();
}

#[test]
fn server_with_retention_keeps_an_archive() {
    for is_recorded in [true, false] {
        let data = tempfile::tempdir().unwrap();
        write_archive(data.path());
        if !is_recorded {
            // Version 0.4 recorded no purpose.
            fs::remove_file(data.path().join("tables").join(skald_storage::purpose::PATH)).unwrap();
        }

        // After the flush, the tables alone would look like live ones.
        for expected in [&["archived", "pushed"][..], &["archived", "pushed", "pushed"]] {
            let server = start_compacting(data.path(), &RETENTION);
            server.push_aged("new", 0, &["pushed"]).flush().wait_for_compaction_round();
            assert_eq!(server.all_lines().unwrap(), expected, "recorded: {is_recorded}");
            assert!(server.terminate().1.contains("this store is an archive"));
        }
    }
}

#[test]
fn backup_and_restore_keep_the_purpose() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup, restored] = ["data", "backup", "restored"].map(|name| dir.path().join(name));
    let server = start_compacting(&data, &[]);
    server.push_aged("old", 4, &["imported"]).flush();
    server.terminate();

    assert_succeeds(&data, &["backup", "--to", path_str(&backup)]);
    assert_succeeds(&restored, &["restore", "--from", path_str(&backup)]);
    for store in [backup, restored.join("tables")] {
        assert_eq!(fs::read_to_string(store.join(skald_storage::purpose::PATH)).unwrap(), "live\n");
    }
}

#[test]
fn retention_plan_removes_nothing_from_an_archive() {
    let data = tempfile::tempdir().unwrap();
    write_archive(data.path());

    let command = ["retention", "plan", "--data", data.path().to_str().unwrap()];
    let output = crate::support::run(&[&command[..], &RETENTION].concat());
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.starts_with("nothing to remove") && text.contains("is an archive"), "{output:?}");
}

#[test]
fn flush_does_not_make_an_archive_live() {
    for arguments in [&[][..], &["--set=no_auth_tenant=other"]] {
        let data = tempfile::tempdir().unwrap();
        write_archive(data.path());
        let server = Server::start(data.path(), arguments);
        server.push_aged("new", 0, &["stray"]).flush();
        server.terminate();
        fs::remove_file(data.path().join("tables").join(skald_storage::purpose::PATH)).unwrap();

        let lines = Server::start(data.path(), &RETENTION).all_lines().unwrap();
        assert_eq!(lines[0], "archived", "{arguments:?}");
    }
}

/// Flushes a push to the store in `data`. Then leaves it as 0.4 does a day later: without its first commit, or a purpose.
fn push_and_age(data: &Path, line: &str) {
    let log = data.join("tables/fake/_delta_log");
    let server = start_compacting(data, &["--set=table.checkpoint_interval=1"]);
    server.push_aged("new", 0, &[line]).flush();
    wait_until("a checkpoint", || {
        let hint = fs::read(log.join("_last_checkpoint")).unwrap_or_default();
        serde_json::from_slice::<Value>(&hint).is_ok_and(|hint| hint["version"].as_i64() > Some(0))
    });
    server.terminate();

    fs::remove_file(log.join("00000000000000000000.json")).unwrap();
    fs::remove_file(data.join("tables").join(skald_storage::purpose::PATH)).unwrap();
}

#[test]
fn old_archive_of_imports_with_a_flush_keeps_its_entries() {
    let data = tempfile::tempdir().unwrap();
    write_archive(data.path());
    push_and_age(data.path(), "stray");

    let server = start_compacting(data.path(), &RETENTION);
    server.wait_for_compaction_round();
    assert_eq!(server.all_lines().unwrap(), ["archived", "stray"]);
}

#[test]
fn live_store_that_began_with_an_import_expires_once_it_is_declared_live() {
    let data = tempfile::tempdir().unwrap();
    let server = Server::start(data.path(), &[]);
    server.push_aged("a", 4, &["imported"]).flush();
    server.terminate();
    push_and_age(data.path(), "recent");

    let server = Server::start(data.path(), &RETENTION);
    assert_eq!(server.all_lines().unwrap(), ["imported", "recent"]);
    assert_contains(&server.terminate().1, &["retention is suspended", "_skald/purpose"]);

    fs::write(data.path().join("tables").join(skald_storage::purpose::PATH), "live").unwrap();
    assert_eq!(Server::start(data.path(), &RETENTION).all_lines().unwrap(), ["recent"]);
}

#[test]
fn live_store_without_a_recorded_purpose_still_expires() {
    let data = tempfile::tempdir().unwrap();
    let server = Server::start(data.path(), &[]);
    server.push_aged("a", 4, &["expired"]).push_aged("a", 0, &["recent"]).flush();
    server.terminate();
    fs::remove_file(data.path().join("tables").join(skald_storage::purpose::PATH)).unwrap();

    assert_eq!(Server::start(data.path(), &RETENTION).all_lines().unwrap(), ["recent"]);
}
