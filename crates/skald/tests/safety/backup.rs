//! Backup, restore, and moving to another store.

use crate::*;

#[test]
fn a_backup_of_a_running_server_restores_entries_deletes_and_rules() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup, restored] = ["data", "backup", "restored"].map(|name| dir.path().join(name));
    let (back_up, restore) = (["backup", "--to", text(&backup)], ["restore", "--from", text(&backup)]);
    let server = Server::start(&data, &[NO_COMPACTION]);
    server.push_lines("a", 0, &["first", "secret"]).flush().request_delete(r#"{app="a"} |= "secret""#);
    server.set_rules(&json!([{"alert": "Restored", "expr": "vector(1)"}]));
    succeed(&data, &back_up);
    server.push_lines("a", 0, &["unflushed"]);
    let output = succeed(&data, &back_up);
    assert!(output.contains("2 blocks, 3 rows; copied and verified 1 blocks"), "{output}");

    let block = walk(&backup).into_iter().find(|file| text(file).contains("date=")).unwrap();
    let mut content = fs::read(&block).unwrap();
    content[10] ^= 1;
    write(&block, &content);
    assert_fails(&dir.path().join("other"), &restore, "checksum mismatch");
    succeed(&data, &[&back_up[..], &["--verify"]].concat());

    assert_fails(&data, &restore, "already has data");
    succeed(&restored, &restore);
    let server = Server::start(&restored, &[]);
    assert_eq!(server.all_lines().unwrap(), ["first", "unflushed"]);
    server.await_text("/loki/api/v1/rules", "Restored");
    assert_fails(&data, &["backup", "--to", text(&restored.join("tables"))], "is not a backup");
}

#[test]
fn a_changed_storage_setting_is_refused_until_the_data_is_copied() {
    let dir = tempfile::tempdir().unwrap();
    let (data, new) = (dir.path().join("data"), dir.path().join("new"));
    let setting = format!("--set=common.storage.filesystem.chunks_directory={}", new.display());
    for line in ["one", "two"] {
        let server = Server::start(&data, &[NO_COMPACTION]);
        server.push_lines("a", 0, &[line]).flush().push_lines("a", 0, &["wal"]);
        server.terminate();
        assert_fails(&data, &["serve", "--listen", "127.0.0.1:0", &setting], "skald backup");
        assert!(
            succeed(&data, &["backup", "--to", text(&new)])
                .contains("1 pushes are only in the write-ahead log")
        );
    }
    assert_eq!(Server::start(&data, &[&setting]).all_lines().unwrap(), ["one", "two", "wal", "wal"]);
}

#[test]
fn a_backup_outlives_a_loss_in_its_source_and_makes_up_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup, restored] = ["data", "backup", "restored"].map(|name| dir.path().join(name));
    let back_up = ["backup", "--to", text(&backup)];
    let server = Server::start(&data, &[NO_COMPACTION]);
    server.push_lines("a", 2, &["one"]).flush().push_lines("a", 2, &["two"]).flush();
    server.terminate();
    succeed(&data, &back_up);
    let server = start_compacting(&data, &[]);
    await_condition("compaction", || live_blocks(&data).len() == 1);
    server.terminate();
    let day = live_blocks(&data)[0].parent().unwrap().to_owned();
    fs::remove_dir_all(&day).unwrap();

    assert_fails(&data, &back_up, "the file is missing");
    assert!(succeed(&data, &["table", "repair"]).contains("LOST"));
    assert_fails(&data, &back_up, "keep this backup");
    assert_fails(&restored, &["restore", "--from", text(&backup)], "the file is missing");
    copy_dir(&backup.join("fake").join(day.file_name().unwrap()), &day);
    for data in [&restored, &data] {
        succeed(data, &["table", "repair"]);
        assert_eq!(Server::start(data, &[]).all_lines().unwrap(), ["one", "two"]);
    }
}

#[test]
fn a_table_restored_from_an_older_backup_does_not_overwrite_a_newer_one() {
    let dir = tempfile::tempdir().unwrap();
    let [data, older, newer, restored] =
        ["data", "older", "newer", "restored"].map(|name| dir.path().join(name));
    let server = Server::start(&data, &[NO_COMPACTION]);
    for backup in [&older, &newer] {
        server.push_lines("a", 0, &["line"]);
        succeed(&data, &["backup", "--to", text(backup)]);
    }
    succeed(&restored, &["restore", "--from", text(&older)]);
    Server::start(&restored, &[NO_COMPACTION])
        .push_lines("a", 0, &["x"])
        .flush()
        .push_lines("a", 0, &["y"])
        .flush();
    assert_fails(&restored, &["backup", "--to", text(&newer)], "keep this backup");
    succeed(&restored, &["backup", "--to", text(&older)]);
}
