//! Checkpointing and log cleanup (Delta's metadata cleanup), which bound the cost of loading a table.
//!
//! A *checkpoint* stores the entire state at one version, so that earlier commits can be deleted. It includes
//! *tombstones*, the records of removed blocks, from which vacuum learns which files to delete.
//!
//! Rarely taken steps are boxed to keep the futures of their callers small.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt as _};

use super::{ClockReading, LogScan, TenantTable, Tombstones};
use crate::checksum;
use crate::store::{MAX_CONCURRENT_DELETES, delete_if_exists, put_object};
use crate::table::action::{Action, Remove};
use crate::table::checkpoint::{self, Checkpoint, CheckpointBuilder, LastCheckpoint};
use crate::table::commit::txn;
use crate::table::entry::NewBlock;
use crate::table::error::{Error, LogError, Result};
use crate::table::files::DataFile;
use crate::table::metrics::ObjectKind;
use crate::table::paths::{
    LogFile, checkpoint_path, commits_after, format_date, last_checkpoint_path, latest_checkpoint,
};
use crate::table::snapshot::{NO_VERSION, Snapshot};
use crate::table::view::TableView;

/// A commit of this age triggers a checkpoint even before the checkpoint interval is reached. Old commits
/// contain label values of deleted streams, and can only expire after a checkpoint.
const MAX_UNCHECKPOINTED_AGE: Duration = Duration::from_secs(3600);

/// How long checkpoints retain the tombstone of a deleted file. This is Delta's default.
const TOMBSTONE_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// The result of [`Catalog::maintain`](crate::table::Catalog::maintain).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MaintenanceReport {
    /// The version of the new checkpoint, if one was due.
    pub checkpoint: Option<i64>,
    /// The number of expired log files that were deleted.
    pub log_files_removed: usize,
}

impl TenantTable {
    /// Writes a checkpoint if the checkpoint interval is reached, then deletes expired log files.
    pub(in crate::table) async fn maintain(self: &Arc<Self>) -> Result<MaintenanceReport> {
        let table = self.view(self.refresh().await?);
        let version = table.version;
        let is_due = version - self.checkpoint_version() >= self.config.checkpoint_interval.max(1) as i64;
        if version == NO_VERSION || !is_due {
            return Ok(MaintenanceReport::default());
        }

        self.write_checkpoint(&table).await?;
        let log_files_removed = self.remove_expired_log().await?;
        Ok(MaintenanceReport { checkpoint: Some(version), log_files_removed })
    }

    /// Verifies the Delta log, writes a checkpoint if the log is corrupt or has an old uncheckpointed commit,
    /// and deletes expired log files. Returns at least the tombstones of the partitions `dates`.
    pub(in crate::table) async fn vacuum_log(self: &Arc<Self>, dates: &BTreeSet<i32>) -> Result<Tombstones> {
        let mut scan = self.scan_days(Some(dates)).await?;
        if !scan.errors.is_empty() {
            // The checkpoint that replaces a corrupt log needs the tombstones of all days.
            scan = Box::pin(self.scan_log()).await?;
        }

        let table = self.view(self.refresh().await?);
        // The scan skips missing commits, but a refresh stops at the first one. The head file, which is
        // stored outside the log, records the latest known version so that other processes detect the loss.
        if scan.snapshot.version > table.version {
            self.advance_head(&table, scan.snapshot.version).await;
            return Err(self.corrupt(format!("commit {} is missing", table.version + 1)));
        }
        if self.read_head().await?.version < table.version {
            self.write_head(&table).await;
        }

        // Vacuum must continue even if the disk is too full for a checkpoint.
        if let Err(error) = Box::pin(self.clean_up_log(&table, &scan)).await {
            tracing::warn!(tenant = %self.tenant, %error, "failed to clean up the Delta log");
        }
        Ok(scan.tombstones)
    }

    async fn clean_up_log(&self, table: &TableView, scan: &LogScan) -> Result<()> {
        let cutoff_ms = unix_millis_ago(MAX_UNCHECKPOINTED_AGE);
        if let Some(error) = scan.errors.first() {
            self.metrics.count_corruption(ObjectKind::DeltaLog);
            tracing::error!(
                tenant = %self.tenant,
                error,
                "corrupt Delta log, writing a checkpoint of the cached snapshot"
            );
            self.checkpoint_snapshot(&table.load_all().await?, scan.tombstones.clone()).await?;
        } else if scan.uncheckpointed_since.is_some_and(|since| since <= cutoff_ms) {
            self.write_checkpoint(table).await?;
        }

        self.remove_expired_log().await?;
        Ok(())
    }

    /// Writes a checkpoint of `table`'s version. Builds it from the log, which has more file statistics
    /// than `table`, unless the log is corrupt.
    pub(in crate::table) async fn write_checkpoint(&self, table: &TableView) -> Result<()> {
        match self.build_checkpoint(table.version).await {
            Err(error @ Error::Corrupt { .. }) => {
                self.metrics.count_corruption(ObjectKind::DeltaLog);
                tracing::error!(
                    tenant = %self.tenant,
                    %error,
                    "corrupt Delta log, writing a checkpoint of the cached snapshot"
                );

                let snapshot = table.load_all().await?;
                let tombstones = Box::pin(self.scan_log()).await?.tombstones;
                self.checkpoint_snapshot(&snapshot, tombstones).await
            }
            checkpoint => self.put_checkpoint(table.version, checkpoint?).await,
        }
    }

