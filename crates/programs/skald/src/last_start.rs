//! Detects a changed storage location at startup.
//!
//! An ingester records where its tables are, so that a changed storage setting cannot silently hide them.
//! [`check_storage`] compares that record with the current settings before any role starts.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use skald_ingester::wal::flushed_versions;
use skald_server_config::{Config, Storage};
use skald_storage::checksum;
use skald_storage::table::Catalog;

use crate::stores::{self, Access, TableVersion};

/// Stored in the WAL directory.
const FILE_NAME: &str = "last-start.json";
/// The checksum functions take a file version, which they include in the checksum. This file has no versions.
const UNVERSIONED: i64 = 0;

const MAX_CONCURRENT_TABLES: usize = 16;
/// One table that does not respond must not hold up the start for all tenants.
const TABLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings that the ingester on this volume last started with.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastStart {
    tables: Location,
    /// The HTTP address, which `skald backup` uses to request a flush.
    pub(crate) address: SocketAddr,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Location {
    /// Relative to `common.path_prefix` if it is inside that directory, so that the data directory can be
    /// moved or copied.
    Directory(PathBuf),
    Bucket(String),
}

impl Location {
    fn from_config(config: &Config) -> Self {
        let storage = &config.common.storage;
        let Some(directory) = storage.directory() else {
            return Self::Bucket(stores::canonical_location(storage));
        };

        let directory = stores::absolute_path(&directory);
        let data = stores::absolute_path(&config.common.path_prefix);
        Self::Directory(directory.trim_prefix(data).to_owned())
    }
}

impl LastStart {
    /// Returns `None` if the record is missing or corrupt.
    pub(crate) fn read(config: &Config) -> Option<Self> {
        let file = std::fs::read(config.ingester.wal.dir.join(FILE_NAME)).ok()?;
        checksum::from_json(&file, UNVERSIONED).ok()
    }

    /// Records the current settings. The process must hold the WAL lock.
    pub(crate) fn record(config: &Config, address: SocketAddr) -> Result<()> {
        let start = Self { tables: Location::from_config(config), address };
        let path = config.ingester.wal.dir.join(FILE_NAME);
        if !config.ingester.wal.enabled || Self::read(config).as_ref() == Some(&start) {
            return Ok(());
        }

        skald_runtime::replace_file(&path, &checksum::to_json(&start, UNVERSIONED)?)
            .with_context(|| format!("failed to write {}", path.display()))
    }
}

/// Returns the table directory of the last start, if it still exists, the storage location has changed since,
/// and `common.abandon_previous_storage` is not set.
pub(crate) fn previous_directory(config: &Config) -> Option<Storage> {
    let location = LastStart::read(config)?.tables;
    if location == Location::from_config(config) || config.common.abandon_previous_storage {
        return None;
    }

    let Location::Directory(directory) = location else { return None };
    let directory = config.common.path_prefix.join(directory);
    directory.exists().then(|| Storage::from_directory(directory))
}

/// Fails if the previous storage location has a table or table version that is missing from `catalog`, or if
/// the store was emptied.
pub(crate) async fn check_storage(config: &Config, catalog: &Catalog) -> Result<()> {
    if config.common.abandon_previous_storage {
        return Ok(());
    }
    let Some(last_start) = LastStart::read(config) else {
        return check_likely_locations(config, catalog).await;
    };
    if last_start.tables == Location::from_config(config) {
        return ensure_not_emptied(config, catalog).await;
    }

    match last_start.tables {
        // The old bucket cannot be listed, because its credentials are no longer configured. Compare the new
        // store with the versions in the WAL instead.
        Location::Bucket(bucket) => {
            ensure_tables_present(config, catalog, &bucket, flushed_tables(config)).await
        }
        Location::Directory(directory) => {
            let previous = Storage::from_directory(config.common.path_prefix.join(directory));
            ensure_tables_copied(config, catalog, &previous).await?;
            ensure_rules_copied(config, catalog, &previous).await
        }
    }
}

/// Without a record of the last start, looks for tables in the default directory, and then in the store that a
/// Loki configuration file names.
async fn check_likely_locations(config: &Config, catalog: &Catalog) -> Result<()> {
    let default = Storage::from_directory(config.common.path_prefix.join("tables"));
    ensure_tables_copied(config, catalog, &default).await?;
    if !catalog.tenants().await?.is_empty() {
        return Ok(());
    }

    if let Some(storage) = &config.common.loki_storage {
        let hint = "with a Loki configuration, tables are stored apart from Loki's data unless \
                    common.storage.prefix is set (it may be empty)";
        ensure_tables_copied(config, catalog, storage).await.context(hint)?;
    }
    ensure_tables_present(config, catalog, "the previous location", flushed_tables(config)).await
}

/// Returns the last version of each table that this ingester flushed, as its WAL records them.
fn flushed_tables(config: &Config) -> Vec<TableVersion> {
    let versions = flushed_versions(&config.ingester.wal.dir).into_iter();
    versions.map(|(tenant, version)| TableVersion { tenant, id: None, version }).collect()
}

/// Reports tables whose version is older than the last flushed version recorded in the WAL.
pub(crate) async fn report_lost_commits(config: &Config, catalog: &Catalog) {
    stream::iter(flushed_tables(config))
        .for_each_concurrent(MAX_CONCURRENT_TABLES, |table| async move {
            let comparison = catalog.expect_version(&table.tenant, table.version);
            // Ignore errors here: an unreadable table is reported when it is used.
            let _ = tokio::time::timeout(TABLE_TIMEOUT, comparison).await;
        })
        .await;
}

/// Fails if the store has no tables although this ingester has flushed to it.
async fn ensure_not_emptied(config: &Config, catalog: &Catalog) -> Result<()> {
    if !flushed_versions(&config.ingester.wal.dir).is_empty() && catalog.tenants().await?.is_empty() {
        bail!(
            "{} is empty, but this ingester has flushed entries there. Mount it, or run `skald restore`. To start without that \
             data, set common.abandon_previous_storage=true",
            config.common.storage.location()
        );
    }
    Ok(())
}

/// Fails if `previous` has a rule group that `catalog` lacks, unless rules are stored apart from the tables.
async fn ensure_rules_copied(config: &Config, catalog: &Catalog, previous: &Storage) -> Result<()> {
    let has_own_store =
        config.ruler_storage.local_directory().is_some() || config.ruler_storage.bucket().is_some();
    if let Ok(tables) = stores::open(config, previous, Access::Read).await
        && !has_own_store
        && let Some(path) = crate::backup::find_missing_rule(&tables, catalog).await?
    {
        return Err(storage_changed_error(config, &previous.location(), &format!("the rule group {path}")));
    }
    Ok(())
}

/// Fails if `previous` has a table that is missing or older in `catalog`. An unreadable `previous` counts as
/// empty.
async fn ensure_tables_copied(config: &Config, catalog: &Catalog, previous: &Storage) -> Result<()> {
    if stores::canonical_location(previous) == stores::canonical_location(&config.common.storage) {
        return Ok(());
    }

    let listing = async {
        let previous = stores::open(config, previous, Access::Read).await?;
        stores::list_tables(&previous).await
    };
    // The future is boxed because it is large.
    match Box::pin(listing).await {
        Ok(tables) => {
            ensure_tables_present(
                config,
                catalog,
                &previous.location(),
                tables.readable.into_values().collect(),
            )
            .await
        }
        Err(error) => {
            tracing::debug!(%error, "found no tables at a previous location");
            Ok(())
        }
    }
}

/// Fails unless `catalog` contains each of `tables`, at the same or a later version.
async fn ensure_tables_present(
    config: &Config,
    catalog: &Catalog,
    previous: &str,
    tables: Vec<TableVersion>,
) -> Result<()> {
    for table in tables {
        let current = TableVersion::read(catalog, &table.tenant).await?;
        if !current.is_some_and(|current| current.is_same_or_newer(&table)) {
            let missing = format!("data for tenant {}", table.tenant);
            return Err(storage_changed_error(config, previous, &missing));
        }
    }
    Ok(())
}

fn storage_changed_error(config: &Config, previous: &str, missing: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "the storage location has changed to {}, which is missing {missing} from {previous}. Point \
         common.storage at the old location, or copy the data: `skald restore --from OLD` with the new \
         settings, or `skald backup --to NEW --allow-unflushed` with the old ones. To start without that data, \
         set common.abandon_previous_storage=true",
        config.common.storage.location()
    )
}
