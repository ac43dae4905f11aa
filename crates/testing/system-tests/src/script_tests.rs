//! Runs the system tests that are Python programs in `crates/testing/system-tests/python`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use skald_harness::{python, workspace};

/// Options of `power-loss`, `outages`, `slurm`, `partitions` and `ml-platform`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// A binary to use instead of building one. `skald-collector` must be beside it.
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Options of the test itself, after `--`. See `-- --help`.
    #[arg(last = true)]
    options: Vec<String>,
}

/// Runs the program `name`. Returns `true` if it succeeds.
pub(crate) fn run(name: &str, args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let script = workspace::root().join("crates/testing/system-tests/python").join(name);

    let status = python::command().arg(script).arg(binary).args(&args.options).status();
    Ok(status.context("failed to start Python")?.success())
}
