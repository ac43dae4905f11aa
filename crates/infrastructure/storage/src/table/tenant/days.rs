//! Reads checkpoints by day, and moves the cached state on to newer checkpoints.
//!
//! A checkpoint is split into subfiles, which a directory locates:
//!
//! ```text
//! directory (JSON) · first subfile · subfiles of the days with many blocks … · footer
//! ```
//!
//! Opening a checkpoint reads only the directory and the first subfile. The other days are read on demand. Blocks
//! committed after the checkpoint stay in memory until a *rebase* reloads the table from a newer checkpoint.
//! Rare paths are boxed to keep the futures of their callers small.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use skald_cache::{Cache, Policy};
use skald_model::TenantId;
use tokio::time::Instant;

use super::TenantTable;
use crate::checksum;
use crate::store::read_range_if_exists;
use crate::table::checkpoint::{self, Directory, Subfile};
use crate::table::error::{Error, LogError, Result};
use crate::table::metrics::ObjectKind;
use crate::table::paths::checkpoint_path;
use crate::table::replay::Replay;
use crate::table::state::TableState;
use crate::table::view::DayBlocks;

/// The size of the first read of a checkpoint. It covers a small checkpoint, or a directory with a year of days.
const PREFETCH_BYTES: u64 = 256 << 10;
/// How often a process that sees new commits looks for a newer checkpoint. This is well below the shortest log
/// retention, so that it moves on before log cleanup deletes the checkpoint that it reads days from.
const REBASE_INTERVAL: Duration = Duration::from_secs(600);
/// A process also looks for a newer checkpoint after this many checkpoint intervals, to bound the blocks in memory.
const REBASE_CHECKPOINT_INTERVALS: u64 = 4;
/// A cached day is evicted after this long without a read.
const DAY_MAX_IDLE: Duration = Duration::from_secs(3600);

/// The decoded days of all tables, by the hash of their subfile.
pub(in crate::table) type DayCache = Cache<(TenantId, u64), DayBlocks>;

pub(in crate::table) fn new_day_cache(capacity_bytes: u64) -> DayCache {
    // Each checkpoint gives the current day a new key, which a frequency-based policy would not admit.
    let policy = Policy::new(capacity_bytes).lru().time_to_idle(DAY_MAX_IDLE);
    Cache::weighted(policy, |blocks: &DayBlocks| blocks.iter().map(|block| block.memory_bytes()).sum())
}

/// When a process last looked for a newer checkpoint.
#[derive(Clone, Copy, Debug)]
pub(super) struct RebaseCheck {
    pub(super) version: i64,
    pub(super) at: Instant,
}

impl TenantTable {
    /// Opens a single-file checkpoint without reading its large days. Returns `None` if that is not possible for
    /// any reason. The caller then reads the entire file, which also tells what is wrong with it.
    pub(super) async fn open_checkpoint(&self, version: i64) -> Result<Option<TableState>> {
        // `prefix` is the start of the file. It is read again at a greater length whenever it proves too short.
        let Some(mut prefix) = self.read_checkpoint_range(version, 0..PREFETCH_BYTES).await? else {
            return Ok(None);
        };
        let Some(directory_range) = Directory::locate(&prefix) else {
            return Ok(self.read_whole_checkpoint(version, prefix));
        };

        if directory_range.end > prefix.len() {
            prefix =
                self.read_checkpoint_range(version, 0..directory_range.end as u64).await?.unwrap_or_default();
        }
        if !prefix.get(directory_range).is_some_and(|json| checksum::is_sealed(json, version)) {
            return Ok(None);
        }
        let Ok(Some(directory)) = Directory::read(&prefix) else { return Ok(None) };

        let first_end = directory.first.byte_range().end;
        if first_end > prefix.len() as u64 {
            prefix = self.read_checkpoint_range(version, 0..first_end).await?.unwrap_or_default();
        }
        let Ok(first) = directory.first.slice(&prefix) else { return Ok(None) };

        let mut replay = Replay::new(version);
        if checkpoint::read_subfile(first, &mut replay).is_err() {
            return Ok(None);
        }
        Ok(Some(TableState::from_checkpoint(replay.changes, directory.blocks)))
    }

    /// Reads a checkpoint without subfiles, if the `prefetched` bytes are the entire file and are intact.
    fn read_whole_checkpoint(&self, version: i64, prefetched: Bytes) -> Option<TableState> {
        if prefetched.len() as u64 >= PREFETCH_BYTES {
            return None;
        }

        let mut replay = Replay::new(version);
        checkpoint::read(prefetched, &mut replay).ok()?;
        self.check_complete(&replay).ok()?;
        Some(TableState::from_checkpoint(replay.changes, BTreeMap::new()))
    }

