//! Flush queue: a tenant's sealed memtables and their visibility to queries.
//!
//! A sealed memtable is immutable. It covers a range of log sequence numbers (LSNs) in the write-ahead log
//! (WAL). With replication, the replicas of each stream flush it [in turn](crate::takeover). One commit thus
//! writes only a *part* of a memtable: the streams that are due.
//!
//! Flushing takes the same steps with and without replication:
//!
//! 1. A table refresh determines what is already flushed ([`SealedMemtables::release_flushed`]): the records
//!    that this ingester committed, and the pushes named in other replicas' push lists.
//! 2. The rest is written when it becomes due for this replica ([`SealedMemtables::next_part`]). Without
//!    replication, the entire memtable is due immediately.
//! 3. Flushed pushes are released from memory. Fully flushed memtables are released from the WAL, oldest first.
//!
//! # Snapshot consistency
//! A query reads one table version, plus the in-memory entries that are not in that version
//! ([`SealedMemtables::visible_at`]). A released entry is only guaranteed to be in the version at which it was
//! released and in later ones, so queries at older versions are rejected. While a commit is in flight or its
//! outcome is unknown, a query at a version newer than the last observed one needs a table refresh first.
//!
//! A rejected query starts over. With replication it makes several rounds of calls, and would starve if flushes
//! followed each other faster than that. For a while after a rejection, flushed entries therefore *linger*: they stay
//! visible to queries at older versions.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rustc_hash::FxHashMap;
use skald_model::time::TimestampExt;
use skald_model::{Error, Kind, Result, StreamId, Timestamp};
use xxhash_rust::xxh3::Xxh3;

use super::pending::{PendingPushes, push_list};
use crate::memtable::{Bounds, Memtable, StreamSelection};
use crate::push_lists::PushListCache;
use crate::table::{FlushPart, PartWatermark, TableWatermark};
use crate::takeover::TakeoverDelay;
use crate::wal::Lsn;

/// How long after a rejected query flushed entries linger, unless memory is short.
const LINGER_TIME: Duration = Duration::from_secs(15);

/// Why a memtable was sealed. Used as a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SealReason {
    /// Its epoch ended.
    Epoch,
    /// It reached the size limit.
    Full,
    /// The memory budget is nearly exhausted.
    Memory,
    /// It pins old segment files of a WAL that exceeds its size target.
    WalSize,
    /// A flush was requested explicitly.
    Forced,
    /// WAL replay reached its memory ceiling.
    Replay,
    /// Its newest pushes have no write quorum and must be flushed before they are acknowledged.
    WriteThrough,
}

impl SealReason {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            SealReason::Epoch => "max_age",
            SealReason::Full => "full",
            SealReason::Memory => "memory",
            SealReason::WalSize => "log",
            SealReason::Forced => "forced",
            SealReason::Replay => "replay",
            SealReason::WriteThrough => "write_through",
        }
    }
}

/// A tenant's sealed memtables, oldest first, and its last observed table state.
#[derive(Debug, Default)]
pub(crate) struct SealedMemtables {
    queue: VecDeque<SealedMemtable>,
    /// Oldest first.
    lingering: Vec<SupersededView>,
    /// When a query was last rejected, if that was within [`LINGER_TIME`].
    rejected_at: Option<Timestamp>,
    /// Whether other ingesters replicate the same streams, so that blocks need push lists.
    is_replicated: bool,
    push_lists: PushListCache,
    /// All records up to this LSN are flushed.
    flushed_lsn: Option<Lsn>,
    /// The flushed LSN that the latest commit establishes if it succeeds.
    committing_lsn: Option<Lsn>,
    /// `None` until the first table refresh.
    versions: Option<TableVersions>,
}

/// The table versions that determine which in-memory entries a query sees.
#[derive(Clone, Copy, Debug)]
struct TableVersions {
    /// All released entries are in this version and in all later ones.
    released: i64,
    /// The newest version that the ingester has observed.
    observed: i64,
}

