//! Memory budgets with backpressure. Callers hold a [`Reservation`] for the bytes that they allocate.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

/// Reservations are rounded up to a multiple of this.
const BYTES_PER_PERMIT: usize = 64;

/// Limits the total size of its [`Reservation`]s. Clones share the budget.
#[derive(Clone, Debug)]
pub struct MemoryBudget(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    semaphore: Semaphore,
    total_permits: usize,
}

/// Bytes reserved from a [`MemoryBudget`]. They are released on drop.
#[derive(Debug)]
pub struct Reservation {
    budget: MemoryBudget,
    permits: usize,
    bytes: usize,
}

impl MemoryBudget {
    /// Creates a budget of `bytes`.
    pub fn new(bytes: usize) -> Self {
        // `Semaphore::acquire_many` takes a `u32`, and one reservation may need the entire budget.
        let total_permits = bytes.div_ceil(BYTES_PER_PERMIT).min(u32::MAX as usize);
        Self(Arc::new(Inner { semaphore: Semaphore::new(total_permits), total_permits }))
    }

    /// Returns the size of the budget in bytes.
    pub fn total(&self) -> usize {
        self.0.total_permits * BYTES_PER_PERMIT
    }

    /// Returns the number of bytes currently reserved.
    pub fn used(&self) -> usize {
        (self.0.total_permits - self.0.semaphore.available_permits()) * BYTES_PER_PERMIT
    }

    /// Returns an empty reservation that can grow later.
    pub fn empty_reservation(&self) -> Reservation {
        Reservation { budget: self.clone(), permits: 0, bytes: 0 }
    }

    /// Reserves `bytes` if they are available and no other caller is waiting.
    pub fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        let mut reservation = self.empty_reservation();
        reservation.try_grow_to(bytes).then_some(reservation)
    }

    /// Reserves `bytes`, waiting in FIFO order until they are available. Returns `None` after `timeout`, or
    /// immediately if `bytes` exceeds the entire budget.
    pub async fn reserve(&self, bytes: usize, timeout: Duration) -> Option<Reservation> {
        let mut reservation = self.empty_reservation();
        reservation.grow_to(bytes, timeout).await.then_some(reservation)
    }

    /// Reserves `bytes`, clamped to the size of the budget. Waits without a timeout.
    pub async fn reserve_clamped(&self, bytes: usize) -> Reservation {
        let mut reservation = self.empty_reservation();
        let missing = permits_for(bytes).min(self.0.total_permits);
        reservation.acquire(missing).await;
        reservation.bytes = bytes.min(self.total());
        reservation
    }
}

impl Reservation {
    /// Returns the size of the reservation in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Grows the reservation to `bytes` if the difference is available and no other caller is waiting.
    /// Otherwise returns `false` and leaves it unchanged.
    pub fn try_grow_to(&mut self, bytes: usize) -> bool {
        let missing = permits_for(bytes).saturating_sub(self.permits);
        let Ok(count) = u32::try_from(missing) else { return false };
        let Ok(permit) = self.budget.0.semaphore.try_acquire_many(count) else { return false };

        permit.forget();
        self.permits += missing;
        self.bytes = self.bytes.max(bytes);
        true
    }

    /// Grows the reservation to `bytes`, waiting until the difference is available. Returns `false` and
    /// leaves it unchanged after `timeout`, or immediately if `bytes` exceeds the entire budget.
    pub async fn grow_to(&mut self, bytes: usize, timeout: Duration) -> bool {
        if self.try_grow_to(bytes) {
            return true;
        }
        if permits_for(bytes) > self.budget.0.total_permits {
            return false;
        }

        let missing = permits_for(bytes).saturating_sub(self.permits);
        if tokio::time::timeout(timeout, self.acquire(missing)).await.is_err() {
            return false;
        }
        self.bytes = self.bytes.max(bytes);
        true
    }

    /// Shrinks the reservation to `bytes` and releases the rest. Does nothing if it is already smaller.
    pub fn shrink_to(&mut self, bytes: usize) {
        let surplus = self.permits.saturating_sub(permits_for(bytes));
        self.budget.0.semaphore.add_permits(surplus);
        self.permits -= surplus;
        self.bytes = self.bytes.min(bytes);
    }

    /// Acquires `missing` more permits, which must not exceed the budget's total.
    async fn acquire(&mut self, missing: usize) {
        let count = u32::try_from(missing).expect("a budget has at most u32::MAX permits");
        let permit = self.budget.0.semaphore.acquire_many(count).await.expect("semaphore is never closed");
        permit.forget();
        self.permits += missing;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.0.semaphore.add_permits(self.permits);
    }
}

fn permits_for(bytes: usize) -> usize {
    bytes.div_ceil(BYTES_PER_PERMIT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reserve_waits_for_release() {
        let memory = MemoryBudget::new(640);
        let first = memory.try_reserve(600).unwrap();
        assert!(memory.try_reserve(100).is_none());
        assert!(memory.reserve(100, Duration::from_secs(1)).await.is_none(), "should time out");
        let waiter = tokio::spawn({
            let memory = memory.clone();
            async move { memory.reserve(100, Duration::from_secs(9)).await.is_some() }
        });
        tokio::task::yield_now().await;
        drop(first);
        assert!(waiter.await.unwrap());
        assert_eq!(memory.used(), 0);
    }

    #[test]
    fn shrinks_reservations() {
        let memory = MemoryBudget::new(640);
        let mut reservation = memory.try_reserve(400).unwrap();
        assert_eq!((reservation.bytes(), memory.used()), (400, 448));
        reservation.shrink_to(500);
        assert_eq!(reservation.bytes(), 400);
        reservation.shrink_to(64);
        assert_eq!((reservation.bytes(), memory.used()), (64, 64));
        drop(reservation);
        assert_eq!(memory.used(), 0);
    }

    #[tokio::test]
    async fn grows_incrementally_to_full_budget() {
        let memory = MemoryBudget::new(640);
        let mut reservation = memory.empty_reservation();
        for bytes in [1, 100, 101, 639] {
            assert!(reservation.try_grow_to(bytes));
        }
        assert!(reservation.grow_to(640, Duration::ZERO).await);
        assert!(reservation.try_grow_to(5), "growing to a smaller size is a no-op");
        assert_eq!((reservation.bytes(), memory.used()), (640, 640));
        assert!(!reservation.try_grow_to(641));
    }

    #[tokio::test]
    async fn oversized_request_is_rejected_or_clamped() {
        let memory = MemoryBudget::new(640);
        assert!(memory.reserve(641, Duration::MAX).await.is_none());
        let all = memory.reserve_clamped(usize::MAX).await;
        assert_eq!((all.bytes(), memory.used()), (640, 640));
    }
}
