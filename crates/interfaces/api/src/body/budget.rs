//! Memory budgets for in-flight request bodies, from the first byte until the response.
//!
//! Memory is reserved before it is allocated: while a body is received, decompressed and decoded. When the
//! budget is exhausted, a request waits briefly, which applies backpressure to the client, and is then
//! rejected with 429. While it waits, clients that send their bodies too slowly are evicted.
//!
//! The budget has two partitions, so that large requests cannot starve small ones:
//!
//! ```text
//! small (1/4)   Every request starts here.
//! large (3/4)   A request moves here when it grows beyond a threshold.
//! ```
//!
//! A request keeps its memory while it waits for more, so waiting requests could fill `small` and deadlock.
//! Together they may therefore hold only half of `small`. A request that would exceed that half is rejected at once.

use std::sync::Arc;
use std::time::Duration;

use prometheus::{IntCounter, IntGauge, Registry};
use skald_config::units::format_bytes;
use skald_model::{Error, Kind, Result};
use skald_runtime::Metric;
use skald_runtime::memory::{MemoryBudget, Reservation};
use skald_runtime::pool::{MAX_INLINE_BYTES, WorkPool};
use skald_runtime::slow_clients::SlowClients;

/// A kind of request body with its own budget: pushes or forms.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BodyKind {
    /// Plural noun used in messages.
    pub(crate) plural: &'static str,
    /// Name of the setting that configures the budget.
    pub(crate) setting: &'static str,
    /// Name of the gauge of reserved bytes.
    pub(crate) inflight_metric: &'static str,
    /// Name of the counter of rejected requests.
    pub(crate) rejections_metric: &'static str,
}

/// Push request bodies.
pub(crate) const PUSHES: BodyKind = BodyKind {
    plural: "pushes",
    setting: "distributor.max_inflight_bytes",
    inflight_metric: "skald_push_inflight_bytes",
    rejections_metric: "skald_push_inflight_rejections_total",
};

/// Form bodies of all other requests.
pub(crate) const FORMS: BodyKind = BodyKind {
    plural: "forms",
    setting: "server.max_inflight_form_bytes",
    inflight_metric: "skald_form_inflight_bytes",
    rejections_metric: "skald_form_inflight_rejections_total",
};

/// Capacity and timeouts of a [`BodyBudget`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct BodyBudgetConfig {
    /// Total memory for all bodies, in bytes.
    pub(crate) capacity: usize,
    /// How long a request waits for memory before it is rejected.
    pub(crate) max_wait: Duration,
    /// How far a client may lag behind the minimum transfer rate before it times out.
    pub(crate) max_lag: Duration,
}

/// The memory budget shared by all bodies of one [`BodyKind`].
#[derive(Debug)]
pub(crate) struct BodyBudget {
    pub(super) kind: BodyKind,
    pub(super) config: BodyBudgetConfig,
    /// Three quarters of the capacity, for large requests.
    large: MemoryBudget,
    /// The remaining quarter. Every request starts here.
    small: MemoryBudget,
    /// Limits how much of `small` is held by requests that wait for more memory. They cannot be evicted,
    /// because they are not lagging.
    waiting: MemoryBudget,
    /// Tracks clients that are still sending a body.
    pub(super) slow_clients: SlowClients,
    pool: WorkPool,
    pub(super) inflight_bytes: IntGauge,
    rejections: IntCounter,
}

/// A request counts as large once it reserves more than `capacity / SMALL_REQUEST_DIVISOR` bytes.
const SMALL_REQUEST_DIVISOR: usize = 64;
/// Lower bound on that threshold, in bytes.
const MIN_SMALL_REQUEST_LIMIT: usize = 64 << 10;
/// The factor by which a decoder's budget grows for its next attempt.
const RETRY_GROWTH: usize = 4;

impl BodyBudget {
    pub(crate) fn new(
        kind: BodyKind,
        config: BodyBudgetConfig,
        registry: &Registry,
    ) -> prometheus::Result<Arc<Self>> {
        let BodyKind { plural, setting, .. } = kind;
        let inflight_bytes = Metric::new(
            kind.inflight_metric,
            &format!("Memory reserved by in-flight {plural}, in bytes, counted against {setting}."),
        )
        .register(registry)?;
        let rejections = Metric::new(
            kind.rejections_metric,
            &format!("Requests rejected because the memory budget for in-flight {plural} was exhausted."),
        )
        .register(registry)?;

        let small_capacity = config.capacity / 4;
        Ok(Arc::new(Self {
            kind,
            config,
            large: MemoryBudget::new(config.capacity - small_capacity),
            small: MemoryBudget::new(small_capacity),
            waiting: MemoryBudget::new(small_capacity / 2),
            slow_clients: SlowClients::default(),
            // A concurrency of 0 means one job per core.
            pool: WorkPool::new(0),
            inflight_bytes,
            rejections,
        }))
    }

    /// Returns a zero-byte reservation for a new request.
    pub(crate) fn empty_reservation(self: &Arc<Self>) -> BodyReservation {
        BodyReservation { metered: self.empty_metered(&self.small), is_large: false, budget: self.clone() }
    }

