//! The ingestion rate limit of each tenant, which the distributors enforce together.
//!
//! A distributor accepts a push that fits either of two token buckets:
//!
//! - Its *share*: the rate divided by the number of distributors. No peer can take that away.
//! - The *whole*: the full rate, less what it has accepted itself and what its peers have reported.
//!
//! Reports travel in the background. A lost one is not repeated, because it would then count against later pushes.
//!
//! # Guarantees
//!
//! - A tenant that stays within its limit is never refused, whichever distributors it reaches. Only a report that is more
//!   than [`LATE_REPORT_ALLOWANCE`] late can break this, and a lost one cannot.
//! - While reports arrive within a second, the distributors together accept at most 110% of the rate in any period, plus
//!   two bursts and three seconds of the rate for each of them. A push above the burst size counts as a burst of its size.
//! - Distributors that cannot reach each other each accept the full rate at most.

use std::time::Duration;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use skald_model::limits::{RateLimit, TokenBucket};
use skald_model::time::SECOND;
use skald_model::{Error, TenantId, Timestamp};
use skald_rpc::distributor::Usage;
use tokio::sync::Notify;

/// The time between two reports, which is also the deadline of each.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// A report is debited when it arrives, although the tokens would have been refilled since the pushes. The whole bucket is
/// therefore judged as it will be after this time.
const LATE_REPORT_ALLOWANCE: Timestamp = 2 * SECOND;
/// The part of its share that a distributor accepts without a report.
const UNREPORTED_FRACTION: f64 = 0.1;

/// Number of tenants at which a new one evicts those with full buckets. A full bucket is equivalent to a new one, so
/// eviction does not affect the limit.
const EVICTION_THRESHOLD: usize = 10_000;

/// The token buckets of each rate-limited tenant.
#[derive(Default)]
pub(crate) struct RateLimiter {
    tenants: Mutex<FxHashMap<TenantId, Buckets>>,
    /// The bytes of each tenant that the next report will hold.
    pending: Mutex<FxHashMap<TenantId, u64>>,
    has_pending: Notify,
}

/// A tenant's limit, and the number of distributors that enforce it together.
#[derive(Clone, Copy)]
pub(crate) struct SharedLimit {
    pub(crate) whole: RateLimit,
    pub(crate) distributors: usize,
}

impl SharedLimit {
    fn share(&self) -> RateLimit {
        RateLimit { bytes_per_second: self.whole.bytes_per_second / self.distributors as f64, ..self.whole }
    }

    fn unreported(&self) -> RateLimit {
        let share = self.share().bytes_per_second;
        RateLimit { bytes_per_second: share * UNREPORTED_FRACTION, burst_bytes: share, allows_debt: false }
    }

    /// Returns a bucket as large as the excess that the guarantee permits.
    fn max_debt(&self) -> RateLimit {
        let each = 2.0 * self.whole.burst_bytes + 3.0 * self.whole.bytes_per_second;
        RateLimit { burst_bytes: each * self.distributors as f64, ..self.whole }
    }
}

struct Buckets {
    share: TokenBucket,
    whole: TokenBucket,
    /// Admits the pushes that need no report.
    unreported: TokenBucket,
    /// The limit at the last use.
    limit: SharedLimit,
}

impl Buckets {
    fn try_acquire(&mut self, bytes: u64, now: Timestamp) -> Result<(), Duration> {
        let Err(share_delay) = self.share.try_acquire(&self.limit.share(), bytes, now) else { return Ok(()) };
        // A distributor whose last peer has just left may have drained what was its share.
        let allowance = if self.limit.distributors == 1 { 0 } else { LATE_REPORT_ALLOWANCE };
        let whole_delay = self.whole.retry_after(&self.limit.whole, bytes, now + allowance);
        whole_delay.map_or(Ok(()), |delay| Err(delay.min(share_delay)))
    }

    /// Without a bound, the debt of a long overload would keep a distributor at its share for hours afterwards.
    fn debit(&mut self, bytes: u64, now: Timestamp) {
        if self.whole.retry_after(&self.limit.max_debt(), 0, now).is_none() {
            self.whole.consume(&self.limit.whole, bytes, now);
        }
    }

    fn are_full(&self, now: Timestamp) -> bool {
        self.share.is_full(&self.limit.share(), now) && self.whole.is_full(&self.limit.whole, now)
    }
}

impl RateLimiter {
    /// Takes `bytes` from the tenant's buckets. If there are too few tokens, returns the retry delay.
    pub(crate) fn try_acquire(
        &self,
        tenant: &TenantId,
        limit: SharedLimit,
        bytes: u64,
        now: Timestamp,
    ) -> Result<(), Duration> {
        let mut tenants = self.tenants.lock();
        let buckets = buckets(&mut tenants, tenant, limit, now);
        buckets.try_acquire(bytes, now)?;
        buckets.debit(bytes, now);

        if limit.distributors > 1 && buckets.unreported.try_acquire(&limit.unreported(), bytes, now).is_err()
        {
            *self.pending.lock().entry(tenant.clone()).or_default() += bytes;
            self.has_pending.notify_one();
        }
        Ok(())
    }

