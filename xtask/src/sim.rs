//! Runs the cluster simulation. It is a separate binary, so that `xtask` does not depend on the services.

use anyhow::Result;
use skald_harness::workspace;

/// Options of `sim`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run a debug build, which is slower but enables overflow checks and debug assertions.
    #[arg(long)]
    debug: bool,
    /// Options of the simulation: `--seeds N`, `--from K`, `--tail N`, `--events`, `--keep-going`; see `cargo
    /// xtask sim -- --help`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    options: Vec<String>,
}

/// Runs the simulation. Returns `true` if no invariant was violated.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let mut command = workspace::cargo();
    command.args(["run", "--quiet", "--package", "skald-sim"]);
    if !args.debug {
        command.arg("--release");
    }
    command.arg("--").args(&args.options);
    Ok(command.status()?.success())
}
