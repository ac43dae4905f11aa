//! Test helpers: wraps `skald-harness` for the binary that Cargo built, and panics instead of returning
//! errors.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use skald_harness::process::{Process, TIMEOUT};
use skald_harness::server::{Client, Response};
use skald_storage::layout::{Content, Owner, ROOT};
use tempfile::{NamedTempFile, TempDir};

/// How long a test waits for a condition before it fails.
pub(crate) const WAIT_TIMEOUT: Duration = TIMEOUT;
const JSON_CONTENT_TYPE: (&str, &str) = ("Content-Type", "application/json");

/// Returns a command that runs the binary with an empty environment.
pub(crate) fn skald(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_skald"));
    command.args(arguments).env_clear().stdin(Stdio::null());
    // Under `faketime`, the process must have the same clock as the test.
    command.envs(
        std::env::vars_os()
            .filter(|(name, _)| name == "LD_PRELOAD" || name.to_string_lossy().contains("FAKE")),
    );
    command
}

/// Runs a command to completion.
pub(crate) fn run(arguments: &[&str]) -> Output {
    let stdout = NamedTempFile::new().unwrap();
    let stderr = NamedTempFile::new().unwrap();
    let mut process = Process::spawn_with_logs(&mut skald(arguments), stdout.path(), stderr.path()).unwrap();
    let status = process.wait(TIMEOUT).unwrap();
    Output { status, stdout: std::fs::read(stdout).unwrap(), stderr: std::fs::read(stderr).unwrap() }
}

/// Runs a command, asserts that it exits with 1 without panicking, and returns its stderr without log lines.
pub(crate) fn expect_failure(arguments: &[&str]) -> String {
    let output = run(arguments);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(!stderr.contains("panicked") && !stderr.contains("stack backtrace"), "{stderr}");
    stderr.lines().filter(|l| !l.starts_with("ts=")).collect::<Vec<_>>().join("\n")
}

/// A running server; killed when dropped.
pub(crate) struct Server {
    process: Process,
    client: Client,
    _log: NamedTempFile,
    _layout: LayoutCheck,
}

/// When dropped, fails the test if a server has added an object to its store that [`Content`] does not know.
struct LayoutCheck {
    tables: Option<PathBuf>,
    planted: Vec<String>,
}

impl LayoutCheck {
    fn new(command: &Command) -> Self {
        let arguments: Vec<_> = command.get_args().filter_map(|argument| argument.to_str()).collect();
        let shared = arguments
            .iter()
            .find_map(|flag| flag.strip_prefix("--set=common.storage.filesystem.chunks_directory="));
        let own = arguments
            .iter()
            .skip_while(|flag| **flag != "--data")
            .nth(1)
            .map(|data| Path::new(data).join("tables"));

        let mut check = Self { tables: shared.map(PathBuf::from).or(own), planted: Vec::new() };
        check.planted = check.unknown_objects();
        check
    }

    fn unknown_objects(&self) -> Vec<String> {
        let Some(tables) = self.tables.as_ref().filter(|tables| tables.is_dir()) else { return Vec::new() };
        let names =
            list_files(tables).into_iter().map(|(path, _)| path[tables.as_os_str().len() + 1..].to_owned());
        // `NAME#N` is an upload in progress.
        names
            .filter(|name| {
                content_at(name.split('#').next().unwrap()).is_none() && !self.planted.contains(name)
            })
            .collect()
    }
}

/// Returns the kind of the object at `path`, which is relative to the store's prefix.
fn content_at(path: &str) -> Option<Content> {
    let in_table = path.split_once('/').filter(|(tenant, _)| *tenant != ROOT).map(|(_, rest)| rest);
    Content::ALL.iter().copied().find(|content| {
        let relative = if content.owner() == Owner::Table { in_table } else { Some(path) };
        let rest = relative.and_then(|path| path.strip_prefix(content.path()));
        rest.is_some_and(|rest| {
            rest.is_empty() || rest.starts_with('/') || content.path().ends_with(['=', '-'])
        })
    })
}

#[test]
fn layout_check_knows_objects_by_their_paths() {
    assert_eq!(content_at("team-a/date=2026-03-01/1.parquet"), Some(Content::Blocks));
    assert_eq!(content_at("_skald/searches/team-a/searches.json"), Some(Content::Searches));
    assert_eq!(content_at("_skald/searches2/team-a"), None);
}

impl Drop for LayoutCheck {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            assert_eq!(self.unknown_objects(), [""; 0], "add these to `skald_storage::layout`");
        }
    }
}

impl Server {
    /// Starts a server on a free port with the data directory `data`, and waits until it is ready.
    pub(crate) fn start(data: &Path, arguments: &[&str]) -> Self {
        let server =
            Self::spawn(skald(&["serve", "--listen", "127.0.0.1:0", "--data"]).arg(data).args(arguments));
        server.wait_for_status("/ready", 200);
        server
    }

