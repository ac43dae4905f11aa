//! Checkpoints, and removing the log behind them: both keep opening a table quick.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt as _};

use super::{TenantTable, Tombstones, milliseconds, now};
use crate::checksum;
use crate::store::{delete_if_there, put_whole};
use crate::table::action::{Action, Protocol, Remove};
use crate::table::checkpoint::{self, Checkpoint, LastCheckpoint};
use crate::table::commit::txn;
use crate::table::entry::NewBlock;
use crate::table::error::{Error, LogError, Result};
use crate::table::metrics::ObjectKind;
use crate::table::paths::{LogFile, checkpoint_path, commits_after, last_checkpoint_path, newest_checkpoint};
use crate::table::snapshot::{NO_VERSION, Snapshot};

/// A commit of this age gets a checkpoint even if few follow it. Old commits hold label values of deleted streams, and can
/// expire only behind a checkpoint.
const CHECKPOINT_AGE_MAX: Duration = Duration::from_secs(3600);

/// The time for which checkpoints remember a removed file. It is Delta's default for `delta.deletedFileRetentionDuration`, which tables
/// of Skald don't set; other engines' vacuum goes by it.
const TOMBSTONE_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// Files of the log that are removed at the same time.
const REMOVALS_MAX: usize = 16;

/// The outcome of maintaining a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Maintenance {
    /// The version of which a checkpoint was written, if one was due.
    pub checkpoint: Option<i64>,
    /// Number of files that were removed from the log.
    pub log_files_removed: usize,
}

impl TenantTable {
    /// Writes a checkpoint if enough was committed since the last, and then removes the part of the log that has expired.
    pub(in crate::table) async fn maintain(&self) -> Result<Maintenance> {
        let snapshot = self.refresh().await?;
        let version = snapshot.version;
        let is_due = version - self.checkpoint() >= self.config.checkpoint_interval.max(1) as i64;
        if version == NO_VERSION || !is_due {
            return Ok(Maintenance::default());
        }
        self.write_checkpoint(&snapshot).await?;
        let log_files_removed = self.remove_expired_log().await?;
        Ok(Maintenance { checkpoint: Some(version), log_files_removed })
    }

    /// See [`Catalog::vacuum_log`](crate::table::Catalog::vacuum_log).
    pub(in crate::table) async fn vacuum_log(&self) -> Result<Tombstones> {
        let scan = self.scan_log().await?;
        let snapshot = self.refresh().await?;
        if scan.snapshot.version > snapshot.version {
            self.raise_head(&snapshot, scan.snapshot.version).await;
            return Err(self.damaged(format!("commit {} is missing", snapshot.version + 1)));
        }
        if self.read_head().await?.version < snapshot.version {
            self.write_head(&snapshot).await;
        }
        let idle_since = milliseconds(now().1) - CHECKPOINT_AGE_MAX.as_millis() as i64;
        let cleaned = async {
            if let Some(fault) = scan.faults.first() {
                self.metrics.count_corruption(ObjectKind::DeltaLog);
                tracing::error!(tenant = %self.tenant, fault, "corrupt Delta log, writing a checkpoint of the cached snapshot");
                self.checkpoint_snapshot(&snapshot, scan.tombstones.clone()).await?;
            } else if scan.uncheckpointed_since.is_some_and(|since| since <= idle_since) {
                self.write_checkpoint(&snapshot).await?;
            }
            self.remove_expired_log().await
        };
        // Vacuum has to go on when the disk is too full for a checkpoint.
        if let Err(error) = Box::pin(cleaned).await {
            tracing::warn!(tenant = %self.tenant, %error, "failed to clean up the Delta log");
        }
        Ok(scan.tombstones)
    }

    /// Writes a checkpoint from the log, which has more statistics, or from `snapshot` if the log is corrupt.
    async fn write_checkpoint(&self, snapshot: &Arc<Snapshot>) -> Result<()> {
        match self.sum_up(snapshot.version).await {
            Err(error @ Error::Damaged { .. }) => {
                self.metrics.count_corruption(ObjectKind::DeltaLog);
                tracing::error!(tenant = %self.tenant, %error, "corrupt Delta log, writing a checkpoint of the cached snapshot");
                self.checkpoint_snapshot(snapshot, Box::pin(self.scan_log()).await?.tombstones).await
            }
            checkpoint => self.put_checkpoint(snapshot.version, checkpoint?).await,
        }
    }

    /// Writes `snapshot` as the checkpoint of its version, without reading the log.
    pub(in crate::table) async fn checkpoint_snapshot(
        &self,
        snapshot: &Arc<Snapshot>,
        tombstones: Tombstones,
    ) -> Result<()> {
        let (state, now_ms) = (snapshot.clone(), milliseconds(now().1));
        let encode = move |since| {
            let protocol = [Action::Protocol(Protocol::of_new_table())];
            let metadata = state.metadata.as_deref().cloned().map(Action::MetaData);
            let txns = state.txns.iter().map(|(id, version)| txn(id, *version, now_ms));
            let removed = tombstones.into_iter().filter(|(path, _)| state.block(path).is_none());
            let removes = removed.map(|(path, at)| {
                Action::Remove(Remove { path, deletion_timestamp: Some(at), ..Remove::default() })
            });
            let adds =
                state.blocks.iter().map(|block| NewBlock::from(&**block).add(false, now_ms).map(Action::Add));
            let others = protocol.into_iter().chain(metadata).chain(txns).chain(removes);
            checkpoint::from_actions(others.map(Ok).chain(adds), since)
        };
        self.put_checkpoint(snapshot.version, self.encode_checkpoint(encode).await?).await
    }

