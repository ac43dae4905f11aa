//! Hands one data directory from build to build. No replica can make up for a file that is not understood.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use skald_harness::push::{Entry, Stream, encode_protobuf};
use skald_harness::server::{Client, Setup};
use skald_harness::{clock, response, workspace};

use super::alerts::Alerts;
use super::{check_log, objects};

const ENTRIES_PER_PUSH: usize = 100;

/// A setting that a release before 0.2 would ignore in a runtime override.
const MASKS: (&str, &str) = ("SKALD_LIMITS_CONFIG__MASK_CREDENTIALS", "true");

/// The data directory, and what it must hold.
struct Store {
    setup: Setup,
    pushed: Vec<String>,
    alerts: Option<Alerts>,
}

/// Upgrades, rolls back and upgrades again. Each build is killed with entries in blocks and in the WAL, and with firing
/// alerts.
pub(super) fn run(previous: &Path, next: &Path) -> Result<()> {
    let directory = crate::temp_dir("skald-upgrade-")?;
    let config = "auth_enabled: false\nlimits_config: {reject_old_samples: false}\n";
    let mut store =
        Store { setup: Setup::new(previous, directory.path(), config)?, pushed: Vec::new(), alerts: None };
    let tables = store.setup.data_dir().join("tables");

    store.run(previous, &[], &objects::push_logs)?;
    store.run(next, &[MASKS], &|client| objects::write_all(client, Some(&tables)))?;
    store.check_masks_hold(previous)?;
    store.run(next, &[objects::NO_MONITOR], &objects::delete_events)?;
    store.run(previous, &[], &|_| Ok(()))?;
    store.run(next, &[], &objects::check_recovered)?;

    store.setup.check_table()?;
    check_log(&store.setup)?;
    println!("upgrade-test: one process kept its entries, alerts and saved searches");
    Ok(())
}

impl Store {
    fn run(
        &mut self,
        binary: &Path,
        environment: &[(&str, &str)],
        work: &dyn Fn(&Client) -> Result<()>,
    ) -> Result<()> {
        self.setup.binary = binary.to_path_buf();
        self.setup.environment =
            environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let server = self.setup.start()?;
        let client = self.setup.client();
        check_lines(&client, &self.pushed)?;

        push(&client, &mut self.pushed)?;
        client.flush()?;
        check_lines(&client, &self.pushed)?;
        match &self.alerts {
            Some(alerts) => alerts.check()?,
            None => self.alerts = Some(Alerts::create(vec![client.clone()])?),
        }

        work(&client)?;
        objects::check_counts(&client)?;
        push(&client, &mut self.pushed)?;
        server.kill()
    }

    /// Checks that a build which does not know masks refuses the store while they are in use.
    fn check_masks_hold(&self, binary: &Path) -> Result<()> {
        let version = workspace::output(Command::new(binary).arg("version"))?;
        if !version.contains("version 0.1.") {
            return Ok(());
        }

        // A command checks the format levels as a server does, and would not keep running if it were let in.
        let setup = Setup { binary: binary.to_path_buf(), environment: Vec::new(), ..self.setup.clone() };
        let refusal = setup.check_table().err().map(|error| format!("{error:#}")).unwrap_or_default();
        ensure!(refusal.contains("format level 2"), "{} uses a store with masks: {refusal}", version.trim());
        Ok(())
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
