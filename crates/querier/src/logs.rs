//! Log tasks: finds the first `limit` entries of a set of blocks in timestamp order.
//!
//! Blocks are probed, opened and planned in batches, which prunes most of them if the search term is rare.
//! The rest are searched in order, several concurrently. The task terminates early once no remaining block
//! can contribute to the result.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{FuturesOrdered, TryStreamExt as _};
use rustc_hash::FxHashMap;
use skald_logql::{FieldFilter, PipelineTask, PlainLabels, ProcessedEntry};
use skald_model::{
    EntryHash, Labels, LogEntry, LogMerger, MetadataProjection, QueryBounds, QueryStats, Result, StreamId,
    TimeRange,
};
use skald_removal::{EntrySource, RemovalRules};
use skald_rpc::memory::{QueryReservation, SCAN_HEADROOM_BYTES};
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::{LogResult, LogTask};
use skald_runtime::pool::Cancellation;
use skald_storage::block::{IdFilter, Row, ScanBuffers, ScanRequest, TopRow, TopRows, TopStep, plan_scan};

use crate::Querier;
use crate::blocks::{Block, Pages, block_tail_bytes};
use crate::empty_blocks::EmptyBlocks;
use crate::field_pruning;
use crate::id_search::ProbedBlock;
use crate::query_cache::CompiledLogQuery;
use crate::removals::{BlockDeleteFilter, RemainingStreams};

/// Limits on a batch of ID filter probes or block opens: the number of blocks, and the bytes read.
const MAX_BATCH_BLOCKS: usize = 256;
const MAX_BATCH_BYTES: u64 = 16 << 20;
/// Planning pauses once the scan plans use this much memory.
const MAX_PLANNED_BYTES: usize = 4 << 20;
/// Maximum number of blocks that a task searches concurrently.
const MAX_CONCURRENT_SEARCHES: usize = 16;
/// Initial limit on the total candidate line pages of started searches. Doubles with each finished search.
const INITIAL_PAGE_WINDOW: usize = 64;
/// A fetch of at most this size needs no open-block permit.
const SMALL_FETCH_BYTES: u64 = 1 << 20;

/// State shared by all block searches of a task.
struct SearchContext {
    compiled: Arc<CompiledLogQuery>,
    rules: RemovalRules,
    bounds: QueryBounds,
}

/// The query stages to run on entries that match the predicate.
enum Stages {
    Plain(Box<PlainLabels>),
    Pipeline(Box<PipelineTask>),
}

