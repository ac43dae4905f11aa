//! Top-k operator: finds the newest or oldest matching entries of a block.
//!
//! Rows are sorted by stream, so the newest rows are spread across the pages. The operator first applies the
//! column filters (label filters that need no lines) and reads the timestamps, which ranks each line page by
//! its best candidate. It then visits the pages in *rounds* of descending rank, keeping the best rows in a heap,
//! until the next round cannot beat the worst of them.
//!
//! The first round has the pages of the first `limit` candidates, which are the result unless a filter drops some.
//! A round is read in storage order, because the pages of a row group share its metadata slots.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use bytes::Bytes;
use skald_logql::{PipelineTask, PlainLabels, ProcessedEntry};
use skald_model::{
    ColumnBatch, Direction, EntryHash, EntrySizer, Labels, LogEntry, Result, Step, TimeRange, Timestamp,
};
use skald_rpc::memory::QueryReservation;
use skald_rpc::tasks::LogTask;
use skald_storage::block::{BlockMeta, RowRun, RowSelection};
use tokio::time::Instant;

use crate::executor::{BlockTask, Operator, Queue, ScanContext, Unit, plan_filters, total_bytes};
use crate::query_cache::CompiledLogQuery;
use crate::removals::BlockDeleteFilter;
use crate::select::{MAX_INLINE_STREAMS, SelectedRows};

/// Candidate pages up to this total size are fetched together with the timestamps, which saves a round trip.
const MAX_PREFETCH_BYTES: u64 = 1 << 20;

struct TopK {
    compiled: Arc<CompiledLogQuery>,
    direction: Direction,
    limit: usize,
    range: TimeRange,
    /// The block's position in arrival order, which breaks timestamp ties between blocks.
    sequence: u32,
    delete_filter: Option<BlockDeleteFilter>,
    pipeline: Option<PipelineTask>,
    /// The ranked pages, until all row groups are ranked.
    pages: Vec<RankedPage>,
    /// The ranks of the first `limit` candidates, worst on top, until all row groups are ranked.
    first_ranks: BinaryHeap<Reverse<Rank>>,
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
    /// Apply these column filters to a row group, and rank its pages.
    Rank { filters: Vec<usize> },
    /// Search a page of lines. `round_best` is the highest rank among the candidate rows of its round.
    Search { page: usize, round_best: Rank },
}

/// The candidate rows of a line page.
struct RankedPage {
    group: usize,
    page: usize,
    rows: RowSelection,
    best: Rank,
}

/// The sort key of a row, from its timestamp and row number; greater is better. Ties follow storage order,
/// reversed for backward queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank(i64, u32);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    rank: Rank,
    stream: u32,
    timestamp: Timestamp,
    line: Bytes,
    metadata: Labels,
}

/// Returns the first `task.limit` entries among the selected rows, and a reservation for their memory.
pub(super) async fn first_entries(
    block_task: &mut BlockTask<'_>,
    SelectedRows { block, mut rows, mut range, delete_filter }: SelectedRows,
    compiled: &Arc<CompiledLogQuery>,
    task: &LogTask,
    sequence: u32,
) -> Result<(Vec<LogEntry>, QueryReservation)> {
    let direction = task.direction;
    let limit = task.limit;
    let query = &compiled.query;
    let is_unfiltered = query.predicate.is_trivial()
        && delete_filter.is_none()
        && !query.pipeline.as_ref().is_some_and(|p| p.has_filters());
    if is_unfiltered {
        // Every selected row is a result, so page statistics bound the time range that has the first ones.
        let block = block.clone();
        let is_short = rows.runs().len() <= MAX_INLINE_STREAMS;
        let narrow = move |_: &_| {
            let range = block.check(rows.range_of_first_rows(&block.meta, range, direction, limit))?;
            let streams: Vec<u32> =
                rows.runs().chunk_by(|a, b| a.stream == b.stream).map(|runs| runs[0].stream).collect();
            Ok((block.check(RowSelection::for_streams(&block.meta, &streams, range))?, range))
        };
        (rows, range) = block_task.compute(is_short, narrow).await?;
    }

    let meta = &block.meta;
    let prefetches_pages =
        total_bytes(rows.line_ranges(meta).chain(rows.metadata_ranges(meta))) <= MAX_PREFETCH_BYTES;
    let mut queue = Queue::new();
    for (group, rows) in rows.split_by_row_group(meta) {
        let mut ranges =
            if prefetches_pages { rows.entry_ranges(meta) } else { rows.timestamp_ranges(meta).collect() };
        let columns = block.check(meta.row_group_columns(group))?;
        let optimizations = block_task.querier.optimizations;
        let filters =
            plan_filters(&query.column_filters, columns, optimizations, &mut block_task.stats, &mut ranges);
        queue.push_back(Unit { group, rows, ranges, stage: Stage::Rank { filters } });
    }
    let operator = TopK {
        compiled: compiled.clone(),
        direction,
        limit,
        range,
        sequence,
        delete_filter,
        pipeline: query.pipeline.as_ref().map(|pipeline| pipeline.task()),
        pages: Vec::new(),
        first_ranks: BinaryHeap::new(),
        is_unfiltered,
        heap: BinaryHeap::new(),
        entries: Vec::new(),
        bytes: 0,
    };
    let (operator, reservation) = block_task.scan(&block, operator, queue).await?;
    Ok((operator.entries, reservation))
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
                if queue.is_empty() {
                    self.queue_rounds(&scan.block.meta, queue);
                }
            }
            Stage::Search { page, .. } => self.search_page(page, unit.rows, scan)?,
        }
        // Rounds are queued best first, so no later one can contribute if the current one cannot.
        if queue.front().is_none_or(|next| next.stage.round_best().is_some_and(|best| !self.qualifies(best)))
        {
            queue.clear();
            self.finish(scan)?;
        }
        Ok(())
    }

    fn memory_bytes(&self) -> usize {
        self.bytes
    }
}

