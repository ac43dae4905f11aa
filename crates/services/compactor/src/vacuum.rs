//! Vacuum: mark-and-sweep garbage collection of a table's obsolete files.
//!
//! Vacuum deletes an unreferenced file in two cases:
//!
//! - It has a tombstone from one of Skald's commits.
//! - It is an orphan, and the table contains all its entries.
//!
//! Any other orphan is *quarantined*: it stays in place until `skald table repair` adds it to the table.
//! Files whose names Skald did not generate are ignored.
//!
//! Vacuum first *marks* an unreferenced file, and deletes it only after `retention_delete_delay`. During the
//! delay, running queries can finish and `skald table rollback` can undo a rewrite. The delay also protects
//! uploaded files that are not yet committed, because writers must commit within a quarter of it. When the
//! disk is nearly full, files with a tombstone are deleted without the delay.
//!
//! Files are listed before the snapshot is read, so a file that is committed in between counts as referenced.
//! If the fingerprint (a hash of paths and sizes) of a day's files equals that of its blocks, the day has nothing to
//! vacuum, and its list of blocks is not loaded. Large futures are boxed to keep those of their callers small.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use serde::{Deserialize, Serialize};
use skald_model::time::SECOND;
use skald_model::{Error, Result, TenantId};
use skald_storage::aggregates::AggregateStore;
use skald_storage::checksum;
use skald_storage::layout::Content;
use skald_storage::rewrite::{KeepAll, Removal};
use skald_storage::store::read_if_exists;
use skald_storage::table::{
    self, BlockOrigin, Catalog, DataFile, DaySummary, ObjectKind, TableView, partition_date,
};
use tokio::time::Instant;

use crate::Compactor;
use crate::config::whole_seconds;
use crate::outbox::Outbox;
use crate::pass::store_error;

/// The directory of the vacuum state files. No tenant can have this name.
const DIRECTORY: &str = Content::VacuumState.path();
const MAX_CONCURRENT_DELETIONS: usize = 16;
/// The version under which a file without a version number is checksummed.
const UNVERSIONED: i64 = 0;

/// The persistent vacuum state of a table: its unreferenced files, each with the Unix second at which it was
/// marked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VacuumState {
    files: BTreeMap<String, i64>,
    /// The marked orphans that could not be proven obsolete. They are checked again after each delay.
    #[serde(default)]
    quarantined: BTreeSet<String>,
}

/// When a table was last vacuumed.
pub(crate) struct LastVacuum {
    at: Instant,
    /// How long after that a marked file can be deleted. Zero once a block has been replaced.
    idle_time: Duration,
}

impl LastVacuum {
    fn is_due(&self, period: Duration) -> bool {
        // Crashes, other writers and faults of the store also make work, but rarely.
        const MAX_IDLE_PERIODS: u32 = 8;
        self.at.elapsed() >= self.idle_time.clamp(period, period.saturating_mul(MAX_IDLE_PERIODS))
    }
}

/// How the files of a table differ from its blocks.
struct Differences {
    unreferenced: Vec<DataFile>,
    /// The days with a block that is missing or has the wrong size.
    incomplete_days: BTreeSet<i32>,
}

/// Which of a tenant's tables is vacuumed.
#[derive(Clone, Copy)]
enum TableKind {
    Live,
    /// Retention and delete requests do not apply to it.
    Archive,
}

impl VacuumState {
    /// Returns the Unix second at which a file was marked, or `None` if it is not marked.
    pub fn marked_at(&self, path: &str) -> Option<i64> {
        self.files.get(path).copied()
    }

    pub(crate) fn has_quarantined(&self) -> bool {
        !self.quarantined.is_empty()
    }

