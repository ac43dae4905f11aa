//! Checkpoints and the log behind them. That other engines read them is checked by `cargo system-test table`.

use std::time::SystemTime;

use super::*;
use crate::store::instrumented::Operation;

fn every(checkpoint_interval: u64) -> CatalogConfig {
    CatalogConfig { checkpoint_interval, ..Default::default() }
}

#[tokio::test]
async fn a_checkpoint_changes_nothing_but_the_cost() {
    let rig = rig(FaultConfig::default());
    let catalog = catalog_with(&every(10), rig.store.clone());
    assert_eq!(catalog.maintain(&tenant()).await.unwrap(), Maintenance::default());
    for version in 0..9 {
        catalog.commit_flush(&tenant(), &flush("i", version)).await.unwrap();
    }
    assert_eq!(catalog.maintain(&tenant()).await.unwrap(), Maintenance::default());
    for version in 9..23 {
        catalog.commit_flush(&tenant(), &flush("i", version)).await.unwrap();
    }
    let base = catalog.cached(&tenant()).unwrap();
    let removes = vec![block("i-3").path, block("i-4").path];
    let rewrite =
        RewriteCommit { base, removes, adds: vec![block("merged")], data_change: false, note: None };
    catalog.commit_rewrite(&tenant(), &rewrite).await.unwrap();

    let before = catalog_on(rig.store.clone()).snapshot(&tenant()).await.unwrap();
    let done = catalog.maintain(&tenant()).await.unwrap();
    assert_eq!(done, Maintenance { checkpoint: Some(23), log_files_removed: 0 });
    assert_eq!(catalog.maintain(&tenant()).await.unwrap(), Maintenance::default());

    let requests = rig.metrics.requests_total();
    let after = catalog_on(rig.store.clone()).snapshot(&tenant()).await.unwrap();
    assert_eq!(after, before);
    // The hint, the head, the listing and the checkpoint.
    assert_eq!(rig.metrics.requests_total() - requests, 4);

    catalog.commit_flush(&tenant(), &flush("i", 99)).await.unwrap();
    let newest = catalog_on(rig.store.clone()).snapshot(&tenant()).await.unwrap();
    assert_eq!(newest, catalog.cached(&tenant()).unwrap());
    assert_eq!(newest.txn("i"), Some(99));
}

#[tokio::test]
async fn the_generation_of_delete_requests_outlives_checkpoints() {
    let rig = rig(FaultConfig::default());
    let catalog = catalog_with(&every(2), rig.store.clone());
    let committed = catalog.commit_deletes(&tenant(), 0, 1).await.unwrap();
    assert!(!committed.already);
    assert_eq!((committed.snapshot.version, committed.snapshot.deletes()), (0, 1));
    catalog.commit_flush(&tenant(), &flush("i", 1)).await.unwrap();
    let again = catalog.commit_deletes(&tenant(), 0, 1).await.unwrap();
    assert!(again.already);
    assert_eq!((again.snapshot.version, again.snapshot.deletes()), (1, 1));
    // Made from a list that does not count any more.
    let late = catalog.commit_deletes(&tenant(), 0, 2).await;
    assert!(matches!(late, Err(Error::Conflict { .. })), "{late:?}");
    catalog.commit_deletes(&tenant(), 1, 2).await.unwrap();
    assert_eq!(catalog.maintain(&tenant()).await.unwrap().checkpoint, Some(2));
    let anew = catalog_on(rig.store.clone()).snapshot(&tenant()).await.unwrap();
    assert_eq!((anew.deletes(), anew.version), (2, 2));
}

#[tokio::test]
async fn checkpoints_that_fail_harm_nothing() {
    for seed in 0..5 {
        let weather = FaultConfig { seed, error: 0.1, lost: 0.1, torn: 0.05, ..Default::default() };
        let rig = rig(weather);
        let catalog = catalog_with(&every(3), rig.store.clone());
        let mut checkpoints = 0;
        for version in 0..20 {
            while catalog.commit_flush(&tenant(), &flush("i", version)).await.is_err() {}
            // Whoever keeps a table comes round again; errors may stay errors.
            checkpoints +=
                usize::from(catalog.maintain(&tenant()).await.is_ok_and(|m| m.checkpoint.is_some()));
        }
        assert!(checkpoints > 0);
        let calm: Arc<dyn ObjectStore> = rig.memory.clone();
        let fresh = catalog_on(calm.clone()).snapshot(&tenant()).await.unwrap();
        assert_eq!((fresh.version, fresh.blocks.len(), fresh.txn("i")), (19, 20, Some(19)));
    }
}

#[tokio::test]
async fn odd_tenant_names_can_be_checkpointed() {
    let rig = rig(FaultConfig::default());
    let catalog = catalog_with(&every(1), rig.store.clone());
    let tenant = TenantId::new("x_(1)!*'").unwrap();
    let committed = catalog.commit_flush(&tenant, &flush("i", 0)).await.unwrap();
    assert_eq!(catalog.maintain(&tenant).await.unwrap().checkpoint, Some(0));
    let lists = rig.metrics.requests(Operation::Iter);
    assert_eq!(catalog_on(rig.store.clone()).snapshot(&tenant).await.unwrap(), committed.snapshot);
    assert_eq!(rig.metrics.requests(Operation::Iter) - lists, 1);
}

#[tokio::test]
async fn the_log_behind_a_checkpoint_is_removed_once_old() {
    let temp = tempfile::tempdir().unwrap();
    let config = crate::store::StoreConfig {
        filesystem: Some(crate::store::FilesystemConfig { directory: temp.path().into() }),
        ..Default::default()
    };
    let store = crate::store::open(&config, &Registry::new()).await.unwrap();
    let catalog = catalog_with(&every(5), store.clone());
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
    let expected = [(4, 4), (9, 6), (14, 6)];
    assert_eq!(
        maintained,
        expected
            .map(|(version, log_files_removed)| Maintenance { checkpoint: Some(version), log_files_removed })
    );
    assert!(!log.join("00000000000000000000.json").exists());
    let fresh = catalog_on(store.clone()).snapshot(&tenant()).await.unwrap();
    assert_eq!(fresh, catalog.cached(&tenant()).unwrap());
    assert_eq!(fresh.blocks.len(), 15);
}
