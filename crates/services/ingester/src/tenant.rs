//! Per-tenant in-memory state: the active memtable and the sealed ones that await a flush.
//!
//! One lock guards the state, and a push gets its LSN under that lock. Memtables therefore cover ordered LSN
//! ranges without gaps or overlaps, and the table's flushed LSN determines which memtables can be released. A
//! query reads a consistent view of the state, minus the data in its table version ([`sealed`]).
//!
//! A push enters a memtable only after its WAL write has succeeded ([`in_flight`]). A push that may still fail
//! is never queried, flushed or used for deduplication.
//!
//! A flush worker serves the tenant in *steps*. Each step first *refreshes* the table state, which means reading
//! what this ingester and other replicas have already flushed, and then makes at most one commit.

mod in_flight;
mod pending;
pub(crate) mod rejection;
mod sealed;
mod streams;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use skald_model::time::TimestampExt;
use skald_model::{Batch, Error, Result, TenantId, Timestamp};
use skald_runtime::memory::MemoryBudget;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::fence::Fence;
use crate::memtable::{BufferedBatch, InsertStats, Memtable};
use crate::push_lists::{PushListCache, QueryLists};
use crate::table::TableWatermark;
use crate::wal::Lsn;
use crate::write_through::WriteThroughWaiters;
use in_flight::InFlightPushes;
pub(crate) use sealed::{DuePart, ReleasedMemtables, SealReason};
use sealed::{SealedMemtable, SealedMemtables};
use streams::ActiveStreams;
pub(crate) use streams::{CheckedPush, PushContext};

/// A flush step that runs this long counts as hanging.
const STALLED_AFTER: Duration = Duration::from_secs(10);

/// A tenant's flush progress, published on a watch channel.
#[derive(Clone, Debug, Default)]
pub(crate) struct FlushProgress {
    /// All records up to this LSN are flushed.
    pub(crate) flushed_lsn: Lsn,
    /// Number of failed flush attempts since the process started.
    pub(crate) failures: u64,
    /// Error from the last attempt. Cleared when `flushed_lsn` is next reported.
    pub(crate) error: Option<Error>,
}

/// A tenant and its in-memory entries.
#[derive(Debug)]
pub(crate) struct Tenant {
    pub(crate) id: TenantId,
    state: Mutex<TenantState>,
    progress: watch::Sender<FlushProgress>,
    /// Wakes waiters in order of arrival. `progress` picks a random order, which a simulation cannot reproduce.
    flushed: Notify,
    /// Write-through pushes, which are acknowledged only after they are flushed.
    pub(crate) write_through_waiters: Mutex<WriteThroughWaiters>,
    pub(crate) fence: Fence,
    pub(crate) query_lists: tokio::sync::Mutex<QueryLists>,
}

/// The mutable state of a [`Tenant`].
#[derive(Debug)]
pub(crate) struct TenantState {
    active: Memtable,
    active_since: Timestamp,
    /// The LSN of the newest record that was inserted.
    inserted_lsn: Option<Lsn>,
    /// The latest receive time of all inserted pushes, in Unix seconds.
    pub(crate) latest_second: i64,
    pub(crate) in_flight: InFlightPushes,
    pub(crate) sealed: SealedMemtables,
    streams: ActiveStreams,
    /// Whether the tenant's streams are replicated to other ingesters.
    is_replicated: bool,
    /// Whether a flush is queued or running.
    is_scheduled: bool,
    /// Earliest time for the next flush.
    next_flush_at: Option<Instant>,
    /// When the running flush step started.
    flush_started_at: Option<Timestamp>,
    /// Number of flush attempts that failed since the last success.
    consecutive_failures: u32,
    /// When the first of them failed, and the error of the last.
    flush_failure: Option<(Timestamp, String)>,
    last_used_at: Timestamp,
    /// Whether the tenant was evicted from the ingester's tenant map.
    is_retired: bool,
}

/// The age and size of the active memtable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ActiveMemtable {
    /// When the first entry was inserted.
    pub(crate) since: Timestamp,
    /// Receive time of the oldest push, in Unix seconds.
    pub(crate) oldest_second: i64,
    pub(crate) bytes: usize,
}

/// What a refresh of the table state starts from.
pub(crate) struct Refresh {
    /// The Unix second from which the blocks' push lists (the IDs of the pushes that they contain) are needed.
    pub(crate) since: i64,
    /// The lists that were read before.
    pub(crate) lists: PushListCache,
}

