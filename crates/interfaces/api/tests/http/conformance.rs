//! Conformance tests against responses recorded from Loki (`crates/testing/system-tests/conformance/server`), for requests that need no
//! storage.
//!
//! Each case is a JSON object that holds a request and, under `expect`, Loki's response. A push case may also
//! hold a `followup`: a query that reads the pushed entries back, with Loki's response to it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::Request;
use serde_json::{Value, json};
use skald_model::label_text::parse_label_set;
use skald_model::labels::pack_pair;
use skald_model::{EntryHash, EntryLabels, Labels, LabelsBuilder, LogEntry, Push, PushLabels, StreamId};
use skald_rpc::frontend::{QueryData, Series};

use crate::services::{MockServices, TestResponse, send, test_router};

fn load_cases(categories: &[&str]) -> Vec<Value> {
    let dir =
        PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../testing/system-tests/conformance/server"));
    let mut out = Vec::new();
    for category in categories {
        let path = dir.join("cases").join(format!("{category}.jsonl"));
        let text = std::fs::read_to_string(&path).unwrap();
        out.extend(text.lines().map(|l| serde_json::from_str::<Value>(l).unwrap()));
    }
    out
}

fn build_request(case: &Value) -> Request<Body> {
    let encode = |pairs: &Value| {
        let pairs = pairs.as_array().into_iter().flatten();
        let escaped =
            |v: &Value| -> String { v.as_str().unwrap().bytes().map(|b| format!("%{b:02X}")).collect() };
        pairs.map(|p| format!("{}={}", escaped(&p[0]), escaped(&p[1]))).collect::<Vec<_>>().join("&")
    };
    let uri = format!("{}?{}", case["path"].as_str().unwrap(), encode(&case["params"]));
    let mut request = Request::builder().method(case["method"].as_str().unwrap()).uri(uri);
    for (name, value) in case["headers"].as_object().into_iter().flatten() {
        request = request.header(name, value.as_str().unwrap());
    }
    let body = if let Some(text) = case["body"].as_str() {
        text.to_owned().into_bytes()
    } else if let Some(text) = case["body_b64"].as_str() {
        decode_base64(text)
    } else if !case["form"].is_null() {
        request = request.header("content-type", "application/x-www-form-urlencoded");
        encode(&case["form"]).into_bytes()
    } else {
        Vec::new()
    };
    request.body(Body::from(body)).unwrap()
}

fn decode_base64(text: &str) -> Vec<u8> {
    base64::Engine::decode(&base64::prelude::BASE64_STANDARD, text).unwrap()
}

/// Converts a push to the streams that a query would return, with the labels and metadata that Loki adds.
fn to_query_streams(push: &Push) -> Result<Vec<Value>, String> {
    let mut streams: BTreeMap<Labels, Vec<(i64, String)>> = BTreeMap::new();
    for s in &push.streams {
        let text = match &s.labels {
            PushLabels::Text(t) => String::from_utf8(t.to_vec()).unwrap(),
            PushLabels::Set(l) => l.to_string(),
        };
        let parsed = parse_label_set(&text, usize::MAX).map_err(|e| format!("couldn't parse labels: {e}"))?;
        let names = skald_model::Limits::default().discover_service_name;
        let names = std::iter::once("service_name").chain(names.iter().map(String::as_str));
        let service = names.into_iter().find_map(|n| parsed.get(n)).unwrap_or("unknown_service");
        for e in &push.entries.refs[s.entries.start as usize..s.entries.end as usize] {
            let mut labels = LabelsBuilder::from_labels(&parsed);
            labels.set("service_name", service);
            for (n, v) in push.entries.metadata(e).iter() {
                labels.set(n, v);
            }
            let line = String::from_utf8(push.entries.line(e).to_vec()).unwrap();
            let entries = streams.entry(labels.build()).or_default();
            if !entries.contains(&(e.timestamp, line.clone())) {
                entries.push((e.timestamp, line));
            }
        }
    }
    let streams = streams.into_iter().map(|(labels, mut entries)| {
        entries.sort_by_key(|(time, _)| *time);
        let values: Vec<_> = entries.into_iter().map(|(t, line)| json!([t.to_string(), line])).collect();
        let labels: BTreeMap<_, _> = labels.iter().collect();
        json!({"stream": labels, "values": values})
    });
    Ok(streams.collect())
}

