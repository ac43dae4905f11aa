//! Asks everything that Grafana's dashboards in `deploy/grafana` ask, and what two public dashboards for Loki ask, of a Skald
//! that has logs like those of an ML platform. Each panel must get data. Grafana itself is not needed.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde_json::Value;
use skald_harness::push::{Entry, Stream, as_json};
use skald_harness::server::{Client, Setup, free_port};
use skald_harness::{clock, workspace};

/// Options of `dashboards`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// A binary to use instead of building one. The collector must lie beside it.
    #[arg(long)]
    binary: Option<PathBuf>,
}

const FOLDER: &str = "deploy/grafana/provisioning/dashboards";
/// Queries of the dashboards 13639 (first two) and 12611 on grafana.com, with their variables as these start.
const PUBLIC: [&str; 6] = [
    r#"sum(count_over_time({job="airflow/scheduler-0"} |= "" [1m]))"#,
    r#"{job="airflow/scheduler-0"} |= "" | logfmt"#,
    r#"{container="main", pod=~".*", stream=~".*"} |~ "(?i)""#,
    r#"sum(count_over_time({container="main", pod=~".*", stream=~".*"} |~ "(?i)" [1h]))"#,
    r#"sum(count_over_time({container="main", pod=~".*", stream=~".*"} [1h])) by (stream)"#,
    r#"sum(rate({container="main", pod=~".*", stream=~".*"} |~ "(?i)error" [1m])) by (pod)"#,
];
/// The values of the dashboards' variables when they are opened.
const VARIABLES: [(&str, &str); 5] =
    [("$namespace", ".+"), ("$app", ".+"), ("$search", ""), ("$__auto", "1m"), ("$__rate_interval", "1m")];
/// The beginnings of names of metrics.
const METRICS: [&str; 4] = ["loki_", "skald_", "promtail_", "process_"];
/// Longest time until the collector has sent its line.
const PATIENCE: Duration = Duration::from_secs(60);

/// Runs the check. Returns true if every panel gets data.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let directory = tempfile::tempdir().context("failed to create a temporary directory")?;
    let setup = Setup::new(&binary, directory.path(), "auth_enabled: false\n")?;
    let server = setup.start()?;
    let client = setup.client();
    push(&client)?;
    let collector = Collector::start(&binary, directory.path(), client.base())?;

    let mut findings = Vec::new();
    for query in PUBLIC {
        findings.extend(ask(&client, query)?.map(|finding| format!("a public dashboard: {finding}")));
    }
    // Queries give metrics about queries, so logs come first.
    let panels = panels()?;
    for panel in panels.iter().filter(|panel| panel.source == "loki") {
        findings.extend(ask(&client, &panel.query)?.map(|finding| format!("{}: {finding}", panel.name)));
    }
    for panel in panels.iter().filter(|panel| panel.source == "prometheus") {
        let process = if panel.is_about_collector { &collector.client } else { &client };
        let metrics = process.get("/metrics", &[])?.body;
        let finding = missing_metric(&String::from_utf8_lossy(&metrics), &panel.query);
        findings.extend(finding.map(|finding| format!("{}: {finding}", panel.name)));
    }
    let asked = PUBLIC.len() + panels.len();
    drop(collector);
    server.stop()?;
    findings.iter().for_each(|finding| println!("{finding}"));
    println!("dashboards: {asked} queries, {} findings", findings.len());
    Ok(findings.is_empty())
}

/// A question of a panel.
struct Question {
    /// The titles of dashboard and panel.
    name: String,
    /// The type of the data source.
    source: String,
    query: String,
    is_about_collector: bool,
}

/// Returns the questions of all panels.
fn panels() -> Result<Vec<Question>> {
    let mut found = Vec::new();
    let folder = workspace::root().join(FOLDER);
    for file in std::fs::read_dir(&folder).with_context(|| format!("failed to read {FOLDER}"))? {
        let path = file.context("failed to read a directory")?.path();
        if path.extension().is_none_or(|extension| extension != "json") {
            continue;
        }
        let text =
            std::fs::read_to_string(&path).with_context(|| format!("failed to read {}", path.display()))?;
        let dashboard: Value =
            serde_json::from_str(&text).with_context(|| format!("{} is not JSON", path.display()))?;
        for panel in dashboard["panels"].as_array().into_iter().flatten() {
            for target in panel["targets"].as_array().into_iter().flatten() {
                found.push(Question {
                    name: format!("{}, {}", dashboard["title"], panel["title"]),
                    source: panel["datasource"]["type"].as_str().unwrap_or_default().to_owned(),
                    query: target["expr"].as_str().context("a target has no expr")?.to_owned(),
                    is_about_collector: dashboard["uid"] == "skald-collector",
                });
            }
        }
    }
    Ok(found)
}

