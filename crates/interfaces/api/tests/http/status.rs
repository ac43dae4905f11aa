//! Tests of the status and admin endpoints, and of router fallbacks.

use std::sync::Arc;

use axum::body::Body;
use http::Request;
use prometheus::Registry;
use serde_json::Value;
use skald_api::{ApiDeps, Config, router};
use skald_model::{Error, Limits};
use skald_runtime::clock::ManualClock;

use crate::services::{MockServices, get, send, test_router, test_router_with};

#[tokio::test]
async fn reports_readiness_with_reason() {
    let services = Arc::new(MockServices::default());
    let router = test_router(&services);
    let response = get(&router, "/ready").await;
    assert_eq!((response.status.as_u16(), response.text()), (200, "ready"));
    *services.not_ready_reason.lock().unwrap() = Some("replaying the write-ahead log".to_owned());
    let response = get(&router, "/ready").await;
    assert_eq!((response.status.as_u16(), response.text()), (503, "replaying the write-ahead log"));
}

#[tokio::test]
async fn serves_build_info_services_config_and_limits() {
    let services = Arc::new(MockServices::default());
    let router = test_router(&services);
    let build: Value =
        serde_json::from_slice(&get(&router, "/loki/api/v1/status/buildinfo").await.body).unwrap();
    for key in ["version", "revision", "branch", "buildUser", "buildDate", "goVersion"] {
        assert!(build[key].is_string(), "{key}");
    }
    // Skald reports a Loki version here, because Grafana enables features based on it.
    assert_eq!(build["version"], "3.5.0");
    assert_eq!(get(&router, "/services").await.text(), "ingester => Running");
    // Instead of real settings, the mock echoes the argument that the handler passes to it: the requested
    // view, the tenant (`of`), or whether to show only the tenants' own overrides (`own`).
    assert_eq!(get(&router, "/config").await.text(), "view: Effective");
    assert_eq!(get(&router, "/config?mode=diff").await.text(), "view: Diff");
    assert_eq!(get(&router, "/config?mode=defaults").await.text(), "view: Defaults");
    let limits = get(&router, "/config/tenant/v1/limits").await;
    assert_eq!(limits.text(), "of: fake");
    assert_eq!(get(&router, "/runtime_config").await.text(), "overrides: {}\nown: false");
    assert_eq!(get(&router, "/runtime_config?mode=diff").await.text(), "overrides: {}\nown: true");
}

#[tokio::test]
async fn gets_and_sets_log_level() {
    let services = Arc::new(MockServices::default());
    *services.log_level.lock().unwrap() = "info".to_owned();
    let router = test_router(&services);
    assert_eq!(get(&router, "/log_level").await.text(), r#"{"message":"Current log level is info"}"#);
    let set =
        |level: &str| Request::post(format!("/log_level?log_level={level}")).body(Body::empty()).unwrap();
    let response = send(&router, set("debug")).await;
    assert_eq!(response.text(), r#"{"message":"Log level set to debug","status":"success"}"#);
    assert_eq!(*services.log_level.lock().unwrap(), "debug");
    let response = send(&router, set("loud")).await;
    assert_eq!(
        (response.status.as_u16(), response.text()),
        (400, r#"{"message":"unrecognized log level \"loud\"","status":"failed"}"#)
    );
}

#[tokio::test]
async fn flush_waits_and_reports_errors() {
    let services = Arc::new(MockServices::default());
    let router = test_router_with(&services, Config::default());
    let post = |uri: &str, tenant: Option<&str>| {
        let mut request = Request::post(uri);
        if let Some(tenant) = tenant {
            request = request.header("x-scope-orgid", tenant);
        }
        request.body(Body::empty()).unwrap()
    };
    assert_eq!(send(&router, post("/flush", None)).await.status, 204);
    assert_eq!(services.take_calls(), ["flush None"]);
    assert_eq!(send(&router, post("/flush/tenant", None)).await.status, 401);
    assert_eq!(send(&router, post("/flush/tenant", Some("t"))).await.status, 204);
    assert_eq!(services.take_calls(), ["flush Some(t)"]);
    *services.error.lock().unwrap() = Some(Error::unavailable("object store unavailable"));
    let response = get(&router, "/flush").await;
    assert_eq!((response.status.as_u16(), response.text()), (503, "object store unavailable"));
    assert_eq!(get(&router, "/flush?wait=false").await.status, 204);
}

#[tokio::test]
async fn unknown_route_or_method_returns_plain_text() {
    let router = test_router(&Arc::new(MockServices::default()));
    let response = get(&router, "/loki/api/v1/nonsense").await;
    assert_eq!((response.status.as_u16(), response.text()), (404, "404 page not found"));
    assert_eq!(response.header("content-type"), "text/plain; charset=utf-8");
    let response = get(&router, "/loki/api/v1/push").await;
    assert_eq!((response.status.as_u16(), response.text()), (405, "method not allowed"));
}

#[tokio::test]
async fn records_request_metrics_per_route() {
    let services = Arc::new(MockServices::default());
    let router = test_router(&services);
    get(&router, "/loki/api/v1/label/some-name/values").await;
    get(&router, "/loki/api/v1/query?limit=0").await;
    let text = String::from_utf8(get(&router, "/metrics").await.body).unwrap();
    for line in [
        r#"loki_request_duration_seconds_count{method="GET",route="loki_api_v1_label_name_values",status_code="200",ws="false"} 1"#,
        r#"loki_request_duration_seconds_count{method="GET",route="loki_api_v1_query",status_code="400",ws="false"} 1"#,
        r#"loki_inflight_requests{method="GET",route="loki_api_v1_query"} 0"#,
        r#"loki_inflight_requests{method="GET",route="metrics"} 1"#,
    ] {
        assert!(text.contains(line), "{line}\n{text}");
    }
}

#[tokio::test]
async fn omits_routes_of_disabled_roles() {
    let services = Arc::new(MockServices::default());
    let router = router(ApiDeps {
        query_memory: Default::default(),
        config: Config { auth_enabled: false, ..Config::default() },
        clock: Arc::new(ManualClock::default()),
        registry: Registry::new(),
        node: services.clone(),
        limits: Arc::new(Arc::new(Limits::default())),
        distributor: None,
        frontend: Some(services.clone()),
        parquet_encoders: None,
        deletes: None,
        flush: None,
        members: services.clone(),
        reporter: services,
        topology: None,
        lifecycle: None,
        compaction: None,
        rules: None,
        searches: None,
        auth: None,
        audit: None,
        tasks: skald_runtime::Tasks::new(),
    })
    .unwrap();
    assert_eq!(get(&router, "/loki/api/v1/labels").await.status, 200);
    assert_eq!(get(&router, "/loki/api/v1/push").await.status, 404);
    assert_eq!(get(&router, "/flush").await.status, 404);
}
