//! Gossip-based membership and failure detection.
//!
//! The `chitchat` crate implements the protocol (Scuttlebutt over UDP). This module contacts the seeds, tunes
//! the failure detector and publishes this member's metadata.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::anyhow;
use async_trait::async_trait;
use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, ProtocolVersion,
};
use parking_lot::Mutex;
use prometheus::Registry;
use skald_rpc::probe::{Description, Probe};
use skald_runtime::{Clock, Tasks};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::addresses::{ResolvedSeeds, outgoing_ip, resolve, resolve_ip};
use crate::config::MemberlistConfig;
use crate::identity::ClusterId;
use crate::member::{MemberInfo, Role, State, format_announcement, format_roles};
use crate::metrics::Metrics;
use crate::quorum::Guarantee;
use crate::transport::pace::{Pace, calm_interval};
use crate::transport::{GossipTransport, Keys};
use crate::watcher::{KnownMember, ObservedNode, Watcher};

/// The interval at which seeds are contacted while no peer is known.
const JOIN_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for peers before logging a warning.
const JOIN_WARN_AFTER: Duration = Duration::from_secs(10);
/// The minimum time between the failure detector marking a member dead and its removal from the member list.
const MIN_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// The grace period before a dead member is removed, in gossip intervals. It is at least [`MIN_GRACE_PERIOD`].
const GRACE_PERIOD_INTERVALS: u32 = 3;
/// The number of gossip intervals within which a state change reaches all reachable members.
const PROPAGATION_INTERVALS: u32 = 5;

/// The name, roles and ring placement that this process advertises to other members.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The name, unique in the cluster.
    pub name: String,
    /// See [`MemberInfo::generation`].
    pub generation: u64,
    /// The roles of this process.
    pub roles: Vec<Role>,
    /// The availability zone, empty when zones are not used.
    pub zone: String,
    /// The number of ring tokens that this process owns if it is an ingester.
    pub num_tokens: usize,
    /// The cluster that this process belongs to, if it knows.
    pub cluster_id: Option<ClusterId>,
    /// See [`MemberInfo::read_level`].
    pub read_level: u32,
}

/// The listen addresses of this process, used as defaults for unset `memberlist` addresses.
#[derive(Clone, Debug)]
pub struct ListenAddresses {
    /// `common.instance_addr`
    pub instance_addr: String,
    /// `server.grpc_listen_address`
    pub grpc_listen_address: String,
    /// The port that HTTP listens on.
    pub http_port: u16,
}

/// A handle to this process's gossip membership.
pub struct Membership {
    handle: ChitchatHandle,
    ip: IpAddr,
    name: String,
    cluster_id: Option<ClusterId>,
    members: watch::Receiver<Arc<Vec<MemberInfo>>>,
    watcher: Arc<Mutex<Watcher>>,
    /// The number of nodes in the gossip state, including dead ones.
    member_count: Arc<AtomicUsize>,
    propagation_delay: Duration,
    failure_timeout: Duration,
    pace: Arc<Mutex<Pace>>,
    first_contact: OnceLock<Instant>,
    refused_at: Arc<Mutex<Option<Instant>>>,
}

