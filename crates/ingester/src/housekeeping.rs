//! Periodic maintenance: seals segments at the end of their epoch, evicts idle streams and tenants,
//! reschedules failed flushes, measures what stalled tenants hold, and truncates the WAL.
//!
//! A *segment* is a tenant's memtable, and sealing it makes it ready to flush. An *epoch* is one
//! `flush_interval`. Epochs are aligned to Unix time zero, so that replicas seal at the same time.

use std::hash::Hasher;
use std::sync::Arc;
use std::time::Duration;

use rustc_hash::FxHasher;
use skald_model::time::SECOND;
use skald_model::{TenantId, Timestamp};

use crate::config::Config;
use crate::core::Core;
use crate::tenant::{ActiveSegment, SealReason};
use crate::{flush, stalled};

/// Returns the interval between calls to [`tick`], which bounds how late a segment is sealed.
pub(crate) fn period(config: &Config) -> Duration {
    (config.flush_interval / 20).clamp(Duration::from_millis(20), Duration::from_secs(1))
}

/// Runs one maintenance pass over all tenants.
pub(crate) async fn tick(core: Arc<Core>) {
    let now = core.clock.now();
    let idle_cutoff = now.saturating_sub(nanos(core.config.chunk_idle_period));
    let max_wal_bytes = core.config.wal.size_target_bytes;
    // If the WAL is too large, these tenants are flushed early, because their unflushed records keep its
    // oldest files from being deleted.
    let pinning_tenants = core.wal.get().map(|w| w.tenants_pinning_excess(max_wal_bytes)).unwrap_or_default();
    let mut streams = 0;
    let mut stalled_bytes = 0;
    for tenant in core.all_tenants() {
        if !tenant.lock().in_flight.is_empty() {
            // Move the pushes that have reached the WAL into the segment. Normally the push handler does
            // this, but the handler may have been canceled while waiting for the WAL.
            core.apply_logged(&tenant);
        }
        let (reason, tenant_streams) = {
            let mut state = tenant.lock();
            state.evict_idle_streams(idle_cutoff);
            if state.is_stalled(now) {
                stalled_bytes += state.sealed.bytes();
            }
            let epoch_ended =
                state.active().is_some_and(|active| should_seal(&core.config, &tenant.id, active, now));
            let reason = if epoch_ended {
                Some(SealReason::Epoch)
            } else {
                pinning_tenants.contains(&tenant.id).then_some(SealReason::WalSize)
            };
            (reason, state.stream_count())
        };
        streams += tenant_streams;
        let gauge = core.metrics.memory_streams.with_label_values(&[tenant.id.as_str()]);
        gauge.set(tenant_streams as i64);
        match reason {
            Some(reason) => core.seal_and_schedule(&tenant, reason),
            None => core.schedule_flush(&tenant),
        }
    }
    stalled::record_usage(&core, stalled_bytes);
    core.metrics.streams.set(streams as i64);
    core.metrics.memory_bytes.set(core.memory.used() as i64);
    core.evict_idle_tenants(idle_cutoff);
    flush::truncate_wal(&core).await;
}

/// Returns `true` if the segment's epoch has ended, and it has reached either `min_flush_bytes` or
/// `max_flush_delay`.
fn should_seal(config: &Config, tenant: &TenantId, active: ActiveSegment, now: Timestamp) -> bool {
    let interval = nanos(config.flush_interval).max(1);
    // After a backward correction of the clock, stamps can be far ahead of it.
    let latest_start = active.since.saturating_add(interval);
    let epoch = active.oldest_second.saturating_mul(SECOND).min(latest_start).div_euclid(interval);
    let epoch_end = epoch.saturating_add(1).saturating_mul(interval);
    let seal_at =
        epoch_end.saturating_add(nanos(config.flush_grace)).saturating_add(tenant_jitter(tenant, interval));
    let age = now.saturating_sub(active.since);
    let is_large_enough = active.bytes as u64 >= config.min_flush_bytes;
    now >= seal_at && (is_large_enough || age >= nanos(config.max_flush_delay))
}

/// Returns the tenant's sealing delay after the end of an epoch, in nanoseconds below `interval`. It spreads
/// the tenants' flushes over the epoch, and is deterministic so that all replicas agree.
fn tenant_jitter(tenant: &TenantId, interval: i64) -> i64 {
    let mut hasher = FxHasher::default();
    hasher.write(tenant.as_str().as_bytes());
    (hasher.finish() % interval.unsigned_abs()) as i64
}

fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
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
        let seal_at = 15 * MINUTE + 10 * SECOND + tenant_jitter(&id, 5 * MINUTE);
        let active = ActiveSegment { since: 12 * MINUTE, oldest_second: 14 * 60, bytes: 2 << 20 };
        assert!(!should_seal(&config, &id, active, seal_at - 1));
        assert!(should_seal(&config, &id, active, seal_at));
    }

    #[test]
    fn defers_small_segment_until_max_flush_delay() {
        let config = Config::default();
        // The segment starts at minute 12, and the default `max_flush_delay` is 30 minutes.
        let small = ActiveSegment { since: 12 * MINUTE, oldest_second: 12 * 60, bytes: 100 };
        assert!(!should_seal(&config, &tenant("t"), small, 41 * MINUTE));
        assert!(should_seal(&config, &tenant("t"), small, 42 * MINUTE));
    }

    #[test]
    fn jitter_varies_by_tenant_within_epoch() {
        let offsets: std::collections::BTreeSet<_> =
            (0..50).map(|i| tenant_jitter(&tenant(&format!("t{i}")), 5 * MINUTE)).collect();
        assert!(offsets.len() > 40);
        assert!(offsets.iter().all(|o| (0..5 * MINUTE).contains(o)));
    }
}
