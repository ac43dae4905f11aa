//! Negative cache for log queries: records the blocks that contain no matching entry. When a query with few
//! or no results is repeated, it skips those blocks.

use std::sync::Arc;

use rustc_hash::FxHashSet;
use skald_removal::RemovalRules;
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::LogTask;

use crate::removals::block_fingerprint;
use crate::results::{CacheKey, CachedResult, ResultsCache};

/// Fingerprints of the blocks that contain no match for a task's query. A fingerprint covers the block and
/// the delete and retention `rules` that apply to it.
pub(crate) struct EmptyBlocks<'a> {
    cache: &'a ResultsCache,
    key: CacheKey,
    rules: &'a RemovalRules,
    cached: Arc<FxHashSet<u128>>,
    added: Vec<u128>,
}

impl<'a> EmptyBlocks<'a> {
    /// Loads the cached set for the task's query.
    pub(crate) async fn load(cache: &'a ResultsCache, task: &LogTask, rules: &'a RemovalRules) -> Self {
        let key = CacheKey::new(&task.tenant, ("empty blocks", &task.query));
        let cached = match cache.get(&key).await {
            Some(CachedResult::EmptyBlocks(cached)) => cached,
            _ => Arc::default(),
        };
        Self { cache, key, rules, cached, added: Vec::new() }
    }

    /// Returns `true` if `block` is cached as containing no match.
    pub(crate) fn contains(&self, block: &BlockRef) -> bool {
        !self.cached.is_empty() && self.cached.contains(&block_fingerprint(self.rules, block))
    }

    /// Records a block that was searched over its entire time range without a match.
    pub(crate) fn insert(&mut self, block: &BlockRef) {
        self.added.push(block_fingerprint(self.rules, block));
    }

    /// Writes the newly recorded blocks to the cache.
    pub(crate) async fn store(self) {
        if !self.added.is_empty() {
            let all = self.cached.iter().copied().chain(self.added).collect();
            self.cache.insert(self.key, CachedResult::EmptyBlocks(Arc::new(all))).await;
        }
    }
}
