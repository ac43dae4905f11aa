//! Tracks the rejected entries of a push and builds Loki-compatible error messages for them.

use std::fmt::Write as _;
use std::time::Duration;

use chrono::{DateTime, Timelike};
use skald_model::rfc3339;
use skald_model::{Batch, BatchStream, EntryRef, Error, Labels, TenantId, Timestamp};
use skald_rpc::{DiscardReason, Rejections};

use super::streams::entry_bytes;

/// The rejected entries of one batch.
#[derive(Debug, Default)]
pub(crate) struct RejectedEntries {
    /// The result for the distributor.
    pub(crate) rejections: Rejections,
    /// Entries outside the out-of-order window.
    pub(crate) too_old: DiscardedEntries,
    /// Entries of new streams that exceed the active stream limit.
    pub(crate) over_stream_limit: DiscardedEntries,
    /// Entries of streams that exceed the per-stream rate limit.
    pub(crate) rate_limited: DiscardedEntries,
}

/// Totals for the entries rejected for one reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiscardedEntries {
    pub(crate) entries: u64,
    /// Size of the lines and structured metadata in bytes.
    pub(crate) bytes: u64,
}

impl DiscardedEntries {
    fn add(&mut self, entry: &EntryRef) {
        self.entries += 1;
        self.bytes += entry_bytes(entry);
    }
}

/// Why an entry was rejected.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RejectionReason {
    /// The entry is older than this timestamp, the start of the out-of-order window.
    TooOld(Timestamp),
    /// The entry is older than its predecessor, and `unordered_writes` is disabled.
    OutOfOrder,
    /// The stream exceeds this rate limit, in bytes per second.
    RateLimited(u64),
}

impl RejectedEntries {
    /// Rejects the batch's entry at `index`.
    pub(crate) fn reject_entry(&mut self, batch: &Batch, index: usize, reason: RejectionReason) {
        let (discarded, reason) = match reason {
            RejectionReason::TooOld(_) | RejectionReason::OutOfOrder => {
                (&mut self.too_old, DiscardReason::TooFarBehind)
            }
            RejectionReason::RateLimited(_) => (&mut self.rate_limited, DiscardReason::PerStreamRateLimit),
        };
        discarded.add(&batch.entries.refs[index]);
        self.rejections.reject(index..index + 1, reason);
    }

    /// Returns `true` unless the entry at `index` was rejected.
    pub(crate) fn is_accepted(&self, index: usize) -> bool {
        self.rejections.reason(index).is_none()
    }

    /// Rejects all entries of a stream because the tenant has reached its active stream limit.
    pub(crate) fn reject_stream(&mut self, batch: &Batch, stream: &BatchStream, tenant: &TenantId) {
        // The error names the first throttled stream.
        if self.over_stream_limit.entries == 0 && self.rate_limited.entries == 0 {
            self.rejections.set_error(stream_limit_error(&stream.labels, tenant));
        }

        for entry in batch.stream_entries(stream) {
            self.over_stream_limit.add(entry);
        }
        let range = stream.entries.start as usize..stream.entries.end as usize;
        self.rejections.reject(range, DiscardReason::StreamLimit);
    }

    /// Returns the accepted entries, sharing the buffers of `batch`, or `None` if all were rejected.
    pub(crate) fn accepted_batch(&self, batch: &Batch) -> Option<Batch> {
        let mut accepted = Batch { streams: Vec::new(), entries: batch.entries.clone() };
        accepted.entries.refs.clear();

        for stream in &batch.streams {
            let start = accepted.entries.refs.len() as u32;
            let indexes = stream.entries.clone().filter(|i| self.is_accepted(*i as usize));
            accepted.entries.refs.extend(indexes.map(|i| batch.entries.refs[i as usize]));
            let end = accepted.entries.refs.len() as u32;
            if start < end {
                let labels = stream.labels.clone();
                accepted.streams.push(BatchStream { id: stream.id, labels, entries: start..end });
            }
        }

        (!accepted.streams.is_empty()).then_some(accepted)
    }
}

