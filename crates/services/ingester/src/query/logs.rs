//! Log queries over memtables.
//!
//! The scan merges its [sources](super::sources) by timestamp.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use rustc_hash::FxHashSet;
use skald_logql::{LogQuery, PipelineTask, PlainLabels, ProcessedEntry};
use skald_model::{
    EntryHash, EntrySizer, Labels, LabelsRef, LogEntry, QueryBounds, QueryStats, Result, StreamId, TimeRange,
    Timestamp,
};
use skald_removal::{DeleteFilter, RemovalRules};
use skald_rpc::memory::QueryReservation;
use skald_rpc::tasks::{LogResult, LogTask};
use skald_runtime::pool::Cancellation;
use tokio::time::Instant;

use super::merge::Merge;
use super::prefilter::Prefilter;
use super::removals;
use super::sources::{Source, Sources};
use super::{ScanBudget, record_step};
use crate::memtable::Memtable;
use crate::wal::Lsn;

/// The scan grows its memory reservation each time the result has grown by this many bytes.
const RESERVATION_STEP_BYTES: usize = 256 << 10;

/// Returns the first `task.limit` matching entries in the task's direction, without the streams in `skip`.
/// `memtables` must be ordered oldest first. The result's memory is charged to `reservation`.
pub(crate) fn query_logs(
    memtables: &[Arc<Memtable>],
    rules: &RemovalRules,
    query: &LogQuery,
    task: &LogTask,
    skip: &HashSet<StreamId>,
    reservation: &mut QueryReservation,
    cancellation: &Cancellation,
) -> Result<LogResult> {
    let started = Instant::now();
    let mut delete_filter = removals::delete_filter(rules, cancellation);
    let sources = Sources::select(memtables, &query.selector, task.range, delete_filter.rules(), |id| {
        !skip.contains(&id)
    });
    // Like Loki, a query reports an invalid pipeline stage only if a stream matches its selector.
    if let Some(error) = &query.deferred_error
        && sources.stream_count > 0
    {
        return Err(error.clone().into());
    }

    let mut stats = QueryStats { ingesters: 1, streams: sources.stream_count, ..QueryStats::default() };
    let mut prefilter = Prefilter::new(memtables, &query.predicate, &query.required_values, &sources);
    if prefilter.rules_out_all() {
        record_step(&mut stats, started);
        return Ok(LogResult { entries: Vec::new(), stats });
    }

    let mut older_copies = OlderCopies::default();
    let mut stages = Stages::new(query);
    stages.set_bounds(reservation.bounds(), cancellation);
    let budget = ScanBudget { max_bytes: task.max_bytes, cancellation };

    let mut result = ResultBuffer::default();
    let cursors = sources.list.iter().map(Source::cursor).collect();
    let mut merge = Merge::new(cursors, task.direction);

    while result.entries.len() < task.limit {
        let next = merge.next(|index, row| prefilter.may_match(sources.list[index].memtable, row));
        let Some((index, row)) = next else { break };
        let source = &sources.list[index];
        let memtable = &memtables[source.memtable];
        let batches = memtable.batches();
        let line = batches.line(row);
        let metadata = batches.metadata(row);

        budget.charge(&mut stats, line, metadata)?;
        if !query.predicate.matches(line) {
            continue;
        }
        // Skip deleted and expired entries. `Lsn::MAX` takes all WAL records into account.
        if !source.retains(&mut delete_filter, memtable, row, Lsn::MAX) {
            continue;
        }

        let stream = source.stream;
        let processed = stages.process(row.timestamp, &batches.line_bytes(row), &stream.labels, metadata)?;
        let Some(processed) = processed else { continue };
        let identity = EntryHash::new(row.timestamp, line, metadata);
        let older =
            older_copies.hashes_at(memtables, &sources.list, index, row.timestamp, &mut delete_filter);
        if older.contains(&identity) {
            stats.duplicates += 1;
            continue;
        }

        stats.post_filter_lines += 1;
        let entry = LogEntry {
            timestamp: row.timestamp,
            // Copy the line, so that it does not pin the entire push body in memory.
            line: Bytes::copy_from_slice(&processed.line),
            labels: processed.labels,
            stream: stream.id,
            identity,
            // Unflushed entries sort after those of all blocks.
            sequence: u32::MAX,
        };
        result.push(entry, reservation)?;
    }

    record_step(&mut stats, started);
    Ok(LogResult { entries: result.entries, stats })
}

