use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use serde_json::json;
use skald_push::{HttpClient, HttpSettings};
use skald_runtime::tls::{Trust, client_config};

use super::*;
use crate::test_server::TestServer;

#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
#[serde(default)]
struct Thing {
    metadata: Metadata,
    size: u64,
}

impl Object for Thing {
    fn metadata(&self) -> &Metadata {
        &self.metadata
    }
}

const API: &str = "/api/v1";

fn watch(server: &TestServer) -> Watch<Thing> {
    let settings = HttpSettings {
        headers: http::HeaderMap::new(),
        tls: client_config(Trust::SkipVerification, None).unwrap(),
        accept_gzip: false,
        timeout: crate::READ_TIMEOUT,
    };
    let client = Client::new(server.url().parse().unwrap(), HttpClient::new(settings).unwrap(), None);
    let selection = Selection { path: "/api/v1/things".into(), ..Selection::default() };
    Watch::new(Arc::new(client), selection)
}

fn put(server: &TestServer, name: &str, size: u64) {
    server.apply(API, "things", json!({"metadata": {"namespace": "n", "name": name}, "size": size}));
}

/// The sizes of all things by their names, as one learns them from changes.
#[derive(Default)]
struct Known(BTreeMap<String, u64>);

impl Known {
    fn take(&mut self, change: Change<Thing>) {
        match change {
            Change::All(all) => self.0 = all.into_iter().map(|t| (t.metadata.name, t.size)).collect(),
            Change::Applied(thing) => drop(self.0.insert(thing.metadata.name, thing.size)),
            Change::Deleted(thing) => drop(self.0.remove(&thing.metadata.name)),
        }
    }
}

#[tokio::test]
async fn objects_are_listed_once_and_followed_over_connections_that_end() {
    let server = TestServer::start().await;
    put(&server, "a", 1);
    let (mut watch, mut known) = (watch(&server), Known::default());
    known.take(watch.next().await);
    for size in 2..6 {
        server.disconnect();
        put(&server, "a", size);
        known.take(watch.next().await);
        assert_eq!(known.0, [("a".to_owned(), size)].into());
    }
    server.delete(API, "things", "n", "a");
    known.take(watch.next().await);
    assert_eq!(known.0, BTreeMap::new());
    let lists = server.requests().into_iter().filter(|request| !request.contains("watch=true")).count();
    assert_eq!(lists, 1);
}

#[tokio::test]
async fn a_server_that_has_forgotten_the_place_is_asked_for_all_objects() {
    let server = TestServer::start().await;
    put(&server, "gone", 1);
    let (mut watch, mut known) = (watch(&server), Known::default());
    known.take(watch.next().await);
    server.delete(API, "things", "n", "gone");
    put(&server, "new", 2);
    server.forget();
    known.take(watch.next().await);
    assert_eq!(known.0, [("new".to_owned(), 2)].into());
}

#[tokio::test]
async fn changes_that_came_together_are_taken_together_and_waiting_can_be_given_up() {
    let server = TestServer::start().await;
    let mut watch = watch(&server);
    assert_eq!(watch.next().await, Change::All(vec![]));
    let waiting = tokio::time::timeout(Duration::from_millis(20), watch.next()).await;
    assert!(waiting.is_err());
    server.disconnect();
    (0..100).for_each(|size| put(&server, "a", size));
    let mut known = Known::default();
    let mut count = 0;
    while count < 100 {
        known.take(watch.next().await);
        count += 1;
        while let Some(change) = watch.next_ready() {
            known.take(change);
            count += 1;
        }
    }
    assert_eq!(known.0, [("a".to_owned(), 99)].into());
}
