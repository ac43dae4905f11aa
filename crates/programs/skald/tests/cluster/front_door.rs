//! A query frontend serves every route, and forwards those of the roles that it lacks.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use axum::routing::MethodFilter;
use serde_json::{Value, json};
use skald_auth::Route;
use skald_model::time::MINUTE;
use skald_testkit::Authority;

use super::Cluster;
use crate::access::{token, users_yaml};
use crate::support::{Server, assert_contains, now, poll_until, skald, url_encode};

const PREFIX: &str = "/logs";
const ACCOUNTS: [(&str, &str); 2] = [
    ("admin", "tenants: ['*'], permissions: [read, write, admin]"),
    ("restricted", "tenants: [a], permissions: [read, rules], selectors: ['{app=\"open\"}']"),
];
/// In an order in which each finds what the one before has stored.
const METHODS: [(&str, MethodFilter); 5] = [
    ("POST", MethodFilter::POST),
    ("PUT", MethodFilter::PUT),
    ("GET", MethodFilter::GET),
    ("HEAD", MethodFilter::GET),
    ("DELETE", MethodFilter::DELETE),
];
/// The paths whose successful responses describe the processes.
const VARYING_PATHS: [&str; 9] = [
    "/api/v1/status",
    "/api/v1/status/all",
    "/metrics",
    "/services",
    "/config",
    "/ring",
    "/memberlist",
    "/compactor/ring",
    "/compactor/status",
];
/// The fields that may differ, at any depth, in the responses of the paths that contain a text.
const VARYING_FIELDS: [(&str, &[&str]); 7] = [
    // Durations, and what was read from memory, blocks and caches.
    ("/query", &["stats"]),
    // The compactor may merge blocks at any time.
    ("/index/", &["chunks"]),
    // A block names its writer, and a description projects a size from the time of the request.
    ("/cost", &["stored_bytes", "estimated_bytes", "saved_bytes", "description"]),
    ("/rejections", &["first", "last"]),
    ("/notifications", &["monitor_lag_seconds"]),
    // The hourly evaluation may fall between two requests.
    ("/prometheus/api/v1/rules", &["state", "health", "lastEvaluation", "evaluationTime"]),
    // Elasticsearch's routes, whose paths have nothing in common, report a duration and a random ID.
    ("/", &["took", "_id"]),
];
const RULE_GROUP: &str =
    "name: x\ninterval: 1h\nrules:\n- {alert: A, expr: 'count_over_time({app=\"none\"}[1m]) > 0'}";

/// What must not depend on the process that a client asks.
#[derive(Debug, PartialEq)]
struct Answer {
    status: u16,
    headers: [Option<String>; 3],
    /// See [`comparable_body`].
    body: Value,
}

/// Returns the flags for accounts, a path prefix, and mutual TLS between members.
fn secured(cluster: &Cluster) -> Vec<String> {
    let users = cluster.data("users.yaml");
    std::fs::write(&users, users_yaml(&ACCOUNTS)).unwrap();
    let authority = Authority::new("own");
    let ca = authority.write(cluster.dir.path(), "ca.pem");
    let (certificate, key) = authority.sign().write(cluster.dir.path(), "member");

    let files = [
        ("auth.file", &users),
        ("server.grpc_tls_config.cert_file", &certificate),
        ("server.grpc_tls_config.key_file", &key),
        ("server.grpc_tls_config.client_ca_file", &ca),
        ("ingester_client.grpc_client_config.tls_cert_path", &certificate),
        ("ingester_client.grpc_client_config.tls_key_path", &key),
        ("ingester_client.grpc_client_config.tls_ca_path", &ca),
    ];
    let mut flags = files.map(|(name, file)| format!("--set={name}={}", file.display())).to_vec();
    flags.extend([
        "--set=server.grpc_tls_config.client_auth_type=RequireAndVerifyClientCert".to_owned(),
        "--set=ingester_client.grpc_client_config.tls_enabled=true".to_owned(),
        "--set=common.replication_factor=1".to_owned(),
        format!("--set=server.http_path_prefix={PREFIX}"),
    ]);
    flags
}

/// Sends a request about the hour around `time`. A push has entries of that time.
fn ask(server: &Server, account: Option<&str>, method: &str, route: &Route, time: i64) -> Answer {
    let segments = route.path.split('/').map(|segment| match segment.split_once('{') {
        Some((start, _)) => format!("{start}x"),
        None => segment.to_owned(),
    });
    let path = segments.collect::<Vec<_>>().join("/");
    let selector = url_encode("{app=~\".+\"}");
    let parameters = format!("query={selector}&start={}&end={}", time - 30 * MINUTE, time + 30 * MINUTE);
    let url = format!("{PREFIX}{}?{parameters}", if path == "/" { "" } else { &path });

    let stream = |app| json!({"stream": {"app": app}, "values": [[time.to_string(), "a line"]]});
    let push = json!({"streams": [stream("open"), stream("closed")]}).to_string();
    let body = match method {
        "POST" if path.contains("/rules") => Some(RULE_GROUP),
        "POST" | "PUT" if path.ends_with("/push") => Some(push.as_str()),
        "POST" | "PUT" => Some("{}"),
        _ => None,
    };

    let bearer = account.map(|account| format!("Bearer {}", token(account)));
    let mut headers = vec![("X-Scope-OrgID", "a"), ("Content-Type", "application/json")];
    headers.extend(bearer.as_deref().map(|bearer| ("Authorization", bearer)));
    let response = server.send(method, &url, &headers, body);

    let header = |name| response.headers.get(name).map(|value| value.to_str().unwrap().to_owned());
    let describes_process = response.status == 200 && VARYING_PATHS.contains(&route.path);
    let body = if describes_process { Value::Null } else { comparable_body(route.path, &response.body) };
    let headers = ["content-type", "www-authenticate", "location"].map(header);
    Answer { status: response.status, headers, body }
}

