//! Prometheus metrics of the query frontend.

use prometheus::{HistogramVec, IntCounter, IntCounterVec, IntGauge};

/// Histogram buckets for query latency, in seconds.
const LATENCY_BUCKETS: &[f64] = &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 25.0, 50.0];

skald_runtime::metrics! {
    #[derive(Clone)]
    pub(crate) struct Metrics {
        /// Duration of LogQL queries.
        pub(crate) query_seconds: HistogramVec = "loki_logql_querystats_latency_seconds",
            labels: ["type", "range", "status_code"], buckets: LATENCY_BUCKETS;
        /// Query requests to ingesters that timed out or found the ingester unavailable.
        pub(crate) ingester_request_failures: IntCounter = "skald_query_frontend_ingester_request_failures_total";
        /// Queries rejected by blocked_queries, per tenant.
        pub(crate) blocked_queries: IntCounterVec = "loki_blocked_queries", labels: ["user"];
        /// Active live tails.
        pub(crate) active_tails: IntGauge = "loki_querier_tail_active";
        /// Bytes of log lines sent by live tails.
        pub(crate) tail_bytes: IntCounter = "loki_querier_tail_bytes_total";
        /// Blocks of metric queries that were looked up in the results cache, by result.
        pub(crate) cached_blocks: IntCounterVec = "skald_query_frontend_aggregate_lookups_total", labels: ["result"];
        /// Failures to read or write stored aggregates.
        pub(crate) aggregate_failures: IntCounter = "skald_query_frontend_aggregate_failures_total";
    }
}
