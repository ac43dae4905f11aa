//! Tests of delete lists under concurrent updates and crashes.
//!
//! A writer stores each generation of a delete list as a new file, and then commits it to the Delta log.

use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};
use prometheus::Registry;
use skald_storage::table::CatalogConfig;

use super::*;
use crate::requests::DeleteRequest;

/// Returns the path of the delete list with the version number `generation`.
fn location(generation: u64) -> Path {
    format!("tables/t/_skald/deletes/{generation:010}.json").into()
}

fn tenant() -> TenantId {
    TenantId::new("t").unwrap()
}

fn open_lists(store: &Arc<InMemory>) -> DeleteLists {
    let store: Arc<dyn ObjectStore> = store.clone();
    DeleteLists::new(Arc::new(
        Catalog::new(&CatalogConfig::default(), store, "tables", &Registry::new()).unwrap(),
    ))
}

fn request(id: &str) -> DeleteRequest {
    let query = r#"{app="a"}"#.into();
    DeleteRequest {
        id: id.into(),
        query,
        start: 0,
        end: 9,
        created: 5,
        is_open_ended: false,
        fence: None,
        generation: 0,
        processed: None,
    }
}

async fn add(lists: &DeleteLists, id: &str) -> Result<()> {
    lists.update(&tenant(), |loaded| loaded.list.with_request(request(id), 5)).await
}

async fn ids(lists: &DeleteLists) -> Vec<String> {
    let snapshot = lists.catalog().snapshot(&tenant()).await.unwrap();
    let loaded = lists.for_snapshot(&tenant(), &snapshot).await.unwrap().unwrap_or_default();
    loaded.list.requests.iter().map(|r| r.id.clone()).collect()
}

#[tokio::test]
async fn request_is_visible_in_next_snapshot() {
    let store = Arc::new(InMemory::new());
    let one = open_lists(&store);
    let other = open_lists(&store);
    assert_eq!(ids(&other).await, [] as [String; 0]);
    add(&one, "a").await.unwrap();
    add(&other, "b").await.unwrap();
    assert_eq!(ids(&one).await, ["a", "b"]);
    assert_eq!(ids(&other).await, ["a", "b"]);
    let snapshot = one.catalog().snapshot(&tenant()).await.unwrap();
    assert_eq!((snapshot.delete_generation(), snapshot.version, snapshot.blocks.len()), (2, 1, 0));
}

#[tokio::test]
async fn concurrent_updates_lose_no_requests() {
    let store = Arc::new(InMemory::new());
    let processes: Vec<_> = (0..4).map(|_| Arc::new(open_lists(&store))).collect();
    let tasks = (0..12).map(|i| {
        let lists = processes[i % 4].clone();
        tokio::spawn(async move { add(&lists, &format!("{i:02}")).await })
    });
    for task in tasks.collect::<Vec<_>>() {
        task.await.unwrap().unwrap();
    }
    let mut found = ids(&processes[0]).await;
    found.sort();
    assert_eq!(found, (0..12).map(|i| format!("{i:02}")).collect::<Vec<_>>());
}

/// A list whose writer crashed before the commit must never take effect. Its request was not acknowledged,
/// and blocks written since then may mix entries from before and after the request, so applying it late would
/// delete both.
#[tokio::test]
async fn ignores_uncommitted_list() {
    let store = Arc::new(InMemory::new());
    let lists = open_lists(&store);
    add(&lists, "a").await.unwrap();
    // Two writers crash after creating their lists, before the commit.
    let next = DeleteList::default().with_request(request("a"), 5).unwrap().unwrap();
    let uncommitted = next.with_request(request("dead"), 5).unwrap().unwrap();
    for generation in [uncommitted.generation, uncommitted.generation + 1] {
        let path = location(generation);
        let uncommitted = uncommitted.clone().renumbered(generation);
        store.put(&path, serde_json::to_vec(&uncommitted).unwrap().into()).await.unwrap();
    }
    assert_eq!(ids(&lists).await, ["a"]);
    add(&lists, "b").await.unwrap();
    assert_eq!(ids(&lists).await, ["a", "b"]);
    // If one of those writers had only been slow, its late commit would fail, because the list that it was
    // based on is no longer current.
    let stale = lists.catalog().commit_deletes(&tenant(), next.generation, uncommitted.generation).await;
    assert!(matches!(stale, Err(table::Error::Conflict { .. })), "{stale:?}");
    let snapshot = lists.catalog().snapshot(&tenant()).await.unwrap();
    let loaded = lists.for_snapshot(&tenant(), &snapshot).await.unwrap().unwrap();
    // `b` has generation 4, because the uncommitted files occupy 2 and 3.
    assert_eq!(loaded.list.requests.iter().map(|r| r.generation).collect::<Vec<_>>(), [1, 4]);
}

/// The list file already exists, as after a put whose response was lost.
#[tokio::test]
async fn retry_after_lost_response_is_idempotent() {
    let store = Arc::new(InMemory::new());
    let lists = open_lists(&store);
    let next = DeleteList::default().with_request(request("a"), 5).unwrap().unwrap();
    store.put(&location(1), next.encode().into()).await.unwrap();
    add(&lists, "a").await.unwrap();
    assert_eq!(ids(&lists).await, ["a"]);
}

#[tokio::test]
async fn vacuums_superseded_lists() {
    let store = Arc::new(InMemory::new());
    let lists = open_lists(&store);
    for i in 0..4 {
        add(&lists, &i.to_string()).await.unwrap();
    }
    // Generation 4 is current. Vacuum deletes only the lists that were superseded before the Unix second in
    // the last argument.
    lists.catalog().vacuum_delete_lists(&tenant(), 4, 0).await.unwrap();
    assert!(store.get(&location(1)).await.is_ok(), "a recently superseded list must be kept");
    // Each list is stored twice, and vacuum restores a lost copy of the current one.
    store.delete(&location(4)).await.unwrap();
    lists.catalog().vacuum_delete_lists(&tenant(), 4, i64::MAX).await.unwrap();
    assert!(store.get(&location(3)).await.is_err());
    assert!(store.get(&location(4)).await.is_ok());
}

#[tokio::test]
async fn reports_missing_or_corrupt_list() {
    let store = Arc::new(InMemory::new());
    let lists = open_lists(&store);
    // Advance from generation 0 to 3 without storing a list.
    lists.catalog().commit_deletes(&tenant(), 0, 3).await.unwrap();
    let snapshot = lists.catalog().snapshot(&tenant()).await.unwrap();
    let error = lists.for_snapshot(&tenant(), &snapshot).await.unwrap_err();
    assert!(error.message.contains("tables/t") && error.message.contains("0000000003.json"), "{error}");
    store.put(&location(3), "{".into()).await.unwrap();
    let error = lists.for_snapshot(&tenant(), &snapshot).await.unwrap_err();
    assert_eq!(error.kind, skald_model::Kind::Internal);
}
