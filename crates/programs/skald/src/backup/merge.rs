//! Adds the entries of a table in a backup to a table that servers may be using.
//!
//! The blocks are copied under new names and committed, as a flush does. The table keeps its version history and its
//! delete requests, and those that the backup predates apply to the copies.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use skald_model::TenantId;
use skald_model::removal::DeleteRule;
use skald_model::retention::Retention;
use skald_model::time::SECOND;
use skald_removal::{CompiledDelete, CompiledList, DELETE_LIST_CODEC, DeleteLists, RemovalRules};
use skald_runtime::{Clock as _, SystemClock};
use skald_storage::rewrite::{Removal, RewriteOptions, block_name, rewrite};
use skald_storage::table::{
    AppendCommit, BlockEntry, BlockOrigin, Catalog, NO_VERSION, NewBlock, Snapshot, block_path, format_date,
};

/// The writer of the copies, and the application ID of their commits.
const WRITER: &str = "restore";
/// The budget for rewriting a block without its deleted entries.
const REWRITE_MEMORY_BYTES: u64 = 256 << 20;

/// Adds the entries that `tenant` has in `backup` and lacks in `target`, one day at a time, and prints progress.
pub(super) async fn merge_table(
    backup: &Arc<Catalog>,
    target: &Arc<Catalog>,
    tenant: &TenantId,
) -> Result<()> {
    let backup = Table::read(backup, tenant).await?;
    if target.view(tenant).await?.version == NO_VERSION {
        // A table gets less than one version a second, so the time exceeds all that the lost one had.
        let serial = u32::try_from((SystemClock.now() / SECOND).max(backup.snapshot.version + 1))?;
        let list = (DELETE_LIST_CODEC.renumber)(Some(&backup.deletes.list.encode()), serial.into());
        target.recreate_table(tenant, &backup.snapshot, &list, serial).await?;
    }

    let merge =
        Merge { tenant, backup, target: Table::read(target, tenant).await?, salt: skald_runtime::random() };
    if merge.has_forgotten_requests() {
        outln!(
            "warning: tenant {tenant}: entries may return that were deleted after the backup, because their delete \
             requests are no longer on record; submit them again"
        );
    }

    let mut missing = merge.missing_blocks().await?;
    missing.sort_by_key(|block| block.date);

    let mut rows = 0;
    for day in missing.chunk_by(|a, b| a.date == b.date) {
        let mut blocks = Vec::new();
        for block in day {
            // The future is boxed because it is large.
            let copies = Box::pin(merge.copy(block)).await;
            if copies.is_err() {
                target.discard(tenant, &blocks).await;
            }
            blocks.extend(copies.with_context(|| format!("failed to restore {tenant}/{}", block.path))?);
        }

        rows += blocks.iter().map(|block| block.summary.rows).sum::<u64>();
        outln!("tenant {tenant}: {}: {} blocks", format_date(day[0].date), blocks.len());
        target
            .commit_append(tenant, &AppendCommit { blocks, app_id: WRITER.into(), app_version: None })
            .await?;
    }

    outln!("tenant {tenant}: added {rows} rows");
    Ok(())
}

/// A table as it was when the restore began.
struct Table<'a> {
    catalog: &'a Catalog,
    snapshot: Arc<Snapshot>,
    deletes: Arc<CompiledList>,
}

impl<'a> Table<'a> {
    async fn read(catalog: &'a Arc<Catalog>, tenant: &TenantId) -> Result<Self> {
        let snapshot = catalog.snapshot(tenant).await?;
        let deletes = DeleteLists::new(catalog.clone()).for_snapshot(tenant, &snapshot).await?;
        Ok(Self { catalog, snapshot, deletes: deletes.unwrap_or_default() })
    }
}

struct Merge<'a> {
    tenant: &'a TenantId,
    backup: Table<'a>,
    target: Table<'a>,
    /// Turns the IDs of the backup's sorted runs into new ones.
    salt: u64,
}

