//! Deleting and restoring a whole tenant while the server runs.

use super::*;

const SECRET: &str = "Swordfish";
const DELETE: [&str; 4] = ["tenant", "delete", "fake", "--yes"];

#[test]
fn deleted_tenant_leaves_no_text_and_can_be_restored_or_start_anew() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup] = ["data", "backup"].map(|name| dir.path().join(name));
    let restore = ["restore", "--from", path_str(&backup), "--tenant", "fake"];
    let server = start_compacting(&data, &[]);

    // The secret is a label value, the name of a field column, part of a delete request and part of an alert.
    let fields: Vec<_> = (0..300).map(|n| format!("{SECRET}=1 n={n:03}")).collect();
    server.push_aged(SECRET, 2, &fields).flush();
    server.wait_for_body(
        &format!("/api/v1/field-columns?since=160h&query={}", url_encode(ALL_STREAMS)),
        SECRET,
    );
    server.request_delete(&format!(r#"{{app="{SECRET}"}} |= "n=299""#));
    server.set_rules(&json!([{"alert": "A", "expr": "vector(1)", "labels": {"word": SECRET}}]));
    wait_until("alert state", || !files_containing(&data.join("tables/_skald/ruler"), SECRET).is_empty());
    assert_succeeds(&data, &["backup", "--to", path_str(&backup)]);
    server.push_aged(SECRET, 0, &["unflushed"]);

    assert_fails(&data, &DELETE[..3], "nothing was deleted");
    assert_fails(
        &data,
        &[&DELETE[..], &["--set=limits_config.deletion_mode=filter-only"]].concat(),
        "deletion_mode",
    );
    assert_eq!(server.all_lines().unwrap().len(), 300);

    let output = assert_succeeds(&data, &DELETE);
    assert!(!output.contains("warning"), "{output}");
    assert_eq!(files_containing(&data, SECRET), [""; 0]);
    assert!(!walk(&data).iter().any(|file| path_str(file).contains("date=")));
    assert_eq!(server.all_lines().unwrap(), [""; 0]);

    server.push_aged("a", 0, &["new"]).flush();
    assert_eq!(server.all_lines().unwrap(), ["new"]);

    // A second restore adds nothing, and the entry that was deleted before the backup stays deleted.
    let expected = [&fields[..299], &["new".to_owned()]].concat();
    for added in ["added 299 rows", "added 0 rows"] {
        assert!(assert_succeeds(&data, &restore).contains(added));
        assert_eq!(server.all_lines().unwrap(), expected);
    }
    server.wait_for_body("/prometheus/api/v1/alerts", SECRET);
    server.wait_for_compaction_round();

    let (_, log) = server.terminate();
    assert!(!log.contains("level=error"), "{log}");
    assert_succeeds(&data, &["table", "check"]);
    assert_eq!(Server::start(&data, &[]).all_lines().unwrap(), expected);
}

#[test]
fn restore_of_one_tenant_obeys_later_delete_requests() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup] = ["data", "backup"].map(|name| dir.path().join(name));
    let server = Server::start(&data, &[NO_COMPACTION]);
    server.push_aged("a", 0, &["kept", "deleted"]);
    assert_succeeds(&data, &["backup", "--to", path_str(&backup)]);

    assert_succeeds(&data, &DELETE);
    // As many new entries must not hide from the next backup that it is about to lose the old ones.
    server.push_aged("a", 0, &["deleted 1", "deleted 2"]);
    assert_fails(&data, &["backup", "--to", path_str(&backup)], "has been deleted since its backup");

    server.request_delete(r#"{app="a"} |= "deleted""#);
    assert_succeeds(&data, &["restore", "--from", path_str(&backup), "--tenant", "fake"]);
    assert_eq!(server.all_lines().unwrap(), ["kept"]);
}

#[test]
fn restore_of_one_tenant_replaces_a_lost_block_after_a_repair() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup] = ["data", "backup"].map(|name| dir.path().join(name));
    let restore = ["restore", "--from", path_str(&backup), "--tenant", "fake"];
    let server = Server::start(&data, &[NO_COMPACTION]);
    server.push_aged("a", 1, &["lost"]).flush().push_aged("a", 0, &["kept"]);
    assert_succeeds(&data, &["backup", "--to", path_str(&backup)]);

    fs::remove_file(live_blocks(&data).iter().min().unwrap()).unwrap();
    assert_fails(&data, &restore, "run `skald table repair` first");
    assert_succeeds(&data, &["table", "repair"]);
    assert_succeeds(&data, &restore);
    assert_eq!(server.all_lines().unwrap(), ["kept", "lost"]);
}

