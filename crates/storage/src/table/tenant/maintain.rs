//! Checkpointing and log cleanup (Delta's metadata cleanup), which bound the cost of loading a table.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt as _};

use super::{TenantTable, Tombstones, now, unix_millis};
use crate::checksum;
use crate::store::{delete_if_exists, put_object};
use crate::table::action::{Action, Protocol, Remove};
use crate::table::checkpoint::{self, Checkpoint, LastCheckpoint};
use crate::table::commit::SchemaCommit;
use crate::table::commit::txn;
use crate::table::entry::NewBlock;
use crate::table::error::{Error, LogError, Result};
use crate::table::metrics::ObjectKind;
use crate::table::paths::{LogFile, checkpoint_path, commits_after, last_checkpoint_path, latest_checkpoint};
use crate::table::snapshot::{NO_VERSION, Snapshot};
use crate::table::view::TableView;

/// A commit of this age triggers a checkpoint even before the checkpoint interval is reached. Old commits
/// contain label values of deleted streams, and can only expire after a checkpoint.
const MAX_UNCHECKPOINTED_AGE: Duration = Duration::from_secs(3600);

/// How long checkpoints retain tombstones. This is the default of `delta.deletedFileRetentionDuration`, which
/// Skald does not override and which other engines' vacuum relies on.
const TOMBSTONE_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

const MAX_CONCURRENT_DELETES: usize = 16;

/// The result of [`Catalog::maintain`](crate::table::Catalog::maintain).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MaintenanceReport {
    /// The version of the new checkpoint, if one was due.
    pub checkpoint: Option<i64>,
    /// The number of expired log files that were deleted.
    pub log_files_removed: usize,
}

impl TenantTable {
    /// Upgrades the schema, writes a checkpoint if the checkpoint interval is reached, then deletes expired log files.
    pub(in crate::table) async fn maintain(self: &Arc<Self>) -> Result<MaintenanceReport> {
        let table = self.view(self.refresh().await?);
        if table.metadata.as_ref().is_some_and(|metadata| !metadata.has_slots()) {
            Box::pin(self.commit(&SchemaCommit)).await?;
        }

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
        let cutoff_ms = unix_millis(now().1) - MAX_UNCHECKPOINTED_AGE.as_millis() as i64;
        let cleaned = async {
            if let Some(error) = scan.errors.first() {
                self.metrics.count_corruption(ObjectKind::DeltaLog);
                tracing::error!(tenant = %self.tenant, error, "corrupt Delta log, writing a checkpoint of the cached snapshot");
                self.checkpoint_snapshot(&table.load_all().await?, scan.tombstones.clone()).await?;
            } else if scan.uncheckpointed_since.is_some_and(|since| since <= cutoff_ms) {
                self.write_checkpoint(&table).await?;
            }
            self.remove_expired_log().await
        };
        // Vacuum must continue even if the disk is too full for a checkpoint.
        if let Err(error) = Box::pin(cleaned).await {
            tracing::warn!(tenant = %self.tenant, %error, "failed to clean up the Delta log");
        }
        Ok(scan.tombstones)
    }

