//! Decides whether a member should leave its work to its peers. This module does no I/O.
//!
//! A role is *impaired* on a member that lacks something which the role needs. The member publishes this by gossip,
//! and *stands down* if another member is better off: it fails `/ready`, is no longer called, and owns no work. If all
//! members of a role are impaired, as in an outage of the bucket, they all stay.

use std::collections::BTreeSet;

use crate::member::{Role, State};
use crate::topology::View;
use crate::watcher::KnownMember;

/// What a role lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Impairment {
    /// Access to the tables.
    #[error("requests to the object store fail or are slow")]
    Store,
    /// A read quorum, or a write quorum.
    #[error("too few ingesters respond")]
    Ingesters,
    /// A querier for its tasks.
    #[error("no querier responds")]
    Queriers,
    /// A query frontend for its rules.
    #[error("no query frontend responds")]
    Frontends,
}

/// What a member knows about its dependencies.
pub struct Dependencies<'a> {
    /// Its view of the cluster.
    pub view: &'a View,
    /// The members of the view whose last [probe](crate::prober) failed.
    pub unresponsive: &'a BTreeSet<String>,
    /// Whether the object store responds in time.
    pub has_store: bool,
}

impl Dependencies<'_> {
    /// Returns what keeps `role` from working, if anything.
    pub fn impairment(&self, role: Role) -> Option<Impairment> {
        match role {
            Role::Distributor => (!self.has_write_quorum()).then_some(Impairment::Ingesters),
            // An ingester accepts pushes without the store, and no peer can serve its entries in its place.
            Role::Ingester => None,
            // This comes before the store: a frontend that reaches no members cannot forward its queries either.
            Role::QueryFrontend if !self.has_read_quorum() => Some(Impairment::Ingesters),
            _ if !self.has_store => Some(Impairment::Store),
            Role::QueryFrontend if !self.has_responsive(Role::Querier) => Some(Impairment::Queriers),
            Role::Ruler if !self.has_responsive(Role::QueryFrontend) => Some(Impairment::Frontends),
            Role::Querier | Role::QueryFrontend | Role::Compactor | Role::Ruler => None,
        }
    }

    /// Write-through does not count, unless the cluster is too small for a quorum. It is slow, and the ingesters that
    /// are left on this side of a partition may not reach the store.
    fn has_write_quorum(&self) -> bool {
        let quorums = self.view.quorums();
        let size = quorums.write_quorum().size;
        let registered = self.view.ingesters().len() + self.view.absent().len();

        let responsive =
            self.view.active(Role::Ingester).iter().filter(|name| !self.unresponsive.contains(*name));
        let domains: BTreeSet<_> = responsive.map(|name| quorums.write_domain(name)).collect();
        domains.len() >= if registered >= size { size } else { 1 }
    }

    fn has_read_quorum(&self) -> bool {
        let ingesters = self.view.ingesters();
        let missing =
            (0..ingesters.len()).filter(|index| self.unresponsive.contains(&ingesters[*index].name));
        self.view.has_read_quorum_without(missing)
    }

    fn has_responsive(&self, role: Role) -> bool {
        self.view.active(role).iter().any(|name| !self.unresponsive.contains(name))
    }
}

/// Why a member stands down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StandDown {
    /// A peer can do the work.
    ForPeer,
    /// It has lost contact with its peers and with most of the cluster, so the fault is probably its own.
    CutOff,
}

/// A query frontend that stands down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handover {
    /// Its name.
    pub member: String,
    /// What it lacks.
    pub cause: Impairment,
}

