//! A query frontend serves every route, and forwards those of the roles that it lacks.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use axum::routing::MethodFilter;
use skald_auth::Route;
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
const RULE_GROUP: &str =
    "name: x\ninterval: 1h\nrules:\n- {alert: A, expr: 'count_over_time({app=\"none\"}[1m]) > 0'}";

/// What must not depend on the process that a client asks.
#[derive(Debug, PartialEq)]
struct Answer {
    status: u16,
    headers: [Option<String>; 3],
    /// See [`without_numbers`].
    body: String,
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

fn ask(server: &Server, account: Option<&str>, method: &str, route: &Route, time: i64) -> Answer {
    let segments = route.path.split('/').map(|segment| match segment.split_once('{') {
        Some((start, _)) => format!("{start}x"),
        None => segment.to_owned(),
    });
    let path = segments.collect::<Vec<_>>().join("/");
    let selector = url_encode("{app=~\".+\"}");
    let url = format!("{PREFIX}{}?query={selector}", if path == "/" { "" } else { &path });

    let stream = |app| serde_json::json!({"stream": {"app": app}, "values": [[time.to_string(), "a line"]]});
    let push = serde_json::json!({"streams": [stream("open"), stream("closed")]}).to_string();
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
    let mut body = without_numbers(&String::from_utf8_lossy(&response.body));
    if response.status == 200 && VARYING_PATHS.contains(&route.path) {
        body.clear();
    }
    let headers = ["content-type", "www-authenticate", "location"].map(header);
    Answer { status: response.status, headers, body }
}

/// Removes times, statistics and random IDs. Whether a number has a fraction, and which unit a size has, also depend on the time of the request.
fn without_numbers(text: &str) -> String {
    let text = ["kB", "MB", "GB", "TB"].iter().fold(text.to_owned(), |text, unit| text.replace(unit, ""));
    text.replace(|c: char| c.is_ascii_hexdigit() || c == '.', "")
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

    let time = now();
    let routes = skald_api::routes::tables().concat();
    let mut differences = Vec::new();
    for (method, filter) in METHODS {
        for route in routes.iter().filter(|route| route.methods.or(filter) == route.methods) {
            for account in [None, Some("restricted"), Some("admin")] {
                let actual = ask(&frontend, account, method, route, time);
                // These would stop the single process.
                if account == Some("admin") && route.path.starts_with("/ingester/") {
                    assert_eq!(actual.status, 404);
                    assert!(method == "HEAD" || actual.body.contains("/ring"), "{actual:?}");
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
