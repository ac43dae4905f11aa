//! Endpoints that list and cancel running queries.

use http::StatusCode;
use skald_http::error::{ApiError, HandlerResult};
use skald_http::response::{json_response, no_content};
use skald_http::tenant::TENANT_HEADER;
use skald_model::{Error, TenantId};

use crate::handlers::query::QueryState;
use crate::request::context::RequestContext;
use crate::request::owner::Owner;

/// `GET /api/v1/active-queries`: lists the queries of the request's tenant that the caller may see.
pub(crate) async fn list_for_tenant(_: QueryState, request: RequestContext) -> HandlerResult {
    let viewer = request.owner()?;
    Ok(json_response(&request.shared.active.to_json(request.now, |owner| owner.is_visible_to(&viewer))))
}

/// `GET /api/v1/active-queries/all`: lists the queries of all tenants, or of those that a proxy names.
pub(crate) async fn list_all(_: QueryState, request: RequestContext) -> HandlerResult {
    let scope = proxy_scope(&request)?;
    let queries = request.shared.active.to_json(request.now, |owner| is_in_scope(owner, scope.as_ref()));
    Ok(json_response(&queries))
}

/// `DELETE /api/v1/active-queries/{id}`: cancels a query. One that the caller may not cancel looks unknown.
pub(crate) async fn cancel(_: QueryState, request: RequestContext) -> HandlerResult {
    let scope = proxy_scope(&request)?;
    let account = request.caller.account.as_deref();
    let id = request.path_param("id");

    let cancelled = id.parse().ok().and_then(|id| {
        request
            .shared
            .active
            .cancel(id, |owner| owner.is_cancellable_by(account) && is_in_scope(owner, scope.as_ref()))
    });
    let Some(tenant) = cancelled else {
        return Err(ApiError::new(StatusCode::NOT_FOUND, format!("no active query with ID {id:?}")));
    };

    skald_auth::audit::note_tenant(&request.parts.extensions, tenant);
    Ok(no_content())
}

/// Returns the tenants to which an authenticating proxy has limited a request, if it has.
pub(crate) fn proxy_scope(request: &RequestContext) -> Result<Option<TenantId>, Error> {
    let is_scoped = request.caller.account.is_none()
        && request.shared.config.auth_enabled
        && request.parts.headers.contains_key(TENANT_HEADER);
    Ok(if is_scoped { Some(request.scope()?.tenant) } else { None })
}

fn is_in_scope(owner: &Owner, scope: Option<&TenantId>) -> bool {
    scope.is_none_or(|scope| owner.is_within(scope))
}
