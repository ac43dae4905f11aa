//! Runs metric tasks: computes partial states of a query's range aggregations over blocks.
//!
//! Each block has a state of its own, which is remembered ([`crate::results`]) and merged into that of the query. Blocks are scanned
//! many at a time. Streams that several blocks have over the same times are scanned together, so that each entry counts once
//! ([`crate::overlap`]).

mod count;
mod make;
mod parts;
mod scan;
mod select;

use std::sync::Arc;

use futures::stream::StreamExt;
use skald_logql::Expr;
use skald_logql::metric::{MetricQuery, PartialState, RangeLeaf, Steps};
use skald_model::regex::RegexBudget;
use skald_model::{Error, Kind, QueryBounds, QueryStats, Result, TenantId};
use skald_removal::RemovalRules;
use skald_rpc::memory::QueryShare;
use skald_rpc::querier::{BlockRef, Shard};
use skald_rpc::tasks::{MetricResult, MetricTask};
use skald_storage::block::PreparedPredicate;

use crate::Querier;
use crate::compiled::ACCEPTED;
use crate::id_search::IdSearch;
use crate::results::{BlockState, KnownResult, ResultKey, hash_of};
use parts::{BlockPart, StateWay, give_up_whole};
pub(crate) use scan::PART_BYTES;

