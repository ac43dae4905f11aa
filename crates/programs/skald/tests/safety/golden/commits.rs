//! The stores that real builds of the commits in `docs/internals/formats.md` wrote.
//!
//! Each has a live `store` of a killed server, its `archive`, and a `backup`. The first commit had no backups, so that one is an export.
//! The store has a merged block, flushed ones, a repeated push, a checkpoint, a pending delete request, and one entry in the WAL.

use super::*;

const COMMITS: [&str; 4] = ["91e5a6b7", "aa3ce643", "3b0a144a", "b321e8e0"];
/// Those of the block versions 1 and 2.
const OUTDATED: [&str; 2] = ["91e5a6b7", "aa3ce643"];
const MIGRATE: [&str; 2] = ["table", "migrate"];
const FLUSHES: i64 = 10;

fn copy(commit: &str) -> TempDir {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/commits").join(commit);
    assert_eq!(checksums(&directory), read_text(&directory.with_extension("crc32")));
    let copy = TempDir::with_prefix(format!("{commit}-")).unwrap();
    copy_dir(&directory, copy.path());
    copy
}

/// Returns what was pushed, less the deleted entry, in the notation of [`Server::golden_entries`].
fn expected(has_unflushed: bool) -> Vec<String> {
    let mut entries = vec![(DAY + 106, "a bob secret after the request".to_owned())];
    entries.extend(has_unflushed.then(|| (DAY + 107, "c ann unflushed".to_owned())));
    for flush in 0..=FLUSHES {
        for n in 0..12 {
            let (app, line) = match n % 3 {
                0 => ("a", format!(r#"{{"level": "info", "n": {n}, "k": {flush}}}"#)),
                1 => (r#"b"é\"#, format!("level=error n={n} k={flush} grüße")),
                _ => ("c", format!("text {flush} {n}\nsecond line")),
            };
            let user = ["ann", "bob", "-", "-"][n as usize % 4];
            entries.push((flush / FLUSHES * DAY + n * 1_000_000_007 + flush, format!("{app} {user} {line}")));
        }
    }
    entries.sort();
    entries.into_iter().map(|(offset, entry)| format!("{offset} {entry}")).collect()
}

#[test]
fn store_and_archive_return_each_entry_once() {
    for commit in COMMITS {
        let copy = copy(commit);
        let [store, archive] = ["store", "archive"].map(|name| copy.path().join(name));
        let setting = format!(
            "--set=compactor.archive.filesystem.chunks_directory={}",
            archive.join("tables").display()
        );
        assert_succeeds(&store, &[&MIGRATE[..], &[&setting]].concat());
        assert!(!assert_succeeds(&store, &MIGRATE).contains("migrated"), "{commit}");

        assert_succeeds(&store, &["table", "check", "--rows"]);
        assert_eq!(start(&store, &[]).golden_entries(), expected(true), "{commit}");

        let retention =
            ["--set=compactor.retention_enabled=true", "--set=limits_config.retention_period=24h"];
        assert_eq!(
            start(&archive, &retention).golden_entries(),
            ["1 old ann archived", "2 old - archived too"]
        );
    }
}

#[test]
fn restore_needs_no_further_step() {
    for commit in COMMITS {
        let copy = copy(commit);
        let backup = copy.path().join("backup");
        let before = checksums(&backup);
        let restore = ["restore", "--from", path_str(&backup), "--tenant=fake"];
        let mut expected = expected(false);
        if commit == COMMITS[0] {
            // Its export took no notice of a pending request.
            let next = expected.iter().position(|entry| entry.contains("secret")).unwrap();
            expected.insert(next, format!("{} a ann secret", DAY + 105));
        }

        let empty = copy.path().join("empty");
        assert_succeeds(&empty, &restore[..3]);
        assert_eq!(start(&empty, &[]).golden_entries(), expected, "{commit}");

        let used = copy.path().join("used");
        start(&used, &[]).terminate();
        assert_succeeds(&used, &restore);
        assert_eq!(start(&used, &[]).golden_entries(), expected, "{commit}");
        assert_eq!(checksums(&backup), before);
    }
}

#[test]
fn outdated_blocks_give_the_right_answer_or_name_the_command() {
    for commit in OUTDATED {
        let copy = copy(commit);
        let store = copy.path().join("store");
        assert_fails(&store, &["table", "check"], "skald table migrate");

        let server = start(&store, &[]);
        let filters = ["", "|= `grüße`", "|= `second`", "| user=`bob`", "| logfmt | n=`4`", "|= `absent`"];
        let answers = || {
            filters.map(|filter| {
                let query = url_encode(&format!("sum(count_over_time({ALL_STREAMS} {filter} [2d]))"));
                server.get(&format!("/loki/api/v1/query?time={END}&query={query}")).1
            })
        };
        let before = answers();
        assert_contains(&before[1], &["skald table migrate"]);

        // The server keeps running, and learns of the migration with its next commit.
        assert_succeeds(&store, &MIGRATE);
        server.flush();
        let result = |answer: &str| serde_json::from_str::<Value>(answer).unwrap()["data"]["result"].clone();
        for (before, after) in before.iter().zip(answers()) {
            assert!(
                before.contains("skald table migrate") || result(before) == result(&after),
                "{before} {after}"
            );
        }
        assert_eq!(server.golden_entries(), expected(true), "{commit}");
    }
}

#[test]
fn interrupted_migration_goes_on() {
    for commit in OUTDATED {
        let copy = copy(commit);
        let store = copy.path().join("store");
        let table = store.join("tables/fake");

        // The replacements were uploaded, but not committed.
        let finished = copy.path().join("finished");
        copy_dir(&store, &finished);
        assert_succeeds(&finished, &MIGRATE);
        for day in ["date=2025-01-15", "date=2025-01-16"] {
            copy_dir(&finished.join("tables/fake").join(day), &table.join(day));
        }

        // Then only some were committed, because one block was damaged.
        let block =
            live_blocks(&store).into_iter().max_by_key(|block| block.metadata().unwrap().len()).unwrap();
        let intact = fs::read(&block).unwrap();
        let mut damaged = intact.clone();
        damaged[30..400].fill(0x55);
        write_file(&block, &damaged);
        assert_fails(&store, &MIGRATE, path_str(block.strip_prefix(&table).unwrap()));

        write_file(&block, &intact);
        assert_contains(&assert_succeeds(&store, &MIGRATE), &["migrated 1 blocks"]);
        assert_eq!(start(&store, &[]).golden_entries(), expected(true), "{commit}");
    }
}

#[test]
fn damaged_table_is_migrated_and_repaired() {
    const REPAIR: [&str; 2] = ["table", "repair"];
    for commit in OUTDATED {
        for damage in ["log", "commit", "block"] {
            let copy = copy(commit);
            let store = copy.path().join("store");
            let log = store.join("tables/fake/_delta_log");
            let mut expected = expected(true);
            match damage {
                "log" => {
                    fs::remove_dir_all(log).unwrap();
                    // Only the log told that this block, which awaits vacuum, was archived.
                    expected.insert(2, "1 old ann archived".to_owned());
                    expected.insert(4, "2 old - archived too".to_owned());
                }
                "commit" => {
                    let last = walk(&log).into_iter().rfind(|file| path_str(file).ends_with(".json"));
                    write_file(&last.unwrap(), b"{");
                }
                _ => {
                    write_file(&find_file(&store, "-d1-0.parquet"), b"PAR1");
                    expected.retain(|entry| !entry.contains("after the request"));
                }
            }

            assert_fails(&store, &MIGRATE, "skald table repair");
            assert_succeeds(&store, &REPAIR);
            assert_succeeds(&store, &MIGRATE);
            assert_succeeds(&store, &["table", "check", "--rows"]);
            assert_eq!(start(&store, &[]).golden_entries(), expected, "{commit} {damage}");
        }
    }
}

#[test]
fn export_has_the_undeleted_entries_of_its_range_once() {
    let copy = copy("3b0a144a");
    let store = copy.path().join("store");
    let export = copy.path().join("export");
    let into = format!("--into={}", export.join("tables").display());
    let from = |time: &str| assert_succeeds(&store, &["table", "export", &into, "--from", time]);

    from("2025-01-15T00:00:05Z");
    let is_in_range = |entry: &String| entry.split(' ').next().unwrap().parse::<i64>().unwrap() >= 5 * SECOND;
    let in_range: Vec<_> = expected(false).into_iter().filter(is_in_range).collect();
    assert_eq!(start(&export, &[]).golden_entries(), in_range);

    assert_contains(&from("2025-01-15T00:00:05Z"), &["copied 0 blocks"]);
    from("2025-01-01T00:00:00Z");
    assert_eq!(start(&export, &[]).golden_entries(), expected(false));
    assert_fails(
        &store,
        &["table", "export", "--into", path_str(&copy.path().join("backup"))],
        "it is a backup",
    );
}

/// Returns the writer version that another engine finds in the log of `table`: that of its newest commit with a protocol.
fn writer_version(table: &Path) -> i64 {
    let commits =
        walk(&table.join("_delta_log")).into_iter().filter(|file| path_str(file).ends_with(".json"));
    let text: String = commits.map(|file| read_text(&file)).collect();
    let protocol = text.lines().rfind(|line| line.starts_with(r#"{"protocol""#)).unwrap();
    serde_json::from_str::<Value>(protocol).unwrap()["protocol"]["minWriterVersion"].as_i64().unwrap()
}

#[test]
fn table_becomes_protected_and_stays_so() {
    let copy = copy("3b0a144a");
    let store = copy.path().join("store");
    let table = store.join("tables/fake");
    assert_eq!(writer_version(&table), 2);

    let server = start(&store, &[]);
    wait_until("the protection", || writer_version(&table) == 7);
    server.terminate();
    assert!(store.join("tables/_skald/formats/writes-4").exists());

    let backup = copy.path().join("second backup");
    let restored = copy.path().join("restored");
    assert_succeeds(&store, &["backup", "--to", path_str(&backup)]);
    assert_succeeds(&restored, &["restore", "--from", path_str(&backup)]);
    fs::remove_dir_all(table.join("_delta_log")).unwrap();
    assert_succeeds(&store, &["table", "repair"]);
    for table in [backup.join("fake"), restored.join("tables/fake"), table] {
        assert_eq!(writer_version(&table), 7, "{}", table.display());
    }
}
