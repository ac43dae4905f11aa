//! The `skald` binary: command-line interface, configuration loading, and wiring of roles.

/// Like `println!`, but the text cannot control a terminal. Names, labels and errors may come from logs.
macro_rules! outln {
    ($($argument:tt)*) => {
        skald_cli::write_stdout(&(format!($($argument)*) + "\n"))
    };
}

mod backup;
mod build_info;
mod cli;
mod commands;
mod data_dir;
mod disk;
mod format_level;
mod last_start;
mod node;
mod servers;
mod stores;
#[cfg(test)]
mod tests;

use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::CommandFactory as _;

use cli::{Cli, Command};
use commands::build_runtime;

/// mimalloc is faster than the system allocator under concurrency, and returns freed memory to the OS sooner.
#[cfg(not(test))]
#[global_allocator]
static ALLOCATOR: skald_allocator::Allocator = skald_allocator::Allocator;

fn main() -> ExitCode {
    let command = Cli::from_process().command;
    if let Command::Client(command) = &command {
        command.supervise_job(configure_process);
    }
    configure_process();

    match run(command) {
        Ok(code) => code,
        Err(error) => {
            skald_cli::write_stderr(&format!("error: {}", skald_runtime::format_error_chain(error.as_ref())));
            ExitCode::FAILURE
        }
    }
}

/// Makes the changes that must precede the first thread. Child processes inherit them.
fn configure_process() {
    skald_allocator::configure();
    skald_http_client::bypass_proxy_for_loopback();
}

fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        // These commands have their own exit codes.
        Command::Client(command) => return Ok(skald_cli::run(&command)),
        Command::Collect { arguments } => return Err(commands::collect::exec(&arguments)),
        Command::Rules(command) => return commands::rules::run(*command),

        Command::Serve(args) => commands::serve::run(&args)?,
        Command::Demo(args) => commands::demo::run(args)?,
        Command::View(args) => commands::view::run(&args)?,
        Command::Config(command) => commands::config::run(command)?,
        Command::Auth(command) => commands::auth::run(&command)?,
        Command::Health(args) => commands::health::run(&args)?,

        Command::Tenant(command) => build_runtime()?.block_on(commands::tenant::run(&command))?,
        Command::Retention(command) => build_runtime()?.block_on(commands::retention::run(command))?,
        Command::Backup(args) => build_runtime()?.block_on(commands::backup::run(&args))?,
        Command::Restore(args) => build_runtime()?.block_on(commands::restore::run(&args))?,
        Command::Table(command) => build_runtime()?.block_on(commands::table::run(command))?,

        Command::Version => outln!("skald, {}", skald_build_info::DESCRIPTION),
        Command::Completions { shell } => print_completions(shell)?,
        Command::Man { directory } => write_man_pages(&directory)
            .with_context(|| format!("failed to write to {}", directory.display()))?,
    }
    Ok(ExitCode::SUCCESS)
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
