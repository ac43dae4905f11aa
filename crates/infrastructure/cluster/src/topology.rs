//! The cluster view: an immutable snapshot of the members, with replica and querier selection.
//!
//! Gossip reports only the members that are reachable. The *ingester registry*, a list in the object store,
//! names every ingester that may hold unflushed entries. A registered ingester that is unreachable is
//! *absent*, and counts against the read quorum.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use skald_model::time::TimestampExt as _;
use skald_model::{StreamId, TenantId, TimeRange, lost_wal, rfc3339};
use skald_rpc::grpc::DistributorClient;
use skald_rpc::ingester::WriteQuorum;
use skald_rpc::{Ingester, Querier, QueryFrontend};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::calls::Recipient;
use crate::health::PeerHealth;
use crate::member::Role;
use crate::quorum::{FailureDomain, Guarantee, Quorums};
use crate::readiness::Handover;
use crate::rendezvous::preference_order;
use crate::ring::{Ring, RingMember, ShuffleShard};

/// A member that provides the service `S`.
pub struct Member<S: ?Sized> {
    /// The name, unique among the members of a role.
    pub name: String,
    /// The service itself if it runs in this process, otherwise a gRPC client.
    pub service: Arc<S>,
}

impl<S: ?Sized> Clone for Member<S> {
    fn clone(&self) -> Self {
        Self { name: self.name.clone(), service: self.service.clone() }
    }
}

/// An unreachable ingester that may hold unflushed entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AbsentIngester {
    /// The name of the ingester.
    pub name: String,
    /// Its availability zone, empty when zones are not used.
    pub zone: String,
}

/// An immutable snapshot of the cluster's members.
pub struct View {
    ring: Ring,
    /// In the order of `ring.members()`.
    ingesters: Vec<Member<dyn Ingester>>,
    absent: Vec<AbsentIngester>,
    /// See [`View::loss_warnings`].
    lost_periods: Vec<TimeRange>,
    /// See [`View::with_duplicate`].
    has_duplicate: bool,
    queriers: Vec<Member<dyn Querier>>,
    frontends: Vec<Member<dyn QueryFrontend>>,
    pub(crate) peer_distributors: Vec<DistributorClient>,
    pub(crate) recipients: Vec<Recipient>,
    /// Of `ingesters` and `absent`.
    quorums: Quorums,
    health: Arc<PeerHealth>,
    /// See [`View::is_cut_off_from`].
    lost_roles: Vec<Role>,
    /// Sorted names of the active members, by role.
    active: BTreeMap<Role, Vec<String>>,
    /// `false` until this process has read the ingester registry.
    is_complete: bool,
}

impl View {
    /// Creates a view from members in any order. An ingester without ring tokens receives no writes, but is
    /// still queried.
    pub fn new(
        mut ingesters: Vec<(RingMember, Arc<dyn Ingester>)>,
        queriers: Vec<Member<dyn Querier>>,
        replication_factor: usize,
    ) -> Self {
        ingesters.sort_by(|(a, _), (b, _)| a.name.cmp(&b.name));
        ingesters.dedup_by(|(a, _), (b, _)| a.name == b.name);

        let ring = Ring::new(ingesters.iter().map(|(member, _)| member.clone()).collect());
        let mut quorums = Quorums::new(replication_factor);
        for member in ring.members() {
            quorums.register(&member.name, &member.zone);
        }
        let ingesters =
            ingesters.into_iter().map(|(member, service)| Member { name: member.name, service }).collect();

        Self {
            ring,
            ingesters,
            absent: Vec::new(),
            lost_periods: Vec::new(),
            has_duplicate: false,
            queriers,
            frontends: Vec::new(),
            peer_distributors: Vec::new(),
            recipients: Vec::new(),
            quorums,
            health: Arc::default(),
            lost_roles: Vec::new(),
            active: BTreeMap::new(),
            is_complete: true,
        }
    }

    /// Marks the view as possibly missing ingesters, because the ingester registry has not been read yet.
    #[must_use]
    pub fn into_incomplete(mut self) -> Self {
        self.is_complete = false;
        self
    }

    /// Returns `false` until this process has read the ingester registry.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Sets the unreachable ingesters that may hold unflushed entries.
    #[must_use]
    pub fn with_absent(mut self, absent: Vec<AbsentIngester>) -> Self {
        for ingester in &absent {
            self.quorums.register(&ingester.name, &ingester.zone);
        }
        self.absent = absent;
        self
    }

