//! Log query execution: queries the ingesters first, then reads blocks in time order until no further block can
//! change the result.
//!
//! A *page* is the result of one such search. Most queries need one page. A query may need more if it samples
//! entries (`interval`), or if it must return all entries that share the timestamp of the last result.

mod dedup;
mod search;

use std::collections::VecDeque;
use std::sync::Arc;

use skald_logql::PushdownFilters;
use skald_logql::ast::{LogExpr, Stage};
use skald_logql::limits::apply_range_limits;
use skald_model::limits::Dialect;
use skald_model::time::TimestampExt as _;
use skald_model::{Direction, EntrySizer, Error, Kind, Limits, LogEntry, QueryStats, Result, TimeRange};
use skald_rpc::frontend::{QueryData, QueryResponse, RangeQuery};
use skald_rpc::memory::QueryReservation;
use skald_rpc::querier::{Arrival, BlockRef};
use skald_rpc::tasks::LogTask;
use skald_storage::table::BlockEntry;

use self::search::{Plan, Search};
use crate::admission::{ByteLimits, check_log_bytes};
use crate::day_index::Scan;
use crate::parse::MAX_INLINE_TEXT_BYTES;
use crate::replicas::Warnings;
use crate::{Frontend, with_timeout};

/// Runs a log query. Queriers and ingesters receive `canonical_query`, which parses identically for all
/// tenants. A timeout reports how far the search got.
pub(crate) async fn run(
    frontend: &Frontend,
    query: &RangeQuery,
    expr: &LogExpr,
    canonical_query: &str,
    limits: &Limits,
) -> Result<QueryResponse> {
    let scan = if canonical_query.len() <= MAX_INLINE_TEXT_BYTES {
        plan_scan(expr)
    } else {
        let expr = expr.clone();
        frontend.pool.run_for(&query.tenant, move |_| Ok(plan_scan(&expr))).await?
    };
    let plan = Plan {
        waves: WaveSchedule::new(&scan, limits.max_query_parallelism),
        scan,
        is_unfiltered: expr.stages.is_empty(),
        range: TimeRange::new(query.start, query.end),
        progress: Default::default(),
    };

    // Boxing keeps the large future of the search out of the callers' futures.
    let result =
        with_timeout(limits, Box::pin(run_plan(frontend, query, expr, canonical_query, limits, &plan))).await;
    result.map_err(|error| match plan.progress.into_inner() {
        Some(progress) if error.kind == Kind::Timeout => progress.explain(&error),
        _ => error,
    })
}

fn plan_scan(expr: &LogExpr) -> Scan {
    let PushdownFilters { predicate, required_values } = PushdownFilters::from_expr(expr);
    Scan::new(&expr.selector, &predicate, &required_values)
}

#[tracing::instrument(name = "query_frontend::log_query", level = "trace", skip_all)]
async fn run_plan(
    frontend: &Frontend,
    query: &RangeQuery,
    expr: &LogExpr,
    canonical_query: &str,
    limits: &Limits,
    plan: &Plan,
) -> Result<QueryResponse> {
    let max_entries = limits.max_entries_limit_per_query;
    if query.limit > max_entries && max_entries > 0 && !query.with_ties {
        return Err(Error::over_limit(
            "limits_config.max_entries_limit_per_query",
            format!(
                "max entries limit per query exceeded, limit > max_entries_limit_per_query ({} > {max_entries})",
                query.limit
            ),
        ));
    }
    let Some(range) = effective_range(frontend, query, expr, limits)? else {
        return Ok(QueryResponse::new(QueryData::Streams(Vec::new()), QueryStats::default()));
    };

    let task = LogTask {
        tenant: query.tenant.clone(),
        query: canonical_query.into(),
        range,
        direction: query.direction,
        limit: query.limit,
        // Each attempt sets these two.
        max_bytes: 0,
        removals: None,
    };
    let warnings = Warnings::default();
    let fetch_page = |task| read_page(frontend, plan, limits, &warnings, task);

    let page = if query.interval > 0 {
        fetch_with_interval(task, query.interval, fetch_page).await?
    } else if query.with_ties {
        fetch_with_ties(task, fetch_page).await?
    } else if limits.behavior.dialect == Dialect::Loki && expr.stages.iter().any(changes_labels) {
        dedup::fetch_deduplicated(task, fetch_page).await?
    } else {
        fetch_page(task).await?
    };

    Ok(log_response(page.entries, page.stats, warnings.to_vec(), page.reservation))
}

