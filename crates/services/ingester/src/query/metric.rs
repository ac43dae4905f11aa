//! Metric queries over memtables: one partial aggregate per range aggregation.
//!
//! The query frontend merges these with the partial aggregates of blocks and of other ingesters. So that no
//! entry is counted twice, its [`MemorySource`] names the streams and entries to skip, and the time range
//! and WAL position to read.
//!
//! The observer of each leaf of the query accumulates entries into a partial aggregate.

use std::sync::Arc;

use skald_logql::metric::{MetricQuery, RangeLeaf, RangeObserver, Steps};
use skald_model::{Direction, EntryHash, Labels, LabelsRef, QueryBounds, QueryStats, Result, Timestamp};
use skald_removal::{DeleteFilter, RemovalRules};
use skald_rpc::ingester::MemorySource;
use skald_rpc::memory::QueryReservation;
use skald_rpc::tasks::{EntryKey, MetricResult, MetricTask};
use skald_runtime::pool::Cancellation;
use tokio::time::Instant;

use super::merge::Merge;
use super::prefilter::Prefilter;
use super::removals;
use super::sources::{Deduplicator, Source, Sources};
use super::{ScanBudget, record_step};
use crate::memtable::{Memtable, Row};

/// Headroom reserved each time a partial aggregate outgrows its memory reservation.
const RESERVATION_STEP_BYTES: usize = 64 << 10;
const MAX_RUN_ENTRIES: usize = 1024;

/// The inputs shared by all range aggregations of a query.
#[derive(Clone, Copy)]
struct MetricScan<'a> {
    memtables: &'a [Arc<Memtable>],
    steps: Steps,
    memory_source: &'a MemorySource,
    budget: &'a ScanBudget<'a>,
}

/// Feeds entries to an observer, and reserves the memory that it takes.
struct Aggregator<'a, 'r> {
    observer: RangeObserver,
    reserve: &'r mut dyn FnMut(usize) -> Result<()>,
    reserved_bytes: usize,
    /// Whether the query reads no line, so that the entries of a run belong to one series.
    adds_up: bool,
    needs_line_length: bool,
    /// The metadata of the *run*: the latest consecutive entries that agree in it, which are yet to be observed.
    run_metadata: LabelsRef<'a>,
    /// The timestamp of each of those, and what it adds.
    run: Vec<(Timestamp, u64)>,
}

/// Runs a metric task over `memtables`, which must be ordered oldest first. The memory of the partial
/// aggregates is charged to `reservation`.
pub(crate) fn query_metric(
    memtables: &[Arc<Memtable>],
    rules: &RemovalRules,
    query: &MetricQuery,
    task: &MetricTask,
    memory_source: &MemorySource,
    reservation: &mut QueryReservation,
    cancellation: &Cancellation,
) -> Result<MetricResult> {
    let started = Instant::now();
    let steps = Steps::range(task.start, task.end, task.step);
    let budget = ScanBudget { max_bytes: task.max_bytes, cancellation };
    let scan = MetricScan { memtables, steps, memory_source, budget: &budget };

    let mut stats = QueryStats { ingesters: 1, ..QueryStats::default() };
    let mut partials: Vec<u8> = Vec::new();
    for leaf in query.leaves() {
        let delete_filter = removals::delete_filter(rules, cancellation);
        let bounds = reservation.bounds();
        let reserve = &mut |bytes| reservation.grow_to(partials.len() + bytes);
        let partial = aggregate(scan, leaf, bounds, delete_filter, &mut stats, reserve)?;

        // Length-prefixed, as `MetricResult::unpack` expects.
        partials.extend_from_slice(&(partial.len() as u32).to_le_bytes());
        partials.extend_from_slice(&partial);
    }

    record_step(&mut stats, started);
    Ok(MetricResult { partials: partials.into(), stats })
}

