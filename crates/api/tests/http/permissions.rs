//! Tests every route with each permission, and without credentials.

use std::sync::Arc;

use axum::body::Body;
use axum::routing::MethodFilter;
use http::{Method, Request, StatusCode};
use skald_api::auth::{Access, Auth, AuthConfig, hash_token};
use skald_api::router::{Api, build_api};
use skald_api::{Config, routes::Route};

use crate::services::{MockServices, deps, send};

const PERMISSIONS: [&str; 3] = ["read", "write", "admin"];

/// Builds the API with all roles enabled and one account per permission.
fn api_with_auth() -> Api {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users.yaml");
    let account = |permission| {
        let hash = hash_token(&token(permission)).unwrap();
        format!("- {{name: {permission}, sha256: {hash}, tenants: [t], permissions: [{permission}]}}\n")
    };
    std::fs::write(&file, format!("tokens:\n{}", PERMISSIONS.map(account).concat())).unwrap();
    let auth = Auth::load(&AuthConfig { file, ..AuthConfig::default() }).unwrap();
    build_api(deps(&Arc::new(MockServices::default()), Config::default(), auth)).unwrap()
}

/// Returns the token of the account that has `permission`. Repetition makes it long enough to be valid.
fn token(permission: &str) -> String {
    permission.repeat(16)
}

/// Returns `true` if the request passes authentication and authorization, regardless of the handler's result.
async fn is_authorized(api: &Api, method: &Method, path: &str, permission: Option<&str>) -> bool {
    let mut request = Request::builder().method(method).uri(path.replace("{name}", "x"));
    if let Some(permission) = permission {
        request = request.header("authorization", format!("Bearer {}", token(permission)));
    }
    let response = send(&api.router, request.body(Body::empty()).unwrap()).await;
    !matches!(response.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

fn methods(route: &Route) -> Vec<Method> {
    let all = [Method::GET, Method::POST, Method::PUT, Method::DELETE, Method::PATCH];
    let is_served =
        |method: &Method| route.methods.or(MethodFilter::try_from(method.clone()).unwrap()) == route.methods;
    all.into_iter().filter(is_served).collect()
}

#[tokio::test]
async fn every_route_enforces_its_permission() {
    let api = api_with_auth();
    for route in &api.routes {
        let allowed = match route.access {
            Access::Open | Access::Metrics => vec![None, Some("read"), Some("write"), Some("admin")],
            Access::Authenticated => vec![Some("read"), Some("write"), Some("admin")],
            Access::Read => vec![Some("read")],
            Access::Write => vec![Some("write")],
            Access::Admin | Access::Delete => vec![Some("admin")],
            Access::Rules | Access::Operate => vec![],
        };
        let methods = methods(route);
        assert!(!methods.is_empty(), "{route:?}");
        for method in methods {
            for permission in [None, Some("read"), Some("write"), Some("admin")] {
                let expected = allowed.contains(&permission);
                let actual = is_authorized(&api, &method, route.path, permission).await;
                assert_eq!(actual, expected, "{method} {} with {permission:?}", route.path);
            }
        }
    }
}

/// These routes are accessible to more clients than the rest, so additions must be listed here explicitly.
#[test]
fn permissive_routes_are_allowlisted_and_mutations_require_admin() {
    let api = api_with_auth();
    let paths = |access: &[Access]| -> Vec<&str> {
        api.routes.iter().filter(|r| access.contains(&r.access)).map(|r| r.path).collect()
    };
    assert_eq!(
        paths(&[Access::Open, Access::Metrics, Access::Authenticated]),
        ["/ready", "/metrics", "/", "/explore", "/ui/{name}"]
    );
    let push_paths = [
        "/loki/api/v1/push",
        "/api/prom/push",
        "/otlp/v1/logs",
        skald_api::push::otlp::GRPC_PATH,
        "/insert/jsonline",
        "/insert/lines",
        "/elasticsearch/_bulk",
        "/elasticsearch/{index}/_bulk",
        "/_bulk",
        "/{index}/_bulk",
        "/elasticsearch",
        "/elasticsearch/",
        "/elasticsearch/_{*api}",
        "/_{*api}",
    ];
    assert_eq!(paths(&[Access::Write]), push_paths);
    for route in api.routes.iter().filter(|route| route.access != Access::Write) {
        let is_mutating = methods(route).iter().any(|m| !matches!(*m, Method::GET | Method::POST));
        assert!(!is_mutating || route.access != Access::Read, "{route:?}");
    }
}

#[tokio::test]
async fn hides_routes_from_unauthenticated_clients() {
    let api = api_with_auth();
    let status = async |method: Method, path: &str, permission: Option<&str>| {
        let mut request = Request::builder().method(method).uri(path);
        if let Some(permission) = permission {
            request = request.header("authorization", format!("Bearer {}", token(permission)));
        }
        send(&api.router, request.body(Body::empty()).unwrap()).await.status.as_u16()
    };
    for (method, path, authenticated_status) in [
        (Method::GET, "/nowhere", 404),
        (Method::GET, "/loki/api/v1/labels/", 404),
        (Method::GET, "/loki/api/v1/push", 405),
        (Method::DELETE, "/ready", 405),
        (Method::OPTIONS, "/loki/api/v1/labels", 405),
    ] {
        assert_eq!(status(method.clone(), path, None).await, 401, "{method} {path}");
        assert_eq!(status(method.clone(), path, Some("read")).await, authenticated_status, "{method} {path}");
    }
}
