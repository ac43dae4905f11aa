//! Block scans for one range aggregation.

use std::ops::ControlFlow;
use std::sync::Arc;

use futures::future::try_join;
use skald_logql::metric::{PartialAggregate, RangeObserver, Steps};
use skald_model::{
    EntryHash, Error, Labels, MetadataProjection, QueryBounds, QueryStats, Result, TimePrecision, TimeRange,
};
use skald_rpc::memory::{QueryReservation, SCAN_HEADROOM_BYTES};
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::{MAX_IDENTITIES, check_identity_limit};
use skald_runtime::pool::Cancellation;
use skald_storage::block::{
    ColumnSources, IdFilter, Row, ScanBuffers, ScanPlan, ScanRequest, plan_scan, scan_columns, scan_pages,
};

use super::Aggregation;
use crate::Querier;
use crate::blocks::{Block, Pages};
use crate::field_pruning::prune_rows;
use crate::overlap::{OverlapByStream, SeenEntries};
use crate::removals::BlockDeleteFilter;

/// Compressed line bytes that are fetched and scanned per step.
pub(crate) const PART_BYTES: u64 = 4 << 20;
/// Planning up to this many streams takes tens of microseconds, so it runs inline.
const MAX_INLINE_STREAMS: usize = 64;
/// A column scan of up to this many rows and line pages takes under a millisecond, so it runs inline.
const MAX_INLINE_ROWS: u64 = 10_000;
const MAX_INLINE_PAGES: usize = 16;
/// Extra bytes to reserve whenever a partial aggregate outgrows its reservation.
const RESERVATION_INCREMENT_BYTES: usize = 64 << 10;

/// Streams of one block that are scanned together.
pub(super) struct StreamGroup {
    pub(super) ordinals: Vec<u32>,
    pub(super) range: TimeRange,
    /// Filters out deleted and expired rows, if there may be any.
    pub(super) delete_filter: Option<BlockDeleteFilter>,
    /// The time spans in which these streams overlap other blocks.
    pub(super) overlaps: OverlapByStream,
}

/// A block with streams that must be deduplicated against other blocks.
pub(super) struct OverlappingBlock<'a> {
    pub(super) block: &'a BlockRef,
    /// The steps that index the buckets of its partial aggregate.
    pub(super) steps: Steps,
    /// Whether its partial aggregate is cached. If so, it is scanned only to deduplicate later blocks.
    pub(super) is_cached: bool,
    pub(super) streams: StreamGroup,
}

/// The partial aggregate of a stream group, its statistics and its memory reservation.
pub(super) type ScanOutput = (PartialAggregate, QueryStats, QueryReservation);

impl Aggregation {
    /// Scans streams of one block that overlap no other block.
    pub(super) async fn scan(
        &self,
        querier: &Querier,
        block: &BlockRef,
        streams: StreamGroup,
    ) -> Result<ScanOutput> {
        let (_permit, queued) = querier.open_block_limiter.acquire(&self.tenant).await?;
        let precision = self.leaf.required_time_precision(self.steps, block.min_ts, block.max_ts);
        let reservation = querier.memory.new_tenant_reservation(&self.tenant);
        let (mut probed, _) =
            querier.probe_ids(&self.tenant, &self.ids, &self.predicate, vec![block.clone()]).await?;
        let Some((block, ids)) = probed.pop() else {
            return Ok((self.leaf.empty_aggregate(), QueryStats::default(), reservation));
        };
        let block = querier.blocks.open(&self.tenant, &block).await?;
        let can_skip_lines =
            streams.delete_filter.is_none() && self.predicate.is_trivial() && self.leaf.is_line_independent();
        let metadata = if streams.delete_filter.is_some() {
            &MetadataProjection::All
        } else {
            self.leaf.required_metadata()
        };
        let StreamGroup { ordinals, range, delete_filter, .. } = streams;
        let (prepared, mut stats) =
            self.prepare_scan(querier, &block, ids, ordinals, range, metadata).await?;
        stats.queue_seconds += queued;
        let Some((plan, observer)) = prepared else {
            return Ok((self.leaf.empty_aggregate(), stats, reservation));
        };
        let mut scan = BlockScan::new(block.clone(), plan, observer, delete_filter, reservation);
        if can_skip_lines && scan.plan.can_scan_columns() {
            scan = self.scan_columns(querier, scan, precision, &mut stats).await?;
            stats.merge(&scan.stats);
            return Ok((scan.observer.finish(), stats, scan.reservation));
        }
        if block.meta.has_fields() {
            scan = self.scan_field_columns(querier, scan, precision, &mut stats).await?;
        }
        let parts = scan.plan.parts(&block.meta, PART_BYTES);
        stats.blocks |= u64::from(!parts.is_empty());
        let ranges: Vec<_> = parts.iter().map(|part| scan.plan.part_ranges(&block.meta, part)).collect();
        // With a remote object store, prefetch the next part while scanning the current one.
        let prefetch = async |index: usize| match ranges.get(index) {
            Some(ranges) if querier.blocks.is_remote() => {
                querier.blocks.fetch(&block, ranges).await.map(Some)
            }
            _ => Ok(None),
        };
        let mut prefetched = None;
        for (index, part) in parts.into_iter().enumerate() {
            if !scan.try_reserve() {
                // Release the pages before waiting for memory. Other scans may be waiting for the fetch
                // budget that they hold, which could deadlock.
                prefetched = None;
                scan.reserve(0).await?;
            }
            let pages = match prefetched.take() {
                Some(pages) => pages,
                None => querier.blocks.fetch(&block, &ranges[index]).await?,
            };
            stats.compressed_bytes += pages.bytes_read;
            let (tenant, bounds) = (&self.tenant, querier.memory.bounds());
            let step = move |cancelled: &Cancellation| {
                scan.set_bounds(bounds, cancelled);
                scan.observe_pages(&part, &pages, &mut |_, _| true, cancelled).map(|()| scan)
            };
            ((scan, _), prefetched) =
                try_join(querier.pool.run_for(tenant, step), prefetch(index + 1)).await?;
        }
        stats.merge(&scan.stats);
        Ok((scan.observer.finish(), stats, scan.reservation))
    }

