//! Deletes the files that provably belong to a table and are obsolete.
//!
//! There are two proofs. A *tombstone* shows that one of Skald's commits removed the file. An *orphan*, a block that the log does
//! not mention, is obsolete if the table has all its entries. Any other orphan is *quarantined*: it stays in place until
//! `skald table repair` adds it to the table. Files that Skald did not name are ignored.
//!
//! Vacuum first *marks* an unreferenced file, and deletes it only after the delay. So queries can finish, `skald table restore`
//! can bring a version back, and an upload can be committed: writers give up after a quarter of the delay.
//!
//! Files are listed before the table is read, so the snapshot references the files that are committed in between.

use std::collections::{BTreeMap, BTreeSet};

use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use serde::{Deserialize, Serialize};
use skald_model::time::SECOND;
use skald_model::{Result, TenantId};
use skald_storage::checksum;
use skald_storage::rewrite::{KeepAll, Removal};
use skald_storage::store::read_if_there;
use skald_storage::table::{self, BlockOrigin, Catalog, DataFile, ObjectKind, Snapshot, date_of_path};
use tokio::time::Instant;

use crate::Compactor;
use crate::outbox::Outbox;
use crate::work::failed;

/// The folder of the marks. No tenant can have this name.
const FOLDER: &str = "_skald/vacuum";

/// Files that no table names, each with the second in which vacuum first saw that.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marks {
    files: BTreeMap<String, i64>,
    /// The marked orphans that could not be proven obsolete. They are examined again after each delay.
    #[serde(default)]
    quarantined: BTreeSet<String>,
}

impl Marks {
    /// Returns the second since which a file is marked.
    pub fn since(&self, path: &str) -> Option<i64> {
        self.files.get(path).copied()
    }

    pub(crate) fn has_quarantined(&self) -> bool {
        !self.quarantined.is_empty()
    }

    /// Marks and unmarks `files` at second `now`. Returns those whose `delay` (in seconds) is over.
    pub fn judge<'a>(
        &mut self,
        files: &'a [DataFile],
        is_named: impl Fn(&str) -> bool,
        now: i64,
        delay: i64,
    ) -> Vec<&'a DataFile> {
        let before = std::mem::take(&mut self.files);
        let mut over = Vec::new();
        for file in files.iter().filter(|f| !is_named(&f.path)) {
            let since = before.get(&file.path).copied().unwrap_or(now);
            self.files.insert(file.path.clone(), since);
            if since.max(file.modified).saturating_add(delay) <= now {
                over.push(file);
            }
        }
        self.quarantined.retain(|path| self.files.contains_key(path));
        over
    }
}

/// Reads the marks of a tenant's table. Corrupt marks count as none, which only delays deletion.
///
/// # Errors
/// Fails if the store fails.
pub async fn marks(catalog: &Catalog, tenant: &TenantId) -> Result<Marks> {
    let path = marks_path(tenant);
    let file = read_if_there(catalog.store(), &path)
        .await
        .map_err(|e| failed("read the vacuum state", tenant, &e))?;
    let Some(file) = file else { return Ok(Marks::default()) };
    Ok(checksum::from_json(&file, 0).unwrap_or_else(|error| {
        tracing::warn!(%tenant, %path, error, "corrupt vacuum state, resetting it");
        Marks::default()
    }))
}

fn marks_path(tenant: &TenantId) -> Path {
    Path::from(format!("{FOLDER}/{tenant}.json"))
}

