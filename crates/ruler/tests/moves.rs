//! A ruler that takes over a group knows what the one before it wrote.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(clippy::disallowed_methods, reason = "tests start tasks as they like")]

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use axum::body::Bytes;
use object_store::memory::InMemory;
use prometheus::Registry;
use skald_cluster::{Ownership, Role};
use skald_model::{Labels, Limits, Result, TenantId, TimeRange, Timestamp};
use skald_ruler::rules::parse_group;
use skald_ruler::store::{BucketRules, RuleStore as _};
use skald_ruler::{
    Config, Dependencies, Queries, QueueConfig, RemoteWriteConfig, Ruler, Sample, WriteClientConfig,
};
use skald_runtime::{SystemClock, Tasks};
use tokio::sync::mpsc;

/// The value that says that a series has ended.
const MARKER: [u8; 8] = 0x7ff0_0000_0000_0002_u64.to_le_bytes();

/// Logs in which a series has results up to a time.
struct Logs {
    ends_at: AtomicI64,
    /// The newest time for which somebody asked.
    asked: AtomicI64,
}

#[async_trait]
impl Queries for Logs {
    async fn samples(&self, _: &TenantId, _: &str, time: Timestamp, _: &str) -> Result<Vec<Sample>> {
        self.asked.fetch_max(time, Ordering::SeqCst);
        let has_result = time <= self.ends_at.load(Ordering::SeqCst);
        Ok(has_result.then(|| Sample { labels: Labels::empty(), value: 1.0 }).into_iter().collect())
    }

    async fn lines(&self, _: &TenantId, _: &str, _: TimeRange, _: usize) -> Result<Vec<String>> {
        Ok(vec![])
    }
}

/// Starts a receiver of series. Returns its address, and for each request whether it has a marker.
async fn receiver() -> (String, mpsc::UnboundedReceiver<bool>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let (sender, requests) = mpsc::unbounded_channel();
    let router = Router::new().fallback(move |body: Bytes| {
        let request = snap::raw::Decoder::new().decompress_vec(&body).unwrap();
        // The test may have ended.
        let _ = sender.send(request.windows(MARKER.len()).any(|bytes| bytes == MARKER));
        async {}
    });
    tokio::spawn(async move { axum::serve(listener, router).await });
    (url, requests)
}

/// Starts a ruler with a log of its own.
fn start(name: &str, url: &str, logs: &Arc<Logs>, store: &Arc<InMemory>) -> (Arc<Ruler>, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let queue_config = QueueConfig { batch_send_deadline: Duration::ZERO, ..QueueConfig::default() };
    let client = WriteClientConfig { url: url.to_owned(), queue_config, ..WriteClientConfig::default() };
    let mut config = Config::default();
    config.wal.dir = directory.path().to_owned();
    config.remote_write = RemoteWriteConfig {
        enabled: true,
        clients: [("receiver".to_owned(), client)].into(),
        ..RemoteWriteConfig::default()
    };
    let parts = Dependencies {
        deletes: None,
        name: name.to_owned(),
        clock: Arc::new(SystemClock),
        limits: Arc::new(Arc::new(Limits::default())),
        ownership: Ownership::of_all(Role::Ruler),
        queries: logs.clone(),
        rules: Arc::new(BucketRules::new(store.clone())),
        kubernetes: None,
        states: store.clone(),
    };
    let tasks = Tasks::new();
    let ruler = Ruler::new(&config, parts, &tasks, &Registry::new()).unwrap();
    ruler.start(&tasks);
    (ruler, directory)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_series_that_ends_while_no_ruler_runs_gets_a_marker() {
    let (url, mut requests) = receiver().await;
    let logs = Arc::new(Logs { ends_at: AtomicI64::new(i64::MAX), asked: AtomicI64::new(0) });
    let store = Arc::new(InMemory::new());
    let group = "name: g\ninterval: 100ms\nrules: [{record: r, expr: 'count_over_time({app=\"x\"}[1m])'}]\n";
    let tenant = TenantId::new("t").unwrap();
    BucketRules::new(store.clone()).set(&tenant, "ns", &parse_group(group).unwrap()).await.unwrap();

    let (first, _first_log) = start("a", &url, &logs, &store);
    // When the second evaluation has written, the first has ended.
    assert_eq!([requests.recv().await, requests.recv().await], [Some(false); 2]);
    first.stop().await;
    logs.ends_at.store(logs.asked.load(Ordering::SeqCst), Ordering::SeqCst);
    let (second, _second_log) = start("b", &url, &logs, &store);
    let has_marker = async { while !requests.recv().await.unwrap() {} };
    tokio::time::timeout(Duration::from_secs(60), has_marker).await.expect("there is no marker");
    second.stop().await;
}
