//! Reading a table's log.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore};

use super::TenantTable;
use crate::store::read_if_there;
use crate::table::checkpoint::{self, LastCheckpoint};
use crate::table::error::{Error, LogError, Result};
use crate::table::metrics::ObjectKind;
use crate::table::paths::{
    CheckpointFiles, LOG_FOLDER, LogFile, checkpoint_path, commit_path, commits_after, last_checkpoint_path,
    newest_checkpoint,
};
use crate::table::replay::Replay;
use crate::table::snapshot::{Changes, Snapshot};

/// Commits read at the same time when there are many to catch up with. There are seldom more since the last checkpoint, so that a bucket
/// is asked for them in one round.
const FETCHES_MAX: usize = 64;
/// Commits that are asked for at the same time without knowing that they are there.
const GUESSES_MAX: usize = 16;
/// Number of times that a load begins anew because files of the log were removed meanwhile.
const LOADS_MAX: usize = 4;

/// The age of a cached snapshot from which a refresh compares it with the head.
const HEAD_CHECK_AFTER: Duration = Duration::from_secs(10);

impl TenantTable {
    /// Reads on from `known`. A missing commit looks like the end of the log, so a process that may be far behind also reads the head.
    pub(super) async fn catch_up(&self, known: &Arc<Snapshot>) -> Result<Arc<Snapshot>> {
        if self.confirmed_within(HEAD_CHECK_AFTER).is_some() {
            return self.follow(known).await;
        }
        let (head, mut snapshot) = futures::try_join!(self.read_head(), self.follow(known))?;
        if head.version > snapshot.version {
            // The commit may have been written between the two reads.
            snapshot = self.follow(&snapshot).await?;
        }
        if head.version > snapshot.version {
            return Err(self.damaged(format!("commit {} is missing", snapshot.version + 1)));
        }
        Ok(snapshot)
    }

    /// Reads on from `known`: the next commit, and if there is one, more and more at a time.
    async fn follow(&self, known: &Arc<Snapshot>) -> Result<Arc<Snapshot>> {
        let mut log = Vec::new();
        let mut next = known.version + 1;
        let mut window = 1;
        'news: loop {
            let mut fetched = futures::stream::iter(next..next + window as i64)
                .map(|version| async move { Ok::<_, Error>((version, self.fetch(version).await?)) })
                .buffered(window);
            while let Some((version, bytes)) = fetched.try_next().await? {
                let Some(bytes) = bytes else { break 'news };
                log.push(self.changes(version, &bytes)?);
            }
            next += window as i64;
            window = (window * 2).min(GUESSES_MAX);
        }
        Ok(if log.is_empty() { Arc::clone(known) } else { Arc::new(known.after(&log)) })
    }

    /// The table as it was at `version`, with all later commits except rewrites: the rewrites are undone, and entries that were
    /// flushed since are there. `None` if the log does not reach back so far.
    pub(in crate::table) async fn without_rewrites_since(&self, version: i64) -> Result<Option<Snapshot>> {
        self.replay_from(version, |later| !later.is_rewrite()).await
    }

    /// The table as it was at `version`. `None` if the log does not reach back so far.
    pub(in crate::table) async fn at_version(&self, version: i64) -> Result<Option<Snapshot>> {
        self.replay_from(version, |_| false).await
    }

    /// The table at `version`, with those later commits that `keeps` selects.
    async fn replay_from(&self, version: i64, keeps: fn(&Changes) -> bool) -> Result<Option<Snapshot>> {
        let files = self.list(None).await?;
        let Some(base) = self.read_checkpoint(newest_checkpoint(&files, version)).await? else {
            return Ok(None);
        };
        let Ok(versions) = commits_after(&files, base.version) else { return Ok(None) };
        if version != base.version && !versions.contains(&version) {
            return Ok(None);
        }
        let Some(commits) = self.fetch_all(versions).await? else { return Ok(None) };
        let mut log = Vec::with_capacity(commits.len());
        for (number, commit) in (base.version + 1..).zip(commits) {
            let changes = self.decode(number, &commit)?.changes;
            if changes.is_reset() {
                return Ok(None);
            }
            if number <= version || keeps(&changes) {
                log.push(changes);
            }
        }
        Ok(Some(base.after(&log)))
    }

