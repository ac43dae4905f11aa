//! The client commands (`query`, `push`, `tail` and others), run against a server process.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Output, Stdio};

use serde_json::{Value, json};
use skald_harness::process::{Signal, send_signal};
use skald_model::time::SECOND;

use crate::support::{Server, assert_contains, now, poll_until, skald};

/// Returns a command that connects to `server` and whose standard error is captured.
fn client(server: &Server, arguments: &[&str]) -> Command {
    let mut command = skald(arguments);
    command.env("SKALD_ADDR", format!("http://{}", server.address())).stderr(Stdio::piped());
    command
}

/// Runs a command against a server, with `input` on standard input.
fn run_client(server: &Server, arguments: &[&str], input: &str) -> Output {
    run_with_stdin(&mut client(server, arguments), input)
}

fn run_with_stdin(command: &mut Command, input: &str) -> Output {
    let command = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut pipe = child.stdin.take().unwrap();
    let input = input.to_owned();
    let writer = std::thread::spawn(move || pipe.write_all(input.as_bytes()));
    let output = child.wait_with_output().unwrap();
    writer.join().unwrap().unwrap();
    output
}

/// Runs a client command, asserts that it succeeds, and returns its standard output.
fn client_stdout(server: &Server, arguments: &[&str], input: &str) -> String {
    let output = run_client(server, arguments, input);
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn queries_pushed_lines() {
    let (_dir, server) = Server::start_temp(&[]);
    let args = ["push", "-l", "app=demo", "-l", "env=test", "-m", "trace_id=7f"];
    let pushed = run_client(&server, &args, "one\ntwo\nthree");
    assert!(pushed.status.success(), "{pushed:?}");
    let summary = r#"pushed 3 entries in 1 request
to view them: skald query '{app="demo", env="test"}' --from "#;
    assert!(stderr(&pushed).starts_with(summary), "{pushed:?}");

    let raw = |arguments: &[&str]| {
        client_stdout(&server, &[&["query", r#"{app="demo"}"#, "-o", "raw"], arguments].concat(), "")
    };
    assert_eq!(raw(&[]), "three\ntwo\none\n");
    assert_eq!(raw(&["--forward", "-n", "2"]), "one\ntwo\n");
    let line = client_stdout(&server, &["query", r#"{app="demo"} |= "two""#, "-o", "jsonl"], "");
    let json: Value = serde_json::from_str(&line).unwrap();
    assert_eq!(json["line"], "two");
    assert_eq!(json["labels"]["env"], "test");
    assert_eq!(json["metadata"]["trace_id"], "7f");

    let default_output = run_client(&server, &["query", r#"{app="demo"}"#, "--utc", "--stats"], "");
    let stdout = String::from_utf8(default_output.stdout.clone()).unwrap();
    assert!(stdout.lines().all(|line| line.contains("Z {} ")) && !stdout.contains('\x1b'), "{stdout}");
    let diagnostics = stderr(&default_output);
    assert_contains(&diagnostics, &[r#"common labels: {app="demo""#, "processed "]);

    assert_eq!(
        client_stdout(&server, &["query", "--instant", r#"sum(count_over_time({app="demo"}[5m]))"#], ""),
        "VALUE  LABELS\n    3  {}\n"
    );
    let args = ["query", r#"count_over_time({app="demo"}[5m])"#, "--step", "10m", "-o", "jsonl"];
    let steps = client_stdout(&server, &args, "");
    assert!(steps.lines().all(|line| line.contains(r#""app":"demo""#)), "{steps}");

    let labels = client_stdout(&server, &["labels"], "");
    assert!(labels.lines().any(|name| name == "app") && labels.lines().any(|name| name == "env"), "{labels}");
    assert_eq!(client_stdout(&server, &["labels", "app"], ""), "demo\n");
    assert_eq!(client_stdout(&server, &["labels", "env", "--selector", r#"{app="demo"}"#], ""), "test\n");

    let series = client_stdout(&server, &["series", "app:demo"], "");
    assert_eq!(series, "{app=\"demo\", env=\"test\", service_name=\"demo\"}\n");
    assert!(client_stdout(&server, &["series", "--analyze-labels"], "").starts_with("LABEL"));
    let stats = client_stdout(&server, &["stats", "app:demo", "--volume", "--by", "env"], "");
    assert_contains(&stats, &["streams  1\n", "entries  3\n", r#"{env="test"}"#]);

    let csv = client_stdout(&server, &["query", "two", "-o", "csv", "--include-label", "trace_id"], "");
    assert!(csv.starts_with("timestamp,trace_id,line\r\n") && csv.ends_with("Z,7f,two\r\n"), "{csv}");
}

#[test]
fn explains_queries() {
    let (_dir, server) = Server::start_temp(&[]);
    client_stdout(&server, &["push", "-l", "app=demo"], "one\ntwo\nthree");
    let count = r#"count_over_time({app="demo"}[5m])"#;
    for query in [&[r#"{app="demo"}"#][..], &["--instant", count]] {
        let output = run_client(&server, &[&["query", "--explain", "--quiet"], query].concat(), "");
        let plan = stderr(&output).split_whitespace().collect::<Vec<_>>().join(" ");
        // The first step reads 3 rows with 11 bytes of lines from the ingester, and no blocks or pages.
        assert!(plan.starts_with("STEP BLOCKS PAGES ROWS BYTES TIME ingester - - 3 11"), "{query:?}: {plan}");
    }
}

#[test]
fn paginates_large_results() {
    let (dir, server) = Server::start_temp(&[]);
    // Four entries share each timestamp, so that page boundaries fall between entries with equal timestamps.
    let start = now() - 60_000_000_000;
    let mut input = String::new();
    let mut expected = Vec::new();
    for index in 0..12_000i64 {
        let time = start + index / 4;
        let app = index % 3;
        let line = format!("line {index:05}");
        input +=
            &format!("{{\"timestamp\":\"{time}\",\"line\":\"{line}\",\"labels\":{{\"app\":\"{app}\"}}}}\n");
        expected.push((time, line));
    }
    let file = dir.path().join("input.jsonl");
    std::fs::write(&file, input).unwrap();
    let args = ["push", "--format", "jsonl", "--batch-bytes", "64KB", file.to_str().unwrap()];
    let pushed = run_client(&server, &args, "");
    assert!(stderr(&pushed).starts_with("pushed 12,000 entries in "), "{pushed:?}");

    for (arguments, forward) in
        [(&["--forward", "--batch", "5000"][..], true), (&["--batch", "999"][..], false)]
    {
        let query = [&["query", r#"{app=~".+"}"#, "-n", "0", "-o", "jsonl"], arguments].concat();
        let found = client_stdout(&server, &query, "");
        let mut times = Vec::new();
        let mut lines = Vec::new();
        for line in found.lines() {
            let entry: Value = serde_json::from_str(line).unwrap();
            times.push(entry["timestamp"].as_str().unwrap().to_owned());
            lines.push(entry["line"].as_str().unwrap().to_owned());
        }
        let sorted = if forward { times.is_sorted() } else { times.iter().rev().is_sorted() };
        assert!(sorted, "{arguments:?}: entries are out of order");
        lines.sort();
        assert_eq!(lines, expected.iter().map(|(_, line)| line.clone()).collect::<Vec<_>>(), "{arguments:?}");
    }
    // This page size exceeds the server's limit, so the client must reduce it.
    let args = ["query", r#"{app=~".+"}"#, "-n", "7000", "--batch", "20000", "-o", "raw"];
    let limited = client_stdout(&server, &args, "");
    assert_eq!(limited.lines().count(), 7000);
}

#[test]
fn jsonl_output_round_trips_through_push() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(&dir.path().join("a"), &[]);
    let other = Server::start(&dir.path().join("b"), &[]);
    run_client(&server, &["push", "-l", "app=demo", "-m", "k=v"], "one\n{\"two\": 2}\n");
    let query = ["query", r#"{app="demo"}"#, "-o", "jsonl", "-n", "0"];
    let copied = client_stdout(&server, &query, "");
    assert!(run_client(&other, &["push", "-f", "jsonl"], &copied).status.success());
    assert_eq!(client_stdout(&other, &query, ""), copied);
}

#[test]
fn reports_errors_and_exit_codes() {
    let (_dir, server) = Server::start_temp(&[]);
    let input = r#"{"line":"good","labels":{"app":"demo"}}
not json
{"line":"old","timestamp":1,"labels":{"app":"demo"}}
"#;
    let output = run_client(&server, &["push", "-f", "jsonl"], input);
    let diagnostics = stderr(&output);
    assert_eq!(output.status.code(), Some(1), "{diagnostics}");
    assert!(diagnostics.contains("standard input, line 2: invalid JSON entry"), "{diagnostics}");
    assert_contains(
        &diagnostics,
        &[
            "timestamp too old",
            "pushed 1 entry in 1 request; 1 entry was rejected",
            "1 input lines were invalid",
        ],
    );
    assert_eq!(client_stdout(&server, &["query", r#"{app="demo"}"#, "-o", "raw"], ""), "good\n");
    assert_eq!(client_stdout(&server, &["query", "GOOD app=demo -bad", "-o", "raw"], ""), "good\n");

    let invalid = run_client(&server, &["query", r#"{app="demo"#], "");
    assert_eq!(invalid.status.code(), Some(1));
    assert!(stderr(&invalid).starts_with("error: /api/v1/search: server returned 400"), "{invalid:?}");
    assert_eq!(run_client(&server, &["query", "{a=\"b\"}", "--from", "noon"], "").status.code(), Some(1));
    assert_eq!(run_client(&server, &["query", "--no-such-flag"], "").status.code(), Some(2));
    let unreachable =
        run_with_stdin(skald(&["labels", "--addr", "http://127.0.0.1:1"]).env_remove("SKALD_ADDR"), "");
    assert_contains(&stderr(&unreachable), &["failed to connect to http://127.0.0.1:1: ", "--addr"]);
}

#[test]
fn empty_answers_say_what_was_searched_and_what_exists() {
    let (_dir, server) = Server::start_temp(&[]);
    let said = |arguments: &[&str]| {
        let output = run_client(&server, arguments, "");
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        stderr(&output)
    };
    assert_contains(&said(&["errors"]), &["searched: all logs", "no logs yet", "--tenant"]);

    server.push(&[(now() - 60_000_000_000, "one"), (now() - 60_000_000_000, "two")]);
    let values = "The values of the label app are test.";
    for command in ["query", "errors", "patterns", "compare", "cost", "series", "stats"] {
        assert_contains(&said(&[command, "app:shop"]), &["searched: ", "shop", values]);
    }
    for (arguments, expected) in [
        (&["errors", "app:shop", "-o", "json"][..], values),
        (&["query", "--instant", r#"rate({app="test"}[1h]) / rate({app="shop"}[1h])"#], values),
        (&["compare", "one", "--baseline", "app:shop"], values),
        (&["runs", "--query", "app:shop"], values),
        (&["delete", "preview", "app:shop", "--since", "1h"], "nothing matches"),
        (&["errors", "three"], "show what is there"),
        (&["errors"], "ignores standard input"),
        (&["labels", "team"], "The stream labels are app, service_name."),
        (&["labels", "--from", "2020-01-01", "--to", "2020-01-02"], "All logs are newer"),
        (&["errors", "one"], "service:NAME selects a service"),
        (&["query", "--limit", "1"], "stopped at --limit 1"),
        (&["query", "one"], "for older lines, use --since"),
        (&["errors", "test"], "did you mean: service:test"),
        (&["query", "pod/one"], "Try: one"),
        (&["query", "one", "mistyped.log"], "run `skald view mistyped.log`"),
    ] {
        assert_contains(&said(arguments), &[expected]);
    }
    assert_eq!(said(&["errors", "app:shop", "--quiet"]), "");
}

#[test]
fn limit_of_runs_counts_those_that_pass_the_filter() {
    let (_dir, server) = Server::start_temp(&[]);
    let crash =
        ["Traceback (most recent call last):", r#"  File "fit.py", line 1, in <module>"#, "KeyError: 'a'"];
    for (minutes, name, lines) in [(30, "old", &crash[..]), (20, "new", &crash), (10, "good", &["step 9/9"])]
    {
        let labels = json!({"app": "fit", "job_name": name, "pod": name});
        server.push_lines(&labels, now() - minutes * 60 * SECOND, SECOND, lines.iter().copied());
    }

    let list = client_stdout(&server, &["runs", "--status", "failed", "-n", "1", "-o", "json"], "");
    let list: Value = serde_json::from_str(&list).unwrap();
    let [run] = &list["runs"].as_array().unwrap()[..] else { panic!("{list}") };
    assert_eq!(run["id"], "new");
}

#[test]
fn runs_shows_each_execution_with_its_own_cause() {
    let (_dir, server) = Server::start_temp(&[]);
    let first = now() / SECOND - 600;
    let trials = [("a", "KeyError: 'lr'", 1), ("b", "done", 0), ("c", "ValueError: bad \u{7} shape", 2)];
    for ((command, line, exit_code), start) in trials.into_iter().zip(first..) {
        let mut labels = json!({"app": "fit", "job_id": "sweep", "command_id": command});
        server.push_lines(&labels, (start + 29) * SECOND, SECOND, [line]);

        let state = if exit_code == 0 { "succeeded" } else { "failed" };
        let report = json!({
            "id": "sweep", "name": "train.py", "part": command, "command_id": command, "state": state,
            "exit_code": exit_code, "start_second": start, "end_second": start + 30,
        });
        labels["stream"] = json!("run_state");
        server.push_lines(&labels, (start + 30) * SECOND, SECOND, [report.to_string()]);
    }

    // The rows of the executions, without their dates and times.
    let rows = |arguments: &[&str]| {
        let text = client_stdout(&server, arguments, "");
        let is_time =
            |word: &&str| word.starts_with(|c: char| c.is_ascii_digit()) && word.contains(['-', ':']);
        let rows = text.lines().filter(|line| line.trim_start().starts_with("train.py "));
        Vec::from_iter(
            rows.map(|row| Vec::from_iter(row.split_whitespace().filter(|word| !is_time(word))).join(" ")),
        )
    };
    assert_eq!(
        rows(&["runs"]),
        ["train.py a failed code 30s - KeyError: 'lr'", "train.py c failed code 30s - ValueError: bad shape"]
    );
    assert_eq!(
        rows(&["runs", "sweep"]),
        [
            "train.py a failed code 30s 1 KeyError: 'lr'",
            "train.py b succeeded - 30s 0",
            "train.py c failed code 30s 2 ValueError: bad shape",
        ]
    );
}

#[test]
fn query_exits_cleanly_on_broken_pipe() {
    let (_dir, server) = Server::start_temp(&[]);
    let line = "x".repeat(200);
    let input = format!("{line}\n").repeat(5000);
    assert!(run_client(&server, &["push", "-l", "app=demo"], &input).status.success());
    let mut child = client(&server, &["query", r#"{app="demo"}"#, "-n", "0", "--batch", "100", "-o", "raw"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), stderr(&output).as_str()), (Some(0), ""));
}

#[test]
fn interrupted_push_sends_buffered_lines() {
    let (_dir, server) = Server::start_temp(&[]);
    let mut child =
        client(&server, &["push", "-l", "app=demo", "--batch-wait", "1h", "--batch-bytes", "64KB"])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
    let mut pipe = child.stdin.take().unwrap();
    // The long line does not fit in the batch, so the client sends the three short lines and buffers the long
    // one. Once the short lines reach the server, the test knows that the long line is buffered.
    writeln!(pipe, "x\nx\nx\n{}", "y".repeat(100_000)).unwrap();
    let query = || client_stdout(&server, &["query", r#"{app="demo"} |= "x""#, "-o", "raw"], "");
    poll_until(|| !query().is_empty(), || server.log());

    // The pipe stays open, so only a repeated Ctrl-C ends the push.
    let interrupt = || {
        send_signal(&child, Signal::INT).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(100));
        child.try_wait().unwrap().is_some()
    };
    poll_until(interrupt, || "the push to exit".to_owned());
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(130), "{output:?}");
    assert!(stderr(&output).contains("\npushed 4 entries"), "{output:?}");
    drop(pipe);
}

#[test]
fn tail_prints_existing_and_new_lines() {
    let (_dir, server) = Server::start_temp(&[]);
    let push = |line: &str| assert!(run_client(&server, &["push", "-l", "app=demo"], line).status.success());
    push("before");
    let mut child = client(&server, &["tail", r#"{app="demo"} != "hidden""#, "-o", "raw"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "before");
    push("hidden");
    push("after");
    assert_eq!(lines.next().unwrap().unwrap(), "after");
    send_signal(&child, Signal::INT).unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), stderr(&output).as_str()), (Some(130), ""));
}

#[test]
fn collect_subcommand_runs_collector() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("promtail.yaml");
    std::fs::write(&file, "clients: [{url: \"http://127.0.0.1:9/loki/api/v1/push\"}]\n").unwrap();
    let config = format!("-config.file={}", file.display());
    let output = run_with_stdin(&mut skald(&["collect", &config, "-dry-run", "-stdin"]), "a line\n");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && stdout.contains("a line"), "{output:?}");
}

#[test]
fn collect_subcommand_says_how_to_build_a_missing_collector() {
    // A copy could still be open for writing in a process that another test has forked, and then would not start.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let alone = dir.path().join("skald");
    std::fs::hard_link(env!("CARGO_BIN_EXE_skald"), &alone).unwrap();

    let output = std::process::Command::new(alone).args(["collect", "--version"]).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(stderr(&output).contains("--package skald-collector"), "{output:?}");
}

#[test]
fn verdict_is_no_success_if_a_file_cannot_be_read() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("slurm-2.out"), "step=1 loss=0.5\n").unwrap();
    let exit_code = || skald(&["runs", "--exit-verdict"]).arg(dir.path()).output().unwrap().status.code();
    assert_eq!(exit_code(), Some(0));

    std::fs::write(dir.path().join("slurm-2.err.gz"), b"\x1f\x8b\x08\0\0\0\0\0\0\x03damaged").unwrap();
    assert_eq!(exit_code(), Some(1));
}