/// An immutable memtable that awaits a flush.
#[derive(Debug)]
pub(crate) struct SealedMemtable {
    memtable: Arc<Memtable>,
    /// First and last LSN, inclusive.
    lsn_range: Bounds<Lsn>,
    pub(crate) reason: SealReason,
    /// Number of streams when the memtable was sealed.
    pub(crate) stream_count: usize,
    /// What the remaining pushes have reserved.
    bytes: usize,
    pending: PendingPushes,
    /// Index in the [`PushListCache`] of the first list not yet applied to `pending`.
    next_list: u64,
    /// The streams that still have unflushed entries, or `None` if all of them do.
    unflushed: Option<Arc<Memtable>>,
    sealed_at: Timestamp,
    /// When another replica last flushed some of a stream, in this memtable or an older one. That restarts the stream's
    /// takeover delay, unless the memtable is expedited.
    advanced_at: FxHashMap<StreamId, Timestamp>,
    /// Whether a caller is waiting for the flush, which shortens the wait for other replicas
    /// ([`TakeoverDelay`]).
    is_expedited: bool,
    /// Whether the memtable is due immediately, regardless of replica position.
    is_written_through: bool,
    /// When the first attempt to flush the current part started.
    first_attempt_at: Option<Timestamp>,
}

/// What queries saw of a memtable before some or all of it was released.
#[derive(Debug)]
struct SupersededView {
    /// Identifies the memtable.
    last_lsn: Lsn,
    visible: Arc<Memtable>,
    /// A table version that contains the released entries.
    version: i64,
}

/// A part of a memtable that this replica is due to flush.
#[derive(Debug)]
pub(crate) struct DuePart {
    pub(crate) part: FlushPart,
    /// Number of streams taken over from a replica that did not flush them in time.
    pub(crate) taken_over: usize,
    selection: Vec<StreamSelection>,
    /// LSN range of the source memtable, which identifies it in the queue.
    lsn_range: Bounds<Lsn>,
}

/// Flushed memtables that were removed from the queue.
#[derive(Debug, Default)]
pub(crate) struct ReleasedMemtables {
    pub(crate) memtables: Vec<SealedMemtable>,
    /// What they and the flushed pushes of other memtables had reserved.
    pub(crate) bytes: usize,
    /// The new flushed LSN, or `None` if it did not advance.
    pub(crate) flushed_lsn: Option<Lsn>,
    /// A table version that contains the flushed records.
    pub(crate) version: i64,
}

impl SealedMemtables {
    pub(super) fn new(is_replicated: bool) -> Self {
        Self { is_replicated, ..Self::default() }
    }