    /// Returns the maximum that a single request can reserve, in bytes.
    pub(super) fn max_request_bytes(&self) -> usize {
        self.large.total()
    }

    fn max_small_request_bytes(&self) -> usize {
        let threshold = (self.config.capacity / SMALL_REQUEST_DIVISOR).max(MIN_SMALL_REQUEST_LIMIT);
        threshold.min(self.small.total())
    }

    /// Grows `metered` to `bytes`. `small_bytes` is how much of the `small` partition the request already holds,
    /// which counts against the `waiting` limit if the request has to wait.
    async fn grow(&self, metered: &mut MeteredReservation, bytes: usize, small_bytes: usize) -> Result<()> {
        let MeteredReservation { reservation, inflight_bytes } = metered;
        let growth = bytes - reservation.bytes();

        if !reservation.try_grow_to(bytes) {
            let _waiting = self.waiting.try_reserve(small_bytes).ok_or_else(|| self.reject_exhausted())?;
            if !self.slow_clients.grow_with_eviction(reservation, bytes, self.config.max_wait).await {
                return Err(self.reject_exhausted());
            }
        }
        inflight_bytes.add(growth as i64);
        Ok(())
    }

    fn empty_metered(&self, partition: &MemoryBudget) -> MeteredReservation {
        MeteredReservation {
            reservation: partition.empty_reservation(),
            inflight_bytes: self.inflight_bytes.clone(),
        }
    }

    /// Returns the error for a request that needs more than [`Self::max_request_bytes`].
    pub(super) fn too_large_error(&self) -> Error {
        let BodyKind { plural, setting, .. } = self.kind;
        let max_bytes = format_bytes(self.max_request_bytes() as u64);
        let message =
            format!("request exceeds the memory budget for {plural} ({max_bytes}, setting {setting})");
        Error::new(Kind::TooLarge, message)
    }

    fn reject_exhausted(&self) -> Error {
        self.rejections.inc();
        let BodyKind { plural, setting, .. } = self.kind;
        let capacity = format_bytes(self.config.capacity as u64);
        Error::limit(
            format!(
                "memory budget for in-flight {plural} exhausted ({capacity}); nothing was stored, retry later (setting {setting})"
            ),
            self.config.max_wait.max(Duration::from_secs(1)),
        )
    }
}

/// The memory reserved by one request. Released on drop.
#[derive(Debug)]
pub(crate) struct BodyReservation {
    pub(super) budget: Arc<BodyBudget>,
    metered: MeteredReservation,
    is_large: bool,
}

/// A reservation that subtracts its size from the in-flight gauge on drop.
#[derive(Debug)]
struct MeteredReservation {
    reservation: Reservation,
    inflight_bytes: IntGauge,
}

impl Drop for MeteredReservation {
    fn drop(&mut self) {
        self.inflight_bytes.sub(self.reservation.bytes() as i64);
    }
}

