//! Repairs the problems found by a table check. Corrupt files are quarantined, not deleted.
//!
//! A repair that may lose entries records a fork in the table's history, as a transaction identifier. An
//! existing backup may still have those entries, and the fork prevents the next backup run from overwriting it.

use std::sync::Arc;
use std::time::Duration;

use object_store::ObjectStoreExt as _;
use skald_model::TenantId;

use super::catalog::Catalog;
use super::check::{CheckReport, CorruptBlock, Recoverable, Remedy};
use super::commit::{AppendCommit, DataLossCommit, RewriteCommit};
use super::delete_lists::DeleteListCodec;
use super::entry::{BlockEntry, NewBlock};
use super::error::Result;
use super::metrics::ObjectKind;
use super::paths::partition_date;
use super::snapshot::{Changes, DELETES_APP_ID, NO_VERSION, new_fork_id};
use super::verify::VerifyDepth;
use crate::block::FieldOptions;
use crate::layout::Content;
use crate::rewrite::{KeepAll, Removal, RewriteOptions, rewrite};

/// The quarantine directory, relative to the table root. Files in it are named
/// `<Unix seconds>-<original name>.corrupt`.
pub const QUARANTINE_DIR: &str = Content::Quarantine.path();

/// Quarantined files are deleted after 30 days, because they may contain entries that have since been deleted
/// or have expired.
const QUARANTINE_RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);

const WRITER: &str = "repair";

/// The memory budget of a rewrite when a server repairs the log by itself.
const AUTOMATIC_MEMORY_BYTES: u64 = 64 << 20;

/// Options for [`Catalog::repair`].
#[derive(Clone, Debug)]
pub struct RepairOptions {
    /// The field columns of rewritten blocks.
    pub fields: Option<FieldOptions>,
    /// The memory budget of a rewrite, in bytes.
    pub memory_bytes: u64,
    /// The current time in Unix seconds.
    pub now: i64,
}

impl Catalog {
    /// Repairs every problem in `report`. Safe to run concurrently with servers. After an interruption, run
    /// the check and the repair again.
    ///
    /// # Errors
    /// [`Error::Conflict`](super::Error::Conflict) if a concurrent commit invalidated the report;
    /// [`Error::Store`](super::Error::Store) if the store fails.
    pub async fn repair(
        &self,
        tenant: &TenantId,
        report: &CheckReport,
        options: &RepairOptions,
    ) -> Result<()> {
        if let Some(list) = &report.delete_list {
            self.quarantine(tenant, &list.path, options.now).await?;
            self.replace_delete_list(tenant, report.delete_generation, &list.replacement).await?;
        }
        self.repair_log(tenant, report, options).await?;

        let (lost, salvageable): (Vec<_>, Vec<_>) =
            report.corrupt.iter().partition(|corrupt| corrupt.is_lost());
        let loses_requests = report.delete_list.as_ref().is_some_and(|list| list.reverts_to.is_some());
        if loses_requests || !lost.is_empty() || !report.unreadable.is_empty() {
            self.commit_loss(tenant, report, &lost).await?;
        }
        for corrupt in salvageable {
            self.salvage(tenant, corrupt, options).await?;
        }

        let unreadable = report.unreadable.iter().map(|file| &file.path);
        for path in lost.iter().map(|corrupt| &corrupt.block.path).chain(unreadable) {
            self.quarantine(tenant, path, options.now).await?;
        }
        Ok(())
    }

    /// Removes the `lost` blocks, and records a fork.
    async fn commit_loss(
        &self,
        tenant: &TenantId,
        report: &CheckReport,
        lost: &[&CorruptBlock],
    ) -> Result<()> {
        let mut paths: Vec<_> = lost.iter().map(|corrupt| corrupt.block.path.clone()).collect();

        // If a compaction wrote a lost block, the operator may restore that compaction's input files from a
        // backup. Those files have tombstones, so vacuum would delete them again. The commit therefore also
        // clears the tombstones of each lost block's day. The files that the check has read keep theirs, or what
        // they hold beside the recovered entries would count as missing.
        for path in report.log.tombstones.keys() {
            let is_lost_day = lost.iter().any(|corrupt| partition_date(path) == Some(corrupt.block.date));
            let was_read = report.needless.contains(path)
                || report.recoverable.iter().any(|found| found.block.path == *path);
            if is_lost_day && !was_read {
                paths.push(path.clone());
            }
        }

        // Any earlier version may have had the lost entries, so none counts as intact.
        let loss = DataLossCommit { paths, fork_id: new_fork_id(), intact_versions: 0 };
        self.table(tenant).commit(&loss).await?;
        Ok(())
    }