/// Returns `true` if a stage can make entries of different streams identical. Loki returns only one of them.
fn changes_labels(stage: &Stage) -> bool {
    matches!(stage, Stage::LabelFormat(_) | Stage::Drop(_) | Stage::Keep(_))
}

/// Builds the response of a log query. It keeps `reservation` until the entries are dropped.
pub(crate) fn log_response(
    entries: Vec<LogEntry>,
    mut stats: QueryStats,
    warnings: impl IntoIterator<Item = String>,
    reservation: QueryReservation,
) -> QueryResponse {
    stats.entries_returned = entries.len() as u64;
    QueryResponse {
        data: QueryData::Streams(entries),
        stats,
        warnings: warnings.into_iter().collect(),
        memory: Some(Arc::new(reservation)),
    }
}

/// Runs `task` on the latest version of the table.
async fn read_page(
    frontend: &Frontend,
    plan: &Plan,
    limits: &Limits,
    warnings: &Warnings,
    task: LogTask,
) -> Result<LogPage> {
    let task = &task;
    frontend
        .with_snapshot(&task.tenant, task.range, warnings, |mut sources| async move {
            let selector = &plan.scan.selector;
            sources.rules = sources.rules.within(task.range);
            let byte_limits = ByteLimits::new(limits, [selector]);
            check_log_bytes(&sources, task.range, selector, byte_limits).await?;

            let read_limit = byte_limits.read_limit(sources.replicas.view());
            let search = Search { sources: &sources, plan, read_limit };
            search.run(LogTask { removals: sources.rules.to_spec(), ..task.clone() }).await
        })
        .await
}

/// The entries of a log query result, with their memory reservation.
struct LogPage {
    entries: Vec<LogEntry>,
    stats: QueryStats,
    reservation: QueryReservation,
}

impl LogPage {
    /// Replaces the `n` entries that share this page's last timestamp with the first `n` entries of `tied`.
    async fn replace_last_ties(&mut self, tied: LogPage) -> Result<()> {
        let last_ties = self.entries.chunk_by(|a, b| a.timestamp == b.timestamp).next_back();
        let count = last_ties.unwrap_or_default().len();
        self.entries.truncate(self.entries.len() - count);
        self.entries.extend(tied.entries.into_iter().take(count));

        self.stats.merge(&tied.stats);
        drop(tied.reservation);
        self.reservation.resize(EntrySizer::total(&self.entries)).await
    }
}

/// Maximum number of blocks in a [grouped](WaveSchedule::is_grouped) wave, across all queriers.
const MAX_WAVE_BLOCKS: usize = 1024;

/// Maximum uncompressed bytes per querier in a wave. A querier reads them well within the default timeout, so a search
/// makes progress even if the indexes prune nothing.
const MAX_WAVE_BYTES_PER_QUERIER: u64 = 24 << 30;

/// Minimum page size of a query with `interval`, which discards most of the entries it reads.
pub(crate) const MIN_SAMPLING_PAGE_ENTRIES: usize = 1000;

/// Maximum number of entries with the same timestamp in one page. A query usually reaches its memory limit
/// long before this one.
const MAX_TIED_ENTRIES: usize = u32::MAX as usize;