impl Membership {
    /// Starts gossip without waiting for other members. This process starts in [`State::Joining`], with no
    /// gRPC address.
    ///
    /// # Errors
    /// Fails if the port is in use, or if an address or the key file is invalid.
    pub async fn start(
        config: &MemberlistConfig,
        addresses: &ListenAddresses,
        identity: Identity,
        clock: Arc<dyn Clock>,
        registry: &Registry,
        tasks: &Tasks,
    ) -> anyhow::Result<Arc<Self>> {
        let metrics = Metrics::new(registry)?;

        let seeds = config.seeds()?;
        let bind = bind_address(config, addresses).await?;
        let ip = advertised_ip(config, addresses, bind.ip(), &seeds).await?;
        let port = if config.advertise_port == 0 { bind.port() } else { config.advertise_port };

        let self_id = ChitchatId::new(identity.name.as_str(), identity.generation, (ip, port).into());
        let info = MemberInfo {
            zone: identity.zone,
            http_addr: SocketAddr::new(ip, addresses.http_port).to_string(),
            num_tokens: identity.num_tokens,
            cluster_id: identity.cluster_id,
            read_level: identity.read_level,
            ..MemberInfo::new(
                &identity.name,
                identity.generation,
                self_id.gossip_advertise_addr,
                &identity.roles,
            )
        };

        let keys = Keys::load(&config.gossip_key_file)
            .map_err(|error| anyhow!("memberlist.gossip_key_file: {error}"))?;
        let member_count = Arc::<AtomicUsize>::default();
        let transport = GossipTransport {
            pace: Arc::new(Mutex::new(Pace::new(config, self_id.gossip_advertise_addr, Instant::now()))),
            keys: Arc::new(keys),
            refused_at: Arc::default(),
            cluster_id: identity.cluster_id,
            member_count: member_count.clone(),
            rejected_packets: metrics.rejected_packets.clone(),
        };
        let chitchat = chitchat_config(config, self_id.clone(), bind);
        let handle = chitchat::spawn_chitchat(chitchat, info.to_key_values(), &transport)
            .await
            .map_err(|error| anyhow!("{error:#}; see memberlist.bind_addr and memberlist.bind_port"))?;
        tracing::info!(
            name = info.name,
            address = %bind,
            advertised = %self_id.gossip_advertise_addr,
            cluster_id = info.cluster_id.map(|id| id.to_string()),
            "started gossip"
        );

        let (members_tx, members) = watch::channel(Arc::new(vec![info]));
        let grace_period = (config.gossip_interval * GRACE_PERIOD_INTERVALS).max(MIN_GRACE_PERIOD);
        let watcher = Arc::new(Mutex::new(Watcher::new(grace_period, config.failure_timeout)));
        let membership = Arc::new(Self {
            handle,
            ip,
            name: identity.name,
            cluster_id: identity.cluster_id,
            members,
            watcher,
            member_count,
            propagation_delay: config.gossip_interval * PROPAGATION_INTERVALS,
            failure_timeout: config.failure_timeout,
            pace: transport.pace.clone(),
            first_contact: OnceLock::new(),
            refused_at: transport.refused_at.clone(),
        });

        let watcher = membership.clone().watch_loop(config.gossip_interval, clock, members_tx, metrics);
        tasks.spawn_cancellable("memberlist-watch", watcher);
        let joiner = membership.clone().join_loop(seeds, config.rejoin_interval);
        tasks.spawn_cancellable("memberlist-join", joiner);

        Ok(membership)
    }

    /// Returns the member name of this process.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the [generation](MemberInfo::generation) of this process.
    pub fn generation(&self) -> u64 {
        self.handle.chitchat_id().generation_id
    }

    /// Returns the IP address advertised to other members.
    pub fn advertised_ip(&self) -> IpAddr {
        self.ip
    }

    /// Subscribes to the live members, sorted by name. The list includes this process and members that have
    /// just announced their departure.
    pub fn members(&self) -> watch::Receiver<Arc<Vec<MemberInfo>>> {
        self.members.clone()
    }

    /// Returns when this process first saw another live member.
    pub fn first_contact(&self) -> Option<Instant> {
        self.first_contact.get().copied()
    }

    /// Returns `true` if a member of another cluster keeps refusing this process's gossip.
    pub fn is_refused(&self) -> bool {
        self.refused_at.lock().is_some_and(|at| at.elapsed() < JOIN_WARN_AFTER)
    }

    /// Returns all members in the gossip state, including those that failed or left.
    pub fn known_members(&self) -> Vec<KnownMember> {
        self.watcher.lock().known_members()
    }

    /// Returns the members that gossip has forgotten in the last six hours, as they were last known. A member that stays
    /// frozen would otherwise stop being a fault after `memberlist.left_ingesters_timeout`.
    pub fn forgotten_members(&self) -> Vec<KnownMember> {
        self.watcher.lock().forgotten_members()
    }

    /// Publishes the lifecycle state of this process. [`State::Active`] is an [announcement](MemberInfo::announcement)
    /// until [`Self::wait_until_known`] returns.
    pub async fn set_state(&self, state: State) {
        tracing::debug!(state = state.name(), "publishing member state");
        self.set("announcing", (state == State::Active).to_string()).await;
        self.set("state", state.name().to_owned()).await;
    }

    /// Publishes the gRPC address of this process: the advertised IP address with `port`.
    pub async fn set_grpc_port(&self, port: u16) {
        self.set("grpc", SocketAddr::new(self.ip, port).to_string()).await;
    }

    /// Publishes the local ingester's [`MemberInfo::guarantee`].
    pub async fn set_guarantee(&self, guarantee: Guarantee) {
        self.set("factor", guarantee.written_factor.map_or_default(|factor| factor.to_string())).await;
        self.set("spans_zones", guarantee.spans_zones.to_string()).await;
    }