    /// Sets the periods whose entries may have been lost with a write-ahead log or a commit. A start of 0 is unknown.
    #[must_use]
    pub fn with_lost_periods(mut self, periods: Vec<TimeRange>) -> Self {
        self.lost_periods = TimeRange::merge(periods);
        self
    }

    /// Sets whether a second standalone process writes to the store. Queries cannot reach its unflushed entries, which can have
    /// any timestamp.
    #[must_use]
    pub fn with_duplicate(mut self, has_duplicate: bool) -> Self {
        self.has_duplicate = has_duplicate;
        self
    }

    /// Returns the periods of [`Self::with_lost_periods`], in order and without overlaps.
    pub fn lost_periods(&self) -> &[TimeRange] {
        &self.lost_periods
    }

    /// Returns a warning for a [duplicate](Self::with_duplicate), and then one for each lost period that overlaps `range`. An entry
    /// can be ahead of its push by the tenant's `creation_grace_period`, which extends the periods. A warning has
    /// no comma, so that an HTTP header can list several.
    pub fn loss_warnings(&self, range: TimeRange, creation_grace_period: Duration) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.has_duplicate {
            warnings
                .push("entries may be missing because a second server writes to the same store".to_owned());
        }
        for period in &self.lost_periods {
            let end = period.end.plus(creation_grace_period);
            if !range.overlaps(period.start, end) {
                continue;
            }
            let end = rfc3339::format_seconds(end);
            let times = match period.start {
                0 => format!("before {end}"),
                start => format!("between {} and {end}", rfc3339::format_seconds(start)),
            };
            warnings.push(format!(
                "entries {times} may be missing because write-ahead logs or table commits were lost"
            ));
        }
        warnings
    }

    /// Returns the [lost WALs](lost_wal) that queries would wait for in vain: they break the read quorum, and no absent ingester
    /// may still return with a copy of their entries.
    pub fn unrecoverable_wals(&self) -> &[AbsentIngester] {
        let are_all_lost = self.absent.iter().all(|absent| lost_wal::ingester(&absent.name).is_some());
        if self.is_complete && are_all_lost && !self.has_read_quorum_without([]) { &self.absent } else { &[] }
    }

    /// Sets what ingesters have promised about their entries, by name.
    #[must_use]
    pub fn with_guarantees(mut self, guarantees: BTreeMap<String, Guarantee>) -> Self {
        for (name, guarantee) in guarantees {
            self.quorums.set_guarantee(&name, guarantee);
        }
        self
    }

    /// Sets the roles that this process is [cut off](Self::is_cut_off_from) from.
    #[must_use]
    pub fn with_lost_roles(mut self, roles: Vec<Role>) -> Self {
        self.lost_roles = roles;
        self
    }

    /// Returns `true` if this process has lost contact with half of the cluster or more, including a member of `role`. That
    /// member is probably still at work, beyond a partition.
    pub fn is_cut_off_from(&self, role: Role) -> bool {
        self.lost_roles.contains(&role)
    }

    /// Returns what the calls of this process have shown about the members. All views of a [`Topology`] share it.
    pub fn health(&self) -> &PeerHealth {
        &self.health
    }

    /// Sets the query frontends.
    #[must_use]
    pub fn with_frontends(mut self, frontends: Vec<Member<dyn QueryFrontend>>) -> Self {
        self.frontends = frontends;
        self
    }

    /// Sets the names of the active members of `role`.
    #[must_use]
    pub fn with_active(mut self, role: Role, mut names: Vec<String>) -> Self {
        names.sort();
        names.dedup();
        self.active.insert(role, names);
        self
    }

    /// Returns the sorted names of the active members of `role`.
    pub fn active(&self, role: Role) -> &[String] {
        self.active.get(&role).map_or(&[], Vec::as_slice)
    }

    /// Returns the active distributors of other processes, which share each tenant's ingestion rate limit.
    pub fn peer_distributors(&self) -> &[DistributorClient] {
        &self.peer_distributors
    }

    /// Returns the ingester ring.
    pub fn ring(&self) -> &Ring {
        &self.ring
    }

    /// Returns all reachable ingesters. Every read fans out to all of them.
    pub fn ingesters(&self) -> &[Member<dyn Ingester>] {
        &self.ingesters
    }

    /// Returns the number of ingesters that accept pushes, that is, those with ring tokens.
    pub fn writable_count(&self) -> usize {
        self.ring.members().iter().filter(|member| !member.tokens.is_empty()).count()
    }

    /// Returns the expected fraction of a tenant's streams of which the ingester `name` holds a replica.
    /// `shard_size` is the tenant's shuffle shard size; 0 means all ingesters.
    pub fn stream_share(&self, name: &str, shard_size: usize) -> f64 {
        let writable = self.ring.members().iter().filter(|member| !member.tokens.is_empty());
        let zones: Vec<&str> = writable.map(|member| member.zone.as_str()).collect();

        let factor = self.replication_factor();
        let distinct_zones: HashSet<_> = zones.iter().copied().collect();

        let mut count = zones.len();
        // Each zone receives the same number of replicas, however many ingesters it has. The share is therefore
        // the same as if all zones were as large as this ingester's.
        if distinct_zones.len() >= factor
            && !distinct_zones.contains("")
            && let Some(own) = self.ring.members().iter().find(|member| member.name == name)
        {
            let in_own_zone = zones.iter().filter(|&&zone| zone == own.zone).count();
            count = in_own_zone * distinct_zones.len();
        }
        if shard_size > 0 {
            count = count.min(shard_size);
        }

        factor as f64 / count.max(factor) as f64
    }

    /// Returns what a copy on the ingester at `index` in [`View::ingesters`] counts as in a write quorum.
    pub fn write_domain(&self, index: usize) -> FailureDomain<'_> {
        self.quorums.write_domain(&self.ingesters[index].name)
    }

    /// Returns the unreachable ingesters that may hold unflushed entries.
    pub fn absent(&self) -> &[AbsentIngester] {
        &self.absent
    }

    /// Returns the target number of replicas per entry.
    pub fn replication_factor(&self) -> usize {
        self.quorums.replication_factor()
    }

    /// Returns `true` if a read still sees every acknowledged entry without the absent ingesters, and without those at
    /// the indexes `missing` in [`View::ingesters`]. See [`crate::quorum`].
    ///
    /// An incomplete view never has a read quorum, because it cannot tell which ingesters are absent.
    pub fn has_read_quorum_without(&self, missing: impl IntoIterator<Item = usize>) -> bool {
        let missing = missing.into_iter().map(|index| self.ingesters[index].name.as_str());
        let absent = self.absent.iter().map(|ingester| ingester.name.as_str());
        self.is_complete && self.quorums.can_read_without(missing.chain(absent))
    }

    /// Returns a view for a read that needs none of the ingesters `names`, whether they are reachable or absent.
    #[must_use]
    pub fn without_ingesters(&self, names: &[String]) -> Self {
        let ingesters = self
            .ring
            .members()
            .iter()
            .zip(&self.ingesters)
            .filter(|(member, _)| !names.contains(&member.name));
        let ingesters = ingesters.map(|(member, ingester)| (member.clone(), ingester.service.clone()));
        Self {
            absent: self.absent.iter().filter(|ingester| !names.contains(&ingester.name)).cloned().collect(),
            lost_periods: self.lost_periods.clone(),
            has_duplicate: self.has_duplicate,
            quorums: self.quorums.clone(),
            health: self.health.clone(),
            is_complete: self.is_complete,
            ..Self::new(ingesters.collect(), self.queriers.clone(), self.replication_factor())
        }
    }

    /// Returns the quorums of the reachable and the absent ingesters.
    pub fn quorums(&self) -> &Quorums {
        &self.quorums
    }

    /// Returns the tenant's shuffle shard: `size` ingesters or slightly more, and at least the replication
    /// factor. Returns `None` if the tenant uses all ingesters, as with a `size` of 0.
    pub fn shuffle_shard(&self, tenant: &TenantId, size: usize) -> Option<ShuffleShard> {
        if size == 0 {
            return None;
        }
        self.ring.shuffle_shard(tenant, size.max(self.replication_factor()))
    }

    /// Returns the replicas of `stream` as indexes into [`View::ingesters`], in ring order.
    ///
    /// With a `shuffle_shard`, only its members are eligible. An ingester without ring tokens is never
    /// eligible: it is either leaving, or still joining and possibly unknown to query frontends, which would
    /// miss its entries.
    pub fn replicas(&self, stream: StreamId, shuffle_shard: Option<&ShuffleShard>) -> Vec<usize> {
        if let [only] = self.ring.members() {
            return if only.tokens.is_empty() { Vec::new() } else { vec![0] };
        }
        // Ring members and `ingesters` have the same order.
        self.ring.replica_indices(stream, self.replication_factor(), shuffle_shard)
    }

    /// Returns the ingesters that can serve as fallback replicas of `stream`, as indexes into
    /// [`View::ingesters`] in order of preference. Includes the regular replicas.
    pub fn replica_candidates(&self, stream: StreamId) -> Vec<usize> {
        self.ring.preference_list(stream)
    }

    /// Returns the replicas that must store an entry before it is acknowledged.
    pub fn write_quorum(&self) -> WriteQuorum {
        self.quorums.write_quorum()
    }

    /// Returns all queriers, in no particular order.
    pub fn queriers(&self) -> &[Member<dyn Querier>] {
        &self.queriers
    }

    /// Returns all query frontends, in no particular order.
    pub fn frontends(&self) -> &[Member<dyn QueryFrontend>] {
        &self.frontends
    }

    /// Returns all queriers in order of preference for `key`. Later ones are fallbacks if the first is busy
    /// or unavailable.
    pub fn queriers_by_preference(&self, key: &str) -> Vec<&Member<dyn Querier>> {
        let names = self.queriers.iter().map(|querier| querier.name.as_str());
        preference_order(key, names).map(|index| &self.queriers[index]).collect()
    }
}

