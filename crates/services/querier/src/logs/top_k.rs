//! Top-k operator: finds the newest or oldest matching entries of a block.
//!
//! Rows are sorted by stream, so the newest rows are spread across the pages. The operator first applies the
//! column filters (label filters that need no lines) and reads the timestamps, which ranks each line page by
//! its best candidate. It then visits the pages in *rounds* of descending sort key, keeping the best rows in a heap,
//! until the next round cannot beat the worst of them.
//!
//! The first round has the pages of the first `limit` candidates, which are the result unless a filter drops some.
//! A round is read in storage order, because the line pages of a row group share its pages of structured metadata.
//!
//! A common word fills the limit from a few pages, so the template columns of all row groups would cost more than they save.
//! If those pages do not suffice, the remaining ones are filtered by their templates and ranked again.
//!
//! ```text
//! backward query, limit 2    page A: times 1 9    page B: times 2 3    page C: times 4 8
//! round 1: A and C, which have the two newest rows
//! round 2: B, read only if filters leave fewer than two rows newer than time 3
//! ```

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use bytes::Bytes;
use skald_logql::{PipelineTask, PlainLabels, ProcessedEntry};
use skald_model::{
    ColumnBatch, Direction, EntryHash, EntrySizer, Labels, LogEntry, Result, Step, TimeRange, Timestamp,
};
use skald_rpc::tasks::LogTask;
use skald_storage::block::{BlockMeta, RowRange, RowSelection};
use tokio::time::Instant;

use super::LogPlan;
use crate::executor::{BlockTask, Operator, Queue, Reserved, ScanContext, Unit, total_bytes};
use crate::filters::{FilterPlan, Filters};
use crate::planner::Optimizations;
use crate::query_cache::Compiled;
use crate::removals::BlockDeleteFilter;
use crate::select::{MAX_INLINE_STREAMS, SelectedRows};

/// Candidate pages up to this total size are fetched together with the timestamps, which saves a round trip.
const MAX_PREFETCH_BYTES: u64 = 1 << 20;
/// A round after the first has `1 / ROUND_DIVISOR` as many pages as all earlier rounds together. This bounds the
/// share of pages that are read in vain.
const ROUND_DIVISOR: usize = 4;

/// The template columns cost about as much as searching one in this many pages.
const TEMPLATE_COST_DIVISOR: usize = 32;

struct TopK {
    compiled: Arc<Compiled<LogPlan>>,
    direction: Direction,
    limit: usize,
    range: TimeRange,
    /// The block's position in arrival order, which breaks timestamp ties between blocks.
    sequence: u32,
    delete_filter: Option<BlockDeleteFilter>,
    pipeline: Option<PipelineTask>,
    /// The ranked pages, until all row groups are ranked.
    pages: Vec<RankedPage>,
    /// The sort keys of the first `limit` candidates, worst on top, until all row groups are ranked.
    first_sort_keys: BinaryHeap<Reverse<SortKey>>,
    optimizations: Optimizations,
    /// The number of pages that were searched, as long as filters on templates remain to be applied.
    pages_without_templates: Option<usize>,
    /// Whether every candidate is a result.
    is_unfiltered: bool,
    /// The best rows so far, worst on top.
    heap: BinaryHeap<Reverse<Candidate>>,
    /// The result, once the last unit is processed.
    entries: Vec<LogEntry>,
    /// Memory used by `pages`, `heap` and `entries`, in bytes.
    bytes: usize,
}

enum Stage {
    /// Apply these filters to a row group, and rank its pages.
    Rank { filters: FilterPlan },
    /// Search a page of lines. `round_best` is the highest sort key among the candidate rows of its round.
    Search { page: usize, round_best: SortKey },
}

/// The candidate rows of a line page.
struct RankedPage {
    group: usize,
    page: usize,
    rows: RowSelection,
    best: SortKey,
}

/// The sort key of a row, from its timestamp and row number; greater is better. Ties follow storage order,
/// reversed for backward queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey {
    time: i64,
    row: u32,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    sort_key: SortKey,
    stream: u32,
    timestamp: Timestamp,
    line: Bytes,
    metadata: Labels,
}