    /// Publishes the roles that are [impaired](crate::readiness) on this process.
    pub async fn set_impaired(&self, roles: &[Role]) {
        self.set("impaired", format_roles(roles)).await;
    }

    /// Publishes this process's [`MemberInfo::rule_edits`].
    pub async fn set_rule_edits(&self, count: u64) {
        self.set("rule_edits", count.to_string()).await;
    }

    /// Acknowledges the [announcements](MemberInfo::announcement) of `members`, who must be in this process's view.
    pub async fn acknowledge(&self, members: &[MemberInfo]) {
        let announcements: Vec<_> = members.iter().filter_map(MemberInfo::announcement).collect();
        self.set("knows", announcements.join(",")).await;
    }

    async fn set(&self, key: &str, value: String) {
        let replace = |chitchat: &mut Chitchat| {
            let state = chitchat.self_node_state();
            let has_changed = state.get(key) != Some(&value);
            state.set(key, &value);
            has_changed
        };
        if !self.handle.with_chitchat(replace).await {
            return;
        }

        let mut pace = self.pace.lock();
        for peer in pace.calm_peers(Instant::now()) {
            // Fails only if gossip has stopped.
            let _ = self.handle.gossip(peer);
        }
        pace.excite(Instant::now());
    }

    /// Waits until every query frontend has acknowledged the local ingester since its last start. Until then,
    /// queries could miss entries that it accepts.
    pub async fn wait_until_discovered(&self) {
        let is_frontend = |member: &MemberInfo| member.has_role(Role::QueryFrontend);
        while let Some(members) =
            self.missing_acknowledgments(State::Joining, is_frontend, JOIN_WARN_AFTER).await
        {
            tracing::warn!(
                members,
                "ingester is not accepting pushes yet: waiting for query frontends to discover it"
            );
        }
    }

    /// Waits until the other members have acknowledged that this process is active. One that takes longer than the
    /// failure timeout is at fault itself, unless none has.
    pub async fn wait_until_known(&self) {
        while let Some(members) =
            self.missing_acknowledgments(State::Active, |_| true, self.failure_timeout).await
        {
            if self.is_known() {
                tracing::info!(members, "becoming ready without the acknowledgment of some members");
                break;
            }
        }
        self.set("announcing", false.to_string()).await;
    }

    /// Returns `true` if another member has acknowledged this one.
    fn is_known(&self) -> bool {
        let announcement = format_announcement(&self.name, self.generation(), State::Active);
        let members = self.members.borrow();
        let mut others = members.iter().filter(|member| member.name != self.name);
        others.any(|member| member.acknowledged.contains(&announcement))
    }

    /// Waits until each `relevant` member has acknowledged `state`. After `timeout`, returns the names of the others.
    async fn missing_acknowledgments(
        &self,
        state: State,
        relevant: fn(&MemberInfo) -> bool,
        timeout: Duration,
    ) -> Option<String> {
        let announcement = format_announcement(&self.name, self.generation(), state);
        let is_pending =
            |member: &&MemberInfo| relevant(member) && member.has_not_acknowledged(&announcement);

        // If gossip has stopped, the process is shutting down, and need not wait.
        let mut members = self.members.clone();
        let acknowledged = members.wait_for(|members| !members.iter().any(|member| is_pending(&member)));
        if tokio::time::timeout(timeout, acknowledged).await.is_ok() {
            return None;
        }

        let members = self.members.borrow();
        let pending: Vec<_> = members.iter().filter(is_pending).map(|member| member.name.as_str()).collect();
        Some(pending.join(", "))
    }

    /// Records the response to a probe. It does not have the member's gossip address.
    pub(crate) fn record_probe(&self, description: &Description) {
        let Description { name, generation, properties } = description;
        let id = ChitchatId::new(name.as_str(), *generation, (Ipv4Addr::UNSPECIFIED, 0).into());
        let get =
            |wanted: &str| properties.iter().find(|(key, _)| key == wanted).map(|(_, value)| value.as_str());
        if let Some(info) = MemberInfo::from_key_values(&id, get) {
            self.watcher.lock().record_probe(info, Instant::now());
        }
    }

    /// Returns the time for a state change to reach all reachable members, including a safety margin.
    pub fn propagation_delay(&self) -> Duration {
        self.propagation_delay
    }

    /// Stops gossip. Other members will detect this process as dead.
    pub fn stop(&self) {
        // Fails only if gossip has already stopped.
        let _ = self.handle.initiate_shutdown();
    }