    /// Like [`Server::start`], in a new temporary directory.
    pub(crate) fn start_temp(arguments: &[&str]) -> (TempDir, Self) {
        let dir = tempfile::tempdir().unwrap();
        let server = Self::start(dir.path(), arguments);
        (dir, server)
    }

    /// Spawns `command` and waits until it listens for HTTP.
    pub(crate) fn spawn(command: &mut Command) -> Self {
        let log = NamedTempFile::new().unwrap();
        let layout = LayoutCheck::new(command);
        let mut process = Process::spawn(command, log.path()).unwrap();
        let line = wait_for_log(&mut process, "protocol=http");
        let client = Client::new(format!("http://{}", line.split("address=").nth(1).unwrap()));
        Self { process, client, _log: log, _layout: layout }
    }

    /// Waits for a log line that contains `needle`, and returns it.
    pub(crate) fn wait_for_log(&mut self, needle: &str) -> String {
        wait_for_log(&mut self.process, needle)
    }

    /// Polls `path` until it returns `status`.
    pub(crate) fn wait_for_status(&self, path: &str, status: u16) {
        poll_until(|| self.get(path).0 == status, || format!("status {status} from {path}:\n{}", self.log()));
    }

    /// Returns all log lines so far.
    pub(crate) fn log(&self) -> String {
        self.process.log().trim_end().to_owned()
    }

    /// Returns `host:port`.
    pub(crate) fn address(&self) -> &str {
        self.client.base_url().trim_start_matches("http://")
    }

    pub(crate) fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<&str>,
    ) -> Response {
        let response = self.client.request(method, path, headers, body);
        response.map_err(|error| format!("{error:#}\n{}", self.process.log_tail())).unwrap()
    }

    /// Sends a GET request. Like the other request helpers, it returns the response status and body.
    pub(crate) fn get(&self, path: &str) -> (u16, String) {
        self.get_with_headers(path, &[])
    }

    pub(crate) fn get_with_headers(&self, path: &str, headers: &[(&str, &str)]) -> (u16, String) {
        status_and_body(self.send("GET", path, headers, None))
    }

    /// Sends a GET request, asserts that it returns 200, and parses the response.
    pub(crate) fn get_json(&self, path: &str) -> Value {
        let (status, body) = self.get(path);
        assert_eq!(status, 200, "{path}: {body}");
        serde_json::from_str(&body).unwrap()
    }

    pub(crate) fn flush(&self) -> &Self {
        assert_eq!(self.post("/flush", "text/plain", ""), (204, String::new()));
        self
    }

    pub(crate) fn delete(&self, path: &str) -> (u16, String) {
        status_and_body(self.send("DELETE", path, &[], None))
    }

    pub(crate) fn post(&self, path: &str, content_type: &str, body: &str) -> (u16, String) {
        status_and_body(self.send("POST", path, &[("Content-Type", content_type)], Some(body)))
    }

    /// Sends a request as `tenant`: a POST if there is a body, otherwise a GET. Returns the status, the body
    /// and the `Retry-After` header.
    pub(crate) fn tenant_request(
        &self,
        tenant: &str,
        path: &str,
        body: Option<&str>,
    ) -> (u16, String, Option<String>) {
        let response = match body {
            None => self.send("GET", path, &[("X-Scope-OrgID", tenant)], None),
            Some(_) => self.send("POST", path, &[("X-Scope-OrgID", tenant), JSON_CONTENT_TYPE], body),
        };
        let retry_after = response.headers.get("retry-after").map(|v| v.to_str().unwrap().to_owned());
        let (status, body) = status_and_body(response);
        (status, body, retry_after)
    }

    /// Sends a POST request with a JSON body.
    pub(crate) fn post_with_headers(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> (u16, String) {
        status_and_body(self.send("POST", path, &[&[JSON_CONTENT_TYPE], headers].concat(), Some(body)))
    }

    /// Pushes entries to the stream `{app="test"}` and asserts that they are acknowledged.
    pub(crate) fn push(&self, entries: &[(i64, &str)]) {
        let values: Vec<_> =
            entries.iter().map(|(t, line)| serde_json::json!([t.to_string(), line])).collect();
        let body = serde_json::json!({"streams": [{"stream": {"app": "test"}, "values": values}]});
        let response = self.post("/loki/api/v1/push", "application/json", &body.to_string());
        assert_eq!(response.0, 204, "{response:?}");
    }

    /// Returns the lines of the stream `{app="test"}`, oldest first.
    pub(crate) fn lines(&self) -> Vec<String> {
        let path =
            "/loki/api/v1/query_range?query=%7Bapp%3D%22test%22%7D&since=1h&direction=forward&limit=5000";
        let response = self.get_json(path);
        let streams = response["data"]["result"].as_array().unwrap().iter();
        let mut entries: Vec<_> = streams
            .flat_map(|s| s["values"].as_array().unwrap())
            .map(|v| (v[0].as_str().unwrap().to_owned(), v[1].as_str().unwrap().to_owned()))
            .collect();
        entries.sort();
        entries.into_iter().map(|(_, line)| line).collect()
    }

    /// Sends SIGTERM and waits for the process to exit. Returns its exit status and log.
    pub(crate) fn terminate(mut self) -> (ExitStatus, String) {
        self.process.terminate().unwrap();
        (self.process.wait(TIMEOUT).unwrap(), self.log())
    }

    /// Sends SIGKILL to simulate a crash.
    pub(crate) fn kill(self) {
        self.process.kill().unwrap();
    }
}

