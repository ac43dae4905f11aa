//! The executor: runs an operator over the selected rows of one block.
//!
//! Work is a queue of *units*, each with the byte ranges that it needs. The driver fetches the ranges of several
//! units at once and processes them on the work pool. An operator is synchronous and does no I/O: when it finds
//! that it needs more bytes, it queues another unit.
//!
//! The *driver* is the loop in [`BlockTask::scan`]. As long as the operator uses everything that was fetched, each
//! fetch has twice as many units as the last. From a remote store, the next fetch then overlaps the processing.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use futures::future::try_join;
use rustc_hash::FxHashSet;
use skald_model::{
    Cancellation, ColumnBatch, ColumnProjection, Labels, QueryBounds, QueryStats, Result, Step, TenantId,
};
use skald_rpc::memory::{QueryReservation, SCAN_HEADROOM_BYTES};
use skald_storage::block::{BlockDecoder, PreparedPredicate, RowSelection, ScanBuffers};
use tokio::time::Instant;

use crate::Querier;
use crate::blocks::{Block, BlockLoader, Pages};

/// A fetch ends after this many bytes.
const FETCH_BYTES: u64 = 4 << 20;
/// The number of units in the first fetch. It doubles as long as all fetched units are used.
const INITIAL_FETCH_UNITS: usize = 16;
const MAX_FETCH_UNITS: usize = 1 << 16;
/// A scan that fetches at most this much at a time needs no permit from the querier's scan queue, which
/// limits the number of concurrent scans. A search for a rare term reads a little from each of many blocks,
/// and those reads then run in parallel instead of waiting for permits.
const SMALL_FETCH_BYTES: u64 = 1 << 20;

/// Some rows of one row group, and what to do with them.
pub(crate) struct Unit<S> {
    /// The index of the row group.
    pub(crate) group: usize,
    pub(crate) rows: RowSelection,
    /// The byte ranges that processing the unit reads.
    pub(crate) ranges: Vec<Range<u64>>,
    pub(crate) stage: S,
}

impl<S> Unit<S> {
    fn is_fetched(&self, pages: &Pages) -> bool {
        self.ranges.iter().all(|range| pages.fetched.contains(range))
    }

    fn memory_bytes(&self) -> usize {
        self.rows.memory_bytes() + size_of_val(&self.ranges[..])
    }
}

/// The pending units of a scan, next first.
pub(crate) type Queue<S> = VecDeque<Unit<S>>;

/// Consumes the rows of a block.
pub(crate) trait Operator: Send + 'static {
    /// Distinguishes the kinds of units. Unrelated to a LogQL pipeline stage.
    type Stage: Send + 'static;

    /// Processes a unit. May add units to `queue`, or clear it to end the scan.
    fn process(
        &mut self,
        unit: Unit<Self::Stage>,
        queue: &mut Queue<Self::Stage>,
        scan: &mut ScanContext<'_>,
    ) -> Result<()>;

    /// Returns the memory that the operator holds between units, in bytes.
    fn memory_bytes(&self) -> usize;
}

/// The resources of an operator while it processes a unit.
pub(crate) struct ScanContext<'a> {
    pub(crate) block: &'a Block,
    pub(crate) decoder: BlockDecoder<'a>,
    pub(crate) bounds: QueryBounds,
    pub(crate) cancellation: &'a Cancellation,
    pub(crate) stats: &'a mut QueryStats,
    pub(crate) reservation: &'a mut QueryReservation,
    /// The stream that was looked up last.
    stream: &'a mut Option<CachedStream>,
}

struct CachedStream {
    ordinal: u32,
    labels: Labels,
}

/// A value, and the reservation that covers its memory.
pub(crate) struct Reserved<T> {
    pub(crate) value: T,
    pub(crate) reservation: QueryReservation,
}

impl<T> Reserved<T> {
    /// Converts the value and keeps the reservation.
    pub(crate) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Reserved<U> {
        Reserved { value: convert(self.value), reservation: self.reservation }
    }
}

/// The statistics, memory and limits of a task's work on one block.
pub(crate) struct BlockTask<'q> {
    pub(crate) querier: &'q Querier,
    pub(crate) tenant: &'q TenantId,
    pub(crate) stats: QueryStats,
    /// The uncompressed line bytes that may be read.
    pub(crate) max_bytes: u64,
}

/// The state of a scan, which moves between the driver and the work pool.
struct Scan<O: Operator> {
    block: Arc<Block>,
    operator: O,
    queue: Queue<O::Stage>,
    buffers: ScanBuffers,
    stream: Option<CachedStream>,
    stats: QueryStats,
    reservation: QueryReservation,
    /// The number of units that were processed with the pages of the last fetch.
    processed: usize,
}

/// Consecutive units of a queue that are fetched together.
struct FetchPlan {
    units: usize,
    ranges: Vec<Range<u64>>,
}

/// Pages that were fetched while the previous ones were being processed.
struct ReadAhead {
    ranges: Vec<Range<u64>>,
    pages: Pages,
}

