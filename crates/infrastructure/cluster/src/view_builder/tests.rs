//! Checks, with random and fixed member lists, that writes go only to active ingesters and that reads cover
//! every ingester that may hold entries.

use proptest::prelude::*;
use skald_model::StreamId;

use super::*;

/// Builds a member. If `has_grpc` is set, it advertises a gRPC port that derives from the length of its name,
/// so tests use names such as `bb` and `ccc` to get distinct addresses.
fn member(name: &str, state: State, roles: &[Role], has_grpc: bool) -> MemberInfo {
    let grpc_addr = if has_grpc { format!("127.0.0.1:{}", 9000 + name.len()) } else { String::new() };
    MemberInfo { state, grpc_addr, num_tokens: 16, ..MemberInfo::for_test(name, roles) }
}

fn any_state() -> impl Strategy<Value = State> {
    prop::sample::select(vec![State::Joining, State::Active, State::Leaving, State::Stopped, State::Left])
}

proptest! {
    /// An ingester is *registered* if the object store lists it as possibly holding unflushed entries. The
    /// plan must list each such ingester either as reachable or as absent, so that no read silently omits it.
    #[test]
    fn registered_ingesters_are_reachable_or_absent(
        states in prop::collection::vec((any_state(), any::<bool>(), any::<bool>()), 0..8),
    ) {
        let mut members = Vec::new();
        let mut registered = Vec::new();
        for (i, (state, has_grpc, is_registered)) in states.iter().enumerate() {
            let name = format!("n{i}");
            members.push(member(&name, *state, &[Role::Ingester, Role::Querier, Role::Distributor], *has_grpc));
            if *is_registered {
                registered.push(AbsentIngester { name, zone: String::new() });
            }
        }
        let plan = ViewPlan::new(&members, &registered);
        for r in &registered {
            let is_reachable = plan.ingesters.iter().any(|(m, _)| m.name == r.name);
            prop_assert_eq!(is_reachable, !plan.absent.contains(r));
        }
        for (ring_member, _) in &plan.ingesters {
            let info = members.iter().find(|n| n.name == ring_member.name).unwrap();
            prop_assert!(info.state.is_running() && !info.grpc_addr.is_empty());
            prop_assert_eq!(ring_member.tokens.is_empty(), info.state != State::Active);
        }
        let active = |n: &&MemberInfo| n.state == State::Active;
        prop_assert_eq!(plan.queriers.len(), members.iter().filter(active).filter(|n| !n.grpc_addr.is_empty()).count());
        let distributors = plan.active.get(&Role::Distributor).map_or(0, Vec::len);
        prop_assert_eq!(distributors, members.iter().filter(active).count());
    }
}

#[tokio::test]
async fn joining_and_leaving_ingesters_are_read_only() {
    let members = [
        member("a", State::Active, &[Role::Ingester], true),
        member("bb", State::Leaving, &[Role::Ingester], true),
        member("ccc", State::Active, &[Role::Ingester], true),
        member("dddd", State::Joining, &[Role::Ingester], true),
    ];
    let mut builder = ViewBuilder::new(Connector::default(), 3);
    let view = builder.build(&ViewPlan::new(&members, &[]), &LocalServices::default());
    assert_eq!(view.ingesters().len(), 4);
    for stream in 0..50u64 {
        // The shift moves the number into the high bits of the ID, so that the streams are far apart on the
        // ring.
        let replicas = view.replicas(StreamId(stream << 56), None);
        let names: Vec<_> = replicas.iter().map(|i| view.ingesters()[*i].name.as_str()).collect();
        assert!(names.iter().all(|n| ["a", "ccc"].contains(n)), "{names:?}");
    }
}

