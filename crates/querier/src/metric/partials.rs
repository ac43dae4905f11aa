//! Computes the partial aggregates of blocks that the results cache does not serve.

use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use skald_logql::metric::{PartialAggregate, Steps};
use skald_model::{QueryStats, Result};
use skald_rpc::memory::QueryReservation;
use skald_rpc::querier::BlockRef;

use super::Aggregation;
use super::inputs::{BlockInput, CacheUse};
use super::scan::{OverlappingBlock, ScanOutput, StreamGroup};
use super::select::SelectedStreams;
use crate::Querier;
use crate::overlap::OverlapByStream;

/// A block's partial aggregate (`None` if no stream matches), its statistics and its memory reservation.
pub(super) type BlockPartial = (Option<PartialAggregate>, QueryStats, Option<QueryReservation>);

impl Aggregation {
    /// Returns a stream of the partial aggregates of all uncached blocks, in the order of `inputs`. Streams
    /// shared between blocks are scanned up front. All other work runs as the caller polls.
    pub(super) async fn compute_partials<'a>(
        &self,
        querier: &'a Querier,
        inputs: &[BlockInput<'a>],
        stats: &mut QueryStats,
    ) -> Result<FuturesOrdered<BoxFuture<'a, Result<BlockPartial>>>> {
        let mut partials: FuturesOrdered<BoxFuture<'a, _>> = FuturesOrdered::new();
        if inputs.iter().all(BlockInput::is_cached) {
            return Ok(partials);
        }
        let mut selected = self.select_streams(querier, inputs).await?;
        for (input, selected) in inputs.iter().zip(&selected) {
            let streams =
                selected.as_ref().filter(|_| !input.is_cached()).map(|s| s.exclusive.len() + s.shared.len());
            stats.streams += streams.unwrap_or(0) as u64;
        }
        let shared_partials = self.scan_shared_streams(querier, inputs, &mut selected).await?;
        for ((input, selected), shared_partial) in inputs.iter().zip(selected).zip(shared_partials) {
            if input.uses_count_index {
                let (aggregation, block) = (self.with_steps(self.block_steps(input)), input.block);
                partials.push_back(Box::pin(async move {
                    aggregation.compute_from_count_index(querier, block).await
                }));
                continue;
            }
            let Some(selected) = selected else { continue };
            if input.is_cached() {
                // This block was read only to deduplicate later blocks.
                shared_partial.iter().for_each(|(_, scan_stats, _)| stats.merge(scan_stats));
                continue;
            }
            let (aggregation, block) = (self.with_steps(self.block_steps(input)), input.block);
            partials.push_back(Box::pin(async move {
                aggregation.compute_partial(querier, block, selected, shared_partial).await
            }));
        }
        Ok(partials)
    }

    /// Returns the steps that index the buckets of a block's partial aggregate.
    pub(super) fn block_steps(&self, input: &BlockInput<'_>) -> Steps {
        match &input.cache_use {
            CacheUse::Hit(_, alignment) | CacheUse::Fill(_, alignment) => alignment.steps,
            CacheUse::Bypass => self.steps,
        }
    }

    /// Scans the streams that overlap across blocks and removes them from `selected`. Returns their partial
    /// aggregates by block.
    async fn scan_shared_streams(
        &self,
        querier: &Querier,
        inputs: &[BlockInput<'_>],
        selected: &mut [Option<SelectedStreams>],
    ) -> Result<Vec<Option<ScanOutput>>> {
        let (mut indexes, mut blocks) = (Vec::new(), Vec::new());
        for (index, (input, selected)) in inputs.iter().zip(selected).enumerate() {
            let Some(SelectedStreams { shared, range, delete_filter, .. }) = selected else { continue };
            if shared.is_empty() {
                continue;
            }
            let overlaps = std::mem::take(shared);
            let mut streams: Vec<u32> = overlaps.keys().copied().collect();
            streams.sort_unstable();
            let delete_filter = delete_filter.as_ref().and_then(|s| s.for_streams(&streams));
            let streams = StreamGroup { ordinals: streams, range: *range, delete_filter, overlaps };
            let (steps, is_cached) = (self.block_steps(input), input.is_cached());
            blocks.push(OverlappingBlock { block: input.block, steps, is_cached, streams });
            indexes.push(index);
        }
        let mut shared_partials: Vec<Option<ScanOutput>> = inputs.iter().map(|_| None).collect();
        if !blocks.is_empty() {
            let partials = Box::pin(self.scan_overlapping(querier, blocks)).await?;
            indexes
                .into_iter()
                .zip(partials)
                .for_each(|(index, partial)| shared_partials[index] = Some(partial));
        }
        Ok(shared_partials)
    }

    /// Scans a block's exclusive streams and merges in the partial aggregate of its shared streams.
    async fn compute_partial(
        self,
        querier: &Querier,
        block: &BlockRef,
        selected: SelectedStreams,
        shared_partial: Option<ScanOutput>,
    ) -> Result<BlockPartial> {
        let SelectedStreams { exclusive, range, delete_filter, .. } = selected;
        // Streams that need the delete filter are scanned separately, so that the others can be counted
        // without reading their lines.
        let (filtered, exclusive): (Vec<u32>, Vec<u32>) =
            exclusive.into_iter().partition(|n| delete_filter.as_ref().is_some_and(|s| s.applies_to(*n)));
        let mut result = shared_partial;
        for (ordinals, delete_filter) in [(exclusive, None), (filtered, delete_filter)] {
            if ordinals.is_empty() {
                continue;
            }
            let streams =
                StreamGroup { ordinals, range, delete_filter, overlaps: OverlapByStream::default() };
            let (partial, scan_stats, mut reservation) = self.scan(querier, block, streams).await?;
            result = Some(match result {
                None => (partial, scan_stats, reservation),
                Some((mut merged, mut stats, previous_reservation)) => {
                    merged.merge(partial);
                    stats.merge(&scan_stats);
                    drop(previous_reservation);
                    reservation.resize(merged.memory_bytes()).await?;
                    (merged, stats, reservation)
                }
            });
        }
        Ok(match result {
            Some((partial, stats, reservation)) => (Some(partial), stats, Some(reservation)),
            None => (None, QueryStats { blocks_pruned: 1, ..QueryStats::default() }, None),
        })
    }
}
