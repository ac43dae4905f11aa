//! Process lifecycle: bind the listeners, start the roles, serve, and shut down gracefully.
//!
//! Roles call each other through traits. Within a process these are direct calls; across processes they use
//! gRPC.

mod audit;
mod bootstrap;
mod cluster;
mod context;
mod lifecycle;
mod otlp;
mod peers;
mod process;
mod roles;
mod routes;
mod safeguards;
mod standalone;
mod target;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use prometheus::Registry;
use skald_auth::{Auth, MetricsOpen};
use skald_cluster::PeerTokens;
use skald_rpc::grpc::Services;
use skald_rpc::memory::QueryMemory;
use skald_runtime::http::{ConnectionLimits, PublicPortLimits, Server, ServerMetrics, SettingNames};
use skald_runtime::slow_clients::SlowClients;
use skald_runtime::telemetry::{LogConfig, LogLevel, Telemetry};
use skald_runtime::tls::{ClientTls, ServerTls};
use skald_runtime::{CancellationToken, Tasks};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tower::ServiceExt as _;

use crate::config::{self, Config, IgnoredSummary, LoadedConfig};
use crate::last_start::LastStart;
use crate::{build_info, fd_limit};
use audit::Audit;
use cluster::{Cluster, NetworkOptions};
use context::NodeContext;
use lifecycle::ShutdownHandler;
use process::{Phase, ProcessStatus};
use roles::Roles;
use target::{Role, Targets};

pub(crate) use peers::load_tokens;
pub(crate) use safeguards::{STANDALONE_IDENTITY, presence_interval};
pub(crate) use target::{is_all, names as target_names, roles as target_roles};

/// Timeout for exporting the remaining traces at shutdown.
const TRACE_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
const TASK_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// One sixth of `server.graceful_shutdown_timeout` is reserved for the steps after requests have drained.
const POST_DRAIN_DIVISOR: u32 = 6;

/// Maximum number of concurrent HTTP/2 streams per connection.
const MAX_HTTP_STREAMS: u32 = 250;
/// Extra time for a rejection to reach a slow client before its connection is closed.
const REJECTION_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Paths that are served even when the connection limit is reached.
const PRIORITY_PATHS: [&str; 4] = ["/ready", "/metrics", "/flush", "/ingester/shutdown"];

/// Runs the server until a signal or a shutdown request stops it.
///
/// # Errors
/// Fails if the server cannot start.
pub(crate) async fn run(loaded: LoadedConfig) -> Result<()> {
    let start_time = Instant::now();
    let mut signals = Signals::new().context("failed to listen for signals")?;
    let registry = Registry::new();
    let log =
        LogConfig { level: loaded.config.server.log_level.clone(), format: loaded.config.server.log_format };
    let telemetry = Telemetry::start(&log, &loaded.config.tracing, &registry)?;
    skald_runtime::metrics::register(&registry, &build_info::INFO)?;
    log_startup(&loaded);
    let process = Arc::new(ProcessStatus::new(&loaded.config, telemetry.level()));

    let terminate = Arc::new(Notify::new());
    let mut node = Box::pin(Node::listen(&loaded.config, &registry, process)).await?;
    let result = tokio::select! {
        startup = Box::pin(node.start_roles(loaded.config, registry, terminate.clone())) => match startup {
            Ok(()) => {
                tracing::info!(after = ?start_time.elapsed(), "ready");
                tokio::select! {
                    name = signals.next() => Ok(name),
                    () = terminate.notified() => Ok("a request"),
                }
            }
            Err(error) => Err(error),
        },
        // Startup is cancellation safe.
        name = signals.next() => Ok(name),
    };
    if let Ok(signal) = &result {
        tracing::info!(signal, "shutting down; send a second signal to exit immediately");
        #[expect(
            clippy::disallowed_methods,
            reason = "the signal listener must live as long as the process"
        )]
        tokio::spawn(async move {
            let signal = signals.next().await;
            tracing::error!(signal, "exiting before graceful shutdown completed");
            std::process::exit(1);
        });
    }
    node.stop().await;
    tracing::info!("stopped");
    telemetry.shutdown(TRACE_FLUSH_TIMEOUT).await;
    result.map(drop)
}

