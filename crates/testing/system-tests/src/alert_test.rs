//! Tests the ruler against a real Alertmanager and Prometheus.
//!
//! The server is killed twice during the test. Each alert must still be notified exactly once as firing and
//! once as resolved, and the recorded series must have no gaps.

mod receivers;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use skald_harness::push::{Entry, Stream, encode_json};
use skald_harness::server::{Client, Setup};
use skald_harness::{clock, workspace};

use receivers::Receivers;

/// Options of `alert`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Fail instead of skipping the test if Alertmanager or Prometheus is missing.
    #[arg(long)]
    strict: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Four alerting rules over windows of time, and one recording rule. They exercise the ruler, and are not the bundled ones.
const RULES: &str = r#"name: platform
rules:
- alert: ErrorRate
  expr: sum(rate({namespace="shop"} |= "ERROR" [5m])) > 1
  for: 5m
  labels: {severity: warning}
- alert: PaymentFailed
  expr: sum(count_over_time({namespace="billing", app="payments"} |= "payment failed" [5m])) > 0
  labels: {severity: critical}
- alert: BackupFailed
  expr: sum(count_over_time({namespace="shop"} |~ "backup.*failed" [10m])) > 0
  labels: {severity: critical}
- alert: QueueFull
  expr: sum(count_over_time({namespace="billing"} |= "queue is full" [5m])) > 0
  labels: {severity: warning}
- record: platform:lines:count
  expr: sum(count_over_time({namespace=~".+"}[15m]))
"#;

const ALERTS: [&str; 4] = ["BackupFailed", "ErrorRate", "PaymentFailed", "QueueFull"];

/// Seconds from the push until the alerts resolve, because the lines fall out of the query ranges.
const FIRING_SECONDS: i64 = 30;

const SECOND: i64 = 1_000_000_000;

/// Runs the test. Returns `true` if it passed or was skipped.
pub(crate) fn run(args: &Args) -> Result<bool> {
    if let Some(missing) = receivers::missing_binary() {
        ensure!(!args.strict, "{missing} is not installed");
        println!("alert-test: skipped: {missing} is not installed");
        return Ok(true);
    }

    let binary = workspace::release_binary(args.binary.as_deref())?;
    let directory = tempfile::tempdir().context("failed to create a temporary directory")?;
    let receivers = Receivers::start(directory.path())?;
    let setup = Setup::new(&binary, &directory.path().join("skald"), &config(&receivers))?;
    let mut server = setup.start()?;
    let client = setup.client();

    push_logs(&client)?;
    let response = client.post("/loki/api/v1/rules/guide", "application/yaml", RULES.as_bytes())?;
    ensure!(response.status == 202, "failed to upload the rules: {}", response.text());

    await_notifications(&receivers, "all alerts to fire", "firing")?;
    println!("all four alerts have fired");

    // A new group's state is saved a second after its first evaluation. Without it, nothing is backfilled.
    let states = setup.data_dir().join("tables/_skald/ruler/fake");
    server.wait_for("the ruler's state", skald_harness::process::TIMEOUT, |_| {
        std::fs::read_dir(&states)
            .ok()?
            .flatten()
            .find(|file| file.path().extension() == Some("json".as_ref()))
    })?;
    server.kill()?;
    let server = setup.start()?;

    // The ruler saves its state only when an alert changes, which does not happen during this sleep. After
    // the kill, the next process therefore has to run the evaluations of this period at their original
    // timestamps, to fill the gap in the recorded series.
    sleep(Duration::from_secs(10));
    server.kill()?;
    let server = setup.start()?;
    println!("the server was killed and restarted twice");

    await_notifications(&receivers, "all alerts to resolve", "resolved")?;
    println!("all four alerts have resolved");

    // A duplicate notification would arrive with the next evaluations.
    sleep(Duration::from_secs(5));
    Notifications::read(&receivers).ensure_exactly_once()?;

    check_series(&receivers)?;
    server.stop()?;
    println!("alert-test: each alert arrived once, and no sample is missing");
    Ok(true)
}

