//! Export: copies a time range of a table into another table.

use std::sync::Arc;

use skald_model::{TenantId, TimeRange, Verdict};

use super::{FINAL_LEVEL, Removal, RewriteOptions, rewrite_into};
use crate::block::FieldOptions;
use crate::table::{AppendCommit, BlockEntry, BlockUpload, Catalog, Error, NewBlock, Result};

/// Size of each range read and upload part.
pub(super) const PART_BYTES: usize = 8 << 20;

/// Options of an export.
pub struct ExportOptions {
    /// The time range to copy.
    pub range: TimeRange,
    /// Selects the deleted and expired rows, which are not copied.
    pub removal: Arc<dyn Removal>,
    /// The field columns of blocks that have to be rewritten.
    pub fields: Option<FieldOptions>,
    /// The memory budget of a rewrite, in bytes.
    pub memory_bytes: u64,
}

/// The totals of an export.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExportTotals {
    /// Number of exported blocks.
    pub blocks: usize,
    /// Number of exported rows.
    pub rows: u64,
    /// Total file size in bytes.
    pub bytes: u64,
}

impl Catalog {
    /// Copies `inputs` to the tenant's table in `target` in one commit, creating the table if necessary. Each
    /// input is paired with its delete and retention verdict. Blocks that lose no rows are copied verbatim.
    ///
    /// # Errors
    /// Fails if a store fails or a block is unreadable. The target table is then unchanged.
    pub async fn export(
        &self,
        tenant: &TenantId,
        inputs: Vec<(Arc<BlockEntry>, Verdict)>,
        target: &Self,
        options: &ExportOptions,
    ) -> Result<ExportTotals> {
        let ExportOptions { range, removal, fields, memory_bytes } = options;

        let mut blocks: Vec<NewBlock> = Vec::new();
        for (block, verdict) in inputs {
            let summary = &block.summary;
            if verdict == Verdict::Drop || !range.overlaps(summary.min_ts, summary.max_ts) {
                continue;
            }

            if verdict == Verdict::Keep && range.covers(summary.min_ts, summary.max_ts) {
                blocks.push(self.copy_block(tenant, &block, target, &block.path).await?);
            } else {
                let single_block =
                    RewriteOptions::for_single_block(&block, fields.clone(), *memory_bytes, "export".into());
                let options = RewriteOptions { range: *range, ..single_block };
                let rewritten = rewrite_into(self, target, tenant, &[vec![block]], removal, &options).await?;
                blocks.extend(rewritten.blocks);
            }
        }

        let totals = ExportTotals {
            blocks: blocks.len(),
            rows: blocks.iter().map(|block| block.summary.rows).sum(),
            bytes: blocks.iter().map(|block| block.summary.file_size).sum(),
        };
        if !blocks.is_empty() {
            let commit = AppendCommit { blocks, app_id: "skald-export".into(), app_version: None };
            target.commit_append(tenant, &commit).await?;
        }
        Ok(totals)
    }

    /// Copies a block's file verbatim to `path` in the tenant's table in `target`, without committing it.
    ///
    /// # Errors
    /// Fails if a store fails, or if the file is missing or does not match its checksum.
    pub async fn copy_block(
        &self,
        tenant: &TenantId,
        block: &BlockEntry,
        target: &Self,
        path: &str,
    ) -> Result<NewBlock> {
        let mut upload = target.start_block_upload(tenant, path, PART_BYTES);
        upload.set_lasting(block.origin.level >= FINAL_LEVEL);
        if let Err(error) = self.copy_bytes(tenant, block, &mut upload).await {
            upload.abort().await;
            return Err(error);
        }

        upload.finish().await?;
        let origin = block.origin.for_other_table();
        Ok(NewBlock { path: path.to_owned(), origin, ..NewBlock::from(block) })
    }

    /// Writes a block's file to `upload`, and verifies its checksum.
    async fn copy_bytes(
        &self,
        tenant: &TenantId,
        block: &BlockEntry,
        upload: &mut BlockUpload<'_>,
    ) -> Result<()> {
        let mut crc = crc32fast::Hasher::new();
        let mut offset = 0;
        while offset < block.size() {
            let end = block.size().min(offset + PART_BYTES as u64);
            let part = self.read_range(tenant, &block.path, offset..end).await?;
            crc.update(&part);
            upload.write(part.into()).await?;
            offset = end;
        }

        if block.summary.crc32.is_some_and(|expected| expected != crc.finalize()) {
            return Err(Error::unreadable(tenant, &block.path, "checksum mismatch"));
        }
        Ok(())
    }
}