    /// Marks the unreferenced `files` and unmarks all others. Returns the files that have been marked and
    /// unmodified for `delay`. `now` is in Unix seconds.
    pub fn mark<'a>(
        &mut self,
        files: &'a [DataFile],
        is_referenced: impl Fn(&str) -> bool,
        now: i64,
        delay: Duration,
    ) -> Vec<&'a DataFile> {
        let previous = std::mem::take(&mut self.files);
        let mut due = Vec::new();
        for file in files.iter().filter(|f| !is_referenced(&f.path)) {
            let marked_at = previous.get(&file.path).copied().unwrap_or(now);
            self.files.insert(file.path.clone(), marked_at);
            if marked_at.max(file.modified).saturating_add(whole_seconds(delay)) <= now {
                due.push(file);
            }
        }

        self.quarantined.retain(|path| self.files.contains_key(path));
        due
    }

    /// Keeps an orphan, and restarts its delay so that it is not checked on every run.
    fn quarantine(&mut self, tenant: &TenantId, path: &str, now: i64) {
        self.files.insert(path.to_owned(), now);
        if self.quarantined.insert(path.to_owned()) {
            tracing::error!(
                %tenant,
                path,
                "quarantined an unreferenced block that may contain entries missing from the table; see \
                 `skald table check`"
            );
        }
    }
}

/// Loads the vacuum state of a tenant's table. A corrupt state is reset, which only delays deletion.
///
/// # Errors
/// Fails if the object store request fails.
pub async fn load_state(catalog: &Catalog, tenant: &TenantId) -> Result<VacuumState> {
    let path = state_path(tenant);
    let file = read_if_exists(catalog.store(), &path)
        .await
        .map_err(|e| store_error("read the vacuum state", tenant, &e))?;
    let Some(file) = file else { return Ok(VacuumState::default()) };
    Ok(checksum::from_json(&file, UNVERSIONED).unwrap_or_else(|error| {
        tracing::warn!(%tenant, %path, %error, "corrupt vacuum state, resetting it");
        VacuumState::default()
    }))
}

async fn save_state(catalog: &Catalog, tenant: &TenantId, state: &VacuumState) -> Result<()> {
    let file = checksum::to_json(state, UNVERSIONED).map_err(|e| Error::internal(e.to_string()))?;
    let written = catalog.store().put(&state_path(tenant), file.into()).await;
    written.map_err(|e| store_error("write the vacuum state", tenant, &e))?;
    Ok(())
}

fn state_path(tenant: &TenantId) -> Path {
    Path::from(format!("{DIRECTORY}/{tenant}.json"))
}

impl Compactor {
    /// Vacuums a tenant's table and its archive table if the interval has passed or the disk is nearly full.
    pub(crate) async fn vacuum_if_due(&self, tenant: &TenantId) -> Result<()> {
        // `commit_timeout` is a quarter of the deletion delay. Vacuum runs at least that often, because a
        // file's delay does not start until vacuum marks the file.
        let period = self.config.vacuum_interval.min(self.config.commit_timeout());
        let catalog = &self.deps.catalog;
        let is_due = self.last_vacuum.lock().get(tenant).is_none_or(|last| last.is_due(period));
        if !is_due && !self.has_disk_pressure() {
            return Ok(());
        }

        let state = Box::pin(self.vacuum(catalog, tenant, TableKind::Live)).await?;
        self.last_vacuum
            .lock()
            .insert(tenant.clone(), LastVacuum { at: Instant::now(), idle_time: Duration::ZERO });
        self.status.update(tenant, |status| {
            let pending = state.files.iter().filter(|(path, _)| !state.quarantined.contains(*path));
            status.files_quarantined = state.quarantined.len() as u64;
            status.files_pending_vacuum = pending.clone().count() as u64;
            status.vacuum_pending_since = pending.map(|(_, second)| second.saturating_mul(SECOND)).min();
        });

        let snapshot = catalog.view(tenant).await?;
        let cutoff = self.now_seconds() - whole_seconds(self.deletion_delay());
        // A repair moves corrupt files to the directory `_skald/quarantine`, and this step deletes the old
        // ones. Despite the name, they are unrelated to quarantined orphans, which stay in place. Their age
        // is measured with the same clock as retention, which guards against jumps of the wall clock.
        let retention_now = self.deps.removal_policy.trusted_time(self.deps.clock.now());
        catalog.vacuum_quarantine(tenant, retention_now / SECOND).await?;
        // Delete superseded versions of the tenant's list of delete requests.
        catalog.vacuum_delete_lists(tenant, snapshot.delete_generation(), cutoff).await?;

        let table_bytes = snapshot.day_summaries().await?.values().map(|day| day.bytes).sum();
        Box::pin(AggregateStore::new(catalog, tenant).expire(table_bytes, self.now_seconds())).await?;

        if let Some(archive) = &self.deps.archive {
            // Commit pending uploads to the archive table first, or vacuum would treat them as orphans.
            self.publish_to_archive(tenant, &snapshot).await?;

            archive.maintain(tenant).await?;
            let state = Box::pin(self.vacuum(archive, tenant, TableKind::Archive)).await?;
            self.status.update(tenant, |status| status.files_quarantined += state.quarantined.len() as u64);
            Outbox::new(archive, tenant).sweep(&snapshot).await?;
        }

        // Erasure and archiving have deadlines of their own.
        if snapshot.delete_generation() == 0 && self.deps.archive.is_none() {
            let seconds = state.files.values().map(|marked_at| (marked_at - cutoff).max(0) as u64).min();
            self.set_vacuum_idle_time(tenant, seconds.map_or(Duration::MAX, Duration::from_secs));
        }
        Ok(())
    }

