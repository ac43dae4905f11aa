//! HTTP server with connection limits, slow-client eviction and graceful shutdown.
//!
//! It serves any axum [`Router`], including gRPC services (see [`crate::grpc`]).
//!
//! A connection holds a permit while its socket is open. When no permit is free, the server evicts the
//! connection that has been idle longest, or whose client is furthest behind in sending a request or reading
//! a response (see [`crate::slow_clients`]).
//!
//! A *public port* is one that untrusted clients can reach. If no connection can be evicted, such a port
//! accepts a few *overflow connections* beyond the limit. On these, the server immediately serves requests
//! for *priority paths*, such as readiness probes. Other requests wait for a regular permit.

mod exchange;
mod socket;

use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use futures::future::BoxFuture;
use http::{HeaderValue, StatusCode, Version, header};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use prometheus::{IntCounter, IntCounterVec, IntGaugeVec};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt as _;

use self::exchange::{BudgetExhausted, Exchange, LagLimits, Peer, ResponseBudget, UnreadBody};
use self::socket::{ConnectionPermit, PermitKind, Socket};
use crate::LogThrottle;
use crate::memory::{MemoryBudget, Reservation};
use crate::slow_clients::SlowClients;
use crate::telemetry::propagation::remote_parent;
use crate::tls::ServerTls;

pub use self::exchange::UncompressedSize;

/// Number of overflow connections, which keep priority paths reachable at the connection limit.
const OVERFLOW_PERMITS: usize = 64;
/// How long a new connection waits for a regular permit before it takes an overflow permit.
const OVERFLOW_DELAY: Duration = Duration::from_millis(50);
/// How far the client of an overflow connection may fall behind the minimum transfer rate (its lag).
const OVERFLOW_MAX_LAG: Duration = Duration::from_millis(500);
/// How long a request waits for a regular permit, or for header memory, before it is rejected.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between evictions on behalf of one new connection.
const EVICTION_INTERVAL: Duration = Duration::from_millis(10);
/// How long to pause after an `accept` error.
const ACCEPT_ERROR_DELAY: Duration = Duration::from_millis(50);
/// On a public port, new HTTP/2 connections get large flow-control windows while at most this many
/// connections are open.
const MAX_LARGE_WINDOW_CONNECTIONS: i64 = 64;
/// Maximum size of a request's headers on a public port.
const MAX_PUBLIC_HEADER_BYTES: u32 = 80 << 10;

skald_config::with_defaults! {
    /// Connection limits and timeouts of a server.
    #[derive(Clone, Debug)]
    pub struct ConnectionLimits {
        /// Maximum open connections; 0 is unlimited. At the limit, a new one evicts an idle one or waits.
        pub max_connections: usize = 10_000,
        /// Timeout for the first byte on a new connection.
        pub first_byte_timeout: Duration = Duration::from_secs(30),
        /// Timeout for the TLS handshake.
        pub handshake_timeout: Duration = Duration::from_secs(10),
        /// Timeout from the end of one request to the end of the next request's headers. Closes idle connections.
        pub idle_timeout: Duration = Duration::from_secs(120),
        /// Maximum number of concurrent streams per HTTP/2 connection; 0 is unlimited.
        pub max_concurrent_streams: u32 = 1_000,
        /// Additional limits for a port that untrusted clients can reach.
        pub public_port: Option<PublicPortLimits> = None,
    }
}

/// Limits for a port that untrusted clients can reach.
#[derive(Clone, Debug)]
pub struct PublicPortLimits {
    /// How far a client may fall behind the minimum transfer rate on a request or a response.
    pub max_lag: Duration,
    /// Memory budget for responses that clients have not yet read, in bytes.
    pub max_response_bytes: usize,
    /// Tracks clients that are reading responses. Other components can share it to evict clients whose
    /// responses hold their memory.
    pub slow_readers: SlowClients,
    /// Memory budget for the headers of in-flight requests, in bytes.
    pub max_inflight_header_bytes: usize,
    /// Paths that are served even at the connection limit.
    pub priority_paths: &'static [&'static str],
    /// The settings that rejections cite.
    pub setting_names: SettingNames,
}

/// The names under which an operator configures the limits of a public port.
#[derive(Clone, Copy, Debug, Default)]
pub struct SettingNames {
    /// The setting for [`ConnectionLimits::max_connections`].
    pub connections: &'static str,
    /// The setting for [`PublicPortLimits::max_response_bytes`].
    pub response_bytes: &'static str,
    /// The setting for [`PublicPortLimits::max_inflight_header_bytes`].
    pub header_bytes: &'static str,
}

