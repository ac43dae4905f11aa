//! Tests of the responses of OTLP over HTTP and gRPC.

use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use http::Request;
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use skald_api::push::otlp::GRPC_PATH;
use skald_api::{ApiDeps, Config};
use skald_model::{Error, Kind, Limits};
use skald_rpc::DiscardReason;
use tower::ServiceExt as _;

use crate::services::{MockServices, NOW, TestResponse, deps, send};

const JSON: &str = "application/json";
const PROTOBUF: &str = "application/x-protobuf";

/// A protobuf request with one record, whose body is `x`.
const MESSAGE: &[u8] = b"\x0a\x09\x12\x07\x12\x05\x2a\x03\x0a\x01x";

/// Returns a router without `loki_strict`, which requires a tenant.
fn router() -> (Router, Arc<MockServices>) {
    let services = Arc::new(MockServices::default());
    let config = Config { max_recv_msg_size: 1000, ..Config::default() };
    let deps = ApiDeps { limits: Arc::new(Arc::new(Limits::default())), ..deps(&services, config, None) };
    (skald_api::router(deps).unwrap(), services)
}

async fn post(router: &Router, content_type: &str, body: impl Into<Body>) -> TestResponse {
    let request = Request::post("/otlp/v1/logs").header("content-type", content_type);
    send(router, request.header("x-scope-orgid", "t").body(body.into()).unwrap()).await
}

/// Sends JSON `records`, and returns the status and body of the response.
async fn post_records(router: &Router, records: Value) -> (u16, Value) {
    let body = json!({"resourceLogs": [{"scopeLogs": [{"logRecords": records}]}]});
    let response = post(router, JSON, body.to_string()).await;
    assert_eq!(response.header("content-type"), JSON);
    (response.status.as_u16(), serde_json::from_slice(&response.body).unwrap())
}

fn grpc_request(encoding: &str, message: &[u8]) -> Request<Body> {
    let prefix = [&[u8::from(encoding != "identity")][..], &(message.len() as u32).to_be_bytes()].concat();
    let request = Request::post(GRPC_PATH).header("content-type", "application/grpc");
    let request = request.header("grpc-encoding", encoding).header("x-scope-orgid", "t");
    request.body([&prefix, message].concat().into()).unwrap()
}

#[tokio::test]
async fn success_is_200_in_encoding_of_request() {
    let (router, services) = router();
    assert_eq!(post_records(&router, json!([{"body": {"stringValue": "x"}}])).await, (200, json!({})));
    assert_eq!(post_records(&router, json!([])).await, (200, json!({})));
    for body in [MESSAGE, b""] {
        let response = post(&router, PROTOBUF, body).await;
        assert_eq!(
            (response.status.as_u16(), response.header("content-type"), response.text()),
            (200, PROTOBUF, "")
        );
    }
    assert_eq!(services.pushes.lock().unwrap().len(), 2);
}

#[tokio::test]
async fn records_without_time_get_increasing_timestamps() {
    let (router, services) = router();
    for _ in 0..2 {
        post(&router, PROTOBUF, MESSAGE.repeat(2)).await;
    }
    let pushes = services.pushes.lock().unwrap();
    let entries = pushes.iter().flat_map(|(_, push)| &push.entries.refs);
    assert_eq!(entries.map(|entry| entry.timestamp - NOW).collect::<Vec<_>>(), [0, 1, 2, 3]);
}

