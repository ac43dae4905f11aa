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
use super::removals;
use super::sources::{BodyPrefilter, Deduplicator, Source, Sources};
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

/// Consecutive entries of one stream with equal metadata. They belong to one series if the query reads no line.
struct Run<'a> {
    metadata: LabelsRef<'a>,
    /// The timestamp of each, and what it adds.
    values: Vec<(Timestamp, u64)>,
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
    let mut reserved = 0;
    let mut grow = |observer: &RangeObserver| {
        if observer.memory_bytes() <= reserved {
            return Ok(());
        }
        reserved = observer.memory_bytes() + RESERVATION_STEP_BYTES;
        reserve(reserved)
    };
    let mut prefilter = BodyPrefilter::new(memtables, &leaf.predicate, &sources);

    let read_lsn = memory_source.read_lsn.unwrap_or(u64::MAX);
    let adds_up = leaf.is_line_independent();
    let needs_line_length = leaf.needs_line_length();
    let mut run = Run { metadata: LabelsRef::EMPTY, values: Vec::new() };
    // Merge one stream at a time. Only deduplication needs ordering, and duplicates share a stream.
    // The sources of one stream are adjacent and have the same `ordinal`.
    for stream_sources in sources.list.chunk_by(|a, b| a.ordinal == b.ordinal) {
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
            if !adds_up {
                observer.observe(row.timestamp, line, &source.stream.labels, metadata)?;
                grow(&observer)?;
                continue;
            }
            if !run.continues_with(metadata) {
                run.observe(&mut observer, &source.stream.labels)?;
                run.metadata = metadata;
                grow(&observer)?;
            }
            run.values.push((row.timestamp, if needs_line_length { line.len() as u64 } else { 1 }));
        }
        run.observe(&mut observer, &stream_sources[0].stream.labels)?;
        grow(&observer)?;
    }

    // The partial aggregate and its encoding are in memory at the same time.
    reserve(2 * observer.memory_bytes())?;
    Ok(observer.finish().encode())
}

impl Run<'_> {
    #[inline]
    fn continues_with(&self, metadata: LabelsRef<'_>) -> bool {
        let own = self.metadata.packed();
        self.values.len() < MAX_RUN_ENTRIES
            && (std::ptr::eq(own, metadata.packed()) || own == metadata.packed())
    }

    fn observe(&mut self, observer: &mut RangeObserver, stream: &Labels) -> Result<()> {
        if self.values.is_empty() {
            return Ok(());
        }
        observer.observe_sums(stream, self.metadata, self.values.drain(..))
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