    pub(super) fn push(&mut self, sealed: SealedMemtable) {
        self.queue.push_back(sealed);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns the bytes that the memtables have reserved.
    pub(crate) fn bytes(&self) -> usize {
        self.queue.iter().map(|sealed| sealed.bytes).sum()
    }

    /// Returns the first LSN of the oldest sealed memtable.
    pub(super) fn first_lsn(&self) -> Option<Lsn> {
        self.queue.front().map(|sealed| sealed.lsn_range.min)
    }

    /// Returns the last LSN of the newest sealed memtable.
    pub(crate) fn last_lsn(&self) -> Option<Lsn> {
        self.queue.back().map(|sealed| sealed.lsn_range.max)
    }

    /// Returns the earliest receive time in the sealed memtables, in Unix seconds.
    pub(super) fn oldest_second(&self) -> Option<i64> {
        self.queue
            .iter()
            .filter_map(|sealed| sealed.memtable.received_range())
            .map(|received| received.min)
            .min()
    }

    /// Returns how long ago the newest memtable was sealed.
    pub(crate) fn age(&self, now: Timestamp) -> Option<Duration> {
        self.queue.back().map(|sealed| now.since(sealed.sealed_at))
    }

    /// Shortens the takeover delay of all sealed memtables.
    pub(crate) fn expedite(&mut self) {
        for sealed in &mut self.queue {
            sealed.is_expedited = true;
        }
    }

    /// Makes all sealed memtables due immediately, regardless of replica position.
    pub(super) fn write_through(&mut self) {
        for sealed in &mut self.queue {
            sealed.is_written_through = true;
        }
    }

    /// Returns `true` if a write-through is pending for any memtable.
    pub(super) fn is_written_through(&self) -> bool {
        self.queue.iter().any(|sealed| sealed.is_written_through)
    }

    /// Returns the memtables with entries that are not in table `version`, oldest first. Returns `None` if the
    /// caller must refresh the table state first.
    pub(super) fn visible_at(&mut self, version: i64, now: Timestamp) -> Result<Option<Vec<Arc<Memtable>>>> {
        let Some(TableVersions { released, observed }) = self.versions else { return Ok(None) };
        if version < released {
            self.rejected_at = self.is_replicated.then_some(now);
            return Err(Error::new(
                Kind::SnapshotTooOld,
                format!(
                    "table version {version} is too old: entries flushed up to version {released} are no longer in memory"
                ),
            ));
        }

        // In comparisons of optional LSNs, `None` is less than any LSN.
        let has_unconfirmed_commit = self.committing_lsn > self.flushed_lsn;
        if has_unconfirmed_commit && version > observed {
            return Ok(None);
        }

        let mut visible: BTreeMap<_, _> =
            self.queue.iter().map(|sealed| (sealed.lsn_range.max, sealed.visible())).collect();
        // Undo the releases after `version`, from the newest to the oldest.
        for view in self.lingering.iter().rev().filter(|view| view.version > version) {
            visible.insert(view.last_lsn, &view.visible);
        }
        Ok(Some(visible.into_values().cloned().collect()))
    }

    /// Ends the lingering once its time is up, or if the clock was set back.
    pub(crate) fn expire_lingering(&mut self, now: Timestamp) {
        if self.rejected_at.take_if(|at| now.since(*at).max(at.since(now)) >= LINGER_TIME).is_some() {
            self.release_lingering();
        }
    }

    pub(crate) fn release_lingering(&mut self) {
        for view in std::mem::take(&mut self.lingering) {
            self.record_release(view.version);
        }
    }

    /// Takes the cached push lists, so that a table refresh can extend them without holding the tenant lock.
    pub(super) fn take_lists(&mut self) -> PushListCache {
        std::mem::take(&mut self.push_lists)
    }

    /// Puts back the lists from [`Self::take_lists`].
    pub(crate) fn restore_lists(&mut self, lists: PushListCache) {
        self.push_lists = lists;
    }

    /// Evicts the push lists of blocks whose entries were all received before Unix time `second`.
    pub(super) fn evict_lists(&mut self, second: i64) {
        self.push_lists.evict_before(second);
    }

    /// Releases the entries that `table` or the cached push lists report as flushed.
    pub(super) fn release_flushed(&mut self, table: TableWatermark, now: Timestamp) -> ReleasedMemtables {
        let mut advanced = Vec::new();
        for sealed in &mut self.queue {
            for list in self.push_lists.iter_from(sealed.next_list) {
                advanced.extend(sealed.pending.mark_flushed(&sealed.memtable, list));
            }
            sealed.next_list = self.push_lists.next_index();
            sealed.advanced_at.extend(advanced.iter().map(|stream| (*stream, now)));
        }

        let initial = TableVersions { released: table.version, observed: table.version };
        let versions = self.versions.get_or_insert(initial);
        versions.observed = versions.observed.max(table.version);

        // A query's refresh may have read `table` before a flush read the lists.
        let version = table.version.max(self.push_lists.version.unwrap_or(table.version));
        self.release(TableWatermark { version, ..table })
    }

    /// Selects the next part to flush. `position_of` returns this ingester's position among a stream's replicas,
    /// starting at 0.
    pub(crate) fn next_part(
        &mut self,
        now: Timestamp,
        position_of: &dyn Fn(StreamId) -> usize,
        takeover: TakeoverDelay,
        abandon_after: Duration,
    ) -> Option<DuePart> {
        for (queue_index, sealed) in self.queue.iter_mut().enumerate() {
            let mut taken_over = 0;
            let selection = sealed.pending.select(|index| {
                if sealed.is_written_through {
                    return true;
                }
                let stream = sealed.memtable.streams()[index as usize].id;
                let position = position_of(stream);
                let waited = match sealed.advanced_at.get(&stream) {
                    Some(at) if !sealed.is_expedited => now.since(*at),
                    _ => now.since(sealed.sealed_at),
                };
                let is_due = takeover.has_elapsed(waited, position, sealed.is_expedited);
                if is_due && position > 0 {
                    taken_over += 1;
                }
                is_due
            });
            if selection.is_empty() {
                continue;
            }

            let is_last_part = selection.len() == sealed.pending.stream_count();
            // The flushed LSN covers all earlier records, so only the last part of the oldest memtable can
            // advance it.
            let watermark = if queue_index == 0 && is_last_part {
                PartWatermark::Complete(sealed.lsn_range.max)
            } else {
                PartWatermark::Partial(self.flushed_lsn)
            };

            let part = FlushPart {
                fingerprint: selection_hash(&sealed.memtable, &selection),
                attempt: sealed.attempt(now, abandon_after),
                pushes: self.is_replicated.then(|| push_list(&sealed.memtable, &selection)),
                known_lists: Arc::new(self.push_lists.for_later_blocks()),
                memtable: select_part(&sealed.memtable, &selection),
                watermark,
            };
            return Some(DuePart { part, taken_over, selection, lsn_range: sealed.lsn_range });
        }
        None
    }

    /// Records that a part's commit is starting. Its outcome is unknown until it succeeds or a later table
    /// refresh finds it.
    pub(crate) fn begin_commit(&mut self, due: &DuePart) {
        if let PartWatermark::Complete(last) = due.part.watermark {
            self.committing_lsn = Some(last);
        }
    }

    /// Releases a part that was committed in table `version`.
    pub(crate) fn finish_commit(&mut self, due: &DuePart, version: i64, now: Timestamp) -> ReleasedMemtables {
        if let PartWatermark::Complete(last) = due.part.watermark {
            return self.release_flushed(TableWatermark { version, flushed_lsn: Some(last) }, now);
        }

        if let Some(sealed) = self.queue.iter_mut().find(|sealed| sealed.lsn_range == due.lsn_range) {
            sealed.first_attempt_at = None;
            sealed.pending.mark_selection_flushed(&due.selection);
        }
        self.release(TableWatermark { version, flushed_lsn: None })
    }

    /// Dequeues the fully flushed memtables at the front. Drops the flushed pushes of the others.
    fn release(&mut self, table: TableWatermark) -> ReleasedMemtables {
        let previous = self.flushed_lsn;
        self.flushed_lsn = previous.max(table.flushed_lsn);

        let mut memtables = Vec::new();
        while let Some(front) = self.queue.front()
            && (front.pending.stream_count() == 0 || Some(front.lsn_range.max) <= self.flushed_lsn)
        {
            self.flushed_lsn = self.flushed_lsn.max(Some(front.lsn_range.max));
            memtables.extend(self.queue.pop_front());
        }
        self.lingering.extend(memtables.iter().map(|flushed| flushed.view_before(table.version)));

        // This process advances the flushed LSN only to the end of a memtable. However, a commit that the
        // previous process sent can take effect after this one has replayed the same records, and grouped
        // them into different memtables.
        if let Some(front) = self.queue.front_mut()
            && let Some(flushed_lsn) = self.flushed_lsn
            && front.lsn_range.min <= flushed_lsn
        {
            front.drop_flushed_records(flushed_lsn);
            self.record_release(table.version);
        }

        let mut bytes = memtables.iter().map(|flushed| flushed.bytes).sum();
        for sealed in &mut self.queue {
            if sealed.pending.take_has_shrunk() {
                self.lingering.push(sealed.view_before(table.version));
                bytes += sealed.drop_flushed_pushes();
            }
        }
        if self.rejected_at.is_none() {
            self.release_lingering();
        }

        let flushed_lsn = if self.flushed_lsn > previous { self.flushed_lsn } else { None };
        ReleasedMemtables { memtables, bytes, flushed_lsn, version: table.version }
    }

    /// Records that entries in table `version` were released, which invalidates older versions for queries.
    pub(super) fn record_release(&mut self, version: i64) {
        if let Some(versions) = &mut self.versions {
            versions.released = versions.released.max(version);
        }
    }
}

impl SealedMemtable {
    /// Seals `memtable`, whose first and last LSN are `lsn_range`.
    pub(super) fn new(
        memtable: Memtable,
        lsn_range: Bounds<Lsn>,
        reason: SealReason,
        now: Timestamp,
    ) -> Self {
        Self {
            lsn_range,
            reason,
            stream_count: memtable.streams().len(),
            bytes: memtable.memory_bytes(),
            pending: PendingPushes::new(&memtable),
            memtable: Arc::new(memtable),
            next_list: 0,
            unflushed: None,
            sealed_at: now,
            advanced_at: FxHashMap::default(),
            is_expedited: reason == SealReason::Forced,
            is_written_through: false,
            first_attempt_at: None,
        }
    }

