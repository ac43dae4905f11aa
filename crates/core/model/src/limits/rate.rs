//! Token buckets for the ingestion rate limits of tenants and streams. A token is one byte.

use std::time::Duration;

use crate::Timestamp;
use crate::time::SECOND;

/// The longest delay that a client is asked to wait, because the limit may be raised in the meantime.
const MAX_RETRY_SECONDS: f64 = 60.0;

/// The parameters of a [`TokenBucket`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RateLimit {
    /// The refill rate.
    pub bytes_per_second: f64,
    /// The capacity of the bucket.
    pub burst_bytes: f64,
    /// Admits a request that exceeds the capacity, and leaves the bucket in debt. The average rate still
    /// holds, because the bucket admits nothing else until the debt is repaid. Otherwise such a request is
    /// rejected however long it waits, as in Loki.
    pub allows_debt: bool,
}

impl RateLimit {
    /// Returns the number of tokens that must be available to admit a request of `bytes`.
    fn required_tokens(&self, bytes: u64) -> f64 {
        let bytes = bytes as f64;
        let can_repay = self.allows_debt && self.bytes_per_second > 0.0;
        // An oversized request needs a half-full bucket. Requiring a full one would let a flow of small requests
        // starve it.
        if bytes > self.burst_bytes && can_repay { self.burst_bytes / 2.0 } else { bytes }
    }
}

/// The state of a token bucket. The default is a full bucket.
#[derive(Clone, Copy, Debug, Default)]
pub struct TokenBucket {
    /// Tokens consumed and not yet refilled as of `updated_at`.
    consumed: f64,
    updated_at: Timestamp,
}

impl TokenBucket {
    /// Consumes `bytes` tokens.
    ///
    /// # Errors
    /// Returns the [retry delay](Self::retry_after) and consumes nothing if too few tokens are available.
    pub fn try_acquire(&mut self, limit: &RateLimit, bytes: u64, now: Timestamp) -> Result<(), Duration> {
        self.consume(limit, 0, now);
        if let Some(delay) = self.retry_after(limit, bytes, now) {
            return Err(delay);
        }
        self.consumed += bytes as f64;
        Ok(())
    }

    /// Consumes `bytes` tokens, and leaves the bucket in debt if it has fewer.
    pub fn consume(&mut self, limit: &RateLimit, bytes: u64, now: Timestamp) {
        *self = Self { consumed: self.consumed_at(limit, now) + bytes as f64, updated_at: now };
    }

    /// Returns the time until the bucket admits `bytes`, between 1 and 60 seconds, or `None` if it does now.
    pub fn retry_after(&self, limit: &RateLimit, bytes: u64, now: Timestamp) -> Option<Duration> {
        let missing = self.consumed_at(limit, now) + limit.required_tokens(bytes) - limit.burst_bytes;
        if missing > 0.0 {
            // A rate of 0 yields infinity.
            let seconds = (missing / limit.bytes_per_second).ceil().clamp(1.0, MAX_RETRY_SECONDS);
            Some(Duration::from_secs(seconds as u64))
        } else {
            None
        }
    }

    /// Returns `true` if the bucket is equivalent to a new one.
    pub fn is_full(&self, limit: &RateLimit, now: Timestamp) -> bool {
        self.consumed_at(limit, now) == 0.0
    }

    fn consumed_at(&self, limit: &RateLimit, now: Timestamp) -> f64 {
        let seconds = now.saturating_sub(self.updated_at).max(0) as f64 / SECOND as f64;
        (self.consumed - limit.bytes_per_second * seconds).max(0.0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMIT: RateLimit = RateLimit { bytes_per_second: 10.0, burst_bytes: 20.0, allows_debt: true };

    #[test]
    fn admits_request_larger_than_burst_and_repays_debt() {
        let mut bucket = TokenBucket::default();
        assert_eq!(bucket.try_acquire(&LIMIT, 5, 0), Ok(()));
        assert_eq!(bucket.try_acquire(&LIMIT, 95, 0), Ok(()));
        assert_eq!(bucket.try_acquire(&LIMIT, 10, 0), Err(Duration::from_secs(9)));
        assert_eq!(bucket.try_acquire(&LIMIT, 10, 9 * SECOND), Ok(()));
    }

    #[test]
    fn rejects_request_larger_than_burst_without_debt_or_refill() {
        for limit in [RateLimit { allows_debt: false, ..LIMIT }, RateLimit { bytes_per_second: 0.0, ..LIMIT }]
        {
            assert!(TokenBucket::default().try_acquire(&limit, 21, 0).is_err(), "{limit:?}");
        }
    }

    proptest! {
        #[test]
        fn retry_succeeds_and_average_rate_holds(sizes in prop::collection::vec(0u64..500, 1..50)) {
            let (mut bucket, mut now, mut admitted) = (TokenBucket::default(), 0, 0);
            for bytes in sizes {
                if let Err(delay) = bucket.try_acquire(&LIMIT, bytes, now) {
                    now += (delay.as_secs() as i64 - 1) * SECOND;
                    prop_assert!(bucket.try_acquire(&LIMIT, bytes, now).is_err(), "the delay is too long");
                    now += SECOND;
                    prop_assert_eq!(bucket.try_acquire(&LIMIT, bytes, now), Ok(()));
                }
                prop_assert!(admitted <= 20 + 10 * (now / SECOND) as u64);
                admitted += bytes;
            }
        }
    }
}
