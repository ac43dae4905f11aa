//! Removes, truncates, flips or rolls back a random object of each kind, among foreign files, while vacuum has no delay.
//! `SKALD_SEEDS` sets the number of rounds.

use crate::*;

/// Each kind of object, by a part of its path and its suffix.
const KINDS: [(&str, &str); 14] = [
    ("/date=", ".parquet"),
    ("-c1-", ".parquet"),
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

const FOREIGN: [&str; 8] = [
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
    Flip,
    RollBack,
}

/// Builds a table with flushed, compacted and rewritten blocks, a processed and a pending delete request, and unflushed entries.
/// Leaves an older state in `earlier`. Returns the visible lines.
fn build(data: &Path, earlier: &Path) -> Vec<String> {
    let mut expected = Vec::new();
    let mut push = |server: &Server, batch: i64| {
        let lines: Vec<_> = (0..40).map(|n| format!("batch={batch} n={n} status={}", 200 + n % 3)).collect();
        server.push_lines(&format!("app{}", batch % 4), 2 + batch % 4, &lines);
        expected.extend(lines);
    };
    let settings = [FAST_DELETES, "--set=table.checkpoint_interval=4"];
    let server = start_compacting(data, &settings);
    for batch in 0..6 {
        push(&server, batch);
        server.flush();
    }
    await_condition("compaction", || live_blocks(data).len() == 4);
    server.terminate();
    copy_dir(data, earlier);
    let server = start_compacting(data, &settings);
    server.request_delete(r#"{app="app1"} |= "n=7 ""#);
    server.await_text("/loki/api/v1/delete", "processed");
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

/// Returns true if all queries succeed. Each must be correct, or fail with a pointer to the check.
fn queries_succeed(server: &Server, expected: &[String]) -> bool {
    let count = |pipeline: &str, expected: usize| {
        let response = server.query("query", &format!("sum(count_over_time({ALL} {pipeline} [7d]))"))?;
        assert_eq!(response["data"]["result"][0]["value"][1], expected.to_string(), "{pipeline}");
        Ok(())
    };
    let outcomes = [
        server.all_lines().map(|lines| assert_eq!(lines, expected)),
        count("", expected.len()),
        count("| logfmt | status = 201", expected.iter().filter(|line| line.ends_with("201")).count()),
    ];
    for error in outcomes.iter().filter_map(|outcome| outcome.as_ref().err()) {
        assert!(error.contains("skald table check"), "{error}");
    }
    outcomes.iter().all(Result::is_ok)
}

fn run_case(root: &Path, expected: &[String], kind: usize, fault: Fault, random: &mut fastrand::Rng) {
    let (dir, (part, suffix)) = (tempfile::tempdir().unwrap(), KINDS[kind]);
    let data = dir.path();
    copy_dir(&root.join("data"), data);
    let mut files = walk(data);
    files.retain(|file| text(file).contains(part) && text(file).ends_with(suffix));
    let live = live_blocks(data);
    FOREIGN.iter().for_each(|path| write(&data.join("tables").join(path), b"PAR1 foreign PAR1"));
    backdate(data);
    // Older commits lie behind a checkpoint, where a fault has no effect.
    let first = if suffix == ".json" { files.len().saturating_sub(4) } else { 0 };
    let position = random.usize(first..files.len());
    let (victim, mut content) = (&files[position], fs::read(&files[position]).unwrap());
    let offset = random.usize(..content.len());
    eprintln!("{fault:?} {} at {offset}", victim.display());
    match fault {
        Fault::Remove => fs::remove_file(victim).unwrap(),
        Fault::Truncate => write(victim, &content[..offset]),
        Fault::Flip => {
            content[offset] ^= 1 << random.u8(..8);
            write(victim, &content);
        }
        // An immutable object has no older version, so it gets the content of its predecessor.
        Fault::RollBack if position > 0 => write(victim, &fs::read(&files[position - 1]).unwrap()),
        Fault::RollBack => write(
            victim,
            &fs::read(root.join("earlier").join(victim.strip_prefix(data).unwrap())).unwrap_or_default(),
        ),
    }

    let (is_healthy, findings) = command(data, &["table", "check"]);
    let before = support::files(data);
    succeed(data, &["table", "repair", "--dry-run"]);
    assert_eq!(support::files(data), before);
    let server = start_compacting(data, &[]);
    assert!(queries_succeed(&server, expected) || !is_healthy, "the check missed it: {findings}");
    server.await_round();
    queries_succeed(&server, expected);

    let report = succeed(data, &["table", "repair"]);
    let lines = server.all_lines().unwrap();
    let lost: Vec<_> = expected.iter().filter(|line| !lines.contains(line)).collect();
    assert_eq!(lines.len() + lost.len(), expected.len(), "lines are duplicated or undeleted: {report}");
    // Each block has one stream with at most two batches.
    let is_reported =
        |line: &&String| report.contains(&format!("\"app{}\"", line[6..7].parse::<u8>().unwrap() % 4));
    assert!(
        lost.is_empty() || live.contains(victim) && lost.len() <= 80 && report.matches("LOST").count() == 1,
        "{report}"
    );
    assert!(lost.iter().all(is_reported), "{report}");
    server.flush().await_round();
    assert!(queries_succeed(&server, &lines));
    server.terminate();
    succeed(data, &["table", "check", "--rows"]);
    FOREIGN
        .iter()
        .for_each(|path| assert_eq!(fs::read(data.join("tables").join(path)).unwrap(), b"PAR1 foreign PAR1"));
}

#[test]
fn any_fault_is_contained_found_and_repaired() {
    let root = tempfile::tempdir().unwrap();
    let expected = build(&root.path().join("data"), &root.path().join("earlier"));
    for seed in 0..std::env::var("SKALD_SEEDS").map_or(1, |seeds| seeds.parse().unwrap()) {
        let mut random = fastrand::Rng::with_seed(seed);
        for kind in 0..KINDS.len() {
            for fault in [Fault::Remove, Fault::Truncate, Fault::Flip, Fault::RollBack] {
                run_case(root.path(), &expected, kind, fault, &mut random);
            }
        }
    }
}

#[test]
fn a_missing_block_affects_only_what_needs_it() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path(), &[NO_COMPACTION]);
    server.push_lines("lost", 2, &["lost"]).push_lines("kept", 0, &["kept"]).flush();
    fs::remove_file(&live_blocks(dir.path())[0]).unwrap();
    assert!(server.all_lines().unwrap_err().contains("the file is missing"));
    assert!(server.metric("skald_storage_corruptions_total") > 0.0);
    let rule = |app: &str| json!({"alert": app, "expr": format!("count_over_time({{app={app:?}}}[5d])")});
    server.set_rules(&json!([rule("lost"), rule("kept")]));
    server.await_text("/prometheus/api/v1/alerts", "kept");
    server.terminate();

    let server = Server::start(dir.path(), &["--set=limits_config.query_partial_data=true"]);
    assert_eq!(server.all_lines().unwrap(), ["kept"]);
    assert!(
        server.query("query_range", ALL).unwrap()["warnings"].to_string().contains("the file is missing")
    );
    assert_eq!(server.get(&format!("/api/v1/entries?since=160h&query={}", encoded(ALL))).0, 503);
}

#[test]
fn lost_delete_requests_fail_queries_until_a_repair_reports_them() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path(), &[]);
    server.push_lines("a", 0, &["hidden"]).flush().request_delete(ALL);
    server.terminate();
    fs::remove_dir_all(dir.path().join("tables/fake/_skald")).unwrap();
    let server = Server::start(dir.path(), &[]);
    assert!(server.all_lines().is_err());
    assert_fails(dir.path(), &["table", "check"], "delete requests");
    assert!(succeed(dir.path(), &["table", "repair"]).contains("LOST: later delete requests"));
    await_condition("service", || server.all_lines() == Ok(vec!["hidden".into()]));
}

#[test]
fn a_block_that_was_given_up_can_return() {
    let dir = tempfile::tempdir().unwrap();
    Server::start(dir.path(), &[NO_COMPACTION]).push_lines("a", 0, &["line"]).flush();
    let (block, away) = (&live_blocks(dir.path())[0], dir.path().join("away"));
    fs::rename(block, &away).unwrap();
    succeed(dir.path(), &["table", "repair"]);
    fs::rename(&away, block).unwrap();
    backdate(dir.path());
    let server = start_compacting(dir.path(), &[]);
    await_condition("quarantine", || server.metric("skald_compactor_quarantined_files") == 1.0);
    succeed(dir.path(), &["table", "repair"]);
    await_condition("the line", || server.all_lines().unwrap() == ["line"]);
}
