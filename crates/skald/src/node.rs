//! The life of a process: it listens, starts its roles, serves, and stops in order.
//!
//! In one process the roles call each other's traits directly, without a socket. In a cluster they call the same traits
//! across processes.

mod alone;
mod bootstrap;
mod cluster;
mod foundation;
mod lifecycle;
mod process;
mod roles;
mod safeguards;
mod surface;
mod target;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use prometheus::Registry;
use skald_api::auth::Auth;
use skald_rpc::grpc::Services;
use skald_rpc::memory::QueryMemory;
use skald_runtime::http::{ConnectionLimits, OpenPort, Server, ServerMetrics};
use skald_runtime::patience::Patience;
use skald_runtime::telemetry::{LogConfig, LogLevel, Telemetry};
use skald_runtime::tls::{ClientTls, ServerTls};
use skald_runtime::{CancellationToken, Tasks};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tower::ServiceExt as _;

use crate::config::{self, Config, LoadedConfig, Losses};
use crate::last_start::LastStart;
use crate::{build_info, descriptors};
use cluster::Cluster;
use foundation::Foundation;
use lifecycle::Departure;
use process::{Phase, Process};
use roles::Roles;
use target::{Role, Targets};
pub(crate) use target::{is_all, names as target_names, roles as target_roles};

/// The longest time for sending the last traces.
const TRACES_DEADLINE: Duration = Duration::from_secs(5);
/// The longest time for the end of background tasks.
const TASKS_DEADLINE: Duration = Duration::from_secs(5);
/// The part of the time for a shutdown that is kept for what comes after the open requests: one of so many.
const KEPT_FOR_THE_END: u32 = 6;

/// Most requests at a time on one connection with HTTP/2.
const HTTP_STREAMS_MAX: u32 = 250;
/// The time in which a refusal must have reached its client.
const LATE_REFUSAL: Duration = Duration::from_secs(5);
/// The paths that are answered even if there are too many connections.
const VITAL_PATHS: [&str; 4] = ["/ready", "/metrics", "/flush", "/ingester/shutdown"];

/// Runs the server until a signal ends it.
///
/// # Errors
/// Fails if the server cannot start. Nothing stored has changed then.
pub(crate) async fn run(loaded: LoadedConfig) -> Result<()> {
    let started = Instant::now();
    let mut signals = Signals::new().context("failed to listen for signals")?;
    let registry = Registry::new();
    let log =
        LogConfig { level: loaded.config.server.log_level.clone(), format: loaded.config.server.log_format };
    let telemetry = Telemetry::start(&log, &loaded.config.tracing, &registry)?;
    skald_runtime::metrics::register(&registry, &build_info::INFO)?;
    announce(&loaded);
    let process = Arc::new(Process::new(&loaded.config, telemetry.level()));

    let terminate = Arc::new(Notify::new());
    let mut node = Box::pin(Node::listen(&loaded.config, &registry, process)).await?;
    let outcome = tokio::select! {
        begun = Box::pin(node.start_roles(loaded.config, registry, terminate.clone())) => match begun {
            Ok(()) => {
                tracing::info!(after = ?started.elapsed(), "ready");
                tokio::select! {
                    name = signals.next() => Ok(name),
                    () = terminate.notified() => Ok("a request"),
                }
            }
            Err(error) => Err(error),
        },
        // The start may be dropped at any point.
        name = signals.next() => Ok(name),
    };
    if let Ok(signal) = &outcome {
        tracing::info!(signal, "shutting down; a second signal ends the process at once");
        #[expect(clippy::disallowed_methods, reason = "it waits for a signal as long as the process lives")]
        tokio::spawn(async move {
            let signal = signals.next().await;
            tracing::error!(signal, "ended before the shutdown was complete");
            std::process::exit(1);
        });
    }
    node.stop().await;
    tracing::info!("stopped");
    telemetry.shutdown(TRACES_DEADLINE).await;
    outcome.map(drop)
}

