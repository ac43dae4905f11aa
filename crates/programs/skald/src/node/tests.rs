//! Whole servers on a bucket in memory, and on simulated time.

use axum::body::Body;
use axum::http::StatusCode;
use object_store::ObjectStore;
use object_store::memory::InMemory;
use skald_model::Timestamp;
use skald_model::time::{DAY, TimestampExt as _};
use skald_runtime::{Clock, Deterministic};
use skald_storage::store::MeteredStore;
use skald_storage::store::instrumented::{InstrumentedStore, StoreMetrics};
use skald_testkit::fault::{self, FaultConfig, FaultStore};
use tokio::time::sleep;
use tower::ServiceExt as _;

use super::*;

const START: Timestamp = 20_000 * DAY;
const HOUR: Duration = Duration::from_hours(1);
const CLUSTER: &str = "memberlist: {join_members: ['127.0.0.1:1'], bind_port: 0}";

#[derive(Debug)]
struct PausedClock(tokio::time::Instant);

impl Clock for PausedClock {
    fn now(&self) -> Timestamp {
        START.plus(self.0.elapsed())
    }
}

struct Simulated {
    node: Node,
    registry: Registry,
    directory: tempfile::TempDir,
}

impl Simulated {
    async fn start(bucket: Arc<dyn ObjectStore>, settings: &str) -> Self {
        Self::start_on(tempfile::tempdir().unwrap(), false, bucket, settings).await
    }

    async fn start_on(
        directory: tempfile::TempDir,
        has_wal: bool,
        bucket: Arc<dyn ObjectStore>,
        settings: &str,
    ) -> Self {
        let file = directory.path().join("skald.yaml");
        let yaml = [
            &format!(
                "common: {{path_prefix: {:?}, replication_factor: 1, storage: {{s3: {{bucketnames: b}}}}}}",
                directory.path()
            ),
            "server: {http_listen_port: 0, grpc_listen_port: 0, otlp_grpc_listen_port: 'off',",
            "  http_listen_address: 127.0.0.1, grpc_listen_address: 127.0.0.1}",
            &format!("ingester: {{wal: {{enabled: {has_wal}}}}}"),
            "auth_enabled: true",
            settings,
        ];
        std::fs::write(&file, yaml.join("\n")).unwrap();
        let config =
            Config::load(&config::Sources { files: vec![file], ..Default::default() }).unwrap().config;

        let registry = Registry::new();
        let metrics = StoreMetrics::new(&registry).unwrap();
        let store =
            MeteredStore { store: Arc::new(InstrumentedStore::new(bucket, metrics.clone())), metrics };
        let process = Arc::new(ProcessStatus::new(&config, LogLevel::new("info").unwrap()));
        let mut node = Box::pin(Node::listen(&config, &registry, process, None)).await.unwrap();
        let clock = Arc::new(PausedClock(tokio::time::Instant::now()));
        let host = Host { clock, store: Some(store), ..Host::new(registry.clone(), node.tasks.clone()) };
        Box::pin(node.start_roles(config, host, Arc::default())).await.unwrap();
        Self { node, registry, directory }
    }

    /// Returns what the data directory would hold if the server were killed now.
    fn directory_after_kill(&self) -> tempfile::TempDir {
        let copy = tempfile::tempdir().unwrap();
        std::fs::create_dir(copy.path().join("wal")).unwrap();
        for entry in std::fs::read_dir(self.directory.path().join("wal")).unwrap().map(Result::unwrap) {
            std::fs::copy(entry.path(), copy.path().join("wal").join(entry.file_name())).unwrap();
        }
        copy
    }

    async fn post(&self, tenant: usize, path: &str, body: String) {
        let request = axum::http::Request::post(path)
            .header("X-Scope-OrgID", tenant)
            .header("Content-Type", "application/json");
        let response =
            self.node.gate.router().oneshot(request.body(Body::from(body)).unwrap()).await.unwrap();
        assert!(response.status().is_success(), "{path}: {response:?}");
    }

    async fn push(&self, time: Timestamp) -> StatusCode {
        let push = serde_json::json!({ "streams": [{ "stream": { "app": "a" }, "values": [[time.to_string(), "hello"]] }] });
        let request = axum::http::Request::post("/loki/api/v1/push")
            .header("X-Scope-OrgID", 0)
            .header("Content-Type", "application/json");
        self.node
            .gate
            .router()
            .oneshot(request.body(Body::from(push.to_string())).unwrap())
            .await
            .unwrap()
            .status()
    }

    async fn get(&self, path: &str) -> String {
        let request = axum::http::Request::get(path).header("X-Scope-OrgID", 0).body(Body::empty()).unwrap();
        let body = self.node.gate.router().oneshot(request).await.unwrap().into_body();
        String::from_utf8(axum::body::to_bytes(body, usize::MAX).await.unwrap().into()).unwrap()
    }

