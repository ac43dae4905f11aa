//! Tests of `/api/v1/entries`: pagination, streaming and output formats.

use std::sync::Arc;

use skald_model::{EntryHash, EntryLabels, Labels, LogEntry, StreamId};
use skald_rpc::frontend::QueryData;

use crate::services::{MockServices, TestResponse, get, test_router};

/// Requests the time range from 1 s to 2 s from a mock frontend that returns `count` entries. The first entry
/// is at 1 s, and the others follow 1 ns apart. Returns the response and the calls that the frontend
/// received.
async fn fetch_entries(count: i64, parameters: &str) -> (TestResponse, Vec<String>) {
    let services = Arc::new(MockServices::default());
    let labels = Arc::new(EntryLabels {
        stream: Labels::from_pairs([("app", "a")]),
        structured_metadata: Labels::empty(),
        parsed: Labels::empty(),
    });
    let entry = |i| LogEntry {
        timestamp: 1_000_000_000 + i,
        line: format!("line {i}").into(),
        labels: labels.clone(),
        stream: StreamId(0),
        identity: EntryHash(i as u128),
        sequence: 0,
    };
    *services.data.lock().unwrap() = Some(QueryData::Streams((0..count).map(entry).collect()));
    let range = "query=%7B%7D&start=1&end=2&direction=forward";
    let response = get(&test_router(&services), &format!("/api/v1/entries?{parameters}&{range}")).await;
    (response, services.take_calls())
}

#[tokio::test]
async fn page_includes_next_cursor() {
    let (page, calls) = fetch_entries(3, "limit=3").await;
    assert_eq!(page.text().lines().count(), 3);
    assert_eq!(
        page.text().lines().next(),
        Some(r#"{"timestamp":"1970-01-01T00:00:01Z","labels":{"app":"a"},"line":"line 0"}"#)
    );
    // The cursor is the timestamp at which the next page starts, here 1 ns after the last entry.
    assert_eq!(page.header("x-next-cursor"), "1000000003");
    assert_eq!(calls.len(), 1, "one page should take one query");
    let (_, calls) = fetch_entries(3, "limit=3&cursor=1000000003").await;
    assert!(calls[0].contains("start=1000000003 end=2000000000"), "{calls:?}");
    let (last, _) = fetch_entries(2, "limit=3").await;
    assert_eq!((last.text().lines().count(), last.header("x-next-cursor")), (2, ""));
}

/// A log query may end in a range, as in `{a="b"}[500ms]`. It then reads only the last 500 ms before `end`.
#[tokio::test]
async fn trailing_range_is_relative_to_end() {
    let (_, calls) = fetch_entries(0, "limit=3&query=%7Ba%3D%22b%22%7D%5B500ms%5D").await;
    assert!(calls[0].contains("start=1500000000 end=2000000000"), "{calls:?}");
}

#[tokio::test]
async fn streams_all_entries_in_requested_format() {
    let (all, _) = fetch_entries(4, "format=text").await;
    assert_eq!(all.text(), "line 0\nline 1\nline 2\nline 3");
    assert_eq!(all.header("content-type"), "text/plain; charset=utf-8");
    assert_eq!(all.header("content-disposition"), "attachment; filename=\"logs.txt\"");
    let (empty, _) = fetch_entries(0, "format=csv").await;
    assert_eq!(empty.text(), "timestamp,labels,metadata,line");
}

#[tokio::test]
async fn rejects_unsupported_requests() {
    for (parameters, reason) in [
        ("limit=10001", "limit must not exceed 10000"),
        ("cursor=soon", "invalid cursor \"soon\""),
        ("format=xml", "invalid format \"xml\""),
        ("format=parquet", "this server does not support Parquet output"),
        ("interval=5", "interval is not supported"),
    ] {
        let (response, _) = fetch_entries(1, parameters).await;
        assert_eq!(response.status, 400, "{parameters}");
        assert!(response.text().starts_with(reason), "{parameters}: {}", response.text());
    }
    let services = Arc::new(MockServices::default());
    *services.data.lock().unwrap() = Some(QueryData::Vector(vec![]));
    let response = get(&test_router(&services), "/api/v1/entries?query=x").await;
    assert_eq!(response.status, 400);
    assert!(response.text().starts_with("metric queries are not supported"), "{}", response.text());
}