/// Builds the error message for the rejected entries of one stream.
pub(crate) struct RejectionMessage<'a> {
    tenant: &'a TenantId,
    labels: &'a Labels,
    /// Number of entries that the push has for the stream.
    total: usize,
    max_listed: usize,
    rejected: usize,
    rate_limited: bool,
    message: String,
}

impl<'a> RejectionMessage<'a> {
    pub(crate) fn new(tenant: &'a TenantId, labels: &'a Labels, total: usize, max_listed: usize) -> Self {
        Self { tenant, labels, total, max_listed, rejected: 0, rate_limited: false, message: String::new() }
    }

    /// Counts a rejected entry and lists it, unless `max_listed` entries are already listed.
    pub(crate) fn add(&mut self, entry: &EntryRef, reason: RejectionReason) {
        self.rejected += 1;
        self.rate_limited = matches!(reason, RejectionReason::RateLimited(_));
        if self.max_listed > 0 && self.rejected > self.max_listed {
            return;
        }

        let description = match reason {
            RejectionReason::TooOld(oldest) => format!(
                "entry too far behind, entry timestamp is: {}, oldest acceptable timestamp is: {}",
                rfc3339::format_seconds(entry.timestamp),
                rfc3339::format_seconds(oldest)
            ),
            RejectionReason::OutOfOrder => "entry out of order".to_owned(),
            RejectionReason::RateLimited(limit) => format!(
                "Per stream rate limit exceeded (limit: {}/sec) while attempting to ingest for stream '{}' totaling {}, \
                 consider splitting a stream via additional labels or contact your Loki administrator to see if the \
                 limit can be increased",
                format_loki_bytes(limit),
                self.labels,
                format_loki_bytes(u64::from(entry.line_len))
            ),
        };

        let timestamp = format_go_time(entry.timestamp);
        // Writing to a `String` cannot fail.
        let _ = writeln!(self.message, "entry with timestamp {timestamp} ignored, reason: '{description}',");
    }

    /// Builds the error. As in Loki, the last rejection reason determines its status.
    pub(crate) fn into_error(self) -> Error {
        let Self { tenant, labels, total, rejected, rate_limited, mut message, .. } = self;
        let _ =
            write!(message, "user '{tenant}', total ignored: {rejected} out of {total} for stream: {labels}");
        if rate_limited { Error::limit(message, Duration::from_secs(1)) } else { Error::invalid(message) }
    }
}

/// Formats a size like Loki, in powers of 1024: `10 B`, `3.0 MB`, `1.5 GB`.
fn format_loki_bytes(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KB", "MB", "GB", "TB", "PB", "EB"];

    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }

    let value = (value * 10.0).round() / 10.0;
    match unit {
        0 => format!("{bytes} B"),
        _ if value < 10.0 => format!("{value:.1} {}", UNITS[unit]),
        _ => format!("{value:.0} {}", UNITS[unit]),
    }
}

fn stream_limit_error(labels: &Labels, tenant: &TenantId) -> Error {
    Error::limit(
        format!(
            "maximum active stream limit exceeded when trying to create stream {labels}, reduce the number of active \
             streams (reduce labels or reduce label values), or contact your Loki administrator to see if the limit \
             can be increased, user: '{tenant}'"
        ),
        Duration::from_secs(60),
    )
}

/// Formats a timestamp like Go's `Time.String` in UTC: `2026-01-16 22:58:20.5 +0000 UTC`.
fn format_go_time(timestamp: Timestamp) -> String {
    let time = DateTime::from_timestamp_nanos(timestamp);
    let fraction = match time.nanosecond() {
        0 => String::new(),
        nanos => format!(".{nanos:09}").trim_end_matches('0').to_owned(),
    };
    format!("{}{fraction} +0000 UTC", time.format("%Y-%m-%d %H:%M:%S"))
}

