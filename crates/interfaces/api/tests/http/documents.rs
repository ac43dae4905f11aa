//! Tests of the endpoints for JSON lines and Elasticsearch clients.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use http::Request;
use serde_json::{Value, json};
use skald_api::Config;
use skald_model::{Error, Kind, PushLabels};
use skald_rpc::DiscardReason;

use crate::services::{MockServices, TestResponse, send, test_router, test_router_with};

/// Sends a request such as `PUT /_bulk`, with the media types of the official Elasticsearch clients.
async fn call(router: &Router, request: &str, body: &str) -> TestResponse {
    let (method, path) = request.split_once(' ').unwrap();
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("accept", "application/vnd.elasticsearch+json; compatible-with=9")
        .header("content-type", "application/vnd.elasticsearch+x-ndjson; compatible-with=9");
    send(router, request.body(Body::from(body.to_owned())).unwrap()).await
}

#[track_caller]
fn elasticsearch_json(response: &TestResponse, status: u16) -> Value {
    assert_eq!(response.status, status, "{}", response.text());
    assert_eq!(response.header("x-elastic-product"), "Elasticsearch");
    serde_json::from_slice(&response.body).unwrap()
}

#[tokio::test]
async fn accepts_bulk_on_every_path() {
    let services = Arc::new(MockServices::default());
    let router = test_router(&services);
    for start in ["POST ", "PUT ", "POST /elasticsearch", "PUT /elasticsearch"] {
        for (path, index) in
            [("/_bulk?refresh=true", "default"), ("/logs/_bulk", "logs"), ("/loki/_bulk", "loki")]
        {
            let response = call(&router, &format!("{start}{path}"), "{\"index\":{}}\n{}\n").await;
            let items = json!([{"index": {"_index": index, "status": 201}}]);
            assert_eq!(
                elasticsearch_json(&response, 200),
                json!({"took": 0, "errors": false, "items": items})
            );
            let (_, push) = services.pushes.lock().unwrap().pop().unwrap();
            assert!(
                matches!(&push.streams[0].labels, PushLabels::Set(set) if set.get("index") == Some(index))
            );
        }
    }
}

#[tokio::test]
async fn maps_rejections_to_items_and_lines() {
    let services = Arc::new(MockServices::default());
    let router = test_router(&services);
    // The push groups the documents by stream, in the order 0, 3, 2.
    services.rejections.lock().unwrap().reject(1..2, DiscardReason::LineTooLong);
    services.rejections.lock().unwrap().reject(2..3, DiscardReason::StreamLimit);
    let documents = [r#"{"s":"a"}"#, "cut", r#"{"s":"b"}"#, r#"{"s":"a"}"#];
    let bulk = documents.map(|document| format!("{{\"create\":{{}}}}\n{document}\n")).concat();
    let statuses = async || {
        let response = elasticsearch_json(&call(&router, "PUT /_bulk?label_fields=s", &bulk).await, 200);
        assert_eq!(response["errors"], true);
        [0, 1, 2, 3].map(|i| response["items"][i]["create"]["status"].as_u64().unwrap())
    };
    assert_eq!(statuses().await, [201, 400, 429, 400]);

    let response = call(&router, "POST /insert/jsonline?label_fields=s", &documents.join("\n")).await;
    assert_eq!(response.status, 429);
    let expected =
        ["3 of 4 lines", "line 2: malformed", "line 3: too many active", "line 4: the line is too long"];
    assert!(
        response.text().lines().zip(expected).all(|(row, start)| row.starts_with(start)),
        "{}",
        response.text()
    );

    *services.error.lock().unwrap() = Some(Error::new(Kind::Blocked(260), "blocked"));
    assert_eq!(statuses().await, [260, 400, 260, 260]);
    *services.error.lock().unwrap() = Some(Error::limit("slow down", Duration::from_secs(3)));
    let response = call(&router, "PUT /_bulk", &bulk).await;
    assert_eq!(elasticsearch_json(&response, 429)["error"]["reason"], "slow down");
    assert_eq!(response.header("retry-after"), "3");
}

#[tokio::test]
async fn responds_to_probes_of_shippers() {
    let services = Arc::new(MockServices::default());
    let setup = ["_ilm/policy/a", "_index_template/a", "_template/a", "_ingest/pipeline/a", "_data_stream/a"];
    let state = ["", "_license", "_xpack", "_nodes/http", "_cluster/health"];
    for (prefix, ui_enabled) in [("", true), ("", false), ("/elasticsearch", true)] {
        let router = test_router_with(&services, Config { ui_enabled, ..Config::default() });
        for path in setup.iter().chain(&state) {
            elasticsearch_json(&call(&router, &format!("GET {prefix}/{path}"), "").await, 200);
            assert_eq!(call(&router, &format!("HEAD {prefix}/{path}"), "").await.status, 200, "{path}");
        }
        for path in setup {
            let response = call(&router, &format!("PUT {prefix}/{path}"), "{}").await;
            assert_eq!(elasticsearch_json(&response, 200), json!({"acknowledged": true}));
        }
        elasticsearch_json(&call(&router, &format!("POST {prefix}/_search"), "{}").await, 404);
    }
}

#[tokio::test]
async fn plain_lines_refuse_the_parameters_of_json_lines() {
    let services = Arc::new(MockServices::default());
    let router = test_router(&services);
    for name in ["time_field", "_time_field", "label_fields", "_stream_fields"] {
        let response = call(&router, &format!("POST /insert/lines?{name}=t"), r#"{"t":1}"#).await;
        assert_eq!(response.status, 400);
        assert!(response.text().contains(name) && response.text().contains("/insert/jsonline"));
    }
    assert!(services.pushes.lock().unwrap().is_empty());
}
