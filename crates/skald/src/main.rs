//! The skald binary: the command line, the configuration, and the composition of roles.

#![expect(clippy::print_stdout, reason = "commands answer on standard output")]

mod backup;
mod build_info;
mod cli;
mod config;
mod demo;
mod descriptors;
mod disk;
mod health;
mod inspect;
mod last_start;
mod node;
mod retention;
mod rules;
mod stores;
mod table;

use std::io::Write as _;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{CommandFactory as _, Parser as _};

use cli::{AuthCommand, BlockCommand, Cli, Command, ConfigCommand, RetentionCommand, ServeArgs};
use config::{Config, LoadedConfig, Losses, Sources};

/// mimalloc is quicker than the system's allocator when many threads work, and gives freed memory back sooner.
#[global_allocator]
static ALLOCATOR: skald_allocator::Allocator = skald_allocator::Allocator;

fn main() -> ExitCode {
    skald_allocator::give_memory_back_soon();
    let cli = Cli::parse_from(cli::normalise(std::env::args()));
    if let Command::Client(command) = &cli.command {
        return skald_client::run(command);
    }
    let outcome = match cli.command {
        Command::Collect { arguments } => {
            let variable = |name: &str| {
                config::environment().into_iter().find(|(known, _)| known == name).map(|(_, value)| value)
            };
            return skald_collector::run(arguments, variable);
        }
        Command::Rules(command) => rules::run(*command),
        command => run(command).map(|()| ExitCode::SUCCESS),
    };
    match outcome {
        Ok(code) => code,
        Err(error) => {
            #[expect(clippy::print_stderr, reason = "the log may not run yet, and people read this")]
            {
                eprintln!("error: {}", skald_runtime::with_causes(error.as_ref()));
            }
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Serve(args) => serve(&args),
        Command::Demo(args) => demo::run(args),
        Command::Config(ConfigCommand::Check { file, expand_env }) => {
            let environment = config::environment();
            let sources = Sources { files: vec![file], expand_env, environment, ..Sources::default() };
            println!("{}", verdict(&Config::load(&sources)?));
            Ok(())
        }
        Command::Config(ConfigCommand::Show(args)) => {
            print!("{}", load(&args)?.config.to_yaml());
            Ok(())
        }
        Command::Block(BlockCommand::Inspect { file }) => {
            print!("{}", inspect::describe(&file)?);
            Ok(())
        }
        Command::Retention(RetentionCommand::Plan { tenants, args }) => {
            print!("{}", runtime()?.block_on(retention::describe(load(&args)?.config, &tenants))?);
            Ok(())
        }
        Command::Table(command) => runtime()?.block_on(table::run(command)),
        Command::Backup(args) => runtime()?.block_on(backup::backup(&args)),
        Command::Restore(args) => runtime()?.block_on(backup::restore(&args)),
        Command::Auth(AuthCommand::Hash { token }) => hash(token),
        Command::Health { url, tls } => health::check(&url, &tls),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "skald", &mut script);
            match std::io::stdout().write_all(&script) {
                // The reader wants no more, as `head` does.
                Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
                written => Ok(written?),
            }
        }
        Command::Man { directory } => {
            let write = || {
                std::fs::create_dir_all(&directory)?;
                clap_mangen::generate_to(Cli::command(), &directory)
            };
            write().with_context(|| format!("failed to write to {}", directory.display()))
        }
        Command::Version => {
            println!("{}", build_info::line());
            Ok(())
        }
        // These commands have exit codes of their own; see above.
        Command::Client(_) | Command::Collect { .. } | Command::Rules(_) => Ok(()),
    }
}

/// Prints the hash of the secret on the first line of standard input.
fn hash(token: bool) -> anyhow::Result<()> {
    let mut secret = String::new();
    std::io::stdin().read_line(&mut secret).map_err(|e| anyhow::anyhow!("failed to read the secret: {e}"))?;
    let secret = secret.trim_end_matches(['\r', '\n']);
    let (name, hash) = match token {
        true => ("sha256", skald_api::auth::hash_token(secret)),
        false => ("password", skald_api::auth::hash_password(secret)),
    };
    println!("{name}: \"{}\"", hash.map_err(anyhow::Error::msg)?);
    Ok(())
}

pub(crate) fn load(args: &ServeArgs) -> anyhow::Result<LoadedConfig> {
    let sources = args.sources().map_err(anyhow::Error::msg)?;
    Ok(Config::load(&sources)?)
}

/// Says that a configuration is valid, and which keys have no effect.
fn verdict(loaded: &LoadedConfig) -> String {
    let mut lines = vec!["the configuration is valid".to_owned()];
    lines.extend(Losses::of(&loaded.unused).lines());
    lines.join("\n")
}

fn serve(args: &ServeArgs) -> anyhow::Result<()> {
    if args.list_targets {
        println!("{}", node::target_names().join("\n"));
        return Ok(());
    }
    let loaded = load(args)?;
    if args.verify_config {
        node::verify(&loaded.config)?;
        println!("{}", verdict(&loaded));
        return Ok(());
    }
    if args.print_config {
        #[expect(clippy::print_stderr, reason = "that is where it was asked for")]
        {
            eprint!("{}", loaded.config.to_yaml());
        }
    }
    descriptors::raise_limit();
    let runtime = runtime()?;
    let outcome = runtime.block_on(node::run(loaded));
    // Work on blocking threads can take long, and nobody waits for its result any more.
    runtime.shutdown_background();
    outcome
}

fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("skald")
        .build()
        .map_err(|e| anyhow::anyhow!("failed to start threads: {e}"))
}
