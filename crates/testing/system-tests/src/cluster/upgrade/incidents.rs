//! Runs that fail before, during and after a change of builds. A subscription must tell each failure under one ID.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use skald_harness::clock;
use skald_harness::push::{Entry, Stream, encode_protobuf};
use skald_harness::server::{Client, Setup};

use super::eventually;
use crate::webhook::Webhook;

/// After this time, a channel has sent whatever was going to be repeated.
const SETTLING_TIME: Duration = Duration::from_secs(75);
const STEPS: [&str; 2] = ["step=1 loss=0.5", "step=2 loss=0.4"];

/// A receiver, and the failures of which it must hear.
pub(super) struct Incidents {
    webhook: Webhook,
    started: u32,
    failed: Vec<String>,
}

/// A Slurm job and a Kubernetes Job, which the builds may identify differently.
pub(super) struct Runs {
    job_id: String,
    job_name: String,
}

impl Incidents {
    pub(super) fn new() -> Result<Self> {
        Ok(Self { webhook: Webhook::start()?, started: 0, failed: Vec::new() })
    }

    /// Makes a ruler notify this receiver, and monitor runs each second, from its next start.
    pub(super) fn configure(&self, setup: &mut Setup) {
        let notify_url = ("SKALD_RULER__NOTIFY_URL", self.webhook.url.as_str());
        for (name, value) in [notify_url, ("SKALD_RULER__RUN_MONITOR_INTERVAL", "1s")] {
            setup.environment.retain(|(other, _)| other != name);
            setup.environment.push((name.to_owned(), value.to_owned()));
        }
    }

    /// Subscribes to failed runs.
    pub(super) fn subscribe(client: &Client) -> Result<()> {
        let rule = json!({
            "alert": "Failed runs",
            "expr": r#"{__event__="run"} | json | status="failed""#,
            "annotations": {"skald_subscription": "all"},
        });
        let group = json!({"name": "failed-runs", "interval": "2s", "query_offset": "5s", "rules": [rule]});

        let body = group.to_string();
        let response =
            client.post("/loki/api/v1/rules/notifications", "application/yaml", body.as_bytes())?;
        ensure!(response.status == 202, "failed to save the subscription: {}", response.text());
        Ok(())
    }

    pub(super) fn start_runs(&mut self, client: &Client) -> Result<Runs> {
        self.started += 1;
        let runs = Runs {
            job_id: (77_000 + self.started).to_string(),
            job_name: format!("fit-{:03}", self.started),
        };
        runs.log(client, &STEPS)?;
        Ok(runs)
    }

    pub(super) fn crash(&mut self, client: &Client, runs: Runs) -> Result<()> {
        let traceback = [
            "Traceback (most recent call last):",
            "  File \"train.py\", line 3, in <module>",
            "KeyError: 'lr'",
        ];
        runs.log(client, &traceback)?;
        self.failed.extend([runs.job_id, runs.job_name]);
        Ok(())
    }

    /// Takes the receiver down, and crashes runs. Returns once a message waits.
    pub(super) fn leave_waiting(&mut self, client: &Client) -> Result<()> {
        self.webhook.state().is_down = true;
        let runs = self.start_runs(client)?;
        let job_id = runs.job_id.clone();
        self.crash(client, runs)?;
        eventually(|| {
            ensure!(
                !failure_ids(&self.webhook.state().refused, &job_id).is_empty(),
                "no message about {job_id} waits"
            );
            Ok(())
        })
    }

    /// Brings the receiver back, and waits until it has heard of each failure.
    pub(super) fn check(&self) -> Result<()> {
        self.webhook.state().is_down = false;
        for run in &self.failed {
            let ids = eventually(|| {
                let ids = failure_ids(&self.webhook.state().accepted, run);
                ensure!(!ids.is_empty(), "nobody was told that {run} has failed");
                Ok(ids)
            })?;
            ensure!(ids.len() == 1, "the failure of {run} was told as {ids:?}");
        }
        Ok(())
    }

    /// Like [`Self::check`], after leaving time for repeats.
    pub(super) fn finish(&self) -> Result<()> {
        sleep(SETTLING_TIME);
        self.check()?;
        println!("upgrade-test: each of {} failures was told under one ID", self.failed.len());
        Ok(())
    }
}

impl Runs {
    fn log(&self, client: &Client, lines: &[&str]) -> Result<()> {
        let entries =
            || lines.iter().zip(clock::now()..).map(|(line, time)| Entry::new(time, *line)).collect();
        let pod = format!("{}-x7k2p", self.job_name);
        let streams = [
            Stream::new(&[("job", "training"), ("job_id", &self.job_id)], entries()),
            Stream::new(&[("namespace", "ml"), ("job_name", &self.job_name), ("pod", &pod)], entries()),
        ];

        let response = client.push(&encode_protobuf(&streams)?)?;
        ensure!(response.status == 204, "a push failed: {}", response.text());
        Ok(())
    }
}

/// Returns the IDs of the notifications in `messages` which say that `run` has failed.
fn failure_ids(messages: &[Value], run: &str) -> BTreeSet<String> {
    let mut ids = BTreeSet::new();
    for alert in messages.iter().filter_map(|message| message["alerts"].as_array()).flatten() {
        let summary = alert["annotations"]["summary"].as_str().unwrap_or_default();
        if summary.contains(run) && summary.contains("failed") {
            ids.insert(alert["id"].to_string());
        }
    }
    ids
}
