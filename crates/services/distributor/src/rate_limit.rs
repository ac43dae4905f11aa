//! Per-tenant ingestion rate limiting with token buckets.

use std::time::Duration;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use skald_model::limits::{RateLimit, TokenBucket};
use skald_model::{Error, TenantId, Timestamp};

/// One process-local token bucket per rate-limited tenant.
#[derive(Default)]
pub(crate) struct RateLimiter {
    buckets: Mutex<FxHashMap<TenantId, TenantBucket>>,
}

struct TenantBucket {
    tokens: TokenBucket,
    /// The limit at the tenant's last push.
    limit: RateLimit,
}

/// Number of buckets at which a new tenant evicts the full ones. A full bucket is equivalent to a new one, so
/// eviction does not affect the limit.
const EVICTION_THRESHOLD: usize = 10_000;

impl RateLimiter {
    /// Takes `bytes` from the tenant's bucket. If there are too few tokens, returns the retry delay.
    pub(crate) fn try_acquire(
        &self,
        tenant: &TenantId,
        limit: RateLimit,
        bytes: u64,
        now: Timestamp,
    ) -> Result<(), Duration> {
        let mut buckets = self.buckets.lock();
        if buckets.len() >= EVICTION_THRESHOLD && !buckets.contains_key(tenant) {
            buckets.retain(|_, bucket| !bucket.tokens.is_full(&bucket.limit, now));
        }

        let bucket =
            buckets.entry(tenant.clone()).or_insert(TenantBucket { tokens: TokenBucket::default(), limit });
        bucket.limit = limit;
        bucket.tokens.try_acquire(&limit, bytes, now)
    }
}

/// Builds the rate limit error, with Loki's message.
pub(crate) fn exceeded_error(
    tenant: &TenantId,
    rate: f64,
    lines: u64,
    bytes: u64,
    retry_after: Duration,
) -> Error {
    let message = format!(
        "ingestion rate limit exceeded for user {tenant} (limit: {} bytes/sec) while attempting to ingest '{lines}' \
         lines totaling '{bytes}' bytes, reduce log volume or contact your Loki administrator to see if the limit can \
         be increased (limits_config.ingestion_rate_mb, limits_config.ingestion_burst_size_mb)",
        rate as u64
    );
    Error::limit(message, retry_after)
}

#[cfg(test)]
mod tests {
    use skald_model::time::SECOND;

    use super::*;

    const LIMIT: RateLimit = RateLimit { bytes_per_second: 10.0, burst_bytes: 20.0, allows_debt: true };

    fn acquire(limiter: &RateLimiter, tenant: &str, bytes: u64, now: Timestamp) -> Result<(), Duration> {
        limiter.try_acquire(&TenantId::new(tenant).unwrap(), LIMIT, bytes, now)
    }

    #[test]
    fn allows_burst_then_enforces_rate_per_tenant() {
        let limiter = RateLimiter::default();
        assert!(acquire(&limiter, "t", 20, 0).is_ok());
        assert_eq!(acquire(&limiter, "t", 20, 0), Err(Duration::from_secs(2)));
        assert!(acquire(&limiter, "t", 10, SECOND).is_ok());
        assert!(acquire(&limiter, "t", 1, SECOND).is_err());
        assert!(acquire(&limiter, "u", 20, SECOND).is_ok());
    }

    #[test]
    fn evicts_full_buckets() {
        let limiter = RateLimiter::default();
        for i in 0..EVICTION_THRESHOLD {
            acquire(&limiter, &format!("t{i}"), 10, 0).unwrap();
        }
        acquire(&limiter, "late", 10, 0).unwrap();
        assert_eq!(limiter.buckets.lock().len(), EVICTION_THRESHOLD + 1);
        acquire(&limiter, "later", 10, 10 * SECOND).unwrap();
        assert_eq!(limiter.buckets.lock().len(), 1);
    }
}
