//! Describes the caller's account, so that a client can offer only what the account may do.

use std::collections::BTreeMap;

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
    let mut tenants = BTreeMap::<String, (Vec<Permission>, Map<String, Value>)>::new();
    let mut named: Vec<_> = TENANT_PERMISSIONS.iter().flat_map(|p| account.tenants(*p)).collect();
    named.sort();
    named.dedup();
    for permission in TENANT_PERMISSIONS {
        let mut add = |id: &str, selectors: Option<Vec<Selector>>| {
            let (permissions, limits) = tenants.entry(id.to_owned()).or_default();
            permissions.push(permission);
            // Selectors do not limit pushes.
            if let Some(selectors) = selectors.filter(|_| matches!(permission, Read | Rules | Delete)) {
                let name = format!("{permission:?}").to_lowercase();
                limits.insert(name, selectors.iter().map(ToString::to_string).collect());
            }
        };
        if account.has_all_tenants(permission) {
            add(WILDCARD, account.wildcard_selectors(permission));
        }
        for tenant in named.iter().filter(|tenant| account.may(tenant, permission)) {
            add(tenant.as_str(), account.selectors(tenant, permission));
        }
    }
    let tenants = tenants.into_iter().map(
        |(id, (permissions, selectors))| json!({"id": id, "permissions": permissions, "selectors": selectors}),
    );
    json!({
        "name": account.name(),
        "kind": account.kind(),
        "session": is_session,
        "operate": account.has_permission(Operate),
        "tenants": tenants.collect::<Value>(),
    })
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