    /// Samples the gossip state every `period`, and publishes the list of live members when it changes.
    async fn watch_loop(
        self: Arc<Self>,
        period: Duration,
        clock: Arc<dyn Clock>,
        members_tx: watch::Sender<Arc<Vec<MemberInfo>>>,
        metrics: Metrics,
    ) {
        let mut interval = tokio::time::interval(period);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        let mut reported_conflicts = HashSet::new();

        loop {
            interval.tick().await;

            let mut observed = self.handle.with_chitchat(snapshot_nodes).await;
            self.member_count.store(observed.len(), Ordering::Relaxed);
            // A member without a cluster ID may relay the gossip of another cluster.
            observed.retain(|node| {
                node.info.as_ref().is_none_or(|info| !ClusterId::conflict(self.cluster_id, info.cluster_id))
            });
            self.report_name_conflicts(&observed, &mut reported_conflicts);

            let changed = self.watcher.lock().update(observed, Instant::now(), clock.now());
            metrics.update(&self.known_members());
            if self.watcher.lock().has_silent_member() {
                self.pace.lock().excite(Instant::now());
            }
            if let Some(members) = changed {
                self.pace
                    .lock()
                    .set_members(members.iter().map(|member| member.gossip_addr).collect(), Instant::now());
                if members.iter().any(|member| member.name != self.name) {
                    self.first_contact.get_or_init(Instant::now);
                }
                log_member_changes(&members_tx.borrow(), &members);
                members_tx.send_replace(Arc::new(members));
            }
        }
    }

    /// Logs an error if a process that started later uses this member's name. Other members then ignore this
    /// process, because they keep only the latest process of each name. `reported` holds the generations
    /// (start times) of the processes already logged, so that each is logged once.
    fn report_name_conflicts(&self, observed: &[ObservedNode], reported: &mut HashSet<u64>) {
        let self_id = self.handle.chitchat_id();
        for node in observed {
            let id = &node.id;
            let shadows_self =
                node.alive && id.node_id == self_id.node_id && id.generation_id > self_id.generation_id;
            if shadows_self && reported.insert(id.generation_id) {
                tracing::error!(
                    name = self.name,
                    other = %id.gossip_advertise_addr,
                    "duplicate member name: another process shadows this one; set a unique memberlist.node_name or \
                     ingester.instance_id"
                );
            }
        }
    }

    /// Contacts the seeds at startup and then periodically, so that a partitioned cluster merges again.
    async fn join_loop(self: Arc<Self>, seeds: Vec<String>, rejoin_interval: Duration) {
        let self_addr = self.handle.chitchat_id().gossip_advertise_addr;
        let started = Instant::now();
        let mut warned = false;
        let mut joined = false;

        loop {
            let ResolvedSeeds { mut addresses, errors } = resolve(&seeds).await;
            addresses.remove(&self_addr);
            for address in &addresses {
                if let Err(error) = self.handle.gossip(*address) {
                    tracing::debug!(%address, %error, "failed to contact seed");
                }
            }

            let peer_count = self.members.borrow().iter().filter(|member| member.name != self.name).count();
            if peer_count > 0 && !joined {
                joined = true;
                tracing::info!(members = peer_count + 1, "joined the cluster");
            }
            if peer_count == 0 && !warned && started.elapsed() > JOIN_WARN_AFTER {
                warned = true;
                let tried: Vec<_> = addresses.iter().map(ToString::to_string).collect();
                let failed: Vec<_> = errors.iter().map(ToString::to_string).collect();
                tracing::warn!(
                    tried = tried.join(", "),
                    failed = failed.join("; "),
                    "no other member is reachable; see memberlist.join_members"
                );
            }

            let delay =
                if peer_count == 0 { JOIN_RETRY_INTERVAL.min(rejoin_interval) } else { rejoin_interval };
            tokio::time::sleep(delay).await;
        }
    }
}

#[async_trait]
impl Probe for Membership {
    async fn describe(&self) -> skald_model::Result<Description> {
        let properties = |chitchat: &mut Chitchat| {
            chitchat
                .self_node_state()
                .key_values()
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect()
        };
        Ok(Description {
            name: self.name.clone(),
            generation: self.handle.chitchat_id().generation_id,
            properties: self.handle.with_chitchat(properties).await,
        })
    }
}

/// Generates a name for a process without a stable one: the host name with a random suffix.
pub fn random_name() -> String {
    let host = skald_runtime::host_name();
    let host = if host.is_empty() { "skald" } else { &host };
    format!("{host}-{:08x}", skald_runtime::random() as u32)
}

