//! Fault injection tests: every acknowledged commit is applied exactly once, and nothing else is committed.
//!
//! `flush("i", 1)` builds a commit that adds the block `i-1` and records version 1 for the
//! writer `i` in a Delta `txn` action.
//!
//! Both `Fault::Error` and `Fault::Lost` make a request report an error. With `Lost`, the store has
//! nevertheless executed the request. Each call to `arm` injects one fault into the next request whose path
//! contains the given string.

use std::collections::BTreeMap;

use futures::TryStreamExt;
use object_store::ObjectStoreExt;
use object_store::path::Path;
use skald_testkit::fault::{Fault, Request};

use super::*;

/// Counts the `add` actions per path by parsing the commit files directly.
async fn count_adds(store: &InMemory) -> BTreeMap<String, usize> {
    let mut adds = BTreeMap::new();
    let log_dir = Path::from("tables/fake/_delta_log");
    let files: Vec<_> = store.list(Some(&log_dir)).try_collect().await.unwrap();
    for file in files.iter().filter(|f| f.location.as_ref().ends_with(".json")) {
        let bytes = store.get(&file.location).await.unwrap().bytes().await.unwrap();
        for line in serde_json::Deserializer::from_slice(&bytes).into_iter::<serde_json::Value>() {
            if let Some(path) = line.unwrap().pointer("/add/path").and_then(|p| p.as_str()) {
                *adds.entry(path.to_owned()).or_default() += 1;
            }
        }
    }
    adds
}

#[tokio::test]
async fn commits_exactly_once_after_lost_response() {
    for is_first_commit in [true, false] {
        let fixture = fixture(FaultConfig::default());
        let catalog = fixture.catalog();
        if !is_first_commit {
            catalog.commit_flush(&tenant(), &flush("i", 0)).await.unwrap();
        }
        fixture.faults.arm(Request::Put, "_delta_log", Fault::Lost);
        let committed = catalog.commit_flush(&tenant(), &flush("i", 1)).await.unwrap();
        assert_eq!(committed.table.version, if is_first_commit { 0 } else { 1 });
        assert_eq!(count_adds(&fixture.memory).await[&block("i-1").path], 1);
    }
}

#[tokio::test(start_paused = true)]
async fn timed_out_commit_can_be_retried() {
    for fault in [Fault::Error, Fault::Lost] {
        let fixture = fixture(FaultConfig::default());
        let catalog = fixture.catalog();
        catalog.snapshot(&tenant()).await.unwrap();
        // Arm enough faults that every attempt to write the commit or to read it back fails until the commit
        // times out.
        for request in [Request::Put, Request::Get] {
            (0..10_000).for_each(|_| fixture.faults.arm(request, "fake/_delta_log", fault));
        }
        let error = catalog.commit_flush(&tenant(), &flush("i", 1)).await.unwrap_err();
        assert!(matches!(error, Error::Unconfirmed { .. }), "{error}");
        assert!(error.to_string().contains("commit_timeout"), "{error}");
        let restarted = new_catalog(fixture.memory.clone());
        let committed = restarted.commit_flush(&tenant(), &flush("i", 1)).await.unwrap();
        assert_eq!(committed.already_committed, fault == Fault::Lost);
        assert_eq!(count_adds(&fixture.memory).await[&block("i-1").path], 1);
    }
}

#[tokio::test(start_paused = true)]
async fn canceled_commit_can_be_retried() {
    let slow = FaultConfig { slow: 1.0, max_delay: Duration::from_secs(10), ..Default::default() };
    for millis in [0, 1, 100, 1000, 5000, 9000, 15_000] {
        let fixture = fixture(slow.clone());
        let catalog = fixture.catalog();
        let tenant = tenant();
        let commit = flush("i", 1);
        let canceled = catalog.commit_flush(&tenant, &commit);
        let _ = tokio::time::timeout(Duration::from_millis(millis), canceled).await;
        catalog.commit_flush(&tenant, &commit).await.unwrap();
        assert_eq!(count_adds(&fixture.memory).await[&block("i-1").path], 1);
    }
}

/// Runs three flushing writers and one rewriting writer concurrently against a store with frequent faults.
/// Like production callers, each retries after an error.
async fn run_with_random_faults(seed: u64) {
    let max_delay = Duration::from_millis(50);
    let fixture = fixture(FaultConfig { seed, error: 0.15, lost: 0.15, torn: 0.05, slow: 0.2, max_delay });
    let flushers = (0..3).map(|w| {
        let catalog = fixture.catalog();
        async move {
            for version in 0..15 {
                let commit = flush(&format!("i-{w}"), version);
                while catalog.commit_flush(&tenant(), &commit).await.is_err() {}
                let cached = catalog.cached(&tenant()).unwrap().load_all().await.unwrap();
                assert!(cached.txn(&format!("i-{w}")) >= Some(version));
            }
        }
    });
    let rewriter = async {
        let catalog = fixture.catalog();
        let mut removed = Vec::new();
        for n in 0..10 {
            loop {
                let Ok(base) = catalog.snapshot(&tenant()).await else { continue };
                let removes: Vec<_> = base.blocks.iter().take(3).map(|b| b.path.clone()).collect();
                if removes.len() < 3 {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    continue;
                }
                let adds = vec![block(&format!("z-{n}"))];
                let commit = RewriteCommit { base, removes, adds, data_change: false, extra_txn: None };
                // Retry the same rewrite until its outcome is known.
                let is_committed = loop {
                    match catalog.commit_rewrite(&tenant(), &commit).await {
                        Ok(_) => break true,
                        Err(Error::Conflict { .. }) => break false,
                        Err(_) => {}
                    }
                };
                assert!(is_committed, "the only rewriter must not conflict");
                removed.extend(commit.removes);
                break;
            }
        }
        removed
    };
    let (_, removed) = tokio::join!(futures::future::join_all(flushers), rewriter);
    let counts = fixture.faults.counts();
    assert!(counts.error > 0 && counts.lost > 0, "{counts:?}");

    let adds = count_adds(&fixture.memory).await;
    assert!(adds.values().all(|n| *n == 1), "seed {seed}: {adds:?}");
    // Three writers commit 15 flushes each, and the rewriter commits 10 times. Each commit adds one block.
    let commit_count: usize = 3 * 15 + 10;
    assert_eq!(adds.len(), commit_count, "seed {seed}");
    let snapshot = new_catalog(fixture.memory.clone()).snapshot(&tenant()).await.unwrap();
    let mut expected: Vec<_> = adds.into_keys().filter(|path| !removed.contains(path)).collect();
    expected.sort();
    assert_eq!(paths(&snapshot), expected, "seed {seed}");
    assert_eq!(snapshot.version as usize, commit_count - 1);
}

#[tokio::test(start_paused = true)]
async fn commits_exactly_once_under_random_faults() {
    for seed in 0..25 {
        run_with_random_faults(seed).await;
    }
}