/// Decides whether the member `name`, on which `role` is impaired, stands down. `previous` is the last decision.
pub fn should_stand_down(
    name: &str,
    role: Role,
    members: &[KnownMember],
    has_store: bool,
    previous: Option<StandDown>,
) -> Option<StandDown> {
    let peers = || active(members).filter(|member| member.info.name != name && member.info.has_role(role));
    if peers().any(|peer| peer.alive) {
        return peers().any(|peer| peer.alive && peer.info.can_take_over(role)).then_some(StandDown::ForPeer);
    }

    let is_at_fault = is_on_losing_side(members, has_store);
    // Gossip forgets the members that it cannot reach, which does not end the partition.
    let is_cut_off = previous == Some(StandDown::CutOff) || (is_at_fault && peers().next().is_some());
    is_cut_off.then_some(StandDown::CutOff)
}

/// Returns `true` if less than half of the active `members` are alive. In an even split, the side without the store loses.
pub fn is_on_losing_side(members: &[KnownMember], has_store: bool) -> bool {
    let alive = active(members).filter(|member| member.alive).count();
    let lost = active(members).count() - alive;
    alive < lost || (alive == lost && !has_store)
}

fn active(members: &[KnownMember]) -> impl Iterator<Item = &KnownMember> {
    members.iter().filter(|member| member.info.state == State::Active)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::MemberInfo;
    use crate::view_builder::{Connector, LocalServices, ViewBuilder, ViewPlan};

    const ROLE: Role = Role::QueryFrontend;

    fn member(name: &str, role: Role, alive: bool) -> KnownMember {
        KnownMember { info: MemberInfo::for_test(name, &[role]), alive, is_silent: !alive, last_heartbeat: 0 }
    }

    /// Decides for the frontend `self`, in a cluster with three ingesters.
    fn stands_down(peer: Option<KnownMember>, are_ingesters_alive: bool) -> bool {
        let mut members = vec![member("self", ROLE, true)];
        members.extend(["a", "b", "c"].map(|name| member(name, Role::Ingester, are_ingesters_alive)));
        members.extend(peer);
        should_stand_down("self", ROLE, &members, true, None).is_some()
    }

    #[test]
    fn stands_down_only_for_better_peer() {
        let mut impaired = member("peer", ROLE, true);
        impaired.info.impaired = vec![ROLE];

        assert!(stands_down(Some(member("peer", ROLE, true)), true));
        assert!(!stands_down(Some(impaired.clone()), true));
        assert!(!stands_down(Some(impaired), false));
        assert!(!stands_down(Some(member("peer", ROLE, false)), true));
        assert!(!stands_down(None, false));
    }

    #[tokio::test]
    async fn distributor_needs_ingesters_in_two_zones() {
        let impairment = |unresponsive: &[&str]| {
            let members = ["a1", "a2", "b1"].map(|name| MemberInfo {
                zone: name[..1].into(),
                grpc_addr: "127.0.0.1:9095".into(),
                ..MemberInfo::for_test(name, &[Role::Ingester])
            });
            let view = ViewBuilder::new(Connector::default(), 3)
                .build(&ViewPlan::new(&members, &[]), &LocalServices::default());
            let unresponsive = unresponsive.iter().map(|name| (*name).to_owned()).collect();
            Dependencies { view: &view, unresponsive: &unresponsive, has_store: false }
                .impairment(Role::Distributor)
        };
        assert_eq!(impairment(&["a1"]), None);
        assert_eq!(impairment(&["b1"]), Some(Impairment::Ingesters));
    }

    #[test]
    fn store_decides_even_split() {
        let members = [member("self", ROLE, true), member("peer", ROLE, false)];
        assert_eq!(should_stand_down("self", ROLE, &members, true, None), None);
        assert_eq!(should_stand_down("self", ROLE, &members, false, None), Some(StandDown::CutOff));
    }

    #[test]
    fn isolated_member_stands_down_until_it_hears_from_peer() {
        assert!(stands_down(Some(member("peer", ROLE, false)), false));

        let alone =
            |previous| should_stand_down("self", ROLE, &[member("self", ROLE, true)], true, Some(previous));
        assert_eq!(alone(StandDown::CutOff), Some(StandDown::CutOff));
        assert_eq!(alone(StandDown::ForPeer), None);
    }
}
