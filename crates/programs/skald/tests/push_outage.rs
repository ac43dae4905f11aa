//! `skald push` against a server that is down or refuses requests.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::Path;
use std::process::{Child, Output, Stdio};

use skald_harness::process::{Signal, send_signal};

use crate::support::{Server, assert_contains, list_files, poll_until, skald};

const UNREACHABLE: &str = "http://127.0.0.1:1";

/// Starts a push that reads a pipe and spools below `spool_dir`.
fn start_push(address: &str, spool_dir: &Path, flags: &[&str]) -> Child {
    let mut command = skald(&["push", "-l", "app=test", "--addr", address, "--batch-wait", "10ms"]);
    command.arg("--spool-dir").arg(spool_dir).args(flags);
    command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn wait_for_spool(spool_dir: &Path) {
    poll_until(|| !list_files(spool_dir).is_empty(), || "nothing was spooled".into());
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Sends the spool that `output` names to a new server, and returns the stored lines.
fn resume(output: &Output) -> Vec<String> {
    let diagnostics = stderr(output);
    let dir = diagnostics.split("skald push --resume '").nth(1).unwrap().split('\'').next().unwrap();
    let (_data, server) = Server::start_temp(&[]);
    let address = format!("http://{}", server.address());
    let resumed = skald(&["push", "--resume", dir, "--addr", &address]).output().unwrap();
    assert!(resumed.status.success() && !Path::new(dir).exists(), "{resumed:?}");
    let query = ["query", r#"{app="test"}"#, "--forward", "-o", "raw", "--addr", &address];
    String::from_utf8(skald(&query).output().unwrap().stdout).unwrap().lines().map(str::to_owned).collect()
}

#[test]
fn pipe_outlives_failures_and_leaves_spool_to_resume() {
    let (_data, server) = Server::start_temp(&[]);
    for address in [UNREACHABLE.to_owned(), format!("http://{}/wrong/prefix", server.address())] {
        let spool_dir = tempfile::tempdir().unwrap();
        let mut push = start_push(&address, spool_dir.path(), &["--retries", "0", "--retry-timeout", "1ms"]);
        writeln!(push.stdin.as_ref().unwrap(), "one").unwrap();
        wait_for_spool(spool_dir.path());
        writeln!(push.stdin.take().unwrap(), "two").unwrap();
        let output = push.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert_contains(&stderr(&output), &["pushed 0 entries in 0 requests; 2 entries were spooled\n"]);
        assert_eq!(resume(&output), ["one", "two"]);
    }
}

#[test]
fn spools_pipe_after_termination() {
    let spool_dir = tempfile::tempdir().unwrap();
    let mut push = start_push(UNREACHABLE, spool_dir.path(), &["--retry-timeout", "1h"]);
    let mut pipe = push.stdin.take().unwrap();
    write!(pipe, "step 1\nunfinished").unwrap();
    wait_for_spool(spool_dir.path());
    send_signal(&push, Signal::TERM).unwrap();
    drop(pipe);
    let output = push.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(130), "{output:?}");
    assert_eq!(resume(&output), ["step 1", "unfinished"]);
}

#[test]
fn reads_pipe_to_its_end_despite_signals() {
    let spool_dir = tempfile::tempdir().unwrap();
    let mut push = start_push(UNREACHABLE, spool_dir.path(), &["--retry-timeout", "1h"]);
    let mut pipe = push.stdin.take().unwrap();
    let mut diagnostics = BufReader::new(push.stderr.take().unwrap());
    writeln!(pipe, "step 1").unwrap();
    wait_for_spool(spool_dir.path());
    for signal in
        [Signal::HUP, Signal::USR1, Signal::USR2, Signal::QUIT, Signal::ALARM, Signal::XCPU, Signal::TERM]
    {
        send_signal(&push, signal).unwrap();
    }
    assert!(diagnostics.by_ref().lines().any(|line| line.unwrap().contains("until the pipe is closed")));
    send_signal(&push, Signal::TERM).unwrap();
    writeln!(pipe, "checkpoint saved").unwrap();
    drop(pipe);
    let mut output = push.wait_with_output().unwrap();
    diagnostics.read_to_end(&mut output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(130), "{output:?}");
    assert_eq!(resume(&output), ["step 1", "checkpoint saved"]);
}

#[test]
fn file_fails_after_retries_without_spool() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("a.log");
    std::fs::write(&file, "one\ntwo\n").unwrap();
    let flags = ["--retries", "0", "--retry-timeout", "1h", file.to_str().unwrap()];
    let output = start_push(UNREACHABLE, dir.path(), &flags).wait_with_output().unwrap();
    assert_eq!((output.status.code(), list_files(dir.path()).len()), (Some(1), 1), "{output:?}");
    assert_contains(
        &stderr(&output),
        &["2 entries were not acknowledged\n", "error: ", "failed to connect to"],
    );
}
