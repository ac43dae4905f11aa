//! Process lifecycle: bind the listeners, start the roles, serve, and shut down gracefully.
//!
//! Roles call each other through traits. Within a process these are direct calls; across processes they use
//! gRPC.
//!
//! The futures of the startup steps are large, so they are boxed to keep them off the stack.

mod audit;
mod bootstrap;
mod cluster;
mod context;
mod formats;
mod internal_distributor;
mod lifecycle;
mod listeners;
mod notices;
mod otlp;
mod peers;
mod presence;
mod process;
mod reporter;
mod respelled;
mod roles;
mod routes;
mod safeguards;
mod standalone;
#[cfg(test)]
mod tests;
pub(crate) mod verify;

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::{Context as _, Result};
use audit::Audit;
use cluster::{Cluster, NetworkOptions};
use context::{Host, NodeContext};
use lifecycle::ShutdownHandler;
use listeners::{ServerTask, StartupGate};
use process::{Phase, ProcessStatus};
use prometheus::Registry;
use roles::Roles;
use skald_api::router::Api;
use skald_auth::{Auth, MetricsOpen};
use skald_cluster::{PeerTokens, Role};
use skald_rpc::grpc::Services;
use skald_rpc::memory::QueryMemory;
use skald_runtime::Tasks;
use skald_runtime::http::{Server, ServerMetrics};
use skald_runtime::slow_clients::SlowClients;
use skald_runtime::telemetry::{LogConfig, LogLevel, Telemetry};
use skald_runtime::tls::ClientTls;
use skald_server_config::target::Targets;
use skald_server_config::{
    self as config, Config, IgnoredSetting, IgnoredSummary, LoadedConfig, UnsupportedSetting,
};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::build_info;
use crate::last_start::LastStart;

pub(crate) use peers::load_tokens;
pub(crate) use presence::{max_rest, presence_interval};
pub(crate) use skald_storage::presence::STANDALONE_IDENTITY;

/// Timeout for exporting the remaining traces at shutdown.
const TRACE_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
const TASK_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// One sixth of `server.graceful_shutdown_timeout` is reserved for the steps after requests have drained.
const POST_DRAIN_DIVISOR: u32 = 6;

/// Wraps the routes of the HTTP server at an address. A server with a guard has no gRPC port, which would bypass it.
type Guard<'a> = &'a dyn Fn(axum::Router, SocketAddr) -> axum::Router;

/// Runs the server until a signal or a shutdown request stops it.
///
/// # Errors
/// Fails if the server cannot start.
pub(crate) async fn run(loaded: LoadedConfig) -> Result<()> {
    let start_time = Instant::now();
    let mut signals = Signals::new().context("failed to listen for signals")?;
    Box::pin(verify::startup(&loaded.config)).await?;

    let registry = Registry::new();
    let log =
        LogConfig { level: loaded.config.server.log_level.clone(), format: loaded.config.server.log_format };
    let telemetry = Telemetry::start(&log, &loaded.config.tracing, &registry)?;
    skald_runtime::metrics::register(&registry, &build_info::INFO)?;
    log_startup(&loaded);
    let process = Arc::new(ProcessStatus::new(&loaded.config, telemetry.level()));

    let terminate = Arc::new(Notify::new());
    let mut node = Box::pin(Node::listen(&loaded.config, &registry, process, None)).await?;
    let stop_reason = {
        let host = Host::new(registry, node.tasks.clone());
        let startup = Box::pin(node.start_roles(loaded.config, host, terminate.clone()));
        start_and_serve(startup, start_time, &mut signals, &terminate).await
    };

    if let Ok(signal) = &stop_reason {
        tracing::info!(signal, "shutting down; send a second signal to exit immediately");
        signals.exit_on_next();
    }
    // The watchdog also covers the rest of the process.
    std::mem::forget(node.stop().await);
    tracing::info!("stopped");
    telemetry.shutdown(TRACE_FLUSH_TIMEOUT).await;
    stop_reason.map(|_| ())
}

/// Runs `startup`, and then waits for a signal or a shutdown request. Returns which of them arrived, for the log.
async fn start_and_serve(
    startup: impl Future<Output = Result<()>>,
    start_time: Instant,
    signals: &mut Signals,
    terminate: &Notify,
) -> Result<&'static str> {
    // A signal may interrupt startup, which is cancellation safe.
    tokio::select! {
        result = startup => result?,
        name = signals.next() => return Ok(name),
    }
    tracing::info!(after = ?start_time.elapsed(), "ready");

    tokio::select! {
        name = signals.next() => Ok(name),
        () = terminate.notified() => Ok("a request"),
    }
}