/// Runs a log task.
pub(crate) async fn run(querier: &Querier, task: LogTask, blocks: Vec<BlockRef>) -> Result<LogResult> {
    let total_blocks = blocks.len();
    let compiled = querier.log_queries.compile(&querier.pool, &task.tenant, &task.query).await?;
    let rules = querier.rules.compile(&querier.pool, &task.tenant, task.removals.as_ref()).await?;
    let mut empty = EmptyBlocks::load(&querier.results, &task, &rules).await;
    let context = Arc::new(SearchContext { compiled, rules: rules.clone(), bounds: querier.memory.bounds() });
    let mut merger = LogMerger::new(task.direction, task.limit);
    let mut stats = QueryStats::default();
    let mut reservation = querier.memory.new_tenant_reservation(&task.tenant);
    // These reserve memory for ID filters, block tails and scan plans, which the task may hold after the
    // caches evict them.
    let [mut probe_reservation, mut open_reservation] =
        [(); 2].map(|()| querier.memory.new_tenant_reservation(&task.tenant));
    let (mut unprobed, mut unopened, mut unplanned) = (blocks, Vec::new(), VecDeque::new());
    unprobed.retain(|block| !empty.contains(block));
    stats.blocks_pruned += (total_blocks - unprobed.len()) as u64;
    loop {
        let narrowed = LogTask { range: merger.remaining_range(task.range), ..task.clone() };
        if unplanned.is_empty() {
            // The entries found so far may have narrowed the time range, which prunes more blocks.
            let in_range = |b: &BlockRef| narrowed.range.overlaps(b.min_ts, b.max_ts);
            let before = unprobed.len() + unopened.len();
            unprobed.retain(in_range);
            unopened.retain(|(block, _): &ProbedBlock| in_range(block));
            stats.blocks_pruned += (before - unprobed.len() - unopened.len()) as u64;
            if unopened.is_empty() {
                let ids = &context.compiled.ids;
                let (batch, bytes) =
                    take_batch(&mut unprobed, |b| querier.blocks.id_filter_bytes(b, ids.id_count()));
                probe_reservation.resize(if batch.len() > 1 { bytes } else { 0 }).await?;
                let predicate = &context.compiled.predicate;
                let pruned;
                (unopened, pruned) = querier.probe_ids(&task.tenant, ids, predicate, batch).await?;
                stats.blocks_pruned += pruned.len() as u64;
                pruned.iter().for_each(|block| empty.insert(block));
            }
            let (batch, bytes) = take_batch(&mut unopened, |(block, _)| block_tail_bytes(block));
            open_reservation.resize(if batch.len() > 1 { bytes + MAX_PLANNED_BYTES } else { 0 }).await?;
            let opened = querier.blocks.open_all(&task.tenant, batch.iter().map(|(block, _)| block));
            let opened: Vec<_> = opened.try_collect().await?;
            let unplanned_block =
                |((reference, ids), (block, source))| UnplannedBlock { reference, ids, block, source };
            unplanned = batch.into_iter().zip(opened).map(unplanned_block).collect();
        }
        if narrowed.range.is_empty() || (unplanned.is_empty() && unopened.is_empty() && unprobed.is_empty()) {
            break;
        }
        if unplanned.is_empty() {
            continue;
        }
        let context = context.clone();
        let plan = move |cancelled: &Cancellation| plan_searches(&context, unplanned, &narrowed, cancelled);
        let (planned, queue_seconds) = querier.pool.run_for(&task.tenant, plan).await?;
        unplanned = planned.unplanned;
        stats.blocks_pruned += planned.pruned;
        stats.queue_seconds += queue_seconds;
        planned.empty.iter().for_each(|block| empty.insert(block));
        run_searches(querier, planned.searches, &task, &mut merger, &mut stats, &mut reservation, &mut empty)
            .await?;
    }
    empty.store().await;
    stats.blocks_pruned += (unprobed.len() + unopened.len() + unplanned.len()) as u64;
    let (entries, duplicates) = merger.finish();
    stats.duplicates += duplicates;
    Ok(LogResult { entries, stats })
}

/// Searches blocks in order and merges their entries, skipping blocks that can no longer contribute.
async fn run_searches(
    querier: &Querier,
    searches: Vec<Box<BlockSearch>>,
    task: &LogTask,
    merger: &mut LogMerger,
    stats: &mut QueryStats,
    reservation: &mut QueryReservation,
    empty: &mut EmptyBlocks<'_>,
) -> Result<()> {
    let (mut searches, mut running) = (searches.into_iter().peekable(), FuturesOrdered::new());
    // The first block may satisfy the limit, so start with low concurrency and ramp up.
    let (mut pages, mut max_pages) = (0, INITIAL_PAGE_WINDOW);
    loop {
        while running.len() < MAX_CONCURRENT_SEARCHES
            && let Some(search) =
                searches.next_if(|s| running.is_empty() || pages + s.top.pages() <= max_pages)
        {
            // The entries found so far may have narrowed the time range to exclude this block.
            if search.overlaps(merger.remaining_range(task.range)) {
                pages += search.top.pages();
                running.push_back(run_search(querier, search, task, stats.block_bytes));
            } else {
                stats.blocks_pruned += 1;
            }
        }
        let Some(output) = running.try_next().await? else { return Ok(()) };
        max_pages = max_pages.saturating_mul(2);
        stats.merge(&output.stats);
        output.empty.iter().for_each(|block| empty.insert(block));
        if stats.block_bytes > task.max_bytes {
            return Err(crate::bytes_limit_error(stats.block_bytes));
        }
        merger.add(output.entries);
        drop(output.reservation);
        reservation.resize(merger.memory_bytes()).await?;
    }
}

