//! Limits what one client can put into the audit log: a rate, and a share of the queue.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skald_cache::{Cache, Policy};
use skald_model::limits::{RateLimit, TokenBucket};
use skald_model::{Error, Result, TenantId, Timestamp};
use skald_runtime::memory::{MemoryBudget, Reservation};

/// A client's share of the queue of one [`Class`], and therefore the largest size of a request's events, in bytes.
pub(super) const SHARE_BYTES: usize = 4 << 20;
/// The capacity of the queue of one [`Class`], in bytes.
pub(super) const QUEUE_BYTES: usize = 4 * SHARE_BYTES;
/// The share of all accounts of one tenant together. A request holds its capacity while it runs, so slow queries could
/// otherwise fill the queue.
const TENANT_SHARE_BYTES: usize = QUEUE_BYTES / 2;
/// How long a request waits for capacity in the queue.
const MAX_WAIT: Duration = Duration::from_secs(2);
const MAX_CLIENTS: u64 = 10_000;
/// An idle client is forgotten after this time, by which its token bucket has refilled anyway.
const IDLE_TIME: Duration = Duration::from_secs(900);

/// Each class has its own rate and queue, so that a flood of one cannot displace the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Class {
    /// Requests that may change something.
    Change,
    /// Other requests that were admitted.
    Read,
    /// Requests that were not admitted, and sign-ins.
    Refusal,
}

/// Whose quota a request uses.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum Client {
    Account(String),
    /// A client that is known only by its tenant, because authentication is left to a proxy or disabled.
    Tenant(TenantId),
    /// All others share one quota.
    Anonymous,
}

/// The quotas of the recent clients.
pub(super) struct Quotas {
    quotas: Cache<(Client, Class), Arc<Quota>>,
    tenant_shares: Cache<(TenantId, Class), MemoryBudget>,
    /// Indexed by [`Class`].
    queues: [MemoryBudget; 3],
}

/// What one client may use of one class.
pub(super) struct Quota {
    class: Class,
    throttle: Mutex<Throttle>,
    share: MemoryBudget,
    queue: MemoryBudget,
}

#[derive(Default)]
struct Throttle {
    bucket: TokenBucket,
    /// The number of requests that were throttled since the last accepted one.
    suppressed: u64,
}

/// Reserves capacity in the queue for the events of one request.
pub(super) struct QueuePermit {
    pub(super) class: Class,
    _reservations: Vec<Reservation>,
}

impl Quotas {
    pub(super) fn new() -> Self {
        Self {
            quotas: Cache::new(Policy::new(MAX_CLIENTS).time_to_idle(IDLE_TIME)),
            tenant_shares: Cache::new(Policy::new(MAX_CLIENTS).time_to_idle(IDLE_TIME)),
            queues: std::array::from_fn(|_| MemoryBudget::new(QUEUE_BYTES)),
        }
    }

    /// Returns the share of `tenant`. A request for several tenants counts toward the first.
    pub(super) fn tenant_share(&self, tenant: &TenantId, class: Class) -> Option<MemoryBudget> {
        let key = (tenant.tenants().next()?, class);
        Some(self.tenant_shares.get_or_insert_with(&key, || MemoryBudget::new(TENANT_SHARE_BYTES)))
    }

    pub(super) fn get(&self, client: Client, class: Class) -> Arc<Quota> {
        self.quotas.get_or_insert_with(&(client, class), || {
            Arc::new(Quota {
                class,
                throttle: Mutex::default(),
                share: MemoryBudget::new(SHARE_BYTES),
                queue: self.queues[class as usize].clone(),
            })
        })
    }
}

impl Quota {
    /// Takes `tokens`. Returns how many calls have failed since the last success, or else the time to wait.
    pub(super) fn throttle(
        &self,
        rate: &RateLimit,
        tokens: usize,
        now: Timestamp,
    ) -> std::result::Result<u64, Duration> {
        let mut throttle = self.throttle.lock();
        if let Err(delay) = throttle.bucket.try_acquire(rate, tokens as u64, now) {
            throttle.suppressed += 1;
            return Err(delay);
        }
        Ok(std::mem::take(&mut throttle.suppressed))
    }

    pub(super) fn try_reserve(&self, bytes: usize) -> Option<Arc<QueuePermit>> {
        let reservations = vec![self.share.try_reserve(bytes)?, self.queue.try_reserve(bytes)?];
        Some(Arc::new(QueuePermit { class: self.class, _reservations: reservations }))
    }

    /// Waits briefly for capacity.
    pub(super) async fn reserve(
        &self,
        bytes: usize,
        tenant_share: Option<&MemoryBudget>,
    ) -> Result<Arc<QueuePermit>> {
        let mut reservations = Vec::new();
        for budget in [Some(&self.share), tenant_share, Some(&self.queue)].into_iter().flatten() {
            reservations.push(budget.reserve(bytes, MAX_WAIT).await.ok_or_else(queue_full)?);
        }
        Ok(Arc::new(QueuePermit { class: self.class, _reservations: reservations }))
    }
}

fn queue_full() -> Error {
    Error::unavailable("the request was not run because the queue of the audit log is full")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn accounts_of_one_tenant_cannot_fill_the_queue() {
        let quotas = Quotas::new();
        let reserve = async |account: usize, tenant: &str| {
            let share = quotas.tenant_share(&TenantId::new(tenant).unwrap(), Class::Read);
            let quota = quotas.get(Client::Account(account.to_string()), Class::Read);
            quota.reserve(SHARE_BYTES, share.as_ref()).await
        };

        let mut held = Vec::new();
        for account in 0..8 {
            held.extend(reserve(account, "busy").await);
        }
        assert_eq!(held.len(), 2);
        assert!(reserve(8, "other").await.is_ok());
    }
}
