//! The ports of a process: binding them, their connection limits, and the tasks that serve them.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Result;
use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use skald_runtime::http::{ConnectionLimits, PublicPortLimits, Server, ServerMetrics, SettingNames};
use skald_runtime::slow_clients::SlowClients;
use skald_runtime::tls::{ServerTls, ServerTlsConfig};
use skald_runtime::{CancellationToken, Tasks};
use skald_server_config as config;
use tokio::task::JoinHandle;
use tower::ServiceExt as _;

use super::otlp;
use super::process::ProcessStatus;

/// Maximum number of concurrent HTTP/2 streams per connection.
const MAX_HTTP_STREAMS: u32 = 250;
/// Extra time for a rejection to reach a slow client before its connection is closed.
const REJECTION_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Paths that are served even when the connection limit is reached.
const PRIORITY_PATHS: [&str; 5] = ["/live", "/ready", "/metrics", "/flush", "/ingester/shutdown"];
/// HTTP connections may use up to half of the file descriptors.
const HTTP_DESCRIPTOR_DIVISOR: usize = 2;
/// gRPC connections may use up to a quarter of the file descriptors.
const GRPC_DESCRIPTOR_DIVISOR: usize = 4;

pub(super) async fn bind_http(config: &config::Server, tasks: &Tasks) -> Result<Server> {
    let setting = "--listen or server.http_listen_port";
    let server = Server::bind("http", &config.http_listen_address, config.http_listen_port, setting).await?;
    Ok(server.with_tls(load_tls(config::HTTP_TLS, &config.http_tls_config, config, tasks)?))
}

pub(super) async fn bind_grpc(config: &config::Server, tasks: &Tasks) -> Result<Server> {
    let setting = "server.grpc_listen_port";
    let server = Server::bind("grpc", &config.grpc_listen_address, config.grpc_listen_port, setting).await?;
    Ok(server.with_tls(load_tls(config::GRPC_TLS, &config.grpc_tls_config, config, tasks)?))
}

/// Loads the certificate of one port, if it has one, and reloads it when its files change.
fn load_tls(
    section: &'static str,
    files: &ServerTlsConfig,
    config: &config::Server,
    tasks: &Tasks,
) -> Result<Option<ServerTls>> {
    let tls = ServerTls::load(section, files, &config.tls_policy())?;
    if let Some(tls) = &tls {
        tls.watch(tasks, config.tls_reload_period);
    }
    Ok(tls)
}

/// Makes `http` also serve the OTLP route of `api` on the port `otlp`, with the same TLS settings.
pub(super) fn add_otlp(http: Server, otlp: Server, api: Router) -> Server {
    // `None` omits the field from the log line.
    let tls = http.has_tls().then_some(true);
    tracing::info!(protocol = otlp.protocol(), tls, address = %otlp.address(), "listening");
    http.with_secondary(otlp, otlp::router(api))
}

pub(super) fn http_limits(config: &config::Server, slow_readers: SlowClients) -> ConnectionLimits {
    let public_port = PublicPortLimits {
        // The request handler times out a slow body first, so that the client gets an error message.
        max_lag: config.http_server_read_timeout + REJECTION_GRACE_PERIOD,
        max_response_bytes: config.max_response_bytes,
        slow_readers,
        max_inflight_header_bytes: config.max_inflight_header_bytes,
        priority_paths: &PRIORITY_PATHS,
        setting_names: SettingNames {
            connections: "server.http_listen_conn_limit",
            response_bytes: "server.max_response_bytes",
            header_bytes: "server.max_inflight_header_bytes",
        },
    };

    ConnectionLimits {
        max_connections: max_connections(config.http_listen_conn_limit, HTTP_DESCRIPTOR_DIVISOR),
        first_byte_timeout: config.http_server_read_timeout,
        idle_timeout: config.http_server_idle_timeout,
        max_concurrent_streams: MAX_HTTP_STREAMS,
        public_port: Some(public_port),
        ..ConnectionLimits::default()
    }
}

pub(super) fn grpc_limits(config: &config::Server) -> ConnectionLimits {
    ConnectionLimits {
        max_connections: max_connections(config.grpc_listen_conn_limit, GRPC_DESCRIPTOR_DIVISOR),
        max_concurrent_streams: config.grpc_server_max_concurrent_streams,
        ..ConnectionLimits::default()
    }
}

/// Caps the `configured` connection limit (0 means unlimited) at `1 / divisor` of the file descriptor limit.
/// The remaining descriptors are left for tables, the WAL and outgoing connections.
fn max_connections(configured: usize, divisor: usize) -> usize {
    let available = skald_runtime::fd_limit::soft_limit() / divisor;
    if configured == 0 { available } else { configured.min(available) }
}

/// A running server and the task that owns its connections.
pub(super) struct ServerTask {
    token: CancellationToken,
    handle: JoinHandle<bool>,
}

impl ServerTask {
    pub(super) fn spawn(
        server: Server,
        router: Router,
        limits: ConnectionLimits,
        metrics: &ServerMetrics,
        drain_timeout: Duration,
    ) -> Self {
        // `None` omits the field from the log line.
        let tls = server.has_tls().then_some(true);
        tracing::info!(protocol = server.protocol(), tls, address = %server.address(), "listening");

        let token = CancellationToken::new();
        #[expect(clippy::disallowed_methods, reason = "`ServerTask` owns the task, and shutdown awaits it")]
        let handle =
            tokio::spawn(server.serve(router, limits, metrics.clone(), token.clone(), drain_timeout));
        Self { token, handle }
    }

    pub(super) fn stop_accepting(&self) {
        self.token.cancel();
    }

    /// Waits until the requests in flight have ended, or the drain timeout has passed.
    pub(super) async fn drained(self) {
        let _ = self.handle.await;
    }
}

/// Rejects HTTP requests until the roles have started. Clones share their state.
#[derive(Clone)]
pub(super) struct StartupGate {
    api: Arc<OnceLock<Router>>,
    process: Arc<ProcessStatus>,
}

impl StartupGate {
    pub(super) fn new(process: Arc<ProcessStatus>) -> Self {
        Self { api: Arc::default(), process }
    }

    /// Returns a router that passes every request through this gate, except for the liveness probe.
    pub(super) fn router(&self) -> Router {
        Router::new().route("/live", axum::routing::get("live\n")).fallback(dispatch).with_state(self.clone())
    }

    /// Forwards all further requests to `api`.
    pub(super) fn open(&self, api: Router) {
        self.api.get_or_init(|| api);
    }
}

/// Forwards the request to the roles' router, or responds with 503 during startup.
async fn dispatch(State(gate): State<StartupGate>, request: Request) -> Response {
    if let Some(api) = gate.api.get() {
        let Ok(response) = api.clone().oneshot(request).await;
        return response;
    }

    let reason = skald_api::Node::not_ready_reason(&*gate.process).unwrap_or_default();
    let headers = [(http::header::RETRY_AFTER, "1")];
    (http::StatusCode::SERVICE_UNAVAILABLE, headers, format!("{reason}\n")).into_response()
}
