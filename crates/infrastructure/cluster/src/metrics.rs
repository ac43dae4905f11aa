//! Membership metrics. They use Loki's names where Loki has an equivalent.

use prometheus::{IntCounterVec, IntGauge, IntGaugeVec, Registry};
use skald_runtime::MetricFactory;

use crate::member::{Role, State};
use crate::watcher::KnownMember;

/// The ring state of a member that stopped sending heartbeats without shutting down.
const UNHEALTHY: &str = "Unhealthy";

pub(crate) struct Metrics {
    members: IntGauge,
    ring_members: IntGaugeVec,
    ring_tokens: IntGaugeVec,
    pub(crate) rejected_packets: IntCounterVec,
}

impl Metrics {
    pub(crate) fn new(registry: &Registry) -> prometheus::Result<Self> {
        let instruments = MetricFactory(registry);
        Ok(Self {
            members: instruments.gauge(
                "loki_memberlist_client_cluster_members_count",
                "Number of live cluster members, including this one.",
            )?,
            ring_members: instruments.gauge_vec(
                "loki_ring_members",
                "Number of ring members, by state.",
                &["name", "state"],
            )?,
            ring_tokens: instruments.gauge_vec(
                "loki_ring_tokens_total",
                "Number of tokens in the ring.",
                &["name"],
            )?,
            rejected_packets: instruments.counter_vec(
                "skald_gossip_rejected_packets_total",
                "Number of rejected gossip packets.",
                &["reason"],
            )?,
        })
    }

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