impl Stage {
    fn round_best(&self) -> Option<Rank> {
        if let Stage::Search { round_best, .. } = self { Some(*round_best) } else { None }
    }
}

impl Candidate {
    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.line.len() + self.metadata.packed().len()
    }
}

impl TopK {
    fn rank(&self, timestamp: Timestamp, row: u32) -> Rank {
        // Bitwise negation reverses the order.
        if self.direction == Direction::Backward { Rank(timestamp, row) } else { Rank(!timestamp, !row) }
    }

    fn timestamp(&self, rank: Rank) -> Timestamp {
        if self.direction == Direction::Backward { rank.0 } else { !rank.0 }
    }

    /// Returns the row that a better one would evict, once there are enough.
    fn worst(&self) -> Option<&Candidate> {
        self.heap.peek().filter(|_| self.heap.len() == self.limit).map(|Reverse(worst)| worst)
    }

    fn qualifies(&self, rank: Rank) -> bool {
        self.worst().is_none_or(|worst| rank > worst.rank)
    }

    fn rank_pages(
        &mut self,
        group: usize,
        mut rows: RowSelection,
        filters: &[usize],
        scan: &mut ScanContext<'_>,
    ) -> Result<()> {
        let block = scan.block;
        let mut batch = ColumnBatch::default();
        let filters = filters.iter().map(|index| &self.compiled.query.column_filters[*index]);
        scan.apply_filters(filters, group, &mut rows, &mut batch)?;

        let started = Instant::now();
        let base = block.meta.row_group_rows(group).start;
        let bytes = total_bytes(rows.timestamp_ranges(&block.meta));
        block.check(scan.decoder.read_timestamps(&rows, base, &mut batch.timestamps))?;
        rows.retain_time_range(self.range, base, &batch.timestamps);
        for run in rows.runs() {
            self.record_first_ranks(run, base, &batch.timestamps);
        }

        for (page, rows) in rows.split_by_page(&block.meta) {
            // Timestamps ascend, so the best row of a `RowRun` (consecutive rows of one stream) is its first
            // or its last.
            let ends = rows.runs().iter().flat_map(|run| [run.rows.start, run.rows.end - 1]);
            let Some(best) = ends.map(|row| self.rank(batch.timestamps[(row - base) as usize], row)).max()
            else {
                continue;
            };
            self.bytes += rows.memory_bytes();
            self.pages.push(RankedPage { group, page, rows, best });
        }
        scan.record(Step::Columns, started, rows.row_count(), bytes);
        Ok(())
    }

