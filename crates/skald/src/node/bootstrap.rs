//! Initializes a cluster's empty store with the tables that one member kept in a directory while it ran alone.
//!
//! The other members wait for that. Otherwise they would answer queries without these tables, and their first flush would create
//! a table where the copy has to go.

use std::time::Duration;

use anyhow::{Context as _, Result};
use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use skald_runtime::Repeats;
use skald_storage::store::read_if_there;
use skald_storage::table::Catalog;

use super::process::Process;
use crate::config::Config;
use crate::{backup, last_start, stores};

/// Shows that a store without tables is initialized.
const MARKER: &str = "_skald/initialized";
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns when the store is initialized, or at once without `common.bootstrap_member`. May be cancelled and run again.
pub(super) async fn run(config: &Config, catalog: &Catalog, process: &Process) -> Result<()> {
    match config.common.bootstrap_member.as_str() {
        "" => {}
        member if member == config.memberlist.node_name => initialize(config, catalog, process).await?,
        member => wait_for(member, catalog, process).await?,
    }
    process.set_awaited(None);
    Ok(())
}

async fn initialize(config: &Config, catalog: &Catalog, process: &Process) -> Result<()> {
    if let Some(previous) = last_start::previous_directory(config)
        && (!is_initialized(catalog).await?
            || Box::pin(last_start::check_storage(config, catalog)).await.is_err())
    {
        let (from, to) = (previous.place(), config.common.storage.place());
        tracing::info!(from, to, "copying tables and rules to the new store");
        process.set_awaited(Some(format!("the copy of {from} to {to}")));
        let copied = Box::pin(backup::copy_store(config, &previous, &[])).await;
        copied.with_context(|| format!("failed to copy {from} to {to}"))?;
        tracing::warn!(
            directory = from,
            "this directory is no longer used, and retention and deletes do not apply to it"
        );
    }
    if !has_marker(catalog).await? {
        catalog.store().put(&Path::from(MARKER), config.memberlist.node_name.clone().into()).await?;
    }
    Ok(())
}

async fn wait_for(member: &str, catalog: &Catalog, process: &Process) -> Result<()> {
    let awaited = format!(
        "{member} to initialize the store; restart {member} if it still runs with the previous storage"
    );
    let reports = Repeats::default();
    while !is_initialized(catalog).await? {
        if reports.count().is_some() {
            tracing::info!("waiting for {awaited}");
        }
        process.set_awaited(Some(awaited.clone()));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn is_initialized(catalog: &Catalog) -> Result<bool> {
    // In this order: a copy marks the store as being restored before it writes the first table.
    Ok((has_marker(catalog).await? || !stores::tables(catalog).await?.is_empty())
        && !backup::is_restoring(catalog).await?)
}

async fn has_marker(catalog: &Catalog) -> Result<bool> {
    Ok(read_if_there(catalog.store(), &Path::from(MARKER)).await?.is_some())
}