    /// Removes a corrupt block whose entries survive, either in its own rows or in recovered blocks.
    async fn salvage(
        &self,
        tenant: &TenantId,
        corrupt: &CorruptBlock,
        options: &RepairOptions,
    ) -> Result<()> {
        let adds = match &corrupt.remedy {
            Remedy::Rewrite(file) => {
                self.reencode(tenant, file, Arc::new(KeepAll::default()), options).await?
            }
            Remedy::Replace | Remedy::Discard(_) => Vec::new(),
        };

        let commit = RewriteCommit {
            base: self.snapshot(tenant).await?,
            removes: vec![corrupt.block.path.clone()],
            adds,
            data_change: true,
            extra_txn: None,
        };
        self.commit_rewrite(tenant, &commit).await?;
        Ok(())
    }

    /// Writes the rows of `file` that `removal` retains to new blocks.
    async fn reencode(
        &self,
        tenant: &TenantId,
        file: &Arc<BlockEntry>,
        removal: Arc<dyn Removal>,
        options: &RepairOptions,
    ) -> Result<Vec<NewBlock>> {
        let fields = options.fields.clone();
        let defaults = RewriteOptions::for_single_block(file, fields, options.memory_bytes, WRITER.into());
        // Without `sorted_run_position`, the rewrite decodes every row instead of copying whole row groups, so no
        // corrupt bytes reach the new block.
        let options = RewriteOptions { sorted_run_position: None, ..defaults };

        let rewritten = Box::pin(rewrite(self, tenant, &[vec![file.clone()]], &removal, &options)).await?;
        Ok(rewritten.blocks)
    }

    /// Returns blocks that hold exactly the recoverable entries, and uploads those that do not exist.
    async fn extract_recoverable(
        &self,
        tenant: &TenantId,
        report: &CheckReport,
        options: &RepairOptions,
    ) -> Result<Vec<NewBlock>> {
        let mut blocks = Vec::new();
        for Recoverable { block, selection, .. } in &report.recoverable {
            match selection {
                Some(selection) => {
                    blocks.extend(self.reencode(tenant, block, selection.clone(), options).await?);
                }
                None => blocks.push(NewBlock::from(&**block)),
            }
        }
        Ok(blocks)
    }

    /// Makes the Delta log readable and adds the recoverable entries. This step never removes entries.
    async fn repair_log(
        &self,
        tenant: &TenantId,
        report: &CheckReport,
        options: &RepairOptions,
    ) -> Result<()> {
        let blocks = Box::pin(self.extract_recoverable(tenant, report, options)).await?;
        let table = self.table(tenant);
        let log = &report.log;
        if log.is_broken {
            // This comes first, because the reset erases the evidence.
            if report.may_lack_blocks() {
                table.record_lost_period().await?;
            }

            // The log cannot be replayed, so the repaired state is published as a new starting point.
            let replaced = report.corrupt.iter().filter(|corrupt| corrupt.remedy == Remedy::Replace);
            let entries = blocks.into_iter().map(|NewBlock { path, date, summary, origin, .. }| {
                Arc::new(BlockEntry { path, date, summary, origin })
            });
            let changes = Changes {
                version: log.snapshot.version + 1,
                adds: entries.collect(),
                removes: replaced.map(|c| c.block.path.clone()).chain(report.superseded.clone()).collect(),
                // Record a fork: a lost commit may have added blocks that are also lost.
                txns: vec![
                    (DELETES_APP_ID.to_owned(), report.delete_generation as i64),
                    (new_fork_id(), log.intact_versions),
                ],
                metadata: None,
            };
            return table.reset(log.snapshot.apply(&[changes]), log.tombstones.clone()).await;
        }

        if !log.errors.is_empty() {
            // The commits are intact, but a checkpoint or its hint is not. A new checkpoint supersedes them.
            let snapshot = table.view(table.refresh().await?).load_all().await?;
            table.checkpoint_snapshot(&snapshot, log.tombstones.clone()).await?;
        }

        if !blocks.is_empty() {
            let commit = AppendCommit { blocks, app_id: WRITER.into(), app_version: None };
            self.commit_append(tenant, &commit).await?;
        }
        Ok(())
    }

