//! A tenant whose flushes fail or hang must not stop the other tenants.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use skald_model::time::SECOND;
use skald_model::{Error, Kind, Result};
use skald_rpc::Ingester as _;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use super::{Node, START, config, storage};
use crate::tenant::SealReason;
use crate::test_util::tenant;
use crate::{Config, housekeeping};

fn small_config(dir: &Path) -> Config {
    Config { memory_budget: 256 << 10, memory_wait: Duration::from_secs(60), ..config(dir) }
}

/// Pushes the tenant's entry number `n`, with a line of `bytes` that compresses only to half.
async fn push(node: &Node, id: &str, n: usize, bytes: usize) -> Result<()> {
    let words = (0..bytes / 16).map(|i| format!("{:016x}", xxh3_64(&i.to_le_bytes())));
    let line = words.collect::<Vec<_>>().concat();
    node.push(id, &[("a", &[(START + n as i64, &line, "")])]).await
}

/// Pushes entry 0 of the tenant `stalled`, and fails its flushes from then on.
async fn fail_flushes(node: &Node) {
    *node.table.unwritable.lock() = Some(tenant("stalled"));
    push(node, "stalled", 0, 16).await.unwrap();
    node.ingester.flush(None).await.unwrap_err();
}

/// Pushes entry 0 of the tenant `stalled`, and blocks its flush forever.
async fn hang_flush(node: &Node) {
    let gate = Arc::new(Notify::new());
    *node.table.commit_gate.lock() = Some(gate.clone());
    push(node, "stalled", 0, 16).await.unwrap();
    let core = &node.ingester.core;
    core.seal_and_schedule(&core.get_or_create_tenant(&tenant("stalled")), SealReason::Forced);
    // The commit holds the third reference. Later commits do not wait.
    while Arc::strong_count(&gate) < 3 {
        tokio::task::yield_now().await;
    }
    *node.table.commit_gate.lock() = None;
}

fn assert_stalled(error: &Error, setting: &str) {
    assert_eq!(error.kind, Kind::LimitExceeded, "{error}");
    assert!(error.message.contains("tenant stalled") && error.message.contains(setting), "{error}");
}

/// Returns the number of entries that the tenant `stalled` has when it is first rejected.
async fn push_until_rejected(node: &Node) -> usize {
    let mut accepted = 1;
    let error = loop {
        match push(node, "stalled", accepted, 4 << 10).await {
            Ok(()) => accepted += 1,
            Err(error) => break error,
        }
    };
    assert_stalled(&error, "ingester.memory_budget");
    let memory = &node.ingester.core.memory;
    assert!(memory.used() > memory.total() / 6 * 5, "an outage should use most of the budget");
    accepted
}

/// Pushes to the tenant `stalled` until it is rejected, and then twice the budget to the tenant `healthy`.
/// Returns the number of entries of each.
async fn fill_memory(node: &Node) -> (usize, usize) {
    const HEALTHY_PUSHES: usize = 400;
    let accepted = push_until_rejected(node).await;
    for n in 0..HEALTHY_PUSHES {
        push(node, "healthy", n, 512).await.unwrap();
    }
    let commits = node.table.version(&tenant("healthy")) + 1;
    assert!(commits < HEALTHY_PUSHES as i64 / 2, "pushes should be batched, got {commits} commits");
    (accepted, HEALTHY_PUSHES)
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_tenant_leaves_memory_to_others_and_loses_nothing() {
    let (dir, table) = storage();
    let node = Node::start(small_config(dir.path()), &table).await;
    fail_flushes(&node).await;
    let (stalled, healthy) = fill_memory(&node).await;
    node.crash().await;

    let node = Node::start(small_config(dir.path()), &table).await;
    push(&node, "healthy", healthy, 512).await.unwrap();
    *table.unwritable.lock() = None;
    // An attempt that has already started may still fail.
    while node.ingester.flush(None).await.is_err() {}
    push(&node, "stalled", stalled, 4 << 10).await.unwrap();
    assert_eq!(node.visible("stalled").await.len(), stalled + 1);
    assert_eq!(node.visible("healthy").await.len(), healthy + 1);
    node.crash().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hanging_tenant_leaves_memory_to_others() {
    let (dir, table) = storage();
    let node = Node::start(small_config(dir.path()), &table).await;
    hang_flush(&node).await;
    node.clock.set(START + 10 * SECOND);
    fill_memory(&node).await;
    node.crash().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_leaves_memory_to_others_before_stall_is_detected() {
    let (dir, table) = storage();
    let config = Config { memory_wait: Duration::from_millis(1), ..small_config(dir.path()) };
    let node = Node::start(config, &table).await;
    // The clock stands still, so the flush never counts as hanging.
    hang_flush(&node).await;
    push_until_rejected(&node).await;
    push(&node, "healthy", 0, 8 << 10).await.unwrap();
    node.crash().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_tenant_cannot_pin_unbounded_wal() {
    let (dir, table) = storage();
    let mut config = small_config(dir.path());
    (config.wal.segment_bytes, config.wal.size_target_bytes) = (32 << 10, 64 << 10);
    let node = Node::start(config, &table).await;
    fail_flushes(&node).await;
    let mut n = 0;
    let error = loop {
        n += 1;
        assert!(n < 200, "the WAL should be bounded");
        push(&node, "healthy", n, 8 << 10).await.unwrap();
        node.ingester.flush(Some(tenant("healthy"))).await.unwrap();
        housekeeping::tick(node.ingester.core.clone()).await;
        // These tiny pushes pin every file.
        if let Err(error) = push(&node, "stalled", n, 16).await {
            break error;
        }
    };
    assert_stalled(&error, "ingester.wal.size_target_bytes");
    push(&node, "healthy", 0, 8 << 10).await.unwrap();
    node.crash().await;
}

#[tokio::test(start_paused = true)]
async fn unwritable_tenant_with_large_wal_does_not_block_startup() {
    let (dir, table) = storage();
    let node = Node::start(config(dir.path()), &table).await;
    *table.unwritable.lock() = Some(tenant("stalled"));
    for n in 0..100 {
        push(&node, "stalled", n, 8 << 10).await.unwrap();
        push(&node, "healthy", n, 4 << 10).await.unwrap();
    }
    node.crash().await;

    let node = Node::start(small_config(dir.path()), &table).await;
    push(&node, "healthy", 100, 4 << 10).await.unwrap();
    assert_eq!(node.visible("healthy").await.len(), 101);
    assert_eq!(push(&node, "stalled", 100, 16).await.unwrap_err().kind, Kind::Unavailable);

    *table.unwritable.lock() = None;
    while !node.ingester.core.unusable_tables.unreplayed_tenants().is_empty() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(node.visible("stalled").await.len(), 100);
}
