//! Aggregates the entries of the table: from day indexes and the results cache as far as possible, and the rest on the
//! queriers.
//!
//! A day index describes many blocks of one day. It can supply a block's counts, or prove that the block has no match.

use std::collections::HashSet;
use std::sync::Arc;

use futures::future::try_join_all;
use futures::{FutureExt, StreamExt, stream};
use skald_model::{Kind, QueryStats, Result, Step, TimeRange};
use skald_rpc::Querier;
use skald_rpc::memory::is_memory_error;
use skald_rpc::tasks::{MetricResult, MetricTask};
use skald_storage::aggregates::RecordReader;
use skald_storage::table::{BlockEntry, Snapshot};

use super::cached::{BlockTotal, CachedBlock, CachedLeaf};
use super::merge::{MAX_INLINE_MERGE_BYTES, Total, decode, only_partial};
use super::{Attempt, read_range};
use crate::balance::{assign_blocks, group_by_querier};
use crate::batches;
use crate::day_index::{self, Count, Prune, Scan};
use crate::log_query::{ArrivalOrder, block_ref};
use crate::queriers::Completed;
use crate::removals::RemainingBlocks;
use crate::sources::Sources;

/// The blocks of some days.
struct Batch<'a> {
    days: &'a Snapshot,
    /// Those that the query selects. The ones that day indexes have dealt with still matter for deduplication.
    candidates: &'a [&'a Arc<BlockEntry>],
    /// Those that remain to be aggregated.
    remaining: &'a [&'a Arc<BlockEntry>],
    order: ArrivalOrder,
}

/// The aggregate of a leaf so far, and the blocks that it lacks.
struct Progress {
    total: Total,
    missing: Vec<Arc<CachedBlock>>,
}