/// Checks what the start would refuse, without touching the data or the network: roles, users, limits of tenants, and
/// certificates.
///
/// # Errors
/// Fails as the start would, and also on a tenant's invalid limits, which the start only logs.
pub(crate) fn verify(config: &Config) -> Result<()> {
    let targets = Targets::parse(&config.target)?;
    if !config.is_clustered() {
        targets.check_alone(&config.target)?;
    }
    config::Overrides::load(config.limits_config.clone(), &config.runtime_config, &Registry::new())
        .and_then(|overrides| overrides.verify())
        .context("runtime_config.file")?;
    Auth::load(&config.auth).context("auth.file")?;
    let server = &config.server;
    ServerTls::load(config::HTTP_TLS, &server.http_tls_config, &server.tls_policy())?;
    ServerTls::load(config::GRPC_TLS, &server.grpc_tls_config, &server.tls_policy())?;
    ClientTls::load(config::CLIENT_TLS, &config.ingester_client.grpc_client_config)?;
    Ok(())
}

/// Runs a server without a log as long as `work` takes, which gets its address. Returns the outcome of the work.
///
/// # Errors
/// Fails if the server cannot start.
pub(crate) async fn run_for<T>(loaded: LoadedConfig, work: impl AsyncFnOnce(SocketAddr) -> T) -> Result<T> {
    let registry = Registry::new();
    let process = Arc::new(Process::new(&loaded.config, LogLevel::new(&loaded.config.server.log_level)?));
    let mut node = Box::pin(Node::listen(&loaded.config, &registry, process)).await?;
    let address = node.address;
    let outcome = match Box::pin(node.start_roles(loaded.config, registry, Arc::default())).await {
        Ok(()) => Ok(work(address).await),
        Err(error) => Err(error),
    };
    node.stop().await;
    outcome
}

/// Logs once how this process is built and configured.
fn announce(loaded: &LoadedConfig) {
    let LoadedConfig { config, unused, file, memory_limit } = loaded;
    tracing::info!(
        version = build_info::VERSION,
        revision = build_info::INFO.revision,
        target = config.target,
        config_file = file.as_ref().map(|f| f.display().to_string()),
        pid = std::process::id(),
        "starting skald"
    );
    tracing::info!(changed = config.diff_to_line(), "configuration, where it differs from the defaults");
    let losses = Losses::of(unused);
    if !losses.nothing.is_empty() {
        tracing::info!(keys = losses.nothing, "Skald does not need these settings of Loki");
    }
    if !losses.speed.is_empty() {
        tracing::warn!(
            keys = losses.speed,
            "these settings of Loki's speed have no effect; Skald has its own (docs/configuration.md)"
        );
    }
    for (key, missing) in losses.features {
        tracing::warn!(key, missing, "this setting of Loki asks for something that it does not get");
    }
    let budgets_bytes = config.peak_memory_bytes();
    if let Some(limit_bytes) = memory_limit.filter(|limit| *limit < budgets_bytes) {
        tracing::warn!(
            limit_bytes,
            budgets_bytes,
            "the memory budgets exceed the memory limit; the process may be killed under load"
        );
    }
    let limits = &config.limits_config.0;
    let expires =
        limits.retention_period > 0 || limits.retention_bytes > 0 || !limits.retention_stream.is_empty();
    if expires && !config.compactor.removal.retention_enabled {
        tracing::warn!("nothing expires, whatever limits_config says: compactor.retention_enabled is off");
    }
    if config.common.replication_factor > 1 && !config.is_clustered() {
        tracing::warn!(
            replication_factor = config.common.replication_factor,
            "one process keeps one copy, whatever common.replication_factor says"
        );
    }
}

/// A process that listens, and its roles once they run.
struct Node {
    process: Arc<Process>,
    metrics: ServerMetrics,
    tasks: Tasks,
    /// The address that HTTP listens on.
    address: SocketAddr,
    http: ServerTask,
    /// The clients that have to take answers.
    answer_clients: Patience,
    /// The server for gRPC, until the roles have started.
    grpc: Option<Server>,
    /// The routes of the roles, once these have started. Until then every request learns that the process is not ready.
    router: Arc<OnceLock<Router>>,
    started: Option<StartedParts>,
    /// The longest time for open requests.
    drain: Duration,
    /// The longest time for the whole shutdown, once the process has left the cluster.
    end: Duration,
}

/// The parts of a process that exist once its roles have started.
struct StartedParts {
    /// `None` in a process that is alone.
    cluster: Option<Arc<Cluster>>,
    roles: Roles,
    grpc: Option<ServerTask>,
    departure: Arc<Departure>,
}

/// A server at work, and the task that owns its connections.
struct ServerTask {
    stop: CancellationToken,
    done: JoinHandle<bool>,
}

