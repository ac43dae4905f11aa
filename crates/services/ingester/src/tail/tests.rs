//! Tests of live tailing through the ingester's RPC interface.

use futures::{FutureExt as _, StreamExt as _};
use skald_model::{Kind, Limits};
use skald_rpc::Ingester as _;
use skald_rpc::tail::{TailStream, TailTask};

use crate::test_util::tenant;
use crate::tests::{Node, START, config};

async fn tail(node: &Node, tenant_id: &str, query: &str) -> skald_model::Result<TailStream> {
    node.ingester.tail(TailTask { tenant: tenant(tenant_id), query: query.into() }).await
}

async fn lines(tail: &mut TailStream, count: usize) -> Vec<String> {
    let mut lines = Vec::new();
    while lines.len() < count {
        let batch = tail.next().await.unwrap().unwrap();
        assert!(batch.dropped.is_empty());
        lines.extend(batch.entries.iter().map(|e| String::from_utf8_lossy(&e.line).into_owned()));
    }
    lines
}

#[tokio::test]
async fn delivers_matching_entries() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::standalone(config(dir.path()), Limits::default()).await;
    node.push("t", &[("a", &[(START, "before", "")])]).await.unwrap();
    let mut all = tail(&node, "t", r#"{app=~".+"}"#).await.unwrap();
    let mut filtered =
        tail(&node, "t", r#"{app="a"} |= "x" | k="1" | line_format "<{{__line__}}>""#).await.unwrap();
    let mut other_tenant = tail(&node, "other", r#"{app="a"}"#).await.unwrap();
    node.push("t", &[("a", &[(START, "x1", "1"), (START, "x2", "2"), (START, "y", "1")])]).await.unwrap();
    node.push("t", &[("b", &[(START, "x3", "1")]), ("a", &[(START + 1, "x4", "1")])]).await.unwrap();
    assert_eq!(lines(&mut all, 5).await, ["x1", "x2", "y", "x3", "x4"]);
    assert_eq!(lines(&mut filtered, 2).await, ["<x1>", "<x4>"]);
    assert!(other_tenant.next().now_or_never().is_none());
    node.ingester.stop().await;
}

#[tokio::test]
async fn invalid_stage_fails_on_first_matching_stream() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::standalone(config(dir.path()), Limits::default()).await;
    let mut tail = tail(&node, "t", r#"{app="a"} |~ "[""#).await.unwrap();
    node.push("t", &[("b", &[(START, "x", "")])]).await.unwrap();
    node.push("t", &[("a", &[(START, "x", "")])]).await.unwrap();
    let error = tail.next().await.unwrap().unwrap_err();
    assert_eq!(error.kind, Kind::InvalidArgument);
    assert!(tail.next().await.is_none());
    node.ingester.stop().await;
}

#[tokio::test]
async fn reports_dropped_entries_to_slow_client() {
    let dir = tempfile::tempdir().unwrap();
    let config = crate::Config { tail_buffer_bytes: 2000, ..config(dir.path()) };
    let node = Node::standalone(config, Limits::default()).await;
    let mut tail = tail(&node, "t", r#"{app="a"}"#).await.unwrap();
    let long = "x".repeat(500);
    const PUSHES: i64 = 40;
    for i in 0..PUSHES {
        node.push("t", &[("a", &[(START + i, &long, "")]), ("b", &[(START + i, &long, "")])]).await.unwrap();
    }
    // Overflow of both the inbox and the output buffer is counted. The count may include entries of other
    // streams.
    let mut read = 0;
    let mut dropped = 0;
    while read + dropped < PUSHES as u64 {
        let batch = tail.next().await.unwrap().unwrap();
        read += batch.entries.len() as u64;
        dropped += batch.dropped.count;
        assert!(batch.dropped.samples.iter().all(|d| d.labels.get("app") == Some("a")));
    }
    assert!((1..PUSHES as u64).contains(&read), "read {read} entries");
    node.ingester.stop().await;
}

#[test]
fn dropped_entries_of_hidden_streams_are_not_counted() {
    let text = "@policy t\t{app=\"a\"}\n\n{app=~\".+\"}";
    let evaluator =
        super::TailEvaluator::new(crate::query::parse_log(text, Default::default()).unwrap().query);
    let mut dropped = skald_rpc::tail::DroppedEntries::default();
    for app in ["b", "a", "b"] {
        dropped.add(START, &skald_model::Labels::from_pairs([("app", app)]));
    }
    let reported = evaluator.filter_dropped(dropped.clone());
    assert_eq!((reported.count, &reported.samples[..]), (1, &dropped.samples[1..2]));
}

#[tokio::test]
async fn dropping_tail_releases_subscription_and_memory() {
    let dir = tempfile::tempdir().unwrap();
    let limits = Limits { max_concurrent_tail_requests: 2, ..Limits::default() };
    let node = Node::standalone(config(dir.path()), limits).await;
    let query = r#"{app="a"}"#;
    let first = tail(&node, "t", query).await.unwrap();
    let _second = tail(&node, "t", query).await.unwrap();
    let _other = tail(&node, "other", query).await.unwrap();
    let error = tail(&node, "t", query).await.err().unwrap();
    assert_eq!(error.kind, Kind::InvalidArgument);
    assert_eq!(error.message, "max concurrent tail requests limit exceeded, count > limit (3 > 2)");
    let core = &node.ingester.core;
    assert_eq!((core.tails.len(), core.metrics.tails.get()), (3, 3));
    node.push("t", &[("a", &[(START, "x", "")])]).await.unwrap();
    drop(first);
    assert_eq!((core.tails.len(), core.metrics.tails.get()), (2, 2));
    let replacement = tail(&node, "t", query).await.unwrap();
    drop((replacement, _second, _other));
    assert_eq!((core.tails.len(), core.metrics.tails.get()), (0, 0));
    assert!(!core.tails.has_tail(&tenant("t")));
    // The tail tasks exit on their own. After that, only the memtable holds memory, and a flush releases it.
    while core.memory.used() > 0 {
        node.ingester.flush(None).await.unwrap();
        tokio::task::yield_now().await;
    }
    node.ingester.stop().await;
}

#[tokio::test]
async fn shutdown_closes_tails_and_rejects_new_ones() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::standalone(config(dir.path()), Limits::default()).await;
    let mut open = tail(&node, "t", r#"{app="a"}"#).await.unwrap();
    node.ingester.close_tails();
    assert!(open.next().await.is_none());
    assert_eq!(tail(&node, "t", r#"{app="a"}"#).await.err().unwrap().kind, Kind::Unavailable);
    drop(open);
    assert_eq!(node.ingester.core.metrics.tails.get(), 0);
    node.ingester.stop().await;
}
