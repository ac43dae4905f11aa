//! Active streams: enforces the out-of-order window, the active stream limit and the per-stream rate limit.
//!
//! A stream is *active* from its first push until it is evicted as idle. The memory for tracking active streams
//! is bounded in one of two ways:
//!
//! - If the tenant has a stream limit, new streams beyond the limit are rejected.
//! - Otherwise, a memory budget applies. A new stream that does not fit is accepted but not tracked, so each of
//!   its pushes is checked as if it were the first.

use std::collections::hash_map::Entry;
use std::time::Duration;

use rustc_hash::FxHashMap;
use skald_model::limits::TokenBucket;
use skald_model::time::nanos;
use skald_model::{Batch, BatchStream, EntryRef, Error, Limits, StreamId, TenantId, Timestamp};
use skald_runtime::memory::{MemoryBudget, Reservation};

use super::rejection::{RejectedEntries, RejectionMessage, RejectionReason};

/// Memory per active stream, including the spare capacity of the hash table.
const STREAM_BYTES: usize = 64;
/// Number of streams that each tenant can track without the budget, which another tenant may have exhausted.
const GUARANTEED_STREAMS: usize = 5000;
/// A hash table up to this capacity is not worth shrinking.
const SMALL_TABLE_CAPACITY: usize = 1024;

/// A tenant's active streams, each with its newest timestamp and token bucket.
#[derive(Debug)]
pub(crate) struct ActiveStreams {
    streams: FxHashMap<StreamId, ActiveStream>,
    reservation: Reservation,
}

#[derive(Clone, Copy, Debug)]
struct ActiveStream {
    newest: Timestamp,
    last_push_at: Timestamp,
    bucket: TokenBucket,
}

/// The tenant, limits and current time used to check a push.
pub(crate) struct PushContext<'a> {
    pub(crate) tenant: &'a TenantId,
    pub(crate) limits: &'a Limits,
    /// Out-of-order window: how far an entry may lag behind the newest one in its stream.
    pub(crate) max_lag: Option<Duration>,
    /// The tenant's active stream limit on this ingester.
    pub(crate) max_streams: Option<usize>,
    /// Maximum number of rejected entries to list in an error; 0 means unlimited.
    pub(crate) max_listed: usize,
    pub(crate) now: Timestamp,
    /// Whether entries are imported from another store. They bypass all checks and do not activate streams.
    pub(crate) imported: bool,
}

/// The result of [`ActiveStreams::check`].
#[derive(Debug, Default)]
pub(crate) struct CheckedPush {
    /// `None` if all entries were accepted.
    pub(crate) rejected: Option<RejectedEntries>,
    /// Number of streams that became active.
    pub(crate) new_streams: usize,
}

impl ActiveStreams {
    pub(crate) fn new(memory: &MemoryBudget) -> Self {
        Self { streams: FxHashMap::default(), reservation: memory.empty_reservation() }
    }

    /// Checks the entries in order, and updates each stream's newest timestamp from the accepted ones.
    pub(crate) fn check(&mut self, batch: &Batch, context: &PushContext<'_>) -> CheckedPush {
        let mut checked = CheckedPush::default();
        if context.imported {
            return checked;
        }

        for stream in &batch.streams {
            let count = self.streams.len();
            let is_full = context.max_streams.is_some_and(|max| count >= max);
            let mut initial_state = ActiveStream::new(context.now);
            let active = match self.streams.entry(stream.id) {
                Entry::Occupied(active) => active.into_mut(),
                Entry::Vacant(_) if is_full => {
                    let rejected = checked.rejected.get_or_insert_default();
                    rejected.reject_stream(batch, stream, context.tenant);
                    continue;
                }
                Entry::Vacant(vacant) => {
                    let can_track = context.max_streams.is_some()
                        || self.reservation.try_grow_to(reserved_bytes(count + 1));
                    if can_track {
                        checked.new_streams += 1;
                        vacant.insert(initial_state)
                    } else {
                        // Check the stream against temporary state, which is discarded afterwards.
                        &mut initial_state
                    }
                }
            };

            if let Some(error) = active.check(batch, stream, context, &mut checked.rejected) {
                checked.rejected.get_or_insert_default().rejections.set_error(error);
            }
        }

        // If the client is told to retry, make it wait until the whole push would be admitted.
        if let Some(rejected) = &mut checked.rejected
            && let Some(error) = rejected.rejections.to_error()
            && error.retry_after.is_some()
        {
            let retry_after = error.retry_after.max(self.rate_limit_delay(batch, context));
            rejected.rejections.set_error(Error { retry_after, ..error });
        }
        checked
    }

