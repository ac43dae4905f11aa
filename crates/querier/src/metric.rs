//! Metric tasks: computes partial aggregates for a query's range aggregations over blocks.
//!
//! Each block yields its own partial aggregate, which is cached ([`crate::results`]) and merged into the
//! task's result. Blocks are scanned concurrently. Streams that overlap in time across blocks are scanned
//! together to deduplicate their entries ([`crate::overlap`]).

mod count_index;
mod inputs;
mod partials;
mod scan;
mod select;

use std::sync::Arc;

use futures::stream::StreamExt;
use skald_logql::Expr;
use skald_logql::metric::{MetricQuery, PartialAggregate, RangeLeaf, Steps};
use skald_model::regex::RegexBudget;
use skald_model::{Error, Kind, QueryBounds, QueryStats, Result, TenantId};
use skald_removal::RemovalRules;
use skald_rpc::memory::QueryReservation;
use skald_rpc::querier::{BlockRef, Shard};
use skald_rpc::tasks::{MetricResult, MetricTask};
use skald_storage::block::PreparedPredicate;

use crate::Querier;
use crate::id_search::IdSearch;
use crate::query_cache::PARSE_OPTIONS;
use crate::results::{BlockAggregate, CacheKey, CachedResult, hash128};
use inputs::{BlockInput, CacheUse, disable_speculative_fills};
pub(crate) use scan::PART_BYTES;

/// Runs a metric task, unless its result is cached. Concurrent identical tasks are coalesced into one run.
pub(crate) async fn run(
    querier: &Querier,
    task: &MetricTask,
    blocks: &[BlockRef],
    shard: Shard,
) -> Result<MetricResult> {
    let MetricTask { tenant, query, start, end, step, max_bytes, removals } = task;
    let key_inputs = (query, (start, end, step), max_bytes, removals, (shard.index, shard.count), blocks);
    let mut stats = QueryStats::default();
    let compute = async {
        let result = compute(querier, task, blocks, shard).await?;
        stats = result.stats;
        Ok(CachedResult::Task(result.partials))
    };
    let result = querier.results.get_or_load(CacheKey::new(tenant, key_inputs), Box::pin(compute)).await;
    match result.map_err(|e: Arc<Error>| (*e).clone())? {
        CachedResult::Task(partials) => Ok(MetricResult { partials, stats }),
        CachedResult::Block(_) | CachedResult::ScannedFraction(_) | CachedResult::EmptyBlocks(_) => {
            Err(Error::internal("results cache key collision"))
        }
    }
}

async fn compute(
    querier: &Querier,
    task: &MetricTask,
    blocks: &[BlockRef],
    shard: Shard,
) -> Result<MetricResult> {
    let (text, bounds) = (task.query.clone(), querier.memory.bounds());
    let compiled = querier.pool.run_for(&task.tenant, move |_| compile(&text, bounds)).await?;
    let ((query, compiled_bytes), _) = compiled;
    let steps = Steps::range(task.start, task.end, task.step);
    let rules = querier.rules.compile(&querier.pool, &task.tenant, task.removals.as_ref()).await?;
    let mut encoded = Vec::new();
    let mut query_reservation = querier.memory.new_tenant_reservation(&task.tenant);
    query_reservation.resize(compiled_bytes).await?;
    let reservation = querier.memory.new_tenant_reservation(&task.tenant);
    let mut usage =
        TaskUsage { stats: QueryStats::default(), charged_bytes: 0, reservation, encoded_bytes: 0 };
    for (leaf_index, leaf) in query.leaves().iter().enumerate() {
        let predicate = PreparedPredicate::new(&leaf.predicate);
        let aggregation = Aggregation {
            tenant: task.tenant.clone(),
            fingerprint: hash128((&task.query, leaf_index, shard.index, shard.count)),
            max_bytes: task.max_bytes,
            shard,
            leaf: leaf.clone(),
            steps,
            ids: Arc::new(IdSearch::new(&predicate, &leaf.conditions)),
            predicate: Arc::new(predicate),
            rules: rules.clone(),
        };
        let Some(partial) = Box::pin(aggregation.run(querier, blocks, &mut usage)).await? else {
            encoded.push(Vec::new());
            continue;
        };
        usage.reservation.resize(usage.encoded_bytes + 2 * partial.memory_bytes()).await?;
        encoded.push(partial.encode());
        usage.encoded_bytes = encoded.iter().map(Vec::len).sum();
        drop(partial);
        usage.reservation.resize(usage.encoded_bytes).await?;
    }
    usage.reservation.resize(2 * usage.encoded_bytes).await?;
    Ok(MetricResult { partials: MetricResult::pack(&encoded), stats: usage.stats })
}

