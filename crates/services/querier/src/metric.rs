//! Metric tasks: computes partial aggregates for a query's range aggregations over blocks.
//!
//! Each block yields its own partial aggregate, which is merged into the task's result. Rows that
//! an earlier block also has are [excluded](crate::dedup) first, so blocks are independent and run concurrently.
//!
//! A block's rollup can answer a leaf of the query without reading rows. The futures that read blocks are
//! large, so they are boxed to keep those of their callers small.

mod aggregate;
mod inputs;

use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use skald_logql::{Expr, MetricQuery, PartialAggregate, RangeLeaf, Steps};
use skald_model::{Cancellation, Error, Kind, QueryBounds, QueryStats, Result, Step, TenantId, Timestamp};
use skald_removal::RemovalRules;
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::{MetricResult, MetricTask, SummaryTask};
use skald_runtime::pool::MAX_INLINE_BYTES;
use skald_storage::block::{Rollup, Section};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::Instrument as _;

use inputs::{BlockInput, block_inputs};

use crate::Querier;
use crate::executor::{BlockTask, Reserved};
use crate::planner::{Decision, RollupField, Unusable, check_rollup_labels, rollup_kind};
use crate::results::{CacheKey, CachedResult};
use crate::select::RowFilter;

/// The scan of a block up to this size mostly waits for the object store, so many can run at once.
const SMALL_BLOCK_BYTES: u64 = 4 << 20;

/// Runs a metric task, unless its result is cached. Concurrent identical tasks are coalesced into one run.
/// `others` are blocks that other tasks aggregate, and that may share entries with `blocks`.
pub(crate) async fn run(
    querier: &Querier,
    task: &MetricTask,
    blocks: &[BlockRef],
    others: &[BlockRef],
) -> Result<MetricResult> {
    let MetricTask { tenant, query, summary, start, end, step, max_bytes, removals } = task;
    let key =
        CacheKey::new(tenant, (query, summary, (start, end, step), max_bytes, removals, blocks, others));

    // Stays `None` if the result comes from the cache or from a concurrent identical task.
    let mut computed_stats = None;
    let load = async {
        let result = compute(querier, task, blocks, others).await?;
        computed_stats = Some(result.stats);
        Ok(CachedResult::Task(result.partials))
    };
    let result = querier.results.get_or_load(key, Box::pin(load)).await;
    let CachedResult::Task(partials) = result? else {
        return Err(Error::internal("results cache key collision"));
    };

    let stats = computed_stats.unwrap_or_else(|| {
        let mut stats = QueryStats::default();
        let is_hit = true;
        stats.results_cache.record(is_hit);
        stats.explain.step(Step::ResultsCache).blocks = blocks.len() as u64;
        stats
    });
    Ok(MetricResult { partials, stats })
}

async fn compute(
    querier: &Querier,
    task: &MetricTask,
    blocks: &[BlockRef],
    others: &[BlockRef],
) -> Result<MetricResult> {
    let options = PlanOptions { summary: task.summary.clone(), max_scans: querier.max_scans() };
    let plan = querier
        .metric_queries
        .get(&querier.pool, &task.tenant, &task.query, options, MetricPlan::new)
        .await?;
    let rules = querier.rules.compile(&querier.pool, &task.tenant, task.removals.as_ref()).await?;

    // Covers the encoded aggregates.
    let mut reservation = querier.memory.new_tenant_reservation(&task.tenant);

    let mut encoded = Vec::new();
    let mut stats = QueryStats::default();
    for (leaf, filter) in plan.query.leaves().iter().zip(&plan.filters) {
        let aggregation = Aggregation {
            querier,
            tenant: &task.tenant,
            max_bytes: task.max_bytes,
            leaf: leaf.clone(),
            steps: Steps::range(task.start, task.end, task.step),
            filter: filter.clone(),
            rules: rules.clone(),
            row_scans: &plan.row_scans,
        };
        let merged = Box::pin(aggregation.run(blocks, others, &mut stats)).await?;

        // The aggregate's own reservation is held while it is encoded. The encoding is the smaller of the
        // two, so it is added to the task's reservation only afterwards.
        encoded.push(aggregation.encode(merged).await?);
        let encoded_bytes: usize = encoded.iter().map(Vec::len).sum();
        // The encodings count twice, because packing them into the result copies them.
        reservation.resize(2 * encoded_bytes).await?;
    }
    Ok(MetricResult { partials: MetricResult::pack(&encoded), stats })
}

