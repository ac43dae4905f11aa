//! `skald backup`: flushes the servers, and copies the configured store.

mod flush;

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Args;

use super::config_args::ConfigArgs;
use crate::backup::{self, Options};
use crate::data_dir::DataDir;
use crate::stores::{self, Access};

#[derive(Debug, Args)]
pub(crate) struct BackupArgs {
    /// The location of the backup: a directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX.
    #[arg(
        long,
        value_name = "LOCATION",
        required_unless_present = "to_config",
        conflicts_with = "to_config"
    )]
    to: Option<String>,
    /// A configuration file whose common.storage is the location of the backup.
    #[arg(long, value_name = "FILE")]
    to_config: Option<PathBuf>,
    /// Restrict to this tenant; may be repeated.
    #[arg(long = "tenant", value_name = "NAME")]
    tenants: Vec<String>,
    /// Also verify the blocks that earlier runs copied, and replace corrupt ones.
    #[arg(long)]
    verify: bool,
    /// Succeed even if the servers cannot be flushed, so that the backup lacks their newest entries.
    #[arg(long)]
    allow_unflushed: bool,
    /// Update the backup of a table that has lost half of its rows or more since the last run.
    #[arg(long)]
    allow_shrink: bool,
    #[command(flatten)]
    config: ConfigArgs,
    #[command(flatten, next_help_heading = "Credentials for flushing the server")]
    credentials: skald_cli::CredentialFlags,
    #[command(flatten)]
    tls: skald_cli::TlsFlags,
}

/// Creates or updates a backup.
pub(crate) async fn run(args: &BackupArgs) -> Result<()> {
    let config = args.config.load()?.config;
    let storage = stores::resolve(&config, args.to.as_deref(), args.to_config.as_deref())?;
    if let Err(error) = DataDir::new(&config).protect_copy(&storage) {
        outln!("warning: failed to set who can read {}: {error}", storage.location());
    }
    let source = stores::open(&config, &config.common.storage, Access::Read).await?;

    // A failed flush does not stop the backup, because the new copy is still more recent than the previous one.
    // The future is boxed because it is large.
    let flushed = Box::pin(flush::flush_servers(&config, args, &source)).await;
    if let Err(error) = &flushed {
        outln!("warning: the newest entries are not included: {error:#}");
    }

    let options = Options { tenants: &args.tenants, verify: args.verify, allow_shrink: args.allow_shrink };
    let failures = backup::update(&config, &source, &storage, &options).await?;

    let location = storage.location();
    ensure!(failures == 0, "the backup in {location} is incomplete because of the {failures} errors above");
    ensure!(
        flushed.is_ok() || args.allow_unflushed,
        "the backup in {location} was updated, but lacks unflushed entries; remove the cause in the warning \
         above, or pass --allow-unflushed"
    );

    let status = if flushed.is_ok() { "is complete" } else { "has all flushed entries" };
    outln!("backup in {location} {status}");
    Ok(())
}
