//! Loads snapshots from the Delta log: full loads from a checkpoint, incremental updates, and time travel.
//!
//! The *head file* records the latest committed version outside the log, so that lost commits can be
//! detected. A *reset commit*, written by a repair or a backup, cannot be replayed: its version must be
//! loaded from its checkpoint.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore};

use super::TenantTable;
use super::days::RebaseCheck;
use crate::store::read_if_exists;
use crate::table::checkpoint::{self, LastCheckpoint};
use crate::table::error::{Error, LogError, Result};
use crate::table::metrics::ObjectKind;
use crate::table::paths::{
    CheckpointFiles, LOG_DIR, LogFile, checkpoint_path, commit_path, commits_after, last_checkpoint_path,
    latest_checkpoint,
};
use crate::table::replay::Replay;
use crate::table::snapshot::{Changes, Snapshot};
use crate::table::state::TableState;

/// Maximum number of commits fetched concurrently. This exceeds the default checkpoint interval, so a load
/// usually fetches all commits in one round trip.
const MAX_CONCURRENT_FETCHES: usize = 64;
/// Maximum number of commits requested speculatively, without a listing.
const MAX_PREFETCH_WINDOW: usize = 16;
/// Maximum number of load attempts. A load is retried if log cleanup deletes files concurrently.
const MAX_LOAD_ATTEMPTS: usize = 4;

/// A refresh also checks the head file if the cached snapshot was last validated longer ago than this.
const HEAD_CHECK_AFTER: Duration = Duration::from_secs(10);

/// How much of a checkpoint a load reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    /// Days with many blocks are left in the file, and read on demand.
    Lazy,
    /// The entire file is verified, and all blocks are kept in memory.
    Full,
}

/// The state to which a load applies the later commits.
pub(super) struct LogBase {
    pub(super) state: TableState,
    /// The error of the latest corrupt checkpoint that was skipped.
    pub(super) checkpoint_error: Option<Error>,
}

impl TenantTable {
    /// Updates `cached` incrementally. A lost commit looks like the end of the log, so a process that may be
    /// far behind also checks the head file.
    pub(super) async fn catch_up(&self, cached: &Arc<TableState>) -> Result<Arc<TableState>> {
        if self.validated_within(HEAD_CHECK_AFTER).is_some() {
            return self.apply_new_commits(cached).await;
        }

        let (head, mut state) = futures::try_join!(self.read_head(), self.apply_new_commits(cached))?;
        if head.version > state.version {
            // The commit may have been written between the two reads.
            state = self.apply_new_commits(&state).await?;
        }
        if head.version > state.version {
            return Err(self.corrupt(format!("commit {} is missing", state.version + 1)));
        }
        Ok(state)
    }

    /// Applies the commits after `cached`. Requests one commit first, and doubles the prefetch window until a
    /// version is not found.
    async fn apply_new_commits(&self, cached: &Arc<TableState>) -> Result<Arc<TableState>> {
        let mut log = Vec::new();
        let mut next = cached.version + 1;
        let mut window = 1;

        'fetch: loop {
            let mut fetched = futures::stream::iter(next..next + window as i64)
                .map(|version| async move { Ok::<_, Error>((version, self.fetch_commit(version).await?)) })
                .buffered(window);
            while let Some((version, bytes)) = fetched.try_next().await? {
                let Some(bytes) = bytes else { break 'fetch };
                log.push(self.decode_changes(version, &bytes)?);
            }
            next += window as i64;
            window = (window * 2).min(MAX_PREFETCH_WINDOW);
        }

        Ok(if log.is_empty() { Arc::clone(cached) } else { Arc::new(cached.apply(&log)) })
    }

    /// Returns the snapshot at `version` plus all later commits except rewrites. Returns `None` if the log no
    /// longer covers `version`.
    pub(in crate::table) async fn without_rewrites_since(&self, version: i64) -> Result<Option<Snapshot>> {
        self.replay_from(version, |later| !later.is_rewrite()).await
    }

    /// Time travel: returns the snapshot at `version`, or `None` if the log no longer covers it.
    pub(in crate::table) async fn at_version(&self, version: i64) -> Result<Option<Snapshot>> {
        self.replay_from(version, |_| false).await
    }

    /// Returns the snapshot at `version` plus the later commits selected by `include_later`.
    async fn replay_from(
        &self,
        version: i64,
        include_later: fn(&Changes) -> bool,
    ) -> Result<Option<Snapshot>> {
        let files = self.list_log_files(None).await?;
        let earlier: Vec<LogFile> = files.iter().copied().filter(|file| file.version() <= version).collect();
        let Some(LogBase { state: base, .. }) = self.load_base(&earlier, Extent::Full).await? else {
            return Ok(None);
        };

        let Ok(versions) = commits_after(&files, base.version) else { return Ok(None) };
        if version != base.version && !versions.contains(&version) {
            return Ok(None);
        }
        let Some(commits) = self.fetch_commits(versions).await? else { return Ok(None) };

        let mut log = Vec::with_capacity(commits.len());
        for (commit_version, commit) in (base.version + 1..).zip(commits) {
            let changes = self.decode_commit(commit_version, &commit)?.changes;
            if changes.is_reset() {
                return Ok(None);
            }
            if commit_version <= version || include_later(&changes) {
                log.push(changes);
            }
        }
        Ok(Some(base.apply(&log).resident()))
    }