impl Tenant {
    /// Creates a tenant without entries. Its active streams are charged to `stream_memory`.
    pub(crate) fn new(
        id: TenantId,
        now: Timestamp,
        is_replicated: bool,
        stream_memory: &MemoryBudget,
    ) -> Self {
        let state = TenantState {
            active: Memtable::new(is_replicated),
            active_since: now,
            inserted_lsn: None,
            latest_second: 0,
            in_flight: InFlightPushes::default(),
            sealed: SealedMemtables::new(is_replicated),
            streams: ActiveStreams::new(stream_memory),
            is_replicated,
            is_scheduled: false,
            next_flush_at: None,
            flush_started_at: None,
            consecutive_failures: 0,
            flush_failure: None,
            last_used_at: now,
            is_retired: false,
        };

        let progress = watch::Sender::new(FlushProgress::default());
        Self {
            id,
            state: Mutex::new(state),
            progress,
            flushed: Notify::new(),
            write_through_waiters: Mutex::default(),
            fence: Fence::default(),
            query_lists: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, TenantState> {
        self.state.lock()
    }

    pub(crate) fn progress(&self) -> watch::Receiver<FlushProgress> {
        self.progress.subscribe()
    }

    pub(crate) fn report_flushed(&self, lsn: Lsn) {
        self.progress.send_modify(|progress| {
            progress.flushed_lsn = progress.flushed_lsn.max(lsn);
            progress.error = None;
        });
        self.flushed.notify_waiters();
    }

    /// Waits until the table has all records up to `lsn`.
    pub(crate) async fn wait_for_flush(&self, lsn: Lsn) {
        loop {
            let flushed = self.flushed.notified();
            if self.progress.borrow().flushed_lsn >= lsn {
                return;
            }
            flushed.await;
        }
    }

    pub(crate) fn report_failure(&self, error: Error) {
        self.progress.send_modify(|progress| {
            progress.failures += 1;
            progress.error = Some(error);
        });
    }
}

/// Pushes and queries.
impl TenantState {
    /// Returns `true` if the tenant was removed from the tenant map. The caller must then look it up again.
    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired
    }

    /// Checks a push against the out-of-order window, the stream limit and the per-stream rate limit.
    pub(crate) fn check(&mut self, batch: &Batch, context: &PushContext<'_>) -> CheckedPush {
        self.last_used_at = context.now;
        self.streams.check(batch, context)
    }

    /// Tracks the streams of a replayed batch. Returns the number of new streams.
    pub(crate) fn track_replayed(&mut self, batch: &Batch, now: Timestamp) -> usize {
        self.last_used_at = now;
        self.streams.track_replayed(batch, now)
    }

    /// Inserts a logged batch into the active memtable.
    pub(crate) fn insert(&mut self, batch: Arc<BufferedBatch>, now: Timestamp) -> InsertStats {
        if self.active.is_empty() {
            self.active_since = now;
        }
        self.inserted_lsn = Some(batch.lsn);
        self.latest_second = self.latest_second.max(batch.stamp.second);
        self.active.insert(batch)
    }

    /// Returns `true` if the record `lsn`, or a later one, was inserted.
    pub(crate) fn has_inserted(&self, lsn: Lsn) -> bool {
        self.inserted_lsn >= Some(lsn)
    }

    /// Returns the memtables with entries that are not in table `version`, oldest first. Returns `None` if it
    /// is unknown which entries that version contains. The caller must then *refresh*, that is, read the
    /// flushed LSN from the table, and try again.
    pub(crate) fn visible_at(&mut self, version: i64, now: Timestamp) -> Result<Option<Vec<Arc<Memtable>>>> {
        self.last_used_at = now;
        let Some(mut memtables) = self.sealed.visible_at(version, now)? else { return Ok(None) };
        if !self.active.is_empty() {
            memtables.push(Arc::new(self.active.read_view()));
        }
        Ok(Some(memtables))
    }

    /// Evicts streams that have received no push since `idle_since`.
    pub(crate) fn evict_idle_streams(&mut self, idle_since: Timestamp) {
        self.streams.evict_idle(idle_since);
    }

    /// Returns the number of active streams.
    pub(crate) fn stream_count(&self) -> usize {
        self.streams.len()
    }

    /// Retires the tenant if it has no entries or streams and has been unused since `idle_since`. Returns
    /// `true` if it is retired.
    pub(crate) fn try_retire(&mut self, idle_since: Timestamp) -> bool {
        let is_empty = self.active.is_empty()
            && self.in_flight.is_empty()
            && self.sealed.is_empty()
            && self.streams.len() == 0;
        self.is_retired = is_empty && !self.is_scheduled && self.last_used_at < idle_since;
        self.is_retired
    }
}

/// Sealing and flushing.
impl TenantState {
    /// Returns the size of the active memtable in bytes.
    pub(crate) fn active_bytes(&self) -> usize {
        self.active.total_bytes()
    }

    /// Returns the age and size of the active memtable, or `None` if it is empty.
    pub(crate) fn active(&self) -> Option<ActiveMemtable> {
        let oldest_second = self.active.received_range()?.min;
        Some(ActiveMemtable { since: self.active_since, oldest_second, bytes: self.active.memory_bytes() })
    }

