//! Per-tenant ingestion rate limiting with token buckets.

use std::time::Duration;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use skald_model::limits::RateStrategy;
use skald_model::time::SECOND;
use skald_model::{Error, Limits, TenantId, Timestamp};

/// One process-local token bucket per tenant. A token is one byte.
#[derive(Default)]
pub(crate) struct RateLimiter {
    buckets: Mutex<FxHashMap<TenantId, Bucket>>,
}

/// Number of buckets at which a new tenant evicts the full ones. A full bucket is equivalent to a new one, so
/// eviction does not affect the limit.
const EVICTION_THRESHOLD: usize = 10_000;

struct Bucket {
    /// Bytes consumed and not yet refilled as of `refilled_at`.
    consumed: f64,
    refilled_at: Timestamp,
}

fn seconds_between(from: Timestamp, to: Timestamp) -> f64 {
    to.saturating_sub(from).max(0) as f64 / SECOND as f64
}

const MB: f64 = (1 << 20) as f64;

impl RateLimiter {
    /// Takes `bytes` from the tenant's bucket, which refills at `rate` bytes per second. If there are too few
    /// tokens, returns the retry delay, between 1 and 60 seconds.
    pub(crate) fn try_acquire(
        &self,
        tenant: &TenantId,
        limits: &Limits,
        rate: f64,
        bytes: u64,
        now: Timestamp,
    ) -> Result<(), Duration> {
        let burst = limits.ingestion_burst_size_mb * MB;
        let mut buckets = self.buckets.lock();
        if buckets.len() >= EVICTION_THRESHOLD && !buckets.contains_key(tenant) {
            // Approximates every bucket's rate by the calling tenant's, as nearly all have the same rate.
            buckets.retain(|_, b| b.consumed > rate * seconds_between(b.refilled_at, now));
        }
        let bucket = buckets.entry(tenant.clone()).or_insert(Bucket { consumed: 0.0, refilled_at: now });
        bucket.consumed = (bucket.consumed - rate * seconds_between(bucket.refilled_at, now)).max(0.0);
        bucket.refilled_at = now;
        let excess = bucket.consumed + bytes as f64 - burst;
        if excess <= 0.0 {
            bucket.consumed += bytes as f64;
            return Ok(());
        }
        let retry_after = if rate > 0.0 { excess / rate } else { 60.0 };
        Err(Duration::from_secs_f64(retry_after.clamp(1.0, 60.0)))
    }
}

/// Returns the rate limit, in bytes per second, that each of `distributors` enforces.
pub(crate) fn local_rate(limits: &Limits, distributors: usize) -> f64 {
    let tenant_rate = limits.ingestion_rate_mb * MB;
    match limits.ingestion_rate_strategy {
        RateStrategy::Local => tenant_rate,
        RateStrategy::Global => tenant_rate / distributors.max(1) as f64,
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
    use super::*;

    #[test]
    fn allows_burst_then_enforces_rate() {
        let limits = Limits { ingestion_rate_mb: 1.0, ingestion_burst_size_mb: 2.0, ..Limits::default() };
        let tenant = TenantId::new("t").unwrap();
        let limiter = RateLimiter::default();
        let acquire = |tenant: &TenantId, bytes, now| {
            limiter.try_acquire(tenant, &limits, local_rate(&limits, 1), bytes, now)
        };
        assert!(acquire(&tenant, 2 << 20, 0).is_ok());
        assert_eq!(acquire(&tenant, 2 << 20, 0), Err(Duration::from_secs(2)));
        assert!(acquire(&tenant, 1 << 20, SECOND).is_ok());
        assert!(acquire(&tenant, 1, SECOND).is_err());
        assert!(acquire(&TenantId::new("u").unwrap(), 2 << 20, SECOND).is_ok());
    }

    #[test]
    fn splits_global_rate_across_distributors() {
        let limits = Limits { ingestion_rate_mb: 4.0, ..Limits::default() };
        assert_eq!(local_rate(&limits, 4), MB);
        let local = Limits { ingestion_rate_strategy: RateStrategy::Local, ..limits };
        assert_eq!(local_rate(&local, 4), 4.0 * MB);
    }

    #[test]
    fn evicts_full_buckets() {
        let (limiter, limits) = (RateLimiter::default(), Limits::default());
        let acquire = |id: &str, now| {
            limiter.try_acquire(&TenantId::new(id).unwrap(), &limits, local_rate(&limits, 1), 1 << 20, now)
        };
        for i in 0..EVICTION_THRESHOLD {
            acquire(&format!("t{i}"), 0).unwrap();
        }
        acquire("late", 0).unwrap();
        assert_eq!(limiter.buckets.lock().len(), EVICTION_THRESHOLD + 1);
        acquire("later", 10 * SECOND).unwrap();
        assert_eq!(limiter.buckets.lock().len(), 1);
    }
}