/// Holds the current view. Loads are lock-free, and updates replace the view atomically.
pub struct Topology {
    view: ArcSwap<View>,
    changes: watch::Sender<()>,
    /// See [`Topology::renew_lease`].
    lease_end: watch::Sender<Option<Instant>>,
    frontend_handover: watch::Sender<Option<Handover>>,
}

impl Topology {
    /// Creates a topology that starts with `view`.
    pub fn new(view: View) -> Arc<Self> {
        Arc::new(Self {
            view: ArcSwap::from_pointee(view),
            changes: watch::Sender::new(()),
            lease_end: watch::Sender::new(None),
            frontend_handover: watch::Sender::new(None),
        })
    }

    /// Returns the current view.
    pub fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    /// Returns the current view for a read that must miss no ingester. Waits if the lease has expired.
    ///
    /// # Errors
    /// `Kind::Unavailable` if the lease is not renewed within five seconds.
    pub async fn leased_view(&self) -> skald_model::Result<Arc<View>> {
        let mut lease_end = self.lease_end.subscribe();
        let renewal = lease_end.wait_for(|end| end.is_none_or(|end| Instant::now() < end));
        if tokio::time::timeout(Duration::from_secs(5), renewal).await.is_err() {
            let message = "this query frontend was stalled, and has not yet listed the ingesters in the object store again";
            return Err(skald_model::Error::unavailable(message));
        }
        Ok(self.view())
    }

