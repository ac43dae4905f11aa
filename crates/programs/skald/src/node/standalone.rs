//! The cluster view and member list of a standalone process, which is its own only member.
//!
//! Roles find each other through a [`View`], a snapshot of the members and their services, so a standalone
//! process needs one too.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use skald_api::cluster::{MemberStatus, Members};
use skald_cluster::ring::RingMember;
use skald_cluster::topology::Member;
use skald_cluster::{Role, State, Topology, View};
use skald_ingester::Ingester;
use skald_model::{Error, Kind, Result};
use skald_rpc::grpc::Services;
use skald_runtime::Clock;
use skald_storage::registry::Registry;
use tokio::sync::watch;

use super::cluster::registry_watcher::{RegisteredIngesters, RegistryWatcher};
use super::context::NodeContext;
use super::presence::{SuspectedLosses, Suspicion};

/// The member name of a standalone process.
pub(super) const MEMBER_NAME: &str = "local";
const LIST_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Publishes the view of the local `services`, and again whenever the lost periods change. Even the first view has all of
/// them, including the suspected ones.
///
/// The entries of the ingesters that a cluster has left registered are missing too, unless `ingester` has the WAL. Those
/// ingesters may return, so their periods are never recorded.
pub(super) async fn publish(
    context: &NodeContext,
    services: Services,
    ingester: Option<Arc<Ingester>>,
    mut suspicions: SuspectedLosses,
) -> anyhow::Result<()> {
    let topology = context.topology.clone();
    let ingester_name = context.ingester_name.clone();
    let roles = context.targets.roles();
    let started_at = context.clock.now();
    let publish_view = move |listed: &RegisteredIngesters, suspected: &Suspicion| {
        let mut lost_periods = [&listed.lost_periods[..], &suspected.periods].concat();
        if let Some(ingester) = &ingester {
            let missing = listed.iter().filter(|registration| !ingester.instance().holds_wal(registration));
            lost_periods.extend(missing.map(|registration| registration.lost_period(started_at)));
        }
        let view = view(&services, ingester_name.as_deref(), &roles);
        topology.publish(view.with_lost_periods(lost_periods).with_duplicate(suspected.has_duplicate));
    };

    let (_, no_gossip) = watch::channel(Arc::default());
    let watcher = Arc::new(RegistryWatcher::new(Registry::new(context.catalog.store().clone()), no_gossip));
    let listener = context.announcements.listen();
    watcher.poll().await.context("failed to list the lost periods")?;
    let mut listed = watcher.subscribe();
    let mut suspected = suspicions.recv().await.unwrap_or_default();
    publish_view(&listed.borrow(), &suspected);

    let polling = watcher.clone();
    context.tasks.spawn("registry-watcher", move |token| polling.run(listener, token));
    context.tasks.spawn_cancellable("lost-periods", async move {
        loop {
            tokio::select! {
                // `watcher` keeps the channel open.
                _ = listed.changed() => {}
                Some(next) = suspicions.recv() => {
                    // Queries keep warning of a suspected period until the listing has it, if it was confirmed.
                    suspected.periods.extend(&next.periods);
                    suspected.has_duplicate |= next.has_duplicate;
                    publish_view(&listed.borrow(), &suspected);
                    while watcher.poll().await.is_err() {
                        tokio::time::sleep(LIST_RETRY_DELAY).await;
                    }
                    suspected = next;
                }
            }
            publish_view(&listed.borrow(), &suspected);
        }
    });
    Ok(())
}

/// Builds a view that contains only the local `services`. The ingester keeps its own name.
fn view(services: &Services, ingester_name: Option<&str>, roles: &[Role]) -> View {
    let name = ingester_name.unwrap_or(MEMBER_NAME).to_owned();
    let ring_member = RingMember { name, zone: String::new(), tokens: vec![0] };
    let ingester = services.ingester.clone().map(|service| (ring_member, service));
    let querier = services.querier.clone().map(|service| Member { name: MEMBER_NAME.into(), service });
    let frontend = services.frontend.clone().map(|service| Member { name: MEMBER_NAME.into(), service });

    let replication_factor = 1;
    let mut view = View::new(Vec::from_iter(ingester), Vec::from_iter(querier), replication_factor)
        .with_frontends(Vec::from_iter(frontend));
    for &role in roles {
        view = view.with_active(role, vec![MEMBER_NAME.to_owned()]);
    }
    view
}

/// The member list of a standalone process.
pub(super) struct StandaloneMembers {
    pub(super) topology: Arc<Topology>,
    pub(super) roles: Vec<Role>,
    pub(super) http: SocketAddr,
    pub(super) clock: Arc<dyn Clock>,
}

#[async_trait]
impl Members for StandaloneMembers {
    fn members(&self) -> Vec<MemberStatus> {
        let view = self.topology.view();
        let ring_member = view.ring().members().first();
        vec![MemberStatus {
            name: ring_member.map_or_else(|| MEMBER_NAME.to_owned(), |member| member.name.clone()),
            roles: self.roles.iter().map(|role| role.name().to_owned()).collect(),
            state: State::Active.name().to_owned(),
            is_alive: true,
            is_local: true,
            http: self.http.to_string(),
            tokens: ring_member.map_or_default(|member| member.tokens.clone()),
            ownership: view.ring().ownership().first().copied().unwrap_or_default(),
            last_heartbeat: self.clock.now(),
            ..MemberStatus::default()
        }]
    }

    async fn forget(&self, name: &str) -> Result<()> {
        let message = format!("ingester {name:?} is not registered: this process is standalone");
        Err(Error::new(Kind::NotFound, message))
    }
}