fn chitchat_config(config: &MemberlistConfig, self_id: ChitchatId, bind: SocketAddr) -> ChitchatConfig {
    ChitchatConfig {
        chitchat_id: self_id,
        cluster_id: format!("skald/{}", config.cluster_label),
        gossip_interval: config.gossip_interval,
        listen_addr: bind,
        // `join_loop` contacts the seeds instead: it re-resolves their names more often than chitchat does.
        seed_nodes: Vec::new(),
        failure_detector_config: failure_detector(config),
        // How long chitchat keeps the tombstone of a deleted key.
        marked_for_deletion_grace_period: Duration::from_secs(3600),
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: ProtocolVersion::V1,
    }
}

/// Configures the phi accrual detector to act as a fixed `failure_timeout`.
///
/// With a threshold of 1, chitchat declares a member dead once the time since its last heartbeat exceeds the
/// mean interval between its heartbeats. That interval shrinks as the cluster grows, until a short stall on a
/// loaded machine looks like a failure.
///
/// chitchat computes the mean from the measured intervals and from `initial_interval`, which it counts as
/// five samples. These settings keep only one measured interval, so `initial_interval` dominates the mean,
/// and the effective timeout is at most a sixth longer.
fn failure_detector(config: &MemberlistConfig) -> FailureDetectorConfig {
    // The last heartbeat of a member may have waited at the hub. The grace period is at least as long.
    let timeout = config.failure_timeout - calm_interval(config);
    FailureDetectorConfig {
        phi_threshold: 1.0,
        sampling_window_size: 1,
        max_interval: config.failure_timeout,
        // The mean is `(5 * initial_interval + sample) / 6`, which this value turns into `timeout +
        // sample / 6`.
        initial_interval: timeout * 6 / 5,
        dead_node_grace_period: config.left_ingesters_timeout,
    }
}

fn snapshot_nodes(chitchat: &mut Chitchat) -> Vec<ObservedNode> {
    let alive: HashSet<ChitchatId> = chitchat.live_nodes().cloned().collect();
    let nodes = chitchat.node_states().iter().map(|(id, state)| ObservedNode {
        id: id.clone(),
        heartbeat: state.heartbeat(),
        alive: alive.contains(id),
        info: MemberInfo::from_key_values(id, |key| state.get(key)),
    });
    nodes.collect()
}

fn log_member_changes(before: &[MemberInfo], after: &[MemberInfo]) {
    for info in after {
        let previous = before.iter().find(|member| member.name == info.name);
        let is_unchanged = previous
            .is_some_and(|previous| previous.state == info.state && previous.generation == info.generation);
        if is_unchanged {
            continue;
        }

        tracing::info!(
            name = info.name,
            state = info.state.name(),
            roles = format_roles(&info.roles),
            address = info.grpc_addr,
            "member state changed"
        );
    }

    for info in before {
        let is_listed = after.iter().any(|member| member.name == info.name);
        if info.state.is_running() && !is_listed {
            tracing::warn!(name = info.name, address = info.grpc_addr, "member has failed");
        }
    }
}

async fn bind_address(config: &MemberlistConfig, addresses: &ListenAddresses) -> anyhow::Result<SocketAddr> {
    let host = config.bind_addr.first().unwrap_or(&addresses.grpc_listen_address);
    let ip = resolve_ip(host).await.map_err(|error| anyhow!("memberlist.bind_addr: {error}"))?;
    if config.bind_port != 0 {
        return Ok((ip, config.bind_port).into());
    }

    // The port must be advertised before the socket is bound, so port 0 (used in tests) is resolved up front.
    let free = tokio::net::UdpSocket::bind((ip, 0)).await.and_then(|socket| socket.local_addr());
    free.map_err(|error| anyhow!("failed to find a free UDP port on {ip}: {error}"))
}

/// Chooses the address to advertise, in the order that [`MemberlistConfig::advertise_addr`] documents.
async fn advertised_ip(
    config: &MemberlistConfig,
    addresses: &ListenAddresses,
    bind: IpAddr,
    seeds: &[String],
) -> anyhow::Result<IpAddr> {
    for (setting, host) in [
        ("memberlist.advertise_addr", &config.advertise_addr),
        ("common.instance_addr", &addresses.instance_addr),
    ] {
        if !host.is_empty() {
            return resolve_ip(host).await.map_err(|error| anyhow!("{setting}: {error}"));
        }
    }
    if !bind.is_unspecified() {
        return Ok(bind);
    }

    let peers = resolve(seeds).await.addresses;
    outgoing_ip(&peers)
        .await
        .ok_or_else(|| anyhow!("failed to detect the address to advertise; set memberlist.advertise_addr"))
}
