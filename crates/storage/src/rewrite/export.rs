//! Copying a part of a table into a table of its own.

use std::sync::Arc;

use skald_model::{TenantId, TimeRange, Verdict};

use super::{Removal, RewriteOptions, rewrite_into};
use crate::block::FieldOptions;
use crate::table::{BlockEntry, Catalog, CopiesCommit, Error, NewBlock, Result};

/// Bytes that are copied at a time.
const PART_BYTES: usize = 8 << 20;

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
    /// Copies `inputs` to the tenant's table of `target` in one commit, and creates that table if necessary. Each block comes
    /// with the verdict of the removal rules on it. Blocks that lose no rows are copied byte for byte.
    ///
    /// # Errors
    /// If a store fails or a block can't be read; then the target's table is as it was.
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
            if verdict == Verdict::Keep
                && summary.schema_order
                && range.covers(summary.min_ts, summary.max_ts)
            {
                blocks.push(self.copy_block(tenant, &block, target, &block.path).await?);
                continue;
            }
            let alone = RewriteOptions::alone(&block, fields.clone(), *memory_bytes, "export".into());
            let options = RewriteOptions { range: *range, ..alone };
            blocks
                .extend(rewrite_into(self, target, tenant, &[vec![block]], removal, &options).await?.blocks);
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
    /// Fails if a store fails, or if the file is missing or does not match its checksum.
    pub async fn copy_block(
        &self,
        tenant: &TenantId,
        block: &BlockEntry,
        target: &Self,
        path: &str,
    ) -> Result<NewBlock> {
        let mut crc = crc32fast::Hasher::new();
        let mut upload = target.begin_block(tenant, path, PART_BYTES);
        let mut at = 0;
        while at < block.size() {
            let end = block.size().min(at + PART_BYTES as u64);
            let part = self.read_range(tenant, &block.path, at..end).await?;
            crc.update(&part);
            upload.write(part.into()).await?;
            at = end;
        }
        if block.summary.crc32.is_some_and(|expected| expected != crc.finalize()) {
            upload.abort().await;
            return Err(Error::unreadable(tenant, &block.path, "checksum mismatch"));
        }
        upload.finish().await?;
        let origin = block.origin.in_another_table();
        Ok(NewBlock { path: path.to_owned(), origin, ..NewBlock::from(block) })
    }
}