#[test]
fn restores_a_tenant_whose_directory_was_lost_under_a_running_server() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup] = ["data", "backup"].map(|name| dir.path().join(name));
    let backup_args = ["backup", "--to", path_str(&backup)];
    let server = Server::start(&data, &[NO_COMPACTION]);
    server.push_aged("a", 0, &["backed up", "deleted"]).flush().request_delete(r#"{app="a"} |= "deleted""#);
    assert_succeeds(&data, &backup_args);
    server.push_aged("a", 0, &["lost"]).flush().push_aged("a", 0, &["unflushed"]);

    fs::remove_dir_all(data.join("tables/fake")).unwrap();
    assert_succeeds(&data, &["restore", "--from", path_str(&backup), "--tenant", "fake"]);
    assert_eq!(server.all_lines().unwrap(), ["backed up", "unflushed"]);
    assert_eq!(server.flush().all_lines().unwrap(), ["backed up", "unflushed"]);
    assert_succeeds(&data, &["table", "check"]);
    assert_succeeds(&data, &backup_args);
}

#[test]
fn deletion_of_a_tenant_covers_its_archive() {
    let dir = tempfile::tempdir().unwrap();
    let archive = dir.path().join("archive");
    let setting = format!("--set=compactor.archive.filesystem.chunks_directory={}", archive.display());
    let retention = ["--set=compactor.retention_enabled=true", "--set=limits_config.retention_period=48h"];
    let server = start_compacting(dir.path(), &[&[setting.as_str()], &retention[..]].concat());
    server.push_aged(SECRET, 4, &["expired"]).flush();
    wait_until("archiving", || !files_containing(&archive.join("fake/_delta_log"), SECRET).is_empty());

    assert_succeeds(dir.path(), &[&DELETE[..], &[&setting]].concat());
    assert_eq!(files_containing(dir.path(), SECRET), [""; 0]);

    server.push_aged("later", 4, &["expired"]).flush();
    wait_until("archiving", || !files_containing(&archive.join("fake/_delta_log"), "later").is_empty());
}

#[test]
fn backup_fails_if_it_skips_a_table() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup] = ["data", "backup"].map(|name| dir.path().join(name));
    let backup_args = ["backup", "--to", path_str(&backup)];
    let server = Server::start(&data, &[]);
    server.push_aged("a", 0, &["line"]).flush();
    server.terminate();

    let commit = r#"{"protocol":{"minReaderVersion":3,"minWriterVersion":7}}"#;
    write_file(&data.join("tables/other/_delta_log/00000000000000000000.json"), commit.as_bytes());
    assert_fails(&data, &backup_args, "skipped other");
    assert_succeeds(&data, &[&backup_args[..], &["--tenant", "fake"]].concat());
}

#[test]
fn deletion_refuses_an_unknown_tenant_and_audits_an_unflushed_one() {
    let (dir, server) = Server::start_temp(&["--set=auth_enabled=true", "--set=audit.enabled=true"]);
    let push = json!({"streams": [{"stream": {"app": "a"}, "values": [[now().to_string(), "line"]]}]});
    assert_eq!(server.tenant_request("fake", "/loki/api/v1/push", Some(&push.to_string())).0, 204);

    assert_fails(dir.path(), &["tenant", "delete", "fkae", "--yes"], "no tenant fkae");
    assert!(!dir.path().join("tables/fkae").exists());
    assert_succeeds(dir.path(), &DELETE);

    let query = format!("/loki/api/v1/query_range?query={}", url_encode(r#"{action="delete_tenant"}"#));
    let (_, events, _) = server.tenant_request("_audit", &query, None);
    assert!(events.matches("account_kind").count() == 1 && events.contains("fake"), "{events}");
}

#[test]
fn backup_keeps_a_deleted_tenant_that_had_only_rules() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup] = ["data", "backup"].map(|name| dir.path().join(name));
    let server = Server::start(&data, &[]);
    server.set_rules(&json!([{"alert": "A", "expr": "vector(1)", "labels": {"word": SECRET}}]));
    assert_succeeds(&data, &["backup", "--to", path_str(&backup)]);

    assert_succeeds(&data, &DELETE);
    assert_fails(&data, &["backup", "--to", path_str(&backup)], "has been deleted since its backup");
    assert_succeeds(&data, &["restore", "--from", path_str(&backup), "--tenant", "fake"]);
    server.wait_for_body("/prometheus/api/v1/alerts", SECRET);
}