    /// Debits the `bytes` that a peer has accepted.
    pub(crate) fn debit(&self, tenant: &TenantId, limit: SharedLimit, bytes: u64, now: Timestamp) {
        buckets(&mut self.tenants.lock(), tenant, limit, now).debit(bytes, now);
    }

    /// Waits until there is something to tell the peers, and returns it.
    pub(crate) async fn next_report(&self) -> Vec<Usage> {
        loop {
            let report = self.take_report();
            if !report.is_empty() {
                return report;
            }
            self.has_pending.notified().await;
        }
    }

    fn take_report(&self) -> Vec<Usage> {
        self.pending.lock().drain().map(|(tenant, bytes)| Usage { tenant, bytes }).collect()
    }
}

fn buckets<'a>(
    tenants: &'a mut FxHashMap<TenantId, Buckets>,
    tenant: &TenantId,
    limit: SharedLimit,
    now: Timestamp,
) -> &'a mut Buckets {
    if tenants.len() >= EVICTION_THRESHOLD && !tenants.contains_key(tenant) {
        tenants.retain(|_, buckets| !buckets.are_full(now));
    }

    let full = TokenBucket::default();
    let buckets = tenants.entry(tenant.clone()).or_insert(Buckets {
        share: full,
        whole: full,
        unreported: full,
        limit,
    });
    buckets.limit = limit;
    buckets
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
    Error::limit(message, retry_after).with_limit("limits_config.ingestion_rate_mb")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RATE: u64 = 1000;
    const BURST: u64 = 2000;
    const LIMIT: RateLimit =
        RateLimit { bytes_per_second: RATE as f64, burst_bytes: BURST as f64, allows_debt: true };
    const TICKS_PER_SECOND: u64 = 10;
    const TICKS_PER_REPORT: u64 = 5;

    fn acquire(limiter: &RateLimiter, tenant: &str, bytes: u64, now: Timestamp) -> Result<(), Duration> {
        let limit = SharedLimit { whole: LIMIT, distributors: 1 };
        limiter.try_acquire(&TenantId::new(tenant).unwrap(), limit, bytes, now)
    }

    /// The distributors of one tenant, on simulated time.
    struct Cluster {
        limiters: Vec<RateLimiter>,
        tick: u64,
        /// The ticks that reports take, in turn. `None` loses one.
        delays: Vec<Option<u64>>,
        reports_sent: usize,
        /// The tick of arrival, the receiver and the usage.
        in_flight: Vec<(u64, usize, Usage)>,
    }

    impl Cluster {
        fn new(size: usize, delays: Vec<Option<u64>>) -> Self {
            let limiters = (0..size).map(|_| RateLimiter::default()).collect();
            Self { limiters, tick: 0, delays, reports_sent: 0, in_flight: Vec::new() }
        }

        fn limit(&self) -> SharedLimit {
            SharedLimit { whole: LIMIT, distributors: self.limiters.len() }
        }

        fn now(&self) -> Timestamp {
            self.tick as i64 * SECOND / TICKS_PER_SECOND as i64
        }

        fn accepts(&self, distributor: usize, bytes: u64) -> bool {
            let limiter = &self.limiters[distributor % self.limiters.len()];
            limiter.try_acquire(&TenantId::new("t").unwrap(), self.limit(), bytes, self.now()).is_ok()
        }

        /// Pushes until the distributor refuses, and returns the bytes that it has accepted.
        fn flood(&self, distributor: usize, bytes: u64) -> u64 {
            std::iter::repeat(bytes).take_while(|bytes| self.accepts(distributor, *bytes)).sum()
        }

        fn advance(&mut self, ticks: u64) {
            for _ in 0..ticks {
                self.tick += 1;
                for sender in 0..self.limiters.len() {
                    if (self.tick + sender as u64).is_multiple_of(TICKS_PER_REPORT) {
                        self.send(sender);
                    }
                }

                for (_, receiver, usage) in self.in_flight.iter().filter(|(at, ..)| *at == self.tick) {
                    self.limiters[*receiver].debit(&usage.tenant, self.limit(), usage.bytes, self.now());
                }
                self.in_flight.retain(|(at, ..)| *at > self.tick);
            }
        }

        fn send(&mut self, sender: usize) {
            for usage in self.limiters[sender].take_report() {
                for receiver in (0..self.limiters.len()).filter(|receiver| *receiver != sender) {
                    self.reports_sent += 1;
                    if let Some(delay) = self.delays[self.reports_sent % self.delays.len()] {
                        self.in_flight.push((self.tick + delay, receiver, usage.clone()));
                    }
                }
            }
        }
    }

    proptest! {
        #[test]
        fn accepts_tenant_within_its_limit(
            size in 1usize..=20,
            delays in prop::collection::vec(prop::option::weighted(0.9, 0u64..15), 1..20),
            pushes in prop::collection::vec((0usize..3, 1..=BURST, 0u64..4), 1..500),
        ) {
            let mut cluster = Cluster::new(size, delays);
            let mut client = TokenBucket::default();
            // The margin is for rounding.
            let limit = RateLimit { burst_bytes: LIMIT.burst_bytes - 1.0, allows_debt: false, ..LIMIT };
            for (distributor, bytes, pause) in pushes {
                if client.try_acquire(&limit, bytes, cluster.now()).is_ok() {
                    prop_assert!(cluster.accepts(distributor, bytes));
                }
                cluster.advance(pause);
            }
        }

        #[test]
        fn bounds_what_all_distributors_accept_in_any_period(
            size in 1usize..=20,
            delays in prop::collection::vec((0..=TICKS_PER_REPORT).prop_map(Some), 1..20),
            // The distributors that are flooded as a bit set, the size of a push, and the number of ticks.
            phases in prop::collection::vec((prop_oneof![Just(0), any::<u32>()], 20..=BURST, 1u64..600), 1..6),
        ) {
            let mut cluster = Cluster::new(size, delays);
            // The most that any period which ends now has had above 110% of the rate.
            let mut excess = 0;
            for (flooded, bytes, ticks) in phases {
                for _ in 0..ticks {
                    let targets = (0..size).filter(|index| (flooded >> index) & 1 == 1);
                    excess += targets.map(|index| cluster.flood(index, bytes)).sum::<u64>();
                    prop_assert!(excess <= size as u64 * (2 * BURST + 3 * RATE));
                    cluster.advance(1);
                    excess = excess.saturating_sub(RATE * 11 / 10 / TICKS_PER_SECOND);
                }
            }
        }
    }

    #[test]
    fn overload_elsewhere_leaves_a_distributor_its_share_and_no_lasting_debt() {
        let mut cluster = Cluster::new(4, vec![Some(0)]);
        for _ in 0..3600 {
            // A peer that hears of no reports takes the full rate.
            cluster.limiters[0].debit(&TenantId::new("t").unwrap(), cluster.limit(), RATE, cluster.now());
            assert!(cluster.accepts(0, RATE / 4));
            cluster.advance(TICKS_PER_SECOND);
        }
        cluster.advance(30 * TICKS_PER_SECOND);
        for _ in 0..60 {
            assert!(cluster.accepts(0, RATE));
            cluster.advance(TICKS_PER_SECOND);
        }
    }

    #[test]
    fn cut_off_distributor_keeps_to_the_full_rate() {
        let mut cluster = Cluster::new(3, vec![None]);
        let mut accepted = 0;
        for _ in 0..100 {
            accepted += cluster.flood(0, 100);
            cluster.advance(TICKS_PER_SECOND);
        }
        assert!((100 * RATE..=102 * RATE + 2 * BURST).contains(&accepted), "{accepted}");
    }

    #[test]
    fn reports_nothing_far_below_the_limit() {
        let mut cluster = Cluster::new(4, vec![Some(0)]);
        for second in 0..100 {
            assert!(cluster.accepts(second, RATE / 10));
            cluster.advance(TICKS_PER_SECOND);
        }
        assert_eq!(cluster.reports_sent, 0);
    }

    #[test]
    fn allows_burst_then_enforces_rate_per_tenant() {
        let limiter = RateLimiter::default();
        assert!(acquire(&limiter, "t", BURST, 0).is_ok());
        assert_eq!(acquire(&limiter, "t", BURST, 0), Err(Duration::from_secs(2)));
        assert!(acquire(&limiter, "t", RATE, SECOND).is_ok());
        assert!(acquire(&limiter, "t", 1, SECOND).is_err());
        assert!(acquire(&limiter, "u", BURST, SECOND).is_ok());
    }

    #[test]
    fn evicts_full_buckets() {
        let limiter = RateLimiter::default();
        for i in 0..EVICTION_THRESHOLD {
            acquire(&limiter, &format!("t{i}"), 10, 0).unwrap();
        }
        acquire(&limiter, "late", 10, 0).unwrap();
        assert_eq!(limiter.tenants.lock().len(), EVICTION_THRESHOLD + 1);
        acquire(&limiter, "later", 10, 10 * SECOND).unwrap();
        assert_eq!(limiter.tenants.lock().len(), 1);
    }
}
