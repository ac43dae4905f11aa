//! The querier's part of the results cache: the results of recent metric tasks, which identical tasks of other panels and
//! frontends share, and the blocks in which a log query has no match.
//!
//! Entries are never invalidated. Blocks are immutable, and a key covers all other inputs, such as the delete and retention
//! rules. Entries are evicted by size, or after 15 idle minutes.

use std::hash::Hash;
use std::time::Duration;

use bytes::Bytes;
use skald_model::TenantId;
use skald_storage::cache::{ByteCache, CacheMetrics, Weigh};
use xxhash_rust::xxh3::Xxh3;

pub(crate) type ResultsCache = ByteCache<CacheKey, CachedResult>;

/// Idle entries are evicted so that they do not crowd out new ones. Most belong to a time range that
/// dashboards have moved past.
const MAX_IDLE: Duration = Duration::from_mins(15);

/// Creates the results cache. A `max_bytes` of 0 disables caching.
pub(crate) fn new_cache(max_bytes: u64, metrics: &CacheMetrics) -> ResultsCache {
    ResultsCache::with_max_idle("results", max_bytes, MAX_IDLE, metrics)
}

/// Identifies a cached result by all of its inputs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct CacheKey {
    /// Stored separately from the hash, so that a collision can never leak data between tenants.
    tenant: TenantId,
    hash: u128,
}

/// An entry of the results cache.
#[derive(Clone, Debug)]
pub(crate) enum CachedResult {
    /// The result of an entire task, encoded as in [`skald_rpc::tasks::MetricResult::partials`].
    Task(Bytes),
    /// A log query has no match in the entire block.
    NoMatch,
}

impl CacheKey {
    pub(crate) fn new(tenant: &TenantId, inputs: impl Hash) -> Self {
        Self { tenant: tenant.clone(), hash: hash128(inputs) }
    }
}

/// Returns the 128-bit XXH3 hash of `value`.
pub(crate) fn hash128(value: impl Hash) -> u128 {
    let mut hasher = Xxh3::new();
    value.hash(&mut hasher);
    hasher.digest128()
}

impl Weigh for CachedResult {
    fn weight(&self) -> usize {
        match self {
            Self::Task(bytes) => bytes.len(),
            Self::NoMatch => 0,
        }
    }
}