impl Compactor {
    /// Vacuums the tables of a tenant, also the one in the archive, unless that was done lately. `removal` selects the entries
    /// that are deleted or expired.
    pub(crate) async fn vacuum_if_due(&self, tenant: &TenantId, removal: &dyn Removal) -> Result<()> {
        let period = self.config.vacuum_interval.min(self.config.commit_patience());
        let is_due = self.vacuumed.lock().get(tenant).is_none_or(|at| at.elapsed() >= period);
        if !is_due && !self.has_disk_pressure() {
            return Ok(());
        }
        let catalog = &self.parts.catalog;
        let marks = Box::pin(self.vacuum(catalog, tenant, removal)).await?;
        self.vacuumed.lock().insert(tenant.clone(), Instant::now());
        self.status.change(tenant, |status| {
            let waiting = marks.files.iter().filter(|(path, _)| !marks.quarantined.contains(*path));
            status.files_quarantined = marks.quarantined.len() as u64;
            status.files_waiting = waiting.clone().count() as u64;
            status.waiting_since = waiting.map(|(_, second)| second.saturating_mul(SECOND)).min();
        });
        let snapshot = catalog.snapshot(tenant).await?;
        let before = self.now_seconds() - self.delay_seconds();
        catalog
            .vacuum_quarantine(tenant, self.parts.removals.trusted_time(self.parts.clock.now()) / SECOND)
            .await?;
        catalog.vacuum_delete_lists(tenant, snapshot.deletes(), before).await?;
        if let Some(archive) = &self.parts.archive {
            // The archive does not name files yet that the table still has to hand over to it.
            self.deliver(tenant, &snapshot).await?;

            archive.maintain(tenant).await?;
            let marks = Box::pin(self.vacuum(archive, tenant, &KeepAll::default())).await?;
            self.status.change(tenant, |status| status.files_quarantined += marks.quarantined.len() as u64);
            Outbox::new(archive, tenant).sweep(&snapshot).await?;
        }
        Ok(())
    }

    /// Vacuums one table and returns the marks of the files that remain. The future may be dropped at any point.
    async fn vacuum(&self, catalog: &Catalog, tenant: &TenantId, removal: &dyn Removal) -> Result<Marks> {
        let (now, before) = (self.now_seconds(), marks(catalog, tenant).await?);
        let earlier = catalog.snapshot(tenant).await?;
        let mut files = catalog.data_files(tenant).await?;
        let incomplete_days = self.days_with_lost_blocks(tenant, &earlier, &files);
        let tombstones = catalog.vacuum_log(tenant).await?;
        let snapshot = catalog.snapshot(tenant).await?;
        files.retain(|file| {
            tombstones.contains_key(&file.path) || BlockOrigin::from_path(&file.path).is_some()
        });

        let mut after = before.clone();
        let mut due = after.judge(&files, |path| snapshot.block(path).is_some(), now, self.delay_seconds());
        if self.has_disk_pressure() {
            // A file that is newer than its tombstone was uploaded again, for a commit that is under way.
            due.extend(
                files.iter().filter(|f| tombstones.get(&f.path).is_some_and(|ms| f.modified <= ms / 1000)),
            );
        }
        let mut obsolete = BTreeMap::new();
        for file in due {
            let is_removed = tombstones.contains_key(&file.path);
            // A removed block may be the last copy of a lost one's entries.
            let is_trusted =
                is_removed && date_of_path(&file.path).is_none_or(|day| !incomplete_days.contains(&day));
            if is_trusted || Box::pin(is_redundant(catalog, tenant, file, &snapshot, removal)).await? {
                obsolete.insert(&file.path, file.size);
                continue;
            }
            after.files.insert(file.path.clone(), now);
            if after.quarantined.insert(file.path.clone()) {
                tracing::error!(%tenant, path = file.path, "quarantined an unreferenced block that may hold entries which the table lacks; see `skald table check`");
            }
        }
        let deleted = self.delete_files(catalog, tenant, obsolete, &mut after).await;
        if after != before {
            let file =
                checksum::to_json(&after, 0).map_err(|e| skald_model::Error::internal(e.to_string()))?;
            let written = catalog.store().put(&marks_path(tenant), file.into()).await;
            written.map_err(|e| failed("write the vacuum state", tenant, &e))?;
        }
        deleted.map(|()| after)
    }

    /// Returns the days with a block that is missing or has the wrong size. `snapshot` was taken before `files` were listed.
    fn days_with_lost_blocks(
        &self,
        tenant: &TenantId,
        snapshot: &Snapshot,
        files: &[DataFile],
    ) -> BTreeSet<i32> {
        let sizes: BTreeMap<_, _> = files.iter().map(|file| (&file.path, file.size)).collect();
        let lost: Vec<_> = snapshot.blocks.iter().filter(|b| sizes.get(&b.path) != Some(&b.size())).collect();
        if let Some(first) = lost.first() {
            self.parts.catalog.count_corruption(ObjectKind::Block);
            tracing::error!(%tenant, blocks = lost.len(), first = first.path, "blocks are missing or truncated; see `skald table check`");
        }
        lost.iter().map(|block| block.date).collect()
    }

