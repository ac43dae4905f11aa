//! Lists in-memory streams and their statistics.
//!
//! The statistics include a [`Digest`], an order-independent checksum of the stream's entries, by which a
//! query detects whether replicas hold the same entries.

use std::sync::Arc;

use skald_model::{Digest, Labels, Result, TimeRange};
use skald_removal::{DeleteFilter, RemovalRules};
use skald_rpc::ingester::IngesterStreams;
use skald_rpc::tasks::{StreamStats, StreamsTask};
use skald_runtime::pool::Cancellation;

use super::removals;
use crate::memtable::{Memtable, Row, StreamRows};
use crate::wal::Lsn;

/// What a listing says about each stream.
#[derive(Clone, Copy)]
pub(crate) enum Detail {
    /// All statistics. The streams are sorted by labels.
    Full,
    /// Neither labels nor sizes, which cost more than the rest.
    Digests,
}

/// Returns the distinct streams that match the task, and the last log sequence number (LSN)
/// in `memtables`. Later requests of the same query read only up to that LSN, so
/// that they see the same entries.
pub(crate) fn streams(
    memtables: &[Arc<Memtable>],
    rules: &RemovalRules,
    task: &StreamsTask,
    detail: Detail,
    cancellation: &Cancellation,
) -> Result<IngesterStreams> {
    let mut delete_filter = removals::delete_filter(rules, cancellation);

    let mut found = Vec::new();
    for memtable in memtables {
        cancellation.check()?;
        for stream in memtable.streams() {
            if task.matches(stream.labels.as_ref()) {
                found.extend(stream_stats(memtable, stream, task.range, detail, &mut delete_filter));
            }
        }
    }

    let lsn_ranges = memtables.iter().filter_map(|memtable| memtable.lsn_range());
    let read_lsn = lsn_ranges.map(|lsns| lsns.max).max().unwrap_or(0);
    let streams = match detail {
        Detail::Full => StreamStats::merge_all(found),
        Detail::Digests => merge_by_id(found),
    };
    Ok(IngesterStreams { read_lsn, streams })
}

fn merge_by_id(mut streams: Vec<StreamStats>) -> Vec<StreamStats> {
    streams.sort_unstable_by_key(|stream| stream.id);
    streams.dedup_by(|later, kept| {
        let is_same = later.id == kept.id;
        if is_same {
            kept.merge(later);
        }
        is_same
    });
    streams
}

/// Returns `true` if the stream matches the task and has rows in its range.
pub(crate) fn is_selected(task: &StreamsTask, stream: &StreamRows) -> bool {
    !stream.row_range(&task.range).is_empty() && task.matches(stream.labels.as_ref())
}

fn stream_stats(
    memtable: &Memtable,
    stream: &StreamRows,
    range: TimeRange,
    detail: Detail,
    delete_filter: &mut DeleteFilter,
) -> Option<StreamStats> {
    let rows = removals::retained_rows(delete_filter, memtable, stream, &range, Lsn::MAX);
    let first = rows.first()?;
    let last = rows.last()?;

    let (labels, bytes) = match detail {
        Detail::Digests => (Labels::empty(), 0),
        Detail::Full if rows.len() == stream.rows.len() => (stream.labels.clone(), stream.bytes),
        Detail::Full => {
            (stream.labels.clone(), rows.iter().map(|row| memtable.batches().line_len(row)).sum())
        }
    };
    Some(StreamStats {
        id: stream.id,
        labels,
        min_ts: first.timestamp,
        max_ts: last.timestamp,
        entries: rows.len() as u64,
        bytes,
        digest: retained_digest(memtable, stream, &stream.rows[stream.row_range(&range)], &rows),
    })
}

/// Returns the stream's digest without the rows that are deleted or expired, which are those in `all` but not
/// in `retained`.
///
/// The digest must describe what a query sees, because replicas that store the same entry can disagree on
/// whether it is deleted. An entry that is pushed again after a delete request becomes visible again, but
/// only on the replicas that receive the second push.
fn retained_digest(memtable: &Memtable, stream: &StreamRows, all: &[Row], retained: &[Row]) -> Digest {
    let mut digest = stream.digest;
    // The digest is empty if the memtable does not compute digests.
    if all.len() == retained.len() || digest == Digest::default() {
        return digest;
    }

    let mut retained = retained.iter().peekable();
    let mut removed = Digest::default();
    for row in all {
        if retained.next_if_eq(&row).is_none() {
            removed.add(memtable.batches().identity(row));
        }
    }

    digest.subtract(&removed);
    digest
}