fn accepts_pushes(targets: &Targets) -> bool {
    targets.has(Role::Distributor) || targets.has(Role::QueryFrontend)
}

/// Returns `true` if other processes call this one, over gRPC.
fn has_peers(config: &Config, targets: &Targets) -> bool {
    !targets.is_all() || config.is_clustered()
}

/// Starts a server without logging, calls `work` with its HTTP address, stops the server, and returns the result of `work`.
/// All requests pass through `guard`.
///
/// # Errors
/// Fails if the server cannot start.
pub(crate) async fn run_guarded<T>(
    loaded: LoadedConfig,
    guard: Guard<'_>,
    work: impl AsyncFnOnce(SocketAddr) -> T,
) -> Result<T> {
    let registry = Registry::new();
    let process =
        Arc::new(ProcessStatus::new(&loaded.config, LogLevel::new(&loaded.config.server.log_level)?));
    let mut node = Box::pin(Node::listen(&loaded.config, &registry, process, Some(guard))).await?;

    let host = Host::new(registry, node.tasks.clone());
    let result = match Box::pin(node.start_roles(loaded.config, host, Arc::default())).await {
        Ok(()) => Ok(work(node.address).await),
        Err(error) => Err(error),
    };
    node.stop().await;
    result
}

/// Logs the build information, the configuration, and warnings about it.
fn log_startup(loaded: &LoadedConfig) {
    let LoadedConfig { config, ignored, warnings, file, memory_limit } = loaded;
    tracing::info!(
        version = build_info::INFO.version,
        revision = build_info::INFO.revision,
        target = config.target,
        config_file = file.as_ref().map(|file| file.display().to_string()),
        pid = std::process::id(),
        "starting skald"
    );
    if let Some(notice) = skald_build_info::OPTIMIZATION_NOTICE {
        tracing::info!("{notice}");
    }
    tracing::info!(changed = config.diff_to_line(), "non-default configuration");
    log_ignored_settings(ignored);

    let budgets_bytes = config.peak_memory_bytes();
    if let Some(limit_bytes) = *memory_limit
        && limit_bytes < budgets_bytes
    {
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

fn log_ignored_settings(ignored: &[IgnoredSetting]) {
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
    for UnsupportedSetting { name, explanation } in summary.unsupported {
        tracing::warn!(key = name, reason = explanation, "ignoring unsupported Loki setting");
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
    gate: StartupGate,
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

impl Node {
    /// Binds the ports before anything on disk is modified, and starts serving "not ready" responses.
    async fn listen(
        config: &Config,
        registry: &Registry,
        process: Arc<ProcessStatus>,
        guard: Option<Guard<'_>>,
    ) -> Result<Self> {
        let server = &config.server;
        let targets = Targets::parse(&config.target)?;
        let tasks = Tasks::new();
        skald_allocator::set_pool_bytes(config.buffer_pool_bytes());
        tasks
            .spawn_every("allocator", skald_allocator::PURGE_INTERVAL, || async { skald_allocator::purge() });

        let mut http = listeners::bind_http(server, &tasks).await?;
        let otlp = if accepts_pushes(&targets) { otlp::bind(server).await? } else { None };
        let has_peers = guard.is_none() && has_peers(config, &targets);
        let grpc = if has_peers { Some(listeners::bind_grpc(server, &tasks).await?) } else { None };

        let metrics = ServerMetrics::new(registry)?;
        let gate = StartupGate::new(process.clone());
        let router = guard.map_or_else(|| gate.router(), |guard| guard(gate.router(), http.address()));
        if let Some(otlp) = otlp {
            http = listeners::add_otlp(http, otlp, router.clone());
        }

        let mut shutdown_timeout = server.graceful_shutdown_timeout;
        let drain_timeout = shutdown_timeout - shutdown_timeout / POST_DRAIN_DIVISOR;
        if targets.has(Role::Ingester) && config.ingester.should_flush_on_shutdown() {
            shutdown_timeout += roles::ingester::STOP_TIMEOUT;
        }

        let address = http.address();
        let slow_readers = SlowClients::default();
        let limits = listeners::http_limits(server, slow_readers.clone());
        let http = ServerTask::spawn(http, router, limits, &metrics, drain_timeout);

        Ok(Self {
            process,
            metrics,
            tasks,
            address,
            http,
            slow_readers,
            grpc,
            gate,
            running: None,
            drain_timeout,
            shutdown_timeout,
        })
    }

    /// Starts the roles, which includes WAL replay, and then routes requests to them.
    ///
    /// The shutdown API notifies `terminate` to stop the process.
    async fn start_roles(&mut self, config: Config, host: Host, terminate: Arc<Notify>) -> Result<()> {
        // Load the settings first, so that a mistake in them is reported before the store is opened.
        let limits = self.load_limits(&config, &host.registry)?;
        let auth = self.load_auth(&config)?;
        let network = self.load_network_options(&config)?;
        let tokens = network.tokens.clone();

        // Open the store, join the cluster, and start the roles on top of both.
        let memory =
            QueryMemory::with_slow_clients(&config.querier.query_memory(), self.slow_readers.clone());
        let context = NodeContext::new(&config, &self.process, network, limits, memory, host).await?;
        formats::watch(&context)?;
        let roles = Roles::start(&config, &context, auth.clone(), self.address).await?;
        self.prepare_to_serve(&config, &context, &roles).await?;

        let cluster = context.cluster.clone();
        let ingester = roles.handles.ingester.clone();
        let shutdown_handler =
            Arc::new(ShutdownHandler::new(ingester, cluster.clone(), &config.ingester, terminate));
        let api = routes::http_api(
            &config,
            &context,
            &roles,
            self.process.clone(),
            self.address,
            auth,
            shutdown_handler.clone(),
        )?;
        let grpc = self.serve_peers(&config.server, &context, &roles, &api, tokens);

        // Admit HTTP requests last, when nothing can fail anymore.
        self.running = Some(RunningState { cluster, roles, grpc, shutdown_handler, audit: context.audit });
        self.process.set_phase(Phase::Running);
        self.gate.open(api.router);
        Ok(())
    }

    /// Performs the steps that need the started roles, but must precede the first request.
    async fn prepare_to_serve(&self, config: &Config, context: &NodeContext, roles: &Roles) -> Result<()> {
        let ingester = roles.handles.ingester.as_ref();
        // The record is stored in the WAL directory, which the started ingester has locked.
        if let Some(ingester) = ingester {
            respelled::check_replayed(config, ingester)?;
            LastStart::record(config, self.address)?;
        }

        let presence = presence::start(config, context, ingester);
        // Let the roles of this process call each other.
        context.publish(roles.handles.services.clone(), ingester.cloned(), presence.suspected_losses).await?;
        presence.first_write.wait().await;
        safeguards::start(config, context);
        notices::watch(context, roles, presence.process, presence_interval(&config.common.storage))?;

        // In a cluster, the ingester rejects pushes until every query frontend has discovered it, because
        // queries could otherwise miss its entries. `Cluster::activate` lifts that restriction.
        if context.cluster.is_some()
            && let Some(ingester) = ingester
        {
            ingester.begin_joining();
        }

        self.process.set_running(context.cluster.clone(), ingester.cloned());
        Ok(())
    }

    fn load_limits(&self, config: &Config, registry: &Registry) -> Result<Arc<config::Overrides>> {
        let limits = config::Overrides::load(config.limits_config.clone(), &config.runtime_config, registry)
            .context("runtime_config.file")?;
        limits.watch(&self.tasks, config.runtime_config.period);
        self.process.set_limits(limits.clone());
        Ok(limits)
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

    fn load_network_options(&self, config: &Config) -> Result<NetworkOptions> {
        let client_tls = ClientTls::load(config::CLIENT_TLS, &config.ingester_client.grpc_client_config)?;
        if let Some(tls) = &client_tls {
            tls.watch(&self.tasks, config.server.tls_reload_period);
        }
        Ok(NetworkOptions { http_port: self.address.port(), client_tls, tokens: load_tokens(config)? })
    }

    /// Serves the roles on the gRPC port, if it is bound, and then activates this member of the cluster.
    fn serve_peers(
        &mut self,
        config: &config::Server,
        context: &NodeContext,
        roles: &Roles,
        api: &Api,
        tokens: PeerTokens,
    ) -> Option<ServerTask> {
        let server = self.grpc.take()?;
        let port = server.address().port();

        let cluster = context.cluster.as_deref();
        let mut services = Services {
            probe: cluster.map(Cluster::probe),
            reporter: Some(api.reporter.clone()),
            ..roles.handles.services.clone()
        };
        if let Some(ingester) = &roles.handles.ingester {
            let lineage = &ingester.instance().lineage;
            services.lineage = lineage.predecessors().chain([lineage.current()]).map(str::to_owned).collect();
        }
        let router = routes::grpc_router(config, context, services, api.local.clone());
        let router = peers::require_membership(router, tokens, cluster.and_then(|cluster| cluster.id));
        let limits = listeners::grpc_limits(config);
        let task = ServerTask::spawn(server, router, limits, &self.metrics, self.drain_timeout);

        if let Some(cluster) = context.cluster.clone() {
            let ingester = roles.handles.ingester.clone();
            self.tasks.spawn("cluster-activate", move |token| cluster.activate(port, ingester, token));
        }
        Some(task)
    }

    /// Shuts down gracefully, in the order of the data flow: leave the cluster, stop accepting requests,
    /// drain in-flight requests, stop the roles so that they persist their data, and cancel background tasks.
    async fn stop(self) -> Watchdog {
        let Self { process, tasks, http, running, shutdown_timeout, .. } = self;
        process.set_phase(Phase::Stopping);
        if let Some(running) = &running {
            running.leave_cluster().await;
        }

        let watchdog = Watchdog::start(shutdown_timeout);
        http.stop_accepting();
        if let Some(running) = &running {
            running.stop_accepting();
        }

        tracing::debug!("draining in-flight requests");
        match running {
            Some(running) => running.stop(http).await,
            None => http.drained().await,
        }
        tasks.shutdown(TASK_SHUTDOWN_TIMEOUT).await;
        watchdog
    }
}

impl RunningState {
    async fn leave_cluster(&self) {
        // Push the pending audit events first, because the local ingester may reject pushes once it is leaving.
        if let Some(audit) = &self.audit {
            audit.log.drain().await;
        }
        self.shutdown_handler.on_exit().await;
    }

    fn stop_accepting(&self) {
        if let Some(grpc) = &self.grpc {
            grpc.stop_accepting();
        }
        self.roles.close_streams();
    }

    async fn stop(self, http: ServerTask) {
        let ingester = self.roles.handles.ingester.clone();
        let flush = async {
            if let Some(ingester) = ingester {
                ingester.flush_until_shutdown().await;
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = self.drain_and_stop(http) => {}
            () = flush => {}
        }
    }

    async fn drain_and_stop(self, http: ServerTask) {
        http.drained().await;
        if let Some(grpc) = self.grpc {
            grpc.drained().await;
        }
        // Requests on both ports are audited.
        if let Some(audit) = self.audit {
            audit.stop().await;
        }

        self.roles.stop().await;
        if let Some(cluster) = self.cluster {
            cluster.stop();
        }
    }
}

/// Exits the process unless it is dropped in time. The ingester then recovers from its WAL at the next start.
struct Watchdog {
    _armed: mpsc::SyncSender<()>,
}

impl Watchdog {
    fn start(timeout: Duration) -> Self {
        let (armed, dropped) = mpsc::sync_channel(0);
        #[expect(clippy::disallowed_methods, reason = "the watchdog must run even if the runtime is stuck")]
        // Without a thread, the service manager has to end a stuck process.
        let _ = std::thread::Builder::new().spawn(move || {
            if dropped.recv_timeout(timeout) == Err(mpsc::RecvTimeoutError::Timeout) {
                tracing::error!(
                    ?timeout,
                    "graceful shutdown timed out, exiting (server.graceful_shutdown_timeout)"
                );
                std::process::exit(1);
            }
        });
        Self { _armed: armed }
    }
}

/// The signals that stop the process.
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

    fn exit_on_next(mut self) {
        #[expect(
            clippy::disallowed_methods,
            reason = "the signal listener must live as long as the process"
        )]
        tokio::spawn(async move {
            let signal = self.next().await;
            tracing::error!(signal, "exiting before graceful shutdown completed");
            std::process::exit(1);
        });
    }
}