/// Removes the next batch from the front of `blocks` and returns it with its size in bytes. The first block
/// is always included, even if it exceeds the limit.
fn take_batch<T>(blocks: &mut Vec<T>, block_bytes: impl Fn(&T) -> u64) -> (Vec<T>, usize) {
    let sums = blocks.iter().scan(0, |sum: &mut u64, block| {
        *sum = sum.saturating_add(block_bytes(block));
        Some(*sum)
    });
    let fitting = sums.take(MAX_BATCH_BLOCKS).take_while(|sum| *sum <= MAX_BATCH_BYTES).count();
    let rest = blocks.split_off(fitting.max(1).min(blocks.len()));
    let batch = std::mem::replace(blocks, rest);
    let bytes = batch.iter().map(block_bytes).sum::<u64>() as usize;
    (batch, bytes)
}

/// An open block whose search is not planned yet.
struct UnplannedBlock {
    reference: BlockRef,
    ids: Option<IdFilter>,
    block: Arc<Block>,
    source: EntrySource,
}

/// The result of planning a batch of blocks.
struct PlannedSearches {
    searches: Vec<Box<BlockSearch>>,
    /// Blocks that contain no match in any time range.
    empty: Vec<BlockRef>,
    /// Number of blocks that cannot contribute to the result.
    pruned: u64,
    /// The blocks left over after reaching [`MAX_PLANNED_BYTES`].
    unplanned: VecDeque<UnplannedBlock>,
}

/// Plans block searches until the plans reach [`MAX_PLANNED_BYTES`].
fn plan_searches(
    context: &SearchContext,
    mut unplanned: VecDeque<UnplannedBlock>,
    task: &LogTask,
    cancelled: &Cancellation,
) -> Result<PlannedSearches> {
    let (mut searches, mut empty, mut pruned, mut bytes) = (Vec::new(), Vec::new(), 0, 0);
    while bytes < MAX_PLANNED_BYTES
        && let Some(UnplannedBlock { reference, ids, block, source }) = unplanned.pop_front()
    {
        cancelled.check()?;
        let fully_covered = Some(reference).filter(|b| task.range.covers(b.min_ts, b.max_ts));
        match BlockSearch::new(context, block, ids.as_ref(), &source, task)? {
            Some(mut search) => {
                bytes += search.top.plan_bytes();
                search.fully_covered = fully_covered;
                searches.push(search);
            }
            None => {
                pruned += 1;
                empty.extend(fully_covered);
            }
        }
    }
    Ok(PlannedSearches { searches, empty, pruned, unplanned })
}

/// The result of searching one block.
struct SearchOutput {
    entries: Vec<LogEntry>,
    stats: QueryStats,
    reservation: QueryReservation,
    /// The block, if it contains no match in any time range.
    empty: Option<BlockRef>,
}

/// Runs one block search to completion. `bytes_read` counts the line bytes that the task has already read.
async fn run_search(
    querier: &Querier,
    mut search: Box<BlockSearch>,
    task: &LogTask,
    bytes_read: u64,
) -> Result<SearchOutput> {
    let budget = task.max_bytes.saturating_sub(bytes_read);
    let mut stats = QueryStats::default();
    let mut reservation = querier.memory.new_tenant_reservation(&task.tenant);
    if let Some(filter) = search.field_filter.take() {
        reservation.resize(search.top.memory_bytes() + SCAN_HEADROOM_BYTES).await?;
        let (plan, is_exact) = (search.top.plan_mut().take(), filter.is_exact());
        let pruned = field_pruning::prune_rows(querier, &task.tenant, &search.block, plan, filter).await?;
        stats.compressed_bytes += pruned.compressed_bytes;
        stats.queue_seconds += pruned.queue_seconds;
        *search.top.plan_mut() = pruned.plan;
        search.all_rows_match = pruned.all_rows_match && is_exact;
        if search.all_rows_match && search.delete_filter.is_none() {
            search.top.accept_all();
        }
    }
    let mut ranges = search.top.initial_ranges(&search.block.meta);
    let mut permit = None;
    loop {
        // Small fetches do not wait for a permit, so a search for a rare term takes one round trip regardless
        // of the number of candidate blocks.
        if permit.is_none() && ranges.iter().map(|r| r.end - r.start).sum::<u64>() > SMALL_FETCH_BYTES {
            let (acquired, queued) = querier.open_block_limiter.acquire(&task.tenant).await?;
            permit = Some(acquired);
            stats.queue_seconds += queued;
        }
        reservation.resize(search.top.memory_bytes() + SCAN_HEADROOM_BYTES).await?;
        let pages = querier.blocks.fetch(&search.block, &ranges).await?;
        stats.compressed_bytes += pages.bytes_read;
        let step = move |cancelled: &Cancellation| search.step(&pages, reservation, cancelled);
        let (progress, queue_seconds) = querier.pool.run_for(&task.tenant, step).await?;
        stats.queue_seconds += queue_seconds;
        (search, ranges, reservation) = match progress {
            Progress::Done(mut output) => {
                stats.merge(&output.stats);
                output.reservation.resize(output.entries.iter().map(LogEntry::memory_bytes).sum()).await?;
                return Ok(SearchOutput { stats, ..*output });
            }
            Progress::Fetch(search, ranges, reservation) => (search, ranges, reservation),
        };
        if search.scanned_bytes() > budget {
            return Err(crate::bytes_limit_error(search.scanned_bytes() + bytes_read));
        }
    }
}

