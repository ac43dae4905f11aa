//! The member list for status pages, and deregistration of dead ingesters (Loki's "forget").

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use skald_api::cluster::{MemberStatus, Members, Startup};
use skald_cluster::{AbsentIngester, KnownMember, Role, State, View};
use skald_model::time::SECOND;
use skald_model::{Error, Kind, Result};
use skald_rpc::grpc::ReporterClient;
use skald_rpc::health::{Inquiry, Report, Reporter as _};
use skald_rpc::ingester::FlushProgress;
use skald_runtime::CancellationToken;
use skald_storage::registry::Registration;
use tokio::time::timeout;

use super::Cluster;
use super::registry_watcher::is_running;

/// How often to check for dead ingesters that can be deregistered.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for an ingester to report its flush progress.
const FLUSH_PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the other replicas get to flush the entries of an ingester that an operator forgets.
const FORGET_FLUSH_TIMEOUT: Duration = Duration::from_secs(20);
/// The state shown for a member that should be running but has stopped sending heartbeats.
const UNHEALTHY: &str = "Unhealthy";

impl Cluster {
    /// Returns the members that an operator has forgotten through this one, for as long as they are remembered as dead.
    pub(in crate::node) fn dismissed(&self) -> Vec<String> {
        let mut dismissed = self.dismissed.lock();
        dismissed.retain(|name| self.is_known_as_dead(name));
        dismissed.iter().cloned().collect()
    }

    fn is_known_as_dead(&self, name: &str) -> bool {
        let members = [self.membership.known_members(), self.membership.forgotten_members()].concat();
        members
            .iter()
            .any(|member| member.info.name == name && !member.alive && member.info.state.is_running())
    }

    /// Deregisters a dead ingester once the other replicas have flushed every entry that it may have held.
    ///
    /// If the reachable ingesters are a read quorum, every entry that the dead ingester acknowledged is also on one of
    /// them. Once they have no unflushed entries stamped before it died, the
    /// tables contain all its entries. `margin` allows for clock skew and in-flight pushes.
    ///
    /// Without a read quorum, the absent ingesters may hold the only copies of an entry, so they stay registered until they
    /// return, unless they are [unrecoverable](View::unrecoverable_wals).
    pub(super) async fn run_dead_ingester_cleanup(
        self: Arc<Self>,
        margin: Duration,
        token: CancellationToken,
    ) {
        // When each absent ingester was first noticed, in Unix seconds.
        let mut dead_since: HashMap<String, i64> = HashMap::new();
        loop {
            tokio::select! {
                () = token.cancelled() => return,
                () = tokio::time::sleep(CLEANUP_INTERVAL) => {}
            }

            let view = self.topology.view();
            let now = self.clock.now() / SECOND;
            dead_since.retain(|name, _| view.absent().iter().any(|absent| absent.name == *name));
            for absent in view.absent() {
                dead_since.entry(absent.name.clone()).or_insert(now);
            }

            if !self.is_cleanup_leader(&view) {
                continue;
            }
            for AbsentIngester { name, .. } in view.unrecoverable_wals() {
                if let Err(error) = self.registry_watcher.deregister_as_lost(name, self.clock.now()).await {
                    tracing::warn!(name, %error, "failed to record a lost write-ahead log");
                }
            }

            let Some(dead) = view.absent().first() else { continue };
            // The dead ingester cannot have held an entry that is stamped later than this.
            let horizon = dead_since[&dead.name] + margin.as_secs() as i64;
            if now > horizon && view.has_read_quorum_without([]) {
                self.deregister_if_flushed(&view, dead, horizon).await;
            }
        }
    }

    async fn deregister_if_flushed(&self, view: &View, dead: &AbsentIngester, horizon: i64) {
        let requests = view.ingesters().iter().map(|member| flush_progress(&*member.service));
        let progress = join_all(requests).await;
        if !is_flushed_through(view, &dead.name, &progress, horizon) {
            return;
        }

        match self.registry_watcher.deregister(&dead.name).await {
            Ok(()) => tracing::info!(
                name = dead.name,
                "deregistered dead ingester after other replicas flushed its entries"
            ),
            Err(error) => tracing::warn!(name = dead.name, %error, "failed to deregister dead ingester"),
        }
    }

    /// Returns `true` if this is the first active ingester on the ring. It is harmless if two ingesters both
    /// act as leader.
    fn is_cleanup_leader(&self, view: &View) -> bool {
        let first = view.ring().members().iter().find(|member| !member.tokens.is_empty());
        first.is_some_and(|member| member.name == self.membership.name())
    }
}

/// Has the reachable ingesters flush, and returns `true` if that has put all entries of the absent ones into the tables.
async fn flush_read_quorum(view: &View) -> bool {
    let flushes =
        view.ingesters().iter().map(|member| timeout(FORGET_FLUSH_TIMEOUT, member.service.flush(None)));
    let results = join_all(flushes).await;
    view.has_read_quorum_without((0..results.len()).filter(|index| !matches!(results[*index], Ok(Ok(_)))))
}

/// Returns `None` if the ingester fails to respond in time.
async fn flush_progress(ingester: &dyn skald_rpc::Ingester) -> Option<FlushProgress> {
    timeout(FLUSH_PROGRESS_TIMEOUT, ingester.flush_progress()).await.ok()?.ok()
}