/// Returns the first `task.limit` entries among the selected rows, and a reservation for their memory.
pub(super) async fn first_entries(
    block_task: &mut BlockTask<'_>,
    mut selected: SelectedRows,
    compiled: &Arc<Compiled<LogPlan>>,
    task: &LogTask,
    sequence: u32,
) -> Result<Reserved<Vec<LogEntry>>> {
    let LogTask { direction, limit, .. } = *task;
    let query = &compiled.query;
    let is_unfiltered = query.predicate.is_trivial()
        && selected.delete_filter.is_none()
        && !query.pipeline.as_ref().is_some_and(|p| p.has_filters());
    if is_unfiltered {
        let is_short = selected.rows.row_ranges().len() <= MAX_INLINE_STREAMS;
        selected =
            block_task.compute(is_short, move |_| narrow_to_first_rows(selected, direction, limit)).await?;
    }

    let queue = plan_ranking(block_task, &selected, compiled.filters())?;
    let SelectedRows { block, range, delete_filter, .. } = selected;
    let operator = TopK {
        compiled: compiled.clone(),
        direction,
        limit,
        range,
        sequence,
        delete_filter,
        pipeline: query.pipeline.as_ref().map(|pipeline| pipeline.task()),
        pages: Vec::new(),
        first_sort_keys: BinaryHeap::new(),
        optimizations: block_task.querier.optimizations,
        pages_without_templates: compiled.filters().read_templates().then_some(0),
        is_unfiltered,
        heap: BinaryHeap::new(),
        entries: Vec::new(),
        bytes: 0,
    };
    let scanned = block_task.scan(&block, operator, queue).await?;
    Ok(scanned.map(|operator| operator.entries))
}

/// Narrows a selection in which every row matches the query. The page statistics then give a time range that
/// contains the first `limit` rows.
fn narrow_to_first_rows(selected: SelectedRows, direction: Direction, limit: usize) -> Result<SelectedRows> {
    let SelectedRows { block, rows, range, delete_filter } = selected;
    let range = block.check(rows.range_of_first_rows(&block.meta, range, direction, limit))?;

    let row_ranges_by_stream = rows.row_ranges().chunk_by(|a, b| a.stream == b.stream);
    let streams: Vec<u32> = row_ranges_by_stream.map(|row_ranges| row_ranges[0].stream).collect();
    let rows = block.check(RowSelection::for_streams(&block.meta, &streams, range))?;
    Ok(SelectedRows { block, rows, range, delete_filter })
}

/// Returns one [`Stage::Rank`] unit per row group.
fn plan_ranking(
    task: &mut BlockTask<'_>,
    selected: &SelectedRows,
    query_filters: Filters<'_>,
) -> Result<Queue<Stage>> {
    let meta = &selected.block.meta;
    let optimizations = task.querier.optimizations;
    let prefetches_pages = selected.page_bytes() <= MAX_PREFETCH_BYTES;

    let mut queue = Queue::new();
    for (group, rows) in selected.rows.split_by_row_group(meta) {
        let mut ranges =
            if prefetches_pages { rows.entry_ranges(meta) } else { rows.timestamp_ranges(meta).collect() };
        let mut filters = FilterPlan::default();
        query_filters.plan_on_values(
            &mut filters,
            selected.block.row_group(group, &rows)?,
            optimizations,
            &mut task.stats,
        );
        ranges.append(&mut filters.ranges);
        queue.push_back(Unit { group, rows, ranges, stage: Stage::Rank { filters } });
    }
    Ok(queue)
}

impl Operator for TopK {
    type Stage = Stage;

    fn process(
        &mut self,
        unit: Unit<Stage>,
        queue: &mut Queue<Stage>,
        scan: &mut ScanContext<'_>,
    ) -> Result<()> {
        if let Some(pipeline) = &mut self.pipeline {
            pipeline.set_bounds(scan.bounds, scan.cancellation);
        }

        match unit.stage {
            Stage::Rank { filters } => {
                self.rank_pages(unit.group, unit.rows, &filters, scan)?;
                // After the last row group, all pages are ranked and the search can start.
                if queue.is_empty() {
                    self.queue_rounds(&scan.block.meta, queue);
                }
            }
            Stage::Search { page, .. } => {
                self.search_page(page, unit.rows, scan)?;
                self.rank_again_if_due(queue, scan)?;
            }
        }

        // Rounds are queued best first, so no later one can contribute if the current one cannot.
        let is_done = match queue.front().map(|next| &next.stage) {
            Some(Stage::Rank { .. }) => false,
            Some(Stage::Search { round_best, .. }) => !self.qualifies(*round_best),
            None => true,
        };
        if is_done {
            queue.clear();
            self.finish(scan)?;
        }
        Ok(())
    }

