//! Fault injection: removes, truncates, bit-flips or rolls back a random object of each kind. The store also
//! contains files of other applications, which must survive. `SKALD_SEEDS` sets the number of rounds.
//!
//! `push_aged(app, days_ago, lines)` pushes to the stream with that `app` label. The entries belong to the
//! default tenant, `fake`. `backdate` makes the table files look old enough for the vacuum and the Delta log
//! cleanup to delete them.

use super::*;

/// A path substring and a suffix that identify each kind of object. In block names, `-c2-` means compaction
/// level 2, and `-d1` means that the first delete request was applied. In the WAL directory, the file
/// `incarnations` has an ID for each process start, and the file `covered` has the WAL position up to which
/// each tenant is flushed.
const OBJECT_KINDS: [(&str, &str); 14] = [
    ("/date=", ".parquet"),
    ("-c2-", ".parquet"),
    ("-d1", ".parquet"),
    ("_delta_log/", ".json"),
    ("_delta_log/", ".checkpoint.parquet"),
    ("_delta_log/", "_last_checkpoint"),
    ("/deletes/", ".json"),
    ("/deletes/", ".copy"),
    ("_skald/", "head.json"),
    ("_skald/", "clock.json"),
    ("_skald/vacuum/", ".json"),
    ("wal/", "incarnations"),
    ("wal/", "covered"),
    ("wal/", "last-start.json"),
];

/// Files of other applications, some named like Skald's own. Neither vacuum nor repair may touch them.
const FOREIGN_FILES: [&str; 8] = [
    "prefix/_skald/clock.json",
    "mlflow/1/artifacts/eval.parquet",
    "features/date=2026-01-01/part-0.parquet",
    "prefix/fake/date=2026-01-01/1-i-1-1-0-0123456789abcdef.parquet",
    "fake/date=2026-01-01/part-0.parquet",
    "fake/exports/all.parquet",
    "fake/_delta_log/00000000000000000000.notes",
    ".staging/job.xml",
];

#[derive(Clone, Copy, Debug)]
enum Fault {
    Remove,
    Truncate,
    FlipBit,
    RollBack,
}