fn config(receivers: &Receivers) -> String {
    format!(
        "ruler:\n  alertmanager_url: http://{}\n  evaluation_interval: 1s\n  poll_interval: 1s\n  resend_delay: 5s\n  \
         for_grace_period: 1s\n  remote_write:\n    enabled: true\n    clients:\n      prometheus:\n        url: http://{}/api/v1/write\n        \
         queue_config: {{batch_send_deadline: 2s}}\n",
        receivers.alertmanager, receivers.prometheus
    )
}

/// Pushes lines that trigger all alerts for [`FIRING_SECONDS`].
fn push_logs(client: &Client) -> Result<()> {
    let now = clock::now();
    let line = |seconds_ago: i64, text: &str| Entry::new(now - seconds_ago * SECOND, text);

    // 20 errors per second for 400 s keep the rate above 1/s for more than five minutes. It drops to 1/s
    // when only the last 300 lines, which span 15 s, are in the five-minute range.
    let newest = now - (300 - FIRING_SECONDS - 15) * SECOND;
    let errors = (0..20 * 400)
        .rev()
        .map(|n| Entry::new(newest - n * SECOND / 20, format!("ERROR task {n}")))
        .collect();
    let streams = [
        stream("shop", "checkout", errors),
        stream("shop", "database", vec![line(600 - FIRING_SECONDS, "backup 7 has failed")]),
        stream("billing", "payments", vec![line(300 - FIRING_SECONDS, "payment failed")]),
        stream("billing", "invoices", vec![line(300 - FIRING_SECONDS, "the queue is full")]),
    ];

    let body = encode_json(&streams)?;
    let response = client.push(&body)?;
    ensure!(response.status == 204, "push was rejected: {}", response.text());
    Ok(())
}

fn stream(namespace: &str, app: &str, entries: Vec<Entry>) -> Stream {
    Stream::new(&[("namespace", namespace), ("app", app)], entries)
}

/// Number of notifications from Alertmanager, by alert name and status.
#[derive(Debug, Default)]
struct Notifications(BTreeMap<(String, String), usize>);

impl Notifications {
    fn read(receivers: &Receivers) -> Self {
        let mut notifications = Self::default();
        for notification in receivers.notifications() {
            for alert in notification["alerts"].as_array().into_iter().flatten() {
                let name = alert["labels"]["alertname"].as_str().unwrap_or_default();
                let status = alert["status"].as_str().unwrap_or_default();
                *notifications.0.entry((name.to_owned(), status.to_owned())).or_default() += 1;
            }
        }
        notifications
    }

    fn ensure_exactly_once(&self) -> Result<()> {
        for name in ALERTS {
            for state in ["firing", "resolved"] {
                let count = self.count(name, state);
                ensure!(count == 1, "expected one {state} notification for {name}, got {count}: {self:?}");
            }
        }
        Ok(())
    }

    fn count(&self, alert: &str, state: &str) -> usize {
        self.0.get(&(alert.to_owned(), state.to_owned())).copied().unwrap_or(0)
    }
}

/// Waits until every alert has been notified in `state`. `condition` describes this in the timeout error.
fn await_notifications(receivers: &Receivers, condition: &str, state: &str) -> Result<()> {
    let start = Instant::now();
    loop {
        let notifications = Notifications::read(receivers);
        if ALERTS.iter().all(|name| notifications.count(name, state) > 0) {
            return Ok(());
        }
        if start.elapsed() > Duration::from_secs(120) {
            bail!("timed out after 2 minutes waiting for {condition}: {notifications:?}");
        }
        sleep(Duration::from_millis(100));
    }
}

/// Checks that Prometheus has one sample of the recorded series per second, even while the server was down.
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

fn path_string(directory: &Path, name: &str) -> String {
    directory.join(name).display().to_string()
}