/// Samples the result so that returned entries are at least `interval_nanos` apart.
///
/// Each page starts at the next eligible timestamp. Only one page is in memory, however many entries are
/// discarded.
async fn fetch_with_interval<F>(
    mut task: LogTask,
    interval_nanos: i64,
    fetch_page: impl Fn(LogTask) -> F,
) -> Result<LogPage>
where
    F: Future<Output = Result<LogPage>>,
{
    let limit = task.limit;
    let mut sampled = Vec::<LogEntry>::new();
    let mut stats = QueryStats::default();
    task.limit = limit.max(MIN_SAMPLING_PAGE_ENTRIES);

    loop {
        let LogPage { entries, stats: page_stats, mut reservation } = fetch_page(task.clone()).await?;
        stats.merge(&page_stats);

        let is_full = entries.len() >= task.limit;
        for entry in entries {
            if sampled.len() == limit || !task.range.contains(entry.timestamp) {
                continue;
            }
            // Narrow the range to the timestamps that are still eligible.
            match task.direction {
                Direction::Backward => {
                    task.range.end = entry.timestamp.saturating_sub(interval_nanos).saturating_add(1);
                }
                Direction::Forward => task.range.start = entry.timestamp.saturating_add(interval_nanos),
            }
            sampled.push(entry);
        }

        reservation.resize(EntrySizer::total(&sampled)).await?;
        if !is_full || sampled.len() == limit || task.range.is_empty() {
            return Ok(LogPage { entries: sampled, stats, reservation });
        }
    }
}

/// Returns the first `task.limit` entries, plus all entries that share the timestamp of the last one.
async fn fetch_with_ties<F>(task: LogTask, fetch_page: impl Fn(LogTask) -> F) -> Result<LogPage>
where
    F: Future<Output = Result<LogPage>>,
{
    let limit = task.limit.max(1);
    // One extra entry shows whether the limit splits a run of equal timestamps.
    let mut page = fetch_page(LogTask { limit: limit + 1, ..task.clone() }).await?;
    let entries = &mut page.entries;
    let Some(next_timestamp) = entries.get(limit).map(|e| e.timestamp) else { return Ok(page) };
    entries.truncate(limit);
    if entries.last().is_some_and(|last| last.timestamp != next_timestamp) {
        return Ok(page);
    }

    // The limit splits the ties. Drop those that the page has, and fetch all of them with a second task.
    entries.truncate(entries.partition_point(|e| e.timestamp != next_timestamp));
    let range = TimeRange::new(next_timestamp, next_timestamp.saturating_add(1));
    let LogPage { entries: tied, stats, reservation } =
        fetch_page(LogTask { range, limit: MAX_TIED_ENTRIES, ..task }).await?;

    page.entries.extend(tied);
    page.stats.merge(&stats);
    drop(reservation);
    page.reservation.resize(EntrySizer::total(&page.entries)).await?;
    Ok(page)
}

/// Returns the time range to read. A trailing `[range]` in the query restricts it to that duration before the
/// end. Returns `None` if the whole range is older than `max_query_lookback`.
fn effective_range(
    frontend: &Frontend,
    query: &RangeQuery,
    expr: &LogExpr,
    limits: &Limits,
) -> Result<Option<TimeRange>> {
    let mut range = TimeRange::new(query.start, query.end);
    // With `with_ties`, this query is one page of a larger result, and `query.end` is only the end of that
    // page. The trailing range counts from the end of the whole result, so the caller applies it instead.
    if !query.with_ties
        && let Some(trailing) = expr.range
    {
        range.start = range.start.max(query.end.minus(trailing));
    }
    // If start equals end, select that single timestamp.
    if range.start == range.end {
        range.end = range.end.saturating_add(1);
    }
    apply_range_limits(range, limits, frontend.clock.now())
}

/// The sizes of successive waves. A wave is a set of blocks that a query reads concurrently.
#[derive(Clone, Copy)]
struct WaveSchedule {
    /// The number of blocks in the next wave.
    size: usize,
    /// The factor by which each wave exceeds the previous one.
    growth: usize,
    max_size: usize,
    /// If `true`, each querier receives all its blocks of a wave in one task and prunes most of them by their
    /// line indexes, which tell whether a block may contain a string. Otherwise each block is a separate
    /// task.
    is_grouped: bool,
}

