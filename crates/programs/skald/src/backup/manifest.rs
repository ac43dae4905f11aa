//! The manifest, which marks a store as a backup or as the target of an unfinished restore.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, anyhow, bail, ensure};
use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use serde::{Deserialize, Serialize};
use skald_storage::checksum;
use skald_storage::layout::Content;
use skald_storage::store::{delete_if_exists, read_if_exists};
use skald_storage::table::{Catalog, NO_VERSION};

const MANIFEST_PATH: &str = Content::BackupManifest.path();
/// The checksum functions take a file version, which they include in the checksum. There is only one manifest.
const UNVERSIONED: i64 = 0;
/// The version of the manifest and of the layout of a backup.
const FORMAT: u32 = 1;

/// The part of the manifest that all formats share.
#[derive(Debug, Serialize, Deserialize)]
#[serde(default)]
struct Header {
    format: u32,
}

impl Default for Header {
    fn default() -> Self {
        Self { format: FORMAT }
    }
}

/// What a backup contains.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Manifest {
    #[serde(flatten)]
    header: Header,
    pub(super) state: ManifestState,
    /// The version of each tenant's table, or [`NO_VERSION`] if its first copy failed.
    pub(super) tables: BTreeMap<String, i64>,
    /// The CRC-32 of each rule group, by path.
    pub(super) rules: BTreeMap<String, u32>,
    /// The tenants whose table has lost so many rows that a backup refused to copy it. Later backups refuse too,
    /// because the table would soon grow back to its old size and hide the loss.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) shrunk: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ManifestState {
    /// The first backup to this location has not finished.
    #[default]
    Incomplete,
    Complete,
    /// The location is the target of an unfinished restore.
    Restoring,
}

impl Manifest {
    /// Reads the manifest, or returns an empty one in `state` if there is none.
    pub(super) async fn read_or(catalog: &Catalog, state: ManifestState) -> Result<Self> {
        Ok(Self::read(catalog).await?.unwrap_or(Self { state, ..Self::default() }))
    }

    pub(super) async fn read(catalog: &Catalog) -> Result<Option<Self>> {
        let Some(file) = read_if_exists(catalog.store(), &Path::from(MANIFEST_PATH)).await? else {
            return Ok(None);
        };
        if let Ok(Header { format }) = checksum::from_json(&file, UNVERSIONED) {
            ensure!(format == FORMAT, "unsupported backup format {format}: this build reads format {FORMAT}");
        }

        checksum::from_json(&file, UNVERSIONED).map(Some).map_err(|error| {
            anyhow!("{MANIFEST_PATH} is corrupt: {error}; delete it to restore or serve the existing tables")
        })
    }

    pub(super) async fn write(&self, catalog: &Catalog) -> Result<()> {
        let file = checksum::to_json(self, UNVERSIONED)?;
        catalog.store().put(&Path::from(MANIFEST_PATH), file.into()).await?;
        Ok(())
    }

    /// Deletes the manifest, which makes the store a live one.
    pub(super) async fn delete(catalog: &Catalog) -> Result<()> {
        Ok(delete_if_exists(catalog.store(), &Path::from(MANIFEST_PATH)).await?)
    }
}

/// Prepares a store for serving: rejects an unfinished backup or restore, and promotes a complete backup to a
/// live store.
pub(crate) async fn take_over(catalog: &Catalog, location: &str) -> Result<()> {
    let Some(manifest) = Manifest::read(catalog).await? else { return Ok(()) };

    if manifest.state == ManifestState::Restoring {
        let tenants: Vec<_> = manifest.tables.into_keys().collect();
        bail!(
            "{location} holds an unfinished restore; run `skald restore` again. To abandon it, delete \
             {MANIFEST_PATH} and the directories of these tenants: {}",
            tenants.join(", ")
        );
    }

    let is_finished = manifest.state == ManifestState::Complete
        && manifest.tables.values().all(|version| *version != NO_VERSION);
    ensure!(is_finished, "{location} holds an unfinished backup; run `skald backup` again");

    tracing::warn!(location, "promoting backup to a live store");
    Manifest::delete(catalog).await
}

/// Returns `true` if `catalog` is a backup, or the target of an unfinished restore. Only those commands may write to it.
pub(crate) async fn has_manifest(catalog: &Catalog) -> Result<bool> {
    Ok(Manifest::read(catalog).await?.is_some())
}

/// Returns `true` if `catalog` is the target of an unfinished restore.
pub(crate) async fn is_restoring(catalog: &Catalog) -> Result<bool> {
    Ok(Manifest::read(catalog).await?.is_some_and(|manifest| manifest.state == ManifestState::Restoring))
}
