//! Blocks, the Delta log, checkpoints, day indexes, delete requests, the WAL and backups.

use skald_model::time::MINUTE;

use super::*;

/// A day of four compacted blocks, with its index.
pub(super) const COMPACTED: Fixture = Fixture { name: "compacted", since: "0.1.0", write: write_compacted };
/// Flushed blocks, a checkpoint with subfiles, and a pending delete request.
pub(super) const FLUSHED: Fixture = Fixture { name: "flushed", since: "0.1.0", write: write_flushed };
/// The directory of a killed server, with one flushed record and two unflushed ones.
pub(super) const WAL: Fixture = Fixture { name: "wal", since: "0.1.0", write: write_wal };
pub(super) const BACKUP: Fixture = Fixture { name: "backup", since: "0.1.0", write: write_backup };

const FRUITS: [&str; 4] = ["apricot", "blueberry", "cherry", "durian"];
const LINES_PER_FRUIT: i64 = 200;
/// A day with this many blocks has its own subfile in a checkpoint.
const FLUSHES: usize = 16;
const DELETE_QUERY: &str = r#"{app="a"} |= "secret""#;

fn fruit_entries() -> Vec<String> {
    let mut entries = Vec::new();
    for (slice, fruit) in (0..).zip(FRUITS) {
        for n in 0..LINES_PER_FRUIT {
            let offset = slice * 120 * MINUTE + (n + 1) * SECOND + n;
            let trace = trace_id(slice * LINES_PER_FRUIT + n);
            entries.push(format!("{offset} {fruit} u{} fruit={fruit} size={} trace={trace}", n % 2, n % 4));
        }
    }
    entries
}

fn trace_id(n: i64) -> String {
    format!("{:032x}", (n as u128 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835))
}

fn write_compacted(data: &Path) {
    let server = start(data, &[]);
    push_entries(server.address(), &fruit_entries());
    server.flush();
    server.terminate();

    let server = start_compacting(data, &[&SETTINGS[..], &["--set=compactor.min_block_bytes=0"]].concat());
    wait_until("the day index", || count_and_explain(&server, "", 800)["day_index"]["rows"] == 800);
    server.terminate();

    // A stored aggregate would answer in place of the blocks. There is none if the first query found the index.
    let aggregates = data.join("tables/_skald/aggregates");
    if aggregates.exists() {
        fs::remove_dir_all(aggregates).unwrap();
    }
    fs::remove_dir_all(data.join("wal")).unwrap();
}

/// Asserts how many entries pass `filter`. Returns the statistics of the query's steps, by name.
fn count_and_explain(server: &Server, filter: &str, expected: usize) -> Value {
    let query = url_encode(&format!("sum(count_over_time({ALL_STREAMS} {filter} [2d]))"));
    let response = server.get_json(&format!("/loki/api/v1/query?explain=true&time={END}&query={query}"));
    assert_eq!(response["data"]["result"][0]["value"][1], expected.to_string(), "{filter}");

    let steps = response["data"]["stats"]["explain"]["steps"].as_array().unwrap();
    steps.iter().map(|step| (step["step"].as_str().unwrap(), step.clone())).collect()
}

#[test]
fn reads_blocks_and_uses_their_sections() {
    for data in COMPACTED.copies() {
        fs::remove_dir_all(data.path().join("tables/_skald/days")).unwrap();
        assert_succeeds(data.path(), &["table", "check", "--rows"]);
        let server = start(data.path(), &[]);

        assert_eq!(count_and_explain(&server, "", 800)["rollup"]["rows"], 800);
        for (text, matches, index) in [("cherry", 200, "term_index"), (&trace_id(403), 1, "id_filter")] {
            let steps = count_and_explain(&server, &format!("|= `{text}`"), matches);
            // Since 0.2, a block counts a common word without its lines.
            let has_read_one = steps["lines"]["blocks"] == 1 || steps["templates"]["blocks"] == 1;
            assert!(steps[index]["blocks"] == 4 && has_read_one, "{steps}");
        }
        for (filter, matches) in [("| logfmt | size=`1`", 200), ("| user=`u1`", 400)] {
            let steps = count_and_explain(&server, filter, matches);
            assert!(steps["column_filter"]["rows"] == matches && steps["lines"].is_null(), "{steps}");
        }
        assert_eq!(server.golden_entries(), fruit_entries());
    }
}

#[test]
fn day_index_answers_without_the_blocks() {
    for data in COMPACTED.copies() {
        // Only the block of the cherries remains, so a query that falls back to a scan fails.
        for block in live_blocks(data.path()) {
            if !path_str(&block).ends_with("-0002.parquet") {
                fs::remove_file(block).unwrap();
            }
        }
        let server = start(data.path(), &[]);

        assert_eq!(count_and_explain(&server, "", 800)["day_index"]["rows"], 800);
        for (text, matches) in [("cherry", 200), (&trace_id(403), 1)] {
            assert_eq!(
                count_and_explain(&server, &format!("|= `{text}`"), matches)["day_index"]["blocks"],
                3
            );
        }

        let query = url_encode(ALL_STREAMS);
        let series = server.get_json(&format!("/loki/api/v1/series?start={START}&end={END}&match={query}"));
        assert_eq!(series["data"], json!(FRUITS.map(|fruit| json!({"app": fruit, "service_name": fruit}))));
    }
}