    pub(crate) fn set_vacuum_idle_time(&self, tenant: &TenantId, idle_time: Duration) {
        if let Some(last) = self.last_vacuum.lock().get_mut(tenant) {
            last.idle_time = idle_time;
        }
    }

    /// Vacuums one table and returns its new state. Cancellation safe.
    #[tracing::instrument(name = "compactor::vacuum", level = "trace", skip_all)]
    async fn vacuum(&self, catalog: &Catalog, tenant: &TenantId, kind: TableKind) -> Result<VacuumState> {
        let now = self.now_seconds();
        let previous = load_state(catalog, tenant).await?;
        // A block is lost only if it was committed before the listing and is not in it.
        let before_listing = catalog.view(tenant).await?;
        let listed = catalog.data_files(tenant).await?;
        let Differences { unreferenced, incomplete_days } =
            self.compare_files(tenant, &before_listing, listed).await?;

        let dates = unreferenced.iter().filter_map(|file| partition_date(&file.path)).collect();
        let tombstones = catalog.vacuum_log(tenant, &dates).await?;
        // Read the table again, because some of the listed files may have been committed in the meantime.
        let table = catalog.view(tenant).await?;
        let referenced =
            referenced_paths(&table, unreferenced.iter().map(|file| &file.path).collect()).await?;
        let mut files = unreferenced;
        // Ignore the files of other writers.
        files.retain(|file| {
            tombstones.contains_key(&file.path) || BlockOrigin::from_path(&file.path).is_some()
        });

        let mut state = previous.clone();
        let mut due = state.mark(&files, |path| referenced.contains(path), now, self.deletion_delay());
        if self.has_disk_pressure() {
            // Skip the delay for files with a tombstone. The exception is a file that was modified after its
            // tombstone was written: a writer has uploaded it again, and may be about to commit it.
            for file in &files {
                if let Some(removed_millis) = tombstones.get(&file.path)
                    && file.modified <= removed_millis / 1000
                {
                    due.push(file);
                }
            }
        }

        // A tombstone is not enough if a block of the same day is missing or truncated: this file may hold the last
        // copy of that block's entries.
        let (mut obsolete, doubtful): (Vec<_>, Vec<_>) = due.into_iter().partition(|file| {
            tombstones.contains_key(&file.path)
                && partition_date(&file.path).is_none_or(|day| !incomplete_days.contains(&day))
        });

        if !doubtful.is_empty()
            && let Some(removal) = self.removal(tenant, &table, kind).await
        {
            for file in doubtful {
                if Box::pin(is_redundant(catalog, tenant, file, &table, &*removal)).await? {
                    obsolete.push(file);
                } else {
                    state.quarantine(tenant, &file.path, now);
                }
            }
        }

        // Save the state even if some deletions fail.
        let obsolete = obsolete.into_iter().map(|file| (&file.path, file.size)).collect();
        let deleted = self.delete_files(catalog, tenant, obsolete, &mut state).await;
        if state != previous {
            save_state(catalog, tenant, &state).await?;
        }
        deleted.map(|()| state)
    }

