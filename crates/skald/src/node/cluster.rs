//! This process in its cluster: it finds the others, keeps the view of them current, and joins and leaves in order.
//!
//! A process that joins is heard by the others but not called yet. Its log is replayed, its services answer, an ingester
//! registers in the store, and only then is it active. A process that leaves takes no more writes, brings its entries to the
//! tables, deregisters, and says that it left; see [`super::lifecycle`].

mod members;
mod register;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::join_all;
use parking_lot::Mutex;
use prometheus::Registry;
use skald_cluster::assembly::{Assembler, LocalServices, ViewPlan};
use skald_cluster::membership::{Identity, ListenAddresses, random_name};
use skald_cluster::{LifecyclerConfig, Membership, Role, State, Topology, View};
use skald_ingester::{Ingester, Lineage};
use skald_rpc::grpc::Services;
use skald_runtime::grpc::MessageLimits;
use skald_runtime::tls::ClientTls;
use skald_runtime::{Backoff, CancellationToken, Clock, Tasks};
use skald_storage::registry::Registration;
use tokio::sync::watch;

use super::target::Targets;
use crate::config::Config;
use register::Register;

/// The places of an ingester on the ring, as many as in Loki.
const TOKENS: usize = 128;
/// The longest time that an ingester waits after a crash for the others to flush.
const PEER_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// The pauses between tries to register.
const REGISTER_BACKOFF: Backoff = Backoff { min: Duration::from_millis(100), max: Duration::from_secs(5) };

/// This process in its cluster.
pub(super) struct Cluster {
    membership: Arc<Membership>,
    register: Arc<Register>,
    pub(super) topology: Arc<Topology>,
    clock: Arc<dyn Clock>,
    roles: Vec<Role>,
    lifecycler: LifecyclerConfig,
    /// The number of active ingesters without which no push can be acknowledged.
    writable_min: usize,
    local: watch::Sender<LocalServices>,
    /// The plan of the current view.
    plan: Mutex<ViewPlan>,
    state: watch::Sender<State>,
    /// Set once this process was ready. It does not become unready because others fail.
    was_ready: AtomicBool,
}

impl Cluster {
    /// Starts to look for the others. The process has the name of its ingester, if it has one.
    #[expect(clippy::too_many_arguments, reason = "each comes from another part of the process")]
    pub(super) async fn start(
        config: &Config,
        name: Option<String>,
        http_port: u16,
        register: skald_storage::registry::Registry,
        tls: Option<ClientTls>,
        clock: Arc<dyn Clock>,
        registry: &Registry,
        tasks: &Tasks,
    ) -> Result<Arc<Self>> {
        let roles = Targets::parse(&config.target)?.roles();
        let lifecycler = config.ingester.lifecycler.clone();
        let configured = Some(config.memberlist.node_name.clone()).filter(|n| !n.is_empty());
        let identity = Identity {
            name: name.or(configured).unwrap_or_else(random_name),
            roles: roles.clone(),
            zone: lifecycler.availability_zone.clone(),
            tokens: TOKENS,
        };
        let addresses = ListenAddresses {
            instance_addr: config.common.instance_addr.clone(),
            grpc_listen_address: config.server.grpc_listen_address.clone(),
            http_port,
        };
        let replication_factor = config.common.replication_factor;
        let local = LocalServices { name: identity.name.clone(), ..LocalServices::default() };
        let membership =
            Membership::start(&config.memberlist, &addresses, identity, clock.clone(), registry, tasks)
                .await
                .context("failed to join the cluster")?;
        let register = Arc::new(Register::new(register, membership.members()));
        let cluster = Arc::new(Self {
            membership,
            register,
            topology: Topology::new(View::new(Vec::new(), Vec::new(), replication_factor).incomplete()),
            clock,
            roles,
            lifecycler,
            writable_min: if config.distributor.write_through { 1 } else { replication_factor / 2 + 1 },
            local: watch::Sender::new(local),
            plan: Mutex::new(ViewPlan::default()),
            state: watch::Sender::new(State::Joining),
            was_ready: AtomicBool::new(false),
        });
        let limits = MessageLimits {
            receive: config.server.grpc_server_max_recv_msg_size,
            send: config.server.grpc_server_max_send_msg_size,
        };
        let assembler = Assembler::new(config.ingester_client.calls.clone(), limits, tls, replication_factor);
        let keeper = cluster.clone();
        tasks.spawn("cluster-view", move |token| keeper.keep_view(assembler, token));
        let register = cluster.register.clone();
        tasks.spawn("cluster-register", move |token| register.keep(token));
        if cluster.roles.contains(&Role::Ingester) {
            let margin = config.ingester.flush_interval * 2 + config.ingester_client.calls.remote_timeout * 3;
            let keeper = cluster.clone();
            tasks.spawn("cluster-forget", move |token| keeper.forget_covered(margin, token));
        }
        Ok(cluster)
    }

