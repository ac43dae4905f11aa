//! Gauges of the cluster view, for alerts on members that are not there to report their own absence.

use prometheus::{IntGauge, IntGaugeVec, Registry};
use skald_cluster::{Role, View};
use skald_runtime::MetricFactory;

pub(super) struct ViewMetrics {
    members: IntGaugeVec,
    missing_ingesters: IntGauge,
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
        })
    }

    pub(super) fn update(&self, view: &View) {
        for role in Role::ALL {
            self.members.with_label_values(&[role.name()]).set(view.active(role).len() as i64);
        }
        self.missing_ingesters.set(view.absent().len() as i64);
    }
}
