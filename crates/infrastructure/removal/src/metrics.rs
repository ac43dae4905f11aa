//! Metrics of the delete request service.

use prometheus::{IntCounterVec, Registry};
use skald_runtime::MetricFactory;

#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    pub(crate) received: IntCounterVec,
    pub(crate) cancelled: IntCounterVec,
}

impl Metrics {
    pub(crate) fn new(registry: &Registry) -> prometheus::Result<Self> {
        let factory = MetricFactory(registry);
        Ok(Self {
            received: factory.counter_vec(
                "loki_compactor_delete_requests_received_total",
                "Accepted delete requests, by tenant.",
                &["user"],
            )?,
            cancelled: factory.counter_vec(
                "skald_delete_requests_cancelled_total",
                "Cancelled delete requests, by tenant.",
                &["user"],
            )?,
        })
    }
}
