//! Log recovery: detects lost commits, scans a partially corrupt log, and supersedes it with a checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use object_store::{ObjectStoreExt as _, PutMode};
use serde::{Deserialize, Serialize};
use skald_model::TimeRange;
use skald_model::time::SECOND;
use tokio::time::Instant;

use super::load::{Extent, LogBase};
use super::{ClockReading, TenantTable};
use crate::checksum;
use crate::registry::Registry;
use crate::store::MAX_CONCURRENT_DELETES;
use crate::table::action::{self, Action, Metadata};
use crate::table::checkpoint::{self, LastCheckpoint};
use crate::table::commit::reset_actions;
use crate::table::entry::decode_path;
use crate::table::error::{Error, Result};
use crate::table::paths::{LogFile, commit_path, head_path, last_checkpoint_path, latest_checkpoint};
use crate::table::snapshot::{NO_VERSION, Snapshot, TableHeader};

/// Bounds how long the best-effort write of the head file delays a commit.
const HEAD_TIMEOUT: Duration = Duration::from_secs(2);
/// Google Cloud Storage allows one write a second to an object.
const MIN_BUCKET_HEAD_INTERVAL: Duration = Duration::from_millis(1100);
/// Log files seed their checksum with their version. A reader of the head file knows no version yet.
const HEAD_CHECKSUM_SEED: i64 = 0;

/// Running processes are assumed to lag behind the log by at most this many commits.
const RECENT_COMMITS: i64 = 64;

/// The files that Skald's commits have removed from a table: path to deletion timestamp (Unix milliseconds).
pub type Tombstones = BTreeMap<String, i64>;

/// The result of scanning a possibly corrupt Delta log.
#[derive(Clone, Debug)]
pub(in crate::table) struct LogScan {
    /// The state after applying all readable commits. Its version is the latest one known to have existed.
    pub(in crate::table) snapshot: Snapshot,
    pub(in crate::table) tombstones: Tombstones,
    /// A description of each log file that is missing, corrupt, or from another writer.
    pub(in crate::table) errors: Vec<String>,
    /// True if a commit could not be applied, so that the table cannot be loaded.
    pub(in crate::table) is_broken: bool,
    /// The number of versions before the first commit that could not be applied.
    pub(in crate::table) intact_versions: i64,
    /// The number of commits that are known to have existed, and are missing or corrupt.
    pub(in crate::table) lost_commits: i64,
    /// True if another Delta writer has modified the table.
    pub(in crate::table) is_modified: bool,
    /// The modification time of the first commit after the checkpoint, in Unix milliseconds.
    pub(super) uncheckpointed_since: Option<i64>,
}

/// The content of the head file; see [`head_path`].
#[derive(Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) version: i64,
    /// The table ID, which survives even if the entire log is lost.
    id: Option<String>,
    /// The tenant of the latest commit. Differs from the directory name if the directory is a copy.
    #[serde(default)]
    tenant: Option<String>,
}

/// The result of writing a reset commit.
#[derive(PartialEq, Eq)]
enum ResetOutcome {
    Written,
    /// The version exists, and was not to be overwritten.
    VersionExists,
}

impl LogScan {
    fn update_tombstones(&mut self, action: &Action) {
        match action {
            Action::Remove(remove) => {
                if let Ok(path) = decode_path(&remove.path) {
                    self.tombstones.insert(path, remove.deletion_timestamp.unwrap_or(0));
                }
            }
            Action::Add(add) => {
                self.tombstones.remove(&add.path);
            }
            _ => {}
        }
    }

    fn record_missing_commits(&mut self, first: i64, last: i64) {
        self.lost_commits += last - first + 1;
        if first == last {
            self.errors.push(format!("commit {first} is missing"));
        } else {
            self.errors.push(format!("commits {first} to {last} are missing"));
        }
    }

    /// Records a corrupt or externally modified log file. Propagates any other error.
    fn record_error(&mut self, error: Error) -> Result<()> {
        match error {
            Error::Corrupt { reason, .. } => self.errors.push(reason),
            Error::Modified { reason, .. } => {
                self.is_modified = true;
                self.errors.push(format!("modified by another Delta writer: {reason}"));
            }
            other => return Err(other),
        }
        Ok(())
    }
}