    /// Repairs a corrupt Delta log, at most once per tenant and process. Changes by other writers are left
    /// for the operator to revert.
    pub(super) async fn repair_log_once(&self, tenant: &TenantId, codec: DeleteListCodec) {
        let mut repaired = self.repaired.lock().await;
        if repaired.contains(tenant) {
            return;
        }

        match Box::pin(self.repair_log_if_safe(tenant, codec)).await {
            Ok(()) => {
                repaired.insert(tenant.clone());
            }
            Err(error) => tracing::error!(%tenant, %error, "failed to repair the Delta log"),
        }
    }

    async fn repair_log_if_safe(&self, tenant: &TenantId, codec: DeleteListCodec) -> Result<()> {
        let Some(report) = self.check(tenant, VerifyDepth::Footer, codec, &KeepAll::default()).await? else {
            return Ok(());
        };
        // Do not repair if an orphan is unreadable: the table would be silently incomplete.
        if !report.log.is_broken || report.log.is_modified || !report.unreadable.is_empty() {
            return Ok(());
        }

        // Nothing is quarantined, so the time is unused.
        let options = RepairOptions { fields: None, memory_bytes: AUTOMATIC_MEMORY_BYTES, now: 0 };
        self.repair_log(tenant, &report, &options).await?;
        tracing::error!(
            %tenant,
            faults = report.log.errors.join("; "),
            recovered_blocks = report.recoverable.len(),
            may_lack_blocks = report.may_lack_blocks(),
            "repaired corrupt Delta log from the existing blocks; if blocks were lost together with their commits, \
             restore those from a backup"
        );
        Ok(())
    }

    /// Checks that the table has reached `version`, which the caller observed earlier, and reports lost
    /// commits if it has not. A standalone process then recovers the blocks of those commits if they still
    /// exist. Otherwise the loss is recorded as a lost period, and as a fork, which prevents backups from being overwritten.
    ///
    /// # Errors
    /// Fails if the table cannot be read.
    pub async fn expect_version(&self, tenant: &TenantId, version: i64) -> Result<()> {
        let snapshot = self.snapshot(tenant).await?;
        if snapshot.version >= version {
            return Ok(());
        }

        self.count_corruption(ObjectKind::DeltaLog);
        tracing::error!(
            %tenant,
            version = snapshot.version,
            expected = version,
            "the table has lost commits: the store was restored, emptied or is not mounted"
        );

        if self.standalone.is_some()
            && self.data_files(tenant).await?.iter().any(|file| snapshot.block(&file.path).is_none())
        {
            // Record the expected version in the head file, which is stored outside the log. The next
            // load then finds that commits are missing, and repairs the log.
            self.table(tenant).advance_head(&snapshot, version).await;
            self.snapshot(tenant).await?;
        } else if snapshot.version != NO_VERSION {
            self.table(tenant).record_lost_period().await?;
            let intact_versions = snapshot.version + 1;
            let loss = DataLossCommit { paths: Vec::new(), fork_id: new_fork_id(), intact_versions };
            self.table(tenant).commit(&loss).await?;
        }
        Ok(())
    }

    async fn quarantine(&self, tenant: &TenantId, path: &str, now: i64) -> Result<()> {
        let name = path.rsplit('/').next().unwrap_or(path);
        let target = self.location(tenant, &format!("{QUARANTINE_DIR}/{now}-{name}.corrupt"));
        if self.file_size(tenant, path).await?.is_none() {
            return Ok(());
        }
        let moved = self.store.rename(&self.location(tenant, path), &target).await;
        moved.map_err(|e| self.table(tenant).store_error("quarantine a file", e))
    }

    /// Deletes the files that were quarantined more than 30 days before `now` (Unix seconds).
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn vacuum_quarantine(&self, tenant: &TenantId, now: i64) -> Result<()> {
        let expiry = now - QUARANTINE_RETENTION.as_secs() as i64;
        for object in self.list_dir(tenant, QUARANTINE_DIR).await? {
            let name = object.location.filename().unwrap_or_default();
            if quarantined_at(name).is_some_and(|at| at < expiry) {
                self.remove_file(tenant, &format!("{QUARANTINE_DIR}/{name}")).await?;
            }
        }
        Ok(())
    }
}

/// Parses the Unix seconds in the name of a file in [`QUARANTINE_DIR`].
fn quarantined_at(name: &str) -> Option<i64> {
    let (seconds, _) = name.strip_suffix(".corrupt")?.split_once('-')?;
    seconds.parse().ok()
}
