//! Runs and commits the tasks of a compaction pass: dropping blocks, rewriting them, or writing a day index.
//!
//! With archiving, a task first uploads its expired entries and a [manifest](crate::outbox). The commit that
//! removes the entries from the table records the manifest's ID, so that they reach the archive exactly once.

use std::sync::Arc;

use skald_model::{Result, TenantId};
use skald_storage::block::BlockSummary;
use skald_storage::rewrite::{RewriteResult, rewrite};
use skald_storage::table::{
    self, BlockEntry, DeletesAppliedCommit, NewBlock, RewriteCommit, Snapshot, TableView, VerifyDepth,
    format_date,
};
use tokio::time::Instant;

use super::tasks::{RewriteTask, Task};
use crate::Compactor;
use crate::outbox::ManifestId;
use crate::removal::RemovalPlan;

/// The total size of some blocks.
#[derive(Default)]
struct Totals {
    rows: u64,
    raw_bytes: u64,
    file_bytes: u64,
}

impl Totals {
    fn new<'a>(summaries: impl Iterator<Item = &'a BlockSummary>) -> Self {
        let mut totals = Self::default();
        for summary in summaries {
            totals.rows += summary.rows;
            totals.raw_bytes += summary.raw_bytes;
            totals.file_bytes += summary.file_size;
        }
        totals
    }
}

impl Compactor {
    /// Runs a task that was planned on `table`.
    pub(super) async fn execute(
        &self,
        tenant: &TenantId,
        table: &TableView,
        removals: &RemovalPlan,
        task: &Task,
    ) -> table::Result<()> {
        let snapshot = table.load(task.inputs().iter().map(|block| block.date)).await?;
        match task {
            Task::Drop(blocks) => self.drop_blocks(tenant, &snapshot, removals, blocks).await,
            Task::Rewrite(rewrite) => self.rewrite_blocks(tenant, &snapshot, removals, rewrite).await,
            Task::Index(index) => self.write_day_index(tenant, index).await,
        }
    }

    /// Records that `rows` rows with `bytes` bytes of lines were removed from `blocks`.
    fn record_removed_rows(&self, tenant: &TenantId, blocks: &[Arc<BlockEntry>], rows: u64, bytes: u64) {
        self.status.update(tenant, |status| status.rows_removed += rows);

        let metrics = &self.metrics.removal;
        metrics.lines_removed.with_label_values(&[tenant.as_str()]).inc_by(rows);
        metrics.bytes_removed.inc_by(bytes);
        for block in blocks {
            metrics.blocks_marked.with_label_values(&[&format_date(block.date)]).inc();
        }
    }

