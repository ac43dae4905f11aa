//! Write-through: a push that lacks a write quorum is acknowledged only after it is committed to the table.
//!
//! Such a push goes to the WAL and to memory as usual, and then waits for a flush. Tenants with waiting
//! pushes are served round-robin, one per `write_through_interval`. Each flush writes all of the tenant's
//! buffered entries, without waiting for other replicas. Pushes that arrive in the meantime are batched into
//! the tenant's next flush. This limits the object store to a few writes per second, for any number of pushes
//! and tenants.

use std::collections::VecDeque;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use skald_model::{Error, Kind, Result, TenantId};
use skald_runtime::CancellationToken;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::core::Core;
use crate::tenant::Tenant;
use crate::wal::Lsn;

/// FIFO queue of the tenants that wait for a write-through flush. Holds each tenant at most once.
#[derive(Debug, Default)]
pub(crate) struct WriteThroughQueue {
    tenants: Mutex<VecDeque<Arc<Tenant>>>,
    notify: Notify,
}

/// Tracks a tenant's pushes that wait for a write-through flush.
#[derive(Debug, Default)]
pub(crate) struct WriteThroughWaiters {
    count: usize,
    /// The highest LSN that a push waits for.
    last_lsn: Lsn,
    /// Whether the tenant is queued or being flushed.
    is_queued: bool,
}

impl WriteThroughWaiters {
    #[cfg(test)]
    pub(crate) fn waiter_count(&self) -> usize {
        self.count
    }

    /// Registers a push that waits for `lsn`. Returns `true` if the caller must enqueue the tenant.
    fn register(&mut self, lsn: Lsn) -> bool {
        self.count += 1;
        self.last_lsn = self.last_lsn.max(lsn);

        let was_queued = std::mem::replace(&mut self.is_queued, true);
        !was_queued
    }

    /// Records that a flush ended with the watermark at `flushed_lsn`. Returns `true` if the caller must
    /// enqueue the tenant again.
    fn finish_flush(&mut self, flushed_lsn: Lsn) -> bool {
        self.is_queued = self.count > 0 && flushed_lsn < self.last_lsn;
        self.is_queued
    }
}

impl WriteThroughQueue {
    fn push(&self, tenant: Arc<Tenant>) {
        self.tenants.lock().push_back(tenant);
        self.notify.notify_one();
    }

    async fn pop(&self) -> Arc<Tenant> {
        loop {
            let notified = self.notify.notified();
            if let Some(tenant) = self.tenants.lock().pop_front() {
                return tenant;
            }
            notified.await;
        }
    }
}

/// Unregisters a waiting push on drop, including on cancellation.
struct WaiterGuard<'a>(&'a Tenant);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.write_through_waiters.lock().count -= 1;
    }
}

/// Waits until the tenant's record `lsn`, which must already be in memory, is committed to the table.
///
/// # Errors
/// Returns `Kind::Timeout` after `write_through_wait`.
pub(crate) async fn wait_until_flushed(core: &Core, id: &TenantId, lsn: Lsn) -> Result<()> {
    let tenant = core.get_or_create_tenant(id);
    let should_enqueue = tenant.write_through_waiters.lock().register(lsn);
    let _guard = WaiterGuard(&tenant);
    if should_enqueue {
        core.write_through.push(tenant.clone());
    }

    let timeout = core.config.write_through_wait;
    let is_flushed = tokio::time::timeout(timeout, tenant.wait_for_flush(lsn)).await.is_ok();
    if is_flushed {
        return Ok(());
    }

    let failure = tenant.progress().borrow().error.clone();
    let reason = match &failure {
        Some(error) => &error.message,
        None => "too many tenants are queued, or the object store is slow",
    };
    Err(Error::new(
        Kind::Timeout,
        format!(
            "push has no ingester quorum, and write-through timed out after {timeout:?} \
             (ingester.write_through_wait): {reason}"
        ),
    ))
}

/// Starts a flush for the next queued tenant at most once per `write_through_interval`, until canceled.
pub(crate) async fn run_scheduler(core: Arc<Core>, token: CancellationToken) {
    let mut in_flight: FuturesUnordered<BoxFuture<'_, Arc<Tenant>>> = FuturesUnordered::new();
    let mut next_flush_at = Instant::now();

    loop {
        let next = async {
            tokio::time::sleep_until(next_flush_at).await;
            core.write_through.pop().await
        };
        tokio::select! {
            biased;
            () = token.cancelled() => return,
            Some(tenant) = in_flight.next() => {
                let flushed_lsn = tenant.progress().borrow().flushed_lsn;
                let should_enqueue = tenant.write_through_waiters.lock().finish_flush(flushed_lsn);
                if should_enqueue {
                    core.write_through.push(tenant);
                }
            }
            tenant = next => {
                next_flush_at = Instant::now() + core.config.write_through_interval;
                in_flight.push(Box::pin(flush_tenant(&core, tenant)));
            }
        }
    }
}

/// Flushes the tenant's buffered entries. Returns after the commit, or after the first failed attempt.
async fn flush_tenant(core: &Core, tenant: Arc<Tenant>) -> Arc<Tenant> {
    let mut progress = tenant.progress();
    let failures = progress.borrow().failures;
    if let Some(last_lsn) = core.begin_write_through(&tenant) {
        // `tenant` owns the sender, so the watch channel cannot close.
        let _ = progress.wait_for(|p| p.flushed_lsn >= last_lsn || p.failures > failures).await;
    }
    tenant
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_tenant_once_and_requeues_while_waiters_remain() {
        let mut waiters = WriteThroughWaiters::default();
        assert!(waiters.register(5));
        assert!(!waiters.register(7), "already queued");
        assert!(waiters.finish_flush(5), "the second push arrived after the memtable was sealed");
        assert!(!waiters.finish_flush(7));
        assert!(waiters.register(8));
        waiters.count = 0;
        assert!(!waiters.finish_flush(7), "no waiters remain");
    }
}