/// Compiles a metric query. Also returns the size of its regular expressions in bytes.
fn compile(text: &str, bounds: QueryBounds) -> Result<(MetricQuery, usize)> {
    let mut regex_budget = RegexBudget::new(bounds.expression_bytes);
    match skald_logql::parse_with_budget(text, PARSE_OPTIONS, &mut regex_budget)? {
        Expr::Metric(metric) => Ok((MetricQuery::compile(&metric)?, regex_budget.used())),
        Expr::Log(_) => Err(Error::invalid("invalid metric task: expected a metric query, got a log query")),
    }
}

/// A task's resource usage so far.
struct TaskUsage {
    stats: QueryStats,
    /// Line bytes that would have been read without the cache. The task's byte limit applies to this number.
    charged_bytes: u64,
    /// Covers the partial aggregate being merged and those already encoded.
    reservation: QueryReservation,
    /// Total size of the encoded partial aggregates.
    encoded_bytes: usize,
}

/// One range aggregation of a task.
#[derive(Clone)]
struct Aggregation {
    tenant: TenantId,
    /// A hash of the query, the aggregation's index in it, and the shard.
    fingerprint: u128,
    max_bytes: u64,
    /// Only streams in this shard are aggregated.
    shard: Shard,
    leaf: Arc<RangeLeaf>,
    steps: Steps,
    predicate: Arc<PreparedPredicate>,
    ids: Arc<IdSearch>,
    rules: RemovalRules,
}

impl Aggregation {
    fn with_steps(&self, steps: Steps) -> Self {
        Self { steps, ..self.clone() }
    }

    /// Returns the partial aggregate over all blocks, or `None` if no stream matches.
    async fn run(
        &self,
        querier: &Querier,
        blocks: &[BlockRef],
        usage: &mut TaskUsage,
    ) -> Result<Option<PartialAggregate>> {
        let inputs = self.resolve_inputs(querier, blocks).await;
        usage.stats.blocks_pruned += (blocks.len() - inputs.len()) as u64;
        match self.merge_blocks(querier, &inputs, usage).await {
            // A cache fill may have failed on an entry outside the query's time range. Retry without such
            // fills.
            Err(e)
                if e.kind == Kind::InvalidArgument && disable_speculative_fills(querier, &inputs).await =>
            {
                let inputs = self.resolve_inputs(querier, blocks).await;
                self.merge_blocks(querier, &inputs, usage).await
            }
            result => result,
        }
    }

    /// Merges the blocks' partial aggregates in order, computing those that are not cached.
    async fn merge_blocks(
        &self,
        querier: &Querier,
        inputs: &[BlockInput<'_>],
        usage: &mut TaskUsage,
    ) -> Result<Option<PartialAggregate>> {
        let mut computed = self.compute_partials(querier, inputs, &mut usage.stats).await?;
        let mut merged: Option<PartialAggregate> = None;
        for input in inputs {
            let (partial, _reservation) = match &input.cache_use {
                CacheUse::Hit(cached, _) => {
                    usage.charged_bytes += cached.scanned_bytes;
                    (cached.decode()?, None)
                }
                CacheUse::Fill(..) | CacheUse::Bypass => {
                    let (partial, stats, reservation) =
                        computed.next().await.transpose()?.unwrap_or_default();
                    usage.stats.merge(&stats);
                    usage.charged_bytes += stats.block_bytes;
                    if let CacheUse::Fill(key, alignment) = &input.cache_use {
                        let cached = BlockAggregate::encode(partial.as_ref(), stats.block_bytes);
                        if cached.has_error && !alignment.covers_block {
                            return Err(Error::invalid(
                                "pipeline error in an entry that may be outside the query's time range",
                            ));
                        }
                        querier.results.insert(key.clone(), CachedResult::Block(cached)).await;
                    }
                    (partial, reservation)
                }
            };
            if usage.charged_bytes > self.max_bytes {
                return Err(crate::bytes_limit_error(usage.charged_bytes));
            }
            let Some(partial) = partial else { continue };
            let merged = merged.get_or_insert_with(|| self.leaf.empty_aggregate());
            match &input.cache_use {
                CacheUse::Hit(_, alignment) | CacheUse::Fill(_, alignment) => {
                    merged.merge_aligned(partial, alignment)
                }
                CacheUse::Bypass => merged.merge(partial),
            }
            usage.reservation.resize(usage.encoded_bytes + merged.memory_bytes()).await?;
        }
        Ok(merged)
    }
}