/// Cases that the push test skips, because their outcome depends on the distributor's limits or on previously
/// stored data, and the mock has neither.
const DISTRIBUTOR_CASES: [&str; 3] = ["ingest-labels-015", "ingest-protobuf-031", "ingest-otlp-025"];

#[tokio::test]
async fn push_handling_matches_loki() {
    let categories = ["ingest_json", "ingest_labels", "ingest_encoding", "ingest_protobuf", "ingest_otlp"];
    for case in load_cases(&categories) {
        let id = case["id"].as_str().unwrap();
        if DISTRIBUTOR_CASES.contains(&id) {
            continue;
        }
        let services = Arc::new(MockServices::default());
        let response = send(&test_router(&services), build_request(&case)).await;
        let response_text = String::from_utf8_lossy(&response.body);
        let stored =
            services.pushes.lock().unwrap().pop().map(|(_, push)| to_query_streams(&push)).transpose();
        // The mock accepts any push, so `to_query_streams` stands in for the real distributor, which rejects
        // invalid labels with status 400.
        let (status, text) = match &stored {
            Err(e) => (400, e.as_str()),
            Ok(_) => (response.status.as_u16(), response_text.trim_end()),
        };
        assert_eq!(u64::from(status), case["expect"]["status"], "{id}: {text}");
        if let Some(expected) = case["expect"]["text"].as_str() {
            assert_eq!(text, expected, "{id}");
        }
        // Compare with the result of the case's follow-up query. The two excluded cases select by labels that
        // not all pushed streams have.
        let expected = case["followup"][0]["expect"]["body"]["data"]["result"].as_array();
        if let (Ok(stored), Some(expected)) = (stored, expected) {
            let mut expected = expected.clone();
            expected.sort_by_key(|s| s["stream"].to_string());
            let mut stored = stored.unwrap_or_default();
            stored.sort_by_key(|s| s["stream"].to_string());
            if id != "ingest-encoding-021" && id != "ingest-protobuf-003" {
                assert_eq!(stored, expected, "{id}");
            }
        }
    }
}

/// Prefixes of the error messages that depend only on the parameters.
const PARAMETER_ERRORS: [&str; 10] = [
    "could not parse '",
    "strconv.",
    "limit ",
    "zero or negative query resolution",
    "cannot parse ",
    "interval must",
    "exceeded maximum resolution",
    "end timestamp must not",
    "invalid direction",
    "invalid URL escape",
];

#[tokio::test]
async fn parameter_parsing_matches_loki() {
    let categories = [
        "errors_params",
        "api_params",
        "post_form",
        "headers",
        "labels",
        "series",
        "matchers",
        "line_filters",
        "range_boundaries",
        "categorize_labels",
        "structured_metadata",
    ];
    let endpoints = ["/query_range", "/query", "/labels", "/label", "/values", "/series"];
    for case in load_cases(&categories) {
        let id = case["id"].as_str().unwrap();
        let path = case["path"].as_str().unwrap();
        let is_other_metadata_endpoint = path.contains("detected") || path.contains("index");
        if is_other_metadata_endpoint || !endpoints.iter().any(|k| path.ends_with(k)) {
            continue;
        }
        let services = Arc::new(MockServices::default());
        let response = send(&test_router(&services), build_request(&case)).await;
        let text = case["expect"]["text"].as_str().unwrap_or("");
        if PARAMETER_ERRORS.iter().any(|p| text.starts_with(p)) {
            assert_eq!(
                (u64::from(response.status.as_u16()), response.text()),
                (case["expect"]["status"].as_u64().unwrap(), text),
                "{id}"
            );
        } else {
            // All other requests must be forwarded to the frontend.
            assert_eq!(response.status, 200, "{id}: {}", response.text());
            assert_eq!(services.take_calls().len(), 1, "{id}");
        }
    }
}

