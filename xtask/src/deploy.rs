//! Validates the files in `deploy/` without starting a container:
//!
//! - The Helm chart renders valid objects whose references resolve, and rejects unsupported values.
//! - An upgrade keeps the data of the installed release.
//! - Its pods meet the `restricted` Pod Security Standard, and it contains no symbolic links.
//! - The microservices reserve little, and their collector pushes within its zone.
//! - The Compose files parse.
//! - Skald and the collector accept the configuration of every container.
//! - The Docker build context contains all source files.
//! - Generated files are up to date.
//!
//! This requires Helm, Compose and the Python package `kubernetes-validate`. If a tool is missing, its checks
//! are reported as skipped.

mod chart;
mod chart_files;
mod compose;
mod context;
mod cost;
mod installed;
mod kubernetes;
mod pod_security;
mod references;
mod settings;

use std::path::PathBuf;

use anyhow::Result;
use skald_harness::workspace;

use settings::Process;

/// Options of `deploy-check`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The binary that verifies the configurations. Defaults to target/release/skald, if it exists.
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Fail if a tool is missing.
    #[arg(long)]
    strict: bool,
    /// Rewrite the generated files instead of comparing them.
    #[arg(long)]
    write: bool,
}

/// The findings so far, and the Skald processes that the deployment files define.
#[derive(Default)]
struct Report {
    findings: Vec<String>,
    /// Missing tools, each with the check that was skipped.
    skipped: Vec<String>,
    processes: Vec<Process>,
}

/// Runs all checks. Returns `true` if they pass.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let mut report = Report::default();
    report.findings.extend(chart_files::check(workspace::root(), args.write)?);
    chart::check(&mut report, args.write)?;
    compose::check(&mut report)?;
    match find_binary(args)? {
        Some(binary) => {
            report.findings.extend(context::check(&binary)?);
            for process in &report.processes {
                report.findings.extend(process.verify(&binary)?);
            }
            println!("deploy-check: verified the configurations of {} processes", report.processes.len());
        }
        None => report.skipped.push("target/release/skald: the configurations were not checked".into()),
    }
    for skipped in &report.skipped {
        println!("deploy-check: skipped, missing {skipped}");
    }
    for finding in &report.findings {
        println!("{finding}");
    }
    println!("deploy-check: {} findings", report.findings.len());
    Ok(report.findings.is_empty() && (report.skipped.is_empty() || !args.strict))
}

fn find_binary(args: &Args) -> Result<Option<PathBuf>> {
    if let Some(binary) = &args.binary {
        return workspace::absolute(binary).map(Some);
    }
    let built = workspace::target_dir().join("release/skald");
    Ok(built.exists().then_some(built))
}
