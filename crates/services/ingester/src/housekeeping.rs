//! Periodic maintenance: seals memtables at the end of their epoch, evicts idle streams and tenants,
//! reschedules failed flushes, measures what stalled tenants hold, and truncates the WAL.
//!
//! Sealing a memtable makes it ready to flush. Epochs are aligned to Unix time zero, so that replicas seal at
//! the same time.

use std::hash::Hasher;
use std::sync::Arc;
use std::time::Duration;

use rustc_hash::FxHasher;
use skald_model::time::{SECOND, TimestampExt, nanos};
use skald_model::{TenantId, Timestamp};

use crate::config::Config;
use crate::core::Core;
use crate::tenant::{ActiveMemtable, SealReason, Tenant};
use crate::{flush, stalled};

const TICKS_PER_EPOCH: u32 = 20;
const MIN_PERIOD: Duration = Duration::from_millis(20);
const MAX_PERIOD: Duration = Duration::from_secs(1);

/// Returns the interval between calls to [`tick`], which bounds how late a memtable is sealed.
pub(crate) fn period(config: &Config) -> Duration {
    (config.flush_interval / TICKS_PER_EPOCH).clamp(MIN_PERIOD, MAX_PERIOD)
}

/// Runs one maintenance pass over all tenants.
pub(crate) async fn tick(core: Arc<Core>) {
    let now = core.clock.now();
    let idle_cutoff = now.minus(core.config.chunk_idle_period);
    let max_wal_bytes = core.config.wal.size_target_bytes;
    // If the WAL is too large, these tenants are flushed early, because their unflushed records keep its
    // oldest files from being deleted.
    let pinning_tenants = core.wal.get().map_or_default(|wal| wal.tenants_pinning_excess(max_wal_bytes));

    let mut streams = 0;
    let mut stalled_bytes = 0;
    for tenant in core.all_tenants() {
        if !tenant.lock().in_flight.is_empty() {
            // Move the pushes that have reached the WAL into the memtable. Normally the push handler does
            // this, but the handler may have been canceled while waiting for the WAL.
            core.apply_logged(&tenant);
        }

        let sweep = sweep_tenant(&core.config, &tenant, now, idle_cutoff);
        streams += sweep.streams;
        stalled_bytes += sweep.stalled_bytes;
        core.metrics.memory_streams.with_label_values(&[tenant.id.as_str()]).set(sweep.streams as i64);

        if sweep.is_due_for_sealing {
            core.seal_and_schedule(&tenant, SealReason::Epoch);
        } else if pinning_tenants.contains(&tenant.id) {
            core.seal_and_schedule(&tenant, SealReason::WalSize);
            // A push that awaits its takeover pins the WAL without filling the memory.
            tenant.lock().sealed.expedite();
        } else {
            core.schedule_flush(&tenant);
        }
    }

    stalled::record_usage(&core, stalled_bytes);
    if core.is_memory_low() {
        core.release_lingering();
    }
    core.metrics.streams.set(streams as i64);
    core.metrics.memory_bytes.set(core.memory.used() as i64);

    core.evict_idle_tenants(idle_cutoff);
    flush::truncate_wal(&core).await;
}

/// The state of a tenant after [`sweep_tenant`].
struct TenantSweep {
    streams: usize,
    /// The size of the sealed memtables if the tenant is stalled, otherwise 0.
    stalled_bytes: usize,
    is_due_for_sealing: bool,
}

/// Evicts the tenant's idle streams and lingering memtables, and reads its state under the same lock.
fn sweep_tenant(config: &Config, tenant: &Tenant, now: Timestamp, idle_cutoff: Timestamp) -> TenantSweep {
    let mut state = tenant.lock();
    state.evict_idle_streams(idle_cutoff);
    state.sealed.expire_lingering(now);

    TenantSweep {
        streams: state.stream_count(),
        stalled_bytes: if state.is_stalled(now) { state.sealed.bytes() } else { 0 },
        is_due_for_sealing: state.active().is_some_and(|active| should_seal(config, &tenant.id, active, now)),
    }
}

/// Returns `true` if the memtable's epoch has ended, and it has reached either `min_flush_bytes` or
/// `max_flush_delay`.
fn should_seal(config: &Config, tenant: &TenantId, active: ActiveMemtable, now: Timestamp) -> bool {
    let interval = config.flush_interval.max(Duration::from_nanos(1));
    // The memtable belongs to the epoch in which its oldest push was received. If the clock was set back, that
    // time can be far in the future, so it is capped at one interval after the memtable's first insertion.
    let first_received = active.oldest_second.saturating_mul(SECOND).min(active.since.plus(interval));
    let seal_at =
        epoch_end(first_received, interval).plus(config.flush_grace).plus(tenant_jitter(tenant, interval));

    let is_large_enough = active.bytes as u64 >= config.min_flush_bytes;
    let is_old_enough = now >= active.since.plus(config.max_flush_delay);
    now >= seal_at && (is_large_enough || is_old_enough)
}

/// Returns the end of the epoch that contains `time`.
fn epoch_end(time: Timestamp, interval: Duration) -> Timestamp {
    let epoch = time.div_euclid(nanos(interval));
    epoch.saturating_add(1).saturating_mul(nanos(interval))
}

/// Returns the tenant's sealing delay after the end of an epoch, which is shorter than `interval`. It spreads
/// the tenants' flushes over the epoch, and is deterministic so that all replicas agree.
fn tenant_jitter(tenant: &TenantId, interval: Duration) -> Duration {
    let mut hasher = FxHasher::default();
    hasher.write(tenant.as_str().as_bytes());
    Duration::from_nanos(hasher.finish() % nanos(interval).unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_util::tenant;

    const MINUTE: i64 = 60 * SECOND;

    #[test]
    fn seals_after_epoch_end_plus_grace_and_jitter() {
        let config = Config::default();
        let id = tenant("t");
        // The oldest push arrived at minute 14. By default, its five-minute epoch ends at minute 15, and the
        // grace period is 10 s.
        let seal_at = 15 * MINUTE + 10 * SECOND + nanos(tenant_jitter(&id, Duration::from_secs(300)));
        let active = ActiveMemtable { since: 12 * MINUTE, oldest_second: 14 * 60, bytes: 2 << 20 };
        assert!(!should_seal(&config, &id, active, seal_at - 1));
        assert!(should_seal(&config, &id, active, seal_at));
    }

    #[test]
    fn defers_small_memtable_until_max_flush_delay() {
        let config = Config::default();
        // The memtable starts at minute 12, and the default `max_flush_delay` is 30 minutes.
        let small = ActiveMemtable { since: 12 * MINUTE, oldest_second: 12 * 60, bytes: 100 };
        assert!(!should_seal(&config, &tenant("t"), small, 41 * MINUTE));
        assert!(should_seal(&config, &tenant("t"), small, 42 * MINUTE));
    }

    #[test]
    fn jitter_varies_by_tenant_within_epoch() {
        let offsets: std::collections::BTreeSet<_> = (0..50)
            .map(|i| nanos(tenant_jitter(&tenant(&format!("t{i}")), Duration::from_secs(300))))
            .collect();
        assert!(offsets.len() > 40);
        assert!(offsets.iter().all(|o| (0..5 * MINUTE).contains(o)));
    }
}
