//! The member list for status pages, and deregistration of dead ingesters (Loki's "forget").
//!
//! An ingester is *absent* if it is in the ingester registry, and so may hold unflushed entries, but is
//! unreachable. Entries are *stamped* with the time at which a distributor received their push.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use skald_api::cluster::{MemberStatus, Members};
use skald_cluster::{Role, View};
use skald_model::time::SECOND;
use skald_model::{Error, Kind, Result};
use skald_rpc::ingester::FlushProgress;
use skald_runtime::CancellationToken;
use skald_storage::registry::Registration;
use tokio::time::timeout;

use super::Cluster;

/// How often to check for dead ingesters that can be deregistered.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for an ingester to report its flush progress.
const FLUSH_PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);

impl Cluster {
    /// Deregisters a dead ingester once the other replicas have flushed every entry that it may have held.
    ///
    /// With a write quorum above 1, every entry that the dead ingester acknowledged is also on another one.
    /// If only one ingester is absent, and the others have no unflushed entries stamped before it died, the
    /// tables contain all its entries. `margin` allows for clock skew and in-flight pushes.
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
            dead_since.retain(|name, _| view.absent().iter().any(|a| a.name == *name));
            for absent in view.absent() {
                dead_since.entry(absent.name.clone()).or_insert(now);
            }
            // If several ingesters are absent, they may hold the only copies of an entry, so they stay
            // registered until they return. The exception is a *lost WAL*: a placeholder that an ingester
            // registers when it restarts with a wiped disk. Its entries never return, so waiting is futile.
            let are_all_lost = view.absent().iter().all(|absent| Registration::is_lost_wal(&absent.name));
            let is_eligible = view.absent().len() == 1 || are_all_lost;
            let Some(dead) = view.absent().first().filter(|_| is_eligible) else { continue };
            // The dead ingester cannot have held an entry that is stamped later than this.
            let horizon = dead_since[&dead.name] + margin.as_secs() as i64;
            if now <= horizon || !self.is_cleanup_leader(&view) {
                continue;
            }
            let requests =
                view.ingesters().iter().map(|m| timeout(FLUSH_PROGRESS_TIMEOUT, m.service.flush_progress()));
            let progress =
                join_all(requests).await.into_iter().map(|result| result.ok().and_then(|p| p.ok()));
            if !is_flushed_through(&view, &dead.name, &progress.collect::<Vec<_>>(), horizon) {
                continue;
            }
            match self.registry_watcher.deregister(&dead.name).await {
                Ok(()) => tracing::info!(
                    name = dead.name,
                    "deregistered dead ingester after other replicas flushed its entries"
                ),
                Err(error) => tracing::warn!(name = dead.name, %error, "failed to deregister dead ingester"),
            }
        }
    }

    /// Returns `true` if this is the first active ingester on the ring. It is harmless if two ingesters both
    /// act as leader.
    fn is_cleanup_leader(&self, view: &View) -> bool {
        let first = view.ring().members().iter().find(|m| !m.tokens.is_empty());
        first.is_some_and(|m| m.name == self.membership.name())
    }

    fn member_status(&self, member: &skald_cluster::KnownMember) -> MemberStatus {
        let info = &member.info;
        let is_unhealthy = !member.alive && info.state.is_running();
        MemberStatus {
            name: info.name.clone(),
            roles: info.roles.iter().map(|r| r.name().to_owned()).collect(),
            state: if is_unhealthy { UNHEALTHY.to_owned() } else { info.state.name().to_owned() },
            is_alive: member.alive && info.state.is_running(),
            zone: info.zone.clone(),
            grpc: info.grpc_addr.clone(),
            http: info.http_addr.clone(),
            last_heartbeat: member.last_heartbeat,
            ..MemberStatus::default()
        }
    }
}

/// The state shown for a member that should be running but has stopped sending heartbeats.
const UNHEALTHY: &str = "Unhealthy";

/// Returns `true` if the entries of the ingester `dead` were replicated, and every ingester in `view` has flushed
/// all entries stamped up to `horizon` (Unix seconds). `progress` has one item per ingester, `None` if it did not
/// respond.
pub(super) fn is_flushed_through(
    view: &View,
    dead: &str,
    progress: &[Option<FlushProgress>],
    horizon: i64,
) -> bool {
    view.written_factor(dead) > 1
        && !progress.is_empty()
        && progress.len() == view.ingesters().len()
        && progress.iter().zip(view.ingesters()).all(|(report, member)| {
            report.as_ref().is_some_and(|p| {
                p.name == member.name && p.oldest_stamp.is_none_or(|oldest| oldest > horizon)
            })
        })
}

#[async_trait]
impl Members for Cluster {
    fn members(&self) -> Vec<MemberStatus> {
        let view = self.topology.view();
        let ring = view.ring().members().iter().zip(view.ring().ownership());
        let ring_positions: HashMap<&str, (&Vec<u32>, f64)> =
            ring.map(|(m, ownership)| (m.name.as_str(), (&m.tokens, ownership))).collect();
        let entries = self.registry_watcher.subscribe();
        let entries = entries.borrow();
        let mut rows: Vec<_> =
            self.membership.known_members().iter().map(|s| self.member_status(s)).collect();
        let is_member = |name: &str| self.membership.known_members().iter().any(|s| s.info.name == name);
        for entry in entries.iter().filter(|e| !is_member(&e.name)) {
            rows.push(MemberStatus {
                name: entry.name.clone(),
                roles: vec![Role::Ingester.name().to_owned()],
                state: UNHEALTHY.to_owned(),
                zone: entry.zone.clone(),
                grpc: entry.address.clone(),
                ..MemberStatus::default()
            });
        }
        for row in &mut rows {
            if let Some((tokens, ownership)) = ring_positions.get(row.name.as_str()) {
                row.tokens = (*tokens).clone();
                row.ownership = *ownership;
            }
            // 0 means unregistered, so a registration with an unknown start time is reported as 1.
            row.registered_at = entries.get(&row.name).map_or(0, |e| e.started_at.max(1));
        }
        rows.sort_by(|a, b| a.name.cmp(&b.name));
        rows
    }

    async fn forget(&self, name: &str) -> Result<()> {
        if !self.registry_watcher.subscribe().borrow().iter().any(|r| r.name == name) {
            return Err(Error::new(Kind::NotFound, format!("ingester {name:?} is not registered")));
        }
        let is_alive = |n: &skald_cluster::MemberInfo| n.name == name && n.state.is_running();
        if self.membership.members().borrow().iter().any(is_alive) {
            return Err(Error::invalid(format!(
                "ingester {name:?} is alive; shut it down gracefully instead, which loses no data"
            )));
        }
        let result = self.registry_watcher.deregister(name).await;
        result.map_err(|e| Error::unavailable(format!("failed to deregister ingester {name:?}: {e}")))?;
        tracing::warn!(name, "deregistered ingester on request; entries that only it held are lost");
        Ok(())
    }
}
