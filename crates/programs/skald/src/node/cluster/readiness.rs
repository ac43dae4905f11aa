//! What `/ready` reports for a member of a cluster. [`skald_cluster::readiness`] has the rules for standing down.

use std::collections::BTreeMap;
use std::time::Duration;

use skald_api::cluster::Startup;
use skald_cluster::readiness::{Dependencies, Handover, Impairment, StandDown, should_stand_down};
use skald_cluster::{KnownMember, Role, State};
use skald_model::time::TimestampExt as _;
use skald_rpc::health::{Condition, Fault};
use tokio::time::{Instant, sleep};

use super::Cluster;

const WAIT_INTERVAL: Duration = Duration::from_millis(20);
/// A member that the others do not know after this long is cut off from them, and reports what it sees.
const MAX_DISCOVERY: Duration = Duration::from_secs(15);

/// The inputs of [`Cluster::not_ready_reason`] that change while the member is active.
#[derive(Default)]
pub(super) struct Readiness {
    /// Whether the other members have acknowledged that this one is active.
    is_known: bool,
    /// Whether its roles have once had all that they need. From then on, only standing down makes it unready.
    was_ready: bool,
    impaired: BTreeMap<Role, ImpairedRole>,
}

struct ImpairedRole {
    impairment: Impairment,
    since: Instant,
    stand_down: Option<StandDown>,
}

impl Cluster {
    /// Returns why this process is not ready, or `None` if it is ready.
    pub(in crate::node) fn not_ready_reason(&self) -> Option<String> {
        match *self.state.borrow() {
            State::Joining => return Some("joining the cluster".into()),
            State::Active => {}
            State::Leaving | State::Stopped | State::Left => return Some("leaving the cluster".into()),
        }

        let mut readiness = self.readiness.lock();
        if !readiness.was_ready {
            if !readiness.is_known && self.membership.is_refused() {
                return Some("refused by memberlist.join_members, who use a different object store".into());
            }
            if let Some(reason) = self.missing_dependency() {
                return Some(reason);
            }
            if !readiness.is_known {
                return Some("joining the cluster: waiting for the other members to know this one".into());
            }
            readiness.was_ready = true;
        }

        let (role, impaired) =
            readiness.impaired.iter().find(|(_, impaired)| impaired.stand_down.is_some())?;
        Some(format!("leaving the role {} to other members: {}", role.name(), impaired.impairment))
    }

    pub(super) fn startup_phase(&self) -> Startup {
        // This notices if the member has become ready.
        self.not_ready_reason();
        let readiness = self.readiness.lock();
        if readiness.was_ready {
            Startup::Finished
        } else if !readiness.is_known && self.started.elapsed() < MAX_DISCOVERY {
            Startup::Discovering
        } else {
            Startup::Waiting
        }
    }

    /// Returns a condition for each impaired role.
    pub(in crate::node) fn conditions(&self) -> Vec<Condition> {
        let condition = |impaired: &ImpairedRole| Condition {
            since: Some(self.clock.now().minus(impaired.since.elapsed())),
            ..Condition::new(Fault::StandingDown, impaired.impairment.to_string())
        };
        self.readiness.lock().impaired.values().map(condition).collect()
    }

    fn missing_dependency(&self) -> Option<String> {
        let view = self.topology.view();
        let writable = view.writable_count();
        let needed = self.min_writable;
        if self.roles.contains(&Role::Distributor) && writable < needed {
            return Some(format!("too few active ingesters for writes: need {needed}, have {writable}"));
        }

        if self.roles.contains(&Role::QueryFrontend) {
            if view.queriers().is_empty() {
                return Some("no querier has been discovered yet".into());
            }
            if !view.is_complete() {
                return Some("the ingester registry has not been loaded yet".into());
            }
        }
        None
    }

    /// Waits until the other members route requests to this one, which must be active.
    pub(super) async fn become_known(&self) {
        self.wait_for_peers().await;
        self.membership.wait_until_known().await;
        self.readiness.lock().is_known = true;
    }

    /// Waits until this process knows the other members, or can assume that it is the first.
    async fn wait_for_peers(&self) {
        loop {
            if let Some(met_at) = self.membership.first_contact() {
                return tokio::time::sleep_until(met_at + self.membership.propagation_delay()).await;
            }

            // After a restart of the whole cluster, the registry lists ingesters that are waiting for their turn.
            let view = self.topology.view();
            let may_be_first =
                self.roles.contains(&Role::Ingester) || (view.is_complete() && view.absent().is_empty());
            if may_be_first
                && !self.membership.is_refused()
                && self.started.elapsed() >= self.lifecycler.join_after
            {
                return;
            }
            sleep(WAIT_INTERVAL).await;
        }
    }

    /// Publishes which roles are impaired, and decides whether they stand down, until the future is dropped.
    pub(super) async fn run_health_checks(&self) {
        let mut checks = skald_cluster::prober::checks();
        let mut impaired_peers = 0;
        loop {
            checks.tick().await;
            if !self.readiness.lock().is_known {
                continue;
            }

            let members = self.membership.known_members();
            let is_impaired_peer =
                |member: &&KnownMember| member.info.name != self.name() && !member.info.impaired.is_empty();
            let previous =
                std::mem::replace(&mut impaired_peers, members.iter().filter(is_impaired_peer).count());
            if impaired_peers > previous {
                self.store_monitor.request_probe();
            }

            let impaired = self.check_roles(&members);
            self.membership.set_impaired(&impaired).await;
        }
    }

    /// Updates the state of each role, and returns the impaired ones.
    fn check_roles(&self, members: &[KnownMember]) -> Vec<Role> {
        let dependencies = Dependencies {
            view: &self.topology.view(),
            unresponsive: &self.prober.unresponsive(),
            has_store: self.store_monitor.is_reachable(),
        };
        let mut readiness = self.readiness.lock();

        for &role in &self.roles {
            let previous = readiness.impaired.remove(&role);
            let last_decision = previous.as_ref().and_then(|previous| previous.stand_down);
            let current = dependencies.impairment(role).map(|impairment| {
                let since = previous.map_or_else(Instant::now, |previous| previous.since);
                // Members that share a fault must hear of each other's before they decide.
                let may_decide = since.elapsed() >= self.membership.propagation_delay();
                let stand_down = if may_decide {
                    should_stand_down(self.name(), role, members, dependencies.has_store, last_decision)
                } else {
                    None
                };
                ImpairedRole { impairment, since, stand_down }
            });

            let standing_down = current.as_ref().filter(|current| current.stand_down.is_some());
            let cause = standing_down.map(|current| current.impairment);
            self.report_role(role, last_decision.is_some(), cause);
            readiness.impaired.extend(current.map(|current| (role, current)));
        }
        readiness.impaired.keys().copied().collect()
    }

    /// Acts on whether `role` stands down, which it does if there is a `cause`.
    fn report_role(&self, role: Role, was_standing_down: bool, cause: Option<Impairment>) {
        match (was_standing_down, cause) {
            (false, Some(reason)) => {
                tracing::warn!(role = role.name(), %reason, "leaving this role to other members");
            }
            (true, None) => tracing::info!(role = role.name(), "resuming this role"),
            _ => {}
        }

        self.metrics.set_standing_down(role, cause.is_some());
        if role == Role::QueryFrontend {
            self.topology
                .set_frontend_handover(cause.map(|cause| Handover { member: self.name().to_owned(), cause }));
        }
    }
}
