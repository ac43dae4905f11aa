//! Archiving of expired entries.
//!
//! Before the compactor removes expired entries from a table, it copies them to a table in the archive store.
//! It never removes entries from the archive. This module selects and uploads the entries; `outbox` commits
//! them exactly once.

use std::sync::Arc;

use skald_model::{LabelsRef, TenantId, Timestamp, Verdict};
use skald_storage::rewrite::{Removal, RowFilter, block_name, rewrite_into};
use skald_storage::table::{self, BlockEntry, BlockOrigin, Catalog, NewBlock, Snapshot, block_path};
use tokio::time::Instant;

use crate::Compactor;
use crate::outbox::{ManifestId, Outbox};
use crate::removal::ArchiveSelector;

/// The maximum number of blocks that one commit drops when archiving is enabled.
pub(crate) const MAX_DROPS_PER_COMMIT: usize = 16;

/// A filter that keeps only the rows to archive: those that `removal` drops and that no delete request
/// matches.
///
/// A filter's `Verdict` applies to a group of rows. It keeps all of them, drops all of them, or (`Check`)
/// provides another filter that decides row by row.
pub(crate) struct ExpiredRows {
    /// The delete requests only.
    pub(crate) deletes: Arc<dyn Removal>,
    /// Retention and delete requests, as the rewrite applies them to the table.
    pub(crate) removal: Arc<dyn Removal>,
}

impl Removal for ExpiredRows {
    fn verdict(
        &self,
        origin: &BlockOrigin,
        labels: LabelsRef<'_>,
        min_ts: Timestamp,
        max_ts: Timestamp,
    ) -> Verdict<RowFilter> {
        let undeleted = self.deletes.verdict(origin, labels, min_ts, max_ts);
        match (undeleted, self.removal.verdict(origin, labels, min_ts, max_ts)) {
            // The rows are all deleted, or they all stay in the table. Either way, none is archived.
            (Verdict::Drop, _) | (_, Verdict::Keep) => Verdict::Drop,
            // All rows leave the table, so the archive receives those that are not deleted.
            (undeleted, Verdict::Drop) => undeleted,
            (Verdict::Keep, Verdict::Check(mut retained)) => {
                Verdict::Check(RowFilter::new(move |ts, line, metadata| !retained.keeps(ts, line, metadata)))
            }
            (Verdict::Check(mut undeleted), Verdict::Check(mut retained)) => {
                Verdict::Check(RowFilter::new(move |timestamp, line, metadata| {
                    undeleted.keeps(timestamp, line, metadata) && !retained.keeps(timestamp, line, metadata)
                }))
            }
        }
    }

    fn generation(&self) -> u64 {
        self.deletes.generation()
    }
}

impl Compactor {
    /// Uploads the expired entries of `blocks` to the archive, if there is one, and writes a manifest.
    ///
    /// Returns the ID of the manifest, which the caller must add as a `txn` action to the commit that
    /// drops or rewrites `blocks` on top of `snapshot`. [`publish_to_archive`](Self::publish_to_archive) then
    /// commits the uploaded files to the archive table.
    ///
    /// The caller must first call `publish_to_archive` for `snapshot`. The new `txn` action replaces the
    /// previous one, so the files of an unpublished manifest would otherwise never be committed.
    pub(crate) async fn stage_for_archive<'a>(
        &self,
        tenant: &TenantId,
        snapshot: &Snapshot,
        blocks: impl Iterator<Item = &'a Arc<BlockEntry>>,
        selector: &ArchiveSelector,
    ) -> table::Result<Option<ManifestId>> {
        let Some(archive) = &self.deps.archive else { return Ok(None) };

        let started = Instant::now();
        let mut copies = Vec::new();
        for block in blocks {
            copies.extend(self.copy_to_archive(archive, tenant, block, selector(block)).await?);
        }
        if copies.is_empty() {
            return Ok(None);
        }

        self.check_commit_timeout(tenant, started)?;
        Outbox::new(archive, tenant).put(snapshot, &copies).await.map(Some)
    }

    /// Uploads the rows of `block` that `verdict` keeps. Returns the uncommitted blocks.
    async fn copy_to_archive(
        &self,
        archive: &Catalog,
        tenant: &TenantId,
        block: &Arc<BlockEntry>,
        verdict: Verdict<Arc<dyn Removal>>,
    ) -> table::Result<Vec<NewBlock>> {
        let catalog = &self.deps.catalog;
        match verdict {
            Verdict::Drop => Ok(Vec::new()),
            Verdict::Keep => {
                // The copy gets a random name, so that no other attempt writes or commits the same file. If
                // the caller's commit conflicts, the file stays unreferenced and vacuum deletes it.
                let origin = BlockOrigin { writer: self.deps.name.clone(), ..block.origin.clone() };
                let path = block_path(block.date, &block_name(&origin, skald_runtime::random(), 0));
                Ok(vec![catalog.copy_block(tenant, block, archive, &path).await?])
            }
            Verdict::Check(removal) => {
                let options = self.single_block_options(block);
                let sorted_runs = [vec![block.clone()]];
                Ok(rewrite_into(catalog, archive, tenant, &sorted_runs, &removal, &options).await?.blocks)
            }
        }
    }
}
