//! Prometheus metrics of the query frontend.

use prometheus::{HistogramVec, IntCounter, IntCounterVec, IntGauge, Registry};
use skald_runtime::MetricFactory;

/// Histogram buckets for query latency, in seconds.
const LATENCY_BUCKETS: &[f64] = &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 25.0, 50.0];

#[derive(Clone)]
pub(crate) struct Metrics {
    pub(crate) query_seconds: HistogramVec,
    pub(crate) snapshot_too_old: IntCounter,
    pub(crate) ingester_request_failures: IntCounter,
    pub(crate) queue_length: IntGauge,
    pub(crate) blocked_queries: IntCounterVec,
    pub(crate) active_tails: IntGauge,
    pub(crate) tail_bytes: IntCounter,
    pub(crate) cached_blocks: IntCounterVec,
    pub(crate) aggregate_failures: IntCounter,
}

impl Metrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let factory = MetricFactory(registry);
        Ok(Self {
            query_seconds: factory.histogram_vec(
                "loki_logql_querystats_latency_seconds",
                "Duration of LogQL queries.",
                &["type", "range", "status_code"],
                LATENCY_BUCKETS,
            )?,
            snapshot_too_old: factory.counter(
                "skald_query_frontend_snapshot_too_old_total",
                "Query restarts because an ingester had already released entries that were flushed to a newer table version.",
            )?,
            ingester_request_failures: factory.counter(
                "skald_query_frontend_ingester_request_failures_total",
                "Query requests to ingesters that timed out or found the ingester unavailable.",
            )?,
            cached_blocks: factory.counter_vec(
                "skald_query_frontend_aggregate_lookups_total",
                "Blocks of metric queries that were looked up in the results cache, by result.",
                &["result"],
            )?,
            aggregate_failures: factory.counter(
                "skald_query_frontend_aggregate_failures_total",
                "Failures to read or write stored aggregates.",
            )?,
            queue_length: factory.gauge("skald_query_frontend_queue_length", "Tasks waiting in the fair queue.")?,
            blocked_queries: factory.counter_vec(
                "loki_blocked_queries",
                "Queries rejected by blocked_queries, per tenant.",
                &["user"],
            )?,
            active_tails: factory.gauge("loki_querier_tail_active", "Active live tails.")?,
            tail_bytes: factory.counter(
                "loki_querier_tail_bytes_total",
                "Bytes of log lines sent by live tails.",
            )?,
        })
    }
}