/// Runs a metric task, unless its answer is known. Callers that come together with the same task share one run.
pub(crate) async fn run(
    querier: &Querier,
    task: &MetricTask,
    blocks: &[BlockRef],
    shard: Shard,
) -> Result<MetricResult> {
    let MetricTask { tenant, query, start, end, step, max_bytes, removals } = task;
    let question = (query, (start, end, step), max_bytes, removals, (shard.number, shard.count), blocks);
    let mut stats = QueryStats::default();
    let compute = async {
        let result = compute(querier, task, blocks, shard).await?;
        stats = result.stats;
        Ok(KnownResult::Task(result.partials))
    };
    let result = querier.results.get_or_load(ResultKey::new(tenant, question), Box::pin(compute)).await;
    match result.map_err(|e: Arc<Error>| (*e).clone())? {
        KnownResult::Task(partials) => Ok(MetricResult { partials, stats }),
        KnownResult::Block(_) | KnownResult::Asked(_) | KnownResult::EmptyBlocks(_) => {
            Err(Error::internal("two questions have one key"))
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
    let mut states = Vec::new();
    let mut of_query = querier.memory.share_of(&task.tenant);
    of_query.resize(compiled_bytes).await?;
    let share = querier.memory.share_of(&task.tenant);
    let mut used = TaskUse { stats: QueryStats::default(), counted_bytes: 0, share, finished: 0 };
    for (number, leaf) in query.leaves().iter().enumerate() {
        let predicate = PreparedPredicate::new(&leaf.predicate);
        let aggregation = Aggregation {
            tenant: task.tenant.clone(),
            question: hash_of((&task.query, number, shard.number, shard.count)),
            max_bytes: task.max_bytes,
            shard,
            leaf: leaf.clone(),
            steps,
            ids: Arc::new(IdSearch::new(&predicate, &leaf.conditions)),
            predicate: Arc::new(predicate),
            rules: rules.clone(),
        };
        let Some(partial) = Box::pin(aggregation.run(querier, blocks, &mut used)).await? else {
            states.push(Vec::new());
            continue;
        };
        used.share.resize(used.finished + 2 * partial.memory_bytes()).await?;
        states.push(partial.encode());
        used.finished = states.iter().map(Vec::len).sum();
        drop(partial);
        used.share.resize(used.finished).await?;
    }
    used.share.resize(2 * used.finished).await?;
    Ok(MetricResult { partials: MetricResult::pack(&states), stats: used.stats })
}

/// Compiles a metric query. Returns the bytes that its regular expressions take, too.
fn compile(text: &str, bounds: QueryBounds) -> Result<(MetricQuery, usize)> {
    let mut expressions = RegexBudget::new(bounds.expression_bytes);
    match skald_logql::parse_within(text, ACCEPTED, &mut expressions)? {
        Expr::Metric(metric) => Ok((MetricQuery::compile(&metric)?, expressions.used())),
        Expr::Log(_) => Err(Error::invalid("a log query came as a metric task")),
    }
}

/// The cost of a task so far, and its memory.
struct TaskUse {
    stats: QueryStats,
    /// Bytes of lines that would have been read if no state had been known. The task's limit is about these.
    counted_bytes: u64,
    /// Reserves memory for the state that is being merged and for the finished ones.
    share: QueryShare,
    /// Bytes of the finished states.
    finished: usize,
}

/// One range aggregation of a task.
#[derive(Clone)]
struct Aggregation {
    tenant: TenantId,
    /// A hash of the query, of the aggregation's number in it, and of the share.
    question: u128,
    max_bytes: u64,
    /// Only streams of this share count.
    shard: Shard,
    leaf: Arc<RangeLeaf>,
    steps: Steps,
    predicate: Arc<PreparedPredicate>,
    ids: Arc<IdSearch>,
    rules: RemovalRules,
}

impl Aggregation {
    /// Returns the same aggregation at other steps.
    fn at(&self, steps: Steps) -> Self {
        Self { steps, ..self.clone() }
    }

    /// Returns the merged state over all blocks; `None` if no stream matches.
    async fn run(
        &self,
        querier: &Querier,
        blocks: &[BlockRef],
        used: &mut TaskUse,
    ) -> Result<Option<PartialState>> {
        let parts = self.parts(querier, blocks).await;
        used.stats.blocks_pruned += (blocks.len() - parts.len()) as u64;
        match self.merged(querier, &parts, used).await {
            // An entry that the query does not ask for may be the reason.
            Err(e) if e.kind == Kind::InvalidArgument && give_up_whole(querier, &parts).await => {
                let parts = self.parts(querier, blocks).await;
                self.merged(querier, &parts, used).await
            }
            outcome => outcome,
        }
    }

    /// Merges the states of the blocks, in their order. Makes those that are not known.
    async fn merged(
        &self,
        querier: &Querier,
        parts: &[BlockPart<'_>],
        used: &mut TaskUse,
    ) -> Result<Option<PartialState>> {
        let mut made = self.make(querier, parts, &mut used.stats).await?;
        let mut merged: Option<PartialState> = None;
        for part in parts {
            let (state, _share) = match &part.way {
                StateWay::Known(known, _) => {
                    used.counted_bytes += known.read_bytes;
                    (known.decode()?, None)
                }
                StateWay::Whole(..) | StateWay::Asked => {
                    let (state, stats, share) = made.next().await.transpose()?.unwrap_or_default();
                    used.stats.merge(&stats);
                    used.counted_bytes += stats.block_bytes;
                    if let StateWay::Whole(key, place) = &part.way {
                        let state = BlockState::encode(state.as_ref(), stats.block_bytes);
                        if state.has_failed && !place.is_covered {
                            return Err(Error::invalid(
                                "an entry has an error, perhaps one that was not asked for",
                            ));
                        }
                        querier.results.insert(key.clone(), KnownResult::Block(state)).await;
                    }
                    (state, share)
                }
            };
            if used.counted_bytes > self.max_bytes {
                return Err(crate::over_budget(used.counted_bytes));
            }
            let Some(state) = state else { continue };
            let merged = merged.get_or_insert_with(|| self.leaf.empty());
            match &part.way {
                StateWay::Known(_, place) | StateWay::Whole(_, place) => merged.merge_placed(state, place),
                StateWay::Asked => merged.merge(state),
            }
            used.share.resize(used.finished + merged.memory_bytes()).await?;
        }
        Ok(merged)
    }
}