/// Builds `Labels` from their binary (packed) form. The usual constructor drops labels with empty values, but
/// Loki's query results can contain them.
fn parse_labels(object: &Value) -> Labels {
    let mut packed = Vec::new();
    for (name, value) in object.as_object().into_iter().flatten() {
        pack_pair(&mut packed, name, value.as_str().unwrap());
    }
    Labels::from_packed(&packed).unwrap()
}

fn parse_sample(pair: &Value) -> (i64, f64) {
    let time = (pair[0].as_f64().unwrap() * 1000.0).round() as i64 * 1_000_000;
    (time, pair[1].as_str().unwrap().parse().unwrap())
}

fn parse_query_data(recorded: &Value) -> Option<QueryData> {
    let result = &recorded["result"];
    let items = || result.as_array().into_iter().flatten();
    Some(match recorded["resultType"].as_str()? {
        "streams" => QueryData::Streams(
            items()
                .flat_map(|s| {
                    s["values"].as_array().unwrap().iter().map(|v| LogEntry {
                        timestamp: v[0].as_str().unwrap().parse().unwrap(),
                        line: Bytes::from(v[1].as_str().unwrap().to_owned()),
                        labels: Arc::new(EntryLabels {
                            stream: parse_labels(&s["stream"]),
                            structured_metadata: parse_labels(&v[2]["structuredMetadata"]),
                            parsed: parse_labels(&v[2]["parsed"]),
                        }),
                        stream: StreamId(0),
                        identity: EntryHash(0),
                        sequence: 0,
                    })
                })
                .collect(),
        ),
        "matrix" => QueryData::Matrix(
            items()
                .map(|s| Series {
                    labels: parse_labels(&s["metric"]),
                    samples: s["values"].as_array().unwrap().iter().map(parse_sample).collect(),
                })
                .collect(),
        ),
        "vector" => QueryData::Vector(
            items()
                .map(|s| Series {
                    labels: parse_labels(&s["metric"]),
                    samples: vec![parse_sample(&s["value"])],
                })
                .collect(),
        ),
        "scalar" => QueryData::Scalar(
            result[0].as_i64().unwrap() * 1_000_000,
            result[1].as_str().unwrap().parse().unwrap(),
        ),
        other => panic!("unknown result type {other}"),
    })
}

/// Removes the statistics and sorts streams and series, so that responses can be compared.
fn normalize(mut body: Value) -> Value {
    body["data"].as_object_mut().unwrap().remove("stats");
    if let Some(result) = body["data"]["result"].as_array_mut()
        && result.first().is_some_and(Value::is_object)
    {
        result.sort_by_key(|r| format!("{}{}", r["stream"], r["metric"]));
    }
    body
}

fn json_body(response: &TestResponse) -> Value {
    serde_json::from_slice(&response.body).unwrap()
}

#[tokio::test]
async fn response_encoding_matches_loki() {
    let categories = [
        "api_params",
        "categorize_labels",
        "headers",
        "structured_metadata",
        "line_filters",
        "data_edges",
        "binary_ops",
        "range_aggregations",
        "vector_aggregations",
        "json",
        "error_label",
        "unwrap",
    ];
    for mut case in load_cases(&categories) {
        let id = case["id"].as_str().unwrap().to_owned();
        let expected = case["expect"]["body"].take();
        let Some(data) = parse_query_data(&expected["data"]) else { continue };
        let services = Arc::new(MockServices::default());
        *services.data.lock().unwrap() = Some(data);
        let mut recorded = build_request(&case);
        recorded.headers_mut().remove("accept-encoding");
        let response = send(&test_router(&services), recorded).await;
        if case["compare"] == "exact" {
            assert_eq!(normalize(json_body(&response)), normalize(expected), "{id}");
        }
    }
}

#[tokio::test]
async fn query_formatting_matches_loki() {
    for case in load_cases(&["format_query"]) {
        let id = case["id"].as_str().unwrap();
        let response = send(&test_router(&Arc::new(MockServices::default())), build_request(&case)).await;
        let expected = &case["expect"];
        assert_eq!(
            (&json!(response.status.as_u16()), &json_body(&response)),
            (&expected["status"], &expected["body"]),
            "{id}"
        );
    }
}