impl TenantTable {
    /// Reads the head file, whose version is a lower bound on the latest committed version.
    pub(super) async fn read_head(&self) -> Result<Head> {
        let file = self.get(&head_path(&self.path)).await?;
        let head = file.and_then(|file| checksum::from_json::<Head>(&file, HEAD_CHECKSUM_SEED).ok());
        Ok(head.unwrap_or(Head { version: NO_VERSION, id: None, tenant: None }))
    }

    /// Returns true if the directory is a copy of another tenant's table that this tenant never committed to.
    pub(in crate::table) async fn is_copy(&self) -> Result<bool> {
        Ok(self.read_head().await?.tenant.is_some_and(|tenant| tenant != self.tenant.as_str()))
    }

    /// Like [`Self::write_head`], but skips the write if a bucket might throttle it. The next commit or vacuum makes up for that.
    pub(super) async fn record_commit_in_head(&self, table: &TableHeader) {
        {
            let mut written_at = self.head_written_at.lock();
            if self.config.is_in_bucket
                && written_at.is_some_and(|at| at.elapsed() < MIN_BUCKET_HEAD_INTERVAL)
            {
                return;
            }
            *written_at = Some(Instant::now());
        }
        self.write_head(table).await;
    }

    /// Records a committed version in the head file. Best effort: after a failure or a race, the head is
    /// still a lower bound.
    pub(super) async fn write_head(&self, table: &TableHeader) {
        let version = table.version;
        let head =
            Head { version, id: table.table_id().map(str::to_owned), tenant: Some(self.tenant.to_string()) };
        let Ok(file) = checksum::to_json(&head, HEAD_CHECKSUM_SEED) else { return };

        let written =
            tokio::time::timeout(HEAD_TIMEOUT, self.store.put(&head_path(&self.path), file.into())).await;
        if !matches!(written, Ok(Ok(_))) {
            tracing::debug!(tenant = %self.tenant, version, "failed to write table head file");
        }
    }

    /// Advances the head file to a `version` that is known to have existed but is missing from the log, and
    /// invalidates the cached snapshot. The next load then detects the lost commits.
    pub(in crate::table) async fn advance_head(&self, table: &TableHeader, version: i64) {
        self.write_head(&TableHeader { version, ..table.clone() }).await;
        *self.cached.lock() = None;
    }

    /// Records a [lost period](crate::registry) for the blocks of lost commits. Only those commits had their timestamps, so
    /// the period has no start.
    pub(in crate::table) async fn record_lost_period(&self) -> Result<()> {
        let now = ClockReading::now().unix_millis() / 1000 * SECOND;
        let recorded = Registry::new(self.store.clone()).announce_loss(TimeRange::new(0, now + SECOND)).await;
        recorded.map_err(|e| self.store_error("record a lost period", e))
    }

    /// Replays the log from the latest intact checkpoint, skipping commits that cannot be applied.
    ///
    /// # Errors
    /// Fails if the store fails or Skald did not create the table.
    pub(in crate::table) async fn scan_log(&self) -> Result<LogScan> {
        self.scan_days(None).await
    }

    /// Like [`Self::scan_log`], but cheaper if `dates` is given. The result is then complete only for the tombstones of
    /// those days: blocks and other tombstones may be missing.
    pub(super) async fn scan_days(&self, dates: Option<&BTreeSet<i32>>) -> Result<LogScan> {
        let extent = if dates.is_some() { Extent::Lazy } else { Extent::Full };
        let head = self.read_head().await?.version;
        let hint = self.get(&last_checkpoint_path(&self.path)).await?;
        let objects = self.list_objects(None).await?;
        let files: Vec<LogFile> = objects.iter().filter_map(LogFile::from_object).collect();
        let LogBase { state: base, checkpoint_error } =
            self.load_base(&files, extent).await?.ok_or_else(|| self.deleted_during_scan())?;

        let first_path = commit_path(&self.path, base.version + 1);
        let first_commit = objects.iter().find(|object| object.location == first_path);
        let mut scan = LogScan {
            snapshot: base.resident(),
            tombstones: Tombstones::new(),
            errors: Vec::new(),
            is_broken: false,
            intact_versions: 0,
            lost_commits: 0,
            is_modified: false,
            uncheckpointed_since: first_commit.map(|object| object.last_modified.timestamp_millis()),
        };

        if let Some(error) = checkpoint_error {
            scan.record_error(error)?;
        }
        // Skald can load the table without `_last_checkpoint`, but other engines fail if it is invalid.
        if hint.is_some_and(|hint| !is_valid_hint(&hint, &files)) {
            scan.errors.push("_last_checkpoint is corrupt or references a missing checkpoint".into());
        }
        self.scan_tombstones(&mut scan, &files, dates).await?;

        let versions = files.iter().map(LogFile::version).chain([head]);
        let versions = versions.filter(|version| *version > scan.snapshot.version).collect();
        self.scan_commits(&mut scan, versions).await?;
        Ok(scan)
    }

