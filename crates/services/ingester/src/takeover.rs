//! Replica order and takeover: decides which replica flushes a stream, and when.
//!
//! The replicas of a stream are ordered; see [`RingOrder`]. The primary (position 0) flushes the stream as soon as its
//! memtable is sealed. The replica at position `n` waits `n` times the takeover delay, and then flushes the pushes
//! that no block lists as flushed (see [`crate::push_lists`]). An unreplicated ingester has position 0 for all
//! streams, so never waits.
//!
//! The wait starts over when another replica flushes earlier pushes of the stream. A primary that is behind is usually short of CPU,
//! and a takeover would make it discard the block that it is building.

use std::sync::Arc;
use std::time::Duration;

use skald_cluster::Topology;
use skald_model::{StreamId, TenantId, TenantLimits};

/// Caps the takeover delay during a forced flush, during shutdown, and under memory pressure.
const MAX_URGENT_DELAY: Duration = Duration::from_secs(5);

/// Determines an ingester's position among the replicas of each stream.
pub trait ReplicaOrder: Send + Sync + 'static {
    /// Returns this ingester's positions for the tenant's streams under the current ring. The primary has position
    /// 0. If this ingester is no longer a replica of a stream, its position is the number of replicas.
    fn position_fn(&self, tenant: &TenantId) -> PositionFn;
}

/// Maps a stream to this ingester's position among its replicas.
pub type PositionFn = Box<dyn Fn(StreamId) -> usize + Send>;

/// Orders the replicas that the ring assigns, in an order that depends only on the tenant.
///
/// In ring order, every ingester would be the primary of a third of its streams, and would write a small block
/// for each memtable. With one order for all streams, a few ingesters write large blocks, and the others none.
pub struct RingOrder {
    /// The cluster membership.
    pub topology: Arc<Topology>,
    /// Provides each tenant's shuffle shard size.
    pub limits: Arc<dyn TenantLimits>,
    /// This ingester's name on the ring.
    pub name: String,
}

impl ReplicaOrder for RingOrder {
    fn position_fn(&self, tenant: &TenantId) -> PositionFn {
        let view = self.topology.view();
        if view.replication_factor() == 1 {
            return Box::new(|_| 0);
        }

        let shard_size = self.limits.for_tenant(tenant).ingestion_tenant_shard_size;
        let shuffle_shard = view.shuffle_shard(tenant, shard_size);
        let own_index = view.ingesters().iter().position(|member| member.name == self.name);

        let mut priorities = vec![0; view.ingesters().len()];
        let names = view.ingesters().iter().map(|member| member.name.as_str());
        for (priority, index) in
            skald_cluster::rendezvous::preference_order(tenant.as_str(), names).enumerate()
        {
            priorities[index] = priority;
        }

        Box::new(move |stream| {
            let replicas = view.replicas(stream, shuffle_shard.as_ref());
            match own_index.filter(|own| replicas.contains(own)) {
                Some(own) => replicas.iter().filter(|other| priorities[**other] < priorities[own]).count(),
                None => replicas.len(),
            }
        })
    }
}

/// How long a replica waits per position before flushing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TakeoverDelay {
    normal: Duration,
    urgent: Duration,
}

impl TakeoverDelay {
    /// Derives the delays from `takeover_after`. If `is_urgent`, the capped delay applies to all memtables.
    pub(crate) fn new(configured: Duration, is_urgent: bool) -> Self {
        let urgent = configured.min(MAX_URGENT_DELAY);
        Self { normal: if is_urgent { urgent } else { configured }, urgent }
    }

    /// Returns `true` if the replica at `position` should flush a stream for which it has `waited`. `is_urgent`
    /// selects the capped delay, for a memtable that a caller is waiting for.
    pub(crate) fn has_elapsed(&self, waited: Duration, position: usize, is_urgent: bool) -> bool {
        let delay = if is_urgent { self.urgent } else { self.normal };
        waited >= delay.saturating_mul(u32::try_from(position).unwrap_or(u32::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_scales_with_position() {
        let second = Duration::from_secs(1);
        let takeover = TakeoverDelay::new(30 * second, false);
        // The arguments are the age of the memtable, the position, and whether the flush is urgent.
        assert!(takeover.has_elapsed(Duration::ZERO, 0, false), "the primary never waits");
        assert!(!takeover.has_elapsed(29 * second, 1, false) && takeover.has_elapsed(30 * second, 1, false));
        assert!(!takeover.has_elapsed(59 * second, 2, false) && takeover.has_elapsed(60 * second, 2, false));
        assert!(takeover.has_elapsed(5 * second, 1, true), "a forced flush shortens the delay");
        assert!(TakeoverDelay::new(30 * second, true).has_elapsed(5 * second, 1, false));
    }
}
