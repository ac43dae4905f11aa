//! Tests the events that requests leave in the audit log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::routing::MethodFilter;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures::FutureExt as _;
use http::request::Builder;
use http::{Method, Request};
use prometheus::{Registry, TextEncoder};
use serde_json::{Value, json};
use skald_api::router::{Api, build_api};
use skald_api::{ApiDeps, Config};
use skald_auth::audit::AuditLog;
use skald_auth::{Access, Auth, AuthConfig, hash_password, hash_token};
use skald_model::{Error, Labels, PushLabels};
use skald_runtime::Tasks;
use skald_runtime::clock::ManualClock;

use crate::services::{MockServices, NOW, deps, send};

const FORM: &str = "application/x-www-form-urlencoded";
const DELETE: &str = "/loki/api/v1/delete?query=%7Bapp%3D%22x%22%7D&start=1700000000";

struct Fixture {
    api: Api,
    log: AuditLog,
    services: Arc<MockServices>,
    /// Receives the pushes of the audit log.
    store: Arc<MockServices>,
    registry: Registry,
    clock: Arc<ManualClock>,
}

impl Fixture {
    fn new(auth: Option<Arc<Auth>>) -> Self {
        let store = Arc::new(MockServices::default());
        let registry = Registry::new();
        let log = AuditLog::start(store.clone(), 64 << 10, &Tasks::new(), &registry).unwrap();
        let config = Config { multi_tenant_queries_enabled: true, ..Config::default() };
        let clock = Arc::new(ManualClock::new(NOW));
        let services = Arc::default();
        let deps = deps(&services, config, auth);
        let api = build_api(ApiDeps { audit: Some(log.clone()), clock: clock.clone(), ..deps });
        Self { api: api.unwrap(), log, services, store, registry, clock }
    }

    fn with_accounts() -> Self {
        let entry = |name: &str, keys: &str| {
            format!("- {{name: {name}, sha256: '{}', {keys}}}\n", hash_token(&token(name)).unwrap())
        };
        let users = format!(
            "users: [{{name: ann, password: '{}', tenants: [a], permissions: [read]}}]\ntokens:\n{}{}{}",
            hash_password("right password").unwrap(),
            entry("root", "tenants: ['*', _audit], permissions: [read, write, import, admin]"),
            entry("reader", "tenants: [a, b], permissions: [read]"),
            entry("other", "tenants: [c], permissions: [read]"),
        );
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("users.yaml");
        std::fs::write(&file, users).unwrap();
        Self::new(Auth::load(&AuthConfig { file, ..AuthConfig::default() }).unwrap())
    }

    async fn send(&self, request: Builder) -> u16 {
        send(&self.api.router, request.body(Body::empty()).unwrap()).await.status.as_u16()
    }

    /// Returns the events since the last call, after checking that their labels agree with their lines.
    async fn events(&self) -> Vec<Value> {
        self.log.drain().await;
        let mut events = Vec::new();
        for (tenant, push) in std::mem::take(&mut *self.store.pushes.lock().unwrap()) {
            assert!(tenant.is_audit());
            for stream in &push.streams {
                for index in stream.entries.clone() {
                    let line = push.entries.line(&push.entries.refs[index as usize]);
                    assert!(!line.contains(&b'\n'));
                    let event: Value = serde_json::from_slice(line).unwrap();
                    let labels = ["action", "tenant"].map(|name| (name, event[name].as_str().unwrap_or("")));
                    assert_eq!(stream.labels, PushLabels::Set(Labels::from_pairs(labels)));
                    events.push(event);
                }
            }
        }
        events
    }

    /// Returns the event of one request. For a change, that is the one with its outcome.
    async fn only_event(&self) -> Value {
        let mut events = self.events().await;
        if events.len() == 2 {
            events.retain(|event| event["pending"] != true);
        }
        assert_eq!(events.len(), 1, "{events:?}");
        events.remove(0)
    }