/// The client's IP address. The server adds it to the extensions of each request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PeerAddress(pub std::net::IpAddr);

crate::metrics! {
    /// Metrics shared by all servers of a process.
    #[derive(Clone)]
    pub struct ServerMetrics {
        /// Panics in request handlers.
        panics: IntCounter = "loki_panic_total";
        /// Open TCP connections.
        connections: IntGaugeVec = "loki_tcp_connections", labels: ["protocol"];
        /// Maximum number of open TCP connections; 0 is unlimited.
        max_connections: IntGaugeVec = "loki_tcp_connections_limit", labels: ["protocol"];
        /// Failed TLS handshakes.
        handshakes_failed: IntCounterVec = "skald_tls_handshakes_failed_total", labels: ["protocol"];
    }
}

/// A failure to bind the listen address. The message names the setting to change.
#[derive(Debug, thiserror::Error)]
#[error("failed to listen on {0}")]
pub struct BindError(String);

impl BindError {
    fn new(address: &str, setting: &str, source: &io::Error) -> Self {
        Self(match source.kind() {
            io::ErrorKind::AddrInUse => {
                format!("{address}: port is in use by another process; choose another with {setting}")
            }
            io::ErrorKind::PermissionDenied => {
                format!("{address}: permission denied; choose a port above 1023 with {setting}")
            }
            _ => format!("{address} ({setting}): {source}"),
        })
    }
}

/// A bound listener that is not yet serving.
pub struct Server {
    listener: TcpListener,
    address: SocketAddr,
    protocol: &'static str,
    tls: Option<ServerTls>,
    secondary: Option<Endpoint>,
}

/// A listener and the routes that it serves.
struct Endpoint {
    listener: TcpListener,
    router: Router,
}

impl Server {
    /// Binds `host:port`. Port 0 selects an ephemeral port, and an empty host means all interfaces.
    /// `protocol` labels metrics and logs. `setting` is the name that errors tell the operator to change.
    ///
    /// # Errors
    /// Fails if the host cannot be resolved or the port cannot be bound.
    pub async fn bind(
        protocol: &'static str,
        host: &str,
        port: u16,
        setting: &'static str,
    ) -> Result<Self, BindError> {
        let error = |source| BindError::new(&format!("{host}:{port}"), setting, &source);
        let listener = listen(host, port).await.map_err(error)?;
        let address = listener.local_addr().map_err(error)?;
        Ok(Self { listener, address, protocol, tls: None, secondary: None })
    }

    /// Requires TLS on all connections if `tls` is `Some`.
    pub fn with_tls(self, tls: Option<ServerTls>) -> Self {
        Self { tls, ..self }
    }

    /// Also serves `router` on the listener of `other`. Both ports share this server's TLS configuration,
    /// connection limit, memory budgets and metrics.
    pub fn with_secondary(self, other: Server, router: Router) -> Self {
        Self { secondary: Some(Endpoint { listener: other.listener, router }), ..self }
    }

    /// Returns `true` if TLS is enabled.
    pub fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the `protocol` label used in logs and metrics.
    pub fn protocol(&self) -> &'static str {
        self.protocol
    }

    /// Serves `router` until `shutdown` is cancelled. Then stops accepting connections and waits up to
    /// `drain_timeout` for in-flight requests. Returns `false` if any had to be aborted.
    pub fn serve(
        self,
        router: Router,
        limits: ConnectionLimits,
        metrics: ServerMetrics,
        shutdown: CancellationToken,
        drain_timeout: Duration,
    ) -> BoxFuture<'static, bool> {
        // Boxed, so that `hyper` is compiled here, and not in each crate that starts a server.
        Box::pin(self.run(router, limits, metrics, shutdown, drain_timeout))
    }

    async fn run(
        self,
        router: Router,
        limits: ConnectionLimits,
        metrics: ServerMetrics,
        shutdown: CancellationToken,
        drain_timeout: Duration,
    ) -> bool {
        let Self { listener, address, protocol, tls, secondary } = self;
        let mut endpoints = vec![Endpoint { listener, router }];
        endpoints.extend(secondary);

        metrics.max_connections.with_label_values(&[protocol]).set(limits.max_connections as i64);
        let state = Arc::new(ServerState::new(protocol, limits, metrics, tls, shutdown));

        let tasks = TaskTracker::new();
        state.accept_until_shutdown(endpoints, &tasks).await;
        tasks.close();

        let drained = tokio::time::timeout(drain_timeout, tasks.wait()).await.is_ok();
        if !drained {
            let open = tasks.len();
            tracing::warn!(protocol, %address, open, ?drain_timeout, "drain timed out, aborting open connections");
            state.abort.cancel();
            tasks.wait().await;
        }
        drained
    }
}

