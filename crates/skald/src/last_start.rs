//! Records where an ingester keeps its tables, so that a changed storage setting cannot hide them.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use futures::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use skald_ingester::wal::flushed_versions;
use skald_storage::checksum;
use skald_storage::table::Catalog;

use crate::config::{Config, Storage};
use crate::stores::{self, Access, TableVersion};

/// The file in the directory of the write-ahead log.
const FILE: &str = "last-start.json";

const CONCURRENT_TABLES: usize = 16;

/// The settings with which the ingester of a volume last started.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastStart {
    tables: Location,
    /// The HTTP address, at which `skald backup` requests a flush.
    pub(crate) address: SocketAddr,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Location {
    /// Relative to `common.path_prefix` if it lies below that, so that the data directory can be moved or copied.
    Directory(PathBuf),
    Bucket(String),
}

impl Location {
    fn from_config(config: &Config) -> Self {
        let storage = &config.common.storage;
        let Some(directory) = storage.directory() else { return Self::Bucket(stores::identity(storage)) };
        let (directory, data) = (stores::absolute(&directory), stores::absolute(&config.common.path_prefix));
        Self::Directory(directory.strip_prefix(data).unwrap_or(&directory).to_owned())
    }
}

impl LastStart {
    /// Returns `None` if the record is missing or corrupt.
    pub(crate) fn read(config: &Config) -> Option<Self> {
        checksum::from_json(&std::fs::read(config.ingester.wal.dir.join(FILE)).ok()?, 0).ok()
    }

    /// Records this start. The process must hold the lock on the write-ahead log.
    pub(crate) fn record(config: &Config, address: SocketAddr) -> Result<()> {
        let (start, path) =
            (Self { tables: Location::from_config(config), address }, config.ingester.wal.dir.join(FILE));
        if !config.ingester.wal.enabled || Self::read(config).as_ref() == Some(&start) {
            return Ok(());
        }
        skald_runtime::replace_file(&path, &checksum::to_json(&start, 0)?)
            .with_context(|| format!("failed to write {}", path.display()))
    }
}

/// Returns the directory in which the last start kept its tables, if the storage has changed since and the directory is not abandoned.
pub(crate) fn previous_directory(config: &Config) -> Option<Storage> {
    let location = LastStart::read(config)?.tables;
    let has_moved = location != Location::from_config(config) && !config.common.abandon_previous_storage;
    let Location::Directory(directory) = location else { return None };
    let directory = config.common.path_prefix.join(directory);
    (has_moved && directory.exists()).then(|| Storage::from_directory(directory))
}

/// Fails if the previous storage location has a table, or a version of one, that `catalog` lacks, or if the store was emptied.
pub(crate) async fn check_storage(config: &Config, catalog: &Catalog) -> Result<()> {
    let common = &config.common;
    let flushed = || {
        let versions = flushed_versions(&config.ingester.wal.dir).into_iter();
        versions.map(|(tenant, version)| TableVersion { tenant, id: None, version }).collect()
    };
    match LastStart::read(config).map(|start| start.tables) {
        _ if common.abandon_previous_storage => Ok(()),
        Some(location) if location == Location::from_config(config) => require_any(config, catalog).await,
        // The credentials of that bucket are gone, but the log knows what it has flushed there.
        Some(Location::Bucket(bucket)) => require(config, catalog, &bucket, flushed()).await,
        Some(Location::Directory(directory)) => {
            let previous = Storage::from_directory(common.path_prefix.join(directory));
            require_all(config, catalog, &previous).await?;
            require_rules(config, catalog, &previous).await
        }
        // Without a record, the likely locations are searched.
        None => {
            require_all(config, catalog, &Storage::from_directory(common.path_prefix.join("tables"))).await?;
            if !catalog.tenants().await?.is_empty() {
                return Ok(());
            }
            if let Some(storage) = &common.loki_storage {
                let hint = "with a configuration of Loki's, tables have a location of their own unless common.storage.prefix is set (it may be empty)";
                require_all(config, catalog, storage).await.context(hint)?;
            }
            require(config, catalog, "the previous location", flushed()).await
        }
    }
}

/// Compares the tables with the versions that the write-ahead log has seen.
pub(crate) async fn report_lost_commits(config: &Config, catalog: &Catalog) {
    // A table that cannot be read is reported when it is used.
    let compare = |(tenant, version)| async move { drop(catalog.expect_version(&tenant, version).await) };
    stream::iter(flushed_versions(&config.ingester.wal.dir))
        .for_each_concurrent(CONCURRENT_TABLES, compare)
        .await;
}

/// Fails if the store has no table at all although this ingester has flushed to it.
async fn require_any(config: &Config, catalog: &Catalog) -> Result<()> {
    if !flushed_versions(&config.ingester.wal.dir).is_empty() && catalog.tenants().await?.is_empty() {
        bail!(
            "{} is empty, but this ingester has flushed entries there. Mount it, or run `skald restore`. To start without that \
             data, set common.abandon_previous_storage=true",
            config.common.storage.place()
        );
    }
    Ok(())
}

async fn require_rules(config: &Config, catalog: &Catalog, previous: &Storage) -> Result<()> {
    let has_own_store = config.ruler_storage.files().is_some() || config.ruler_storage.bucket().is_some();
    if let Ok(tables) = stores::open(config, previous, Access::Read).await
        && !has_own_store
        && let Some(path) = crate::backup::find_missing_rule(&tables, catalog).await?
    {
        return Err(storage_changed(config, &previous.place(), &format!("the rule group {path}")));
    }
    Ok(())
}

async fn require_all(config: &Config, catalog: &Catalog, previous: &Storage) -> Result<()> {
    if stores::identity(previous) == stores::identity(&config.common.storage) {
        return Ok(());
    }
    let tables = async { stores::tables(&stores::open(config, previous, Access::Read).await?).await };
    let tables = Box::pin(tables)
        .await
        .inspect_err(|error| tracing::debug!(%error, "found no tables at a previous location"));
    require(config, catalog, &previous.place(), tables.unwrap_or_default()).await
}

async fn require(
    config: &Config,
    catalog: &Catalog,
    previous: &str,
    tables: Vec<TableVersion>,
) -> Result<()> {
    for table in tables {
        if !TableVersion::read(catalog, &table.tenant).await?.is_some_and(|current| current.continues(&table))
        {
            return Err(storage_changed(config, previous, &format!("data of tenant {}", table.tenant)));
        }
    }
    Ok(())
}

fn storage_changed(config: &Config, previous: &str, missing: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "the storage location has changed to {}, but {previous} holds {missing} that is not there. Point common.storage at it again, or \
         copy the data: `skald restore --from OLD` with the new settings, or `skald backup --to NEW` with the old ones. To start \
         without that data, set common.abandon_previous_storage=true",
        config.common.storage.place()
    )
}
