//! The `skald` binary: command-line interface, configuration loading, and wiring of roles.

#![expect(clippy::print_stdout, reason = "commands write their results to standard output")]

mod backup;
mod build_info;
mod cli;
mod commands;
mod config;
mod disk;
mod fd_limit;
mod format_level;
#[cfg(test)]
mod inflation_tests;
mod last_start;
mod node;
mod stores;
mod target;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::CommandFactory as _;

use cli::{AuthCommand, BlockCommand, Cli, Command, ConfigArgs, ConfigCommand, RetentionCommand, ServeArgs};
use commands::{block, build_runtime, demo, health, retention, rules, table};
use config::{Config, IgnoredSummary, LoadedConfig, Sources};

/// mimalloc is faster than the system allocator under concurrency, and returns freed memory to the OS sooner.
#[cfg(not(test))]
#[global_allocator]
static ALLOCATOR: skald_allocator::Allocator = skald_allocator::Allocator;

fn main() -> ExitCode {
    skald_allocator::configure();

    match run(Cli::from_process().command) {
        Ok(code) => code,
        Err(error) => {
            #[expect(clippy::print_stderr, reason = "logging may not be initialized yet")]
            {
                eprintln!("error: {}", skald_runtime::format_error_chain(error.as_ref()));
            }
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        // These commands have their own exit codes.
        Command::Client(command) => return Ok(skald_cli::run(&command)),
        Command::Collect { arguments } => return Ok(skald_collector::run(arguments, config::env_var)),
        Command::Rules(command) => return rules::run(*command),

        Command::Serve(args) => serve(&args)?,
        Command::Demo(args) => demo::run(args)?,
        Command::Config(ConfigCommand::Check { file, expand_env }) => check_config(file, expand_env)?,
        Command::Config(ConfigCommand::Show(args)) => print!("{}", load_config(&args)?.config.to_yaml()),
        Command::Auth(AuthCommand::Hash { token: true }) => {
            println!("sha256: \"{}\"", skald_auth::hash_token(&read_secret()?)?);
        }
        Command::Auth(AuthCommand::Hash { token: false }) => {
            println!("password: \"{}\"", skald_auth::hash_password(&read_secret()?)?);
        }
        Command::Health(args) => health::check(&args)?,

        Command::Backup(args) => build_runtime()?.block_on(commands::backup::run(&args))?,
        Command::Restore(args) => build_runtime()?.block_on(commands::restore::run(&args))?,
        Command::Table(command) => build_runtime()?.block_on(table::run(command))?,
        Command::Retention(RetentionCommand::Plan { tenants, args }) => {
            let config = load_config(&args)?.config;
            print!("{}", build_runtime()?.block_on(retention::describe(config, &tenants))?);
        }
        Command::Block(BlockCommand::Inspect { files }) => block::run(&files)?,

        Command::Version => println!("skald, {}", skald_build_info::DESCRIPTION),
        Command::Completions { shell } => print_completions(shell)?,
        Command::Man { directory } => write_man_pages(&directory)
            .with_context(|| format!("failed to write to {}", directory.display()))?,
    }
    Ok(ExitCode::SUCCESS)
}

fn check_config(file: PathBuf, expand_env: bool) -> anyhow::Result<()> {
    let environment = config::environment();
    let sources = Sources { files: vec![file], expand_env, environment, ..Sources::default() };
    println!("{}", validation_report(&Config::load(&sources)?));
    Ok(())
}

fn print_completions(shell: clap_complete::Shell) -> std::io::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "skald", &mut script);

    match std::io::stdout().write_all(&script) {
        // The reader closed the pipe early, as `head` does.
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

fn write_man_pages(directory: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(directory)?;
    clap_mangen::generate_to(Cli::command(), directory)
}

/// Reads a password or token from the first line of standard input.
fn read_secret() -> anyhow::Result<String> {
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).context("failed to read the secret")?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

pub(crate) fn load_config(args: &ConfigArgs) -> anyhow::Result<LoadedConfig> {
    Ok(Config::load(&args.sources()?)?)
}

/// Formats the report for a valid configuration, which lists the keys that have no effect.
fn validation_report(loaded: &LoadedConfig) -> String {
    let suffix = if loaded.warnings.is_empty() { "" } else { ", but has warnings" };
    let mut lines = vec![format!("the configuration is valid{suffix}")];
    lines.extend(loaded.warnings.iter().map(|warning| format!("warning: {warning}")));
    lines.extend(IgnoredSummary::new(&loaded.ignored).lines());
    lines.join("\n")
}

fn serve(args: &ServeArgs) -> anyhow::Result<()> {
    if args.list_targets {
        println!("{}", target::names().join("\n"));
        return Ok(());
    }

    let loaded = load_config(&args.config)?;
    if args.verify_config {
        node::verify(&loaded.config)?;
        println!("{}", validation_report(&loaded));
        return Ok(());
    }
    if args.print_config {
        #[expect(clippy::print_stderr, reason = "requested by --print-config-stderr")]
        {
            eprint!("{}", loaded.config.to_yaml());
        }
    }

    fd_limit::raise_limit();
    let runtime = build_runtime()?;
    let result = runtime.block_on(node::run(loaded));
    // Do not wait for blocking tasks: they can run for a long time, and their results are no longer needed.
    runtime.shutdown_background();
    result
}