fn flushed_entries() -> Vec<String> {
    (1..=FLUSHES).map(|n| format!("{n} a ann line {n}")).collect()
}

fn write_flushed(data: &Path) {
    // Without a compactor, the ingester writes the checkpoint.
    let roles = "--target=distributor,ingester,querier,query-frontend";
    let server = start(data, &[roles, &format!("--set=table.checkpoint_interval={FLUSHES}")]);
    push_entries(server.address(), &["0 a ann secret"]);
    for entry in flushed_entries() {
        push_entries(server.address(), &[entry]);
        server.flush();
    }
    wait_until("the checkpoint", || data.join("tables/fake/_delta_log/_last_checkpoint").exists());
    server.terminate();

    let server = start(data, &[]);
    delete_secret(&server);
    server.terminate();
    fs::remove_dir_all(data.join("wal")).unwrap();
}

fn delete_secret(server: &Server) {
    let query = url_encode(DELETE_QUERY);
    let path = format!("/loki/api/v1/delete?start={}&end={}&query={query}", START / SECOND, END / SECOND);
    assert_eq!(server.post(&path, "text/plain", ""), (204, String::new()));
}

#[test]
fn reads_commits_alone_and_checkpoint_alone() {
    for has_checkpoint in [false, true] {
        for data in FLUSHED.copies() {
            let log = data.path().join("tables/fake/_delta_log");
            let checkpoint = find_file(&log, ".checkpoint.parquet");
            assert!(fs::read(&checkpoint).unwrap().starts_with(b"PAR1SKALDDI"));
            assert_succeeds(data.path(), &["table", "check", "--rows"]);

            for file in walk(&log) {
                let is_commit = file.extension().is_some_and(|extension| extension == "json");
                let is_unneeded = if has_checkpoint { file < checkpoint } else { !is_commit };
                if is_unneeded {
                    fs::remove_file(file).unwrap();
                }
            }

            let server = start(data.path(), &[]);
            assert_eq!(server.golden_entries(), flushed_entries());
            assert_eq!(server.get_json("/loki/api/v1/delete")[0]["query"], DELETE_QUERY);
            assert!(server.metric("skald_storage_corruptions_total") < 1.0);
        }
    }
}

#[test]
fn head_file_reveals_lost_commit() {
    for data in COMPACTED.copies() {
        fs::remove_file(find_file(data.path(), "00000000000000000001.json")).unwrap();
        assert_fails(data.path(), &["table", "check"], "missing");
    }
}

fn write_wal(data: &Path) {
    let server = start(data, &[]);
    push_entries(server.address(), &["1 a ann flushed"]);
    server.flush();
    // A protobuf push is logged with its Snappy compression, and a JSON push without.
    push_entries(server.address(), &["2 a ann grüße", "3 b bob two"]);
    server.push_lines_at("c", START + 4, &["three"]);
    server.kill();
}

#[test]
fn replays_only_unflushed_wal_records() {
    for data in WAL.copies() {
        let server = start(data.path(), &[]);
        let expected = ["1 a ann flushed", "2 a ann grüße", "3 b bob two", "4 c - three"];
        assert_eq!(server.golden_entries(), expected);

        // Queries deduplicate, so only the table shows whether the flushed record was replayed too.
        server.flush();
        let (_, log) = server.terminate();
        assert_contains(&assert_succeeds(data.path(), &["table", "check", "--rows"]), &[" 4 rows"]);
        assert!(!log.contains("corrupt"), "{log}");
    }
}

fn write_backup(backup: &Path) {
    let data = tempfile::tempdir().unwrap();
    let server = start(data.path(), &[]);
    push_entries(server.address(), &["1 a ann kept", "2 a ann secret"]);
    delete_secret(server.flush());
    server.set_rules(&json!([{"alert": "Restored", "expr": "vector(1)"}]));
    assert_succeeds(data.path(), &["backup", "--to", path_str(backup)]);
}

#[test]
fn restores_backup() {
    for backup in BACKUP.copies() {
        let restore = ["restore", "--from", path_str(backup.path())];
        let data = tempfile::tempdir().unwrap();
        assert_succeeds(data.path(), &restore);
        let server = start(data.path(), &[]);
        assert_eq!(server.golden_entries(), ["1 a ann kept"]);
        assert_contains(&server.get("/loki/api/v1/rules").1, &["alert: Restored"]);

        // Only the manifest says that the backup had this table.
        fs::remove_dir_all(backup.path().join("fake")).unwrap();
        assert_fails(&data.path().join("second"), &restore, "the table of tenant fake");
    }
}
