//! Tests of [`Watch`] against the in-memory API server.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use serde_json::json;
use skald_testkit::kubernetes::TestServer;

use super::*;
use crate::Metadata;

#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
#[serde(default)]
struct Widget {
    metadata: Metadata,
    size: u64,
}

impl Object for Widget {
    fn metadata(&self) -> &Metadata {
        &self.metadata
    }
}

const API: &str = "/api/v1";

fn watch(server: &TestServer) -> Watch<Widget> {
    let config = kube::Config::new(server.url().parse().unwrap());
    Watch::new(config.try_into().unwrap(), &Selection::new("v1", "widgets"))
}

fn put(server: &TestServer, name: &str, size: u64) {
    server.apply(API, "widgets", json!({"metadata": {"namespace": "n", "name": name}, "size": size}));
}

/// Object sizes by name, as reconstructed from the watch.
#[derive(Default)]
struct Store(BTreeMap<String, u64>);

impl Store {
    fn apply(&mut self, change: Change<Widget>) {
        match change {
            Change::All(all) => self.0 = all.into_iter().map(|t| (t.metadata.name, t.size)).collect(),
            Change::Applied(widget) => drop(self.0.insert(widget.metadata.name, widget.size)),
            Change::Deleted(widget) => drop(self.0.remove(&widget.metadata.name)),
        }
    }
}

#[tokio::test]
async fn lists_once_and_resumes_after_disconnect() {
    let server = TestServer::start().await;
    put(&server, "a", 1);
    let mut watch = watch(&server);
    let mut store = Store::default();
    store.apply(watch.next().await);
    for size in 2..6 {
        server.disconnect();
        put(&server, "a", size);
        store.apply(watch.next().await);
        assert_eq!(store.0, [("a".to_owned(), size)].into());
    }
    server.delete(API, "widgets", "n", "a");
    store.apply(watch.next().await);
    assert_eq!(store.0, BTreeMap::new());
    let lists = server.requests().into_iter().filter(|request| !request.contains("watch=true")).count();
    assert_eq!(lists, 1);
    assert!(server.requests()[0].contains("resourceVersion=0"), "the first list is served from the cache");
}

#[tokio::test]
async fn relists_when_resource_version_expires() {
    let server = TestServer::start().await;
    put(&server, "gone", 1);
    let mut watch = watch(&server);
    let mut store = Store::default();
    store.apply(watch.next().await);
    server.delete(API, "widgets", "n", "gone");
    put(&server, "new", 2);
    server.compact();
    store.apply(watch.next().await);
    assert_eq!(store.0, [("new".to_owned(), 2)].into());
}

#[tokio::test]
async fn batches_ready_changes_and_is_cancel_safe() {
    let server = TestServer::start().await;
    let mut watch = watch(&server);
    assert_eq!(watch.next().await, Change::All(vec![]));
    let waiting = tokio::time::timeout(Duration::from_millis(20), watch.next()).await;
    assert!(waiting.is_err());
    server.disconnect();
    (0..100).for_each(|size| put(&server, "a", size));
    let mut store = Store::default();
    let mut count = 0;
    while count < 100 {
        store.apply(watch.next().await);
        count += 1;
        while let Some(change) = watch.next_ready() {
            store.apply(change);
            count += 1;
        }
    }
    assert_eq!(store.0, [("a".to_owned(), 99)].into());
}