    /// Deletes `files`, given by path and size, and unmarks them. A failure does not stop the others.
    async fn delete_files(
        &self,
        catalog: &Catalog,
        tenant: &TenantId,
        files: BTreeMap<&String, u64>,
        marks: &mut Marks,
    ) -> Result<()> {
        if files.is_empty() {
            return Ok(());
        }
        // A restore or a repair may have added some of them again.
        let snapshot = catalog.snapshot(tenant).await?;
        let (mut count, mut bytes, mut outcome) = (0, 0, Ok(()));
        for (path, size) in files.into_iter().filter(|(path, _)| snapshot.block(path).is_none()) {
            let begun = Instant::now();
            let removed = catalog.remove_file(tenant, path).await;
            self.metrics.removal.swept(begun.elapsed(), removed.is_ok());
            if removed.is_ok() {
                (count, bytes) = (count + 1, bytes + size);
                marks.files.remove(path);
                marks.quarantined.remove(path);
            }
            outcome = outcome.and(removed);
        }
        self.metrics.files_removed.inc_by(count);
        self.metrics.file_bytes_removed.inc_by(bytes);
        self.status.change(tenant, |status| status.files_removed += count);
        tracing::info!(%tenant, files = count, bytes, waiting = marks.files.len(), "vacuumed");
        Ok(outcome?)
    }

    fn now_seconds(&self) -> i64 {
        self.parts.clock.now().div_euclid(SECOND)
    }

    fn delay_seconds(&self) -> i64 {
        // Clocks tell whole seconds, so the last one may not be over.
        i64::try_from(self.config.retention_delete_delay.as_secs()).unwrap_or(i64::MAX / 4) + 1
    }
}

/// Returns true if `file` is a block whose entries are all in `snapshot` or dropped by `removal`.
async fn is_redundant(
    catalog: &Catalog,
    tenant: &TenantId,
    file: &DataFile,
    snapshot: &Snapshot,
    removal: &dyn Removal,
) -> Result<bool> {
    let proof = async {
        let orphan = catalog.describe_file(tenant, file).await?;
        catalog.is_redundant(tenant, &orphan, snapshot.of_day(orphan.date), removal).await
    };
    match proof.await {
        Err(table::Error::Unreadable { .. }) => Ok(false),
        proven => Ok(proven?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str, modified: i64) -> DataFile {
        DataFile { path: path.into(), size: 1, modified }
    }

    #[track_caller]
    fn judged(marks: &mut Marks, files: &[DataFile], named: &[&str], now: i64) -> Vec<String> {
        let over = marks.judge(files, |p| named.contains(&p), now, 100);
        over.into_iter().map(|f| f.path.clone()).collect()
    }

    #[test]
    fn only_what_was_unnamed_for_the_whole_delay_goes() {
        let mut marks = Marks::default();
        let files = [file("a", 0), file("b", 0)];
        assert!(judged(&mut marks, &files, &["a"], 1000).is_empty(), "seen for the first time");
        assert!(judged(&mut marks, &files, &[], 1050).is_empty());
        assert_eq!(judged(&mut marks, &files, &[], 1100), ["b"]);
        assert_eq!(judged(&mut marks, &files, &[], 1149), ["b"]);
        assert_eq!(judged(&mut marks, &files, &[], 1150), ["a", "b"]);
    }

    #[test]
    fn what_is_named_again_or_written_again_begins_anew() {
        let mut marks = Marks::default();
        let files = [file("a", 0)];
        judged(&mut marks, &files, &[], 1000);
        assert!(judged(&mut marks, &files, &["a"], 1090).is_empty(), "restored");
        assert!(judged(&mut marks, &files, &[], 1120).is_empty());
        assert_eq!(judged(&mut marks, &files, &[], 1220), ["a"]);
        let rewritten = [file("a", 1200)];
        assert!(judged(&mut marks, &rewritten, &[], 1250).is_empty(), "its commit may still come");
        assert_eq!(judged(&mut marks, &rewritten, &[], 1300), ["a"]);
        assert!(judged(&mut marks, &[], &[], 1300).is_empty());
        assert_eq!(marks, Marks::default());
    }
}