    /// Returns every method and path that is served, with `x` for the parameters of the path.
    fn requests(&self) -> Vec<(Access, Method, String)> {
        let mut requests = Vec::new();
        for route in &self.api.routes {
            let parts = route.path.split(['{', '}']).enumerate();
            let path: String = parts.map(|(index, part)| if index % 2 == 0 { part } else { "x" }).collect();
            for method in [Method::GET, Method::POST, Method::PUT, Method::DELETE, Method::PATCH] {
                if route.methods.or(MethodFilter::try_from(method.clone()).unwrap()) == route.methods {
                    requests.push((route.access, method, path.clone()));
                }
            }
        }
        requests
    }
}

fn token(name: &str) -> String {
    format!("{name:-<32}")
}

fn request(account: &str, tenant: &str, method: &str, uri: &str) -> Builder {
    let request = Request::builder().method(method).uri(uri).header("x-scope-orgid", tenant);
    request.header("authorization", format!("Bearer {}", token(account)))
}

/// Asserts the fields of `expected`, in which `null` means absent.
#[track_caller]
fn assert_fields(event: &Value, expected: &Value) {
    for (name, value) in expected.as_object().unwrap() {
        assert_eq!(&event[name], value, "{name} of {event}");
    }
}

#[tokio::test(start_paused = true)]
async fn records_every_route_except_pushes_and_probes() {
    let fixture = Fixture::with_accounts();
    let mut actions = BTreeMap::new();
    for (access, method, path) in fixture.requests() {
        let status = fixture.send(request("root", "a", method.as_str(), &path)).await;
        if matches!(access, Access::Open | Access::Metrics | Access::Authenticated | Access::Write)
            || path.ends_with("/buildinfo")
            || path.starts_with("/api/v1/status")
        {
            assert_eq!(fixture.events().await.len(), usize::from(matches!(status, 401 | 403)), "{path}");
            continue;
        }
        let event = fixture.only_event().await;
        let tenant = (access != Access::Operate).then_some("a");
        let expected = json!({"account": "root", "account_kind": "token", "tenant": tenant, "path": path});
        assert_fields(&event, &expected);
        actions.insert(format!("{method} {path}"), event["action"].clone());
    }
    for (request, action) in [
        ("POST /loki/api/v1/query_range", "query"),
        ("GET /api/v1/compare", "query"),
        ("GET /api/v1/entries", "export"),
        ("GET /api/prom/tail", "tail"),
        ("GET /prometheus/api/v1/alerts", "inspect"),
        ("GET /loki/api/v1/delete", "inspect"),
        ("GET /config", "inspect"),
        ("PUT /loki/api/v1/delete", "delete"),
        ("DELETE /loki/api/v1/delete", "cancel_delete"),
        ("POST /api/prom/rules/x", "set_rules"),
        ("DELETE /loki/api/v1/rules/x/x", "delete_rules"),
        ("POST /api/v1/channels/x/test", "test_channel"),
        ("POST /api/v1/searches", "inspect"),
        ("PUT /api/v1/searches", "save_search"),
        ("DELETE /api/v1/searches", "delete_search"),
        ("DELETE /api/v1/active-queries/x", "cancel_query"),
        ("GET /flush", "operate"),
        ("GET /ingester/shutdown", "operate"),
        ("POST /log_level", "operate"),
    ] {
        assert_eq!(actions[request], action, "{request}");
    }
    for (path, action) in [("/config", "inspect"), ("/flush", "operate")] {
        fixture.send(request("root", "a", "HEAD", path)).await;
        assert_eq!(fixture.only_event().await["action"], action, "HEAD {path}");
    }
}

