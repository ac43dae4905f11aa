//! End-to-end tests of the service against an in-process Kubernetes API server and push server.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use axum::Router;
use axum::body::Bytes;
use axum::routing::post;
use http::StatusCode;
use parking_lot::Mutex;
use prometheus::Registry;
use serde_json::{Value, json};
use skald_scraper::{IncomingLine, LineBatch, decode_batch};
use skald_testkit::kubernetes::TestServer;

use super::*;
use crate::config::Overrides;

/// The stream labels and line of each received entry.
type Received = Arc<Mutex<Vec<(String, String)>>>;

/// Timeout for [`wait_until`].
const TIMEOUT: Duration = Duration::from_secs(60);

async fn start_push_server() -> (String, Received) {
    start_push_server_with_outage(Arc::default()).await
}

/// Rejects pushes with `response` while it is set, and records that it did.
#[derive(Default)]
struct Outage {
    response: Mutex<Option<(StatusCode, &'static str)>>,
    has_rejected: AtomicBool,
}

impl Outage {
    fn start(status: StatusCode, body: &'static str) -> Arc<Self> {
        Arc::new(Self { response: Mutex::new(Some((status, body))), ..Self::default() })
    }

    fn end(&self) {
        *self.response.lock() = None;
    }
}

async fn start_push_server_with_outage(outage: Arc<Outage>) -> (String, Received) {
    let received = Received::default();
    let sink = received.clone();
    let handler = post(move |body: Bytes| async move {
        if let Some(response) = *outage.response.lock() {
            outage.has_rejected.store(true, Ordering::Relaxed);
            return response;
        }
        let entries = decode_batch(&body).unwrap().into_iter();
        sink.lock().extend(entries.map(|entry| (entry.labels, String::from_utf8(entry.line.text).unwrap())));
        (StatusCode::NO_CONTENT, "")
    });
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/push", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, Router::new().route("/push", handler)).await });
    (url, received)
}

/// Starts a collector on the node `one`.
async fn start(base_dir: &Path, url: &str, jobs: &str) -> Service {
    start_with_clients(base_dir, &[url], jobs).await
}

async fn start_with_clients(base_dir: &Path, urls: &[&str], jobs: &str) -> Service {
    let clients: Vec<_> = urls.iter().map(|url| json!({"url": url, "batchwait": "50ms"})).collect();
    let clients = Value::from(clients);
    let yaml = format!(
        "{{positions: {{filename: {0}/positions.yaml}}, clients: {clients}, scrape_configs: {jobs}}}",
        base_dir.display()
    );
    let config = Config::parse(&yaml, &Overrides::default()).unwrap();
    let metrics = Metrics::new().unwrap();
    let clients = Clients::new(&config.clients, &metrics.clients).unwrap();
    let plan = ServicePlan::new(config, clients, &metrics, RunOptions::default()).unwrap();
    let server_metrics = ServerMetrics::new(&Registry::new()).unwrap();
    let process = ProcessContext { metrics, server_metrics, host_name: "one".into() };
    Box::pin(plan.start(&process)).await.unwrap()
}

async fn wait_for(received: &Received, lines: usize) {
    let has_arrived = wait_until(|| received.lock().len() >= lines).await;
    assert!(
        has_arrived,
        "received {} of {lines} lines, last: {:?}",
        received.lock().len(),
        received.lock().last()
    );
}

async fn wait_until(condition: impl Fn() -> bool) -> bool {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, waiting).await.is_ok()
}

/// Waits until the collector has listed the pods and started a watch, ignoring the first `skip` requests.
///
/// Tests wait for this before they create pods, because the collector never learns of a pod that is created
/// and deleted before the list request.
async fn wait_for_list_and_watch(api: &TestServer, skip: usize) {
    let is_watch = |request: &String| request.contains("watch=true");
    let is_watching = || api.requests().into_iter().skip(skip).skip_while(is_watch).any(|r| is_watch(&r));
    assert!(wait_until(is_watching).await, "{:?}", api.requests());
}

fn pod(index: usize, status: &Value) -> Value {
    json!({
        "metadata": {"namespace": "n", "name": format!("p{index}"), "uid": format!("u{index}"), "labels": {"app": "x"}},
        "spec": {"nodeName": "one", "containers": [{"name": "main"}]},
        "status": status,
    })
}

fn append(path: &PathBuf, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    OpenOptions::new().append(true).create(true).open(path).unwrap().write_all(text.as_bytes()).unwrap();
}

