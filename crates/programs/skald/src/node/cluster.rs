//! Cluster membership of this process: discovery, the cluster view, and the join and leave protocols.
//!
//! [`Topology`] holds this process's current view of the members and their clients. Queries count an absent
//! ingester as a missing replica.
//!
//! An ingester starts with the [`Guarantee`] that holds for the entries in its WAL, and strengthens it once those
//! are flushed.
//!
//! A joining process is visible through gossip but receives no calls. It becomes active after it has replayed
//! its WAL, started its services and, if it is an ingester, registered in the object store. A leaving process
//! rejects writes, flushes its entries, deregisters, and announces that it has left; see
//! [`super::lifecycle`].

mod generation;
mod identity;
mod lease;
mod members;
mod metrics;
mod readiness;
pub(super) mod registry_watcher;
mod store_monitor;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::{FutureExt as _, join, join_all, join4};
use identity::StoredIdentity;
use metrics::ViewMetrics;
use parking_lot::Mutex;
use prometheus::Registry;
use readiness::Readiness;
use registry_watcher::RegistryWatcher;
use skald_cluster::membership::{Identity, ListenAddresses, random_name};
use skald_cluster::prober::Prober;
use skald_cluster::quorum::Guarantee;
use skald_cluster::quorum::Quorums;
use skald_cluster::readiness::is_on_losing_side;
use skald_cluster::view_builder::{Connector, LocalServices, ViewBuilder, ViewPlan};
use skald_cluster::{
    ClusterId, LifecyclerConfig, MemberInfo, Membership, PeerTokens, Role, State, Topology, View,
};
use skald_ingester::Ingester;
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use skald_rpc::grpc::Services;
use skald_runtime::grpc::MessageLimits;
use skald_runtime::tls::ClientTls;
use skald_runtime::{Backoff, CancellationToken, Clock, Tasks};
use skald_server_config::Config;
use skald_server_config::target::Targets;
use skald_storage::announcements::Listener;
use skald_storage::presence::StandaloneWals;
use skald_storage::registry::Registration;
use skald_storage::store::MeteredStore;
use store_monitor::StoreMonitor;
use tokio::sync::watch;
use tokio::time::Instant;

/// Ring tokens per ingester, the same as in Loki.
const NUM_TOKENS: usize = 128;
/// How long a restarted ingester waits for its peers to flush.
const PEER_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
const REGISTER_BACKOFF: Backoff = Backoff { min: Duration::from_millis(100), max: Duration::from_secs(5) };

/// Network settings for communicating with other members.
pub(super) struct NetworkOptions {
    /// The bound HTTP port, which is advertised through gossip.
    pub(super) http_port: u16,
    /// TLS for outgoing gRPC calls.
    pub(super) client_tls: Option<ClientTls>,
    /// The tokens that authenticate outgoing gRPC calls.
    pub(super) tokens: PeerTokens,
}

/// What a process leaves behind when it leaves the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Departure {
    /// The process has no unflushed entries, so queries do not need it anymore.
    Flushed,
    /// Its ingester stays registered, and may have unflushed entries.
    Unflushed,
}

/// This process's membership in the cluster.
pub(super) struct Cluster {
    membership: Arc<Membership>,
    registry_watcher: Arc<RegistryWatcher>,
    standalone_wals: Arc<StandaloneWals>,
    prober: Prober,
    connector: Connector,
    store_monitor: StoreMonitor,
    pub(super) topology: Arc<Topology>,
    /// `None` if the store has no ID, and this process may not write one.
    pub(super) id: Option<ClusterId>,
    started: Instant,
    clock: Arc<dyn Clock>,
    roles: Vec<Role>,
    lifecycler: LifecyclerConfig,
    /// The minimum number of active ingesters needed to acknowledge a push.
    min_writable: usize,
    /// How long a distributor waits for an ingester.
    push_timeout: Duration,
    /// The services of this process, which the view calls directly instead of through gRPC.
    local: watch::Sender<LocalServices>,
    state: watch::Sender<State>,
    readiness: Mutex<Readiness>,
    /// See [`Self::dismissed`].
    dismissed: Mutex<BTreeSet<String>>,
    metrics: ViewMetrics,
}

