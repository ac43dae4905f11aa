//! The input side of `skald push`: directories, timestamps and `--tee`, run against a server process.

use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::Value;
use skald_model::rfc3339;
use skald_model::time::{DAY, SECOND};

use crate::support::{Server, assert_contains, now, skald};

fn client(server: &Server, arguments: &[&str]) -> Command {
    let mut command = skald(arguments);
    command.env("SKALD_ADDR", format!("http://{}", server.address()));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn push(server: &Server, arguments: &[&str], path: &Path) -> (Option<i32>, String) {
    let Output { status, stderr, .. } =
        client(server, &[&["push"], arguments].concat()).arg(path).output().unwrap();
    (status.code(), String::from_utf8(stderr).unwrap())
}

/// Returns the timestamp, line and `filename` label of each entry of the last 20 days.
fn entries(server: &Server) -> Vec<(i64, String, String)> {
    let query =
        ["query", r#"{job="skald-push"}"#, "--since", "20d", "--to", "now+1m", "--forward", "-o", "jsonl"];
    let output = client(server, &query).output().unwrap();
    let entry = |line: &str| {
        let json: Value = serde_json::from_str(line).unwrap();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let timestamp = rfc3339::parse(text(&json["timestamp"]).as_bytes()).unwrap();
        (timestamp, text(&json["line"]), text(&json["labels"]["filename"]))
    };
    String::from_utf8(output.stdout).unwrap().lines().map(entry).collect()
}

fn days_ago(days: i64) -> i64 {
    (now() - days * DAY) / SECOND * SECOND
}

#[test]
fn pushing_directory_twice_stores_its_text_files_once() {
    let (_dir, server) = Server::start_temp(&[]);
    let logs = tempfile::tempdir().unwrap();
    let time = days_ago(2);
    let file = logs.path().join("b.log");
    let line = format!("{} retrying", rfc3339::format(time));
    let lines = ["banner", &line, &line, "", "Traceback"];
    std::fs::write(&file, lines.join("\n")).unwrap();
    std::fs::write(logs.path().join("a.pt"), b"PK\x03\x04").unwrap();
    for _ in 0..2 {
        let (code, stderr) = push(&server, &[], logs.path());
        assert_eq!(code, Some(1), "{stderr}");
        assert_contains(&stderr, &["a.pt", &rfc3339::format(time)]);
    }
    let expected =
        (time..).zip(lines).map(|(time, line)| (time, line.to_owned(), file.display().to_string()));
    assert_eq!(entries(&server), expected.collect::<Vec<_>>());
}

#[test]
fn old_file_is_stored_now_or_imported() {
    let (dir, server) = Server::start_temp(&["--set", "limits_config.reject_old_samples_max_age=24h"]);
    let time = days_ago(2);
    let file = dir.path().join("a.log");
    std::fs::write(&file, format!("{} old\n", rfc3339::format(time))).unwrap();
    let (code, stderr) = push(&server, &[], &file);
    assert_eq!((code, stderr.matches("--timestamps line").count()), (Some(0), 1), "{stderr}");
    assert_eq!(push(&server, &["--timestamps", "line"], &file).0, Some(0));
    let times: Vec<_> = entries(&server).into_iter().map(|(time, ..)| time).collect();
    assert!(matches!(times[..], [own, current] if own == time && current > time + DAY), "{times:?}");
}

#[test]
fn pushes_own_timestamps_without_import_permission() {
    let (dir, server) = Server::start_temp(&["--set", "auth_enabled=true"]);
    let file = dir.path().join("a.log");
    std::fs::write(&file, format!("{} recent\n", rfc3339::format(days_ago(1)))).unwrap();
    let (code, stderr) = push(&server, &["--timestamps", "line", "--tenant", "a"], &file);
    assert_eq!(code, Some(0), "{stderr}");
    assert_contains(&stderr, &["does not permit imports", "pushed 1 entry", "--tenant 'a'"]);
}

#[test]
#[cfg(target_os = "linux")]
fn accepts_file_name_that_is_not_utf8() {
    use std::os::unix::ffi::OsStrExt as _;

    let (dir, server) = Server::start_temp(&[]);
    let file = dir.path().join(std::ffi::OsStr::from_bytes(b"gr\xfcn.log"));
    std::fs::write(&file, "line\n").unwrap();
    assert_eq!(push(&server, &[], &file).0, Some(0));
    assert!(entries(&server)[0].2.ends_with(r"gr\xfcn.log"));
}

#[test]
fn tee_copies_progress_bar_at_once_and_outlives_its_output() {
    let (_dir, server) = Server::start_temp(&[]);
    let mut child = client(&server, &["push", "--tee"]).stdin(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let mut stdout = child.stdout.take().unwrap();
    let mut copy = [0; 4];
    stdin.write_all(b"\r0%\xff").unwrap();
    stdout.read_exact(&mut copy).unwrap();
    assert_eq!(&copy, b"\r0%\xff");
    drop(stdout);
    writeln!(stdin, "{}ERROR loss is nan", "\repoch 1:  50%|#####     |".repeat(20_000)).unwrap();
    drop(stdin);
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(entries(&server).last().unwrap().1.ends_with("ERROR loss is nan"));
}
