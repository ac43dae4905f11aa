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

#[test]
fn a_backup_is_not_updated_from_a_source_that_has_lost_entries() {
    type Loss = fn(data: &Path, earlier: &Path);
    fn replace(folder: &Path, earlier: &Path) {
        fs::remove_dir_all(folder).unwrap();
        copy_dir(earlier, folder);
    }
    let losses: [Loss; 4] = [
        |data, earlier| replace(&data.join("tables"), &earlier.join("tables")),
        replace,
        |data, _| fs::remove_dir_all(data).unwrap(),
        |data, _| {
            fs::remove_file(&live_blocks(data)[1]).unwrap();
            fs::remove_file(data.join(format!("tables/fake/_delta_log/{:020}.json", 1))).unwrap();
        },
    ];
    for lose in losses {
        let dir = tempfile::tempdir().unwrap();
        let [data, earlier, backup, restored] =
            ["data", "earlier", "backup", "restored"].map(|name| dir.path().join(name));
        let back_up = ["backup", "--to", text(&backup)];
        Server::start(&data, &[NO_COMPACTION]).push_lines("a", 3, &["1"]).flush();
        copy_dir(&data, &earlier);
        let server = Server::start(&data, &[NO_COMPACTION]);
        server.push_lines("a", 2, &["2"]).flush().push_lines("a", 1, &["3"]).flush();
        server.set_rules(&json!([{"alert": "Kept", "expr": "vector(1)"}]));
        server.terminate();
        succeed(&data, &back_up);

        lose(&data, &earlier);
        let server = Server::start(&data, &[NO_COMPACTION]);
        for _ in 0..4 {
            server.push_lines("a", 0, &["later"]).flush();
        }
        assert_fails(&data, &back_up, "keep this backup");
        succeed(&restored, &["restore", "--from", text(&backup)]);
        let server = Server::start(&restored, &[]);
        assert_eq!(server.all_lines().unwrap(), ["1", "2", "3"]);
        server.await_text("/loki/api/v1/rules", "Kept");
    }
}

#[test]
fn a_backup_that_cannot_be_restored_leaves_the_store_usable() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup, other] = ["data", "backup", "other"].map(|name| dir.path().join(name));
    Server::start(&data, &[]).push_lines("a", 0, &["line"]).flush();
    succeed(&data, &["backup", "--to", text(&backup)]);
    walk(&backup.join("fake/_delta_log")).iter().for_each(|file| write(file, b"corrupt"));
    assert_fails(&other, &["restore", "--from", text(&backup)], "nothing was changed");
    Server::start(&other, &[]);
}

#[test]
fn a_store_that_lacks_all_tables_or_a_rule_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (data, new) = (dir.path().join("data"), dir.path().join("new"));
    let serve = ["serve", "--listen", "127.0.0.1:0"];
    let server = Server::start(&data, &[NO_COMPACTION]);
    server.push_lines("a", 0, &["line"]).flush();
    succeed(&data, &["backup", "--to", text(&new)]);
    server.set_rules(&json!([{"alert": "Late", "expr": "vector(1)"}]));
    server.terminate();
    let moved = format!("--set=common.storage.filesystem.chunks_directory={}", new.display());
    assert_fails(&data, &[&serve[..], &[&moved]].concat(), "the rule group");

    fs::remove_dir_all(data.join("tables")).unwrap();
    assert_fails(&data, &serve, "is empty");
    Server::start(&data, &["--set=common.abandon_previous_storage=true"]);
}
