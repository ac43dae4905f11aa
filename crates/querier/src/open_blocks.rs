//! Concurrency limit for block scans in progress.

use skald_model::{Result, TenantId};
use skald_runtime::pool::WorkPool;
use skald_runtime::{FairQueue, Permit};

/// More than one, so that some blocks can fetch pages while others are scanned.
const OPEN_BLOCKS_PER_WORKER: usize = 2;

/// Limits the number of open blocks, each of which holds buffers and scan state. A fair queue divides the
/// permits among tenants.
pub(crate) struct OpenBlockLimiter {
    queue: FairQueue<TenantId>,
    max_open: usize,
}

impl OpenBlockLimiter {
    /// Creates a limiter that allows twice the concurrency of `pool`.
    pub(crate) fn new(pool: &WorkPool) -> Self {
        Self {
            queue: FairQueue::new(usize::MAX, None).with_overcommit(),
            max_open: pool.concurrency().saturating_mul(OPEN_BLOCKS_PER_WORKER),
        }
    }

    /// Waits for a permit to open one block. Also returns the wait time in seconds.
    ///
    /// Queries acquire one permit per block, so their memory does not grow with the number of blocks. To
    /// avoid deadlock, a task that holds a permit must not wait for another.
    pub(crate) async fn acquire(&self, tenant: &TenantId) -> Result<(Permit<TenantId>, f64)> {
        let (permit, waited) = self.queue.acquire(tenant, self.max_open).await?;
        Ok((permit, waited.as_secs_f64()))
    }
}