/// Asks a LogQL query over the last hour. Returns a finding if it gets nothing.
fn ask(client: &Client, query: &str) -> Result<Option<String>> {
    let query = VARIABLES.iter().fold(query.to_owned(), |query, (name, value)| query.replace(name, value));
    let answer = client.get("/loki/api/v1/query_range", &[("query", &query), ("since", "1h")])?;
    if answer.status != 200 {
        return Ok(Some(format!("{query}: status {}: {}", answer.status, answer.text())));
    }
    let results = answer.json()?["data"]["result"].as_array().map_or(0, Vec::len);
    Ok((results == 0).then(|| format!("{query}: nothing found")))
}

/// Returns a finding if a PromQL query names a metric that nobody has.
fn missing_metric(metrics: &str, query: &str) -> Option<String> {
    let words = query.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let mut names = words.filter(|word| METRICS.iter().any(|beginning| word.starts_with(beginning)));
    // Routes are values of labels, not metrics.
    let missing = names.find(|name| {
        !name.starts_with("loki_api_")
            && !metrics.lines().any(|line| line.split(['{', ' ']).next() == Some(name))
    })?;
    Some(format!("there is no metric {missing}"))
}

/// Pushes some lines of each application, and one that is too old.
fn push(client: &Client) -> Result<()> {
    let pods = [
        ("airflow", "scheduler-0", "airflow/scheduler-0", "ERROR - Task failed with exception"),
        ("airflow", "scheduler-0", "airflow/scheduler-0", "DAG ml_training failed"),
        ("ml-platform", "mlflow", "ml-platform/mlflow", "level=error msg=\"experiment failed\""),
        ("ml-platform", "training", "training-forest", "{\"level\": \"info\", \"message\": \"epoch 1\"}"),
    ];
    let now = clock::now();
    let old = ("old", "old", "old", "too old");
    for (number, (namespace, pod, job, line)) in pods.into_iter().chain([old]).enumerate() {
        let app = if namespace == "airflow" { namespace } else { pod };
        let labels = [
            ("namespace", namespace),
            ("pod", pod),
            ("container", "main"),
            ("app", app),
            ("job", job),
            ("stream", "stdout"),
        ];
        let age = if namespace == "old" { 30 * 24 * 3600 } else { 60 };
        let stream = Stream {
            labels: labels.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec(),
            entries: vec![Entry {
                timestamp: now - age * 1_000_000_000 + number as i64,
                line: line.to_owned(),
                metadata: Vec::new(),
            }],
        };
        let body = as_json(&[stream])?;
        let answer = client.push(&body)?;
        let expected = if namespace == "old" { 400 } else { 204 };
        if answer.status != expected {
            bail!("a push got {}: {}", answer.status, answer.text());
        }
    }
    client.flush()
}

/// A running collector that has sent a line; killed when dropped.
struct Collector {
    process: Child,
    client: Client,
}

impl Collector {
    fn start(skald: &Path, directory: &Path, server: &str) -> Result<Self> {
        let (log, config) = (directory.join("a.log"), directory.join("promtail.yaml"));
        let port = free_port()?;
        std::fs::write(&log, "a line\n").context("failed to write a log")?;
        let settings = serde_json::json!({
            "server": {"http_listen_address": "127.0.0.1", "http_listen_port": port},
            "positions": {"filename": directory.join("positions.yaml")},
            "clients": [{"url": format!("{server}/loki/api/v1/push")}],
            "scrape_configs": [{
                "job_name": "file",
                "static_configs": [{"targets": ["localhost"], "labels": {"job": "file", "__path__": log}}],
            }],
        });
        std::fs::write(&config, settings.to_string()).context("failed to write a configuration")?;
        let binary = skald.with_file_name("skald-collector");
        let mut command = Command::new(&binary);
        command.arg(format!("-config.file={}", config.display()));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let process = command.spawn().with_context(|| format!("failed to start {}", binary.display()))?;
        let this = Self { process, client: Client::new(format!("http://127.0.0.1:{port}")) };
        let begun = Instant::now();
        while this.client.metric("promtail_sent_entries_total").unwrap_or(0.0) < 1.0 {
            if begun.elapsed() > PATIENCE {
                bail!("the collector sent nothing in {PATIENCE:?}");
            }
            sleep(Duration::from_millis(100));
        }
        Ok(this)
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        // Both fail only when the process has ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