impl BodyReservation {
    /// Returns the size of the reservation, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.metered.reservation.bytes()
    }

    /// Returns how much the reservation can grow before it reaches the per-request maximum, in bytes.
    pub(crate) fn max_growth_bytes(&self) -> usize {
        self.budget.max_request_bytes().saturating_sub(self.bytes())
    }

    /// Grows the reservation to a total of `bytes`. Does nothing if it is already that large.
    ///
    /// # Errors
    /// `LimitExceeded` if the memory does not become available in time, `TooLarge` if `bytes` exceeds the
    /// per-request maximum.
    pub(crate) async fn grow_to(&mut self, bytes: usize) -> Result<()> {
        let current = self.bytes();
        if bytes <= current {
            return Ok(());
        }
        if bytes > self.budget.max_request_bytes() {
            return Err(self.budget.too_large_error());
        }

        if self.is_large {
            // A large request holds nothing of the `small` partition.
            return self.budget.grow(&mut self.metered, bytes, 0).await;
        }
        if bytes <= self.budget.max_small_request_bytes() {
            return self.budget.grow(&mut self.metered, bytes, current).await;
        }

        // A request that becomes large moves its whole reservation from `small` to `large`.
        let mut moved = self.budget.empty_metered(&self.budget.large);
        self.budget.grow(&mut moved, bytes, current).await?;
        self.metered = moved;
        self.is_large = true;
        Ok(())
    }

    /// Grows or shrinks the reservation to exactly `bytes`.
    ///
    /// # Errors
    /// See [`grow_to`](Self::grow_to).
    pub(crate) async fn resize(&mut self, bytes: usize) -> Result<()> {
        self.grow_to(bytes).await?;
        self.shrink_to(bytes);
        Ok(())
    }

    /// Returns how much to reserve on top of `base` for a retry after `bytes` proved insufficient: four times
    /// as much, capped by the per-request maximum.
    ///
    /// # Errors
    /// `TooLarge` if `bytes` has already reached the cap.
    pub(crate) fn next_retry_size(&self, base: usize, bytes: usize) -> Result<usize> {
        let max_bytes = self.budget.max_request_bytes().saturating_sub(base);
        if bytes >= max_bytes {
            return Err(self.budget.too_large_error());
        }
        Ok((bytes * RETRY_GROWTH).min(max_bytes))
    }

    /// Shrinks the reservation to at most `bytes`.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        let current = self.bytes();
        self.metered.reservation.shrink_to(bytes);
        self.metered.inflight_bytes.sub((current - self.bytes()) as i64);
    }

    /// Runs CPU-bound `work` inline if the reservation is small, and on the work pool otherwise.
    ///
    /// If the future is cancelled, the memory stays reserved until `work` finishes.
    ///
    /// # Errors
    /// Fails if `work` panics or the process is shutting down.
    pub(crate) async fn run_cpu_bound<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        if self.bytes() <= MAX_INLINE_BYTES {
            return Ok(work());
        }

        // The job owns the reservation while it runs, and hands it back with the output.
        let metered = std::mem::replace(&mut self.metered, self.budget.empty_metered(&self.budget.small));
        let (output, metered) = self.budget.pool.run(move |_| Ok((work(), metered))).await?;
        self.metered = metered;
        Ok(output)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use futures::FutureExt as _;

    use super::*;

    const KIB: usize = 1024;

    pub(crate) fn budget(bytes: usize) -> Arc<BodyBudget> {
        let config = BodyBudgetConfig {
            capacity: bytes,
            max_wait: Duration::from_secs(2),
            max_lag: Duration::from_secs(30),
        };
        BodyBudget::new(PUSHES, config, &Registry::new()).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn rejects_when_exhausted_and_releases_on_drop() {
        let budget = budget(4000 * KIB);
        let mut a = budget.empty_reservation();
        let mut b = budget.empty_reservation();
        a.grow_to(2000 * KIB).await.unwrap();
        a.grow_to(5 * KIB).await.unwrap();
        b.grow_to(1000 * KIB).await.unwrap();
        let error = b.grow_to(1001 * KIB).await.unwrap_err();
        assert_eq!(error.kind, Kind::LimitExceeded);
        assert!(error.message.contains("max_inflight_bytes") && error.retry_after.is_some(), "{error}");
        assert_eq!((budget.inflight_bytes.get(), budget.rejections.get()), (3000 * KIB as i64, 1));
        a.shrink_to(1999 * KIB);
        b.grow_to(1001 * KIB).await.unwrap();
        drop((a, b));
        assert_eq!(budget.inflight_bytes.get(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn large_requests_cannot_starve_small_ones() {
        let budget = budget(4000 * KIB);
        let mut large = budget.empty_reservation();
        assert_eq!(large.grow_to(3001 * KIB).await.unwrap_err().kind, Kind::TooLarge);
        large.grow_to(3000 * KIB).await.unwrap();
        assert!(budget.empty_reservation().grow_to(100 * KIB).await.is_err());
        budget.empty_reservation().grow_to(50 * KIB).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_wait_to_become_large_cannot_starve_small_ones() {
        let budget = budget(4000 * KIB);
        let mut large = budget.empty_reservation();
        large.grow_to(3000 * KIB).await.unwrap();
        let growing = futures::future::join_all((0..100).map(|_| async {
            let mut reservation = budget.empty_reservation();
            reservation.grow_to(50 * KIB).await.unwrap();
            reservation.grow_to(100 * KIB).await.is_ok()
        }));
        let mut growing = std::pin::pin!(growing);
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut growing).await.is_err());
        let small = budget.empty_reservation().grow_to(50 * KIB).now_or_never();
        assert!(matches!(small, Some(Ok(()))), "a small request must not wait");
        drop(large);
        assert_eq!(growing.await.into_iter().filter(|is_grown| *is_grown).count(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn small_requests_that_all_grow_do_not_deadlock() {
        let budget = budget(4000 * KIB);
        let mut reservations: Vec<_> = (0..40).map(|_| budget.empty_reservation()).collect();
        for reservation in &mut reservations {
            reservation.grow_to(25 * KIB).await.unwrap();
        }
        let start = tokio::time::Instant::now();
        let growing = reservations.into_iter().map(|mut r| async move { r.grow_to(50 * KIB).await.is_ok() });
        let grown = futures::future::join_all(growing).await;
        assert_eq!(start.elapsed(), Duration::ZERO);
        assert!(grown[..20].iter().all(|is_grown| *is_grown), "{grown:?}");
    }

    #[tokio::test]
    async fn holds_reservation_while_work_runs() {
        let budget = budget(40 << 20);
        for bytes in [1, 5 << 20] {
            let mut reservation = budget.empty_reservation();
            reservation.grow_to(bytes).await.unwrap();
            let gauge = budget.inflight_bytes.clone();
            assert_eq!(reservation.run_cpu_bound(move || gauge.get()).await.unwrap(), bytes as i64);
            assert_eq!(reservation.bytes(), bytes);
        }
        assert_eq!(budget.inflight_bytes.get(), 0);
    }
}