impl<'q> BlockTask<'q> {
    pub(crate) fn new(querier: &'q Querier, tenant: &'q TenantId, max_bytes: u64) -> Self {
        Self { querier, tenant, stats: QueryStats::default(), max_bytes }
    }

    /// Runs CPU-bound `work` on the pool.
    pub(crate) async fn compute_on_pool<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&Cancellation) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let is_short = false;
        self.compute(is_short, work).await
    }

    /// Runs CPU-bound `work` on the pool, or inline if it is short.
    pub(crate) async fn compute<T: Send + 'static>(
        &mut self,
        is_short: bool,
        work: impl FnOnce(&Cancellation) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        if is_short {
            return work(&Cancellation::default());
        }

        let timed = self.querier.pool.run_timed(self.tenant, work).await?;
        self.stats.queue_seconds += timed.queue_time.as_secs_f64();
        Ok(timed.output)
    }

    /// Runs `operator` until its queue is empty. Returns it with a reservation for its memory.
    #[tracing::instrument(name = "querier::executor", level = "trace", skip_all)]
    pub(crate) async fn scan<O: Operator>(
        &mut self,
        block: &Arc<Block>,
        operator: O,
        queue: Queue<O::Stage>,
    ) -> Result<Reserved<O>> {
        let Self { querier, tenant, .. } = *self;
        // The state is boxed because it moves to the work pool and back for every fetch.
        let mut scan = Box::new(Scan {
            block: block.clone(),
            operator,
            queue,
            buffers: ScanBuffers::default(),
            stream: None,
            stats: std::mem::take(&mut self.stats),
            reservation: querier.memory.new_tenant_reservation(tenant),
            processed: 0,
        });

        let mut permit = None;
        let mut max_units = INITIAL_FETCH_UNITS;
        // Set while the operator consumes units in the order in which they were fetched.
        let mut is_sequential = false;
        let mut read_ahead = None;
        while !scan.queue.is_empty() {
            let FetchPlan { units, ranges } = plan_fetch(&scan.queue, 0, max_units);
            if permit.is_none() && total_bytes(ranges.iter().cloned()) > SMALL_FETCH_BYTES {
                let acquired = querier.scan_queue.acquire(tenant, querier.max_scans()).await?;
                let waited = acquired.waited();
                permit = Some(acquired);
                scan.stats.queue_seconds += waited.as_secs_f64();
            }
            let pages = scan.fetch(&querier.blocks, ranges, read_ahead.take()).await?;

            // Pages count against a shared budget, so a scan must not wait for a permit while it holds any. It
            // therefore reads ahead only once it has its permit.
            let reads_ahead = permit.is_some() && is_sequential && querier.blocks.is_remote();
            let next_ranges =
                if reads_ahead { plan_fetch(&scan.queue, units, 2 * max_units).ranges } else { Vec::new() };
            let mut read_ahead_stats = QueryStats::default();
            let fetch_next = ReadAhead::fetch(&querier.blocks, block, next_ranges, &mut read_ahead_stats);

            let bounds = querier.memory.bounds();
            let process = querier.pool.run_timed(tenant, move |cancellation| {
                scan.process(&pages, bounds, cancellation)?;
                Ok(scan)
            });
            let (timed, next_pages) = try_join(process, fetch_next).await?;
            scan = timed.output;
            read_ahead = next_pages;

            let queue_seconds = timed.queue_time.as_secs_f64();
            scan.stats.merge(&QueryStats { queue_seconds, ..read_ahead_stats });
            if scan.stats.block_bytes > self.max_bytes {
                return Err(crate::bytes_limit_error());
            }

            // If the operator stopped early to ask for other bytes, the rest of this fetch was wasted. The
            // next fetch then shrinks to the number of units that were used.
            is_sequential = scan.processed >= units;
            max_units =
                if is_sequential { MAX_FETCH_UNITS.min(2 * max_units) } else { scan.processed.max(1) };
        }

        let Scan { operator, stats, mut reservation, .. } = *scan;
        self.stats = stats;
        reservation.resize(operator.memory_bytes()).await?;
        Ok(Reserved { value: operator, reservation })
    }
}

impl ReadAhead {
    async fn fetch(
        loader: &BlockLoader,
        block: &Block,
        ranges: Vec<Range<u64>>,
        stats: &mut QueryStats,
    ) -> Result<Option<Self>> {
        if ranges.is_empty() {
            return Ok(None);
        }
        let pages = loader.fetch(block, ranges.clone(), stats).await?;
        Ok(Some(Self { ranges, pages }))
    }
}

/// Plans a fetch of the units after the first `skip`.
fn plan_fetch<S>(queue: &Queue<S>, skip: usize, max_units: usize) -> FetchPlan {
    let mut units = 0;
    let mut bytes = 0;
    let mut ranges = Vec::new();
    // The units of a row group share some metadata and timestamp pages. Fetch each range only once.
    let mut planned = FxHashSet::default();

    for unit in queue.iter().skip(skip).take(max_units) {
        units += 1;
        for range in unit.ranges.iter().filter(|range| planned.insert(*range)) {
            bytes += range.end - range.start;
            ranges.push(range.clone());
        }
        if bytes >= FETCH_BYTES {
            break;
        }
    }
    FetchPlan { units, ranges }
}

