//! Erases blocks from a table that is in use, together with every trace of them in its directory.
//!
//! The table itself stays, so that its versions keep increasing and no process has to restart. An erasure has three
//! steps: [`Catalog::drop_blocks`], then [`Catalog::reload`] in every process, then [`Catalog::erase_dropped`].

use futures::{StreamExt as _, TryStreamExt as _};
use skald_model::TenantId;

use super::catalog::Catalog;
use super::commit::{EraseCommit, RewriteCommit};
use super::entry::BlockOrigin;
use super::error::{Error, Result};
use super::repair::QUARANTINE_DIR;
use super::snapshot::NO_VERSION;
use super::view::TableView;
use crate::store::{MAX_CONCURRENT_DELETES, delete_all};

/// Every commit of another process makes an attempt fail.
const MAX_ATTEMPTS: u32 = 32;

/// Selects the blocks to erase.
type Selector<'a> = &'a (dyn Fn(&BlockOrigin) -> bool + Sync);

/// The result of [`Catalog::drop_blocks`].
#[derive(Debug)]
pub struct Dropped {
    /// The number of blocks that were removed.
    pub blocks: usize,
    /// A version without them, which has a checkpoint.
    table: TableView,
}

impl Catalog {
    /// Removes the selected blocks from the table, and their field columns from its schema, and writes a checkpoint.
    ///
    /// # Errors
    /// Fails if the store fails, if the log is corrupt, or if other commits keep conflicting.
    pub async fn drop_blocks(&self, tenant: &TenantId, is_erased: Selector<'_>) -> Result<Dropped> {
        let mut attempts = 0;
        loop {
            let table = self.view(tenant).await?;
            if table.version == NO_VERSION {
                return Ok(Dropped { blocks: 0, table });
            }

            let base = table.load_all().await?;
            let erased = base.blocks.iter().filter(|block| is_erased(&block.origin));
            let removes = erased.map(|block| block.path.clone()).collect();
            let commit =
                RewriteCommit { base, removes, adds: Vec::new(), data_change: true, extra_txn: None };

            attempts += 1;
            let table = match self.commit(tenant, &EraseCommit(&commit)).await {
                Err(Error::Conflict { .. }) if attempts < MAX_ATTEMPTS => continue,
                receipt => receipt?.table,
            };
            self.table(tenant).write_checkpoint(&table).await?;
            return Ok(Dropped { blocks: commit.removes.len(), table });
        }
    }

    /// Makes this process see the latest version of a table, and stop reading from its earlier checkpoints.
    ///
    /// # Errors
    /// Same as [`Self::view`].
    pub async fn reload(&self, tenant: &TenantId) -> Result<()> {
        self.table(tenant).reload().await
    }

    /// Deletes the files of the selected blocks, the files that repairs have quarantined, and the history of the table
    /// before `dropped`. Queries that still read them fail.
    ///
    /// Returns `false`, and deletes nothing, if a selected block has been committed since `dropped`.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn erase_dropped(
        &self,
        tenant: &TenantId,
        dropped: &Dropped,
        is_erased: Selector<'_>,
    ) -> Result<bool> {
        let mut files = self.data_files(tenant).await?;
        files.retain(|file| BlockOrigin::from_path(&file.path).is_some_and(|origin| is_erased(&origin)));

        // The name of a file has the delete generation that it was written with. The table may know a later one.
        let latest = self.snapshot(tenant).await?;
        files.retain(|file| latest.block(&file.path).is_none());

        // The commit of a block names its labels, even if the compactor has removed the block again.
        let added = self.without_rewrites_since(tenant, dropped.table.version).await?;
        let mut blocks = latest.blocks.iter().chain(added.iter().flat_map(|added| added.blocks.iter()));
        if blocks.any(|block| is_erased(&block.origin)) {
            return Ok(false);
        }

        let deletes = futures::stream::iter(&files).map(|file| self.remove_file(tenant, &file.path));
        deletes.buffer_unordered(MAX_CONCURRENT_DELETES).try_collect::<()>().await?;

        let table = self.table(tenant);
        let deleted = delete_all(&self.store, &self.location(tenant, QUARANTINE_DIR)).await;
        deleted.map_err(|e| table.store_error("remove a file", e))?;
        table.erase_history(&dropped.table).await?;
        Ok(true)
    }
}
