//! Checkpoint and log cleanup tests. `cargo system-test table` verifies that other engines read the results.
//!
//! `flush("i", 1)` builds a commit that adds the block `i-1` and records version 1 for the
//! writer `i` in a Delta `txn` action.

use std::time::SystemTime;

use super::*;
use crate::store::instrumented::Operation;

fn checkpoint_every(checkpoint_interval: u64) -> CatalogConfig {
    CatalogConfig { checkpoint_interval, ..Default::default() }
}

#[tokio::test]
async fn checkpoint_preserves_snapshot_and_reduces_requests() {
    let fixture = fixture(FaultConfig::default());
    let catalog = catalog_with_config(&checkpoint_every(10), fixture.store.clone());
    assert_eq!(catalog.maintain(&tenant()).await.unwrap(), MaintenanceReport::default());
    for version in 0..9 {
        catalog.commit_flush(&tenant(), &flush("i", version)).await.unwrap();
    }
    assert_eq!(catalog.maintain(&tenant()).await.unwrap(), MaintenanceReport::default());
    for version in 9..23 {
        catalog.commit_flush(&tenant(), &flush("i", version)).await.unwrap();
    }
    let base = catalog.cached(&tenant()).unwrap().load_all().await.unwrap();
    let removes = vec![block("i-3").path, block("i-4").path];
    let rewrite =
        RewriteCommit { base, removes, adds: vec![block("merged")], data_change: false, extra_txn: None };
    catalog.commit_rewrite(&tenant(), &rewrite).await.unwrap();

    let before = fixture.catalog().snapshot(&tenant()).await.unwrap();
    let report = catalog.maintain(&tenant()).await.unwrap();
    assert_eq!(report, MaintenanceReport { checkpoint: Some(23), log_files_removed: 0 });
    assert_eq!(catalog.maintain(&tenant()).await.unwrap(), MaintenanceReport::default());

    let requests = fixture.requests();
    let after = fixture.catalog().snapshot(&tenant()).await.unwrap();
    assert_eq!(after, before);
    // A new catalog reads `_last_checkpoint`, a listing of the log, the checkpoint, and the head file, in
    // which Skald records the latest committed version. Loading the one day takes another request.
    assert_eq!(fixture.requests() - requests, 5);

    catalog.commit_flush(&tenant(), &flush("i", 99)).await.unwrap();
    let latest = fixture.catalog().snapshot(&tenant()).await.unwrap();
    assert_eq!(latest, catalog.cached(&tenant()).unwrap().load_all().await.unwrap());
    assert_eq!(latest.txn("i"), Some(99));
}

#[tokio::test]
async fn checkpoint_preserves_delete_generation() {
    let fixture = fixture(FaultConfig::default());
    let catalog = catalog_with_config(&checkpoint_every(2), fixture.store.clone());
    // The delete generation is the version number of the tenant's list of delete requests. This call advances
    // it from 0 to 1.
    let committed = catalog.commit_deletes(&tenant(), 0, 1).await.unwrap();
    assert!(!committed.already_committed);
    assert_eq!((committed.table.version, committed.table.delete_generation()), (0, 1));
    catalog.commit_flush(&tenant(), &flush("i", 1)).await.unwrap();
    let retried = catalog.commit_deletes(&tenant(), 0, 1).await.unwrap();
    assert!(retried.already_committed);
    assert_eq!((retried.table.version, retried.table.delete_generation()), (1, 1));
    // The table is at generation 1, so an attempt to advance it from 0 to 2 conflicts.
    let stale = catalog.commit_deletes(&tenant(), 0, 2).await;
    assert!(matches!(stale, Err(Error::Conflict { .. })), "{stale:?}");
    catalog.commit_deletes(&tenant(), 1, 2).await.unwrap();
    assert_eq!(catalog.maintain(&tenant()).await.unwrap().checkpoint, Some(2));
    let reloaded = fixture.catalog().snapshot(&tenant()).await.unwrap();
    assert_eq!((reloaded.delete_generation(), reloaded.version), (2, 2));
}

#[tokio::test]
async fn failed_checkpoints_leave_table_intact() {
    for seed in 0..5 {
        let faults = FaultConfig { seed, error: 0.1, lost: 0.1, torn: 0.05, ..Default::default() };
        let fixture = fixture(faults);
        let catalog = catalog_with_config(&checkpoint_every(3), fixture.store.clone());
        let mut checkpoints = 0;
        for version in 0..20 {
            while catalog.commit_flush(&tenant(), &flush("i", version)).await.is_err() {}
            // Maintenance runs periodically, so failures need no retry.
            checkpoints +=
                usize::from(catalog.maintain(&tenant()).await.is_ok_and(|m| m.checkpoint.is_some()));
        }
        assert!(checkpoints > 0);
        let fresh = new_catalog(fixture.memory.clone()).snapshot(&tenant()).await.unwrap();
        assert_eq!((fresh.version, fresh.blocks.len(), fresh.txn("i")), (19, 20, Some(19)));
    }
}

#[tokio::test]
async fn checkpoints_tenant_with_special_characters() {
    let fixture = fixture(FaultConfig::default());
    let catalog = catalog_with_config(&checkpoint_every(1), fixture.store.clone());
    let tenant = TenantId::new("x_(1)!*'").unwrap();
    let committed = catalog.commit_flush(&tenant, &flush("i", 0)).await.unwrap();
    assert_eq!(catalog.maintain(&tenant).await.unwrap().checkpoint, Some(0));
    let lists = fixture.metrics.requests(Operation::Iter);
    assert_eq!(fixture.catalog().snapshot(&tenant).await.unwrap(), committed.table.load_all().await.unwrap());
    assert_eq!(fixture.metrics.requests(Operation::Iter) - lists, 1);
}

#[tokio::test]
async fn deletes_expired_log_before_checkpoint() {
    let temp = tempfile::tempdir().unwrap();
    let store = open_directory(temp.path()).await;
    let catalog = catalog_with_config(&checkpoint_every(5), store.clone());
    let log = temp.path().join("tables/fake/_delta_log");
    let mut maintained = Vec::new();
    for round in 0..3 {
        for version in 0..5 {
            catalog.commit_flush(&tenant(), &flush("i", round * 5 + version)).await.unwrap();
        }
        let old = SystemTime::now() - CatalogConfig::default().log_retention * 2;
        for file in std::fs::read_dir(&log).unwrap() {
            std::fs::File::open(file.unwrap().path()).unwrap().set_modified(old).unwrap();
        }
        maintained.push(catalog.maintain(&tenant()).await.unwrap());
    }
    // Each pair is the version of the new checkpoint and the number of deleted log files. The first round
    // deletes commits 0 to 3. Each later round deletes five commits and the previous checkpoint.
    let expected = [(4, 4), (9, 6), (14, 6)];
    let report = |(version, count)| MaintenanceReport { checkpoint: Some(version), log_files_removed: count };
    assert_eq!(maintained, expected.map(report));
    assert!(!log.join("00000000000000000000.json").exists());
    let fresh = new_catalog(store.clone()).snapshot(&tenant()).await.unwrap();
    assert_eq!(fresh, catalog.cached(&tenant()).unwrap().load_all().await.unwrap());
    assert_eq!(fresh.blocks.len(), 15);
}