    fn memory_bytes(&self) -> usize {
        self.bytes
    }
}

impl Candidate {
    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.line.len() + self.metadata.packed().len()
    }
}

impl TopK {
    fn sort_key(&self, timestamp: Timestamp, row: u32) -> SortKey {
        match self.direction {
            Direction::Backward => SortKey { time: timestamp, row },
            // Bitwise negation reverses the order.
            Direction::Forward => SortKey { time: !timestamp, row: !row },
        }
    }

    fn timestamp(&self, sort_key: SortKey) -> Timestamp {
        if self.direction == Direction::Backward { sort_key.time } else { !sort_key.time }
    }

    /// Returns the row that a better one would evict, or `None` while the heap has fewer than `limit` rows.
    fn worst(&self) -> Option<&Candidate> {
        if self.heap.len() != self.limit {
            return None;
        }
        self.heap.peek().map(|Reverse(worst)| worst)
    }

    fn qualifies(&self, sort_key: SortKey) -> bool {
        self.worst().is_none_or(|worst| sort_key > worst.sort_key)
    }

    fn rank_pages(
        &mut self,
        group: usize,
        mut rows: RowSelection,
        filters: &FilterPlan,
        scan: &mut ScanContext<'_>,
    ) -> Result<()> {
        let block = scan.block;
        let mut batch = ColumnBatch::default();
        let base = block.meta.row_group_rows(group).start;
        if !filters.is_empty() {
            let survivors = self.compiled.filters().apply(filters, group, &rows, &mut batch, scan)?;
            rows = rows.with_indexes(base, &survivors.rows);
        }

        let started = Instant::now();
        let bytes = total_bytes(rows.timestamp_ranges(&block.meta));
        block.check(scan.decoder.read_timestamps(&rows, base, &mut batch.timestamps))?;
        rows.retain_time_range(self.range, base, &batch.timestamps);
        for row_range in rows.row_ranges() {
            self.record_first_sort_keys(row_range, base, &batch.timestamps);
        }

        for (page, rows) in rows.split_by_page(&block.meta) {
            // Timestamps ascend, so the best row of a `RowRange` is its first
            // or its last.
            let ends =
                rows.row_ranges().iter().flat_map(|row_range| [row_range.rows.start, row_range.rows.end - 1]);
            let sort_keys = ends.map(|row| self.sort_key(batch.timestamps[(row - base) as usize], row));
            let Some(best) = sort_keys.max() else { continue };
            self.bytes += rows.memory_bytes();
            self.pages.push(RankedPage { group, page, rows, best });
        }
        scan.record(Step::Columns, started, rows.row_count(), bytes);
        Ok(())
    }

    /// Counts a searched page. If the matches so far suggest that many more pages are needed, replaces the queued ones with
    /// units that filter them by their templates.
    fn rank_again_if_due(&mut self, queue: &mut Queue<Stage>, scan: &mut ScanContext<'_>) -> Result<()> {
        let Some(searched) = &mut self.pages_without_templates else { return Ok(()) };
        *searched += 1;
        let expected_pages = searched.saturating_mul(self.limit) / self.heap.len().max(1);
        let is_probed = *searched * TEMPLATE_COST_DIVISOR * ROUND_DIVISOR >= queue.len();
        if !is_probed || expected_pages * TEMPLATE_COST_DIVISOR < queue.len() || self.heap.len() == self.limit
        {
            return Ok(());
        }
        self.pages_without_templates = None;

        let mut pages: Vec<_> = queue.iter().map(|unit| unit.rows.row_ranges()).collect();
        pages.sort_unstable_by_key(|row_ranges| row_ranges[0].rows.start);
        let mut remaining = RowSelection::default();
        for row_range in pages.into_iter().flatten() {
            remaining.push(row_range.stream, row_range.rows.clone());
        }

        let meta = &scan.block.meta;
        let mut units = Queue::new();
        let mut has_filters = false;
        for (group, rows) in remaining.split_by_row_group(meta) {
            let mut filters = FilterPlan::default();
            self.compiled.filters().plan_on_templates(
                &mut filters,
                scan.block.row_group(group, &rows)?,
                self.optimizations,
                scan.stats,
            );
            has_filters |= !filters.is_empty();
            let ranges = rows.timestamp_ranges(meta).chain(filters.ranges.drain(..)).collect();
            units.push_back(Unit { group, rows, ranges, stage: Stage::Rank { filters } });
        }
        if has_filters {
            *queue = units;
        }
        Ok(())
    }

