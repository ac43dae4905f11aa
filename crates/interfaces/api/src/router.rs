//! Builds the router from the [`routes`] of the roles (services, such as the distributor) in this process,
//! and adds the metrics, authorization and audit middleware.

mod forward;

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::handler::Handler as _;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::IntoResponse;
use axum::routing::on;
use http::StatusCode;
use prometheus::Registry;
use skald_auth::audit::{self, AuditLog, Auditor};
use skald_auth::signin::SignIn;
use skald_auth::{Access, Auth, AuthGuard, Route};
use skald_cluster::Topology;
use skald_http::browser_guard::{self, BrowserGuard};
use skald_http::config::Config;
use skald_http::error::ApiError;
use skald_model::TenantLimits;
use skald_rpc::health::Reporter;
use skald_rpc::memory::QueryMemory;
use skald_rpc::{Compaction, Distributor, QueryFrontend, Rules, SavedSearches};
use skald_runtime::pool::WorkPool;
use skald_runtime::{Clock, LogThrottle, Tasks};
use tower_http::CompressionLevel;
use tower_http::compression::CompressionLayer;
use tower_http::compression::predicate::{NotForContentType, Predicate as _, SizeAbove};

use crate::body::budget::{BodyBudget, BodyBudgetConfig, BodyKind, FORMS, PUSHES};
use crate::handlers::cluster::{Lifecycle, Members};
use crate::handlers::deletes::DeleteApi;
use crate::handlers::query::QueryState;
use crate::handlers::status::{Flush, FlushState, Node, StatusState};
use crate::handlers::tail::TailState;
use crate::handlers::ui::UiState;
use crate::health::{Inspector, LocalReporter};
use crate::metrics::{Metrics, RouteObserver, observe};
use crate::push::otlp;
use crate::push::state::PushState;
use crate::push::unauthorized::{self, PushCounter};
use crate::request::context::{self, Handler, Shared};
use crate::response::parquet::{PARQUET_MEDIA_TYPE, ResultEncoderFactory};
use crate::routes::{self, RouteEntry};

/// Dependencies of the HTTP API. A service is `None` if its role does not run in this process, and its routes
/// then return 404, unless a query frontend forwards them.
pub struct ApiDeps {
    /// API configuration.
    pub config: Config,
    /// Provides the current time for requests that omit time parameters.
    pub clock: Arc<dyn Clock>,
    /// The registry exposed at `/metrics`. This crate registers its own metrics in it.
    pub registry: Registry,
    /// Reports the status and configuration of this process.
    pub node: Arc<dyn Node>,
    /// Per-tenant limits.
    pub limits: Arc<dyn TenantLimits>,
    /// The budget that results and responses share with queries.
    pub query_memory: QueryMemory,
    /// Handles pushes.
    pub distributor: Option<Arc<dyn Distributor>>,
    /// Executes queries.
    pub frontend: Option<Arc<dyn QueryFrontend>>,
    /// Encodes query results as Parquet. If `None`, requests for Parquet are rejected with 400.
    pub parquet_encoders: Option<Arc<dyn ResultEncoderFactory>>,
    /// Handles delete requests.
    pub deletes: Option<DeleteApi>,
    /// Flushes in-memory entries on request.
    pub flush: Option<Arc<dyn Flush>>,
    /// Reports cluster membership.
    pub members: Arc<dyn Members>,
    /// Reports the faults of this process, apart from its rejections.
    pub reporter: Arc<dyn Reporter>,
    /// The members to which a query frontend forwards requests. `None` outside a cluster.
    pub topology: Option<Arc<Topology>>,
    /// Shuts down this process's ingester.
    pub lifecycle: Option<Arc<dyn Lifecycle>>,
    /// Reports the status of this process's compactor.
    pub compaction: Option<Arc<dyn Compaction>>,
    /// Manages alerting and recording rules.
    pub rules: Option<Arc<dyn Rules>>,
    /// Stores saved searches. They are served beside the queries.
    pub searches: Option<Arc<dyn SavedSearches>>,
    /// Built-in authentication. `None` disables it.
    pub auth: Option<Arc<Auth>>,
    /// Stores audit events. `None` disables the audit log.
    pub audit: Option<AuditLog>,
    /// Runs work that outlives its request: live tails and asynchronous flushes.
    pub tasks: Tasks,
}