/// Accepts a connection on any of the endpoints, and returns it with the routes of that endpoint.
async fn accept(endpoints: &mut [Endpoint]) -> io::Result<(TcpStream, Router)> {
    // Take turns, so that a busy port cannot starve another.
    endpoints.rotate_left(1);

    poll_fn(|context| {
        for Endpoint { listener, router } in endpoints.iter() {
            if let Poll::Ready(accepted) = listener.poll_accept(context) {
                return Poll::Ready(accepted.map(|(stream, _)| (stream, router.clone())));
            }
        }
        Poll::Pending
    })
    .await
}

/// State shared by all connection tasks.
struct ServerState {
    protocol: &'static str,
    limits: ConnectionLimits,
    permits: Arc<Semaphore>,
    overflow_permits: Arc<Semaphore>,
    /// Tracks the client of every connection.
    slow_clients: SlowClients,
    large_window_builder: auto::Builder<TokioExecutor>,
    small_window_builder: auto::Builder<TokioExecutor>,
    /// `None` if response memory is unlimited.
    response_budget: Option<ResponseBudget>,
    /// Memory for the headers of in-flight requests; `None` if unlimited.
    header_budget: Option<MemoryBudget>,
    open_connections: prometheus::IntGauge,
    panics: IntCounter,
    handshakes_failed: IntCounter,
    tls: Option<ServerTls>,
    /// Cancelled to start a graceful shutdown.
    shutdown: CancellationToken,
    /// Cancelled to abort in-flight requests.
    abort: CancellationToken,
}

/// The resources that a request holds while its handler runs.
#[derive(Default)]
struct Admission {
    _permit: Option<OwnedSemaphorePermit>,
    _header_memory: Option<Reservation>,
}

/// The limit because of which a request is rejected.
#[derive(Clone, Copy)]
enum Overload {
    Connections,
    ResponseMemory,
    HeaderMemory,
}

impl ServerState {
    fn new(
        protocol: &'static str,
        limits: ConnectionLimits,
        metrics: ServerMetrics,
        tls: Option<ServerTls>,
        shutdown: CancellationToken,
    ) -> Self {
        let permits = match limits.max_connections {
            0 => Semaphore::MAX_PERMITS,
            limit => limit.min(Semaphore::MAX_PERMITS),
        };
        let port = limits.public_port.as_ref();

        Self {
            protocol,
            permits: Arc::new(Semaphore::new(permits)),
            overflow_permits: Arc::new(Semaphore::new(OVERFLOW_PERMITS)),
            slow_clients: SlowClients::default(),
            large_window_builder: connection_builder(&limits, WindowSize::Large),
            small_window_builder: connection_builder(&limits, WindowSize::Small),
            response_budget: port
                .map(|port| ResponseBudget::new(port.max_response_bytes, port.slow_readers.clone())),
            header_budget: port.map(|port| MemoryBudget::new(port.max_inflight_header_bytes)),
            limits,
            open_connections: metrics.connections.with_label_values(&[protocol]),
            panics: metrics.panics,
            handshakes_failed: metrics.handshakes_failed.with_label_values(&[protocol]),
            tls,
            shutdown,
            abort: CancellationToken::new(),
        }
    }

