//! Transactional outbox that moves expired entries to the archive exactly once.
//!
//! Two tables cannot be committed atomically, so archiving takes three steps:
//!
//! 1. Upload the expired entries to the archive store, and write a *manifest* that lists the files.
//! 2. Commit their removal from the source table, with the manifest ID in a `txn` action.
//! 3. Commit the listed files to the archive table, and delete the manifest.
//!
//! Any compactor that finds a manifest ID in the source table completes step 3 for that manifest, and only
//! then records a new ID. Crashes and concurrent compactors therefore neither lose nor duplicate entries. If
//! step 2 conflicts, the manifest and its files are orphans, which vacuum deletes.

use std::sync::Arc;

use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};
use skald_model::TenantId;
use skald_storage::layout::Content;
use skald_storage::store::{delete_if_exists, read_if_exists};
use skald_storage::table::{
    ARCHIVE_APP_ID as APP, AppendCommit, Catalog, Error, NewBlock, Result, TableHeader,
};

use crate::Compactor;

/// The directory of the manifests. No tenant can have this name.
const DIRECTORY: &str = Content::ArchiveManifests.path();
/// IDs advance by a random step of at most this size, so that concurrent compactors choose different IDs.
const MAX_ID_STEP: u64 = 1 << 32;

/// Identifies a manifest of a tenant. Later manifests have higher IDs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ManifestId(i64);

impl ManifestId {
    /// Returns the application ID and the version of the `txn` action that records the manifest.
    pub(crate) fn into_txn(self) -> (String, i64) {
        (APP.to_owned(), self.0)
    }
}

/// The archive manifests of one tenant.
pub(crate) struct Outbox<'a> {
    archive: &'a Catalog,
    tenant: &'a TenantId,
}

impl<'a> Outbox<'a> {
    pub(crate) fn new(archive: &'a Catalog, tenant: &'a TenantId) -> Self {
        Self { archive, tenant }
    }

    /// Writes a manifest for `blocks`, which are already uploaded to the archive. Returns its ID,
    /// for the commit on top of `base`.
    pub(crate) async fn put(&self, base: &TableHeader, blocks: &[NewBlock]) -> Result<ManifestId> {
        let step = 1 + skald_runtime::random() % MAX_ID_STEP;
        let id = base.txn(APP).unwrap_or(0).saturating_add_unsigned(step);

        let json = serde_json::to_vec(blocks).map_err(|e| self.corruption_error(id, &e.to_string()))?;
        let written = self.store().put(&self.path(id), json.into()).await;
        written.map_err(|e| self.store_error("write the archive manifest", e))?;
        Ok(ManifestId(id))
    }

    async fn get(&self, id: i64) -> Result<Option<Vec<NewBlock>>> {
        let json = read_if_exists(self.store(), &self.path(id))
            .await
            .map_err(|e| self.store_error("read the archive manifest", e))?;
        let Some(json) = json else { return Ok(None) };

        match serde_json::from_slice(&json) {
            Ok(blocks) => Ok(Some(blocks)),
            // Treat a corrupt manifest as missing. Its files are not lost: vacuum keeps unreferenced files
            // that may hold the only copy of an entry, and `skald table repair` adds them to the archive
            // table.
            Err(error) => {
                tracing::error!(path = %self.path(id), %error, "corrupt archive manifest; run `skald table repair` on the archive");
                Ok(None)
            }
        }
    }

    async fn remove(&self, path: &Path) -> Result<()> {
        let removed = delete_if_exists(self.store(), path).await;
        removed.map_err(|e| self.store_error("delete the archive manifest", e))
    }

    /// Deletes orphaned manifests: those older than the one that `snapshot` records, and those with no file
    /// left to commit.
    pub(crate) async fn sweep(&self, snapshot: &TableHeader) -> Result<()> {
        let listed = self.store().list(Some(&self.directory())).try_collect::<Vec<_>>().await;
        let manifests = listed.map_err(|e| self.store_error("list the archive manifests", e))?;
        if manifests.is_empty() {
            return Ok(());
        }

        // List the files after the manifests. A compactor uploads its files before it writes their manifest,
        // so the listing includes every remaining file of the manifests found above.
        let files = self.archive.data_files(self.tenant).await?;
        let archived = self.archive.view(self.tenant).await?;

        for manifest in manifests {
            let stem = manifest.location.filename().and_then(|name| name.strip_suffix(".json"));
            let Some(id) = stem.and_then(|stem| i64::from_str_radix(stem, 16).ok()) else { continue };

            let blocks = self.get(id).await?.unwrap_or_default();
            let committed = archived.load(blocks.iter().map(|block| block.date)).await?;
            let has_uncommitted_files = blocks.iter().any(|block| {
                committed.block(&block.path).is_none() && files.iter().any(|file| file.path == block.path)
            });
            let is_superseded = snapshot.txn(APP).is_some_and(|recorded| id < recorded);
            if is_superseded || !has_uncommitted_files {
                self.remove(&self.path(id)).await?;
            }
        }
        Ok(())
    }

    fn directory(&self) -> Path {
        Path::from(format!("{DIRECTORY}/{}", self.tenant))
    }

    fn path(&self, id: i64) -> Path {
        self.directory().join(format!("{id:016x}.json"))
    }

    fn store(&self) -> &Arc<dyn ObjectStore> {
        self.archive.store()
    }

    fn store_error(&self, operation: &'static str, source: object_store::Error) -> Error {
        Error::Store { operation, tenant: self.tenant.clone(), source: Arc::new(source) }
    }

    fn corruption_error(&self, id: i64, reason: &str) -> Error {
        Error::Corrupt { table: self.path(id).to_string(), reason: reason.to_owned() }
    }
}

impl Compactor {
    /// Commits the files of the manifest that `snapshot` records to the archive table. Idempotent.
    pub(crate) async fn publish_to_archive(&self, tenant: &TenantId, snapshot: &TableHeader) -> Result<()> {
        let Some(archive) = &self.deps.archive else { return Ok(()) };
        let Some(id) = snapshot.txn(APP) else { return Ok(()) };
        if self.published_manifests.lock().get(tenant) == Some(&id) {
            return Ok(());
        }

        let outbox = Outbox::new(archive, tenant);
        if let Some(blocks) = outbox.get(id).await? {
            let rows = blocks.iter().map(|b| b.summary.rows).sum::<u64>();
            let commit = AppendCommit { blocks, app_id: APP.into(), app_version: None };
            if !archive.commit_append(tenant, &commit).await?.already_committed {
                self.metrics.rows_archived.inc_by(rows);
                tracing::info!(%tenant, blocks = commit.blocks.len(), rows, "archived expired entries");
            }
            outbox.remove(&outbox.path(id)).await?;
        }

        self.published_manifests.lock().insert(tenant.clone(), id);
        Ok(())
    }
}