#[tokio::test]
async fn stream_share_follows_replication_zones_and_shuffle_shard() {
    let share = |zones: [&str; 4], replication_factor, name, shard_size| {
        let ingester = |name, state| member(name, state, &[Role::Ingester], true);
        let active = ["a", "bb", "ccc", "dddd"].into_iter().zip(zones);
        let mut members: Vec<_> = active
            .map(|(name, zone)| MemberInfo { zone: zone.into(), ..ingester(name, State::Active) })
            .collect();
        members.push(MemberInfo { zone: zones[0].into(), ..ingester("leaving", State::Leaving) });
        let mut builder = ViewBuilder::new(Connector::default(), replication_factor);
        builder.build(&ViewPlan::new(&members, &[]), &LocalServices::default()).stream_share(name, shard_size)
    };
    assert_eq!([1, 3, 5].map(|replicas| share([""; 4], replicas, "a", 0)), [0.25, 0.75, 1.0]);
    assert_eq!(share([""; 4], 1, "a", 2), 0.5);
    assert_eq!(["a", "dddd"].map(|name| share(["x", "x", "y", "z"], 3, name, 0)), [0.5, 1.0]);
}

/// Query frontends may not have discovered a joining ingester yet, even if it is the only one.
#[tokio::test]
async fn sole_ingester_is_writable_only_when_active() {
    let mut builder = ViewBuilder::new(Connector::default(), 1);
    for (state, writable) in [(State::Joining, 0), (State::Active, 1), (State::Leaving, 0)] {
        let members = [member("a", state, &[Role::Ingester], true)];
        let view = builder.build(&ViewPlan::new(&members, &[]), &LocalServices::default());
        assert_eq!((view.ingesters().len(), view.writable_count()), (1, writable));
        assert_eq!(view.replicas(StreamId(7), None).len(), writable);
    }
}

#[tokio::test]
async fn lists_active_frontends_and_uses_local_service() {
    let members = [
        member("a", State::Active, &[Role::QueryFrontend], true),
        member("bb", State::Active, &[Role::QueryFrontend, Role::Compactor], true),
        member("ccc", State::Leaving, &[Role::QueryFrontend, Role::Compactor], true),
    ];
    let mut builder = ViewBuilder::new(Connector::default(), 1);
    let plan = ViewPlan::new(&members, &[]);
    // The test needs some frontend to act as the in-process service of `bb`, so it borrows the gRPC client
    // for `a`.
    let remote = builder.build(&plan, &LocalServices::default()).frontends()[0].service.clone();
    let services = Services { frontend: Some(remote.clone()), ..Services::default() };
    let local = LocalServices { name: "bb".into(), services };
    let view = builder.build(&plan, &local);
    let names: Vec<_> = view.frontends().iter().map(|f| f.name.as_str()).collect();
    assert_eq!(names, ["a", "bb"]);
    assert!(Arc::ptr_eq(&view.frontends()[1].service, &remote));
    assert_eq!(view.active(Role::Compactor), ["bb"]);
}

#[tokio::test]
async fn reuses_connections_and_evicts_unused() {
    let members = |with_b: bool| {
        let mut members = vec![member("a", State::Active, &[Role::Ingester], true)];
        if with_b {
            members.push(member("bb", State::Active, &[Role::Ingester, Role::Querier], true));
        }
        ViewPlan::new(&members, &[])
    };
    let mut builder = ViewBuilder::new(Connector::default(), 3);
    let querier = |view: View| view.queriers()[0].service.clone();
    let first = querier(builder.build(&members(true), &LocalServices::default()));
    let second = querier(builder.build(&members(true), &LocalServices::default()));
    assert!(Arc::ptr_eq(&first, &second));
    builder.build(&members(false), &LocalServices::default());
    assert_eq!(builder.connections.len(), 1);
}

#[test]
fn omits_impaired_role_unless_all_members_share_fault() {
    let roles = [Role::Querier, Role::Ruler];
    let impaired = |name, impaired: &[Role]| MemberInfo {
        impaired: impaired.to_vec(),
        ..member(name, State::Active, &roles, true)
    };

    let plan = ViewPlan::new(&[impaired("a", &roles), impaired("bb", &[Role::Ruler])], &[]);
    assert_eq!(plan.queriers, [Endpoint::new("bb", "127.0.0.1:9002")]);
    assert_eq!(plan.active[&Role::Ruler], ["a", "bb"]);
}
