//! Backup, restore, and migration to another store.
//!
//! The helpers come from the crate root. `push_aged(app, days_ago, lines)` pushes to the stream of `app`,
//! with timestamps that many days in the past. `assert_succeeds` and `assert_fails` run a `skald` command on
//! a data directory, and the latter also expects a fragment of the error message. `fake` is the default
//! tenant.

use super::*;
use crate::support::assert_contains;

#[test]
fn online_backup_restores_entries_deletes_rules_and_searches() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup, restored] = ["data", "backup", "restored"].map(|name| dir.path().join(name));
    let backup_args = ["backup", "--to", path_str(&backup)];
    let restore_args = ["restore", "--from", path_str(&backup)];
    let server = Server::start(&data, &[NO_COMPACTION]);
    server.push_aged("a", 0, &["first", "secret"]).flush().request_delete(r#"{app="a"} |= "secret""#);
    server.set_rules(&json!([{"alert": "Restored", "expr": "vector(1)"}]));
    assert_eq!(
        server.send("PUT", "/api/v1/searches?name=Errors", &[], Some(r#"{"view": "query=oops"}"#)).status,
        200
    );
    assert_succeeds(&data, &backup_args);
    server.push_aged("a", 0, &["unflushed"]);
    let output = assert_succeeds(&data, &backup_args);
    assert!(output.contains("2 blocks, 3 rows; copied and verified 1 blocks"), "{output}");

    // A corrupt block in the backup fails the restore. `--verify` copies the block again.
    let block = walk(&backup).into_iter().find(|file| path_str(file).contains("date=")).unwrap();
    let mut content = fs::read(&block).unwrap();
    content[10] ^= 1;
    write_file(&block, &content);
    assert_fails(&dir.path().join("other"), &restore_args, "checksum mismatch");
    assert_succeeds(&data, &[&backup_args[..], &["--verify"]].concat());

    assert_fails(&data, &restore_args, "stop all servers");
    server.terminate();
    assert_fails(&data, &restore_args, "already has data");
    assert_succeeds(&restored, &restore_args);
    let server = Server::start(&restored, &[]);
    assert_eq!(server.all_lines().unwrap(), ["first", "unflushed"]);
    server.wait_for_body("/loki/api/v1/rules", "Restored");
    assert_contains(&server.get_json("/api/v1/searches").to_string(), &["Errors", "oops"]);
    assert_fails(&data, &["backup", "--to", path_str(&restored.join("tables"))], "is not a backup");
}

#[test]
fn rejects_changed_storage_until_data_is_copied() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let new = dir.path().join("new");
    let setting = format!("--set=common.storage.filesystem.chunks_directory={}", new.display());
    for line in ["one", "two"] {
        let server = Server::start(&data, &["--set=ingester.wal.flush_on_shutdown=false", NO_COMPACTION]);
        server.push_aged("a", 0, &[line]).flush().push_aged("a", 0, &["wal"]);
        server.terminate();
        assert_fails(&data, &["serve", "--listen", "127.0.0.1:0", &setting], "skald backup");
        assert_fails(&data, &["backup", "--to", path_str(&new)], "lacks unflushed entries");
        let output = assert_succeeds(&data, &["backup", "--to", path_str(&new), "--allow-unflushed"]);
        assert!(output.contains("1 pushes are only in the write-ahead log"));
    }
    assert_eq!(Server::start(&data, &[&setting]).all_lines().unwrap(), ["one", "two", "wal", "wal"]);
}

/// The source compacts two backed-up blocks and then loses the result. The backup must keep the two blocks,
/// from which `table repair` recovers the entries.
#[test]
fn backup_survives_and_repairs_source_data_loss() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup, restored] = ["data", "backup", "restored"].map(|name| dir.path().join(name));
    let backup_args = ["backup", "--to", path_str(&backup)];
    let server = Server::start(&data, &[NO_COMPACTION]);
    server.push_aged("a", 2, &["one"]).flush().push_aged("a", 2, &["two"]).flush();
    server.terminate();
    assert_succeeds(&data, &backup_args);
    let server = start_compacting(&data, &[]);
    wait_until("compaction", || live_blocks(&data).len() == 1);
    server.terminate();
    let partition = live_blocks(&data)[0].parent().unwrap().to_owned();
    fs::remove_dir_all(&partition).unwrap();

    assert_fails(&data, &backup_args, "the file is missing");
    // The repair drops the missing block from the source. A backup must still refuse to mirror that loss.
    assert!(assert_succeeds(&data, &["table", "repair"]).contains("LOST"));
    assert_fails(&data, &backup_args, "keep this backup");
    // The backup's latest table version refers to the lost block, so a restore copies all files and then fails.
    assert_fails(&restored, &["restore", "--from", path_str(&backup)], "the file is missing");
    // Copy the two original blocks from the backup into the source. The failed restore has left them in
    // `restored` too, so a repair recovers the entries in both places.
    copy_dir(&backup.join("fake").join(partition.file_name().unwrap()), &partition);
    for data in [&restored, &data] {
        assert_succeeds(data, &["table", "repair"]);
        assert_eq!(Server::start(data, &[]).all_lines().unwrap(), ["one", "two"]);
    }
}

