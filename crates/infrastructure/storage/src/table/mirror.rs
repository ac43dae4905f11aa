//! Copies one version of a table to another store, for backup and restore.
//!
//! The copy has the same table ID, version, transaction identifiers and delete requests, so a WAL of the
//! original table can be replayed onto it. Blocks are copied first and the Delta log last, so an interrupted
//! run leaves the previous copy intact.
//!
//! A *fork marker* is a transaction identifier that records a fork of a table's history. If the fork lies
//! before the version that a backup holds, the backup may have entries that the table lacks, so it is never
//! overwritten.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use skald_model::TenantId;

use super::catalog::Catalog;
use super::entry::{BlockEntry, BlockOrigin};
use super::error::{Error, Result};
use super::files::DataFile;
use super::snapshot::{Changes, DELETES_APP_ID, Snapshot, TableHeader, new_fork_id};
use super::tenant::Tombstones;
use super::verify::{Checked, UnreadableFile, VerifyDepth, split_corruption};

/// Maximum number of blocks copied concurrently. Each buffers at most 24 MiB.
const MAX_CONCURRENT_COPIES: usize = 4;

/// How many times a copy may switch to a newer version because vacuum deleted blocks of its version.
const MAX_CATCH_UPS: usize = 16;

/// The purpose of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MirrorMode {
    /// Updates a backup, and trusts the blocks that earlier runs have verified.
    Backup,
    /// Updates a backup, and verifies all its blocks.
    VerifiedBackup,
    /// Creates a live table, whose history forks from the original's.
    Restore,
}

/// Whether one update may remove half of a backup's rows or more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shrinkage {
    /// Such an update fails. A backup must survive a mistake in the retention settings or in a delete request.
    Refused,
    /// Such an update proceeds.
    Allowed,
}

impl Shrinkage {
    fn check(self, tenant: &TenantId, backup: &Snapshot, table: &Snapshot) -> Result<()> {
        let backup_days = rows_by_day(backup);
        let table_days = rows_by_day(table);
        let backup_rows: u64 = backup_days.values().sum();
        let table_rows: u64 = table_days.values().sum();
        let kept_rows: u64 = backup_days
            .iter()
            .map(|(date, rows)| table_days.get(date).map_or(0, |kept| *kept.min(rows)))
            .sum();

        let loses_half = backup_rows > 0 && kept_rows <= backup_rows / 2;

        // Between infrequent backups, regular expiry can also replace most rows, but the table keeps its size. A loss
        // is therefore suspicious only if the table is down to half of the rows, or to two thirds of the days.
        let is_smaller = table_rows <= backup_rows / 2 || table_days.len() * 3 <= backup_days.len() * 2;
        if self == Self::Refused && loses_half && is_smaller {
            return Err(Error::Shrunk { tenant: tenant.clone(), backup_rows, kept_rows });
        }
        Ok(())
    }
}

fn rows_by_day(snapshot: &Snapshot) -> BTreeMap<i32, u64> {
    let mut rows = BTreeMap::new();
    for block in snapshot.blocks.iter() {
        *rows.entry(block.date).or_default() += block.summary.rows;
    }
    rows
}

/// How the target came to have an intact copy of a block.
enum CopyOutcome {
    Copied,
    AlreadyPresent,
}

/// The result of [`Catalog::mirror`].
#[derive(Clone, Debug)]
pub struct MirrorReport {
    /// The source snapshot that was copied.
    pub snapshot: Arc<Snapshot>,
    /// The number of blocks that this run copied.
    pub copied_blocks: usize,
    /// The total size of the copied blocks in bytes.
    pub copied_bytes: u64,
    /// Blocks that are corrupt or missing in the source and absent from the target.
    pub failed: Vec<UnreadableFile>,
}

/// Identifies a version of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableIdentity {
    /// The table's UUID; `None` if it is lost.
    pub id: Option<String>,
    /// The latest known version; [`NO_VERSION`](super::NO_VERSION) if there is no table.
    pub version: i64,
}

impl Catalog {
    /// Identifies a tenant's table, even if its Delta log is corrupt.
    ///
    /// # Errors
    /// Fails if the store fails or Skald did not create the table.
    pub async fn identify(&self, tenant: &TenantId) -> Result<TableIdentity> {
        let snapshot = self.table(tenant).scan_log().await?.snapshot;
        Ok(TableIdentity { id: snapshot.table_id().map(str::to_owned), version: snapshot.version })
    }