impl Merge<'_> {
    fn has_forgotten_requests(&self) -> bool {
        let backup = &self.backup.deletes.list;
        let target = &self.target.deletes.list;
        target.forgotten > backup.forgotten || target.last_replaced > Some(backup.generation)
    }

    /// Returns the blocks of the backup that the target does not list.
    ///
    /// # Errors
    /// Fails if the target lists a block whose file is lost, or if a deletion of the tenant is unfinished.
    async fn missing_blocks(&self) -> Result<Vec<Arc<BlockEntry>>> {
        let Self { tenant, backup, target, .. } = self;
        let list = &target.deletes.list;
        let is_unfinished = list
            .tenant_request()
            .is_some_and(|request| target.snapshot.blocks.iter().any(|block| request.covers(&block.origin)));
        ensure!(
            !is_unfinished,
            "tenant {tenant} is only partly deleted; run `skald tenant delete` again first"
        );

        let files = target.catalog.data_files(tenant).await?;
        let sizes: BTreeMap<_, _> = files.iter().map(|file| (&file.path, file.size)).collect();
        if let Some(lost) =
            target.snapshot.blocks.iter().find(|block| sizes.get(&block.path) != Some(&block.size()))
        {
            bail!("{tenant}/{} is missing or truncated; run `skald table repair` first", lost.path);
        }

        let missing =
            backup.snapshot.blocks.iter().filter(|block| target.snapshot.block(&block.path).is_none());
        Ok(missing.cloned().collect())
    }

    fn is_same_table(&self) -> bool {
        self.backup.snapshot.table_id() == self.target.snapshot.table_id()
    }

    /// Uploads the entries of `block` that are not deleted, unless the target has them all.
    async fn copy(&self, block: &BlockEntry) -> Result<Vec<NewBlock>> {
        let Self { tenant, backup, target, .. } = self;
        let origin = self.origin_of_copy(&block.origin);
        let path = block_path(block.date, &block_name(&origin, skald_runtime::random(), 0));
        let copy = backup.catalog.copy_block(tenant, block, target.catalog, &path).await?;
        let copy = NewBlock { origin: origin.clone(), ..copy };

        let entry = Arc::new(BlockEntry { path, origin, date: block.date, summary: copy.summary.clone() });
        let replacements = self.replace(&entry, self.lost_deletes(block)?).await;
        if !matches!(replacements, Ok(None)) {
            target.catalog.discard(tenant, std::slice::from_ref(&copy)).await;
        }
        Ok(replacements?.unwrap_or_else(|| vec![copy]))
    }

    /// Returns the blocks to commit instead of `copy`, or `None` to commit the copy itself.
    async fn replace(
        &self,
        copy: &Arc<BlockEntry>,
        deletes: Vec<Arc<CompiledDelete>>,
    ) -> Result<Option<Vec<NewBlock>>> {
        let Self { tenant, target, .. } = self;
        let has_deletes = !deletes.is_empty();
        let removal: Arc<dyn Removal> =
            Arc::new(RemovalRules::new(0, deletes.into(), &Retention::default(), 0));

        if target.catalog.is_redundant(tenant, copy, &target.snapshot.blocks, &*removal).await? {
            return Ok(Some(Vec::new()));
        }
        if !has_deletes {
            return Ok(None);
        }

        let options = RewriteOptions::for_single_block(copy, None, REWRITE_MEMORY_BYTES, WRITER.into());
        let rewritten = rewrite(target.catalog, tenant, &[vec![copy.clone()]], &removal, &options).await?;
        Ok(rewritten.unchanged.is_none().then_some(rewritten.blocks))
    }

    fn origin_of_copy(&self, origin: &BlockOrigin) -> BlockOrigin {
        // Generations compare only within one table.
        let list = &self.target.deletes.list;
        let applied = if self.is_same_table() { origin.delete_generation.min(list.generation) } else { 0 };

        BlockOrigin {
            writer: WRITER.into(),
            // The restore undoes a deletion of the whole tenant.
            delete_generation: applied.max(list.tenant_deleted.unwrap_or(0)),
            sorted_run: if origin.sorted_run == 0 { 0 } else { (origin.sorted_run ^ self.salt).max(1) },
            ..origin.for_other_table()
        }
    }

    /// Returns the requests that hide entries of `block` in the backup, and that the target has no record of.
    fn lost_deletes(&self, block: &BlockEntry) -> Result<Vec<Arc<CompiledDelete>>> {
        let CompiledList { list, deletes } = &*self.backup.deletes;
        let target = &self.target.deletes.list;
        let is_continued = self.is_same_table() && target.tenant_deleted == list.tenant_deleted;

        let mut lost = Vec::new();
        for (request, delete) in list.requests.iter().zip(deletes.iter()) {
            // Such a request is either still in the target's list, or has been cancelled.
            let is_known = is_continued && request.accepted() > target.forgotten;
            if delete.is_due(block) && !is_known {
                // The request must apply whatever generation the copy has.
                lost.push(Arc::new(CompiledDelete::compile(DeleteRule {
                    generation: u64::MAX,
                    ..request.rule()
                })?));
            }
        }
        Ok(lost)
    }
}