/// Validates the roles, users, tenant overrides and certificates, without using stored data or the network.
///
/// # Errors
/// Fails with the same errors as startup, and also on invalid tenant overrides, which startup only logs.
pub(crate) fn verify(config: &Config) -> Result<()> {
    let targets = Targets::parse(&config.target)?;
    if !config.is_clustered() {
        targets.check_standalone(&config.target)?;
    }
    config::Overrides::load(config.limits_config.clone(), &config.runtime_config, &Registry::new())
        .and_then(|overrides| overrides.verify())
        .context("runtime_config.file")?;
    Auth::load(&config.auth)?;
    peers::check_protected(config)?;
    // The key may be provisioned later: the chart's upgrade hook runs before Kubernetes generates it.
    if config.memberlist.gossip_key_file.exists() {
        peers::load_tokens(config)?;
    }
    let server = &config.server;
    ServerTls::load(config::HTTP_TLS, &server.http_tls_config, &server.tls_policy())?;
    ServerTls::load(config::GRPC_TLS, &server.grpc_tls_config, &server.tls_policy())?;
    ClientTls::load(config::CLIENT_TLS, &config.ingester_client.grpc_client_config)?;
    Ok(())
}

/// Starts a server without logging, calls `work` with its HTTP address, stops the server, and returns the
/// result of `work`.
///
/// # Errors
/// Fails if the server cannot start.
pub(crate) async fn run_with<T>(loaded: LoadedConfig, work: impl AsyncFnOnce(SocketAddr) -> T) -> Result<T> {
    let registry = Registry::new();
    let process =
        Arc::new(ProcessStatus::new(&loaded.config, LogLevel::new(&loaded.config.server.log_level)?));
    let mut node = Box::pin(Node::listen(&loaded.config, &registry, process)).await?;
    let address = node.address;
    let result = match Box::pin(node.start_roles(loaded.config, registry, Arc::default())).await {
        Ok(()) => Ok(work(address).await),
        Err(error) => Err(error),
    };
    node.stop().await;
    result
}

/// Logs the build information, the configuration, and warnings about it.
fn log_startup(loaded: &LoadedConfig) {
    let LoadedConfig { config, ignored, warnings, file, memory_limit } = loaded;
    tracing::info!(
        version = build_info::VERSION,
        revision = build_info::INFO.revision,
        target = config.target,
        config_file = file.as_ref().map(|f| f.display().to_string()),
        pid = std::process::id(),
        "starting skald"
    );
    tracing::info!(changed = config.diff_to_line(), "non-default configuration");
    let summary = IgnoredSummary::new(ignored);
    if !summary.unneeded.is_empty() {
        tracing::info!(keys = summary.unneeded, "ignoring Loki settings that Skald does not need");
    }
    if !summary.tuning.is_empty() {
        tracing::warn!(
            keys = summary.tuning,
            "ignoring Loki performance settings; Skald has its own (docs/configuration.md)"
        );
    }
    for (key, reason) in summary.unsupported {
        tracing::warn!(key, reason, "ignoring unsupported Loki setting");
    }
    let budgets_bytes = config.peak_memory_bytes();
    if let Some(limit_bytes) = memory_limit.filter(|limit| *limit < budgets_bytes) {
        tracing::warn!(
            limit_bytes,
            budgets_bytes,
            "the memory budgets exceed the memory limit; the process may be killed under load"
        );
    }
    for warning in warnings {
        tracing::warn!("{warning}");
    }
}

/// The listeners of this process, and its roles once they have started.
struct Node {
    process: Arc<ProcessStatus>,
    metrics: ServerMetrics,
    tasks: Tasks,
    address: SocketAddr,
    http: ServerTask,
    /// Tracks clients that read responses slowly, so that they can be evicted.
    slow_readers: SlowClients,
    /// The bound gRPC listener. It is taken and served once the roles have started.
    grpc: Option<Server>,
    /// Set once the roles have started. Until then, every request gets a 503 response.
    router: Arc<OnceLock<Router>>,
    running: Option<RunningState>,
    /// Timeout for draining in-flight requests.
    drain_timeout: Duration,
    /// Timeout for the rest of the shutdown after the process has left the cluster.
    shutdown_timeout: Duration,
}

