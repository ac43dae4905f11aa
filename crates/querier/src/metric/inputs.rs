//! The input blocks of an aggregation, and how each of them uses the results cache.
//!
//! An entry that occurs in several blocks is counted in the first of them. A block's cache key therefore
//! covers the block, the earlier blocks that overlap it in time, the removal rules that apply to any of them,
//! and the query.

use skald_logql::metric::StepAlignment;
use skald_model::TimeRange;
use skald_rpc::querier::BlockRef;

use super::Aggregation;
use crate::Querier;
use crate::overlap::{Span, for_each_overlap};
use crate::removals::block_fingerprint;
use crate::results::{BlockAggregate, CacheKey, CachedResult};

/// A block and the source of its partial aggregate.
pub(super) struct BlockInput<'a> {
    pub(super) block: &'a BlockRef,
    pub(super) cache_use: CacheUse,
    /// Whether the count index yields the partial aggregate, so that the block need not be opened.
    pub(super) uses_count_index: bool,
}

/// How the results cache serves one block's partial aggregate.
pub(super) enum CacheUse {
    /// Use the cached aggregate.
    Hit(BlockAggregate, StepAlignment),
    /// Scan the whole block and cache its aggregate.
    Fill(CacheKey, StepAlignment),
    /// Scan only the query's time range and cache nothing.
    Bypass,
}

impl BlockInput<'_> {
    pub(super) fn is_cached(&self) -> bool {
        matches!(self.cache_use, CacheUse::Hit(..))
    }

    fn span(&self) -> Span {
        (self.block.min_ts, self.block.max_ts)
    }
}

impl Aggregation {
    /// Looks up the blocks that overlap the query's time range in the results cache. Returns them in
    /// deduplication order.
    pub(super) async fn resolve_inputs<'a>(
        &self,
        querier: &Querier,
        blocks: &'a [BlockRef],
    ) -> Vec<BlockInput<'a>> {
        let range = self.leaf.time_range(self.steps);
        let mut blocks: Vec<&BlockRef> =
            blocks.iter().filter(|b| range.overlaps(b.min_ts, b.max_ts)).collect();
        // New blocks sort last, so they do not change the cache keys of older blocks.
        blocks.sort_by(|a, b| (a.min_received, &a.path).cmp(&(b.min_received, &b.path)));
        let hashes: Vec<u128> = blocks.iter().map(|b| block_fingerprint(&self.rules, b)).collect();
        let spans: Vec<Span> = blocks.iter().map(|b| (b.min_ts, b.max_ts)).collect();
        let (mut earlier, mut is_disjoint) = (vec![0u128; blocks.len()], vec![true; blocks.len()]);
        for_each_overlap(&spans, |a, b| {
            earlier[b] = earlier[b].wrapping_add(hashes[a]);
            (is_disjoint[a], is_disjoint[b]) = (false, false);
        });

        let mut inputs = Vec::with_capacity(blocks.len());
        for ((block, hash), earlier) in blocks.into_iter().zip(hashes).zip(earlier) {
            let cache_use = match self.leaf.align_block(self.steps, block.min_ts, block.max_ts) {
                Some(alignment) => {
                    let key = CacheKey::new(&self.tenant, (self.fingerprint, alignment.steps, hash, earlier));
                    self.lookup_cache(querier, block, key, alignment).await
                }
                None => CacheUse::Bypass,
            };
            inputs.push(BlockInput { block, cache_use, uses_count_index: false });
        }
        self.mark_count_index_inputs(querier, &mut inputs, &is_disjoint).await;
        inputs
    }

    async fn lookup_cache(
        &self,
        querier: &Querier,
        block: &BlockRef,
        key: CacheKey,
        alignment: StepAlignment,
    ) -> CacheUse {
        let cached = querier.results.get(&key).await;
        if alignment.covers_block {
            return match cached {
                Some(CachedResult::Block(aggregate)) => CacheUse::Hit(aggregate, alignment),
                _ => CacheUse::Fill(key, alignment),
            };
        }
        // With a byte limit, do not read beyond the query's time range, because that could exceed the limit.
        if self.max_bytes != u64::MAX {
            return CacheUse::Bypass;
        }
        let before = match cached {
            // The failing entry may be outside the query's time range.
            Some(CachedResult::Block(aggregate)) if aggregate.has_error => return CacheUse::Bypass,
            Some(CachedResult::Block(aggregate)) => return CacheUse::Hit(aggregate, alignment),
            Some(CachedResult::ScannedFraction(fraction)) => fraction,
            Some(CachedResult::Task(_) | CachedResult::EmptyBlocks(_)) | None => 0.0,
        };
        // Once partial scans have cost as much as one full scan, scan the whole block and cache it.
        let fraction =
            before + covered_fraction(self.leaf.time_range(self.steps), (block.min_ts, block.max_ts));
        if fraction >= 1.0 {
            return CacheUse::Fill(key, alignment);
        }
        querier.results.insert(key, CachedResult::ScannedFraction(fraction)).await;
        CacheUse::Bypass
    }
}

/// After a failure, marks blocks so that they are no longer scanned beyond the query's time range to fill the
/// cache. Returns `false` if `inputs` has no such block.
pub(super) async fn disable_speculative_fills(querier: &Querier, inputs: &[BlockInput<'_>]) -> bool {
    let mut any = false;
    for input in inputs {
        if let CacheUse::Fill(key, alignment) = &input.cache_use
            && !alignment.covers_block
        {
            querier.results.insert(key.clone(), CachedResult::ScannedFraction(f64::NEG_INFINITY)).await;
            any = true;
        }
    }
    any
}

/// Returns the time range to read from each block, or `None` if there is nothing to read. A cached block is
/// read only where a later block may duplicate its entries.
pub(super) fn ranges_to_read(inputs: &[BlockInput<'_>], query_range: TimeRange) -> Vec<Option<TimeRange>> {
    let range = |input: &BlockInput<'_>| match input.cache_use {
        _ if input.uses_count_index => None,
        CacheUse::Hit(..) => None,
        CacheUse::Fill(..) => Some(TimeRange::inclusive(input.block.min_ts, input.block.max_ts)),
        CacheUse::Bypass => Some(query_range),
    };
    let own_ranges: Vec<Option<TimeRange>> = inputs.iter().map(range).collect();
    let mut ranges = own_ranges.clone();
    let spans: Vec<Span> = inputs.iter().map(BlockInput::span).collect();
    for_each_overlap(&spans, |earlier, later| {
        let (min, max) = spans[earlier];
        let Some(common) = own_ranges[later].map(|r| r.intersect(&TimeRange::inclusive(min, max))) else {
            return;
        };
        if common.start < common.end {
            ranges[earlier] = Some(ranges[earlier].map_or(common, |current| current.hull(&common)));
        }
    });
    ranges
}

/// Returns the fraction of a block's time span that is within `range`.
fn covered_fraction(range: TimeRange, (min, max): Span) -> f64 {
    let inside = range.end.min(max).saturating_sub(range.start.max(min));
    inside.max(0) as f64 / max.saturating_sub(min).max(1) as f64
}