#[tokio::test(start_paused = true)]
async fn records_the_refusal_of_every_route() {
    let fixture = Fixture::with_accounts();
    let unknown = (Access::Authenticated, Method::GET, "/unknown/path".to_owned());
    for (access, method, path) in fixture.requests().into_iter().chain([unknown]) {
        if !matches!(access, Access::Open | Access::Metrics) {
            assert_eq!(fixture.send(request("nobody", "a", method.as_str(), &path)).await, 401);
            let event = fixture.only_event().await;
            assert_fields(&event, &json!({"action": "refused", "status": 401, "tenant": null, "path": path}));
            assert!(event["reason"].is_string() && !event.to_string().contains("nobody"), "{event}");
        }
    }
    let cross_origin = request("root", "a", "POST", DELETE).header("origin", "https://evil.example");
    assert_eq!(fixture.send(cross_origin).await, 403);
    assert_fields(&fixture.only_event().await, &json!({"action": "refused", "status": 403}));
}

#[tokio::test(start_paused = true)]
async fn no_route_changes_the_audit_tenant() {
    for fixture in [Fixture::with_accounts(), Fixture::new(None)] {
        for (access, method, path) in fixture.requests() {
            if matches!(access, Access::Write | Access::Delete | Access::Rules) {
                for tenant in ["_audit", "_audit|_audit", "_audit|a"] {
                    let status = fixture.send(request("root", tenant, method.as_str(), &path)).await;
                    assert_eq!(status, 403, "{method} {path} in {tenant}");
                }
            }
        }
        assert_eq!(fixture.send(request("root", "_AUDIT", "GET", "/loki/api/v1/labels")).await, 400);
        assert_eq!(fixture.send(request("root", "_audit", "GET", "/loki/api/v1/labels")).await, 200);
    }
}

#[tokio::test(start_paused = true)]
async fn files_a_refusal_only_under_a_tenant_of_the_account() {
    let fixture = Fixture::with_accounts();
    for (account, header, tenant) in
        [("reader", "a", Some("a")), ("other", "a", None), ("reader", "a|c", None), ("reader", "new", None)]
    {
        assert_eq!(fixture.send(request(account, header, "POST", DELETE)).await, 403);
        let requested = tenant.is_none().then_some(header);
        let expected = json!({"account": account, "tenant": tenant, "requested_tenant": requested, "query": "{app=\"x\"}"});
        assert_fields(&fixture.only_event().await, &expected);
    }
}

#[tokio::test(start_paused = true)]
async fn names_only_known_users_and_never_credentials() {
    let fixture = Fixture::with_accounts();
    for (credentials, user) in [("ann:canary", Some("ann")), ("canary:ann", None)] {
        let encoded = BASE64_STANDARD.encode(credentials);
        let request = Request::get("/loki/api/v1/labels?code=canary&access_token=canary")
            .header("authorization", format!("Basic {encoded}"))
            .header("x-forwarded-for", "canary, 10.0.0.7")
            .header("cookie", "session=canary");
        assert_eq!(fixture.send(request).await, 401);
        let event = fixture.only_event().await;
        assert_fields(&event, &json!({"claimed_user": user, "account": null, "forwarded_for": "10.0.0.7"}));
        assert!(!event.to_string().contains("canary") && !event.to_string().contains(&encoded), "{event}");
    }
}

#[tokio::test(start_paused = true)]
async fn records_the_parameters_that_took_effect() {
    let fixture = Fixture::with_accounts();
    let post = |uri, form: String| {
        let request = request("root", "a", "POST", uri).header("content-type", FORM);
        send(&fixture.api.router, request.body(Body::from(form)).unwrap())
    };
    post("/loki/api/v1/series?start=1&match=c", "match[]=a&match[]=%22%0Ab&start=2".into()).await;
    let expected = json!({"match": "c\na\n\"\nb", "start": "2", "truncated": null});
    assert_fields(&fixture.only_event().await, &expected);

    post("/loki/api/v1/query?time=5", format!("query={}", "€".repeat(9000))).await;
    let expected = json!({"query": "€".repeat(9000), "query_time": "5", "truncated": null});
    assert_fields(&fixture.only_event().await, &expected);

    post("/loki/api/v1/query", format!("query={}", "€".repeat(50_000))).await;
    let expected = json!({"query": "€".repeat(8192 / 3), "status": 400, "truncated": true});
    assert_fields(&fixture.only_event().await, &expected);

    post(DELETE, "request_id=forged".into()).await;
    assert_fields(&fixture.only_event().await, &json!({"delete_request_id": "0123", "status": 204}));

    fixture.send(request("root", "a", "DELETE", "/loki/api/v1/rules/a%252Fb/g")).await;
    assert_fields(&fixture.only_event().await, &json!({"rule_namespace": "a/b", "rule_group": "g"}));
}