    /// Adds the tombstones of the checkpoint from which `scan` starts.
    async fn scan_tombstones(
        &self,
        scan: &mut LogScan,
        files: &[LogFile],
        dates: Option<&BTreeSet<i32>>,
    ) -> Result<()> {
        let Some(checkpoint) = latest_checkpoint(files, scan.snapshot.version) else { return Ok(()) };

        for part in 1..=checkpoint.parts {
            let file = self.fetch_checkpoint_part(checkpoint, part).await?;
            let file = file.ok_or_else(|| self.deleted_during_scan())?;
            let read = checkpoint::read_tombstones(
                &file,
                checkpoint.version,
                |date| dates.is_none_or(|dates| dates.contains(&date)),
                |action| scan.update_tombstones(action),
            );
            if let Err(error) = read {
                scan.record_error(self.log_error(error))?;
            }
        }
        Ok(())
    }

    fn deleted_during_scan(&self) -> Error {
        self.conflict("log files were deleted during the scan".into())
    }

    /// Applies all commits up to the last version in `listed`, the set of versions known to have existed.
    async fn scan_commits(&self, scan: &mut LogScan, listed: BTreeSet<i64>) -> Result<()> {
        let mut log = Vec::new();
        let errors_before = scan.errors.len();
        let mut version = scan.snapshot.version + 1;

        while let Some(&next_listed) = listed.range(version..).next() {
            let is_intact_so_far = scan.errors.len() == errors_before;
            if is_intact_so_far {
                scan.intact_versions = version;
            }

            // A listing can miss a concurrent commit, so also fetch the first version of each gap.
            let Some(commit) = self.fetch_commit(version).await? else {
                let last = version.max(next_listed - 1);
                scan.record_missing_commits(version, last);
                version = last + 1;
                continue;
            };

            match self.decode_commit(version, &commit) {
                Ok(replay) => {
                    // The scan would have started after a reset commit if that commit's checkpoint were readable.
                    if replay.changes.is_reset() {
                        scan.errors.push(format!("checkpoint {version} is missing or corrupt"));
                    }
                    for action in action::decode(&commit).flatten() {
                        scan.update_tombstones(&action);
                    }
                    log.push(replay.changes);
                }
                Err(error) => {
                    if matches!(error, Error::Corrupt { .. }) {
                        scan.lost_commits += 1;
                    }
                    scan.record_error(error)?;
                }
            }
            version += 1;
        }

        scan.is_broken = scan.errors.len() > errors_before;
        scan.snapshot = scan.snapshot.apply(&log);
        scan.snapshot.header.version = version - 1;
        // A repair clears a tombstone by writing a `remove` action with timestamp 0.
        scan.tombstones.retain(|path, removed_at| *removed_at > 0 && scan.snapshot.block(path).is_none());
        Ok(())
    }

    /// Publishes `snapshot` as a new version that does not depend on earlier log files. Running processes
    /// reload the table.
    ///
    /// # Errors
    /// [`Error::Conflict`] if that version already exists.
    pub(in crate::table) async fn reset(&self, mut snapshot: Snapshot, tombstones: Tombstones) -> Result<()> {
        let mut metadata = self.metadata_for(&snapshot)?;
        let head = self.read_head().await?;
        if snapshot.table_id().is_none()
            && let Some(id) = head.id
        {
            metadata.id = id;
        }

        let version = snapshot.version;
        if self.put_reset(&metadata, version, PutMode::Create).await? == ResetOutcome::VersionExists {
            return Err(self.conflict(format!("version {version} already exists")));
        }

        // Fill recent gaps with reset commits. A lagging process would mistake a gap for the end of the log
        // and commit into it.
        let files = self.list_log_files(None).await?;
        for earlier in (version - RECENT_COMMITS).max(0)..version {
            if !files.contains(&LogFile::Commit { version: earlier }) {
                self.put_reset(&metadata, earlier, PutMode::Create).await?;
            }
        }

        snapshot.header.metadata = Some(Arc::new(metadata));
        let snapshot = Arc::new(snapshot);
        self.checkpoint_snapshot(&snapshot, tombstones).await?;
        self.write_head(&snapshot).await;
        Ok(())
    }