    /// Spawns a task for each new connection. Closes the listeners at shutdown.
    async fn accept_until_shutdown(self: &Arc<Self>, mut endpoints: Vec<Endpoint>, tasks: &TaskTracker) {
        let throttle = LogThrottle::default();
        while let Some(accepted) = self.until_shutdown(accept(&mut endpoints)).await {
            match accepted {
                Ok((stream, router)) => {
                    let Some(permit) = self.until_shutdown(self.acquire_permit()).await else { break };
                    let state = self.clone();
                    tasks.spawn(async move { state.serve(stream, permit, &router).await });
                }
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    if throttle.record().is_some() {
                        tracing::error!(%error, protocol = self.protocol, "failed to accept connection");
                    }

                    // The usual cause is file descriptor exhaustion, so evict a client and back off.
                    self.slow_clients.evict_slowest();
                    tokio::time::sleep(ACCEPT_ERROR_DELAY).await;
                }
            }
        }
    }

    async fn until_shutdown<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.shutdown.cancelled() => None,
            result = work => Some(result),
        }
    }

    /// Acquires a regular permit, evicting idle and slow clients until one is free.
    async fn acquire_with_eviction(&self) -> OwnedSemaphorePermit {
        let mut acquire = pin!(self.permits.clone().acquire_owned());
        let mut ticker = interval(EVICTION_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                permit = &mut acquire => return permit.expect("semaphore is never closed"),
                _ = ticker.tick() => self.slow_clients.evict_slowest(),
            };
        }
    }

    /// Acquires a permit for a new connection. A public port falls back to an overflow permit after
    /// [`OVERFLOW_DELAY`].
    async fn acquire_permit(&self) -> ConnectionPermit {
        let (permit, kind) = tokio::select! {
            biased;
            permit = self.acquire_with_eviction() => (permit, PermitKind::Regular),
            permit = self.acquire_overflow() => (permit, PermitKind::Overflow),
        };
        ConnectionPermit::new(permit, kind, self.open_connections.clone())
    }

    /// Acquires an overflow permit after [`OVERFLOW_DELAY`]. Never completes unless the port is public.
    async fn acquire_overflow(&self) -> OwnedSemaphorePermit {
        if self.limits.public_port.is_none() {
            return std::future::pending().await;
        }
        tokio::time::sleep(OVERFLOW_DELAY).await;
        self.overflow_permits.clone().acquire_owned().await.expect("semaphore is never closed")
    }

    async fn serve(self: &Arc<Self>, stream: TcpStream, permit: ConnectionPermit, router: &Router) {
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "failed to set TCP_NODELAY");
        }

        let address = stream.peer_addr().ok().map(|address| PeerAddress(address.ip()));
        let peer = Peer::new(&self.slow_clients, address);
        let lag_limits = self.lag_limits(permit.is_overflow());
        tokio::select! {
            biased;
            () = self.establish(stream, permit, &peer, router) => {}
            reason = peer.disconnected(lag_limits) => tracing::debug!(?reason, "disconnected slow client"),
        }
    }

    fn lag_limits(&self, is_overflow: bool) -> LagLimits {
        const NEVER: Duration = Duration::from_hours(365 * 24);

        let first_request = self.limits.first_byte_timeout;
        match &self.limits.public_port {
            None => LagLimits::uniform(NEVER),
            Some(_) if is_overflow => LagLimits::uniform(OVERFLOW_MAX_LAG),
            Some(port) => LagLimits { first_request, active: port.max_lag, idle: self.limits.idle_timeout },
        }
    }

    /// Waits for the first byte, performs the TLS handshake if enabled, and serves the connection.
    async fn establish(
        self: &Arc<Self>,
        stream: TcpStream,
        permit: ConnectionPermit,
        peer: &Arc<Peer>,
        router: &Router,
    ) {
        // Peek instead of waiting for readiness, which can be spurious.
        let mut first_byte = [0];
        let first_byte_timeout = self.limits.first_byte_timeout;
        let first_read =
            self.until_shutdown(tokio::time::timeout(first_byte_timeout, stream.peek(&mut first_byte))).await;
        if !matches!(first_read, Some(Ok(Ok(1)))) {
            // The server is shutting down, or the connection timed out, failed or was closed.
            return;
        }

        match &self.tls {
            None => self.serve_http(stream, permit, peer, router).await,
            // Boxing keeps the large TLS state out of the future of every plaintext connection.
            Some(tls) => Box::pin(self.serve_tls(tls, stream, first_byte[0], permit, peer, router)).await,
        }
    }

    async fn serve_tls(
        self: &Arc<Self>,
        tls: &ServerTls,
        stream: TcpStream,
        first_byte: u8,
        permit: ConnectionPermit,
        peer: &Arc<Peer>,
        router: &Router,
    ) {
        let handshake = tokio::time::timeout(self.limits.handshake_timeout, tls.accept(stream, first_byte));
        let Some(result) = self.until_shutdown(handshake).await else { return };
        let mut stream = match result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(stream) => stream,
            Err(error) => {
                self.handshakes_failed.inc();
                let address = peer.address().map(|address| tracing::field::display(address.0));
                tracing::debug!(%error, peer = address, "TLS handshake failed");
                return;
            }
        };

        // The client may also stall after the handshake.
        let first_read = tokio::time::timeout(self.limits.first_byte_timeout, stream.fill_buf());
        if matches!(self.until_shutdown(first_read).await, Some(Ok(Ok(bytes))) if !bytes.is_empty()) {
            self.serve_http(stream, permit, peer, router).await;
        }
    }

    /// Serves HTTP on a connection whose first bytes have arrived.
    async fn serve_http<S>(
        self: &Arc<Self>,
        stream: S,
        permit: ConnectionPermit,
        peer: &Arc<Peer>,
        router: &Router,
    ) where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let is_overflow = permit.is_overflow();
        let service = hyper::service::service_fn(|request: hyper::Request<hyper::body::Incoming>| {
            self.clone().serve_request(router.clone(), request, Exchange::start(peer), is_overflow)
        });

        let use_large_windows = self.open_connections.get() <= MAX_LARGE_WINDOW_CONNECTIONS;
        let builder = if use_large_windows { &self.large_window_builder } else { &self.small_window_builder };
        let stream = TokioIo::new(Socket::new(stream, permit));
        let connection = builder.serve_connection_with_upgrades(stream, service);
        let mut connection = pin!(connection);

        let result = tokio::select! {
            biased;
            result = connection.as_mut() => result,
            () = self.shutdown.cancelled() => {
                connection.as_mut().graceful_shutdown();
                tokio::select! {
                    result = connection => result,
                    () = self.abort.cancelled() => return,
                }
            }
        };
        if let Err(error) = result {
            tracing::debug!(%error, "connection closed with error");
        }
    }

    /// Serves a request, or rejects it if there is no capacity for the request or its response.
    async fn serve_request(
        self: Arc<Self>,
        router: Router,
        request: hyper::Request<hyper::body::Incoming>,
        exchange: Arc<Exchange>,
        is_overflow: bool,
    ) -> Result<Response, Infallible> {
        // An unread body blocks an HTTP/1 connection. HTTP/2 can reset the one stream instead.
        let unread = if request.version() < Version::HTTP_2 { UnreadBody::Keep } else { UnreadBody::Drop };
        let awaits_continue = request.headers().contains_key(header::EXPECT);
        let mut request = request.map(|body| exchange.wrap_request_body(body, unread));
        if let Some(address) = exchange.peer().address() {
            request.extensions_mut().insert(address);
        }

        let is_priority = self.is_priority(request.uri().path());
        let header_bytes = estimate_request_bytes(&request);
        let admission =
            if is_priority { Ok(Admission::default()) } else { self.admit(is_overflow, header_bytes).await };
        let mut response = match admission {
            Ok(_admission) => call_router(router, self.panics.clone(), request).await?,
            Err(overload) => self.reject(overload),
        };

        // Most HTTP/1 clients read the response only after sending the whole body, and the connection cannot be
        // reused before that. A client that awaits `100 Continue` may never send the body, so do not wait for it.
        let may_wait = !is_overflow && !awaits_continue;
        let is_body_read = exchange.discard_unread_body(may_wait).await;
        if is_overflow || !is_body_read {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }

        if is_priority {
            return Ok(exchange.wrap_response(response, None));
        }
        Ok(self.charge_response(response, &exchange).await)
    }

    /// Reserves memory for `response` until the client has read it, or replaces it with a rejection.
    async fn charge_response(&self, response: Response, exchange: &Arc<Exchange>) -> Response {
        let Some(budget) = &self.response_budget else {
            return exchange.wrap_response(response, None);
        };

        let size = exchange::response_size(&response);
        match budget.reserve(size, exchange).await {
            Ok(reservation) => exchange.wrap_response(response, reservation),
            Err(BudgetExhausted) => exchange.wrap_response(self.reject(Overload::ResponseMemory), None),
        }
    }

    /// Admission control. Acquires memory for the headers, and a regular permit if the request arrived on an
    /// overflow connection. Priority requests bypass it.
    async fn admit(&self, is_overflow: bool, header_bytes: usize) -> Result<Admission, Overload> {
        let Some(header_budget) = &self.header_budget else { return Ok(Admission::default()) };

        let permit = if is_overflow {
            let permit = tokio::time::timeout(ADMISSION_TIMEOUT, self.acquire_with_eviction()).await;
            Some(permit.map_err(|_| Overload::Connections)?)
        } else {
            None
        };

        let mut reservation = header_budget.empty_reservation();
        if !self.slow_clients.grow_with_eviction(&mut reservation, header_bytes, ADMISSION_TIMEOUT).await {
            return Err(Overload::HeaderMemory);
        }
        Ok(Admission { _permit: permit, _header_memory: Some(reservation) })
    }

    fn is_priority(&self, path: &str) -> bool {
        let Some(port) = &self.limits.public_port else { return false };
        // Match by suffix, because routes may be mounted under a prefix.
        port.priority_paths.iter().any(|suffix| path.ends_with(suffix))
    }

    /// Builds a 503 response that cites the setting for the exhausted limit.
    fn reject(&self, overload: Overload) -> Response {
        let settings = self.limits.public_port.as_ref().map_or_default(|port| port.setting_names);
        let (reason, setting) = match overload {
            Overload::Connections => ("too many active connections", settings.connections),
            Overload::ResponseMemory => {
                ("too many response bytes are buffered for slow clients", settings.response_bytes)
            }
            Overload::HeaderMemory => ("too many in-flight requests", settings.header_bytes),
        };

        let text = format!("{reason}; try again (setting {setting})\n");
        (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "1")], text).into_response()
    }
}