#[tokio::test(start_paused = true)]
async fn gives_each_tenant_of_a_query_its_own_event() {
    let fixture = Fixture::with_accounts();
    assert_eq!(fixture.send(request("root", "team-b|team-a", "GET", "/loki/api/v1/labels")).await, 200);
    let [a, b] = <[Value; 2]>::try_from(fixture.events().await).unwrap();
    assert_eq!((&a["tenant"], &b["tenant"], &a["id"]), (&json!("team-a"), &json!("team-b"), &b["id"]));
    assert!(!a.to_string().contains("team-b") && !b.to_string().contains("team-a"));

    let tenants: Vec<_> = (0..257).map(|index| index.to_string()).collect();
    assert_eq!(fixture.send(request("root", &tenants.join("|"), "GET", "/loki/api/v1/labels")).await, 400);
}

#[tokio::test(start_paused = true)]
async fn records_a_request_whose_client_disconnects() {
    let fixture = Fixture::with_accounts();
    let body = Body::from_stream(futures::stream::pending::<std::io::Result<Vec<u8>>>());
    let request = request("root", "a", "POST", DELETE).header("content-type", FORM).body(body).unwrap();
    assert!(send(&fixture.api.router, request).now_or_never().is_none());
    assert_fields(
        &fixture.only_event().await,
        &json!({"action": "delete", "account": "root", "status": 499}),
    );
}

#[tokio::test(start_paused = true)]
async fn equal_requests_at_the_same_time_have_distinct_lines() {
    let fixture = Fixture::new(None);
    for _ in 0..2 {
        fixture.send(request("", "a", "GET", "/loki/api/v1/labels")).await;
    }
    let events = fixture.events().await;
    assert_eq!(events[0]["time"], events[1]["time"]);
    assert_ne!(events[0], events[1]);
}

#[tokio::test(start_paused = true)]
async fn refuses_a_change_that_cannot_be_recorded() {
    let fixture = Fixture::with_accounts();
    *fixture.store.error.lock().unwrap() = Some(Error::unavailable("no ingester"));
    for (access, method, path) in fixture.requests() {
        if matches!(access, Access::Rules | Access::Delete | Access::Admin | Access::Operate)
            && method != Method::GET
        {
            assert_eq!(
                fixture.send(request("root", "a", method.as_str(), &path)).await,
                503,
                "{method} {path}"
            );
        }
    }
    assert_eq!(fixture.send(request("root", "a", "POST", DELETE)).await, 503);
    assert_eq!(fixture.services.take_calls(), [""; 0]);
}

/// Sends large reads as `reader` until one is refused. Returns the number of the others, and its status.
async fn flood(fixture: &Fixture) -> (usize, u16) {
    let uri = format!("/loki/api/v1/labels?query={}", "x".repeat(60_000));
    for count in 0..200 {
        match fixture.send(request("reader", "a", "GET", &uri)).await {
            200 => {}
            status => return (count, status),
        }
    }
    (200, 200)
}

#[tokio::test(start_paused = true)]
async fn flood_during_an_outage_loses_no_event_and_spares_other_accounts() {
    let fixture = Fixture::with_accounts();
    *fixture.store.error.lock().unwrap() = Some(Error::unavailable("no ingester"));
    let (served, status) = flood(&fixture).await;
    assert_eq!(status, 503);
    assert_eq!(fixture.send(request("other", "c", "GET", "/loki/api/v1/labels")).await, 200);
    // This times out, and discards the failed attempts.
    fixture.events().await;

    *fixture.store.error.lock().unwrap() = None;
    assert_eq!(fixture.events().await.len(), served + 2);
    let metrics = TextEncoder::new().encode_to_string(&fixture.registry.gather()).unwrap();
    assert!(metrics.contains("skald_audit_events_dropped_total{class=\"read\"} 0"), "{metrics}");
}