    /// Adds the rows of `row_range` to [`Self::first_sort_keys`]. `timestamps` starts at row `base`.
    fn record_first_sort_keys(&mut self, row_range: &RowRange, base: u32, timestamps: &[Timestamp]) {
        for offset in 0..row_range.rows.len() as u32 {
            let row = match self.direction {
                Direction::Backward => row_range.rows.end - 1 - offset,
                Direction::Forward => row_range.rows.start + offset,
            };
            let sort_key = self.sort_key(timestamps[(row - base) as usize], row);

            if self.first_sort_keys.len() < self.limit {
                self.first_sort_keys.push(Reverse(sort_key));
                self.bytes += size_of::<SortKey>();
                continue;
            }
            match self.first_sort_keys.peek_mut() {
                Some(mut worst) if sort_key > worst.0 => *worst = Reverse(sort_key),
                // The rows are visited best first, so the rest of the range is worse still.
                _ => break,
            }
        }
    }

    /// Divides the ranked pages into rounds, and queues them with the best round first.
    fn queue_rounds(&mut self, meta: &BlockMeta, queue: &mut Queue<Stage>) {
        let mut pages = std::mem::take(&mut self.pages);
        let Some(Reverse(cutoff)) = std::mem::take(&mut self.first_sort_keys).pop() else { return };
        // From here on, the executor accounts for the pages as part of the queue.
        self.bytes = self.heap.iter().map(|Reverse(candidate)| candidate.memory_bytes()).sum();

        // The best pages sort last. The first round has those that reach the worst of the first `limit` candidates.
        pages.sort_unstable_by_key(|page| page.best);
        let mut round_len = pages.len() - pages.partition_point(|page| page.best < cutoff);
        if self.is_unfiltered {
            // No candidate can be filtered out, so the first round is the only one.
            self.range = self.range_until(cutoff);
            pages.drain(..pages.len() - round_len);
        }

        while let Some(round_best) = pages.last().map(|page| page.best) {
            let mut round = pages.split_off(pages.len().saturating_sub(round_len));
            round.sort_unstable_by_key(|page| page.page);
            for RankedPage { group, page, rows, .. } in round {
                let ranges = rows.entry_ranges(meta);
                queue.push_back(Unit { group, rows, ranges, stage: Stage::Search { page, round_best } });
            }
            round_len = queue.len().div_ceil(ROUND_DIVISOR);
        }
    }

    /// Returns the time range of the rows that may be at least as good as `sort_key`.
    fn range_until(&self, sort_key: SortKey) -> TimeRange {
        match self.direction {
            Direction::Backward => TimeRange::new(sort_key.time, self.range.end),
            Direction::Forward => TimeRange::inclusive(self.range.start, !sort_key.time),
        }
    }