    /// Returns the time until the rate limits admit all streams of `batch`. This includes the streams that were
    /// just accepted, because a client resends them too, and they could otherwise take turns being rejected.
    fn rate_limit_delay(&self, batch: &Batch, context: &PushContext<'_>) -> Option<Duration> {
        let limit = context.limits.stream_rate_limit()?;
        let delays = batch.streams.iter().filter_map(|stream| {
            let bytes = batch.stream_entries(stream).iter().map(entry_bytes).sum();
            self.streams.get(&stream.id)?.bucket.retry_after(&limit, bytes, context.now)
        });
        delays.max()
    }

    /// Tracks the streams of a replayed batch without checking it again. Returns the number of new streams.
    pub(crate) fn track_replayed(&mut self, batch: &Batch, now: Timestamp) -> usize {
        let before = self.streams.len();
        for stream in &batch.streams {
            let newest = batch.stream_entries(stream).iter().map(|e| e.timestamp).max();
            let Some(newest) = newest else { continue };
            if !self.streams.contains_key(&stream.id)
                && !self.reservation.try_grow_to(reserved_bytes(self.streams.len() + 1))
            {
                continue;
            }

            let active = self.streams.entry(stream.id).or_insert(ActiveStream::new(now));
            active.newest = active.newest.max(newest);
            active.last_push_at = now;
        }
        self.streams.len() - before
    }

    /// Evicts streams that have received no push since `idle_since`.
    pub(crate) fn evict_idle(&mut self, idle_since: Timestamp) {
        self.streams.retain(|_, active| active.last_push_at >= idle_since);
        self.reservation.shrink_to(reserved_bytes(self.streams.len()));

        let is_sparse = self.streams.len() < self.streams.capacity() / 8;
        if is_sparse && self.streams.capacity() > SMALL_TABLE_CAPACITY {
            self.streams.shrink_to_fit();
        }
    }

    /// Returns the number of active streams.
    pub(crate) fn len(&self) -> usize {
        self.streams.len()
    }
}

impl ActiveStream {
    fn new(now: Timestamp) -> Self {
        Self { newest: Timestamp::MIN, last_push_at: now, bucket: TokenBucket::default() }
    }

    /// Checks one stream's entries. Adds those that are too old or rate limited to `rejected`, and returns
    /// their error.
    fn check(
        &mut self,
        batch: &Batch,
        stream: &BatchStream,
        context: &PushContext<'_>,
        rejected: &mut Option<RejectedEntries>,
    ) -> Option<Error> {
        let entries = batch.stream_entries(stream);
        let max_lag_nanos = context.max_lag.map(nanos);
        let mut rejections = StreamRejections { batch, stream, context, rejected, message: None };

        let mut newest = self.newest;
        let mut bytes = 0u64;
        for (index, entry) in entries.iter().enumerate() {
            let oldest = max_lag_nanos.map_or(Timestamp::MIN, |lag| newest.saturating_sub(lag));
            if entry.timestamp >= oldest {
                newest = newest.max(entry.timestamp);
                bytes += entry_bytes(entry);
            } else if context.limits.unordered_writes {
                rejections.reject(index, RejectionReason::TooOld(oldest));
            } else {
                rejections.reject(index, RejectionReason::OutOfOrder);
            }
        }

        if self.try_consume(bytes, context) {
            self.newest = newest;
        } else {
            let limit = context.limits.per_stream_rate_limit as u64;
            for index in 0..entries.len() {
                rejections.reject(index, RejectionReason::RateLimited(limit));
            }
        }
        rejections.message.map(RejectionMessage::into_error)
    }

    /// Consumes `bytes` tokens. Returns `false` and consumes nothing if too few are available.
    fn try_consume(&mut self, bytes: u64, context: &PushContext<'_>) -> bool {
        self.last_push_at = context.now;
        let Some(limit) = context.limits.stream_rate_limit() else { return true };
        // `bytes` is 0 if all entries were already rejected for another reason.
        bytes == 0 || self.bucket.try_acquire(&limit, bytes, context.now).is_ok()
    }
}