    /// Returns the part of the memtable that is visible to queries.
    fn visible(&self) -> &Arc<Memtable> {
        self.unflushed.as_ref().unwrap_or(&self.memtable)
    }

    fn view_before(&self, version: i64) -> SupersededView {
        SupersededView { last_lsn: self.lsn_range.max, visible: self.visible().clone(), version }
    }

    /// Drops the flushed pushes, so that a few which the primary lacks do not keep a whole memtable in memory. Returns the
    /// bytes that they had reserved.
    fn drop_flushed_pushes(&mut self) -> usize {
        self.memtable = Arc::new(self.memtable.shrink_to(&self.pending.select(|_| true)));
        self.unflushed = Some(Arc::new(self.memtable.with_streams(self.pending.stream_indexes())));

        let freed = self.bytes.saturating_sub(self.memtable.memory_bytes());
        self.bytes -= freed;
        freed
    }

    /// Drops the records up to `flushed_lsn`, which must be below the memtable's last LSN.
    fn drop_flushed_records(&mut self, flushed_lsn: Lsn) {
        let unflushed = self.memtable.after_lsn(flushed_lsn);
        self.lsn_range.min = flushed_lsn + 1;
        self.pending = PendingPushes::new(&unflushed);
        self.next_list = 0;
        self.unflushed = None;
        self.memtable = Arc::new(unflushed);
    }

