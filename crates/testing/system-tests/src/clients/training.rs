//! Tests the output of loguru and tqdm with the collector and `skald push`.

use std::process::Command;

use anyhow::Result;
use skald_harness::server::Setup;
use skald_harness::workspace;

use super::Runtime;

pub(super) const NAME: &str = "loguru and tqdm (collector, skald push)";

/// Runs the script against a running server.
pub(super) fn run(python: &Runtime, server: &Setup) -> Result<()> {
    let directory = crate::temp_dir("skald-training-")?;
    let mut command = Command::new(&python.interpreter);
    command.arg(python.scripts.join("training_output.py")).arg(server.base_url()).arg(&server.binary);
    command.arg(workspace::root().join("deploy/helm/files/promtail.yaml")).arg(directory.path());
    workspace::output(&mut command)?;
    println!("clients: {NAME}: passed");
    Ok(())
}