    /// Writes a checkpoint of `table`'s version. Builds it from the log, which has more file statistics
    /// than `table`, unless the log is corrupt.
    async fn write_checkpoint(&self, table: &TableView) -> Result<()> {
        match self.build_checkpoint(table.version).await {
            Err(error @ Error::Corrupt { .. }) => {
                self.metrics.count_corruption(ObjectKind::DeltaLog);
                tracing::error!(tenant = %self.tenant, %error, "corrupt Delta log, writing a checkpoint of the cached snapshot");
                self.checkpoint_snapshot(
                    &table.load_all().await?,
                    Box::pin(self.scan_log()).await?.tombstones,
                )
                .await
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
        let now_ms = unix_millis(now().1);
        let encode = move |tombstones_since| {
            let protocol = [Action::Protocol(Protocol::for_new_table())];
            let metadata = state.metadata.as_deref().cloned().map(Action::MetaData);
            let txns = state.txns.iter().map(|(id, version)| txn(id, *version, now_ms));
            let removed = tombstones.into_iter().filter(|(path, _)| state.block(path).is_none());
            let removes = removed.map(|(path, deleted_at)| {
                Action::Remove(Remove { path, deletion_timestamp: Some(deleted_at), ..Remove::default() })
            });
            let adds = state.blocks.iter().map(|b| NewBlock::from(&**b).to_add_action(false, now_ms));
            let others = protocol.into_iter().chain(metadata).chain(txns).chain(removes);
            checkpoint::from_actions(
                others.map(Ok).chain(adds.map(|add| add.map(Action::Add))),
                tombstones_since,
            )
        };
        self.put_checkpoint(snapshot.version, self.encode_checkpoint(encode).await?).await
    }

    /// Uploads a checkpoint, then updates `_last_checkpoint`.
    async fn put_checkpoint(&self, version: i64, checkpoint: Checkpoint) -> Result<()> {
        let Checkpoint { file, actions, adds } = checkpoint;
        let mut file = Vec::from(file);
        checkpoint::seal(&mut file, version);
        let size_in_bytes = file.len() as i64;
        let last = LastCheckpoint { version, size: actions, size_in_bytes, num_of_add_files: adds };
        let last = serde_json::to_vec(&last).map_err(|e| self.encode_error("_last_checkpoint", e))?;
        let written = async {
            put_object(&self.store, &checkpoint_path(&self.path, version, 1, 1), &file.into()).await?;
            self.store.put(&last_checkpoint_path(&self.path), last.into()).await
        };
        written.await.map_err(|e| self.store_error("write a checkpoint", e))?;
        self.record_checkpoint(version);
        self.rebase_soon();
        Ok(())
    }

    /// Builds the checkpoint for `version` from the previous checkpoint and the commits after it.
    async fn build_checkpoint(&self, version: i64) -> Result<Checkpoint> {
        let deleted = || self.corrupt(format!("log files were deleted while building checkpoint {version}"));
        let mut files = self.list_log_files(None).await?;
        files.retain(|file| file.version() <= version);
        let previous = latest_checkpoint(&files, version);
        let base = previous.map_or(NO_VERSION, |checkpoint| checkpoint.version);
        let mut parts = Vec::new();
        if let Some(previous) = previous {
            for part in 1..=previous.parts {
                parts.push(self.fetch_checkpoint_part(previous, part).await?.ok_or_else(deleted)?);
            }
        }
        let commits = commits_after(&files, base).unwrap_or_default();
        if commits.len() as i64 != version - base {
            return Err(self.corrupt(format!("missing commits between versions {base} and {version}")));
        }
        let commits = self.fetch_commits(commits).await?.ok_or_else(deleted)?;
        // Verify the inputs, so that the new checksum does not mask existing corruption.
        for part in &parts {
            checksum::verify(part, base).map_err(|e| self.corrupt(format!("checkpoint {base}: {e}")))?;
        }
        for (commit_version, commit) in (base + 1..).zip(&commits) {
            self.decode_changes(commit_version, commit)?;
        }
        self.encode_checkpoint(move |since| checkpoint::from_log(parts, &commits, since)).await
    }

    /// Runs `encode` on a blocking thread. Its argument is the tombstone expiry cutoff in Unix milliseconds.
    async fn encode_checkpoint(
        &self,
        encode: impl FnOnce(i64) -> std::result::Result<Checkpoint, LogError> + Send + 'static,
    ) -> Result<Checkpoint> {
        let since = unix_millis(now().1) - TOMBSTONE_RETENTION.as_millis() as i64;
        let encoded = skald_runtime::blocking(move || encode(since)).await;
        let encoded = encoded.map_err(|e| self.encode_error("a checkpoint", e))?;
        encoded.map_err(|e| self.log_error(e))
    }

    /// Deletes the log files that no version within `log_retention` needs. Returns their count.
    async fn remove_expired_log(&self) -> Result<usize> {
        let objects = self.list_objects(None).await?;
        let expiry = unix_millis(now().1) - self.config.log_retention.as_millis() as i64;
        let deletes = futures::stream::iter(expired_log_files(objects, expiry))
            .map(|path| async move { delete_if_exists(&self.store, &path).await });
        let removed = deletes.buffered(MAX_CONCURRENT_DELETES).try_collect::<Vec<()>>().await;
        removed.map(|removed| removed.len()).map_err(|e| self.store_error("clean up the log", e))
    }
}

/// Returns the log files that can be deleted, oldest first.
///
/// Follows the Delta protocol's "Metadata Cleanup". The oldest retained version is the last one committed at
/// or before `expiry` (Unix milliseconds). The latest checkpoint at or before that version is retained, along
/// with its commit and all later files.
fn expired_log_files(mut objects: Vec<ObjectMeta>, expiry: i64) -> Vec<Path> {
    objects.sort_by(|a, b| a.location.cmp(&b.location));
    let file = |object: &ObjectMeta| LogFile::parse(object.location.filename()?);
    let commits = objects.iter().filter_map(|object| match file(object)? {
        LogFile::Commit { version } => Some((version, object.last_modified.timestamp_millis())),
        _ => None,
    });
    let Some((oldest_retained, _)) = commits.take_while(|(_, time)| *time <= expiry).last() else {
        return Vec::new();
    };
    let files: Vec<LogFile> = objects.iter().filter_map(file).collect();
    let Some(base) = latest_checkpoint(&files, oldest_retained) else { return Vec::new() };
    let version = |object: &ObjectMeta| {
        file(object).filter(|f| !matches!(f, LogFile::UnknownCheckpoint { .. })).map(|f| f.version())
    };
    let is_expired = |object: &ObjectMeta| version(object).is_some_and(|version| version < base.version);
    objects.into_iter().filter(is_expired).map(|object| object.location).collect()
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
