//! The archive: before a table loses expired entries, the compactor copies them to a table in another store. It never removes
//! entries there.

use std::sync::Arc;

use skald_model::{LabelsRef, TenantId, Timestamp, Verdict};
use skald_storage::rewrite::{KeepAll, Removal, RewriteOptions, RowTest, block_name, rewrite_into};
use skald_storage::table::{self, BlockEntry, BlockOrigin, Catalog, NewBlock, Snapshot, block_path};
use tokio::time::Instant;

use crate::Compactor;
use crate::outbox::Outbox;
use crate::removal::Archived;

/// The most blocks that one commit drops if they have to be archived first.
pub(crate) const DROPS_MAX: usize = 16;

/// Keeps what has expired, for the archive: the rows that delete requests leave and that do not stay in the table.
pub(crate) struct Expired {
    /// Removes what delete requests name.
    pub(crate) deletes: Arc<dyn Removal>,
    /// Removes what the table loses.
    pub(crate) removal: Arc<dyn Removal>,
}

impl Removal for Expired {
    fn verdict(
        &self,
        origin: &BlockOrigin,
        labels: LabelsRef<'_>,
        min_ts: Timestamp,
        max_ts: Timestamp,
    ) -> Verdict<RowTest> {
        let undeleted = self.deletes.verdict(origin, labels, min_ts, max_ts);
        match (undeleted, self.removal.verdict(origin, labels, min_ts, max_ts)) {
            (Verdict::Drop, _) | (_, Verdict::Keep) => Verdict::Drop,
            (undeleted, Verdict::Drop) => undeleted,
            (Verdict::Keep, Verdict::Check(mut stays)) => {
                Verdict::Check(RowTest::new(move |time, line, metadata| !stays.keeps(time, line, metadata)))
            }
            (Verdict::Check(mut undeleted), Verdict::Check(mut stays)) => {
                Verdict::Check(RowTest::new(move |time, line, metadata| {
                    undeleted.keeps(time, line, metadata) && !stays.keeps(time, line, metadata)
                }))
            }
        }
    }

    fn generation(&self) -> u64 {
        self.deletes.generation()
    }
}

impl Compactor {
    /// Copies the expired entries of `blocks` to the archive, if there is one. The caller is about to drop or rewrite the blocks by
    /// a commit on top of `snapshot`, and must put the returned note into that commit. [`deliver`](Self::deliver) then commits the
    /// copies to the archive's table; it must have been called for `snapshot` before.
    pub(crate) async fn stage<'a>(
        &self,
        tenant: &TenantId,
        snapshot: &Snapshot,
        blocks: impl Iterator<Item = &'a Arc<BlockEntry>>,
        archived: &Archived,
    ) -> table::Result<Option<(String, i64)>> {
        let Some(archive) = &self.parts.archive else { return Ok(None) };
        let blocks = blocks.map(|block| (block, archived(block)));
        let wanted: Vec<_> = blocks.filter(|(_, verdict)| !matches!(verdict, Verdict::Drop)).collect();
        if wanted.is_empty() {
            return Ok(None);
        }
        let begun = Instant::now();
        let mut copies = Vec::new();
        for (block, verdict) in wanted {
            copies.extend(self.copy(archive, tenant, block, verdict).await?);
        }
        if copies.is_empty() {
            return Ok(None);
        }
        self.check_time(tenant, begun)?;
        Outbox::new(archive, tenant).put(snapshot, &copies).await.map(Some)
    }

    async fn copy(
        &self,
        archive: &Catalog,
        tenant: &TenantId,
        block: &Arc<BlockEntry>,
        verdict: Verdict<Arc<dyn Removal>>,
    ) -> table::Result<Vec<NewBlock>> {
        let (catalog, writer) = (&self.parts.catalog, &self.parts.name);
        let removal = match verdict {
            Verdict::Drop => return Ok(Vec::new()),
            Verdict::Keep if !block.summary.schema_order => Arc::new(KeepAll::default()),
            Verdict::Keep => {
                // A name of this call alone: the file is garbage if the commit loses.
                let origin = BlockOrigin { writer: writer.clone(), ..block.origin.clone() };
                let path = block_path(block.date, &block_name(&origin, skald_runtime::random(), 0));
                return Ok(vec![catalog.copy_block(tenant, block, archive, &path).await?]);
            }
            Verdict::Check(removal) => removal,
        };
        let options = RewriteOptions::alone(
            block,
            self.config.field_options(),
            self.config.rewrite_bytes(),
            writer.clone(),
        );
        Ok(rewrite_into(catalog, archive, tenant, &[vec![block.clone()]], &removal, &options).await?.blocks)
    }
}
