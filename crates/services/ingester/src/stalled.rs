//! Fault isolation for *stalled* tenants, whose last flush failed or whose current flush hangs.
//!
//! A stalled tenant keeps its memory and pins the WAL files that contain its records. Its pushes are rejected
//! before it exhausts either, and the other tenants treat the remaining memory as their whole budget. The
//! cause may be the tenant's table or the entire object store, so the limits are generous enough to ride out
//! an outage.
//!
//! The last eighth of the memory budget is reserved for healthy tenants. Detecting a stall takes time, because
//! the storage layer retries errors. A tenant with a large *backlog* (sealed memtables that
//! await a flush) therefore waits instead of using the reserve, even if it is not known to be stalled.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use skald_model::{Error, Result, TenantId};
use tokio::time::Instant;

use crate::core::Core;

/// The `Retry-After` of a rejected push.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// How often a push that waits for its tenant's backlog checks again. It cannot queue for the memory budget,
/// where it would block the pushes behind it.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What stalled tenants hold. Housekeeping measures it, so that pushes need not scan all tenants.
#[derive(Debug, Default)]
pub(crate) struct StalledUsage {
    sealed_bytes: AtomicUsize,
    is_wal_oversized: AtomicBool,
}

impl StalledUsage {
    /// Returns the size of the stalled tenants' sealed memtables.
    pub(crate) fn sealed_bytes(&self) -> usize {
        self.sealed_bytes.load(Ordering::Relaxed)
    }
}

/// Records the size of the stalled tenants' sealed memtables, and checks the size of the WAL.
pub(crate) fn record_usage(core: &Core, sealed_bytes: usize) {
    // Unflushed records alone cannot exceed this size. The excess is flushed records in pinned files.
    let max_wal_bytes = core.config.wal.size_target_bytes.saturating_add(core.config.memory_budget);
    let is_wal_oversized = core.wal.get().is_some_and(|wal| wal.bytes() > max_wal_bytes);
    core.stalled.is_wal_oversized.store(is_wal_oversized, Ordering::Relaxed);

    core.stalled.sealed_bytes.store(sealed_bytes, Ordering::Relaxed);
    if sealed_bytes > 0 {
        // Waiting pushes may need the memory of these memtables, which will not be freed soon. Flush other
        // tenants instead.
        core.reclaim_memory_under_pressure();
    }
}

/// Waits until the tenant may reserve `bytes`, and returns what remains of `memory_wait`.
pub(crate) async fn admit(core: &Core, id: &TenantId, bytes: usize) -> Result<Duration> {
    let mut remaining = core.config.memory_wait;
    loop {
        check_push(core, id, bytes)?;
        if !must_wait_for_backlog(core, id) {
            return Ok(remaining);
        }

        if remaining.is_zero() {
            core.metrics.memory_rejections.inc();
            let message = format!(
                "flushes of tenant {id} are behind, and the remaining memory is reserved for other tenants; \
                 nothing was stored, retry later (settings ingester.memory_budget, ingester.memory_wait)"
            );
            return Err(Error::limit(message, core.config.memory_wait.max(Duration::from_secs(1))));
        }

        let started = Instant::now();
        tokio::time::sleep(remaining.min(POLL_INTERVAL)).await;
        remaining = remaining.saturating_sub(started.elapsed());
    }
}

/// Returns `true` if less than an eighth of the budget is free, and the tenant's backlog holds at least a
/// quarter of the budget.
///
/// The size of the waiting push is not counted. Memory must really be low before pushes wait, because only then
/// does this ingester shorten its wait for other replicas to flush the backlog.
fn must_wait_for_backlog(core: &Core, id: &TenantId) -> bool {
    core.is_memory_low()
        && core.get_tenant(id).is_some_and(|tenant| tenant.lock().sealed.bytes() >= core.memory.total() / 4)
}

/// Rejects a stalled tenant's push of `bytes` if it needs the last eighth of the memory budget, or if the WAL
/// is oversized. The push does not wait, because it would hold the distributor's shared memory meanwhile.
fn check_push(core: &Core, id: &TenantId, bytes: usize) -> Result<()> {
    let is_memory_low = core.is_memory_low_after(bytes);
    let cause = if is_memory_low {
        "the remaining memory is reserved for other tenants (setting ingester.memory_budget)"
    } else if core.stalled.is_wal_oversized.load(Ordering::Relaxed) {
        "the write-ahead log is too large (setting ingester.wal.size_target_bytes)"
    } else {
        return Ok(());
    };

    let is_stalled = core.get_tenant(id).is_some_and(|tenant| tenant.lock().is_stalled(core.clock.now()));
    if !is_stalled {
        return Ok(());
    }

    if is_memory_low {
        core.metrics.memory_rejections.inc();
    }
    let message = format!("flushes of tenant {id} are stalled, and {cause}; nothing was stored, retry later");
    Err(Error::limit(message, RETRY_AFTER))
}