    /// Aggregates the rows whose required fields are all in field columns, and prunes the rows that the field
    /// filter rejects. The remaining rows stay in the scan's plan.
    async fn scan_field_columns(
        &self,
        querier: &Querier,
        mut scan: Box<BlockScan>,
        precision: TimePrecision,
        stats: &mut QueryStats,
    ) -> Result<Box<BlockScan>> {
        let block = scan.block.clone();
        // The predicate and delete requests need the line itself.
        let can_skip_lines = scan.delete_filter.is_none() && self.predicate.is_trivial();
        if let Some(projection) = self.leaf.required_fields().filter(|_| can_skip_lines).cloned() {
            let worker_block = block.clone();
            let split = move |_: &Cancellation| {
                let columnar = scan.plan.split_off_columnar(&worker_block.meta, &projection);
                Ok((columnar.map_err(|e| worker_block.read_error(&e))?, scan))
            };
            let columnar;
            ((columnar, scan), _) = querier.pool.run_for(&self.tenant, split).await?;
            if !columnar.is_empty() {
                let remaining = std::mem::replace(&mut scan.plan, columnar);
                scan = self.scan_columns(querier, scan, precision, stats).await?;
                scan.plan = remaining;
            }
        }
        let Some(filter) = self.leaf.field_filter().filter(|_| !scan.plan.is_empty()).cloned() else {
            return Ok(scan);
        };
        let pruned = prune_rows(querier, &self.tenant, &block, scan.plan.take(), filter).await?;
        stats.compressed_bytes += pruned.compressed_bytes;
        scan.plan = pruned.plan;
        Ok(scan)
    }

    /// Scans all rows of a plan without reading their lines.
    async fn scan_columns(
        &self,
        querier: &Querier,
        mut scan: Box<BlockScan>,
        precision: TimePrecision,
        stats: &mut QueryStats,
    ) -> Result<Box<BlockScan>> {
        scan.reserve(0).await?;
        let block = scan.block.clone();
        let sources = scan.plan.column_sources(&block.meta, precision, self.leaf.needs_line_length());
        let ranges = scan.plan.column_ranges(&block.meta, sources);
        let pages = querier.blocks.fetch(&block, &ranges).await?;
        stats.compressed_bytes += pages.bytes_read;
        stats.blocks = 1;
        let bounds = querier.memory.bounds();
        let inline = scan.plan.rows() <= MAX_INLINE_ROWS && scan.plan.pages() <= MAX_INLINE_PAGES;
        let step = move |cancelled: &Cancellation| {
            scan.set_bounds(bounds, cancelled);
            scan.observe_columns(&pages, sources, cancelled).map(|()| scan)
        };
        Ok(querier.pool.run_inline_if(inline, &self.tenant, step).await?.0)
    }

