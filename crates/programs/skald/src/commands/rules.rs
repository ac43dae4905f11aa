//! `skald rules`: validates and deploys alerting and recording rules.

mod files;
mod sync;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, Subcommand};

/// Subcommands of `skald rules`.
#[derive(Debug, Subcommand)]
pub(crate) enum RulesCommand {
    /// Validate rule files. No server is needed.
    Check(RuleFiles),
    /// Show the changes that sync would make.
    Diff(sync::Args),
    /// Update the rules on a server to match the files.
    Sync(sync::Args),
}

/// The rule files to read.
#[derive(Clone, Debug, Args)]
pub(crate) struct RuleFiles {
    /// Rule files, or PrometheusRule, AlertingRule and RecordingRule manifests
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
}

/// Runs a subcommand, and returns its exit code.
///
/// # Errors
/// Fails if a file is invalid, or the server refuses a request.
pub(crate) fn run(command: RulesCommand) -> Result<ExitCode> {
    let runtime = super::build_runtime()?;
    let exit_code = runtime.block_on(async {
        match command {
            RulesCommand::Check(args) => check(&args),
            RulesCommand::Diff(args) => sync::run(&args, sync::Mode::Diff).await,
            RulesCommand::Sync(args) => sync::run(&args, sync::Mode::Apply).await,
        }
    });

    runtime.shutdown_background();
    exit_code
}

fn check(args: &RuleFiles) -> Result<ExitCode> {
    for path in &args.files {
        files::read_file(path)?;
        skald_cli::write_stdout(&format!("{}: valid\n", path.display()));
    }
    Ok(ExitCode::SUCCESS)
}