    /// Copies the latest version of the tenant's table to `target`, and deletes all other blocks of the
    /// tenant there. The caller must ensure that the target is empty, or is a copy that no server uses.
    ///
    /// Each copied block is read back and verified. `progress` is called with the completed and total bytes.
    ///
    /// # Errors
    /// Fails if a store fails, or if the source's Delta log or delete requests are corrupt. Returns
    /// [`Error::Diverged`] or [`Error::Shrunk`] if updating a backup could lose data.
    pub async fn mirror(
        &self,
        tenant: &TenantId,
        target: &Self,
        mode: MirrorMode,
        shrinkage: Shrinkage,
        progress: impl Fn(u64, u64),
    ) -> Result<MirrorReport> {
        let previous = target.table(tenant).scan_log().await?;
        let files = target.data_files(tenant).await?;
        let mut verified = match mode {
            MirrorMode::Backup => present_blocks(&previous.snapshot, &files),
            MirrorMode::VerifiedBackup | MirrorMode::Restore => BTreeSet::new(),
        };

        let snapshot = self.snapshot(tenant).await?;
        if mode != MirrorMode::Restore && !self.descends_from(tenant, &snapshot, &previous.snapshot).await? {
            return Err(Error::Diverged { tenant: tenant.clone() });
        }

        let mut report = MirrorReport { snapshot, copied_blocks: 0, copied_bytes: 0, failed: Vec::new() };
        // A block that failed and has since left the table was probably vacuumed: copy the newer version.
        for catch_ups in 0.. {
            shrinkage.check(tenant, &previous.snapshot, &report.snapshot)?;
            self.copy_version(tenant, target, &mut report, &mut verified, &progress).await?;

            let latest = self.snapshot(tenant).await?;
            let any_vacuumed = report.failed.iter().any(|file| latest.block(&file.path).is_none());
            if !any_vacuumed || catch_ups == MAX_CATCH_UPS {
                break;
            }
            report.snapshot = latest;
            report.failed.clear();
        }

        let snapshot = target_snapshot(&report, &previous.snapshot, mode);
        if previous.snapshot != snapshot || !previous.errors.is_empty() {
            target.table(tenant).install(&Arc::new(snapshot)).await?;
        }

        // Reading the log back verifies it before anything is deleted.
        let installed = target.snapshot(tenant).await?;
        if report.failed.is_empty() {
            target.remove_unreferenced_blocks(tenant, &installed).await?;
        }
        target.vacuum_delete_lists(tenant, installed.delete_generation(), i64::MAX).await?;
        Ok(report)
    }