impl Node {
    /// Takes the ports before anything on disk is touched, and answers that the process is starting.
    async fn listen(config: &Config, registry: &Registry, process: Arc<Process>) -> Result<Self> {
        let server = &config.server;
        let targets = Targets::parse(&config.target)?;
        let tasks = Tasks::new();
        tasks.spawn_every("allocator", skald_allocator::SWEEP_EVERY, || async { skald_allocator::sweep() });
        let load_tls = |section, config| -> Result<Option<ServerTls>> {
            let tls = ServerTls::load(section, config, &server.tls_policy())?;
            if let Some(tls) = &tls {
                tls.watch(&tasks, server.tls_reload_period);
            }
            Ok(tls)
        };
        let http = Server::bind(
            "http",
            &server.http_listen_address,
            server.http_listen_port,
            "--listen or server.http_listen_port",
        )
        .await?
        .with_tls(load_tls(config::HTTP_TLS, &server.http_tls_config)?);
        let mut grpc = None;
        if !targets.is_all() || config.is_clustered() {
            let setting = "server.grpc_listen_port";
            let bound =
                Server::bind("grpc", &server.grpc_listen_address, server.grpc_listen_port, setting).await?;
            grpc = Some(bound.with_tls(load_tls(config::GRPC_TLS, &server.grpc_tls_config)?));
        }
        let metrics = ServerMetrics::new(registry)?;
        let router = Arc::new(OnceLock::new());
        let gate = Router::new()
            .fallback(dispatch)
            .with_state(Gate { router: router.clone(), process: process.clone() });
        let answer_clients = Patience::default();
        let limits = ConnectionLimits {
            connections: connections_max(server.http_listen_conn_limit, 2),
            first_byte: server.http_server_read_timeout,
            head: server.http_server_idle_timeout,
            streams: HTTP_STREAMS_MAX,
            open_port: Some(OpenPort {
                // The handler of a request refuses a late body first, and says why.
                stall: server.http_server_read_timeout + LATE_REFUSAL,
                answer_bytes_max: server.answer_bytes_max,
                answer_clients: answer_clients.clone(),
                head_bytes_max: server.head_bytes_max,
                vital: &VITAL_PATHS,
                settings: [
                    "server.http_listen_conn_limit",
                    "server.answer_bytes_max",
                    "server.head_bytes_max",
                ],
            }),
            ..ConnectionLimits::default()
        };
        let mut end = server.graceful_shutdown_timeout;
        let drain = end - end / KEPT_FOR_THE_END;
        if targets.has(Role::Ingester) && config.ingester.flushes_at_end() {
            end += roles::ingester::STOP_DEADLINE;
        }
        let address = http.address();
        let http = serve(http, gate, limits, &metrics, drain);
        let started = None;
        Ok(Self { process, metrics, tasks, address, http, answer_clients, grpc, router, started, drain, end })
    }

    /// Starts the roles, which replays the write-ahead log, and opens the gate.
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
        let client_tls = ClientTls::load(config::CLIENT_TLS, &config.ingester_client.grpc_client_config)?;
        if let Some(tls) = &client_tls {
            tls.watch(&self.tasks, config.server.tls_reload_period);
        }

        let (http_port, tasks) = (self.address.port(), self.tasks.clone());
        let memory = QueryMemory::with_clients(&config.querier.query_memory(), self.answer_clients.clone());
        let foundation =
            Foundation::lay(&config, &self.process, (http_port, client_tls), limits, memory, registry, tasks)
                .await?;
        let roles = Roles::start(&config, &foundation).await?;
        foundation.publish(roles.offers.services.clone());