    /// Loads the table from its latest checkpoint, or from version 0.
    pub(super) async fn load(&self) -> Result<Arc<TableState>> {
        for _ in 0..MAX_LOAD_ATTEMPTS {
            let loaded = self.try_load().await;
            if matches!(loaded, Err(Error::Corrupt { .. } | Error::Modified { .. })) {
                self.metrics.count_corruption(ObjectKind::DeltaLog);
            }
            if let Some(state) = loaded? {
                self.verifies_checkpoint.store(false, Ordering::Relaxed);
                *self.last_rebase_check.lock() =
                    RebaseCheck { version: state.version, at: tokio::time::Instant::now() };
                return Ok(Arc::new(state));
            }
        }
        Err(self.corrupt("log files were repeatedly deleted while loading the table".into()))
    }

    /// Makes one load attempt. Returns `None` if a listed file was deleted before it was read.
    async fn try_load(&self) -> Result<Option<TableState>> {
        let extent =
            if self.verifies_checkpoint.load(Ordering::Relaxed) { Extent::Full } else { Extent::Lazy };

        // The head is written after its commit, so a later listing must contain that commit.
        let (hint, head) = futures::try_join!(self.read_checkpoint_hint(), self.read_head())?;
        let mut files = self.list_log_files(hint).await?;
        if hint.is_some() && latest_checkpoint(&files, i64::MAX).is_none() {
            // The hinted checkpoint does not exist, so the log before it is needed too.
            files = self.list_log_files(None).await?;
        }

        let mut loaded = self.load_base(&files, extent).await?;
        if loaded.as_ref().is_some_and(|base| base.checkpoint_error.is_some()) {
            // The latest checkpoint is corrupt. List the entire log to fall back to an older one.
            files = self.list_log_files(None).await?;
            loaded = self.load_base(&files, extent).await?;
        }
        let Some(LogBase { state: base, checkpoint_error }) = loaded else { return Ok(None) };
        self.reject_unknown_checkpoint(&files, base.version)?;

        let versions = match commits_until_latest(&files, base.version, head.version) {
            Ok(versions) => versions,
            // Concurrent log cleanup can leave a listing gap, but only after a newer checkpoint was written.
            Err(_) if self.read_checkpoint_hint().await? != hint => return Ok(None),
            Err(missing) => {
                let reason = format!("commit {missing} is missing");
                return Err(checkpoint_error.unwrap_or_else(|| self.corrupt(reason)));
            }
        };

        let Some(commits) = self.fetch_commits(versions).await? else { return Ok(None) };
        let mut log = Vec::with_capacity(commits.len());
        for (version, commit) in (base.version + 1..).zip(commits) {
            log.push(self.decode_changes(version, &commit)?);
        }

        if let Some(error) = checkpoint_error {
            self.metrics.count_corruption(ObjectKind::DeltaLog);
            tracing::warn!(
                %error,
                "failed to read checkpoint, falling back to an older checkpoint and its commits"
            );
        }
        Ok(Some(base.apply(&log)))
    }

    /// Fails if a checkpoint after version `base` has a type that Skald cannot read.
    fn reject_unknown_checkpoint(&self, files: &[LogFile], base: i64) -> Result<()> {
        let unknown = files.iter().filter(|file| matches!(file, LogFile::UnknownCheckpoint { .. }));
        if let Some(version) = unknown.map(LogFile::version).max()
            && version > base
        {
            let reason = format!("checkpoint {version} has an unsupported type");
            return Err(self.log_error(LogError::Foreign(reason)));
        }
        Ok(())
    }

