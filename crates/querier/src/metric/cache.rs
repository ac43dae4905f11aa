//! The input blocks of an aggregation, and how each of them uses the results cache.
//!
//! An entry that occurs in several blocks is counted in the first of them. A block's cache key therefore
//! covers the block, the earlier blocks that may share entries with it, the delete and retention rules that
//! apply to any of them, and the query.

use skald_logql::metric::StepAlignment;
use skald_model::{QueryStats, TimeRange};
use skald_rpc::querier::BlockRef;

use super::Aggregation;
use crate::dedup::may_share_entries;
use crate::removals::block_fingerprint;
use crate::results::{BlockAggregate, CacheKey, CachedResult};

/// A block and the source of its partial aggregate.
pub(super) struct BlockInput<'a> {
    pub(super) block: &'a BlockRef,
    /// The earlier blocks that may share entries with it.
    pub(super) earlier: Vec<&'a BlockRef>,
    pub(super) cache_use: CacheUse,
}

/// How the results cache serves one block's partial aggregate.
///
/// A cached aggregate covers the whole block, so that queries over other time ranges can reuse it. The
/// `StepAlignment` maps its steps to those of the current query.
pub(super) enum CacheUse {
    /// Use the cached aggregate.
    Hit(BlockAggregate, StepAlignment),
    /// Scan the whole block and cache its aggregate.
    Fill(CacheKey, StepAlignment),
    /// Scan only the query's time range and cache nothing.
    Bypass,
}

impl Aggregation<'_> {
    /// Looks up those of `blocks` that overlap the query's time range in the results cache, oldest first. `others`
    /// are blocks that other tasks aggregate.
    pub(super) async fn resolve_inputs<'b>(
        &self,
        blocks: &'b [BlockRef],
        others: &'b [BlockRef],
        stats: &mut QueryStats,
    ) -> Vec<BlockInput<'b>> {
        let range = self.leaf.time_range(self.steps);
        // The flag is `true` for this task's own blocks.
        let mut all: Vec<_> = blocks
            .iter()
            .map(|block| (block, true))
            .chain(others.iter().map(|block| (block, false)))
            .collect();
        all.retain(|(block, _)| range.overlaps(block.min_ts, block.max_ts));
        // New blocks sort last, so they do not change the cache keys of older blocks.
        all.sort_by_key(|(block, _)| block.arrival());
        let hashes: Vec<u128> = all.iter().map(|(block, _)| block_fingerprint(&self.rules, block)).collect();

        // Sweep over the blocks by start time; `active` holds those that have not ended yet. Of two
        // overlapping blocks, the one with the lower index in `all` is the earlier one.
        let mut earlier = vec![Vec::new(); all.len()];
        let (mut by_start, mut active): (Vec<usize>, Vec<usize>) = ((0..all.len()).collect(), Vec::new());
        by_start.sort_unstable_by_key(|index| all[*index].0.min_ts);
        for a in by_start {
            active.retain(|b| all[*b].0.max_ts >= all[a].0.min_ts);
            let overlapping =
                active.iter().filter(|b| all[a.max(**b)].1 && may_share_entries(all[a].0, all[**b].0));
            overlapping.for_each(|b| earlier[a.max(*b)].push(a.min(*b)));
            active.push(a);
        }

        let mut inputs = Vec::with_capacity(blocks.len());
        for ((&(block, is_own), hash), earlier) in all.iter().zip(&hashes).zip(earlier) {
            if !is_own {
                continue;
            }
            let alignment = self.leaf.align_block(self.steps, block.min_ts, block.max_ts);
            let cache_use = match alignment.filter(|_| self.querier.has_results_cache) {
                Some(alignment) => {
                    let earlier_hash =
                        earlier.iter().fold(0u128, |sum, index| sum.wrapping_add(hashes[*index]));
                    let key =
                        CacheKey::new(self.tenant, (self.fingerprint, alignment.steps, hash, earlier_hash));
                    let cache_use = self.lookup_cache(block, key, alignment).await;
                    stats.results_cache.record(matches!(cache_use, CacheUse::Hit(..)));
                    cache_use
                }
                None => CacheUse::Bypass,
            };
            inputs.push(BlockInput {
                block,
                earlier: earlier.into_iter().map(|index| all[index].0).collect(),
                cache_use,
            });
        }
        inputs
    }

    /// Decides how one block uses the cache, and records the cost if it is scanned only in part.
    async fn lookup_cache(&self, block: &BlockRef, key: CacheKey, alignment: StepAlignment) -> CacheUse {
        let scanned = match self.querier.results.get(&key).await {
            // An entry of the block has a pipeline error, which must fail the query only if the entry is in
            // the query's time range. The cached aggregate cannot tell, so that range is scanned.
            Some(CachedResult::Block(aggregate)) if aggregate.has_error && !alignment.covers_block => {
                return CacheUse::Bypass;
            }
            Some(CachedResult::Block(aggregate)) => return CacheUse::Hit(aggregate, alignment),
            Some(CachedResult::ScannedFraction(fraction)) => fraction,
            Some(CachedResult::Task(_) | CachedResult::EmptyBlocks(_)) | None => 0.0,
        };
        // Once partial scans have cost as much as one full scan, scan the whole block and cache it.
        let fraction = scanned + covered_fraction(self.leaf.time_range(self.steps), block);
        if alignment.covers_block || fraction >= 1.0 {
            return CacheUse::Fill(key, alignment);
        }
        self.querier.results.insert(key, CachedResult::ScannedFraction(fraction)).await;
        CacheUse::Bypass
    }

    /// Stops queries from scanning `inputs` beyond their own time range just to fill the cache. The caller
    /// uses this after a failure, which an entry outside that range may have caused. Returns `false` if none
    /// of `inputs` was to be scanned in this way.
    ///
    /// Each such block gets a scanned fraction of negative infinity, so partial scans never bring it up to 1.
    pub(super) async fn disable_speculative_fills(&self, inputs: &[BlockInput<'_>]) -> bool {
        let mut any = false;
        for input in inputs {
            if let CacheUse::Fill(key, alignment) = &input.cache_use
                && !alignment.covers_block
            {
                self.querier
                    .results
                    .insert(key.clone(), CachedResult::ScannedFraction(f64::NEG_INFINITY))
                    .await;
                any = true;
            }
        }
        any
    }
}

/// Returns the fraction of a block's time span that is within `range`.
fn covered_fraction(range: TimeRange, block: &BlockRef) -> f64 {
    let inside = range.end.min(block.max_ts).saturating_sub(range.start.max(block.min_ts));
    inside.max(0) as f64 / block.max_ts.saturating_sub(block.min_ts).max(1) as f64
}