/// Returns the JSON values in `body` without the [`VARYING_FIELDS`] of `path`, or else its text.
fn comparable_body(path: &str, body: &[u8]) -> Value {
    let values = serde_json::Deserializer::from_slice(body).into_iter::<Value>();
    let Ok(mut values) = values.collect::<Result<Value, _>>() else {
        return String::from_utf8_lossy(body).into();
    };

    for (part, names) in VARYING_FIELDS {
        if path.contains(part) {
            remove_fields(&mut values, names);
        }
    }
    values
}

fn remove_fields(value: &mut Value, names: &[&str]) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !names.contains(&name.as_str()));
            for field in fields.values_mut() {
                remove_fields(field, names);
            }
        }
        Value::Array(items) => {
            for item in items {
                remove_fields(item, names);
            }
        }
        _ => {}
    }
}

#[test]
fn comparison_sees_every_number_but_those_of_varying_fields() {
    let cost = |lines: u32, stored_bytes: u32| {
        let report = json!({"groups": [{"lines": lines, "stored_bytes": stored_bytes}]});
        comparable_body("/api/v1/cost", report.to_string().as_bytes())
    };
    assert_eq!(cost(2, 100), cost(2, 101));
    assert_ne!(cost(2, 100), cost(3, 100));
    assert_ne!(comparable_body("/", b"2 lines"), comparable_body("/", b"3 lines"));
}

#[test]
fn frontend_answers_every_route_as_a_single_process_does() {
    let cluster = Cluster::new();
    let flags = secured(&cluster);
    let single = Server::spawn(
        skald(&["serve", "--listen=127.0.0.1:0", "--data"]).arg(cluster.data("single")).args(&flags),
    );
    let frontend = Server::spawn(cluster.command("front", "query-frontend", cluster.seed_port).args(&flags));
    let others = ["distributor", "ingester", "querier", "ruler", "compactor"]
        .map(|role| Server::spawn(cluster.command(role, role, 0).args(&flags)));
    for server in others.iter().chain([&single, &frontend]) {
        server.wait_for_status(&format!("{PREFIX}/ready"), 200);
    }

    let mut time = now();
    let routes = skald_api::routes::tables().concat();
    let mut differences = Vec::new();
    for (method, filter) in METHODS {
        for route in routes.iter().filter(|route| route.methods.or(filter) == route.methods) {
            for account in [None, Some("restricted"), Some("admin")] {
                // Equal entries would be counted twice until their blocks are merged.
                time += 1;
                let actual = ask(&frontend, account, method, route, time);
                // These would stop the single process.
                if account == Some("admin") && route.path.starts_with("/ingester/") {
                    assert_eq!(actual.status, 404);
                    assert!(method == "HEAD" || actual.body.to_string().contains("/ring"), "{actual:?}");
                    continue;
                }

                let expected = ask(&single, account, method, route, time);
                if actual != expected {
                    differences
                        .push(format!("{method} {} as {account:?}:\n{actual:?}\n{expected:?}", route.path));
                }
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));

    // Only the member that serves a request audits it.
    let [_, _, _, ruler, _] = &others;
    assert_contains(&ruler.log(), &["/loki/api/v1/rules/x"]);
    assert!(!frontend.log().contains("/loki/api/v1/rules/x"), "{}", frontend.log());
}

#[test]
fn forwards_to_its_own_zone_then_to_any_member_and_names_a_missing_role() {
    let cluster = Cluster::new();
    let start = |name, target, port, zone| {
        let zone = format!("--set=ingester.lifecycler.availability_zone={zone}");
        Server::spawn(cluster.command(name, target, port).args(["--set=common.replication_factor=1", &zone]))
    };
    let frontend = start("front", "read,ingester", cluster.seed_port, "east");
    let near = start("near", "distributor", 0, "east");
    let far = start("far", "distributor", 0, "west");
    for server in [&frontend, &near, &far] {
        server.wait_for_status("/ready", 200);
    }
    let has_served = |server: &Server| server.get("/metrics").1.contains("route=\"loki_api_v1_push\"");

    for _ in 0..8 {
        frontend.push(&[(now(), "near")]);
    }
    assert_eq!([&frontend, &near, &far].map(has_served), [false, true, false]);

    // A push that is written to the dead connection may have arrived, and only its sender may repeat it.
    near.kill();
    let push = || frontend.post("/insert/lines?label=app=other", "text/plain", "a line");
    poll_until(|| push().0 != 503, || frontend.log());
    frontend.push(&[(now(), "far")]);
    assert_eq!(frontend.lines().len(), 9);

    far.kill();
    for ((status, text), role) in [(push(), "distributor"), (frontend.get("/loki/api/v1/rules"), "ruler")] {
        assert_eq!(status, 503);
        assert_contains(&text, &[&format!("no {role} is available")]);
    }
}

#[test]
fn broken_upload_is_the_fault_of_the_client() {
    let cluster = Cluster::new();
    let frontend = cluster.start("front", "query-frontend", cluster.seed_port);
    let _backend = cluster.start("back", "distributor", 0);
    poll_until(|| frontend.post("/insert/lines", "text/plain", "").0 != 503, || frontend.log());

    let mut client = TcpStream::connect(frontend.address()).unwrap();
    let head = "POST /loki/api/v1/push HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ntransfer-encoding: chunked";
    client.write_all(format!("{head}\r\n\r\n1\r\n{{\r\nno chunk\r\n").as_bytes()).unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).unwrap();
    assert_contains(&response, &["400 Bad Request", "failed to read request body"]);
}
