//! Tests that query results are encoded in Loki's JSON format.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use skald_model::{EntryHash, EntryLabels, Labels, LogEntry, QueryStats, StreamId, TenantId};
use skald_rpc::memory::QueryMemory;
use skald_runtime::pool::WorkPool;

use super::*;
use crate::response::chunks::CHUNK_BYTES;

fn responder() -> Responder {
    Responder::new(
        TenantId::new("t").unwrap(),
        Default::default(),
        &QueryMemory::default(),
        Arc::new(WorkPool::new(1)),
    )
}

fn labels(pairs: &[(&str, &str)]) -> Labels {
    Labels::from_pairs(pairs.iter().copied())
}

fn stream_labels(stream: Labels) -> Arc<EntryLabels> {
    Arc::new(EntryLabels { stream, structured_metadata: Labels::empty(), parsed: Labels::empty() })
}

fn entry(timestamp: i64, line: &'static str, labels: &Arc<EntryLabels>) -> LogEntry {
    let line = Bytes::from_static(line.as_bytes());
    LogEntry {
        timestamp,
        line,
        labels: labels.clone(),
        stream: StreamId(1),
        identity: EntryHash(0),
        sequence: 0,
    }
}

async fn encode(data: QueryData, flags: &str, warnings: &[&str]) -> String {
    let mut headers = http::HeaderMap::new();
    if !flags.is_empty() {
        headers.insert("x-loki-response-encoding-flags", flags.parse().unwrap());
    }
    let response = QueryResponse {
        warnings: warnings.iter().map(|w| (*w).to_owned()).collect(),
        ..QueryResponse::new(data, QueryStats::default())
    };
    let response =
        respond(&responder(), response, EncodingFlags::from_headers(&headers), StatsDetail::Totals)
            .await
            .unwrap();
    assert_eq!(response.headers()["content-type"], "application/json; charset=UTF-8");
    let body = response.into_body().collect().await.unwrap().to_bytes();
    String::from_utf8(body.to_vec()).unwrap()
}

/// Asserts that the response is valid JSON and matches `expected`, ignoring the statistics.
async fn check(data: QueryData, flags: &str, expected: &str) {
    let text = encode(data, flags, &[]).await;
    let (before, stats) = text.split_once(",\"stats\":").expect("response should contain stats");
    assert_eq!(before, format!("{{\"status\":\"success\",\"data\":{{{expected}"));
    let _: Value = serde_json::from_str(stats.trim_end().strip_suffix("}}").unwrap()).unwrap();
    let _: Value = serde_json::from_str(&text).unwrap();
}

fn sample_entries() -> Vec<LogEntry> {
    let plain = stream_labels(labels(&[("app", "b")]));
    let rich = Arc::new(EntryLabels {
        stream: labels(&[("app", "b")]),
        structured_metadata: labels(&[("trace_id", "7")]),
        parsed: labels(&[("aa", "1")]),
    });
    let other = Arc::new(EntryLabels { stream: labels(&[("app", "a")]), ..(*plain).clone() });
    // Equal labels in a separate allocation must map to the same stream.
    let copy = Arc::new((*plain).clone());
    vec![
        entry(4, "four", &plain),
        entry(3, "three", &rich),
        entry(2, "two", &other),
        entry(1, "<one>", &copy),
    ]
}

#[tokio::test]
async fn groups_streams_by_all_labels() {
    let expected = r#""resultType":"streams","result":[{"stream":{"aa":"1","app":"b","trace_id":"7"},"values":[["3","three"]]},{"stream":{"app":"a"},"values":[["2","two"]]},{"stream":{"app":"b"},"values":[["4","four"],["1","\u003cone\u003e"]]}]"#;
    check(QueryData::Streams(sample_entries()), "", expected).await;
    check(QueryData::Streams(vec![]), "", r#""resultType":"streams","result":[]"#).await;
}

#[tokio::test]
async fn separates_categorized_labels() {
    let expected = r#""resultType":"streams","encodingFlags":["categorize-labels"],"result":[{"stream":{"app":"a"},"values":[["2","two",{}]]},{"stream":{"app":"b"},"values":[["4","four",{}],["3","three",{"structuredMetadata":{"trace_id":"7"},"parsed":{"aa":"1"}}],["1","\u003cone\u003e",{}]]}]"#;
    check(QueryData::Streams(sample_entries()), "categorize-labels", expected).await;
}

#[tokio::test]
async fn echoes_unknown_flags_only_for_streams() {
    let expected = r#""resultType":"streams","encodingFlags":["bogus","x"],"result":[]"#;
    check(QueryData::Streams(vec![]), "bogus,x,bogus", expected).await;
    check(QueryData::Matrix(vec![]), "categorize-labels", r#""resultType":"matrix","result":[]"#).await;
}

#[tokio::test]
async fn encodes_matrix_vector_and_scalar() {
    let series = |samples: &[(i64, f64)]| {
        vec![
            Series { labels: labels(&[("b", "1"), ("a", "2")]), samples: samples.to_vec() },
            Series { labels: Labels::empty(), samples: samples[..1].to_vec() },
        ]
    };
    let expected = r#""resultType":"matrix","result":[{"metric":{"a":"2","b":"1"},"values":[[1.5,"1"],[2,"NaN"]]},{"metric":{},"values":[[1.5,"1"]]}]"#;
    check(QueryData::Matrix(series(&[(1_500_000_000, 1.0), (2_000_000_000, f64::NAN)])), "", expected).await;
    let expected = r#""resultType":"vector","result":[{"metric":{"a":"2","b":"1"},"value":[1768442400,"0.5"]},{"metric":{},"value":[1768442400,"0.5"]}]"#;
    check(QueryData::Vector(series(&[(1_768_442_400_000_000_000, 0.5)])), "", expected).await;
    let expected = r#""resultType":"scalar","result":[1768446000000,"512"]"#;
    check(QueryData::Scalar(1_768_446_000_000_000_000, 512.0), "", expected).await;
}

#[tokio::test]
async fn writes_warnings_before_data() {
    let text = encode(QueryData::Streams(vec![]), "", &["partial"]).await;
    assert!(text.starts_with(r#"{"status":"success","warnings":["partial"],"data":"#), "{text}");
}

#[tokio::test]
async fn streams_large_response_in_chunks() {
    let labels = stream_labels(labels(&[("a", "b")]));
    let line: &'static str = "0123456789".repeat(400).leak();
    let entries: Vec<_> = (0..500).map(|t| entry(t, line, &labels)).collect();
    let response = QueryResponse::new(QueryData::Streams(entries), QueryStats::default());
    let mut body = respond(&responder(), response, EncodingFlags::default(), StatsDetail::Totals)
        .await
        .unwrap()
        .into_body();
    let mut chunks = 0;
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let data = frame.unwrap().into_data().unwrap();
        assert!(data.len() < CHUNK_BYTES + 2 * line.len() + 4096);
        chunks += 1;
        bytes.extend_from_slice(&data);
    }
    assert!(chunks > 5);
    let v: Value = serde_json::from_slice(&bytes).unwrap();
    assert_eq!(v["data"]["result"][0]["values"].as_array().unwrap().len(), 500);
    assert_eq!(v["data"]["result"][0]["values"][499], json!(["499", line]));
}