    /// Replaces the entire log with `snapshot`. The table must not be in use. Writing the checkpoint switches
    /// versions atomically.
    pub(in crate::table) async fn install(&self, snapshot: &Arc<Snapshot>) -> Result<()> {
        self.checkpoint_snapshot(snapshot, Tombstones::new()).await?;
        self.put_reset(&self.metadata_for(snapshot)?, snapshot.version, PutMode::Overwrite).await?;
        self.write_head(snapshot).await;

        for object in self.list_objects(None).await? {
            if LogFile::from_object(&object).is_some_and(|file| file.version() < snapshot.version) {
                self.delete_log_file(&object.location).await?;
            }
        }
        Ok(())
    }

    /// Erases what the log says about the versions before `table`, which must have a checkpoint.
    ///
    /// Their commits are overwritten instead of deleted. A lagging process would mistake a gap for the end of the log
    /// and commit into it.
    pub(in crate::table) async fn erase_history(&self, table: &TableHeader) -> Result<()> {
        let Some(metadata) = &table.metadata else { return Ok(()) };
        // A compactor may have finished an older checkpoint in the meantime.
        if self.read_checkpoint_hint().await? < Some(table.version) {
            self.delete_log_file(&last_checkpoint_path(&self.path)).await?;
        }

        let objects = self.list_objects(None).await?;
        let erasures = futures::stream::iter(objects).map(|object| async move {
            match LogFile::from_object(&object).filter(|file| file.version() < table.version) {
                None => {}
                Some(LogFile::Commit { version }) => {
                    self.put_reset(metadata, version, PutMode::Overwrite).await?;
                }
                Some(LogFile::Checkpoint { .. } | LogFile::UnknownCheckpoint { .. }) => {
                    self.delete_log_file(&object.location).await?;
                }
            }
            Ok(())
        });
        erasures.buffer_unordered(MAX_CONCURRENT_DELETES).try_collect().await
    }

    /// Returns the snapshot's metadata, or new metadata if it was lost, with the field columns of all blocks.
    fn metadata_for(&self, snapshot: &Snapshot) -> Result<Metadata> {
        let metadata = match snapshot.metadata.as_deref() {
            Some(metadata) => metadata.clone(),
            None => self.new_metadata(ClockReading::now().unix_millis()),
        };

        let fields = snapshot.blocks.iter().flat_map(|block| &block.summary.fields);
        let extended = metadata.with_fields(fields).map_err(|e| self.corrupt(e.to_string()))?;
        Ok(extended.unwrap_or(metadata))
    }

    /// Writes a reset commit.
    async fn put_reset(&self, metadata: &Metadata, version: i64, mode: PutMode) -> Result<ResetOutcome> {
        let actions = reset_actions(metadata.clone(), version, ClockReading::now().unix_millis());
        let commit = action::encode(actions, version).map_err(|e| self.corrupt(e.to_string()))?;
        match self.store.put_opts(&commit_path(&self.path, version), commit.into(), mode.into()).await {
            Ok(_) => Ok(ResetOutcome::Written),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(ResetOutcome::VersionExists),
            Err(e) => Err(self.store_error("write a commit", e)),
        }
    }
}

/// Returns `true` if `hint`, the content of `_last_checkpoint`, names a complete checkpoint in `files`.
fn is_valid_hint(hint: &[u8], files: &[LogFile]) -> bool {
    let Ok(LastCheckpoint { version, .. }) = serde_json::from_slice(hint) else { return false };
    latest_checkpoint(files, version).is_some_and(|checkpoint| checkpoint.version == version)
}