#[tokio::test(start_paused = true)]
async fn limits_the_rate_of_each_account() {
    let fixture = Fixture::with_accounts();
    assert_eq!(flood(&fixture).await.1, 429);
    assert_eq!(fixture.send(request("other", "c", "GET", "/loki/api/v1/labels")).await, 200);

    fixture.clock.set(NOW + 10 * skald_model::time::SECOND);
    assert_eq!(fixture.send(request("reader", "a", "GET", "/loki/api/v1/labels")).await, 200);
}

#[tokio::test(start_paused = true)]
async fn refuses_a_query_whose_events_are_too_large() {
    let fixture = Fixture::with_accounts();
    let tenants: Vec<_> = (0..256).map(|index| index.to_string()).collect();
    let uri = format!("/loki/api/v1/labels?text={}", "%01".repeat(8000));
    assert_eq!(fixture.send(request("root", &tenants.join("|"), "GET", &uri)).await, 400);
    assert_eq!(fixture.services.take_calls(), [""; 0]);
    assert_fields(&fixture.only_event().await, &json!({"status": 400, "tenant": null}));
}

#[tokio::test(start_paused = true)]
async fn every_query_is_listed_until_it_is_cancelled_or_its_client_leaves() {
    let fixture = Fixture::with_accounts();
    let _gate = fixture.services.query_gate.lock().await;
    let active = async || {
        let list = request("root", "a", "GET", "/api/v1/active-queries").body(Body::empty()).unwrap();
        serde_json::from_slice::<Value>(&send(&fixture.api.router, list).await.body).unwrap()["queries"][0]
            .clone()
    };

    let mut count = 0;
    for (_, method, path) in fixture.requests().into_iter().filter(|(access, ..)| *access == Access::Read) {
        let uri = format!("{path}?query=%7Ba%3D%22b%22%7D&run=r");
        let mut query = Box::pin(fixture.send(request("reader", "a", method.as_str(), &uri)));
        // The paused clock advances only once the request waits at the gate.
        if tokio::time::timeout(Duration::from_secs(1), &mut query).await.is_ok() {
            continue;
        }

        let listed = active().await;
        assert_eq!(listed["query"], r#"{a="b"}"#, "{path}");
        if method == Method::GET {
            let cancel = format!("/api/v1/active-queries/{}", listed["id"].as_str().unwrap());
            assert_eq!(fixture.send(request("root", "a", "DELETE", &cancel)).await, 204);
            assert_eq!(query.await, 499, "{path}");
        } else {
            drop(query);
        }

        assert!(active().await.is_null(), "{path}");
        assert!(
            fixture.events().await.iter().any(|event| event["path"] == path && event["status"] == 499),
            "{path}"
        );
        count += 1;
    }
    assert!(count >= 50, "only {count} requests reached the query frontend");
}

#[tokio::test(start_paused = true)]
async fn anonymous_refusals_do_not_suppress_those_of_accounts() {
    let fixture = Fixture::with_accounts();
    for _ in 0..507 {
        assert_eq!(fixture.send(request("nobody", "a", "GET", "/config")).await, 401);
    }
    assert_eq!(fixture.events().await.len(), 500);
    assert_eq!(fixture.send(request("reader", "a", "GET", "/config")).await, 403);
    assert_fields(&fixture.only_event().await, &json!({"account": "reader", "suppressed": null}));

    fixture.clock.set(NOW + skald_model::time::SECOND);
    fixture.send(request("nobody", "a", "GET", "/config")).await;
    assert_fields(&fixture.only_event().await, &json!({"status": 401, "suppressed": "7"}));
}