fn wait_for_log(process: &mut Process, needle: &str) -> String {
    // The last line may be incomplete.
    let find = |process: &Process| {
        let log = process.log();
        log.split_inclusive('\n').find(|line| line.contains(needle))?.strip_suffix('\n').map(str::to_owned)
    };
    process.wait_for(needle, TIMEOUT, find).unwrap()
}

/// Polls `condition` until it holds. On timeout, panics with the message from `describe`.
#[track_caller]
pub(crate) fn poll_until(mut condition: impl FnMut() -> bool, describe: impl Fn() -> String) {
    poll_for(|| condition().then_some(()), describe);
}

/// Polls `probe` until it returns a value. On timeout, panics with the message from `describe`.
#[track_caller]
pub(crate) fn poll_for<T>(mut probe: impl FnMut() -> Option<T>, describe: impl Fn() -> String) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = probe() {
            return value;
        }

        let waited = start.elapsed();
        assert!(waited < WAIT_TIMEOUT, "timed out waiting: {}", describe());
        // Backs off, so that a long wait does not take the CPU from the server and from other tests.
        std::thread::sleep((waited / 5).clamp(Duration::from_millis(10), Duration::from_millis(500)));
    }
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, fragments: &[&str]) {
    assert!(fragments.iter().all(|fragment| text.contains(fragment)), "expected {fragments:?} in {text}");
}

fn status_and_body(response: Response) -> (u16, String) {
    (response.status, String::from_utf8(response.body).unwrap())
}

/// Percent-encodes every byte of `text`.
pub(crate) fn url_encode(text: &str) -> String {
    text.bytes().map(|b| format!("%{b:02X}")).collect()
}

/// Returns the current time in Unix nanoseconds.
pub(crate) fn now() -> i64 {
    skald_harness::clock::now()
}

/// Recursively lists the files in `dir` with their sizes, sorted by path.
pub(crate) fn list_files(dir: &Path) -> Vec<(String, u64)> {
    let mut files = Vec::new();
    let mut pending = vec![dir.to_owned()];
    while let Some(directory) = pending.pop() {
        let entries = match std::fs::read_dir(directory) {
            // A running server may not have created the directory yet.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            entries => entries.unwrap(),
        };
        for entry in entries {
            let entry = entry.unwrap();
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => pending.push(entry.path()),
                Ok(metadata) => files.push((entry.path().display().to_string(), metadata.len())),
                // A running server may rename or delete the file concurrently.
                Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::NotFound),
            }
        }
    }
    files.sort();
    files
}

/// Returns the names of the files under `dir` that have `text` among their bytes.
pub(crate) fn files_containing(dir: &Path, text: &str) -> Vec<String> {
    let has_text = |name: &String| searchable_text(name).contains(text);
    list_files(dir).into_iter().map(|(name, _)| name).filter(has_text).collect()
}

/// Returns the bytes of a file as text, and for a write-ahead log also its decompressed records.
pub(crate) fn searchable_text(path: &str) -> String {
    const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
    // A server may delete the file meanwhile.
    let bytes = std::fs::read(path).unwrap_or_default();
    let mut content = bytes.clone();
    if Path::new(path).extension().is_some_and(|extension| extension == "wal") {
        for start in (0..bytes.len()).filter(|start| bytes[*start..].starts_with(&ZSTD_MAGIC)) {
            // The last record may be incomplete.
            let _ =
                std::io::copy(&mut zstd::Decoder::new(&bytes[start..]).unwrap().single_frame(), &mut content);
        }
    }
    String::from_utf8_lossy(&content).into_owned()
}

/// Atomically replaces a file.
pub(crate) fn replace_file(path: &Path, content: &str) {
    let temp_path = path.with_extension("next");
    std::fs::write(&temp_path, content).unwrap();
    std::fs::rename(&temp_path, path).unwrap();
}