/// The matching entries, and the memory that they take.
#[derive(Default)]
struct ResultBuffer {
    entries: Vec<LogEntry>,
    sizer: EntrySizer,
    bytes: usize,
    reserved_bytes: usize,
}

impl ResultBuffer {
    #[inline]
    fn push(&mut self, entry: LogEntry, reservation: &mut QueryReservation) -> Result<()> {
        self.bytes += self.sizer.add(&entry);
        self.entries.push(entry);

        if self.bytes - self.reserved_bytes >= RESERVATION_STEP_BYTES {
            self.reserved_bytes = self.bytes;
            reservation.grow_to(self.bytes)?;
        }
        Ok(())
    }
}

/// Detects duplicates: finds the entries of a memtable that an older memtable also contains.
///
/// The scan always returns the oldest copy, rather than the first one that it meets. Entries with equal
/// timestamps thus keep their arrival order, and a backward result is the exact reverse of a forward one.
#[derive(Default)]
struct OlderCopies {
    /// The source index and the timestamp that `hashes` was collected for.
    position: Option<(usize, Timestamp)>,
    hashes: FxHashSet<EntryHash>,
}

impl OlderCopies {
    /// Returns the hashes of the retained entries at `timestamp` in the older memtables of `sources[index]`'s stream.
    fn hashes_at(
        &mut self,
        memtables: &[Arc<Memtable>],
        sources: &[Source<'_>],
        index: usize,
        timestamp: Timestamp,
        delete_filter: &mut DeleteFilter,
    ) -> &FxHashSet<EntryHash> {
        if self.position == Some((index, timestamp)) {
            return &self.hashes;
        }
        self.position = Some((index, timestamp));
        self.hashes.clear();

        // The sources of one stream are adjacent, oldest first, and share an `ordinal`.
        let ordinal = sources[index].ordinal;
        let older_sources = sources[..index].iter().rev().take_while(|source| source.ordinal == ordinal);

        let range = TimeRange::inclusive(timestamp, timestamp);
        for older in older_sources {
            if older.stream.row_range(&range).is_empty() {
                continue;
            }
            let memtable = &memtables[older.memtable];
            let rows = removals::retained_rows(delete_filter, memtable, older.stream, &range, Lsn::MAX);
            self.hashes.extend(rows.iter().map(|row| memtable.batches().identity(row)));
        }
        &self.hashes
    }
}

/// The pipeline stages that run after the line filters.
pub(crate) enum Stages {
    Pipeline(PipelineTask),
    Passthrough(PlainLabels),
}

impl Stages {
    pub(crate) fn new(query: &LogQuery) -> Self {
        match &query.pipeline {
            Some(pipeline) => Stages::Pipeline(pipeline.task()),
            None => Stages::Passthrough(PlainLabels::default()),
        }
    }

    /// Applies the query's resource limits and cancellation flag to the pipeline task, if there is one.
    pub(crate) fn set_bounds(&mut self, bounds: QueryBounds, cancellation: &Cancellation) {
        if let Stages::Pipeline(task) = self {
            task.set_bounds(bounds, cancellation);
        }
    }

    pub(crate) fn process(
        &mut self,
        timestamp: Timestamp,
        line: &Bytes,
        stream: &Labels,
        metadata: LabelsRef<'_>,
    ) -> Result<Option<ProcessedEntry>> {
        match self {
            Stages::Pipeline(task) => task.process(timestamp, line, stream, metadata),
            Stages::Passthrough(plain) => {
                Ok(Some(ProcessedEntry { line: line.clone(), labels: plain.labels(stream, metadata) }))
            }
        }
    }
}