#[cfg(test)]
mod tests {
    use super::super::streams::{ActiveStreams, PushContext};
    use super::*;
    use crate::test_util::{self, TestEntry, batch, tenant};
    use skald_model::time::SECOND;
    use skald_model::{Kind, Limits};
    use skald_runtime::memory::MemoryBudget;

    const NEWEST: i64 = 1_768_608_000 * SECOND;
    const HOUR: i64 = 3600 * SECOND;

    /// Checks a push of `(app label, entries)` pairs, where an entry is `(timestamp, line, metadata value)`.
    /// Returns the timestamps of the accepted entries, and the error for the others. The out-of-order window
    /// is one hour, and an error lists at most two entries.
    fn check(
        active: &mut ActiveStreams,
        limits: &Limits,
        streams: &[(&str, &[TestEntry<'_>])],
    ) -> (Vec<i64>, Option<Error>) {
        let fake = tenant("fake");
        let b = batch(&fake, streams);
        let max_lag =
            Some(if limits.unordered_writes { skald_model::time::duration(HOUR) } else { Duration::ZERO });
        let max_streams = limits.local_stream_limit(|| 1.0);
        let context = PushContext {
            tenant: &fake,
            limits,
            max_lag,
            max_streams,
            max_listed: 2,
            now: 0,
            imported: false,
        };
        let checked = active.check(&b, &context);
        let accepted = match &checked.rejected {
            Some(rejected) => rejected.accepted_batch(&b).unwrap_or_default(),
            None => b,
        };
        let timestamps = test_util::entries(&accepted).into_iter().map(|e| e.1).collect();
        (timestamps, checked.rejected.and_then(|r| r.rejections.to_error()))
    }

    #[test]
    fn too_far_behind_error_matches_loki() {
        let too_old = 1_768_604_300 * SECOND;
        let entries = [(NEWEST, "newest", ""), (too_old, "too far", ""), (NEWEST - HOUR, "just", "")];
        let (accepted, error) =
            check(&mut ActiveStreams::new(&MemoryBudget::new(0)), &Limits::default(), &[("x", &entries)]);
        let error = error.unwrap();
        assert_eq!(accepted, [NEWEST, NEWEST - HOUR]);
        assert_eq!(error.kind, Kind::InvalidArgument);
        assert_eq!(
            error.message,
            "entry with timestamp 2026-01-16 22:58:20 +0000 UTC ignored, reason: 'entry too far behind, entry timestamp \
             is: 2026-01-16T22:58:20Z, oldest acceptable timestamp is: 2026-01-16T23:00:00Z',\nuser 'fake', total \
             ignored: 1 out of 3 for stream: {app=\"x\"}"
        );
    }

    #[test]
    fn tracks_window_across_pushes_and_truncates_error() {
        let mut active = ActiveStreams::new(&MemoryBudget::new(0));
        let limits = Limits::default();
        check(&mut active, &limits, &[("x", &[(NEWEST, "", "")]), ("y", &[(0, "", "")])]);
        let late: Vec<_> = (0..4).map(|i| (i, "", "")).collect();
        let (accepted, error) = check(&mut active, &limits, &[("x", &late), ("y", &late)]);
        assert_eq!(accepted, [0, 1, 2, 3], "the window is per stream");
        let message = error.unwrap().message;
        assert_eq!(message.lines().count(), 3, "{message}");
        assert!(message.contains("total ignored: 4 out of 4"), "{message}");
    }

    #[test]
    fn rejects_out_of_order_without_unordered_writes() {
        let limits = Limits { unordered_writes: false, ..Limits::default() };
        let entries = [(5, "", ""), (5, "b", ""), (4, "", "")];
        let (accepted, error) =
            check(&mut ActiveStreams::new(&MemoryBudget::new(0)), &limits, &[("x", &entries)]);
        assert_eq!(accepted, [5, 5]);
        assert!(error.unwrap().message.contains("'entry out of order'"));
    }

    #[test]
    fn rejects_only_streams_over_limit() {
        let limits = Limits { max_global_streams_per_user: 1, ..Limits::default() };
        let mut active = ActiveStreams::new(&MemoryBudget::new(0));
        let (accepted, error) = check(&mut active, &limits, &[("x", &[(1, "", "")]), ("y", &[(2, "", "")])]);
        let error = error.unwrap();
        assert_eq!((accepted, error.kind), (vec![1], Kind::LimitExceeded));
        let prefix = "maximum active stream limit exceeded when trying to create stream {app=\"y\"},";
        assert!(error.message.starts_with(prefix));
        assert!(error.message.ends_with("user: 'fake'"));
        // All pushes happen at time 0, so this evicts every stream.
        active.evict_idle(1);
        assert!(check(&mut active, &limits, &[("y", &[(2, "", "")])]).1.is_none(), "eviction frees capacity");
    }

    #[test]
    fn rejects_entire_stream_over_rate_limit() {
        let limits =
            Limits { per_stream_rate_limit: 10, per_stream_rate_limit_burst: 20, ..Limits::default() };
        let mut active = ActiveStreams::new(&MemoryBudget::new(0));
        let (accepted, error) =
            check(&mut active, &limits, &[("x", &[(1, "0123456789", "")]), ("y", &[(1, "0", "")])]);
        assert!(error.is_none() && accepted == [1, 1]);
        let long_line = "0123456789a";
        let (accepted, error) =
            check(&mut active, &limits, &[("x", &[(2, long_line, "")]), ("y", &[(2, long_line, "")])]);
        let error = error.unwrap();
        assert_eq!((accepted, error.kind), (vec![2], Kind::LimitExceeded));
        assert_eq!(
            error.message,
            "entry with timestamp 1970-01-01 00:00:00.000000002 +0000 UTC ignored, reason: 'Per stream rate limit \
             exceeded (limit: 10 B/sec) while attempting to ingest for stream '{app=\"x\"}' totaling 11 B, consider \
             splitting a stream via additional labels or contact your Loki administrator to see if the limit can be \
             increased',\nuser 'fake', total ignored: 1 out of 1 for stream: {app=\"x\"}"
        );
        assert!(error.retry_after.is_some());
        // Rejected entries consumed no tokens.
        assert!(check(&mut active, &limits, &[("x", &[(2, "0123456789", "")])]).1.is_none());
    }

    #[test]
    fn throttled_stream_makes_error_retryable_despite_invalid_entries() {
        let limits = Limits { max_streams_per_user: 1, unordered_writes: false, ..Limits::default() };
        let streams: &[(&str, &[TestEntry<'_>])] =
            &[("x", &[(2, "", ""), (1, "", "")]), ("y", &[(3, "", "")])];
        let (accepted, error) = check(&mut ActiveStreams::new(&MemoryBudget::new(0)), &limits, streams);
        assert_eq!((accepted, error.unwrap().kind), (vec![2], Kind::LimitExceeded));
    }

    #[test]
    fn enforces_local_stream_limit() {
        let limits = Limits { max_streams_per_user: 1, max_global_streams_per_user: 9, ..Limits::default() };
        let (accepted, error) = check(
            &mut ActiveStreams::new(&MemoryBudget::new(0)),
            &limits,
            &[("x", &[(1, "", "")]), ("y", &[(2, "", "")])],
        );
        assert_eq!((accepted, error.unwrap().kind), (vec![1], Kind::LimitExceeded));
    }

    #[test]
    fn formats_bytes_like_loki() {
        for (bytes, expected) in
            [(10, "10 B"), (3 << 20, "3.0 MB"), (1536 << 10, "1.5 MB"), (15 << 20, "15 MB")]
        {
            assert_eq!(format_loki_bytes(bytes), expected);
        }
    }

    #[test]
    fn formats_fractional_seconds_like_go() {
        assert_eq!(format_go_time(SECOND / 2), "1970-01-01 00:00:00.5 +0000 UTC");
        assert_eq!(format_go_time(1), "1970-01-01 00:00:00.000000001 +0000 UTC");
    }
}
