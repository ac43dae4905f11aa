//! `skald config`: validates or prints the configuration.

use std::path::PathBuf;

use anyhow::Result;
use clap::Subcommand;
use skald_server_config::{Config, IgnoredSummary, LoadedConfig, Sources};

use super::build_runtime;
use super::config_args::{ArgExt as _, ConfigArgs};
use crate::node;

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Validate a configuration file and the files that it names, as the server does at its start.
    Check {
        /// The configuration file.
        file: PathBuf,
        /// Expand ${NAME} and ${NAME:-default} in the file using environment variables.
        #[arg(long = "config.expand-env", go_bool())]
        expand_env: bool,
    },
    /// Print the effective configuration as YAML, with secrets redacted.
    Show(ConfigArgs),
}

pub(crate) fn run(command: ConfigCommand) -> Result<()> {
    match command {
        ConfigCommand::Check { file, expand_env } => check(file, expand_env)?,
        ConfigCommand::Show(args) => {
            let loaded = args.load()?;
            for warning in &loaded.warnings {
                skald_cli::write_stderr(&format!("warning: {warning}"));
            }
            skald_cli::write_stdout(&loaded.config.to_yaml());
        }
    }
    Ok(())
}

fn check(file: PathBuf, expand_env: bool) -> Result<()> {
    let environment = skald_runtime::environment();
    let sources = Sources { files: vec![file], expand_env, environment, ..Sources::default() };
    verify(&Config::load(&sources)?)
}

/// Prints the report if the server would start with this configuration.
pub(super) fn verify(loaded: &LoadedConfig) -> Result<()> {
    build_runtime()?.block_on(Box::pin(node::verify::all(&loaded.config)))?;
    outln!("{}", validation_report(loaded));
    Ok(())
}

/// Formats the report for a valid configuration, which lists the keys that have no effect.
fn validation_report(loaded: &LoadedConfig) -> String {
    let suffix = if loaded.warnings.is_empty() { "" } else { ", but has warnings" };
    let mut lines = vec![format!("the configuration is valid{suffix}")];
    lines.extend(loaded.warnings.iter().map(|warning| format!("warning: {warning}")));
    lines.extend(IgnoredSummary::new(&loaded.ignored).lines());
    lines.join("\n")
}