/// What the tasks of one query share.
pub(crate) struct MetricPlan {
    query: MetricQuery,
    /// One for each leaf.
    filters: Vec<Arc<RowFilter>>,
    /// Limits the large blocks whose rows are read at a time, so that other queries do not queue behind all of them.
    row_scans: Semaphore,
}

#[derive(Hash)]
struct PlanOptions {
    summary: Option<SummaryTask>,
    max_scans: usize,
}

impl MetricPlan {
    fn new(expr: Expr, options: PlanOptions) -> Result<Self> {
        let query = match (expr, options.summary) {
            (Expr::Metric(metric), None) => MetricQuery::compile(&metric),
            (Expr::Log(log), Some(summary)) => MetricQuery::summary(&log, &summary.spec, summary.interval),
            _ => {
                return Err(Error::invalid(
                    "invalid metric task: expected a metric query or a summary of a log query",
                ));
            }
        };

        let filters = query
            .leaves()
            .iter()
            .map(|leaf| Arc::new(RowFilter::new(&leaf.selector, &leaf.predicate, &leaf.required_values)));
        Ok(Self { filters: filters.collect(), query, row_scans: Semaphore::new(options.max_scans) })
    }
}

/// One range aggregation of a task.
struct Aggregation<'q> {
    querier: &'q Querier,
    tenant: &'q TenantId,
    max_bytes: u64,
    leaf: Arc<RangeLeaf>,
    steps: Steps,
    filter: Arc<RowFilter>,
    rules: RemovalRules,
    row_scans: &'q Semaphore,
}

/// A partial aggregate with a reservation for its memory, or `None` if no row matches.
type Partial = Option<Reserved<PartialAggregate>>;