pub(crate) fn total_bytes(ranges: impl Iterator<Item = Range<u64>>) -> u64 {
    ranges.map(|range| range.end - range.start).sum()
}

impl<O: Operator> Scan<O> {
    /// Reserves memory for the next units, and returns the pages at `ranges`.
    ///
    /// Fetched pages count against a budget that all scans share, so a scan that waited while holding pages could
    /// block the scans that it waits for. The pages that were read ahead are therefore dropped unless the memory
    /// is available immediately.
    async fn fetch(
        &mut self,
        loader: &BlockLoader,
        ranges: Vec<Range<u64>>,
        read_ahead: Option<ReadAhead>,
    ) -> Result<Pages> {
        let needed_bytes = self.memory_bytes() + SCAN_HEADROOM_BYTES;
        if let Some(read_ahead) = read_ahead {
            if read_ahead.ranges == ranges && self.reservation.grow_to(needed_bytes).is_ok() {
                return Ok(read_ahead.pages);
            }
            drop(read_ahead);
        }

        self.reservation.resize(needed_bytes).await?;
        loader.fetch(&self.block, ranges, &mut self.stats).await
    }

    /// Processes units as long as `pages` has their bytes.
    #[tracing::instrument(name = "logql", level = "trace", skip_all)]
    fn process(&mut self, pages: &Pages, bounds: QueryBounds, cancellation: &Cancellation) -> Result<()> {
        let Self { block, operator, queue, buffers, stream, stats, reservation, processed } = self;
        let decoder = BlockDecoder::new(&block.meta, &pages.fetched, buffers);
        let mut context = ScanContext { block, decoder, bounds, cancellation, stats, reservation, stream };

        *processed = 0;
        // The first unit always runs, so a truncated file causes an error instead of an endless loop.
        while let Some(unit) = queue.pop_front_if(|unit| *processed == 0 || unit.is_fetched(pages)) {
            cancellation.check()?;
            operator.process(unit, queue, &mut context)?;
            *processed += 1;
        }
        Ok(())
    }

    fn memory_bytes(&self) -> usize {
        // Half of the headroom in every reservation is meant for the buffers, so only their excess counts.
        let buffer_bytes = self.buffers.memory_bytes().saturating_sub(SCAN_HEADROOM_BYTES / 2);
        self.operator.memory_bytes() + buffer_bytes + self.queue.iter().map(Unit::memory_bytes).sum::<usize>()
    }
}

impl ScanContext<'_> {
    /// Grows the reservation to cover an operator of `bytes` bytes and the scan's buffers.
    pub(crate) fn reserve(&mut self, bytes: usize) -> Result<()> {
        // Grow only once half of the headroom is used up, so that most calls do not touch the shared budget.
        if bytes + SCAN_HEADROOM_BYTES / 2 <= self.reservation.bytes() {
            return Ok(());
        }
        self.reservation.grow_to(bytes + SCAN_HEADROOM_BYTES)
    }

    /// Adds work that began at `started` to the EXPLAIN statistics of `step`.
    pub(crate) fn record(&mut self, step: Step, started: Instant, rows: u64, bytes: u64) {
        let stats = self.stats.explain.step(step);
        stats.blocks = 1;
        stats.rows += rows;
        stats.bytes += bytes;
        stats.seconds += started.elapsed().as_secs_f64();
    }

    /// Returns the labels of a stream. Rows are grouped by stream, so only the last is cached.
    pub(crate) fn stream_labels(&mut self, stream: u32) -> Result<Labels> {
        if let Some(cached) = &self.stream
            && cached.ordinal == stream
        {
            return Ok(cached.labels.clone());
        }

        let info = self.block.check(self.block.meta.streams().get(stream))?;
        *self.stream = Some(CachedStream { ordinal: stream, labels: info.labels.clone() });
        Ok(info.labels)
    }

    /// Adds the columns of `projection` to the batch of a row group. Returns their compressed size.
    pub(crate) fn read_columns(
        &mut self,
        group: usize,
        rows: &RowSelection,
        projection: &ColumnProjection,
        batch: &mut ColumnBatch,
    ) -> Result<u64> {
        self.block.check(self.decoder.read_columns(group, rows, projection, batch))?;
        self.reservation.grow_to(batch.memory_bytes())?;

        Ok(total_bytes(self.block.row_group(group, rows)?.byte_ranges(projection).into_iter()))
    }

    /// Decompresses a line page and returns those of `rows`, all in that page, that match `predicate`.
    pub(crate) fn search_page(
        &mut self,
        page: usize,
        rows: &RowSelection,
        predicate: &PreparedPredicate,
    ) -> Result<RowSelection> {
        self.cancellation.check()?;
        let matches = self.block.check(self.decoder.search_page(page, rows, predicate))?;
        self.stats.blocks = 1;
        self.stats.block_lines += rows.row_count();
        self.stats.block_bytes += self.decoder.line_bytes(rows);
        self.stats.post_filter_lines += matches.row_count();
        self.stats.explain.step(Step::Lines).pages += 1;
        Ok(matches)
    }
}
