//! Applies delete and retention rules to memtables, for queries and flushes.
//!
//! Both kinds together are called *removal rules*. A delete request applies only to entries that were
//! received before it, so the checks need each row's receive time.

use std::borrow::Cow;

use skald_model::{TimeRange, Verdict};
use skald_removal::{DeleteFilter, Entry, EntrySource, RemovalRules, RowRules};
use skald_runtime::pool::Cancellation;

use crate::memtable::{Memtable, Row, StreamRows};
use crate::wal::Lsn;

/// Returns the filter for one scan.
pub(crate) fn delete_filter(rules: &RemovalRules, cancellation: &Cancellation) -> DeleteFilter {
    DeleteFilter::new(rules.clone()).with_cancellation(cancellation)
}

/// Decides whether a stream of a memtable is retained, dropped, or must be checked row by row.
pub(crate) fn stream_verdict(
    rules: &RemovalRules,
    memtable: &Memtable,
    stream: &StreamRows,
) -> Verdict<RowRules> {
    let Some(times) = stream.time_bounds() else { return Verdict::Keep };
    let Some(received) = memtable.received_range() else { return Verdict::Keep };

    let source = EntrySource::Memory { min_received: received.min, max_received: received.max };
    rules.stream_verdict(&source, stream.labels.as_ref(), times.min, times.max)
}

/// Returns `true` if `row` survives `rules`, which come from [`stream_verdict`].
///
/// An entry that was pushed several times has one row, whose receive time is that of the latest push. If that
/// push lies after `read_lsn`, the position up to which the caller reads the write-ahead log, the time of the
/// first push applies instead.
pub(crate) fn is_retained(
    filter: &mut DeleteFilter,
    rules: &RowRules,
    memtable: &Memtable,
    stream: &StreamRows,
    row: &Row,
    read_lsn: Lsn,
) -> bool {
    let batches = memtable.batches();
    let entry = Entry {
        timestamp: row.timestamp,
        received: Some(batches.received_second(row, read_lsn)),
        line: batches.line(row),
        metadata: batches.metadata(row),
    };
    filter.keeps(rules, &stream.labels, entry)
}

/// Returns the stream's rows in `range` that are neither deleted nor expired; see [`is_retained`].
pub(crate) fn retained_rows<'a>(
    filter: &mut DeleteFilter,
    memtable: &Memtable,
    stream: &'a StreamRows,
    range: &TimeRange,
    read_lsn: Lsn,
) -> Cow<'a, [Row]> {
    let rules = match stream_verdict(filter.rules(), memtable, stream) {
        Verdict::Keep => return Cow::Borrowed(&stream.rows[stream.row_range(range)]),
        Verdict::Drop => return Cow::Borrowed(&[]),
        Verdict::Check(rules) => rules,
    };

    // If the rules amount to keeping a single time range, no row needs to be checked individually.
    if let Some(retained_range) = rules.range() {
        return Cow::Borrowed(&stream.rows[stream.row_range(&range.intersect(&retained_range))]);
    }

    let rows = stream.rows[stream.row_range(range)].iter();
    let retained = rows.filter(|row| is_retained(filter, &rules, memtable, stream, row, read_lsn));
    Cow::Owned(retained.copied().collect())
}
