//! Computes a block's partial aggregate from its count index alone, without opening the block.

use std::future::ready;

use futures::future::BoxFuture;
use futures::stream::{self, StreamExt as _};
use skald_model::{QueryStats, Result, TimePrecision};
use skald_rpc::querier::BlockRef;
use skald_runtime::pool::Cancellation;
use skald_storage::block::CountIndex;

use super::Aggregation;
use super::inputs::BlockInput;
use super::partials::BlockPartial;
use crate::Querier;
use crate::blocks::MAX_CONCURRENT_OPENS;
use crate::removals::entry_source;

impl Aggregation {
    /// Marks the blocks whose partial aggregate can be computed from the count index. `is_disjoint[i]` is
    /// `true` if block `i` overlaps no other block in time.
    pub(super) async fn mark_count_index_inputs(
        &self,
        querier: &Querier,
        inputs: &mut [BlockInput<'_>],
        is_disjoint: &[bool],
    ) {
        let mut checks: Vec<BoxFuture<'_, bool>> = Vec::with_capacity(inputs.len());
        for (input, is_disjoint) in inputs.iter().zip(is_disjoint) {
            let is_eligible = *is_disjoint && !input.is_cached() && self.can_use_count_index(input);
            checks.push(if is_eligible {
                Box::pin(self.count_index_covers_labels(querier, input.block))
            } else {
                Box::pin(ready(false))
            });
        }
        let usable: Vec<bool> = stream::iter(checks).buffered(MAX_CONCURRENT_OPENS as usize).collect().await;
        inputs.iter_mut().zip(usable).for_each(|(input, is_usable)| input.uses_count_index = is_usable);
    }

    /// Returns `true` if the block's count index has every label and metadata name that the aggregation uses.
    async fn count_index_covers_labels(&self, querier: &Querier, block: &BlockRef) -> bool {
        let index = match querier.blocks.count_index(&self.tenant, block).await {
            Ok(index) => index,
            Err(e) => {
                tracing::warn!(error = %e, "failed to read count index, falling back to a row scan");
                return false;
            }
        };
        let (metadata, matchers) = (self.leaf.required_metadata(), &self.leaf.selector.matchers);
        let is_needed = |name: &String| metadata.includes(name) || matchers.iter().any(|m| *m.name == **name);
        !index.excluded_names().iter().any(is_needed)
    }

    /// Returns `true` if the block has a count index with sufficient time precision, and no entry needs to be
    /// filtered out by shard, line or removal rule.
    fn can_use_count_index(&self, input: &BlockInput<'_>) -> bool {
        let BlockRef { count_index_bytes, min_ts, max_ts, .. } = *input.block;
        let unit = CountIndex::unit(self.leaf.needs_line_length());
        count_index_bytes > 0
            && self.shard.count == 1
            && self.leaf.is_line_independent()
            && self.predicate.is_trivial()
            && !self.rules.may_affect(&entry_source(input.block), min_ts, max_ts)
            && match self.leaf.required_time_precision(self.block_steps(input), min_ts, max_ts) {
                TimePrecision::Any => true,
                TimePrecision::Multiples(precision) => precision % unit == 0,
            }
    }

    /// Computes a block's partial aggregate from its count index.
    pub(super) async fn compute_from_count_index(
        self,
        querier: &Querier,
        block: &BlockRef,
    ) -> Result<BlockPartial> {
        let (_permit, queued) = querier.open_block_limiter.acquire(&self.tenant).await?;
        let index = querier.blocks.count_index(&self.tenant, block).await?;
        let mut reservation = querier.memory.new_tenant_reservation(&self.tenant);
        let (tenant, inline) = (self.tenant.clone(), index.is_small());
        let (min_ts, max_ts, bounds) = (block.min_ts, block.max_ts, querier.memory.bounds());
        let aggregate = move |cancelled: &Cancellation| {
            let in_one_bucket =
                self.leaf.required_time_precision(self.steps, min_ts, max_ts) == TimePrecision::Any;
            let lengths = self.leaf.needs_line_length();
            let (mut observer, mut stats) = (None, QueryStats::default());
            for class in index.classes().iter().filter(|c| self.leaf.selector.matches(c.labels.as_ref())) {
                let observer = match &mut observer {
                    Some(observer) => observer,
                    none => none.insert(self.leaf.observer(self.steps)?),
                };
                observer.set_bounds(bounds, cancelled);
                let bucket_time = |timestamp| if in_one_bucket { min_ts } else { timestamp };
                let sums = index.sums(class, lengths).map(|(at, sum)| (bucket_time(at), sum));
                observer.observe_sums(&class.labels, class.metadata.as_ref(), sums)?;
                stats.streams += class.streams;
                stats.block_lines += index.rows(class);
            }
            stats.post_filter_lines = stats.block_lines;
            Ok((observer.map(|observer| observer.finish()), stats))
        };
        let ((partial, mut stats), waited) = querier.pool.run_inline_if(inline, &tenant, aggregate).await?;
        stats.queue_seconds = queued + waited;
        match &partial {
            Some(partial) => {
                stats.blocks = 1;
                reservation.resize(partial.memory_bytes()).await?;
            }
            None => stats.blocks_pruned = 1,
        }
        Ok((partial, stats, Some(reservation)))
    }
}