    /// Reads the table from its newest checkpoint, or its begin. Returns it with the checkpoint's version.
    pub(super) async fn load(&self) -> Result<(Arc<Snapshot>, i64)> {
        for _ in 0..LOADS_MAX {
            let loaded = self.try_load().await;
            if matches!(loaded, Err(Error::Damaged { .. } | Error::Modified { .. })) {
                self.metrics.count_corruption(ObjectKind::DeltaLog);
            }
            if let Some((snapshot, checkpoint)) = loaded? {
                return Ok((Arc::new(snapshot), checkpoint));
            }
        }
        Err(self.damaged("commits vanish while it is read".into()))
    }

    /// One try at a load; `None` if a file was gone between listing and reading.
    async fn try_load(&self) -> Result<Option<(Snapshot, i64)>> {
        // The head is written after its commit, so a later listing must contain that commit.
        let (hint, head) = futures::try_join!(self.last_checkpoint(), self.read_head())?;
        let mut files = self.list(hint).await?;
        if hint.is_some() && newest_checkpoint(&files, i64::MAX).is_none() {
            files = self.list(None).await?;
        }
        let (base, damage) = match self.newest_base(&files).await? {
            Some((base, None)) => (base, None),
            // An older checkpoint and the commits since may still be there.
            Some((_, Some(_))) => {
                files = self.list(None).await?;
                let Some(found) = self.newest_base(&files).await? else { return Ok(None) };
                found
            }
            None => return Ok(None),
        };
        let unknown = files.iter().filter_map(|f| match f {
            LogFile::UnknownCheckpoint { version } => Some(*version),
            _ => None,
        });
        if let Some(version) = unknown.max().filter(|v| *v > base.version) {
            let reason = format!("its checkpoint {version} is of a kind that Skald does not use");
            return Err(self.unusable(LogError::Foreign(reason)));
        }
        let newest = files.iter().map(LogFile::version).fold(head.version, i64::max);
        let versions = commits_after(&files, base.version).and_then(|versions| {
            let last = base.version + versions.len() as i64;
            if last < newest { Err(last + 1) } else { Ok(versions) }
        });
        let versions = match versions {
            Ok(versions) => versions,
            // A listing may have missed what was cleaned away meanwhile, but then there is a newer checkpoint.
            Err(_) if self.last_checkpoint().await? != hint => return Ok(None),
            Err(missing) => {
                let missing = || self.damaged(format!("commit {missing} is missing"));
                return Err(damage.unwrap_or_else(missing));
            }
        };
        let Some(commits) = self.fetch_all(versions).await? else { return Ok(None) };
        let log = (base.version + 1..).zip(commits).map(|(version, commit)| self.changes(version, &commit));
        let log: Vec<_> = log.collect::<Result<_>>()?;
        let checkpoint = base.version;
        if let Some(error) = damage {
            self.metrics.count_corruption(ObjectKind::DeltaLog);
            tracing::warn!(%error, "a checkpoint can't be read; an older one and the commits since take its place");
        }
        Ok(Some((base.after(&log), checkpoint)))
    }

    /// Reads the newest checkpoint among `files` that can be read. Returns it, or an empty table if there is none, and the
    /// error of the newest one that is damaged. `None` if files are gone.
    pub(super) async fn newest_base(&self, files: &[LogFile]) -> Result<Option<(Snapshot, Option<Error>)>> {
        let (mut up_to, mut damage) = (i64::MAX, None);
        loop {
            let checkpoint = newest_checkpoint(files, up_to);
            match (self.read_checkpoint(checkpoint).await, checkpoint) {
                (Err(error @ (Error::Damaged { .. } | Error::Modified { .. })), Some(checkpoint)) => {
                    damage.get_or_insert(error);
                    up_to = checkpoint.version - 1;
                }
                (base, _) => return Ok(base?.map(|base| (base, damage))),
            }
        }
    }

    async fn last_checkpoint(&self) -> Result<Option<i64>> {
        let Some(bytes) = self.get(&last_checkpoint_path(&self.path)).await? else { return Ok(None) };
        // A hint that can't be read is no hint.
        Ok(serde_json::from_slice::<LastCheckpoint>(&bytes).ok().map(|hint| hint.version))
    }

