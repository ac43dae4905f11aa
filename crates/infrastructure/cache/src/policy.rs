//! When a cache evicts its entries.

use std::time::Duration;

use moka::policy::EvictionPolicy;

use crate::erased::{Key, Value};

/// The capacity of a cache, and the order in which it evicts entries.
///
/// By default, a full cache admits an entry only if it is read more often than those that it would displace
/// (TinyLFU), and entries do not expire.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Policy {
    capacity: u64,
    is_lru: bool,
    time_to_idle: Option<Duration>,
    time_to_live: Option<Duration>,
}

/// Applies a [`Policy`] to one of `moka`'s two builders, which have the same methods but no common trait.
macro_rules! build {
    ($policy:expr, $builder:expr) => {{
        let eviction = if $policy.is_lru { EvictionPolicy::lru() } else { EvictionPolicy::tiny_lfu() };
        let mut builder = $builder.max_capacity($policy.capacity).eviction_policy(eviction);
        if let Some(duration) = $policy.time_to_idle {
            builder = builder.time_to_idle(duration);
        }
        if let Some(duration) = $policy.time_to_live {
            builder = builder.time_to_live(duration);
        }
        builder.weigher(|_, value: &Value| value.weight()).build()
    }};
}

impl Policy {
    /// Bounds the sum of the entries' weights by `capacity`. A cache may exceed it briefly.
    pub fn new(capacity: u64) -> Self {
        Self { capacity, is_lru: false, time_to_idle: None, time_to_live: None }
    }

    /// Admits every entry, and evicts the least recently used ones.
    pub fn lru(self) -> Self {
        Self { is_lru: true, ..self }
    }

    /// Expires an entry that has been neither read nor written for `duration`.
    pub fn time_to_idle(self, duration: Duration) -> Self {
        Self { time_to_idle: Some(duration), ..self }
    }

    /// Expires an entry `duration` after it was written.
    pub fn time_to_live(self, duration: Duration) -> Self {
        Self { time_to_live: Some(duration), ..self }
    }

    pub(crate) fn build_sync(self) -> moka::sync::Cache<Key, Value> {
        build!(self, moka::sync::Cache::builder())
    }

    pub(crate) fn build_async(self) -> moka::future::Cache<Key, Value> {
        build!(self, moka::future::Cache::builder())
    }
}