    /// Adds the services of this process to the view once they run.
    pub(super) fn set_local(&self, services: Services) {
        self.local.send_modify(|local| local.services = services);
    }

    /// Makes this process active, once its services answer at `grpc_port`. Its ingester takes no push before.
    pub(super) async fn activate(
        self: Arc<Self>,
        grpc_port: u16,
        ingester: Option<Arc<Ingester>>,
        token: CancellationToken,
    ) {
        match &ingester {
            Some(ingester) => {
                let joining = self.become_known(grpc_port, &ingester.instance().lineage);
                if token.run_until_cancelled(joining).await.is_none() {
                    return;
                }
            }
            None => self.membership.set_grpc(grpc_port).await,
        }
        let entered = self.state.send_if_modified(|state| {
            let joins = *state == State::Joining;
            if joins {
                *state = State::Active;
            }
            joins
        });
        if entered {
            if let Some(ingester) = ingester {
                ingester.take_pushes();
            }
            self.membership.set_state(State::Active).await;
        }
    }

    /// Returns when everybody who answers queries asks this ingester, or counts it as missing.
    ///
    /// Proof: a query frontend that reads the register later finds the ingester there, and before that it answers nothing
    /// (see [`View::is_complete`]). One that read it earlier was a member by then. So this process has heard of it
    /// `join_after` later, and waits for its word.
    async fn become_known(&self, grpc_port: u16, lineage: &Lineage) {
        let name = self.membership.name();
        let earlier = until_stored(|| self.register.store.find(name)).await;
        if let Some(lost) = earlier.as_ref().filter(|earlier| !lineage.continues(&earlier.incarnation)) {
            self.register_lost_log(lost).await;
        }
        self.membership.set_grpc(grpc_port).await;
        let own = Registration {
            name: name.to_owned(),
            zone: self.lifecycler.availability_zone.clone(),
            started_at: earlier.as_ref().map_or_else(|| self.clock.now(), |earlier| earlier.started_at),
            address: std::net::SocketAddr::new(self.membership.advertised_ip(), grpc_port).to_string(),
            incarnation: lineage.current().to_owned(),
        };
        until_stored(|| self.register.enter(own.clone())).await;
        let registered_for =
            earlier.as_ref().map_or(0, |earlier| self.clock.now().saturating_sub(earlier.started_at));
        let since = Duration::from_nanos(registered_for.max(0).unsigned_abs());
        tokio::time::sleep(self.lifecycler.join_after.saturating_sub(since)).await;
        self.membership.until_readers_know().await;
        let view = self.topology.view();
        if earlier.is_some() && view.write_quorum() > 1 {
            // A snapshot taken during the last run looks like an intact volume. Flushing the other replicas makes up for what it
            // lacks. Their flushes continue after a timeout.
            let others = view.ingesters().iter().filter(|member| member.name != name);
            drop(
                tokio::time::timeout(
                    PEER_FLUSH_TIMEOUT,
                    join_all(others.map(|member| member.service.flush(None))),
                )
                .await,
            );
        }
    }

    /// Registers the log that this ingester has lost as an absent replica, until the others have flushed their copies. The
    /// ingester is not queried before its gRPC address is published.
    async fn register_lost_log(&self, earlier: &Registration) {
        tracing::error!(
            "this ingester's write-ahead log is empty or outdated; its unflushed entries remain only on other replicas, if any"
        );
        if self.topology.view().write_quorum() > 1 {
            let lost = earlier.for_lost_log();
            until_stored(|| self.register.store.register(&lost)).await;
            // Query frontends poll the register at this period after a member has changed.
            tokio::time::sleep(register::PERIOD_BUSY * 2).await;
        }
    }