    /// Writes `snapshot` as the checkpoint of its version, without reading the log.
    pub(in crate::table) async fn checkpoint_snapshot(
        &self,
        snapshot: &Arc<Snapshot>,
        tombstones: Tombstones,
    ) -> Result<()> {
        let state = snapshot.clone();
        let now_ms = ClockReading::now().unix_millis();
        let encoded = self.encode_checkpoint(move |tombstones_since| {
            checkpoint::from_actions(snapshot_actions(&state, tombstones, now_ms), tombstones_since)
        });
        self.put_checkpoint(snapshot.version, encoded.await?).await
    }

    /// Uploads a checkpoint, then updates `_last_checkpoint`.
    async fn put_checkpoint(&self, version: i64, checkpoint: Checkpoint) -> Result<()> {
        let Checkpoint { file, actions, adds } = checkpoint;
        let mut sealed = Vec::from(file);
        checkpoint::seal(&mut sealed, version);
        let size_in_bytes = sealed.len() as i64;
        let hint = LastCheckpoint { version, size: actions, size_in_bytes, num_of_add_files: adds };
        let hint_json = serde_json::to_vec(&hint).map_err(|e| self.encode_error("_last_checkpoint", e))?;

        let written = async {
            // The checkpoint is a single file: part 1 of 1.
            put_object(&self.store, &checkpoint_path(&self.path, version, 1, 1), &sealed.into()).await?;
            self.store.put(&last_checkpoint_path(&self.path), hint_json.into()).await
        };
        written.await.map_err(|e| self.store_error("write a checkpoint", e))?;

        self.record_checkpoint(version);
        self.rebase_soon();
        Ok(())
    }

    /// Builds the checkpoint for `version` from the previous checkpoint and the commits after it.
    async fn build_checkpoint(&self, version: i64) -> Result<Checkpoint> {
        let mut files = self.list_log_files(None).await?;
        files.retain(|file| file.version() <= version);
        let previous = latest_checkpoint(&files, version);
        let base = previous.map_or(NO_VERSION, |checkpoint| checkpoint.version);

        let mut parts = Vec::new();
        if let Some(previous) = previous {
            for part in 1..=previous.parts {
                let file = self.fetch_checkpoint_part(previous, part).await?;
                parts.push(file.ok_or_else(|| self.inputs_deleted(version))?);
            }
        }

        let versions = commits_after(&files, base).unwrap_or_default();
        if versions.len() as i64 != version - base {
            return Err(self.corrupt(format!("missing commits between versions {base} and {version}")));
        }
        let commits = self.fetch_commits(versions).await?.ok_or_else(|| self.inputs_deleted(version))?;

        // Verify the inputs, so that the new checksum does not mask existing corruption.
        for part in &parts {
            checksum::verify(part, base).map_err(|e| self.corrupt(format!("checkpoint {base}: {e}")))?;
        }
        for (commit_version, commit) in (base + 1..).zip(&commits) {
            self.decode_changes(commit_version, commit)?;
        }
        self.encode_checkpoint(move |since| checkpoint::from_log(parts, &commits, since)).await
    }

    fn inputs_deleted(&self, version: i64) -> Error {
        self.corrupt(format!("log files were deleted while building checkpoint {version}"))
    }

    /// Encodes the checkpoint that `begin` returns. Its argument is the tombstone expiry cutoff in Unix milliseconds.
    ///
    /// A tombstone lives at least as long as its file. Without it, a repair would take the file for the block of a lost
    /// commit, and bring back the entries that were removed.
    async fn encode_checkpoint(
        &self,
        begin: impl FnOnce(i64) -> std::result::Result<CheckpointBuilder, LogError> + Send + 'static,
    ) -> Result<Checkpoint> {
        let since = unix_millis_ago(TOMBSTONE_RETENTION);
        let mut builder = self.run_encoder(move || begin(since)).await?;

        for date in builder.expired_dates() {
            let partition = self.path.clone().join(format!("date={}", format_date(date)));
            let listed = self.store.list_with_delimiter(Some(&partition)).await;
            let objects = listed.map_err(|e| self.store_error("list the files", e))?.objects;
            for file in objects.iter().filter_map(|object| DataFile::from_object(object, &self.path)) {
                builder.retain_tombstone(date, &file.path);
            }
        }
        self.run_encoder(move || builder.finish()).await
    }