/// Returns `true` if the entries of the ingester `dead` were replicated, and every ingester in `view` has flushed
/// all entries stamped up to `horizon` (Unix seconds). `progress` has one item per ingester, `None` if it did not
/// respond.
pub(super) fn is_flushed_through(
    view: &View,
    dead: &str,
    progress: &[Option<FlushProgress>],
    horizon: i64,
) -> bool {
    let was_replicated = view.quorums().can_read_without([dead]);
    if !was_replicated || progress.is_empty() || progress.len() != view.ingesters().len() {
        return false;
    }

    progress.iter().zip(view.ingesters()).all(|(report, member)| {
        let Some(report) = report else { return false };
        report.name == member.name && report.oldest_stamp.is_none_or(|oldest| oldest > horizon)
    })
}

#[async_trait]
impl Members for Cluster {
    fn members(&self) -> Vec<MemberStatus> {
        let view = self.topology.view();
        let registered = self.registry_watcher.subscribe();
        let registered = registered.borrow();

        let mut rows: Vec<_> = self.membership.known_members().iter().map(member_status).collect();
        let forgotten = self.membership.forgotten_members();
        for registration in registered.iter() {
            if !rows.iter().any(|row| row.name == registration.name) {
                let last_known = forgotten.iter().find(|member| member.info.name == registration.name);
                let last_heartbeat = last_known.map_or(0, |member| member.last_heartbeat);
                rows.push(MemberStatus { last_heartbeat, ..absent_status(registration) });
            }
        }

        let ring = view.ring().members();
        let ownership = view.ring().ownership();
        for row in &mut rows {
            row.is_local = row.name == self.name();
            if let Some(index) = ring.iter().position(|member| member.name == row.name) {
                row.tokens = ring[index].tokens.clone();
                row.ownership = ownership[index];
            }
            if let Some(registration) = registered.get(&row.name) {
                // 0 means unregistered, so a registration with an unknown start time is reported as 1.
                row.registered_at = registration.started_at.max(1);
            }
        }

        rows.sort_by(|a, b| a.name.cmp(&b.name));
        rows
    }

    fn startup(&self) -> Startup {
        self.startup_phase()
    }

    fn forgotten(&self) -> Vec<MemberStatus> {
        let registered = self.registry_watcher.subscribe();
        let mut forgotten = self.membership.forgotten_members();
        forgotten.retain(|member| registered.borrow().get(&member.info.name).is_none());
        forgotten.iter().map(member_status).collect()
    }

    async fn report(&self, member: &MemberStatus, inquiry: &Inquiry) -> Result<Report> {
        // Use a new connection, because an old one backs off for as long as an outage has lasted.
        ReporterClient::new(self.connector.connect(&member.grpc)?).report(inquiry).await
    }

    async fn forget(&self, name: &str) -> Result<()> {
        if self.registry_watcher.subscribe().borrow().get(name).is_none() {
            if self.is_known_as_dead(name) && self.dismissed.lock().insert(name.to_owned()) {
                return Ok(());
            }
            return Err(Error::new(Kind::NotFound, format!("ingester {name:?} is not registered")));
        }
        if is_running(&self.membership.members().borrow(), name) {
            return Err(Error::invalid(format!(
                "ingester {name:?} is alive; shut it down gracefully instead, which loses no data. If it has only just died, the cluster \
                 needs a few seconds to notice that, so try again"
            )));
        }

        let result = if flush_read_quorum(&self.topology.view()).await {
            self.registry_watcher.deregister(name).await
        } else {
            self.registry_watcher.deregister_as_lost(name, self.clock.now()).await
        };
        result.map_err(|e| Error::unavailable(format!("failed to deregister ingester {name:?}: {e}")))?;
        self.dismissed.lock().insert(name.to_owned());
        tracing::warn!(name, "deregistered ingester on request");
        Ok(())
    }
}

fn member_status(member: &KnownMember) -> MemberStatus {
    let info = &member.info;
    let is_unhealthy = !member.alive && info.state.is_running();
    let state = if is_unhealthy { UNHEALTHY } else { info.state.name() };

    MemberStatus {
        name: info.name.clone(),
        roles: info.roles.iter().map(|role| role.name().to_owned()).collect(),
        state: state.to_owned(),
        is_alive: member.alive && info.state.is_running(),
        zone: info.zone.clone(),
        grpc: info.grpc_addr.clone(),
        http: info.http_addr.clone(),
        has_stopped: !info.state.is_running() || (info.state == State::Leaving && !member.alive),
        started_at: info.generation.cast_signed(),
        last_heartbeat: member.last_heartbeat,
        ..MemberStatus::default()
    }
}

/// Describes an ingester that is registered, but unknown to gossip.
fn absent_status(registration: &Registration) -> MemberStatus {
    MemberStatus {
        name: registration.name.clone(),
        roles: vec![Role::Ingester.name().to_owned()],
        state: UNHEALTHY.to_owned(),
        zone: registration.zone.clone(),
        grpc: registration.address.clone(),
        ..MemberStatus::default()
    }
}
