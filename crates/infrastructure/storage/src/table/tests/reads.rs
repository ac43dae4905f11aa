//! Snapshot tests: request cost, freshness, and rejection of foreign or corrupt tables.
//!
//! `flush("i", 1)` builds a commit that adds the block `i-1` and records version 1 for the writer `i` in a
//! Delta `txn` action.

use object_store::path::Path;
use object_store::{ObjectStoreExt, PutPayload};
use skald_model::{MatchOp, Matcher, Selector, TimeRange};

use super::*;
use crate::store::instrumented::Operation;

#[tokio::test]
async fn unchanged_snapshot_costs_one_request() {
    let fixture = fixture(FaultConfig::default());
    let catalog = fixture.catalog();
    catalog.commit_flush(&tenant(), &flush("i", 1)).await.unwrap();
    for _ in 0..3 {
        let before = fixture.requests();
        let gets = fixture.metrics.requests(Operation::Get);
        catalog.snapshot(&tenant()).await.unwrap();
        assert_eq!(fixture.requests() - before, 1);
        assert_eq!(fixture.metrics.requests(Operation::Get) - gets, 1);
    }
    let before = fixture.requests();
    assert_eq!(catalog.cached(&tenant()).unwrap().version, 0);
    assert_eq!(fixture.requests(), before);
}

#[tokio::test]
async fn missing_table_refresh_costs_one_request() {
    let fixture = fixture(FaultConfig::default());
    let catalog = fixture.catalog();
    catalog.snapshot(&tenant()).await.unwrap();
    let before = fixture.requests();
    assert_eq!(catalog.snapshot(&tenant()).await.unwrap().version, NO_VERSION);
    assert_eq!(fixture.requests() - before, 1);
}

#[tokio::test]
async fn catch_up_fetches_each_commit_once() {
    let fixture = fixture(FaultConfig::default());
    let reader = fixture.catalog();
    let writer = fixture.catalog();
    reader.snapshot(&tenant()).await.unwrap();
    for version in 0..30 {
        writer.commit_flush(&tenant(), &flush("i", version)).await.unwrap();
    }
    let before = fixture.requests();
    assert_eq!(reader.snapshot(&tenant()).await.unwrap().version, 29);
    // The reader fetches commits in batches of 1, 2, 4, 8 and 16, which makes 31 requests. The last request
    // finds the end of the log.
    assert!(fixture.requests() - before <= 31);
}

#[tokio::test(start_paused = true)]
async fn coalesces_concurrent_refreshes() {
    // Add latency so that the calls overlap.
    let fixture = fixture(FaultConfig { slow: 1.0, ..Default::default() });
    let catalog = fixture.catalog();
    catalog.commit_flush(&tenant(), &flush("i", 1)).await.unwrap();
    let before = fixture.requests();
    let tenant = tenant();
    let all = futures::future::join_all((0..50).map(|_| catalog.snapshot(&tenant))).await;
    assert!(all.into_iter().all(|s| s.unwrap().version == 0));
    assert!(fixture.requests() - before <= 2);
}

#[tokio::test(start_paused = true)]
async fn reloads_stale_snapshot_after_log_cleanup() {
    let fixture = fixture(FaultConfig::default());
    let writer = fixture.catalog();
    let reader = fixture.catalog();
    writer.commit_flush(&tenant(), &flush("i", 1)).await.unwrap();
    reader.snapshot(&tenant()).await.unwrap();
    for version in 2..=4 {
        writer.commit_flush(&tenant(), &flush("i", version)).await.unwrap();
    }
    let config = CatalogConfig { checkpoint_interval: 1, ..Default::default() };
    let maintainer = catalog_with_config(&config, fixture.store.clone());
    assert_eq!(maintainer.maintain(&tenant()).await.unwrap().checkpoint, Some(3));
    // Simulate log cleanup by another process.
    for version in 0..4 {
        let path = Path::from(format!("tables/fake/_delta_log/{version:020}.json"));
        fixture.memory.delete(&path).await.unwrap();
    }
    // A cached snapshot is stale after half of the 24-hour log retention.
    tokio::time::advance(Duration::from_secs(13 * 3600)).await;
    assert!(reader.cached(&tenant()).is_none());
    assert_eq!(reader.snapshot(&tenant()).await.unwrap().version, 3);
    // An equally stale writer must not reuse the deleted versions.
    let committed = writer.commit_flush(&tenant(), &flush("i", 5)).await.unwrap();
    assert_eq!(committed.table.version, 4);
    assert_eq!(paths(&committed.table.load_all().await.unwrap()).len(), 5);
}