/// A table that is restored from the older of two backups gets new commits. It continues the history of that
/// backup, but not of the newer one.
#[test]
fn diverged_table_does_not_overwrite_newer_backup() {
    let dir = tempfile::tempdir().unwrap();
    let [data, older, newer, restored] =
        ["data", "older", "newer", "restored"].map(|name| dir.path().join(name));
    let server = Server::start(&data, &[NO_COMPACTION]);
    for backup in [&older, &newer] {
        server.push_aged("a", 0, &["line"]);
        assert_succeeds(&data, &["backup", "--to", path_str(backup)]);
    }
    assert_succeeds(&restored, &["restore", "--from", path_str(&older)]);
    Server::start(&restored, &[NO_COMPACTION])
        .push_aged("a", 0, &["x"])
        .flush()
        .push_aged("a", 0, &["y"])
        .flush();
    assert_fails(&restored, &["backup", "--to", path_str(&newer)], "keep this backup");
    assert_succeeds(&restored, &["backup", "--to", path_str(&older)]);
}

/// The source loses backed-up entries and then advances past the version of the backup. The next backup must
/// fail rather than mirror the loss.
#[test]
fn rejects_backup_from_source_with_lost_entries() {
    type Loss = fn(data: &Path, earlier: &Path);
    fn replace(directory: &Path, earlier: &Path) {
        fs::remove_dir_all(directory).unwrap();
        copy_dir(earlier, directory);
    }
    // Roll back the tables, roll back the whole data directory, delete it, or delete one block and its
    // commit.
    let losses: [Loss; 4] = [
        |data, earlier| replace(&data.join("tables"), &earlier.join("tables")),
        replace,
        |data, _| fs::remove_dir_all(data).unwrap(),
        |data, _| {
            fs::remove_file(&live_blocks(data)[1]).unwrap();
            fs::remove_file(data.join(format!("tables/fake/_delta_log/{:020}.json", 1))).unwrap();
        },
    ];
    for inject_loss in losses {
        let dir = tempfile::tempdir().unwrap();
        let [data, earlier, backup, restored] =
            ["data", "earlier", "backup", "restored"].map(|name| dir.path().join(name));
        let backup_args = ["backup", "--to", path_str(&backup)];
        Server::start(&data, &[NO_COMPACTION]).push_aged("a", 3, &["1"]).flush();
        copy_dir(&data, &earlier);
        let server = Server::start(&data, &[NO_COMPACTION]);
        server.push_aged("a", 2, &["2"]).flush().push_aged("a", 1, &["3"]).flush();
        server.set_rules(&json!([{"alert": "Kept", "expr": "vector(1)"}]));
        server.terminate();
        assert_succeeds(&data, &backup_args);

        inject_loss(&data, &earlier);
        let server = Server::start(&data, &[NO_COMPACTION]);
        for _ in 0..4 {
            server.push_aged("a", 0, &["later"]).flush();
        }
        assert_fails(&data, &backup_args, "keep this backup");
        assert_succeeds(&restored, &["restore", "--from", path_str(&backup)]);
        let server = Server::start(&restored, &[]);
        assert_eq!(server.all_lines().unwrap(), ["1", "2", "3"]);
        server.wait_for_body("/loki/api/v1/rules", "Kept");
    }
}