    /// Adds the rows of `run` to [`Self::first_ranks`]. `timestamps` starts at row `base`.
    fn record_first_ranks(&mut self, run: &RowRun, base: u32, timestamps: &[Timestamp]) {
        for offset in 0..run.rows.len() as u32 {
            let row = match self.direction {
                Direction::Backward => run.rows.end - 1 - offset,
                Direction::Forward => run.rows.start + offset,
            };
            let rank = self.rank(timestamps[(row - base) as usize], row);

            if self.first_ranks.len() < self.limit {
                self.first_ranks.push(Reverse(rank));
                self.bytes += size_of::<Rank>();
                continue;
            }
            match self.first_ranks.peek_mut() {
                Some(mut worst) if rank > worst.0 => *worst = Reverse(rank),
                _ => break,
            }
        }
    }

    /// Queues the ranked pages. Each round after the first adds a quarter, which bounds the pages read in vain.
    fn queue_rounds(&mut self, meta: &BlockMeta, queue: &mut Queue<Stage>) {
        let mut pages = std::mem::take(&mut self.pages);
        let Some(Reverse(last)) = std::mem::take(&mut self.first_ranks).pop() else { return };
        self.bytes = 0;

        pages.sort_unstable_by_key(|page| page.best);
        let mut round_len = pages.len() - pages.partition_point(|page| page.best < last);
        if self.is_unfiltered {
            self.range = self.range_until(last);
            pages.drain(..pages.len() - round_len);
        }

        while let Some(round_best) = pages.last().map(|page| page.best) {
            let mut round = pages.split_off(pages.len().saturating_sub(round_len));
            round.sort_unstable_by_key(|page| page.page);
            for RankedPage { group, page, rows, .. } in round {
                let ranges = rows.entry_ranges(meta);
                queue.push_back(Unit { group, rows, ranges, stage: Stage::Search { page, round_best } });
            }
            round_len = queue.len().div_ceil(4);
        }
    }

    /// Returns the time range of the rows that may be at least as good as `rank`.
    fn range_until(&self, rank: Rank) -> TimeRange {
        match self.direction {
            Direction::Backward => TimeRange::new(rank.0, self.range.end),
            Direction::Forward => TimeRange::inclusive(self.range.start, !rank.0),
        }
    }

    fn search_page(&mut self, page: usize, mut rows: RowSelection, scan: &mut ScanContext<'_>) -> Result<()> {
        let started = Instant::now();
        let block = scan.block;

        let base = rows.runs()[0].rows.start;
        let mut timestamps = Vec::new();
        block.check(scan.decoder.read_timestamps(&rows, base, &mut timestamps))?;

        // Skip the rows that are known to be worse than `limit` results.
        let range = self.worst().map_or(self.range, |worst| self.range_until(worst.rank));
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
        for RowRun { stream, rows } in matches.runs() {
            for row in rows.clone() {
                ranked.push((self.rank(timestamps[(row - base) as usize], row), *stream, row));
            }
        }
        ranked.sort_unstable();
        while let Some((rank, stream, row)) = ranked.pop().filter(|(rank, ..)| self.qualifies(*rank)) {
            self.offer(rank, stream, row, scan)?;
        }
        scan.record(Step::Lines, started, match_count, bytes);
        Ok(())
    }

    /// Adds a row to the heap if it passes the delete filter and the pipeline's filters.
    fn offer(&mut self, rank: Rank, stream: u32, row: u32, scan: &mut ScanContext<'_>) -> Result<()> {
        let is_filtered = self.pipeline.is_some() || self.delete_filter.is_some();
        let labels = is_filtered.then(|| scan.stream_labels(stream)).transpose()?;
        let row = scan.block.check(scan.decoder.row_with_timestamp(stream, row, self.timestamp(rank)))?;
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
        let candidate = Candidate { rank, stream, timestamp: row.timestamp, line, metadata };
        self.bytes += candidate.memory_bytes();
        self.heap.push(Reverse(candidate));
        if self.heap.len() > self.limit {
            self.bytes -= self.heap.pop().map_or(0, |Reverse(evicted)| evicted.memory_bytes());
        }
        scan.reserve(self.bytes)
    }

    /// Runs the pipeline on the rows of the heap. It can enlarge them, so the reservation may grow.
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
            let Candidate { rank, stream, timestamp, line, metadata } = candidate;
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
            entries.push((rank, entry));
        }
        entries.sort_unstable_by_key(|(rank, _)| Reverse(*rank));
        self.entries = entries.into_iter().map(|(_, entry)| entry).collect();
        if !self.entries.is_empty() {
            scan.record(Step::Lines, started, 0, 0);
        }
        Ok(())
    }
}
