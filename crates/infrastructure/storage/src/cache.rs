//! Size-bounded in-memory cache for footers, indexes, pages and other frequently read data.

use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec};
use skald_cache::{LoadingCache, Policy};
use tokio::task::{JoinError, JoinSet};
use tracing::Instrument as _;

/// A value that reports its memory usage.
pub trait Weigh {
    /// Returns the approximate size in bytes, including heap allocations.
    fn weight(&self) -> usize;
}

impl Weigh for bytes::Bytes {
    fn weight(&self) -> usize {
        self.len()
    }
}

impl<T: Weigh + ?Sized> Weigh for Arc<T> {
    fn weight(&self) -> usize {
        (**self).weight()
    }
}

/// Estimated bookkeeping overhead per entry, excluding key and value.
const ENTRY_OVERHEAD_BYTES: usize = 176;

skald_runtime::metrics! {
    /// Metrics shared by all caches of a process, named as in Loki.
    #[derive(Clone, Debug)]
    pub struct CacheMetrics {
        /// Total count of keys requested from cache.
        fetched_keys: IntCounterVec = "loki_cache_fetched_keys", labels: ["name"];
        /// Total count of keys found in cache.
        hits: IntCounterVec = "loki_cache_hits", labels: ["name"];
        /// Current size of the cache in bytes.
        bytes: IntGaugeVec = "skald_cache_bytes", labels: ["name"];
    }
}

impl CacheMetrics {
    /// Returns the metrics for the cache called `name`.
    pub(crate) fn instruments(&self, name: &str) -> CacheInstruments {
        CacheInstruments {
            fetched: self.fetched_keys.with_label_values(&[name]),
            hits: self.hits.with_label_values(&[name]),
            bytes: self.bytes.with_label_values(&[name]),
        }
    }
}

/// The metrics of one cache.
#[derive(Clone, Debug)]
pub(crate) struct CacheInstruments {
    pub(crate) fetched: IntCounter,
    pub(crate) hits: IntCounter,
    pub(crate) bytes: IntGauge,
}

/// The result of [`ByteCache::get_or_spawn_load`].
#[derive(Debug)]
pub struct Lookup<V> {
    /// The value, or the error of its load.
    pub value: skald_model::Result<V>,
    /// Whether the value was cached.
    pub is_hit: bool,
}

/// A cache bounded by total size in bytes. Clones share the entries.
#[derive(Clone, Debug)]
pub struct ByteCache<K, V> {
    cache: LoadingCache<K, V>,
    instruments: CacheInstruments,
}

impl<K, V> ByteCache<K, V>
where
    K: Hash + Eq + Send + Sync + 'static,
    V: Weigh + Clone + Send + Sync + 'static,
{
    /// Creates an LRU cache labeled `name` in the metrics. If `max_bytes` is 0, nothing is cached, but concurrent
    /// loads of one key are still coalesced.
    pub fn new(name: &str, max_bytes: u64, metrics: &CacheMetrics) -> Self {
        // TinyLFU admits an entry only if it was read more often than all that it displaces together. The many
        // small entries of blocks that have been merged would keep the large ones of their replacement out.
        Self::with_policy(name, Policy::new(max_bytes).lru(), metrics)
    }

    /// Like [`new`](Self::new), but with TinyLFU admission, so that a scan does not evict popular entries. They
    /// expire after `max_idle` without a read instead. Zero disables expiry.
    pub fn with_max_idle(name: &str, max_bytes: u64, max_idle: Duration, metrics: &CacheMetrics) -> Self {
        let mut policy = Policy::new(max_bytes);
        if !max_idle.is_zero() {
            policy = policy.time_to_idle(max_idle);
        }
        Self::with_policy(name, policy, metrics)
    }

    fn with_policy(name: &str, policy: Policy, metrics: &CacheMetrics) -> Self {
        let weigh = |value: &V| size_of::<K>() + ENTRY_OVERHEAD_BYTES + value.weight();
        Self { cache: LoadingCache::weighted(policy, weigh), instruments: metrics.instruments(name) }
    }

    /// Returns the cached value for `key`, if any.
    pub async fn get(&self, key: &K) -> Option<V> {
        self.instruments.fetched.inc();
        let found = self.cache.get(key).await;
        if found.is_some() {
            self.instruments.hits.inc();
        }
        found
    }

    /// Returns the value for `key`, running `load` on a miss. Concurrent callers share one load.
    ///
    /// # Errors
    /// Returns the load's error to all of those callers. Errors are not cached.
    pub async fn get_or_load(
        &self,
        key: K,
        load: impl Future<Output = skald_model::Result<V>> + Send,
    ) -> skald_model::Result<V> {
        self.instruments.fetched.inc();

        let has_loaded = AtomicBool::new(false);
        let observed_load = async {
            has_loaded.store(true, Ordering::Relaxed);
            load.await
        };
        let value = self.cache.get_or_load(key, observed_load).await?;

        if has_loaded.into_inner() {
            self.instruments.bytes.set(self.cache.weight() as i64);
        } else {
            self.instruments.hits.inc();
        }
        Ok(value)
    }

    /// Like [`get_or_load`](Self::get_or_load), but runs the load in its own task. Other callers waiting for
    /// the same key therefore make progress even if this future is not polled.
    ///
    /// # Errors
    /// Fails if the load panicked.
    pub async fn get_or_spawn_load(
        &self,
        key: K,
        load: impl Future<Output = skald_model::Result<V>> + Send + 'static,
    ) -> Result<Lookup<V>, JoinError>
    where
        K: Clone,
    {
        if let Some(value) = self.cache.get(&key).await {
            self.instruments.fetched.inc();
            self.instruments.hits.inc();
            return Ok(Lookup { value: Ok(value), is_hit: true });
        }

        let cache = self.clone();
        let value = run_in_task(async move { cache.get_or_load(key, load).await }).await?;
        Ok(Lookup { value, is_hit: false })
    }

    /// Caches `value` under `key`.
    pub async fn insert(&self, key: K, value: V) {
        self.cache.insert(key, value).await;
        self.instruments.bytes.set(self.cache.weight() as i64);
    }

    /// Runs pending evictions and returns the cache size in bytes.
    #[cfg(test)]
    async fn bytes(&self) -> u64 {
        self.cache.evict().await;
        self.instruments.bytes.set(self.cache.weight() as i64);
        self.cache.weight()
    }
}