    /// Returns the rules for the deleted and expired entries of `table`, or `None` if they cannot be loaded. Those of
    /// an older version would not explain what a flush or another compactor has removed since.
    async fn removal(
        &self,
        tenant: &TenantId,
        table: &TableView,
        kind: TableKind,
    ) -> Option<Arc<dyn Removal>> {
        let removal = match kind {
            TableKind::Live => self.deps.removal_policy.removal(tenant, table).await,
            TableKind::Archive => return Some(Arc::new(KeepAll::default())),
        };
        if let Err(error) = &removal {
            tracing::warn!(%tenant, %error, "failed to load the removal rules; orphans await the next vacuum");
        }
        removal.ok()
    }

    /// Compares `table` with a later listing of its `files`.
    async fn compare_files(
        &self,
        tenant: &TenantId,
        table: &TableView,
        files: Vec<DataFile>,
    ) -> Result<Differences> {
        let mut by_date: BTreeMap<Option<i32>, BTreeMap<String, DataFile>> = BTreeMap::new();
        for file in files {
            by_date.entry(partition_date(&file.path)).or_default().insert(file.path.clone(), file);
        }

        let mut lost = Vec::new();
        for (date, summary) in table.day_summaries().await? {
            let files = by_date.entry(Some(date)).or_default();
            let fingerprint = DaySummary::fingerprint(files.values().map(|file| (&*file.path, file.size)));
            if fingerprint == summary.fingerprint {
                files.clear();
                continue;
            }
            for block in table.day(date).await?.iter() {
                if files.remove(&block.path).is_none_or(|file| file.size != block.size()) {
                    lost.push(block.path.clone());
                }
            }
        }

        if let Some(first) = lost.first() {
            self.deps.catalog.count_corruption(ObjectKind::Block);
            tracing::error!(%tenant, blocks = lost.len(), first, "blocks are missing or truncated; see `skald table check`");
        }
        Ok(Differences {
            unreferenced: by_date.into_values().flat_map(BTreeMap::into_values).collect(),
            incomplete_days: lost.iter().filter_map(|path| partition_date(path)).collect(),
        })
    }

    /// Deletes and unmarks `files` (path to size). Continues after a failure and returns the first error.
    async fn delete_files(
        &self,
        catalog: &Catalog,
        tenant: &TenantId,
        mut files: BTreeMap<&String, u64>,
        state: &mut VacuumState,
    ) -> Result<()> {
        if files.is_empty() {
            return Ok(());
        }

        // A rollback or a repair may have added some of the files to the table again.
        let table = catalog.view(tenant).await?;
        let referenced = referenced_paths(&table, files.keys().copied().collect()).await?;
        files.retain(|path, _| !referenced.contains(*path));

        // What was derived from the files goes first, so that a crash cannot leave it behind.
        let dates = files.keys().filter_map(|path| partition_date(path)).collect();
        Box::pin(AggregateStore::new(catalog, tenant).erase_removed_blocks(&table, &dates)).await?;
        crate::day_indexes::erase_covering(catalog, tenant, files.keys().copied().collect()).await?;

        let mut deletions = Vec::new();
        for (path, size) in files {
            deletions.push(async move {
                let started = Instant::now();
                let removed = Box::pin(catalog.remove_file(tenant, path)).await;
                self.metrics.removal.record_file_deletion(started.elapsed(), removed.is_ok());
                (path, size, removed)
            });
        }
        let mut deletions = stream::iter(deletions).buffered(MAX_CONCURRENT_DELETIONS);

        let mut count = 0;
        let mut bytes = 0;
        let mut result = Ok(());
        while let Some((path, size, removed)) = deletions.next().await {
            if removed.is_ok() {
                count += 1;
                bytes += size;
                state.files.remove(path);
                state.quarantined.remove(path);
            }
            result = result.and(removed);
        }

        self.status.update(tenant, |status| status.files_removed += count);
        tracing::info!(%tenant, files = count, bytes, pending = state.files.len(), "vacuumed");
        Ok(result?)
    }