#[tokio::test]
async fn prunes_blocks_by_time_and_labels() {
    let fixture = fixture(FaultConfig::default());
    let catalog = fixture.catalog();
    let snapshot =
        catalog.commit_flush(&tenant(), &flush("i", 1)).await.unwrap().table.load_all().await.unwrap();
    // The only block has the values `a` and `b` for the label `app`. `found` counts the blocks in the time
    // range that may match either of two selectors, the first of which never matches.
    let found = |start, end, app| {
        let selector = |app| Selector::new(vec![Matcher::new("app", MatchOp::Equal, app).unwrap()]);
        snapshot.select(TimeRange { start, end }, &[selector("unheard-of"), selector(app)]).count()
    };
    let summary = block("x").summary;
    assert_eq!(found(summary.min_ts, summary.min_ts + 1, "a"), 1);
    assert_eq!(found(summary.min_ts, summary.min_ts + 1, "z"), 0);
    assert_eq!(found(summary.min_ts - 5, summary.min_ts, "a"), 0);
    assert_eq!(found(summary.max_ts, i64::MAX, "b"), 1);
    assert_eq!(found(summary.max_ts + 1, i64::MAX, "b"), 0);
    assert_eq!(snapshot.select(TimeRange::ALL, &[]).count(), 1, "empty selectors must match all blocks");
}

#[tokio::test]
async fn lists_tenant_directories() {
    let fixture = fixture(FaultConfig::default());
    let catalog = fixture.catalog();
    assert!(catalog.tenants().await.unwrap().is_empty());
    let names = ["!*'()-_.", "a.b", "fake"];
    for name in names {
        let tenant = TenantId::new(name).unwrap();
        catalog.commit_flush(&tenant, &flush("i", 1)).await.unwrap();
    }
    let found = catalog.tenants().await.unwrap();
    assert_eq!(found.iter().map(TenantId::as_str).collect::<Vec<_>>(), names);
}

#[tokio::test]
async fn reloads_evicted_snapshots() {
    let fixture = fixture(FaultConfig::default());
    let config = CatalogConfig { snapshot_cache_bytes: 8000, ..Default::default() };
    let catalog = catalog_with_config(&config, fixture.store);
    let tenants: Vec<_> = (0..20).map(|n| TenantId::new(&format!("t{n}")).unwrap()).collect();
    for round in 0..3 {
        for tenant in &tenants {
            let committed = catalog.commit_flush(tenant, &flush("i", round)).await.unwrap();
            assert_eq!(committed.table.version, round);
        }
    }
    for tenant in &tenants {
        assert_eq!(catalog.snapshot(tenant).await.unwrap().blocks.len(), 3);
    }
}

/// Writes `lines` as commit 0. Asserts that every operation fails with an error containing `message` and
/// writes nothing.
#[track_caller]
fn assert_rejected(lines: &[&str], message: &str) {
    let check = async {
        let fixture = fixture(FaultConfig::default());
        let path = Path::from(format!("tables/fake/_delta_log/{:020}.json", 0));
        fixture.memory.put(&path, PutPayload::from(lines.join("\n"))).await.unwrap();
        let catalog = fixture.catalog();
        let block = block("i-1");
        for _ in 0..2 {
            let errors = [
                catalog.snapshot(&tenant()).await.unwrap_err(),
                catalog.commit_flush(&tenant(), &flush("i", 1)).await.unwrap_err(),
                catalog.put_block(&tenant(), &block.path, "x".into()).await.unwrap_err(),
                catalog.maintain(&tenant()).await.unwrap_err(),
            ];
            for error in errors {
                assert!(error.to_string().contains(message), "{error}");
                assert!(error.to_string().contains("tables/fake"), "{error}");
            }
        }
        assert_eq!(fixture.metrics.requests(Operation::Upload), 0);
    };
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(check);
}

const PROTOCOL: &str = r#"{"protocol":{"minReaderVersion":1,"minWriterVersion":2}}"#;

fn metadata(schema: &str, configuration: &str) -> String {
    let fields = serde_json::to_string(schema).unwrap();
    format!(
        r#"{{"metaData":{{"id":"1","format":{{"provider":"parquet","options":{{}}}},"schemaString":{fields},"partitionColumns":["date"],"configuration":{configuration}}}}}"#
    )
}

