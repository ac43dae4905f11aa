//! Data safety tests against the real binary: operator actions and corruption must never destroy, hide or
//! misreport stored data.

mod aggregates;
mod archive;
mod backup;
mod corruption;
mod day_index;
mod erasure;
mod golden;
mod operations;
mod recovery;
mod tenants;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use skald_model::time::{DAY, SECOND};

use crate::support::{Server, files_containing, now};

const NO_COMPACTION: &str = "--set=compactor.compaction_interval=10000h";
const FAST_COMPACTION: [&str; 3] = [
    "--set=compactor.compaction_interval=100ms",
    "--set=compactor.vacuum_interval=100ms",
    "--set=compactor.close_after=1s",
];
const FAST_DELETES: &str = "--set=compactor.delete_request_cancel_period=1s";
const ALL_STREAMS: &str = r#"{app=~".+"}"#;

fn start_compacting(data: &Path, extra_args: &[&str]) -> Server {
    Server::start(data, &[&FAST_COMPACTION, extra_args].concat())
}

fn start_of_day(days_ago: i64) -> i64 {
    // Fixed once, so that `days_ago` means the same day before and after midnight.
    static TODAY: LazyLock<i64> = LazyLock::new(|| now() / DAY);
    (*TODAY - days_ago) * DAY
}

fn wait_until(description: &str, condition: impl FnMut() -> bool) {
    crate::support::poll_until(condition, || description.to_owned());
}

/// Runs a command on a data directory. Returns whether it succeeded, and its combined output.
fn run_command(data: &Path, arguments: &[&str]) -> (bool, String) {
    let output = crate::support::run(&[arguments, &["--data", path_str(data)]].concat());
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn assert_succeeds(data: &Path, arguments: &[&str]) -> String {
    let (is_success, output) = run_command(data, arguments);
    assert!(is_success, "{arguments:?}: {output}");
    output
}

fn assert_fails(data: &Path, arguments: &[&str], message: &str) {
    let (is_success, output) = run_command(data, arguments);
    assert!(!is_success && output.contains(message), "{arguments:?}: {output}");
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn url_encode(query: &str) -> String {
    url::form_urlencoded::byte_serialize(query.as_bytes()).collect()
}

/// Recursively lists the files in `dir`, sorted.
fn walk(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files: Vec<_> =
        entries.flat_map(|path| if path.is_dir() { walk(&path) } else { vec![path] }).collect();
    files.sort();
    files
}

fn write_file(path: &Path, content: &[u8]) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

fn copy_dir(from: &Path, to: &Path) {
    for file in walk(from).iter() {
        write_file(&to.join(file.strip_prefix(from).unwrap()), &fs::read(file).unwrap());
    }
}

/// Returns the paths of the data files (blocks) of the latest table version.
fn live_blocks(data: &Path) -> Vec<PathBuf> {
    assert_succeeds(data, &["table", "files"]).lines().map(PathBuf::from).collect()
}

/// Backdates all table files of a stopped server, so that the vacuum delay and the Delta log retention have
/// elapsed.
fn backdate(data: &Path) {
    let mut unreferenced_since = serde_json::Map::new();
    for file in walk(&data.join("tables")) {
        let modified = SystemTime::now() - Duration::from_secs(2 * 24 * 3600);
        fs::File::open(&file).unwrap().set_modified(modified).unwrap();
        unreferenced_since.extend(
            file.strip_prefix(data.join("tables/fake")).map(|path| (path_str(path).to_owned(), json!(0))),
        );
    }
    // The vacuum's state: each file has been unreferenced since Unix time 0.
    let state = json!({"files": unreferenced_since}).to_string();
    write_file(&data.join("tables/_skald/vacuum/fake.json"), state.as_bytes());
}

impl Server {
    /// Pushes to `{app="…"}`, timestamped at the start of the day `days_ago`, or now if that is 0.
    fn push_aged(&self, app: &str, days_ago: i64, lines: &[impl AsRef<str>]) -> &Self {
        let start = if days_ago == 0 { now() } else { start_of_day(days_ago) };
        self.push_lines_at(app, start, lines)
    }

    /// Pushes to `{app="…"}`, with consecutive nanoseconds from `start`.
    fn push_lines_at(&self, app: &str, start: i64, lines: &[impl AsRef<str>]) -> &Self {
        let values: Vec<_> =
            lines.iter().zip(start..).map(|(line, time)| json!([time.to_string(), line.as_ref()])).collect();
        let body = json!({"streams": [{"stream": {"app": app}, "values": values}]}).to_string();
        assert_eq!(self.post("/loki/api/v1/push", "application/json", &body), (204, String::new()));
        self
    }

    fn request_delete(&self, query: &str) {
        let path =
            format!("/loki/api/v1/delete?query={}&start={}", url_encode(query), (now() - 7 * DAY) / SECOND);
        assert_eq!(self.post(&path, "text/plain", ""), (204, String::new()));
    }

    fn wait_for_body(&self, path: &str, needle: &str) {
        wait_until(&format!("{needle} in {path}"), || self.get(path).1.contains(needle));
    }

    /// Queries the last 7 days. Returns the response, or the body of a 5xx error.
    fn query(&self, route: &str, query: &str) -> Result<Value, String> {
        let (status, body) =
            self.get(&format!("/loki/api/v1/{route}?since=168h&limit=5000&query={}", url_encode(query)));
        assert!(matches!(status, 200 | 500 | 503), "{status} {body}");
        if status == 200 { Ok(serde_json::from_str(&body).unwrap()) } else { Err(body) }
    }

    /// Returns all lines, sorted.
    fn all_lines(&self) -> Result<Vec<String>, String> {
        let response = self.query("query_range", ALL_STREAMS)?;
        let streams = response["data"]["result"].as_array().unwrap().iter();
        let values = streams.flat_map(|s| s["values"].as_array().unwrap());
        let mut lines: Vec<_> = values.map(|value| value[1].as_str().unwrap().to_owned()).collect();
        lines.sort();
        Ok(lines)
    }

    /// Returns the sum of all series of a metric.
    pub(crate) fn metric(&self, name: &str) -> f64 {
        let metrics = self.get("/metrics").1;
        let series = metrics.lines().filter(|line| line.starts_with(name));
        series.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }

    /// Waits until the compactor has run one full round that started after this call.
    fn wait_for_compaction_round(&self) {
        let rounds = || self.metric("loki_boltdb_shipper_compact_tables_operation_total");
        let before = rounds();
        wait_until("a compaction round", || rounds() >= before + 2.0);
    }

    fn set_rules(&self, rules: &Value) {
        let group = json!({"name": "group", "interval": "1s", "rules": rules}).to_string();
        assert_eq!(self.post("/loki/api/v1/rules/namespace", "application/yaml", &group).0, 202);
    }
}