    pub(crate) fn now_seconds(&self) -> i64 {
        self.deps.clock.now().div_euclid(SECOND)
    }

    fn deletion_delay(&self) -> Duration {
        // Times are truncated to seconds, so add one to guarantee the full delay.
        self.config.retention_delete_delay.saturating_add(Duration::from_secs(1))
    }
}

/// Returns those of `paths` that are blocks of `table`. Loads one day at a time to bound memory.
async fn referenced_paths(table: &TableView, paths: BTreeSet<&String>) -> Result<BTreeSet<String>> {
    let dates: BTreeSet<i32> = paths.iter().filter_map(|path| partition_date(path)).collect();
    let mut referenced = BTreeSet::new();
    for date in dates {
        for block in table.day(date).await?.iter() {
            if paths.contains(&block.path) {
                referenced.insert(block.path.clone());
            }
        }
    }
    Ok(referenced)
}

/// Returns whether `file` is a block whose entries are all in `table` or dropped by `removal`.
async fn is_redundant(
    catalog: &Catalog,
    tenant: &TenantId,
    file: &DataFile,
    table: &TableView,
    removal: &dyn Removal,
) -> Result<bool> {
    let proof = async {
        let orphan = catalog.describe_file(tenant, file).await?;
        catalog.is_redundant(tenant, &orphan, &table.day(orphan.date).await?, removal).await
    };
    match proof.await {
        Err(
            table::Error::Unreadable { .. }
            | table::Error::UnsupportedFormat { .. }
            | table::Error::Outdated { .. },
        ) => Ok(false),
        proven => Ok(proven?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str, modified: i64) -> DataFile {
        DataFile { path: path.into(), size: 1, modified }
    }

    /// Marks the files that are not `referenced` at second `now`, with a deletion delay of 100 seconds.
    /// Returns the paths of the files whose delay has passed.
    #[track_caller]
    fn due_paths(state: &mut VacuumState, files: &[DataFile], referenced: &[&str], now: i64) -> Vec<String> {
        let due = state.mark(files, |p| referenced.contains(&p), now, Duration::from_secs(100));
        due.into_iter().map(|f| f.path.clone()).collect()
    }

    #[test]
    fn file_is_due_after_full_delay() {
        let mut state = VacuumState::default();
        let files = [file("a", 0), file("b", 0)];
        assert!(due_paths(&mut state, &files, &["a"], 1000).is_empty(), "newly marked");
        assert!(due_paths(&mut state, &files, &[], 1050).is_empty());
        assert_eq!(due_paths(&mut state, &files, &[], 1100), ["b"]);
        assert_eq!(due_paths(&mut state, &files, &[], 1149), ["b"]);
        assert_eq!(due_paths(&mut state, &files, &[], 1150), ["a", "b"]);
    }

    #[test]
    fn new_reference_or_upload_restarts_delay() {
        let mut state = VacuumState::default();
        let files = [file("a", 0)];
        due_paths(&mut state, &files, &[], 1000);
        assert!(due_paths(&mut state, &files, &["a"], 1090).is_empty(), "restored");
        assert!(due_paths(&mut state, &files, &[], 1120).is_empty());
        assert_eq!(due_paths(&mut state, &files, &[], 1220), ["a"]);
        let rewritten = [file("a", 1200)];
        assert!(due_paths(&mut state, &rewritten, &[], 1250).is_empty(), "the upload may still be committed");
        assert_eq!(due_paths(&mut state, &rewritten, &[], 1300), ["a"]);
        assert!(due_paths(&mut state, &[], &[], 1300).is_empty());
        assert_eq!(state, VacuumState::default());
    }
}
