//! Cache of compiled retention rules and delete requests. All tasks of a query carry the same rules, which
//! are compiled only once.

use std::sync::Arc;
use std::time::Duration;

use skald_cache::{Cache, Policy};
use skald_model::{RemovalSpec, Result, TenantId};
use skald_runtime::pool::WorkPool;

use crate::query_cache::CompiledQueryCache;
use crate::rules::RemovalRules;

/// Holds the largest rule set of one tenant.
const CAPACITY_BYTES: u64 = 32 << 20;
/// Covers the parts of a rule set that are not measured.
const MIN_ENTRY_BYTES: usize = 1 << 20;
/// Rule sets that are unused for this long are evicted.
const TIME_TO_IDLE: Duration = Duration::from_secs(10);

/// Compiles removal rules received from other processes and caches the result. Clones share the cache.
#[derive(Clone, Debug)]
pub struct RulesCache {
    cache: Cache<Arc<RemovalSpec>, RemovalRules>,
    queries: CompiledQueryCache,
}

impl Default for RulesCache {
    fn default() -> Self {
        let policy = Policy::new(CAPACITY_BYTES).lru().time_to_idle(TIME_TO_IDLE);
        Self { cache: Cache::weighted(policy, entry_bytes), queries: CompiledQueryCache::default() }
    }
}

impl RulesCache {
    /// Returns the compiled form of `spec`, compiling it on `pool` on a cache miss. `None` yields rules that
    /// remove nothing.
    ///
    /// # Errors
    /// Fails if a query or selector in `spec` is invalid, or if `pool` fails to run the task.
    pub async fn compile(
        &self,
        pool: &WorkPool,
        tenant: &TenantId,
        spec: Option<&Arc<RemovalSpec>>,
    ) -> Result<RemovalRules> {
        let Some(spec) = spec else { return Ok(RemovalRules::default()) };
        if let Some(cached) = self.cache.get(spec) {
            return Ok(cached);
        }

        let owned_spec = spec.clone();
        let queries = self.queries.clone();
        let compiled =
            pool.run_for(tenant, move |_| RemovalRules::compile_with(&owned_spec, &queries)).await?;

        self.cache.insert(spec.clone(), compiled.clone());
        Ok(compiled)
    }
}

fn entry_bytes(rules: &RemovalRules) -> usize {
    let deletes = rules.deletes.iter().map(|delete| delete.rule.query.len() + delete.compiled.regex_bytes);
    deletes.sum::<usize>().max(MIN_ENTRY_BYTES)
}
