//! Active streams: enforces the out-of-order window, the active stream limit and the per-stream rate limit.

use rustc_hash::FxHashMap;
use skald_model::time::SECOND;
use skald_model::{Batch, BatchStream, Error, Limits, StreamId, TenantId, Timestamp};

use super::rejection::{RejectedEntries, RejectionMessage, RejectionReason};

/// A tenant's active streams, each with its newest timestamp and token bucket.
#[derive(Debug, Default)]
pub(crate) struct ActiveStreams {
    streams: FxHashMap<StreamId, ActiveStream>,
}

#[derive(Clone, Copy, Debug)]
struct ActiveStream {
    newest: Timestamp,
    last_push_at: Timestamp,
    /// Bytes consumed from the token bucket as of `last_push_at`.
    used_tokens: f64,
}

/// The tenant, limits and current time used to check a push.
pub(crate) struct PushContext<'a> {
    pub(crate) tenant: &'a TenantId,
    pub(crate) limits: &'a Limits,
    /// Out-of-order window: how far an entry may lag behind the newest one in its stream, in nanoseconds.
    pub(crate) max_lag: i64,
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
    /// Checks the entries in order, and updates each stream's newest timestamp from the accepted ones.
    pub(crate) fn check(&mut self, batch: &Batch, context: &PushContext<'_>) -> CheckedPush {
        let mut checked = CheckedPush::default();
        if context.imported {
            return checked;
        }
        let max_streams = max_streams(context.limits);
        for stream in &batch.streams {
            let is_full = max_streams > 0 && self.streams.len() >= max_streams;
            let active = match self.streams.entry(stream.id) {
                std::collections::hash_map::Entry::Occupied(active) => active.into_mut(),
                std::collections::hash_map::Entry::Vacant(_) if is_full => {
                    let rejected = checked.rejected.get_or_insert_default();
                    rejected.reject_stream(batch, stream, context.tenant);
                    continue;
                }
                std::collections::hash_map::Entry::Vacant(vacant) => {
                    checked.new_streams += 1;
                    let last_push_at = context.now;
                    vacant.insert(ActiveStream { newest: Timestamp::MIN, last_push_at, used_tokens: 0.0 })
                }
            };
            if let Some(error) = active.check(batch, stream, context, &mut checked.rejected) {
                checked.rejected.get_or_insert_default().rejections.set_error(error);
            }
        }
        checked
    }

    /// Tracks the streams of a replayed batch without checking it again. Returns the number of new streams.
    pub(crate) fn track_replayed(&mut self, batch: &Batch, now: Timestamp) -> usize {
        let before = self.streams.len();
        for stream in &batch.streams {
            let newest = batch.stream_entries(stream).iter().map(|e| e.timestamp).max();
            let Some(newest) = newest else { continue };
            let initial = ActiveStream { newest, last_push_at: now, used_tokens: 0.0 };
            let active = self.streams.entry(stream.id).or_insert(initial);
            active.newest = active.newest.max(newest);
            active.last_push_at = now;
        }
        self.streams.len() - before
    }

    /// Evicts streams that have received no push since `idle_since`.
    pub(crate) fn evict_idle(&mut self, idle_since: Timestamp) {
        self.streams.retain(|_, active| active.last_push_at >= idle_since);
        if self.streams.capacity() > 1024 && self.streams.len() < self.streams.capacity() / 8 {
            self.streams.shrink_to_fit();
        }
    }

    /// Returns the number of active streams.
    pub(crate) fn len(&self) -> usize {
        self.streams.len()
    }
}

impl ActiveStream {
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
        let first = stream.entries.start as usize;
        let unordered = context.limits.unordered_writes;
        let max_lag = if unordered { context.max_lag } else { 0 };
        let mut message: Option<RejectionMessage<'_>> = None;
        let mut reject = |i: usize, reason: RejectionReason| {
            let rejected = rejected.get_or_insert_default();
            if rejected.is_accepted(first + i) {
                rejected.reject_entry(batch, first + i, reason);
                let new_message = || {
                    RejectionMessage::new(context.tenant, &stream.labels, entries.len(), context.max_listed)
                };
                message.get_or_insert_with(new_message).add(&entries[i], reason);
            }
        };
        let (mut newest, mut bytes) = (self.newest, 0u64);
        for (i, entry) in entries.iter().enumerate() {
            let oldest = newest.saturating_sub(max_lag);
            if entry.timestamp >= oldest {
                newest = newest.max(entry.timestamp);
                bytes += u64::from(entry.line_len) + u64::from(entry.metadata_len);
            } else {
                reject(
                    i,
                    if unordered { RejectionReason::TooOld(oldest) } else { RejectionReason::OutOfOrder },
                );
            }
        }
        if self.try_consume(bytes, context) {
            self.newest = newest;
        } else {
            let limit = context.limits.per_stream_rate_limit as u64;
            (0..entries.len()).for_each(|i| reject(i, RejectionReason::RateLimited(limit)));
        }
        message.map(RejectionMessage::into_error)
    }

    /// Refills the token bucket, then consumes `bytes` tokens. Returns `false` and consumes nothing if too
    /// few are available.
    fn try_consume(&mut self, bytes: u64, context: &PushContext<'_>) -> bool {
        let Limits { per_stream_rate_limit: rate, per_stream_rate_limit_burst: burst, .. } = *context.limits;
        let elapsed = context.now.saturating_sub(self.last_push_at).max(0) as f64 / SECOND as f64;
        self.used_tokens = (self.used_tokens - elapsed * rate as f64).max(0.0);
        self.last_push_at = context.now;
        // `bytes` is 0 if all entries were already rejected for another reason.
        if rate > 0 && bytes > 0 && self.used_tokens + bytes as f64 > burst as f64 {
            return false;
        }
        self.used_tokens += bytes as f64;
        true
    }
}

/// Returns the tenant's active stream limit; 0 means unlimited.
fn max_streams(limits: &Limits) -> usize {
    let configured = [limits.max_streams_per_user, limits.max_global_streams_per_user];
    configured.into_iter().filter(|n| *n > 0).min().unwrap_or(0)
}
