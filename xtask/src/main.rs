//! Developer commands: `cargo xtask COMMAND`.
//!
//! Each command is one module. End-to-end tests of the binaries are in `crates/testing/system-tests`.

#![expect(clippy::print_stdout, reason = "a command line tool writes to standard output")]

mod codegen;
mod config_docs;
mod deploy;
mod dist;
mod release;
mod sim;
mod tidy;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Skald's developer commands.
#[derive(Parser)]
#[command(name = "cargo xtask", about, disable_help_subcommand = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Simulate a cluster with many seeds and check its invariants.
    Sim(sim::Args),
    /// Check or regenerate the tables of docs/configuration.md and docs/advanced-settings.md.
    ConfigDocs(config_docs::Args),
    /// Validate the Kubernetes manifests, the Docker Compose files and the configurations they contain.
    DeployCheck(deploy::Args),
    /// Build and smoke-test the release artifacts.
    Dist(dist::Args),
    /// Run one step of a release: build, test, publish or attach.
    Release(release::Args),
    /// Regenerate the Rust code for the files in proto/.
    Codegen,
    /// Check project conventions: crate dependencies, file lengths, links, lints, licenses and the version.
    Tidy(tidy::Args),
}

fn main() -> ExitCode {
    let passed = match Cli::parse().command {
        Command::Sim(args) => sim::run(&args),
        Command::ConfigDocs(args) => config_docs::run(&args),
        Command::DeployCheck(args) => deploy::run(&args),
        Command::Dist(args) => dist::run(&args),
        Command::Release(args) => release::run(&args),
        Command::Codegen => codegen::run().map(|()| true),
        Command::Tidy(args) => tidy::run(&args),
    };
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            println!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
