//! Replaces the blocks of earlier format versions with current ones.
//!
//! Each replacement has the same entries and the same origin, so delete requests apply to it as they did before. Replacements are
//! committed like compactions. An interrupted migration therefore leaves a valid table, and the next one goes on.

use std::sync::Arc;

use skald_model::TenantId;

use super::catalog::Catalog;
use super::commit::RewriteCommit;
use super::entry::{BlockEntry, BlockOrigin, NewBlock};
use super::error::{Error, Result};
use super::paths::block_path;
use super::snapshot::Snapshot;
use super::verify::{Checked, READ_CHUNK_BYTES, UnreadableFile, split_corruption};
use crate::block::outdated::{Converted, convert};
use crate::block::{self, BlockOptions, Compression, FieldOptions};
use crate::rewrite::{FINAL_LEVEL, block_name};

/// A commit is due after this many bytes, long before vacuum could take the uploaded files for abandoned ones.
const BYTES_PER_COMMIT: u64 = 256 << 20;
const BLOCKS_PER_COMMIT: usize = 64;

/// What a migration has done.
#[derive(Clone, Debug, Default)]
pub struct Migration {
    /// The number of replaced blocks.
    pub blocks: usize,
    /// The number of their rows.
    pub rows: u64,
    /// The blocks that are missing or corrupt. They stay in the table.
    pub failed: Vec<UnreadableFile>,
}

/// The replacements that are uploaded, but not committed yet.
#[derive(Default)]
struct Batch {
    removes: Vec<String>,
    adds: Vec<NewBlock>,
}

impl Catalog {
    /// Migrates the tenant's table, and calls `progress` after each commit. New blocks get the columns of `fields`.
    ///
    /// # Errors
    /// Fails if the store fails or the Delta log is unreadable. Returns [`Error::Conflict`] if a compactor has removed a block meanwhile.
    pub async fn migrate(
        &self,
        tenant: &TenantId,
        fields: Option<FieldOptions>,
        progress: impl Fn(&Migration),
    ) -> Result<Migration> {
        let base = self.snapshot(tenant).await?;
        let mut migration = Migration::default();
        let mut batch = Batch::default();

        for block in base.blocks.iter() {
            match split_corruption(Box::pin(self.replace_outdated(tenant, block, fields.clone())).await)? {
                Checked::Intact(None) => {}
                Checked::Intact(Some(replacement)) => {
                    batch.removes.push(block.path.clone());
                    batch.adds.push(replacement);
                }
                Checked::Corrupt(reason) => {
                    migration.failed.push(UnreadableFile { path: block.path.clone(), reason });
                }
            }
            if batch.is_full() {
                self.commit_batch(tenant, &base, std::mem::take(&mut batch), &mut migration).await?;
                progress(&migration);
            }
        }

        if !batch.adds.is_empty() {
            self.commit_batch(tenant, &base, batch, &mut migration).await?;
            progress(&migration);
        }
        Ok(migration)
    }

    async fn commit_batch(
        &self,
        tenant: &TenantId,
        base: &Arc<Snapshot>,
        Batch { removes, adds }: Batch,
        migration: &mut Migration,
    ) -> Result<()> {
        let commit = RewriteCommit { base: base.clone(), removes, adds, data_change: false, extra_txn: None };
        self.commit_rewrite(tenant, &commit).await?;
        migration.blocks += commit.adds.len();
        migration.rows += commit.adds.iter().map(|block| block.summary.rows).sum::<u64>();
        Ok(())
    }

    /// Uploads the replacement of `block`, if it needs one.
    async fn replace_outdated(
        &self,
        tenant: &TenantId,
        block: &BlockEntry,
        fields: Option<FieldOptions>,
    ) -> Result<Option<NewBlock>> {
        match self.open_block(tenant, block).await? {
            Err(block::Error::Outdated { .. }) => {}
            Ok(_) | Err(block::Error::UnsupportedVersion { .. }) => return Ok(None),
            Err(error) => return Err(Error::unreadable(tenant, &block.path, error)),
        }
        let path = block_path(block.date, &block_name(&block.origin, skald_runtime::random(), 0));
        self.upload_converted(tenant, block, self, &path, fields).await.map(Some)
    }

    /// Returns `true` if `block` has an earlier format version.
    pub(crate) async fn is_outdated(&self, tenant: &TenantId, block: &BlockEntry) -> Result<bool> {
        Ok(matches!(self.open_block(tenant, block).await?, Err(block::Error::Outdated { .. })))
    }

    /// Uploads the outdated `block` in the current format to `path` in `target`, without committing it.
    pub(crate) async fn upload_converted(
        &self,
        tenant: &TenantId,
        block: &BlockEntry,
        target: &Self,
        path: &str,
        fields: Option<FieldOptions>,
    ) -> Result<NewBlock> {
        let Converted { file, block: written } = self.convert_block(tenant, block, fields).await?;
        let mut upload = target.start_block_upload(tenant, path, READ_CHUNK_BYTES as usize);
        upload.set_lasting(block.origin.level >= FINAL_LEVEL);
        upload.write(file).await?;

        Ok(NewBlock {
            path: upload.finish().await?,
            date: block.date,
            summary: written.summary,
            origin: BlockOrigin { pushes: None, ..block.origin.clone() },
            stream_ids: Some(written.stream_ids),
        })
    }

    /// Fails with [`Error::Unreadable`] unless the outdated `block` is intact.
    pub(super) async fn verify_outdated(&self, tenant: &TenantId, block: &BlockEntry) -> Result<()> {
        match block.summary.crc32 {
            Some(expected) if expected == self.checksum(tenant, block).await? => Ok(()),
            Some(_) => Err(Error::unreadable(tenant, &block.path, "checksum mismatch")),
            None => self.convert_block(tenant, block, None).await.map(drop),
        }
    }

    async fn convert_block(
        &self,
        tenant: &TenantId,
        block: &BlockEntry,
        fields: Option<FieldOptions>,
    ) -> Result<Converted> {
        let file = self.read_range(tenant, &block.path, 0..block.size()).await?;
        let summary = block.summary.clone();
        let compression = if block.origin.level == 0 { Compression::Fast } else { Compression::Strong };
        let options = BlockOptions { compression, ..BlockOptions::default() };

        // The `parquet` crate panics on some malformed pages.
        let converted = skald_runtime::blocking(move || convert(file, &summary, &options, fields)).await;
        let converted = converted.map_err(|error| Error::unreadable(tenant, &block.path, error))?;
        converted.map_err(|error| Error::unreadable(tenant, &block.path, error))
    }
}

impl Batch {
    fn is_full(&self) -> bool {
        let bytes: u64 = self.adds.iter().map(|block| block.summary.file_size).sum();
        self.adds.len() >= BLOCKS_PER_COMMIT || bytes >= BYTES_PER_COMMIT
    }
}
