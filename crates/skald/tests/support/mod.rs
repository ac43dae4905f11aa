//! `skald-harness` for the binary that Cargo built, with methods that panic instead of returning errors.
#![expect(clippy::unwrap_used, reason = "a test that cannot go on has failed")]
#![expect(clippy::disallowed_methods, reason = "a test starts threads and tells the time as it likes")]
#![allow(dead_code, reason = "each file of tests uses a part of this")]

use std::path::Path;
use std::process::{Command, ExitStatus, Output, Stdio};
use std::time::Duration;

use serde_json::Value;
use skald_harness::process::{Process, TIMEOUT};
use skald_harness::server::{Answer, Client};
use tempfile::NamedTempFile;

/// A test that waits this long has failed.
pub(crate) const DEADLINE: Duration = TIMEOUT;
const JSON: (&str, &str) = ("Content-Type", "application/json");

/// Returns a command of the binary whose environment has no setting of the caller's.
pub(crate) fn skald(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_skald"));
    command.args(arguments).env_clear().stdin(Stdio::null());
    command
}

/// Runs a command that should end by itself.
pub(crate) fn run(arguments: &[&str]) -> Output {
    let (stdout, stderr) = (NamedTempFile::new().unwrap(), NamedTempFile::new().unwrap());
    let mut process = Process::spawn_with_logs(&mut skald(arguments), stdout.path(), stderr.path()).unwrap();
    let status = process.wait(TIMEOUT).unwrap();
    Output { status, stdout: std::fs::read(stdout).unwrap(), stderr: std::fs::read(stderr).unwrap() }
}

/// Returns the error of a command that must fail.
pub(crate) fn failure(arguments: &[&str]) -> String {
    let output = run(arguments);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(!text.contains("panicked") && !text.contains("stack backtrace"), "{text}");
    text.lines().filter(|l| !l.starts_with("ts=")).collect::<Vec<_>>().join("\n")
}

/// A running server; killed when dropped.
pub(crate) struct Server {
    process: Process,
    client: Client,
    _log: NamedTempFile,
}

impl Server {
    /// Starts a server over `data` on a free port and waits until it is ready.
    pub(crate) fn start(data: &Path, arguments: &[&str]) -> Self {
        let server =
            Self::spawn(skald(&["serve", "--listen", "127.0.0.1:0", "--data"]).arg(data).args(arguments));
        server.await_status("/ready", 200);
        server
    }

    /// Starts a command that serves HTTP, and waits until it listens.
    pub(crate) fn spawn(command: &mut Command) -> Self {
        let log = NamedTempFile::new().unwrap();
        let mut process = Process::spawn(command, log.path()).unwrap();
        let line = await_line(&mut process, "protocol=http");
        let client = Client::new(format!("http://{}", line.split("address=").nth(1).unwrap()));
        Self { process, client, _log: log }
    }

    /// Waits for a log line with `part`.
    pub(crate) fn await_line(&mut self, part: &str) -> String {
        await_line(&mut self.process, part)
    }

    /// Waits until `path` answers with this status.
    pub(crate) fn await_status(&self, path: &str, status: u16) {
        let end = std::time::Instant::now() + DEADLINE;
        while self.get(path).0 != status {
            assert!(std::time::Instant::now() < end, "{path} does not answer {status}:\n{}", self.log());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns all log lines so far.
    pub(crate) fn log(&self) -> String {
        self.process.log().trim_end().to_owned()
    }

    /// Returns `host:port`.
    pub(crate) fn address(&self) -> &str {
        self.client.base().trim_start_matches("http://")
    }

    fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], body: Option<&str>) -> Answer {
        let answer = self.client.request(method, path, headers, body);
        answer.map_err(|error| format!("{error:#}\n{}", self.process.log_tail())).unwrap()
    }

    /// Returns the status and the body.
    pub(crate) fn get(&self, path: &str) -> (u16, String) {
        self.get_with(path, &[])
    }

    /// Returns the status and the body of a request with headers.
    pub(crate) fn get_with(&self, path: &str, headers: &[(&str, &str)]) -> (u16, String) {
        status_and_body(self.send("GET", path, headers, None))
    }

    /// Returns the status and the body of a DELETE request.
    pub(crate) fn delete(&self, path: &str) -> (u16, String) {
        status_and_body(self.send("DELETE", path, &[], None))
    }

    /// Returns the status and the body.
    pub(crate) fn post(&self, path: &str, content_type: &str, body: &str) -> (u16, String) {
        status_and_body(self.send("POST", path, &[("Content-Type", content_type)], Some(body)))
    }

