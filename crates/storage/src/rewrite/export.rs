//! Copying a part of a table into a table of its own.

use std::sync::Arc;

use object_store::ObjectStoreExt as _;
use skald_model::{TenantId, TimeRange};

use super::{KeepAll, Removal, RewriteOptions, rewrite_into};
use crate::table::{BlockEntry, Catalog, CopiesCommit, Error, NewBlock, Result};

/// Bytes that are copied at a time.
const PART_BYTES: usize = 8 << 20;

/// The totals of a copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExportTotals {
    /// Number of blocks in the new table.
    pub blocks: usize,
    /// Number of their rows.
    pub rows: u64,
    /// Bytes of their files.
    pub bytes: u64,
}

impl Catalog {
    /// Copies what the tenant's table has in `range` to the tenant's table of `target`, which is made if it is not there.
    /// Blocks that lie within the range are copied as they are, others without what lies outside. One commit adds
    /// everything.
    ///
    /// # Errors
    /// If a store fails or a block can't be read; then the target's table is as it was.
    pub async fn export(
        &self,
        tenant: &TenantId,
        range: TimeRange,
        target: &Self,
        memory_bytes: u64,
    ) -> Result<ExportTotals> {
        let snapshot = self.snapshot(tenant).await?;
        let wanted = snapshot.blocks.iter().filter(|b| range.overlaps(b.summary.min_ts, b.summary.max_ts));
        let removal: Arc<dyn Removal> = Arc::new(KeepAll::default());
        let mut blocks: Vec<NewBlock> = Vec::new();
        for block in wanted {
            if range.covers(block.summary.min_ts, block.summary.max_ts) {
                blocks.push(self.copy_block(tenant, block, target, &block.path).await?);
                continue;
            }
            let options =
                RewriteOptions { range, ..RewriteOptions::alone(block, None, memory_bytes, "export".into()) };
            let runs = [vec![block.clone()]];
            let written = rewrite_into(self, target, tenant, &runs, &removal, &options).await?;
            blocks.extend(written.blocks);
        }
        let exported = ExportTotals {
            blocks: blocks.len(),
            rows: blocks.iter().map(|b| b.summary.rows).sum(),
            bytes: blocks.iter().map(|b| b.summary.file_size).sum(),
        };
        if !blocks.is_empty() {
            let commit = CopiesCommit { blocks, app_id: "skald-export".into(), covered: None };
            target.commit_copies(tenant, &commit).await?;
        }
        Ok(exported)
    }

    /// Copies the file of a block as it is to `path` in the tenant's table of `target`. No commit names it there yet.
    ///
    /// # Errors
    /// If a store fails.
    pub async fn copy_block(
        &self,
        tenant: &TenantId,
        block: &BlockEntry,
        target: &Self,
        path: &str,
    ) -> Result<NewBlock> {
        let location = self.location(tenant, &block.path);
        let mut upload = target.begin_block(tenant, path, PART_BYTES);
        let mut at = 0;
        while at < block.size() {
            let end = block.size().min(at + PART_BYTES as u64);
            let part = self.store().get_range(&location, at..end).await;
            let part = part.map_err(|e| Error::Store {
                what: "read a block",
                tenant: tenant.clone(),
                source: Arc::new(e),
            })?;
            upload.write(part.into()).await?;
            at = end;
        }
        upload.finish().await?;
        let origin = block.origin.in_another_table();
        Ok(NewBlock { path: path.to_owned(), origin, ..NewBlock::from(block) })
    }
}
