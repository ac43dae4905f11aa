//! Hands one data directory from build to build. No replica can make up for a file that is not understood.

use std::path::Path;

use anyhow::{Result, ensure};
use skald_harness::push::{Entry, Stream, encode_protobuf};
use skald_harness::server::{Client, Setup};
use skald_harness::{clock, response};

use super::alerts::Alerts;
use super::check_log;

const ENTRIES_PER_PUSH: usize = 100;

/// Runs `builds` in turn. Each is killed with entries in blocks and in the WAL, and with firing alerts.
pub(super) fn run(builds: &[&Path]) -> Result<()> {
    let directory = crate::temp_dir("skald-upgrade-")?;
    let mut setup = Setup::new(builds[0], directory.path(), "auth_enabled: false\n")?;
    let mut pushed = Vec::new();
    let mut alerts: Option<Alerts> = None;

    for binary in builds {
        setup.binary = binary.to_path_buf();
        let server = setup.start()?;
        let client = setup.client();
        check_lines(&client, &pushed)?;

        push(&client, &mut pushed)?;
        client.flush()?;
        check_lines(&client, &pushed)?;
        match &alerts {
            Some(alerts) => alerts.check()?,
            None => alerts = Some(Alerts::create(vec![client.clone()])?),
        }

        push(&client, &mut pushed)?;
        server.kill()?;
    }

    let server = setup.start()?;
    check_lines(&setup.client(), &pushed)?;
    server.kill()?;

    setup.check_table()?;
    check_log(&setup)?;
    println!("upgrade-test: one process kept its entries and alerts");
    Ok(())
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