/// State that exists only after the roles have started.
struct RunningState {
    /// `None` in standalone mode.
    cluster: Option<Arc<Cluster>>,
    roles: Roles,
    grpc: Option<ServerTask>,
    shutdown_handler: Arc<ShutdownHandler>,
    audit: Option<Audit>,
}

/// A running server and the task that owns its connections.
struct ServerTask {
    token: CancellationToken,
    handle: JoinHandle<bool>,
}

impl Node {
    /// Binds the ports before anything on disk is modified, and starts serving "not ready" responses.
    async fn listen(config: &Config, registry: &Registry, process: Arc<ProcessStatus>) -> Result<Self> {
        let server = &config.server;
        let targets = Targets::parse(&config.target)?;
        let tasks = Tasks::new();
        skald_allocator::set_pool_bytes(config.buffer_pool_bytes());
        tasks
            .spawn_every("allocator", skald_allocator::PURGE_INTERVAL, || async { skald_allocator::purge() });
        let load_tls = |section, config| -> Result<Option<ServerTls>> {
            let tls = ServerTls::load(section, config, &server.tls_policy())?;
            if let Some(tls) = &tls {
                tls.watch(&tasks, server.tls_reload_period);
            }
            Ok(tls)
        };
        let setting = "--listen or server.http_listen_port";
        let http =
            Server::bind("http", &server.http_listen_address, server.http_listen_port, setting).await?;
        let mut http = http.with_tls(load_tls(config::HTTP_TLS, &server.http_tls_config)?);
        let otlp = if targets.has(Role::Distributor) { otlp::bind(server).await? } else { None };
        let mut grpc = None;
        if !targets.is_all() || config.is_clustered() {
            let setting = "server.grpc_listen_port";
            let bound =
                Server::bind("grpc", &server.grpc_listen_address, server.grpc_listen_port, setting).await?;
            grpc = Some(bound.with_tls(load_tls(config::GRPC_TLS, &server.grpc_tls_config)?));
        }
        let metrics = ServerMetrics::new(registry)?;
        let router = Arc::new(OnceLock::new());
        let gate = StartupGate { router: router.clone(), process: process.clone() };
        let gate = Router::new().fallback(dispatch).with_state(gate);
        if let Some(otlp) = otlp {
            let tls = http.has_tls().then_some(true);
            let address = otlp.address();
            tracing::info!(protocol = otlp.protocol(), tls, %address, "listening");
            http = http.with_secondary(otlp, otlp::router(gate.clone()));
        }
        let slow_readers = SlowClients::default();
        let limits = ConnectionLimits {
            // HTTP connections may use up to half of the file descriptors.
            max_connections: max_connections(server.http_listen_conn_limit, 2),
            first_byte_timeout: server.http_server_read_timeout,
            idle_timeout: server.http_server_idle_timeout,
            max_concurrent_streams: MAX_HTTP_STREAMS,
            public_port: Some(PublicPortLimits {
                // The request handler times out a slow body first, so that the client gets an error message.
                max_lag: server.http_server_read_timeout + REJECTION_GRACE_PERIOD,
                max_response_bytes: server.max_response_bytes,
                slow_readers: slow_readers.clone(),
                max_inflight_header_bytes: server.max_inflight_header_bytes,
                priority_paths: &PRIORITY_PATHS,
                setting_names: SettingNames {
                    connections: "server.http_listen_conn_limit",
                    response_bytes: "server.max_response_bytes",
                    header_bytes: "server.max_inflight_header_bytes",
                },
            }),
            ..ConnectionLimits::default()
        };
        let mut shutdown_timeout = server.graceful_shutdown_timeout;
        let drain_timeout = shutdown_timeout - shutdown_timeout / POST_DRAIN_DIVISOR;
        if targets.has(Role::Ingester) && config.ingester.should_flush_on_shutdown() {
            shutdown_timeout += roles::ingester::STOP_TIMEOUT;
        }
        let address = http.address();
        let http = serve(http, gate, limits, &metrics, drain_timeout);
        Ok(Self {
            process,
            metrics,
            tasks,
            address,
            http,
            slow_readers,
            grpc,
            router,
            running: None,
            drain_timeout,
            shutdown_timeout,
        })
    }

