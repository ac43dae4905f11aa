//! Serves the [`routes`] of the roles that run in this process: observed, and behind their rights.

use std::sync::Arc;

use axum::handler::Handler as _;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::IntoResponse;
use axum::{Extension, Router};
use http::StatusCode;
use prometheus::Registry;
use skald_model::TenantLimits;
use skald_rpc::{Compaction, Distributor, QueryFrontend, Rules};
use skald_runtime::pool::WorkPool;
use skald_runtime::{Clock, Tasks};
use tower_http::CompressionLevel;
use tower_http::compression::CompressionLayer;
use tower_http::compression::predicate::{NotForContentType, Predicate as _, SizeAbove};

use crate::auth::{self, Access, Auth, Guard};
use crate::body::budget::{BodyBounds, BodyBudget, FORMS, PUSHES};
use crate::browsers::{self, BrowserGuard};
use crate::cluster::{ClusterState, Lifecycle, LifecycleState, Members};
use crate::compactor::CompactionState;
use crate::config::Config;
use crate::deletes::{DeleteState, Deletes};
use crate::entries::TableFiles;
use crate::entries::format::PARQUET;
use crate::error::ApiError;
use crate::metrics::{Metrics, RouteObserver, observe};
use crate::push::PushState;
use crate::query::QueryState;
use crate::query::params::Forms;
use crate::routes::{self, Route, Served};
use crate::rules::RuleState;
use crate::status::{Flush, FlushState, Node, StatusState};
use crate::tail::TailState;
use crate::ui::PageState;

/// The parts that the HTTP surface needs. If a role does not run here, its part is `None`, and its routes answer 404.
pub struct ApiDeps {
    /// Settings.
    pub config: Config,
    /// The clock, for requests that do not name a time.
    pub clock: Arc<dyn Clock>,
    /// The registry that `/metrics` shows. The metrics of this crate are added to it.
    pub registry: Registry,
    /// Answers questions about the process.
    pub node: Arc<dyn Node>,
    /// The limits of tenants.
    pub limits: Arc<dyn TenantLimits>,
    /// Takes pushes.
    pub distributor: Option<Arc<dyn Distributor>>,
    /// Answers queries.
    pub frontend: Option<Arc<dyn QueryFrontend>>,
    /// Makes Parquet files of answers.
    pub files: Option<Arc<dyn TableFiles>>,
    /// Takes delete requests.
    pub deletes: Option<Deletes>,
    /// Writes memory to tables on request.
    pub flush: Option<Arc<dyn Flush>>,
    /// The members of the cluster.
    pub members: Option<Arc<dyn Members>>,
    /// Ends the ingester of this process.
    pub lifecycle: Option<Arc<dyn Lifecycle>>,
    /// The compactor of this process.
    pub compaction: Option<Arc<dyn Compaction>>,
    /// The ruler of this process.
    pub rules: Option<Arc<dyn Rules>>,
    /// The accounts; `None` lets everybody in.
    pub auth: Option<Arc<Auth>>,
    /// Owns what outlives its request: live tails, and flushes that nobody waits for.
    pub tasks: Tasks,
}

/// Shorter answers are not compressed, in bytes. Loki has the same threshold.
const COMPRESS_ABOVE: u16 = 1400;

/// The HTTP surface of a process.
pub struct Surface {
    /// Answers requests.
    pub router: Router,
    /// Every route that the router has.
    pub routes: Vec<Route>,
}

/// Returns the router over `deps`.
///
/// # Errors
/// Fails if the registry holds metrics of the same names already.
pub fn router(deps: ApiDeps) -> prometheus::Result<Router> {
    Ok(surface(deps)?.router)
}