/// Smaller responses are not compressed. Loki uses the same threshold.
const COMPRESSION_THRESHOLD_BYTES: u64 = 1400;

/// A router together with its route table.
pub struct Api {
    /// The router that serves all routes.
    pub router: Router,
    /// Like `router`, but it forwards nothing. It serves the requests that other members forward.
    pub local: Router,
    /// The routes registered in `local`.
    pub routes: Vec<Route>,
    /// Reports the faults and the rejections of this process to other members.
    pub reporter: Arc<dyn Reporter>,
}

/// Builds the router.
///
/// # Errors
/// Fails if this crate's metrics are already registered in `deps.registry`.
pub fn router(deps: ApiDeps) -> prometheus::Result<Router> {
    Ok(build_api(deps)?.router)
}

/// Like [`router()`], but also returns the route table.
///
/// # Errors
/// Fails if this crate's metrics are already registered in `deps.registry`.
pub fn build_api(mut deps: ApiDeps) -> prometheus::Result<Api> {
    let mut builder = Builder::new(&deps)?;
    let auditor = Auditor::new(deps.audit.take(), deps.clock.clone());

    builder.add_process_routes(&deps)?;
    builder.add_write_routes(&deps)?;
    builder.add_read_routes(&deps, &auditor);
    let forwarding = builder.forwarding_router(&deps, &auditor);
    builder.add_management_routes(deps);

    let api = builder.finish(auditor);
    Ok(Api { router: api.router.merge(forwarding), ..api })
}

/// Collects routes and wraps each in its middleware.
#[derive(Clone)]
struct Builder {
    router: Router,
    routes: Vec<Route>,
    metrics: Metrics,
    shared: Arc<Shared>,
    auth: Option<Arc<Auth>>,
    reporter: Arc<LocalReporter>,
    inspector: Arc<Inspector>,
}

impl Builder {
    fn new(deps: &ApiDeps) -> prometheus::Result<Self> {
        let metrics = Metrics::new(&deps.registry)?;
        if let Some(auth) = &deps.auth {
            auth.register_metrics(&deps.registry)?;
        }

        let shared = Arc::new(Shared {
            config: Arc::new(deps.config.clone()),
            clock: deps.clock.clone(),
            limits: deps.limits.clone(),
            active: Arc::default(),
            frontend: deps.frontend.clone(),
            forms: body_budget(deps, FORMS, deps.config.max_inflight_form_bytes)?,
            memory: deps.query_memory.clone(),
            // A concurrency of 0 means one job per core.
            pool: Arc::new(WorkPool::new(0)),
            encoders: Arc::new(WorkPool::new(0)),
        });

        let reporter = Arc::new(LocalReporter {
            process: deps.reporter.clone(),
            rejections: Arc::default(),
            unauthorized: Arc::default(),
        });
        let inspector = Arc::new(Inspector::new(deps.members.clone(), reporter.clone(), deps.clock.clone()));
        Ok(Self {
            router: Router::new(),
            routes: Vec::new(),
            metrics,
            shared,
            auth: deps.auth.clone(),
            reporter,
            inspector,
        })
    }