#[test]
fn failed_restore_leaves_store_usable() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup, other] = ["data", "backup", "other"].map(|name| dir.path().join(name));
    Server::start(&data, &[]).push_aged("a", 0, &["line"]).flush();
    assert_succeeds(&data, &["backup", "--to", path_str(&backup)]);
    for file in walk(&backup.join("fake/_delta_log")).iter() {
        write_file(file, b"corrupt");
    }
    assert_fails(&other, &["restore", "--from", path_str(&backup)], "nothing was changed");
    Server::start(&other, &[]);
}

#[test]
fn rejects_store_with_missing_tables_or_rules() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let new = dir.path().join("new");
    let serve = ["serve", "--listen", "127.0.0.1:0"];
    let server = Server::start(&data, &[NO_COMPACTION]);
    server.push_aged("a", 0, &["line"]).flush();
    assert_succeeds(&data, &["backup", "--to", path_str(&new)]);
    server.set_rules(&json!([{"alert": "Late", "expr": "vector(1)"}]));
    server.terminate();
    let moved = format!("--set=common.storage.filesystem.chunks_directory={}", new.display());
    assert_fails(&data, &[&serve[..], &[&moved]].concat(), "the rule group");

    fs::remove_dir_all(data.join("tables")).unwrap();
    assert_fails(&data, &serve, "is empty");
    Server::start(&data, &["--set=common.abandon_previous_storage=true"]);
}

#[test]
fn backup_survives_a_mistake_in_the_retention_period() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup, restored] = ["data", "backup", "restored"].map(|name| dir.path().join(name));
    let backup_args = ["backup", "--to", path_str(&backup)];
    let server = Server::start(&data, &[NO_COMPACTION]);
    server.push_aged("a", 4, &["one", "two"]).push_aged("a", 1, &["new"]).flush();
    assert_succeeds(&data, &backup_args);
    server.terminate();

    let server = start_compacting(
        &data,
        &["--set=compactor.retention_enabled=true", "--set=limits_config.retention_period=60h"],
    );
    wait_until("the old block to expire", || live_blocks(&data).len() == 1);
    server.push_aged("a", 1, &["more", "lines"]);
    assert_fails(&data, &backup_args, "shrunk to 1 of the 3 rows");
    assert_fails(&data, &backup_args, "had shrunk");
    assert_succeeds(&restored, &["restore", "--from", path_str(&backup)]);
    assert_eq!(Server::start(&restored, &[]).all_lines().unwrap(), ["new", "one", "two"]);

    assert_succeeds(&data, &[&backup_args[..], &["--allow-shrink"]].concat());
}

/// The server does not notice the restore, as if it had been paused meanwhile.
#[test]
fn server_does_not_commit_to_a_table_that_was_restored_under_it() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup] = ["data", "backup"].map(|name| dir.path().join(name));
    let server = Server::start(&data, &[NO_COMPACTION]);
    server.push_aged("a", 0, &["kept"]);
    assert_succeeds(&data, &["backup", "--to", path_str(&backup)]);
    server.push_aged("a", 0, &["undone"]).flush();
    fs::remove_dir_all(data.join("tables/fake")).unwrap();
    copy_dir(&backup.join("fake"), &data.join("tables/fake"));

    let (_, error) = server.push_aged("a", 0, &["new"]).post("/flush", "text/plain", "");
    assert!(error.contains("restart the process"), "{error}");
    server.kill();

    let lines = Server::start(&data, &[]).flush().all_lines().unwrap();
    assert_eq!(lines[..2], ["kept", "new"]);
}
