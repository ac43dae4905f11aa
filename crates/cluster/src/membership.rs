//! Membership by gossip: this process tells the others about itself, and hears about them.
//!
//! The protocol is that of the `chitchat` crate (Scuttlebutt over UDP). This module decides whom to greet first and again,
//! how long a member may be silent, and what a member tells about itself.

use std::collections::{BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, ProtocolVersion,
};
use parking_lot::Mutex;
use prometheus::Registry;
use skald_runtime::{CancellationToken, Clock, Tasks};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::addresses::{ip_of, outgoing_ip, parse_member, resolve};
use crate::config::MemberlistConfig;
use crate::member::{MemberInfo, Role, State, run_of};
use crate::metrics::Metrics;
use crate::transport::{GossipTransport, Keys};
use crate::watcher::{GossipState, KnownMember, Watcher};

/// The time between greetings to the members to join, as long as nobody answers.
const LONELY_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which the log says that nobody answers.
const LONELY_PATIENCE: Duration = Duration::from_secs(10);
/// The least time for which a member must stay silent after gossip took it for failed.
const CONFIRM_MIN: Duration = Duration::from_millis(500);

/// The description of this process for the other members.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The name, unique in the cluster.
    pub name: String,
    /// The roles of this process.
    pub roles: Vec<Role>,
    /// The availability zone, empty when zones are not used.
    pub zone: String,
    /// The number of places on the ring that this process takes if it is an ingester.
    pub tokens: usize,
}

/// The addresses that this process listens on. They count where the settings of membership name none.
#[derive(Clone, Debug)]
pub struct ListenAddresses {
    /// `common.instance_addr`
    pub instance_addr: String,
    /// `server.grpc_listen_address`
    pub grpc_listen_address: String,
    /// The port that HTTP listens on.
    pub http_port: u16,
}

/// The reason why membership cannot start, in words for the operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct StartError(String);

/// The membership of this process in its cluster.
pub struct Membership {
    handle: ChitchatHandle,
    ip: IpAddr,
    name: String,
    members: watch::Receiver<Arc<Vec<MemberInfo>>>,
    watcher: Arc<Mutex<Watcher>>,
    /// The number of members that gossip knows.
    known: Arc<AtomicUsize>,
    leaving_pause: Duration,
}

impl Membership {
    /// Starts gossip. This process is a member that joins, and does not answer calls yet. The start does not wait for other
    /// members.
    ///
    /// # Errors
    /// Fails if the port is taken or an address is not understood.
    pub async fn start(
        config: &MemberlistConfig,
        addresses: &ListenAddresses,
        identity: Identity,
        clock: Arc<dyn Clock>,
        registry: &Registry,
        tasks: &Tasks,
    ) -> Result<Arc<Self>, StartError> {
        let metrics = Metrics::new(registry).map_err(|e| StartError(e.to_string()))?;
        let to_join: Vec<String> = config
            .join_members
            .iter()
            .map(|m| parse_member(m, config.bind_port))
            .collect::<Result<_, _>>()
            .map_err(|e| StartError(format!("memberlist.join_members: {e}")))?;
        let bind = bind_address(config, addresses).await?;
        let ip = advertised_ip(config, addresses, bind.ip(), &to_join).await?;
        let port = if config.advertise_port == 0 { bind.port() } else { config.advertise_port };
        let own = ChitchatId::new(identity.name.as_str(), clock.now().unsigned_abs(), (ip, port).into());
        let info = MemberInfo {
            name: identity.name.clone(),
            generation: own.generation_id,
            gossip: own.gossip_advertise_addr,
            roles: identity.roles,
            state: State::Joining,
            zone: identity.zone,
            grpc: String::new(),
            http: SocketAddr::new(ip, addresses.http_port).to_string(),
            tokens: identity.tokens,
            knows: Some(Vec::new()),
        };
        let keys = Keys::load(&config.gossip_key_file)
            .map_err(|reason| StartError(format!("memberlist.gossip_key_file: {reason}")))?;
        let known = Arc::<AtomicUsize>::default();
        let transport = GossipTransport {
            keys: Arc::new(keys),
            known: known.clone(),
            refused: metrics.refused_packets.clone(),
        };
        let chitchat = chitchat_config(config, own.clone(), bind);
        let handle = chitchat::spawn_chitchat(chitchat, info.to_pairs(), &transport)
            .await
            .map_err(|e| StartError(format!("{e:#}; see memberlist.bind_addr and memberlist.bind_port")))?;
        tracing::info!(name = info.name, address = %bind, advertised = %own.gossip_advertise_addr, "gossiping");

        let (publish, members) = watch::channel(Arc::new(vec![info]));
        let confirm = (config.gossip_interval * 3).max(CONFIRM_MIN);
        let watcher = Arc::new(Mutex::new(Watcher::new(confirm)));
        let membership = Arc::new(Self {
            handle,
            ip,
            name: identity.name,
            members,
            watcher,
            known,
            leaving_pause: config.gossip_interval * 5,
        });
        let (watching, period) = (membership.clone(), config.gossip_interval);
        tasks.spawn("memberlist-watch", move |token| watching.watch(period, clock, publish, metrics, token));
        let (joining, rejoin) = (membership.clone(), config.rejoin_interval);
        tasks.spawn("memberlist-join", move |token| joining.join(to_join, rejoin, token));
        Ok(membership)
    }

