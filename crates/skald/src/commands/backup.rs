//! `skald backup`: flushes the servers, and copies the configured store.

mod flush;

use anyhow::{Result, ensure};

use crate::backup::{self, Options};
use crate::cli::BackupArgs;
use crate::stores::{self, Access};

/// Creates or updates a backup.
pub(crate) async fn run(args: &BackupArgs) -> Result<()> {
    let config = crate::load_config(&args.config)?.config;
    let storage = stores::resolve(&config, args.to.as_deref(), args.to_config.as_deref())?;
    let source = stores::open(&config, &config.common.storage, Access::Read).await?;

    // A failed flush does not stop the backup, because the new copy is still more recent than the previous one.
    // The future is boxed because it is large.
    let flushed = Box::pin(flush::flush_servers(&config, args, &source)).await;
    if let Err(error) = &flushed {
        println!("warning: the newest entries are not included: {error:#}");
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
    println!("backup in {location} {status}");
    Ok(())
}
