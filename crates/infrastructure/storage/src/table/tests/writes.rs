//! Tests of flush commits, rewrite commits and block uploads.
//!
//! `flush("i", 1)` builds a commit that adds the block `i-1` and records version 1 for the writer `i` in a
//! Delta `txn` action.

use bytes::Bytes;
use object_store::ObjectStoreExt;
use skald_testkit::fault::{Fault, Request};

use super::*;
use crate::store::instrumented::Operation;

#[tokio::test]
async fn first_flush_creates_table() {
    let fixture = fixture(FaultConfig::default());
    let writer = fixture.catalog();
    let reader = fixture.catalog();
    assert_eq!(*reader.snapshot(&tenant()).await.unwrap(), Snapshot::empty());

    let committed = writer.commit_flush(&tenant(), &flush("i-1", 5)).await.unwrap();
    assert!(!committed.already_committed);
    assert_eq!((committed.table.version, committed.table.txn("i-1")), (0, Some(5)));
    assert_eq!(
        writer.cached(&tenant()).unwrap().load_all().await.unwrap(),
        committed.table.load_all().await.unwrap()
    );
    assert_eq!(writer.view(&tenant()).await.unwrap().txn("i-1"), Some(5));
    assert_eq!(writer.view(&tenant()).await.unwrap().txn("i-2"), None);

    let seen = reader.snapshot(&tenant()).await.unwrap();
    assert_eq!(seen, committed.table.load_all().await.unwrap());
    let entry = seen.block(&block("i-1-5").path).unwrap();
    let new = block("i-1-5");
    assert_eq!((&entry.summary, &entry.origin, entry.date), (&new.summary, &new.origin, DATE));
    assert_eq!(*fixture.catalog().snapshot(&tenant()).await.unwrap(), *seen);
}

#[tokio::test]
async fn flush_is_idempotent() {
    let fixture = fixture(FaultConfig::default());
    let catalog = fixture.catalog();
    catalog.commit_flush(&tenant(), &flush("i", 1)).await.unwrap();
    catalog.commit_flush(&tenant(), &flush("i", 2)).await.unwrap();
    for other in [catalog, fixture.catalog()] {
        for version in [1, 2] {
            let retried = other.commit_flush(&tenant(), &flush("i", version)).await.unwrap();
            assert!(retried.already_committed);
            assert_eq!(retried.table.version, 1);
        }
    }
    let empty = FlushCommit { blocks: vec![], app_id: "j".into(), app_version: 9 };
    let committed = fixture.catalog().commit_flush(&tenant(), &empty).await.unwrap();
    assert_eq!((committed.table.version, committed.table.txn("j")), (2, Some(9)));
    assert_eq!(paths(&committed.table.load_all().await.unwrap()).len(), 2);
}

#[tokio::test]
async fn uncontended_commit_writes_only_commit_and_head_files() {
    let fixture = fixture(FaultConfig::default());
    let catalog = fixture.catalog();
    catalog.commit_flush(&tenant(), &flush("i", 1)).await.unwrap();
    let before = fixture.requests();
    catalog.commit_flush(&tenant(), &flush("i", 2)).await.unwrap();
    // The first request checks that the previous commit still exists.
    assert_eq!(fixture.requests() - before, 3);
}

