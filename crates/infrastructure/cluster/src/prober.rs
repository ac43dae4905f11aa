//! Probes over gRPC, as a second opinion on the members that look dead. A healthy cluster sends none.
//!
//! - A member whose heartbeats have stopped stays a member while it answers. The cluster thus outlives blocked gossip.
//! - So does a registered ingester that gossip has not reported.
//! - A suspect that does not answer is *unresponsive*. Unlike its trials, probes go on when this process has no
//!   requests, as is the case once it is no longer [ready](crate::readiness).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use skald_rpc::Probe as _;
use skald_rpc::grpc::ProbeClient;

use crate::calls::is_unreachable;
use crate::membership::Membership;
use crate::topology::Topology;
use crate::view_builder::Connector;
use crate::watcher::KnownMember;

/// How soon a member is probed once it is in doubt.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The gRPC addresses of members, by name.
pub type Addresses = BTreeMap<String, String>;

/// Probes the silent members and the suspects.
pub struct Prober {
    membership: Arc<Membership>,
    topology: Arc<Topology>,
    connector: Connector,
    registered: Mutex<Addresses>,
    unresponsive: Mutex<BTreeSet<String>>,
}

impl Prober {
    /// Creates a prober, which is idle until [`Self::run`].
    pub fn new(membership: Arc<Membership>, topology: Arc<Topology>, connector: Connector) -> Self {
        Self { membership, topology, connector, registered: Mutex::default(), unresponsive: Mutex::default() }
    }

    /// Sets the addresses in the ingester registry.
    pub fn set_registered(&self, ingesters: Addresses) {
        *self.registered.lock() = ingesters;
    }

    /// Returns the names of the members whose last probe failed.
    pub fn unresponsive(&self) -> BTreeSet<String> {
        self.unresponsive.lock().clone()
    }

    /// Probes members until the future is dropped. Each has at most one probe at a time, and delays no other.
    pub async fn run(&self) {
        let mut checks = checks();
        let mut probes = FuturesUnordered::new();
        let mut in_progress = BTreeSet::new();

        loop {
            tokio::select! {
                Some(name) = probes.next() => {
                    in_progress.remove(&name);
                    continue;
                }
                _ = checks.tick() => {}
            }

            let targets = self.targets();
            self.unresponsive.lock().retain(|name| targets.contains_key(name));
            for (name, address) in targets {
                if in_progress.insert(name.clone()) {
                    probes.push(async move {
                        join(self.probe(name.clone(), address), tokio::time::sleep(PROBE_INTERVAL)).await;
                        name
                    });
                }
            }
        }
    }

    fn targets(&self) -> Addresses {
        let view = self.topology.view();
        let health = view.health();
        let suspects =
            [&health.ingesters, &health.queriers, &health.frontends].map(|role| role.suspects()).concat();

        let mut targets = self.registered.lock().clone();
        for KnownMember { info, alive, is_silent, .. } in self.membership.known_members() {
            let is_doubtful = info.state.is_running() && (is_silent || suspects.contains(&info.name));
            // The registry matters only for an ingester that seems dead, which may have restarted elsewhere.
            if alive {
                targets.remove(&info.name);
            }
            if is_doubtful {
                targets.entry(info.name).or_insert(info.grpc_addr);
            }
        }

        targets.retain(|name, address| !address.is_empty() && name != self.membership.name());
        targets
    }

    async fn probe(&self, name: String, address: String) {
        if self.responds(&name, &address).await {
            self.unresponsive.lock().remove(&name);
        } else {
            self.unresponsive.lock().insert(name);
        }
    }

    async fn responds(&self, name: &str, address: &str) -> bool {
        // Use a new connection, because an old one backs off for as long as the outage has lasted.
        let Ok(connection) = self.connector.connect(address) else { return false };
        let client = ProbeClient::new(connection);

        match tokio::time::timeout(PROBE_TIMEOUT, client.describe()).await {
            // The address may have passed to another member.
            Ok(Ok(description)) if description.name != name => false,
            Ok(Ok(description)) => {
                self.membership.record_probe(&description);
                true
            }
            Ok(Err(error)) => !is_unreachable(&error),
            Err(_) => false,
        }
    }
}

/// Returns a timer for checks of health. Those that start together stay in step, and so share a wakeup.
pub fn checks() -> tokio::time::Interval {
    let mut checks = tokio::time::interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    checks
}
