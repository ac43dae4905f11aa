//! Compares responses with those recorded from Loki, using the runner in `crates/testing/system-tests/conformance/server`.
//!
//! There are three modes:
//!
//! - memory: all data is still in the ingester;
//! - table: after a flush and a restart, so that all data is read from the table;
//! - extensions: queries that Loki rejects but Skald supports (`cases_extensions.jsonl`, with `loki_strict`
//!   off).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;
use skald_harness::deployment::Deployment;
use skald_harness::{python, workspace};

/// Options of `conformance`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run only cases whose "id category" matches this regular expression.
    #[arg(long)]
    only: Option<String>,
    /// Run the mode in which all data is in memory.
    #[arg(long)]
    memory: bool,
    /// Run the mode in which all data is in the table.
    #[arg(long)]
    flush: bool,
    /// Run the queries that Loki rejects but Skald supports.
    #[arg(long)]
    extensions: bool,
    /// Test a cluster of three ingesters with replication factor 3 instead of a single process.
    #[arg(long)]
    cluster: bool,
    /// Print each failing case.
    #[arg(long, short)]
    verbose: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Memory,
    Flushed,
    Extensions,
}

impl Mode {
    fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Flushed => "table",
            Self::Extensions => "extensions",
        }
    }
}

#[derive(Clone, Copy, Default)]
struct Count {
    passed: u64,
    failed: u64,
}

type Report = BTreeMap<String, Count>;

/// Runs the selected modes. Returns `true` if at least one case ran and none failed.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let suite_directory = workspace::root().join("crates/testing/system-tests/conformance/server");
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let mut reports = Vec::new();
    for mode in modes(args) {
        reports.push((mode, run_mode(args, mode, &suite_directory, &binary)?));
    }

    print_table(&reports);
    let counts: Vec<_> = reports.iter().flat_map(|(_, report)| report.values()).collect();
    Ok(!counts.is_empty() && counts.iter().all(|count| count.failed == 0))
}

fn modes(args: &Args) -> Vec<Mode> {
    let is_explicit = args.memory || args.flush || args.extensions;
    let modes =
        [(args.memory, Mode::Memory), (args.flush, Mode::Flushed), (args.extensions, Mode::Extensions)];
    modes.into_iter().filter(|&(selected, _)| selected || !is_explicit).map(|(_, mode)| mode).collect()
}

fn run_mode(args: &Args, mode: Mode, suite_directory: &Path, binary: &Path) -> Result<Report> {
    let directory = tempfile::tempdir().context("failed to create a temporary directory")?;
    let replication_factor = args.cluster.then_some(3);
    let config = config(mode != Mode::Extensions);
    let mut skald = Deployment::start(binary, directory.path(), replication_factor, &config)?;
    let base = skald.client().base_url().to_owned();
    println!("\n--- {}: {base}", mode.name());

    let mut push = runner(suite_directory, &base);
    workspace::run(push.args(["--push-only", "--settle", "0"])).context("failed to push the data set")?;
    if mode == Mode::Flushed {
        // After the restart, all data must come from the table.
        skald.client().flush()?;
        skald = skald.restart()?;
    }

    let report = directory.path().join("report.json");
    let mut command = runner(suite_directory, &base);
    command.args(["--settle", "0", "--max-diffs", if args.verbose { "1000000" } else { "20" }]);
    command.arg("--report").arg(&report);
    if mode == Mode::Extensions {
        command.arg("--cases").arg(suite_directory.join("cases_extensions.jsonl"));
    }
    if let Some(only) = &args.only {
        command.args(["--only", only]);
    }

    // The report supersedes the exit status, which matters only if the runner wrote no report.
    let status = command.status().context("failed to start the runner")?;
    skald.check_alive()?;
    skald.stop()?;
    let report = std::fs::read(&report).with_context(|| format!("the runner wrote no report ({status})"))?;
    parse_report(&serde_json::from_slice(&report).context("the report is not JSON")?)
}

fn runner(suite_directory: &Path, base_url: &str) -> Command {
    let mut command = python::command();
    command.arg(suite_directory.join("run.py")).args(["--base", base_url]);
    command
}

fn parse_report(report: &Value) -> Result<Report> {
    let categories = report["categories"].as_object().context("the report has no categories")?;
    let mut parsed = Report::new();
    for (name, count) in categories {
        let passed = count["passed"].as_u64().context("the report has no counts")?;
        let failed = count["failed"].as_u64().context("the report has no counts")?;
        parsed.insert(name.clone(), Count { passed, failed });
    }
    Ok(parsed)
}

fn print_table(reports: &[(Mode, Report)]) {
    let mut names: Vec<&String> = reports.iter().flat_map(|(_, report)| report.keys()).collect();
    names.sort();
    names.dedup();

    print!("\n{:28}", "passed/all");
    for (mode, _) in reports {
        print!("{:>14}", mode.name());
    }
    println!();

    for name in names {
        print!("{name:28}");
        for (_, report) in reports {
            match report.get(name) {
                Some(count) => print!("{:>14}", format!("{}/{}", count.passed, count.passed + count.failed)),
                None => print!("{:>14}", ""),
            }
        }
        println!();
    }

    for (mode, report) in reports {
        let passed: u64 = report.values().map(|count| count.passed).sum();
        let failed: u64 = report.values().map(|count| count.failed).sum();
        println!("{}: {passed} passed, {failed} failed", mode.name());
    }
}

/// Returns the configuration with which the responses were recorded; see the suite's README.
fn config(strict: bool) -> String {
    format!(
        "\
limits_config:
  loki_strict: {strict}
  reject_old_samples: false
  discover_log_levels: false
  allow_structured_metadata: true
  volume_enabled: true
  ingestion_rate_mb: 10000
  ingestion_burst_size_mb: 10000
  per_stream_rate_limit: 10GB
  per_stream_rate_limit_burst: 10GB
"
    )
}
