//! Runs the queries of the Grafana dashboards in `deploy/grafana`, of two public Loki dashboards, and of the subscriptions in `deploy/rules`.
//!
//! The server is loaded with recorded output of an ML platform, healthy and failing. Every panel must get data, and exactly one
//! subscription must select each incident. Grafana itself is not required.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use skald_harness::process::KillOnDrop;
use skald_harness::push::{Entry, Stream, encode_json};
use skald_harness::server::{Client, Setup, free_port};
use skald_harness::{clock, workspace};

/// Options of `dashboards`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// A binary to use instead of building one. `skald-collector` must be in the same directory.
    #[arg(long)]
    binary: Option<PathBuf>,
}

const DASHBOARD_DIRECTORY: &str = "deploy/grafana/provisioning/dashboards";
/// Queries of the grafana.com dashboards 13639 (the first two) and 12611, with default variable values.
const PUBLIC_QUERIES: [&str; 6] = [
    r#"sum(count_over_time({job="airflow/scheduler-0"} |= "" [1m]))"#,
    r#"{job="airflow/scheduler-0"} |= "" | logfmt"#,
    r#"{container="main", pod=~".*", stream=~".*"} |~ "(?i)""#,
    r#"sum(count_over_time({container="main", pod=~".*", stream=~".*"} |~ "(?i)" [1h]))"#,
    r#"sum(count_over_time({container="main", pod=~".*", stream=~".*"} [1h])) by (stream)"#,
    r#"sum(rate({container="main", pod=~".*", stream=~".*"} |~ "(?i)error" [1m])) by (pod)"#,
];
/// The default values of the dashboard variables.
const VARIABLES: [(&str, &str); 7] = [
    ("$namespace", ".+"),
    ("$app", ".+"),
    ("$search", ""),
    ("$owner", ".*"),
    ("$__auto", "1m"),
    ("$__range", "1h"),
    ("$__rate_interval", "1m"),
];
const METRIC_PREFIXES: [&str; 4] = ["loki_", "skald_", "promtail_", "process_"];
/// Maximum time for the collector to send its line, and for the events of runs.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Excerpts from Airflow 2.11 and 3.4, MLflow 3.19, Feast 0.69 and the collector's state reports on two Jobs. An object has the labels
/// of a stream. Each array after it has the milliseconds until the stream's end, and a line.
const RECORDED: &str = include_str!("dashboards/recorded.jsonl");
/// The incidents in [`RECORDED`], each with the subscription that must tell it. Its other runs are healthy.
const INCIDENTS: [&str; 7] = [
    "AirflowDAGFailure: all_tries",
    "AirflowDAGFailure: missing_module.py",
    "AirflowDAGFailure: no_retries",
    "MLflowExperimentFailed: churn-crash-m4q9z",
    "RunCannotStart: finetune-bert",
    "RunFailed: feast-materialize-29984620",
    "TrainingJobOOM: load-dataset",
];

/// Runs the check. Returns `true` if it has no findings.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let directory = tempfile::tempdir().context("failed to create a temporary directory")?;
    let setup = Setup::new(&binary, directory.path(), "auth_enabled: false\n")?;
    let server = setup.start()?;
    let client = setup.client();
    push(&client)?;
    push_failed_run(&client)?;
    let collector = Collector::start(&binary, directory.path(), client.base_url())?;

    let mut findings = Vec::from_iter(check_subscriptions(&client)?);
    for query in PUBLIC_QUERIES {
        findings.extend(check_logql(&client, query)?.map(|finding| format!("public dashboard: {finding}")));
    }

    // Run the LogQL queries first, because they populate the query metrics.
    let panel_queries = panel_queries()?;
    for panel in panel_queries.iter().filter(|panel| panel.source == "loki") {
        findings
            .extend(check_logql(&client, &panel.query)?.map(|finding| format!("{}: {finding}", panel.name)));
    }
    for panel in panel_queries.iter().filter(|panel| panel.source == "prometheus") {
        let process = if panel.is_collector_dashboard { &collector.client } else { &client };
        let metrics = process.get("/metrics", &[])?.body;
        let finding = missing_metric(&String::from_utf8_lossy(&metrics), &panel.query);
        findings.extend(finding.map(|finding| format!("{}: {finding}", panel.name)));
    }

    let query_count = PUBLIC_QUERIES.len() + panel_queries.len();
    drop(collector);
    server.stop()?;

    for finding in &findings {
        println!("{finding}");
    }
    println!("dashboards: {query_count} queries, {} findings", findings.len());
    Ok(findings.is_empty())
}

