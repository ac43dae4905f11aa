//! Membership configuration.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{anyhow, bail};
use serde::{Deserialize, Serialize};

use crate::addresses::parse_seed;

/// The minimum `failure_timeout`, in gossip intervals.
const MIN_FAILURE_INTERVALS: u32 = 4;

/// Gossip membership settings (`memberlist`). Settings that also exist in Loki have Loki's names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberlistConfig {
    /// Name of this member, which must be unique in the cluster. Also the ingester's name if `ingester.instance_id` is
    /// unset.
    ///
    /// Default: the ingester's instance ID, otherwise the host name with a random suffix.
    pub node_name: String,
    /// Gossip listen address (UDP). If it is a list, the first item is used.
    ///
    /// Default: same as `server.grpc_listen_address`.
    pub bind_addr: Vec<String>,
    /// Gossip listen port.
    pub bind_port: u16,
    /// Address advertised to other members.
    ///
    /// Default: `common.instance_addr`, then the gossip listen address, then the outbound address.
    pub advertise_addr: String,
    /// Gossip port advertised to other members.
    ///
    /// Default: same as `bind_port`.
    pub advertise_port: u16,
    /// Seed members: `host`, `host:port` or `dns+host:port`. A name can resolve to several addresses, which may include
    /// this process.
    pub join_members: Vec<String>,
    /// Cluster name. Members with a different label are ignored.
    pub cluster_label: String,
    /// File with a key shared by all members. Gossip packets and gRPC calls without it are rejected; see [Securing a
    /// cluster](security.md#secure-the-cluster).
    pub gossip_key_file: PathBuf,
    /// Interval between gossip rounds. A shorter interval propagates changes faster and sends more packets.
    #[serde(with = "skald_config::units::duration")]
    pub gossip_interval: Duration,
    /// How often `join_members` are resolved and contacted again.
    #[serde(with = "skald_config::units::duration")]
    pub rejoin_interval: Duration,
    /// How long a member can be silent before it is considered failed.
    #[serde(with = "skald_config::units::duration")]
    pub failure_timeout: Duration,
    /// How long a member that left or failed is still listed and contacted.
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
    /// Returns an error that names the invalid setting.
    pub fn validate(&self) -> anyhow::Result<()> {
        // Gossip carries names in comma-separated lists.
        if self.node_name.contains(|c: char| c == ',' || c.is_control()) {
            bail!(
                "memberlist.node_name is {:?}, but must have no comma and no control character",
                self.node_name
            );
        }
        if self.gossip_interval.is_zero() {
            bail!("memberlist.gossip_interval must be greater than 0");
        }
        if self.failure_timeout < self.gossip_interval * MIN_FAILURE_INTERVALS {
            bail!(
                "memberlist.failure_timeout is {:?}, but must be at least {MIN_FAILURE_INTERVALS} \
                 times memberlist.gossip_interval ({:?}) to avoid spurious failures",
                self.failure_timeout,
                self.gossip_interval
            );
        }
        if self.rejoin_interval.is_zero() {
            bail!("memberlist.rejoin_interval must be greater than 0");
        }

        self.seeds()?;
        Ok(())
    }

    /// Returns `join_members` as `host:port`.
    pub(crate) fn seeds(&self) -> anyhow::Result<Vec<String>> {
        let seeds = self.join_members.iter().map(|member| parse_seed(member, self.bind_port));
        seeds.collect::<anyhow::Result<_>>().map_err(|error| anyhow!("memberlist.join_members: {error}"))
    }
}

/// Settings for how an ingester joins and leaves the ring (`ingester.lifecycler`), with Loki's names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LifecyclerConfig {
    /// Zone of this ingester. The replicas of a stream are placed in different zones.
    pub availability_zone: String,
    /// Minimum time that a new ingester spends discovering query frontends before it accepts pushes. It then waits
    /// until all of them have seen it.
    #[serde(with = "skald_config::units::duration")]
    pub join_after: Duration,
    /// Flush and leave the cluster on SIGTERM. If `false`, unflushed entries remain in the WAL and are replayed at the
    /// next start.
    pub unregister_on_shutdown: bool,
    /// Timeout for flushing and leaving the cluster.
    #[serde(with = "skald_config::units::duration")]
    pub shutdown_timeout: Duration,
    /// How long a leaving ingester waits for an unresponsive object store, for example one that was shut down first.
    /// Unflushed entries remain in its WAL.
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