impl Attempt<'_> {
    /// Returns the partial aggregates of the table's entries.
    pub(super) async fn aggregate_blocks(&self, stats: &mut QueryStats) -> Result<Vec<MetricResult>> {
        // All blocks count as pruned until `aggregate_days` subtracts its candidates.
        stats.blocks_pruned = batches::total_blocks(&self.sources.snapshot);
        // Create the step, so that the query's explanation lists it even if no block is selected.
        stats.explain.step(Step::DeltaLog);

        let mut results: Vec<MetricResult> = Vec::new();
        let mut reservation = self.sources.reservation();
        for dates in batches::largest(&self.sources.snapshot, read_range(self.query, self.steps)) {
            reservation.resize(results.iter().map(|result| result.partials.len()).sum()).await?;
            let bytes_read = results.iter().map(|result| result.stats.block_bytes).sum();
            let max_bytes = self.task.max_bytes.saturating_sub(bytes_read);

            let days = self.sources.snapshot.load(dates).await?;
            results.extend(self.aggregate_days(&days, max_bytes, stats).await?);
        }
        Ok(results)
    }

    async fn aggregate_days(
        &self,
        days: &Snapshot,
        max_bytes: u64,
        stats: &mut QueryStats,
    ) -> Result<Vec<MetricResult>> {
        let Self { sources, task, steps, .. } = self;
        let leaves = self.query.leaves();
        let selected = days.blocks.iter().filter(|block| {
            leaves.iter().any(|leaf| block.summary.may_contain(&leaf.selector, leaf.time_range(*steps)))
        });
        let RemainingBlocks { blocks: candidates, removals, rules } =
            RemainingBlocks::new(selected, &self.sources.rules, read_range(self.query, *steps));
        stats.blocks_pruned = stats.blocks_pruned.saturating_sub(candidates.len() as u64);
        stats.explain.step(Step::DeltaLog).blocks += candidates.len() as u64;

        let mut results = Vec::new();
        let mut blocks = candidates.clone();
        if let Some(count) =
            Count::new(self.query, &task.query, *steps, sources.frontend.memory.bounds(), &candidates)
        {
            for pass in count.into_passes() {
                let counted = day_index::apply(sources, pass, blocks, &rules, stats).await?;
                results.extend(counted.results.iter().map(|result| result.output.clone()));
                blocks = counted.remaining;
            }
        }

        let uncounted = blocks.len();
        let scans =
            leaves.iter().map(|leaf| Scan::new(&leaf.selector, &leaf.predicate, &leaf.required_values));
        let prune = Prune(scans.collect());
        let blocks = day_index::apply(sources, prune, blocks, &rules, stats).await?.remaining;
        stats.blocks_pruned += (uncounted - blocks.len()) as u64;

        let task = MetricTask { removals, max_bytes, ..task.clone() };
        // Only aggregations such as `first_over_time` need the order of arrival. An empty order numbers all blocks 0.
        let is_ordered = leaves.iter().any(|leaf| leaf.is_order_sensitive());
        let order =
            if is_ordered { ArrivalOrder::new(blocks.iter().copied()) } else { ArrivalOrder::default() };
        let batch = Batch { days, candidates: &candidates, remaining: &blocks, order };

        if let Some(leaves) = self.cached_leaves(&task, &batch).await? {
            match Box::pin(self.aggregate_cached(&leaves, &batch)).await {
                // A record can be larger than what the query needs of it, and merging one cannot wait for memory.
                Err(error) if is_memory_error(&error) => {}
                result => {
                    results.push(result?);
                    return Ok(results);
                }
            }
        }

        results.extend(self.query_queriers(&task, &blocks, &batch).await?);
        Ok(results)
    }

    /// Returns the leaves, if the results cache can serve all of them.
    async fn cached_leaves(
        &self,
        task: &MetricTask,
        batch: &Batch<'_>,
    ) -> Result<Option<Vec<Arc<CachedLeaf>>>> {
        let Some(cache) = self.sources.frontend.results_cache.clone() else { return Ok(None) };
        if batch.remaining.is_empty() {
            return Ok(None);
        }

        let leaves = self.query.leaves().to_vec();
        let task = task.clone();
        // Normalization parses the regular expressions again.
        let prepare =
            move |_: &_| Ok(leaves.iter().map(|leaf| CachedLeaf::new(&cache, leaf, &task)).collect());
        self.sources.frontend.pool.run_for(&self.task.tenant, prepare).await
    }

    async fn aggregate_cached(&self, leaves: &[Arc<CachedLeaf>], batch: &Batch<'_>) -> Result<MetricResult> {
        let _write = self.sources.frontend.results_cache.as_ref().map(|cache| cache.write_on_drop());
        let mut reservation = self.sources.reservation();
        let mut stats = QueryStats::default();

        let mut partials = Vec::new();
        for leaf in leaves {
            let progress = self.merge_hits(leaf, batch, &mut stats).await?;
            let progress = self.compute_misses(leaf, progress, &mut stats).await?;
            let encoded = self.finish_uncached(leaf, progress, batch, &mut stats).await?;
            // Packing copies the encodings.
            reservation.resize(reservation.bytes() + 2 * encoded.len()).await?;
            partials.push(encoded);
        }

        // The caller counts the result as one more task.
        stats.subqueries = stats.subqueries.saturating_sub(1);
        Ok(MetricResult { partials: MetricResult::pack(&partials), stats })
    }

    /// Merges the blocks of which the cache has all that the query needs.
    async fn merge_hits(
        &self,
        leaf: &Arc<CachedLeaf>,
        batch: &Batch<'_>,
        stats: &mut QueryStats,
    ) -> Result<Progress> {
        let Sources { frontend, tenant, .. } = self.sources;
        let started = tokio::time::Instant::now();
        let mut wanted = batch.remaining.to_vec();
        wanted
            .retain(|block| block.summary.may_contain(&leaf.leaf.selector, leaf.leaf.time_range(self.steps)));

        let mut lookups = Vec::new();
        for day in batch.days.blocks.chunk_by(|a, b| a.date == b.date) {
            let first = wanted.partition_point(|block| block.date < day[0].date);
            let end = wanted.partition_point(|block| block.date <= day[0].date);
            lookups.push(leaf.look_up(day, &wanted[first..end], &self.sources.rules, &batch.order).boxed());
        }

        let total = Total::new(&leaf.leaf, self.sources.reservation());
        let mut progress = Progress { total, missing: Vec::new() };
        let mut days = stream::iter(lookups).buffered(day_index::MAX_CONCURRENT_DAYS);
        while let Some(blocks) = days.next().await {
            let leaf = leaf.clone();
            let merged = frontend.pool.run_for(tenant, move |cancellation| {
                let mut reader = RecordReader::default();
                for block in blocks {
                    cancellation.check()?;
                    match leaf.plan_hit(&block) {
                        Some(pieces) => {
                            leaf.merge_cached(&block, &pieces, &mut reader, &mut progress.total)?;
                        }
                        None => progress.missing.push(Arc::new(block)),
                    }
                }
                Ok(progress)
            });
            progress = merged.await?;
        }

        let misses = progress.missing.len() as u64;
        let hits = wanted.len() as u64 - misses;
        frontend.metrics.cached_blocks.with_label_values(&["hit"]).inc_by(hits);
        frontend.metrics.cached_blocks.with_label_values(&["miss"]).inc_by(misses);
        stats.results_cache.merge(skald_model::CacheStats { requested: hits + misses, found: hits });
        if hits > 0 {
            let step = stats.explain.step(Step::ResultsCache);
            step.blocks += hits;
            step.seconds += started.elapsed().as_secs_f64();
        }
        Ok(progress)
    }

    /// Computes and caches the missing blocks. Those that no grid suits remain missing, as do all from the first that fails in a
    /// way that the query's own windows may avoid.
    async fn compute_misses(
        &self,
        leaf: &Arc<CachedLeaf>,
        progress: Progress,
        stats: &mut QueryStats,
    ) -> Result<Progress> {
        let Sources { frontend, tenant, .. } = self.sources;
        let Progress { mut total, missing: blocks } = progress;
        let view = self.sources.replicas.view();
        let assignments = assign_blocks(view, blocks.iter().map(|block| &block.entry));

        let concurrency =
            self.limits.max_query_parallelism.max(1).saturating_mul(view.queriers().len().max(1));
        let tasks = stream::iter(0..blocks.len())
            .map(|index| leaf.compute(frontend, &blocks[index], assignments[index].route(tenant)));
        let mut results = tasks.buffered(concurrency).enumerate().boxed();

        let mut missing = Vec::new();
        while let Some((index, result)) = results.next().await {
            match result {
                Ok(Some(BlockTotal { total: part, stats: block_stats })) => {
                    stats.merge(&block_stats);
                    self.byte_limits.read_limit(view).remaining(stats)?;
                    // Waiting for the work pool could deadlock with the tasks in progress, which are not polled meanwhile.
                    total.merge(part.partial)?;
                }
                Ok(None) => missing.push(blocks[index].clone()),
                Err(error) if matches!(error.kind, Kind::InvalidArgument | Kind::LimitExceeded) => {
                    missing.extend_from_slice(&blocks[index..]);
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Progress { total, missing })
    }

    /// Aggregates the missing blocks without the cache, and returns the encoded total.
    async fn finish_uncached(
        &self,
        leaf: &Arc<CachedLeaf>,
        progress: Progress,
        batch: &Batch<'_>,
        stats: &mut QueryStats,
    ) -> Result<Vec<u8>> {
        let Progress { mut total, missing } = progress;
        let mut results = Vec::new();
        if !missing.is_empty() {
            let reason = "the aggregates are too large, have an error, or fit no grid of time";
            stats.explain.reject_blocks(Step::ResultsCache, reason, missing.len() as u64);
            let blocks: Vec<_> = missing.iter().map(|block| &block.entry).collect();
            results = self.query_queriers(&leaf.uncached_task(), &blocks, batch).await?;
        }

        for result in &results {
            stats.merge(&result.stats);
            stats.subqueries += 1;
        }
        let is_short = results.is_empty() && total.reservation.bytes() < MAX_INLINE_MERGE_BYTES;
        let leaf = leaf.leaf.clone();
        let finish = move |_: &_| {
            for result in results {
                total.merge(decode(&leaf, only_partial(&result)?)?)?;
            }
            Ok(total.partial.encode())
        };
        self.sources.frontend.pool.run_inline_if(is_short, &self.task.tenant, finish).await
    }

    /// Sends each querier one task with its share of `blocks`, which are some of the `batch`.
    async fn query_queriers(
        &self,
        task: &MetricTask,
        blocks: &[&Arc<BlockEntry>],
        batch: &Batch<'_>,
    ) -> Result<Vec<MetricResult>> {
        let groups = group_by_querier(self.sources.replicas.view(), blocks.iter().copied());
        let mut requests = Vec::new();
        for group in &groups {
            let route = group.route(&task.tenant);
            // Blocks that overlap in time may share entries. The querier also receives the other overlapping
            // blocks, so that it counts a shared entry only in the earliest block that has it.
            let others: Vec<_> = overlapping_others(&group.blocks, batch.candidates).map(block_ref).collect();
            let own: Vec<_> = group.blocks.iter().map(|block| batch.order.block_ref(block)).collect();
            requests.push(self.sources.frontend.queriers.run(route, move |querier: Arc<dyn Querier>| {
                let own = own.clone();
                let others = others.clone();
                async move { querier.query_metric(task.clone(), own, others).await }
            }));
        }

        let results =
            try_join_all(requests).await?.into_iter().map(|Completed { mut result, queue_time }| {
                result.stats.queue_seconds += queue_time.as_secs_f64();
                result
            });
        Ok(results.collect())
    }
}

/// Returns the blocks of `all` that are not in `group` and overlap one of its blocks in time.
fn overlapping_others<'a>(
    group: &[&'a Arc<BlockEntry>],
    all: &'a [&Arc<BlockEntry>],
) -> impl Iterator<Item = &'a BlockEntry> + use<'a> {
    let paths: HashSet<&str> = group.iter().map(|block| &*block.path).collect();

    // Sort the group's time spans by start, and replace each end with the running maximum. One binary search
    // then tells whether any span overlaps a block.
    let mut spans: Vec<_> =
        group.iter().map(|block| TimeRange::inclusive(block.summary.min_ts, block.summary.max_ts)).collect();
    spans.sort_unstable_by_key(|span| span.start);
    let mut latest_end = i64::MIN;
    for span in &mut spans {
        latest_end = latest_end.max(span.end);
        span.end = latest_end;
    }

    all.iter().copied().map(Arc::as_ref).filter(move |block| {
        let started = &spans[..spans.partition_point(|span| span.start <= block.summary.max_ts)];
        started.last().is_some_and(|span| span.end > block.summary.min_ts) && !paths.contains(&*block.path)
    })
}