/// One query of a dashboard panel.
struct PanelQuery {
    /// The dashboard and panel titles.
    name: String,
    /// The data source type.
    source: String,
    query: String,
    is_collector_dashboard: bool,
}

/// Loads the queries of all panels.
fn panel_queries() -> Result<Vec<PanelQuery>> {
    let mut queries = Vec::new();
    let directory = workspace::root().join(DASHBOARD_DIRECTORY);
    for file in
        std::fs::read_dir(&directory).with_context(|| format!("failed to read {DASHBOARD_DIRECTORY}"))?
    {
        let path = file.context("failed to read a directory")?.path();
        if path.extension().is_none_or(|extension| extension != "json") {
            continue;
        }

        let text = workspace::read(&path)?;
        let dashboard: Value =
            serde_json::from_str(&text).with_context(|| format!("{} is not JSON", path.display()))?;
        for panel in dashboard["panels"].as_array().into_iter().flatten() {
            // These show the faults of a cluster, so `python/faults.py` checks them.
            if dashboard["uid"] == "skald-operation" && panel["type"] == "stat" {
                continue;
            }
            for target in panel["targets"].as_array().into_iter().flatten() {
                queries.push(PanelQuery {
                    name: format!("{}, {}", dashboard["title"], panel["title"]),
                    source: panel["datasource"]["type"].as_str().unwrap_or_default().to_owned(),
                    query: target["expr"].as_str().context("a target has no expr")?.to_owned(),
                    is_collector_dashboard: dashboard["uid"] == "skald-collector",
                });
            }
        }
    }
    Ok(queries)
}

/// Runs a LogQL query over the last hour. Returns a finding if it fails or its result is empty.
fn check_logql(client: &Client, query: &str) -> Result<Option<String>> {
    let query = VARIABLES.iter().fold(query.to_owned(), |query, (name, value)| query.replace(name, value));
    let response = client.get("/loki/api/v1/query_range", &[("query", &query), ("since", "1h")])?;
    if response.status != 200 {
        return Ok(Some(format!("{query}: status {}: {}", response.status, response.text())));
    }
    let results = response.json()?["data"]["result"].as_array().map_or(0, Vec::len);
    Ok((results == 0).then(|| format!("{query}: empty result")))
}

/// Returns a finding if a PromQL query refers to a metric that is not in the `/metrics` output.
fn missing_metric(metrics: &str, query: &str) -> Option<String> {
    let words = query.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let mut names = words.filter(|word| METRIC_PREFIXES.iter().any(|prefix| word.starts_with(prefix)));
    let missing =
        names.find(|name| !metrics.lines().any(|line| line.split(['{', ' ']).next() == Some(name)))?;
    Some(format!("metric {missing} is not exported"))
}