/// The outcome of one search step, with the search's memory reservation.
enum Progress {
    /// The search needs these byte ranges of the block.
    Fetch(Box<BlockSearch>, Vec<Range<u64>>, QueryReservation),
    /// The search is complete, and the query's stages have processed its entries.
    Done(Box<SearchOutput>),
}

/// A resumable search of one block.
struct BlockSearch {
    block: Arc<Block>,
    top: TopRows,
    buffers: ScanBuffers,
    stages: Stages,
    labels: FxHashMap<u32, (StreamId, Labels)>,
    /// Filters out deleted and expired rows, if any stream may have some.
    delete_filter: Option<BlockDeleteFilter>,
    /// Number of streams in the block that match the selector.
    matched_streams: u64,
    bounds: QueryBounds,
    /// The block, if the search covers its entire time range.
    fully_covered: Option<BlockRef>,
    /// The filter to push down to the block's field columns.
    field_filter: Option<FieldFilter>,
    /// Whether pushdown proved that every remaining row matches the query's filters.
    all_rows_match: bool,
}

impl BlockSearch {
    /// Plans the search of a block. Returns `None` if the block is pruned.
    fn new(
        SearchContext { compiled, rules, bounds }: &SearchContext,
        block: Arc<Block>,
        ids: Option<&IdFilter>,
        source: &EntrySource,
        task: &LogTask,
    ) -> Result<Option<Box<Self>>> {
        let read_error = |e| block.read_error(&e);
        if !block.meta.probe(compiled.predicate.keys(), ids).may_match_any() {
            return Ok(None);
        }
        let streams =
            block.meta.streams().select(&compiled.query.selector, task.range).map_err(read_error)?;
        let RemainingStreams { streams, range, delete_filter } =
            RemainingStreams::new(rules, &block, source, streams, task.range)?;
        let request = ScanRequest {
            streams: &streams,
            range,
            predicate: &compiled.predicate,
            conditions: &compiled.query.conditions,
            // Metadata is always needed, because it is part of an entry's identity and labels.
            metadata: &MetadataProjection::All,
            ids,
        };
        let scan = plan_scan(&block.meta, &request).map_err(read_error)?;
        if scan.is_empty() || task.limit == 0 {
            return Ok(None);
        }
        compiled.query.deferred_error.clone().map_or(Ok(()), Err)?;
        let accepts_all = compiled.query.pipeline.is_none() && delete_filter.is_none();
        let field_filter = compiled.query.field_filter.clone().filter(|_| block.meta.has_fields());
        let top = TopRows::new(scan, task.direction, task.limit, accepts_all);
        let stages = match &compiled.query.pipeline {
            Some(pipeline) => Stages::Pipeline(Box::new(pipeline.task())),
            None => Stages::Plain(Box::default()),
        };
        Ok(Some(Box::new(Self {
            top,
            stages,
            buffers: ScanBuffers::new(),
            labels: FxHashMap::default(),
            matched_streams: streams.len() as u64,
            delete_filter,
            block,
            bounds: *bounds,
            fully_covered: None,
            field_filter,
            all_rows_match: false,
        })))
    }

