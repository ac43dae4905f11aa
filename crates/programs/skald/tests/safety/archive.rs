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

fn assert_keeps(data: &Path, line: &str) {
    let server = start_compacting(data, &RETENTION);
    server.wait_for_compaction_round();
    assert_eq!(server.all_lines().unwrap(), [line]);
}

/// Returns a data directory on which a server has run without flushing anything.
fn unused_store() -> tempfile::TempDir {
    let data = tempfile::tempdir().unwrap();
    start_compacting(data.path(), &RETENTION).terminate();
    data
}

#[test]
fn running_server_keeps_what_is_archived_to_its_store() {
    for is_live in [false, true] {
        let data = tempfile::tempdir().unwrap();
        let reader = start_compacting(data.path(), &RETENTION);
        if is_live {
            reader.push_aged("new", 0, &["pushed"]).flush();
        }
        write_archive(data.path());

        reader.wait_for_compaction_round();
        assert_eq!(reader.all_lines().unwrap()[0], "archived", "live: {is_live}");
    }
}

#[test]
fn unused_store_keeps_the_archive_that_is_copied_into_it() {
    let dir = tempfile::tempdir().unwrap();
    let [archive, backup] = ["archive", "backup"].map(|name| dir.path().join(name));
    write_archive(&archive);
    assert_succeeds(&archive, &["backup", "--to", path_str(&backup)]);

    let data = unused_store();
    copy_dir(&archive.join("tables/fake"), &data.path().join("tables/fake"));
    assert_keeps(data.path(), "archived");

    let data = unused_store();
    assert_succeeds(data.path(), &["restore", "--from", path_str(&backup), "--tenant=fake"]);
    assert_keeps(data.path(), "archived");

    let data = unused_store();
    assert_succeeds(&archive, &["table", "export", "--into", path_str(&data.path().join("tables"))]);
    assert_keeps(data.path(), "archived");

    // A backup of 0.4 has no purpose.
    fs::remove_file(backup.join(skald_storage::purpose::PATH)).unwrap();
    let data = unused_store();
    assert_succeeds(data.path(), &["restore", "--from", path_str(&backup)]);
    assert_keeps(data.path(), "archived");
}

#[test]
fn live_store_takes_archived_entries_only_with_consent() {
    let dir = tempfile::tempdir().unwrap();
    let [archive, data] = ["archive", "data"].map(|name| dir.path().join(name));
    write_archive(&archive);
    let server = Server::start(&data, &[]);
    server.push_aged("new", 0, &["recent"]).flush();
    server.terminate();

    let [source, target] = [&archive, &data].map(|data| data.join("tables"));
    let restore = ["restore", "--from", path_str(&source), "--tenant=fake"];
    let export = ["table", "export", "--into", path_str(&target)];
    assert_fails(&data, &restore, "pass --allow-expiry");
    assert_fails(&archive, &export, "pass --allow-expiry");
    assert_eq!(live_blocks(&data).len(), 1);

    assert_succeeds(&data, &[&restore[..], &["--allow-expiry"]].concat());
    assert_eq!(live_blocks(&data).len(), 2);
    assert_succeeds(&archive, &[&export[..], &["--allow-expiry"]].concat());
    assert_keeps(&data, "recent");
}

#[test]
fn unused_store_expires_the_live_tenant_that_is_restored_into_it() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path(), &[]);
    server.push_aged("a", 4, &["expired"]).push_aged("a", 0, &["recent"]).flush();
    server.terminate();

    let data = unused_store();
    assert_succeeds(
        data.path(),
        &["restore", "--from", path_str(&dir.path().join("tables")), "--tenant=fake"],
    );
    assert_keeps(data.path(), "recent");
}