    /// Scans streams that overlap across blocks, one block at a time, and deduplicates their entries. An
    /// entry is counted in the first block that contains it. Returns one partial aggregate per block, which
    /// is empty for cached blocks.
    pub(super) async fn scan_overlapping(
        &self,
        querier: &Querier,
        blocks: Vec<OverlappingBlock<'_>>,
    ) -> Result<Vec<ScanOutput>> {
        let (_permit, _) = querier.open_block_limiter.acquire(&self.tenant).await?;
        let mut seen = SeenEntries::default();
        let bounds = querier.memory.bounds();
        let mut outputs = Vec::with_capacity(blocks.len());
        let mut charged_bytes = 0;
        for OverlappingBlock { block, steps, is_cached, streams } in blocks {
            let StreamGroup { ordinals, range, delete_filter, mut overlaps } = streams;
            let ids = querier.blocks.id_filter(&self.tenant, block, self.ids.keys()).await?;
            let block = querier.blocks.open(&self.tenant, block).await?;
            let aggregation = self.with_steps(steps);
            let (prepared, mut stats) = aggregation
                .prepare_scan(querier, &block, ids, ordinals, range, &MetadataProjection::All)
                .await?;
            let reservation = querier.memory.new_tenant_reservation(&self.tenant);
            let Some((plan, observer)) = prepared else {
                outputs.push((aggregation.leaf.empty_aggregate(), stats, reservation));
                continue;
            };
            let mut scan = BlockScan::new(block.clone(), plan, observer, delete_filter, reservation);
            for part in scan.plan.parts(&block.meta, PART_BYTES) {
                scan.reserve(seen.memory_bytes()).await?;
                let pages = querier.blocks.fetch(&block, &scan.plan.part_ranges(&block.meta, &part)).await?;
                stats.compressed_bytes += pages.bytes_read;
                let step = move |cancelled: &Cancellation| {
                    scan.set_bounds(bounds, cancelled);
                    let mut duplicates = 0;
                    let mut should_count = |labels: &Labels, row: &Row<'_>| {
                        let identity = || EntryHash::new(row.timestamp, row.line, row.metadata);
                        let first_seen =
                            seen.insert(overlaps.get(&row.stream), labels, row.timestamp, identity);
                        duplicates += u64::from(!first_seen && !is_cached);
                        first_seen && !is_cached
                    };
                    scan.observe_pages(&part, &pages, &mut should_count, cancelled)?;
                    scan.stats.duplicates += duplicates;
                    Ok((scan, seen, overlaps))
                };
                ((scan, seen, overlaps), _) = querier.pool.run_for(&self.tenant, step).await?;
                check_identity_limit(seen.len(), MAX_IDENTITIES)?;
                if !is_cached && charged_bytes + scan.stats.block_bytes > self.max_bytes {
                    return Err(crate::bytes_limit_error(charged_bytes + scan.stats.block_bytes));
                }
            }
            stats.merge(&scan.stats);
            charged_bytes += if is_cached { 0 } else { scan.stats.block_bytes };
            let BlockScan { observer, mut reservation, .. } = *scan;
            reservation.resize(observer.memory_bytes()).await?;
            outputs.push((observer.finish(), stats, reservation));
        }
        Ok(outputs)
    }

    /// Plans the scan of `streams` and creates its observer. Returns `None` if there is nothing to scan, in
    /// which case invalid query stages are not reported.
    async fn prepare_scan(
        &self,
        querier: &Querier,
        block: &Arc<Block>,
        ids: Option<IdFilter>,
        streams: Vec<u32>,
        range: TimeRange,
        metadata: &MetadataProjection,
    ) -> Result<(Option<(ScanPlan, RangeObserver)>, QueryStats)> {
        let inline = streams.len() <= MAX_INLINE_STREAMS;
        let (aggregation, block, metadata) = (self.clone(), block.clone(), metadata.clone());
        let plan = move |_: &Cancellation| {
            let predicate = &aggregation.predicate;
            let conditions = &aggregation.leaf.conditions;
            let (metadata, ids) = (&metadata, ids.as_ref());
            let request = ScanRequest { streams: &streams, range, predicate, conditions, metadata, ids };
            let plan = plan_scan(&block.meta, &request).map_err(|e| block.read_error(&e))?;
            if plan.is_empty() {
                return Ok(None);
            }
            Ok(Some((plan, aggregation.leaf.observer(aggregation.steps)?)))
        };
        let (prepared, queue_seconds) = querier.pool.run_inline_if(inline, &self.tenant, plan).await?;
        Ok((prepared, QueryStats { queue_seconds, ..QueryStats::default() }))
    }
}

/// Decides whether to aggregate a row, given its stream's labels.
type RowFilter<'a> = dyn FnMut(&Labels, &Row<'_>) -> bool + 'a;

/// A resumable scan of one block.
struct BlockScan {
    block: Arc<Block>,
    plan: ScanPlan,
    observer: RangeObserver,
    buffers: ScanBuffers,
    /// The ordinal and labels of the current stream.
    labels: Option<(u32, Labels)>,
    delete_filter: Option<BlockDeleteFilter>,
    stats: QueryStats,
    reservation: QueryReservation,
    /// Bytes that `reservation` covers in addition to the observer's memory.
    other_bytes: usize,
}