    /// Returns the name of this process among the members.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the address at which others reach this process.
    pub fn advertised_ip(&self) -> IpAddr {
        self.ip
    }

    /// Returns the present members, ordered by name. This process is among them, and so are members that have just said that
    /// they left.
    pub fn members(&self) -> watch::Receiver<Arc<Vec<MemberInfo>>> {
        self.members.clone()
    }

    /// Returns all members that gossip knows, and those that failed or left, too.
    pub fn known_members(&self) -> Vec<KnownMember> {
        self.watcher.lock().known_members()
    }

    /// Tells the members the state of this process.
    pub async fn set_state(&self, state: State) {
        tracing::debug!(state = state.name(), "telling the members");
        self.handle.with_chitchat(|c| c.self_node_state().set("state", state.name())).await;
    }

    /// Tells the members the port at which the services of this process are called.
    pub async fn set_grpc(&self, port: u16) {
        let address = SocketAddr::new(self.ip, port).to_string();
        self.handle.with_chitchat(|c| c.self_node_state().set("grpc", &address)).await;
    }

    /// Tells the members which joining ingesters this process knows, so that these need not guess.
    pub async fn tell_known(&self, runs: &[String]) {
        self.handle.with_chitchat(|c| c.self_node_state().set("knows", runs.join(","))).await;
    }

    /// Waits until all members that answer queries know this run of the process, which is an ingester.
    pub async fn until_readers_know(&self) {
        let id = self.handle.chitchat_id();
        let run = run_of(&id.node_id, id.generation_id);
        let mut members = self.members.clone();
        loop {
            let unaware: Vec<String> = {
                let members = members.borrow_and_update();
                members.iter().filter(|m| m.overlooks(&run)).map(|m| m.name.clone()).collect()
            };
            if unaware.is_empty() {
                return;
            }
            match tokio::time::timeout(LONELY_PATIENCE, members.changed()).await {
                Ok(Ok(())) => {}
                // Gossip has ended, and this process with it.
                Ok(Err(_)) => return,
                Err(_) => tracing::warn!(
                    members = unaware.join(", "),
                    "this ingester takes no pushes yet, because these members do not know it"
                ),
            }
        }
    }

    /// Returns the time after which all reachable members know some news, with some to spare.
    pub fn news_delay(&self) -> Duration {
        self.leaving_pause
    }

    /// Stops gossiping: other members will see this process as gone.
    pub fn stop(&self) {
        // This fails if gossip has ended already.
        let _ = self.handle.initiate_shutdown();
    }

    async fn watch(
        self: Arc<Self>,
        period: Duration,
        clock: Arc<dyn Clock>,
        publish: watch::Sender<Arc<Vec<MemberInfo>>>,
        metrics: Metrics,
        token: CancellationToken,
    ) {
        let mut interval = tokio::time::interval(period);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut doubles = HashSet::new();
        loop {
            tokio::select! {
                () = token.cancelled() => return,
                _ = interval.tick() => {}
            }
            let observed = self.handle.with_chitchat(observe).await;
            self.known.store(observed.len(), Ordering::Relaxed);
            self.report_double(&observed, &mut doubles);
            let changed = self.watcher.lock().look(observed, Instant::now(), clock.now());
            metrics.show(&self.known_members());
            if let Some(members) = changed {
                announce_changes(&publish.borrow(), &members);
                publish.send_replace(Arc::new(members));
            }
        }
    }

    /// Logs an error if another process has the name of this one. Two processes with one name hide each other.
    fn report_double(&self, observed: &[GossipState], reported: &mut HashSet<u64>) {
        let own = self.handle.chitchat_id();
        for o in observed {
            let id = &o.id;
            if o.alive
                && id.node_id == own.node_id
                && id.generation_id > own.generation_id
                && reported.insert(id.generation_id)
            {
                tracing::error!(
                    name = self.name,
                    other = %id.gossip_advertise_addr,
                    "another process has the name of this one and hides it; give each memberlist.node_name or \
                     ingester.instance_id of its own"
                );
            }
        }
    }

