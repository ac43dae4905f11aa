//! The synchronous cache.

use std::fmt;
use std::hash::Hash;
use std::marker::PhantomData;
use std::sync::Arc;

use crate::erased::{AnyKey, Key, Value, Weigher};
use crate::policy::Policy;

/// A concurrent map that evicts entries according to a [`Policy`]. Clones share the entries.
///
/// Reads return clones, so a large value belongs in an [`Arc`].
pub struct Cache<K, V> {
    entries: Arc<Entries>,
    weigher: Weigher<V>,
    key: PhantomData<fn(K)>,
}

impl<K, V> Cache<K, V>
where
    K: Hash + Eq + Send + Sync + 'static,
    V: Clone + Send + Sync + 'static,
{
    /// Creates a cache whose capacity is a number of entries.
    pub fn new(policy: Policy) -> Self {
        Self::weighted(policy, |_| 1)
    }

    /// Creates a cache whose capacity is in the unit of `weigher`, usually bytes. A value is weighed once,
    /// when it is inserted.
    pub fn weighted(policy: Policy, weigher: impl Fn(&V) -> usize + Send + Sync + 'static) -> Self {
        Self { entries: Entries::new(policy), weigher: Arc::new(weigher), key: PhantomData }
    }

    /// Returns the value for `key`, if it is cached.
    pub fn get(&self, key: &K) -> Option<V> {
        self.entries.get(key).as_ref().map(Value::to_typed)
    }

    /// Returns the value for `key`, and inserts the result of `create` on a miss. Concurrent callers block
    /// until one of them has created it, and all get that value.
    pub fn get_or_insert_with(&self, key: &K, create: impl FnOnce() -> V) -> V
    where
        K: Clone,
    {
        if let Some(value) = self.get(key) {
            return value;
        }

        let create = Box::new(|| Value::new(create(), &self.weigher));
        self.entries.get_or_insert_with(Key::new(key.clone()), create).to_typed()
    }

    /// Caches `value` under `key`, in place of any other.
    pub fn insert(&self, key: K, value: V) {
        self.entries.insert(Key::new(key), Value::new(value, &self.weigher));
    }

    /// Removes the value for `key`, if there is one.
    pub fn invalidate(&self, key: &K) {
        self.entries.invalidate(key);
    }
}

impl<K, V> Clone for Cache<K, V> {
    fn clone(&self) -> Self {
        Self { entries: self.entries.clone(), weigher: self.weigher.clone(), key: PhantomData }
    }
}

impl<K, V> fmt::Debug for Cache<K, V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Cache").finish_non_exhaustive()
    }
}

/// The part of a [`Cache`] that is not generic. Inlining its methods would compile `moka` in their callers.
struct Entries(moka::sync::Cache<Key, Value>);

impl Entries {
    #[inline(never)]
    fn new(policy: Policy) -> Arc<Self> {
        Arc::new(Self(policy.build_sync()))
    }

    #[inline(never)]
    fn get(&self, key: &dyn AnyKey) -> Option<Value> {
        self.0.get(key)
    }

    #[inline(never)]
    fn get_or_insert_with(&self, key: Key, create: Box<dyn FnOnce() -> Value + '_>) -> Value {
        self.0.get_with(key, create)
    }

    #[inline(never)]
    fn insert(&self, key: Key, value: Value) {
        self.0.insert(key, value);
    }

    #[inline(never)]
    fn invalidate(&self, key: &dyn AnyKey) {
        self.0.invalidate(key);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn finds_replaces_and_invalidates_by_equal_key() {
        let cache = Cache::new(Policy::new(10));
        cache.insert("a".to_owned(), 1);
        cache.insert("b".to_owned(), 2);
        cache.clone().insert("a".to_owned(), 3);
        assert_eq!(cache.get(&"a".to_owned()), Some(3));

        cache.invalidate(&"a".to_owned());
        assert_eq!(cache.get(&"a".to_owned()), None);
        assert_eq!(cache.get(&"b".to_owned()), Some(2));
    }

    #[test]
    fn creates_a_value_only_on_a_miss() {
        let cache = Cache::new(Policy::new(10));
        assert_eq!(cache.get_or_insert_with(&1, || "first"), "first");
        assert_eq!(cache.get_or_insert_with(&1, || "second"), "first");
    }

    #[test]
    fn evicts_least_recently_used_by_weight() {
        let cache = Cache::weighted(Policy::new(100).lru(), |weight: &usize| *weight);
        for key in 0..5 {
            cache.insert(key, 40);
            cache.entries.0.run_pending_tasks();
        }

        let cached: Vec<_> = (0..5).filter(|key| cache.get(key).is_some()).collect();
        assert_eq!(cached, [3, 4]);
    }

    #[test]
    fn expires_entries() {
        let policy = Policy::new(10);
        for policy in [policy.time_to_idle(Duration::ZERO), policy.time_to_live(Duration::ZERO)] {
            let cache = Cache::new(policy);
            cache.insert(1, ());
            assert_eq!(cache.get(&1), None, "{policy:?}");
        }
    }
}
