//! Gauges of the cluster view, for alerts on members that are not there to report their own absence.

use prometheus::{IntCounterVec, IntGauge, IntGaugeVec, Registry};
use skald_cluster::{Role, View};
use skald_runtime::MetricFactory;

pub(super) struct ViewMetrics {
    members: IntGaugeVec,
    missing_ingesters: IntGauge,
    standing_down: IntGaugeVec,
    pub(super) traffic: IntCounterVec,
}

impl ViewMetrics {
    pub(super) fn new(registry: &Registry) -> prometheus::Result<Self> {
        let factory = MetricFactory(registry);
        Ok(Self {
            members: factory.gauge_vec(
                "skald_cluster_members",
                "Number of active members, by role.",
                &["role"],
            )?,
            missing_ingesters: factory.gauge(
                "skald_cluster_missing_ingesters",
                "Number of unreachable ingesters that may hold unflushed entries.",
            )?,
            standing_down: factory.gauge_vec(
                "skald_cluster_standing_down",
                "Whether this member leaves a role to others, because it cannot do the work and they can.",
                &["role"],
            )?,
            traffic: factory.counter_vec(
                "skald_cluster_traffic_bytes_total",
                "Bytes of this member's calls to other members and of their responses, by whether they cross zones.",
                &["locality"],
            )?,
        })
    }

    pub(super) fn set_standing_down(&self, role: Role, is_standing_down: bool) {
        self.standing_down.with_label_values(&[role.name()]).set(i64::from(is_standing_down));
    }

    pub(super) fn update(&self, view: &View) {
        for role in Role::ALL {
            self.members.with_label_values(&[role.name()]).set(view.active(role).len() as i64);
        }
        self.missing_ingesters.set(view.absent().len() as i64);
    }
}