impl BlockScan {
    /// Creates a scan. It is boxed because it moves between threads with its buffers.
    fn new(
        block: Arc<Block>,
        plan: ScanPlan,
        observer: RangeObserver,
        delete_filter: Option<BlockDeleteFilter>,
        reservation: QueryReservation,
    ) -> Box<Self> {
        Box::new(Self {
            block,
            plan,
            observer,
            buffers: ScanBuffers::new(),
            labels: None,
            delete_filter,
            stats: QueryStats::default(),
            reservation,
            other_bytes: 0,
        })
    }

    /// Sets the resource bounds and the cancellation token for the next step.
    fn set_bounds(&mut self, bounds: QueryBounds, cancelled: &Cancellation) {
        self.buffers.set_cancellation(cancelled);
        self.observer.set_bounds(bounds, cancelled);
    }

    /// Resizes the reservation to cover the next step plus `other_bytes`, waiting for memory if necessary.
    /// Releases any excess from the previous step.
    async fn reserve(&mut self, other_bytes: usize) -> Result<()> {
        self.other_bytes = other_bytes;
        self.reservation.resize(other_bytes + self.observer.memory_bytes() + SCAN_HEADROOM_BYTES).await
    }

    /// Tries to reserve memory for the next step without waiting. Returns `true` on success.
    fn try_reserve(&mut self) -> bool {
        self.reservation.grow_to(self.observer.memory_bytes() + SCAN_HEADROOM_BYTES).is_ok()
    }

    /// Aggregates all rows of the plan without reading their lines.
    fn observe_columns(
        &mut self,
        pages: &Pages,
        sources: ColumnSources,
        cancelled: &Cancellation,
    ) -> Result<()> {
        let Self { block, plan, observer, buffers, labels, stats, reservation, .. } = self;
        let mut result = Ok(());
        let scanned = scan_columns(&block.meta, plan, &pages.fetched, buffers, sources, |stream, rows| {
            if result.is_err() {
                return;
            }
            result = cached_labels(labels, block, stream).and_then(|labels| {
                cancelled.check()?;
                stats.block_lines += rows.times.len() as u64;
                stats.post_filter_lines += rows.times.len() as u64;
                observer.observe_columns(&rows, labels)?;
                reservation.grow_to(observer.memory_bytes())
            });
        });
        scanned.map_err(|e| block.read_error(&e))?;
        result
    }

    /// Aggregates the matching rows of `part` that pass the delete filter and `should_count`.
    fn observe_pages(
        &mut self,
        part: &skald_storage::block::ScanPart,
        pages: &Pages,
        should_count: &mut RowFilter<'_>,
        cancelled: &Cancellation,
    ) -> Result<()> {
        let Self { block, plan, observer, buffers, labels, delete_filter, stats, reservation, other_bytes } =
            self;
        let mut result = Ok(());
        let scanned = scan_pages(&block.meta, plan, part, &pages.fetched, buffers, |row| {
            result = cached_labels(labels, block, row.stream).and_then(|labels| {
                cancelled.check()?;
                let retained = delete_filter.as_mut().is_none_or(|s| s.keeps(labels, &row));
                if !retained || !should_count(labels, &row) {
                    return Ok(());
                }
                observer.observe(row.timestamp, row.line, labels, row.metadata)?;
                // Labels that the query extracts can be long, so check the reservation on every row.
                let needed = *other_bytes + observer.memory_bytes();
                if needed > reservation.bytes() {
                    reservation.grow_to(needed + RESERVATION_INCREMENT_BYTES)?;
                }
                Ok(())
            });
            if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        cancelled.check()?;
        let (scan_stats, _) = scanned.map_err(|e| block.read_error(&e))?;
        stats.block_bytes += scan_stats.bytes;
        stats.block_lines += scan_stats.lines;
        stats.post_filter_lines += scan_stats.matched;
        result
    }
}

/// Returns the labels of a stream in the block. Rows are grouped by stream, so only the last is cached.
fn cached_labels<'a>(last: &'a mut Option<(u32, Labels)>, block: &Block, ordinal: u32) -> Result<&'a Labels> {
    if last.as_ref().is_none_or(|(cached, _)| *cached != ordinal) {
        let info = block.meta.streams().get(ordinal).map_err(|e| block.read_error(&e))?;
        *last = Some((ordinal, info.labels));
    }
    last.as_ref().map(|(_, labels)| labels).ok_or_else(|| Error::internal("missing stream labels"))
}
