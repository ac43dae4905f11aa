//! The entries that the table still has to hand over to the archive.
//!
//! Two tables cannot be committed together. So the compactor works in steps. It uploads entries that are about to leave the
//! table to the archive, and lists their files there. The commit that takes the entries from the table notes the number of
//! that list. Then the list is committed to the archive, and removed. A compactor that finds a list whose number the table
//! notes takes the last step, and until then no commit notes another number. So every entry reaches the archive exactly
//! once, whenever a compactor dies, and whichever others work on the same table. If the commit loses, its list and the files
//! in it are garbage.

use std::sync::Arc;

use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};
use skald_model::TenantId;
use skald_storage::store::{delete_if_there, read_if_there};
use skald_storage::table::{ARCHIVE_APP as APP, Catalog, CopiesCommit, Error, NewBlock, Result, Snapshot};

use crate::Compactor;

/// The folder of the lists. No tenant can have this name.
const FOLDER: &str = "_skald/archive";
/// Numbers grow by up to this much, so that two numbers that are chosen at the same time differ.
const STEP: u64 = 1 << 32;

/// The lists of a tenant.
pub(crate) struct Outbox<'a> {
    archive: &'a Catalog,
    tenant: &'a TenantId,
}

impl<'a> Outbox<'a> {
    pub(crate) fn new(archive: &'a Catalog, tenant: &'a TenantId) -> Self {
        Self { archive, tenant }
    }

    /// Writes a list of `blocks`, whose files lie in the archive. Returns the note for the commit on top of `base`.
    pub(crate) async fn put(&self, base: &Snapshot, blocks: &[NewBlock]) -> Result<(String, i64)> {
        let step = 1 + skald_runtime::random() % STEP;
        let number = base.txn(APP).unwrap_or(0).saturating_add_unsigned(step);
        let text = serde_json::to_vec(blocks).map_err(|e| self.damaged(number, &e.to_string()))?;
        let written = self.store().put(&self.place(number), text.into()).await;
        written.map_err(|e| self.failed("list what is to be archived", e))?;
        Ok((APP.to_owned(), number))
    }

    async fn get(&self, number: i64) -> Result<Option<Vec<NewBlock>>> {
        let text = read_if_there(self.store(), &self.place(number)).await;
        let text = text.map_err(|e| self.failed("read what is to be archived", e))?;
        match text.as_deref().map(serde_json::from_slice).transpose() {
            Ok(blocks) => Ok(blocks),
            // Vacuum quarantines the listed files, and a repair of the archive adds them.
            Err(error) => {
                tracing::error!(path = %self.place(number), %error, "corrupt list of archived blocks; run `skald table repair` on the archive");
                Ok(None)
            }
        }
    }

    async fn remove(&self, place: &Path) -> Result<()> {
        let removed = delete_if_there(self.store(), place).await;
        removed.map_err(|e| self.failed("remove the list of what was archived", e))
    }

    /// Deletes the lists of lost commits: those that `snapshot` has passed, and those with no file left to add to the archive.
    pub(crate) async fn sweep(&self, snapshot: &Snapshot) -> Result<()> {
        let lists = self.store().list(Some(&self.folder())).try_collect::<Vec<_>>().await;
        let lists = lists.map_err(|e| self.failed("look for lists of what is to be archived", e))?;
        if lists.is_empty() {
            return Ok(());
        }
        // A list is written after its files, so this listing has the files of every list above.
        let mut unreferenced = self.archive.data_files(self.tenant).await?;
        let archived = self.archive.snapshot(self.tenant).await?;
        unreferenced.retain(|file| archived.block(&file.path).is_none());
        for list in lists {
            let stem = list.location.filename().and_then(|name| name.strip_suffix(".json"));
            let Some(number) = stem.and_then(|stem| i64::from_str_radix(stem, 16).ok()) else { continue };
            let blocks = self.get(number).await?.unwrap_or_default();
            let has_files =
                blocks.iter().any(|block| unreferenced.iter().any(|file| file.path == block.path));
            if Some(number) < snapshot.txn(APP) || !has_files {
                self.remove(&self.place(number)).await?;
            }
        }
        Ok(())
    }

    fn folder(&self) -> Path {
        Path::from(format!("{FOLDER}/{}", self.tenant))
    }

    fn place(&self, number: i64) -> Path {
        self.folder().join(format!("{number:016x}.json"))
    }

    fn store(&self) -> &Arc<dyn ObjectStore> {
        self.archive.store()
    }

    fn failed(&self, what: &'static str, source: object_store::Error) -> Error {
        Error::Store { what, tenant: self.tenant.clone(), source: Arc::new(source) }
    }

    fn damaged(&self, number: i64, reason: &str) -> Error {
        Error::Damaged { table: self.place(number).to_string(), reason: reason.to_owned() }
    }
}

impl Compactor {
    /// Commits the list to the archive that `snapshot` notes, unless that is done.
    pub(crate) async fn deliver(&self, tenant: &TenantId, snapshot: &Snapshot) -> Result<()> {
        let (Some(archive), Some(number)) = (&self.parts.archive, snapshot.txn(APP)) else { return Ok(()) };
        if self.delivered.lock().get(tenant) == Some(&number) {
            return Ok(());
        }
        let outbox = Outbox::new(archive, tenant);
        if let Some(blocks) = outbox.get(number).await? {
            let rows = blocks.iter().map(|b| b.summary.rows).sum::<u64>();
            let commit = CopiesCommit { blocks, app_id: APP.into(), covered: None };
            if !archive.commit_copies(tenant, &commit).await?.already {
                self.metrics.rows_archived.inc_by(rows);
                tracing::info!(%tenant, blocks = commit.blocks.len(), rows, "archived what has expired");
            }
            outbox.remove(&outbox.place(number)).await?;
        }
        self.delivered.lock().insert(tenant.clone(), number);
        Ok(())
    }
}