/// Waits until the subscriptions of `deploy/rules/runs.yaml` select the [`INCIDENTS`] and nothing else. Returns a finding if they do not.
fn check_subscriptions(client: &Client) -> Result<Option<String>> {
    let rules = workspace::read(&workspace::root().join("deploy/rules/runs.yaml"))?;
    let start = Instant::now();
    loop {
        let mut told = BTreeSet::new();
        for rule in rules.split("- alert: ").filter(|rule| rule.contains("skald_subscription")) {
            let alert = rule.lines().next().unwrap_or_default();
            let query = rule.split('\'').nth(1).with_context(|| format!("{alert} has no quoted query"))?;
            // The Slurm job has no namespace.
            let query = format!(r#"{query} | namespace!="" | json id | line_format "{{{{.id}}}}""#);
            let body =
                client.get("/loki/api/v1/query_range", &[("query", &query), ("since", "1h")])?.json()?;
            let streams = body["data"]["result"].as_array().into_iter().flatten();
            for entry in streams.filter_map(|stream| stream["values"].as_array()).flatten() {
                let id = entry[1].as_str().unwrap_or_default();
                told.insert(format!("{alert}: {}", id.split('/').next().unwrap_or_default()));
            }
        }

        if told.iter().eq(INCIDENTS) {
            return Ok(None);
        }
        if start.elapsed() > TIMEOUT {
            return Ok(Some(format!("the subscriptions select {told:?}, and not {INCIDENTS:?}")));
        }
        sleep(Duration::from_secs(1));
    }
}

/// Pushes the [`RECORDED`] lines, and one that is rejected as too old.
fn push(client: &Client) -> Result<()> {
    let end = clock::now() - 120 * 1_000_000_000;
    let mut streams = Vec::new();
    for (index, row) in (0..).zip(RECORDED.lines()) {
        if let Ok(labels) = serde_json::from_str::<BTreeMap<String, String>>(row) {
            streams.push(Stream { labels: labels.into_iter().collect(), entries: Vec::new() });
            continue;
        }
        let (age_ms, line): (i64, String) = serde_json::from_str(row).context("a recorded row is invalid")?;
        let stream = streams.last_mut().context("a recorded line has no stream")?;
        stream.entries.push(Entry::new(end - age_ms * 1_000_000 + index, line));
    }

    let old =
        Stream::new(&[("app", "old")], vec![Entry::new(end - 30 * 24 * 3600 * 1_000_000_000, "too old")]);
    for (streams, expected) in [(streams, 204), (vec![old], 400)] {
        let response = client.push(&encode_json(&streams)?)?;
        ensure!(response.status == expected, "push returned status {}: {}", response.status, response.text());
    }
    client.flush()
}

/// Pushes the state report of a Slurm job whose node has failed, and waits for its event.
fn push_failed_run(client: &Client) -> Result<()> {
    let end = clock::now() / 1_000_000_000 - 120;
    let report = serde_json::json!({
        "id": "7", "platform": "Slurm", "state": "failed", "reason": "NODE_FAIL", "owner": "ada", "nodes": "gpu1", "gpus": 8,
        "start_second": end - 1800, "end_second": end,
    });
    let labels = [("job", "slurm"), ("job_id", "7"), ("stream", "run_state")];
    let entry = Entry::new(end * 1_000_000_000, report.to_string());
    let response = client.push(&encode_json(&[Stream::new(&labels, vec![entry])])?)?;
    ensure!(response.status == 204, "push returned status {}: {}", response.status, response.text());

    let start = Instant::now();
    while check_logql(client, r#"{__event__="run"} |= "NODE_FAIL""#)?.is_some() {
        ensure!(start.elapsed() < TIMEOUT, "the run got no event within {TIMEOUT:?}");
        sleep(Duration::from_millis(200));
    }
    Ok(())
}

/// A running collector that has sent a line. It is killed on drop.
struct Collector {
    _process: KillOnDrop,
    client: Client,
}

impl Collector {
    fn start(skald: &Path, directory: &Path, server: &str) -> Result<Self> {
        let log = directory.join("a.log");
        let config = directory.join("promtail.yaml");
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
        let client = Client::new(format!("http://127.0.0.1:{port}"));
        let collector = Self { _process: KillOnDrop(process), client };

        let start = Instant::now();
        while collector.client.metric("promtail_sent_entries_total").unwrap_or(0.0) < 1.0 {
            if start.elapsed() > TIMEOUT {
                bail!("the collector sent nothing within {TIMEOUT:?}");
            }
            sleep(Duration::from_millis(100));
        }
        Ok(collector)
    }
}
