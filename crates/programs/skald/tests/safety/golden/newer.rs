//! What this build does with the files of a later one, which the tests derive from the golden files. It accepts added
//! fields. It reports an unknown version, and leaves the file as it is.

use skald_storage::checksum;

use super::collector::CLIENT_SPOOL;
use super::ruler::{RULER, start_ruler};
use super::tables::{BACKUP, COMPACTED, FLUSHED, WAL};
use super::*;

const SERVE: [&str; 4] = ["serve", "--listen=127.0.0.1:0", SETTINGS[0], SETTINGS[1]];
const REPAIR: [&str; 3] = ["table", "repair", "--tenant=fake"];

/// The size of the header of a WAL file, and of a record. Each ends with its checksum.
const WAL_HEADER_BYTES: usize = 32;

#[test]
fn refuses_wal_file() {
    let data = WAL.copy(THIS_RELEASE);
    let file = find_file(data.path(), ".wal");
    let mut content = fs::read(&file).unwrap();
    content[b"SKALDWAL".len()] = 99;
    seal_wal_header(&mut content[..WAL_HEADER_BYTES]);
    write_file(&file, &content);

    assert_fails(data.path(), &SERVE, "unsupported format version 99");
    assert_eq!(fs::read(file).unwrap(), content);
}

#[test]
fn refuses_batch_in_wal() {
    let data = WAL.copy(THIS_RELEASE);
    let file = find_file(data.path(), ".wal");
    let mut content = fs::read(&file).unwrap();
    let last_record = content.windows(4).rposition(|magic| magic == b"\xd7Sk\x1e").unwrap();
    let (header, payload) = content[last_record..].split_at_mut(WAL_HEADER_BYTES);
    payload[b"\x04fake".len() + skald_model::PushStamp::ENCODED_LEN] = 99;
    header[24..28].copy_from_slice(&crc32fast::hash(payload).to_le_bytes());
    seal_wal_header(header);
    write_file(&file, &content);

    assert_fails(data.path(), &SERVE, "unsupported batch version or codec 99");
    assert_eq!(fs::read(file).unwrap(), content);
}

fn seal_wal_header(header: &mut [u8]) {
    let (fields, checksum) = header.split_last_chunk_mut().unwrap();
    *checksum = crc32fast::hash(fields).to_le_bytes();
}

#[test]
fn repair_does_not_revert_delete_requests() {
    let data = FLUSHED.copy(THIS_RELEASE);
    for file in walk(&data.path().join("tables/fake/_skald/deletes")) {
        set_field(&file, "format", 99);
    }
    assert_repair_refuses(data.path(), "unsupported format of delete requests");

    let query = format!("/loki/api/v1/query_range?start={START}&end={END}&query={}", url_encode(ALL_STREAMS));
    assert_contains(&start(data.path(), &[]).get(&query).1, &["unsupported format 99"]);
}

#[test]
fn repair_does_not_quarantine_uncommitted_block() {
    let data = COMPACTED.copy(THIS_RELEASE);
    let block = find_file(data.path(), "-0000.parquet");
    let mut content = fs::read(&block).unwrap();
    // In the footer, a field header and a length separate the key from its value.
    let key = b"skald.version";
    let value = content.windows(key.len()).rposition(|window| window == key).unwrap() + key.len() + 2;
    content[value] = b'9';
    write_file(Path::new(&path_str(&block).replace("-0000.parquet", "-0009.parquet")), &content);

    assert_repair_refuses(data.path(), "unsupported block format version 9");
}

#[test]
fn refuses_table() {
    let data = COMPACTED.copy(THIS_RELEASE);
    let first = find_file(data.path(), "00000000000000000000.json");
    let mut action = metadata_action(&first);
    action["metaData"]["configuration"]["skald.format"] = "99".into();
    write_file(&first.with_file_name("00000000000000000002.json"), &checksum::to_json(&action, 2).unwrap());

    let message = "unsupported skald.format";
    assert_repair_refuses(data.path(), message);
    assert_fails(data.path(), &SERVE, message);
    let backup = tempfile::tempdir().unwrap();
    assert_fails(data.path(), &["backup", "--to", path_str(backup.path())], message);
}

fn assert_repair_refuses(data: &Path, message: &str) {
    let table = data.join("tables/fake");
    let before = checksums(&table);
    assert_fails(data, &REPAIR, message);
    // A skipped table would fail the command only if there were no other.
    assert_fails(data, &["table", "check"], "failed to process 1 of 1 tables");
    assert_eq!(checksums(&table), before);
}

#[test]
fn accepts_added_fields_in_backup_but_refuses_its_format() {
    let backup = BACKUP.copy(THIS_RELEASE);
    let restore = ["restore", "--from", path_str(backup.path())];
    let manifest = backup.path().join("_skald/backup.json");
    let data = tempfile::tempdir().unwrap();
    for file in walk(&backup.path().join("fake/_skald/deletes")).iter().chain([&manifest]) {
        set_field(file, "added", 1);
    }
    assert_succeeds(data.path(), &restore);
    assert_eq!(start(data.path(), &[]).golden_entries(), ["1 a ann kept"]);

    set_field(&manifest, "format", 99);
    let before = checksums(backup.path());
    assert_fails(&data.path().join("second"), &restore, "unsupported backup format 99");
    assert_fails(data.path(), &["backup", "--to", path_str(backup.path())], "unsupported backup format 99");
    assert_eq!(checksums(backup.path()), before);
}

/// Sets a field of a JSON file, and updates its checksum.
fn set_field(file: &Path, name: &str, value: u32) {
    let mut content: Value = serde_json::from_str(&read_text(file)).unwrap();
    content.as_object_mut().unwrap().remove("skaldChecksum");
    content[name] = value.into();
    write_file(file, &checksum::to_json(&content, content["generation"].as_i64().unwrap_or(0)).unwrap());
}

#[test]
fn compactor_keeps_day_index() {
    let data = COMPACTED.copy(THIS_RELEASE);
    let index = rename_to_later_version(&walk(&data.path().join("tables/_skald/days"))[0]);
    start_compacting(data.path(), &SETTINGS).wait_for_compaction_round();
    assert!(index.exists());
}

#[test]
fn reports_and_keeps_spool() {
    let spool = CLIENT_SPOOL.copy(THIS_RELEASE);
    let segment = rename_to_later_version(&find_file(spool.path(), ".spool"));
    let output = run(&["push", &format!("--addr=http://{UNREACHABLE}"), "--resume", path_str(spool.path())]);
    assert!(!output.status.success());
    assert_contains(&String::from_utf8(output.stderr).unwrap(), &["spool99 has an unsupported format"]);
    assert!(segment.exists());
}

#[test]
fn reports_and_keeps_ruler_state_and_wal() {
    let data = RULER.copy(THIS_RELEASE);
    let state = rename_to_later_version(&find_file(&data.path().join("tables/_skald/ruler"), ".json"));
    let segment = rename_to_later_version(&find_file(data.path(), ".log"));

    let mut server = start_ruler(data.path(), UNREACHABLE);
    server.wait_for_log("ruler state in an unsupported format");
    server.wait_for_log("log99 has an unsupported format");
    server.terminate();
    assert!(state.exists() && segment.exists());
}

fn rename_to_later_version(file: &Path) -> PathBuf {
    let renamed = PathBuf::from(format!("{}99", file.display()));
    fs::rename(file, &renamed).unwrap();
    renamed
}