    /// Starts the roles, which includes WAL replay, and then routes requests to them.
    async fn start_roles(
        &mut self,
        config: Config,
        registry: Registry,
        terminate: Arc<Notify>,
    ) -> Result<()> {
        let limits = config::Overrides::load(config.limits_config.clone(), &config.runtime_config, &registry)
            .context("runtime_config.file")?;
        limits.watch(&self.tasks, config.runtime_config.period);
        self.process.set_limits(limits.clone());
        let auth = self.load_auth(&config)?;
        peers::check_protected(&config)?;
        let client_tls = ClientTls::load(config::CLIENT_TLS, &config.ingester_client.grpc_client_config)?;
        if let Some(tls) = &client_tls {
            tls.watch(&self.tasks, config.server.tls_reload_period);
        }

        let tokens = peers::load_tokens(&config)?;
        let network = NetworkOptions { http_port: self.address.port(), client_tls, tokens: tokens.clone() };
        let tasks = self.tasks.clone();
        let memory =
            QueryMemory::with_slow_clients(&config.querier.query_memory(), self.slow_readers.clone());
        let context =
            NodeContext::new(&config, &self.process, network, limits, memory, registry, tasks).await?;
        let roles = Roles::start(&config, &context).await?;
        // Let the roles of this process call each other.
        context.publish(roles.handles.services.clone());

        let cluster = context.cluster.clone();
        let ingester = roles.handles.ingester.clone();
        if ingester.is_some() {
            LastStart::record(&config, self.address)?;
        }
        safeguards::start(&config, &context, ingester.as_ref())?;
        // In a cluster, the ingester rejects pushes until every query frontend has discovered it, because
        // queries could otherwise miss its entries. `cluster.activate` below lifts that restriction.
        if let Some(ingester) = ingester.as_ref().filter(|_| cluster.is_some()) {
            ingester.begin_joining();
        }
        self.process.set_running(cluster.clone(), ingester.clone());
        let shutdown_handler =
            Arc::new(ShutdownHandler::new(ingester.clone(), cluster.clone(), &config.ingester, terminate));
        let router = routes::http_router(
            &config,
            &context,
            roles.handles.clone(),
            self.process.clone(),
            self.address,
            auth,
            shutdown_handler.clone(),
        )?;
        let grpc = self.grpc.take().map(|server| {
            let port = server.address().port();
            let services = roles.handles.services.clone();
            let task = self.serve_grpc(&config.server, server, services, context.member_name(), tokens);
            if let Some(cluster) = cluster.clone() {
                self.tasks.spawn("cluster-activate", move |token| cluster.activate(port, ingester, token));
            }
            task
        });
        self.running = Some(RunningState { cluster, roles, grpc, shutdown_handler, audit: context.audit });
        self.process.set_phase(Phase::Running);
        // This is the only writer, so `set` cannot fail.
        let _ = self.router.set(router);
        Ok(())
    }

    fn load_auth(&self, config: &Config) -> Result<Option<Arc<Auth>>> {
        let auth = Auth::load(&config.auth)?;
        let has_policies = config.lbac.enabled || auth.as_ref().is_some_and(|auth| auth.has_selectors());
        if has_policies && config.auth.metrics_open == MetricsOpen::Always {
            tracing::warn!(
                "/metrics is open and reveals what label policies hide; unset auth.metrics_open, or block it at your proxy"
            );
        }
        let is_exposed =
            !self.address.ip().is_loopback() && !config.server.http_tls_config.requires_client_cert();
        match &auth {
            Some(auth) => auth.watch(&self.tasks),
            None if is_exposed => tracing::warn!(
                address = %self.address,
                "authentication is disabled on a non-loopback address; set auth.file or use an authenticating proxy"
            ),
            None => {}
        }
        Ok(auth)
    }