/// Estimates the memory used by a request's headers and by the state needed to handle it.
fn estimate_request_bytes(request: &Request) -> usize {
    const REQUEST_OVERHEAD_BYTES: usize = 4 << 10;
    const HEADER_OVERHEAD_BYTES: usize = 64;

    let path = request.uri().path_and_query().map_or(0, |path| path.as_str().len());
    let headers: usize = request
        .headers()
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + HEADER_OVERHEAD_BYTES)
        .sum();
    REQUEST_OVERHEAD_BYTES + path + headers
}

/// Calls the router and converts a panic into a 500 response, or the gRPC status `INTERNAL`.
async fn call_router(router: Router, panics: IntCounter, request: Request) -> Result<Response, Infallible> {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    let is_grpc = content_type.is_some_and(|v| v.as_bytes().starts_with(b"application/grpc"));
    let parent = remote_parent(request.headers());

    let mut future = pin!(router.oneshot(request));
    let caught = poll_fn(|cx| {
        // Spans created while polling continue the caller's trace.
        let _attached = parent.clone().map(opentelemetry::Context::attach);
        match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(cx))) {
            Ok(Poll::Pending) => Poll::Pending,
            Ok(Poll::Ready(response)) => Poll::Ready(Some(response)),
            Err(_) => Poll::Ready(None),
        }
    })
    .await;

    caught.unwrap_or_else(|| {
        panics.inc();
        Ok(panic_response(is_grpc))
    })
}