    /// Adds the status endpoints, the start page and the sign-in.
    fn add_process_routes(&mut self, deps: &ApiDeps) -> prometheus::Result<()> {
        let inspector = self.inspector.clone();
        self.add_routes(routes::health_routes(), &inspector);
        let status = StatusState { node: deps.node.clone(), registry: deps.registry.clone(), inspector };
        self.add_routes(routes::process_routes(), &status);

        if deps.config.ui_enabled && deps.frontend.is_some() {
            self.add_routes(routes::ui_routes(), &UiState::new(&deps.config.path_prefix)?);
        } else {
            self.add_routes(routes::root_routes(), &());
        }

        if let Some(sign_in) = SignIn::new(self.auth.as_deref(), &self.shared.config) {
            self.add_routes(routes::sign_in_routes(), &sign_in);
        }
        Ok(())
    }

    fn add_write_routes(&mut self, deps: &ApiDeps) -> prometheus::Result<()> {
        let budget = body_budget(deps, PUSHES, deps.config.max_inflight_bytes)?;
        if let Some(distributor) = &deps.distributor {
            let push = PushState {
                config: self.shared.config.clone(),
                clock: deps.clock.clone(),
                arrival: Arc::default(),
                limits: deps.limits.clone(),
                distributor: distributor.clone(),
                budget,
                otlp_rules: Arc::default(),
            };

            for RouteEntry { route, bind } in routes::distributor_routes() {
                self.add_route(
                    route,
                    self.reporter.rejections.clone().observe(bind(push.clone()), deps.members.clone()),
                );
            }
        }

        if let Some(deletes) = &deps.deletes {
            self.add_routes(routes::delete_request_routes(), deletes);
        }
        Ok(())
    }

    fn add_read_routes(&mut self, deps: &ApiDeps, auditor: &Arc<Auditor>) {
        let Some(frontend) = &deps.frontend else { return };
        let queries =
            QueryState { frontend: frontend.clone(), parquet_encoders: deps.parquet_encoders.clone() };
        let mcp = self.mcp_router(&queries, auditor.clone());
        let tail = TailState { frontend: frontend.clone(), tasks: deps.tasks.clone() };

        self.add_routes(routes::query_frontend_routes(), &queries);
        self.add_routes(routes::mcp_routes(), &mcp);
        self.add_routes(routes::tail_routes(), &tail);
        if let Some(searches) = &deps.searches {
            self.add_routes(routes::saved_search_routes(), searches);
        }
    }

    fn add_management_routes(&mut self, deps: ApiDeps) {
        if let Some(flush) = deps.flush {
            self.add_routes(routes::flush_routes(), &FlushState { flush, tasks: deps.tasks });
        }
        if let Some(lifecycle) = deps.lifecycle {
            self.add_routes(routes::ingester_routes(), &lifecycle);
        } else if deps.frontend.is_some() {
            self.add_ingester_hints();
        }
        if let Some(compaction) = deps.compaction {
            self.add_routes(routes::compactor_routes(), &compaction);
        }
        if let Some(rules) = deps.rules {
            self.add_routes(routes::ruler_routes(), &rules);
        }
        self.add_routes(routes::cluster_routes(), &deps.members);
    }

    fn add_routes<S: Clone>(&mut self, routes: Vec<RouteEntry<S>>, state: &S) {
        for RouteEntry { route, bind } in routes {
            self.add_route(route, bind(state.clone()));
        }
    }

    fn add_route(&mut self, route: Route, handler: Handler) {
        let shared = self.shared.clone();
        let serve = move |request: Request| context::serve(shared, route, handler, request);

        let observer = RouteObserver::new(&self.metrics, &self.shared.config, &route);
        let mut methods = on(route.methods, serve).layer(from_fn_with_state(observer, observe));
        if route.has_mutating_get {
            methods = methods.layer(from_fn(browser_guard::reject_browser_get));
        }
        methods = methods.layer(from_fn_with_state(self.guard(route.access), skald_auth::require_auth));

        self.router = std::mem::take(&mut self.router).route(route.path, methods);
        self.routes.push(route);
    }

