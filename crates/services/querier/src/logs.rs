//! Log tasks: finds the first `limit` entries of a set of blocks in timestamp order.
//!
//! Blocks are searched in order, several concurrently. The task terminates early once no remaining block can
//! contribute to the result.
//!
//! The results cache remembers the blocks in which a query has no match, so a rerun skips them.

mod top_k;

use std::sync::Arc;

use futures::TryStreamExt as _;
use futures::stream::FuturesOrdered;
use skald_logql::{Expr, LogQuery};
use skald_model::merge::MergedEntries;
use skald_model::{Error, LogEntry, LogMerger, QueryStats, Result, Step, TimeRange};
use skald_removal::RemovalRules;
use skald_rpc::memory::QueryReservation;
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::{LogResult, LogTask};
use tracing::Instrument as _;

use crate::Querier;
use crate::executor::{BlockTask, Reserved};
use crate::filters::Filters;
use crate::query_cache::Compiled;
use crate::removals::block_fingerprint;
use crate::results::{CacheKey, CachedResult, hash128};
use crate::select::RowFilter;

/// The result of searching one block.
struct SearchOutput<'b> {
    block: &'b BlockRef,
    /// The time range that was searched.
    range: TimeRange,
    entries: Vec<LogEntry>,
    stats: QueryStats,
    reservation: Option<QueryReservation>,
}

/// What the tasks of one query share.
pub(crate) struct LogPlan {
    query: LogQuery,
    filter: Arc<RowFilter>,
}

impl LogPlan {
    fn new(expr: Expr) -> Result<Self> {
        let Expr::Log(log) = expr else {
            return Err(Error::invalid("invalid log task: expected a log query, got a metric query"));
        };
        let query = LogQuery::compile(&log);
        let filter = Arc::new(RowFilter::new(&query.selector, &query.predicate, &query.required_values));
        Ok(Self { query, filter })
    }

    fn filters(&self) -> Filters<'_> {
        Filters { columns: &self.query.column_filters, lines: &self.filter }
    }
}

/// Runs a log task.
pub(crate) async fn run(querier: &Querier, task: LogTask, blocks: Vec<BlockRef>) -> Result<LogResult> {
    let compiled = querier
        .log_queries
        .get(&querier.pool, &task.tenant, &task.query, (), |expr, ()| LogPlan::new(expr))
        .await?;
    let rules = querier.rules.compile(&querier.pool, &task.tenant, task.removals.as_ref()).await?;
    let query_hash = hash128(&task.query);
    let no_match_key =
        |block| CacheKey::new(&task.tenant, ("no match", query_hash, block_fingerprint(&rules, block)));
    let mut merger = LogMerger::new(task.direction, task.limit);
    let mut stats = QueryStats::default();
    let mut reservation = querier.memory.new_tenant_reservation(&task.tenant);

    // The first block may satisfy the limit, so concurrency ramps up. A search for an ID, such as a trace ID,
    // starts at full concurrency, because few blocks contain it.
    let max_concurrency = querier.blocks.max_concurrency(&blocks);
    let mut concurrency = if compiled.filter.requires_id() { max_concurrency } else { 1 };
    let mut pending = blocks.iter();
    let mut running = FuturesOrdered::new();
    loop {
        while running.len() < concurrency
            && task.limit > 0
            && let Some(block) = pending.next()
        {
            // The entries found so far may have narrowed the time range.
            let range = merger.remaining_range(task.range);
            if !range.overlaps(block.min_ts, block.max_ts) {
                continue;
            }

            let is_known_empty = querier.results.get(&no_match_key(block)).await.is_some();
            stats.results_cache.record(is_known_empty);
            if is_known_empty {
                stats.explain.step(Step::ResultsCache).blocks += 1;
                continue;
            }

            let remaining_bytes = task.max_bytes.saturating_sub(stats.block_bytes);
            let block_task = BlockTask::new(querier, &task.tenant, remaining_bytes);
            let search = search_block(block_task, &task, &compiled, &rules, block, range);
            let span = tracing::info_span!("search_block", path = &*block.path);
            running.push_back(Box::pin(search.instrument(span)));
        }

        let Some(output) = running.try_next().await? else { break };
        concurrency = max_concurrency.min(2 * concurrency);
        stats.merge(&output.stats);
        if stats.block_bytes > task.max_bytes {
            return Err(crate::bytes_limit_error());
        }

        if output.entries.is_empty() && output.range.covers(output.block.min_ts, output.block.max_ts) {
            querier.results.insert(no_match_key(output.block), CachedResult::NoMatch).await;
        }
        merger.add(output.entries);
        drop(output.reservation);
        reservation.resize(merger.memory_bytes()).await?;
    }

    stats.blocks_pruned = blocks.len() as u64 - stats.blocks;
    let MergedEntries { entries, duplicates } = merger.finish_partial();
    stats.duplicates += duplicates;
    Ok(LogResult { entries, stats })
}

/// Returns the first `task.limit` matching entries of `block` within `range`.
async fn search_block<'b>(
    mut block_task: BlockTask<'_>,
    task: &LogTask,
    compiled: &Arc<Compiled<LogPlan>>,
    rules: &RemovalRules,
    block: &'b BlockRef,
    range: TimeRange,
) -> Result<SearchOutput<'b>> {
    let Some(selected) = block_task.select_rows(block, &compiled.filter, range, rules).await? else {
        return Ok(SearchOutput {
            block,
            range,
            entries: Vec::new(),
            stats: block_task.stats,
            reservation: None,
        });
    };
    // As in Loki, an invalid stage fails the query only once a stream matches.
    if let Some(error) = &compiled.query.deferred_error {
        return Err(error.clone().into());
    }

    let Reserved { value: entries, reservation } =
        top_k::first_entries(&mut block_task, selected, compiled, task, block.sequence).await?;
    Ok(SearchOutput { block, range, entries, stats: block_task.stats, reservation: Some(reservation) })
}
