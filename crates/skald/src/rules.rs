//! `skald rules`: lints, tests and deploys alerting and recording rules.

mod backfill;
mod check;
mod eval;
mod files;
mod queries;
mod report;
mod server;
mod sync;
mod unit;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, Subcommand};

use report::{Report, ReportFormat};

/// The evaluation interval for groups that do not set one.
const DEFAULT_INTERVAL: std::time::Duration = std::time::Duration::from_secs(60);

/// Subcommands of `skald rules`.
#[derive(Debug, Subcommand)]
pub(crate) enum RulesCommand {
    /// Validate rule files and warn about likely errors.
    Check(check::Args),
    /// Run unit tests that check the alerts produced by given input logs. No server is needed.
    Test(unit::Args),
    /// Show the changes that sync would make.
    Diff(sync::Args),
    /// Update the rules on a server to match the files.
    Sync(sync::Args),
    /// Evaluate alerting rules against a server's historical logs and show which alerts would have fired.
    Eval(eval::Args),
    /// Evaluate recording rules over a past time range and send the series to a Prometheus remote write
    /// endpoint.
    Backfill(backfill::Args),
}

/// The rule files to read.
#[derive(Clone, Debug, Args)]
struct RuleFiles {
    /// Rule files, or PrometheusRule, AlertingRule and RecordingRule manifests
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
}

/// Report options.
#[derive(Clone, Debug, Args)]
struct ReportArgs {
    /// The output format
    #[arg(long, value_enum, default_value_t = ReportFormat::Text)]
    format: ReportFormat,
}

/// Runs a subcommand. The exit code is 0 on success, and 1 if a check or test fails.
pub(crate) fn run(command: RulesCommand) -> Result<ExitCode> {
    let runtime = crate::build_runtime()?;
    let is_success = runtime.block_on(async {
        match command {
            RulesCommand::Check(args) => check::run(&args).await,
            RulesCommand::Test(args) => Box::pin(unit::run(&args)).await,
            RulesCommand::Diff(args) => sync::run(&args, false).await,
            RulesCommand::Sync(args) => sync::run(&args, true).await,
            RulesCommand::Eval(args) => eval::run(&args).await,
            RulesCommand::Backfill(args) => backfill::run(&args).await,
        }
    });
    runtime.shutdown_background();
    Ok(if is_success? { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Prints a report. Returns `true` if it contains no errors.
fn print_report(report: &Report, format: &ReportArgs) -> bool {
    print!("{}", report.render(format.format));
    report.is_success()
}
