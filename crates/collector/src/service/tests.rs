//! Tests of whole services with an API server of Kubernetes and a server for pushes, both in this process.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use axum::Router;
use axum::body::Bytes;
use axum::routing::post;
use http::StatusCode;
use prometheus::Registry;
use serde_json::{Value, json};
use skald_kubernetes::test_server::TestServer;

use super::*;
use crate::config::Overrides;
use crate::sources::PushRequest;

/// The lines that were pushed, with the labels of their streams.
type Received = Arc<Mutex<Vec<(String, String)>>>;

/// The longest wait for something that has to happen.
const PATIENCE: Duration = Duration::from_secs(60);

async fn take_pushes() -> (String, Received) {
    take_pushes_unless(Arc::default()).await
}

/// Rejects pushes with `response` while it is set, and records that it did.
#[derive(Default)]
struct Outage {
    response: Mutex<Option<(StatusCode, &'static str)>>,
    has_refused: AtomicBool,
}

impl Outage {
    fn start(status: StatusCode, body: &'static str) -> Arc<Self> {
        Arc::new(Self { response: Mutex::new(Some((status, body))), ..Self::default() })
    }

    fn end(&self) {
        *self.response.lock() = None;
    }
}

async fn take_pushes_unless(outage: Arc<Outage>) -> (String, Received) {
    let received = Received::default();
    let all = received.clone();
    let take = post(move |body: Bytes| async move {
        if let Some(response) = *outage.response.lock() {
            outage.has_refused.store(true, Ordering::Relaxed);
            return response;
        }
        let push = PushRequest::from_snappy(&body, 1 << 24).unwrap();
        for stream in push.streams {
            let lines = stream.entries.into_iter().map(|entry| String::from_utf8(entry.line).unwrap());
            all.lock().extend(lines.map(|line| (stream.labels.clone(), line)));
        }
        (StatusCode::NO_CONTENT, "")
    });
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/push", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, Router::new().route("/push", take)).await });
    (url, received)
}

/// Starts a collector on the node `one`.
async fn start(folder: &Path, url: &str, jobs: &str) -> Service {
    let text = format!(
        "{{positions: {{filename: {0}/positions.yaml}}, clients: [{{url: '{url}', batchwait: 50ms}}], scrape_configs: {jobs}}}",
        folder.display()
    );
    let config = Config::parse(&text, &Overrides::default()).unwrap();
    let metrics = Metrics::new().unwrap();
    let clients = Clients::new(&config.clients, &metrics.clients).unwrap();
    let plan = Plan::new(config, clients, &metrics, Mode::default()).unwrap();
    let server_metrics = ServerMetrics::new(&Registry::new()).unwrap();
    let host = Host { metrics, server_metrics, name: "one".into(), environment: |_| None };
    plan.start(&host).await.unwrap()
}

async fn wait_for(received: &Received, lines: usize) {
    let has_come = wait_until(|| received.lock().len() >= lines).await;
    assert!(has_come, "{} of {lines} lines came: {:?}", received.lock().len(), received.lock().last());
}

async fn wait_until(condition: impl Fn() -> bool) -> bool {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(PATIENCE, waiting).await.is_ok()
}

fn pod(number: usize, status: &Value) -> Value {
    json!({
        "metadata": {"namespace": "n", "name": format!("p{number}"), "uid": format!("u{number}"), "labels": {"app": "x"}},
        "spec": {"nodeName": "one", "containers": [{"name": "main"}]},
        "status": status,
    })
}

fn append(path: &PathBuf, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    OpenOptions::new().append(true).create(true).open(path).unwrap().write_all(text.as_bytes()).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_that_come_restart_and_go_at_once_lose_no_line() {
    const PODS: usize = 200;
    let dir = tempfile::tempdir().unwrap();
    let (url, received) = take_pushes().await;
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
    for number in 0..PODS {
        let folder = dir.path().join(format!("pods/n_p{number}_u{number}/main"));
        append(&folder.join("0.log"), "first\n");
        api.apply("/api/v1", "pods", pod(number, &json!({"phase": "Running", "podIP": "10.0.0.1"})));
        tokio::time::sleep(Duration::from_millis(20)).await;
        // The container starts again, and the pod is gone before anybody may have read its second file.
        append(&folder.join("1.log"), "second\n");
        api.delete("/api/v1", "pods", "n", &format!("p{number}"));
        match number % 50 {
            20 => api.disconnect(),
            // What the API server forgets before anybody has asked for it, nobody can know.
            40 => {
                wait_for(&received, 2 * (number + 1)).await;
                api.forget();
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
    assert_eq!((counts.len(), counts.values().max()), (2 * PODS, Some(&1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_is_deleted_during_an_outage_arrives_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let outage = Outage::start(StatusCode::SERVICE_UNAVAILABLE, "");
    let (url, received) = take_pushes_unless(outage.clone()).await;
    let log = dir.path().join("logs/a.log");
    append(&log, "one\n");
    let path = dir.path().join("logs/*.log");
    let jobs = format!("[{{job_name: a, static_configs: [{{labels: {{__path__: '{}'}}}}]}}]", path.display());
    let service = start(dir.path(), &url, &jobs).await;
    assert!(wait_until(|| outage.has_refused.load(Ordering::Relaxed)).await);
    fs::remove_file(&log).unwrap();
    let kept = dir.path().join("positions.yaml.spool/a.0/0000000001");
    assert!(wait_until(|| kept.exists()).await);
    service.stop().await;

    outage.end();
    let service = start(dir.path(), &url, &jobs).await;
    wait_for(&received, 1).await;
    assert!(wait_until(|| !kept.exists()).await);
    service.stop().await;
    assert_eq!(received.lock().as_slice(), [(format!("{{filename=\"{}\"}}", log.display()), "one".into())]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_is_dropped_only_if_the_error_is_about_the_batch() {
    for (status, body, expected) in [
        (StatusCode::UNAUTHORIZED, "Authorization Required", &["one", "two"][..]),
        (StatusCode::NOT_FOUND, "", &["one", "two"]),
        (StatusCode::UNAUTHORIZED, "no org id", &["two"]),
        (StatusCode::BAD_REQUEST, "entry too old", &["two"]),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let outage = Outage::start(status, body);
        let (url, received) = take_pushes_unless(outage.clone()).await;
        let log = dir.path().join("a.log");
        append(&log, "one\n");
        let jobs =
            format!("[{{job_name: a, static_configs: [{{labels: {{__path__: '{}'}}}}]}}]", log.display());
        let service = start(dir.path(), &url, &jobs).await;
        assert!(wait_until(|| outage.has_refused.load(Ordering::Relaxed)).await);
        outage.end();
        append(&log, "two\n");
        wait_for(&received, expected.len()).await;
        service.stop().await;
        let lines: Vec<_> = received.lock().iter().map(|(_, line)| line.clone()).collect();
        assert_eq!(lines, expected, "{status} {body}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_and_ends_of_containers_stand_in_the_streams_of_their_pods() {
    let dir = tempfile::tempdir().unwrap();
    let (url, received) = take_pushes().await;
    let api = TestServer::start().await;
    let now =
        skald_gotext::Time::from_nanos(i128::from(skald_runtime::Clock::now(&skald_runtime::SystemClock)));
    let now = skald_gotext::layout::format(&now, "2006-01-02T15:04:05Z");
    let end = json!({"terminated": {"containerID": "c", "reason": "OOMKilled", "exitCode": 137, "finishedAt": now}});
    api.apply("/api/v1", "pods", pod(1, &json!({"containerStatuses": [{"name": "main", "lastState": end}]})));
    let about = json!({"kind": "Pod", "namespace": "n", "name": "p1", "uid": "u1"});
    let event = json!({"metadata": {"namespace": "n", "name": "e"}, "involvedObject": about, "reason": "BackOff",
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
    // Another collector finds the lease taken.
    assert_eq!(api.find("/leases/")[0]["spec"]["leaseTransitions"], 0);
    service.stop().await;
}
