//! Checks the files in `deploy/` without starting a container. The Helm chart must render valid objects whose references
//! resolve, and reject values without effect. Compose must understand its files. Skald and its collector must accept the
//! configuration of every container. The Docker context must suffice to compile. Generated files must be current.
//!
//! This needs Helm, Compose and the Python package `kubernetes-validate`. A missing tool is reported.

mod chart;
mod compose;
mod context;
mod kubernetes;
mod references;
mod settings;

use std::path::PathBuf;

use anyhow::Result;
use skald_harness::workspace;

use settings::Process;

/// Options of `deploy-check`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The binary that checks the configurations; by default target/release/skald, if it exists.
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Fail if a tool is missing.
    #[arg(long)]
    strict: bool,
    /// Write the generated files again, instead of comparing them.
    #[arg(long)]
    write: bool,
}

/// The findings of the checks, and the processes of Skald that the files would start.
#[derive(Default)]
struct Outcome {
    findings: Vec<String>,
    /// Tools that are missing, each with the check that was left out.
    skipped: Vec<String>,
    processes: Vec<Process>,
}

/// Runs all checks. Returns true if nothing is wrong.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let mut outcome = Outcome::default();
    chart::check(&mut outcome, args.write)?;
    compose::check(&mut outcome)?;
    match binary(args)? {
        Some(binary) => {
            outcome.findings.extend(context::check(&binary)?);
            for process in &outcome.processes {
                outcome.findings.extend(process.verify(&binary)?);
            }
            println!(
                "deploy-check: Skald checked the configurations of {} processes",
                outcome.processes.len()
            );
        }
        None => outcome.skipped.push("target/release/skald: the configurations were not checked".into()),
    }
    for skipped in &outcome.skipped {
        println!("deploy-check: left out, because this is missing: {skipped}");
    }
    for finding in &outcome.findings {
        println!("{finding}");
    }
    println!("deploy-check: {} findings", outcome.findings.len());
    Ok(outcome.findings.is_empty() && (outcome.skipped.is_empty() || !args.strict))
}

fn binary(args: &Args) -> Result<Option<PathBuf>> {
    if let Some(binary) = &args.binary {
        return workspace::absolute(binary).map(Some);
    }
    let built = workspace::target().join("release/skald");
    Ok(built.exists().then_some(built))
}
