//! Row selection for in-memory queries: stream matching and deduplication.
//!
//! A row points to one entry of a batch.

use std::sync::Arc;

use rustc_hash::FxHashSet;
use skald_model::{EntryHash, Selector, StreamId, TimeRange, Timestamp, Verdict};
use skald_removal::{DeleteFilter, RemovalRules, RowRules};

use super::merge::Cursor;
use super::removals::{is_retained, stream_verdict};
use crate::memtable::{Memtable, Row, StreamRows};
use crate::wal::Lsn;

/// The streams that a query scans, with one [`Source`] per stream and memtable.
pub(super) struct Sources<'a> {
    pub(super) list: Vec<Source<'a>>,
    /// The number of distinct streams.
    pub(super) stream_count: u64,
}

/// A stream in one memtable.
pub(super) struct Source<'a> {
    pub(super) memtable: usize,
    pub(super) stream: &'a StreamRows,
    rows: std::ops::Range<usize>,
    /// Index of the stream among the query's distinct streams.
    pub(super) ordinal: u32,
    /// Whether the stream also occurs in another memtable, so that its entries need deduplication.
    pub(super) spans_memtables: bool,
    /// Delete and retention rules to check per row, or `None` if all selected rows are retained.
    rules: Option<RowRules>,
}

impl<'a> Source<'a> {
    pub(super) fn cursor(&self) -> Cursor<'a> {
        Cursor::new(&self.stream.rows, self.rows.clone())
    }

    /// Returns the selected rows, oldest first.
    pub(super) fn rows(&self) -> &'a [Row] {
        &self.stream.rows[self.rows.clone()]
    }

    /// Returns `true` if each selected row is retained, and no other memtable has a copy of it.
    pub(super) fn is_plain(&self) -> bool {
        self.rules.is_none() && !self.spans_memtables
    }

    /// Returns `true` unless a delete request or retention removes `row`; see [`is_retained`].
    #[inline]
    pub(super) fn retains(
        &self,
        filter: &mut DeleteFilter,
        memtable: &Memtable,
        row: &Row,
        read_lsn: Lsn,
    ) -> bool {
        match &self.rules {
            Some(rules) => is_retained(filter, rules, memtable, self.stream, row, read_lsn),
            None => true,
        }
    }
}

impl<'a> Sources<'a> {
    /// Selects the streams that pass `include`, match `selector`, and have rows in `range`.
    pub(super) fn select(
        memtables: &'a [Arc<Memtable>],
        selector: &Selector,
        range: TimeRange,
        removals: &RemovalRules,
        include: impl Fn(StreamId) -> bool,
    ) -> Self {
        let mut list = Vec::new();
        for (memtable, data) in memtables.iter().enumerate() {
            for stream in data.streams() {
                let mut rows = stream.row_range(&range);
                if rows.is_empty() || !include(stream.id) || !selector.matches(stream.labels.as_ref()) {
                    continue;
                }

                let mut rules = match stream_verdict(removals, data, stream) {
                    Verdict::Keep => None,
                    Verdict::Drop => continue,
                    Verdict::Check(rules) => Some(rules),
                };
                // If the rules amount to keeping a single time range, narrowing the rows replaces the per-row
                // checks.
                if let Some(retained_range) = rules.as_ref().and_then(RowRules::range) {
                    rows = stream.row_range(&range.intersect(&retained_range));
                    rules = None;
                }

                if !rows.is_empty() {
                    list.push(Source { memtable, stream, rows, ordinal: 0, spans_memtables: false, rules });
                }
            }
        }
        Self::group_by_stream(list)
    }

    fn group_by_stream(mut list: Vec<Source<'a>>) -> Self {
        // Use the same stream order as blocks. The sources of one stream are adjacent, oldest memtable first.
        list.sort_by(|a, b| {
            let labels = a.stream.labels.cmp(&b.stream.labels);
            labels.then(a.stream.id.cmp(&b.stream.id)).then(a.memtable.cmp(&b.memtable))
        });

        let mut stream_count = 0;
        for stream_sources in list.chunk_by_mut(is_same_stream) {
            let spans_memtables = stream_sources.len() > 1;
            for source in stream_sources {
                source.ordinal = stream_count;
                source.spans_memtables = spans_memtables;
            }
            stream_count += 1;
        }
        Self { list, stream_count: u64::from(stream_count) }
    }
}

fn is_same_stream(a: &Source<'_>, b: &Source<'_>) -> bool {
    a.stream.id == b.stream.id && a.stream.labels.packed() == b.stream.labels.packed()
}

/// Deduplicates the entries of one stream across memtables. Input is sorted, so it tracks only the current timestamp.
#[derive(Default)]
pub(super) struct Deduplicator {
    timestamp: Timestamp,
    seen: FxHashSet<EntryHash>,
}

impl Deduplicator {
    /// Records an entry. Returns `false` if it is a duplicate.
    pub(super) fn insert(&mut self, timestamp: Timestamp, identity: EntryHash) -> bool {
        if self.timestamp != timestamp {
            self.timestamp = timestamp;
            self.seen.clear();
        }
        self.seen.insert(identity)
    }
}
