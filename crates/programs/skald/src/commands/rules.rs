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
use std::time::Duration;

use anyhow::Result;
use clap::{Args, Subcommand};

use report::{Report, ReportFormat};

/// The evaluation interval for groups that do not set one.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(60);
/// The most evaluations of a group that a replay or a test runs.
const MAX_EVALUATIONS: i64 = 100_000;
const NO_RESULT_TIP: &str = "tip: `skald rules check --with-server` finds selectors that match no stream, and --since sets the time range";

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
    /// Output format
    #[arg(short, long, value_name = "FORMAT", value_enum, default_value_t = ReportFormat::Text)]
    output: ReportFormat,
}

/// Runs a subcommand. The exit code is 0 on success, and 1 if a check or test fails.
pub(crate) fn run(command: RulesCommand) -> Result<ExitCode> {
    let runtime = super::build_runtime()?;
    let exit_code = runtime.block_on(async {
        match command {
            RulesCommand::Check(args) => check::run(&args).await,
            RulesCommand::Test(args) => Box::pin(unit::run(&args)).await,
            RulesCommand::Diff(args) => sync::run(&args, sync::Mode::Diff).await,
            RulesCommand::Sync(args) => sync::run(&args, sync::Mode::Apply).await,
            RulesCommand::Eval(args) => eval::run(&args).await,
            RulesCommand::Backfill(args) => backfill::run(&args).await,
        }
    });

    runtime.shutdown_background();
    exit_code
}

/// Prints a report, and returns a failure if it contains an error.
fn print_report(report: &Report, args: &ReportArgs) -> ExitCode {
    skald_cli::write_stdout(&report.render(args.output));
    if report.is_success() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
