//! One tenant's entries in memory: the segment that grows, and the sealed ones on their way to the table.
//!
//! All of it is under one lock, and a push takes its place in the log under the same lock. So segments hold LSNs
//! without gaps or overlaps, in order, and "the table has everything up to LSN n" says which segments may go. A query
//! sees what the lock holds at one instant, without what its version of the table has ([`sealed`]).
//!
//! A push enters a segment when the log has it ([`arrivals`]). So nothing is shown, written or taken for a copy that may
//! still be refused.

mod arrivals;
mod pending;
pub(crate) mod refusal;
mod sealed;
mod streams;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use skald_model::{Batch, Error, Result, TenantId, Timestamp};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::push_lists::PushLists;
use crate::segment::{HeldBatch, Inserted, Segment};
use crate::table::TableCoverage;
use crate::wal::Lsn;
use crate::write_through::WaitingPushes;
use arrivals::Arrivals;
pub(crate) use sealed::{ReleasedSegments, SealReason};
use sealed::{SealedSegment, SealedSegments};
use streams::LiveStreams;
pub(crate) use streams::{CheckedPush, PushBounds};

/// The outcome of a tenant's flushes until now.
#[derive(Clone, Debug, Default)]
pub(crate) struct FlushProgress {
    /// The table has all records up to this one.
    pub(crate) covered: Lsn,
    /// The number of tries that failed since the start of the process.
    pub(crate) failures: u64,
    /// The error of the last try, until one succeeds.
    pub(crate) error: Option<Error>,
}

/// A tenant with its entries in memory.
#[derive(Debug)]
pub(crate) struct Tenant {
    pub(crate) id: TenantId,
    state: Mutex<TenantState>,
    progress: watch::Sender<FlushProgress>,
    /// The pushes that are acknowledged when the table has them.
    pub(crate) waiting: Mutex<WaitingPushes>,
}

/// The part of a tenant that its lock guards.
#[derive(Debug)]
pub(crate) struct TenantState {
    active: Segment,
    active_since: Timestamp,
    pub(crate) arrivals: Arrivals,
    pub(crate) sealed: SealedSegments,
    streams: LiveStreams,
    /// Other ingesters keep the tenant's streams, too.
    is_replicated: bool,
    /// The tenant waits for a flush or is in one.
    is_scheduled: bool,
    /// The next flush comes no sooner.
    flush_at: Option<Instant>,
    /// The number of flushes in a row that failed.
    failures: u32,
    used_at: Timestamp,
    is_retired: bool,
}

/// The age and size of the segment that grows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ActiveSegment {
    /// The time at which its first entry came.
    pub(crate) since: Timestamp,
    /// The lowest second of its stamps.
    pub(crate) oldest_second: i64,
    pub(crate) bytes: usize,
}

impl Tenant {
    /// Returns a tenant without entries. `is_replicated` if other ingesters keep its streams, too.
    pub(crate) fn new(id: TenantId, now: Timestamp, is_replicated: bool) -> Self {
        let state = TenantState {
            active: Segment::new(is_replicated),
            active_since: now,
            arrivals: Arrivals::default(),
            sealed: SealedSegments::new(is_replicated),
            streams: LiveStreams::default(),
            is_replicated,
            is_scheduled: false,
            flush_at: None,
            failures: 0,
            used_at: now,
            is_retired: false,
        };
        let progress = watch::Sender::new(FlushProgress::default());
        Self { id, state: Mutex::new(state), progress, waiting: Mutex::default() }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, TenantState> {
        self.state.lock()
    }

    pub(crate) fn progress(&self) -> watch::Receiver<FlushProgress> {
        self.progress.subscribe()
    }

    pub(crate) fn report_covered(&self, lsn: Lsn) {
        self.progress.send_modify(|p| {
            p.covered = p.covered.max(lsn);
            p.error = None;
        });
    }

    pub(crate) fn report_failure(&self, error: Error) {
        self.progress.send_modify(|p| {
            p.failures += 1;
            p.error = Some(error);
        });
    }
}

/// Pushes and queries.
impl TenantState {
    /// Returns true if the tenant was taken out of the map, so that a new one has to be made.
    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired
    }

    /// Checks a push against the out-of-order window and the limits.
    pub(crate) fn check(&mut self, batch: &Batch, bounds: &PushBounds<'_>) -> CheckedPush {
        self.used_at = bounds.now;
        self.streams.check(batch, bounds)
    }

    /// Remembers the times of a replayed batch and returns the number of new streams.
    pub(crate) fn learn(&mut self, batch: &Batch, now: Timestamp) -> usize {
        self.used_at = now;
        self.streams.learn(batch, now)
    }

    /// Adds a logged batch.
    pub(crate) fn insert(&mut self, held: Arc<HeldBatch>, now: Timestamp) -> Inserted {
        if self.active.is_empty() {
            self.active_since = now;
        }
        self.active.insert(held)
    }

