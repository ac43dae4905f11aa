//! Tests of the deletion API: service calls and error messages.
//!
//! The clock is fixed at `NOW`, which is 2026-01-15T06:00:00Z or 1768456800 in Unix seconds. The mock service
//! gives every new request the ID `0123`, always lists the requests `a`, `b` and `c`, and reports the cache
//! generation number 7. Times in Unix seconds are padded with zeros, because the API requires ten characters.

use std::sync::Arc;

use axum::body::Body;
use http::Request;
use skald_api::Config;
use skald_model::{Error, Kind};

use crate::services::{MockServices, NOW, TestResponse, get, send, test_router, test_router_with};

const SECOND: i64 = 1_000_000_000;

async fn call(services: &Arc<MockServices>, method: &str, query: &str) -> TestResponse {
    let uri = format!("/loki/api/v1/delete?{query}");
    let request = Request::builder().method(method).uri(uri).body(Body::empty()).unwrap();
    send(&test_router(services), request).await
}

#[tokio::test]
async fn adds_delete_requests() {
    let services = Arc::new(MockServices::default());
    for (method, query, expected) in [
        ("POST", "query={app%3D%22a%22}&start=0000000000&end=0000000001", (0, SECOND)),
        ("PUT", "query={app%3D%22a%22}&start=2026-01-15T05:00:00Z", (NOW - 3600 * SECOND, NOW)),
        // A calendar day in a non-UTC time zone.
        (
            "POST",
            "query={app%3D%22a%22}&start=2026-01-14T00:00:00%2B02:00&end=2026-01-15T00:00:00%2B02:00",
            (NOW - 32 * 3600 * SECOND, NOW - 8 * 3600 * SECOND),
        ),
    ] {
        let response = call(&services, method, query).await;
        assert_eq!((response.status.as_u16(), response.text()), (204, ""), "{query}");
        assert_eq!(response.header("x-delete-request-id"), "0123");
        let (start, end) = expected;
        assert_eq!(
            services.take_calls(),
            [format!(r#"add tenant=fake query={{app="a"}} start={start} end={end}"#)]
        );
    }
}

#[tokio::test]
async fn lists_delete_requests() {
    let services = Arc::new(MockServices::default());
    let response = call(&services, "GET", "").await;
    assert_eq!(response.header("content-type"), "application/json");
    let request_json = |id: &str, status: &str| {
        format!(
            r#"{{"request_id":"{id}","start_time":1768453200,"end_time":1768456799.5,"query":"{{app=\"a\"}} |= \"x\"","status":"{status}","created_at":1768456800}}"#
        )
    };
    let expected =
        [request_json("a", "received"), request_json("b", "42% Complete"), request_json("c", "processed")]
            .join(",");
    assert_eq!(response.text(), format!("[{expected}]"));
    let generation = get(&test_router(&services), "/loki/api/v1/cache/generation_numbers").await;
    assert_eq!((generation.status.as_u16(), generation.text()), (200, "\"7\""));
}

#[tokio::test]
async fn cancels_delete_requests() {
    let services = Arc::new(MockServices::default());
    assert_eq!(call(&services, "DELETE", "request_id=a&force=true").await.status, 204);
    assert_eq!(call(&services, "DELETE", "request_id=b").await.status, 204);
    assert_eq!(
        services.take_calls(),
        ["cancel tenant=fake id=a force=true", "cancel tenant=fake id=b force=false"]
    );
    let error = Error::new(Kind::NotFound, "could not find delete request with given id");
    *services.error.lock().unwrap() = Some(error);
    let response = call(&services, "DELETE", "request_id=c").await;
    assert_eq!(
        (response.status.as_u16(), response.text()),
        (404, "could not find delete request with given id")
    );
}

#[tokio::test]
async fn rejects_invalid_requests_with_loki_messages() {
    let services = Arc::new(MockServices::default());
    let selector = "query={app%3D%22a%22}";
    let filter = "query={app%3D%22a%22}|%3D%22x%22";
    for (query, expected) in [
        (String::new(), "query not set"),
        ("query=not+a+query&start=0000000000".into(), "invalid query expression: parse error"),
        (
            "query=rate({app%3D%22a%22}[5m])&start=0000000000".into(),
            "invalid query expression: only log selector",
        ),
        (selector.into(), "start time not set"),
        (
            format!("{selector}&start=0000000000000"),
            "invalid start time: require unix seconds or RFC3339 format",
        ),
        (
            format!("{selector}&start=-000000001&end=x"),
            "invalid end time: require unix seconds or RFC3339 format",
        ),
        (format!("{selector}&start=0000000000&end=1768456801"), "deletes in the future are not allowed"),
        (format!("{selector}&start=0000000002&end=0000000001"), "start time can't be greater than end time"),
        (
            format!("{filter}&start=0000000001&end=0000000001"),
            "difference between start time and end time must be at least one second",
        ),
        (
            format!("{filter}&start=0000000000&end=0000000009&max_interval=soon"),
            "invalid max_interval: valid time units are 's', 'm', 'h'",
        ),
        (
            format!("{filter}&start=0000000000&end=0000000009&max_interval=-5s"),
            "invalid max_interval: valid time units are 's', 'm', 'h'",
        ),
        (
            format!("{filter}&start=0000000000&end=0000099999&max_interval=2h"),
            "max_interval can't be greater than 1h0m0s",
        ),
        (
            format!("{filter}&start=0000000000&end=0000000001&max_interval=30s"),
            "max_interval can't be greater than the interval to be deleted (1s)",
        ),
    ] {
        let response = call(&services, "POST", &query).await;
        assert_eq!(response.status, 400, "{query}");
        assert!(response.text().starts_with(expected), "{query}: {}", response.text());
    }
    assert_eq!(services.take_calls(), [] as [String; 0], "invalid requests must not reach the service");
    // Without a filter, neither the range length nor `max_interval` is validated.
    let zero_length = format!("{selector}&start=0000000001&end=0000000001&max_interval=soon");
    assert_eq!(call(&services, "POST", &zero_length).await.status, 204);
}

#[tokio::test]
async fn rejects_request_without_tenant() {
    let services = Arc::new(MockServices::default());
    let router = test_router_with(&services, Config { auth_enabled: true, ..Config::default() });
    let response = get(&router, "/loki/api/v1/delete").await;
    assert_eq!((response.status.as_u16(), response.text()), (401, "no org id"));
}
