//! Metrics of the delete request service.

use prometheus::IntCounterVec;

skald_runtime::metrics! {
    #[derive(Clone, Debug)]
    pub(crate) struct Metrics {
        /// Accepted delete requests, by tenant.
        pub(crate) received: IntCounterVec = "loki_compactor_delete_requests_received_total", labels: ["user"];
        /// Cancelled delete requests, by tenant.
        pub(crate) cancelled: IntCounterVec = "skald_delete_requests_cancelled_total", labels: ["user"];
    }
}