#[test]
fn rejects_foreign_tables() {
    let schema = r#"{"type":"struct","fields":[{"name":"id","type":"long","nullable":true,"metadata":{}}]}"#;
    assert_rejected(&[PROTOCOL, &metadata(schema, "{}")], "missing table property skald.format");
    assert_rejected(
        &[PROTOCOL, &metadata(schema, r#"{"skald.format":"3"}"#)],
        "skald.format: expected \"1\" or \"2\", got \"3\"",
    );
    assert_rejected(&[PROTOCOL, &metadata(schema, r#"{"skald.format":"1"}"#)], "got (id long)");
    assert_rejected(
        &[r#"{"protocol":{"minReaderVersion":3,"minWriterVersion":7}}"#],
        "unsupported Delta protocol: reader 3",
    );
    assert_rejected(
        &[
            r#"{"protocol":{"minReaderVersion":1,"minWriterVersion":7,"writerFeatures":["skaldBlocks","rowTracking"]}}"#,
        ],
        "no writer feature but skaldBlocks",
    );
    assert_rejected(&[PROTOCOL], "no metadata");
    assert_rejected(&["{\"meta"], "commit 0");
}

#[tokio::test]
async fn reports_file_added_by_other_writer() {
    let fixture = fixture(FaultConfig::default());
    let writer = fixture.catalog();
    let reader = fixture.catalog();
    writer.commit_flush(&tenant(), &flush("i", 1)).await.unwrap();
    reader.snapshot(&tenant()).await.unwrap();
    let path = Path::from(format!("tables/fake/_delta_log/{:020}.json", 1));
    let add = r#"{"add":{"path":"date=2024-10-04/part-0.parquet","partitionValues":{"date":"2024-10-04"},"size":1,"modificationTime":1,"dataChange":true}}"#;
    fixture.memory.put(&path, add.into()).await.unwrap();
    let error = reader.snapshot(&tenant()).await.unwrap_err();
    assert!(error.to_string().contains("part-0.parquet was not written by Skald"), "{error}");
}

#[tokio::test]
async fn reports_missing_commit() {
    let fixture = fixture(FaultConfig::default());
    let writer = fixture.catalog();
    for version in 0..3 {
        writer.commit_flush(&tenant(), &flush("i", version)).await.unwrap();
    }
    let path = Path::from(format!("tables/fake/_delta_log/{:020}.json", 1));
    fixture.memory.delete(&path).await.unwrap();
    let error = fixture.catalog().snapshot(&tenant()).await.unwrap_err();
    assert!(error.to_string().contains("commit 1 is missing"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn standalone_queries_share_concurrent_load() {
    let fixture = fixture(FaultConfig { slow: 1.0, ..Default::default() });
    fixture.catalog().commit_flush(&tenant(), &flush("i", 1)).await.unwrap();
    let count_requests = async |queries: usize| {
        let standalone = fixture.catalog().into_standalone(CODEC);
        let tenant = tenant();
        let before = fixture.requests();
        let queries = futures::future::join_all((0..queries).map(|_| standalone.view_for_query(&tenant)));
        let (first, others) = tokio::join!(standalone.snapshot(&tenant), queries);
        assert!(first.is_ok() && others.into_iter().all(|s| s.unwrap().version == 0));
        fixture.requests() - before
    };
    // Three queries that arrive while the table is being loaded cause no additional requests.
    assert_eq!(count_requests(3).await, count_requests(0).await);
}

#[tokio::test(start_paused = true)]
async fn standalone_queries_use_cached_snapshot() {
    let fixture = fixture(FaultConfig::default());
    let standalone = fixture.catalog().into_standalone(CODEC);
    let tool = fixture.catalog();
    standalone.commit_flush(&tenant(), &flush("i", 1)).await.unwrap();
    let before = fixture.requests();
    assert_eq!(standalone.view_for_query(&tenant()).await.unwrap().version, 0);
    assert_eq!(fixture.requests(), before);
    tool.commit_flush(&tenant(), &flush("tool", 1)).await.unwrap();
    // A standalone process, the only expected writer, looks for external commits after 30 seconds.
    tokio::time::advance(Duration::from_secs(31)).await;
    assert_eq!(standalone.view_for_query(&tenant()).await.unwrap().version, 1);
    standalone.commit_flush(&tenant(), &flush("i", 2)).await.unwrap();
    let snapshot = standalone.view_for_query(&tenant()).await.unwrap();
    assert_eq!(snapshot.version, 2, "own commits must be visible immediately");
}

#[tokio::test(start_paused = true)]
async fn standalone_queries_see_last_commit_of_replaced_process() {
    let fixture = fixture(FaultConfig::default());
    let old = fixture.catalog().into_standalone(CODEC);
    let new = fixture.catalog().into_standalone(CODEC);
    new.set_shared(true);
    old.commit_flush(&tenant(), &flush("old", 1)).await.unwrap();
    assert_eq!(new.view_for_query(&tenant()).await.unwrap().version, 0);

    old.commit_flush(&tenant(), &flush("old", 2)).await.unwrap();
    tokio::time::advance(Duration::from_secs(1)).await;
    new.set_shared(false);
    assert_eq!(new.view_for_query(&tenant()).await.unwrap().version, 1);

    let before = fixture.requests();
    tokio::time::advance(Duration::from_secs(1)).await;
    new.set_shared(false);
    new.view_for_query(&tenant()).await.unwrap();
    assert_eq!(fixture.requests(), before);
}
