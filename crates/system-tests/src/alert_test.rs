//! Tries the ruler with the real Alertmanager and the real Prometheus: the alerts of the platform fire, end, and arrive once,
//! although the server is killed meanwhile, and no recorded sample is missing.

mod receivers;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use skald_harness::push::{Entry, Stream, as_json};
use skald_harness::server::{Client, Setup};
use skald_harness::{clock, workspace};

use receivers::Receivers;

/// Options of `alert`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Fail instead of leaving the test out if Alertmanager or Prometheus is missing.
    #[arg(long)]
    strict: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// The rules of the platform's guide, and one that records. The one for failed DAGs has the operator that was meant.
const RULES: &str = r#"name: platform
rules:
- alert: HighErrorRate
  expr: sum(rate({namespace="airflow"} |= "ERROR" [5m])) > 1
  for: 5m
  labels: {severity: warning}
- alert: MLflowExperimentFailed
  expr: sum(count_over_time({namespace="ml-platform", app="mlflow"} |= "experiment failed" [5m])) > 0
  labels: {severity: critical}
- alert: AirflowDAGFailure
  expr: sum(count_over_time({namespace="airflow"} |~ "DAG.*failed" [10m])) > 0
  labels: {severity: critical}
- alert: TrainingJobOOM
  expr: sum(count_over_time({namespace="ml-platform"} |= "OOMKilled" [5m])) > 0
  labels: {severity: warning}
- record: platform:lines:count
  expr: sum(count_over_time({namespace=~".+"}[15m]))
"#;

const ALERTS: [&str; 4] = ["AirflowDAGFailure", "HighErrorRate", "MLflowExperimentFailed", "TrainingJobOOM"];

/// The alerts end so long after the lines were pushed, when these leave the ranges of the queries.
const LIFE: i64 = 30;

const SECOND: i64 = 1_000_000_000;

/// Runs the test. Returns true if it passed or was left out.
pub(crate) fn run(args: &Args) -> Result<bool> {
    if let Some(missing) = receivers::missing() {
        ensure!(!args.strict, "{missing} is not installed");
        println!("{missing} is not installed: the ruler is not tried with the real receivers");
        return Ok(true);
    }
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let directory = tempfile::tempdir().context("failed to create a temporary directory")?;
    let receivers = Receivers::start(directory.path())?;
    let setup = Setup::new(&binary, &directory.path().join("skald"), &config(&receivers))?;
    let server = setup.start()?;
    let client = setup.client();
    push_logs(&client)?;
    let answer = client.post("/loki/api/v1/rules/guide", "application/yaml", RULES.as_bytes())?;
    ensure!(answer.status == 202, "the rules were refused: {}", answer.text());

    let wait =
        |what: &str, done: &dyn Fn(&Notifications) -> bool| await_notifications(&receivers, what, done);
    wait("all alerts fire", &|told| ALERTS.iter().all(|name| told.count(name, "firing") > 0))?;
    println!("all four alerts have fired");
    server.kill()?;
    let server = setup.start()?;
    // The state of the alerts is stored when it changes. So the next process goes back by this time.
    sleep(Duration::from_secs(10));
    server.kill()?;
    let server = setup.start()?;
    println!("the server was killed and started again, twice");
    wait("all alerts end", &|told| ALERTS.iter().all(|name| told.count(name, "resolved") > 0))?;
    println!("all four alerts have ended");
    // A repetition would come with the next evaluations.
    sleep(Duration::from_secs(5));
    let told = Notifications::read(&receivers);
    for name in ALERTS {
        for state in ["firing", "resolved"] {
            let count = told.count(name, state);
            ensure!(count == 1, "{name} was told {count} times as {state}: {told:?}");
        }
    }
    check_series(&receivers)?;
    server.stop()?;
    println!("alert-test: each alert arrived once, and no sample is missing");
    Ok(true)
}

