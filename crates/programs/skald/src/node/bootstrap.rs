//! Cluster bootstrap: initializes an empty store with the tables from the local directory of a formerly
//! standalone member.
//!
//! The other members wait for the copy to finish. Otherwise their query results would omit these tables, and
//! their first flush would create a conflicting table at the destination.

use std::time::Duration;

use anyhow::{Context as _, Result};
use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use skald_runtime::LogThrottle;
use skald_server_config::Config;
use skald_storage::layout::Content;
use skald_storage::store::read_if_exists;
use skald_storage::table::Catalog;

use super::process::ProcessStatus;
use crate::{backup, last_start, stores};

/// Marks a store as initialized even if it has no tables.
const MARKER: &str = Content::Initialized.path();
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until the store is initialized, unless `common.bootstrap_member` is unset. Safe to cancel and retry.
pub(super) async fn run(config: &Config, catalog: &Catalog, process: &ProcessStatus) -> Result<()> {
    match config.common.bootstrap_member.as_str() {
        "" => {}
        member if member == config.memberlist.node_name => initialize(config, catalog, process).await?,
        member => wait_for(member, catalog, process).await?,
    }
    process.set_waiting_for(None);
    Ok(())
}

/// Runs on the bootstrap member: copies its previous table directory, if any, and writes the marker.
async fn initialize(config: &Config, catalog: &Catalog, process: &ProcessStatus) -> Result<()> {
    if let Some(previous) = last_start::previous_directory(config)
        && needs_copy(config, catalog).await?
    {
        let from = previous.location();
        let to = config.common.storage.location();
        tracing::info!(from, to, "copying tables and rules to the new store");
        process.set_waiting_for(Some(format!("the copy of {from} to {to}")));

        // An empty selection copies all tenants. The future is boxed because it is large.
        let copied = Box::pin(backup::copy_store(config, &previous, &[], backup::Expiry::Refused)).await;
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

/// A store that is already initialized only receives a copy if it lacks data from the previous directory.
async fn needs_copy(config: &Config, catalog: &Catalog) -> Result<bool> {
    if !is_initialized(catalog).await? {
        return Ok(true);
    }
    Ok(Box::pin(last_start::check_storage(config, catalog)).await.is_err())
}

async fn wait_for(member: &str, catalog: &Catalog, process: &ProcessStatus) -> Result<()> {
    let reason = format!(
        "{member} to initialize the store; restart {member} if it still runs with the previous storage"
    );

    let throttle = LogThrottle::default();
    while !is_initialized(catalog).await? {
        if throttle.record().is_some() {
            tracing::info!(%reason, "waiting for bootstrap member");
        }
        process.set_waiting_for(Some(reason.clone()));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn is_initialized(catalog: &Catalog) -> Result<bool> {
    // A copy marks the store as restoring before it writes the first table. Checking for tables first
    // therefore ensures that, if they come from an unfinished copy, the second check sees that mark.
    let has_content = has_marker(catalog).await? || !stores::list_tables(catalog).await?.readable.is_empty();
    Ok(has_content && !backup::is_restoring(catalog).await?)
}

async fn has_marker(catalog: &Catalog) -> Result<bool> {
    Ok(read_if_exists(catalog.store(), &Path::from(MARKER)).await?.is_some())
}
