//! Rule group handover: the new owner writes stale markers for series that the previous owner wrote, and a ruler that
//! was cut off does not repeat the evaluations of the one that took over.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use axum::body::Bytes;
use object_store::memory::InMemory;
use prometheus::Registry;
use skald_cluster::{Ownership, Role, Topology, View};
use skald_model::{LabelPolicy, Labels, Limits, Result, TenantId, TimeRange, Timestamp};
use skald_ruler::rules::parse_group;
use skald_ruler::store::{BucketRuleStore, RuleStore as _};
use skald_ruler::{Config, Dependencies, QueryClient, QueueConfig, Ruler, Sample, WriteClientConfig};
use skald_runtime::{SystemClock, Tasks};
use tokio::sync::{mpsc, oneshot};

/// Prometheus' stale NaN, as encoded in protobuf.
const STALE_MARKER: [u8; 8] = 0x7ff0_0000_0000_0002_u64.to_le_bytes();

/// Returns one series for queries up to `ends_at`, and none afterward.
struct MockQueryClient {
    ends_at: AtomicI64,
    /// The highest timestamp queried so far.
    last_query_time: AtomicI64,
}

#[async_trait]
impl QueryClient for MockQueryClient {
    async fn samples(
        &self,
        _: &TenantId,
        _: &LabelPolicy,
        _: &str,
        time: Timestamp,
        _: &str,
    ) -> Result<Vec<Sample>> {
        self.last_query_time.fetch_max(time, Ordering::SeqCst);
        let has_result = time <= self.ends_at.load(Ordering::SeqCst);
        Ok(has_result.then(|| Sample { labels: Labels::empty(), value: 1.0 }).into_iter().collect())
    }

    async fn lines(
        &self,
        _: &TenantId,
        _: &LabelPolicy,
        _: &str,
        _: TimeRange,
        _: usize,
    ) -> Result<Vec<String>> {
        Ok(vec![])
    }
}

/// Starts a remote write endpoint. Returns its URL and a channel that reports whether each request contains a
/// stale marker.
async fn start_mock_endpoint() -> (String, mpsc::UnboundedReceiver<bool>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let (sender, requests) = mpsc::unbounded_channel();
    let router = Router::new().fallback(move |body: Bytes| {
        let request = snap::raw::Decoder::new().decompress_vec(&body).unwrap();
        // The test may already have dropped the receiver.
        let _ = sender.send(request.windows(STALE_MARKER.len()).any(|bytes| bytes == STALE_MARKER));
        async {}
    });
    tokio::spawn(async move { axum::serve(listener, router).await });
    (url, requests)
}

struct TestRuler {
    ruler: Arc<Ruler>,
    topology: Arc<Topology>,
    registry: Registry,
    _wal: tempfile::TempDir,
}

impl TestRuler {
    /// Leaves the ring, as a cluster member does before it stops, and waits until the group is given up.
    async fn leave(&self) {
        self.topology.publish(View::new(Vec::new(), Vec::new(), 1));
        while self.registry.gather().iter().any(|family| family.name().ends_with("rule_group_rules")) {
            tokio::task::yield_now().await;
        }
    }
}

