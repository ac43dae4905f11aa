//! The spools and positions of the collector and of `skald push`.

use std::io::Write as _;
use std::net::TcpStream;
use std::process::Stdio;

use skald_harness::process::Process;

use super::*;

/// Unsent batches. `skald push` and the collector's clients share this format.
pub(super) const CLIENT_SPOOL: Fixture =
    Fixture { name: "client-spool", since: "0.3.0", write: write_client_spool };
/// Received lines that have not passed their job's pipeline.
pub(super) const RECEIVER_SPOOL: Fixture =
    Fixture { name: "receiver-spool", since: "0.3.0", write: write_receiver_spool };
/// A log file with two lines, of which the first was sent.
pub(super) const POSITIONS: Fixture = Fixture { name: "positions", since: "0.3.0", write: write_positions };

/// Holds the directory in which the positions were written. They have absolute paths.
const DIRECTORY_FILE: &str = "directory.txt";

fn write_client_spool(directory: &Path) {
    let spools = tempfile::tempdir().unwrap();
    let mut push =
        skald(&["push", "--label=app=a", "--metadata=user=ann", "--timestamps=line", "--retry-timeout=1s"]);
    push.arg(format!("--addr=http://{UNREACHABLE}")).arg("--spool-dir").arg(spools.path());

    let mut process = push.stdin(Stdio::piped()).spawn().unwrap();
    process.stdin.take().unwrap().write_all(b"2025-01-15T00:00:01Z spooled\n").unwrap();
    process.wait().unwrap();
    copy_dir(find_file(spools.path(), ".spool").parent().unwrap(), directory);
}

#[test]
fn sends_client_spool() {
    for spool in CLIENT_SPOOL.copies() {
        let (_data, server) = Server::start_temp(&SETTINGS);
        let address = format!("--addr=http://{}", server.address());
        let output = run(&["push", &address, "--resume", path_str(spool.path())]);
        assert_eq!(server.golden_entries(), ["1000000000 a ann 2025-01-15T00:00:01Z spooled"], "{output:?}");
    }
}

fn write_receiver_spool(directory: &Path) {
    let port = skald_harness::server::free_port().unwrap();
    let listener = json!({"http_listen_address": "127.0.0.1", "http_listen_port": port});
    let job = json!({
        "job_name": "receiver",
        "loki_push_api": {"server": listener, "use_incoming_timestamp": true},
        "pipeline_stages": [{"replace": {"expression": "(received)", "replace": "processed"}}],
    });
    let collector = Collector::start(directory, UNREACHABLE, &job);

    let address = format!("127.0.0.1:{port}");
    poll_until(|| TcpStream::connect(&address).is_ok(), || collector.process.log());
    push_entries(&address, &["5 a ann received"]);
    collector.process.kill().unwrap();
}

#[test]
fn sends_receiver_spool_through_its_stored_pipeline() {
    for directory in RECEIVER_SPOOL.copies() {
        assert_eq!(collect_until(directory.path(), "processed"), ["5 a ann processed"]);
    }
}

fn write_positions(directory: &Path) {
    let directory = directory.canonicalize().unwrap();
    write_file(&directory.join("app.txt"), b"1736899201 sent\n");
    collect_until(&directory, "sent");

    write_file(&directory.join("app.txt"), b"1736899201 sent\n1736899202 unsent\n");
    write_file(&directory.join(DIRECTORY_FILE), path_str(&directory).as_bytes());
}

#[test]
fn resumes_from_positions_file_alone_and_sidecar_alone() {
    for [kept, emptied] in
        [["positions.yaml", "positions.yaml.files"], ["positions.yaml.files", "positions.yaml"]]
    {
        for copy in POSITIONS.copies() {
            let directory = copy.path().canonicalize().unwrap();
            let original = read_text(&directory.join(DIRECTORY_FILE));
            let relocated = read_text(&directory.join(kept)).replace(&original, path_str(&directory));
            write_file(&directory.join(kept), relocated.as_bytes());
            write_file(&directory.join(emptied), b"");

            assert_eq!(collect_until(&directory, "unsent"), ["2000000000 a - 1736899202 unsent"], "{kept}");
        }
    }
}

/// Collects `app.txt` into a new server until a line ends with `last`. Returns the server's entries.
fn collect_until(directory: &Path, last: &str) -> Vec<String> {
    let job = json!({
        "job_name": "files",
        "static_configs": [{"labels": {"app": "a", "__path__": directory.join("app.txt")}}],
        "pipeline_stages": [
            {"regex": {"expression": "^(?P<time>[0-9]+)"}},
            {"timestamp": {"source": "time", "format": "Unix"}},
        ],
    });
    let (_data, server) = Server::start_temp(&SETTINGS);
    let collector = Collector::start(directory, server.address(), &job);

    poll_until(
        || server.golden_entries().iter().any(|entry| entry.ends_with(last)),
        || collector.process.log(),
    );
    collector.process.stop().unwrap();
    server.golden_entries()
}

struct Collector {
    process: Process,
    _config_and_log: TempDir,
}

impl Collector {
    fn start(directory: &Path, server_address: &str, job: &Value) -> Self {
        let config = json!({
            "server": {"disable": true},
            "positions": {"filename": directory.join("positions.yaml")},
            "clients": [{"url": format!("http://{server_address}/loki/api/v1/push")}],
            "scrape_configs": [job],
        });
        let files = tempfile::tempdir().unwrap();
        let config_file = files.path().join("config.yaml");
        write_file(&config_file, config.to_string().as_bytes());

        let mut command = skald(&["collect", "-config.file", path_str(&config_file)]);
        Self {
            process: Process::spawn(&mut command, &files.path().join("log")).unwrap(),
            _config_and_log: files,
        }
    }
}
