//! Tries every route of the router with every right, and without credentials.

use std::sync::Arc;

use axum::body::Body;
use axum::routing::MethodFilter;
use http::{Method, Request, StatusCode};
use skald_api::auth::{Access, Auth, AuthConfig, hash_token};
use skald_api::router::{Surface, surface};
use skald_api::{Config, routes::Route};

use crate::services::{Services, deps, send};

const RIGHTS: [&str; 3] = ["read", "write", "admin"];

/// Returns the surface with all roles, and with accounts that have one right each.
fn guarded_surface() -> Surface {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users.yaml");
    let account = |right| {
        let hash = hash_token(&token(right)).unwrap();
        format!("- {{name: {right}, sha256: {hash}, tenants: [t], rights: [{right}]}}\n")
    };
    std::fs::write(&file, format!("tokens:\n{}", RIGHTS.map(account).concat())).unwrap();
    let auth = Auth::load(&AuthConfig { file, ..AuthConfig::default() }).unwrap();
    surface(deps(&Arc::new(Services::default()), Config::default(), auth)).unwrap()
}

fn token(right: &str) -> String {
    right.repeat(16)
}

/// Returns true if a request passes the guard, whatever the handler answers then.
async fn gets_in(surface: &Surface, method: &Method, path: &str, right: Option<&str>) -> bool {
    let mut request = Request::builder().method(method).uri(path.replace("{name}", "x"));
    if let Some(right) = right {
        request = request.header("authorization", format!("Bearer {}", token(right)));
    }
    let answer = send(&surface.router, request.body(Body::empty()).unwrap()).await;
    !matches!(answer.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

fn methods(route: &Route) -> Vec<Method> {
    let all = [Method::GET, Method::POST, Method::PUT, Method::DELETE, Method::PATCH];
    let has =
        |method: &Method| route.methods.or(MethodFilter::try_from(method.clone()).unwrap()) == route.methods;
    all.into_iter().filter(has).collect()
}

#[tokio::test]
async fn every_route_lets_in_exactly_those_who_have_its_right() {
    let surface = guarded_surface();
    for route in &surface.routes {
        let allowed = match route.access {
            Access::Open | Access::Metrics => vec![None, Some("read"), Some("write"), Some("admin")],
            Access::Accounts => vec![Some("read"), Some("write"), Some("admin")],
            Access::Read => vec![Some("read")],
            Access::Write => vec![Some("write")],
            Access::Admin => vec![Some("admin")],
        };
        let methods = methods(route);
        assert!(!methods.is_empty(), "{route:?}");
        for method in methods {
            for right in [None, Some("read"), Some("write"), Some("admin")] {
                let expected = allowed.contains(&right);
                let found = gets_in(&surface, &method, route.path, right).await;
                assert_eq!(found, expected, "{method} {} with {right:?}", route.path);
            }
        }
    }
}

/// Routes in these lists let in more people than others, so a new one has to be added here on purpose.
#[test]
fn few_routes_are_open_or_take_pushes_and_only_administrators_change_things() {
    let surface = guarded_surface();
    let paths = |access: &[Access]| -> Vec<&str> {
        surface.routes.iter().filter(|r| access.contains(&r.access)).map(|r| r.path).collect()
    };
    assert_eq!(
        paths(&[Access::Open, Access::Metrics, Access::Accounts]),
        ["/ready", "/metrics", "/", "/explore", "/ui/{name}"]
    );
    let pushes = [
        "/loki/api/v1/push",
        "/api/prom/push",
        "/otlp/v1/logs",
        "/insert/jsonline",
        "/insert/lines",
        "/elasticsearch/_bulk",
        "/_bulk",
        "/elasticsearch",
        "/elasticsearch/",
    ];
    assert_eq!(paths(&[Access::Write]), pushes);
    for route in &surface.routes {
        let changes = methods(route).iter().any(|m| !matches!(*m, Method::GET | Method::POST));
        assert!(!changes || route.access == Access::Admin, "{route:?}");
    }
}

#[tokio::test]
async fn strangers_learn_nothing_about_routes() {
    let surface = guarded_surface();
    let ask = async |method: Method, path: &str, right: Option<&str>| {
        let mut request = Request::builder().method(method).uri(path);
        if let Some(right) = right {
            request = request.header("authorization", format!("Bearer {}", token(right)));
        }
        send(&surface.router, request.body(Body::empty()).unwrap()).await.status.as_u16()
    };
    for (method, path, known) in [
        (Method::GET, "/nowhere", 404),
        (Method::GET, "/loki/api/v1/labels/", 404),
        (Method::GET, "/loki/api/v1/push", 405),
        (Method::DELETE, "/ready", 405),
        (Method::OPTIONS, "/loki/api/v1/labels", 405),
    ] {
        assert_eq!(ask(method.clone(), path, None).await, 401, "{method} {path}");
        assert_eq!(ask(method.clone(), path, Some("read")).await, known, "{method} {path}");
    }
}
