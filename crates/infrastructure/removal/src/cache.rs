//! Cache of compiled retention rules and delete requests. All tasks of a query carry the same rules, which
//! are compiled only once.

use std::sync::Arc;
use std::time::Duration;

use skald_cache::{Cache, Policy};
use skald_model::{RemovalSpec, Result, TenantId};
use skald_runtime::pool::WorkPool;

use crate::query_cache::CompiledQueryCache;
use crate::rules::RemovalRules;

/// The maximum number of cached rule sets.
const CAPACITY: u64 = 32;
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
        let policy = Policy::new(CAPACITY).time_to_idle(TIME_TO_IDLE);
        Self { cache: Cache::new(policy), queries: CompiledQueryCache::default() }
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