fn config(receivers: &Receivers) -> String {
    format!(
        "ruler:\n  alertmanager_url: http://{}\n  evaluation_interval: 1s\n  poll_interval: 1s\n  resend_delay: 5s\n  \
         for_grace_period: 1s\n  remote_write:\n    enabled: true\n    clients:\n      prometheus:\n        url: http://{}/api/v1/write\n        \
         queue_config: {{batch_send_deadline: 2s}}\nlimits_config:\n  ingestion_rate_mb: 100\n",
        receivers.alertmanager, receivers.prometheus
    )
}

/// Pushes lines that fulfil all rules for [`LIFE`] seconds.
fn push_logs(client: &Client) -> Result<()> {
    let now = clock::now();
    let stream = |namespace: &str, app: &str, entries: Vec<Entry>| Stream {
        labels: vec![("namespace".into(), namespace.into()), ("app".into(), app.into())],
        entries,
    };
    let line = |seconds_ago: i64, text: &str| Entry {
        timestamp: now - seconds_ago * SECOND,
        line: text.into(),
        metadata: vec![],
    };
    // The rate has been over 1 for more than five minutes, and falls below when only 300 lines are left in the range.
    let errors = (0..20 * 400).map(|n| Entry {
        timestamp: now - (300 - LIFE - 15) * SECOND - n * SECOND / 20,
        line: format!("ERROR task {n}"),
        metadata: vec![],
    });
    let mut errors: Vec<_> = errors.collect();
    errors.reverse();
    let streams = [
        stream("airflow", "worker", errors),
        stream("airflow", "scheduler", vec![line(600 - LIFE, "DAG etl has failed")]),
        stream("ml-platform", "mlflow", vec![line(300 - LIFE, "run 7: experiment failed")]),
        stream("ml-platform", "bert", vec![line(300 - LIFE, "Reason: OOMKilled")]),
    ];
    let body = as_json(&streams)?;
    let answer = client.push(&body)?;
    ensure!(answer.status == 204, "the lines were refused: {}", answer.text());
    Ok(())
}

/// The notifications that Alertmanager sent: how often it told of an alert in a state.
#[derive(Debug, Default)]
struct Notifications(BTreeMap<(String, String), usize>);

impl Notifications {
    fn read(receivers: &Receivers) -> Self {
        let mut told = Self::default();
        for notification in receivers.notifications() {
            for alert in notification["alerts"].as_array().into_iter().flatten() {
                let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
                let key = (text(&alert["labels"]["alertname"]), text(&alert["status"]));
                *told.0.entry(key).or_default() += 1;
            }
        }
        told
    }

    fn count(&self, alert: &str, state: &str) -> usize {
        self.0.get(&(alert.to_owned(), state.to_owned())).copied().unwrap_or(0)
    }
}

fn await_notifications(
    receivers: &Receivers,
    what: &str,
    done: &dyn Fn(&Notifications) -> bool,
) -> Result<()> {
    let begin = Instant::now();
    loop {
        let told = Notifications::read(receivers);
        if done(&told) {
            return Ok(());
        }
        if begin.elapsed() > Duration::from_secs(120) {
            bail!("waited for two minutes, but not {what}: {told:?}");
        }
        sleep(Duration::from_millis(100));
    }
}

/// Checks that Prometheus has a sample of the recorded series for each second, also for those in which no server ran.
fn check_series(receivers: &Receivers) -> Result<()> {
    let client = Client::new(format!("http://{}", receivers.prometheus));
    let body = client.get("/api/v1/query", &[("query", "platform:lines:count[5m]")])?.json()?;
    let samples = body["data"]["result"][0]["values"].as_array().context("Prometheus has no series")?;
    let times: Vec<f64> = samples.iter().filter_map(|sample| sample[0].as_f64()).collect();
    let gap = times.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max);
    ensure!(times.len() > 10 && gap < 1.5, "{} samples, with a gap of {gap} s", times.len());
    println!("{} samples without a gap", times.len());
    Ok(())
}

/// Returns the path of a file in the folder of the test.
fn file(directory: &Path, name: &str) -> String {
    directory.join(name).display().to_string()
}