    /// Returns the receive time of the oldest unflushed push, in Unix seconds.
    pub(crate) fn oldest_second(&self) -> Option<i64> {
        let active = self.active.received_range().map(|received| received.min);
        [self.sealed.oldest_second(), active, self.in_flight.oldest_second()].into_iter().flatten().min()
    }

    /// Returns the LSN of the oldest record in a memtable.
    pub(crate) fn oldest_lsn(&self) -> Option<Lsn> {
        self.sealed.first_lsn().or(self.active.lsn_range().map(|lsns| lsns.min))
    }

    /// Seals the active memtable. Returns its reserved bytes, or `None` if it is empty.
    pub(crate) fn seal(&mut self, reason: SealReason, now: Timestamp) -> Option<usize> {
        let lsn_range = self.active.lsn_range()?;
        let memtable = std::mem::replace(&mut self.active, Memtable::new(self.is_replicated));
        let bytes = memtable.memory_bytes();
        self.sealed.push(SealedMemtable::new(memtable, lsn_range, reason, now));
        // The wait for another replica to flush an older memtable must not delay this one.
        if self.consecutive_failures == 0 {
            self.next_flush_at = None;
        }
        Some(bytes)
    }

    /// If a flush is due, marks it as scheduled and returns `true`. The caller must then queue it.
    pub(crate) fn try_schedule(&mut self, now: Instant) -> bool {
        let is_due =
            !self.is_scheduled && !self.sealed.is_empty() && self.next_flush_at.is_none_or(|at| at <= now);
        if is_due {
            self.is_scheduled = true;
        }
        is_due
    }

    /// Makes the next flush due immediately. Also shortens the time for which this ingester waits for another
    /// replica to flush a stream first ([`crate::takeover`]).
    pub(crate) fn expedite(&mut self) {
        self.next_flush_at = None;
        self.sealed.expedite();
    }

    /// Makes all sealed memtables due immediately, without waiting for other replicas, because a write-through
    /// push is waiting for them. Returns their last LSN.
    pub(crate) fn write_through(&mut self) -> Option<Lsn> {
        self.next_flush_at = None;
        self.sealed.write_through();
        self.sealed.last_lsn()
    }

    /// Returns `true` if the last flush step failed or the running one hangs ([`crate::stalled`]).
    pub(crate) fn is_stalled(&self, now: Timestamp) -> bool {
        self.consecutive_failures > 0
            || self.flush_started_at.is_some_and(|at| now.since(at) >= STALLED_AFTER)
    }

    /// Records the start of a flush step.
    pub(crate) fn flush_started(&mut self, now: Timestamp) {
        self.flush_started_at = Some(now);
    }

    /// Records a successful flush step. Delays the next one until `next`, unless a write-through is pending.
    pub(crate) fn flush_succeeded(&mut self, next: Option<Instant>) {
        self.is_scheduled = false;
        self.flush_started_at = None;
        self.consecutive_failures = 0;
        self.flush_failure = None;
        self.next_flush_at = if self.sealed.is_written_through() { None } else { next };
    }

    /// Records a failed flush attempt and returns the retry delay, which `backoff` computes from the number
    /// of consecutive failures.
    pub(crate) fn flush_failed(&mut self, now: Instant, backoff: impl Fn(u32) -> Duration) -> Duration {
        self.is_scheduled = false;
        self.flush_started_at = None;
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);

        let delay = backoff(self.consecutive_failures);
        self.next_flush_at = Some(now + delay);
        delay
    }

    /// Records why the last flush attempt has failed.
    pub(crate) fn set_flush_error(&mut self, now: Timestamp, error: String) {
        let since = self.flush_failure.as_ref().map_or(now, |(since, _)| *since);
        self.flush_failure = Some((since, error));
    }

    /// Returns since when flushes fail, and why, unless there is nothing left to flush.
    pub(crate) fn flush_failure(&self) -> Option<(Timestamp, String)> {
        if self.sealed.is_empty() { None } else { self.flush_failure.clone() }
    }

    /// Starts a refresh of the table state. Returns `None` if there are no sealed memtables.
    pub(crate) fn begin_refresh(&mut self) -> Option<Refresh> {
        if self.sealed.is_empty() {
            return None;
        }
        Some(Refresh { since: self.oldest_second()?, lists: self.sealed.take_lists() })
    }

    /// Releases the entries that `table` reports as flushed.
    pub(crate) fn release_flushed(&mut self, table: TableWatermark, now: Timestamp) -> ReleasedMemtables {
        let released = self.sealed.release_flushed(table, now);

        // This process never flushes the active memtable. However, a commit that the previous process sent can
        // take effect after this one has replayed the same records from the WAL into that memtable.
        if let Some(flushed_lsn) = table.flushed_lsn
            && self.active.lsn_range().is_some_and(|lsns| lsns.min <= flushed_lsn)
        {
            self.active = self.active.after_lsn(flushed_lsn);
            self.sealed.record_release(table.version);
        }

        self.sealed.evict_lists(self.oldest_second().unwrap_or(i64::MAX));
        released
    }
}
