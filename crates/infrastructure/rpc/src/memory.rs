//! Memory accounting for queries: a process-wide budget, with per-tenant and per-query limits.
//!
//! The frontend's merge and each task on a querier or ingester account for their memory in a
//! [`QueryReservation`].
//!
//! # Backpressure
//! When the budget is exhausted, [`QueryReservation::resize`] queues for up to the configured wait and then
//! fails with HTTP 429. A response holds its reservation until the client has read it, so the slowest clients
//! are evicted while other queries wait. A tenant can hold at most 7/8 of the budget, so that it cannot
//! starve other tenants.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use skald_config::units::format_bytes;
use skald_model::{Error, QueryBounds, Result, TenantId, TimeRange, VolumeCollector, VolumeSpec};
use skald_runtime::memory::{MemoryBudget, Reservation};
use skald_runtime::slow_clients::SlowClients;

/// Headroom that a scan reserves in advance, so that one step can allocate this much without reserving.
pub const SCAN_HEADROOM_BYTES: usize = 1 << 20;
/// A result up to this size needs no reservation, so that it is sent even while large ones exhaust the budget.
pub const SMALL_RESULT_BYTES: usize = 64 << 10;
/// Each tenant must leave 1/N of the budget to other tenants.
const TENANT_HEADROOM_DIVISOR: usize = 8;

skald_config::with_defaults! {
    /// Query memory settings, from the `querier` section.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct QueryMemoryConfig {
        /// The total budget of all queries, in bytes (`querier.query_memory_budget`).
        pub budget: u64 = 256 << 20,
        /// The maximum size of one reservation, in bytes (`querier.max_query_memory`).
        pub max_query_bytes: u64 = 128 << 20,
        /// The maximum time that a query waits for memory (`querier.query_memory_wait`).
        pub wait: Duration = Duration::from_secs(2),
        /// Resource limits for compiling and evaluating a query expression.
        pub bounds: QueryBounds = QueryBounds::default(),
    }
}

/// The memory budget for all queries of the process. Clones share the budget.
#[derive(Clone, Debug)]
pub struct QueryMemory(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    budget: MemoryBudget,
    max_query_bytes: usize,
    wait: Duration,
    /// Clients with unsent responses, which are evicted under memory pressure if they are slow.
    slow_clients: SlowClients,
    bounds: QueryBounds,
    /// The budgets of tenants with live reservations.
    tenant_budgets: Mutex<HashMap<TenantId, Weak<MemoryBudget>>>,
}

/// Memory reserved by one task or merge of a query. Released on drop.
#[derive(Debug)]
pub struct QueryReservation {
    memory: QueryMemory,
    global: Reservation,
    /// The same bytes, charged to the tenant's budget.
    tenant: Option<TenantReservation>,
}

#[derive(Debug)]
struct TenantReservation {
    reservation: Reservation,
    /// Keeps the tenant's entry in [`Inner::tenant_budgets`] alive.
    _budget: Arc<MemoryBudget>,
}

impl Default for QueryMemory {
    fn default() -> Self {
        Self::new(&QueryMemoryConfig::default())
    }
}

impl QueryMemory {
    /// Creates a budget from `config`.
    pub fn new(config: &QueryMemoryConfig) -> Self {
        Self::with_slow_clients(config, SlowClients::default())
    }

    /// Creates a budget that evicts clients tracked by `slow_clients` under memory pressure.
    pub fn with_slow_clients(config: &QueryMemoryConfig, slow_clients: SlowClients) -> Self {
        let budget = MemoryBudget::new(config.budget as usize);
        let max_query_bytes = (config.max_query_bytes as usize).min(max_tenant_bytes(&budget));
        Self(Arc::new(Inner {
            budget,
            max_query_bytes,
            wait: config.wait,
            slow_clients,
            bounds: config.bounds,
            tenant_budgets: Mutex::default(),
        }))
    }

    /// Returns the resource limits for query expressions.
    pub fn bounds(&self) -> QueryBounds {
        self.0.bounds
    }

    /// Creates an empty reservation that is not charged to any tenant.
    pub fn new_reservation(&self) -> QueryReservation {
        QueryReservation { memory: self.clone(), global: self.0.budget.empty_reservation(), tenant: None }
    }

