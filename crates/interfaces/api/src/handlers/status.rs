//! Status and admin endpoints: readiness, build info, configuration, metrics, log level and flush.

use std::sync::Arc;

use async_trait::async_trait;
use axum::response::{IntoResponse as _, Response};
use http::{Method, StatusCode};
use prometheus::{Encoder as _, Registry, TextEncoder};
use serde_json::json;
use skald_http::error::{ApiError, HandlerResult};
use skald_http::response::{json_response, with_content_type};
use skald_logql::Dialect;
use skald_model::TenantId;
use skald_regex::RegexBudget;
use skald_rpc::Ingester;
use skald_runtime::Tasks;
use skald_runtime::metrics::BuildInfo;

use crate::health::Inspector;
use crate::request::context::RequestContext;

/// The Loki API version that Skald reports. Grafana enables features based on it.
pub const LOKI_VERSION: &str = "3.5.0";

/// Exposes the status and configuration of this process.
pub trait Node: Send + Sync + 'static {
    /// Returns why the process is not ready, or `None` if it is ready.
    fn not_ready_reason(&self) -> Option<String>;

    /// Returns the name and state of each service in the process, such as `("ingester", "Running")`.
    fn services(&self) -> Vec<(String, String)>;

    /// Returns the configuration as YAML.
    fn config(&self, view: ConfigView) -> String;

    /// Returns the limits of a tenant as YAML.
    fn tenant_limits(&self, tenant: &TenantId) -> String;

    /// Returns the limits of all tenants that have overrides, as YAML. With `overrides_only`, inherited
    /// limits are omitted.
    fn runtime_config(&self, overrides_only: bool) -> String;

    /// Returns the current log level: `debug`, `info`, `warn` or `error`.
    fn log_level(&self) -> String;

    /// Sets the log level.
    ///
    /// # Errors
    /// Fails if `level` is unknown. The message is returned to the client.
    fn set_log_level(&self, level: &str) -> skald_model::Result<()>;

    /// Returns the version, revision and date of the build.
    fn build_info(&self) -> BuildInfo;
}

/// Selects a view of the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigView {
    /// The configuration in effect.
    Effective,
    /// The defaults.
    Defaults,
    /// The settings that differ from the defaults.
    Diff,
}

/// State of the status handlers.
#[derive(Clone)]
pub(crate) struct StatusState {
    pub(crate) node: Arc<dyn Node>,
    pub(crate) registry: Registry,
    pub(crate) inspector: Arc<Inspector>,
}

/// `GET /ready`
pub(crate) async fn ready(state: StatusState, _: RequestContext) -> Response {
    match state.node.not_ready_reason() {
        None => text_response("ready\n".to_owned()),
        Some(reason) => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, reason).into_response(),
    }
}

/// `GET /metrics`
pub(crate) async fn metrics(state: StatusState, _: RequestContext) -> HandlerResult {
    let encoder = TextEncoder::new();
    let mut out = state.inspector.metrics().await.into_bytes();
    encoder.encode(&state.registry.gather(), &mut out).map_err(|e| {
        ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, format!("failed to encode metrics: {e}"))
    })?;
    Ok(with_content_type(out, "text/plain; version=0.0.4; charset=utf-8"))
}

/// `GET /services`
pub(crate) async fn services(state: StatusState, _: RequestContext) -> Response {
    let services = state.node.services();
    text_response(services.iter().map(|(name, status)| format!("{name} => {status}\n")).collect())
}

/// `GET /config`
pub(crate) async fn config(state: StatusState, request: RequestContext) -> HandlerResult {
    let view = match request.params.first("mode") {
        "diff" => ConfigView::Diff,
        "defaults" => ConfigView::Defaults,
        _ => ConfigView::Effective,
    };
    Ok(yaml_response(state.node.config(view)))
}

/// `GET /config/tenant/v1/limits`
pub(crate) async fn tenant_limits(state: StatusState, request: RequestContext) -> HandlerResult {
    let tenant = request.tenant()?;
    Ok(yaml_response(state.node.tenant_limits(&tenant)))
}

/// `GET /runtime_config`: returns the limits of tenants that have overrides. With `mode=diff`, returns only
/// the overrides.
pub(crate) async fn runtime_config(state: StatusState, request: RequestContext) -> HandlerResult {
    let overrides_only = request.params.first("mode") == "diff";
    Ok(yaml_response(state.node.runtime_config(overrides_only)))
}

