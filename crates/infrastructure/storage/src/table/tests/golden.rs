//! Compatibility tests against a golden Delta log that delta-rs (`deltalake-core`) wrote. It shows that Skald writes
//! the same commits, and reads the checkpoints of other engines, which have no checksum.
//!
//! `flush("i", 1)` builds a commit that adds the block `i-1` and records version 1 for the
//! writer `i` in a Delta `txn` action.

use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use serde_json::Value;

use super::*;

const FIRST_COMMIT: &str = include_str!("golden/00000000000000000000.json");
const REWRITE: &str = include_str!("golden/00000000000000000004.json");
const LOG: [(&str, &[u8]); 3] = [
    (
        "00000000000000000005.checkpoint.parquet",
        include_bytes!("golden/00000000000000000005.checkpoint.parquet"),
    ),
    ("00000000000000000006.json", include_bytes!("golden/00000000000000000006.json")),
    ("_last_checkpoint", include_bytes!("golden/_last_checkpoint")),
];

async fn golden_store() -> Arc<InMemory> {
    let store = Arc::new(InMemory::new());
    for (name, content) in LOG {
        let path = Path::from(format!("tables/fake/_delta_log/{name}"));
        store.put(&path, content.into()).await.unwrap();
    }
    store
}

#[tokio::test]
async fn reads_and_extends_delta_rs_log() {
    let store = golden_store().await;
    let config = CatalogConfig { checkpoint_interval: 1, ..Default::default() };
    let catalog = catalog_with_config(&config, store.clone());
    let snapshot = catalog.snapshot(&tenant()).await.unwrap();
    let expected = ["i-0", "i-3", "j-1", "merged"].map(|name| block(name).path);
    assert_eq!((snapshot.version, paths(&snapshot)), (6, expected.iter().map(String::as_str).collect()));
    // The golden log records `txn` versions for two writers, and says that version 3 of the tenant's list of
    // delete requests is current.
    assert_eq!((snapshot.txn("i"), snapshot.txn("j"), snapshot.delete_generation()), (Some(3), Some(1), 3));
    assert_eq!(snapshot.blocks[0].summary, block("i-0").summary);

    catalog.set_protecting(false);
    let committed = catalog.commit_flush(&tenant(), &flush("i", 4)).await.unwrap();
    assert_eq!(catalog.maintain(&tenant()).await.unwrap().checkpoint, Some(7));
    assert_eq!(
        new_catalog(store).snapshot(&tenant()).await.unwrap(),
        committed.table.load_all().await.unwrap()
    );
}

/// Parses the actions of a commit, stripping null and nondeterministic fields, and the version of the writer.
fn normalize(commit: &str) -> Vec<Value> {
    fn strip(value: &mut Value) {
        if let Value::Object(fields) = value {
            let nondeterministic = [
                "timestamp",
                "engineInfo",
                "id",
                "createdTime",
                "modificationTime",
                "deletionTimestamp",
                "lastUpdated",
                "actions",
                "skaldChecksum",
            ];
            fields.retain(|name, value| !value.is_null() && !nondeterministic.contains(&name.as_str()));
            fields.values_mut().for_each(strip);
        }
    }
    let mut actions: Vec<Value> = commit.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    actions.iter_mut().for_each(strip);

    // The golden log has no metadata slots.
    for text in actions.iter_mut().filter_map(|action| action.pointer_mut("/metaData/schemaString")) {
        let mut schema: Value = serde_json::from_str(text.as_str().unwrap()).unwrap();
        let columns = schema["fields"].as_array_mut().unwrap();
        columns.retain(|column| !column["name"].as_str().unwrap().starts_with("metadata_"));
        *text = schema;
    }
    actions
}

#[tokio::test]
async fn commits_match_delta_rs_output() {
    let store = Arc::new(InMemory::new());
    let catalog = new_catalog(store.clone());
    catalog.set_protecting(false);
    for version in 0..4 {
        catalog.commit_flush(&tenant(), &flush("i", version)).await.unwrap();
    }
    let base = catalog.cached(&tenant()).unwrap().load_all().await.unwrap();
    let removes = vec![block("i-1").path, block("i-2").path];
    let rewrite =
        RewriteCommit { base, removes, adds: vec![block("merged")], data_change: false, extra_txn: None };
    catalog.commit_rewrite(&tenant(), &rewrite).await.unwrap();
    for (version, expected) in [(0, FIRST_COMMIT), (4, REWRITE)] {
        let path = Path::from(format!("tables/fake/_delta_log/{version:020}.json"));
        let commit = store.get(&path).await.unwrap().bytes().await.unwrap();
        assert_eq!(normalize(str::from_utf8(&commit).unwrap()), normalize(expected));
    }
}