    /// Returns `true` if a query of the hour around `time` warns of lost entries.
    async fn warns_at(&self, time: Timestamp) -> bool {
        let [start, end] = [time.minus(HOUR / 2), time.plus(HOUR / 2)];
        let answer = self
            .get(&format!("/loki/api/v1/query_range?query=%7Bapp%3D%22a%22%7D&start={start}&end={end}"))
            .await;
        assert!(answer.contains("success"), "{answer}");
        answer.contains("may be missing")
    }

    fn metric(&self, series: &str) -> u64 {
        let text = prometheus::TextEncoder.encode_to_string(&self.registry.gather()).unwrap();
        text.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok()).unwrap()
    }

    /// Returns the price of all requests so far, in reads. A write or a listing costs as much as twelve.
    fn bill(&self) -> u64 {
        let count = |operation| {
            self.metric(&format!("loki_objstore_bucket_operations_total{{operation=\"{operation}\"}}"))
        };
        count("get") + count("get_range") + count("attributes") + 12 * (count("upload") + count("iter"))
    }
}

/// Returns the bill for an idle hour of tenants that each have a line and a rule.
async fn idle_hour(settings: &str, tenants: usize) -> u64 {
    let _deterministic = Deterministic::enter(1);
    let server = Simulated::start(Arc::new(InMemory::new()), settings).await;
    sleep(Duration::from_mins(1)).await;
    for tenant in 0..tenants {
        let push = serde_json::json!({ "streams": [{ "stream": { "app": "a" }, "values": [[START.to_string(), "hello"]] }] });
        let group = serde_json::json!({ "name": "g", "rules": [{ "alert": "A", "expr": "rate({app=`b`}[5m]) > 0" }] });
        server.post(tenant, "/loki/api/v1/push", push.to_string()).await;
        server.post(tenant, "/loki/api/v1/rules/team", group.to_string()).await;
    }
    server.post(0, "/flush", String::new()).await;
    sleep(HOUR).await;

    let before = server.bill();
    sleep(HOUR).await;
    server.bill() - before
}

/// One more read each minute exceeds these bounds. 3,400 an hour cost a dollar a month.
#[tokio::test(start_paused = true)]
async fn an_idle_hour_costs_few_requests() {
    let bills = [idle_hour("", 1).await, idle_hour("", 5).await, idle_hour(CLUSTER, 1).await];
    assert!(std::iter::zip(bills, [2320, 2830, 2525]).all(|(bill, bound)| bill <= bound), "{bills:?}");
}

#[tokio::test(start_paused = true)]
async fn a_resting_server_and_its_duplicate_find_each_other() {
    let bucket = Arc::new(InMemory::new());
    let first = Simulated::start(bucket.clone(), "").await;
    sleep(Duration::from_mins(5)).await;

    let second = Simulated::start(bucket, "").await;
    sleep(Duration::from_secs(11)).await;
    assert_eq!(first.metric("skald_duplicate_processes"), 1);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(second.metric("skald_duplicate_processes"), 1);
}

#[tokio::test(start_paused = true)]
async fn queries_warn_for_as_long_as_a_duplicate_runs() {
    let bucket = Arc::new(InMemory::new());
    let first = Simulated::start(bucket.clone(), "").await;
    sleep(Duration::from_mins(5)).await;

    let second = Simulated::start(bucket, "").await;
    for seconds in 0..60 {
        assert!(second.warns_at(START).await, "{seconds}");
        assert!(first.warns_at(START).await || seconds <= 10, "{seconds}");
        sleep(Duration::from_secs(1)).await;
    }
    for server in [&first, &second] {
        assert!(server.get("/loki/api/v1/labels").await.contains("a second server writes to the same store"));
        assert!(!server.get("/api/v1/status").await.contains("entries_lost"));
    }

    second.node.stop().await;
    sleep(Duration::from_secs(11)).await;
    assert!(!first.warns_at(START).await);
}