    /// The files of the log, from version `from` on if that is given.
    pub(in crate::table) async fn list(&self, from: Option<i64>) -> Result<Vec<LogFile>> {
        let objects = self.list_objects(from).await?;
        Ok(objects.iter().filter_map(|object| LogFile::parse(object.location.filename()?)).collect())
    }

    /// The files of the log as objects of the store, including kinds that do not matter to Skald.
    pub(super) async fn list_objects(&self, from: Option<i64>) -> Result<Vec<ObjectMeta>> {
        let folder = self.path.clone().join(LOG_FOLDER);
        let listing = match from {
            Some(version) => {
                self.store.list_with_offset(Some(&folder), &folder.clone().join(format!("{version:020}")))
            }
            None => self.store.list(Some(&folder)),
        };
        // Listings are recursive, and subfolders are not part of the log.
        let depth = folder.parts().count() + 1;
        let listing =
            listing.try_filter(|object| std::future::ready(object.location.parts().count() == depth));
        listing.try_collect().await.map_err(|e| self.failed("list the log", e))
    }

    /// The table as a checkpoint has it; empty if there is no checkpoint, and `None` if its files are gone.
    async fn read_checkpoint(&self, checkpoint: Option<CheckpointFiles>) -> Result<Option<Snapshot>> {
        let Some(checkpoint) = checkpoint else { return Ok(Some(Snapshot::empty())) };
        let mut replay = Replay::new(checkpoint.version);
        for part in 1..=checkpoint.parts {
            let Some(file) = self.fetch_part(checkpoint, part).await? else { return Ok(None) };
            checkpoint::read(file, &mut replay).map_err(|e| self.unusable(e))?;
        }
        self.check_complete(&replay)?;
        Ok(Some(Snapshot::empty().after(&[replay.changes])))
    }

    /// A file of a checkpoint, if it is there.
    pub(super) async fn fetch_part(&self, checkpoint: CheckpointFiles, part: u32) -> Result<Option<Bytes>> {
        self.get(&checkpoint_path(&self.path, checkpoint.version, part, checkpoint.parts)).await
    }

    /// The commit `version`, if it is there.
    pub(super) async fn fetch(&self, version: i64) -> Result<Option<Bytes>> {
        self.get(&commit_path(&self.path, version)).await
    }

    /// The commits `versions`, several at a time; `None` if one of them is gone.
    pub(super) async fn fetch_all(&self, versions: Vec<i64>) -> Result<Option<Vec<Bytes>>> {
        let fetches = futures::stream::iter(versions).map(|version| self.fetch(version));
        let commits: Vec<Option<Bytes>> = fetches.buffered(FETCHES_MAX).try_collect().await?;
        Ok(commits.into_iter().collect())
    }

    /// Decodes a commit that is to be applied on top of the previous version.
    pub(super) fn changes(&self, version: i64, commit: &[u8]) -> Result<Changes> {
        let changes = self.decode(version, commit)?.changes;
        if changes.is_reset() {
            return Err(self.damaged(format!("checkpoint {version} is missing or corrupt")));
        }
        Ok(changes)
    }

    pub(super) fn decode(&self, version: i64, commit: &[u8]) -> Result<Replay> {
        let replay = Replay::of_commit(version, commit).map_err(|e| self.unusable(e))?;
        if version == 0 {
            self.check_complete(&replay)?;
        }
        Ok(replay)
    }

    /// The begin of a log has to say what the table is.
    fn check_complete(&self, replay: &Replay) -> Result<()> {
        if replay.has_metadata && replay.has_protocol {
            return Ok(());
        }
        Err(self.damaged(format!("version {} has no metadata or no protocol", replay.changes.version)))
    }

    pub(super) async fn get(&self, path: &Path) -> Result<Option<Bytes>> {
        read_if_there(&self.store, path).await.map_err(|e| self.failed("read the table", e))
    }

    pub(super) fn damaged(&self, reason: String) -> Error {
        self.unusable(LogError::Damaged(reason))
    }

    pub(super) fn unusable(&self, error: LogError) -> Error {
        error.at(&self.path)
    }
}