/// Returns the router over `deps` together with the table of its routes.
///
/// # Errors
/// Fails if the registry holds metrics of the same names already.
pub fn surface(deps: ApiDeps) -> prometheus::Result<Surface> {
    let ApiDeps {
        config,
        clock,
        registry,
        node,
        limits,
        distributor,
        frontend,
        files,
        deletes,
        flush,
        members,
        lifecycle,
        compaction,
        rules,
        auth,
        tasks,
    } = deps;
    let config = Arc::new(config);
    let metrics = Metrics::new(&registry)?;
    let (wait, late_max) = (config.inflight_wait, config.body_late_max);
    let pushes = BodyBounds { bytes: config.inflight_bytes_max, wait, late_max };
    let budget = BodyBudget::new(PUSHES, pushes, &registry)?;
    let forms = BodyBounds { bytes: config.form_bytes_max, wait, late_max };
    let forms = Forms(BodyBudget::new(FORMS, forms, &registry)?);
    let mut builder =
        Builder { router: Router::new(), routes: vec![], metrics, config: config.clone(), forms, auth };

    let status = StatusState { config: config.clone(), node, limits: limits.clone(), registry };
    builder.serve(routes::of_process(), &status);
    if config.page_enabled && frontend.is_some() {
        let page = PageState::new(&config.path_prefix)?;
        builder.serve(routes::of_page(), &page);
    }
    if let Some(distributor) = distributor {
        let push = PushState {
            config: config.clone(),
            clock: clock.clone(),
            limits: limits.clone(),
            distributor,
            budget,
            otlp_rules: Arc::default(),
        };
        builder.serve(routes::of_distributor(), &push);
    }
    if let Some(deletes) = deletes {
        let (config, clock, limits) = (config.clone(), clock.clone(), limits.clone());
        builder.serve(routes::of_delete_requests(), &DeleteState { config, clock, limits, deletes });
    }
    if let Some(frontend) = frontend {
        let (config, clock) = (config.clone(), clock.clone());
        let query = QueryState {
            config: config.clone(),
            clock: clock.clone(),
            frontend: frontend.clone(),
            files,
            pool: Arc::new(WorkPool::new(0)),
            active: Arc::default(),
        };
        builder.serve(routes::of_query_frontend(), &query);
        builder
            .serve(routes::of_tails(), &TailState { config, clock, limits, frontend, tasks: tasks.clone() });
    }
    if let Some(flush) = flush {
        let config = config.clone();
        builder.serve(routes::of_flushes(), &FlushState { config, flush, tasks });
    }
    if let Some(lifecycle) = lifecycle {
        builder.serve(routes::of_ingester(), &LifecycleState { lifecycle });
    }
    if let Some(compaction) = compaction {
        builder.serve(routes::of_compactor(), &CompactionState { compaction, clock: clock.clone() });
    }
    if let Some(rules) = rules {
        builder.serve(routes::of_ruler(), &RuleState { config, rules });
    }
    if let Some(members) = members {
        builder.serve(routes::of_cluster(), &ClusterState { members, clock });
    }
    Ok(builder.finish())
}

/// Puts the observer and the guard before each route.
struct Builder {
    router: Router,
    routes: Vec<Route>,
    metrics: Metrics,
    config: Arc<Config>,
    forms: Forms,
    auth: Option<Arc<Auth>>,
}

impl Builder {
    fn serve<S: Clone + Send + Sync + 'static>(&mut self, routes: Vec<Served<S>>, state: &S) {
        for (route, methods) in routes {
            let observer = RouteObserver::new(&self.metrics, &self.config, &route);
            let mut methods = methods.with_state(state.clone()).layer(from_fn_with_state(observer, observe));
            if route.changes {
                methods = methods.layer(from_fn(browsers::refuse_get));
            }
            methods = methods.layer(Extension(self.forms.clone()));
            if let Some(auth) = &self.auth {
                let guard = Guard { auth: auth.clone(), access: route.access };
                methods = methods.layer(from_fn_with_state(guard, auth::check));
            }
            self.router = std::mem::take(&mut self.router).route(route.path, methods);
            self.routes.push(route);
        }
    }

    /// Strangers do not learn which routes there are: without credentials the answer is 401, whatever the path.
    fn finish(self) -> Surface {
        let mut router = match self.auth {
            None => self.router.fallback(not_found).method_not_allowed_fallback(method_not_allowed),
            Some(auth) => {
                let guard = from_fn_with_state(Guard { auth, access: Access::Accounts }, auth::check);
                self.router
                    .fallback(not_found.layer(guard.clone()))
                    .method_not_allowed_fallback(method_not_allowed.layer(guard))
            }
        };
        if let Some(cors) = browsers::cors(&self.config) {
            router = router.layer(cors);
        }
        router = router.layer(from_fn_with_state(BrowserGuard::new(&self.config), browsers::check));
        if self.config.compress_responses {
            let compression = CompressionLayer::new()
                .quality(CompressionLevel::Fastest)
                .compress_when(SizeAbove::new(COMPRESS_ABOVE).and(NotForContentType::const_new(PARQUET)));
            router = router.layer(compression);
        }
        Surface { router, routes: self.routes }
    }
}

pub(crate) async fn not_found() -> impl IntoResponse {
    ApiError::new(StatusCode::NOT_FOUND, "404 page not found")
}

async fn method_not_allowed() -> impl IntoResponse {
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method not allowed")
}