/// `GET /loki/api/v1/status/buildinfo`
pub(crate) async fn build_info(state: StatusState, _: RequestContext) -> Response {
    let build = state.node.build_info();
    json_response(&json!({
        "version": LOKI_VERSION,
        "revision": build.revision,
        "branch": build.branch,
        "buildUser": "skald",
        "buildDate": build.date,
        "goVersion": "",
        "skaldVersion": build.version,
    }))
}

/// `GET` and `POST /loki/api/v1/format_query`: pretty-prints a query as Loki does.
pub(crate) async fn format_query(_: StatusState, request: RequestContext) -> HandlerResult {
    // The tenant is not needed, but a request without a valid one is still rejected.
    request.scope()?;
    let dialect = request.behavior().dialect;
    let text = request.params.first("query").to_owned();
    Ok(request.compute(move |_| formatted_response(&text, dialect)).await?)
}

fn formatted_response(text: &str, dialect: Dialect) -> Response {
    match skald_logql::parse_with_budget(text, dialect, &mut RegexBudget::for_inline()) {
        Ok(query) => {
            json_response(&json!({ "status": "success", "data": skald_logql::format_query(&query) }))
        }
        Err(e) => {
            let body = json!({ "status": "invalid-query", "error": e.to_string() });
            (StatusCode::BAD_REQUEST, json_response(&body)).into_response()
        }
    }
}

/// `GET` and `POST /log_level`
pub(crate) async fn log_level(state: StatusState, request: RequestContext) -> HandlerResult {
    if request.parts.method != Method::POST {
        let message = format!("Current log level is {}", state.node.log_level());
        return Ok(json_response(&json!({ "message": message })));
    }

    let level = request.params.first("log_level");
    Ok(match state.node.set_log_level(level) {
        Ok(()) => {
            json_response(&json!({ "message": format!("Log level set to {level}"), "status": "success" }))
        }
        Err(error) => {
            let body = json!({ "message": error.message, "status": "failed" });
            (StatusCode::BAD_REQUEST, json_response(&body)).into_response()
        }
    })
}

/// Flushes in-memory entries to tables, on one ingester or on all of them.
#[async_trait]
pub trait Flush: Send + Sync + 'static {
    /// Flushes the in-memory entries of `tenant` (all tenants if `None`) and waits for the commit.
    async fn flush(&self, tenant: Option<TenantId>) -> skald_model::Result<()>;
}

#[async_trait]
impl<T: Ingester> Flush for T {
    async fn flush(&self, tenant: Option<TenantId>) -> skald_model::Result<()> {
        Ingester::flush(self, tenant).await
    }
}

/// State of the flush handlers.
#[derive(Clone)]
pub(crate) struct FlushState {
    pub(crate) flush: Arc<dyn Flush>,
    pub(crate) tasks: Tasks,
}

/// `GET` and `POST /flush`: flushes all tenants and returns 204 once the entries are committed. With
/// `wait=false` it returns immediately, as Loki does.
pub(crate) async fn flush(state: FlushState, request: RequestContext) -> HandlerResult {
    run_flush(state, None, request).await
}

/// `POST /flush/tenant`: flushes only the request's tenant.
pub(crate) async fn flush_tenant(state: FlushState, request: RequestContext) -> HandlerResult {
    let tenant = request.tenant()?;
    run_flush(state, Some(tenant), request).await
}

async fn run_flush(state: FlushState, tenant: Option<TenantId>, request: RequestContext) -> HandlerResult {
    if matches!(request.params.first("wait"), "false" | "0") {
        flush_in_background(state, tenant);
    } else {
        state.flush.flush(tenant).await?;
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// The client does not wait for the result, so failures are logged. Cancellation on shutdown is safe, because
/// unflushed entries remain in the WAL.
fn flush_in_background(state: FlushState, tenant: Option<TenantId>) {
    let FlushState { flush, tasks } = state;
    tasks.spawn("flush-by-request", |token| async move {
        let result = tokio::select! {
            () = token.cancelled() => return,
            result = flush.flush(tenant) => result,
        };
        if let Err(error) = result {
            tracing::warn!(%error, "requested flush failed");
        }
    });
}

fn text_response(body: String) -> Response {
    with_content_type(body, "text/plain; charset=utf-8")
}

fn yaml_response(body: String) -> Response {
    with_content_type(body, "text/yaml; charset=utf-8")
}
