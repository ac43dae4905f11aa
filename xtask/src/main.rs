//! Developer commands: `cargo xtask COMMAND`.
//!
//! Each command is one module. Tests of the real programs are in `crates/system-tests`.

#![expect(clippy::print_stdout, reason = "a command line tool answers on standard output")]
#![expect(
    clippy::disallowed_methods,
    reason = "a developer command starts threads and tells the time as it likes"
)]

mod bench;
mod codegen;
mod config_docs;
mod deploy;
mod dist;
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
    /// Simulate a cluster with many seeds, and check that it keeps its promises.
    Sim(sim::Args),
    /// Measure the hot paths, or with --product the whole program.
    Bench(bench::Args),
    /// Check that docs/configuration.md has every key with its real default.
    ConfigDocs(config_docs::Args),
    /// Check the manifests for Kubernetes, the files of Docker Compose, and the configurations in them.
    DeployCheck(deploy::Args),
    /// Make the files of a release, and try them.
    Dist(dist::Args),
    /// Generate the Rust code for the files in proto/ again.
    Codegen,
    /// Check the house rules: dependencies between crates, lengths of files, links, lints, licences.
    Tidy,
}

fn main() -> ExitCode {
    let passed = match Cli::parse().command {
        Command::Sim(args) => sim::run(&args),
        Command::Bench(args) => bench::run(&args),
        Command::ConfigDocs(args) => config_docs::run(&args),
        Command::DeployCheck(args) => deploy::run(&args),
        Command::Dist(args) => dist::run(&args),
        Command::Codegen => codegen::run().map(|()| true),
        Command::Tidy => tidy::run(),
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