    /// Creates an empty reservation that is also charged to `tenant`.
    pub fn new_tenant_reservation(&self, tenant: &TenantId) -> QueryReservation {
        let mut tenant_budgets = self.0.tenant_budgets.lock();
        let existing = tenant_budgets.get(tenant).and_then(Weak::upgrade);
        let budget = existing.unwrap_or_else(|| {
            tenant_budgets.retain(|_, budget| budget.strong_count() > 0);
            let budget = Arc::new(MemoryBudget::new(max_tenant_bytes(&self.0.budget)));
            tenant_budgets.insert(tenant.clone(), Arc::downgrade(&budget));
            budget
        });

        let tenant = TenantReservation { reservation: budget.empty_reservation(), _budget: budget };
        QueryReservation { tenant: Some(tenant), ..self.new_reservation() }
    }

    /// Creates a collector whose groups are charged to `tenant`.
    pub fn volume_collector(&self, tenant: &TenantId, spec: VolumeSpec, range: TimeRange) -> VolumeCollector {
        let memory = RequestMemory::new(self.new_tenant_reservation(tenant));
        VolumeCollector::new(spec, range).with_charge(move |bytes| memory.charge(bytes))
    }

    /// Returns the bytes reserved by all queries.
    pub fn used(&self) -> usize {
        self.0.budget.used()
    }

    fn out_of_memory(&self) -> Error {
        let Inner { budget, wait, .. } = &*self.0;
        Error::limit(
            format!(
                "queries are out of memory: {} of {} bytes are in use; try again (settings querier.query_memory_budget, \
                 querier.query_memory_wait)",
                budget.used(),
                format_bytes(budget.total() as u64)
            ),
            (*wait).max(Duration::from_secs(1)),
        ).with_limit(MEMORY_LIMIT)
    }
}

/// The name of the limit on the memory of one query, and of all.
const MEMORY_LIMIT: &str = "querier.query_memory_budget";

/// Returns `true` if a query failed for lack of memory, in this process or another. One with a smaller result may succeed.
pub fn is_memory_error(error: &Error) -> bool {
    error.exceeded_limit() == Some(MEMORY_LIMIT)
}

/// Returns the maximum number of bytes that one tenant's queries may reserve.
fn max_tenant_bytes(budget: &MemoryBudget) -> usize {
    budget.total() - budget.total() / TENANT_HEADROOM_DIVISOR
}

impl QueryReservation {
    /// Returns the reserved bytes.
    pub fn bytes(&self) -> usize {
        self.global.bytes()
    }

    /// Returns the resource limits for query expressions.
    pub fn bounds(&self) -> QueryBounds {
        self.memory.bounds()
    }

    /// Grows the reservation to at least `bytes`, without waiting.
    ///
    /// # Errors
    /// `InvalidArgument` if `bytes` exceeds the per-query limit, `LimitExceeded` if the global or tenant
    /// budget is exhausted.
    pub fn grow_to(&mut self, bytes: usize) -> Result<()> {
        self.check_query_limit(bytes)?;

        let fits = self.tenant.as_mut().is_none_or(|tenant| tenant.reservation.try_grow_to(bytes));
        if !fits || !self.global.try_grow_to(bytes) {
            self.memory.0.slow_clients.evict_slowest();
            return Err(self.memory.out_of_memory());
        }
        Ok(())
    }

    /// Grows or shrinks the reservation to exactly `bytes`. Queues if the budget is exhausted, so do not call
    /// it while other tasks are blocked on the caller.
    ///
    /// # Errors
    /// As for [`Self::grow_to`], but `LimitExceeded` is returned only after the wait times out.
    pub async fn resize(&mut self, bytes: usize) -> Result<()> {
        self.check_query_limit(bytes)?;

        let Inner { slow_clients, wait, .. } = &*self.memory.0;
        let tenant = self.tenant.iter_mut().map(|tenant| &mut tenant.reservation);
        for reservation in tenant.chain([&mut self.global]) {
            if bytes <= reservation.bytes() {
                reservation.shrink_to(bytes);
            } else if !slow_clients.grow_with_eviction(reservation, bytes, *wait).await {
                return Err(self.memory.out_of_memory());
            }
        }
        Ok(())
    }

    fn check_query_limit(&self, bytes: usize) -> Result<()> {
        let max_query_bytes = self.memory.0.max_query_bytes;
        if bytes > max_query_bytes {
            return Err(Error::over_limit(
                MEMORY_LIMIT,
                format!(
                    "query needs {bytes} bytes of memory, exceeding the per-query limit of {max_query_bytes} (settings \
                 querier.max_query_memory, querier.query_memory_budget); narrow the time range or the selector, or group \
                 by fewer labels"
                ),
            ));
        }
        Ok(())
    }
}

/// A running total of the memory of a request's result and response. Nothing is reserved until the total exceeds
/// [`SMALL_RESULT_BYTES`]. Clones share the reservation, which is released when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct RequestMemory(Arc<Mutex<Charges>>);