impl Cluster {
    /// Starts gossip and the background tasks. `name` is the name of the local ingester, if any, and becomes the
    /// member name.
    pub(super) async fn start(
        config: &Config,
        name: Option<String>,
        network: NetworkOptions,
        store: MeteredStore,
        clock: Arc<dyn Clock>,
        metrics_registry: &Registry,
        tasks: &Tasks,
    ) -> Result<Arc<Self>> {
        let stored_identity =
            StoredIdentity::load(store.store.clone()).await.context("failed to read the cluster ID")?;
        let id = stored_identity.id();
        let identity = identity(config, name, id, clock.now())?;
        let roles = identity.roles.clone();
        let local = LocalServices { name: identity.name.clone(), ..LocalServices::default() };

        let addresses = ListenAddresses {
            instance_addr: config.common.instance_addr.clone(),
            grpc_listen_address: config.server.grpc_listen_address.clone(),
            http_port: network.http_port,
        };
        let membership = Membership::start(
            &config.memberlist,
            &addresses,
            identity,
            clock.clone(),
            metrics_registry,
            tasks,
        )
        .await
        .context("failed to join the cluster")?;

        let replication_factor = config.common.replication_factor;
        let write_quorum = Quorums::new(replication_factor).write_quorum();
        let standalone_wals = Arc::new(StandaloneWals::new(store.store.clone(), clock.now()));
        let ingester_registry = skald_storage::registry::Registry::new(store.store);
        let registry_watcher = RegistryWatcher::new(ingester_registry, membership.members())
            .with_standalone_wals(standalone_wals.clone());
        let topology = Topology::new(View::new(Vec::new(), Vec::new(), replication_factor).into_incomplete());
        let view_metrics = ViewMetrics::register(metrics_registry, &topology)?;
        let connector = connector(config, network, id);
        let cluster = Arc::new(Self {
            registry_watcher: Arc::new(registry_watcher),
            standalone_wals,
            prober: Prober::new(membership.clone(), topology.clone(), connector.clone()),
            connector: connector.clone(),
            store_monitor: StoreMonitor::new(stored_identity, store.metrics),
            membership,
            topology,
            id,
            started: Instant::now(),
            push_timeout: config.ingester_client.rpc.remote_timeout,
            clock,
            roles,
            lifecycler: config.ingester.lifecycler.clone(),
            min_writable: if config.distributor.write_through { 1 } else { write_quorum.size },
            local: watch::Sender::new(local),
            state: watch::Sender::new(State::Joining),
            readiness: Mutex::default(),
            dismissed: Mutex::default(),
            metrics: view_metrics,
        });

        let view_builder = ViewBuilder::new(connector, replication_factor)
            .with_traffic_metric(cluster.metrics.traffic.clone());
        cluster.spawn_tasks(config, view_builder, tasks);
        Ok(cluster)
    }

    fn spawn_tasks(self: &Arc<Self>, config: &Config, view_builder: ViewBuilder, tasks: &Tasks) {
        let this = self.clone();
        tasks.spawn("cluster-view", move |token| this.run_view_updater(view_builder, token));

        // One task wakes up once for all four.
        let this = self.clone();
        tasks.spawn_cancellable("cluster-health", async move {
            let lease = async {
                if this.roles.contains(&Role::QueryFrontend) {
                    lease::maintain(&this.topology, || retry_forever(|| this.registry_watcher.poll())).await;
                }
            };
            join4(this.prober.run(), this.store_monitor.run(), this.run_health_checks(), lease).await;
        });

        if self.roles.contains(&Role::Ingester) {
            // A dead ingester is deregistered once its peers have flushed all pushes received up to `margin`
            // after its death. The margin allows for clock skew, and for pushes that were still in flight.
            let margin = config.ingester.flush_interval * 2 + config.ingester_client.rpc.remote_timeout * 3;
            let this = self.clone();
            tasks.spawn("cluster-forget", move |token| this.run_dead_ingester_cleanup(margin, token));
        }
    }

    pub(super) fn watch_registry(&self, listener: Listener, tasks: &Tasks) {
        let registry_watcher = self.registry_watcher.clone();
        tasks.spawn("registry-watcher", move |token| registry_watcher.run(listener, token));
    }

    /// Returns the service with which other members probe this one.
    pub(super) fn probe(&self) -> Arc<dyn skald_rpc::Probe> {
        self.membership.clone()
    }

    pub(super) fn live_members(&self) -> Arc<Vec<MemberInfo>> {
        self.membership.members().borrow().clone()
    }

    /// Tells the other rulers whenever the count of `edits` through this one grows.
    pub(super) async fn gossip_rule_edits(self: Arc<Self>, mut edits: watch::Receiver<u64>) {
        while edits.changed().await.is_ok() {
            let count = *edits.borrow_and_update();
            self.membership.set_rule_edits(count).await;
        }
    }