    /// Uploads a checkpoint and names it in `_last_checkpoint`.
    async fn put_checkpoint(&self, version: i64, checkpoint: Checkpoint) -> Result<()> {
        let Checkpoint { file, actions, adds } = checkpoint;
        let mut file = Vec::from(file);
        checksum::seal(&mut file, version);
        let last = LastCheckpoint {
            version,
            size: actions,
            size_in_bytes: file.len() as i64,
            num_of_add_files: adds,
        };
        let last = serde_json::to_vec(&last).map_err(|e| Error::Encode {
            file: "_last_checkpoint",
            tenant: self.tenant.clone(),
            reason: e.to_string(),
        })?;
        let written = async {
            put_whole(&self.store, &checkpoint_path(&self.path, version, 1, 1), &file.into()).await?;
            self.store.put(&last_checkpoint_path(&self.path), last.into()).await
        };
        written.await.map_err(|e| self.failed("write a checkpoint", e))?;
        self.set_checkpoint(version);
        Ok(())
    }

    /// Makes the checkpoint of `version` from the one before and the commits since.
    async fn sum_up(&self, version: i64) -> Result<Checkpoint> {
        let gone = || self.damaged(format!("files vanish while checkpoint {version} is made"));
        let mut files = self.list(None).await?;
        files.retain(|file| file.version() <= version);
        let older = newest_checkpoint(&files, version);
        let base = older.map_or(NO_VERSION, |checkpoint| checkpoint.version);
        let mut parts = Vec::new();
        if let Some(older) = older {
            for part in 1..=older.parts {
                parts.push(self.fetch_part(older, part).await?.ok_or_else(gone)?);
            }
        }
        let commits = commits_after(&files, base).unwrap_or_default();
        if commits.len() as i64 != version - base {
            return Err(self.damaged(format!("not all commits from {base} to {version} are there")));
        }
        let commits = self.fetch_all(commits).await?.ok_or_else(gone)?;
        // A new checksum must not vouch for corrupt input.
        for part in &parts {
            checksum::verify(part, base).map_err(|e| self.damaged(format!("checkpoint {base}: {e}")))?;
        }
        for (number, commit) in (base + 1..).zip(&commits) {
            self.changes(number, commit)?;
        }
        self.encode_checkpoint(move |since| checkpoint::sum_up(parts, &commits, since)).await
    }

    /// Runs `encode` on a blocking thread. Its argument is the time of the oldest tombstone to keep, in Unix milliseconds.
    async fn encode_checkpoint(
        &self,
        encode: impl FnOnce(i64) -> std::result::Result<Checkpoint, LogError> + Send + 'static,
    ) -> Result<Checkpoint> {
        let since = milliseconds(now().1) - TOMBSTONE_RETENTION.as_millis() as i64;
        let summed_up = skald_runtime::blocking(move || encode(since)).await;
        let summed_up = summed_up.map_err(|e| Error::Encode {
            file: "a checkpoint",
            tenant: self.tenant.clone(),
            reason: e.to_string(),
        })?;
        summed_up.map_err(|e| self.unusable(e))
    }

    /// Removes files from the log that no version within the log's retention needs. Returns how many.
    async fn remove_expired_log(&self) -> Result<usize> {
        let objects = self.list_objects(None).await?;
        let expiry = milliseconds(now().1) - self.config.log_retention.as_millis() as i64;
        let removals = futures::stream::iter(expired_log(objects, expiry))
            .map(|path| async move { delete_if_there(&self.store, &path).await });
        let removed = removals.buffered(REMOVALS_MAX).try_collect::<Vec<()>>().await;
        removed.map(|removed| removed.len()).map_err(|e| self.failed("clean up the log", e))
    }
}

/// The files of a log that can go, oldest versions first.
///
/// As the Delta protocol has it: the versions to keep begin with the last that was committed by `expiry` (milliseconds since
/// the Unix epoch). The newest checkpoint that is not younger than that version is the base of all of them, so it stays with
/// its commit and everything later.
fn expired_log(mut objects: Vec<ObjectMeta>, expiry: i64) -> Vec<Path> {
    objects.sort_by(|a, b| a.location.cmp(&b.location));
    let file = |object: &ObjectMeta| LogFile::parse(object.location.filename()?);
    let commits = objects.iter().filter_map(|object| match file(object)? {
        LogFile::Commit { version } => Some((version, object.last_modified.timestamp_millis())),
        _ => None,
    });
    let Some((oldest_kept, _)) = commits.take_while(|(_, time)| *time <= expiry).last() else {
        return Vec::new();
    };
    let files: Vec<LogFile> = objects.iter().filter_map(file).collect();
    let Some(base) = newest_checkpoint(&files, oldest_kept) else { return Vec::new() };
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
    fn the_log_goes_up_to_the_checkpoint_that_kept_versions_begin_with() {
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
            let expired = expired_log(log.iter().map(object).collect(), expiry);
            assert_eq!(
                expired.iter().map(|p| p.filename().unwrap()).collect::<Vec<_>>(),
                expected,
                "{expiry}"
            );
        };
        check(9, &[]);
        check(10, &[]);
        // Version 3 is kept, and needs checkpoint 2.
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
