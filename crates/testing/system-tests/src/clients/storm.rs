//! Sends a storm of equal errors through pino-loki, winston-loki and rsyslog, and expects every one of them.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use skald_harness::process::Process;
use skald_harness::server::{Client, Setup, free_port};
use skald_harness::{response, workspace};
use skald_model::rfc3339;

use super::Runtime;

pub(super) const NAME: &str = "error storm (pino-loki, winston-loki, rsyslog)";

const LINES: usize = 1000;
/// What Skald may add to a time, to keep equal lines distinct.
const MAX_OFFSET_NANOS: i64 = 1_000_000;
const TIMEOUT: Duration = Duration::from_secs(120);

const QUERIES: [&str; 7] = [
    r#"{storm="pino"}"#,
    r#"{storm="winston-json"}"#,
    r#"{storm="winston-protobuf"}"#,
    r#"{storm="rfc3164"} | detected_level="error""#,
    r#"{storm="rfc5424"} | detected_level="error""#,
    SINGLE_DOCUMENTS,
    BULK_DOCUMENTS,
];
const SINGLE_DOCUMENTS: &str = r#"{index="system"}"#;
const BULK_DOCUMENTS: &str = r#"{index="bulk"}"#;

pub(super) fn run(node: &Runtime, binary: &Path, setup: &Setup) -> Result<()> {
    let directory = crate::temp_dir("skald-storm-")?;
    let ports = [free_port()?, free_port()?];
    let collector = start_collector(binary, directory.path(), &setup.base_url(), ports)?;
    let mut rsyslog = start_rsyslog(directory.path(), &setup.base_url(), ports)?;

    let script = node.scripts.join("error-storm.js");
    workspace::output(
        Command::new(&node.interpreter).arg(script).arg(setup.base_url()).arg(LINES.to_string()),
    )?;

    let client = setup.client();
    for query in QUERIES {
        let waited =
            rsyslog.wait_for(query, TIMEOUT, |_| count(&client, query).ok().filter(|count| *count >= LINES));
        let stored = count(&client, query)?;
        ensure!(stored == LINES, "{query}: expected {LINES} lines, got {stored} ({waited:?})");
        println!("clients: {query}: {stored} lines found");
    }

    for query in [SINGLE_DOCUMENTS, BULK_DOCUMENTS] {
        check_times(&client, query)?;
    }
    collector.stop()
}

/// Fails unless each document of `omelasticsearch` has the time that rsyslog has reported, and not that of its arrival.
fn check_times(client: &Client, query: &str) -> Result<()> {
    let found = client.get("/loki/api/v1/query_range", &[("query", query), ("limit", "5000")])?.json()?;
    for (_, entry) in response::entries(&found)? {
        let document: serde_json::Value = serde_json::from_str(&entry.line)?;
        let reported = document["timereported"].as_str().and_then(|time| rfc3339::parse(time.as_bytes()));
        let offset = entry.timestamp - reported.context("document has no time")?;
        ensure!((0..MAX_OFFSET_NANOS).contains(&offset), "{query}: {offset} ns after {:.200}", entry.line);
    }
    Ok(())
}

fn count(client: &Client, query: &str) -> Result<usize> {
    let found = client.get("/loki/api/v1/query_range", &[("query", query), ("limit", "5000")])?.json()?;
    Ok(response::entries(&found)?.len())
}

fn start_collector(binary: &Path, directory: &Path, base_url: &str, ports: [u16; 2]) -> Result<Process> {
    let jobs = ["rfc3164", "rfc5424"].into_iter().zip(ports).map(|(name, port)| {
        json!({"job_name": name, "syslog": {"listen_address": format!("127.0.0.1:{port}"), "labels": {"storm": name}}})
    });
    let config = json!({
        "server": {"http_listen_address": "127.0.0.1", "http_listen_port": 0},
        "positions": {"filename": directory.join("positions.yaml")},
        "clients": [{"url": format!("{base_url}/loki/api/v1/push")}],
        "scrape_configs": jobs.collect::<Vec<_>>(),
    });
    fs::write(directory.join("config.yaml"), config.to_string())?;

    let mut collector = Process::spawn(
        Command::new(binary).arg("collect").current_dir(directory),
        &directory.join("collector.log"),
    )?;
    collector.wait_for("the collector", TIMEOUT, |process| process.log().find("server listening"))?;
    Ok(collector)
}

/// Forwards a file in rsyslog's default format, as RFC 5424 with octet counts, and as Elasticsearch documents, alone
/// and in bulk.
fn start_rsyslog(directory: &Path, base_url: &str, [plain_port, counted_port]: [u16; 2]) -> Result<Process> {
    let mut lines = vec!["connection refused\n".to_owned(); LINES];
    lines[100] = "x".repeat(20_000) + "\n";
    fs::write(directory.join("input"), lines.concat())?;

    let root = directory.display();
    let config = format!(
        r#"global(workDirectory="{root}" maxMessageSize="64k")
module(load="imfile")
module(load="omelasticsearch")
input(type="imfile" file="{root}/input" tag="app:" severity="error")
if $programname == "app" then {{
    action(type="omfwd" protocol="tcp" target="127.0.0.1" port="{plain_port}")
    action(type="omfwd" protocol="tcp" target="127.0.0.1" port="{counted_port}" tcp_framing="octet-counted"
           template="RSYSLOG_SyslogProtocol23Format")
    action(type="omelasticsearch" server="{base_url}")
    action(type="omelasticsearch" server="{base_url}" searchIndex="bulk" bulkmode="on")
}}
"#
    );
    fs::write(directory.join("rsyslog.conf"), config)?;

    let mut command = Command::new("/usr/sbin/rsyslogd");
    command.args(["-n", "-iNONE", "-f"]).arg(directory.join("rsyslog.conf")).env("no_proxy", "*");
    Process::spawn(&mut command, &directory.join("rsyslog.log"))
        .context("install rsyslog and rsyslog-elasticsearch")
}