/// Starts a ruler with its own WAL directory.
fn start_ruler(
    name: &str,
    url: &str,
    query_client: &Arc<impl QueryClient>,
    store: &Arc<InMemory>,
) -> TestRuler {
    let directory = tempfile::tempdir().unwrap();
    let queue_config = QueueConfig { batch_send_deadline: Duration::ZERO, ..QueueConfig::default() };
    let client = WriteClientConfig { url: url.into(), queue_config, ..WriteClientConfig::default() };
    let mut config = Config::default();
    config.wal.dir = directory.path().to_owned();
    config.remote_write.enabled = true;
    config.remote_write.clients = [("receiver".to_owned(), client)].into();

    let view = View::new(Vec::new(), Vec::new(), 1).with_active(Role::Ruler, vec![name.to_owned()]);
    let topology = Topology::new(view);
    let dependencies = Dependencies {
        feed: None,
        transport: None,
        accounts: None,
        ui: Default::default(),
        deletes: None,
        name: name.to_owned(),
        clock: Arc::new(SystemClock),
        limits: Arc::new(Arc::new(Limits::default())),
        ownership: Ownership::new(topology.clone(), Role::Ruler, name.to_owned()),
        query_client: query_client.clone(),
        rules: Arc::new(BucketRuleStore::new(store.clone())),
        kubernetes: None,
        state_storage: store.clone(),
    };

    let registry = Registry::new();
    let tasks = Tasks::new();
    let ruler = Ruler::new(&config, dependencies, &tasks, &registry).unwrap();
    ruler.start(&tasks);
    TestRuler { ruler, topology, registry, _wal: directory }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_stale_marker_after_handover() {
    let (url, mut requests) = start_mock_endpoint().await;
    let query_client =
        Arc::new(MockQueryClient { ends_at: AtomicI64::new(i64::MAX), last_query_time: AtomicI64::new(0) });
    let store = Arc::new(InMemory::new());
    let group = "name: g\ninterval: 100ms\nrules: [{record: r, expr: 'count_over_time({app=\"x\"}[1m])'}]\n";
    let tenant = TenantId::new("t").unwrap();
    BucketRuleStore::new(store.clone())
        .set(&tenant, "ns", &parse_group(group).unwrap(), &Default::default())
        .await
        .unwrap();

    let first = start_ruler("a", &url, &query_client, &store);
    // The second write proves that the first evaluation has completed.
    assert_eq!([requests.recv().await, requests.recv().await], [Some(false); 2]);
    first.leave().await;
    first.ruler.stop().await;
    query_client.ends_at.store(query_client.last_query_time.load(Ordering::SeqCst), Ordering::SeqCst);
    let second = start_ruler("b", &url, &query_client, &store);
    let wait_for_marker = async { while !requests.recv().await.unwrap() {} };
    tokio::time::timeout(Duration::from_secs(60), wait_for_marker)
        .await
        .expect("timed out waiting for stale marker");
    second.ruler.stop().await;
}

/// Hands the time of each query to the test, and responds when the test drops the sender that comes with it.
struct SteppedQueryClient(mpsc::UnboundedSender<(Timestamp, oneshot::Sender<()>)>);

#[async_trait]
impl QueryClient for SteppedQueryClient {
    async fn samples(
        &self,
        _: &TenantId,
        _: &LabelPolicy,
        _: &str,
        time: Timestamp,
        _: &str,
    ) -> Result<Vec<Sample>> {
        let (respond, response) = oneshot::channel();
        let _ = self.0.send((time, respond));
        let _ = response.await;
        Ok(vec![])
    }

    async fn lines(
        &self,
        _: &TenantId,
        _: &LabelPolicy,
        _: &str,
        _: TimeRange,
        _: usize,
    ) -> Result<Vec<String>> {
        Ok(vec![])
    }
}

/// Repeating them would fire the alerts that the other ruler has resolved since.
#[tokio::test(flavor = "multi_thread")]
async fn ruler_that_was_cut_off_skips_evaluations_of_its_rival() {
    const INTERVAL: i64 = 100_000_000;
    let (url, _requests) = start_mock_endpoint().await;
    let store = Arc::new(InMemory::new());
    let group = parse_group("name: g\ninterval: 100ms\nrules: [{alert: a, expr: 'vector(1)'}]\n").unwrap();
    BucketRuleStore::new(store.clone())
        .set(&TenantId::new("t").unwrap(), "ns", &group, &Default::default())
        .await
        .unwrap();
    let start = |name| {
        let (sender, queries) = mpsc::unbounded_channel();
        (start_ruler(name, &url, &Arc::new(SteppedQueryClient(sender)), &store), queries)
    };

    let (cut_off, mut own_queries) = start("a");
    let (hung_at, hung_query) = own_queries.recv().await.unwrap();
    let (rival, mut rival_queries) = start("b");
    // The start of an evaluation proves that the one before has completed.
    while rival_queries.recv().await.unwrap().0 <= hung_at + 5 * INTERVAL {}
    while rival_queries.recv().await.unwrap().0 <= hung_at + 6 * INTERVAL {}
    rival.ruler.stop().await;

    drop(hung_query);
    assert!(own_queries.recv().await.unwrap().0 > hung_at + 5 * INTERVAL);
    cut_off.ruler.stop().await;
}
