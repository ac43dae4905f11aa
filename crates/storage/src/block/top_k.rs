//! Top-k scan: finds the newest or oldest rows of a block.
//!
//! Rows are sorted by stream, so the newest rows are spread across the pages. The scan first reads the
//! timestamps and ranks each line page by its best candidate row. It then visits the pages in rank order,
//! keeping the best `k` rows in a heap, and terminates when the next page cannot beat the worst of them. It
//! therefore decompresses exactly the pages that could contribute to the result, once each, regardless of the
//! filter's selectivity.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::{ControlFlow, Range};

use skald_model::{Direction, Labels, Timestamp};

use super::columns::ScanBuffers;
use super::error::Result;
use super::fetched::{FetchedBytes, sort_and_dedup};
use super::meta::BlockMeta;
use super::plan::ScanPlan;
use super::scan::{PageScan, Row, ScanStats};

/// Initial and maximum number of line pages per fetch. The number doubles with each step.
const FETCH_PAGES: Range<usize> = 16..128;

/// If all planned line pages fit this size, they are fetched together with the timestamps.
const MAX_PREFETCH_BYTES: u64 = 1 << 20;

/// The rank buffer is trimmed to the limit when it reaches twice the limit plus this many entries.
const RANK_BUFFER_SLACK: usize = if cfg!(test) { 4 } else { 1 << 14 };

/// A result row of [`TopRows`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopRow {
    /// Ordinal of the row's stream in the block.
    pub stream: u32,
    /// Index of the row in the block.
    pub row: u32,
    /// Nanoseconds since the Unix epoch.
    pub timestamp: Timestamp,
    /// The log line.
    pub line: Vec<u8>,
    /// Structured metadata, if the plan requested it.
    pub metadata: Labels,
}

/// The outcome of [`TopRows::step`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopStep {
    /// The caller must fetch these byte ranges and step again. It may drop the bytes from earlier steps.
    Fetch(Vec<Range<u64>>),
    /// The result is complete.
    Done,
}

/// The sort key of a row; greater is better. Ties follow storage order, reversed for backward queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank(i64, u32);

impl Rank {
    #[inline]
    fn new(direction: Direction, timestamp: Timestamp, row: u32) -> Self {
        match direction {
            Direction::Backward => Rank(timestamp, row),
            // Bitwise negation reverses the order.
            Direction::Forward => Rank(!timestamp, !row),
        }
    }

    const WORST: Rank = Rank(i64::MIN, 0);
}

#[derive(PartialEq, Eq)]
struct HeapEntry {
    rank: Rank,
    row: TopRow,
}

impl Ord for HeapEntry {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.rank.cmp(&other.rank)
    }
}
impl PartialOrd for HeapEntry {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// A sans-I/O top-k scan by timestamp. Drive it with [`TopRows::step`].
pub struct TopRows {
    plan: ScanPlan,
    direction: Direction,
    limit: usize,
    accepts_all: bool,
    /// Planned pages with the rank of their best candidate, best last. `None` until the timestamps are read.
    queue: Option<Vec<(Rank, usize)>>,
    /// The fetched timestamp pages.
    timestamps: FetchedBytes,
    /// Rows with a lower rank cannot be in the result.
    threshold: Rank,
    heap: BinaryHeap<Reverse<HeapEntry>>,
    fetch_pages: usize,
    stats: ScanStats,
}

impl TopRows {
    /// Creates a scan for the first `limit` rows of `plan` in `direction`.
    ///
    /// `accepts_all` guarantees that the caller accepts every row that matches the plan. If the plan also has
    /// no filters, the timestamps alone determine which pages are needed.
    pub fn new(plan: ScanPlan, direction: Direction, limit: usize, accepts_all: bool) -> Self {
        Self {
            plan,
            direction,
            limit,
            accepts_all,
            queue: None,
            timestamps: FetchedBytes::new(),
            threshold: Rank::WORST,
            heap: BinaryHeap::new(),
            fetch_pages: FETCH_PAGES.start,
            stats: ScanStats::default(),
        }
    }

    /// Returns the plan, for further pruning before the first step.
    pub fn plan_mut(&mut self) -> &mut ScanPlan {
        &mut self.plan
    }

