//! HTTP request metrics and tracing spans. Metric names match Loki's, so that its dashboards and alerts work.

use std::sync::Arc;

use axum::body::HttpBody as _;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use prometheus::{HistogramVec, IntGaugeVec};
use skald_auth::{Caller, Route};
use skald_http::config::Config;
use skald_http::tenant::tenant_name;
use skald_runtime::http::UncompressedSize;
use tokio::time::Instant;
use tracing::Instrument as _;

use crate::headers::header_text;

/// The length of a W3C trace ID in hexadecimal.
const TRACE_ID_DIGITS: usize = 32;

/// Histogram buckets for request durations, in seconds.
const DURATION_BUCKETS: &[f64] =
    &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 25.0, 50.0, 100.0];

skald_runtime::metrics! {
    /// Request metrics shared by all routes.
    #[derive(Clone, Debug)]
    pub(crate) struct Metrics {
        /// Time until the response headers were ready, in seconds.
        duration: HistogramVec = "loki_request_duration_seconds", labels: ["method", "route", "status_code", "ws"],
            buckets: DURATION_BUCKETS;
        /// Number of requests in flight.
        inflight: IntGaugeVec = "loki_inflight_requests", labels: ["method", "route"];
    }
}

/// Middleware state for instrumenting one route.
#[derive(Clone)]
pub(crate) struct RouteObserver {
    metrics: Metrics,
    config: Arc<Config>,
    /// Value of the `route` metric label.
    label: Arc<str>,
}

impl RouteObserver {
    pub(crate) fn new(metrics: &Metrics, config: &Arc<Config>, route: &Route) -> Self {
        Self { metrics: metrics.clone(), config: config.clone(), label: route.metric_label().into() }
    }
}

/// Middleware that records request metrics and opens a span with the route, tenant, account and trace ID.
pub(crate) async fn observe(State(route): State<RouteObserver>, request: Request, next: Next) -> Response {
    let method = method_label(request.method());
    let inflight = InflightGuard::new(route.metrics.inflight.with_label_values(&[method, &*route.label]));
    let account = request.extensions().get::<Caller>().and_then(|caller| caller.account.clone());
    let span = tracing::info_span!(
        "request",
        method,
        route = &*route.label,
        tenant = %tenant_name(request.headers(), &route.config),
        account = account.as_ref().map(|account| account.name()),
        trace_id = %trace_id(&request),
        status = tracing::field::Empty,
    );

    let start = Instant::now();
    let mut response = next.run(request).instrument(span.clone()).await;
    drop(inflight);

    // Record the body size now, because it is unknown after compression.
    if let Some(size) = response.body().size_hint().exact() {
        response.extensions_mut().insert(UncompressedSize(size as usize));
    }

    let status = response.status();
    span.record("status", status.as_u16());
    if status.is_server_error() {
        skald_runtime::telemetry::mark_failed(&span);
    }

    let ws = if status == http::StatusCode::SWITCHING_PROTOCOLS { "true" } else { "false" };
    let labels = [method, &*route.label, status.as_str(), ws];
    route.metrics.duration.with_label_values(&labels).observe(start.elapsed().as_secs_f64());
    response
}

/// Counts a request as in flight until dropped, which also covers client disconnects.
struct InflightGuard(prometheus::IntGauge);

impl InflightGuard {
    fn new(gauge: prometheus::IntGauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for InflightGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// Returns the `method` label value. Unknown methods map to `other` to bound the cardinality.
fn method_label(method: &http::Method) -> &'static str {
    match method.as_str() {
        "GET" => "GET",
        "POST" => "POST",
        "PUT" => "PUT",
        "DELETE" => "DELETE",
        "HEAD" => "HEAD",
        "OPTIONS" => "OPTIONS",
        _ => "other",
    }
}

/// Returns the trace ID from the W3C `traceparent` header (`00-<trace>-<span>-<flags>`), or an empty string
/// if it is missing or malformed.
fn trace_id(request: &Request) -> &str {
    let parent = header_text(request.headers(), "traceparent");
    let trace = parent.split('-').nth(1).unwrap_or("");
    let is_valid = trace.len() == TRACE_ID_DIGITS && trace.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_valid { trace } else { "" }
}