/// Records the rejected entries of one stream. Allocates nothing until there is one.
struct StreamRejections<'a> {
    batch: &'a Batch,
    stream: &'a BatchStream,
    context: &'a PushContext<'a>,
    rejected: &'a mut Option<RejectedEntries>,
    message: Option<RejectionMessage<'a>>,
}

impl StreamRejections<'_> {
    /// Rejects the stream's entry at `index`, unless it was already rejected for another reason.
    fn reject(&mut self, index: usize, reason: RejectionReason) {
        let Self { batch, stream, context, .. } = *self;
        let index_in_batch = stream.entries.start as usize + index;

        let rejected = self.rejected.get_or_insert_default();
        if !rejected.is_accepted(index_in_batch) {
            return;
        }
        rejected.reject_entry(batch, index_in_batch, reason);

        let entries = batch.stream_entries(stream);
        let message = self.message.get_or_insert_with(|| {
            RejectionMessage::new(context.tenant, &stream.labels, entries.len(), context.max_listed)
        });
        message.add(&entries[index], reason);
    }
}

pub(super) fn entry_bytes(entry: &EntryRef) -> u64 {
    u64::from(entry.line_len) + u64::from(entry.metadata_len)
}

/// Returns the reservation that a tenant needs for `streams` active streams.
fn reserved_bytes(streams: usize) -> usize {
    streams.saturating_sub(GUARANTEED_STREAMS) * STREAM_BYTES
}

#[cfg(test)]
mod tests {
    use skald_model::time::{DAY, SECOND};

    use super::*;
    use crate::test_util::{TestEntry, batch, tenant};

    /// Checks a push at `now` without an out-of-order window or a stream limit.
    fn check(
        active: &mut ActiveStreams,
        limits: &Limits,
        now: Timestamp,
        streams: &[(&str, &[TestEntry<'_>])],
    ) -> Option<Error> {
        let tenant = &tenant("t");
        let context = PushContext {
            tenant,
            limits,
            max_lag: None,
            max_streams: None,
            max_listed: 1,
            now,
            imported: false,
        };
        active
            .check(&batch(tenant, streams), &context)
            .rejected
            .and_then(|rejected| rejected.rejections.to_error())
    }

    #[test]
    fn accepts_any_lag_without_window() {
        let mut active = ActiveStreams::new(&MemoryBudget::new(0));
        let entries = [(DAY, "new", ""), (Timestamp::MIN, "late", "")];
        assert!(check(&mut active, &Limits::default(), 0, &[("a", &entries)]).is_none());
    }

    #[test]
    fn accepts_streams_beyond_memory_budget_without_tracking_them() {
        let memory = MemoryBudget::new(10 * STREAM_BYTES);
        let mut active = ActiveStreams::new(&memory);
        for i in 0..GUARANTEED_STREAMS + 20 {
            assert!(
                check(&mut active, &Limits::default(), 0, &[(&i.to_string(), &[(0, "x", "")])]).is_none()
            );
        }
        assert_eq!(active.len(), GUARANTEED_STREAMS + 10);
        active.evict_idle(1);
        assert_eq!(memory.used(), 0);
    }

    #[test]
    fn resent_push_is_accepted_after_retry_delay() {
        let limits =
            Limits { per_stream_rate_limit: 1, per_stream_rate_limit_burst: 10, ..Limits::default() };
        let mut active = ActiveStreams::new(&MemoryBudget::new(0));
        assert!(check(&mut active, &limits, 0, &[("a", &[(0, "1234", "")])]).is_none());
        // `a` lacks two tokens. `b` exceeds the burst, so it is accepted and then needs longer than `a`.
        let push: &[(&str, &[TestEntry<'_>])] =
            &[("a", &[(1, "12345678", "")]), ("b", &[(1, "12345678901", "")])];
        let delay = check(&mut active, &limits, 0, push).unwrap().retry_after.unwrap();
        assert_eq!(delay, Duration::from_secs(6));
        assert!(check(&mut active, &limits, 6 * SECOND, push).is_none());
    }
}