fn panic_response(is_grpc: bool) -> Response {
    const MESSAGE: &str = "internal error: request handler panicked; see the server log for details";
    const GRPC_STATUS_INTERNAL: &str = "13";

    if !is_grpc {
        return (StatusCode::INTERNAL_SERVER_ERROR, MESSAGE).into_response();
    }

    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert("grpc-status", HeaderValue::from_static(GRPC_STATUS_INTERNAL));
    headers.insert("grpc-message", HeaderValue::from_static(MESSAGE));
    response
}

/// Size of the HTTP/2 flow-control windows, which bound how much unread data a client can send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WindowSize {
    Large,
    Small,
}

fn connection_builder(limits: &ConnectionLimits, window_size: WindowSize) -> auto::Builder<TokioExecutor> {
    let is_public = limits.public_port.is_some();
    let (stream_window, connection_window) = match window_size {
        // A batch of several megabytes should not stall on window updates.
        _ if !is_public => (4 << 20, 16 << 20),
        WindowSize::Large => (512 << 10, 1 << 20),
        // The protocol's initial window size. The connection window cannot be smaller.
        WindowSize::Small => (u16::MAX.into(), u16::MAX.into()),
    };
    let max_header_bytes = if is_public { MAX_PUBLIC_HEADER_BYTES } else { crate::grpc::MAX_HEADER_BYTES };

    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(limits.idle_timeout);
    if is_public {
        builder.http1().max_buf_size(MAX_PUBLIC_HEADER_BYTES as usize);
    }
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(Duration::from_secs(30))
        .keep_alive_timeout(Duration::from_secs(20))
        .max_concurrent_streams((limits.max_concurrent_streams > 0).then_some(limits.max_concurrent_streams))
        .initial_stream_window_size(stream_window)
        .initial_connection_window_size(connection_window)
        .max_header_list_size(max_header_bytes);
    builder
}

