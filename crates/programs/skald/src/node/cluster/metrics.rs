//! Gauges of the cluster view, for alerts on members that are not there to report their own absence.

use std::sync::{Arc, Weak};

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry};
use skald_cluster::{Role, Topology, View};

skald_runtime::metrics! {
    pub(super) struct ViewMetrics {
        /// Number of active members, by role.
        members: IntGaugeVec = "skald_cluster_members", labels: ["role"];
        /// Number of unreachable ingesters that may hold unflushed entries.
        missing_ingesters: IntGauge = "skald_cluster_missing_ingesters";
        /// Whether this member leaves a role to others, because it cannot do the work and they can.
        standing_down: IntGaugeVec = "skald_cluster_standing_down", labels: ["role"];
        /// Bytes of this member's calls to other members and of their responses, by whether they cross zones.
        pub(super) traffic: IntCounterVec = "skald_cluster_traffic_bytes_total", labels: ["locality"];
    }
}

impl ViewMetrics {
    /// Registers these metrics, and the health of the ingesters in `topology`.
    pub(super) fn register(registry: &Registry, topology: &Arc<Topology>) -> prometheus::Result<Self> {
        let options = Opts::new(
            "skald_cluster_ingester_healthy",
            "Whether this member reaches an ingester, and its last call succeeded in time.",
        );
        let template = IntGaugeVec::new(options.clone(), &["ingester"])?;
        registry.register(Box::new(IngesterHealth {
            topology: Arc::downgrade(topology),
            options,
            template,
        }))?;
        Self::new(registry)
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

/// Names the sick ingesters, which may export nothing themselves. The gauges are made for each scrape, so none outlives its ingester.
struct IngesterHealth {
    topology: Weak<Topology>,
    options: Opts,
    /// Only describes the metric.
    template: IntGaugeVec,
}

impl Collector for IngesterHealth {
    fn desc(&self) -> Vec<&Desc> {
        self.template.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let Some(topology) = self.topology.upgrade() else { return Vec::new() };
        let gauges =
            IntGaugeVec::new(self.options.clone(), &["ingester"]).expect("the template has the same options");

        let view = topology.view();
        for ingester in view.ingesters() {
            let is_healthy = !view.health().ingesters.is_suspect(&ingester.name);
            gauges.with_label_values(&[&ingester.name]).set(i64::from(is_healthy));
        }
        for ingester in view.absent() {
            gauges.with_label_values(&[&ingester.name]).set(0);
        }
        gauges.collect()
    }
}