    /// Resumes the search with the fetched pages.
    fn step(
        mut self: Box<Self>,
        pages: &Pages,
        reservation: QueryReservation,
        cancelled: &Cancellation,
    ) -> Result<Progress> {
        let Self { block, top, buffers, stages, labels, delete_filter, bounds, all_rows_match, .. } =
            &mut *self;
        buffers.set_cancellation(cancelled);
        if let Stages::Pipeline(task) = stages {
            task.set_bounds(*bounds, cancelled);
        }
        let mut error = None;
        let accept = |row: &Row<'_>| {
            let delete_filter = delete_filter.as_mut().filter(|s| s.applies_to(row.stream));
            if delete_filter.is_none() && (*all_rows_match || matches!(stages, Stages::Plain(_))) {
                return true;
            }
            if error.is_some() {
                return false;
            }
            let accepted = cached_stream(labels, block, row.stream).and_then(|(_, labels)| {
                let retained = delete_filter.is_none_or(|s| s.keeps(labels, row));
                match &mut *stages {
                    Stages::Pipeline(task) if retained && !*all_rows_match => {
                        task.accepts(row.timestamp, row.line, labels, row.metadata)
                    }
                    _ => cancelled.check().map(|()| retained),
                }
            });
            accepted.unwrap_or_else(|e| {
                error = Some(e);
                false
            })
        };
        let step = top.step(&block.meta, &pages.fetched, buffers, accept).map_err(|e| block.read_error(&e));
        if let Some(e) = error {
            return Err(e);
        }
        match step? {
            TopStep::Fetch(ranges) => Ok(Progress::Fetch(self, ranges, reservation)),
            TopStep::Done => self.finish(reservation),
        }
    }

    fn overlaps(&self, range: TimeRange) -> bool {
        let totals = self.block.meta.streams().totals();
        range.overlaps(totals.min_ts, totals.max_ts)
    }

    /// Returns the number of line bytes scanned so far.
    fn scanned_bytes(&self) -> u64 {
        self.top.stats().bytes
    }

    /// Runs the query's stages on the selected rows. They can enlarge entries, so the reservation may grow.
    fn finish(self: Box<Self>, mut reservation: QueryReservation) -> Result<Progress> {
        let Self { block, top, mut stages, mut labels, matched_streams, fully_covered, .. } = *self;
        let scanned = *top.stats();
        let stats = QueryStats {
            blocks: u64::from(scanned.pages > 0),
            blocks_pruned: u64::from(scanned.pages == 0),
            block_bytes: scanned.bytes,
            block_lines: scanned.lines,
            post_filter_lines: scanned.matched,
            streams: matched_streams,
            ..QueryStats::default()
        };
        let base_bytes = top.memory_bytes() + SCAN_HEADROOM_BYTES;
        let rows = top.into_rows();
        let empty = fully_covered.filter(|_| rows.is_empty());
        let (mut entries, mut bytes) = (Vec::with_capacity(rows.len()), 0);
        for row in rows {
            let (id, stream_labels) = cached_stream(&mut labels, &block, row.stream)?;
            let TopRow { timestamp, line, metadata, .. } = row;
            let identity = EntryHash::new(timestamp, &line, metadata.as_ref());
            let line = Bytes::from(line);
            let processed = match &mut stages {
                Stages::Plain(plain) => {
                    Some(ProcessedEntry { line, labels: plain.labels(stream_labels, metadata.as_ref()) })
                }
                Stages::Pipeline(task) => task.process(timestamp, &line, stream_labels, metadata.as_ref())?,
            };
            if let Some(ProcessedEntry { line, labels }) = processed {
                let entry = LogEntry { timestamp, line, labels, stream: *id, identity };
                bytes += entry.memory_bytes();
                entries.push(entry);
                if base_bytes + bytes > reservation.bytes() {
                    reservation.grow_to(base_bytes + bytes + SCAN_HEADROOM_BYTES)?;
                }
            }
        }
        Ok(Progress::Done(Box::new(SearchOutput { entries, stats, reservation, empty })))
    }
}

/// Returns the ID and labels of a stream in the block, decoding them once per search.
fn cached_stream<'a>(
    cache: &'a mut FxHashMap<u32, (StreamId, Labels)>,
    block: &Block,
    ordinal: u32,
) -> Result<&'a (StreamId, Labels)> {
    match cache.entry(ordinal) {
        Entry::Occupied(e) => Ok(e.into_mut()),
        Entry::Vacant(e) => {
            let info = block.meta.streams().get(ordinal).map_err(|e| block.read_error(&e))?;
            Ok(e.insert((info.id, info.labels)))
        }
    }
}