    fn search_page(&mut self, page: usize, mut rows: RowSelection, scan: &mut ScanContext<'_>) -> Result<()> {
        let started = Instant::now();
        let block = scan.block;

        let base = rows.row_ranges()[0].rows.start;
        let mut timestamps = Vec::new();
        block.check(scan.decoder.read_timestamps(&rows, base, &mut timestamps))?;

        // Skip the rows that are known to be worse than `limit` results.
        let range = self.worst().map_or(self.range, |worst| self.range_until(worst.sort_key));
        rows.retain_time_range(range, base, &timestamps);
        if rows.is_empty() {
            return Ok(());
        }

        let bytes = total_bytes(rows.line_ranges(&block.meta));
        let mut matches = scan.search_page(page, &rows, &self.compiled.filter.predicate)?;
        let match_count = matches.row_count();
        for required in &self.compiled.query.required_values {
            block.check(scan.decoder.retain_value(&mut matches, required))?;
        }

        // Visiting the best rows first avoids copying rows that a later one would evict.
        let mut ranked = Vec::new();
        for RowRange { stream, rows } in matches.row_ranges() {
            for row in rows.clone() {
                ranked.push((self.sort_key(timestamps[(row - base) as usize], row), *stream, row));
            }
        }
        ranked.sort_unstable();
        while let Some((sort_key, stream, row)) = ranked.pop()
            && self.qualifies(sort_key)
        {
            self.offer(sort_key, stream, row, scan)?;
        }
        scan.record(Step::Lines, started, match_count, bytes);
        Ok(())
    }

    /// Adds a row to the heap if it passes the delete filter and the pipeline's filters.
    fn offer(
        &mut self,
        sort_key: SortKey,
        stream: u32,
        row_number: u32,
        scan: &mut ScanContext<'_>,
    ) -> Result<()> {
        let is_filtered = self.pipeline.is_some() || self.delete_filter.is_some();
        let labels = if is_filtered { Some(scan.stream_labels(stream)?) } else { None };
        let row = scan.block.check(scan.decoder.row_with_timestamp(
            stream,
            row_number,
            self.timestamp(sort_key),
        ))?;
        if let Some(labels) = &labels {
            if self.delete_filter.as_mut().is_some_and(|filter| !filter.keeps(labels, &row)) {
                return Ok(());
            }
            if let Some(pipeline) = &mut self.pipeline
                && !pipeline.accepts(row.timestamp, row.line, labels, row.metadata)?
            {
                return Ok(());
            }
        }

        let line = Bytes::copy_from_slice(row.line);
        let metadata = row.metadata.to_owned();
        let candidate = Candidate { sort_key, stream, timestamp: row.timestamp, line, metadata };
        self.bytes += candidate.memory_bytes();
        self.heap.push(Reverse(candidate));
        if self.heap.len() > self.limit
            && let Some(Reverse(evicted)) = self.heap.pop()
        {
            self.bytes -= evicted.memory_bytes();
        }
        scan.reserve(self.bytes)
    }

    /// Turns the rows of the heap into the result. The pipeline can enlarge them, so the reservation may grow.
    fn finish(&mut self, scan: &mut ScanContext<'_>) -> Result<()> {
        let started = Instant::now();
        let block = scan.block;
        let mut plain = PlainLabels::default();
        let mut candidates: Vec<_> = self.heap.drain().map(|Reverse(candidate)| candidate).collect();
        // Labels are decoded once per stream.
        candidates.sort_unstable_by_key(|candidate| candidate.stream);

        let mut entries = Vec::with_capacity(candidates.len());
        let mut sizer = EntrySizer::default();
        for candidate in candidates {
            self.bytes -= candidate.memory_bytes();
            let Candidate { sort_key, stream, timestamp, line, metadata } = candidate;

            let labels = scan.stream_labels(stream)?;
            let identity = EntryHash::new(timestamp, &line, metadata.as_ref());
            let processed = match &mut self.pipeline {
                Some(pipeline) => pipeline.process(timestamp, &line, &labels, metadata.as_ref())?,
                None => Some(ProcessedEntry { line, labels: plain.labels(&labels, metadata.as_ref()) }),
            };
            let Some(ProcessedEntry { line, labels }) = processed else { continue };

            let stream = block.check(block.meta.streams().id(stream))?;
            let entry = LogEntry { timestamp, line, labels, stream, identity, sequence: self.sequence };
            self.bytes += sizer.add(&entry);
            scan.reserve(self.bytes)?;
            entries.push((sort_key, entry));
        }

        entries.sort_unstable_by_key(|(sort_key, _)| Reverse(*sort_key));
        self.entries = entries.into_iter().map(|(_, entry)| entry).collect();
        if !self.entries.is_empty() {
            scan.record(Step::Lines, started, 0, 0);
        }
        Ok(())
    }
}