    /// Returns the attempt number, which is part of the block's file name. It increases every
    /// `abandon_after`, so that a flush that keeps failing writes a new file instead of committing an old one
    /// that vacuum may delete as an orphan.
    fn attempt(&mut self, now: Timestamp, abandon_after: Duration) -> u32 {
        let first_attempt_at = *self.first_attempt_at.get_or_insert(now);
        let attempt = now.since(first_attempt_at).as_nanos() / abandon_after.as_nanos().max(1);
        u32::try_from(attempt).unwrap_or(u32::MAX)
    }
}

/// Returns the selected part of a memtable, reusing the memtable if all of it is selected.
fn select_part(memtable: &Arc<Memtable>, selection: &[StreamSelection]) -> Arc<Memtable> {
    if selection.len() == memtable.streams().len() && selection.iter().all(|s| s.is_complete) {
        memtable.clone()
    } else {
        Arc::new(memtable.select(selection))
    }
}

/// Hashes the stream IDs and LSNs of a selection, so that a retried flush gets the same block name.
fn selection_hash(memtable: &Memtable, selection: &[StreamSelection]) -> u64 {
    let mut hasher = Xxh3::new();
    for StreamSelection { stream, batches, .. } in selection {
        hasher.update(&memtable.streams()[*stream as usize].id.0.to_le_bytes());
        for batch in batches {
            hasher.update(&memtable.batches().get(*batch).lsn.to_le_bytes());
        }
    }
    hasher.digest()
}

#[cfg(test)]
mod tests {
    use skald_model::PushStamp;
    use skald_model::time::SECOND;
    use skald_runtime::memory::MemoryBudget;

