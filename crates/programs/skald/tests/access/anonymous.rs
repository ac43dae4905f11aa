//! What a client without credentials can change or learn, on every route of the router.
//!
//! `anonymous.txt` has a row for each operation. A new route fails the test until it has one.

use std::fmt::Write as _;

use axum::http::Method;
use axum::routing::MethodFilter;
use serde_json::json;

use crate::support::{Server, now, skald, url_encode};

const TENANT: &str = "takeover";
const LINE: &str = "order 17 paid";
const LOKI_FILE: &str = "schema_config: {configs: [{object_store: filesystem}]}\nauth_enabled: false\n";
/// It ends the ingester, so it comes last.
const SHUTDOWN: &str = "/ingester/shutdown";

/// Returns every method and path of the route tables.
fn operations() -> Vec<(Method, &'static str)> {
    let mut operations = Vec::new();
    for route in skald_api::routes::tables().concat() {
        for method in [Method::GET, Method::POST, Method::PUT, Method::DELETE, Method::PATCH] {
            if route.methods.or(MethodFilter::try_from(method.clone()).unwrap()) == route.methods {
                operations.push((method, route.path));
            }
        }
    }
    operations.sort_by_key(|(method, path)| (*path == SHUTDOWN, *path, method.to_string()));
    // Two tables have `/`: one with the web UI, and one without.
    operations.dedup();
    operations
}

fn start(address: &str, config: &str) -> (tempfile::TempDir, Server) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("skald.yaml");
    std::fs::write(&file, format!("{config}\nserver: {{otlp_grpc_listen_port: off}}")).unwrap();

    let mut command = skald(&["serve", "--listen", address, "--config.file"]);
    let server = Server::spawn(command.arg(file).arg("--data").arg(dir.path().join("data")));
    server.wait_for_status("/ready", 200);
    (dir, server)
}

/// Returns the status and the body of an operation without credentials.
fn try_operation(server: &Server, method: &Method, path: &str) -> (u16, String) {
    let path = format!("{}?terminate=false", path.replace(['{', '}', '*'], ""));
    let response = server.send(method.as_str(), &path, &[("X-Scope-OrgID", TENANT)], None);
    (response.status, String::from_utf8_lossy(&response.body).into_owned())
}

#[test]
fn every_route_is_open_to_exactly_the_listed_strangers() {
    let servers = [
        start("127.0.0.1:0", ""),
        start("0.0.0.0:0", ""),
        start("0.0.0.0:0", "auth: {admin_open: true}"),
        start("0.0.0.0:0", LOKI_FILE),
        start("0.0.0.0:0", &format!("{LOKI_FILE}compactor: {{retention_enabled: true}}")),
        Server::with_accounts(&[("ann", "tenants: [a], permissions: [read]")], &[]),
    ];

    let mut table = String::new();
    for (method, path) in operations() {
        for (_, server) in &servers {
            let is_refused = matches!(try_operation(server, &method, path).0, 401 | 403);
            write!(table, "{:<10}", if is_refused { "-" } else { "open" }).unwrap();
        }
        writeln!(table, "{method} {path}").unwrap();
    }

    let expected = include_str!("anonymous.txt").lines().filter(|line| !line.starts_with('#'));
    assert!(table.lines().eq(expected), "the routes differ from anonymous.txt:\n{table}");
}

#[test]
fn with_accounts_a_stranger_learns_nothing_of_tenants() {
    let (dir, server) = Server::with_accounts(&[("ann", "tenants: [takeover], permissions: [write]")], &[]);
    server.push_as("ann", &json!({"app": "a"}), LINE);

    for (method, path) in operations() {
        let (_, body) = try_operation(&server, &method, path);
        for secret in [TENANT, LINE, dir.path().to_str().unwrap()] {
            assert!(!body.contains(secret), "{method} {path}: {body}");
        }
    }
}

#[test]
fn refused_delete_request_erases_nothing_and_names_the_setting() {
    for (address, config) in
        [("0.0.0.0:0", ""), ("127.0.0.1:0", LOKI_FILE), ("127.0.0.1:0", "auth: {admin_open: false}")]
    {
        let (_dir, server) = start(address, config);
        server.push(&[(now(), LINE)]);

        let path = format!("/loki/api/v1/delete?start=1000000000&query={}", url_encode(r#"{app=~".+"}"#));
        let (status, message) = server.post(&path, "text/plain", "");
        assert!(status == 403 && message.contains("auth.admin_open"), "{config}: {status} {message}");
        assert_eq!(server.lines(), [LINE]);
    }
}