#[tokio::test(start_paused = true)]
async fn a_switch_to_or_from_a_cluster_warns_only_without_the_wal() {
    let _deterministic = Deterministic::enter(1);
    for (before, after) in [("", CLUSTER), (CLUSTER, "")] {
        let bucket = Arc::new(InMemory::new());
        let killed = Simulated::start_on(tempfile::tempdir().unwrap(), true, bucket.clone(), before).await;
        sleep(Duration::from_secs(20)).await;
        assert_eq!(killed.push(START).await, StatusCode::NO_CONTENT);
        let directory = killed.directory_after_kill();

        let bucket = after_kill(&bucket);
        let without_wal = Simulated::start(bucket.clone(), after).await;
        sleep(Duration::from_mins(1)).await;
        assert!(without_wal.warns_at(START).await, "{after}");
        assert!(without_wal.get("/api/v1/status").await.contains("entries_lost"), "{after}");
        without_wal.node.stop().await;

        let with_wal = Simulated::start_on(directory, true, bucket.clone(), after).await;
        sleep(Duration::from_mins(1)).await;
        assert!(!with_wal.warns_at(START).await, "{after}");
        with_wal.node.stop().await;

        let later = Simulated::start(bucket, after).await;
        sleep(Duration::from_mins(1)).await;
        assert!(!later.warns_at(START).await, "{after}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_finds_a_resting_member() {
    let bucket = Arc::new(InMemory::new());
    let _querier = Simulated::start(bucket.clone(), &format!("{CLUSTER}\ntarget: querier")).await;
    sleep(Duration::from_mins(5)).await;

    let running = skald_storage::presence::find_running(&bucket, Duration::from_secs(10)).await;
    assert_eq!(running.unwrap(), ["member"]);
}

/// Returns what `bucket` would hold if its servers were killed now.
fn after_kill(bucket: &InMemory) -> Arc<InMemory> {
    Arc::new(bucket.fork())
}

#[tokio::test(start_paused = true)]
async fn every_answer_after_a_lost_wal_warns_of_its_entries() {
    let old = START - 3 * DAY;
    for time in [START, old] {
        let bucket = Arc::new(InMemory::new());
        let killed = Simulated::start(bucket.clone(), "").await;
        sleep(Duration::from_millis(1)).await;
        assert_eq!(killed.push(time).await, StatusCode::NO_CONTENT);

        let successor = Simulated::start(after_kill(&bucket), "").await;
        for _ in 0..120 {
            assert!(successor.warns_at(time).await);
            assert_eq!(successor.warns_at(old).await, time == old);
            assert!(successor.get("/api/v1/status").await.contains("entries_lost"));
            sleep(Duration::from_millis(500)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_successor_of_a_clean_stop_neither_warns_nor_waits() {
    let bucket = Arc::new(InMemory::new());
    let first = Simulated::start(bucket.clone(), "").await;
    assert_eq!(first.push(START - 3 * DAY).await, StatusCode::NO_CONTENT);
    first.node.stop().await;

    let began = tokio::time::Instant::now();
    let successor = Simulated::start(bucket, "").await;
    assert_eq!(began.elapsed(), Duration::ZERO);
    assert!(!successor.warns_at(START).await && !successor.warns_at(START - 3 * DAY).await);
    assert!(successor.get("/api/v1/status").await.contains("Skald is healthy"));
}

#[tokio::test(start_paused = true)]
async fn pushes_of_any_age_share_one_write_to_the_store() {
    let server = Simulated::start(Arc::new(InMemory::new()), "").await;
    server.push(START).await;
    sleep(Duration::from_secs(1)).await;

    let uploads = || server.metric("loki_objstore_bucket_operations_total{operation=\"upload\"}");
    let before = uploads();
    for offset in 0..20 {
        for time in [START, START - 3 * DAY] {
            assert_eq!(server.push(time + offset).await, StatusCode::NO_CONTENT);
        }
    }
    assert_eq!(uploads(), before + 1);
}

#[tokio::test(start_paused = true)]
async fn no_push_is_acknowledged_before_the_heartbeat_is_written() {
    let bucket = FaultStore::new(InMemory::new(), FaultConfig::default());
    for _ in 0..3 {
        bucket.handle().arm(fault::Request::Put, "_skald/processes", fault::Fault::Error);
    }
    let server = Simulated::start(Arc::new(bucket), "").await;
    assert_eq!(server.push(START).await, StatusCode::SERVICE_UNAVAILABLE);
    assert!(!server.warns_at(START).await);

    sleep(Duration::from_secs(5)).await;
    assert_eq!(server.push(START).await, StatusCode::NO_CONTENT);
}

#[tokio::test(start_paused = true)]
async fn a_loss_is_a_finding_for_a_day_and_a_warning_for_good() {
    let bucket = Arc::new(InMemory::new());
    let registry = skald_storage::registry::Registry::new(bucket.clone());
    registry
        .record_loss(&Default::default(), START.minus(23 * HOUR + Duration::from_mins(59)))
        .await
        .unwrap();

    let server = Simulated::start(bucket, "").await;
    assert!(server.get("/api/v1/status").await.contains("entries_lost"));
    sleep(Duration::from_mins(2)).await;
    assert!(server.get("/api/v1/status").await.contains("Skald is healthy"));
    assert!(server.warns_at(START - 2 * DAY).await);
}

#[tokio::test(start_paused = true)]
async fn a_member_does_not_blame_its_own_start_on_the_cluster() {
    let member = Simulated::start(Arc::new(InMemory::new()), CLUSTER).await;
    assert_eq!(member.push(START).await, StatusCode::SERVICE_UNAVAILABLE);
    assert!(member.get("/api/v1/status").await.contains("this member is starting"));

    sleep(Duration::from_secs(10)).await;
    let status = member.get("/api/v1/status").await;
    assert!(status.contains("Skald is healthy"), "{status}");
}
