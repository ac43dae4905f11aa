//! `skald import` between two servers, including resumption after a crash.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, Condvar, Mutex};

use serde_json::{Value, json};

use crate::support::{Server, WAIT_TIMEOUT, now, skald, url_encode};

const SECOND: i64 = 1_000_000_000;
/// The source's limit on entries per query.
const PAGE_SIZE: usize = 40;
/// The number of entries per stream that share one timestamp. A page boundary falls among them.
const TIED_ENTRIES: usize = 25;

/// A TCP proxy that forwards requests until its byte budget is exhausted, and then stalls all connections.
#[derive(Clone)]
struct ThrottlingProxy(Arc<(Mutex<i64>, Condvar)>);

impl ThrottlingProxy {
    /// Starts a proxy for `server` with a budget of zero. Returns the proxy and its address.
    fn start(server: &Server) -> (Self, String) {
        let proxy = Self(Arc::new((Mutex::new(0), Condvar::new())));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let shared = proxy.clone();
        let server = server.address().to_owned();
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let Ok(upstream) = TcpStream::connect(&server) else { return };
                let to_client = client.try_clone().unwrap();
                let from_server = upstream.try_clone().unwrap();
                let shared = shared.clone();
                std::thread::spawn(move || shared.copy(client, upstream));
                std::thread::spawn(move || {
                    let _ = std::io::copy(&mut &from_server, &mut &to_client);
                    let _ = to_client.shutdown(std::net::Shutdown::Both);
                });
            }
        });
        (proxy, address)
    }

    fn copy(&self, mut from: TcpStream, mut to: TcpStream) {
        let mut buffer = [0; 16 * 1024];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let (budget, changed) = &*self.0;
            let mut budget = changed.wait_while(budget.lock().unwrap(), |budget| *budget <= 0).unwrap();
            *budget -= length as i64;
            changed.notify_all();
            drop(budget);
            if to.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(std::net::Shutdown::Both);
    }

    /// Sets the number of bytes that may still be forwarded.
    fn set_budget(&self, bytes: i64) {
        *self.0.0.lock().unwrap() = bytes;
        self.0.1.notify_all();
    }

    fn wait_until_exhausted(&self) {
        let (budget, changed) = &*self.0;
        let (_budget, timeout) =
            changed.wait_timeout_while(budget.lock().unwrap(), WAIT_TIMEOUT, |budget| *budget > 0).unwrap();
        assert!(!timeout.timed_out(), "timed out waiting for the byte budget to be exhausted");
    }
}

/// Writes a configuration file with the given `limits_config` entries and returns its path.
fn write_config(dir: &Path, limits: &str) -> String {
    let path = dir.join("skald.yaml");
    std::fs::write(&path, format!("limits_config: {{ discover_log_levels: false, {limits} }}\n")).unwrap();
    path.to_str().unwrap().to_owned()
}

fn push(server: &Server, streams: &[Value]) {
    let body = json!({ "streams": streams }).to_string();
    let response = server.post("/loki/api/v1/push", "application/json", &body);
    assert_eq!(response.0, 204, "{response:?}");
}

/// Pushes two hours of entries with unusual content to several streams. Returns the number of entries.
fn push_test_data(server: &Server, start: i64) -> usize {
    let mut count = 0;
    for pod in ["a", "b", "ü\n\"c"] {
        let mut values = Vec::new();
        for i in 0..240 {
            let time = start + i * 30 * SECOND + 7;
            let line = format!(
                "{pod} {i} {}",
                ["", "  two  ", "line\nfeed\r\n", "żółć 🦀", "\u{1b}[31mred"][i as usize % 5]
            );
            values.push(json!([time.to_string(), line, { "trace": format!("{i}"), "user": pod }]));
        }
        let tied_timestamp = start + 3600 * SECOND;
        values.extend((0..TIED_ENTRIES).map(|i| json!([tied_timestamp.to_string(), format!("twin {i}")])));
        values.push(json!([(tied_timestamp + 1).to_string(), ""]));
        count += values.len();
        let stream = json!({ "app": "shop", "pod": pod, "service_name": "shop" });
        push(server, &[json!({ "stream": stream, "values": values })]);
    }
    // A stream that shares no label with the others.
    push(server, &[json!({ "stream": { "job": "cron" }, "values": [[(start + 5).to_string(), "alone"]] })]);
    count + 1
}

