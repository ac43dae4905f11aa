//! Hands one data directory from build to build. No replica can make up for a file that is not understood.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use skald_harness::process::Process;
use skald_harness::push::{Entry, Stream, encode_protobuf};
use skald_harness::server::{Client, Setup};
use skald_harness::{clock, response};

use super::alerts::Alerts;
use super::incidents::{Incidents, Runs};
use super::{check_log, objects};

const ENTRIES_PER_PUSH: usize = 100;

/// The data directory, and what it must hold.
struct Store {
    setup: Setup,
    pushed: Vec<String>,
    alerts: Option<Alerts>,
    incidents: Incidents,
}

/// Upgrades, changes to `way_back` and upgrades again. Each build leaves entries in blocks and in the WAL, firing alerts, runs in progress
/// and a waiting message.
pub(super) fn run(previous: &Path, next: &Path, way_back: &Path) -> Result<()> {
    let directory = crate::temp_dir("skald-upgrade-")?;
    let config = "auth_enabled: false\n\
        ingester: {wal: {flush_on_shutdown: false}}\n\
        limits_config: {reject_old_samples: false, mask_credentials: true}\n";
    let setup = Setup::new(previous, directory.path(), config)?;
    let mut store = Store { setup, pushed: Vec::new(), alerts: None, incidents: Incidents::new()? };

    store
        .change_builds(previous, next, way_back)
        .with_context(|| format!("see {}", directory.keep().display()))?;
    println!("upgrade-test: one process kept its entries, alerts and saved searches");
    Ok(())
}

impl Store {
    fn change_builds(&mut self, previous: &Path, next: &Path, way_back: &Path) -> Result<()> {
        let client = self.setup.client();
        let server = self.start(previous)?;
        objects::push_logs(&client)?;
        Incidents::subscribe(&client)?;
        let runs = self.incidents.start_runs(&client)?;
        let runs = self.renew_runs(runs).context("before the upgrade")?;
        self.leave(server, Process::stop)?;

        let server = self.start(next)?;
        objects::write_all(&client, Some(&self.setup.data_dir().join("tables")))?;
        let runs = self.renew_runs(runs).context("after the upgrade")?;
        self.leave(server, Process::kill)?;

        let server = self.start(way_back)?;
        let runs = self.renew_runs(runs).context("after the rollback")?;
        self.leave(server, Process::kill)?;

        let server = self.start(next)?;
        objects::check_recovered(&client)?;
        self.incidents.crash(&client, runs)?;
        self.incidents.check().context("after the second upgrade")?;
        self.incidents.finish()?;
        self.leave(server, Process::kill)?;

        self.setup.check_table()?;
        check_log(&self.setup)
    }

    /// Starts a build, and checks the entries and alerts that it has taken over.
    fn start(&mut self, binary: &Path) -> Result<Process> {
        self.setup.binary = binary.to_path_buf();
        self.incidents.configure(&mut self.setup);
        let server = self.setup.start()?;
        let client = self.setup.client();
        check_lines(&client, &self.pushed)?;

        push(&client, &mut self.pushed)?;
        client.flush()?;
        check_lines(&client, &self.pushed)?;
        match &self.alerts {
            Some(alerts) => alerts.check()?,
            None => self.alerts = Some(Alerts::create(vec![client])?),
        }
        Ok(server)
    }

    /// Crashes `runs`, and checks all messages so far. Returns new runs, and leaves a message waiting.
    fn renew_runs(&mut self, runs: Runs) -> Result<Runs> {
        let client = self.setup.client();
        self.incidents.crash(&client, runs)?;
        self.incidents.check()?;

        let runs = self.incidents.start_runs(&client)?;
        self.incidents.leave_waiting(&client)?;
        Ok(runs)
    }

    fn leave(&mut self, server: Process, end: fn(Process) -> Result<()>) -> Result<()> {
        let client = self.setup.client();
        objects::check_counts(&client)?;
        push(&client, &mut self.pushed)?;
        end(server)
    }
}

fn push(client: &Client, pushed: &mut Vec<String>) -> Result<()> {
    let mut entries = Vec::new();
    for _ in 0..ENTRIES_PER_PUSH {
        let line = format!("entry {:04}", pushed.len());
        entries.push(Entry::new(clock::now(), line.clone()));
        pushed.push(line);
    }

    let response =
        client.push(&encode_protobuf(&[Stream::new(&[("pusher", "0"), ("stream", "0")], entries)])?)?;
    ensure!(response.status == 204, "a push failed: {}", response.text());
    Ok(())
}

fn check_lines(client: &Client, pushed: &[String]) -> Result<()> {
    let parameters = [("query", r#"{pusher="0"} |= "entry""#), ("limit", "5000")];
    let response = client.get("/loki/api/v1/query_range", &parameters)?.json()?;

    let mut found: Vec<_> = response::entries(&response)?.into_iter().map(|(_, entry)| entry.line).collect();
    found.sort();
    ensure!(found == pushed, "the {} stored lines are not the {} pushed ones", found.len(), pushed.len());
    Ok(())
}
