//! Tries every route and method with every kind of principal.
//!
//! The requests come from the route table, but the expected results do not: [`kind`] derives them from the path
//! and method alone. A new route fails this test until it is classified there.

use std::sync::Arc;

use Kind::{ChangeRules, ControlTenant, Delete, Operate, Page, Public, Push, Read, Scrape};
use axum::body::Body;
use axum::routing::MethodFilter;
use http::{Method, Request};
use skald_api::Config;
use skald_api::router::{Api, build_api};
use skald_auth::{Auth, AuthConfig, Route, hash_token};

use crate::services::{MockServices, TestResponse, deps, send};

/// What a route does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Public,
    Page,
    Push,
    Read,
    ChangeRules,
    Delete,
    ControlTenant,
    Operate,
    Scrape,
}

const PUSH_PATHS: [&str; 25] = [
    "/loki/api/v1/push",
    "/api/prom/push",
    "/otlp/v1/logs",
    "/v1/logs",
    skald_api::push::otlp::GRPC_PATH,
    "/insert/jsonline",
    "/insert/lines",
    "/elasticsearch/_bulk",
    "/elasticsearch/{index}/_bulk",
    "/_bulk",
    "/{index}/_bulk",
    "/elasticsearch/{index}/_doc",
    "/elasticsearch/{index}/_doc/",
    "/elasticsearch/{index}/_doc/{id}",
    "/elasticsearch/{index}/_create/{id}",
    "/elasticsearch/{index}/{type}",
    "/{index}/events",
    "/{index}/_doc",
    "/{index}/_doc/",
    "/{index}/_doc/{id}",
    "/{index}/_create/{id}",
    "/elasticsearch",
    "/elasticsearch/",
    "/elasticsearch/_{*api}",
    "/_{*api}",
];

/// Paths without their API prefix. These lists are separated by white space.
const READ_PATHS: &str = "
    query query_range labels label label/{name}/values series tail patterns format_query status/buildinfo
    index/stats index/shards index/volume index/volume_range drilldown-limits /config/tenant/v1/limits
    detected_labels detected_fields detected_field/{name}/values field-columns search search/explanation entries compare cost
    errors records runs runs/diagnosis runs/summary curves active-queries status rejections alerts notifications searches /mcp";
const OPERATOR_PATHS: &str = "
    /services /config /runtime_config /log_level /flush /ring /memberlist /compactor/ring /compactor/status
    /ingester/prepare_shutdown /ingester/shutdown active-queries/all status/all /ruler/rule_groups";

fn kind(method: &Method, path: &str) -> Kind {
    let prefixes = ["/loki/api/v1/", "/api/v1/", "/api/prom/", "/prometheus/api/v1/"];
    let name = prefixes.iter().find_map(|prefix| path.strip_prefix(prefix)).unwrap_or(path);
    let is_in = |list: &str| list.split_whitespace().any(|listed| listed == name);
    let is_get = matches!(*method, Method::GET | Method::HEAD);
    match name {
        "/ready" => Public,
        "/metrics" => Scrape,
        "/" | "/explore" | "/runs/{*id}" | "/ui/{name}" | "whoami" => Page,
        "rules" | "rules/{namespace}" | "rules/{namespace}/{group}" if is_get => Read,
        "rules/{namespace}" | "rules/{namespace}/{group}" => ChangeRules,
        "searches" if matches!(*method, Method::PUT | Method::DELETE) => ChangeRules,
        "channels/{channel}/test" => ChangeRules,
        "delete" | "cache/generation_numbers" => Delete,
        "/flush/tenant" | "active-queries/{id}" => ControlTenant,
        _ if PUSH_PATHS.contains(&path) => Push,
        _ if is_in(READ_PATHS) && (is_get || *method == Method::POST) => Read,
        _ if is_in(OPERATOR_PATHS) => Operate,
        _ => panic!("decide who may use {method} {path}, and list it here"),
    }
}

