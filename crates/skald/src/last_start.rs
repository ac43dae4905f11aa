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

/// Fails if the previous storage location has a table, or a version of one, that `catalog` lacks.
pub(crate) async fn check_storage(config: &Config, catalog: &Catalog) -> Result<()> {
    let common = &config.common;
    let flushed = || {
        let versions = flushed_versions(&config.ingester.wal.dir).into_iter();
        versions.map(|(tenant, version)| TableVersion { tenant, id: None, version }).collect()
    };
    match LastStart::read(config).map(|start| start.tables) {
        _ if common.abandon_previous_storage => Ok(()),
        Some(location) if location == Location::from_config(config) => Ok(()),
        // The credentials of that bucket are gone, but the log knows what it has flushed there.
        Some(Location::Bucket(bucket)) => require(config, catalog, &bucket, flushed()).await,
        Some(Location::Directory(directory)) => {
            require_all(config, catalog, &Storage::from_directory(common.path_prefix.join(directory))).await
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
            let current = config.common.storage.place();
            bail!(
                "the storage location has changed to {current}, but {previous} holds data of tenant {} that is not there. Point \
                 common.storage at it again, or copy the data: `skald restore --from OLD` with the new settings, or `skald backup --to \
                 NEW` with the old ones. To start without that data, set common.abandon_previous_storage=true",
                table.tenant
            );
        }
    }
    Ok(())
}