    /// Returns the corrupt inputs of a failed rewrite, so that the others can be retried. Returns all inputs
    /// if none fails verification.
    pub(super) async fn find_corrupt(&self, tenant: &TenantId, task: &Task) -> Result<Vec<String>> {
        let mut corrupt = Vec::new();
        for block in task.inputs() {
            match self.deps.catalog.verify_block(tenant, block, VerifyDepth::Checksum).await {
                Ok(_) => {}
                Err(table::Error::Unreadable { path, .. }) => corrupt.push(path),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(if corrupt.is_empty() { task.paths() } else { corrupt })
    }

    /// Removes `blocks` from the table, archiving their expired entries first.
    async fn drop_blocks(
        &self,
        tenant: &TenantId,
        snapshot: &Arc<Snapshot>,
        removals: &RemovalPlan,
        blocks: &[Arc<BlockEntry>],
    ) -> table::Result<()> {
        let manifest =
            self.stage_for_archive(tenant, snapshot, blocks.iter(), &*removals.archive_selector).await?;
        let commit = RewriteCommit {
            base: snapshot.clone(),
            removes: blocks.iter().map(|block| block.path.clone()).collect(),
            adds: Vec::new(),
            data_change: true,
            extra_txn: manifest.map(ManifestId::into_txn),
        };
        let committed = self.deps.catalog.commit_rewrite(tenant, &commit).await?;

        let count = blocks.len();
        let Totals { rows, raw_bytes, .. } = Totals::new(blocks.iter().map(|block| &block.summary));
        self.record_removed_rows(tenant, blocks, rows, raw_bytes);
        tracing::info!(%tenant, blocks = count, rows, version = committed.table.version, "removed blocks");
        Ok(())
    }

    /// Fails if files uploaded since `started` are too old to be committed safely.
    pub(crate) fn check_commit_timeout(&self, tenant: &TenantId, started: Instant) -> table::Result<()> {
        let limit = self.config.commit_timeout();
        if started.elapsed() > limit {
            return Err(table::Error::RewriteTimeout { tenant: tenant.clone(), limit });
        }
        Ok(())
    }

    /// Executes and commits a rewrite.
    #[tracing::instrument(name = "compactor::rewrite", level = "trace", skip_all)]
    async fn rewrite_blocks(
        &self,
        tenant: &TenantId,
        snapshot: &Arc<Snapshot>,
        removals: &RemovalPlan,
        task: &RewriteTask,
    ) -> table::Result<()> {
        let catalog = &self.deps.catalog;
        let started = Instant::now();

        let inputs = task.sorted_runs.iter().flatten();
        let manifest = self.stage_for_archive(tenant, snapshot, inputs, &*removals.archive_selector).await?;
        let written = rewrite(catalog, tenant, &task.sorted_runs, &removals.removal, &task.options).await?;
        if let Err(timeout) = self.check_commit_timeout(tenant, started) {
            catalog.discard(tenant, &written.blocks).await;
            return Err(timeout);
        }

        match written.unchanged {
            Some(block) => self.commit_unchanged(tenant, snapshot, block, started).await,
            None => self.commit_rewritten(tenant, snapshot, task, &written, manifest, started).await,
        }
    }

    /// Replaces the inputs of `task` with the blocks that it has written.
    async fn commit_rewritten(
        &self,
        tenant: &TenantId,
        snapshot: &Arc<Snapshot>,
        task: &RewriteTask,
        written: &RewriteResult,
        manifest: Option<ManifestId>,
        started: Instant,
    ) -> table::Result<()> {
        let catalog = &self.deps.catalog;
        let inputs = task.sorted_runs.concat();
        let before = Totals::new(inputs.iter().map(|block| &block.summary));
        let after = Totals::new(written.blocks.iter().map(|block| &block.summary));
        let removed = before.rows.saturating_sub(after.rows + written.stats.duplicates);

        let commit = RewriteCommit {
            base: snapshot.clone(),
            removes: inputs.iter().map(|block| block.path.clone()).collect(),
            adds: written.blocks.clone(),
            data_change: removed > 0,
            extra_txn: manifest.map(ManifestId::into_txn),
        };
        let committed = match catalog.commit_rewrite(tenant, &commit).await {
            Ok(committed) => committed,
            Err(error) => {
                // Only a conflict proves that the commit is not in the Delta log and never will be.
                if matches!(error, table::Error::Conflict { .. }) {
                    catalog.discard(tenant, &written.blocks).await;
                }
                return Err(error);
            }
        };

        let reason = task.kind.label();
        self.record_rewrite(tenant, reason, written);
        if removed > 0 {
            let removed_bytes =
                before.raw_bytes.saturating_sub(after.raw_bytes + written.stats.duplicate_bytes);
            self.record_removed_rows(tenant, &inputs, removed, removed_bytes);
        }

        tracing::info!(
            %tenant,
            reason,
            blocks = inputs.len(),
            bytes = before.file_bytes,
            into = written.blocks.len(),
            into_bytes = after.file_bytes,
            rows = after.rows,
            copied = written.stats.rows_copied,
            duplicates = written.stats.duplicates,
            removed,
            took = ?started.elapsed(),
            version = committed.table.version,
            "compacted"
        );
        Ok(())
    }

    /// Records that the current delete requests have been applied to a block that had no entries to remove.
    async fn commit_unchanged(
        &self,
        tenant: &TenantId,
        snapshot: &Arc<Snapshot>,
        block: NewBlock,
        started: Instant,
    ) -> table::Result<()> {
        let path = block.path.clone();
        let deletes = block.origin.delete_generation;
        let commit = DeletesAppliedCommit { base: snapshot.clone(), blocks: vec![block] };
        let committed = self.deps.catalog.commit_deletes_applied(tenant, &commit).await?;

        self.metrics.blocks_unchanged.inc();
        let took = started.elapsed();
        let version = committed.table.version;
        tracing::info!(%tenant, path, deletes, ?took, version, "block has no entries to remove");
        Ok(())
    }

    fn record_rewrite(&self, tenant: &TenantId, reason: &str, written: &RewriteResult) {
        let metrics = &self.metrics;
        let bytes_written = written.blocks.iter().map(|b| b.summary.file_size).sum();
        metrics.rewrites.with_label_values(&[reason]).inc();
        metrics.bytes_read.inc_by(written.bytes_read);
        metrics.bytes_written.inc_by(bytes_written);
        metrics.rows_written.inc_by(written.stats.rows_written);
        metrics.rows_copied.inc_by(written.stats.rows_copied);

        self.status.update(tenant, |status| {
            status.rewritten_bytes_read += written.bytes_read;
            status.rewritten_bytes_written += bytes_written;
        });
    }
}