    /// Adds the local services to the view once they are running.
    pub(super) fn set_local(&self, services: Services) {
        self.local.send_modify(|local| local.services = services);
    }

    /// Transitions this process to `Active`. Its services must already be listening on `grpc_port`. The
    /// ingester rejects pushes until then. Afterward, this keeps the ingester's registration up to date.
    pub(super) async fn activate(
        self: Arc<Self>,
        grpc_port: u16,
        ingester: Option<Arc<Ingester>>,
        token: CancellationToken,
    ) {
        match &ingester {
            Some(ingester) => {
                let joining = self.register_ingester(grpc_port, ingester);
                if token.run_until_cancelled(joining).await.is_none() {
                    return;
                }
            }
            None => self.membership.set_grpc_port(grpc_port).await,
        }

        // Shutdown may have begun in the meantime, and a leaving process must not become active.
        let activated = self.state.send_if_modified(|state| {
            let is_joining = *state == State::Joining;
            if is_joining {
                *state = State::Active;
            }
            is_joining
        });
        if !activated {
            return;
        }

        if let Some(ingester) = &ingester {
            ingester.finish_joining();
        }
        self.membership.set_state(State::Active).await;
        let promises = async {
            if let Some(ingester) = &ingester {
                let publish = |floor| self.publish_floor(floor).boxed();
                join(self.strengthen_guarantee(ingester), ingester.maintain_floor(&publish)).await;
            }
        };
        token.run_until_cancelled(join(self.become_known(), promises)).await;
    }

    /// Publishes a stronger [`Guarantee`] each time that the ingester can give one.
    async fn strengthen_guarantee(&self, ingester: &Ingester) {
        let factor = self.topology.view().replication_factor();
        let guarantee = Guarantee { written_factor: Some(factor), spans_zones: false };
        if self.registry_watcher.own_written_factor() != Some(factor) {
            tracing::info!(
                "flushing the replayed entries; until then, queries count them with a lower replication factor"
            );
            ingester.flush_replayed().await;
            self.publish_guarantee(guarantee).await;
            tracing::info!(factor, "flushed the entries that may have had fewer replicas");
        }

        if factor == 1 || self.lifecycler.availability_zone.is_empty() {
            return;
        }
        // The topology outlives this call, so the channel stays open.
        let _ =
            self.topology.subscribe().wait_for(|()| self.topology.view().quorums().has_enough_zones()).await;
        ingester.require_distinct_zones(self.push_timeout).await;
        self.publish_guarantee(Guarantee { spans_zones: true, ..guarantee }).await;
        tracing::info!(
            "each entry of this ingester is also in another zone; queries survive the loss of its zone"
        );
    }

    async fn publish_guarantee(&self, guarantee: Guarantee) {
        self.membership.set_guarantee(guarantee).await;
        let change = |registration: &mut Registration| {
            registration.written_factor = guarantee.written_factor;
            registration.spans_zones = guarantee.spans_zones;
        };
        retry_forever(|| self.registry_watcher.update(&change)).await;
    }

    async fn publish_floor(&self, floor: Option<Timestamp>) -> bool {
        let change = |registration: &mut Registration| registration.floor = floor;
        retry_forever(|| self.registry_watcher.update(&change)).await
    }

