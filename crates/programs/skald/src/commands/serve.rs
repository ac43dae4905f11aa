//! `skald serve`: runs the server.

use anyhow::Result;
use clap::Args;
use skald_server_config::target;

use super::build_runtime;
use super::config::verify;
use super::config_args::{ArgExt as _, ConfigArgs};
use crate::data_dir::DataDir;
use crate::node;

#[derive(Debug, Args)]
pub(crate) struct ServeArgs {
    #[command(flatten)]
    pub(crate) config: ConfigArgs,
    /// Validate the configuration and exit.
    #[arg(long = "verify-config", go_bool())]
    verify_config: bool,
    /// Print the effective configuration to standard error before starting.
    #[arg(long = "print-config-stderr", go_bool())]
    print_config: bool,
    /// List the valid values of --target and exit.
    #[arg(long = "list-targets", go_bool())]
    list_targets: bool,
    /// Accepted for Loki compatibility; has no effect.
    #[arg(long = "log-config-reverse-order", hide = true, go_bool())]
    log_config_reverse_order: bool,
}

pub(crate) fn run(args: &ServeArgs) -> Result<()> {
    if args.list_targets {
        outln!("{}", target::names().join("\n"));
        return Ok(());
    }

    let mut loaded = args.config.load()?;
    if args.verify_config {
        return verify(&loaded);
    }
    if args.print_config {
        #[expect(clippy::print_stderr, reason = "requested by --print-config-stderr")]
        {
            eprint!("{}", loaded.config.to_yaml());
        }
    }

    loaded.warnings.extend(DataDir::new(&loaded.config).protect());
    skald_runtime::fd_limit::raise_limit();
    let runtime = build_runtime()?;
    let result = runtime.block_on(node::run(loaded));
    // Do not wait for blocking tasks: they can run for a long time, and their results are no longer needed.
    runtime.shutdown_background();
    result
}