/// An account, and what it may do in each tenant besides loading pages.
struct Principal {
    name: &'static str,
    grants: &'static str,
    /// The values of `X-Scope-OrgID` are those of [`TENANTS`].
    allowed: [&'static [Kind]; 4],
}

const TENANTS: [&str; 4] = ["a", "b", "a|b", "_audit"];
const ADMIN: &[Kind] = &[Delete, ControlTenant];
const OPERATOR: &[Kind] = &[Operate, Scrape, ControlTenant];
const TENANT_OWNER: &[Kind] = &[Push, Read, ChangeRules, Delete, ControlTenant];
const EVERYTHING: &[Kind] = &[Push, Read, ChangeRules, Delete, ControlTenant, Operate, Scrape];

const fn in_a(name: &'static str, grants: &'static str, allowed: &'static [Kind]) -> Principal {
    Principal { name, grants, allowed: [allowed, &[], &[], &[]] }
}

const PRINCIPALS: &[Principal] = &[
    in_a("write", "tenants: [a], permissions: [write]", &[Push]),
    in_a("import", "tenants: [a], permissions: [import]", &[]),
    in_a("read", "tenants: [a], permissions: [read]", &[Read]),
    in_a("rules", "tenants: [a], permissions: [rules]", &[]),
    in_a("read-rules", "tenants: [a], permissions: [read, rules]", &[Read, ChangeRules]),
    in_a("delete", "tenants: [a], permissions: [delete]", &[Delete]),
    in_a("admin", "tenants: [a], permissions: [admin]", ADMIN),
    in_a("owner", "tenants: [a], permissions: [read, write, admin]", TENANT_OWNER),
    in_a("restricted", "tenants: [a], permissions: [read], selectors: ['{app=\"x\"}']", &[Read]),
    Principal { name: "prometheus", grants: "permissions: [metrics]", allowed: [&[Scrape]; 4] },
    Principal { name: "operator", grants: "permissions: [operate]", allowed: [OPERATOR; 4] },
    Principal {
        name: "root",
        grants: "tenants: ['*'], permissions: [read, write, admin]",
        allowed: [EVERYTHING, EVERYTHING, EVERYTHING, OPERATOR],
    },
    Principal {
        name: "restricted-root",
        grants: "tenants: ['*'], permissions: [admin], selectors: ['{app=\"x\"}']",
        allowed: [ADMIN, ADMIN, ADMIN, &[]],
    },
    Principal {
        name: "admin-of-both",
        grants: "tenants: [a, b], permissions: [admin]",
        allowed: [ADMIN, ADMIN, ADMIN, &[]],
    },
    // Permissions of different grants must not combine across tenants.
    Principal {
        name: "split",
        grants: "grants: [{tenants: [a, b], permissions: [write]}, {tenants: [a], permissions: [read]}, \
                 {tenants: [b], permissions: [rules, delete]}]",
        allowed: [&[Push, Read], &[Push, Delete], &[Push], &[]],
    },
    Principal {
        name: "auditor",
        grants: "tenants: [_audit], permissions: [read, write, admin]",
        allowed: [&[], &[], &[], &[Read]],
    },
];

/// Builds the API with all roles enabled and the accounts in [`PRINCIPALS`].
fn api_with_auth() -> Api {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users.yaml");
    let entry = |Principal { name, grants, .. }: &Principal| {
        format!("- {{name: {name}, sha256: '{}', {grants}}}\n", hash_token(&token(name)).unwrap())
    };
    std::fs::write(&file, format!("tokens:\n{}", PRINCIPALS.iter().map(entry).collect::<String>())).unwrap();
    let auth = Auth::load(&AuthConfig { file, ..AuthConfig::default() }).unwrap();
    let config = Config { multi_tenant_queries_enabled: true, ..Config::default() };
    build_api(deps(&Arc::new(MockServices::default()), config, auth)).unwrap()
}

fn token(name: &str) -> String {
    format!("{name:.<32}")
}

/// Returns every method and path that `api` serves.
fn operations(api: &Api) -> Vec<(Method, &'static str)> {
    let methods = |route: &Route| {
        let serves = |filter| route.methods.or(filter) == route.methods;
        let all = [Method::GET, Method::POST, Method::PUT, Method::DELETE, Method::PATCH].into_iter();
        let mut methods: Vec<_> =
            all.filter(|m| serves(MethodFilter::try_from(m.clone()).unwrap())).collect();
        methods.extend(serves(MethodFilter::GET).then_some(Method::HEAD));
        assert!(!methods.is_empty(), "{route:?}");
        methods.into_iter().map(|method| (method, route.path)).collect::<Vec<_>>()
    };
    api.routes.iter().flat_map(methods).collect()
}

async fn request(api: &Api, method: &Method, path: &str, headers: &[(&str, &str)]) -> TestResponse {
    let mut request = Request::builder().method(method).uri(path.replace(['{', '}', '*'], ""));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    send(&api.router, request.body(Body::empty()).unwrap()).await
}

/// Returns 401 or 403 if the request was refused, and 200 for whatever its handler responded.
fn decision(response: &TestResponse) -> u16 {
    match (response.status.as_u16(), response.header("grpc-status")) {
        (401, _) | (_, "16") => 401,
        (403, _) | (_, "7") => 403,
        _ => 200,
    }
}

#[tokio::test]
async fn every_route_admits_exactly_the_principals_that_it_should() {
    let api = api_with_auth();
    for (method, path) in operations(&api) {
        let kind = kind(&method, path);
        for Principal { name, allowed, .. } in PRINCIPALS {
            let bearer = format!("Bearer {}", token(name));
            for (tenant, allowed) in TENANTS.into_iter().zip(allowed) {
                let headers = [("authorization", bearer.as_str()), ("x-scope-orgid", tenant)];
                let response = request(&api, &method, path, &headers).await;
                let is_allowed = matches!(kind, Public | Page) || allowed.contains(&kind);
                let expected = if is_allowed { 200 } else { 403 };
                assert_eq!(
                    decision(&response),
                    expected,
                    "{name} in {tenant}: {method} {path}: {response:?}"
                );
            }
        }
    }
}

#[tokio::test]
async fn every_route_but_the_public_ones_needs_valid_credentials() {
    let api = api_with_auth();
    let unknown = format!("Bearer {}", token("nobody"));
    let hash_as_token = format!("Bearer {}", hash_token(&token("root")).unwrap());
    for (method, path) in operations(&api) {
        let expected = if kind(&method, path) == Public { 200 } else { 401 };
        for credentials in [None, Some("Bearer "), Some("Basic !"), Some(&*unknown), Some(&*hash_as_token)] {
            let mut headers = vec![("x-scope-orgid", "a")];
            headers.extend(credentials.map(|value| ("authorization", value)));
            let response = request(&api, &method, path, &headers).await;
            assert_eq!(decision(&response), expected, "{credentials:?}: {method} {path}");
        }
    }
}

#[tokio::test]
async fn tenant_defaults_to_the_only_one_with_the_permission() {
    let api = api_with_auth();
    let bearer = format!("Bearer {}", token("split"));
    // A refused tenant gives 403, and a missing one 401.
    for (path, tenants, expected) in [
        ("/config/tenant/v1/limits", &[][..], 200),
        ("/config/tenant/v1/limits", &["b", "a"], 403),
        ("/config/tenant/v1/limits", &[""], 401),
        ("/config/tenant/v1/limits", &["a/../b"], 400),
        ("/loki/api/v1/delete", &[], 200),
    ] {
        let mut headers = vec![("authorization", bearer.as_str())];
        headers.extend(tenants.iter().map(|tenant| ("x-scope-orgid", *tenant)));
        let response = request(&api, &Method::GET, path, &headers).await;
        assert_eq!(response.status, expected, "{path} {tenants:?}: {response:?}");
    }
}

#[tokio::test]
async fn imports_need_both_permissions() {
    let api = api_with_auth();
    for name in ["write", "import", "root"] {
        let bearer = format!("Bearer {}", token(name));
        let headers =
            [("authorization", bearer.as_str()), ("x-scope-orgid", "a"), ("x-skald-import", "true")];
        for (method, path) in operations(&api).into_iter().filter(|(_, path)| PUSH_PATHS.contains(path)) {
            assert_eq!(decision(&request(&api, &method, path, &headers).await), 403, "{name}: {path}");
        }
    }
}

#[tokio::test]
async fn hides_routes_from_unauthenticated_clients() {
    let api = api_with_auth();
    let bearer = format!("Bearer {}", token("read"));
    for (method, path, authenticated_status) in [
        (Method::GET, "/nowhere", 404),
        (Method::GET, "/loki/api/v1/labels/", 404),
        (Method::GET, "/loki/api/v1/push", 405),
        (Method::DELETE, "/ready", 405),
        (Method::OPTIONS, "/loki/api/v1/labels", 405),
    ] {
        assert_eq!(request(&api, &method, path, &[]).await.status, 401, "{method} {path}");
        let response = request(&api, &method, path, &[("authorization", &bearer)]).await;
        assert_eq!(response.status, authenticated_status, "{method} {path}");
    }
}
