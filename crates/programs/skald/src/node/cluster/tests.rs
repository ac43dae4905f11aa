//! Tests that an ingester stays registered as long as it may have unflushed entries.

use std::sync::Arc;
use std::time::Duration;

use skald_cluster::View;
use skald_cluster::quorum::Quorums;
use skald_cluster::view_builder::{Connector, LocalServices, ViewBuilder, ViewPlan};
use skald_cluster::{MemberInfo, Role, State};
use skald_rpc::ingester::FlushProgress;
use skald_storage::announcements::Announcements;
use skald_storage::registry::{Listing, Registration, Registry};
use tokio::time::sleep;

use super::members::is_flushed_through;
use super::registry_watcher::{RegisteredIngesters, RegistryWatcher};

fn member(name: &str, state: State) -> MemberInfo {
    let joining = MemberInfo::new(name, 1, ([127, 0, 0, 1], 7946).into(), &[Role::Ingester]);
    MemberInfo { state, zone: "z".into(), grpc_addr: "127.0.0.1:9095".into(), num_tokens: 4, ..joining }
}

fn registration(name: &str) -> Registration {
    Registration {
        name: name.into(),
        zone: "z".into(),
        started_at: 1,
        generation: 1,
        address: "x".into(),
        ..Registration::default()
    }
}

fn listing(names: &[&str]) -> Listing {
    Listing { registrations: names.iter().map(|name| registration(name)).collect(), ..Listing::default() }
}

fn names(registered: &RegisteredIngesters) -> Vec<&str> {
    registered.iter().map(|r| r.name.as_str()).collect()
}

#[test]
fn keeps_gossiped_ingester_until_next_listing() {
    let mut registered = RegisteredIngesters::default();
    registered.apply_members(&[member("a", State::Active)]);
    assert_eq!(names(&registered), ["a"]);
    // The ingester dies before the next poll.
    registered.apply_members(&[]);
    assert_eq!(names(&registered), ["a"]);
    let registered = RegisteredIngesters::from_listing(listing(&["b"]), &[member("c", State::Joining)]);
    assert_eq!(names(&registered), ["b", "c"]);
    assert!(registered.is_complete());
}

#[test]
fn left_state_overrides_stale_listing() {
    let registered = RegisteredIngesters::from_listing(listing(&["a", "b"]), &[member("a", State::Left)]);
    assert_eq!(names(&registered), ["b"]);
    let registered = RegisteredIngesters::from_listing(listing(&["a"]), &[member("a", State::Stopped)]);
    assert_eq!(names(&registered), ["a"], "a stopped ingester may have unflushed entries");
    for generation in [0, 2] {
        let other_start = MemberInfo { generation, ..member("a", State::Left) };
        assert_eq!(names(&RegisteredIngesters::from_listing(listing(&["a"]), &[other_start])), ["a"]);
    }
}

#[test]
fn joining_ingester_is_acknowledged_once_its_incarnation_is_listed() {
    let members = [member("a", State::Joining), member("b", State::Joining), member("c", State::Active)];
    let registrations = vec![Registration { incarnation: "1".into(), ..registration("a") }];
    let registered =
        RegisteredIngesters::from_listing(Listing { registrations, ..Listing::default() }, &members);
    assert_eq!(registered.acknowledgeable(&members), [members[0].clone(), members[2].clone()]);
}

#[tokio::test(start_paused = true)]
async fn without_gossip_only_an_announcement_causes_a_listing() {
    let period = Duration::from_secs(10);
    let store = Arc::new(object_store::memory::InMemory::new());
    let registry = Registry::new(store.clone());
    registry.register(&registration("a")).await.unwrap();
    let announcements = Announcements::new(store.clone(), period);
    let (_, no_gossip) = tokio::sync::watch::channel(Arc::default());
    let watcher = Arc::new(RegistryWatcher::new(Registry::new(store), no_gossip));
    let listed = watcher.subscribe();

    let changes = async {
        sleep(period).await;
        registry.register(&registration("b")).await.unwrap();
        sleep(period).await;
        assert_eq!(names(&listed.borrow()), ["a"]);
        announcements.wake();
        sleep(period).await;
        assert_eq!(names(&listed.borrow()), ["a", "b"]);
    };
    tokio::select! {
        () = watcher.run(announcements.listen(), Default::default()) => unreachable!(),
        () = changes => {}
    }
}

/// Returns a cluster view with the active ingesters `a` and `b`.
fn view(replication_factor: usize) -> Arc<View> {
    let members = [member("a", State::Active), member("b", State::Active)];
    let mut builder = ViewBuilder::new(Connector::default(), replication_factor);
    Arc::new(builder.build(&ViewPlan::new(&members, &[]), &LocalServices::default()))
}

/// The peers of a dead ingester hold copies of its pushes. It may therefore be deregistered once every peer has
/// flushed all pushes received up to the *horizon*, a time shortly after its death: here, second 100. A peer reports
/// the receive time of its oldest unflushed push.
#[tokio::test]
async fn cleanup_requires_all_peers_flushed() {
    let progress = |name: &str, oldest_stamp| Some(FlushProgress { name: name.into(), oldest_stamp });
    let view = view(3);
    let is_flushed = |reports: &[Option<FlushProgress>]| is_flushed_through(&view, "dead", reports, 100);
    assert!(is_flushed(&[progress("a", None), progress("b", Some(101))]));
    assert!(!is_flushed(&[progress("a", None), progress("b", Some(100))]), "unflushed at the horizon");
    assert!(!is_flushed(&[progress("a", None), None]), "no response");
    assert!(!is_flushed(&[progress("a", None)]), "one ingester not queried");
    assert!(!is_flushed(&[progress("a", None), progress("c", None)]), "response from a different ingester");
}

#[tokio::test]
async fn no_cleanup_without_replication() {
    let progress = |name: &str| Some(FlushProgress { name: name.into(), oldest_stamp: None });
    assert!(!is_flushed_through(&view(1), "dead", &[progress("a"), progress("b")], 100));
}

#[test]
fn ingester_and_its_lost_wals_are_one_missing_replica() {
    let lost = |incarnation: &str| {
        Registration { incarnation: incarnation.into(), ..registration("a") }.for_lost_wal().name
    };
    let quorums = Quorums::new(3);
    assert!(quorums.can_read_without(["a", &lost("1"), &lost("2")]));
    assert!(!quorums.can_read_without(["b", &lost("1")]));
}
