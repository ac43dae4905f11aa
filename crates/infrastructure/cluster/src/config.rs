//! Membership configuration.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{anyhow, bail};
use serde::{Deserialize, Serialize};

use crate::addresses::parse_seed;

/// The minimum `failure_timeout`, in gossip intervals.
const MIN_FAILURE_INTERVALS: u32 = 4;

skald_config::with_defaults! {
    /// Gossip membership settings (`memberlist`). Settings that also exist in Loki have Loki's names.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct MemberlistConfig {
        /// Name of this member, which must be unique in the cluster. Also the ingester's name if `ingester.instance_id` is
        /// unset.
        ///
        /// Default: the ingester's instance ID, otherwise the host name with a random suffix.
        pub node_name: String = String::new(),
        /// Gossip listen address (UDP). If it is a list, the first item is used.
        ///
        /// Default: same as `server.grpc_listen_address`.
        pub bind_addr: Vec<String> = Vec::new(),
        /// Gossip listen port.
        pub bind_port: u16 = 7946,
        /// Address advertised to other members.
        ///
        /// Default: `common.instance_addr`, then the gossip listen address, then the outbound address.
        pub advertise_addr: String = String::new(),
        /// Gossip port advertised to other members.
        ///
        /// Default: same as `bind_port`.
        pub advertise_port: u16 = 0,
        /// Seed members: `host`, `host:port` or `dns+host:port`. A name can resolve to several addresses, which may include
        /// this process.
        pub join_members: Vec<String> = Vec::new(),
        /// Cluster name. Members with a different label are ignored.
        pub cluster_label: String = String::new(),
        /// File with a key shared by all members. Gossip packets and gRPC calls without it are rejected; see [Securing a
        /// cluster](security.md#secure-the-cluster).
        pub gossip_key_file: PathBuf = PathBuf::new(),
        /// Interval between gossip rounds. A shorter interval propagates changes faster and sends more packets.
        #[serde(with = "skald_config::units::duration")]
        pub gossip_interval: Duration = Duration::from_millis(200),
        /// How often `join_members` are resolved and contacted again.
        #[serde(with = "skald_config::units::duration")]
        pub rejoin_interval: Duration = Duration::from_secs(15),
        /// How long a member can be silent before it is considered failed.
        #[serde(with = "skald_config::units::duration")]
        pub failure_timeout: Duration = Duration::from_secs(5),
        /// How long a member that left or failed is still listed and contacted.
        #[serde(with = "skald_config::units::duration")]
        pub left_ingesters_timeout: Duration = Duration::from_mins(5),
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

skald_config::with_defaults! {
    /// Settings for how an ingester joins and leaves the ring (`ingester.lifecycler`), with Loki's names.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct LifecyclerConfig {
        /// Zone of this ingester. The replicas of a stream are placed in different zones.
        pub availability_zone: String = String::new(),
        /// Minimum time that a new ingester spends discovering query frontends before it accepts pushes. It then waits
        /// until all of them have seen it.
        #[serde(with = "skald_config::units::duration")]
        pub join_after: Duration = Duration::from_secs(3),
        /// Flush and leave the cluster on SIGTERM. If `false`, unflushed entries remain in the WAL and are replayed at the
        /// next start.
        pub unregister_on_shutdown: bool = true,
        /// Timeout for flushing and leaving the cluster.
        #[serde(with = "skald_config::units::duration")]
        pub shutdown_timeout: Duration = Duration::from_secs(120),
        /// How long a leaving ingester waits for an unresponsive object store, for example one that was shut down first.
        /// Unflushed entries remain in its WAL.
        #[serde(with = "skald_config::units::duration")]
        pub store_timeout: Duration = Duration::from_secs(20),
    }
}