    /// Declares that the caller accepts every remaining row. See `accepts_all` in [`TopRows::new`].
    pub fn accept_all(&mut self) {
        self.accepts_all = true;
    }

    /// Advances the scan as far as the bytes in `fetched` allow.
    ///
    /// `accept` is an additional row filter. It must be stateless, because it sees rows in any order,
    /// including rows that do not end up in the result.
    ///
    /// # Errors
    /// Fails if a page is corrupt or the scan is cancelled.
    pub fn step(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        buffers: &mut ScanBuffers,
        mut accept: impl FnMut(&Row<'_>) -> bool,
    ) -> Result<TopStep> {
        if self.limit == 0 || self.plan.is_empty() {
            return Ok(TopStep::Done);
        }
        if self.queue.is_none() {
            if !self.plan.timestamp_ranges(meta).iter().all(|r| fetched.contains(r)) {
                return Ok(TopStep::Fetch(self.initial_ranges(meta)));
            }
            self.timestamps = fetched.clone();
            self.rank_pages(meta, fetched, buffers)?;
        }
        loop {
            let Some((rank, next)) = self.queue.as_ref().and_then(|q| q.last()).copied() else {
                return Ok(TopStep::Done);
            };
            if rank < self.threshold {
                return Ok(TopStep::Done);
            }
            if !self.is_fetched(meta, fetched, next) {
                return Ok(TopStep::Fetch(self.next_ranges(meta)));
            }
            self.scan_page(meta, fetched, buffers, next, &mut accept)?;
            self.queue.as_mut().map(Vec::pop);
        }
    }

    /// Returns the byte ranges for the first step: all timestamp pages, plus the line pages if they are few
    /// and small, which saves a round trip.
    pub fn initial_ranges(&self, meta: &BlockMeta) -> Vec<Range<u64>> {
        let (mut timestamps, mut lines) = (vec![], vec![]);
        self.plan.push_timestamp_ranges(meta, 0..self.plan.spans.len(), &mut timestamps);
        if self.plan.pages.len() <= FETCH_PAGES.start {
            self.plan.pages.iter().for_each(|page| self.plan.push_line_ranges(meta, page, &mut lines));
            if lines.iter().map(|r| r.end - r.start).sum::<u64>() <= MAX_PREFETCH_BYTES {
                timestamps.append(&mut lines);
            }
        }
        sort_and_dedup(timestamps)
    }

    /// Returns the number of planned line pages.
    pub fn pages(&self) -> usize {
        self.plan.pages()
    }

    /// Returns the memory use of the plan in bytes.
    pub fn plan_bytes(&self) -> usize {
        self.plan.memory_bytes()
    }

    /// Returns the scan statistics so far.
    pub fn stats(&self) -> &ScanStats {
        &self.stats
    }

    /// Returns the memory in bytes that is held between steps for timestamps and result rows.
    pub fn memory_bytes(&self) -> usize {
        let row = |entry: &Reverse<HeapEntry>| {
            size_of::<HeapEntry>() + entry.0.row.line.capacity() + entry.0.row.metadata.packed().len()
        };
        self.timestamps.len() + self.heap.iter().map(row).sum::<usize>()
    }

    /// Returns the result rows, sorted in the scan direction.
    pub fn into_rows(self) -> Vec<TopRow> {
        // Ascending `Reverse` order puts the best row first.
        self.heap.into_sorted_vec().into_iter().map(|Reverse(entry)| entry.row).collect()
    }

    /// Ranks the pages by their best candidate. Also sets the threshold if the timestamps alone determine it.
    fn rank_pages(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        buffers: &mut ScanBuffers,
    ) -> Result<()> {
        buffers.reset();
        let Self { plan, direction, limit, .. } = self;
        let timestamps_suffice =
            self.accepts_all && plan.predicate.is_trivial() && plan.conditions.is_empty();
        let ScanBuffers { timestamps: timestamp_page, sets, conditions, decompressor, .. } = buffers;
        let mut queue = Vec::with_capacity(plan.pages.len());
        let mut ranks = Vec::new();
        for (i, planned) in plan.pages.iter().enumerate() {
            let mut best = None;
            meta.load_metadata_sets(planned, sets, decompressor)?;
            for span in &plan.spans[planned.spans.clone()] {
                let matching_sets =
                    conditions.matching_sets(meta.metadata_sets(), sets, &plan.conditions, span.conditions);
                let mut rows = span.rows.clone();
                while !rows.is_empty() {
                    let timestamps = timestamp_page.slice(meta, fetched, &rows)?;
                    let in_range = plan.indices_in_range(span, timestamps);
                    let rank = |i: usize| Rank::new(*direction, timestamps[i], rows.start + i as u32);
                    let passes = |i: &usize| {
                        let set_id = |i: usize| usize::from(sets.set_id(rows.start + i as u32));
                        matching_sets.is_none_or(|matches| matches[set_id(*i)])
                    };
                    // Timestamps ascend, so the best row is the first or the last.
                    if let (Some(first), Some(last)) =
                        (in_range.clone().find(passes), in_range.clone().rev().find(passes))
                    {
                        best = best.max(Some(rank(first).max(rank(last))));
                        if timestamps_suffice {
                            ranks.extend(in_range.map(rank));
                            if ranks.len() >= 2 * *limit + RANK_BUFFER_SLACK {
                                let excess = ranks.len() - *limit;
                                ranks.select_nth_unstable(excess);
                                ranks.drain(..excess);
                            }
                        }
                    }
                    rows.start += timestamps.len() as u32;
                }
            }
            queue.extend(best.map(|rank| (rank, i)));
        }
        if ranks.len() > self.limit {
            let cutoff = ranks.len() - self.limit;
            self.threshold = *ranks.select_nth_unstable(cutoff).1;
        }
        queue.sort_unstable();
        self.queue = Some(queue);
        Ok(())
    }

    fn is_fetched(&self, meta: &BlockMeta, fetched: &FetchedBytes, page: usize) -> bool {
        let mut ranges = vec![];
        let planned = &self.plan.pages[page];
        self.plan.push_line_ranges(meta, planned, &mut ranges);
        ranges.iter().all(|r| fetched.contains(r))
    }

    /// Returns the byte ranges of the next batch of pages that may contribute to the result.
    fn next_ranges(&mut self, meta: &BlockMeta) -> Vec<Range<u64>> {
        let mut ranges = vec![];
        let queue = self.queue.iter().flatten().rev();
        for (_, page) in queue.take(self.fetch_pages).take_while(|(rank, _)| *rank >= self.threshold) {
            let planned = &self.plan.pages[*page];
            self.plan.push_line_ranges(meta, planned, &mut ranges);
        }
        self.fetch_pages = (self.fetch_pages * 2).min(FETCH_PAGES.end);
        sort_and_dedup(ranges)
    }

    fn scan_page(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        buffers: &mut ScanBuffers,
        page: usize,
        accept: &mut impl FnMut(&Row<'_>) -> bool,
    ) -> Result<()> {
        let Self { plan, direction, limit, timestamps, threshold, heap, stats, .. } = self;
        let threshold = std::cell::Cell::from_mut(threshold);
        let mut scan = PageScan::new(meta, plan, timestamps, fetched, buffers);
        let mut may_qualify = |row: u32, timestamp| Rank::new(*direction, timestamp, row) >= threshold.get();
        let mut collect = |row: Row<'_>| {
            if accept(&row) {
                let rank = Rank::new(*direction, row.timestamp, row.row);
                let evicted = if heap.len() == *limit { heap.pop() } else { None };
                heap.push(Reverse(HeapEntry { rank, row: to_top_row(&row, evicted) }));
                if heap.len() == *limit
                    && let Some(Reverse(worst)) = heap.peek()
                {
                    threshold.set(worst.rank);
                }
            }
            ControlFlow::Continue(())
        };
        let _ = scan.scan_page(&plan.pages[page], &mut may_qualify, &mut collect)?;
        stats.merge(&scan.stats);
        Ok(())
    }
}

/// Copies `row`, reusing the line buffer of an entry that was evicted from the heap.
fn to_top_row(row: &Row<'_>, evicted: Option<Reverse<HeapEntry>>) -> TopRow {
    let mut line = evicted.map_or_else(Vec::new, |Reverse(entry)| entry.row.line);
    line.clear();
    line.extend_from_slice(row.line);
    TopRow {
        stream: row.stream,
        row: row.row,
        timestamp: row.timestamp,
        line,
        metadata: row.metadata.to_owned(),
    }
}
