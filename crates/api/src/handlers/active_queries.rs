//! Endpoints that list and cancel running queries.

use axum::Extension;
use axum::extract::{Path, Request, State};
use axum::response::Response;
use http::{HeaderMap, StatusCode};
use skald_auth::Caller;
use skald_http::config::Config;
use skald_http::error::{ApiError, HandlerResult};
use skald_http::response::json_response;
use skald_http::tenant::{TENANT_HEADER, query_tenant};
use skald_model::{Error, TenantId};

use crate::handlers::query::QueryState;
use crate::request::owner::Owner;

/// `GET /api/v1/active-queries`: lists the queries of the request's tenant that the caller may see.
pub(crate) async fn list_for_tenant(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let viewer = Owner::new(&query_tenant(request.headers(), &state.config)?, request.extensions())?;
    Ok(json_response(&state.active.to_json(state.clock.now(), |owner| owner.is_visible_to(&viewer))))
}

/// `GET /api/v1/active-queries/all`: lists the queries of all tenants, or of those that a proxy names.
pub(crate) async fn list_all(
    State(state): State<QueryState>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> HandlerResult {
    let scope = proxy_scope(&caller, request.headers(), &state.config)?;
    let is_visible = |owner: &Owner| scope.as_ref().is_none_or(|scope| owner.is_within(scope));
    Ok(json_response(&state.active.to_json(state.clock.now(), is_visible)))
}

/// `DELETE /api/v1/active-queries/{id}`: cancels a query. One that the caller may not cancel looks unknown.
pub(crate) async fn cancel(
    State(state): State<QueryState>,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
    request: Request,
) -> HandlerResult {
    let scope = proxy_scope(&caller, request.headers(), &state.config)?;
    let is_allowed = |owner: &Owner| {
        owner.is_cancellable_by(caller.account.as_deref())
            && scope.as_ref().is_none_or(|scope| owner.is_within(scope))
    };
    let Some(tenant) = id.parse().ok().and_then(|id| state.active.cancel(id, is_allowed)) else {
        return Err(ApiError::new(StatusCode::NOT_FOUND, format!("no active query with ID {id:?}")));
    };
    skald_auth::audit::note_tenant(request.extensions(), tenant);
    let mut response = Response::default();
    *response.status_mut() = StatusCode::NO_CONTENT;
    Ok(response)
}

/// Returns the tenants to which an authenticating proxy has limited a request, if it has.
fn proxy_scope(caller: &Caller, headers: &HeaderMap, config: &Config) -> Result<Option<TenantId>, Error> {
    let is_scoped = caller.account.is_none() && config.auth_enabled && headers.contains_key(TENANT_HEADER);
    is_scoped.then(|| query_tenant(headers, config)).transpose()
}