async fn listen(host: &str, port: u16) -> io::Result<TcpListener> {
    let host = if host.is_empty() { "0.0.0.0" } else { host };
    let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
    let addresses: Vec<SocketAddr> =
        crate::blocking(move || (host.as_str(), port).to_socket_addrs().map(Iterator::collect))
            .await
            .map_err(io::Error::other)??;
    // Binds the first address that is usable.
    TcpListener::bind(addresses.as_slice()).await
}

/// Returns `true` if an `accept` error affects only one connection rather than the listener.
fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionRefused | ConnectionAborted | ConnectionReset)
}

#[cfg(test)]
mod tests {
    use prometheus::Registry;

    use super::*;
    use axum::routing::get;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::sync::Notify;
    use tokio::task::JoinHandle;

    struct TestServer {
        address: SocketAddr,
        stop: CancellationToken,
        handle: JoinHandle<bool>,
        metrics: ServerMetrics,
    }

    async fn start(router: Router, limits: ConnectionLimits, drain_timeout: Duration) -> TestServer {
        let server = Server::bind("http", "127.0.0.1", 0, "--listen").await.unwrap();
        let address = server.address();
        let stop = CancellationToken::new();
        let metrics = ServerMetrics::new(&Registry::new()).unwrap();
        let handle = tokio::spawn(server.serve(router, limits, metrics.clone(), stop.clone(), drain_timeout));
        TestServer { address, stop, handle, metrics }
    }

    /// Connects and sends the request without yielding. The server shares the thread, so it cannot start a
    /// timeout for the connection before the request is sent.
    async fn http_get(address: SocketAddr, path: &str) -> String {
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        io::Write::write_all(&mut stream, request.as_bytes()).unwrap();
        stream.set_nonblocking(true).unwrap();
        let mut response = String::new();
        TcpStream::from_std(stream).unwrap().read_to_string(&mut response).await.unwrap();
        response
    }

    #[tokio::test]
    async fn handler_panic_returns_500_and_is_counted() {
        async fn panicking() {
            panic!("on purpose")
        }
        let router = Router::new().route("/broken", get(panicking)).route("/fine", get(|| async { "fine" }));
        let server = start(router, ConnectionLimits::default(), Duration::from_secs(5)).await;
        assert!(http_get(server.address, "/broken").await.starts_with("HTTP/1.1 500"));
        assert!(http_get(server.address, "/fine").await.ends_with("fine"));
        assert_eq!(server.metrics.panics.get(), 1);
        server.stop.cancel();
        assert!(server.handle.await.unwrap());
    }

    #[tokio::test]
    async fn connection_survives_unread_request_body_or_announces_close() {
        let router = Router::new().fallback(|| async { StatusCode::FORBIDDEN });
        let server = start(router, ConnectionLimits::default(), Duration::from_secs(5)).await;
        let body = "x".repeat(4 << 20);
        let post = format!("POST / HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n", body.len());
        let next = "GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
        for (requests, expected) in [
            (format!("{post}\r\n{body}{next}"), 2),
            (format!("{post}expect: 100-continue\r\n\r\n"), 1),
            (format!("{post}\r\nstalled"), 1),
        ] {
            let mut stream = TcpStream::connect(server.address).await.unwrap();
            stream.write_all(requests.as_bytes()).await.unwrap();
            let mut responses = String::new();
            stream.read_to_string(&mut responses).await.unwrap();
            let count = |text| responses.matches(text).count();
            let counts = (count("HTTP/1.1 "), count("HTTP/1.1 403"), count("connection: close"));
            assert_eq!(counts, (expected, expected, 1), "{responses}");
        }
    }

