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
use super::files::DataFile;
use super::paths::{block_path, partition_date};
use super::snapshot::{NO_VERSION, Snapshot};
use super::verify::{Checked, READ_CHUNK_BYTES, UnreadableFile, split_corruption};
use crate::block::outdated::{Converted, convert};
use crate::block::{self, BlockOptions, FieldOptions, TAIL_SIZE_HINT};
use crate::rewrite::{FINAL_LEVEL, block_name, replacement_options};

/// A commit is due after this many bytes, long before vacuum could take the uploaded files for abandoned ones.
const BYTES_PER_COMMIT: u64 = 256 << 20;
const BLOCKS_PER_COMMIT: usize = 64;
/// The writer of a file whose name does not tell its first one.
const WRITER: &str = "migration";

/// What a migration has done.
#[derive(Clone, Debug, Default)]
pub struct Migration {
    /// The number of replaced blocks.
    pub blocks: usize,
    /// The number of their rows.
    pub rows: u64,
    /// The blocks that are missing or corrupt. They stay in the table.
    pub failed: Vec<UnreadableFile>,
    /// The number of converted files that the Delta log does not know. A repair adds those that the table needs.
    pub uncommitted: usize,
    /// Whether the Delta log needs a repair before its blocks can be replaced.
    pub is_log_broken: bool,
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
    /// Fails if the store fails. Returns [`Error::Conflict`] if a compactor has removed a block meanwhile.
    pub async fn migrate(
        &self,
        tenant: &TenantId,
        fields: Option<FieldOptions>,
        progress: impl Fn(&Migration),
    ) -> Result<Migration> {
        let mut migration = Box::pin(self.convert_uncommitted(tenant, fields.as_ref())).await?;
        if migration.is_log_broken {
            return Ok(migration);
        }

        let base = self.snapshot(tenant).await?;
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

    /// Converts the outdated files that no commit names, such as those of a lost commit, so that a repair can read them.
    async fn convert_uncommitted(
        &self,
        tenant: &TenantId,
        fields: Option<&FieldOptions>,
    ) -> Result<Migration> {
        // Files are listed first, so that one which is committed meanwhile does not look uncommitted.
        let files = self.data_files(tenant).await?;
        let log = self.table(tenant).scan_log().await?;
        let is_log_broken = log.is_broken || log.snapshot.version == NO_VERSION;
        let mut migration = Migration { is_log_broken, ..Migration::default() };

        for file in files {
            let is_known =
                log.snapshot.block(&file.path).is_some() || log.tombstones.contains_key(&file.path);
            let Some((origin, date)) = BlockOrigin::from_path(&file.path).zip(partition_date(&file.path))
            else {
                continue;
            };
            if is_known {
                continue;
            }
            // A repair reports the files that are corrupt.
            if let Checked::Intact(Some(converted)) =
                split_corruption(self.convert_file(tenant, &file, fields.cloned()).await)?
            {
                let path = block_path(
                    date,
                    &block_name(&BlockOrigin { writer: WRITER.into(), ..origin }, skald_runtime::random(), 0),
                );
                let mut upload = self.start_block_upload(tenant, &path, READ_CHUNK_BYTES as usize);
                upload.write(converted.file).await?;
                upload.finish().await?;
                self.remove_file(tenant, &file.path).await?;
                migration.uncommitted += 1;
            }
        }
        Ok(migration)
    }

    /// Converts a file that has no entry in the Delta log. Returns `None` unless it is outdated.
    pub(super) async fn convert_file(
        &self,
        tenant: &TenantId,
        DataFile { path, size, .. }: &DataFile,
        fields: Option<FieldOptions>,
    ) -> Result<Option<Converted>> {
        let reader = self.reader().without_caches();
        let tail_offset = size.saturating_sub(TAIL_SIZE_HINT);
        let meta = self.read_block_meta_with(&reader, tenant, path, *size, tail_offset).await?;
        if !matches!(meta, Err(block::Error::Outdated { .. })) {
            return Ok(None);
        }
        let file = self.read_range(tenant, path, 0..*size).await?;
        convert_blocking(tenant, path, move || convert(file, None, &BlockOptions::default(), fields))
            .await
            .map(Some)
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
        let options = replacement_options(block);
        convert_blocking(tenant, &block.path, move || convert(file, Some(&summary), &options, fields)).await
    }
}

async fn convert_blocking(
    tenant: &TenantId,
    path: &str,
    convert: impl FnOnce() -> block::Result<Converted> + Send + 'static,
) -> Result<Converted> {
    // The `parquet` crate panics on some malformed pages.
    let converted =
        skald_runtime::blocking(convert).await.map_err(|error| Error::unreadable(tenant, path, error))?;
    converted.map_err(|error| Error::unreadable(tenant, path, error))
}

impl Batch {
    fn is_full(&self) -> bool {
        let bytes: u64 = self.adds.iter().map(|block| block.summary.file_size).sum();
        self.adds.len() >= BLOCKS_PER_COMMIT || bytes >= BYTES_PER_COMMIT
    }
}