    /// Returns the blocks of `date` in the checkpoint of `state`, which has them in `subfile`.
    pub(in crate::table) async fn read_day(
        &self,
        state: &TableState,
        date: i32,
        subfile: Subfile,
    ) -> Result<DayBlocks> {
        let key = (self.tenant.clone(), subfile.hash);
        if let Some(blocks) = self.day_cache.get(&key) {
            return Ok(blocks);
        }

        // Concurrent misses are not coalesced: a caller that stops polling must not hold up a commit.
        if let Some(bytes) = self.read_checkpoint_range(state.checkpoint, subfile.byte_range()).await?
            && let Ok(Ok(blocks)) = skald_runtime::blocking(move || decode_day(subfile, bytes)).await
        {
            self.day_cache.insert(key, blocks.clone());
            return Ok(blocks);
        }

        // The subfile is missing or corrupt. Another caller may recover the day while this one waits for the lock.
        let _guard = self.replay_lock.lock().await;
        match self.day_cache.get(&key) {
            Some(blocks) => Ok(blocks),
            None => Box::pin(self.replay_day(state, date)).await,
        }
    }

    /// Reads from a single-file checkpoint (part 1 of 1).
    async fn read_checkpoint_range(&self, version: i64, range: Range<u64>) -> Result<Option<Bytes>> {
        let path = checkpoint_path(&self.path, version, 1, 1);
        read_range_if_exists(&self.store, &path, range)
            .await
            .map_err(|e| self.store_error("read the table", e))
    }

    /// Recovers a day of an unreadable checkpoint by replaying the log up to its version. Caches all of its days.
    async fn replay_day(&self, state: &TableState, date: i32) -> Result<DayBlocks> {
        let version = state.checkpoint;
        self.metrics.count_corruption(ObjectKind::DeltaLog);
        tracing::warn!(
            tenant = %self.tenant,
            version,
            "failed to read a day of the checkpoint, replaying the Delta log"
        );
        self.rebase_soon();

        let replayed = match self.at_version(version).await {
            Ok(Some(snapshot)) => snapshot,
            Err(error @ Error::Store { .. }) => return Err(error),
            // The next load finds a newer checkpoint, or reports the corruption, which may start a repair.
            Ok(None) | Err(_) => {
                self.verifies_checkpoint.store(true, Ordering::Relaxed);
                *self.cached.lock() = None;
                return Err(self.corrupt(format!("checkpoint {version} is missing or corrupt")));
            }
        };

        for (date, day) in &state.days {
            if let Some(stored) = day.stored {
                let key = (self.tenant.clone(), stored.subfile.hash);
                self.day_cache.insert(key, replayed.blocks_for_date(*date).into());
            }
        }
        Ok(replayed.blocks_for_date(date).into())
    }

    /// Makes the next refresh look for a newer checkpoint.
    pub(super) fn rebase_soon(&self) {
        // The last check now appears to be arbitrarily many commits ago.
        self.last_rebase_check.lock().version = i64::MIN;
    }

    /// Returns `state`, or the table reloaded from a newer checkpoint if it is time to move on to one.
    pub(super) async fn rebase_if_due(&self, state: Arc<TableState>) -> Arc<TableState> {
        let last = *self.last_rebase_check.lock();
        let max_commits = self.config.checkpoint_interval.saturating_mul(REBASE_CHECKPOINT_INTERVALS);
        let is_due =
            state.version.abs_diff(last.version) >= max_commits || last.at.elapsed() >= REBASE_INTERVAL;
        if !is_due || state.version == state.checkpoint || state.is_self_contained() {
            return state;
        }

        *self.last_rebase_check.lock() = RebaseCheck { version: state.version, at: Instant::now() };
        if !matches!(self.read_checkpoint_hint().await, Ok(Some(latest)) if latest > state.checkpoint) {
            return state;
        }
        match Box::pin(self.load()).await {
            Ok(loaded) if loaded.version >= state.version => loaded,
            // The current state stays valid, and the next check tries again.
            _ => state,
        }
    }
}

fn decode_day(subfile: Subfile, bytes: Bytes) -> std::result::Result<DayBlocks, LogError> {
    let mut replay = Replay::default();
    checkpoint::read_subfile(subfile.verify(bytes)?, &mut replay)?;
    let mut blocks = replay.changes.adds;
    blocks.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(blocks.into())
}