impl Aggregation<'_> {
    async fn run(&self, blocks: &[BlockRef], others: &[BlockRef], stats: &mut QueryStats) -> Result<Partial> {
        let inputs = block_inputs(blocks, others, self.leaf.time_range(self.steps));
        stats.blocks_pruned += (blocks.len() - inputs.len()) as u64;

        // Counts mostly come from rollups, which take a request each but hardly any CPU time or memory.
        let uses_rollups = self.querier.blocks.is_remote() && rollup_kind(&self.leaf).is_ok();
        let max_blocks = if uses_rollups { usize::MAX } else { self.querier.max_scans() };
        let concurrency = self.querier.blocks.max_concurrency(blocks).min(max_blocks);

        match self.merge_blocks(&inputs, concurrency, stats).await {
            // The task may have exhausted the memory itself by scanning several blocks at once, so retry with
            // one block at a time.
            Err(e) if e.kind == Kind::LimitExceeded && concurrency.min(inputs.len()) > 1 => {
                self.merge_blocks(&inputs, 1, stats).await
            }
            result => result,
        }
    }

    async fn encode(&self, partial: Partial) -> Result<Vec<u8>> {
        let is_short =
            partial.as_ref().is_none_or(|partial| partial.value.memory_bytes() <= MAX_INLINE_BYTES);
        self.querier
            .pool
            .run_inline_if(is_short, self.tenant, move |_| {
                Ok(partial.map_or_default(|partial| partial.value.encode()))
            })
            .await
    }

    /// Merges the blocks' partial aggregates in order. Adds to `task_stats` only if it succeeds.
    async fn merge_blocks(
        &self,
        inputs: &[BlockInput<'_>],
        concurrency: usize,
        task_stats: &mut QueryStats,
    ) -> Result<Partial> {
        let bytes_read = task_stats.block_bytes;
        let mut aggregates = Vec::with_capacity(inputs.len());
        for input in inputs {
            aggregates.push(async move {
                let mut task =
                    BlockTask::new(self.querier, self.tenant, self.max_bytes.saturating_sub(bytes_read));
                let span = tracing::info_span!("aggregate_block", path = &*input.block.path);
                let partial = Box::pin(self.aggregate_block(&mut task, input)).instrument(span).await?;
                Ok::<_, Error>((input, partial, task.stats))
            });
        }
        let mut aggregates = stream::iter(aggregates).buffered(concurrency);

        let mut merged: Partial = None;
        let mut stats = QueryStats::default();
        while let Some((input, partial, block_stats)) = aggregates.try_next().await? {
            stats.merge(&block_stats);
            if bytes_read + stats.block_bytes > self.max_bytes {
                return Err(crate::bytes_limit_error());
            }
            if let Some(partial) = partial {
                let merged = merged.get_or_insert_with(|| Reserved {
                    value: self.leaf.empty_aggregate(),
                    reservation: self.querier.memory.new_tenant_reservation(self.tenant),
                });
                merge_block(&mut merged.value, input, partial);
                merged.reservation.resize(merged.value.memory_bytes()).await?;
            }
        }

        task_stats.merge(&stats);
        Ok(merged)
    }

    /// Computes the partial aggregate of one block: from its rollup if possible, or else from its rows.
    async fn aggregate_block(&self, task: &mut BlockTask<'_>, input: &BlockInput<'_>) -> Result<Partial> {
        let BlockInput { block, earlier, .. } = input;
        let selector = &self.leaf.selector;
        let steps = self.steps;
        let range = self.leaf.time_range(steps);
        // A rollup cannot exclude duplicates. If there are any, they are remembered for the row scan below.
        let mut duplicates = None;
        if let Some(rollup) = self.load_rollup(task, block).await? {
            let found = task.find_duplicate_rows(block, earlier, selector, range, &self.rules).await?;
            if !found.is_empty() {
                task.stats
                    .explain
                    .reject(Step::Rollup, "the block has duplicates of entries in another block");
            } else if let Some(partial) = self.aggregate_rollup(task, block, rollup, steps).await? {
                return Ok(partial);
            } else {
                task.stats.explain.reject(Step::Rollup, "some rows need a second field or their line");
            }
            duplicates = Some(found);
        }

        // The semaphore is never closed.
        let _permit = if block.size > SMALL_BLOCK_BYTES { self.row_scans.acquire().await.ok() } else { None };
        let Some(mut selected) = task.select_rows(block, &self.filter, range, &self.rules).await? else {
            task.stats.blocks_pruned = 1;
            return Ok(None);
        };
        if selected.delete_filter.is_some() && self.leaf.predicate.is_trivial() {
            Box::pin(task.narrow_delete_filter(block, &mut selected)).await?;
        }

        let duplicates = match duplicates {
            Some(found) => found,
            None => task.find_duplicate_rows(block, earlier, selector, range, &self.rules).await?,
        };
        for rows in &duplicates {
            selected.rows.subtract(rows);
        }
        aggregate::aggregate_rows(task, selected, &self.leaf, &self.filter, steps).await.map(Some)
    }

    /// Returns the block's rollup, if it can serve the aggregation.
    async fn load_rollup(&self, task: &mut BlockTask<'_>, block: &BlockRef) -> Result<Option<Arc<Rollup>>> {
        let decision =
            match self.querier.optimizations.plan_rollup(&self.leaf, self.steps, block, &self.rules) {
                Ok(section) => self.read_rollup(block, section, &mut task.stats).await?,
                Err(reason) => Err(reason),
            };

        let decision = decision.and_then(|rollup| check_rollup_labels(&self.leaf, &rollup).map(|()| rollup));

        if let Err(reason) = &decision {
            task.stats.explain.reject(Step::Rollup, &reason.to_string());
        }
        Ok(decision.ok())
    }

    async fn read_rollup(
        &self,
        block: &BlockRef,
        section: Section,
        stats: &mut QueryStats,
    ) -> Result<Decision<Arc<Rollup>>> {
        let blocks = &self.querier.blocks;
        let Some(field) = RollupField::new(&self.leaf) else {
            return Ok(blocks
                .rollup(self.tenant, block, section, stats)
                .await?
                .ok_or(Unusable::CorruptRollup));
        };

        let rollups =
            blocks.field_rollups(self.tenant, block, section, stats).await?.ok_or(Unusable::CorruptRollup);
        Ok(rollups.and_then(|rollups| rollups.get(field.name).ok_or(Unusable::MissingSection)))
    }

    /// Returns `None` if some of the selected rows must be read.
    async fn aggregate_rollup(
        &self,
        task: &mut BlockTask<'_>,
        block: &BlockRef,
        rollup: Arc<Rollup>,
        steps: Steps,
    ) -> Result<Option<Partial>> {
        let started = Instant::now();
        let leaf = self.leaf.clone();
        let bounds = self.querier.memory.bounds();

        // The rollup gives each count the timestamp at which its time unit, such as a minute, ends. That can
        // be later than the block's last entry. If the whole block lies between two window edges, the edges
        // need not be aligned to the unit, so such a timestamp could fall into the wrong window. In that case
        // all counts take the block's first timestamp instead.
        let only_timestamp =
            leaf.window_granularity(steps, block.min_ts, block.max_ts).is_none().then_some(block.min_ts);
        let sums = task
            .compute(rollup.is_small(), move |cancellation| {
                RollupSums::compute(&rollup, &leaf, steps, only_timestamp, bounds, cancellation)
            })
            .await?;
        let Some(sums) = sums else { return Ok(None) };
        sums.record(started, &mut task.stats);

        let mut reservation = self.querier.memory.new_tenant_reservation(self.tenant);
        reservation.resize(sums.partial.as_ref().map_or(0, PartialAggregate::memory_bytes)).await?;
        Ok(Some(sums.partial.map(|value| Reserved { value, reservation })))
    }
}