    #[tokio::test]
    async fn shutdown_drains_inflight_requests() {
        let entered = Arc::new(Notify::new());
        let release = Arc::new(Notify::new());
        let entered_signal = entered.clone();
        let release_signal = release.clone();
        let handler = move || async move {
            entered_signal.notify_one();
            release_signal.notified().await;
            "late but complete"
        };
        let router = Router::new().route("/", get(handler));
        let server = start(router, ConnectionLimits::default(), Duration::from_secs(30)).await;
        let response = tokio::spawn(async move { http_get(server.address, "/").await });
        entered.notified().await;
        server.stop.cancel();
        // Draining has started once the listener is closed.
        while TcpStream::connect(server.address).await.is_ok() {
            tokio::task::yield_now().await;
        }
        release.notify_one();
        assert!(response.await.unwrap().ends_with("late but complete"));
        assert!(server.handle.await.unwrap());
    }

    #[tokio::test]
    async fn aborts_requests_after_drain_timeout() {
        let entered = Arc::new(Notify::new());
        let entered_signal = entered.clone();
        let handler = move || async move {
            entered_signal.notify_one();
            std::future::pending::<()>().await;
        };
        let router = Router::new().route("/", get(handler));
        let server = start(router, ConnectionLimits::default(), Duration::from_millis(20)).await;
        let request = tokio::spawn(async move { http_get(server.address, "/").await });
        entered.notified().await;
        server.stop.cancel();
        assert!(!server.handle.await.unwrap());
        assert_eq!(request.await.unwrap(), "");
    }

    #[tokio::test]
    async fn silent_connection_releases_permit() {
        let limits = ConnectionLimits {
            max_connections: 1,
            first_byte_timeout: Duration::from_millis(20),
            ..ConnectionLimits::default()
        };
        let router = Router::new().route("/", get(|| async { "fine" }));
        let server = start(router, limits, Duration::from_secs(5)).await;
        // This connection takes the only permit and sends nothing.
        let mut silent = TcpStream::connect(server.address).await.unwrap();
        assert!(http_get(server.address, "/").await.ends_with("fine"));
        assert_eq!(silent.read(&mut [0; 1]).await.unwrap(), 0);
    }

    fn public_port_limits(max_connections: usize) -> ConnectionLimits {
        let port = PublicPortLimits {
            max_lag: Duration::from_secs(30),
            max_response_bytes: 1 << 20,
            slow_readers: SlowClients::default(),
            max_inflight_header_bytes: 1 << 20,
            priority_paths: &["/ready"],
            setting_names: SettingNames {
                connections: "connections",
                response_bytes: "responses",
                header_bytes: "headers",
            },
        };
        ConnectionLimits { max_connections, public_port: Some(port), ..ConnectionLimits::default() }
    }

    #[tokio::test]
    async fn evicts_idle_connection_at_limit() {
        let router = Router::new().route("/", get(|| async { "fine" }));
        let server = start(router, public_port_limits(1), Duration::from_secs(5)).await;
        let mut idle = TcpStream::connect(server.address).await.unwrap();
        idle.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        let mut response = vec![0; 4096];
        let read = idle.read(&mut response).await.unwrap();
        assert!(response[..read].ends_with(b"fine"));
        assert!(http_get(server.address, "/").await.ends_with("fine"));
        assert_eq!(idle.read(&mut response).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn serves_priority_paths_at_connection_limit() {
        let entered = Arc::new(Notify::new());
        let entered_signal = entered.clone();
        let busy = move || async move {
            entered_signal.notify_one();
            std::future::pending::<()>().await;
        };
        let router = Router::new().route("/busy", get(busy)).route("/ready", get(|| async { "ready" }));
        let server = start(router, public_port_limits(1), Duration::from_secs(5)).await;
        let address = server.address;
        let request = tokio::spawn(async move { http_get(address, "/busy").await });
        entered.notified().await;
        assert!(http_get(address, "/ready").await.ends_with("ready"));
        let rejection = http_get(address, "/busy").await;
        assert!(
            rejection.starts_with("HTTP/1.1 503") && rejection.contains("setting connections"),
            "{rejection}"
        );
        request.abort();
    }

    #[tokio::test]
    async fn bind_error_names_setting() {
        let first = Server::bind("http", "127.0.0.1", 0, "--listen").await.unwrap();
        let port = first.address().port();
        let error = Server::bind("http", "127.0.0.1", port, "--listen").await.err().unwrap();
        assert_eq!(
            error.to_string(),
            format!(
                "failed to listen on 127.0.0.1:{port}: port is in use by another process; choose another with --listen"
            )
        );
    }
}