    /// Greets the members to join, at first and again and again, so that parts of a cluster that lost each other come
    /// together.
    async fn join(self: Arc<Self>, members: Vec<String>, rejoin: Duration, token: CancellationToken) {
        let own = self.handle.chitchat_id().gossip_advertise_addr;
        let started = Instant::now();
        let (mut complained, mut joined) = (false, false);
        loop {
            let (mut addresses, failed) = resolve(&members).await;
            addresses.remove(&own);
            for address in &addresses {
                if let Err(error) = self.handle.gossip(*address) {
                    tracing::debug!(%address, %error, "failed to greet a member");
                }
            }
            let others = self.members.borrow().iter().filter(|n| n.name != self.name).count();
            if others > 0 && !joined {
                joined = true;
                tracing::info!(members = others + 1, "joined the cluster");
            }
            if others == 0 && !complained && started.elapsed() > LONELY_PATIENCE {
                complained = true;
                let tried: Vec<_> = addresses.iter().map(ToString::to_string).collect();
                tracing::warn!(
                    tried = tried.join(", "),
                    failed = failed.join("; "),
                    "no other member answers; see memberlist.join_members"
                );
            }
            let pause = if others == 0 { LONELY_INTERVAL.min(rejoin) } else { rejoin };
            tokio::select! {
                () = token.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }
}

/// Returns a new name for a process that has no lasting one: the name of the host with random digits.
pub fn random_name() -> String {
    let host = skald_runtime::host_name();
    let host = match host.as_str() {
        "" => "skald",
        host => host,
    };
    format!("{host}-{:08x}", skald_runtime::random() as u32)
}

fn chitchat_config(config: &MemberlistConfig, own: ChitchatId, bind: SocketAddr) -> ChitchatConfig {
    ChitchatConfig {
        chitchat_id: own,
        cluster_id: format!("skald/{}", config.cluster_label),
        gossip_interval: config.gossip_interval,
        listen_addr: bind,
        // `join` greets them, because it resolves their names more often than this crate does.
        seed_nodes: Vec::new(),
        failure_detector_config: failure_detector(config),
        marked_for_deletion_grace_period: Duration::from_secs(3600),
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: ProtocolVersion::V1,
    }
}

/// A member has failed after `failure_timeout` of silence. The detector multiplies the mean distance of heartbeats, which
/// shrinks as a cluster grows, until a short pause of a loaded machine is a failure. With a window of one distance, its
/// prior (which counts five times) decides: the limit lies between the timeout and seven sixths of it.
fn failure_detector(config: &MemberlistConfig) -> FailureDetectorConfig {
    FailureDetectorConfig {
        phi_threshold: 1.0,
        sampling_window_size: 1,
        max_interval: config.failure_timeout,
        initial_interval: config.failure_timeout * 6 / 5,
        dead_node_grace_period: config.left_ingesters_timeout,
    }
}

fn observe(chitchat: &mut Chitchat) -> Vec<GossipState> {
    let alive: HashSet<ChitchatId> = chitchat.live_nodes().cloned().collect();
    let states = chitchat.node_states().iter();
    states
        .map(|(id, state)| GossipState {
            id: id.clone(),
            heartbeat: state.heartbeat(),
            alive: alive.contains(id),
            info: MemberInfo::of_pairs(id, |key| state.get(key)),
        })
        .collect()
}

fn announce_changes(before: &[MemberInfo], after: &[MemberInfo]) {
    for info in after {
        match before.iter().find(|n| n.name == info.name) {
            Some(known) if known.state == info.state && known.generation == info.generation => {}
            _ => {
                let roles: Vec<_> = info.roles.iter().map(|r| r.name()).collect();
                tracing::info!(
                    name = info.name,
                    state = info.state.name(),
                    roles = roles.join(","),
                    address = info.grpc,
                    "member"
                );
            }
        }
    }
    for info in before.iter().filter(|b| b.state.is_present() && !after.iter().any(|n| n.name == b.name)) {
        tracing::warn!(name = info.name, address = info.grpc, "member has failed");
    }
}

async fn bind_address(
    config: &MemberlistConfig,
    addresses: &ListenAddresses,
) -> Result<SocketAddr, StartError> {
    let host = config.bind_addr.first().unwrap_or(&addresses.grpc_listen_address);
    let ip = ip_of(host).await.map_err(|e| StartError(format!("memberlist.bind_addr: {e}")))?;
    if config.bind_port != 0 {
        return Ok((ip, config.bind_port).into());
    }
    // Gossip announces its port before it listens, so the test looks for a free one first.
    let free = tokio::net::UdpSocket::bind((ip, 0)).await.and_then(|s| s.local_addr());
    free.map_err(|e| StartError(format!("failed to find a free UDP port on {ip}: {e}")))
}

async fn advertised_ip(
    config: &MemberlistConfig,
    addresses: &ListenAddresses,
    bind: IpAddr,
    members: &[String],
) -> Result<IpAddr, StartError> {
    for (setting, host) in [
        ("memberlist.advertise_addr", &config.advertise_addr),
        ("common.instance_addr", &addresses.instance_addr),
    ] {
        if !host.is_empty() {
            return ip_of(host).await.map_err(|e| StartError(format!("{setting}: {e}")));
        }
    }
    if !bind.is_unspecified() {
        return Ok(bind);
    }
    let (peers, _) = if members.is_empty() { (BTreeSet::new(), Vec::new()) } else { resolve(members).await };
    outgoing_ip(&peers).await.ok_or_else(|| {
        StartError("no address that others reach this process at; set memberlist.advertise_addr".into())
    })
}