/// Returns the encoded partial aggregate of one range aggregation, or an empty buffer if no stream matches.
/// Calls `reserve` with the total bytes it needs.
fn aggregate(
    scan: MetricScan<'_>,
    leaf: &Arc<RangeLeaf>,
    bounds: QueryBounds,
    mut delete_filter: DeleteFilter,
    stats: &mut QueryStats,
    reserve: &mut dyn FnMut(usize) -> Result<()>,
) -> Result<Vec<u8>> {
    let MetricScan { memtables, steps, memory_source, budget } = scan;
    let range = leaf.time_range(steps).intersect(&memory_source.range);
    if range.is_empty() {
        return Ok(Vec::new());
    }

    let sources = Sources::select(memtables, &leaf.selector, range, delete_filter.rules(), |id| {
        !memory_source.skip.contains(&id)
    });
    if sources.list.is_empty() {
        return Ok(Vec::new());
    }
    stats.streams += sources.stream_count;

    let mut observer = leaf.observer(steps)?;
    observer.set_bounds(bounds, budget.cancellation);
    let mut aggregator = Aggregator {
        observer,
        reserve,
        reserved_bytes: 0,
        adds_up: leaf.is_line_independent(),
        needs_line_length: leaf.needs_line_length(),
        run_metadata: LabelsRef::EMPTY,
        run: Vec::new(),
    };
    let mut prefilter = Prefilter::new(memtables, &leaf.predicate, &leaf.required_values, &sources);
    let candidates = if prefilter.rules_out_all() { &[][..] } else { &sources.list };

    let read_lsn = memory_source.read_lsn.unwrap_or(u64::MAX);
    let takes_all_rows =
        leaf.predicate.is_trivial() && leaf.required_values.is_empty() && memory_source.exclude.is_empty();
    // Merge one stream at a time. Only deduplication needs ordering, and duplicates share a stream.
    // The sources of one stream are adjacent and have the same `ordinal`.
    for stream_sources in candidates.chunk_by(|a, b| a.ordinal == b.ordinal) {
        let labels = &stream_sources[0].stream.labels;
        if takes_all_rows && stream_sources[0].is_plain() {
            add_all_rows(scan, &stream_sources[0], &mut aggregator, stats)?;
            continue;
        }

        let mut dedup = Deduplicator::default();
        let cursors = stream_sources.iter().map(Source::cursor).collect();
        let mut merge = Merge::new(cursors, Direction::Forward);
        let mut accept = |index: usize, row: &Row| {
            let memtable = stream_sources[index].memtable;
            memtables[memtable].batches().get(row.batch).lsn <= read_lsn && prefilter.may_match(memtable, row)
        };

        while let Some((index, row)) = merge.next(&mut accept) {
            let source = &stream_sources[index];
            let memtable = &memtables[source.memtable];
            let batches = memtable.batches();
            let line = batches.line(row);
            let metadata = batches.metadata(row);

            budget.charge(stats, line, metadata)?;
            if !leaf.predicate.matches(line) || !source.retains(&mut delete_filter, memtable, row, read_lsn) {
                continue;
            }
            if is_counted_elsewhere(source, memory_source, &mut dedup, row.timestamp, line, metadata) {
                stats.duplicates += 1;
                continue;
            }

            stats.post_filter_lines += 1;
            aggregator.add(labels, row.timestamp, line, metadata)?;
        }
        aggregator.end_run(labels)?;
    }

    // The partial aggregate and its encoding are in memory at the same time.
    (aggregator.reserve)(2 * aggregator.observer.memory_bytes())?;
    Ok(aggregator.observer.finish().encode())
}

/// Adds the rows of a [plain](Source::is_plain) source, which need no merge and no checks.
fn add_all_rows<'a>(
    scan: MetricScan<'a>,
    source: &Source<'a>,
    aggregator: &mut Aggregator<'a, '_>,
    stats: &mut QueryStats,
) -> Result<()> {
    let batches = scan.memtables[source.memtable].batches();
    for rows in source.rows().chunk_by(|a, b| a.batch == b.batch) {
        let buffered = batches.get(rows[0].batch);
        if scan.memory_source.read_lsn.is_some_and(|read_lsn| buffered.lsn > read_lsn) {
            continue;
        }

        let entries = &buffered.batch.entries;
        for row in rows {
            let entry = &entries.refs[row.entry as usize];
            let line = entries.line(entry);
            let metadata = entries.metadata(entry);
            scan.budget.charge(stats, line, metadata)?;
            aggregator.add(&source.stream.labels, row.timestamp, line, metadata)?;
        }
        stats.post_filter_lines += rows.len() as u64;
    }
    aggregator.end_run(&source.stream.labels)
}

impl<'a> Aggregator<'a, '_> {
    /// Adds an entry. [`Self::end_run`] must follow the last one of each `stream`.
    #[inline(always)]
    fn add(
        &mut self,
        stream: &Labels,
        timestamp: Timestamp,
        line: &[u8],
        metadata: LabelsRef<'a>,
    ) -> Result<()> {
        if !self.adds_up {
            self.observer.observe(timestamp, line, stream, metadata)?;
            return self.grow();
        }

        let packed = self.run_metadata.packed();
        let is_same = std::ptr::eq(packed, metadata.packed()) || packed == metadata.packed();
        if !is_same || self.run.len() == MAX_RUN_ENTRIES {
            self.end_run(stream)?;
        }
        self.run_metadata = metadata;
        self.run.push((timestamp, if self.needs_line_length { line.len() as u64 } else { 1 }));
        Ok(())
    }

    fn end_run(&mut self, stream: &Labels) -> Result<()> {
        if !self.run.is_empty() {
            self.observer.observe_sums(stream, self.run_metadata, self.run.drain(..))?;
        }
        self.grow()
    }

    fn grow(&mut self) -> Result<()> {
        if self.observer.memory_bytes() <= self.reserved_bytes {
            return Ok(());
        }
        self.reserved_bytes = self.observer.memory_bytes() + RESERVATION_STEP_BYTES;
        (self.reserve)(self.reserved_bytes)
    }
}

/// Returns `true` if an older memtable has the same entry, or if the query frontend excluded it.
#[inline]
fn is_counted_elsewhere(
    source: &Source<'_>,
    memory_source: &MemorySource,
    dedup: &mut Deduplicator,
    timestamp: Timestamp,
    line: &[u8],
    metadata: LabelsRef<'_>,
) -> bool {
    // Avoid hashing the entry if neither can be the case.
    if !source.spans_memtables && memory_source.exclude.is_empty() {
        return false;
    }

    let hash = EntryHash::new(timestamp, line, metadata);
    if source.spans_memtables && !dedup.insert(timestamp, hash) {
        return true;
    }
    memory_source.exclude.contains(&EntryKey { stream: source.stream.id, timestamp, hash })
}