        let (cluster, ingester) = (foundation.cluster.clone(), roles.offers.ingester.clone());
        if ingester.is_some() {
            LastStart::record(&config, self.address)?;
        }
        safeguards::start(&config, &foundation, ingester.as_ref())?;
        if let Some(ingester) = ingester.as_ref().filter(|_| cluster.is_some()) {
            ingester.wait_to_take_pushes();
        }
        self.process.set_running(cluster.clone(), ingester.clone());
        let departure =
            Arc::new(Departure::new(ingester.clone(), cluster.clone(), &config.ingester, terminate));
        let router = surface::http(
            &config,
            &foundation,
            roles.offers.clone(),
            self.process.clone(),
            self.address,
            auth,
            departure.clone(),
        )?;
        let grpc = self.grpc.take().map(|server| {
            let port = server.address().port();
            let serving = self.serve_grpc(
                &config.server,
                server,
                roles.offers.services.clone(),
                foundation.member_name(),
            );
            if let Some(cluster) = cluster.clone() {
                self.tasks.spawn("cluster-activate", move |token| cluster.activate(port, ingester, token));
            }
            serving
        });
        self.started = Some(StartedParts { cluster, roles, grpc, departure });
        self.process.set(Phase::Running);
        // Nobody else sets the router.
        let _ = self.router.set(router);
        Ok(())
    }

    fn load_auth(&self, config: &Config) -> Result<Option<Arc<Auth>>> {
        let auth = Auth::load(&config.auth).context("auth.file")?;
        let is_open =
            !self.address.ip().is_loopback() && !config.server.http_tls_config.requires_certificates();
        match &auth {
            Some(auth) => auth.watch(&self.tasks),
            None if is_open => tracing::warn!(
                address = %self.address,
                "everybody who reaches this address may read and write; set auth.file, or put a proxy before it"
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
    ) -> ServerTask {
        let connections = ConnectionLimits {
            connections: connections_max(config.grpc_listen_conn_limit, 4),
            streams: config.grpc_server_max_concurrent_streams,
            ..ConnectionLimits::default()
        };
        serve(server, surface::grpc(config, services, name), connections, &self.metrics, self.drain)
    }

    /// Stops in the order in which work flows: the cluster learns that this process goes, no new requests come in, the open
    /// ones are answered, what they wrote is brought to rest, and then everything else ends.
    async fn stop(self) {
        let Self { process, tasks, http, started, end, .. } = self;
        process.set(Phase::Stopping);
        if let Some(StartedParts { departure, .. }) = &started {
            departure.at_end().await;
        }
        exit_after(end);
        http.stop.cancel();
        if let Some(StartedParts { grpc, roles, .. }) = &started {
            grpc.iter().for_each(|grpc| grpc.stop.cancel());
            roles.end_streams();
        }
        tracing::debug!("waiting for open requests");
        let _ = http.done.await;
        if let Some(StartedParts { grpc, roles, cluster, .. }) = started {
            if let Some(grpc) = grpc {
                let _ = grpc.done.await;
            }
            roles.stop().await;
            if let Some(cluster) = cluster {
                cluster.stop();
            }
        }
        tasks.shutdown(TASKS_DEADLINE).await;
    }
}

/// Returns the most connections of a server that may have one `part`-th of the files that this process can open. The rest is for
/// tables, logs, and calls to others.
fn connections_max(configured: usize, part: usize) -> usize {
    let most = descriptors::limit() / part;
    if configured == 0 { most } else { configured.min(most) }
}

/// Ends the process when this time has passed, whatever keeps it. The log of an ingester has everything that it needs to go on.
fn exit_after(time: Duration) {
    let exit = move || {
        std::thread::sleep(time);
        tracing::error!(
            ?time,
            "ended before the shutdown was complete, because it took too long (server.graceful_shutdown_timeout)"
        );
        std::process::exit(1);
    };
    #[expect(clippy::disallowed_methods, reason = "it must work even if no other thread does")]
    std::thread::spawn(exit);
}

fn serve(
    server: Server,
    router: Router,
    limits: ConnectionLimits,
    metrics: &ServerMetrics,
    drain: Duration,
) -> ServerTask {
    let address: SocketAddr = server.address();
    tracing::info!(protocol = server.protocol(), tls = server.has_tls().then_some(true), %address, "listening");
    let stop = CancellationToken::new();
    #[expect(
        clippy::disallowed_methods,
        reason = "`ServerTask` owns it, and the end of the process waits for it"
    )]
    let done = tokio::spawn(server.serve(router, limits, metrics.clone(), stop.clone(), drain));
    ServerTask { stop, done }
}

/// The first thing that a request meets.
#[derive(Clone)]
struct Gate {
    router: Arc<OnceLock<Router>>,
    process: Arc<Process>,
}

/// Hands requests to the routes of the roles, once these have started.
async fn dispatch(State(gate): State<Gate>, request: Request) -> Response {
    match gate.router.get() {
        Some(router) => match router.clone().oneshot(request).await {
            Ok(response) => response,
            Err(never) => match never {},
        },
        None => {
            let reason = skald_api::Node::unready(&*gate.process).unwrap_or_default();
            (http::StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response()
        }
    }
}

/// The signals SIGTERM and SIGINT.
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