    /// Creates the tenant's table without blocks, with the ID of `lost` and the delete requests in `list`.
    ///
    /// Running processes may have cached later versions of the lost table, and of its list. So `serial` must exceed all of
    /// those. It becomes the version, and must be the generation of `list`.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn recreate_table(
        &self,
        tenant: &TenantId,
        lost: &TableHeader,
        list: &Bytes,
        serial: u32,
    ) -> Result<()> {
        self.replace_delete_list(tenant, serial.into(), list).await?;

        let changes = Changes {
            version: serial.into(),
            adds: Vec::new(),
            removes: Vec::new(),
            // The fork marker protects the backups that are newer than `lost`.
            txns: vec![(DELETES_APP_ID.to_owned(), serial.into()), (new_fork_id(), lost.version + 1)],
            metadata: None,
        };
        let empty = Snapshot { header: lost.apply(&[changes]), blocks: Arc::default() };
        let table = self.table(tenant);
        table.reset(empty, Tombstones::new()).await?;
        table.reload().await
    }

    /// Deletes the block files that are not in `snapshot`, except those of other writers.
    async fn remove_unreferenced_blocks(&self, tenant: &TenantId, snapshot: &Snapshot) -> Result<()> {
        for DataFile { path, .. } in self.data_files(tenant).await? {
            if snapshot.block(&path).is_none() && BlockOrigin::from_path(&path).is_some() {
                self.remove_file(tenant, &path).await?;
            }
        }
        Ok(())
    }

    /// Returns true if `snapshot` descends from `earlier` without data loss.
    ///
    /// The fork markers alone do not prove this, because a store can be rolled back without Skald noticing.
    /// If the log still covers the version of `earlier`, this method therefore replays that version and
    /// compares the result with `earlier`.
    async fn descends_from(
        &self,
        tenant: &TenantId,
        snapshot: &Snapshot,
        earlier: &Snapshot,
    ) -> Result<bool> {
        if !snapshot.supersedes(earlier) {
            return Ok(false);
        }
        match self.table(tenant).at_version(earlier.version).await {
            Ok(ancestor) => Ok(ancestor.is_none_or(|ancestor| ancestor.supersedes(earlier))),
            // The bad log file precedes the checkpoint that `snapshot` was loaded from.
            Err(Error::Corrupt { .. } | Error::Modified { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Copies the delete requests and the blocks of `report.snapshot`, except those in `verified`.
    async fn copy_version(
        &self,
        tenant: &TenantId,
        target: &Self,
        report: &mut MirrorReport,
        verified: &mut BTreeSet<String>,
        progress: &impl Fn(u64, u64),
    ) -> Result<()> {
        let generation = report.snapshot.delete_generation();
        if generation > 0 {
            let list = self.read_delete_list(tenant, generation).await?;
            target.replace_delete_list(tenant, generation, &list).await?;
        }

        let pending: Vec<_> =
            report.snapshot.blocks.iter().filter(|b| !verified.contains(&b.path)).cloned().collect();
        let mut done = 0;
        let total = pending.iter().map(|block| block.size()).sum();

        let copies = stream::iter(pending).map(|block| async move {
            let outcome = Box::pin(self.copy_verified(tenant, &block, target)).await;
            (block, outcome)
        });
        let mut copies = copies.buffer_unordered(MAX_CONCURRENT_COPIES);

        while let Some((block, outcome)) = copies.next().await {
            let path = block.path.clone();
            match split_corruption(outcome)? {
                Checked::Intact(CopyOutcome::Copied) => {
                    report.copied_blocks += 1;
                    report.copied_bytes += block.size();
                    verified.insert(path);
                }
                Checked::Intact(CopyOutcome::AlreadyPresent) => {
                    verified.insert(path);
                }
                Checked::Corrupt(reason) => report.failed.push(UnreadableFile { path, reason }),
            }

            done += block.size();
            progress(done, total);
        }
        Ok(())
    }

    /// Ensures that `target` has an intact copy of a block.
    async fn copy_verified(
        &self,
        tenant: &TenantId,
        block: &BlockEntry,
        target: &Self,
    ) -> Result<CopyOutcome> {
        if let Checked::Intact(()) = split_corruption(target.verify_copy(tenant, block).await)? {
            return Ok(CopyOutcome::AlreadyPresent);
        }

        self.copy_file(tenant, block, target, &block.path).await?;
        let Err(error) = target.verify_copy(tenant, block).await else { return Ok(CopyOutcome::Copied) };

        // Delete the corrupt copy, because the next run would trust a file of the right size.
        target.remove_file(tenant, &block.path).await?;
        Err(error)
    }

    /// A copy keeps the format version of its original.
    async fn verify_copy(&self, tenant: &TenantId, block: &BlockEntry) -> Result<()> {
        match self.verify_block(tenant, block, VerifyDepth::Checksum).await {
            Ok(_) | Err(Error::Outdated { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Returns the paths of the blocks of `snapshot` that are among `files`, with the right size.
fn present_blocks(snapshot: &Snapshot, files: &[DataFile]) -> BTreeSet<String> {
    let sizes: BTreeMap<_, _> = files.iter().map(|file| (&file.path, file.size)).collect();
    let present = snapshot.blocks.iter().filter(|block| sizes.get(&block.path) == Some(&block.size()));
    present.map(|block| block.path.clone()).collect()
}

/// Returns the snapshot that replaces the `previous` one in the target.
fn target_snapshot(report: &MirrorReport, previous: &Snapshot, mode: MirrorMode) -> Snapshot {
    let copied = &report.snapshot;
    let mut changes = Changes { version: copied.version, ..Changes::default() };

    // Retain blocks of the previous copy that may contain the entries of a failed block.
    let failed: Vec<_> = report.failed.iter().filter_map(|file| copied.block(&file.path)).collect();
    for old in previous.blocks.iter() {
        if copied.block(&old.path).is_none() && failed.iter().any(|block| block.overlaps(old)) {
            changes.adds.push(old.clone());
        }
    }

    if mode == MirrorMode::Restore {
        changes.txns.push((new_fork_id(), copied.version + 1));
    }
    copied.apply(&[changes])
}