#[derive(Debug)]
struct Charges {
    bytes: usize,
    reservation: QueryReservation,
}

impl RequestMemory {
    /// Creates a total of zero, whose charges go to `reservation`.
    pub fn new(reservation: QueryReservation) -> Self {
        Self(Arc::new(Mutex::new(Charges { bytes: 0, reservation })))
    }

    /// Creates an empty reservation in the same budget, for memory that is freed before the request ends.
    pub fn new_tenant_reservation(&self, tenant: &TenantId) -> QueryReservation {
        self.0.lock().reservation.memory.new_tenant_reservation(tenant)
    }

    /// Returns the limit of one reservation, in bytes.
    pub fn max_query_bytes(&self) -> usize {
        self.0.lock().reservation.memory.0.max_query_bytes
    }

    /// Reserves `bytes` more, without waiting.
    ///
    /// # Errors
    /// See [`QueryReservation::grow_to`].
    pub fn charge(&self, bytes: usize) -> Result<()> {
        let mut charges = self.0.lock();
        let total = charges.bytes.saturating_add(bytes);
        if total > SMALL_RESULT_BYTES {
            charges.reservation.grow_to(total)?;
        }
        charges.bytes = total;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skald_model::Kind;

    fn memory(budget: u64, max_query_bytes: u64) -> QueryMemory {
        let wait = Duration::from_secs(3);
        QueryMemory::new(&QueryMemoryConfig { budget, max_query_bytes, wait, ..QueryMemoryConfig::default() })
    }

    #[tokio::test(start_paused = true)]
    async fn applies_backpressure_then_rejects() {
        let memory = memory(8000, 8000);
        let mut a = memory.new_reservation();
        let mut b = memory.new_reservation();
        a.grow_to(7000).unwrap();
        assert_eq!(b.grow_to(1200).unwrap_err().kind, Kind::LimitExceeded);
        let error = b.resize(1200).await.unwrap_err();
        assert_eq!((error.kind, error.retry_after), (Kind::LimitExceeded, Some(Duration::from_secs(3))));
        assert!(error.message.contains("querier.query_memory_budget"), "{error}");
        let waiting = tokio::spawn(async move { b.resize(1200).await });
        tokio::task::yield_now().await;
        a.resize(100).await.unwrap();
        waiting.await.unwrap().unwrap();
        drop(a);
        assert_eq!(memory.used(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn tenant_cannot_exhaust_budget() {
        let memory = memory(8000, 8000);
        let a = TenantId::new("a").unwrap();
        let b = TenantId::new("b").unwrap();
        let mut reservations = [memory.new_tenant_reservation(&a), memory.new_tenant_reservation(&a)];
        reservations[0].grow_to(5000).unwrap();
        assert_eq!(reservations[1].resize(3000).await.unwrap_err().kind, Kind::LimitExceeded);
        reservations[1].grow_to(1900).unwrap();
        let mut other = memory.new_tenant_reservation(&b);
        other.resize(900).await.unwrap();
        drop((reservations, other));
        assert_eq!(memory.used(), 0);
        assert!(memory.new_tenant_reservation(&b).grow_to(7000).is_ok());
        assert_eq!(memory.0.tenant_budgets.lock().len(), 1, "unused tenant budgets are evicted");
    }

    #[tokio::test]
    async fn rejects_reservation_over_query_limit() {
        let memory = memory(6400, 1000);
        let mut reservation = memory.new_reservation();
        reservation.grow_to(900).unwrap();
        let error = reservation.grow_to(1001).unwrap_err();
        assert_eq!(error.kind, Kind::InvalidArgument);
        for fragment in ["1001", "1000", "querier.max_query_memory"] {
            assert!(error.message.contains(fragment), "{error}");
        }
        assert_eq!(reservation.bytes(), 900);
    }

    #[tokio::test(start_paused = true)]
    async fn evicts_slow_client_to_free_memory() {
        let slow_clients = SlowClients::default();
        let wait = Duration::from_secs(3);
        let config = QueryMemoryConfig { budget: 1024, max_query_bytes: 1024, wait, ..Default::default() };
        let memory = QueryMemory::with_slow_clients(&config, slow_clients.clone());
        let mut response = memory.new_reservation();
        response.grow_to(800).unwrap();
        let evicted = skald_runtime::CancellationToken::new();
        let client = slow_clients.track(evicted.clone());
        tokio::spawn(async move {
            evicted.cancelled().await;
            drop((response, client));
        });
        memory.new_reservation().resize(500).await.unwrap();
    }
}
