//! Compares Skald with real Spark, Trino and DuckDB; see `crates/testing/system-tests/python/engines.py`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use skald_harness::{python, workspace};

/// Options of `engines`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The directory of a Trino server, with `bin/launcher`.
    #[arg(long)]
    trino: PathBuf,
    /// A directory of log files to push in addition to the generated lines.
    #[arg(long)]
    logs: Option<PathBuf>,
    /// An earlier build that writes the table first.
    #[arg(long)]
    previous: Option<PathBuf>,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Runs the test. Returns `true` if all engines agree.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let script = workspace::root().join("crates/testing/system-tests/python/engines.py");
    let mut command = python::command();
    command.arg(script).arg(binary).arg(&args.trino);
    if let Some(logs) = &args.logs {
        command.arg("--logs").arg(logs);
    }
    if let Some(previous) = &args.previous {
        command.arg("--previous").arg(previous);
    }

    Ok(command.status().context("failed to start Python")?.success())
}