#[tokio::test]
async fn partial_success_counts_all_rejected_records() {
    let (router, services) = router();
    let partial = |count: &str, message: &str| {
        (200, json!({"partialSuccess": {"rejectedLogRecords": count, "errorMessage": message}}))
    };
    services.rejections.lock().unwrap().reject(0..1, DiscardReason::LineTooLong);
    services.rejections.lock().unwrap().set_error(Error::invalid("long"));
    assert_eq!(post_records(&router, json!([{}, {}])).await, partial("1", "long"));
    assert_eq!(
        post_records(&router, json!([{}, 7, {}])).await,
        partial("2", "log record is not a JSON object")
    );
    assert_eq!(post(&router, PROTOBUF, MESSAGE).await.body, b"\x0a\x08\x08\x01\x12\x04long");

    services.rejections.lock().unwrap().reject(1..2, DiscardReason::PerStreamRateLimit);
    assert_eq!(post_records(&router, json!([{}, {}])).await.0, 429);
    *services.error.lock().unwrap() = Some(Error::new(Kind::Blocked(260), "blocked"));
    assert_eq!(post_records(&router, json!([{}, {}, {}])).await, partial("3", "blocked"));
}

#[tokio::test]
async fn errors_are_status_messages_and_say_when_to_retry() {
    let (router, services) = router();
    for (error, status, retry_after, code) in [
        (Error::limit("né", Duration::from_secs(7)), 429, "7", 14),
        (Error::internal("né"), 503, "1", 14),
        (Error::new(Kind::TooLarge, "né"), 413, "", 8),
        (Error::invalid("né"), 400, "", 3),
    ] {
        *services.error.lock().unwrap() = Some(error);
        assert_eq!(
            post_records(&router, json!([{}])).await,
            (status, json!({"code": code, "message": "né"}))
        );
        let response = post(&router, PROTOBUF, MESSAGE).await;
        assert_eq!(
            (response.header("content-type"), response.header("retry-after")),
            (PROTOBUF, retry_after)
        );
        assert_eq!(response.body, [&[0x08, code, 0x12, 3], "né".as_bytes()].concat());

        let grpc = send(&router, grpc_request("identity", MESSAGE)).await;
        assert_eq!((grpc.status.as_u16(), grpc.header("grpc-status")), (200, &*code.to_string()));
        assert_eq!(grpc.header("grpc-message"), "n%C3%A9");
        let details = BASE64_STANDARD_NO_PAD.decode(grpc.header("grpc-status-details-bin")).unwrap();
        let retry_info = details.strip_prefix(&response.body[..]).unwrap();
        match retry_after.parse() {
            Ok(seconds) => {
                assert!(retry_info.ends_with(&[b"RetryInfo\x12\x04\x0a\x02\x08", &[seconds][..]].concat()));
            }
            Err(_) => assert!(retry_info.is_empty()),
        }
    }
}

#[tokio::test]
async fn grpc_stores_plain_and_compressed_messages() {
    let (router, services) = router();
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(MESSAGE).unwrap();
    for request in [grpc_request("identity", MESSAGE), grpc_request("gzip", &gzip.finish().unwrap())] {
        let body = router.clone().oneshot(request).await.unwrap().into_body().collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
        assert_eq!(body.to_bytes(), [0; 5][..]);
        let (tenant, push) = services.pushes.lock().unwrap().pop().unwrap();
        assert_eq!((tenant.as_str(), push.entries.line(&push.entries.refs[0])), ("t", &b"x"[..]));
    }
}

#[tokio::test]
async fn grpc_rejects_invalid_calls() {
    let (router, services) = router();
    let mut no_tenant = grpc_request("identity", MESSAGE);
    let mut traces = grpc_request("identity", b"");
    no_tenant.headers_mut().remove("x-scope-orgid");
    *traces.uri_mut() = "/opentelemetry.proto.collector.trace.v1.TraceService/Export".parse().unwrap();
    for (request, code) in [
        (no_tenant, "16"),
        (traces, "12"),
        (grpc_request("snappy", MESSAGE), "12"),
        (grpc_request("gzip", MESSAGE), "3"),
        (grpc_request("identity", b"").map(|_| Body::from(&b"\0\0\0\0\x09x"[..])), "3"),
        (grpc_request("identity", &MESSAGE.repeat(100)), "8"),
    ] {
        assert_eq!(send(&router, request).await.header("grpc-status"), code);
    }
    assert!(services.pushes.lock().unwrap().is_empty());
}