/// Builds a table with flushed, compacted and rewritten blocks, a processed and a pending delete request, and
/// unflushed entries. Copies an intermediate state to `earlier`. Returns the visible lines.
fn build_table(data: &Path, earlier: &Path) -> Vec<String> {
    let mut expected = Vec::new();
    let mut push = |server: &Server, batch: i64| {
        let lines: Vec<_> = (0..40).map(|n| format!("batch={batch} n={n} status={}", 200 + n % 3)).collect();
        server.push_aged(&format!("app{}", batch % 4), 2 + batch % 4, &lines);
        expected.extend(lines);
    };
    let settings = [FAST_DELETES, "--set=table.checkpoint_interval=4", "--set=compactor.late_after=0s"];
    let server = start_compacting(data, &settings);
    for batch in 0..6 {
        push(&server, batch);
        server.flush();
    }
    // The batches cover four days, and each day becomes one block.
    wait_until("compaction", || live_blocks(data).len() == 4);
    server.terminate();
    copy_dir(data, earlier);
    let server = start_compacting(data, &settings);
    server.request_delete(r#"{app="app1"} |= "n=7 ""#);
    server.wait_for_body("/loki/api/v1/delete", "processed");
    server.terminate();
    let server = Server::start(data, &[NO_COMPACTION]);
    server.request_delete(r#"{app="app2"} |= "n=8 ""#);
    for batch in 6..9 {
        push(server.flush(), batch);
    }
    expected.retain(|line| {
        !["batch=1 n=7 ", "batch=5 n=7 ", "batch=2 n=8 "].iter().any(|deleted| line.starts_with(deleted))
    });
    expected.sort();
    assert_eq!(server.all_lines().unwrap(), expected);
    server.terminate();
    expected
}

/// Returns `true` if all queries succeed. Asserts that each one either returns the correct result or fails
/// with a reference to `skald table check`.
fn queries_succeed(server: &Server, expected: &[String]) -> bool {
    let count = |pipeline: &str, expected: usize| {
        let response =
            server.query("query", &format!("sum(count_over_time({ALL_STREAMS} {pipeline} [7d]))"))?;
        assert_eq!(response["data"]["result"][0]["value"][1], expected.to_string(), "{pipeline}");
        Ok(())
    };
    let results = [
        server.all_lines().map(|lines| assert_eq!(lines, expected)),
        count("", expected.len()),
        count("| logfmt | status = 201", expected.iter().filter(|line| line.ends_with("201")).count()),
    ];
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        assert!(error.contains("skald table check"), "{error}");
    }
    results.iter().all(Result::is_ok)
}

/// Injects `fault` into an object of `OBJECT_KINDS[kind]`, in a copy of the table under `root`. Queries must
/// be correct or fail, `table check` must detect the cause of any failure, and `table repair` may lose only
/// the lines of a corrupt block.
fn run_case(root: &Path, expected: &[String], kind: usize, fault: Fault, rng: &mut fastrand::Rng) {
    let dir = tempfile::tempdir().unwrap();
    let (substring, suffix) = OBJECT_KINDS[kind];
    let data = dir.path();
    copy_dir(&root.join("data"), data);
    let mut files = walk(data);
    files.retain(|file| path_str(file).contains(substring) && path_str(file).ends_with(suffix));
    let live = live_blocks(data);
    for path in FOREIGN_FILES.iter() {
        write_file(&data.join("tables").join(path), b"PAR1 foreign PAR1");
    }
    backdate(data);
    // Choose a recent commit: older ones precede a checkpoint, so a fault in them has no effect.
    let first = if suffix == ".json" { files.len().saturating_sub(4) } else { 0 };
    let index = rng.usize(first..files.len());
    let victim = &files[index];
    let mut content = fs::read(victim).unwrap();
    let offset = rng.usize(..content.len());
    eprintln!("{fault:?} {} at {offset}", victim.display());
    match fault {
        Fault::Remove => fs::remove_file(victim).unwrap(),
        Fault::Truncate => write_file(victim, &content[..offset]),
        Fault::FlipBit => {
            content[offset] ^= 1 << rng.u8(..8);
            write_file(victim, &content);
        }
        // An immutable object has no older version, so use the content of its predecessor.
        Fault::RollBack if index > 0 => write_file(victim, &fs::read(&files[index - 1]).unwrap()),
        Fault::RollBack => write_file(
            victim,
            &fs::read(root.join("earlier").join(victim.strip_prefix(data).unwrap())).unwrap_or_default(),
        ),
    }

    let (is_healthy, findings) = run_command(data, &["table", "check"]);
    let before = crate::support::list_files(data);
    assert_succeeds(data, &["table", "repair", "--dry-run"]);
    assert_eq!(crate::support::list_files(data), before);
    let server = start_compacting(data, &[]);
    assert!(queries_succeed(&server, expected) || !is_healthy, "`table check` missed the fault: {findings}");
    server.wait_for_compaction_round();
    queries_succeed(&server, expected);

    let report = assert_succeeds(data, &["table", "repair"]);
    // Queries use a cached snapshot, which the compactor refreshes.
    server.wait_for_compaction_round();
    let lines = server.all_lines().unwrap();
    let lost: Vec<_> = expected.iter().filter(|line| !lines.contains(line)).collect();
    assert_eq!(lines.len() + lost.len(), expected.len(), "duplicate or resurrected lines: {report}");
    // Each block has one stream with at most two batches of 40 lines. `line[6..7]` is the batch number.
    let is_reported =
        |line: &&String| report.contains(&format!("\"app{}\"", line[6..7].parse::<u8>().unwrap() % 4));
    assert!(
        lost.is_empty() || live.contains(victim) && lost.len() <= 80 && report.matches("LOST").count() == 1,
        "{report}"
    );
    assert!(lost.iter().all(is_reported), "{report}");
    server.flush().wait_for_compaction_round();
    assert!(queries_succeed(&server, &lines));
    server.terminate();
    assert_succeeds(data, &["table", "check", "--rows"]);
    for path in FOREIGN_FILES.iter() {
        assert_eq!(fs::read(data.join("tables").join(path)).unwrap(), b"PAR1 foreign PAR1");
    }
}

#[test]
fn contains_detects_and_repairs_any_fault() {
    let root = tempfile::tempdir().unwrap();
    let expected = build_table(&root.path().join("data"), &root.path().join("earlier"));
    for seed in 0..std::env::var("SKALD_SEEDS").map_or(1, |seeds| seeds.parse().unwrap()) {
        let mut rng = fastrand::Rng::with_seed(seed);
        for kind in 0..OBJECT_KINDS.len() {
            for fault in [Fault::Remove, Fault::Truncate, Fault::FlipBit, Fault::RollBack] {
                run_case(root.path(), &expected, kind, fault, &mut rng);
            }
        }
    }
}

#[test]
fn missing_block_fails_only_queries_that_read_it() {
    let (dir, server) = Server::start_temp(&[NO_COMPACTION]);
    server.push_aged("lost", 2, &["lost"]).push_aged("kept", 0, &["kept"]).flush();
    fs::remove_file(&live_blocks(dir.path())[0]).unwrap();
    assert!(server.all_lines().unwrap_err().contains("the file is missing"));
    assert!(server.metric("skald_storage_corruptions_total") > 0.0);
    assert_eq!(server.get_json("/api/v1/status")["findings"][0]["fault"], "block_damaged");
    let rule = |app: &str| json!({"alert": app, "expr": format!("count_over_time({{app={app:?}}}[5d])")});
    server.set_rules(&json!([rule("lost"), rule("kept")]));
    server.wait_for_body("/prometheus/api/v1/alerts", "kept");
    server.terminate();

    let server = Server::start(dir.path(), &["--set=limits_config.query_partial_data=true"]);
    assert_eq!(server.all_lines().unwrap(), ["kept"]);
    let response = server.query("query_range", ALL_STREAMS).unwrap();
    assert!(response["warnings"].to_string().contains("the file is missing"));
    assert_eq!(server.get(&format!("/api/v1/entries?since=160h&query={}", url_encode(ALL_STREAMS))).0, 503);

    // A rule would ignore the warning, so it fails instead of missing its alert.
    let count = url_encode(&format!("count_over_time({ALL_STREAMS}[5d])"));
    for (tags, status) in [("", 200), ("source=ruler,rule_name=lost", 500)] {
        let path = format!("/loki/api/v1/query?query={count}");
        assert_eq!(server.get_with_headers(&path, &[("X-Query-Tags", tags)]).0, status);
    }
}

#[test]
fn lost_delete_requests_fail_queries_until_repair() {
    let (dir, server) = Server::start_temp(&[]);
    server.push_aged("a", 0, &["hidden"]).flush().request_delete(ALL_STREAMS);
    server.terminate();
    fs::remove_dir_all(dir.path().join("tables/fake/_skald")).unwrap();
    let server = Server::start(dir.path(), &[]);
    assert!(server.all_lines().is_err());
    assert_fails(dir.path(), &["table", "check"], "delete requests");
    assert!(assert_succeeds(dir.path(), &["table", "repair"]).contains("LOST: later delete requests"));
    wait_until("queries to succeed", || server.all_lines() == Ok(vec!["hidden".into()]));
}

/// A repair drops a missing block from the table, and then the block's file returns. The vacuum must
/// quarantine the file (keep it for the operator) rather than delete it, so that a second repair can add it
/// back.
#[test]
fn recovers_discarded_block_that_reappears() {
    let dir = tempfile::tempdir().unwrap();
    Server::start(dir.path(), &[NO_COMPACTION]).push_aged("a", 0, &["line"]).flush();
    let block = &live_blocks(dir.path())[0];
    let moved = dir.path().join("away");
    fs::rename(block, &moved).unwrap();
    assert_succeeds(dir.path(), &["table", "repair"]);
    fs::rename(&moved, block).unwrap();
    backdate(dir.path());
    let server = start_compacting(dir.path(), &[]);
    wait_until("quarantine", || server.metric("skald_compactor_quarantined_files") == 1.0);
    assert_succeeds(dir.path(), &["table", "repair"]);
    wait_until("the recovered line", || server.all_lines().unwrap() == ["line"]);
}

/// A crash between upload and commit leaves an orphan. Its entries are flushed again, and may expire before the
/// vacuum deletes it.
#[test]
fn orphan_with_expired_entries_is_no_problem() {
    let dir = tempfile::tempdir().unwrap();
    Server::start(dir.path(), &[NO_COMPACTION]).push_aged("a", 3, &["line"]).flush();
    let block = &live_blocks(dir.path())[0];
    let moved = dir.path().join("away");
    fs::rename(block, &moved).unwrap();
    assert_succeeds(dir.path(), &["table", "repair"]);
    fs::rename(&moved, block).unwrap();

    let check = |period| ["table", "check", "--set=compactor.retention_enabled=true", period];
    assert_fails(dir.path(), &check("--set=limits_config.retention_period=30d"), "missing from the table");
    assert_succeeds(dir.path(), &check("--set=limits_config.retention_period=24h"));
}