    /// Runs one step of encoding a checkpoint on a blocking thread.
    async fn run_encoder<T: Send + 'static>(
        &self,
        step: impl FnOnce() -> std::result::Result<T, LogError> + Send + 'static,
    ) -> Result<T> {
        let result = skald_runtime::blocking(step).await.map_err(|e| self.encode_error("a checkpoint", e))?;
        result.map_err(|e| self.log_error(e))
    }

    /// Deletes the log files that no version within `log_retention` needs. Returns their count.
    async fn remove_expired_log(&self) -> Result<usize> {
        let objects = self.list_objects(None).await?;
        let expiry = unix_millis_ago(self.config.log_retention);
        let deletes = futures::stream::iter(expired_log_files(objects, expiry))
            .map(|path| async move { self.delete_log_file(&path).await });
        Ok(deletes.buffered(MAX_CONCURRENT_DELETES).try_collect::<Vec<()>>().await?.len())
    }

    pub(super) async fn delete_log_file(&self, path: &Path) -> Result<()> {
        delete_if_exists(&self.store, path).await.map_err(|e| self.store_error("clean up the log", e))
    }
}

/// Returns the time that was `age` ago, in Unix milliseconds.
fn unix_millis_ago(age: Duration) -> i64 {
    ClockReading::now().unix_millis() - age.as_millis() as i64
}

/// Returns the actions that make up the complete state of a table.
fn snapshot_actions(
    snapshot: &Snapshot,
    tombstones: Tombstones,
    now_ms: i64,
) -> impl Iterator<Item = serde_json::Result<Action>> {
    let mut header =
        Vec::from_iter(snapshot.metadata.as_ref().map(|metadata| Action::Protocol(metadata.protocol())));
    header.extend(snapshot.metadata.as_deref().cloned().map(Action::MetaData));
    header.extend(snapshot.txns.iter().map(|(id, version)| txn(id, *version, now_ms)));

    let removed = tombstones.into_iter().filter(|(path, _)| snapshot.block(path).is_none());
    let removes = removed.map(|(path, deleted_at)| {
        Action::Remove(Remove { path, deletion_timestamp: Some(deleted_at), ..Remove::default() })
    });

    let blocks = snapshot.blocks.iter().map(|block| NewBlock::from(&**block));
    let data_change = false;
    let adds = blocks.map(move |block| block.to_add_action(data_change, now_ms).map(Action::Add));
    header.into_iter().chain(removes).map(Ok).chain(adds)
}

/// Returns the log files that can be deleted, oldest first.
///
/// Follows the Delta protocol's "Metadata Cleanup". The oldest retained version is the last one committed at
/// or before `expiry` (Unix milliseconds). The latest checkpoint at or before that version is retained, along
/// with its commit and all later files.
fn expired_log_files(mut objects: Vec<ObjectMeta>, expiry: i64) -> Vec<Path> {
    objects.sort_by(|a, b| a.location.cmp(&b.location));
    let Some(oldest_retained) = last_expired_commit(&objects, expiry) else { return Vec::new() };
    let files: Vec<LogFile> = objects.iter().filter_map(LogFile::from_object).collect();
    let Some(base) = latest_checkpoint(&files, oldest_retained) else { return Vec::new() };

    objects.retain(|object| match LogFile::from_object(object) {
        Some(LogFile::Commit { version } | LogFile::Checkpoint { version, .. }) => version < base.version,
        Some(LogFile::UnknownCheckpoint { .. }) | None => false,
    });
    objects.into_iter().map(|object| object.location).collect()
}

/// Returns the last version up to which all commits in the sorted `objects` were written at or before `expiry`.
fn last_expired_commit(objects: &[ObjectMeta], expiry: i64) -> Option<i64> {
    let mut last = None;
    for object in objects {
        let Some(LogFile::Commit { version }) = LogFile::from_object(object) else { continue };
        if object.last_modified.timestamp_millis() > expiry {
            break;
        }
        last = Some(version);
    }
    last
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;

    use super::*;

    #[test]
    fn expires_only_files_before_base_checkpoint() {
        let object = |(name, time): &(&str, i64)| ObjectMeta {
            location: Path::from(format!("t/_delta_log/{name}")),
            last_modified: DateTime::from_timestamp_millis(*time).unwrap(),
            size: 1,
            e_tag: None,
            version: None,
        };
        let log = [
            ("00000000000000000001.json", 10),
            ("00000000000000000002.crc", 20),
            ("00000000000000000002.json", 20),
            ("00000000000000000002.checkpoint.parquet", 25),
            ("00000000000000000003.json", 30),
            ("00000000000000000004.json", 40),
            ("00000000000000000004.checkpoint.parquet", 99),
            ("_last_checkpoint", 1),
        ];
        let check = |expiry, expected: &[&str]| {
            let expired = expired_log_files(log.iter().map(object).collect(), expiry);
            let names: Vec<_> = expired.iter().map(|p| p.filename().unwrap()).collect();
            assert_eq!(names, expected, "{expiry}");
        };
        check(9, &[]);
        check(10, &[]);
        // Version 3 is retained and needs checkpoint 2.
        check(39, &["00000000000000000001.json"]);
        check(
            40,
            &[
                "00000000000000000001.json",
                "00000000000000000002.checkpoint.parquet",
                "00000000000000000002.json",
                "00000000000000000003.json",
            ],
        );
    }
}