    /// Promises that the views miss no ingester until `end`. Before the first call, they never do.
    pub fn renew_lease(&self, end: Instant) {
        self.lease_end.send_replace(Some(end));
    }

    /// Publishes a new view.
    pub fn publish(&self, mut view: View) {
        view.health = self.view.load().health.clone();
        view.health.ingesters.retain(&|name| view.ingesters.iter().any(|member| member.name == name));
        view.health.queriers.retain(&|name| view.queriers.iter().any(|member| member.name == name));
        view.health.frontends.retain(&|name| view.frontends.iter().any(|member| member.name == name));
        view.health.recipients.retain(&|name| view.recipients.iter().any(|member| member.name == name));

        self.view.store(Arc::new(view));
        self.changes.send_replace(());
    }

    /// Returns a receiver that is notified whenever a view is published.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Returns a receiver of why the local query frontend has [stood down](crate::readiness), if it has. Its running
    /// queries would otherwise wait for timeouts, although a peer can answer them.
    pub fn frontend_handover(&self) -> watch::Receiver<Option<Handover>> {
        self.frontend_handover.subscribe()
    }

    /// Sets the value of [`Self::frontend_handover`].
    pub fn set_frontend_handover(&self, handover: Option<Handover>) {
        if *self.frontend_handover.borrow() != handover {
            self.frontend_handover.send_replace(handover);
        }
    }
}
