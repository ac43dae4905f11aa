//! Copies a time range of a table into another table.

use std::sync::Arc;

use skald_model::{LabelsRef, TenantId, TimeRange, Timestamp, Verdict};

use super::{Removal, RewriteOptions, RowFilter, Union, block_name, rewrite_into};
use crate::block::FieldOptions;
use crate::table::{
    AppendCommit, BlockEntry, BlockOrigin, Catalog, Error, NewBlock, Result, Snapshot, block_path,
};

/// The writer of the exported blocks.
const WRITER: &str = "export";

/// What an export copies, and how.
pub struct ExportOptions {
    /// The time range to copy.
    pub range: TimeRange,
    /// Selects the deleted rows, which are not copied.
    pub deletes: Arc<dyn Removal>,
    /// The field columns of the blocks that are rewritten.
    pub fields: Option<FieldOptions>,
    /// The memory budget of a rewrite, in bytes.
    pub memory_bytes: u64,
}

/// Drops the rows outside a range.
struct OutsideRange(TimeRange);

impl Catalog {
    /// Copies `inputs`, each with the verdict of the delete requests, to the tenant's table in `target`, in one commit.
    /// Returns the new blocks. A block whose entries the target has already is left out, so a repeated export adds nothing.
    ///
    /// # Errors
    /// Fails if a store fails or a block is unreadable. The target table is then unchanged.
    pub async fn export(
        &self,
        tenant: &TenantId,
        inputs: &[(Arc<BlockEntry>, Verdict)],
        target: &Self,
        options: &ExportOptions,
    ) -> Result<Vec<NewBlock>> {
        let mut blocks = Vec::new();
        if let Err(error) = Box::pin(self.upload_export(tenant, inputs, target, options, &mut blocks)).await {
            target.discard(tenant, &blocks).await;
            return Err(error);
        }

        let commit = AppendCommit { blocks, app_id: WRITER.into(), app_version: None };
        if !commit.blocks.is_empty() {
            target.commit_append(tenant, &commit).await?;
        }
        Ok(commit.blocks)
    }

    async fn upload_export(
        &self,
        tenant: &TenantId,
        inputs: &[(Arc<BlockEntry>, Verdict)],
        target: &Self,
        options: &ExportOptions,
        uploaded: &mut Vec<NewBlock>,
    ) -> Result<()> {
        let existing = target.snapshot(tenant).await?;
        for (block, verdict) in inputs {
            let summary = &block.summary;
            if *verdict == Verdict::Drop || !options.range.overlaps(summary.min_ts, summary.max_ts) {
                continue;
            }

            let is_whole = *verdict == Verdict::Keep && options.range.covers(summary.min_ts, summary.max_ts);
            if is_whole && target.has_copy(tenant, &existing, block).await? {
                continue;
            }

            let copies = if is_whole {
                vec![self.export_whole(tenant, block, target).await?]
            } else {
                self.export_part(tenant, block, target, options).await?
            };

            for copy in copies {
                uploaded.push(copy.clone());
                let entry = BlockEntry {
                    path: copy.path,
                    date: copy.date,
                    summary: copy.summary,
                    origin: copy.origin,
                };
                if target.is_redundant(tenant, &entry, &existing.blocks, &super::KeepAll::default()).await? {
                    target.discard(tenant, uploaded.pop().as_slice()).await;
                }
            }
        }
        Ok(())
    }

    /// Returns `true` if `table` has a verbatim copy of `block`, which is of another table.
    async fn has_copy(&self, tenant: &TenantId, table: &Snapshot, block: &BlockEntry) -> Result<bool> {
        // The digest does not cover the labels, but the checksum of the file does.
        let is_copy =
            |other: &&Arc<BlockEntry>| block.summary.crc32.is_some() && other.summary == block.summary;
        let Some(copy) = table.blocks_for_date(block.date).iter().find(is_copy) else { return Ok(false) };
        Ok(self.file_size(tenant, &copy.path).await? == Some(copy.size()))
    }

    async fn export_whole(&self, tenant: &TenantId, block: &BlockEntry, target: &Self) -> Result<NewBlock> {
        // Queries do not deduplicate within a sorted run, and an earlier export may have copied a part of this block.
        let id = skald_runtime::random().max(1);
        let origin =
            BlockOrigin { writer: WRITER.into(), sorted_run: id, part: 0, ..block.origin.for_other_table() };
        let path = block_path(block.date, &block_name(&origin, id, 0));
        Ok(NewBlock { origin, ..self.copy_block(tenant, block, target, &path).await? })
    }

    async fn export_part(
        &self,
        tenant: &TenantId,
        block: &Arc<BlockEntry>,
        target: &Self,
        options: &ExportOptions,
    ) -> Result<Vec<NewBlock>> {
        if self.is_outdated(tenant, block).await? {
            return Err(Error::Outdated { tenant: tenant.clone() });
        }

        let ExportOptions { range, deletes, fields, memory_bytes } = options;
        let removal: Arc<dyn Removal> = Arc::new(Union(Box::new(OutsideRange(*range)), deletes.clone()));
        let single = RewriteOptions::for_single_block(block, fields.clone(), *memory_bytes, WRITER.into());
        let options = RewriteOptions { sorted_run_position: None, ..single };
        Ok(rewrite_into(self, target, tenant, &[vec![block.clone()]], &removal, &options).await?.blocks)
    }
}

impl Removal for OutsideRange {
    fn verdict(
        &self,
        _: &BlockOrigin,
        _: LabelsRef<'_>,
        min_ts: Timestamp,
        max_ts: Timestamp,
    ) -> Verdict<RowFilter> {
        let range = self.0;
        if range.covers(min_ts, max_ts) {
            Verdict::Keep
        } else if range.overlaps(min_ts, max_ts) {
            Verdict::Check(RowFilter::new(move |timestamp, _, _| range.contains(timestamp)))
        } else {
            Verdict::Drop
        }
    }

    fn generation(&self) -> u64 {
        0
    }
}