    /// Registers the ingester and returns once every query frontend either queries it or counts it as absent.
    ///
    /// A frontend serves no queries before it has read the registry (see [`View::is_complete`]). A frontend
    /// that reads the registry after the registration finds the ingester there. A frontend that read it
    /// earlier is already a member, so this process discovers it through gossip within the `join_after`
    /// delay. This process then waits until that frontend announces that it has discovered the ingester.
    async fn register_ingester(&self, grpc_port: u16, ingester: &Ingester) {
        let lineage = &ingester.instance().lineage;
        let name = self.membership.name();
        let previous = retry_forever(|| self.registry_watcher.store.find(name)).await;
        // Each start on a WAL gets a random ID (its incarnation), and the WAL records them (its lineage). If
        // the registered ID is not among them, the disk was wiped or rolled back.
        let lost = previous
            .as_ref()
            .filter(|previous| !lineage.descends_from(&previous.incarnation) || ingester.has_lost_records());
        if let Some(lost) = lost {
            self.register_lost_wal(lost).await;
        }

        let configured = self.topology.view().replication_factor();
        let previous_factor = previous.as_ref().map(|previous| previous.written_factor.unwrap_or(configured));
        let written_factor = ingester.written_factor(previous_factor);
        // Gossip delivers keys in order, so whoever discovers the ingester also knows its guarantee.
        self.membership
            .set_guarantee(Guarantee { written_factor: Some(written_factor), spans_zones: false })
            .await;
        self.membership.set_grpc_port(grpc_port).await;

        let registration = Registration {
            name: name.to_owned(),
            zone: self.lifecycler.availability_zone.clone(),
            started_at: previous.as_ref().map_or_else(|| self.clock.now(), |previous| previous.started_at),
            address: std::net::SocketAddr::new(self.membership.advertised_ip(), grpc_port).to_string(),
            incarnation: lineage.current().to_owned(),
            generation: self.membership.generation(),
            written_factor: Some(written_factor),
            spans_zones: false,
            floor: None,
        };
        retry_forever(|| self.registry_watcher.register(registration.clone())).await;
        // The registration now stands for what this WAL has accepted as a standalone process.
        let predecessors: Vec<_> = lineage.predecessors().collect();
        retry_forever(|| self.standalone_wals.adopt(&predecessors, ingester.has_lost_records())).await;
        retry_forever(|| self.registry_watcher.poll()).await;
        if lost.is_some() {
            // This ingester refuses the calls of other members until they have listed the new registration.
            tokio::time::sleep(registry_watcher::FAST_POLL_INTERVAL * 2).await;
        }

        // `join_after` counts from the first registration, so a later restart does not wait again.
        let registered_for = match &previous {
            Some(previous) => self.clock.now().since(previous.started_at),
            None => Duration::ZERO,
        };
        tokio::time::sleep(self.lifecycler.join_after.saturating_sub(registered_for)).await;
        self.membership.wait_until_discovered().await;

        if previous.is_some() {
            self.flush_peers().await;
        }
    }

    /// Makes the other replicas flush after a restart of this ingester.
    ///
    /// The disk may have been restored from a snapshot taken during the previous run. The WAL then lacks the newest
    /// entries, but the loss is undetectable because the WAL still has the registered incarnation. The flushes get
    /// the other replicas' copies of those entries into the tables.
    async fn flush_peers(&self) {
        let view = self.topology.view();
        if view.write_quorum().size <= 1 {
            return;
        }

        let peers = view.ingesters().iter().filter(|member| member.name != self.name());
        let flushes = join_all(peers.map(|member| member.service.flush(None)));
        // The flushes continue after the timeout.
        let _ = tokio::time::timeout(PEER_FLUSH_TIMEOUT, flushes).await;
    }

    /// Registers this ingester's lost WAL as an absent replica until the other replicas have flushed, or as a lost
    /// period if there are none. Must be called before the gRPC address is published, which makes the ingester queryable.
    async fn register_lost_wal(&self, previous: &Registration) {
        tracing::error!(
            "this ingester's write-ahead log is empty, outdated or incomplete; its unflushed entries remain only on other replicas, if any"
        );
        if previous.written_factor.unwrap_or(self.topology.view().replication_factor()) > 1 {
            let lost = previous.for_lost_wal();
            retry_forever(|| self.registry_watcher.store.register(&lost)).await;
        } else {
            let now = self.clock.now();
            retry_forever(|| self.registry_watcher.store.record_loss(previous, now)).await;
        }
        // A query frontend in this process calls the ingester directly, so nothing would refuse its outdated view.
        retry_forever(|| self.registry_watcher.poll()).await;
    }

