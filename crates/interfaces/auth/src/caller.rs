//! The sender of a request, and the rules that decide whether it may use a route.

use std::sync::Arc;

use http::StatusCode;
use skald_http::error::ApiError;
use skald_model::TenantId;

use super::account::{Account, AccountKind, Permission};

/// The access level that a route requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// No authentication.
    Open,
    /// [`Self::Open`] if `auth.metrics_open` allows it, otherwise the `metrics` permission.
    Metrics,
    /// Any authenticated account, regardless of its permissions.
    Authenticated,
    /// The `write` permission in the request's tenant.
    Write,
    /// The `read` permission in each of the request's tenants.
    Read,
    /// The `rules` and `read` permissions in the request's tenant.
    Rules,
    /// The `delete` permission in the request's tenant.
    Delete,
    /// The `admin` permission in the request's tenant, or the `operate` permission.
    Admin,
    /// The `operate` permission.
    Operate,
}

impl Access {
    /// Returns the permissions required in the request's tenant. If there are none, the route has no tenant.
    pub fn tenant_permissions(self) -> &'static [Permission] {
        match self {
            Self::Open | Self::Metrics | Self::Authenticated | Self::Operate => &[],
            Self::Write => &[Permission::Write],
            Self::Read => &[Permission::Read],
            Self::Rules => &[Permission::Rules, Permission::Read],
            Self::Delete => &[Permission::Delete],
            Self::Admin => &[Permission::Admin],
        }
    }
}

/// The sender of a request. Handlers find it in the request's extensions, which a client cannot set.
#[derive(Clone, Debug)]
pub struct Caller {
    /// `None` if authentication is disabled or the route is open.
    pub account: Option<Arc<Account>>,
    /// The tenant of the request, possibly several (`a|b`). `None` if the route has no tenant, or if the
    /// request names no valid one; a handler that needs a tenant then rejects it.
    pub tenant: Option<TenantId>,
}

/// Checks that `account` may use a route in `tenant`. Without a tenant, a permission in any tenant suffices.
pub(super) fn authorize(
    account: &Account,
    access: Access,
    tenant: Option<&TenantId>,
    is_import: bool,
) -> Result<(), ApiError> {
    // The web UI explains missing grants and offers to sign out, so it has to load.
    if !account.has_grants() && access != Access::Authenticated {
        let missing = match account.kind() {
            AccountKind::Oidc => "grants: its token lists no group of auth.file and no tenant",
            AccountKind::User | AccountKind::Token => "grants",
        };
        return Err(forbidden(account, missing));
    }

    match access {
        Access::Operate => return require(account, Permission::Operate, None),
        Access::Metrics => return require(account, Permission::Metrics, None),
        Access::Admin if account.has_permission(Permission::Operate) => return Ok(()),
        _ => {}
    }

    for &permission in access.tenant_permissions() {
        require(account, permission, tenant)?;
    }
    if access == Access::Write && is_import {
        require(account, Permission::Import, tenant)?;
    }
    Ok(())
}

/// Checks that `account` has `permission` at all, and in each of `tenants`.
fn require(account: &Account, permission: Permission, tenants: Option<&TenantId>) -> Result<(), ApiError> {
    let verb = permission.verb();
    if !account.has_permission(permission) {
        return Err(forbidden(account, &format!("permission to {verb}")));
    }

    for tenant in tenants.into_iter().flat_map(TenantId::tenants) {
        if !account.may(&tenant, permission) {
            let missing = format!("access to tenant \"{tenant}\": no permission to {verb} there");
            return Err(forbidden(account, &missing));
        }
    }
    Ok(())
}

fn forbidden(account: &Account, missing: &str) -> ApiError {
    ApiError::new(StatusCode::FORBIDDEN, format!("account {} has no {missing}", account.name()))
}
