//! Caches of compiled queries. A query is split into many tasks, and compiling its regular expressions takes longer than
//! running most of them.

use std::hash::Hash;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use skald_cache::{LoadingCache, Policy};
use skald_logql::{Expr, parse_canonical};
use skald_model::{Result, TenantId};
use skald_regex::RegexBudget;
use skald_rpc::memory::{QueryMemory, QueryReservation};
use skald_runtime::pool::WorkPool;

use crate::results::CacheKey;

/// Cache capacity. Regular expressions account for most of it.
const MAX_BYTES: u64 = 8 << 20;
/// Fixed size charged per query, in addition to its text and regular expressions.
const QUERY_OVERHEAD_BYTES: usize = 16 << 10;
/// A query is evicted after this long without a task that uses it.
const MAX_IDLE: Duration = Duration::from_secs(10);

/// The compiled queries of recent tasks.
pub(crate) struct QueryCache<T> {
    memory: QueryMemory,
    cache: LoadingCache<CacheKey, Arc<Compiled<T>>>,
}

/// A compiled query, with a reservation for its memory.
pub(crate) struct Compiled<T> {
    plan: T,
    reservation: QueryReservation,
}

impl<T> Deref for Compiled<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.plan
    }
}

impl<T: Send + Sync + 'static> QueryCache<T> {
    /// Creates a cache whose entries are reserved from `memory`.
    pub(crate) fn new(memory: QueryMemory) -> Self {
        let policy = Policy::new(MAX_BYTES).time_to_idle(MAX_IDLE);
        let cache = LoadingCache::weighted(policy, |query: &Arc<Compiled<T>>| query.reservation.bytes());
        Self { memory, cache }
    }

    /// Returns the compiled query. On a miss, parses `text` and calls `compile` with `options` on the `pool`.
    pub(crate) async fn get<O: Hash + Send + 'static>(
        &self,
        pool: &WorkPool,
        tenant: &TenantId,
        text: &Arc<str>,
        options: O,
        compile: fn(Expr, O) -> Result<T>,
    ) -> Result<Arc<Compiled<T>>> {
        let key = CacheKey::new(tenant, (text, &options));
        let text = text.clone();
        let mut regex_budget = RegexBudget::new(self.memory.bounds().expression_bytes);

        let load = async move {
            let compiled = pool.run_for(tenant, move |_| {
                let plan = compile(parse_canonical(&text, &mut regex_budget)?, options)?;
                Ok((plan, QUERY_OVERHEAD_BYTES + text.len() + regex_budget.used()))
            });
            let (plan, bytes) = compiled.await?;

            let mut reservation = self.memory.new_tenant_reservation(tenant);
            reservation.resize(bytes).await?;
            Ok(Arc::new(Compiled { plan, reservation }))
        };
        self.cache.get_or_load(key, load).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn compiles_once_for_the_same_text_and_options() {
        let memory = QueryMemory::default();
        let cache = QueryCache::new(memory.clone());
        let pool = WorkPool::new(1);
        let tenant = TenantId::new("t").unwrap();
        let get = async |text: &str, option: u8| {
            cache.get(&pool, &tenant, &Arc::from(text), option, |_, option| Ok(option)).await
        };

        let query = r#"{app="a"} |~ "x+""#;
        assert!(Arc::ptr_eq(&get(query, 1).await.unwrap(), &get(query, 1).await.unwrap()));
        assert_eq!(**get(query, 2).await.unwrap(), 2);
        assert!(memory.used() > 0, "cached queries hold a reservation");
        assert!(get("{", 1).await.is_err());
    }
}