    /// Publishes a new view whenever the members, the registry or the local services change.
    async fn run_view_updater(self: Arc<Self>, mut view_builder: ViewBuilder, token: CancellationToken) {
        let mut members = self.membership.members();
        let mut registered = self.registry_watcher.subscribe();
        let mut local = self.local.subscribe();

        loop {
            let current = members.borrow_and_update().clone();
            // The registry watcher may not have seen these members yet.
            let mut ingesters = registered.borrow_and_update().clone();
            ingesters.apply_members(&current);
            let plan = ViewPlan {
                incarnations: ingesters.incarnations(),
                ..ViewPlan::new(&current, &ingesters.to_absent())
            };

            let services = local.borrow_and_update().clone();
            tracing::debug!(
                ingesters = plan.ingesters.len(),
                absent = plan.absent.len(),
                queriers = plan.queriers.len(),
                "updating cluster view"
            );
            let view = view_builder
                .build(&plan, &services)
                .with_guarantees(ingesters.guarantees())
                .with_lost_periods(ingesters.lost_periods.clone())
                .with_lost_roles(self.lost_roles());
            self.metrics.update(&view);
            self.prober.set_registered(
                ingesters.iter().map(|ingester| (ingester.name.clone(), ingester.address.clone())).collect(),
            );
            self.topology.publish(if ingesters.is_complete() { view } else { view.into_incomplete() });

            // Acknowledge members only after publishing the view, so that every new request includes them.
            self.membership.acknowledge(&ingesters.acknowledgeable(&current)).await;

            let changed = tokio::select! {
                changed = members.changed() => changed,
                changed = registered.changed() => changed,
                changed = local.changed() => changed,
                () = token.cancelled() => return,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Returns the roles that this process is [cut off](View::is_cut_off_from) from.
    fn lost_roles(&self) -> Vec<Role> {
        let members = self.membership.known_members();
        // Rulers act on this only while the store does not respond.
        let has_store = false;
        if !is_on_losing_side(&members, has_store) {
            return Vec::new();
        }
        let lost = members.into_iter().filter(|member| !member.alive && member.info.state.is_running());
        lost.flat_map(|member| member.info.roles).collect()
    }

    /// Announces that this process is leaving, and waits for gossip to propagate it.
    pub(super) async fn begin_leaving(&self) {
        self.registry_watcher.mark_leaving();
        self.announce(State::Leaving).await;
    }

    /// Removes this ingester from the registry. It must have no unflushed entries.
    pub(super) async fn deregister(&self) -> Result<()> {
        self.registry_watcher.deregister(self.name()).await.context("failed to deregister this ingester")
    }

    /// Announces the final state and waits for gossip to propagate it.
    pub(super) async fn finish_leaving(&self, departure: Departure) {
        match departure {
            Departure::Flushed => self.announce(State::Left).await,
            Departure::Unflushed => self.announce(State::Stopped).await,
        }
    }

    async fn announce(&self, state: State) {
        self.state.send_replace(state);
        self.membership.set_state(state).await;
        tokio::time::sleep(self.membership.propagation_delay()).await;
    }

    /// Returns the member name of this process.
    pub(super) fn name(&self) -> &str {
        self.membership.name()
    }

    pub(super) fn lifecycler(&self) -> &LifecyclerConfig {
        &self.lifecycler
    }

    /// Stops gossiping, after which other members consider this process dead.
    pub(super) fn stop(&self) {
        self.membership.stop();
    }
}

/// Returns how this process presents itself to the other members.
fn identity(
    config: &Config,
    ingester_name: Option<String>,
    cluster_id: Option<ClusterId>,
    now: Timestamp,
) -> Result<Identity> {
    let roles = Targets::parse(&config.target)?.roles();
    let generation = if roles.contains(&Role::Ingester) && config.ingester.wal.enabled {
        generation::next(&config.ingester.wal.dir, now)
    } else {
        now.unsigned_abs()
    };

    let name = match ingester_name {
        Some(name) => name,
        None if config.memberlist.node_name.is_empty() => random_name(),
        None => config.memberlist.node_name.clone(),
    };
    let zone = config.ingester.lifecycler.availability_zone.clone();
    Ok(Identity {
        generation,
        name,
        roles,
        zone,
        num_tokens: NUM_TOKENS,
        cluster_id,
        read_level: crate::format_level::LEVEL,
    })
}

fn connector(config: &Config, network: NetworkOptions, cluster_id: Option<ClusterId>) -> Connector {
    // A client's limits mirror those of the servers that it calls.
    let limits = MessageLimits {
        receive: config.server.grpc_server_max_send_msg_size,
        send: config.server.grpc_server_max_recv_msg_size,
    };
    let config = config.ingester_client.rpc.clone();
    Connector { config, limits, tls: network.client_tls, tokens: network.tokens, cluster_id }
}

/// Retries a registry request until it succeeds, because no push may be acknowledged before registration.
async fn retry_forever<T, F: Future<Output = skald_storage::registry::Result<T>>>(
    request: impl Fn() -> F,
) -> T {
    let mut failures = 0;
    loop {
        let error = match request().await {
            Ok(value) => return value,
            Err(error) => error,
        };

        failures += 1;
        let delay = REGISTER_BACKOFF.delay(failures);
        tracing::warn!(%error, retry_in = ?delay, "failed to reach the ingester registry");
        tokio::time::sleep(delay).await;
    }
}
