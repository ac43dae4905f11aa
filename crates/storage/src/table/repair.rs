//! Repairs the problems that a check has found. No file is deleted: corrupt ones move to the quarantine folder.

use std::sync::Arc;

use object_store::ObjectStoreExt as _;
use skald_model::TenantId;

use super::catalog::Catalog;
use super::check::{CheckReport, Remedy};
use super::commit::{CopiesCommit, LossCommit, RewriteCommit};
use super::delete_lists::DeleteListCodec;
use super::entry::NewBlock;
use super::error::{Error, Result};
use super::metrics::ObjectKind;
use super::paths::date_of_path;
use super::snapshot::{Changes, DELETES, NO_VERSION, new_fork_id};
use super::verify::Depth;
use crate::block::FieldOptions;
use crate::rewrite::{KeepAll, Removal, RewriteOptions, rewrite};

/// The folder, relative to the table, for corrupt files: `<Unix second>-<original name>.corrupt`.
pub const QUARANTINE_FOLDER: &str = "_skald/quarantine";

/// Corrupt files are kept for 30 days. They may hold entries that are deleted or expire meanwhile.
const QUARANTINE_SECONDS: i64 = 30 * 24 * 3600;

const WRITER: &str = "repair";

/// Options of a repair.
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
    /// Repairs every problem in `report`. Servers may run meanwhile. An interrupted repair can be checked and repeated.
    ///
    /// # Errors
    /// [`Error::Conflict`] if a concurrent commit invalidated the report; [`Error::Store`] if the store fails.
    pub async fn repair(
        &self,
        tenant: &TenantId,
        report: &CheckReport,
        options: &RepairOptions,
    ) -> Result<()> {
        if let Some(list) = &report.delete_list {
            self.quarantine(tenant, &list.path, options.now).await?;
            self.replace_delete_list(tenant, report.deletes, &list.replacement).await?;
        }
        self.repair_log(tenant, report).await?;
        let (lost, saved): (Vec<_>, Vec<_>) =
            report.corrupt.iter().partition(|corrupt| matches!(corrupt.remedy, Remedy::GiveUp(_)));
        let loses_requests = report.delete_list.as_ref().is_some_and(|list| list.reverts_to.is_some());
        if loses_requests || !lost.is_empty() || !report.unreadable.is_empty() {
            // The inputs of a lost block may come back from a backup, so the tombstones of its day no longer prove anything.
            let removed = report
                .log
                .tombstones
                .keys()
                .filter(|path| lost.iter().any(|corrupt| date_of_path(path) == Some(corrupt.block.date)));
            let removed = removed.filter(|path| report.recoverable.iter().all(|block| block.path != **path));
            let paths = lost.iter().map(|corrupt| &corrupt.block.path).chain(removed).cloned().collect();
            self.table(tenant)
                .commit(&LossCommit { paths, fork_id: new_fork_id(), intact_versions: 0 })
                .await?;
        }
        for corrupt in saved {
            let mut adds = Vec::new();
            if let Remedy::Rewrite(file) = &corrupt.remedy {
                let alone =
                    RewriteOptions::alone(file, options.fields.clone(), options.memory_bytes, WRITER.into());
                // Without a place all rows are decoded, so no corrupt byte is copied.
                let options = RewriteOptions { place: None, ..alone };
                let keep_all: Arc<dyn Removal> = Arc::new(KeepAll::default());
                adds =
                    Box::pin(rewrite(self, tenant, &[vec![file.clone()]], &keep_all, &options)).await?.blocks;
            }
            let (base, path) = (self.snapshot(tenant).await?, &corrupt.block.path);
            let commit =
                RewriteCommit { base, removes: vec![path.clone()], adds, data_change: true, note: None };
            self.commit_rewrite(tenant, &commit).await?;
        }
        for path in lost
            .iter()
            .map(|corrupt| &corrupt.block.path)
            .chain(report.unreadable.iter().map(|(path, _)| path))
        {
            self.quarantine(tenant, path, options.now).await?;
        }
        Ok(())
    }

    /// Makes the log readable and adds the recoverable blocks. This step removes no entry.
    async fn repair_log(&self, tenant: &TenantId, report: &CheckReport) -> Result<()> {
        let (table, log) = (self.table(tenant), &report.log);
        if log.is_broken {
            let replaced = report.corrupt.iter().filter(|corrupt| corrupt.remedy == Remedy::Replace);
            let changes = Changes {
                version: log.snapshot.version + 1,
                adds: report.recoverable.clone(),
                removes: replaced
                    .map(|corrupt| corrupt.block.path.clone())
                    .chain(report.superseded.clone())
                    .collect(),
                // A lost commit may have added blocks that are lost too.
                txns: vec![(DELETES.to_owned(), report.deletes as i64), (new_fork_id(), log.intact_versions)],
                metadata: None,
            };
            return table.reset(log.snapshot.after(&[changes]), log.tombstones.clone()).await;
        }
        if !log.faults.is_empty() {
            table.checkpoint_snapshot(&table.refresh().await?, log.tombstones.clone()).await?;
        }
        if !report.recoverable.is_empty() {
            let blocks = report.recoverable.iter().map(|block| NewBlock::from(&**block)).collect();
            self.commit_copies(tenant, &CopiesCommit { blocks, app_id: WRITER.into(), covered: None })
                .await?;
        }
        Ok(())
    }

    /// Repairs a corrupt log, at most once per tenant and process. Reverting another program's change is left to the operator.
    pub(super) async fn repair_log_once(&self, tenant: &TenantId, codec: DeleteListCodec) {
        let mut repaired = self.repaired.lock().await;
        if repaired.contains(tenant) {
            return;
        }
        let repair = async {
            let report = Box::pin(self.check(tenant, Depth::Footer, codec)).await?;
            // Without an unreadable orphan the table would be silently incomplete.
            let is_safe = |r: &CheckReport| r.log.is_broken && !r.log.is_modified && r.unreadable.is_empty();
            if let Some(report) = report.filter(is_safe) {
                self.repair_log(tenant, &report).await?;
                tracing::error!(
                    %tenant, faults = report.log.faults.join("; "), recovered_blocks = report.recoverable.len(),
                    "repaired a corrupt Delta log from the blocks that exist. If blocks were lost with their commits, `skald table check` \
                     cannot tell: restore them from a backup"
                );
            }
            Ok::<_, Error>(())
        };
        match Box::pin(repair).await {
            Ok(()) => drop(repaired.insert(tenant.clone())),
            Err(error) => tracing::error!(%tenant, %error, "failed to repair the Delta log"),
        }
    }

    /// Reports a table that is older than a `version` which the caller has seen. A standalone process recovers the blocks of the
    /// lost commits, if they are still there. Otherwise the loss is recorded, which protects backups.
    ///
    /// # Errors
    /// Fails if the table cannot be read.
    pub async fn expect_version(&self, tenant: &TenantId, version: i64) -> Result<()> {
        let snapshot = self.snapshot(tenant).await?;
        if snapshot.version < version {
            self.count_corruption(ObjectKind::DeltaLog);
            tracing::error!(%tenant, version = snapshot.version, expected = version, "the table has lost commits: the store was restored, emptied or is not mounted");
            if self.standalone.is_some()
                && self.data_files(tenant).await?.iter().any(|file| snapshot.block(&file.path).is_none())
            {
                self.table(tenant).raise_head(&snapshot, version).await;
                self.snapshot(tenant).await?;
            } else if snapshot.version != NO_VERSION {
                let loss = LossCommit {
                    paths: Vec::new(),
                    fork_id: new_fork_id(),
                    intact_versions: snapshot.version + 1,
                };
                self.table(tenant).commit(&loss).await?;
            }
        }
        Ok(())
    }

    async fn quarantine(&self, tenant: &TenantId, path: &str, now: i64) -> Result<()> {
        let name = path.rsplit('/').next().unwrap_or(path);
        let target = self.location(tenant, &format!("{QUARANTINE_FOLDER}/{now}-{name}.corrupt"));
        if self.file_size(tenant, path).await?.is_none() {
            return Ok(());
        }
        let moved = self.store.rename(&self.location(tenant, path), &target).await;
        moved.map_err(|e| self.table(tenant).failed("quarantine a file", e))
    }

    /// Deletes the corrupt files that a repair quarantined 30 days before Unix second `now`.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn vacuum_quarantine(&self, tenant: &TenantId, now: i64) -> Result<()> {
        for object in self.list_folder(tenant, QUARANTINE_FOLDER).await? {
            let name = object.location.filename().unwrap_or_default();
            let since =
                name.strip_suffix(".corrupt").and_then(|name| name.split_once('-')?.0.parse::<i64>().ok());
            if since.is_some_and(|since| since < now - QUARANTINE_SECONDS) {
                self.remove_file(tenant, &format!("{QUARANTINE_FOLDER}/{name}")).await?;
            }
        }
        Ok(())
    }
}
