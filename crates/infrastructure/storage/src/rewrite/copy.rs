//! Copies a block into another table.

use skald_model::TenantId;

use super::FINAL_LEVEL;
use crate::table::{BlockEntry, BlockUpload, Catalog, Error, NewBlock, Result};

/// Size of each range read and upload part.
pub(super) const PART_BYTES: usize = 8 << 20;

impl Catalog {
    /// Copies a block to `path` in the tenant's table in `target`, without committing it. An outdated block is
    /// converted on the way, and any other is copied verbatim.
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
        let copy = if self.is_outdated(tenant, block).await? {
            Box::pin(self.upload_converted(tenant, block, target, path, None)).await?
        } else {
            self.copy_file(tenant, block, target, path).await?;
            NewBlock { path: path.to_owned(), ..NewBlock::from(block) }
        };
        Ok(NewBlock { origin: block.origin.for_other_table(), ..copy })
    }

    /// Copies a block's file verbatim.
    pub(crate) async fn copy_file(
        &self,
        tenant: &TenantId,
        block: &BlockEntry,
        target: &Self,
        path: &str,
    ) -> Result<()> {
        let mut upload = target.start_block_upload(tenant, path, PART_BYTES);
        upload.set_lasting(block.origin.level >= FINAL_LEVEL);
        if let Err(error) = self.copy_bytes(tenant, block, &mut upload).await {
            upload.abort().await;
            return Err(error);
        }

        upload.finish().await.map(drop)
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