impl WaveSchedule {
    /// Chooses a schedule from the strings that a matching line must contain. Few lines contain a given ID,
    /// such as a trace ID, so an ID lookup starts with the largest wave. Other queries are often satisfied by
    /// the first block, so their waves start at one block and grow exponentially.
    fn new(scan: &Scan, parallelism: usize) -> Self {
        // If the line indexes prune no blocks, grouping blocks has no benefit.
        if !scan.is_indexed() {
            return Self { size: 1, growth: 2, max_size: parallelism.max(1), is_grouped: false };
        }
        let size = if scan.requires_id() { MAX_WAVE_BLOCKS } else { 1 };
        Self { size, growth: 4, max_size: MAX_WAVE_BLOCKS, is_grouped: true }
    }

    /// Returns the number of blocks in the next wave.
    fn next_size(&mut self) -> usize {
        let size = self.size.min(self.max_size);
        self.size = size * self.growth;
        size
    }
}

/// Builds the block reference that is sent with a task. It has what a querier needs to open the block without
/// reading the Delta log, such as where the indexes and the footer start (`tail_offset`), and where each
/// index is (`sections`).
pub(crate) fn block_ref(block: &BlockEntry) -> BlockRef {
    BlockRef {
        path: block.path.as_str().into(),
        size: block.summary.file_size,
        tail_offset: block.summary.tail_offset,
        sections: block.summary.sections.clone().into(),
        sorted_run: block.origin.sorted_run,
        part: block.origin.part,
        sequence: 0,
        min_received: block.origin.min_received,
        max_received: block.origin.max_received,
        delete_generation: block.origin.delete_generation,
        min_ts: block.summary.min_ts,
        max_ts: block.summary.max_ts,
    }
}

/// Candidate blocks in read order: by newest entry for backward queries, by oldest entry for forward queries.
struct BlockQueue {
    blocks: VecDeque<Arc<BlockEntry>>,
    order: ArrivalOrder,
}

impl BlockQueue {
    fn new(blocks: &[&Arc<BlockEntry>], direction: Direction) -> Self {
        let mut blocks: Vec<_> = blocks.iter().copied().cloned().collect();
        match direction {
            Direction::Backward => blocks.sort_by_key(|b| std::cmp::Reverse(b.summary.max_ts)),
            Direction::Forward => blocks.sort_by_key(|b| b.summary.min_ts),
        }
        Self { order: ArrivalOrder::new(blocks.iter()), blocks: blocks.into() }
    }

    /// Removes and returns the next `count` blocks that overlap `range`, and prunes those that do not.
    /// Stops early once they have `max_bytes` of lines.
    fn take(&mut self, range: TimeRange, count: usize, max_bytes: u64) -> Vec<Arc<BlockEntry>> {
        let mut taken = Vec::with_capacity(count);
        let mut bytes = 0;
        while taken.len() < count && bytes < max_bytes {
            let Some(block) = self.blocks.pop_front() else { break };
            if range.overlaps(block.summary.min_ts, block.summary.max_ts) {
                bytes += block.summary.raw_bytes;
                taken.push(block);
            }
        }
        taken
    }
}

/// The candidate blocks of a query, sorted by when their entries were received. This order decides between
/// entries with equal timestamps.
#[derive(Default)]
pub(crate) struct ArrivalOrder(Vec<Arc<BlockEntry>>);

impl ArrivalOrder {
    pub(crate) fn new<'a>(blocks: impl Iterator<Item = &'a Arc<BlockEntry>>) -> Self {
        let mut blocks: Vec<_> = blocks.cloned().collect();
        blocks.sort_unstable_by(|a, b| arrival(a).cmp(&arrival(b)));
        Self(blocks)
    }

    /// Builds a block's reference, with its position in this order.
    pub(crate) fn block_ref(&self, block: &BlockEntry) -> BlockRef {
        BlockRef { sequence: self.sequence(block), ..block_ref(block) }
    }

    /// Returns a block's position in this order.
    pub(crate) fn sequence(&self, block: &BlockEntry) -> u32 {
        self.0.partition_point(|other| arrival(other) < arrival(block)) as u32
    }
}

/// Equals [`BlockRef::arrival`], without the allocations of a [`BlockRef`] for each candidate.
pub(crate) fn arrival(block: &BlockEntry) -> Arrival<'_> {
    let origin = &block.origin;
    Arrival { min_received: origin.min_received, max_received: origin.max_received, path: &block.path }
}

#[cfg(test)]
mod tests;