/// Merges the aggregate of one block into `merged`, and then releases its reservation.
fn merge_block(
    merged: &mut PartialAggregate,
    input: &BlockInput<'_>,
    mut partial: Reserved<PartialAggregate>,
) {
    partial.value.set_sequence(input.block.sequence);
    merged.merge(partial.value);
}

/// The aggregate of the matching streams of a rollup.
struct RollupSums {
    /// `None` if no stream matches.
    partial: Option<PartialAggregate>,
    streams: u64,
    rows: u64,
}

impl RollupSums {
    /// Aggregates a rollup. If `only_timestamp` is set, it replaces the timestamps of all counts. Returns `None` if
    /// a class of a field rollup does not determine what the pipeline does with its rows.
    fn compute(
        rollup: &Rollup,
        leaf: &Arc<RangeLeaf>,
        steps: Steps,
        only_timestamp: Option<Timestamp>,
        bounds: QueryBounds,
        cancellation: &Cancellation,
    ) -> Result<Option<Self>> {
        let field = RollupField::new(leaf);
        let mut observer = None;
        let mut streams = 0;
        let mut rows = 0;

        // A class is the set of rows with equal values for all labels that the rollup distinguishes.
        for class in rollup.classes().iter().filter(|class| leaf.selector.matches(class.labels.as_ref())) {
            let observer = match &mut observer {
                Some(observer) => observer,
                none => none.insert(leaf.observer(steps)?),
            };
            observer.set_bounds(bounds, cancellation);

            let sums = rollup.sums(class, leaf.needs_line_length());
            let sums = sums.map(|(timestamp, sum)| (only_timestamp.unwrap_or(timestamp), sum));
            if let Some(field) = field {
                let batch = class.field_batch(field.name, field.projected);
                if !batch.is_some_and(|batch| observer.observe_counts(&batch, sums)) {
                    return Ok(None);
                }
            } else {
                observer.observe_sums(&class.labels, class.metadata.as_ref(), sums)?;
            }

            streams += class.streams;
            rows += rollup.rows(class);
        }
        Ok(Some(Self { partial: observer.map(|observer| observer.finish()), streams, rows }))
    }

    /// Records the work that began at `started` in the statistics of the block.
    fn record(&self, started: Instant, stats: &mut QueryStats) {
        stats.streams = self.streams;
        stats.block_lines = self.rows;
        stats.post_filter_lines = self.rows;
        if self.partial.is_some() {
            stats.blocks = 1;
        } else {
            stats.blocks_pruned = 1;
        }

        let deduplication_bytes = stats.explain.get(Step::Deduplication).map_or(0, |step| step.bytes);
        let step = stats.explain.step(Step::Rollup);
        step.blocks = 1;
        step.rows = self.rows;
        step.bytes = stats.compressed_bytes - deduplication_bytes;
        step.seconds = started.elapsed().as_secs_f64();
    }
}
