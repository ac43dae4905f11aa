//! Describes the caller's account, so that a client can offer only what the account may do.

use std::collections::{BTreeMap, BTreeSet};

use axum::response::Response;
use http::request::Parts;
use http::{HeaderValue, header};
use serde_json::{Map, Value, json};
use skald_http::response::json_response;
use skald_model::Selector;

use super::Permission::{self, Admin, Delete, Import, Operate, Read, Rules, Write};
use super::account::WILDCARD;
use super::signin::Session;
use super::{Account, Caller};

const TENANT_PERMISSIONS: [Permission; 6] = [Write, Import, Read, Rules, Delete, Admin];

/// What an account may do in one tenant.
#[derive(Default)]
struct TenantAccess {
    permissions: Vec<Permission>,
    /// The selectors that limit a permission, by its name.
    selectors: Map<String, Value>,
}

/// `GET /api/v1/whoami`
pub fn whoami(request: &Parts) -> Response {
    let body = match request.extensions.get::<Caller>().and_then(|caller| caller.account.as_deref()) {
        Some(account) => describe(account, request.extensions.get::<Session>().is_some()),
        None => json!({"name": "", "kind": "anonymous", "session": false, "operate": true, "tenants": []}),
    };

    let mut response = json_response(&body);
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

fn describe(account: &Account, is_session: bool) -> Value {
    let tenants = access_by_tenant(account).into_iter().map(
        |(id, access)| json!({"id": id, "permissions": access.permissions, "selectors": access.selectors}),
    );
    json!({
        "name": account.name(),
        "kind": account.kind(),
        "session": is_session,
        "operate": account.has_permission(Operate),
        "tenants": tenants.collect::<Value>(),
    })
}

/// Returns the access to each tenant that the account's grants name, and to all others as [`WILDCARD`].
fn access_by_tenant(account: &Account) -> BTreeMap<String, TenantAccess> {
    let named: BTreeSet<_> =
        TENANT_PERMISSIONS.into_iter().flat_map(|permission| account.tenants(permission)).collect();

    let mut tenants = BTreeMap::<String, TenantAccess>::new();
    for permission in TENANT_PERMISSIONS {
        if account.has_all_tenants(permission) {
            let access = tenants.entry(WILDCARD.to_owned()).or_default();
            access.add(permission, account.wildcard_selectors(permission));
        }
        for tenant in named.iter().filter(|tenant| account.may(tenant, permission)) {
            let access = tenants.entry(tenant.as_str().to_owned()).or_default();
            access.add(permission, account.selectors(tenant, permission));
        }
    }
    tenants
}

impl TenantAccess {
    fn add(&mut self, permission: Permission, selectors: Option<Vec<Selector>>) {
        self.permissions.push(permission);

        // Selectors do not limit pushes.
        if matches!(permission, Read | Rules | Delete)
            && let Some(selectors) = selectors
        {
            let name = format!("{permission:?}").to_lowercase();
            self.selectors.insert(name, selectors.iter().map(ToString::to_string).collect());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AccountKind, Grant};

    #[test]
    fn lists_effective_permissions_and_selectors_per_tenant() {
        let grant = |tenant: &str, permissions: &[Permission], selector: Option<&str>| {
            Grant::new(&[tenant.into()], permissions.into(), selector.map(String::from).as_slice()).unwrap()
        };
        let shared = r#"{env="dev"}"#;
        let own = r#"{tenant="a"}"#;
        let grants = vec![
            grant("*", &[Read, Write], Some(shared)),
            grant("a", &[Read, Admin], None),
            grant("_audit", &[Read], Some(own)),
        ];
        let tenants = json!([
            {"id": "*", "permissions": ["write", "read"], "selectors": {"read": [shared]}},
            {"id": "_audit", "permissions": ["read"], "selectors": {"read": [own]}},
            {"id": "a", "permissions": ["write", "read", "rules", "delete", "admin"], "selectors": {}},
        ]);
        assert_eq!(
            describe(&Account::new("ada".into(), AccountKind::User, grants), false),
            json!({"name": "ada", "kind": "user", "session": false, "operate": false, "tenants": tenants})
        );
    }
}