    fn serve_grpc(
        &self,
        config: &config::Server,
        server: Server,
        services: Services,
        name: &str,
        tokens: PeerTokens,
    ) -> ServerTask {
        let limits = ConnectionLimits {
            // gRPC connections may use up to a quarter of the file descriptors.
            max_connections: max_connections(config.grpc_listen_conn_limit, 4),
            max_concurrent_streams: config.grpc_server_max_concurrent_streams,
            ..ConnectionLimits::default()
        };
        let router = peers::require_token(routes::grpc_router(config, services, name), tokens);
        serve(server, router, limits, &self.metrics, self.drain_timeout)
    }

    /// Shuts down gracefully, in the order of the data flow: leave the cluster, stop accepting requests,
    /// drain in-flight requests, stop the roles so that they persist their data, and cancel background tasks.
    async fn stop(self) {
        let Self { process, tasks, http, running, shutdown_timeout, .. } = self;
        process.set_phase(Phase::Stopping);
        if let Some(RunningState { shutdown_handler, audit, .. }) = &running {
            // The local ingester may reject pushes after the next step.
            if let Some(audit) = audit {
                audit.log.drain().await;
            }
            shutdown_handler.on_exit().await;
        }
        exit_after(shutdown_timeout);
        http.token.cancel();
        if let Some(RunningState { grpc, roles, .. }) = &running {
            grpc.iter().for_each(|grpc| grpc.token.cancel());
            roles.close_streams();
        }
        tracing::debug!("draining in-flight requests");
        let _ = http.handle.await;
        if let Some(RunningState { grpc, roles, cluster, audit, .. }) = running {
            if let Some(audit) = audit {
                audit.stop().await;
            }
            if let Some(grpc) = grpc {
                let _ = grpc.handle.await;
            }
            roles.stop().await;
            if let Some(cluster) = cluster {
                cluster.stop();
            }
        }
        tasks.shutdown(TASK_SHUTDOWN_TIMEOUT).await;
    }
}

/// Caps the `configured` connection limit (0 means unlimited) at `1 / divisor` of the file descriptor limit.
/// The remaining descriptors are left for tables, the WAL and outgoing connections.
fn max_connections(configured: usize, divisor: usize) -> usize {
    let available = fd_limit::soft_limit() / divisor;
    if configured == 0 { available } else { configured.min(available) }
}

/// Starts a watchdog thread that exits the process after `timeout`. The ingester then recovers from its WAL
/// at the next start.
fn exit_after(timeout: Duration) {
    let exit = move || {
        std::thread::sleep(timeout);
        tracing::error!(?timeout, "graceful shutdown timed out, exiting (server.graceful_shutdown_timeout)");
        std::process::exit(1);
    };
    #[expect(clippy::disallowed_methods, reason = "the watchdog must run even if the runtime is stuck")]
    std::thread::spawn(exit);
}

fn serve(
    server: Server,
    router: Router,
    limits: ConnectionLimits,
    metrics: &ServerMetrics,
    drain_timeout: Duration,
) -> ServerTask {
    let address: SocketAddr = server.address();
    tracing::info!(protocol = server.protocol(), tls = server.has_tls().then_some(true), %address, "listening");
    let token = CancellationToken::new();
    #[expect(clippy::disallowed_methods, reason = "`ServerTask` owns the task, and shutdown awaits it")]
    let handle = tokio::spawn(server.serve(router, limits, metrics.clone(), token.clone(), drain_timeout));
    ServerTask { token, handle }
}

/// Rejects HTTP requests until the roles have started.
#[derive(Clone)]
struct StartupGate {
    router: Arc<OnceLock<Router>>,
    process: Arc<ProcessStatus>,
}

/// Forwards the request to the roles' router, or responds with 503 during startup.
async fn dispatch(State(gate): State<StartupGate>, request: Request) -> Response {
    match gate.router.get() {
        Some(router) => router.clone().oneshot(request).await.unwrap_or_else(|never| match never {}),
        None => {
            let reason = skald_api::Node::not_ready_reason(&*gate.process).unwrap_or_default();
            let headers = [(http::header::RETRY_AFTER, "1")];
            (http::StatusCode::SERVICE_UNAVAILABLE, headers, format!("{reason}\n")).into_response()
        }
    }
}

struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}