/// Runs three concurrent writers with 40 flushes each, and asserts that no commit is lost or duplicated.
async fn run_concurrent_writers(store: Arc<dyn ObjectStore>) {
    let writers = (0..3).map(|w| {
        let catalog = new_catalog(store.clone());
        tokio::spawn(async move {
            for version in 0..40 {
                catalog.commit_flush(&tenant(), &flush(&format!("i-{w}"), version)).await.unwrap();
            }
        })
    });
    for writer in futures::future::join_all(writers).await {
        writer.unwrap();
    }
    let snapshot = new_catalog(store).snapshot(&tenant()).await.unwrap();
    // The 120 commits have the versions 0 to 119.
    assert_eq!(snapshot.version, 119);
    let mut expected: Vec<_> =
        (0..3).flat_map(|w| (0..40).map(move |v| block(&format!("i-{w}-{v}")).path)).collect();
    expected.sort();
    assert_eq!(paths(&snapshot), expected);
    assert!((0..3).all(|w| snapshot.txn(&format!("i-{w}")) == Some(39)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn concurrent_writers_in_memory() {
    run_concurrent_writers(Arc::new(InMemory::new())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn concurrent_writers_on_filesystem() {
    let temp = tempfile::tempdir().unwrap();
    run_concurrent_writers(open_directory(temp.path()).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn serializes_commits_within_process() {
    let fixture = fixture(FaultConfig::default());
    let catalog = Arc::new(fixture.catalog());
    let commits = (0..20).map(|n| {
        let catalog = Arc::clone(&catalog);
        tokio::spawn(async move { catalog.commit_flush(&tenant(), &flush(&format!("i-{n}"), 0)).await })
    });
    for commit in futures::future::join_all(commits).await {
        commit.unwrap().unwrap();
    }
    // Each commit writes its commit file and the head file, without a retry.
    assert_eq!(fixture.metrics.requests(Operation::Upload), 2 * 20);
    assert_eq!(catalog.cached(&tenant()).unwrap().version, 19);
}

#[tokio::test]
async fn rejects_invalid_block_before_writing() {
    let fixture = fixture(FaultConfig::default());
    let mut commit = flush("i", 1);
    commit.blocks[0].date += 1;
    let result = fixture.catalog().commit_flush(&tenant(), &commit).await;
    assert!(matches!(result, Err(Error::InvalidBlock { .. })));
    assert_eq!(fixture.requests(), 0);
}

async fn table_with_two_blocks(store: &Arc<dyn ObjectStore>) -> (Catalog, Arc<Snapshot>) {
    let catalog = new_catalog(store.clone());
    catalog.commit_flush(&tenant(), &flush("i", 1)).await.unwrap();
    let base = catalog.commit_flush(&tenant(), &flush("i", 2)).await.unwrap().table.load_all().await.unwrap();
    (catalog, base)
}

/// Builds a commit, based on the snapshot `base`, that replaces the blocks named in `removes` with those
/// named in `adds`.
fn rewrite(base: &Arc<Snapshot>, removes: &[&str], adds: &[&str]) -> RewriteCommit {
    RewriteCommit {
        base: Arc::clone(base),
        removes: removes.iter().map(|name| block(name).path).collect(),
        adds: adds.iter().map(|name| block(name)).collect(),
        data_change: adds.is_empty(),
        extra_txn: None,
    }
}

#[tokio::test]
async fn exactly_one_concurrent_rewrite_succeeds() {
    for _ in 0..10 {
        let fixture = fixture(FaultConfig::default());
        let (a, base) = table_with_two_blocks(&fixture.store).await;
        let b = fixture.catalog();
        let x = rewrite(&base, &["i-1", "i-2"], &["x"]);
        let y = rewrite(&base, &["i-1", "i-2"], &["y"]);
        let tenant = tenant();
        let (x, y) = tokio::join!(a.commit_rewrite(&tenant, &x), b.commit_rewrite(&tenant, &y));
        let winner = match (&x, &y) {
            (Ok(_), Err(Error::Conflict { .. })) => "x",
            (Err(Error::Conflict { .. }), Ok(_)) => "y",
            _ => panic!("{x:?} {y:?}"),
        };
        let snapshot = fixture.catalog().snapshot(&tenant).await.unwrap();
        assert_eq!(paths(&snapshot), [block(winner).path]);
        assert_eq!(snapshot.version, 2);
    }
}

#[tokio::test]
async fn rewrites_conflict_with_rewrites_but_not_flushes() {
    let fixture = fixture(FaultConfig::default());
    let (catalog, base) = table_with_two_blocks(&fixture.store).await;
    let other = fixture.catalog();
    other.commit_flush(&tenant(), &flush("j", 1)).await.unwrap();
    let first = rewrite(&base, &["i-1"], &["x"]);
    assert!(!catalog.commit_rewrite(&tenant(), &first).await.unwrap().already_committed);
    let restore = other.commit_restore(&tenant(), &rewrite(&base, &["i-2"], &["y"])).await;
    assert!(matches!(restore, Err(Error::Conflict { .. })), "a restore conflicts with any rewrite");
    let stale = other.commit_rewrite(&tenant(), &rewrite(&base, &["i-1", "i-2"], &["y"])).await;
    assert!(matches!(stale, Err(Error::Conflict { .. })), "{stale:?}");
    // Retrying a committed rewrite, as after a lost response, is a no-op.
    assert!(other.commit_rewrite(&tenant(), &first).await.unwrap().already_committed);
    let base = other.snapshot(&tenant()).await.unwrap();
    let removed = other.commit_rewrite(&tenant(), &rewrite(&base, &["i-2"], &[])).await.unwrap();
    assert_eq!(paths(&removed.table.load_all().await.unwrap()), [block("j-1").path, block("x").path]);
    let missing_input = other
        .commit_rewrite(&tenant(), &rewrite(&removed.table.load_all().await.unwrap(), &["i-2"], &["z"]))
        .await;
    assert!(matches!(missing_input, Err(Error::Conflict { .. })), "{missing_input:?}");
}

#[tokio::test]
async fn rewrite_refreshes_snapshot_older_than_base() {
    let fixture = fixture(FaultConfig::default());
    let other = fixture.catalog();
    other.snapshot(&tenant()).await.unwrap();
    let (_, base) = table_with_two_blocks(&fixture.store).await;
    let receipt = other.commit_rewrite(&tenant(), &rewrite(&base, &["i-1"], &["x"])).await.unwrap();
    assert_eq!(paths(&receipt.table.load_all().await.unwrap()), [block("i-2").path, block("x").path]);
}

#[tokio::test]
async fn rewrite_succeeds_after_lost_response() {
    let fixture = fixture(FaultConfig::default());
    let (catalog, base) = table_with_two_blocks(&fixture.store).await;
    // The store writes the commit file, but reports an error.
    fixture.faults.arm(Request::Put, "_delta_log", Fault::Lost);
    let receipt = catalog.commit_rewrite(&tenant(), &rewrite(&base, &["i-1"], &["x"])).await.unwrap();
    assert_eq!(receipt.table.version, 2);
    assert_eq!(paths(&receipt.table.load_all().await.unwrap()), [block("i-2").path, block("x").path]);
}

#[tokio::test]
async fn put_block_retries_and_skips_committed_blocks() {
    let fixture = fixture(FaultConfig::default());
    let catalog = fixture.catalog();
    let path = block("i-1").path;
    let location = catalog.location(&tenant(), &path);
    assert_eq!(location.as_ref(), format!("tables/fake/{path}"));
    let stored = async || fixture.memory.get(&location).await.unwrap().bytes().await.unwrap();

    // The first attempt stores only part of the file, and reports an error.
    fixture.faults.arm(Request::Put, "i-1", Fault::Torn);
    catalog.put_block(&tenant(), &path, Bytes::from_static(b"12345678")).await.unwrap();
    assert_eq!(stored().await, "12345678");
    // 40 MiB need a multipart upload.
    let large = Bytes::from((0..40u32 << 20).map(|n| (n % 251) as u8).collect::<Vec<_>>());
    fixture.faults.arm(Request::Put, "i-1", Fault::Error);
    fixture.faults.arm(Request::Put, "i-1", Fault::Lost);
    catalog.put_block(&tenant(), &path, large.clone()).await.unwrap();
    assert!(stored().await == large);

    catalog.commit_flush(&tenant(), &flush("i", 1)).await.unwrap();
    // The block is committed now, so a further upload leaves its file unchanged.
    catalog.put_block(&tenant(), &path, Bytes::from_static(b"other")).await.unwrap();
    assert!(stored().await == large);
}
