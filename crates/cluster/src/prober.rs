//! Probes over gRPC, as a second opinion on the members that look dead. A healthy cluster sends none.
//!
//! - A member whose heartbeats have stopped stays a member while it answers. The cluster thus outlives blocked gossip.
//! - A suspect that does not answer is *unresponsive*. Unlike its trials, probes go on when this process has no
//!   requests, as is the case once it is no longer [ready](crate::readiness).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use skald_rpc::Probe as _;
use skald_rpc::grpc::ProbeClient;

use crate::calls::is_unreachable;
use crate::member::MemberInfo;
use crate::membership::Membership;
use crate::topology::Topology;
use crate::view_builder::Connector;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_CONCURRENT_PROBES: usize = 256;

/// Probes the silent members and the suspects.
pub struct Prober {
    membership: Arc<Membership>,
    topology: Arc<Topology>,
    connector: Connector,
    unresponsive: Mutex<BTreeSet<String>>,
}

impl Prober {
    /// Creates a prober, which is idle until [`Self::run`].
    pub fn new(membership: Arc<Membership>, topology: Arc<Topology>, connector: Connector) -> Self {
        Self { membership, topology, connector, unresponsive: Mutex::default() }
    }

    /// Returns the names of the members whose last probe failed.
    pub fn unresponsive(&self) -> BTreeSet<String> {
        self.unresponsive.lock().clone()
    }

    /// Probes members until the future is dropped.
    pub async fn run(&self) {
        let mut interval = tokio::time::interval(PROBE_INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        loop {
            interval.tick().await;
            let targets = self.targets();
            self.unresponsive.lock().retain(|name| targets.iter().any(|target| target.name == *name));
            stream::iter(targets)
                .for_each_concurrent(MAX_CONCURRENT_PROBES, |target| self.probe(target))
                .await;
        }
    }

    fn targets(&self) -> Vec<MemberInfo> {
        let view = self.topology.view();
        let health = view.health();
        let suspects =
            [&health.ingesters, &health.queriers, &health.frontends].map(|role| role.suspects()).concat();

        let known = self.membership.known_members().into_iter();
        let doubtful = known.filter(|member| member.is_silent || suspects.contains(&member.info.name));
        doubtful
            .map(|member| member.info)
            .filter(|info| {
                info.state.is_running() && !info.grpc_addr.is_empty() && info.name != self.membership.name()
            })
            .collect()
    }

    async fn probe(&self, target: MemberInfo) {
        if self.responds(&target).await {
            self.unresponsive.lock().remove(&target.name);
        } else {
            self.unresponsive.lock().insert(target.name);
        }
    }

    async fn responds(&self, target: &MemberInfo) -> bool {
        // Use a new connection, because an old one backs off for as long as the outage has lasted.
        let Ok(connection) = self.connector.connect(&target.grpc_addr) else { return false };
        let client = ProbeClient::new(connection);

        match tokio::time::timeout(PROBE_TIMEOUT, client.describe()).await {
            // The address may have passed to another member.
            Ok(Ok(description)) if description.name != target.name => false,
            Ok(Ok(description)) => {
                self.membership.record_probe(target.gossip_addr, &description);
                true
            }
            Ok(Err(error)) => !is_unreachable(&error),
            Err(_) => false,
        }
    }
}
