//! Membership configuration.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Gossip membership settings (`memberlist`). Settings that also exist in Loki have Loki's names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberlistConfig {
    /// The member name of this process. If empty, the ingester's instance ID is used, or else the host name
    /// with a random suffix.
    pub node_name: String,
    /// The UDP address that gossip listens on. Only the first entry is used. If empty,
    /// `server.grpc_listen_address` is used.
    pub bind_addr: Vec<String>,
    /// The port that gossip listens on.
    pub bind_port: u16,
    /// The address advertised to other members. If empty, `common.instance_addr` is used, then the bind
    /// address, then the source address of the route to `join_members`.
    pub advertise_addr: String,
    /// The gossip port advertised to other members; 0 means `bind_port`.
    pub advertise_port: u16,
    /// Seed members: `host`, `host:port` or `dns+host:port`. A host may resolve to many addresses, including
    /// that of this process. Seeds are contacted periodically, so that a partitioned cluster merges again.
    pub join_members: Vec<String>,
    /// The name of the cluster. This process ignores members of other clusters.
    pub cluster_label: String,
    /// A file with the cluster's shared keys, one per line. The first key signs gossip packets and
    /// authenticates gRPC calls, and those that no key verifies are rejected. If empty, all are accepted.
    pub gossip_key_file: PathBuf,
    /// The interval between gossip rounds. A shorter one propagates changes faster but sends more packets.
    #[serde(with = "skald_config::units::duration")]
    pub gossip_interval: Duration,
    /// The interval at which `join_members` are resolved and contacted again.
    #[serde(with = "skald_config::units::duration")]
    pub rejoin_interval: Duration,
    /// The time without a heartbeat after which a member is considered failed. A shorter timeout reroutes
    /// reads and writes sooner, but may drop members that are only slow.
    #[serde(with = "skald_config::units::duration")]
    pub failure_timeout: Duration,
    /// How long a member that left or failed is still listed and probed.
    #[serde(with = "skald_config::units::duration")]
    pub left_ingesters_timeout: Duration,
}

impl Default for MemberlistConfig {
    fn default() -> Self {
        Self {
            node_name: String::new(),
            bind_addr: Vec::new(),
            bind_port: 7946,
            advertise_addr: String::new(),
            advertise_port: 0,
            join_members: Vec::new(),
            cluster_label: String::new(),
            gossip_key_file: PathBuf::new(),
            gossip_interval: Duration::from_millis(200),
            rejoin_interval: Duration::from_secs(15),
            failure_timeout: Duration::from_secs(5),
            left_ingesters_timeout: Duration::from_secs(5 * 60),
        }
    }
}

impl MemberlistConfig {
    /// Validates the settings.
    ///
    /// # Errors
    /// Returns a message that names the invalid setting.
    pub fn validate(&self) -> Result<(), String> {
        if self.gossip_interval.is_zero() {
            return Err("memberlist.gossip_interval must be greater than 0".into());
        }
        if self.failure_timeout < self.gossip_interval * 4 {
            return Err(format!(
                "memberlist.failure_timeout is {:?}, but must be at least 4 times memberlist.gossip_interval \
                 ({:?}) to avoid spurious failures",
                self.failure_timeout, self.gossip_interval
            ));
        }
        if self.rejoin_interval.is_zero() {
            return Err("memberlist.rejoin_interval must be greater than 0".into());
        }
        for member in &self.join_members {
            crate::addresses::parse_seed(member, self.bind_port)
                .map_err(|reason| format!("memberlist.join_members: {reason}"))?;
        }
        Ok(())
    }
}

/// Settings for how an ingester joins and leaves the ring (`ingester.lifecycler`), with Loki's names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LifecyclerConfig {
    /// The availability zone of this ingester. Replicas of a stream are placed in different zones if there
    /// are enough zones.
    pub availability_zone: String,
    /// The minimum time that a new ingester waits before accepting writes, so that it discovers all query
    /// frontends. It then waits until they have discovered it. A value below the gossip propagation delay may
    /// briefly hide entries from queries.
    #[serde(with = "skald_config::units::duration")]
    pub join_after: Duration,
    /// On SIGTERM, flush all entries and unregister from the cluster. If disabled, shutdown is faster:
    /// unflushed entries stay in the WAL and this ingester cannot serve them until it restarts.
    pub unregister_on_shutdown: bool,
    /// The timeout of the flush on shutdown. Entries that are not flushed by then stay in the WAL, and the
    /// ingester stays registered.
    #[serde(with = "skald_config::units::duration")]
    pub shutdown_timeout: Duration,
    /// How long a leaving ingester waits for an unresponsive object store.
    #[serde(with = "skald_config::units::duration")]
    pub store_timeout: Duration,
}

impl Default for LifecyclerConfig {
    fn default() -> Self {
        Self {
            availability_zone: String::new(),
            join_after: Duration::from_secs(3),
            unregister_on_shutdown: true,
            shutdown_timeout: Duration::from_secs(120),
            store_timeout: Duration::from_secs(20),
        }
    }
}
