//! Access by label: no read route reveals anything about hidden streams.

use std::net::TcpStream;

use serde_json::{Value, json};
use skald_model::time::SECOND;
use tempfile::TempDir;
use tokio_tungstenite::tungstenite::client::{IntoClientRequest as _, client};

use super::{token, url};
use crate::support::{Server, WAIT_TIMEOUT, now, poll_until, url_encode};

/// Occurs in the label names, label values, field names and lines of hidden streams, and in no request.
const CANARY: &str = "canary";
const ALL: &str = r#"{app=~".+"}"#;
const HEADER: &str = "X-Prom-Label-Policy";
const JSON: (&str, &str) = ("Content-Type", "application/json");
/// The tenant `alone` holds only the streams that `team` may see in `shared`. `twin` has the same policy there.
const ACCOUNTS: [(&str, &str); 6] = [
    ("operator", "permissions: [operate]"),
    ("owner", "tenants: [shared], permissions: [read, write]"),
    ("alone", "tenants: [alone], permissions: [read, write]"),
    ("team", r#"tenants: [shared], permissions: [read], selectors: ['{ns="a"}', '{ns=~"a|b", app!="db"}']"#),
    ("twin", r#"tenants: [alone], permissions: [read], selectors: ['{ns="a"}', '{ns=~"a|b", app!="db"}']"#),
    (
        "both",
        r#"grants: [{tenants: [shared], permissions: [read], selectors: ['{ns="b"}']},
                    {tenants: [alone], permissions: [read], selectors: ['{ns="a"}']}]"#,
    ),
];

/// Starts a server with entries in the two minutes before the returned time.
fn start() -> (TempDir, Server, i64) {
    start_with(&[])
}

fn start_with(extra_settings: &[&str]) -> (TempDir, Server, i64) {
    let settings = ["--set=lbac.enabled=true", "--set=querier.multi_tenant_queries_enabled=true"];
    let (dir, server) = Server::with_accounts(&ACCOUNTS, &[&settings, extra_settings].concat());
    let end = now();
    let stream = |offset: i64, labels: Value, word: &str| {
        // Structured metadata and fields claim the namespace, which must not make an entry visible.
        let entry = |i: i64| {
            let line = json!({ "ns": "a", "level": "error", "msg": word, word: i, "step": i, "loss": 0.5 });
            json!([(end - (120 - i) * SECOND + offset).to_string(), line.to_string(), { "ns": "a" }])
        };
        json!({ "stream": labels, "values": (0..100).map(entry).collect::<Vec<_>>() })
    };
    let visible = [
        stream(0, json!({ "ns": "a", "app": "web", "run_id": "r1" }), "alpha"),
        stream(1, json!({ "ns": "b", "app": "web", "run_id": "r1" }), "beta"),
    ];
    let hidden = [
        stream(2, json!({ "ns": "c", "app": CANARY, "run_id": CANARY }), CANARY),
        stream(3, json!({ "app": "web", "run_id": "r1", CANARY: "x" }), CANARY),
    ];
    for (account, streams) in [("alone", &visible), ("owner", &visible), ("owner", &hidden)] {
        let body = json!({ "streams": streams }).to_string();
        assert_eq!(server.send_as(account, "POST", "/loki/api/v1/push", &[JSON], Some(&body)).0, 204);
    }
    (dir, server, end)
}

fn flush(server: &Server) {
    assert_eq!(server.send_as("operator", "POST", "/flush", &[], None).0, 204);
}

/// Returns the paths that need the `read` permission. A test of `skald-api` compares the file with the routes.
fn read_paths() -> Vec<String> {
    let openapi: Value =
        skald_config::yaml::from_str(include_str!("../../../../../docs/openapi.yaml")).unwrap();
    let paths = openapi["paths"].as_object().unwrap().iter();
    paths.filter(|(_, item)| item["get"]["x-access"] == "read").map(|(path, _)| path.clone()).collect()
}

/// Returns a response without its statistics, which depend on the machine.
fn data(body: &str) -> Value {
    let mut value = serde_json::from_str(body).unwrap_or_else(|_| json!(body));
    for parent in ["", "/data"] {
        value.pointer_mut(parent).and_then(Value::as_object_mut).map(|object| object.remove("stats"));
    }
    value
}

#[test]
fn every_read_route_responds_as_if_hidden_streams_did_not_exist() {
    let (_dir, server, end) = start();
    let start = (end - 300 * SECOND).to_string();
    let end = end.to_string();
    let count = format!("sum by (app) (count_over_time({ALL}[5m])) / on () group_left sum(rate({ALL}[5m]))");
    let mut paths = read_paths();
    // Tails and rules have tests of their own.
    paths.retain(|path| !["/tail", "/rules", "/alerts"].iter().any(|part| path.contains(part)));
    for is_flushed in [false, true] {
        if is_flushed {
            flush(&server);
        }
        let mut revealing = 0;
        for path in &paths {
            let name = if path.contains("detected_field") { "msg" } else { "app" };
            let query = if path == "/loki/api/v1/query" { &count } else { ALL };
            let parameters = [
                ("query", query),
                ("start", &start),
                ("end", &end),
                ("time", &end),
                ("run", "r1"),
                ("text", "x"),
                ("group_by", "node"),
            ];
            let request = url(&path.replace("{name}", name), &parameters);
            let get = |account| {
                let (status, body) = server.get_as(account, &request);
                assert_eq!(status, 200, "{account} {path}: {body}");
                body
            };
            // Each account runs after the other has filled the caches.
            let first = get("team");
            let unrestricted = get("owner");
            let second = get("team");
            revealing += usize::from(unrestricted.contains(CANARY));
            let expected = data(&get("alone"));
            for body in [first, second] {
                assert!(!body.contains(CANARY), "{path}, flushed: {is_flushed}: {body}");
                // These describe the storage, which streams share.
                if !["/api/v1/cost", "/api/v1/field-columns"].contains(&path.as_str()) {
                    assert_eq!(data(&body), expected, "{path}, flushed: {is_flushed}");
                }
            }
        }
        assert!(revealing >= 18, "the canary is in only {revealing} unrestricted responses");
    }
}

/// Sets the durations in the statistics of a response to null. Other responses stay as they are.
fn without_durations(body: &str) -> Value {
    fn clear(value: &mut Value) {
        for (name, value) in value.as_object_mut().into_iter().flatten() {
            if name.ends_with("Time") { *value = Value::Null } else { clear(value) }
        }
    }

    let mut value = serde_json::from_str(body).unwrap_or_else(|_| json!(body));
    clear(&mut value);
    value
}

/// Returns the names of the MCP tools, each with its parameters.
fn mcp_tools(server: &Server) -> Vec<(String, Vec<String>)> {
    let (_, body) = call_mcp(server, "team", "tools/list", &json!({}));
    let tools = serde_json::from_str::<Value>(&body).unwrap()["result"]["tools"].take();
    let describe = |tool: &Value| {
        let parameters = tool["inputSchema"]["properties"].as_object().unwrap().keys();
        (tool["name"].as_str().unwrap().to_owned(), parameters.cloned().collect())
    };
    tools.as_array().unwrap().iter().map(describe).collect()
}

fn call_mcp(server: &Server, account: &str, method: &str, params: &Value) -> (u16, String) {
    let body = json!({ "jsonrpc": "2.0", "id": 1, "method": method, "params": params }).to_string();
    let headers = [JSON, ("Accept", "application/json, text/event-stream")];
    server.send_as(account, "POST", "/mcp", &headers, Some(&body))
}

/// Asks about the hidden streams in every way, and expects the status and the body that the twin account gets.
fn assert_guesses_reveal_nothing(server: &Server, end: i64) {
    let start = skald_model::rfc3339::format(end - 300 * SECOND);
    let end = skald_model::rfc3339::format(end);
    let guesses = [ALL.to_owned(), format!(r#"{{app="{CANARY}"}}"#), format!(r#"{ALL} |= "{CANARY}""#)];

    let mut paths = read_paths();
    // Tails and rules have tests of their own. The others describe the storage, which streams share.
    let excluded = ["/tail", "/rules", "/alerts", "/api/v1/cost", "/api/v1/field-columns"];
    paths.retain(|path| !excluded.iter().any(|part| path.contains(part)));

    for guess in &guesses {
        let parameters = [
            ("start", start.as_str()),
            ("end", &end),
            ("time", &end),
            ("run", "r1"),
            ("field", "loss"),
            ("text", CANARY),
        ];
        for path in &paths {
            for query in [guess, &format!("sum(count_over_time({guess}[5m]))")] {
                let extra = [("query", query.as_str()), ("explain", "true")];
                let request = url(&path.replace("{name}", "app"), &[&parameters[..], &extra].concat());
                let [team, twin] = ["team", "twin"].map(|account| {
                    let (status, body) = server.get_as(account, &request);
                    (status, without_durations(&body))
                });
                assert_eq!(team, twin, "{path}, {query}");
            }
        }

        for (tool, accepted) in mcp_tools(server) {
            let arguments = parameters.into_iter().chain([("query", guess.as_str())]);
            let arguments = arguments.filter(|(name, _)| accepted.iter().any(|accepted| accepted == name));
            let call = json!({ "name": tool, "arguments": Value::from_iter(arguments) });
            let [team, twin] = ["team", "twin"].map(|account| call_mcp(server, account, "tools/call", &call));
            assert!(team.1.contains(r#""content""#), "{tool}: {team:?}");
            assert_eq!(team, twin, "{tool}, {guess}");
        }
    }
}

#[test]
fn no_route_or_tool_confirms_a_guess_about_hidden_streams() {
    // The visible streams have 14 kB, and the hidden ones as much.
    let limits = ["max_query_series=1", "max_query_bytes_read=20000", "max_querier_bytes_read=1"];
    for limit in limits {
        let (_dir, server, end) = start_with(&[&format!("--set=limits_config.{limit}")]);
        assert_guesses_reveal_nothing(&server, end);
        flush(&server);
        assert_guesses_reveal_nothing(&server, end);
    }
}

#[test]
fn statistics_do_not_depend_on_hidden_streams() {
    let (_dir, server, _) = start();
    flush(&server);
    let stats = |account, query: &str| {
        let request = url("/loki/api/v1/query_range", &[("query", query), ("explain", "true")]);
        let mut stats = data_stats(&server.get_as(account, &request).1);
        stats["summary"].as_object_mut().unwrap().retain(|name, _| !name.ends_with("Time"));
        stats
    };
    for query in [r#"{app="WORD"}"#, r#"{app="web"} |= "WORD""#, r#"count_over_time({app="WORD"}[1m])"#] {
        let present = query.replace("WORD", CANARY);
        let absent = query.replace("WORD", "absent");
        assert_eq!(stats("team", &present), stats("team", &absent), "{query}");
        assert_ne!(stats("owner", &present), stats("owner", &absent), "{query}");
    }
}

fn data_stats(body: &str) -> Value {
    serde_json::from_str::<Value>(body).unwrap()["data"]["stats"].take()
}

#[test]
fn tail_omits_hidden_streams() {
    let (_dir, server, _) = start();
    for (path, last) in [("/loki/api/v1/tail", "first marker"), ("/api/prom/tail", "second marker")] {
        let address = format!("ws://{}{}", server.address(), url(path, &[("query", ALL)]));
        let mut request = address.into_client_request().unwrap();
        request.headers_mut().insert("authorization", format!("Bearer {}", token("team")).parse().unwrap());
        let stream = TcpStream::connect(server.address()).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let (mut socket, _) = client(request, stream).unwrap();
        // Pings arrive once a second, so the number of frames bounds the wait.
        let mut read_until = |needle: &str| {
            let mut frames = (0..60).map(|_| socket.read().unwrap().to_string());
            assert!(frames.any(|frame| {
                assert!(!frame.contains(CANARY), "{frame}");
                frame.contains(needle)
            }));
        };
        read_until("alpha");
        server.push_as("owner", &json!({ "ns": "c", "app": "web" }), CANARY);
        server.push_as("owner", &json!({ "ns": "a", "app": "web" }), last);
        read_until(last);
    }
}

#[test]
fn each_tenant_of_a_query_has_its_own_policy() {
    let (_dir, server, _) = start();
    let get = |path: &str, query: &str| {
        let request = url(path, &[("query", query), ("limit", "1000")]);
        let (status, body) =
            server.send_as("both", "GET", &request, &[("X-Scope-OrgID", "alone|shared")], None);
        assert_eq!(status, 200, "{body}");
        data(&body)["data"].take()
    };
    let pairs = |items: &Value, pointer: &str| {
        let labels = items.as_array().unwrap().iter().map(|item| item.pointer(pointer).unwrap());
        let mut pairs: Vec<_> = labels.map(|l| format!("{} {}", l["__tenant_id__"], l["ns"])).collect();
        pairs.sort();
        pairs.dedup();
        pairs
    };
    let expected = [r#""alone" "a""#, r#""shared" "b""#];
    for is_flushed in [false, true] {
        if is_flushed {
            flush(&server);
        }
        assert_eq!(pairs(&get("/loki/api/v1/series", ""), ""), expected);
        assert_eq!(pairs(&get("/loki/api/v1/query_range", ALL)["result"], "/stream"), expected);
        let count = format!("count_over_time({ALL}[1h])");
        assert_eq!(pairs(&get("/loki/api/v1/query", &count)["result"], "/metric"), expected);
        let volumes = get("/loki/api/v1/index/volume", r#"{ns=~".+"}"#);
        assert_eq!(pairs(&volumes["result"], "/metric"), [r#"null "a""#, r#"null "b""#]);
    }
}

#[test]
fn header_narrows_an_account_but_does_not_widen_it() {
    let (_dir, server, _) = start();
    let namespaces = |account, tenant: &str, selector| {
        let policy = format!("{tenant}:{}", url_encode(selector));
        let (status, body) =
            server.send_as(account, "GET", "/loki/api/v1/label/ns/values", &[(HEADER, &policy)], None);
        if status == 200 { data(&body)["data"].take() } else { json!(status) }
    };
    assert_eq!(namespaces("owner", "shared", r#"{ns=~"b|c"}"#), json!(["b", "c"]));
    assert_eq!(namespaces("team", "shared", r#"{ns=~"b|c"}"#), json!(["b"]));
    assert_eq!(namespaces("team", "shared", "{}"), json!(["a", "b"]));
    assert_eq!(namespaces("team", "alone", "{}"), json!(403));
    assert_eq!(namespaces("team", "shared", "{ns"), json!(400));
}

#[test]
fn header_is_enforced_without_authentication_or_refused() {
    let policy = format!("fake:{}", url_encode(r#"{app!="test"}"#));
    for (flag, status) in [("-lbac.enabled=true", 200), ("-lbac.enabled=false", 400)] {
        let (_dir, server) = Server::start_temp(&[flag]);
        server.push(&[(now(), CANARY)]);
        let request = url("/loki/api/v1/query_range", &[("query", ALL)]);
        assert!(server.get(&request).1.contains(CANARY));
        let response = server.get_with_headers(&request, &[(HEADER, &policy)]);
        assert_eq!((response.0, response.1.contains(CANARY)), (status, false), "{}", response.1);
    }
}

#[test]
fn events_quote_only_what_the_reader_may_see() {
    let (_dir, server) = Server::with_accounts(&ACCOUNTS, &["--set=ruler.run_monitor_interval=100ms"]);
    let time = now() - 20 * SECOND;
    let stream =
        |labels: Value, line: &str| json!({ "stream": labels, "values": [[time.to_string(), line]] });
    let report = json!({ "id": "1", "platform": "Slurm", "state": "failed", "nodes": "gpu1" }).to_string();
    let streams = [
        stream(
            json!({ "host": "gpu1" }),
            &format!("NVRM: Xid (PCI:0000:3b:00): 79, pid=7, name={CANARY}, GPU has fallen off the bus."),
        ),
        stream(json!({ "ns": "a", "job_id": "1", "stream": "run_state" }), &report),
        stream(json!({ "ns": "a", "job_id": "1" }), "RuntimeError: CUDA error: unspecified launch failure"),
        // A run of which the reader sees a part, and one that is hidden.
        stream(json!({ "ns": "b", "app": "web", "job_id": "2" }), "step=1"),
        stream(json!({ "ns": "b", "app": "db", "job_id": "2" }), &format!("RuntimeError: {CANARY}")),
        stream(json!({ "ns": "c", "job_id": CANARY }), "RuntimeError: hidden"),
    ];
    let body = json!({ "streams": streams }).to_string();
    assert_eq!(server.send_as("owner", "POST", "/loki/api/v1/push", &[JSON], Some(&body)).0, 204);

    let events = |account| {
        server.get_as(account, &url("/api/v1/entries", &[("query", r#"{__event__=~".+"} |= "ended""#)])).1
    };
    poll_until(|| events("owner").lines().count() == 3, || events("owner"));
    assert!(events("owner").contains("Xid 79"), "{}", events("owner"));

    let visible = events("team");
    assert!(visible.lines().count() == 1 && visible.contains("launch failure"), "{visible}");
    assert!(!visible.contains(CANARY) && !visible.contains("Xid"), "{visible}");
}
