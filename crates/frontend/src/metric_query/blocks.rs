//! Aggregates the entries of the table: from day indexes as far as possible, and the rest on the queriers.
//!
//! A day index describes many blocks of one day. It can supply a block's counts, or prove that the block has no match.

use std::collections::HashSet;
use std::sync::Arc;

use futures::future::try_join_all;
use skald_model::{QueryStats, Result, Step};
use skald_rpc::Querier;
use skald_rpc::tasks::{MetricResult, MetricTask};
use skald_storage::table::{BlockEntry, Snapshot};

use super::{Attempt, read_range};
use crate::batches;
use crate::day_index::{self, Count, Prune, Scan};
use crate::log_query::{ArrivalOrder, block_ref};
use crate::metadata::group_by_querier;
use crate::queriers::{Completed, Route};
use crate::removals::RemainingBlocks;
use crate::replicas::TimeBounds;

impl Attempt<'_> {
    /// Returns the partial aggregates of the table's entries.
    pub(super) async fn aggregate_blocks(&self, stats: &mut QueryStats) -> Result<Vec<MetricResult>> {
        // All blocks count as pruned until `aggregate_days` subtracts its candidates.
        stats.blocks_pruned = batches::total_blocks(&self.snapshot);
        // Create the step, so that the query's explanation lists it even if no block is selected.
        stats.explain.step(Step::DeltaLog);

        let mut results: Vec<MetricResult> = Vec::new();
        let mut reservation = self.frontend.memory.new_tenant_reservation(&self.task.tenant);
        for dates in batches::largest(&self.snapshot, read_range(self.query, self.steps)) {
            reservation.resize(results.iter().map(|result| result.partials.len()).sum()).await?;
            let bytes_read = results.iter().map(|result| result.stats.block_bytes).sum();
            let max_bytes = self.task.max_bytes.saturating_sub(bytes_read);

            let days = self.snapshot.load(dates).await?;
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
        let Self { frontend, task, steps, .. } = self;
        let leaves = self.query.leaves();
        let selected = days.blocks.iter().filter(|block| {
            leaves.iter().any(|leaf| block.summary.may_contain(&leaf.selector, leaf.time_range(*steps)))
        });
        let RemainingBlocks { blocks: candidates, removals, rules } =
            RemainingBlocks::new(selected, &self.rules, read_range(self.query, *steps));
        stats.blocks_pruned = stats.blocks_pruned.saturating_sub(candidates.len() as u64);
        stats.explain.step(Step::DeltaLog).blocks += candidates.len() as u64;

        let mut results = Vec::new();
        let mut blocks = candidates.clone();
        if let Some(count) =
            Count::new(self.query, &task.query, *steps, frontend.memory.bounds(), &candidates)
        {
            for pass in count.into_passes() {
                let counted = day_index::apply(frontend, &task.tenant, pass, blocks, &rules, stats).await?;
                results.extend(counted.results.iter().map(|result| result.output.clone()));
                blocks = counted.remaining;
            }
        }

        let uncounted = blocks.len();
        let scans =
            leaves.iter().map(|leaf| Scan::new(&leaf.selector, &leaf.predicate, &leaf.required_values));
        let prune = Prune(scans.collect());
        let blocks = day_index::apply(frontend, &task.tenant, prune, blocks, &rules, stats).await?.remaining;
        stats.blocks_pruned += (uncounted - blocks.len()) as u64;

        let task = MetricTask { removals, max_bytes, ..task.clone() };
        for Completed { result, queue_time } in self.query_queriers(&task, &blocks, &candidates).await? {
            stats.queue_seconds += queue_time.as_secs_f64();
            results.push(result);
        }
        Ok(results)
    }

    /// Sends each of `blocks` to the querier that is likely to have it cached. `candidates` has `blocks` and also the
    /// blocks that day indexes have dealt with, which still matter for deduplication.
    async fn query_queriers(
        &self,
        task: &MetricTask,
        blocks: &[&Arc<BlockEntry>],
        candidates: &[&Arc<BlockEntry>],
    ) -> Result<Vec<Completed<MetricResult>>> {
        let view = self.replicas.view();
        // Only aggregations such as `first_over_time` need the order of arrival. An empty order numbers all blocks 0.
        let is_ordered = self.query.leaves().iter().any(|leaf| leaf.is_order_sensitive());
        let ordered = if is_ordered { blocks } else { &[] };
        let order = ArrivalOrder::new(ordered.iter().copied());

        let mut requests = Vec::new();
        for group in group_by_querier(view, blocks.iter().copied()) {
            let route = Route { tenant: &task.tenant, key: &group[0].path };
            // Blocks that overlap in time may share entries. The querier also receives the other overlapping
            // blocks, so that it counts a shared entry only in the earliest block that has it.
            let others: Vec<_> = overlapping_others(&group, candidates).map(block_ref).collect();
            let own: Vec<_> = group.iter().map(|block| order.block_ref(block)).collect();
            requests.push(self.frontend.queriers.run(route, move |querier: Arc<dyn Querier>| {
                let own = own.clone();
                let others = others.clone();
                async move { querier.query_metric(task.clone(), own, others).await }
            }));
        }
        try_join_all(requests).await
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
    let mut spans: Vec<_> = group
        .iter()
        .map(|block| TimeBounds { min: block.summary.min_ts, max: block.summary.max_ts })
        .collect();
    spans.sort_unstable_by_key(|span| span.min);
    let mut latest_end = i64::MIN;
    for span in &mut spans {
        latest_end = latest_end.max(span.max);
        span.max = latest_end;
    }

    all.iter().copied().map(Arc::as_ref).filter(move |block| {
        let started = &spans[..spans.partition_point(|span| span.min <= block.summary.max_ts)];
        started.last().is_some_and(|span| span.max >= block.summary.min_ts) && !paths.contains(&*block.path)
    })
}