    /// Returns the segments that hold what `version` of the table lacks, the oldest first. `None` if the ingester has to look
    /// at the table before it can tell.
    pub(crate) fn visible_at(&mut self, version: i64, now: Timestamp) -> Result<Option<Vec<Arc<Segment>>>> {
        self.used_at = now;
        let Some(mut segments) = self.sealed.visible_at(version)? else { return Ok(None) };
        if !self.active.is_empty() {
            segments.push(Arc::new(self.active.frozen()));
        }
        Ok(Some(segments))
    }

    /// Forgets streams that were idle since `idle_since`.
    pub(crate) fn forget_idle(&mut self, idle_since: Timestamp) {
        self.streams.forget_idle(idle_since);
    }

    /// Returns the number of live streams.
    pub(crate) fn streams_len(&self) -> usize {
        self.streams.len()
    }

    /// Marks the tenant as retired if it has no entries and no streams, and nobody has used it since `idle_since`.
    pub(crate) fn retire(&mut self, idle_since: Timestamp) -> bool {
        let is_empty = self.active.is_empty()
            && self.arrivals.is_empty()
            && self.sealed.is_empty()
            && self.streams.len() == 0;
        self.is_retired = is_empty && !self.is_scheduled && self.used_at < idle_since;
        self.is_retired
    }
}

/// The way to the table.
impl TenantState {
    /// Returns the bytes of the segment that grows.
    pub(crate) fn active_bytes(&self) -> usize {
        self.active.all_bytes()
    }

    /// Returns age and size of the segment that grows; `None` if it is empty.
    pub(crate) fn active(&self) -> Option<ActiveSegment> {
        let (oldest_second, _) = self.active.seconds()?;
        Some(ActiveSegment { since: self.active_since, oldest_second, bytes: self.active.memory_bytes() })
    }

    /// Returns the lowest second of the stamps that the table does not have.
    pub(crate) fn oldest_second(&self) -> Option<i64> {
        let active = self.active.seconds().map(|(lowest, _)| lowest);
        self.sealed.oldest_second().into_iter().chain(active).chain(self.arrivals.oldest_second()).min()
    }

    /// Seals the growing segment. Returns its bytes, or `None` if it is empty.
    pub(crate) fn seal(&mut self, reason: SealReason, now: Timestamp) -> Option<usize> {
        let records = self.active.lsns()?;
        let segment = std::mem::replace(&mut self.active, Segment::new(self.is_replicated));
        let bytes = segment.memory_bytes();
        self.sealed.push(SealedSegment::new(segment, records, reason, now));
        Some(bytes)
    }

    /// Returns true if a flush has to be queued now, and counts it as queued.
    pub(crate) fn schedule(&mut self, now: Instant) -> bool {
        let is_due =
            !self.is_scheduled && !self.sealed.is_empty() && self.flush_at.is_none_or(|at| at <= now);
        self.is_scheduled |= is_due;
        is_due
    }

    /// Lets the next flush come at once, and shortens the time that it waits for other replicas.
    pub(crate) fn hurry(&mut self) {
        self.flush_at = None;
        self.sealed.hurry();
    }

    /// Lets the next flush come at once, and write everything that is sealed. Returns its last record.
    pub(crate) fn write_through(&mut self) -> Option<Lsn> {
        self.flush_at = None;
        self.sealed.write_through();
        self.sealed.last_record()
    }

    /// Notes that a flush has come as far as it could. The next one comes no sooner than `next`, unless a segment is to be
    /// written through since the flush began.
    pub(crate) fn flush_succeeded(&mut self, next: Option<Instant>) {
        self.is_scheduled = false;
        self.failures = 0;
        self.flush_at = next.filter(|_| !self.sealed.is_written_through());
    }

    /// Notes that a flush has failed. Returns the pause before the next one, which `pause` makes from the number of failures
    /// in a row.
    pub(crate) fn flush_failed(&mut self, now: Instant, pause: impl Fn(u32) -> Duration) -> Duration {
        self.is_scheduled = false;
        self.failures = self.failures.saturating_add(1);
        let pause = pause(self.failures);
        self.flush_at = Some(now + pause);
        pause
    }

    /// Begins a look at the table: returns the second since which its lists of pushes matter, and the lists that are known
    /// already. `None` if nothing waits for the table.
    pub(crate) fn begin_look(&mut self) -> Option<(i64, PushLists)> {
        if self.sealed.is_empty() {
            return None;
        }
        Some((self.oldest_second()?, self.sealed.take_lists()))
    }

    /// Lets go of what the table has, as a look at it tells.
    pub(crate) fn settle(&mut self, table: TableCoverage) -> ReleasedSegments {
        let released = self.sealed.settle(table);
        // Only the commit of a process before this one, late on its way, can reach into the growing segment.
        if let Some(covered) = table.covered
            && self.active.lsns().is_some_and(|(first, _)| first <= covered)
        {
            self.active = self.active.without(covered);
            self.sealed.note_release(table.version);
        }
        self.sealed.forget_lists(self.oldest_second().unwrap_or(i64::MAX));
        released
    }
}