/// Each pod exists for 20 ms and writes two files. Every line must arrive exactly once, although the watch is
/// periodically disconnected and its history compacted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delivers_all_lines_of_short_lived_pods() {
    const PODS: usize = 200;
    let dir = tempfile::tempdir().unwrap();
    let (url, received) = start_push_server().await;
    let api = TestServer::start().await;
    let path = format!("{}/pods/*$1/*.log", dir.path().display());
    let jobs = format!(
        "[{{job_name: pods, kubernetes_sd_configs: [{{role: pod, api_server: '{}'}}], relabel_configs: [\
         {{source_labels: [__meta_kubernetes_pod_name], target_label: pod}}, \
         {{source_labels: [__meta_kubernetes_pod_uid, __meta_kubernetes_pod_container_name], separator: /, \
         replacement: '{path}', target_label: __path__}}]}}]",
        api.url()
    );
    let service = start(dir.path(), &url, &jobs).await;
    wait_for_list_and_watch(&api, 0).await;
    for index in 0..PODS {
        let pod_dir = dir.path().join(format!("pods/n_p{index}_u{index}/main"));
        append(&pod_dir.join("0.log"), "first\n");
        api.apply("/api/v1", "pods", pod(index, &json!({"phase": "Running", "podIP": "10.0.0.1"})));
        tokio::time::sleep(Duration::from_millis(20)).await;
        // The container restarts, and the pod is deleted possibly before its second file has been read.
        append(&pod_dir.join("1.log"), "second\n");
        api.delete("/api/v1", "pods", "n", &format!("p{index}"));
        match index % 50 {
            20 => api.disconnect(),
            // Compaction discards the watch history, including any pods that the collector has not seen yet.
            // Wait for both lines of every pod so far before compacting.
            40 => {
                wait_for(&received, 2 * (index + 1)).await;
                let requests = api.requests().len();
                api.compact();
                wait_for_list_and_watch(&api, requests).await;
            }
            _ => {}
        }
    }
    wait_for(&received, 2 * PODS).await;
    service.stop().await;
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for (labels, line) in received.lock().iter() {
        let pod = labels.split("pod=\"").nth(1).and_then(|rest| rest.split('"').next()).unwrap();
        *counts.entry(format!("{pod} {line}")).or_default() += 1;
    }
    // Both lines of every pod have arrived, and none more than once.
    assert_eq!((counts.len(), counts.values().max()), (2 * PODS, Some(&1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spooled_batches_survive_new_url_and_removed_job() {
    let dir = tempfile::tempdir().unwrap();
    let outage = Outage::start(StatusCode::SERVICE_UNAVAILABLE, "");
    let (url, _) = start_push_server_with_outage(outage.clone()).await;
    let log = dir.path().join("logs/a.log");
    append(&log, "one\n");
    let path = dir.path().join("logs/*.log");
    let jobs = format!("[{{job_name: a, static_configs: [{{labels: {{__path__: '{}'}}}}]}}]", path.display());
    let service = start(dir.path(), &url, &jobs).await;
    assert!(wait_until(|| outage.has_rejected.load(Ordering::Relaxed)).await);
    fs::remove_file(&log).unwrap();
    assert!(wait_until(|| has_spooled_batches(dir.path())).await);
    service.stop().await;

    let (url, received) = start_push_server().await;
    let service = start(dir.path(), &url, "[]").await;
    wait_for(&received, 1).await;
    assert!(wait_until(|| !has_spooled_batches(dir.path())).await);
    service.stop().await;
    assert_eq!(received.lock().as_slice(), [(format!("{{filename=\"{}\"}}", log.display()), "one".into())]);
}

fn has_spooled_batches(base_dir: &Path) -> bool {
    let mut dirs = fs::read_dir(base_dir.join("positions.yaml.spool/clients")).unwrap();
    dirs.any(|dir| skald_sender::Spool::exists(&dir.unwrap().path()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_client_does_not_block_other_and_catches_up() {
    let dir = tempfile::tempdir().unwrap();
    let outage = Outage::start(StatusCode::BAD_GATEWAY, "");
    let (dead_url, late) = start_push_server_with_outage(outage.clone()).await;
    let (url, received) = start_push_server().await;
    let log = dir.path().join("a.log");
    append(&log, "");
    let jobs = format!("[{{job_name: a, static_configs: [{{labels: {{__path__: '{}'}}}}]}}]", log.display());
    let service = start_with_clients(dir.path(), &[&dead_url, &url], &jobs).await;
    for count in 1..=8 {
        append(&log, &format!("line {count}\n"));
        wait_for(&received, count).await;
    }
    outage.end();
    wait_for(&late, 8).await;
    service.stop().await;
    assert_eq!(*late.lock(), *received.lock());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sends_received_lines_of_removed_job_through_its_pipeline() {
    let dir = tempfile::tempdir().unwrap();
    let job = "{job_name: old, pipeline_stages: [{replace: {expression: '(secret)', replace: '***'}}]}";
    let root = dir.path().join("positions.yaml.spool/receivers");
    let spool = ReceiverSpool::create(&root, &skald_config::yaml::from_str(job).unwrap(), 1 << 20);
    let lines = vec![IncomingLine { text: b"a secret".into(), ..IncomingLine::default() }];
    let batch = LineBatch { labels: vec![("a".into(), "b".into())], lines, ..LineBatch::default() };
    channel(&Arc::default(), spool).0.send(batch).await;

    let (url, received) = start_push_server().await;
    let service = start(dir.path(), &url, "[]").await;
    wait_for(&received, 1).await;
    assert!(wait_until(|| ReceiverSpool::find_orphans(&root, &[]).is_empty()).await);
    service.stop().await;
    assert_eq!(received.lock().as_slice(), [(r#"{a="b"}"#.into(), "a ***".into())]);
}

/// The server rejects the line `one` and then recovers. The line still arrives if the collector retries the
/// error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drops_batch_only_on_permanent_error() {
    for (status, body, expected) in [
        (StatusCode::UNAUTHORIZED, "Authorization Required", &["one", "two"][..]),
        (StatusCode::NOT_FOUND, "", &["one", "two"]),
        (StatusCode::UNAUTHORIZED, "no org id", &["one", "two"]),
        (StatusCode::BAD_REQUEST, "entry too old", &["two"]),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let outage = Outage::start(status, body);
        let (url, received) = start_push_server_with_outage(outage.clone()).await;
        let log = dir.path().join("a.log");
        append(&log, "one\n");
        let jobs =
            format!("[{{job_name: a, static_configs: [{{labels: {{__path__: '{}'}}}}]}}]", log.display());
        let service = start(dir.path(), &url, &jobs).await;
        assert!(wait_until(|| outage.has_rejected.load(Ordering::Relaxed)).await);
        outage.end();
        append(&log, "two\n");
        wait_for(&received, expected.len()).await;
        service.stop().await;
        let lines: Vec<_> = received.lock().iter().map(|(_, line)| line.clone()).collect();
        assert_eq!(lines, expected, "{status} {body}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routes_events_and_terminations_to_pod_streams() {
    let dir = tempfile::tempdir().unwrap();
    let (url, received) = start_push_server().await;
    let api = TestServer::start().await;
    let now =
        skald_gotext::Time::from_nanos(i128::from(skald_runtime::Clock::now(&skald_runtime::SystemClock)));
    let now = skald_gotext::layout::format(&now, "2006-01-02T15:04:05Z");
    let terminated = json!({"terminated": {"containerID": "c", "reason": "OOMKilled", "exitCode": 137, "finishedAt": now}});
    let status = json!({"containerStatuses": [{"name": "main", "lastState": terminated}]});
    api.apply("/api/v1", "pods", pod(1, &status));
    let involved_object = json!({"kind": "Pod", "namespace": "n", "name": "p1", "uid": "u1"});
    let event = json!({"metadata": {"namespace": "n", "name": "e"}, "involvedObject": involved_object, "reason": "BackOff",
        "type": "Warning", "message": "again", "lastTimestamp": now});
    api.apply("/api/v1", "events", event);
    let jobs = format!("[{{job_name: events, kubernetes_events: {{api_server: '{}'}}}}]", api.url());
    let service = start(dir.path(), &url, &jobs).await;
    wait_for(&received, 2).await;
    let mut lines = received.lock().clone();
    lines.sort();
    let common = r#"app="x", "#;
    assert_eq!(
        lines,
        [
            (
                format!(r#"{{{common}container="main", job="n/p1", namespace="n", pod="p1", stream="events"}}"#),
                r#"level=error msg="container main ended" reason=OOMKilled exit_code=137 pod=p1 container=main"#.into()
            ),
            (
                format!(r#"{{{common}job="n/p1", namespace="n", pod="p1", stream="events"}}"#),
                "level=warn msg=again reason=BackOff kind=Pod name=p1".into()
            ),
        ]
    );
    // The collector holds the leader election lease.
    assert_eq!(api.find("/leases/")[0]["spec"]["leaseTransitions"], 0);
    service.stop().await;
}