/// Returns all entries on a server, grouped by stream.
fn contents(server: &Server, start: i64) -> BTreeMap<String, Vec<Value>> {
    let mut streams: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for pod in ["a", "b", "c", "cron"] {
        // Query pod by pod in 500-second windows, so that no response reaches the limit. The regex matches
        // the end of a pod's name, so that `c` selects the pod whose name contains special characters.
        let selector = match pod {
            "cron" => r#"{job="cron"}"#.to_owned(),
            pod => format!(r#"{{pod=~"(?s).*{pod}.?"}}"#),
        };
        for window in 0..16 {
            let from = start + window * 500 * SECOND;
            let path = format!(
                "/loki/api/v1/query_range?direction=forward&limit=1000&start={from}&end={}",
                from + 500 * SECOND
            );
            let query = url_encode(&selector);
            let (status, body) = server.get_with_headers(
                &format!("{path}&query={query}"),
                &[("X-Loki-Response-Encoding-Flags", "categorize-labels")],
            );
            assert_eq!(status, 200, "{body}");
            let response: Value = serde_json::from_str(&body).unwrap();
            for stream in response["data"]["result"].as_array().unwrap() {
                let values = stream["values"].as_array().unwrap().iter().cloned();
                streams.entry(stream["stream"].to_string()).or_default().extend(values);
            }
        }
    }
    streams
}

fn import_command(source: &Server, target: &str, dir: &Path, extra_args: &[&str]) -> Command {
    let from = format!("http://{}", source.address());
    let state = dir.join("import.state");
    let mut arguments = vec!["import", "--from", &from, "--state", state.to_str().unwrap()];
    arguments.extend(extra_args);
    let mut command = skald(&arguments);
    command.env("SKALD_ADDR", format!("http://{target}")).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn resumes_import_after_kills() {
    let dir = tempfile::tempdir().unwrap();
    let create_dir = |name: &str| {
        let path = dir.path().join(name);
        std::fs::create_dir_all(&path).unwrap();
        path
    };
    let old = create_dir("old");
    let new = create_dir("new");
    // The target would reject entries this old from a regular client.
    let start = (now() / SECOND - 40 * 86_400) * SECOND;
    let limits = format!("reject_old_samples: false, max_entries_limit_per_query: {PAGE_SIZE}");
    let source = Server::start(&create_dir("old/data"), &["--config.file", &write_config(&old, &limits)]);
    let entries = push_test_data(&source, start);
    let config = write_config(&new, "reject_old_samples: true");
    let target = Server::start(&create_dir("new/data"), &["--config.file", &config]);

    let (proxy, address) = ThrottlingProxy::start(&target);
    // The test data spans 7,200 seconds.
    let end = ((start + 7300 * SECOND) / SECOND).to_string();
    let range = ["--to", &end];
    // Kill the import twice, each time after it has sent this many bytes to the target.
    for bytes in [20_000, 30_000] {
        let mut killed = import_command(&source, &address, dir.path(), &range).spawn().unwrap();
        proxy.set_budget(bytes);
        proxy.wait_until_exhausted();
        killed.kill().unwrap();
        killed.wait().unwrap();
    }
    proxy.set_budget(i64::MAX);
    let output = import_command(&source, &address, dir.path(), &range).output().unwrap();
    let diagnostics = stderr(&output);
    assert!(output.status.success(), "{diagnostics}");
    assert!(diagnostics.contains("resuming import from"), "{diagnostics}");
    assert!(!dir.path().join("import.state").exists());

    let expected = contents(&restart_without_page_limit(source, &old), start);
    assert_eq!(expected.values().map(Vec::len).sum::<usize>(), entries);
    assert_eq!(contents(&target, start), expected);
}

/// Restarts the source with the default limit on entries per query.
fn restart_without_page_limit(source: Server, dir: &Path) -> Server {
    source.terminate();
    Server::start(&dir.join("data"), &["--config.file", &write_config(dir, "reject_old_samples: false")])
}

/// Returns the number of entries of the last hour that match `query`.
fn count(server: &Server, query: &str) -> u64 {
    let query = url_encode(&format!("sum(count_over_time({query}[1h]))"));
    let response: Value =
        serde_json::from_str(&server.get(&format!("/loki/api/v1/query?query={query}")).1).unwrap();
    response["data"]["result"][0]["value"][1].as_str().map_or(0, |count| count.parse().unwrap())
}

#[test]
fn does_not_duplicate_entries_written_to_both_servers() {
    let (dir, source) = Server::start_temp(&[]);
    let (_dir, target) = Server::start_temp(&[]);
    let time = now() - 60 * SECOND;
    let stream = |labels: Value, lines: &[&str], metadata: Value| {
        let values: Vec<_> = lines.iter().map(|line| json!([time.to_string(), line, metadata])).collect();
        json!({ "stream": labels, "values": values })
    };
    let level = |level: &str| json!({ "detected_level": level });
    push(
        &source,
        &[
            stream(
                json!({ "app": "a", "job": "j", "__stream_shard__": "0" }),
                &["both", "only 1"],
                level("warn"),
            ),
            stream(
                json!({ "app": "a", "job": "j", "__time_shard__": "1_2" }),
                &["both", "only 2"],
                json!({}),
            ),
            stream(json!({ "app": "b", "job": "j", "service_name": "j" }), &["both", "only 3"], json!({})),
            stream(json!({ "app": "b", "job": "j", "service_name": "own" }), &["both"], json!({})),
        ],
    );
    push(
        &target,
        &[
            stream(json!({ "app": "a", "job": "j", "__stream_shard__": "5" }), &["both"], level("WARNING")),
            stream(json!({ "app": "b", "job": "j" }), &["both"], json!({})),
        ],
    );
    for skipped in ["skipped 2 lines", "skipped 6 lines"] {
        let output =
            import_command(&source, target.address(), dir.path(), &["--since", "10m"]).output().unwrap();
        assert!(output.status.success() && stderr(&output).contains(skipped), "{}", stderr(&output));
        assert_eq!(count(&target, r#"{job="j"}"#), 6);
    }
    assert_eq!(count(&target, r#"{job="j", __stream_shard__="", __time_shard__=""} |= "only""#), 3);
    assert_eq!(count(&target, r#"{job="j"} |= "only 1" | detected_level="warn""#), 1);
}

/// Starts a proxy for GET requests that fails as Loki does instead of sending a large response: with status
/// 504, or with an empty result if the request has the flag `categorize-labels`.
fn start_size_limiting_proxy(server: &Server, max_bytes: usize) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let server = server.address().to_owned();
    std::thread::spawn(move || {
        for mut client in listener.incoming().map_while(Result::ok) {
            let head =
                BufReader::new(&client).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let head: String = head.map(|line| line + "\r\n").collect();
            if head.is_empty() {
                continue;
            }
            let mut upstream = TcpStream::connect(&server).unwrap();
            let mut response = Vec::new();
            upstream.write_all(format!("{head}Connection: close\r\n\r\n").as_bytes()).unwrap();
            upstream.read_to_end(&mut response).unwrap();
            if response.len() > max_bytes {
                let status =
                    if head.contains("categorize-labels") { "200 OK" } else { "504 Gateway Timeout" };
                let body = r#"{"data":{"resultType":"streams","result":[]}}"#;
                response = format!("HTTP/1.1 {status}\r\nConnection: close\r\n\r\n{body}").into_bytes();
            }
            let _ = client.write_all(&response);
        }
    });
    format!("http://{address}")
}

#[test]
fn imports_from_source_that_limits_response_size() {
    let (dir, source) = Server::start_temp(&[]);
    let (_dir, target) = Server::start_temp(&[]);
    let time = now() - 60 * SECOND;
    // Small lines, then large ones, then more lines with one timestamp than fit in a response.
    let small = (0..300).map(|i| (i, "x".repeat(1000)));
    let large = (300..310).map(|i| (i, "x".repeat(30_000)));
    let tied = (0..300).map(|i| (400, format!("{i} {}", "x".repeat(1000))));
    let values: Vec<_> =
        small.chain(large).chain(tied).map(|(i, line)| json!([(time + i).to_string(), line])).collect();
    push(&source, &[json!({ "stream": { "app": "a" }, "values": values })]);
    let from = start_size_limiting_proxy(&source, 100_000);
    let to = format!("http://{}", target.address());
    let output = skald(&["import", "--from", &from, "--addr", &to, "--since", "10m"])
        .current_dir(&dir)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
    assert_eq!(count(&target, r#"{app="a"}"#), 610);
}

/// Blocks ingestion for `{app="y"}`.
const BLOCKING_POLICY: &str = r#"policy_stream_mapping: { closed: [{ selector: '{app="y"}', priority: 1 }] },
  block_ingestion_policy_until: { closed: 2099-01-01T00:00:00Z }"#;

#[test]
fn reports_entries_rejected_by_target() {
    let dir = tempfile::tempdir().unwrap();
    let old = dir.path().join("old");
    let new = dir.path().join("new");
    let source = Server::start(&old, &[]);
    let time = now() - 60 * SECOND;
    push(
        &source,
        &[
            json!({ "stream": { "app": "x" }, "values": [[time.to_string(), "taken"]] }),
            json!({ "stream": { "app": "y", "pod": "p", "zone": "z" }, "values": [[time.to_string(), "refused"]] }),
        ],
    );
    let target = Server::start(&new, &["--config.file", &write_config(dir.path(), BLOCKING_POLICY)]);
    let output = import_command(&source, target.address(), dir.path(), &["--since", "1h"]).output().unwrap();
    let diagnostics = stderr(&output);
    assert_eq!(output.status.code(), Some(1), "{diagnostics}");
    assert!(diagnostics.contains("1 line"), "{diagnostics}");
    // Without the policy, a second run imports the rejected entry.
    target.terminate();
    let target = Server::start(&new, &[]);
    let output = import_command(&source, target.address(), &new, &["--since", "1h"]).output().unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
    let found = target.get("/loki/api/v1/query_range?query=%7Bapp%3D~%22.%2B%22%7D&since=1h").1;
    assert!(found.contains("taken") && found.contains("refused"), "{found}");
}

#[test]
fn import_requires_permission() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("skald.yaml");
    let start_server = |text: &str| {
        std::fs::write(&path, text).unwrap();
        Server::start(&dir.path().join("data"), &["--config.file", path.to_str().unwrap()])
    };
    let old = (now() - 40 * 86_400 * SECOND).to_string();
    let body = json!({ "streams": [{ "stream": { "app": "x" }, "values": [[old, "old"]] }] }).to_string();
    let single_tenant = start_server("limits_config: { reject_old_samples: true }\n");
    assert_eq!(single_tenant.post("/loki/api/v1/push", "application/json", &body).0, 400);
    let push_as_import = |server: &Server| {
        let headers = [("X-Skald-Import", "true"), ("X-Scope-OrgID", "team")];
        server.post_with_headers("/loki/api/v1/push", &headers, &body).0
    };
    assert_eq!(push_as_import(&single_tenant), 204);
    single_tenant.terminate();
    // When a header alone identifies the tenant, no client may bypass its limits.
    let multi_tenant = start_server("auth_enabled: true\n");
    assert_eq!(push_as_import(&multi_tenant), 403);
}
