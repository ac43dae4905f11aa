//! What the evaluation of a group works with.

use std::sync::Arc;
use std::time::Duration;

use skald_cluster::Ownership;
use skald_model::{Error, Result, TenantId, TenantLimits};
use skald_monitor::Feed;
use skald_notifications::Channels;
use skald_rpc::deletes::DeleteRequests;
use skald_runtime::{Clock, FairQueue, KeyedLogThrottle};

use super::Group;
use crate::evaluator::Evaluator;
use crate::metrics::GroupMetrics;
use crate::notifier::Notifier;
use crate::remote_write::RemoteWriter;
use crate::routing::Receivers;
use crate::state_store::StateStore;

/// Services and settings shared by all rule groups.
#[derive(Clone)]
pub(crate) struct GroupContext {
    pub(crate) ownership: Ownership,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) limits: Arc<dyn TenantLimits>,
    /// Fair queue that limits concurrent rule queries across tenants.
    pub(crate) queue: FairQueue<TenantId>,
    pub(crate) max_concurrent: usize,
    pub(crate) writer: Arc<RemoteWriter>,
    pub(crate) notifier: Arc<Notifier>,
    pub(crate) feed: Option<Arc<Feed>>,
    pub(crate) channels: Arc<Channels>,
    /// Limits the warnings of alerts that reach nobody.
    pub(crate) warning_throttle: Arc<KeyedLogThrottle>,
    pub(crate) state_store: Arc<StateStore>,
    pub(crate) deletes: Option<Arc<dyn DeleteRequests>>,
    /// How far back missed evaluations are backfilled.
    pub(crate) outage_tolerance: Duration,
    pub(crate) resend_delay: Duration,
    /// A new rule only looks back if its `for` duration is at least this long.
    pub(crate) grace_period: Duration,
}

impl GroupContext {
    pub(crate) fn feed(&self) -> Result<&Feed> {
        self.feed.as_deref().ok_or_else(|| Error::invalid("this ruler cannot follow subscriptions"))
    }

    pub(crate) fn receivers(&self, tenant: &TenantId) -> Receivers {
        Receivers {
            channels: self.channels.for_tenant(tenant),
            has_alertmanager: self.notifier.has_alertmanager(tenant),
        }
    }
}

/// The task that evaluates one group.
pub(crate) struct GroupRunner {
    pub(crate) group: Arc<Group>,
    pub(crate) evaluator: Evaluator,
    pub(crate) context: GroupContext,
    pub(crate) metrics: GroupMetrics,
}
