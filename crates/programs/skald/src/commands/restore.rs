//! `skald restore`: copies a backup into the configured store.

use std::path::PathBuf;

use anyhow::{Result, bail, ensure};
use clap::Args;
use skald_ingester::Instance;
use skald_server_config::Config;
use skald_storage::layout;
use skald_storage::presence;

use super::config_args::ConfigArgs;
use crate::backup::{ExpiryArgs, RestoreOutcome, copy_store, has_server_state, is_restoring, merge_tenants};
use crate::stores::{self, Access};

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// The location of the backup: a directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX.
    #[arg(
        long,
        value_name = "LOCATION",
        required_unless_present = "from_config",
        conflicts_with = "from_config"
    )]
    from: Option<String>,
    /// A configuration file whose common.storage is the location of the backup.
    #[arg(long, value_name = "FILE")]
    from_config: Option<PathBuf>,
    /// Restore only this tenant, even while servers run; may be repeated.
    #[arg(long = "tenant", value_name = "NAME")]
    tenants: Vec<String>,
    #[command(flatten)]
    expiry: ExpiryArgs,
    #[command(flatten)]
    config: ConfigArgs,
}

/// Copies a backup, or any other store, into the configured store.
pub(crate) async fn run(args: &RestoreArgs) -> Result<()> {
    let config = args.config.load()?.config;
    if let Some(warning) = crate::data_dir::DataDir::new(&config).protect() {
        skald_cli::write_stderr(&format!("warning: {warning}"));
    }
    let storage = stores::resolve(&config, args.from.as_deref(), args.from_config.as_deref())?;

    // These futures are boxed because they are large.
    if !args.tenants.is_empty() && Box::pin(is_in_service(&config)).await? {
        return Box::pin(merge_tenants(&config, &storage, &args.tenants, args.expiry.expiry())).await;
    }
    Box::pin(ensure_servers_stopped(&config)).await?;

    match Box::pin(copy_store(&config, &storage, &args.tenants, args.expiry.expiry())).await? {
        RestoreOutcome::Restored => Ok(()),
        RestoreOutcome::NothingFound => bail!("no backup found in {}", storage.location()),
    }
}

/// Returns `true` if servers use the configured store or have used it, and no unfinished restore keeps them out.
async fn is_in_service(config: &Config) -> Result<bool> {
    let target = stores::open(config, &config.common.storage, Access::Write).await?;
    Ok(has_server_state(&target).await? && !is_restoring(&target).await?)
}

/// Fails if a server uses the configured store. Such a server would commit on top of the table version that it
/// has cached, and so corrupt the Delta log of the restored table.
async fn ensure_servers_stopped(config: &Config) -> Result<()> {
    const REMEDY: &str = "stop all servers before a restore, or restore single tenants with --tenant";
    let storage = &config.common.storage;
    ensure!(
        !Instance::is_running(&config.ingester.wal.dir),
        "a server is running on this data directory; {REMEDY}"
    );

    // The check above suffices for a standalone server whose store is in its data directory and has no server state
    // (`_skald`). Any other store must be watched for heartbeats, even if it is empty: the heartbeats of running
    // servers may have been deleted together with the tables.
    if !config.is_clustered()
        && let Some(directory) = storage.directory()
        && directory.starts_with(&config.common.path_prefix)
        && !directory.join(layout::ROOT).exists()
    {
        return Ok(());
    }

    outln!("checking that no server uses {}", storage.location());
    let target = stores::open(config, storage, Access::Write).await?;
    let running = presence::find_running(target.store(), crate::node::presence_interval(storage)).await?;
    ensure!(running.is_empty(), "{} servers use the store ({}); {REMEDY}", running.len(), running.join(", "));
    Ok(())
}