    /// Publishes a new view whenever the members or the services of this process change.
    async fn keep_view(self: Arc<Self>, mut assembler: Assembler, token: CancellationToken) {
        let (mut members, mut registered) = (self.membership.members(), self.register.entries());
        let mut local = self.local.subscribe();
        loop {
            let (plan, is_complete, joining) = {
                let members = members.borrow_and_update();
                let registered = registered.borrow_and_update();
                let joining = members.iter().filter(|m| m.has(Role::Ingester) && m.state == State::Joining);
                let joining: Vec<String> = joining.filter(|m| !m.grpc.is_empty()).map(|m| m.run()).collect();
                (ViewPlan::new(&members, &registered.absent()), registered.is_complete(), joining)
            };
            let services = local.borrow_and_update().clone();
            tracing::debug!(
                ingesters = plan.ingesters.len(),
                absent = plan.absent.len(),
                queriers = plan.queriers.len(),
                "new view of the cluster"
            );
            let view = assembler.view(&plan, &services);
            self.topology.publish(if is_complete { view } else { view.incomplete() });
            *self.plan.lock() = plan;
            // Only now every new query asks them.
            self.membership.tell_known(&joining).await;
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

    /// Returns the reason why this process is not ready. Once it was ready, failures of others do not change that.
    pub(super) fn unready(&self) -> Option<String> {
        match *self.state.borrow() {
            State::Joining => return Some("joining the cluster".into()),
            State::Active => {}
            State::Leaving | State::Stopped | State::Left => return Some("leaving the cluster".into()),
        }
        if self.was_ready.load(Ordering::Acquire) {
            return None;
        }
        let waits = self.waits_for();
        if waits.is_none() {
            self.was_ready.store(true, Ordering::Release);
        }
        waits
    }

    fn waits_for(&self) -> Option<String> {
        let plan = self.plan.lock();
        let takes_writes = plan.ingesters.iter().filter(|(place, _)| !place.tokens.is_empty()).count();
        let least = self.writable_min;
        if self.roles.contains(&Role::Distributor) && takes_writes < least {
            return Some(format!("too few ingesters are active: {takes_writes}, and a write needs {least}"));
        }
        if self.roles.contains(&Role::QueryFrontend) {
            if plan.queriers.is_empty() {
                return Some("no querier is known yet".into());
            }
            if !self.register.entries().borrow().is_complete() {
                return Some("the register of ingesters has not been read yet".into());
            }
        }
        None
    }

    /// Tells the others that this process leaves, and waits until they know.
    pub(super) async fn begin_leaving(&self) {
        self.register.hold();
        self.state.send_replace(State::Leaving);
        self.membership.set_state(State::Leaving).await;
        tokio::time::sleep(self.membership.news_delay()).await;
    }

    /// Takes this ingester out of the register. It must hold nothing any more.
    pub(super) async fn deregister(&self) -> Result<()> {
        self.register.remove(self.membership.name()).await.context("failed to deregister this ingester")
    }

    /// Tells the others that this process has gone, and waits until they know. With `holds` it may still have entries that
    /// no table has.
    pub(super) async fn end_leaving(&self, holds: bool) {
        let state = if holds { State::Stopped } else { State::Left };
        self.state.send_replace(state);
        self.membership.set_state(state).await;
        tokio::time::sleep(self.membership.news_delay()).await;
    }

    /// Returns the name of this process among the members.
    pub(super) fn name(&self) -> &str {
        self.membership.name()
    }

    /// Returns the settings by which an ingester leaves.
    pub(super) fn lifecycler(&self) -> &LifecyclerConfig {
        &self.lifecycler
    }

    /// Stops gossiping: other members will see this process as gone.
    pub(super) fn stop(&self) {
        self.membership.stop();
    }
}

/// Retries a request to the register until it succeeds, because nothing may be acknowledged before.
async fn until_stored<T, F: Future<Output = skald_storage::registry::Result<T>>>(
    request: impl Fn() -> F,
) -> T {
    let mut failures = 0;
    loop {
        let error = match request().await {
            Ok(value) => return value,
            Err(error) => error,
        };
        failures += 1;
        let pause = REGISTER_BACKOFF.pause(failures);
        tracing::warn!(%error, retry_in = ?pause, "failed to register this ingester");
        tokio::time::sleep(pause).await;
    }
}
