//! Membership metrics. They use Loki's names where Loki has an equivalent.

use prometheus::{IntCounterVec, IntGauge, IntGaugeVec};

use crate::member::{Role, State};
use crate::watcher::KnownMember;

/// The ring state of a member that stopped sending heartbeats without shutting down.
const UNHEALTHY: &str = "Unhealthy";

skald_runtime::metrics! {
    pub(crate) struct Metrics {
        /// Number of live cluster members, including this one.
        members: IntGauge = "loki_memberlist_client_cluster_members_count";
        /// Number of ring members, by state.
        ring_members: IntGaugeVec = "loki_ring_members", labels: ["name", "state"];
        /// Number of tokens in the ring.
        ring_tokens: IntGaugeVec = "loki_ring_tokens_total", labels: ["name"];
        /// Number of rejected gossip packets.
        pub(crate) rejected_packets: IntCounterVec = "skald_gossip_rejected_packets_total", labels: ["reason"];
    }
}

impl Metrics {
    pub(crate) fn update(&self, known_members: &[KnownMember]) {
        let live = known_members.iter().filter(|member| member.alive && member.info.state.is_running());
        self.members.set(live.count() as i64);

        let ingesters: Vec<_> =
            known_members.iter().filter(|member| member.info.has_role(Role::Ingester)).collect();
        for state in [State::Joining, State::Active, State::Leaving, State::Left] {
            let count = ingesters.iter().filter(|member| member.alive && member.info.state == state).count();
            self.ring_members.with_label_values(&["ingester", state.name()]).set(count as i64);
        }

        let unhealthy =
            ingesters.iter().filter(|member| !member.alive && member.info.state.is_running()).count();
        self.ring_members.with_label_values(&["ingester", UNHEALTHY]).set(unhealthy as i64);

        let active = ingesters.iter().filter(|member| member.alive && member.info.state == State::Active);
        let tokens = active.map(|member| member.info.num_tokens as i64).sum();
        self.ring_tokens.with_label_values(&["ingester"]).set(tokens);
    }
}