    /// Returns the status, the body and the header `Retry-After` of a request for `tenant`. With a body it is a POST.
    pub(crate) fn ask(&self, tenant: &str, path: &str, body: Option<&str>) -> (u16, String, Option<String>) {
        let answer = match body {
            None => self.send("GET", path, &[("X-Scope-OrgID", tenant)], None),
            Some(_) => self.send("POST", path, &[("X-Scope-OrgID", tenant), JSON], body),
        };
        let retry_after = answer.headers.get("retry-after").map(|v| v.to_str().unwrap().to_owned());
        let (status, body) = status_and_body(answer);
        (status, body, retry_after)
    }

    /// Returns the status and the body of a JSON request with headers.
    pub(crate) fn post_with(&self, path: &str, headers: &[(&str, &str)], body: &str) -> (u16, String) {
        status_and_body(self.send("POST", path, &[&[JSON], headers].concat(), Some(body)))
    }

    /// Pushes entries of the stream `{app="test"}`; each is acknowledged or the test fails.
    pub(crate) fn push(&self, entries: &[(i64, &str)]) {
        let values: Vec<_> =
            entries.iter().map(|(t, line)| serde_json::json!([t.to_string(), line])).collect();
        let body = serde_json::json!({"streams": [{"stream": {"app": "test"}, "values": values}]});
        let answer = self.post("/loki/api/v1/push", "application/json", &body.to_string());
        assert_eq!(answer.0, 204, "{answer:?}");
    }

    /// Returns the lines of the stream `{app="test"}`, oldest first.
    pub(crate) fn lines(&self) -> Vec<String> {
        let path =
            "/loki/api/v1/query_range?query=%7Bapp%3D%22test%22%7D&since=1h&direction=forward&limit=5000";
        let (status, body) = self.get(path);
        assert_eq!(status, 200, "{body}");
        let answer: Value = serde_json::from_str(&body).unwrap();
        let streams = answer["data"]["result"].as_array().unwrap().iter();
        let mut entries: Vec<_> = streams
            .flat_map(|s| s["values"].as_array().unwrap())
            .map(|v| (v[0].as_str().unwrap().to_owned(), v[1].as_str().unwrap().to_owned()))
            .collect();
        entries.sort();
        entries.into_iter().map(|(_, line)| line).collect()
    }

    /// Asks the process to end and waits for it.
    pub(crate) fn terminate(mut self) -> (ExitStatus, String) {
        self.process.terminate().unwrap();
        (self.process.wait(TIMEOUT).unwrap(), self.log())
    }

    /// Ends the process without a warning.
    pub(crate) fn kill(self) {
        self.process.kill().unwrap();
    }
}

fn await_line(process: &mut Process, part: &str) -> String {
    // The last line may be incomplete.
    let find = |process: &Process| {
        let log = process.log();
        log.split_inclusive('\n').find(|line| line.contains(part))?.strip_suffix('\n').map(str::to_owned)
    };
    process.wait_for(part, TIMEOUT, find).unwrap()
}

fn status_and_body(answer: Answer) -> (u16, String) {
    (answer.status, String::from_utf8(answer.body).unwrap())
}

/// Returns the nanoseconds since the Unix epoch.
pub(crate) fn now() -> i64 {
    skald_harness::clock::now()
}

/// Returns all files below a directory with their sizes, to see that nothing has changed.
pub(crate) fn files(dir: &Path) -> Vec<(String, u64)> {
    let mut found = Vec::new();
    let mut folders = vec![dir.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap() {
            let entry = entry.unwrap();
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => folders.push(entry.path()),
                Ok(metadata) => found.push((entry.path().display().to_string(), metadata.len())),
                // A running server renames and deletes files.
                Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::NotFound),
            }
        }
    }
    found.sort();
    found
}

/// Replaces a file in one step, so that readers see either the old or the new one.
pub(crate) fn replace_file(path: &Path, text: &str) {
    let next = path.with_extension("next");
    std::fs::write(&next, text).unwrap();
    std::fs::rename(&next, path).unwrap();
}

/// Returns a push of the line `one` with the present time to `{app="test"}`, as processes send it to each other.
pub(crate) fn push_of_one_line() -> skald_model::Push {
    let entry = skald_model::EntryRef {
        timestamp: now(),
        line_start: 0,
        line_len: 3,
        metadata_start: 0,
        metadata_len: 0,
    };
    let labels = skald_model::PushLabels::Text("{app=\"test\"}".into());
    skald_model::Push {
        streams: vec![skald_model::PushStream { labels, entries: 0..1 }],
        entries: skald_model::batch::Entries { body: "one".into(), refs: vec![entry], ..Default::default() },
        imported: false,
    }
}
