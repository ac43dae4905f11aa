//! Compares the ruler with the recorded behavior of Loki's ruler, using the runner in `crates/testing/system-tests/conformance/ruler`.
//!
//! The runner starts the server in several configurations, and mocks Alertmanager and the remote write
//! receiver. Some cases use a real Alertmanager or Prometheus instead, and are skipped without it.

use std::path::PathBuf;

use anyhow::{Context, Result};
use skald_harness::{python, workspace};

/// Options of `ruler-conformance`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run only cases whose "id area server" matches this regular expression.
    #[arg(long)]
    only: Option<String>,
    /// Print each case.
    #[arg(long, short)]
    verbose: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Runs the cases. Returns `true` if all passed.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let runner = workspace::root().join("crates/testing/system-tests/conformance/ruler/run.py");
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let mut command = python::command();
    command.arg(runner).arg("--server").arg(format!("{} -config.file={{config}}", binary.display()));
    if let Some(only) = &args.only {
        command.args(["--only", only]);
    }
    if args.verbose {
        command.arg("-v");
    }
    let status = command.status().context("failed to start the runner")?;
    Ok(status.success())
}