    /// Gives the MCP tools a router of their own, with the same middleware but only the routes that read.
    fn mcp_router(&self, queries: &QueryState, auditor: Arc<Auditor>) -> Router {
        let mut builder = self.without_routes();
        builder.add_routes(only_reads(routes::query_frontend_routes()), queries);
        builder.add_routes(only_reads(routes::health_routes()), &self.inspector);
        builder.finish(auditor).router
    }

    fn without_routes(&self) -> Self {
        Self { router: Router::new(), routes: Vec::new(), ..self.clone() }
    }

    fn guard(&self, access: Access) -> AuthGuard {
        AuthGuard { auth: self.auth.clone(), config: self.shared.config.clone(), access }
    }

    /// Adds fallbacks and global middleware. The fallbacks require authentication too, so that
    /// unauthenticated clients get 401 for any path and cannot enumerate routes.
    fn finish(self, auditor: Arc<Auditor>) -> Api {
        let guard = from_fn_with_state(self.guard(Access::Authenticated), skald_auth::require_auth);
        let throttle = Arc::new(LogThrottle::default());
        let not_found = move |method: http::Method, uri: http::Uri| {
            std::future::ready(not_found(&method, uri.path(), &throttle))
        };
        let mut router = self
            .router
            .fallback(not_found.layer(guard.clone()))
            .method_not_allowed_fallback(method_not_allowed.layer(guard));

        let counter =
            PushCounter::new(self.reporter.unauthorized.clone(), self.shared.clock.clone(), &self.routes);
        // Each layer wraps the earlier ones, so a request passes through the layers from last to first.
        if let Some(cors) = browser_guard::cors(&self.shared.config) {
            router = router.layer(cors);
        }
        router = router
            .layer(from_fn_with_state(BrowserGuard::new(&self.shared.config), browser_guard::check))
            .layer(from_fn_with_state(auditor, audit::record))
            .layer(from_fn_with_state(counter, unauthorized::count))
            .layer(from_fn(otlp::encode_errors));

        if self.shared.config.compress_responses {
            let compression = CompressionLayer::new().quality(CompressionLevel::Fastest).compress_when(
                SizeAbove::new(COMPRESSION_THRESHOLD_BYTES)
                    .and(NotForContentType::GRPC)
                    .and(NotForContentType::const_new(PARQUET_MEDIA_TYPE)),
            );
            router = router.layer(compression);
        }
        Api { local: router.clone(), router, routes: self.routes, reporter: self.reporter }
    }
}

fn only_reads<S>(mut routes: Vec<RouteEntry<S>>) -> Vec<RouteEntry<S>> {
    routes.retain(|entry| entry.route.access == Access::Read);
    routes
}

fn body_budget(deps: &ApiDeps, kind: BodyKind, capacity: usize) -> prometheus::Result<Arc<BodyBudget>> {
    let config =
        BodyBudgetConfig { capacity, max_wait: deps.config.inflight_wait, max_lag: deps.config.max_body_lag };
    BodyBudget::new(kind, config, &deps.registry)
}

/// Returns the 404 error. If the request looks like a misdirected push, the error lists the push endpoints and a
/// warning is logged, because some shippers ignore a 404.
fn not_found(method: &http::Method, path: &str, throttle: &LogThrottle) -> ApiError {
    const REMEDY: &str = "distributors accept logs at /loki/api/v1/push, /v1/logs (OTLP), /insert/lines, /insert/jsonline, \
                          /_bulk and /INDEX/_doc";

    let mut error = ApiError::not_found();
    let is_loki_path = path.starts_with("/loki/api/") || path.starts_with("/api/prom/");
    if matches!(*method, http::Method::POST | http::Method::PUT) && !is_loki_path {
        error.message = format!("{}; {REMEDY}", error.message);
        // The path is not logged, because it may contain a credential.
        if let Some(requests) = throttle.record() {
            tracing::warn!(requests, "refused a push to an unknown path; {REMEDY}");
        }
    }
    error
}

async fn method_not_allowed() -> impl IntoResponse {
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method not allowed")
}
