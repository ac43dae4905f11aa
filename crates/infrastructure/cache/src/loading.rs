//! The asynchronous cache.

use std::fmt;
use std::hash::Hash;
use std::marker::PhantomData;
use std::pin::{Pin, pin};
use std::sync::Arc;

use skald_model::Result;

use crate::erased::{AnyKey, Key, Value, Weigher};
use crate::policy::Policy;

/// Like [`Cache`](crate::Cache), but concurrent callers that miss the same key share one asynchronous load.
/// Clones share the entries.
pub struct LoadingCache<K, V> {
    entries: Arc<Entries>,
    weigher: Weigher<V>,
    key: PhantomData<fn(K)>,
}

impl<K, V> LoadingCache<K, V>
where
    K: Hash + Eq + Send + Sync + 'static,
    V: Clone + Send + Sync + 'static,
{
    /// Creates a cache whose capacity is in the unit of `weigher`, usually bytes. A value is weighed once,
    /// when it is inserted.
    pub fn weighted(policy: Policy, weigher: impl Fn(&V) -> usize + Send + Sync + 'static) -> Self {
        Self { entries: Entries::new(policy), weigher: Arc::new(weigher), key: PhantomData }
    }

    /// Returns the value for `key`, if it is cached.
    pub async fn get(&self, key: &K) -> Option<V> {
        self.entries.get(key).await.as_ref().map(Value::to_typed)
    }

    /// Returns the value for `key`, and runs `load` on a miss. Callers that arrive meanwhile wait for that
    /// load. If its caller is dropped, one of them runs its own.
    ///
    /// # Errors
    /// Returns the load's error to all of those callers. Errors are not cached.
    pub async fn get_or_load(&self, key: K, load: impl Future<Output = Result<V>> + Send) -> Result<V> {
        let load = pin!(async { Ok(Value::new(load.await?, &self.weigher)) });
        let value = self.entries.get_or_load(Key::new(key), load).await?;
        Ok(value.to_typed())
    }

    /// Caches `value` under `key`, in place of any other.
    pub async fn insert(&self, key: K, value: V) {
        self.entries.insert(Key::new(key), Value::new(value, &self.weigher)).await;
    }

    /// Removes the value for `key`, if there is one.
    pub async fn invalidate(&self, key: &K) {
        self.entries.invalidate(key).await;
    }

    /// Returns the sum of the entries' weights. It lags behind recent writes until [`Self::evict`] runs.
    pub fn weight(&self) -> u64 {
        self.entries.0.weighted_size()
    }

    /// Evicts the entries that are due. Reads and writes also do that from time to time.
    pub async fn evict(&self) {
        self.entries.evict().await;
    }
}

impl<K, V> Clone for LoadingCache<K, V> {
    fn clone(&self) -> Self {
        Self { entries: self.entries.clone(), weigher: self.weigher.clone(), key: PhantomData }
    }
}

impl<K, V> fmt::Debug for LoadingCache<K, V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("LoadingCache").finish_non_exhaustive()
    }
}

type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
type Load<'a> = Pin<&'a mut (dyn Future<Output = Result<Value>> + Send + 'a)>;

/// The part of a [`LoadingCache`] that is not generic. Its methods box their futures and are not inlined,
/// because a future is compiled in each crate that polls or boxes it.
struct Entries(moka::future::Cache<Key, Value>);

impl Entries {
    #[inline(never)]
    fn new(policy: Policy) -> Arc<Self> {
        Arc::new(Self(policy.build_async()))
    }

    #[inline(never)]
    fn get<'a>(&'a self, key: &'a dyn AnyKey) -> BoxFuture<'a, Option<Value>> {
        Box::pin(self.0.get(key))
    }

    #[inline(never)]
    fn get_or_load<'a>(&'a self, key: Key, load: Load<'a>) -> BoxFuture<'a, Result<Value>> {
        Box::pin(async move { self.0.try_get_with(key, load).await.map_err(Arc::unwrap_or_clone) })
    }

    #[inline(never)]
    fn insert(&self, key: Key, value: Value) -> BoxFuture<'_, ()> {
        Box::pin(self.0.insert(key, value))
    }

    #[inline(never)]
    fn invalidate<'a>(&'a self, key: &'a dyn AnyKey) -> BoxFuture<'a, ()> {
        Box::pin(self.0.invalidate(key))
    }

    #[inline(never)]
    fn evict(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.run_pending_tasks())
    }
}

#[cfg(test)]
mod tests {
    use futures::channel::oneshot;
    use futures::executor::block_on;
    use futures::{join, poll};
    use skald_model::Error;

    use super::*;

    fn cache() -> LoadingCache<u64, &'static str> {
        LoadingCache::weighted(Policy::new(100), |text: &&str| text.len())
    }

    #[test]
    fn waiting_caller_shares_the_error_and_the_next_one_loads() {
        block_on(async {
            let cache = cache();
            let (sender, receiver) = oneshot::channel();
            let mut first = pin!(cache.get_or_load(1, async { receiver.await.unwrap() }));
            let mut second = pin!(cache.get_or_load(1, async { Ok("unused") }));
            assert!(poll!(&mut first).is_pending());
            assert!(poll!(&mut second).is_pending());

            sender.send(Err(Error::invalid("no"))).unwrap();
            let (first, second) = join!(first, second);
            assert_eq!(first.unwrap_err().to_string(), "no");
            assert_eq!(second.unwrap_err().to_string(), "no");
            assert_eq!(cache.get_or_load(1, async { Ok("third") }).await.unwrap(), "third");

            cache.evict().await;
            assert_eq!(cache.weight(), 5);
        });
    }

    #[test]
    fn waiting_caller_loads_if_the_first_is_dropped() {
        block_on(async {
            let cache = cache();
            let mut first = Box::pin(cache.get_or_load(1, std::future::pending()));
            let mut second = pin!(cache.get_or_load(1, async { Ok("second") }));
            assert!(poll!(&mut first).is_pending());
            assert!(poll!(&mut second).is_pending());

            drop(first);
            assert_eq!(second.await.unwrap(), "second");
        });
    }
}