    use super::*;
    use crate::memtable::BufferedBatch;
    use crate::test_util::{batch, tenant};

    /// Returns a memtable with one push to one stream. `sequence` is also its LSN.
    fn memtable(sequence: u64) -> Memtable {
        let batch = batch(&tenant("t"), &[("a", &[(1, "line", "")])]);
        let stamp = PushStamp { origin: 1, sequence, ..PushStamp::default() };
        let mut memtable = Memtable::new(true);
        memtable.insert(BufferedBatch::new(
            batch,
            sequence,
            stamp,
            MemoryBudget::new(1).try_reserve(1).unwrap(),
        ));
        memtable
    }

    /// Returns `count` memtables, sealed at time 0. Table version 10 has the one numbered `flushed`.
    fn queue(count: u64, flushed: u64) -> SealedMemtables {
        let flushed = memtable(flushed);
        let mut lists = PushListCache::default();
        lists.version = Some(10);
        lists.insert("block", 0, push_list(&flushed, &PendingPushes::new(&flushed).select(|_| true)));

        let mut sealed = SealedMemtables::new(true);
        for lsn in 1..=count {
            sealed.push(SealedMemtable::new(
                memtable(lsn),
                Bounds { min: lsn, max: lsn },
                SealReason::Epoch,
                0,
            ));
        }
        sealed.restore_lists(lists);
        sealed
    }

    #[test]
    fn push_list_releases_entries_at_its_own_version() {
        let mut sealed = queue(1, 1);
        sealed.release_flushed(TableWatermark { version: 8, flushed_lsn: None }, 0);

        assert_eq!(sealed.visible_at(9, 0).unwrap_err().kind, Kind::SnapshotTooOld);
        assert!(sealed.visible_at(10, 0).unwrap().unwrap().is_empty());
    }

    #[test]
    fn unflushed_push_keeps_only_itself_in_memory() {
        let budget = MemoryBudget::new(2 << 20);
        let mut local = Memtable::new(true);
        for sequence in [1, 2] {
            let batch = batch(&tenant("t"), &[("a", &[(sequence as i64, "line", "")])]);
            let stamp = PushStamp { origin: 1, sequence, ..PushStamp::default() };
            local.insert(BufferedBatch::new(batch, sequence, stamp, budget.try_reserve(1 << 20).unwrap()));
        }
        let mut sealed = queue(0, 1);
        sealed.push(SealedMemtable::new(local, Bounds { min: 1, max: 2 }, SealReason::Full, 0));

        let released = sealed.release_flushed(TableWatermark { version: 10, flushed_lsn: None }, 0);
        assert_eq!((released.bytes, released.flushed_lsn, budget.used()), (1 << 20, None, 1 << 20));
        assert_eq!(sealed.visible_at(9, 0).unwrap_err().kind, Kind::SnapshotTooOld);

        let due =
            sealed.next_part(0, &|_| 0, TakeoverDelay::new(Duration::ZERO, false), Duration::MAX).unwrap();
        assert_eq!(due.part.memtable.streams()[0].time_bounds(), Some(Bounds { min: 2, max: 2 }));
    }

    #[test]
    fn takeover_waits_for_primary_that_is_behind_but_not_for_one_that_skipped() {
        let takeover = TakeoverDelay::new(Duration::from_secs(5), false);
        for (flushed, expected_second) in [(1, 9), (2, 5)] {
            let mut sealed = queue(2, flushed);
            sealed.release_flushed(TableWatermark { version: 10, flushed_lsn: None }, 4 * SECOND);

            let is_due =
                |second: &i64| sealed.next_part(second * SECOND, &|_| 1, takeover, Duration::MAX).is_some();
            assert_eq!((4..20).find(is_due), Some(expected_second));
        }
    }
}
