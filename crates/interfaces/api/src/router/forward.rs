//! Makes a query frontend serve the routes of the roles that it lacks. See `docs/decisions/front-door.md`.
//!
//! A forwarded request passes through no middleware here. The member that serves it authenticates, audits and counts it.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::any;
use futures::FutureExt as _;
use http::StatusCode;
use skald_auth::Route;
use skald_auth::audit::Auditor;
use skald_cluster::{Role, Topology, calls};
use skald_http::error::ApiError;
use tower::ServiceExt as _;

use super::{ApiDeps, Builder};
use crate::request::context::Handler;
use crate::routes::{self, without_handlers};

/// Forwards the requests for one role.
#[derive(Clone)]
struct Forwarder {
    topology: Arc<Topology>,
    role: Role,
    /// Responds to a request that could not be forwarded with the [`ApiError`] in its extensions. It has the usual
    /// middleware, so the error is shown only to those who may use the route, in the form that their protocol has.
    failures: Router,
}

impl Builder {
    /// Returns the routes that this process forwards.
    pub(super) fn forwarding_router(&self, deps: &ApiDeps, auditor: &Arc<Auditor>) -> Router {
        let mut router = Router::new();
        let (Some(topology), Some(_)) = (&deps.topology, &deps.frontend) else { return router };

        for (role, routes) in missing_roles(deps) {
            let paths: BTreeSet<_> = routes.iter().map(|route| route.path).collect();
            let mut failures = self.without_routes();
            failures.add_errors(routes, ApiError::not_found());

            let failures = failures.finish(auditor.clone()).router;
            let forwarder = Forwarder { topology: topology.clone(), role, failures };
            for path in paths {
                router = router.route(path, any(forward).with_state(forwarder.clone()));
            }
        }
        router
    }

    /// Makes the routes that act on one ingester say where to send them.
    pub(super) fn add_ingester_hints(&mut self) {
        let hint = "this process is not an ingester; send the request to the ingester that it is meant for (see /ring)";
        self.add_errors(
            without_handlers(&routes::ingester_routes()),
            ApiError::new(StatusCode::NOT_FOUND, hint),
        );
    }

    /// Adds `routes` that fail with the error in the request's extensions, or else with `default`.
    fn add_errors(&mut self, routes: Vec<Route>, default: ApiError) {
        let fail: Handler = Arc::new(move |request| {
            let error = request.parts.extensions.get().unwrap_or(&default).clone();
            std::future::ready(Err(error)).boxed()
        });
        for route in routes {
            self.add_route(route, fail.clone());
        }
    }
}

/// Returns the roles with routes that do not run in this process.
fn missing_roles(deps: &ApiDeps) -> Vec<(Role, Vec<Route>)> {
    let mut missing = Vec::new();
    if deps.distributor.is_none() {
        missing.push((Role::Distributor, without_handlers(&routes::distributor_routes())));
    }
    if deps.rules.is_none() {
        missing.push((Role::Ruler, without_handlers(&routes::ruler_routes())));
    }
    if deps.compaction.is_none() {
        missing.push((Role::Compactor, without_handlers(&routes::compactor_routes())));
    }
    missing
}

async fn forward(State(forwarder): State<Forwarder>, mut request: Request) -> Response {
    let view = forwarder.topology.view();
    let error = match calls::forward(&view, forwarder.role, &mut request).await {
        Ok(response) => return response,
        Err(error) => ApiError::from(error),
    };

    request.extensions_mut().insert(error);
    let Ok(response) = forwarder.failures.oneshot(request).await;
    response
}