/// Spawns `future` and awaits its output. The task keeps running while the caller is not polled, so a stalled
/// caller cannot block others on resources that the task holds. Dropping the returned future aborts the task.
pub(crate) async fn run_in_task<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> Result<T, JoinError> {
    let mut task = JoinSet::new();
    task.spawn(future.in_current_span());
    task.join_next().await.expect("one task was spawned")
}

#[cfg(test)]
mod tests {
    use prometheus::Registry;

    use super::*;
    use bytes::Bytes;

    fn cache(max_bytes: u64) -> ByteCache<u64, Bytes> {
        ByteCache::new("test", max_bytes, &CacheMetrics::new(&Registry::new()).unwrap())
    }

    #[tokio::test]
    async fn evicts_to_stay_within_capacity() {
        let cache = cache(100_000);
        for key in 0..1000 {
            cache.insert(key, Bytes::from(vec![0; 1000])).await;
        }
        let size = cache.bytes().await;
        assert!(size <= 100_000 && size > 50_000, "{size}");
    }

    #[tokio::test]
    async fn large_entry_displaces_formerly_popular_ones() {
        let cache = cache(100_000);
        for key in (0..100).cycle().take(500) {
            cache.get_or_load(key, async { Ok(Bytes::from(vec![0; 1000])) }).await.unwrap();
        }

        cache.insert(100, Bytes::from(vec![0; 20_000])).await;
        assert!(cache.bytes().await <= 100_000);
        assert!(cache.get(&100).await.is_some());
    }

    #[tokio::test]
    async fn coalesces_concurrent_loads() {
        let cache = cache(100_000);
        let loads = std::sync::atomic::AtomicUsize::new(0);
        let load = || async {
            loads.fetch_add(1, Ordering::SeqCst);
            tokio::task::yield_now().await;
            Ok(Bytes::from_static(b"x"))
        };
        let all = futures::future::join_all((0..10).map(|_| cache.get_or_load(1, load()))).await;
        assert!(all.iter().all(|v| v.as_deref().unwrap() == b"x"));
        assert_eq!(loads.load(Ordering::SeqCst), 1);
        assert_eq!((cache.instruments.fetched.get(), cache.instruments.hits.get()), (10, 9));
    }

    #[tokio::test]
    async fn does_not_cache_errors() {
        let cache = cache(100_000);
        let failed = cache.get_or_load(1, async { Err(skald_model::Error::invalid("no")) }).await;
        assert_eq!(failed.unwrap_err().to_string(), "no");
        assert_eq!(cache.get(&1).await, None);
        let loaded = cache.get_or_load(1, async { Ok(Bytes::new()) }).await;
        assert_eq!(loaded.unwrap(), Bytes::new());
        assert!(cache.get(&1).await.is_some());
    }

    #[tokio::test]
    async fn spawned_load_progresses_without_polling() {
        let cache = cache(100_000);
        let load = || async { Ok(Bytes::from_static(b"x")) };
        let mut first = Box::pin(cache.get_or_spawn_load(1, load()));
        assert!(futures::poll!(&mut first).is_pending());
        assert_eq!(cache.get_or_load(1, load()).await.unwrap(), "x", "joins the first load");
        let first = first.await.unwrap();
        let second = cache.get_or_spawn_load(1, load()).await.unwrap();
        assert!(!first.is_hit && second.is_hit);
        assert_eq!([first.value.unwrap(), second.value.unwrap()], ["x", "x"]);
        assert_eq!((cache.instruments.fetched.get(), cache.instruments.hits.get()), (3, 2));
    }
}