    /// Loads the latest readable checkpoint in `files`, or an empty snapshot if there is none. Returns `None` if
    /// a file was deleted concurrently.
    pub(super) async fn load_base(&self, files: &[LogFile], extent: Extent) -> Result<Option<LogBase>> {
        let mut max_version = i64::MAX;
        let mut checkpoint_error = None;
        while let Some(checkpoint) = latest_checkpoint(files, max_version) {
            match self.read_checkpoint(checkpoint, extent).await {
                Ok(state) => return Ok(state.map(|state| LogBase { state, checkpoint_error })),
                Err(error @ (Error::Corrupt { .. } | Error::Modified { .. })) => {
                    checkpoint_error.get_or_insert(error);
                    max_version = checkpoint.version - 1;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Some(LogBase { state: TableState::empty(), checkpoint_error }))
    }

    /// Returns the version of the latest checkpoint according to Delta's `_last_checkpoint` file.
    pub(super) async fn read_checkpoint_hint(&self) -> Result<Option<i64>> {
        let Some(bytes) = self.get(&last_checkpoint_path(&self.path)).await? else { return Ok(None) };
        // `_last_checkpoint` is only a hint, so ignore it if it is malformed.
        Ok(serde_json::from_slice::<LastCheckpoint>(&bytes).ok().map(|hint| hint.version))
    }

    /// Lists commit and checkpoint files, starting at version `from` if given.
    pub(in crate::table) async fn list_log_files(&self, from: Option<i64>) -> Result<Vec<LogFile>> {
        let objects = self.list_objects(from).await?;
        Ok(objects.iter().filter_map(LogFile::from_object).collect())
    }

    /// Lists all objects in the Delta log directory, including file types that Skald ignores.
    pub(super) async fn list_objects(&self, from: Option<i64>) -> Result<Vec<ObjectMeta>> {
        let log_dir = self.path.clone().join(LOG_DIR);
        let listing = match from {
            Some(version) => {
                self.store.list_with_offset(Some(&log_dir), &log_dir.clone().join(format!("{version:020}")))
            }
            None => self.store.list(Some(&log_dir)),
        };

        // Listings are recursive, but subdirectories are not part of the log.
        let depth = log_dir.parts().count() + 1;
        let listing =
            listing.try_filter(|object| std::future::ready(object.location.parts().count() == depth));
        listing.try_collect().await.map_err(|e| self.store_error("list the log", e))
    }

    /// Loads the state stored in `checkpoint`. Returns `None` if a file is missing.
    async fn read_checkpoint(
        &self,
        checkpoint: CheckpointFiles,
        extent: Extent,
    ) -> Result<Option<TableState>> {
        if extent == Extent::Lazy
            && checkpoint.parts == 1
            && let Some(state) = self.open_checkpoint(checkpoint.version).await?
        {
            return Ok(Some(state));
        }

        let mut replay = Replay::new(checkpoint.version);
        for part in 1..=checkpoint.parts {
            let Some(file) = self.fetch_checkpoint_part(checkpoint, part).await? else { return Ok(None) };
            checkpoint::read(file, &mut replay).map_err(|e| self.log_error(e))?;
        }
        self.check_complete(&replay)?;
        Ok(Some(TableState::from_checkpoint(replay.changes, Default::default())))
    }

    pub(super) async fn fetch_checkpoint_part(
        &self,
        checkpoint: CheckpointFiles,
        part: u32,
    ) -> Result<Option<Bytes>> {
        self.get(&checkpoint_path(&self.path, checkpoint.version, part, checkpoint.parts)).await
    }

    pub(super) async fn fetch_commit(&self, version: i64) -> Result<Option<Bytes>> {
        self.get(&commit_path(&self.path, version)).await
    }

    /// Fetches commit files concurrently. Returns `None` if any of them is missing.
    pub(super) async fn fetch_commits(&self, versions: Vec<i64>) -> Result<Option<Vec<Bytes>>> {
        let fetches = futures::stream::iter(versions).map(|version| self.fetch_commit(version));
        let commits: Vec<Option<Bytes>> = fetches.buffered(MAX_CONCURRENT_FETCHES).try_collect().await?;
        Ok(commits.into_iter().collect())
    }

    /// Decodes a commit that is to be applied on top of the previous version.
    pub(super) fn decode_changes(&self, version: i64, commit: &[u8]) -> Result<Changes> {
        let changes = self.decode_commit(version, commit)?.changes;
        if changes.is_reset() {
            return Err(self.corrupt(format!("checkpoint {version} is missing or corrupt")));
        }
        Ok(changes)
    }

    pub(super) fn decode_commit(&self, version: i64, commit: &[u8]) -> Result<Replay> {
        let replay = Replay::from_commit(version, commit).map_err(|e| self.log_error(e))?;
        if version == 0 {
            self.check_complete(&replay)?;
        }
        Ok(replay)
    }

    /// Checks that the first commit or checkpoint of a replay has `metaData` and `protocol` actions.
    pub(super) fn check_complete(&self, replay: &Replay) -> Result<()> {
        if replay.has_metadata && replay.has_protocol {
            return Ok(());
        }
        Err(self.corrupt(format!("version {} has no metadata or no protocol", replay.changes.version)))
    }

    pub(super) async fn get(&self, path: &Path) -> Result<Option<Bytes>> {
        read_if_exists(&self.store, path).await.map_err(|e| self.store_error("read the table", e))
    }

    pub(super) fn corrupt(&self, reason: String) -> Error {
        self.log_error(LogError::Corrupt(reason))
    }

    pub(super) fn log_error(&self, error: LogError) -> Error {
        error.into_error(&self.path)
    }
}

/// Returns the consecutive commit versions after `base`, which must reach both `head` and the latest version in
/// `files`. The error is the first missing version.
fn commits_until_latest(files: &[LogFile], base: i64, head: i64) -> std::result::Result<Vec<i64>, i64> {
    let versions = commits_after(files, base)?;
    let last = base + versions.len() as i64;
    let latest = files.iter().map(LogFile::version).fold(head, i64::max);
    if last < latest {
        return Err(last + 1);
    }
    Ok(versions)
}
